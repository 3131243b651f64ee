//! The change queues of the partitions that this shard leads: loads each once a term, and proposes its records.
//!
//! No write is proposed before the leader has loaded the queue (**Rule (logged settings)**). The
//! [handlers](crate::shard::items::queue) serve pumps and the coordinator.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::changes::check::Order;
use forebay_core::changes::{Change, Config, Place, Queue, Record, State, Tail, rows};
use forebay_core::derived::index::check_item;
use forebay_core::entry::Write;
use forebay_core::global::{Content, Version, Versioned, item_of};
use forebay_core::item::ItemRef;
use forebay_core::message::{ErrorCode, IndexUnits};
use forebay_core::planted::{self, Bug};
use forebay_core::table::from_json;
use forebay_core::time::Nanos;
use forebay_storage::store::{Current, GroupOrdinal, Read};
use forebay_storage::tree::PageRef;
use serde::de::DeserializeOwned;

use super::feeds::{Cause, FULL_DISK_BUDGET_PART, Unread};
use super::{Groups, Mark, Proposal};
use crate::replication::PeerLoad;
use crate::shard::items::read::damaged;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::request::refusal::{RETRY_NANOS, Refusal};
use crate::shard::request::waiting::Wait;

/// A partition's queue, as its leader has proposed it.
#[derive(Debug)]
pub(in crate::shard) enum LedQueue {
    /// It has no configuration. `forebay recover` leaves the records after `trimmed`, up to `tail`.
    /// If it `is_held`, it takes no writes, which would miss its stream and the other regions.
    Blank { trimmed: Place, tail: Tail, is_held: bool },
    /// A split's child that has not found its parent's configuration. It takes no writes.
    Heir,
    /// `is_watched`: a pump has read everything, and wants to hear of the next record.
    Running { queue: Box<Queue>, is_watched: bool },
}

/// What the shard keeps for all its queues.
#[derive(Debug, Default)]
pub(in crate::shard) struct Queues {
    /// The record being proposed, and the old image in it.
    record: Vec<u8>,
    old: Vec<u8>,
    /// The versioned value in it, for a global table.
    versioned: Vec<u8>,
    /// The page with the old image that the last write lacked; see [`Groups::stall`].
    pub(super) missing_page: Option<PageRef>,
    /// When each group's log is [tidied](Groups::tidy_soon) next, in that order.
    pub(super) untidy: VecDeque<(Nanos, GroupOrdinal)>,
    /// The entry being proposed is [a trim](Groups::propose_trim).
    pub(super) is_trimming: bool,
    /// The orders of verifications, by group id and target, each with the time at which it lapses.
    pub(in crate::shard) checks: BTreeMap<(u64, u64), (Order, Nanos)>,
    /// Groups that have just become leaders here.
    pub(in crate::shard) unloaded: Vec<GroupOrdinal>,
    /// The groups whose status the [followers](super::watch) get at once.
    pub(in crate::shard) stirred: BTreeSet<GroupOrdinal>,
    /// A request that waits for the queues may be able to go on.
    pub(in crate::shard) has_news: bool,
    /// When those requests run again in any case.
    pub(in crate::shard) look_at: Nanos,
}

impl Groups {
    /// The group's queue, if it was loaded in this term and has a configuration.
    #[inline]
    pub(in crate::shard) fn queue(&self, group: GroupOrdinal) -> Option<&Queue> {
        match &self.led(group)?.queue {
            Some(LedQueue::Running { queue, .. }) => Some(queue),
            _ => None,
        }
    }

    /// Like [`Groups::queue`], and with whether it is watched.
    pub(in crate::shard) fn queue_mut(
        &mut self,
        group: GroupOrdinal,
    ) -> Option<(&mut Queue, &mut bool)> {
        match &mut self.led_mut(group)?.queue {
            Some(LedQueue::Running { queue, is_watched }) => Some((queue, is_watched)),
            _ => None,
        }
    }

    /// Whether the group is a split's child that waits for its configuration.
    pub(in crate::shard) fn is_heir(&self, group: GroupOrdinal) -> bool {
        self.led(group).is_some_and(|led| matches!(led.queue, Some(LedQueue::Heir)))
    }

    /// Whether the group was recovered, and its writes wait for its configuration.
    pub(in crate::shard) fn awaits_config(&self, group: GroupOrdinal) -> bool {
        self.led(group)
            .is_some_and(|led| matches!(led.queue, Some(LedQueue::Blank { is_held: true, .. })))
    }

    /// The queues that are loaded here. The node needs a pump if there is one.
    pub(in crate::shard) fn queue_count(&self) -> usize {
        let has_queue = |queue: &&LedQueue| !matches!(queue, LedQueue::Blank { .. });
        self.feeds.led.values().filter_map(|led| led.queue.as_ref()).filter(has_queue).count()
    }

    /// The partition's epoch, which every split raises.
    pub(in crate::shard) fn epoch(&self, group: GroupOrdinal) -> u64 {
        let founded = || self.tables.partition_of(group).map_or(0, |(_, _, epoch)| epoch);
        self.store.groups.lineage(group).map_or_else(founded, |lineage| lineage.epoch())
    }

    /// Loads the feed and the queue of a group that this shard leads. False if that has to wait.
    pub(in crate::shard) fn load_queue(&mut self, group: GroupOrdinal) -> Result<bool, Refusal> {
        if !self.load_feed(group)? {
            return Ok(false);
        }
        let loaded = match self.led(group).and_then(|led| led.queue.as_ref()) {
            None => self.stored_queue(group).map(|queue| self.set_queue(group, queue)),
            Some(LedQueue::Heir) => Ok(()),
            Some(LedQueue::Running { queue, .. })
                if !queue.is_upgraded() && self.has_change_log() =>
            {
                self.queue_mut(group).expect("it runs").0.upgrade();
                return Ok(true);
            }
            Some(_) => return Ok(true),
        };
        match loaded.and_then(|()| self.parents_config(group)) {
            Ok(Some(config)) => Ok(self.configure(group, &config)?.is_some()),
            Ok(None) => Ok(true),
            Err(Unread::Damaged) => Err(damaged()),
            Err(Unread::Wait(page)) => {
                self.store.fetch(page);
                Ok(false)
            }
        }
    }

    fn set_queue(&mut self, group: GroupOrdinal, mut queue: LedQueue) {
        self.check_sweep_soon(group);
        if let LedQueue::Running { queue, .. } = &mut queue
            && self.has_change_log()
        {
            queue.upgrade();
        }
        self.queues.stirred.insert(group);
        self.queues.has_news = true;
        self.led_mut(group).expect("the feed is loaded").queue = Some(queue);
        self.tidy_soon(group);
    }

    pub(in crate::shard) fn stored_json<T: DeserializeOwned>(
        &self,
        group: GroupOrdinal,
        key: &[u8],
    ) -> Result<Option<T>, Unread> {
        match self.store.get(group, key) {
            Read::Item(json) => from_json(json).ok_or(Unread::Damaged),
            Read::Absent => Ok(None),
            Read::Wait(page) => Err(Unread::Wait(page)),
            Read::Damaged => Err(Unread::Damaged),
        }
    }

    fn stored_queue(&mut self, group: GroupOrdinal) -> Result<LedQueue, Unread> {
        let id = self.store.groups.id(group);
        let tail = self.store.change_log(group).tail()?;
        let state = self.stored_json::<State>(group, &rows::queue_state_key(id))?;
        let config = self.stored_json::<Config>(group, &rows::config_key(id))?;
        if let Some((state, config)) = state.zip(config) {
            let queue = Box::new(Queue::resume(id.0, tail, state, config));
            return Ok(LedQueue::Running { queue, is_watched: true });
        }
        let inherits =
            self.store.groups.lineage(group).is_some_and(|it| it.inherited_queue().is_some());
        if inherits && matches!(self.store.get(group, &rows::queue_state_key(id)), Read::Absent) {
            return Ok(LedQueue::Heir);
        }
        let trimmed = self
            .store
            .change_log(group)
            .first_queued(0, false, |first| first.start())?
            .unwrap_or(tail.place);
        let is_held = matches!(
            self.store.get(group, &rows::config_key(id)),
            Read::Item(rows::CONFIG_AWAITED)
        ) && !planted::has(Bug::WriteUnconfigured);
        Ok(LedQueue::Blank { trimmed, tail, is_held })
    }

    /// For an heir: the configuration that the parent's replica on this shard has applied, if that will do.
    fn parents_config(&self, group: GroupOrdinal) -> Result<Option<Config>, Unread> {
        let inherited = self.store.groups.lineage(group).and_then(|it| it.inherited_queue());
        let Some((id, inheritance)) = inherited.filter(|_| self.is_heir(group)) else {
            return Ok(None);
        };
        match self.running(id).map(|parent| self.stored_json(parent, &rows::config_key(id))) {
            Some(Ok(config)) => Ok(config.filter(|config| inheritance.admits(config))),
            Some(Err(Unread::Wait(page))) => Err(Unread::Wait(page)),
            None | Some(Err(Unread::Damaged)) => Ok(None),
        }
    }

    /// The place of the last applied record up to `position`, unless all those are trimmed.
    pub(in crate::shard) fn place_at(
        &mut self,
        group: GroupOrdinal,
        position: u64,
    ) -> Result<Option<Place>, Unread> {
        Ok(self.store.change_log(group).first_queued(position, true, |record| record.place())?)
    }

    /// Logs a configuration for a loaded queue, if it is news. None if that has to wait.
    pub(in crate::shard) fn configure(
        &mut self,
        group: GroupOrdinal,
        config: &Config,
    ) -> Result<Option<Mark>, Refusal> {
        let (id, epoch, now_micros) =
            (self.store.groups.id(group).0, self.epoch(group), self.unix_micros());
        let inherited = self.store.groups.lineage(group).and_then(|it| it.inherited_queue());
        let mut bytes = Vec::new();
        let (mut queue, record) =
            match (self.led(group).and_then(|led| led.queue.as_ref()), inherited) {
                (Some(LedQueue::Running { queue, .. }), _) => {
                    let Some(config) = queue.config().updated(config) else {
                        return Ok(Some(self.last_mark(group)));
                    };
                    return self.log_queued(group, |queue, now, to| {
                        queue.configure(&config, epoch, now, to)
                    });
                }
                (Some(&LedQueue::Blank { trimmed, tail, .. }), _) => {
                    let queue = Queue::resume(
                        id,
                        tail,
                        State { trimmed, ..State::default() },
                        config.clone(),
                    );
                    let record = queue.configure(config, epoch, now_micros, &mut bytes);
                    (queue, record)
                }
                (_, Some((parent, inheritance))) if inheritance.admits(config) => Queue::inherit(
                    (id, epoch),
                    (parent.0, inheritance),
                    config,
                    now_micros,
                    &mut bytes,
                ),
                _ => {
                    return Err(Refusal::constant(
                        ErrorCode::ConditionFailed,
                        "the configuration is outdated",
                    ));
                }
            };
        let mark = self.propose_entry(group, Proposal::Queued(record))?;
        if mark.is_some() {
            queue.proposed(record, now_micros);
            self.set_queue(group, LedQueue::Running { queue: Box::new(queue), is_watched: true });
        }
        Ok(mark)
    }

    /// Proposes a record of a running queue.
    #[inline]
    pub(in crate::shard) fn log_queued(
        &mut self,
        group: GroupOrdinal,
        make: impl for<'a> FnOnce(&Queue, u64, &'a mut Vec<u8>) -> Record<'a>,
    ) -> Result<Option<Mark>, Refusal> {
        let (mut bytes, now_micros) = (std::mem::take(&mut self.queues.record), self.unix_micros());
        let record = make(self.queue(group).expect("it runs"), now_micros, &mut bytes);
        let proposed = self.propose_entry(group, Proposal::Queued(record));
        if let Ok(Some(_)) = proposed {
            self.queue_mut(group).expect("it runs").0.proposed(record, now_micros);
        }
        self.queues.record = bytes;
        proposed
    }

    /// Checks an item's index keys, if the group's queue is loaded.
    pub(in crate::shard) fn check_index_keys(
        &self,
        group: GroupOrdinal,
        item: &[u8],
    ) -> Result<(), Refusal> {
        let base = self.queue(group).and_then(|queue| queue.config().base());
        let mut indexes = base.into_iter().flat_map(|base| &base.indexes);
        let checked = indexes.try_for_each(|target| {
            check_item(&target.index.name, &target.index.schema, ItemRef::trusted(item))
        });
        checked.map_err(|words| Refusal::new(ErrorCode::InvalidItem, words))
    }

    /// What the write of `item` that was just proposed costs the group's indexes.
    pub(in crate::shard) fn index_units(
        &self,
        group: GroupOrdinal,
        item: Option<&[u8]>,
    ) -> Vec<IndexUnits> {
        // If there is an index, `propose_change` has left the old image here.
        let old = item_of(&self.queues.old).filter(|old| !old.is_empty());
        let base = self.queue(group).and_then(|queue| queue.config().base());
        base.map_or_else(Vec::new, |base| IndexUnits::of_write(base, old, item))
    }

    /// Checks that the group's loaded queue, if it has one, takes one more change now.
    pub(in crate::shard) fn admit_change(&self, group: GroupOrdinal) -> Result<(), Refusal> {
        let (words, retry_nanos) = match self.led(group).and_then(|led| led.queue.as_ref()) {
            Some(LedQueue::Heir) => (
                "the partition has just split, and waits for its indexes' definitions",
                RETRY_NANOS,
            ),
            Some(LedQueue::Blank { is_held: true, .. }) => (
                "the partition was recovered, and waits for its table's definition",
                100 * Nanos::PER_MILLI,
            ),
            Some(LedQueue::Running { queue, .. }) if queues_changes(queue) => {
                let Some(consumer) = queue.throttled_by(self.unix_micros()) else { return Ok(()) };
                let refusal =
                    Refusal::new(ErrorCode::Overloaded, consumer.throttle_message(queue.config()));
                return Err(refusal.retry_after(50 * Nanos::PER_MILLI));
            }
            _ => return Ok(()),
        };
        Err(Refusal::constant(ErrorCode::Overloaded, words).retry_after(retry_nanos))
    }

    /// Proposes a write as a change, if the group's loaded queue needs one. Otherwise None.
    pub(super) fn propose_change(
        &mut self,
        group: GroupOrdinal,
        write: Write<'_>,
        cause: Cause,
    ) -> Option<Result<Option<Mark>, Refusal>> {
        // **Rule (commit space).** A commit was checked when it was prepared. An index that was added since skips an
        // unfit key. But without a version, another region's older value would replace the commit's.
        if !matches!(cause, Cause::Commit(_)) || self.awaits_config(group) {
            if cause != Cause::Remote
                && let Err(refusal) = self.check_not_leaving(group)
            {
                return Some(Err(refusal));
            }
            let is_remote_delete = |value| cause == Cause::Remote && item_of(value).is_none();
            let checked = match write.item.filter(|value| !is_remote_delete(*value)) {
                // Another region may have other indexes.
                Some(_) if cause == Cause::Remote => Ok(()),
                Some(item) => self.check_index_keys(group, item),
                None => self.admit_delete(group),
            };
            if let Err(refusal) = checked.and_then(|()| self.admit_change(group)) {
                return Some(Err(refusal));
            }
        }
        self.queue(group).filter(|queue| queues_changes(queue))?;
        let mut old = std::mem::take(&mut self.queues.old);
        old.clear();
        // **Rule (old images).** The old image includes writes in flight, and the record follows in the same turn.
        let proposed = match self.store.current(group, write.key, &mut old) {
            Current::Wait(page) => {
                self.queues.missing_page = Some(page);
                Some(Ok(None))
            }
            Current::Damaged => Some(Err(damaged())),
            Current::Item { .. } | Current::Absent { .. } => {
                if planted::has(Bug::OldImageStale)
                    && let Read::Item(applied) = self.store.get(group, write.key)
                {
                    applied.clone_into(&mut old);
                }
                self.replace(group, Some(&old[..]).filter(|old| !old.is_empty()), write, cause)
            }
        };
        self.queues.old = old;
        proposed
    }

    /// **Rule (region drain).** A write that a leaving replica acknowledged might reach no other region.
    pub(in crate::shard) fn check_not_leaving(&self, group: GroupOrdinal) -> Result<(), Refusal> {
        if !self.queue(group).is_some_and(Queue::is_leaving) || planted::has(Bug::WriteWhileLeaving)
        {
            return Ok(());
        }
        let words = "this replica of the global table is being removed; write in another region";
        Err(Refusal::constant(ErrorCode::TableNotActive, words))
    }

    /// What the partitions that are led here have yet to send to other regions, one entry for each partition and peer.
    pub(in crate::shard) fn peer_loads(&self) -> Vec<PeerLoad> {
        let mut loads = Vec::new();
        for group in self.feeds.led.keys().copied().filter(|group| self.leads(*group)) {
            let Some((queue, table)) = self.queue(group).zip(self.tables.name_of(group)) else {
                continue;
            };
            if queue.config().regions().is_none() {
                continue;
            }
            let status = queue.status(self.unix_micros());
            loads.extend(status.peer_regions().map(|(region, lag, needs_copy)| PeerLoad {
                table: table.to_owned(),
                region: region.to_owned(),
                lag_micros: lag.micros,
                backlog_bytes: lag.bytes,
                copies: needs_copy.into(),
            }));
        }
        loads
    }

    /// Proposes the write that replaces the value `stored` as a change. None if it needs no record.
    fn replace(
        &mut self,
        group: GroupOrdinal,
        stored: Option<&[u8]>,
        write: Write<'_>,
        cause: Cause,
    ) -> Option<Result<Option<Mark>, Refusal>> {
        let (old, is_expiry, is_remote) =
            (stored.and_then(item_of), cause == Cause::Expiry, cause == Cause::Remote);
        let change = Change { write, old, is_expiry, is_remote, stream: None, archived: None };
        let (queue, now_micros) = (self.queue(group)?, self.unix_micros());
        let origin = queue.config().base().and_then(|base| base.origin());
        // What expires without being an item is a tombstone, whose purge concerns nobody else.
        let Some(origin) = origin.filter(|_| !is_remote && (old.is_some() || !is_expiry)) else {
            return (is_remote || old != write.item)
                .then(|| self.log_change(group, change, cause, now_micros));
        };
        // A write outranks what it replaces, however far ahead the clock of that value's region is.
        let stored = stored.map(Versioned::of);
        let replaced = stored.filter(|_| !planted::has(Bug::VersionByOwnClock));
        let time_micros =
            queue.next_time(now_micros.max(replaced.map_or(0, |it| it.written_micros() + 1)));
        let version =
            stored.filter(|_| is_expiry).map_or(Version { time_micros, origin }, |it| it.version);
        let content =
            write.item.map_or(Content::Tombstone { deleted_micros: time_micros }, Content::Item);
        let mut value = std::mem::take(&mut self.queues.versioned);
        Versioned { version, content }.encode(&mut value);
        let change = Change { write: Write { key: write.key, item: Some(&value) }, ..change };
        let proposed = self.log_change(group, change, cause, time_micros);
        self.queues.versioned = value;
        Some(proposed)
    }

    /// Proposes one entry with the change and, while the feed runs, the archive's record of it. A versioned value must
    /// bear its record's timestamp, so the caller chooses the time.
    fn log_change(
        &mut self,
        group: GroupOrdinal,
        change: Change<'_>,
        cause: Cause,
        time_micros: u64,
    ) -> Result<Option<Mark>, Refusal> {
        let mut bytes = std::mem::take(&mut self.feeds.record);
        let feed = &self.feeds.led[&group].feed;
        let archived = if feed.is_running() {
            Some(feed.write(self.stamp(group, cause), change.write, &mut bytes))
        } else {
            None
        };
        // On a full disk, a delete's old image must not wait for the archive.
        let may_share = archived.is_some() && !self.is_disk_full(group);
        let held_bytes_max = may_share.then(|| feed.budget_bytes() / FULL_DISK_BUDGET_PART);
        let proposed = self.log_queued(group, |queue, _, to| {
            queue.change_sharing(Change { archived, ..change }, held_bytes_max, time_micros, to)
        });
        if let (Ok(Some(_)), Some(archived)) = (&proposed, archived) {
            self.led_mut(group).expect("it is loaded").feed.proposed(archived);
            self.feed_news.note(group, self.now);
        }
        self.feeds.record = bytes;
        proposed
    }

    /// What a write waits for after [`Groups::propose`] has returned None: its old image, or space.
    pub(in crate::shard) fn stall(&mut self, progress: Option<Box<Progress>>) -> Outcome {
        match self.queues.missing_page.take() {
            Some(page) => Outcome::Fetch(page, progress),
            None => Outcome::Wait(Wait::Space, progress),
        }
    }

    pub(super) fn may_have_queue(&self, group: GroupOrdinal) -> bool {
        let config = || self.store.get(group, &rows::config_key(self.store.groups.id(group)));
        let inherits =
            self.store.groups.lineage(group).is_some_and(|it| it.inherited_queue().is_some());
        inherits || self.store.has_records(group) && !matches!(config(), Read::Absent)
    }

    /// Loads the queues and locks of new leaders, which may need a pump or recovery although nobody writes. Returns when to try again.
    pub(in crate::shard) fn load_new_queues(&mut self) -> Option<Nanos> {
        for group in std::mem::take(&mut self.queues.unloaded) {
            if self.leads(group)
                && (self.may_have_queue(group)
                    || self.may_have_locks(group)
                    || self.may_be_retired(group))
                && !self.load_queue(group).unwrap_or(true)
            {
                self.queues.unloaded.push(group);
            }
        }
        (!self.queues.unloaded.is_empty()).then(|| self.now + RETRY_NANOS)
    }
}

fn queues_changes(queue: &Queue) -> bool {
    queue.config().base().is_some_and(|base| base.queues_changes())
}
