//! Stalled shards, which respond to heartbeats although a full or hung disk keeps them from following their leaders.
//!
//! A stalled shard gets no new member. Once it has been stalled for the timeout after which a silent shard counts as
//! dead, its members are replaced like absent members (module `absence`). A member is replaced only if its group's
//! leader reports that the group can do without it. The disk that receives the replacement must be at most
//! [`FILL_PERCENT_MAX`](crate::cluster::balance::FILL_PERCENT_MAX) percent full afterwards. So if all disks fill up
//! together, no disk qualifies, and no rebuild adds to the shortage of space.

use forebay_core::ids::GroupId;
use forebay_core::paxos::{Member, MemberRole};
use forebay_core::planted::{self, Bug};

use super::{Next, Placement, Seen, node_of};

impl Seen<'_> {
    /// How long the shard has been unreachable or stalled; 0 if it is neither.
    pub(super) fn unusable_nanos(&self) -> u64 {
        self.stall.map_or(0, |(_, nanos)| nanos).max(self.missed_nanos)
    }
}

impl Placement {
    /// Whether the group's next new member replaces a member on a stalled shard, which is a shard with a full or hung
    /// disk. Members on a node that is being drained do not count. `dead` is the member that is about to lose its vote.
    /// If `dead` is None, all the group's members are checked.
    pub(super) fn replaces_stalled(&self, id: GroupId, dead: Option<Member>) -> bool {
        let is_replaced =
            |peer| self.health.is_stalled(peer) && !self.balance.layout.drains(node_of(peer));
        let replaces = match dead {
            Some(dead) => is_replaced(dead.peer),
            None => self.groups[&id].holders().any(is_replaced),
        };
        replaces && !planted::has(Bug::RebuildOntoFullDisk)
    }

    /// Checks the disk space before the group's data is copied to the voter that replaces a member on a full or hung
    /// disk. That voter has only the log so far, and its own disk may have filled up since it was selected. Returns an
    /// action that postpones the copy if the disk lacks space, or if the sizes are not known yet. Returns None if the
    /// copy has begun or may begin. The check is skipped if the group also has an unresponsive replica, because the
    /// limit on how full a disk may get must not hold up that replica's replacement.
    pub(super) fn await_space(&mut self, id: GroupId, voters: &[Member]) -> Option<Next> {
        let stand_in = voters.iter().find(|it| it.role == MemberRole::Log)?.peer;
        let is_limited = id != GroupId::SYSTEM
            && self.replaces_stalled(id, None)
            && self.filling.get(&stand_in) != Some(&id)
            && self.groups[&id].holders().all(|it| self.health.responsive.contains(&it));
        if !is_limited {
            return None;
        }
        if self.awaits_sizes(id) {
            return Some(Next::Wait);
        }
        if self.balance.disks.has_space_for_queue(stand_in) {
            return None;
        }
        self.zones.short_of_space.insert(id);
        Some(Next::Nothing)
    }
}
