//! The end of a move between two shards of one node, which the group's leader runs by itself.
//!
//! ```text
//!   {A B C} c'  ─ probe: all accept an empty entry ─► remove C ─► {A B} c' ─► promote c' ─► {A B C'}
//! ```
//!
//! **Rule (one vote per node).** From the removal to the promotion, the group needs both remaining voters. Heartbeats
//! reveal a death only after hundreds of milliseconds, so the leader first has every member accept an entry. It then
//! takes each step in the turn in which the previous one completes, without the system group. If it steps down in
//! between, the system group finds a learner and two voters, and completes the move as it would a replacement.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::liveness::Liveness;
use forebay_core::paxos::{At, Change, Configuration, Member as Configured, MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::Replication;
use super::member::{A_MEMBER, Member, Members};
use crate::cluster::MEMBERS_WANTED;

/// After this long, the first acknowledgements of a probe are too old to count.
const PROBE_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// A move whose learner has the data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handoff {
    group: GroupId,
    learner: MemberId,
    probe: Slot,
    probed_at: Nanos,
}

impl Member {
    /// Whether a learner on `old`'s node can take over its vote, in the group that this member leads: every other
    /// member is reachable and has the data.
    pub(super) fn may_displace(
        &self,
        known: &Configuration,
        old: MemberId,
        liveness: &Liveness,
        now: Nanos,
    ) -> bool {
        let mut others = known.members().iter().filter(|it| it.id != old);
        let displaces = |it: &Configured| known.displaced_by(it.id).is_some_and(|it| it.id == old);
        let is_healthy = |it: &Configured| {
            it.id == self.id
                || liveness.reaches(it.peer, now)
                    && self.replica.may_promote(it.id)
                    && (it.role == MemberRole::Storage || displaces(it))
        };
        others.clone().any(displaces)
            && others.clone().count() >= MEMBERS_WANTED
            && others.all(is_healthy)
    }
}

impl Replication {
    /// Starts to replace the voter on the learner's node. Returns false if there is none, so that the learner can be
    /// promoted at once. The system group repeats its order until the group is healthy enough.
    pub fn displace_voter(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        learner: MemberId,
        now: Nanos,
    ) -> bool {
        let member = self.members.get(ordinal);
        let Some(known) = member.replica.configuration().map(|at| at.configuration) else {
            return false;
        };
        let Some(old) = known.displaced_by(learner) else { return false };
        let group = member.group;
        if self.handoffs.iter().any(|it| it.group == group)
            || !member.may_displace(&known, old.id, &self.members.liveness, now)
            || !self.is_calm(&known, old.id, now)
        {
            return true;
        }
        if old.id == member.id {
            let others = Vec::from_iter(known.voters().filter(|it| it.id != old.id));
            // Ids are random, apart from their lowest bit.
            let next = others[(learner.0 >> 1) as usize % others.len()];
            let _ = self.hand_over(store, ordinal, next.peer, now);
            return true;
        }
        let Members { liveness, list, effects, .. } = &mut self.members;
        let member = list[ordinal.0 as usize].as_deref_mut().expect(A_MEMBER);
        if let Ok(probe) = member.replica.probe(At { now, liveness, random: 0 }, effects) {
            self.handoffs.push(Handoff { group, learner, probe, probed_at: now });
        }
        self.members.carry_out(store, ordinal);
        true
    }

    /// Whether no remaining member's disk is in trouble, and no node is about to stop.
    fn is_calm(&self, known: &Configuration, old: MemberId, now: Nanos) -> bool {
        known.members().iter().all(|it| it.id == old || self.keeps_up(it.peer))
            && !self.leaving.is_announced(now)
    }

    pub(super) fn continue_handoffs(&mut self, store: &mut Store, now: Nanos) {
        let mut handoffs = std::mem::take(&mut self.handoffs);
        handoffs.retain(|handoff| self.continue_handoff(store, *handoff, now).is_some());
        self.handoffs = handoffs;
    }

    /// Returns None when the move is complete or abandoned.
    fn continue_handoff(&mut self, store: &mut Store, handoff: Handoff, now: Nanos) -> Option<()> {
        let Handoff { group, learner: id, probe, probed_at } = handoff;
        let ordinal = self.members.ordinal(group)?;
        let (_, _, at) = self.lead(ordinal)?;
        let (member, known) = (self.members.get(ordinal), &at.configuration);
        if member.replica.is_changing() {
            return Some(());
        }
        let Some(old) = known.displaced_by(id) else {
            let &Configured { peer, az, .. } = known.find(id)?;
            // A learner that has fallen behind in applying entries can still vote.
            let change = match member.replica.may_promote(id) {
                true => Change::Promote { id },
                false => Change::AddLogReplica { id, peer, az },
            };
            let _ = self.change(store, ordinal, at.slot, change, now);
            return None;
        };
        if now.since(probed_at) > PROBE_NANOS || !self.is_calm(known, old.id, now) {
            return None;
        }
        let has_accepted = |it: &Configured| member.replica.is_durable_at(it.id, probe);
        let mut staying = known.members().iter().filter(|it| it.id != old.id);
        if !staying.all(has_accepted) && !planted::has(Bug::MoveWhileUnhealthy) {
            return Some(());
        }
        self.change(store, ordinal, at.slot, Change::Remove { id: old.id }, now).ok()
    }
}
