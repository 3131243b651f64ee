//! Tracks which shards and links have failed, and decides when a member counts as lost.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::DiskFault;
use forebay_core::paxos::{Member, MemberRole};
use forebay_core::time::Nanos;

use super::{CHECK_NANOS, DEAD_AFTER_NANOS, Placement, Seen, node_of, peer_of};

impl Placement {
    /// Forgets since when each link has been broken. The system group's leader calls this while it has no lease,
    /// because it cannot observe the links then.
    pub fn reset_link_ages(&mut self) {
        self.cuts.clear();
        self.checked_at = None;
    }

    /// Checks the liveness of all shards, which costs about as much as a round of heartbeats. If a shard or a link has
    /// failed or recovered, schedules a check of all groups.
    pub(super) fn check_liveness<'a>(&mut self, now: Nanos, see: impl Fn(Peer) -> Seen<'a>) {
        if self.checked_at.is_some_and(|last| now.since(last) < CHECK_NANOS) {
            return;
        }
        self.check_zones(now, &see);
        // The timeout after which a shard counts as dead. If the shard's node is being drained, its members have to
        // move elsewhere anyway. Its timeout is then at most the default, even if a longer one is configured.
        let patience = |peer: Peer| match self.balance.drains(node_of(peer)) {
            true => self.dead_after_nanos.min(DEAD_AFTER_NANOS),
            false => self.dead_after_nanos,
        };
        let (mut responsive, mut dead) = (BTreeSet::new(), BTreeSet::new());
        let nodes = self.nodes.iter().enumerate();
        let shards = nodes.flat_map(|(place, node)| {
            (0..node.shards).map(move |shard| peer_of(place, ShardId(shard)))
        });
        let shards: Vec<(Peer, u64)> = shards.map(|peer| (peer, see(peer).missed_nanos)).collect();
        let mut stalled = BTreeMap::new();
        for (peer, missed) in &shards {
            let stall = see(*peer).stall;
            stalled.extend(stall.map(|(_, nanos)| (*peer, nanos >= patience(*peer))));
            match *missed {
                _ if self.absences.is_driveless(*peer) => _ = dead.insert(*peer),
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
            // Only links between shards that can share a group matter: shards with equal numbers, or with numbers
            // listed in `shard_pairs`.
            let beside = |to: &Peer| {
                let (one, other) = (from.shard(), to.shard());
                one == other || self.shard_pairs.contains(&(one.min(other), one.max(other)))
            };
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
        if (&responsive, &dead, &stalled, &apart)
            != (&self.responsive, &self.dead, &self.stalled, &self.apart)
        {
            (self.responsive, self.dead, self.stalled, self.apart) =
                (responsive, dead, stalled, apart);
            self.all_from = Some(GroupId(0));
            self.moving.changed_at = Some(now);
        }
        self.time_failures(shards.iter().map(|(peer, _)| *peer), now);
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
}
