//! Moves the cursors of the [change logs](forebay_core::changes) that this shard leads, and deletes the rows behind them.
//!
//! An acknowledgement trims at once if that frees many rows. A timer does the rest, and only after an entry was applied
//! or a cursor has moved, so an idle partition costs nothing.

use forebay_core::changes::feed::Head;
use forebay_core::changes::{Consumer, Place, Queue, Span, TRIM_ROWS_MAX};
use forebay_core::time::Nanos;
use forebay_core::trim::TRIM_BYTES_MAX;
use forebay_core::version::ClusterVersion;
use forebay_storage::store::{GroupOrdinal, Visit};

use super::feeds::{Unread, read};
use super::{Groups, Mark};
use crate::shard::request::refusal::Refusal;

const TIDY_NANOS: u64 = Nanos::PER_SECOND;
/// Logs that the timer tidies in one turn.
const GROUPS_MAX: usize = 64;
/// Trims of one log in one turn. Before cluster version 14, each deletes only a few rows.
const TRIMS_MAX: usize = 16;
/// Rows for which an acknowledgement logs a trim.
const TRIM_ROWS_MIN: u64 = TRIM_ROWS_MAX;
/// Rows in which the leader looks for the age of a backlog.
const DATING_ROWS_MAX: usize = 64;

/// What a leader remembers for one log.
#[derive(Debug, Default)]
pub(super) struct Trimming {
    is_scheduled: bool,
    /// The archive's [position](forebay_core::changes::feed::Feed::released) for which [`Queue::held`] was looked up.
    released: Option<u64>,
}

/// How many of these rows one trim deletes.
fn rows_at_once(rows: u64, bytes: u64) -> u64 {
    rows.div_ceil(bytes.div_ceil(TRIM_BYTES_MAX).max(1))
}

impl Groups {
    /// Whether cluster version 14 is active.
    pub(in crate::shard) fn has_change_log(&self) -> bool {
        self.cluster().is_none_or(|it| it.version() >= ClusterVersion::CHANGE_LOG)
    }

    fn running_queue(&mut self, group: GroupOrdinal) -> &mut Queue {
        self.queue_mut(group).expect("it runs").0
    }

    /// The consumer has the records up to this position and timestamp.
    pub(in crate::shard) fn acknowledge(
        &mut self,
        group: GroupOrdinal,
        consumer: Consumer,
        acknowledged: (u64, u64),
    ) -> Result<(), Unread> {
        let cursor = self.queue(group).and_then(|queue| queue.cursor(consumer));
        // **Rule (cursors).** After `forebay recover`, a position can belong to another record.
        if cursor.is_some_and(|it| it.position < acknowledged.0)
            && let Some(place) = self.place_at(group, acknowledged.0)?
            && (place.position, place.time_micros) == acknowledged
        {
            self.move_cursor(group, consumer, place)?;
            self.queues.has_news = true;
            self.trim_delivered(group);
        }
        Ok(())
    }

    fn move_cursor(
        &mut self,
        group: GroupOrdinal,
        consumer: Consumer,
        place: Place,
    ) -> Result<(), Unread> {
        let (mut next_micros, mut rows) = (self.unix_micros(), 0);
        if place.position < self.running_queue(group).due() {
            read(self.store.change_log(group).queued(place.position + 1, false, &mut |record| {
                rows += 1;
                if record.is_due() {
                    next_micros = next_micros.min(record.place().time_micros);
                }
                if record.is_due() || rows == DATING_ROWS_MAX {
                    Visit::Stop
                } else {
                    Visit::Continue
                }
            }))?;
        }
        self.running_queue(group).note_delivered(consumer, place, next_micros);
        Ok(())
    }

    /// To be called after a cursor has moved.
    pub(in crate::shard) fn trim_delivered(&mut self, group: GroupOrdinal) {
        self.tidy(group, false);
        self.tidy_soon(group);
    }

    /// Has the timer call [`Groups::tidy_log`].
    #[inline]
    pub(in crate::shard) fn tidy_soon(&mut self, group: GroupOrdinal) {
        if let Some(led) = self.feeds.led.get_mut(&group)
            && !std::mem::replace(&mut led.trimming.is_scheduled, true)
        {
            self.queues.untidy.push_back((self.now + TIDY_NANOS, group));
        }
    }

    /// The timer. Returns when it is due again.
    pub(in crate::shard) fn tidy_logs(&mut self) -> Option<Nanos> {
        for _ in 0..GROUPS_MAX {
            let &(at, group) = self.queues.untidy.front()?;
            if self.now < at {
                return Some(at);
            }
            self.queues.untidy.pop_front();
            if let Some(led) = self.feeds.led.get_mut(&group) {
                led.trimming.is_scheduled = false;
                self.tidy_log(group);
            }
        }
        Some(self.now)
    }

    /// Closes a stream shard that is over, drops the cursors of regions beyond their budget, logs the cursors, and trims.
    /// The timer retries what the store does not take now.
    pub(in crate::shard) fn tidy_log(&mut self, group: GroupOrdinal) {
        self.tidy(group, true);
    }

    /// Unless `is_thorough`, it leaves what is not worth an entry yet.
    fn tidy(&mut self, group: GroupOrdinal, is_thorough: bool) {
        if !self.leads(group) || self.queue(group).is_none() || self.tables.is_retired(group) {
            return;
        }
        match self.try_tidy(group, is_thorough) {
            Ok(true) => return,
            Err(Unread::Wait(page)) => _ = self.store.fetch(page),
            Ok(false) | Err(Unread::Damaged) => {}
        }
        self.tidy_soon(group);
    }

    /// Returns whether nothing is left to do.
    fn try_tidy(&mut self, group: GroupOrdinal, is_thorough: bool) -> Result<bool, Unread> {
        let (epoch, now_micros) = (self.epoch(group), self.unix_micros());
        self.running_queue(group).drop_cursors(1);
        let mut is_done = true;
        if self.running_queue(group).is_shard_over(epoch, now_micros) {
            let closed = self.log_queued(group, |queue, now, to| {
                queue.configure(queue.config(), epoch, now, to)
            });
            is_done = matches!(closed, Ok(Some(_)));
        }
        // On a full disk, the next deliveries need the space of even a few rows. A record that frees none would use up
        // the last reserve, so only the timer logs one.
        let trims_all = is_thorough || self.is_disk_full(group);
        is_done &= self.find_held(group)? && self.trim_queue(group, trims_all)?;
        if is_thorough && self.running_queue(group).has_unlogged_progress() {
            let logged = self.log_queued(group, |queue, now, to| queue.progress(now, to));
            is_done &= matches!(logged, Ok(Some(_)));
        }
        if !self.running_queue(group).is_settled() {
            let applied = self.store.change_log(group).tail()?.place;
            self.running_queue(group).note_applied(applied);
        }
        while let Some((consumer, cursor)) = self.running_queue(group).undated() {
            self.move_cursor(group, consumer, cursor)?;
        }
        Ok(is_done)
    }

    /// Looks up the archive's cursor among the queue's rows. False while its row is in flight.
    fn find_held(&mut self, group: GroupOrdinal) -> Result<bool, Unread> {
        let (led, queue) = self.led(group).zip(self.queue(group)).expect("it runs");
        let (shared, known) = (queue.shared_position(), queue.held());
        let released = led.feed.released().min(shared);
        let held = if released == shared {
            None
        } else if led.trimming.released == Some(released) {
            known
        } else {
            let last = match known {
                Some(known) => Some(known.last),
                None => self.shared_row(group, shared)?.map(|row| row.last),
            };
            let Some(last) = last else { return Ok(false) };
            // If the second search has to wait, the first is not repeated.
            let after = self.running_queue(group).state().trimmed;
            self.running_queue(group).set_held(known.or(Some(Span { after, last })));
            let Some(first) = self.shared_row(group, released + 1)? else { return Ok(false) };
            Some(Span { last, ..first })
        };
        self.running_queue(group).set_held(held);
        self.led_mut(group).expect("it is loaded").trimming.released = Some(released);
        Ok(true)
    }

    /// The first applied row with a shared change from this feed position on.
    fn shared_row(
        &mut self,
        group: GroupOrdinal,
        feed_position: u64,
    ) -> Result<Option<Span>, Unread> {
        let Some(from) = self.store.change_log(group).find_shared(feed_position)? else {
            return Ok(None);
        };
        Ok(self
            .store
            .change_log(group)
            .first_queued(from, false, |row| Span { after: row.start(), last: row.place() })?)
    }

    /// Proposes a trim of about `bytes`. Neither the pacer nor flow control delays it: clients' waiting writes take all
    /// that those release, so the logs of a saturated shard would grow without end.
    pub(in crate::shard) fn propose_trim(
        &mut self,
        bytes: u64,
        propose: impl FnOnce(&mut Groups) -> Result<Option<Mark>, Refusal>,
    ) -> Result<Option<Mark>, Refusal> {
        let outer = self.store.checkpointer.set_within_batch(true);
        self.queues.is_trimming = true;
        let proposed = propose(self);
        self.queues.is_trimming = false;
        self.store.checkpointer.set_within_batch(outer);
        if let Ok(Some(_)) = proposed {
            self.store.checkpointer.note_trim(bytes.min(TRIM_BYTES_MAX));
        }
        proposed
    }

    /// Returns whether nothing is left to trim.
    fn trim_queue(&mut self, group: GroupOrdinal, trims_all: bool) -> Result<bool, Unread> {
        for _ in 0..TRIMS_MAX {
            let queue = self.running_queue(group);
            let span = queue.trimmable();
            // A trim leaves a row itself, which is no reason for the next.
            let has_due = span.rows() > 0 && span.after.position < queue.due();
            if span.rows() < TRIM_ROWS_MIN && !(trims_all && has_due) {
                return Ok(true);
            }
            if !self.store.checkpointer.may_trim() {
                break;
            }
            let last = self.end_of_trim(group, span)?;
            let proposed = self.propose_trim(Span { last, ..span }.bytes(), |groups| {
                groups.log_queued(group, |queue, now, to| queue.trim(last, now, to))
            });
            let Ok(Some(_)) = proposed else { break };
            self.running_queue(group).note_trimmed(last);
        }
        Ok(false)
    }

    /// The last of these rows that one record may delete. Some positions have no row.
    fn end_of_trim(&mut self, group: GroupOrdinal, span: Span) -> Result<Place, Unread> {
        let is_upgraded = self.running_queue(group).is_upgraded();
        let rows =
            if is_upgraded { rows_at_once(span.rows(), span.bytes()) } else { TRIM_ROWS_MAX };
        let position = span.after.position + rows;
        Ok(if rows >= span.rows() {
            span.last
        } else if is_upgraded {
            let next = self
                .store
                .change_log(group)
                .first_queued(position + 1, false, |row| row.start())?;
            next.filter(|it| it.position < span.last.position).unwrap_or(span.last)
        } else {
            Place { position, ..self.place_at(group, position)?.unwrap_or(span.after) }
        })
    }

    /// The last of the archive's records that may be deleted now, if its cursor moves to `cursor`.
    pub(in crate::shard) fn end_of_feed_trim(
        &mut self,
        group: GroupOrdinal,
        cursor: u64,
    ) -> Result<Head, Unread> {
        let feed = &self.feeds.led[&group].feed;
        let status = feed.status().expect("a run has begun");
        let trimmed = status.state.trimmed;
        if !self.store.checkpointer.may_trim() {
            return Ok(Head { position: trimmed, ..Head::default() });
        }
        let rows_max = match self.has_change_log() {
            true => {
                rows_at_once(status.head.position.saturating_sub(trimmed), status.backlog_bytes())
            }
            false => TRIM_ROWS_MAX,
        };
        let position = feed.next_trimmed(cursor, rows_max);
        let head = match position == status.head.position {
            true => Some(status.head),
            false => self.store.change_log(group).head_at(position)?,
        };
        let offset_bytes = head.map_or(0, |head| head.offset_bytes);
        Ok(Head { position, offset_bytes, ..Head::default() })
    }
}
