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
use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::{At, MemberId, MemberRole, RoleName, Settings};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::{A_MEMBER, Members};
use super::{Proposal, Replication};

/// How often a shard with a full disk repeats its notice.
const REPEAT_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// How long a notice counts. No message ends it, so a disk at the threshold causes no flood.
const VALID_NANOS: u64 = 3 * REPEAT_NANOS;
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

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct FullDisks {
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
}

impl Replication {
    /// Notifies the peers if this shard's disk is full, and expires their notices. Call it in every turn.
    pub fn exchange_full_disks(&mut self, store: &mut Store, now: Nanos) {
        let is_known = self.version() >= ClusterVersion::COMPLETENESS && self.topology().is_some();
        let run_blocks_max =
            is_known.then(|| self.members.full_disks.measure_runs(store, now)).flatten();
        let FullDisks { peers, sent, .. } = &mut self.members.full_disks;
        peers.retain(|_, notice| now.since(notice.at) < VALID_NANOS);
        let rejected = store.rejected_claim();
        if !is_known || rejected.is_none() && !store.pages.is_short_of_space(now) {
            return;
        }
        let is_outdated = |sent: Notice| {
            sent.rejected < rejected
                || sent.run_blocks_max != run_blocks_max
                || now.since(sent.at) >= REPEAT_NANOS
        };
        if sent.is_none_or(is_outdated) {
            *sent = Some(Notice { rejected, run_blocks_max, at: now });
            for peer in Vec::from_iter(self.linked()) {
                self.send_member(peer, &MemberStep::DiskFull { rejected, run_blocks_max });
            }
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
            self.members
                .full_disks
                .peers
                .insert(peer, Notice { rejected, run_blocks_max, at: now });
        }
    }

    /// Whether any peer has a full disk.
    #[must_use]
    pub fn knows_full_peer(&self) -> bool {
        !self.members.full_disks.peers.is_empty()
    }

    /// Whether another member of the group has a full disk. The shard may ask about a group that this turn has dropped.
    #[must_use]
    pub fn has_full_peer(&self, group: GroupOrdinal) -> bool {
        let full = &self.members.full_disks.peers;
        !full.is_empty()
            && self.has_member(group)
            && self.members_of(group).any(|member| full.contains_key(&member.peer))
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
        if full_disks.peers.is_empty() || self.lead(group).is_none() {
            return false;
        }
        let claim = proposal.claim(store);
        let needs_run = claim == Claim::Growth
            || claim < Claim::Replication && full_disks.withdrawn_at.contains_key(&group);
        let blocks = if needs_run { proposal.run_blocks() } else { 0 };
        self.members.majority_needs(
            group,
            |peer| full_disks.rejects(peer, claim) || full_disks.lacks_run(peer, blocks),
            |peer| !self.members.liveness.reaches(peer, now),
        )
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
            false => self.members.full_disks.peers.contains_key(&peer),
        };
        let is_absent = |peer| {
            !self.members.liveness.reaches(peer, now)
                && self.missed_nanos(peer, now) >= patience_nanos
        };
        self.lead(group).is_some() && self.members.majority_needs(group, is_full, is_absent)
    }

    /// Whether the group is led here, and its other members are known to form a majority with free space.
    pub(super) fn others_have_space(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let is_full =
            |peer: Peer| peer == self.me.peer || self.members.full_disks.peers.contains_key(&peer);
        self.version() >= ClusterVersion::COMPLETENESS
            && self.lead(group).is_some()
            && !self
                .members
                .majority_needs(group, is_full, |it| !self.members.liveness.reaches(it, now))
    }
}

impl Members {
    /// Withdraws from the groups whose logs are blocked; see the module's docs.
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

    fn majority_needs(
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
