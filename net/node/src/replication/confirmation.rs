//! Confirms a leader with a round of heartbeats, on a node whose clock stops while its hypervisor pauses it.
//!
//! **Rule (stopped clock).** After a pause, such a node's leases seem valid although its groups may have other leaders.
//! So a request that needs a lease also waits until a quorum has acknowledged a heartbeat that was sent after the
//! request arrived. This is Raft's read index (Ongaro, "Consensus: Bridging Theory and Practice", section 6.4).
//!
//! A round is started only for a group's oldest waiting request. The requests that arrive during a round share the next
//! one. If a round is lost, the next periodic heartbeat takes its place.

use std::collections::BTreeMap;

use forebay_core::liveness::Peer;
use forebay_core::paxos::At;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Replication;

/// The rounds that requests wait for.
#[derive(Debug, Default)]
pub(super) struct Confirmations {
    /// When each group's oldest waiting request arrived.
    oldest: BTreeMap<GroupOrdinal, Nanos>,
    /// When each peer was last sent a round's heartbeat.
    sent_at: BTreeMap<Peer, Nanos>,
}

impl Replication {
    /// Whether a request that arrived then has to wait for a round, which is then started.
    pub(crate) fn needs_round(
        &mut self,
        group: GroupOrdinal,
        arrived_at: Nanos,
        now: Nanos,
    ) -> bool {
        let is_needed = self.is_unconfirmed(group, arrived_at, now);
        if is_needed {
            let oldest = self.confirmations.oldest.entry(group).or_insert(arrived_at);
            *oldest = arrived_at.min(*oldest);
        }
        is_needed
    }

    /// Whether the group's oldest waiting request still has to wait.
    pub(crate) fn awaits_round(&self, group: GroupOrdinal) -> bool {
        self.confirmations.oldest.contains_key(&group)
    }

    /// Without a lease, a request is redirected and does not wait.
    fn is_unconfirmed(&self, group: GroupOrdinal, arrived_at: Nanos, now: Nanos) -> bool {
        let at = At { now, liveness: &self.members.liveness, random: 0 };
        let replica = self.members.lookup(group).map(|member| &member.replica);
        replica.is_some_and(|it| it.holds_lease(at) && it.confirmed_at(at) <= arrived_at)
    }

    /// Ends the waits whose round is complete, or whose lease is over.
    pub(super) fn end_rounds(&mut self, now: Nanos) {
        if self.confirmations.oldest.is_empty() {
            return;
        }
        let mut oldest = std::mem::take(&mut self.confirmations.oldest);
        oldest.retain(|group, arrived_at| self.is_unconfirmed(*group, *arrived_at, now));
        self.confirmations.oldest = oldest;
    }

    /// Sends the heartbeats that requests wait for. Returns when to send the rest.
    pub(super) fn begin_rounds(&mut self, now: Nanos) -> Option<Nanos> {
        let Replication { confirmations, members, mesh, me, .. } = self;
        let mut due_at = None;
        for (group, &arrived_at) in &confirmations.oldest {
            // Only its send time tells a heartbeat from one that was sent before the request arrived.
            if now <= arrived_at {
                due_at = Some(arrived_at + 1);
                continue;
            }
            let known = members.lookup(*group).and_then(|it| it.replica.configuration());
            let peers = known.iter().flat_map(|it| it.configuration.members()).map(|it| it.peer);
            for peer in peers.filter(|peer| *peer != me.peer) {
                let sent_at = confirmations.sent_at.entry(peer).or_default();
                if *sent_at <= arrived_at {
                    *sent_at = now;
                    mesh.links.send_pair(peer, &members.liveness.heartbeat_message(now));
                }
            }
        }
        due_at
    }
}
