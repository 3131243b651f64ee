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
use forebay_core::paxos::{
    Change, Configuration, Member as Configured, MemberId, MemberRole, Replica,
};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::{Member, Members};
use super::mesh::Mesh;
use super::shutdown::Shutdown;
use crate::cluster::MEMBERS_WANTED;

/// After this long, the first acknowledgements of a probe are too old to count.
const PROBE_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// A move whose learner has the data.
#[derive(Clone, Copy, Debug)]
struct Handoff {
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

/// The moves that leaders on this shard are completing.
#[derive(Debug, Default)]
pub(super) struct Handoffs(Vec<Handoff>);

impl Handoffs {
    pub(super) fn displace_voter(
        &mut self,
        members: &mut Members,
        leaving: &Shutdown,
        store: &mut Store,
        ordinal: GroupOrdinal,
        learner: MemberId,
        now: Nanos,
    ) -> bool {
        let member = members.get(ordinal);
        let Some(known) = member.replica.configuration().map(|at| at.configuration) else {
            return false;
        };
        let Some(old) = known.displaced_by(learner) else { return false };
        let group = member.group;
        if self.0.iter().any(|it| it.group == group)
            || !member.may_displace(&known, old.id, &members.liveness, now)
            || !Self::is_calm(members, leaving, &known, old.id, now)
        {
            return true;
        }
        if old.id == member.id {
            let others = Vec::from_iter(known.voters().filter(|it| it.id != old.id));
            // Ids are random, apart from their lowest bit.
            let next = others[(learner.0 >> 1) as usize % others.len()];
            let _ = members.hand_over(store, ordinal, next.peer, now);
            return true;
        }
        if let Ok(probe) = members.command(store, ordinal, now, Replica::probe) {
            self.0.push(Handoff { group, learner, probe, probed_at: now });
        }
        true
    }

    /// Whether no remaining member's disk is in trouble, and no node is about to stop.
    fn is_calm(
        members: &Members,
        leaving: &Shutdown,
        known: &Configuration,
        old: MemberId,
        now: Nanos,
    ) -> bool {
        known.members().iter().all(|it| it.id == old || members.flow.verdict(it.peer).is_none())
            && !leaving.is_announced(now)
    }

    pub(super) fn turn(
        &mut self,
        members: &mut Members,
        mesh: &Mesh,
        leaving: &Shutdown,
        store: &mut Store,
        now: Nanos,
    ) {
        self.0
            .retain(|it| Self::continue_handoff(members, mesh, leaving, store, *it, now).is_some());
    }

    /// Returns None when the move is complete or abandoned.
    fn continue_handoff(
        members: &mut Members,
        mesh: &Mesh,
        leaving: &Shutdown,
        store: &mut Store,
        handoff: Handoff,
        now: Nanos,
    ) -> Option<()> {
        let Handoff { group, learner: id, probe, probed_at } = handoff;
        let ordinal = members.ordinal(group)?;
        let member = members.get(ordinal);
        let at = *member.replica.configuration().filter(|_| member.serves)?;
        let known = &at.configuration;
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
            let _ = members.change(store, ordinal, at.slot, change, mesh.azs(), now);
            return None;
        };
        if now.since(probed_at) > PROBE_NANOS
            || !Self::is_calm(members, leaving, known, old.id, now)
        {
            return None;
        }
        let has_accepted = |it: &Configured| member.replica.is_durable_at(it.id, probe);
        let mut staying = known.members().iter().filter(|it| it.id != old.id);
        if !staying.all(has_accepted) && !planted::has(Bug::MoveWhileUnhealthy) {
            return Some(());
        }
        members.change(store, ordinal, at.slot, Change::Remove { id: old.id }, mesh.azs(), now).ok()
    }
}
