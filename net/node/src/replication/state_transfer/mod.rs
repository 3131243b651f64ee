//! Rebuilds lost, outdated and corrupt replicas: decides which member gets a copy next, from which source, and
//! by which method.
//!
//! ```text
//!   Effect::NeedsSnapshot ────┐                                ┌─ rebuild: ranges that differ, then digests
//!   an offer from the leader ─┼─► wanted ─► Transfer ◄─────────┤                    (`source` serves both)
//!   a lost or corrupt state ──┘             one a shard        └─ fetch: a pinned snapshot, part by part
//!                                              ▼
//!                               Store::take_installed ─► Input::SnapshotInstalled
//! ```
//!
//! # Methods
//! A member without a complete state is *rebuilt* while it follows the log, which no
//! amount of writes can overtake. A storage replica gives up its state for that only when its group no longer needs
//! it (module `demotion`). Until then it fetches a *snapshot*, and so does a member that cannot follow the log. The
//! store's module `state_transfer` compares the two.
//!
//! # Promoting a log replica
//! A log replica becomes a storage replica in three steps, of which this module does the second:
//!
//! 1. `Replication::begin_promotion` at the group's leader: it offers the log replica a copy,
//!    again and again while it leads and until the member has begun to keep state. Calling it twice is
//!    calling it once; a new leader must be told again.
//! 2. The log replica gets the state from the leader or another storage replica, and goes on applying what is
//!    chosen. `Members::promotion` says how far that is: [`Promotion::Waiting`], `CatchingUp`, `Ready`.
//! 3. At `Ready`, `Change::Promote` will be accepted. [`StateTransfers::end_promotion`] forgets it.
//!
//! Nothing is lost if a node or the leader fails in between: begun again, a member that keeps state
//! already is `CatchingUp` or `Ready` at once.
//!
//! # Limits
//! A shard receives one copy at a time. The other members wait in order, but not for a move. The receiver has one
//! request in flight and sets the rate (modules `rate` and `budget`).
//! Everything that a peer sends is checked against the member
//! that it claims to be and the shard that it came from; a response that was not requested is dropped.

mod budget;
mod demotion;
mod fetch;
mod needs;
mod offers;
mod progress;
mod rate;
mod rebuild;
mod source;
mod transfer;

use std::collections::VecDeque;

use forebay_core::ids::Slot;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{DigestMessage, NoteKind, Route, SnapshotMessage, SnapshotNote};
use forebay_core::paxos::{Input, MemberId};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, InstallError, InstallProgress, InstallStage, Store};

use super::Event;
use super::member::{Member, Members};
use super::repair::Repairs;
use crate::admin::CopyStatus;
use crate::link::Links;
pub use budget::CopyBudget;
pub(super) use needs::Want;
pub(super) use offers::Offers;
pub(super) use progress::Progress;
use rate::Rate;
use source::Source;
use transfer::{Interruption, Shard, Transfer};

/// Before a request is repeated that the source was not ready for, or goes to another source.
const RETRY_NANOS: u64 = 50 * Nanos::PER_MILLI;
/// After a copy was given up: the disk is full, or the sources are broken.
const GIVEN_UP_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// Paces of copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotSettings {
    /// Limits what a shard serves, and what it receives, in bytes a second. None: the rate follows the need.
    pub bytes_per_second: Option<u64>,
    /// A request that was not answered for so long is repeated.
    pub silent_nanos: u64,
}

impl SnapshotSettings {
    /// For NVMe and a data centre's network.
    pub const DEFAULT: SnapshotSettings =
        SnapshotSettings { bytes_per_second: None, silent_nanos: 500 * Nanos::PER_MILLI };
}

/// How far a log replica is on its way to become a storage replica, as its leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// This member does not lead the group, or it has no such member.
    NotHere,
    /// It keeps no state yet, as far as is known.
    Waiting,
    /// It applies what is chosen, and is too far behind.
    CatchingUp {
        /// Its state contains this slot.
        applied: Slot,
        /// Chosen.
        chosen: Slot,
    },
    /// `Change::Promote` will be accepted.
    Ready,
}

/// What a turn leaves to do: notes to send, and a time to run again.
#[derive(Debug, Default)]
struct Agenda {
    notes: Vec<(Peer, SnapshotNote)>,
    due: Option<Nanos>,
}

impl Agenda {
    fn wake_by(&mut self, at: Nanos) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }

    fn note(&mut self, (route, peer): (Route, Peer), transfer: u64, note: NoteKind, slot: Slot) {
        let (group, from, to) = (route.group.0, route.from.0, route.to.0);
        let (slot, note) = (slot.0, note as u8);
        self.notes.push((peer, SnapshotNote { group, from, to, transfer, slot, note }));
    }
}

/// The rebuilds and snapshots that this shard receives, serves or waits for.
#[derive(Debug)]
pub struct StateTransfers {
    pub(super) settings: SnapshotSettings,
    /// Each with the source that has just failed it.
    wanted: VecDeque<(GroupOrdinal, Option<MemberId>)>,
    transfer: Option<Transfer>,
    /// No transfer begins before: the last one was interrupted.
    begin_at: Nanos,
    /// Of all that is received.
    rate: Rate,
    budget: CopyBudget,
    source: Source,
    pub(super) offers: Offers,
    pub(super) repairs: Repairs,
    agenda: Agenda,
    random: u64,
    /// Of the store's copy, as of the last turn.
    progress: Option<InstallProgress>,
    lost: Vec<(GroupOrdinal, Slot)>,
}

impl StateTransfers {
    pub(super) fn new(settings: SnapshotSettings, seed: u64) -> StateTransfers {
        StateTransfers {
            settings,
            wanted: VecDeque::new(),
            transfer: None,
            begin_at: Nanos(0),
            rate: Rate::default(),
            budget: CopyBudget::default(),
            source: Source::default(),
            offers: Offers::default(),
            repairs: Repairs::default(),
            agenda: Agenda::default(),
            random: seed | 1,
            progress: None,
            lost: Vec::new(),
        }
    }

    /// Sets the rate. What was sent at the former one does not count against it.
    pub fn set_settings(&mut self, settings: SnapshotSettings) {
        if std::mem::replace(&mut self.settings, settings) != settings {
            (self.rate, self.source.rate) = Default::default();
        }
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.agenda.due.into_iter().chain(self.offers.next_due()).min()
    }

    /// How far the member's copy is, if it needs one.
    pub(super) fn status(&self, member: &Member, group: GroupOrdinal) -> Option<CopyStatus> {
        let stage = self.progress.filter(|it| it.group == group).map(|progress| progress.stage);
        member.want.map(|_| Progress::status(member.group, member.progress.as_deref(), stage))
    }

    /// The members that need a copy: first the one that receives, then those that wait.
    pub(super) fn receivers(&self) -> impl Iterator<Item = GroupOrdinal> + '_ {
        let current = self.transfer.iter().map(|transfer| transfer.group);
        current.chain(self.wanted.iter().map(|(group, _)| *group))
    }

    fn draw(&mut self) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695);
        (self.random >> 8) | 1
    }

    /// The group leaves this shard.
    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.wanted.retain(|(other, _)| *other != group);
        self.source.forget(group);
        self.offers.forget(group);
        self.repairs.damaged.retain(|other| *other != group);
        self.transfer.take_if(|transfer| transfer.group == group);
    }

    /// A peer sent something about a copy.
    pub(super) fn receive(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        from: Peer,
        (route, number): (Route, u64),
        message: SnapshotMessage<'_>,
        now: Nanos,
    ) {
        let Some(group) = members.addressee(route, from) else { return };
        let back = (Route { group: route.group, from: route.to, to: route.from }, from);
        let request = source::Request { group, back, number, now };
        match message {
            SnapshotMessage::Ask { at_least, part, after } => {
                let refusal = self.source.ask(store, request, (at_least, part, after));
                refusal.into_iter().for_each(|note| self.agenda.note(back, number, note, Slot(0)));
            }
            SnapshotMessage::Ranges(ranges) => {
                let gives_way = store.are_writes_pressed() && members.is_move(group, route.from);
                let rest_nanos = rate::rest_nanos(ranges.response_bytes as usize, self.settings);
                self.source.compare(
                    store,
                    request,
                    &ranges,
                    if gives_way { rest_nanos } else { 0 },
                );
            }
            SnapshotMessage::Note { note: NoteKind::Offer, slot } => {
                offers::accept(members, store, group, (route.from, MemberId(number)), slot);
            }
            SnapshotMessage::Note { note: NoteKind::Done, .. } => self.source.done(store, request),
            response => self.with_transfer(members, store, now, |transfer, shard| {
                let is_its = (transfer.group, transfer.source) == (group, route.from);
                if is_its { transfer.receive(shard, number, response) } else { Ok(()) }
            }),
        }
    }

    /// Another member of the group told its digest at `slot`, or that it cannot.
    pub(super) fn receive_digest(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        (group, from): (GroupOrdinal, MemberId),
        (slot, message): (Slot, DigestMessage),
        now: Nanos,
    ) {
        self.with_transfer(members, store, now, |transfer, shard| match transfer.group == group {
            true => transfer.receive_digest(shard, from, slot, message),
            false => Ok(()),
        });
    }

    /// Acts on the store's reports and on the time, and sends what is due. Whether there is more to do at once.
    pub(super) fn turn(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        links: &mut Links,
        now: Nanos,
    ) -> bool {
        self.agenda.due = None;
        self.take_done(members, store, now);
        self.repairs.turn(members, store, now).into_iter().for_each(|at| self.agenda.wake_by(at));
        while let Some(group) = members.outdated.pop() {
            demotion::demote(members, store, group, false);
        }
        let mut has_lost_replica = false;
        if !members.snapshot_needs.is_empty() {
            has_lost_replica = members.snapshot_needs.iter().any(|it| !members.moves_here(*it));
            self.wanted.extend(members.snapshot_needs.drain(..).map(|group| (group, None)));
        }
        // Lost replicas come first, and a move that gives way to writes may take long.
        if has_lost_replica {
            self.with_transfer(members, store, now, |transfer, shard| {
                let stage = shard.store.receiver.progress().map(|progress| progress.stage);
                let is_loading = stage != Some(InstallStage::Committing);
                if !(is_loading && shard.members.moves_here(transfer.group)) {
                    return Ok(());
                }
                shard.store.end_rebuild();
                Err(Interruption::PutOff)
            });
        }
        while self.transfer.is_none()
            && now >= self.begin_at
            && let Some((group, failed)) = self.wanted.pop_front()
        {
            self.begin(members, group, failed, now);
        }
        self.with_transfer(members, store, now, |transfer, shard| transfer.step(shard, links));
        if self.transfer.is_none() && !self.wanted.is_empty() {
            self.agenda.wake_by(self.begin_at.max(now));
        }
        let run_again =
            self.source.serve(members, store, links, self.settings, &mut self.agenda, now);
        self.offers.repeat(members, &mut self.agenda, now);
        for (peer, note) in self.agenda.notes.drain(..) {
            links.send_large(peer, &note);
        }
        self.progress = store.receiver.progress();
        run_again
    }

    /// Begins a transfer from the source that the member was told of or, after `failed`, from the next one.
    fn begin(
        &mut self,
        members: &mut Members,
        group: GroupOrdinal,
        failed: Option<MemberId>,
        now: Nanos,
    ) {
        let Some(want) = members.want(group) else { return };
        let candidates = members.sources(group);
        let preferred = want.from.filter(|id| failed.is_none() && candidates.contains(id));
        let at = failed.and_then(|failed| candidates.iter().position(|id| *id == failed));
        let next = at.map_or(0, |at| (at + 1) % candidates.len().max(1));
        let Some(source) = preferred.or_else(|| candidates.get(next).copied()) else {
            // The member knows of no storage replica yet.
            self.begin_at = now + GIVEN_UP_NANOS;
            return self.wanted.push_back((group, failed));
        };
        let rebuilds = demotion::can_rebuild(members, group, now);
        self.transfer = Some(Transfer::new(group, source, rebuilds, self.draw()));
    }

    /// Lets the transfer under way, if there is one, take a step, which may interrupt it.
    fn with_transfer(
        &mut self,
        members: &mut Members,
        store: &mut Store,
        now: Nanos,
        step: impl FnOnce(&mut Transfer, &mut Shard<'_>) -> Result<(), Interruption>,
    ) {
        let StateTransfers { settings, wanted, rate, budget, agenda, .. } = self;
        let Some(transfer) = &mut self.transfer else { return };
        let (settings, waiting) = (*settings, wanted.len());
        let shard = &mut Shard { members, store, settings, waiting, rate, budget, agenda, now };
        let Err(reason) = step(transfer, shard) else { return };
        transfer.end(shard, reason);
        let (group, source) = (transfer.group, transfer.source);
        self.transfer = None;
        let (pause_nanos, failed) = match reason {
            Interruption::NotNeeded | Interruption::Store(InstallError::Overtaken { .. }) => {
                return members.satisfied(group);
            }
            Interruption::Store(InstallError::TooOld { trimmed }) => {
                members.wants(group, Want { from: None, at_least: trimmed });
                (RETRY_NANOS, Some(source))
            }
            Interruption::Store(InstallError::Busy) => (RETRY_NANOS, Some(source)),
            Interruption::Store(_) => (GIVEN_UP_NANOS, Some(source)),
            _ if reason.blames_source() => (RETRY_NANOS, Some(source)),
            _ => (0, None),
        };
        self.begin_at = now + pause_nanos;
        match reason {
            Interruption::OtherMethod => self.wanted.push_front((group, failed)),
            _ => self.wanted.push_back((group, failed)),
        }
    }

    fn take_done(&mut self, members: &mut Members, store: &mut Store, now: Nanos) {
        store.catch_up.take_lost_states(&mut self.lost);
        for (group, at_least) in self.lost.drain(..) {
            members.wants(group, Want { from: None, at_least });
        }
        if let Some((group, error)) = store.receiver.take_failure() {
            self.with_transfer(members, store, now, |transfer, _| match transfer.group == group {
                true => Err(Interruption::Store(error)),
                false => Ok(()),
            });
        }
        // Nothing may come between the store's step and the replica's.
        if let Some(installed) = store.take_installed() {
            let (group, slot) = (installed.group, installed.slot);
            self.transfer.take_if(|transfer| transfer.group == group);
            self.wanted.retain(|(other, _)| *other != group);
            members.installed(group, now);
            let (origin, configuration) = (installed.origin, &installed.configuration);
            let input = Input::SnapshotInstalled { slot, origin, configuration };
            members.step(store, group, input, now);
            // It may be the half that another group's checkpoints had to do without.
            members.vouch_after_install(store, group);
            members.events.push(Event::Applied(group, slot));
        }
    }

    /// Makes the copies that this shard sends and receives count against the budget.
    pub fn set_copy_budget(&mut self, budget: &CopyBudget) {
        self.budget = budget.clone();
        self.source.budget = budget.clone();
    }

    /// Stops offering the member a copy. A copy that has begun continues.
    pub fn end_promotion(&mut self, group: GroupOrdinal, member: MemberId) {
        self.offers.withdraw(group, member);
    }
}
