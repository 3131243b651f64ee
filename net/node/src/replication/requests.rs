//! What the shard calls for a client's request: proposals, lease checks, and a group's leader.

use forebay_core::ids::{Ballot, GroupId, Slot};
use forebay_core::liveness::{Epoch, Liveness, Peer};
use forebay_core::message::Lag;
use forebay_core::paxos::{At, ConfigurationAt, Member, NotServed};
use forebay_core::planted::{self, Bug};
use forebay_core::retry::{RetryRecord, WriteAttempt};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::{NotProposed, Proposal, Replication};

impl Replication {
    /// Stages an entry, and proposes it. Returns the slot that it takes if it is chosen.
    ///
    /// # Errors
    /// Nothing was taken; see [`NotProposed`].
    pub fn propose(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
    ) -> Result<Slot, NotProposed> {
        self.propose_with_retry_record(store, group, proposal, None)
    }

    /// Like [`Replication::propose`], for an entry that may have a retry record.
    #[inline]
    pub(crate) fn propose_with_retry_record(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
        retry_record: Option<RetryRecord<'_>>,
    ) -> Result<Slot, NotProposed> {
        self.members.propose(store, group, proposal, retry_record)
    }

    /// Whether the leader here has proposed this write, and has not applied it yet.
    pub(crate) fn has_proposed(
        &self,
        store: &Store,
        group: GroupOrdinal,
        attempt: WriteAttempt,
    ) -> bool {
        let replica = &self.members.get(group).replica;
        (store.groups.applied_slot(group).0 + 1..=self.last_slot(group).0)
            .filter_map(|slot| store.memtable.staged_retry_record(replica.held(Slot(slot))?.handle))
            .any(|retry_record| retry_record.attempt().is_same_write(attempt))
    }

    /// The ballot of the member here, if it is the group's serving leader.
    #[inline]
    pub(crate) fn leader_ballot(&self, group: GroupOrdinal) -> Option<Ballot> {
        self.members.lookup(group).filter(|it| it.serves).map(|it| it.replica.figures().promised)
    }

    /// Whether clients' writes wait for a follower that would fall too far behind (module `flow`).
    #[must_use]
    pub fn holds_writes(&self) -> bool {
        self.members.flow.holds()
    }

    /// Whether elastic work may write so many bytes now (module `flow`).
    pub fn admits_elastic(&mut self, store: &Store, bytes: usize) -> bool {
        let is_far = self.round_trip_nanos() > 0;
        self.members.flow.admits_elastic(bytes, store.are_writes_pressed(), is_far)
    }

    /// See [`Liveness::round_trip_nanos`](forebay_core::liveness::Liveness::round_trip_nanos).
    #[must_use]
    pub fn round_trip_nanos(&self) -> u64 {
        self.members.liveness.round_trip_nanos()
    }

    /// The bytes of all entries that the leaders here have proposed.
    #[must_use]
    pub fn proposed_bytes(&self) -> u64 {
        self.members.flow.proposed_bytes
    }

    /// Like [`Replication::holds_writes`], for one group that is led here, which may have credit.
    #[inline]
    #[must_use]
    pub fn holds_writes_of(&self, store: &Store, group: GroupOrdinal) -> bool {
        let has_credit = || {
            store.checkpointer.shares.is_within_share(store.groups.tenant(group))
                && self.members.flow.lends(self.members.get(group).ahead.borrowed_bytes)
        };
        self.holds_writes() && self.leads(group) && !has_credit()
    }

    /// Call it when a full disk has rejected a write. Returns whether leadership is moving to a member that may
    /// have space, in which case the write should wait.
    pub fn yields_when_full(
        &mut self,
        store: &mut Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
        now: Nanos,
    ) -> bool {
        let others_have_space = self.others_have_space(group, now);
        let claim = proposal.claim(store);
        self.members.yield_if_full(store, group, claim, others_have_space, now)
    }

    /// The member's last slot. A result derived from in-flight entries depends on no later one.
    #[must_use]
    pub fn last_slot(&self, group: GroupOrdinal) -> Slot {
        self.members.get(group).replica.figures().last_slot
    }

    /// The first lease check: permits strong reads of the group's applied state in this turn.
    ///
    /// # Errors
    /// If this member may not serve strong reads now.
    pub fn may_read(&mut self, group: GroupOrdinal, now: Nanos) -> Result<(), NotServed> {
        let until = self.members.may_read(group, now)?;
        let before = self.reads_stand_until.unwrap_or(until);
        self.reads_stand_until = Some(until.min(before));
        Ok(())
    }

    /// The second lease check: whether all reads since the last call may be answered. It reads `clock` only if
    /// there were any.
    pub fn reads_stand(&mut self, clock: impl FnOnce() -> Nanos) -> bool {
        let until = self.reads_stand_until.take();
        planted::has(Bug::SkipSecondLook) || until.is_none_or(|until| clock() < until)
    }

    /// How stale the state here may be, for an eventually consistent read. None if the member has no readable
    /// state.
    pub fn lag(&mut self, group: GroupOrdinal, now: Nanos) -> Option<Lag> {
        self.members.lag(group, now)
    }

    /// Whether this shard's disk hangs, so that a read of a page that is not cached would hang too.
    #[must_use]
    pub fn disk_hangs(&self) -> bool {
        self.members.conditions.disk_hangs(self.me.peer)
    }

    /// Whether this member leads the group and serves.
    #[must_use]
    pub fn leads(&self, group: GroupOrdinal) -> bool {
        self.members.get(group).serves
    }

    /// Whether all members here lead, and serve.
    #[must_use]
    pub fn leads_all(&self) -> bool {
        self.members.list.iter().flatten().all(|member| member.serves)
    }

    /// The shard that leads the group or is taking over its leadership, as far as this member knows. Without a quorum, a
    /// member keeps following a leader whose node is lost for good, which counts as none.
    #[must_use]
    pub fn leader(&self, group: GroupOrdinal, now: Nanos) -> Option<Peer> {
        let is_gone = |peer| self.quorum_loss.is_gone(&self.members, &self.mesh, peer, now);
        self.members.leader(group, now).filter(|peer| !is_gone(*peer))
    }

    /// Whether this member is the target of a leader transfer, and is about to serve.
    #[must_use]
    pub fn takes_over(&self, group: GroupOrdinal, now: Nanos) -> bool {
        self.members.get(group).replica.takes_over(now)
    }

    /// Whether this member leads the group and holds the lease at this moment.
    #[must_use]
    pub fn holds_lease(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let at = At { now, liveness: &self.members.liveness, random: 0 };
        self.members.get(group).replica.holds_lease(at)
    }

    /// The shard whose lease of the group may rest on the member here, and the epoch of that support.
    pub(crate) fn supported(&self, group: GroupOrdinal) -> Option<(Peer, Epoch)> {
        self.members.lookup(group)?.replica.supported()
    }

    /// The support that this shard gives to others, and holds from them.
    pub(crate) fn liveness(&self) -> &Liveness {
        &self.members.liveness
    }

    /// The group's members, by the newest configuration that is known to be chosen.
    pub fn members_of(&self, group: GroupOrdinal) -> impl Iterator<Item = &Member> {
        let known = self.members.get(group).replica.configuration();
        known.into_iter().flat_map(|known| known.configuration.members())
    }

    /// The group's route, if the member here is its serving leader: the group's id, the
    /// ballot, and its members.
    #[must_use]
    pub fn lead(&self, group: GroupOrdinal) -> Option<(GroupId, Ballot, ConfigurationAt)> {
        let member = self.members.lookup(group)?;
        let members = member.replica.configuration().filter(|_| member.serves)?;
        Some((member.group, member.replica.figures().promised, *members))
    }

    /// Whether the group is led here, and its majority needs a follower that has no space for the entry.
    #[inline]
    pub fn followers_reject(
        &self,
        store: &Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
        now: Nanos,
    ) -> bool {
        let full_disks = &self.members.full_disks;
        if !full_disks.knows_full_peer() || self.lead(group).is_none() {
            return false;
        }
        self.members.majority_needs(group, full_disks.rejecting(store, group, proposal), |peer| {
            !self.members.liveness.reaches(peer, now)
        })
    }

    /// Whether another member of the group has a full disk. The shard may ask about a group that this turn has dropped.
    #[must_use]
    pub fn has_full_peer(&self, group: GroupOrdinal) -> bool {
        let full = &self.members.full_disks;
        full.knows_full_peer()
            && self.has_member(group)
            && self.members_of(group).any(|member| full.is_full(member.peer))
    }

    /// Whether the group is led here, and its majority needs a member whose disk is full. A member that has been absent
    /// for less than `patience_nanos` counts as one with space.
    #[must_use]
    pub fn lacks_space(
        &self,
        store: &Store,
        group: GroupOrdinal,
        patience_nanos: u64,
        now: Nanos,
    ) -> bool {
        let is_full = |peer: Peer| match peer == self.me.peer {
            true => store.pages.is_short_of_space(now),
            false => self.members.full_disks.is_full(peer),
        };
        let is_absent = |peer| {
            !self.members.liveness.reaches(peer, now)
                && self.missed_nanos(peer, now) >= patience_nanos
        };
        self.lead(group).is_some() && self.members.majority_needs(group, is_full, is_absent)
    }

    /// Whether the group is led here, and its other members are known to form a majority with free space.
    fn others_have_space(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let is_full = |peer: Peer| peer == self.me.peer || self.members.full_disks.is_full(peer);
        self.lead(group).is_some()
            && !self
                .members
                .majority_needs(group, is_full, |it| !self.members.liveness.reaches(it, now))
    }

    /// The split point of a split that the leader here has proposed. Keys from there on take no more writes or strong
    /// reads, not even those that are already waiting.
    #[must_use]
    pub fn fence(&self, group: GroupOrdinal) -> Option<&[u8]> {
        self.members.lookup(group)?.replica.fence().filter(|_| !planted::has(Bug::ReadBehindFence))
    }

    /// Whether a split of the group was proposed here and is yet to be applied.
    #[must_use]
    pub fn is_dividing(&self, group: GroupOrdinal) -> bool {
        self.members.lookup(group).is_some_and(|it| it.replica.is_dividing())
    }

    /// Whether the group has a member here. A waiting request may outlive the member.
    #[must_use]
    pub fn has_member(&self, group: GroupOrdinal) -> bool {
        self.members.lookup(group).is_some()
    }
}
