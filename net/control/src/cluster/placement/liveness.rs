//! Tracks which shards and links have failed, and decides when a member counts as lost.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::ShardId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::DiskFault;
use forebay_core::paxos::{Az, Member, MemberId, MemberRole};
use forebay_core::routing::PartitionRecord;
use forebay_core::time::Nanos;

use super::absence::Absences;
use super::{
    CHECK_NANOS, DEAD_AFTER_NANOS, GroupTable, Next, Node, Placement, Seen, node_of, peer_of,
};
use crate::cluster::balance::{Layout, ZoneRule};

/// The cluster's shards, and what the last liveness check found about them and their links. No shard is both
/// `responsive` and `dead`. A shard that has been silent only briefly is neither.
#[derive(Debug, Default)]
pub struct Health {
    /// A shard that is unreachable for this long counts as dead.
    pub(super) dead_after_nanos: u64,
    pub(super) nodes: Vec<Node>,
    /// The shards that respond, and whose disks do not hang. A shard with a full disk is included, because its replicas
    /// can still be moved away.
    pub(super) responsive: BTreeSet<Peer>,
    pub(super) dead: BTreeSet<Peer>,
    /// The *stalled* shards, which respond but cannot follow their leaders because their disks are full or hang. The
    /// value is true if the shard has been stalled for so long (`dead_after_nanos`) that its members are to be
    /// replaced.
    pub(super) stalled: BTreeMap<Peer, bool>,
    /// The broken links between shards, as (from, to), each with the time at which it broke.
    pub(super) cuts: BTreeMap<(Peer, Peer), Nanos>,
    /// The links, as (from, to), that have been broken for at least the timeout after which members are replaced
    /// (`dead_after_nanos`).
    pub(super) apart: BTreeSet<(Peer, Peer)>,
    /// The time of the last liveness check.
    pub(super) checked_at: Option<Nanos>,
}

impl Placement {
    /// Checks the liveness of all shards, which costs about as much as a round of heartbeats. If a shard or a link has
    /// failed or recovered, schedules a check of all groups.
    pub(super) fn check_liveness<'a>(&mut self, now: Nanos, see: impl Fn(Peer) -> Seen<'a>) {
        if self.health.checked_at.is_some_and(|last| now.since(last) < CHECK_NANOS) {
            return;
        }
        self.check_zones(now, &see);
        if self.health.check(now, see, &self.balance.layout, &self.absences, &self.groups) {
            self.agenda.add_all();
            self.moving.changed_at = Some(now);
        }
        if self.failures.advance(now, &self.health, self.moving.haste()) {
            self.agenda.add_all();
        }
    }
}

impl Health {
    pub(super) fn new(dead_after_nanos: u64) -> Health {
        Health { dead_after_nanos, ..Health::default() }
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = Peer> {
        let nodes = self.nodes.iter().enumerate();
        nodes.flat_map(|(place, node)| {
            (0..node.shards).map(move |shard| peer_of(place, ShardId(shard)))
        })
    }

    /// Recomputes the health of every shard and link. Returns whether any has failed or recovered.
    fn check<'a>(
        &mut self,
        now: Nanos,
        see: impl Fn(Peer) -> Seen<'a>,
        layout: &Layout,
        absences: &Absences,
        groups: &GroupTable,
    ) -> bool {
        // The timeout after which a shard counts as dead. If the shard's node is being drained, its members have to
        // move elsewhere anyway. Its timeout is then at most the default, even if a longer one is configured.
        let patience = |peer: Peer| match layout.drains(node_of(peer)) {
            true => self.dead_after_nanos.min(DEAD_AFTER_NANOS),
            false => self.dead_after_nanos,
        };
        let (mut responsive, mut dead) = (BTreeSet::new(), BTreeSet::new());
        let shards: Vec<(Peer, u64)> =
            self.shards().map(|peer| (peer, see(peer).missed_nanos)).collect();
        let mut stalled = BTreeMap::new();
        for (peer, missed) in &shards {
            let stall = see(*peer).stall;
            stalled.extend(stall.map(|(_, nanos)| (*peer, nanos >= patience(*peer))));
            match *missed {
                _ if absences.is_driveless(*peer) => _ = dead.insert(*peer),
                0 if matches!(stall, Some((DiskFault::Hung, _))) => {}
                0 => _ = responsive.insert(*peer),
                missed if missed >= patience(*peer) => _ = dead.insert(*peer),
                _ => {}
            }
        }
        let mut cuts = BTreeMap::new();
        let mut reaches: BTreeSet<Peer> = BTreeSet::new();
        for from in shards.iter().map(|(peer, _)| *peer) {
            if let Some(unreached) = see(from).unreached {
                cuts.extend(unreached.iter().map(|(to, since)| ((from, *to), *since)));
                continue;
            }
            let beside = |to: &Peer| groups.may_share_group(from.shard(), to.shard());
            reaches.clear();
            reaches.extend(see(from).reaches.iter().filter(|to| beside(to)));
            for (to, missed) in shards.iter().filter(|(to, _)| *to != from && beside(to)) {
                if !reaches.contains(to) {
                    // If this is the first check by this leader of the system group, count the link as broken since the
                    // leader's shard began to miss the heartbeats of `to`. The previous leader has already waited that
                    // long, and the timeout should not start again.
                    let before = Nanos(now.since(Nanos(*missed)));
                    let begun = if self.checked_at.is_some() { now } else { before };
                    let since = self.cuts.get(&(from, *to)).copied().unwrap_or(begun);
                    cuts.insert((from, *to), since);
                }
            }
        }
        (self.cuts, self.checked_at) = (cuts, Some(now));
        let lasting = self.cuts.iter().filter(|((_, to), since)| {
            let lasted = now.since(**since);
            lasted >= patience(*to)
        });
        let apart = lasting.map(|(pair, _)| *pair).collect();
        let has_changed = (&responsive, &dead, &stalled, &apart)
            != (&self.responsive, &self.dead, &self.stalled, &self.apart);
        (self.responsive, self.dead, self.stalled, self.apart) = (responsive, dead, stalled, apart);
        has_changed
    }

    /// Forgets since when each link has been broken. The system group's leader calls this while it has no lease,
    /// because it cannot observe the links then.
    pub fn reset_link_ages(&mut self) {
        self.cuts.clear();
        self.checked_at = None;
    }

    /// Whether the group with these `members` should treat the member `lost` as lost, and replace it. That is the case
    /// if the disk of its shard has been full or hung for the timeout `dead_after_nanos`. It is also the case if every
    /// other member with the data is dead, or has been unable to reach `lost` for that timeout.
    pub(super) fn is_lost_to(&self, members: &[Member], lost: &Member) -> bool {
        if self.stalled.get(&lost.peer) == Some(&true) {
            return true;
        }
        let able = |member: &&Member| member.role == MemberRole::Storage && member.id != lost.id;
        let mut able = members.iter().filter(able);
        able.all(|it| self.apart.contains(&(it.peer, lost.peer)) || self.dead.contains(&it.peer))
    }

    /// Whether the shard was removed from the cluster, has been unreachable for the replacement timeout, or has lost
    /// its drive.
    pub(super) fn is_dead(&self, peer: Peer) -> bool {
        self.is_gone(peer) || self.dead.contains(&peer)
    }

    /// Whether the shard or its node was removed from the cluster.
    pub(super) fn is_gone(&self, peer: Peer) -> bool {
        self.nodes.get(node_of(peer)).is_some_and(|node| node.shards <= peer.shard().0)
    }

    pub(super) fn is_stalled(&self, peer: Peer) -> bool {
        self.stalled.contains_key(&peer)
    }

    /// Whether the shard responds, and can follow a leader.
    pub(super) fn is_working(&self, peer: Peer) -> bool {
        self.responsive.contains(&peer) && !self.is_stalled(peer)
    }

    /// Whether the shard is dead, or cannot follow its leaders because its disk is full or hangs.
    pub(super) fn is_down(&self, peer: Peer) -> bool {
        self.is_dead(peer) || self.is_stalled(peer)
    }

    /// Whether the partition has too few live voters for a quorum. A voter counts as live unless its shard is dead. A
    /// shard that has been silent for less than `dead_after_nanos` is not dead yet.
    pub(crate) fn lacks_quorum(&self, partition: &PartitionRecord) -> bool {
        let configuration = &partition.members.configuration;
        !configuration.has_quorum(|it| !self.is_dead(it.peer))
    }

    /// Returns the action that copies the group's data to a voter that has only the log. None if no such voter is on a
    /// working shard. The action needs no new member, so it is possible even if no shard can take one.
    pub(super) fn copy_without_spare(&self, voters: &[Member]) -> Option<Next> {
        let log =
            voters.iter().find(|it| it.role == MemberRole::Log && self.is_working(it.peer))?;
        Some(Next::Promote(log.id, log.peer))
    }

    /// Whether a new member on the shard `peer` may join `members`. None of `members` may be on the node of `peer`. The
    /// zone of `peer` must also have fewer of them than `rule` allows.
    pub(super) fn fits_beside(&self, peer: Peer, members: &[Member], rule: ZoneRule) -> bool {
        let node = node_of(peer);
        let is_near = |member: &&Member| self.nodes.get(node).is_some_and(|it| it.az == member.az);
        members.iter().all(|member| node_of(member.peer) != node)
            && members.iter().filter(is_near).count() < rule.voters_max()
    }

    /// Finds a member whose recorded zone is outdated, because its node has changed its zone. Returns the member's id
    /// and the new zone.
    pub(super) fn in_another_zone(&self, members: &[Member]) -> Option<(MemberId, Az)> {
        members.iter().find_map(|member| {
            let node = self.nodes.get(node_of(member.peer)).filter(|node| node.shards > 0)?;
            (node.az != member.az).then_some((member.id, node.az))
        })
    }
}
