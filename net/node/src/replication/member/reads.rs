//! Whether a member may serve a read: the lease for strong reads, and the staleness bound for all others.

use forebay_core::liveness::Peer;
use forebay_core::message::Lag;
use forebay_core::paxos::{At, MemberId, MemberRole, NotServed};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Members;
use crate::replication::staleness::Lead;

impl Members {
    /// Checks the lease for a strong read, and returns when the lease ends.
    pub(in crate::replication) fn may_read(
        &mut self,
        ordinal: GroupOrdinal,
        now: Nanos,
    ) -> Result<Nanos, NotServed> {
        let Members { liveness, list, .. } = self;
        let member = list.get_mut(ordinal.0 as usize).and_then(Option::as_deref_mut);
        let member = member.ok_or(NotServed::NotLeading { leader: None })?;
        let (seen_at, until) = member.lease;
        if seen_at == now && now < until && member.serves {
            return Ok(until);
        }
        let at = At { now, liveness, random: 0 };
        member.replica.begin_read(at)?;
        let until = member.replica.lease_until(at);
        member.lease = (now, until);
        Ok(until)
    }

    /// How far behind the state here may be; None if there is none to read.
    pub(in crate::replication) fn lag(&mut self, ordinal: GroupOrdinal, now: Nanos) -> Option<Lag> {
        self.settle_fresh(ordinal, now);
        let Members { liveness, list, .. } = self;
        let member = list.get_mut(ordinal.0 as usize).and_then(Option::as_deref_mut)?;
        let figures = member.replica.figures();
        // A state that lacks trimmed entries cannot serve reads.
        let behind = figures.applied_slot < figures.trimmed_slot;
        if member.role != MemberRole::Storage || behind || member.stopped {
            return None;
        }
        let at = At { now, liveness, random: 0 };
        match member.serves && member.replica.holds_lease(at) {
            true => Some(Lag::NONE),
            false => Some(member.fresh.lag(figures.applied_slot, now)),
        }
    }

    /// Updates a follower's staleness bound.
    pub(super) fn settle_fresh(&mut self, ordinal: GroupOrdinal, now: Nanos) {
        let Some(member) = self.lookup(ordinal) else {
            return;
        };
        let follows = member.replica.follows();
        let lead = member.fresh.lead().filter(|lead| Some(lead.member) == follows);
        let lead = lead.filter(|lead| self.lead_of(lead.member, lead.peer, now) == Some(*lead));
        let answered = lead.and_then(|lead| {
            let (_, answered_at) = self.liveness.answered(lead.peer)?;
            Some(answered_at.min(*self.caught_up_at.get(&lead.peer)?))
        });
        let member = self.find(ordinal).expect("just looked");
        member.fresh.settle(answered, member.replica.figures().applied_slot);
    }

    /// Identifies a leader whose shard exchanges heartbeats with this one in both directions.
    pub(super) fn lead_of(&self, member: MemberId, peer: Peer, now: Nanos) -> Option<Lead> {
        let (heard, _) = self.liveness.granted(peer)?;
        Some(Lead { member, peer, heard, hears: self.liveness.supports(peer, now)? })
    }

    /// Whether the leader has sent this member nothing since their shards regained contact. It may have removed
    /// the member.
    pub(in crate::replication) fn is_in_doubt(&self, ordinal: GroupOrdinal, now: Nanos) -> bool {
        let member = self.get(ordinal);
        let Some(leader) = member.replica.follows().filter(|leader| *leader != member.id) else {
            return false;
        };
        let peer = member.replica.peer_of(leader);
        let lead = peer.and_then(|peer| self.lead_of(leader, peer, now));
        lead.is_some() && lead != member.fresh.lead()
    }
}
