//! Moves the cursors of a [change log](forebay_core::changes), and deletes the rows behind them.
//!
//! When a consumer acknowledges records, the leader trims the log at once if that frees many rows. A timer trims the
//! remaining rows, early if a checkpoint is about to write them to pages. The timer is set only after an entry was
//! applied or a cursor has moved, so an idle partition costs nothing.

use forebay_core::changes::{Consumer, Place, Queue, Span, TRIM_ROWS_MAX};
use forebay_core::time::Nanos;
use forebay_core::trim::TRIM_BYTES_MAX;
use forebay_storage::store::Visit;

use super::{Blocked, Log, Partition, completed};

const TIDY_NANOS: u64 = Nanos::PER_SECOND;
/// The most trim entries that one call appends for one change log. A trim entry deletes delivered rows.
pub(super) const TRIMS_MAX: usize = 16;
/// A consumer's acknowledgement triggers a trim at once if at least this many rows can be trimmed. Fewer rows wait for
/// the timer.
const TRIM_ROWS_MIN: u64 = TRIM_ROWS_MAX;
/// The most change log rows that the leader reads to find a consumer's oldest undelivered record, whose timestamp gives
/// the age of the consumer's backlog.
const DATING_ROWS_MAX: usize = 64;

/// The state that a partition keeps between trims of its change log.
#[derive(Debug, Default)]
pub(super) struct Trimming {
    is_scheduled: bool,
    /// The [position](forebay_core::changes::feed::Feed::released) up to which the archive no longer needed records,
    /// when [`Queue::held`] was last computed. `Queue::held` is the range of the change queue's rows that the archive
    /// still needs. It is computed again only when this position changes. None before the first computation.
    released: Option<u64>,
}

/// How many rows each trim entry should delete, when `rows` rows with a total size of `bytes` are to be deleted. The
/// rows are divided evenly among trims of about `TRIM_BYTES_MAX` at most.
pub(super) fn rows_at_once(rows: u64, bytes: u64) -> u64 {
    rows.div_ceil(bytes.div_ceil(TRIM_BYTES_MAX).max(1))
}

impl Partition {
    /// Handles a consumer's acknowledgement: moves its cursor forward, and trims delivered rows. `acknowledged` is the
    /// position and the timestamp of the last record that the consumer has received.
    pub(crate) fn acknowledge(
        &mut self,
        log: &mut Log<'_>,
        consumer: Consumer,
        acknowledged: (u64, u64),
    ) -> Result<(), Blocked> {
        // **Rule (cursors).** A cursor may pass only records that were delivered. So move the cursor only if the stored
        // record matches the acknowledgement in both position and timestamp. The position alone is not enough, because
        // after `forebay recover` a different record may have that position.
        if self.queue().cursor(consumer).is_some_and(|it| it.position < acknowledged.0)
            && let Some(place) = log.rows().place_at(acknowledged.0)?
            && (place.position, place.time_micros) == acknowledged
        {
            move_cursor(self.queue(), log, consumer, place)?;
            log.agenda.has_news = true;
            self.trim_delivered(log);
        }
        Ok(())
    }

    /// Trims the change log after a cursor has moved, and sets the timer that trims the remaining rows.
    pub(crate) fn trim_delivered(&mut self, log: &mut Log<'_>) {
        self.tidy(log, false);
        self.tidy_soon(log);
        log.agenda.trims_due_by = log.now + TIDY_NANOS;
    }

    /// Sets the timer for [`Partition::on_tidy_timer`].
    #[inline]
    pub(crate) fn tidy_soon(&mut self, log: &mut Log<'_>) {
        if !std::mem::replace(&mut self.trimming.is_scheduled, true) {
            log.agenda.untidy.push_back((log.now + TIDY_NANOS, log.group));
        }
    }

    pub(crate) fn on_tidy_timer(&mut self, log: &mut Log<'_>) {
        self.trimming.is_scheduled = false;
        self.tidy(log, true);
    }

    /// Maintains the change queue, which is the part of the change log that indexes, the stream and other regions read.
    /// This function drops the cursors of regions whose backlog is over the limit, and closes the partition's DynamoDB
    /// Streams shard if that is due. It also trims delivered rows, and logs the cursors. Unless `is_thorough` is set,
    /// it skips work that is too small to be worth a log entry. If the store rejects an entry now, a timer tries again.
    pub(super) fn tidy(&mut self, log: &mut Log<'_>, is_thorough: bool) {
        if log.replica().leads()
            && self.changes.queue().is_some()
            && !log.tables.is_retired(log.group)
            && !self.try_tidy(log, is_thorough).map_err(|it| log.prefetch(it)).unwrap_or(false)
        {
            self.tidy_soon(log);
        }
    }

    /// Does the work of [`Partition::tidy`]. Returns whether nothing is left to do.
    fn try_tidy(&mut self, log: &mut Log<'_>, is_thorough: bool) -> Result<bool, Blocked> {
        let epoch = log.replica().epoch();
        self.queue().drop_cursors(1);
        let mut is_done = !self.queue().is_shard_over(epoch, log.unix_micros)
            || self
                .log_control(log, |it, now, to| it.configure(it.config(), epoch, now, to))
                .is_ok();
        // On a full disk, trim even a few rows at once, because the next deliveries need the space of those rows. In
        // contrast, a record that only logs the cursors frees no space, and would use up the disk's last reserve. So
        // such a record is logged only when the timer fires (`is_thorough`), not after each acknowledgement.
        let trims_all = is_thorough || log.replica().is_disk_full();
        is_done &= self.find_held(log)? && self.trim_queue(log, trims_all)?;
        if is_thorough && self.queue().has_unlogged_progress() {
            is_done &= self.log_control(log, Queue::progress).is_ok();
        }
        let queue = self.queue();
        if !queue.is_settled() {
            queue.note_applied(log.rows().tail()?.place);
        }
        while let Some((consumer, cursor)) = queue.undated() {
            move_cursor(queue, log, consumer, cursor)?;
        }
        Ok(is_done)
    }

    /// Finds the change queue's rows that must not be trimmed because the archive still needs them. One row can store a
    /// change both for the queue's consumers and for the archive. Returns false if a row that the search needs is not
    /// applied yet.
    fn find_held(&mut self, log: &mut Log<'_>) -> Result<bool, Blocked> {
        let (shared, known) = (self.queue().shared_position(), self.queue().held());
        let released = self.changes.feed.released().min(shared);
        let held = if released == shared {
            None
        } else if self.trimming.released == Some(released) {
            known
        } else {
            let found = if known.is_some() { known } else { shared_row(log, shared)? };
            let Some(Span { last, .. }) = found else { return Ok(false) };
            // Two searches find the last and the first row that the archive needs. Store the last row now, so that its
            // search is not repeated if the search for the first row has to wait for a page.
            let after = self.queue().state().trimmed;
            self.queue().set_held(known.or(Some(Span { after, last })));
            let Some(first) = shared_row(log, released + 1)? else { return Ok(false) };
            Some(Span { last, ..first })
        };
        self.queue().set_held(held);
        self.trimming.released = Some(released);
        Ok(true)
    }

    /// Trims the queue's delivered rows. Returns whether nothing is left to trim.
    fn trim_queue(&mut self, log: &mut Log<'_>, trims_all: bool) -> Result<bool, Blocked> {
        for _ in 0..TRIMS_MAX {
            let span = self.queue().trimmable();
            // `has_due` says whether the trimmable rows include any that a consumer needed. A trim writes a row itself,
            // which no consumer needs. If that row counted, each trim would trigger another.
            let has_due = span.rows() > 0 && span.after.position < self.queue().due();
            if span.rows() < TRIM_ROWS_MIN && !(trims_all && has_due) {
                return Ok(true);
            }
            if !log.store.checkpointer.may_trim() {
                break;
            }
            let last = end_of_trim(log, span)?;
            let trim = |log: &mut _| self.log_control(log, |it, now, to| it.trim(last, now, to));
            if log.trimming(Span { last, ..span }.bytes(), trim).is_err() {
                break;
            }
            self.queue().note_trimmed(last);
        }
        Ok(false)
    }
}

/// Sets the consumer's cursor to `place`. Also looks up the timestamp of the next record that the consumer needs, which
/// gives the age of its backlog.
fn move_cursor(
    queue: &mut Queue,
    log: &mut Log<'_>,
    consumer: Consumer,
    place: Place,
) -> Result<(), Blocked> {
    let (mut next_micros, mut rows) = (log.unix_micros, 0);
    if place.position < queue.due() {
        completed(log.rows().queued(place.position + 1, false, &mut |record| {
            rows += 1;
            if record.is_due() {
                next_micros = next_micros.min(record.place().time_micros);
            }
            if record.is_due() || rows == DATING_ROWS_MAX { Visit::Stop } else { Visit::Continue }
        }))?;
    }
    queue.note_delivered(consumer, place, next_micros);
    Ok(())
}

/// Finds the change queue's first applied row that also stores a record for the archive, at or after `feed_position`.
/// That position counts the archive's records (its *feed*), not the queue's. None if there is no such row.
fn shared_row(log: &mut Log<'_>, feed_position: u64) -> Result<Option<Span>, Blocked> {
    let Some(from) = log.rows().find_shared(feed_position)? else { return Ok(None) };
    Ok(log.rows().first_queued(from, false, |it| Span { after: it.start(), last: it.place() })?)
}

/// Returns the position up to which the next trim record should delete, given that all rows in `span` can be trimmed.
/// The position cannot be computed from a row count, because positions can have gaps. So this function looks up the
/// first row that the trim leaves.
fn end_of_trim(log: &mut Log<'_>, span: Span) -> Result<Place, Blocked> {
    let rows = rows_at_once(span.rows(), span.bytes());
    if rows >= span.rows() {
        return Ok(span.last);
    }
    let next = log.rows().first_queued(span.after.position + rows + 1, false, |row| row.start())?;
    Ok(next.filter(|it| it.position < span.last.position).unwrap_or(span.last))
}
