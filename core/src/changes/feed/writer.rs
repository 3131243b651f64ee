//! The leader's side of a feed: makes each next record.
//!
//! Making a record changes nothing, because the group may refuse the proposal. [`Feed::proposed`] follows once the
//! record has its slot, so that a setting binds from its proposal on (**Rule (logged settings)**). A new leader builds
//! its [`Feed`] from the applied rows.

use super::{
    ArchiveRecord, Base, Event, FeedStatus, Head, ParentRun, RunState, RunUpdate, Stop, StopReason,
    Times,
};
use crate::digest::Digest;
use crate::entry::Write;
use crate::ids::{GroupId, Slot};
use crate::planted::{self, Bug};
use crate::routing::KeyRange;

/// Rows that one record deletes at most before cluster version 14.
pub const TRIM_ROWS_MAX: u16 = 64;

/// What the leader knows when it makes a record.
#[derive(Clone, Copy, Debug)]
pub struct RecordStamp {
    /// The slot that the entry will take.
    pub slot: Slot,
    /// The wall clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The times of the partition's transactions.
    pub times: Times,
}

/// The archive's current run and its last record. The default is a partition that never had a feed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Feed {
    head: Head,
    state: Option<RunState>,
}

impl Feed {
    /// The feed whose last applied record and state are these.
    #[must_use]
    pub fn new(head: Head, state: RunState) -> Feed {
        Feed { head, state: Some(state) }
    }

    /// A feed whose state `forebay recover` has removed. Its rows are those after `trimmed`, up to `head`.
    #[must_use]
    pub fn recovered(trimmed: Head, head: Head) -> Feed {
        let position = head.position.max(1);
        let state = RunState {
            incarnation: 0,
            budget_bytes: 0,
            cursor: position,
            trimmed: trimmed.position,
            trimmed_bytes: trimmed.offset_bytes,
            stop: Stop::Stopped { position, reason: StopReason::Recovered },
            base: Base::Complete,
        };
        Feed::new(Head { position, ..head }, state)
    }

    /// None if there never was a feed.
    #[must_use]
    pub fn status(&self) -> Option<FeedStatus> {
        Some(FeedStatus { state: self.state.clone()?, head: self.head })
    }

    /// The time of the last record.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.head.time_micros
    }

    /// Whether writes need records.
    #[inline]
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.state.as_ref().is_some_and(RunState::is_running)
    }

    /// Whether the feed must stop before the next write.
    #[inline]
    #[must_use]
    pub fn is_over_budget(&self) -> bool {
        let backlog_bytes =
            |state: &RunState| self.head.offset_bytes.saturating_sub(state.trimmed_bytes);
        self.state.as_ref().is_some_and(|state| backlog_bytes(state) > state.budget_bytes)
    }

    /// See [`RunState::budget_bytes`]; 0 if there never was a feed.
    #[inline]
    #[must_use]
    pub fn budget_bytes(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.budget_bytes)
    }

    /// The archive needs no record up to this position.
    #[must_use]
    pub fn released(&self) -> u64 {
        self.status().filter(|it| !it.is_finished()).map_or(u64::MAX, |it| it.state.trimmed)
    }

    /// What a split proposed now passes to the child; None unless the feed runs.
    #[must_use]
    pub fn inheritance(&self) -> Option<ParentRun> {
        let RunState { incarnation, budget_bytes, .. } =
            *self.state.as_ref().filter(|state| state.is_running())?;
        let Head { position, time_micros, .. } = self.head;
        Some(ParentRun { incarnation, position, time_micros, budget_bytes })
    }

    /// The record has its slot.
    #[inline]
    pub fn proposed(&mut self, record: ArchiveRecord<'_>) {
        self.head = record.head();
        if let Some(control) = record.control() {
            self.state = Some(control.state);
        }
    }

    /// **Rule (rising timestamps).** Timestamps rise along a lineage, whatever a new leader's clock says.
    fn time_after(stamp: RecordStamp, previous_micros: u64) -> (Slot, u64, Times) {
        let least = if planted::has(Bug::TrustWallClock) { 0 } else { previous_micros + 1 };
        // **Rule (commit time).** What follows a commit in the partition is later than its commit time.
        let least = least.max(stamp.times.commit_micros.unwrap_or(0));
        (stamp.slot, stamp.now_micros.max(least), stamp.times)
    }

    /// The record of a client's write.
    #[inline]
    pub fn write<'a>(
        &self,
        stamp: RecordStamp,
        write: Write<'_>,
        to: &'a mut Vec<u8>,
    ) -> ArchiveRecord<'a> {
        ArchiveRecord::encode(
            self.head,
            Feed::time_after(stamp, self.head.time_micros),
            None,
            [write],
            to,
        )
    }

    /// The record with a control part that one of the methods below has made. `items` are those of a copy.
    pub fn control<'a, 'w>(
        &self,
        stamp: RecordStamp,
        control: &RunUpdate,
        items: impl IntoIterator<Item = Write<'w>>,
        to: &'a mut Vec<u8>,
    ) -> ArchiveRecord<'a> {
        let previous_micros = match control.event {
            Event::Begin(Some((_, inheritance))) => inheritance.time_micros,
            _ => self.head.time_micros,
        };
        ArchiveRecord::encode(
            self.head,
            Feed::time_after(stamp, previous_micros),
            Some(control),
            items,
            to,
        )
    }

    /// Begins a run. None while the run before it is not [finished](FeedStatus::is_finished).
    #[must_use]
    pub fn begin(&self, range: KeyRange, incarnation: u64, budget_bytes: u64) -> Option<RunUpdate> {
        let (mut trimmed, mut trimmed_bytes, mut reason) = (0, 0, None);
        if let Some(status) = self.status() {
            let Stop::Stopped { reason: why, .. } = status.state.stop else { return None };
            status.is_finished().then_some(())?;
            (trimmed, trimmed_bytes, reason) =
                (status.state.trimmed, status.state.trimmed_bytes, Some(why));
        }
        let (cursor, stop, base) =
            (self.head.position, Stop::Running(reason), Base::Copying(Vec::new()));
        let state =
            RunState { incarnation, budget_bytes, cursor, trimmed, trimmed_bytes, stop, base };
        Some(RunUpdate {
            event: Event::Begin(None),
            state,
            range,
            trimmed_rows: 0,
            recovered_micros: 0,
        })
    }

    /// Begins the first run of a split's child.
    ///
    /// **Rule (child's base).** The child takes a base of its own. So it needs the parent's records only for the time
    /// until then, and a backlog that the parent discards cannot leave a lasting gap in the child's keys.
    #[must_use]
    pub fn inherit(range: KeyRange, parent: GroupId, inheritance: ParentRun) -> RunUpdate {
        let begin = Feed::default().begin(range, inheritance.incarnation, inheritance.budget_bytes);
        let mut control = begin.expect("a child has no earlier run");
        control.event = Event::Begin(Some((parent, inheritance)));
        if planted::has(Bug::ChildWithoutBase) {
            control.state.base = Base::Complete;
        }
        control
    }

    fn changed(
        &self,
        event: Event,
        range: KeyRange,
        change: impl FnOnce(&mut RunState),
    ) -> RunUpdate {
        let mut state = self.state.clone().expect("a run has begun");
        change(&mut state);
        RunUpdate { event, state, range, trimmed_rows: 0, recovered_micros: 0 }
    }

    /// A slice of the base. `base` is how far it is with that slice.
    #[must_use]
    pub fn copy(&self, range: KeyRange, base: Base) -> RunUpdate {
        self.changed(Event::Copy, range, |state| state.base = base)
    }

    /// Completes the base, because the archive has stored an [unlogged one](super::UnloggedBase) that ends at `end`.
    #[must_use]
    pub fn base_stored(&self, range: KeyRange, end: Head) -> RunUpdate {
        self.changed(Event::BaseStored(end.position), range, |state| state.base = Base::Complete)
    }

    /// Marks the time, and perhaps logs a digest.
    #[must_use]
    pub fn tick(&self, range: KeyRange, digest: Option<(Slot, Digest)>) -> RunUpdate {
        self.changed(Event::Tick(digest), range, |_| {})
    }

    /// Ends the run, unless it has ended. With `discards`, the consumer never gets the backlog.
    #[must_use]
    pub fn stop(&self, range: KeyRange, reason: StopReason, discards: bool) -> RunUpdate {
        let (position, is_running) = (self.head.position + 1, self.is_running());
        self.changed(if is_running { Event::Stop } else { Event::Tick(None) }, range, |state| {
            if is_running {
                state.stop = Stop::Stopped { position, reason };
            }
            if discards {
                state.cursor = position;
            }
        })
    }

    /// The last position that [`Feed::advance`] deletes when the cursor moves to `cursor`.
    #[must_use]
    pub fn next_trimmed(&self, cursor: u64, rows_max: u64) -> u64 {
        let Some(mut status) = self.status() else { return 0 };
        status.state.cursor = status.state.cursor.max(cursor.min(status.end()));
        let trimmed = status.state.trimmed;
        status.trimmable().clamp(trimmed, trimmed.saturating_add(rows_max))
    }

    /// Moves the cursor, and deletes the rows up to `trimmed`: the head at [`Feed::next_trimmed`].
    #[must_use]
    pub fn advance(&self, range: KeyRange, cursor: u64, trimmed: Head) -> RunUpdate {
        let status = self.status().expect("a run has begun");
        let control = self.changed(Event::Tick(None), range, |state| {
            state.cursor = state.cursor.max(cursor.min(status.end()));
            state.trimmed = trimmed.position;
            state.trimmed_bytes = state.trimmed_bytes.max(trimmed.offset_bytes);
        });
        let rows = trimmed.position - status.state.trimmed;
        RunUpdate { trimmed_rows: rows.min(TRIM_ROWS_MAX.into()) as u16, ..control }
    }
}
