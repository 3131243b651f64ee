//! *Sweeps* delete what has expired: items with a TTL, tombstones below a floor, and a stream's old records.
//!
//! ```text
//!   keys    ├── never ──┼── 12:05 ──┼── 12:00 ──┼───── unread ─────┤      spans, each with its earliest expiry
//!                 ▲ a write lowers it           ▲ cursor
//! ```
//!
//! A partition's leader keeps a [`Sweeper`] in memory. It reads each *span* of keys once, and again only when
//! something in it can have expired. It also remembers the keys of new tombstones, and purges those without a search.
//! Only the cursor is stored: a new leader reads everything once, and starts where the last one stopped.
//!
//! A tombstone that is purged before a checkpoint freezes it never reaches a page. So an index's writes purge its
//! [new tombstones](Sweeper::take_expired) as soon as the floor has passed them.
//!
//! A later purge changes a leaf. So while an index is [busy](Sweeper::is_busy), its writes purge the tombstones beside
//! them, and sweeps take only the spans that tombstones crowd, as in a queue. The others wait until the index is idle.
//!
//! **Rule (sweeps).** No row expires before its span is due, whether a slice has read it or a write has added it. In a large
//! partition, a [`Deferral`] can then delay the span by up to a day.

mod deferral;
mod due;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

pub use deferral::{Deferral, LARGE_PARTITION_BYTES};
pub use due::{Due, Horizon, ttl_seconds};

use crate::changes::Config;
use crate::ids::Slot;
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// The memory of a span or a tombstone besides its key, about.
const ENTRY_BYTES: usize = 96;
/// With more, inserting one would take too long.
const SPANS_MAX: usize = 4_096;
/// One slice reads at most so many, and so joins those that have become small.
const SLICE_SPANS_MAX: usize = 16;
/// A pass has a high yield if it deletes at least one byte for so many that it keeps.
const KEPT_PER_DELETED: u64 = 8;
/// Passes with a low yield are spaced out until they read no faster than this, on average.
const RESTING_BYTES_PER_SECOND: u64 = 2 << 20;
const REST_SECONDS_MAX: u64 = 600;
/// The cursor is stored after so many bytes were read.
const CURSOR_BYTES: u64 = 4 << 20;
/// If the time goes back by more, a wrong clock may have made valid TTLs look too old.
const CLOCK_STEP_MICROS: u64 = 3_600_000_000;
/// An index is idle once [`BUSY_TOMBSTONES_MIN`] new tombstones take longer than this.
const IDLE_NANOS: u64 = 30 * Nanos::PER_SECOND;
/// It is busy after one tombstone for so many of its bytes, which justifies a pass over all of it later.
const BUSY_BYTES_PER_TOMBSTONE: u64 = 64 << 10;
const BUSY_TOMBSTONES_MIN: u64 = 16;

/// The keys after `after`, up to the next span's.
#[derive(Clone, Debug)]
struct Span {
    after: Vec<u8>,
    /// Of the rows that the last slice has kept, with an index's changes since.
    bytes: u64,
    /// Of the keys of its tombstones, about.
    dead_bytes: u64,
    due: Due,
    deferral: Deferral,
    /// Of the last writes. A slice does not see them until their slot is applied.
    written: (Due, Slot),
}

impl Span {
    fn deferred_due(&self) -> Due {
        self.deferral.applied_to(self.due)
    }

    /// When it is due in a busy index.
    fn busy_due(&self) -> Due {
        let is_crowded = self.dead_bytes * KEPT_PER_DELETED > self.bytes;
        if is_crowded { self.due } else { Due::at(self.due.time_micros) }
    }

    fn absorb(&mut self, next: &Span) {
        let deferrals = [&*self, next].map(|it| (it.deferral, it.bytes));
        // The size of an unread span is unknown.
        let is_unread = self.due.min(next.due).time_micros == Due::UNREAD.time_micros;
        self.deferral = if is_unread { Deferral::default() } else { Deferral::joined(deferrals) };
        self.bytes += next.bytes;
        self.dead_bytes += next.dead_bytes;
        self.due = self.due.min(next.due);
        self.written = (self.written.0.min(next.written.0), self.written.1.max(next.written.1));
    }
}

/// How much a partition needs a sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Urgency {
    /// Something can have expired.
    Due,
    /// So much has expired that the sweep should get a larger budget.
    Behind,
}

/// What a slice has found.
#[derive(Clone, Debug, Default)]
pub struct Swept {
    /// It began after this key.
    pub after: Vec<u8>,
    /// It covers the keys up to this one; None: to the partition's end.
    pub last: Option<Vec<u8>>,
    /// The earliest of the rows that stay.
    pub due: Due,
    /// Of those rows.
    pub deferral: Deferral,
    /// Their size.
    pub kept_bytes: u64,
    /// That of the others.
    pub deleted_bytes: u64,
    /// The size of the keys of the tombstones that stay.
    pub dead_bytes: u64,
}

/// The part of a configuration that [`Due::of`] depends on.
fn policy(config: &Config) -> (Option<&str>, u64) {
    match config {
        Config::Base(base) => (base.ttl_attribute.as_deref(), 0),
        Config::Index { oldest, .. } => (None, *oldest),
        Config::Stream { retention_micros, .. } => (None, *retention_micros),
    }
}

/// Tracks when each span of a partition has expired rows, and chooses the next slice to read.
#[derive(Debug)]
pub struct Sweeper {
    policy: (Option<String>, u64),
    /// The latest time by which a row was judged.
    judged_micros: u64,
    /// In key order. The first begins at the empty key.
    spans: Vec<Span>,
    span_bytes: usize,
    /// At most that of any span.
    earliest: Due,
    /// The same for [`Span::busy_due`].
    busy_earliest: Due,
    /// Of all spans' rows.
    row_bytes: u64,
    is_index: bool,
    /// An index's tombstones since it was last idle.
    recent_tombstones: u64,
    idle_at: Nanos,
    /// By version and key. No span accounts for them.
    tombstones: BTreeSet<(u64, Vec<u8>)>,
    tombstone_bytes: usize,
    /// An index's latest tombstones in the order of their writes. `tombstones` or a span accounts for each too.
    new_tombstones: VecDeque<(u64, Vec<u8>)>,
    new_tombstone_bytes: usize,
    /// The pass continues after this key.
    cursor: Vec<u8>,
    unstored_bytes: u64,
    /// Of this pass.
    kept_bytes: u64,
    deleted_bytes: u64,
    rest_seconds: u64,
    rests_until: Nanos,
    /// The memory for spans, and as much for each list of tombstones. Less makes sweeps read more.
    pub memory_bytes: usize,
}

impl Sweeper {
    /// One that knows no row yet. None if nothing can expire under this configuration.
    #[must_use]
    pub fn new(config: &Config, memory_bytes: usize, now: Nanos) -> Option<Sweeper> {
        let (attribute, number) = policy(config);
        let is_needed = match config {
            Config::Base(base) => attribute.is_some() || base.regions.is_some(),
            Config::Index { floor, .. } => *floor > 0,
            Config::Stream { .. } => true,
        };
        let written = (Due::NEVER, Slot(0));
        is_needed.then(|| Sweeper {
            policy: (attribute.map(str::to_owned), number),
            judged_micros: 0,
            spans: vec![Span {
                after: Vec::new(),
                bytes: 0,
                dead_bytes: 0,
                due: Due::UNREAD,
                deferral: Deferral::default(),
                written,
            }],
            span_bytes: 0,
            earliest: Due::UNREAD,
            busy_earliest: Due::UNREAD,
            row_bytes: 0,
            is_index: matches!(config, Config::Index { .. }),
            recent_tombstones: 0,
            idle_at: now,
            tombstones: BTreeSet::new(),
            tombstone_bytes: 0,
            new_tombstones: VecDeque::new(),
            new_tombstone_bytes: 0,
            cursor: Vec::new(),
            unstored_bytes: 0,
            kept_bytes: 0,
            deleted_bytes: 0,
            rest_seconds: 0,
            rests_until: now + due::delay_micros(config) * Nanos::PER_MICRO,
            memory_bytes,
        })
    }

    /// Whether what it knows still holds. If not, a new one has to replace it.
    pub fn follows(&mut self, config: &Config, now_micros: u64) -> bool {
        self.judged_micros = self.judged_micros.max(now_micros);
        policy(config) == (self.policy.0.as_deref(), self.policy.1)
            && self.judged_micros - now_micros < CLOCK_STEP_MICROS
    }

    /// The key after which the pass continues.
    #[must_use]
    pub fn cursor(&self) -> &[u8] {
        &self.cursor
    }

    /// Continues an earlier leader's pass.
    pub fn resume(&mut self, cursor: Vec<u8>) {
        self.cursor = cursor;
    }

    /// The cursor, if it has moved far since it was stored.
    #[must_use]
    pub fn cursor_to_store(&self) -> Option<&[u8]> {
        (self.unstored_bytes >= CURSOR_BYTES && !self.cursor.is_empty()).then_some(&self.cursor)
    }

    /// The cursor was proposed.
    pub fn note_cursor_stored(&mut self) {
        self.unstored_bytes = 0;
    }

    /// A row of `bytes` was proposed in `slot`, and `applied` is the partition's last applied slot.
    pub fn note_write(
        &mut self,
        (key, bytes): (&[u8], u64),
        due: Due,
        slot: Slot,
        applied: Slot,
        now: Nanos,
    ) {
        if due == Due::NEVER || planted::has(Bug::SweepMissesWrites) {
            return;
        }
        let is_tombstone = due.time_micros == u64::MAX;
        if is_tombstone && self.is_index {
            self.recent_tombstones =
                if now < self.idle_at { self.recent_tombstones + 1 } else { 1 };
            if self.recent_tombstones == 1
                || self.recent_tombstones.is_multiple_of(BUSY_TOMBSTONES_MIN)
            {
                self.idle_at = now + IDLE_NANOS;
            }
            self.new_tombstones.push_back((due.version, key.to_vec()));
            self.new_tombstone_bytes += ENTRY_BYTES + key.len();
            // The oldest are the likeliest to be in a page already.
            while self.new_tombstone_bytes > self.memory_bytes
                && self.take_expired(u64::MAX).is_some()
            {}
        }
        if is_tombstone && !self.is_busy(now) && self.tombstone_bytes < self.memory_bytes {
            if self.tombstones.insert((due.version, key.to_vec())) {
                self.tombstone_bytes += ENTRY_BYTES + key.len();
            }
            return;
        }
        let written = &mut self.lower(key, bytes, due).written;
        *written = (if written.1 > applied { written.0.min(due) } else { due }, slot);
    }

    fn lower(&mut self, key: &[u8], bytes: u64, due: Due) -> &mut Span {
        let at = self.span_of(key);
        let span = &mut self.spans[at];
        span.due = span.due.min(due);
        span.deferral.note_write(due, bytes, span.bytes);
        span.dead_bytes += due.dead_bytes(key);
        self.earliest = self.earliest.min(span.deferred_due());
        self.busy_earliest = self.busy_earliest.min(span.busy_due());
        span
    }

    fn span_of(&self, key: &[u8]) -> usize {
        self.spans.partition_point(|span| span.after[..] < *key).saturating_sub(1)
    }

    /// Whether this is an index whose writes should purge the tombstones beside them.
    #[must_use]
    pub fn is_busy(&self, now: Nanos) -> bool {
        let least = BUSY_TOMBSTONES_MIN.max(self.row_bytes / BUSY_BYTES_PER_TOMBSTONE);
        now < self.idle_at && self.recent_tombstones >= least
    }

    /// A write has changed the size of an index's row. Tombstones crowd a span sooner as its rows go.
    pub fn note_resized(&mut self, key: &[u8], grown_bytes: i64) {
        let at = self.span_of(key);
        let span = &mut self.spans[at];
        span.bytes = span.bytes.saturating_add_signed(grown_bytes);
        self.busy_earliest = self.busy_earliest.min(span.busy_due());
    }

    /// Takes the key of an index's oldest new tombstone, if that is below the `floor`. Sweeps still find the tombstone
    /// unless the caller purges it.
    pub fn take_expired(&mut self, floor: u64) -> Option<Vec<u8>> {
        self.new_tombstones.front().filter(|(version, _)| *version < floor)?;
        let (_, key) = self.new_tombstones.pop_front()?;
        self.new_tombstone_bytes -= ENTRY_BYTES + key.len();
        Some(key)
    }

    /// A write has purged the tombstone with this version and key.
    pub fn note_purged_by_write(&mut self, version: u64, key: &[u8]) {
        if self.tombstones.remove(&(version, key.to_vec())) {
            self.tombstone_bytes -= ENTRY_BYTES + key.len();
            return;
        }
        let at = self.span_of(key);
        self.spans[at].dead_bytes = self.spans[at].dead_bytes.saturating_sub(key.len() as u64);
    }

    fn earliest(&self, now: Nanos) -> Due {
        if self.is_busy(now) { self.busy_earliest } else { self.earliest }
    }

    /// None unless there is work now.
    #[must_use]
    pub fn urgency(&self, horizon: Horizon, now: Nanos) -> Option<Urgency> {
        if self.purgeable(horizon).next().is_some() {
            return Some(Urgency::Behind);
        }
        let is_due = now >= self.rests_until && self.earliest(now).is_past(horizon);
        is_due.then(|| if self.has_high_yield() { Urgency::Behind } else { Urgency::Due })
    }

    /// How long it takes until there is work, without a write or a higher floor.
    #[must_use]
    pub fn idle_nanos(&self, horizon: Horizon, now: Nanos) -> u64 {
        let micros = match self.earliest(now).is_past(horizon) {
            true => 0,
            false => self.earliest(now).time_micros - horizon.now_micros,
        };
        let busy_nanos = if self.is_busy(now) { self.idle_at.since(now) } else { u64::MAX };
        micros.saturating_mul(Nanos::PER_MICRO).min(busy_nanos).max(self.rests_until.since(now))
    }

    /// The memory that it uses, about.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        self.span_bytes + self.tombstone_bytes + self.new_tombstone_bytes
    }

    fn has_high_yield(&self) -> bool {
        self.deleted_bytes * KEPT_PER_DELETED > self.kept_bytes
    }

    /// The keys that have had a tombstone below the floor, the oldest first.
    pub fn purgeable(&self, horizon: Horizon) -> impl Iterator<Item = &[u8]> {
        self.tombstones.iter().take_while(move |it| it.0 < horizon.floor).map(|it| &it.1[..])
    }

    /// Forgets the first of those. A tombstone that `stays` is left to its span.
    pub fn note_purged(&mut self, stays: bool) {
        let Some((version, key)) = self.tombstones.pop_first() else { return };
        self.tombstone_bytes -= ENTRY_BYTES + key.len();
        if stays {
            self.lower(&key, 0, Due { version, ..Due::NEVER });
        }
    }

    /// The index of the span that has the keys right after this one.
    fn span_after(&self, key: &[u8]) -> usize {
        self.spans.partition_point(|span| span.after[..] <= *key) - 1
    }

    /// The bounds of the next slice, as in [`Swept`]. None ends the pass.
    pub fn next_slice(
        &mut self,
        horizon: Horizon,
        now: Nanos,
    ) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        let is_busy = self.is_busy(now);
        let is_due = |span: &Span| {
            if is_busy { span.busy_due() } else { span.deferred_due() }.is_past(horizon)
        };
        let ahead = &self.spans[self.span_after(&self.cursor)..];
        let Some(first) = ahead.iter().position(is_due) else {
            self.end_pass(now);
            return None;
        };
        let count = ahead[first..].iter().take(SLICE_SPANS_MAX).take_while(|it| is_due(it)).count();
        let after = (&ahead[first].after).max(&self.cursor).clone();
        Some((after, ahead.get(first + count).map(|span| span.after.clone())))
    }

    /// Takes in a slice of the state at slot `applied`.
    pub fn note_swept(&mut self, swept: Swept, applied: Slot, now: Nanos) {
        let Swept { after, last, due, deferral, kept_bytes, deleted_bytes, dead_bytes } = swept;
        let first = self.split_after(&after);
        let end = last.as_ref().map_or(self.spans.len(), |last| self.split_after(last));
        if first < end {
            let in_flight =
                self.spans[first..end].iter().map(|it| it.written).filter(|it| it.1 > applied);
            let written =
                in_flight.fold((Due::NEVER, applied), |all, it| (all.0.min(it.0), all.1.max(it.1)));
            self.spans[first] = Span {
                after,
                bytes: kept_bytes,
                dead_bytes,
                due: due.min(written.0),
                deferral,
                written,
            };
            self.spans.drain(first + 1..end);
            self.busy_earliest = self.busy_earliest.min(self.spans[first].busy_due());
            self.earliest = self.earliest.min(self.spans[first].deferred_due());
        }
        self.kept_bytes += kept_bytes;
        self.deleted_bytes += deleted_bytes;
        self.unstored_bytes += kept_bytes + deleted_bytes;
        match last {
            Some(last) => self.cursor = last,
            None => self.end_pass(now),
        }
        self.fit_into_memory();
    }

    /// Makes a span begin after this key, and returns its index.
    fn split_after(&mut self, key: &[u8]) -> usize {
        let at = self.span_after(key);
        if self.spans[at].after == key {
            return at;
        }
        self.spans[at].bytes /= 2;
        self.spans[at].dead_bytes = self.spans[at].dead_bytes.div_ceil(2);
        let upper = Span { after: key.to_vec(), ..self.spans[at] };
        self.spans.insert(at + 1, upper);
        at + 1
    }

    /// Joins the smallest neighbours. The boundary at the cursor stays, or the pass would lose what it has read.
    fn fit_into_memory(&mut self) {
        self.row_bytes = self.spans.iter().map(|span| span.bytes).sum();
        self.span_bytes = self.spans.iter().map(|span| ENTRY_BYTES + span.after.len()).sum();
        if self.span_bytes <= self.memory_bytes && self.spans.len() <= SPANS_MAX {
            return;
        }
        let bytes_max = 3 * self.row_bytes / self.spans.len() as u64;
        self.spans.dedup_by(|next, span| {
            let joins = span.bytes + next.bytes <= bytes_max && next.after != self.cursor;
            if joins {
                span.absorb(next);
                self.earliest = self.earliest.min(span.deferred_due());
            }
            joins
        });
    }

    fn end_pass(&mut self, now: Nanos) {
        self.earliest =
            self.spans.iter().fold(Due::NEVER, |all, span| all.min(span.deferred_due()));
        self.busy_earliest =
            self.spans.iter().fold(Due::NEVER, |all, span| all.min(span.busy_due()));
        let seconds = (self.kept_bytes / RESTING_BYTES_PER_SECOND).min(REST_SECONDS_MAX);
        // The rest grows slowly, because the first items to expire may be the start of many.
        self.rest_seconds =
            if self.has_high_yield() { 0 } else { seconds.min(2 * self.rest_seconds + 1) };
        self.rests_until = now + self.rest_seconds * Nanos::PER_SECOND;
        (self.kept_bytes, self.deleted_bytes, self.unstored_bytes) = (0, 0, 0);
        self.cursor.clear();
    }
}
