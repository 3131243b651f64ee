//! Groups that stop for good, because too many of their members are gone with what they knew.
//!
//! ```text
//!   {A B C}    B: its shard says that it has no such member      left: A, one of three: whether a write was
//!              C: another node answers at its address            acknowledged by B and C, nobody can know
//! ```
//!
//! Such a group has no leader, which keeps it from guessing, and this module keeps it from being silent. It
//! decides nothing: should a node come back with its data, the group goes on.

use std::collections::BTreeSet;

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Replication;

/// Between two looks at all groups.
const LOOK_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Forsaken {
    /// Shards of nodes whose data are gone: others answer at their addresses.
    gone: BTreeSet<Peer>,
    /// How many groups were forsaken at the last look.
    groups: usize,
    look_at: Nanos,
}

impl Replication {
    /// These shards, and no others, are known to have lost their data, because another node answers at their
    /// addresses.
    pub fn set_gone(&mut self, gone: BTreeSet<Peer>) {
        self.forsaken.gone = gone;
    }

    /// Whether the group has no leader and, as far as is known here, will never have one.
    #[must_use]
    pub fn is_forsaken(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let member = self.members.get(group);
        let known = member.replica.configuration().filter(|_| member.replica.leader().is_none());
        let Some(known) = known else { return false };
        let voters = known.configuration.voters();
        let has_place =
            |peer| self.topology.as_ref().is_none_or(|list| list.native(peer).is_some());
        let left = voters.filter(|other| {
            let is_gone = self.forsaken.gone.contains(&other.peer) || !has_place(other.peer);
            other.peer == self.me.peer || !(is_gone || member.watched.is_lost(other.id, now))
        });
        left.count() * 2 <= known.configuration.votes()
    }

    /// Says so in the log when groups stop for good. To be called now and then.
    pub fn tell_of_forsaken(&mut self, now: Nanos) {
        if now < self.forsaken.look_at {
            return;
        }
        self.forsaken.look_at = now + LOOK_NANOS;
        let here =
            self.members.statuses().filter(|status| !status.serves && status.leader.is_none());
        let groups = here.filter(|status| self.is_forsaken(status.ordinal, now)).count();
        if groups > self.forsaken.groups {
            tracing::warn!(
                "shard {}: {groups} group(s) have lost most of their members with their data; nobody can know \
                 any more what was acknowledged, so they stop. Start whatever node still has its data; if none \
                 is left but this one, `forebay recover` makes a new cluster of its directory",
                self.me.shard
            );
        }
        self.forsaken.groups = groups;
    }
}
