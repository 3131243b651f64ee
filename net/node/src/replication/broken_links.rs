//! Moves leadership to a member that reaches the whole group, if a link from this shard stays broken.

use forebay_core::liveness::Peer;
use forebay_core::paxos::Member as ConfiguredMember;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;
use crate::cluster::{APART_NANOS, successor};
use crate::condition::Condition;

/// Between two attempts to transfer a group's leadership.
const YIELD_AGAIN_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// A shard that returns has reconnected to all its peers so long after the first.
const RECONNECT_NANOS: u64 = 2 * Nanos::PER_SECOND;

#[derive(Debug, Default)]
pub(super) struct BrokenLinks {
    /// Shards that this one does not reach, and since when.
    pub(super) unreached: Vec<(Peer, Nanos)>,
    /// Those among them that another shard reaches, and since when.
    reached_elsewhere: Vec<(Peer, Nanos)>,
}

impl BrokenLinks {
    pub(super) fn yield_leads(&mut self, members: &mut Members, store: &mut Store, now: Nanos) {
        let liveness = &members.liveness;
        self.unreached.retain(|(peer, _)| liveness.knows(*peer) && !liveness.reaches(*peer, now));
        for peer in liveness.peers().filter(|peer| !liveness.reaches(*peer, now)) {
            if self.unreached.iter().all(|(known, _)| *known != peer) {
                self.unreached.push((peer, now));
            }
        }
        let reaches = |from: Peer, to: Peer| liveness.reached_by(from, now).contains(&to);
        let elsewhere = |peer: Peer| liveness.peers().any(|other| reaches(other, peer));
        let before = std::mem::take(&mut self.reached_elsewhere);
        let mut apart = Vec::new();
        for (peer, since) in self.unreached.iter().filter(|(peer, _)| elsewhere(*peer)) {
            let seen_at = before.iter().find(|it| it.0 == *peer).map_or(now, |it| it.1);
            self.reached_elsewhere.push((*peer, seen_at));
            if now.since(*since) >= APART_NANOS && now.since(seen_at) >= RECONNECT_NANOS {
                apart.push(*peer);
            }
        }
        if apart.is_empty() {
            return;
        }
        let mut yields = Vec::new();
        for (index, member) in members.list.iter().enumerate() {
            let Some(member) = member.as_deref().filter(|member| member.serves) else { continue };
            let Some(known) = member.replica.configuration() else { continue };
            let listed = known.configuration.members();
            let waits = now < member.hand_over_at || member.replica.is_changing();
            if waits || listed.iter().all(|other| !apart.contains(&other.peer)) {
                continue;
            }
            let able = |other: &ConfiguredMember| {
                members.condition(other.peer, now) == Condition::Current
                    && member.replica.may_promote(other.id)
            };
            if let Some(next) = successor(listed, liveness.me(), reaches).find(able) {
                yields.push((GroupOrdinal(index as u32), next.peer));
            }
        }
        for (group, next) in yields {
            let member = members.find(group).expect("just looked");
            member.hand_over_at = now + YIELD_AGAIN_NANOS;
            // A failed transfer is retried later.
            let _ = members.hand_over(store, group, next, now);
        }
    }
}
