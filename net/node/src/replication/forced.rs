//! Drives a member's [forced recovery](forebay_core::paxos::Replica::force).

use forebay_core::ids::Ballot;
use forebay_core::paxos::Replica;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Refused, Store};

use super::member::A_MEMBER;
use super::{Proposal, Replication};
use crate::recover::ReplicaId;

impl Replication {
    /// The state machine of the group's member here.
    pub(crate) fn replica(&self, group: GroupOrdinal) -> Option<&Replica> {
        Some(&self.members.lookup(group)?.replica)
    }

    /// When the member was last known to have every acknowledged write, as a follower or as the leader.
    pub(crate) fn current_at(&mut self, group: GroupOrdinal, now: Nanos) -> Option<Nanos> {
        let age_nanos = self.lag(group, now)?.age_millis.checked_mul(Nanos::PER_MILLI);
        let followed = age_nanos.and_then(|it| now.0.checked_sub(it)).map(Nanos);
        followed.max(self.replica(group)?.lease_lost_at())
    }

    pub(crate) fn force(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        survivors: &[ReplicaId],
        seen: Ballot,
        now: Nanos,
    ) {
        // The member may have missed the entries that added the others.
        let member = self.members.find(group).expect(A_MEMBER);
        member.strangers = survivors.iter().map(|it| (it.member, it.peer)).collect();
        survivors.iter().for_each(|it| self.mesh.need(&mut self.members, it.peer, now));
        let ids = Vec::from_iter(survivors.iter().map(|it| it.member));
        self.members
            .command(store, group, now, |it, at, effects| it.force(&ids, seen, at, effects));
    }

    /// Proposes a repair. Clients' writes cannot come here, and it needs no flow control.
    pub(crate) fn propose_forced(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        entry: Proposal<'_>,
    ) -> Result<(), Refused> {
        let handle = entry.stage(store, group, None)?;
        let replica = &mut self.members.find(group).expect(A_MEMBER).replica;
        let Ok(slot) = replica.propose(handle, entry.bytes() as u32) else {
            store.discard(handle);
            return Err(Refused::Overloaded);
        };
        store.memtable.propose(handle, slot);
        self.members.touch(group);
        Ok(())
    }

    /// Proposes the release, if the member can do that now.
    pub(crate) fn release_forced(&mut self, store: &mut Store, group: GroupOrdinal, now: Nanos) {
        let _ = self.members.command(store, group, now, Replica::release_forced);
    }
}
