//! Tells leaders which followers' disks are full.
//!
//! **Rule (free space).** A log is accepted in order, so one put for which no majority has space would block every
//! later delete. A shard therefore notifies its peers while it rejects a [`Claim`], and a leader rejects that claim
//! unless a majority without such shards is available. The reserve of [`Claim::Replication`] takes the entries that
//! were in flight. Likewise, a shard whose free space is fragmented names the largest put that it takes.
//!
//! **A blocked log.** A burst can exceed that reserve before a notice arrives. The leader then *withdraws*: it steps
//! aside, and ignores the election. The others form a majority that lacks the blocking entries, and their new leader
//! overwrites them. To Paxos that is only a lost message, so no chosen entry is at risk.

use std::collections::BTreeMap;

use forebay_core::ids::Slot;
use forebay_core::liveness::{Liveness, Peer};
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::{At, MemberId, MemberRole, RoleName, Settings};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::Proposal;
use super::member::{A_MEMBER, Members};
use super::mesh::Mesh;

/// How often a shard with a full disk repeats its notice.
const REPEAT_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// How long a notice counts. No message ends it, so a disk at the threshold causes no flood.
const VALID_NANOS: u64 = 4 * REPEAT_NANOS;
/// Between two searches for blocked logs. A log is blocked if both find it waiting for the same slot.
const BLOCKED_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// For so long after a withdrawal, deletes and deliveries too must fit the followers' runs.
const CAUTION_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// What a shard with a full disk rejects; see [`MemberStep::DiskFull`].
#[derive(Clone, Copy, Debug)]
struct Notice {
    rejected: Option<Claim>,
    run_blocks_max: Option<u16>,
    at: Nanos,
}

/// The peers' notices of full disks, and this shard's own.
#[derive(Debug, Default)]
pub struct FullDisks {
    peers: BTreeMap<Peer, Notice>,
    /// This shard's last one.
    sent: Option<Notice>,
    run_blocks_max: Option<u16>,
    /// When that was measured, and the blocks of the store's long run then.
    measured: (Nanos, u64),
    searched_at: Nanos,
    /// The chosen slots of the groups that then waited for full followers.
    waiting: BTreeMap<GroupOrdinal, Slot>,
    /// The recent withdrawals.
    withdrawn_at: BTreeMap<GroupOrdinal, Nanos>,
}

impl FullDisks {
    pub(super) fn rejects(&self, peer: Peer, claim: Claim) -> bool {
        self.peers.get(&peer).is_some_and(|notice| Some(claim) <= notice.rejected)
    }

    /// Whether the member ignores candidates, which would learn the blocking entries from its promise.
    pub(super) fn abstains(&self, group: GroupOrdinal, now: Nanos) -> bool {
        self.withdrawn_at
            .get(&group)
            .is_some_and(|at| now.since(*at) < Settings::DEFAULT.give_up_nanos)
    }

    fn lacks_run(&self, peer: Peer, blocks: u64) -> bool {
        let blocks_max = self.peers.get(&peer).and_then(|notice| notice.run_blocks_max);
        blocks_max.is_some_and(|blocks_max| blocks > u64::from(blocks_max))
    }

    /// The limit for this shard's notice.
    fn measure_runs(&mut self, store: &mut Store, now: Nanos) -> Option<u16> {
        let ((at, before), blocks) = (self.measured, store.pages.long_run_blocks());
        if blocks < before && self.run_blocks_max.is_none() || now.since(at) >= REPEAT_NANOS {
            (self.run_blocks_max, self.measured) = (store.pages.measure_runs(), (now, blocks));
        }
        self.run_blocks_max.filter(|_| store.pages.is_disk_full())
    }

    pub(super) fn exchange(
        &mut self,
        mesh: &mut Mesh,
        liveness: &Liveness,
        store: &mut Store,
        now: Nanos,
    ) {
        if mesh.topology.is_none() {
            return;
        }
        let run_blocks_max = self.measure_runs(store, now);
        let FullDisks { peers, sent, .. } = self;
        peers.retain(|_, notice| now.since(notice.at) < VALID_NANOS);
        let rejected = store.rejected_claim();
        if rejected.is_none() && !store.pages.is_short_of_space(now) {
            return;
        }
        let is_outdated = |sent: Notice| {
            sent.rejected < rejected
                || sent.run_blocks_max != run_blocks_max
                || now.since(sent.at) >= REPEAT_NANOS
        };
        if sent.is_none_or(is_outdated) {
            *sent = Some(Notice { rejected, run_blocks_max, at: now });
            mesh.broadcast(liveness, &MemberStep::DiskFull { rejected, run_blocks_max });
        }
    }

    /// Takes in a peer's notice.
    pub fn note_full_disk(
        &mut self,
        peer: Peer,
        rejected: Option<Claim>,
        run_blocks_max: Option<u16>,
        now: Nanos,
    ) {
        if !planted::has(Bug::IgnoreFullFollowers) {
            self.peers.insert(peer, Notice { rejected, run_blocks_max, at: now });
        }
    }

    /// Whether any peer has a full disk.
    #[must_use]
    pub fn knows_full_peer(&self) -> bool {
        !self.peers.is_empty()
    }

    pub(super) fn is_full(&self, peer: Peer) -> bool {
        self.peers.contains_key(&peer)
    }

    /// Selects the peers that have no space for the entry.
    pub(super) fn rejecting(
        &self,
        store: &Store,
        group: GroupOrdinal,
        proposal: Proposal<'_>,
    ) -> impl Fn(Peer) -> bool {
        let claim = proposal.claim(store);
        let needs_run = claim == Claim::Growth
            || claim < Claim::Replication && self.withdrawn_at.contains_key(&group);
        let blocks = if needs_run { proposal.run_blocks() } else { 0 };
        move |peer| self.rejects(peer, claim) || self.lacks_run(peer, blocks)
    }
}

impl Members {
    /// Withdraws from the groups whose logs are blocked.
    pub(super) fn withdraw_if_blocked(&mut self, store: &mut Store, now: Nanos) {
        let FullDisks { peers, searched_at, waiting, withdrawn_at, .. } = &mut self.full_disks;
        if now.since(*searched_at) < BLOCKED_NANOS {
            return;
        }
        *searched_at = now;
        withdrawn_at.retain(|_, at| now.since(*at) < CAUTION_NANOS);
        let waited = std::mem::take(waiting);
        if peers.is_empty() {
            return;
        }
        for group in (0..self.list.len() as u32).map(GroupOrdinal) {
            let Some(figures) = self.find(group).map(|it| it.replica.figures()) else { continue };
            let is_full = |peer| self.full_disks.peers.contains_key(&peer);
            if figures.role != RoleName::Leading
                || figures.chosen_slot == figures.last_slot
                || !self.majority_needs(group, is_full, |_| false)
            {
                continue;
            }
            self.full_disks.waiting.insert(group, figures.chosen_slot);
            if waited.get(&group) == Some(&figures.chosen_slot)
                && let Some(to) = self.electable_by_others(group, now)
            {
                let Members { liveness, list, effects, full_disks, .. } = self;
                let member = list[group.0 as usize].as_deref_mut().expect(A_MEMBER);
                if member.replica.step_aside(to, At { now, liveness, random: 0 }, effects).is_ok() {
                    tracing::warn!(
                        "group {}: the other replicas have no disk space for {} unacknowledged writes; \
                         transferring leadership to discard them",
                        member.group.0,
                        figures.last_slot.0 - figures.chosen_slot.0
                    );
                    full_disks.withdrawn_at.insert(group, now);
                }
                self.carry_out(store, group);
            }
        }
    }

    /// A follower that needs neither the leader's vote nor space for further entries to become the leader.
    fn electable_by_others(&self, group: GroupOrdinal, now: Nanos) -> Option<MemberId> {
        let member = self.get(group);
        let configuration = &member.replica.configuration()?.configuration;
        let durable = |other: &forebay_core::paxos::Member| {
            let progress =
                member.replica.progress_of(other.id).filter(|_| other.id != member.id)?;
            self.liveness.reaches(other.peer, now).then_some(progress.durable)
        };
        let most = configuration.voters().filter_map(durable).max()?;
        let successor = configuration.voters().find(|it| {
            it.role == MemberRole::Storage && !member.is_incomplete(it) && durable(it) == Some(most)
        })?;
        configuration.has_quorum(|it| durable(it).is_some()).then_some(successor.id)
    }

    pub(super) fn majority_needs(
        &self,
        group: GroupOrdinal,
        is_full: impl Fn(Peer) -> bool,
        is_absent: impl Fn(Peer) -> bool,
    ) -> bool {
        let Some(at) = self.get(group).replica.configuration() else { return false };
        let is_available =
            |peer| !is_full(peer) && (peer == self.liveness.me() || !is_absent(peer));
        at.configuration.voters().any(|it| is_full(it.peer))
            && !at.configuration.has_quorum(|it| is_available(it.peer))
    }
}
