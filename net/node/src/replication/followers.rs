//! Measures the followers' lag for [flow control](super::flow), and moves leadership away from a slow or full
//! disk.

use forebay_core::ids::Slot;
use forebay_core::message::peer::DiskFault;
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::member::Members;
use crate::condition::{Condition, Stall};

/// The groups that one turn handles. The lag of more groups is measured only every [`LOOK_NANOS`].
pub(super) const GROUPS_AT_ONCE: usize = 64;
const LOOK_NANOS: u64 = Nanos::PER_MILLI;
/// What an entry takes beside its bytes, in log and frames.
const ENTRY_OVERHEAD_BYTES: u64 = 64;
/// For so long the log keeps what a member lacks that is away, or lost, while there is room.
const KEPT_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// Between two looks at who could lead instead.
const YIELDS_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// A lead that was not taken, or came back, is offered again after this: after a full disk twice as long each
/// time, up to [`FULL_AGAIN_NANOS_MAX`], because the others' disks may be as full.
const OFFER_AGAIN_NANOS: u64 = Nanos::PER_SECOND;
const FULL_AGAIN_NANOS_MAX: u64 = 64 * Nanos::PER_SECOND;
/// If the other members are known to have space, the pauses begin this short, and writes wait through those up to
/// [`FULL_WAIT_NANOS_MAX`].
const FULL_SOON_NANOS: u64 = 50 * Nanos::PER_MILLI;
const FULL_WAIT_NANOS_MAX: u64 = 2 * Nanos::PER_SECOND;
/// A new entry's part in the average size of a group's entries.
const AVERAGE_OVER: u64 = 64;

/// A leader's bookkeeping for [`super::flow`].
#[derive(Debug, Default)]
pub(super) struct Ahead {
    /// It stands in [`Members::ahead`].
    listed: bool,
    /// The average size of its entries.
    entry_bytes: u64,
    /// What it wrote while the window was full, and a follower still lacks.
    pub(super) borrowed_bytes: u64,
    /// What each member had acknowledged at the last look.
    acked: Vec<(MemberId, Slot)>,
    /// How long the lead was kept after it was offered for a full disk.
    full_nanos: u64,
    /// The highest claim for which it was offered.
    full_claim: Claim,
}

impl Ahead {
    fn wrote(&mut self, bytes: u64, takes_space: bool) {
        if takes_space {
            (self.full_nanos, self.full_claim) = (0, Claim::Growth);
        }
        let entry_bytes = if self.entry_bytes == 0 { bytes } else { self.entry_bytes };
        self.entry_bytes = (entry_bytes * (AVERAGE_OVER - 1) + bytes) / AVERAGE_OVER;
    }

    /// How many more slots this member has acknowledged since the last look.
    fn moved(&mut self, id: MemberId, durable: Slot) -> u64 {
        match self.acked.iter_mut().find(|(known, _)| *known == id) {
            Some((_, before)) => {
                let before = std::mem::replace(before, durable);
                durable.0.saturating_sub(before.0)
            }
            None => {
                self.acked.push((id, durable));
                0
            }
        }
    }
}

impl Members {
    /// The lowest durable slot among the followers whose missing entries the leader keeps.
    pub(super) fn needed_after(&self, ordinal: GroupOrdinal, now: Nanos) -> Slot {
        let member = self.get(ordinal);
        let known = member.replica.configuration().filter(|_| member.serves);
        let members = known.iter().flat_map(|known| known.configuration.members());
        let needs = members.filter(|other| {
            let lost_nanos = self.flow.verdict(other.peer).map_or(0, |(_, since)| now.since(since));
            other.id != member.id
                && lost_nanos.max(self.liveness.missed_nanos(other.peer, now)) < KEPT_NANOS
        });
        let durable = needs.filter_map(|other| member.replica.progress_of(other.id));
        let durable = durable.filter(|progress| progress.answered).map(|progress| progress.durable);
        durable.min().unwrap_or(Slot(u64::MAX))
    }

    /// The members that could take over leadership, first those that routers reach, then by the length of their logs.
    pub(super) fn successors(&self, ordinal: GroupOrdinal, now: Nanos) -> Vec<MemberId> {
        let member = self.get(ordinal);
        let known = member.replica.configuration();
        let members = known.iter().flat_map(|known| known.configuration.members());
        let able = members.filter(|other| {
            other.id != member.id
                && other.role == MemberRole::Storage
                && !member.is_incomplete(other)
                && self.liveness.reaches(other.peer, now)
                && self.flow.is_well(other.peer)
                && !self.conditions.disk_hangs(other.peer)
        });
        let progress = able.filter_map(|other| {
            let progress = member.replica.progress_of(other.id)?;
            let failing = self.reachability.failing_routers(other.peer);
            progress.answered.then_some((failing, std::cmp::Reverse(progress.durable), other.id))
        });
        let mut able = Vec::from_iter(progress);
        able.sort_unstable();
        able.into_iter().map(|(.., id)| id).collect()
    }

    /// Transfers leadership of all groups while this shard is slow or stalled.
    pub(super) fn yield_if_slow(&mut self, store: &mut Store, now: Nanos) {
        let condition = self.condition(self.liveness.me(), now);
        if condition == Condition::Current
            || now < self.yield_at
            || planted::has(Bug::LeadOnDeadDisk)
        {
            return;
        }
        let is_full = condition == Condition::Stalled(Stall::Disk(DiskFault::Full));
        let is_wal_stuck =
            matches!(self.flow.verdict(self.liveness.me()), Some((Condition::Stalled(_), _)));
        self.yield_at = now + YIELDS_NANOS;
        for index in 0..self.list.len() {
            let Some(member) = self.list[index].as_deref_mut() else { continue };
            if !member.serves || now < member.hand_over_at {
                continue;
            }
            member.hand_over_at = now + OFFER_AGAIN_NANOS;
            let ordinal = GroupOrdinal(index as u32);
            // Where all disks are full, leadership moves only for a write that another disk can take.
            let is_better = |id: &MemberId| {
                let peer = self.get(ordinal).replica.peer_of(*id);
                !is_full || peer.is_some_and(|peer| !self.full_disks.is_full(peer))
            };
            let Some(to) = self.successors(ordinal, now).into_iter().find(is_better) else {
                continue;
            };
            // A failed transfer is retried later.
            let _ = self.command(store, ordinal, now, |replica, at, effects| match is_wal_stuck {
                true => replica.step_aside(to, at, effects),
                false => replica.hand_over(to, at, effects),
            });
        }
    }

    /// Tries to transfer leadership after a full disk has rejected a write. Returns whether a transfer is in
    /// progress, or is tried again soon.
    pub(super) fn yield_if_full(
        &mut self,
        store: &mut Store,
        ordinal: GroupOrdinal,
        claim: Claim,
        others_have_space: bool,
        now: Nanos,
    ) -> bool {
        let Some(member) = self.find(ordinal) else { return false };
        if member.replica.is_handing_over() {
            return true;
        }
        if claim > member.ahead.full_claim {
            // A disk that had no space for puts may still have its reserves.
            (member.ahead.full_claim, member.ahead.full_nanos, member.hand_over_at) =
                (claim, 0, now);
        }
        let waits = others_have_space && member.ahead.full_nanos <= FULL_WAIT_NANOS_MAX;
        if !member.serves || now < member.hand_over_at {
            return waits;
        }
        let first_nanos = if others_have_space { FULL_SOON_NANOS } else { OFFER_AGAIN_NANOS };
        let ahead = &mut member.ahead;
        ahead.full_nanos = (2 * ahead.full_nanos).clamp(first_nanos, FULL_AGAIN_NANOS_MAX);
        member.hand_over_at = now + member.ahead.full_nanos;
        for to in self.successors(ordinal, now) {
            let member = self.get(ordinal);
            let successor = member.replica.configuration().and_then(|it| it.configuration.find(to));
            if successor.is_some_and(|it| self.full_disks.rejects(it.peer, claim)) {
                continue;
            }
            let begun = self.command(store, ordinal, now, |it, at, fx| it.hand_over(to, at, fx));
            if begun.is_ok() {
                return true;
            }
        }
        waits
    }

    /// Charges a proposed entry to flow control.
    pub(super) fn wrote(&mut self, ordinal: GroupOrdinal, bytes: usize, takes_space: bool) {
        let bytes = bytes as u64 + ENTRY_OVERHEAD_BYTES;
        let loan_bytes = self.flow.wrote(bytes);
        let ahead = &mut self.list[ordinal.0 as usize].as_deref_mut().expect("it proposed").ahead;
        ahead.wrote(bytes, takes_space);
        ahead.borrowed_bytes += loan_bytes;
        if !std::mem::replace(&mut ahead.listed, true) {
            self.ahead.push(ordinal);
        }
    }

    /// When to measure the lag again, even if no message arrives. For the verdicts, the turns of heartbeats suffice.
    pub(super) fn next_look(&self) -> Option<Nanos> {
        self.flow.needs_timer().then(|| self.flow.looked_at + LOOK_NANOS)
    }

    /// Measures each member's lag in the groups that this shard leads.
    pub(super) fn look_at_logs(&mut self, now: Nanos) {
        let many = self.ahead.len() > GROUPS_AT_ONCE;
        let idle = self.ahead.is_empty() && self.flow.is_idle();
        if idle || many && now < self.flow.looked_at + LOOK_NANOS {
            return;
        }
        let Members { flow, ahead, list, liveness, .. } = self;
        flow.begin_look();
        ahead.retain(|ordinal| {
            let Some(member) = list[ordinal.0 as usize].as_deref_mut() else { return false };
            let (replica, ahead) = (&member.replica, &mut member.ahead);
            let figures = replica.figures();
            ahead.listed = false;
            let mut lag_slots = 0;
            let known = replica.configuration().filter(|_| member.serves);
            for other in known.iter().flat_map(|known| known.configuration.members()) {
                let (durable, reached) = match replica.progress_of(other.id) {
                    _ if other.id == member.id => (replica.durable_slot(), true),
                    Some(progress) if progress.answered => {
                        (progress.durable, liveness.reaches(other.peer, now))
                    }
                    _ => continue,
                };
                let learns = known.is_some_and(|known| known.configuration.is_learner(other.id));
                let is_empty =
                    || replica.progress_of(other.id).is_some_and(|its| its.applied == Slot(0));
                if durable < figures.trimmed_slot || (learns && is_empty()) {
                    // It gets a copy of the state, which has a pace of its own.
                    continue;
                }
                let behind = figures.last_slot.0.saturating_sub(durable.0);
                let moved = ahead.moved(other.id, durable);
                flow.see(
                    other.peer,
                    reached,
                    behind * ahead.entry_bytes,
                    moved * ahead.entry_bytes,
                );
                ahead.listed |= behind > 0 && reached;
                if ahead.borrowed_bytes > 0 && reached && flow.verdict(other.peer).is_none() {
                    lag_slots = lag_slots.max(behind);
                }
            }
            ahead.borrowed_bytes = ahead.borrowed_bytes.min(lag_slots * ahead.entry_bytes);
            flow.lent_bytes += ahead.borrowed_bytes;
            if !ahead.listed {
                ahead.acked.clear();
            }
            ahead.listed
        });
        flow.end_look(now);
    }
}
