//! The change feeds of the partitions that this shard leads: loads each once a term, and proposes its records.
//!
//! A partition without a feed costs its writes one check. With one, no write is proposed before the leader has loaded
//! the feed's state (**Rule (logged settings)**), and each is proposed as a record. The
//! [handlers](crate::shard::items::feed) serve the pump.

use std::collections::BTreeSet;

use forebay_core::changes::feed::{Control, Feed, Head, Record, Stamp, State, StopReason, Times};
use forebay_core::changes::rows;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, IdMap, Slot};
use forebay_core::message::ErrorCode;
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::time::Nanos;
use forebay_core::transaction::Locks;
use forebay_storage::store::{GroupOrdinal, RangeEnd, Read, Visit};
use forebay_storage::tree::PageRef;

use super::contention::Contention;
use super::queues::LedQueue;
use super::trims::Trimming;
use super::{Groups, Mark, Proposal, Term};
use crate::shard::items::read::damaged;
use crate::shard::request::refusal::Refusal;

/// A full disk lowers a feed's budget to this part. The shared rows that the archive holds never exceed it.
pub(super) const FULL_DISK_BUDGET_PART: u64 = 16;

/// Why a write is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Cause {
    Client,
    Expiry,
    /// Another region has sent this versioned value.
    Remote,
    /// A transaction has committed at this time, and still holds the key's lock.
    Commit(u64),
}

/// A partition's reserved rows, as its leader has proposed them.
#[derive(Debug)]
pub(in crate::shard) struct Led {
    group: GroupId,
    term: Term,
    pub(in crate::shard) feed: Feed,
    /// Of the run's begin record, if this term proposed it.
    pub(in crate::shard) begun_slot: Slot,
    /// When this term loaded the feed, or began its run. No later commit lacks a record.
    pub(super) recording_since: Nanos,
    /// None until it is [loaded](Groups::load_queue).
    pub(in crate::shard) queue: Option<LedQueue>,
    pub(super) trimming: Trimming,
    pub(in crate::shard) locks: Locks,
    pub(in crate::shard) contention: Contention,
}

/// See the module's docs.
#[derive(Debug, Default)]
pub(in crate::shard) struct Feeds {
    pub(super) led: IdMap<GroupOrdinal, Led>,
    /// Those among them that may have served transactions.
    pub(super) with_locks: BTreeSet<GroupOrdinal>,
    /// The record being proposed.
    pub(super) record: Vec<u8>,
}

/// Why a feed's rows were not read.
pub(in crate::shard) enum Unread {
    /// This page has to be read first.
    Wait(PageRef),
    Damaged,
}

impl From<RangeEnd> for Unread {
    /// Of a read that has failed.
    fn from(end: RangeEnd) -> Unread {
        if let RangeEnd::Wait(page) = end { Unread::Wait(page) } else { Unread::Damaged }
    }
}

impl Groups {
    /// Whether the group may have a feed.
    #[inline(always)]
    pub(in crate::shard) fn has_feed(&self, group: GroupOrdinal) -> bool {
        self.store.has_feed(group) || !self.feeds.led.is_empty() && self.led(group).is_some()
    }

    /// The group's feed, if it was loaded in this term.
    #[inline]
    pub(in crate::shard) fn led(&self, group: GroupOrdinal) -> Option<&Led> {
        let led = self.feeds.led.get(&group)?;
        (led.term == self.term(group) && led.group == self.store.groups.id(group)).then_some(led)
    }

    pub(in crate::shard) fn led_mut(&mut self, group: GroupOrdinal) -> Option<&mut Led> {
        self.led(group)?;
        self.feeds.led.get_mut(&group)
    }

    /// Forgets the feed of a group that this shard no longer leads.
    pub(super) fn forget_feed(&mut self, group: GroupOrdinal) {
        self.feeds.led.remove(&group);
        self.feeds.with_locks.remove(&group);
    }

    /// Makes [`Groups::led`] know the feed and the locks of a group that this shard leads. False if that has to wait.
    pub(in crate::shard) fn load_feed(&mut self, group: GroupOrdinal) -> Result<bool, Refusal> {
        if self.led(group).is_some() {
            return Ok(true);
        }
        if self.awaits_clock() || !self.load_retirement(group) {
            return Ok(false);
        }
        let stored = self
            .stored_locks(group)
            .and_then(|locks| Ok((self.stored_feed(group, locks.is_used())?, locks)));
        let (feed, locks) = match stored {
            Ok(stored) => stored,
            Err(Unread::Damaged) => return Err(damaged()),
            Err(Unread::Wait(page)) => {
                self.store.fetch(page);
                return Ok(false);
            }
        };
        let (id, term) = (self.store.groups.id(group), self.term(group));
        let (begun_slot, queue, contention) = Default::default();
        self.feeds.with_locks.extend(locks.is_used().then_some(group));
        self.feeds.led.insert(
            group,
            Led {
                group: id,
                term,
                recording_since: self.now,
                feed,
                begun_slot,
                queue,
                trimming: Trimming::default(),
                locks,
                contention,
            },
        );
        let inherited =
            self.store.groups.lineage(group).and_then(|lineage| lineage.inherited_feed());
        let Some((parent, inheritance)) = inherited.filter(|_| !self.store.has_records(group))
        else {
            return Ok(true);
        };
        let begun =
            self.log_control(group, [], |_, range| Feed::inherit(range, parent, inheritance));
        if !matches!(begun, Ok(Some(_))) {
            self.forget_feed(group);
        }
        Ok(begun?.is_some())
    }

    fn stored_feed(&mut self, group: GroupOrdinal, has_transactions: bool) -> Result<Feed, Unread> {
        if !self.store.has_records(group) {
            return Ok(Feed::default());
        }
        let head = self.store.change_log(group).head_at(u64::MAX)?.unwrap_or_default();
        // Shared positions must not fall, even if `forebay recover` has taken the archive's last rows.
        let head = Head {
            position: head.position.max(self.store.change_log(group).tail()?.shared_position),
            ..head
        };
        let is_unused = head == Head::default() && self.has_other_rows(group, has_transactions)?;
        match self.store.get(group, &rows::state_key(self.store.groups.id(group))) {
            Read::Item(state) => {
                Ok(Feed::new(head, State::from_bytes(state).ok_or(Unread::Damaged)?))
            }
            Read::Wait(page) => Err(Unread::Wait(page)),
            Read::Damaged => Err(Unread::Damaged),
            // Unless `forebay recover` has taken the rows too, the reserved ones are not a feed's.
            Read::Absent if is_unused => Ok(Feed::default()),
            Read::Absent => {
                let mut trimmed = head;
                let end = self.store.change_log(group).records(0, &mut |first| {
                    let offset_bytes = first.head().offset_bytes - first.bytes().len() as u64;
                    trimmed = Head { position: first.position() - 1, offset_bytes, ..head };
                    Visit::Stop
                });
                read(end).map(|()| Feed::recovered(trimmed, head))
            }
        }
    }

    fn has_other_rows(
        &mut self,
        group: GroupOrdinal,
        has_transactions: bool,
    ) -> Result<bool, Unread> {
        let inherits =
            self.store.groups.lineage(group).is_some_and(|it| it.inherited_feed().is_some());
        Ok(!inherits && (has_transactions || self.place_at(group, u64::MAX)?.is_some()))
    }

    /// Like [`Groups::propose`], for a group that [may have a feed](Groups::has_feed).
    pub(in crate::shard) fn propose_with_feed(
        &mut self,
        group: GroupOrdinal,
        write: Write<'_>,
        cause: Cause,
    ) -> Result<Option<Mark>, Refusal> {
        let mark = self.propose_with_records(group, write, cause)?;
        Ok(mark.inspect(|mark| self.note_for_sweeps(write, *mark)))
    }

    fn propose_with_records(
        &mut self,
        group: GroupOrdinal,
        write: Write<'_>,
        cause: Cause,
    ) -> Result<Option<Mark>, Refusal> {
        if self.leads(group) {
            if !self.load_queue(group)? {
                return Ok(None);
            }
            if !matches!(cause, Cause::Commit(_)) {
                self.check_unlocked(group, write.key)?;
            }
            let Led { feed, locks, .. } = self.feeds.led.get_mut(&group).expect("it is loaded");
            locks.note_write(write.key);
            if feed.is_running() && feed.is_over_budget() {
                let stop = |feed: &Feed, range| feed.stop(range, StopReason::Budget, false);
                if self.log_control(group, [], stop)?.is_none() {
                    return Ok(None);
                }
            }
            if let Some(proposed) = self.propose_change(group, write, cause) {
                return proposed;
            }
            if self.feeds.led[&group].feed.is_running() {
                return self
                    .log_record(group, cause, |feed, stamp, to| feed.write(stamp, write, to));
            }
        }
        self.propose_entry(group, Proposal::Write(write))
    }

    /// Proposes the deletion of what has expired. Returns None if it has to wait for the next sweep.
    pub(in crate::shard) fn expire(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
    ) -> Result<Option<Mark>, Refusal> {
        let proposed = self.propose_with_feed(group, Write { key, item: None }, Cause::Expiry);
        self.queues.missing_page = None;
        proposed.inspect_err(|refusal| self.make_space(group, true, refusal))
    }

    /// Proposes a control record of a loaded feed. `control` gets the keys that the record may vouch for.
    pub(in crate::shard) fn log_control<'w>(
        &mut self,
        group: GroupOrdinal,
        items: impl IntoIterator<Item = Write<'w>>,
        control: impl FnOnce(&Feed, KeyRange) -> Control,
    ) -> Result<Option<Mark>, Refusal> {
        self.log_control_at(group, 0, items, control)
    }

    /// Like [`Groups::log_control`], with a timestamp of at least `least_micros`.
    pub(in crate::shard) fn log_control_at<'w>(
        &mut self,
        group: GroupOrdinal,
        least_micros: u64,
        items: impl IntoIterator<Item = Write<'w>>,
        control: impl FnOnce(&Feed, KeyRange) -> Control,
    ) -> Result<Option<Mark>, Refusal> {
        // The record follows every prepare time, so its closed time shows whether a lock is open.
        let least_micros = least_micros.max(self.feeds.led[&group].locks.time_micros() + 1);
        let range = self.unfenced_range(group).ok_or_else(Refusal::not_here)?;
        let control = control(&self.feeds.led[&group].feed, range);
        let mark = self.log_record(group, Cause::Client, |feed, stamp, to| {
            let stamp = Stamp { now_micros: stamp.now_micros.max(least_micros), ..stamp };
            feed.control(stamp, &control, items, to)
        })?;
        if let (Some(Mark::Slot(_, slot, _)), forebay_core::changes::feed::Event::Begin(_)) =
            (mark, control.event)
        {
            let led = self.feeds.led.get_mut(&group).expect("it is loaded");
            (led.begun_slot, led.recording_since) = (slot, self.now);
        }
        Ok(mark)
    }

    /// The keys of a partition's group.
    pub(in crate::shard) fn range(&self, group: GroupOrdinal) -> Option<KeyRange> {
        match self.store.groups.lineage(group) {
            Some(lineage) => Some(lineage.range().clone()),
            None => Some(self.tables.partition_of(group)?.1),
        }
    }

    /// The group's keys, without those that a proposed split gives away.
    pub(in crate::shard) fn unfenced_range(&self, group: GroupOrdinal) -> Option<KeyRange> {
        let range = self.range(group)?;
        let cut = self.replication.as_deref()?.fence(group).and_then(Separator::from_bytes);
        KeyRange::new(
            range.first().clone(),
            [cut, range.end().cloned()].into_iter().flatten().min(),
        )
    }

    /// For the next record of a loaded feed.
    #[inline]
    pub(super) fn stamp(&self, group: GroupOrdinal, cause: Cause) -> Stamp {
        let slot = self.replication.as_deref().expect("it leads").last_slot(group).next();
        let commit_micros = if let Cause::Commit(micros) = cause { Some(micros) } else { None };
        let open_since_micros = self.feeds.led[&group].locks.open_since_micros();
        Stamp {
            slot,
            now_micros: self.unix_micros(),
            times: Times { open_since_micros, commit_micros },
        }
    }

    #[inline]
    fn log_record(
        &mut self,
        group: GroupOrdinal,
        cause: Cause,
        make: impl for<'a> FnOnce(&Feed, Stamp, &'a mut Vec<u8>) -> Record<'a>,
    ) -> Result<Option<Mark>, Refusal> {
        let stamp @ Stamp { slot, .. } = self.stamp(group, cause);
        let mut bytes = std::mem::take(&mut self.feeds.record);
        let record = make(&self.feeds.led[&group].feed, stamp, &mut bytes);
        let proposed = self.propose_entry(group, Proposal::Record(record));
        if let Ok(Some(mark)) = proposed {
            assert_eq!(mark, Mark::Slot(group, slot, self.term(group)), "a record names its slot");
            self.feeds.led.get_mut(&group).expect("it is loaded").feed.proposed(record);
            self.feed_news.note(group, self.now);
        }
        self.feeds.record = bytes;
        proposed
    }

    /// Lets the feeds give way after a full disk has rejected a write: discards each large backlog.
    #[cold]
    pub(in crate::shard) fn shed_backlogs(&mut self, refusal: &Refusal) {
        if refusal.code != ErrorCode::DiskFull {
            return;
        }
        let mut groups: Vec<GroupOrdinal> = self.feeds.led.keys().copied().collect();
        groups.retain(|group| self.lacks_space(*group, 0) && !self.tables.is_retired(*group));
        groups.sort_unstable();
        for group in groups {
            if let Some((queue, _)) = self.queue_mut(group) {
                queue.drop_cursors(FULL_DISK_BUDGET_PART);
                self.tidy_soon(group);
            }
            let status = self.leads(group).then(|| self.led(group)?.feed.status()).flatten();
            if status.is_some_and(|it| {
                !it.is_finished()
                    && it.backlog_bytes() > it.state.budget_bytes / FULL_DISK_BUDGET_PART
            }) {
                // If this fails too, the next rejected write tries again.
                let _ = self.log_control(group, [], |feed, range| {
                    feed.stop(range, StopReason::DiskFull, true)
                });
            }
        }
    }
}

pub(in crate::shard) fn read(end: RangeEnd) -> Result<(), Unread> {
    match end {
        RangeEnd::Exhausted | RangeEnd::Stopped => Ok(()),
        RangeEnd::Wait(page) => Err(Unread::Wait(page)),
        RangeEnd::Damaged => Err(Unread::Damaged),
    }
}
