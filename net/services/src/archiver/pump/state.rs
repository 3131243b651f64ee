//! What a pump knows about its shards, and which jobs that calls for. Nothing here waits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use forebay_archive::format::{Mark, RunId};
use forebay_archive::{Definition, GapCause, Idle, Request};
use forebay_core::archive::Generation;
use forebay_core::changes::feed::{Base, FeedStatus, Stop};
use forebay_core::message::PartitionFeed;
use forebay_core::routing::KeyRange;

use super::idle::Pulse;
use super::unlogged::Attempt;
use super::{PumpOptions, TableStats};

/// The copy sweep pauses at this backlog, or at a quarter of the budget if that is less.
const COPY_BACKLOG_BYTES_MAX: u64 = 64 << 20;

/// Moving the cursor logs a record, so a partition comes to rest only if a few uploaded ticks may stay.
const TICKS_KEPT: u64 = 4;

/// A table's id and a group.
pub(super) type PartitionId = (u64, u64);

/// Each job runs at most once at a time, and independently of all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Job {
    /// Lists the partitions that a shard leads.
    List(SocketAddr),
    /// Lists the requests in the archive.
    Requests,
    /// Finds out which definitions have changed.
    Catalog,
    /// Vouches for the idle partitions.
    Heartbeat,
    /// Looks up a table's definition.
    Describe(u64),
    /// Ticks a table's partitions, and uploads one segment, or several at once.
    Deliver(u64),
    Begin(PartitionId),
    Stop(PartitionId),
    /// Copies slices of the base.
    Copy(PartitionId),
    /// Has other replicas confirm what was uploaded, and moves the cursor.
    Advance(PartitionId),
    /// Deletes rows behind the cursor.
    Trim(PartitionId),
}

impl Job {
    pub(super) fn table(self) -> Option<u64> {
        match self {
            Job::List(_) | Job::Requests | Job::Catalog | Job::Heartbeat => None,
            Job::Describe(table) | Job::Deliver(table) => Some(table),
            Job::Begin(id) | Job::Stop(id) | Job::Copy(id) | Job::Advance(id) | Job::Trim(id) => {
                Some(id.0)
            }
        }
    }
}

/// How far a run has been read and checked.
#[derive(Clone, Debug)]
pub(super) struct Checked {
    pub(super) mark: Mark,
    pub(super) offset_bytes: u64,
    /// The range and place of the last control record.
    pub(super) control: Option<(KeyRange, Mark)>,
    /// The recovery that this record names.
    pub(super) recovered_micros: u64,
    pub(super) has_ended: bool,
    /// The position of the last record that is no tick; 0 if this pump has read none.
    pub(super) written_position: u64,
    /// The slot from which on the items and the range have been the same.
    pub(super) stable_slot: u64,
    /// The last slot and digest in a tick.
    pub(super) checkpoint: Option<(u64, u128)>,
}

/// What a pump knows about a partition's current run.
#[derive(Debug, Default)]
pub(super) struct Delivery {
    /// The archive has the run up to here.
    pub(super) uploaded: Option<Checked>,
    /// The upload that awaits confirmation. It stays put, so that a lagging replica can reach it.
    pub(super) unconfirmed: Option<Mark>,
    /// The last [round](State::round) in which the run was ticked.
    pub(super) ticked_round: u64,
    /// The records up to this position should be uploaded at once.
    pub(super) target_position: u64,
    /// The leader has confirmed that no write after `uploaded` takes effect until this time.
    pub(super) idle_micros: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Partition {
    pub(super) shard: SocketAddr,
    pub(super) replicas: Vec<SocketAddr>,
    pub(super) feed: Option<FeedStatus>,
    pub(super) delivery: Delivery,
    /// This pump's attempt at an unlogged base, unless a job is working on it.
    pub(super) unlogged_base: Option<Attempt>,
    /// The archive has all writes until this time, as far as this pump knows.
    pub(super) archived_micros: u64,
    /// The [`State::round`] of the last command's reply, which a listing requested earlier must not undo.
    pub(super) replied_round: u64,
}

impl Partition {
    pub(super) fn incarnation(&self) -> Option<u64> {
        self.feed.as_ref().map(|feed| feed.state.incarnation)
    }

    pub(super) fn is_running(&self) -> bool {
        self.feed.as_ref().is_some_and(|feed| feed.state.is_running())
    }

    pub(super) fn is_copying(&self) -> bool {
        self.is_running() && self.feed.as_ref().is_some_and(|it| it.state.base != Base::Complete)
    }

    /// The last position that needs no upload.
    pub(super) fn delivered_position(&self) -> u64 {
        let uploaded = self.delivery.uploaded.as_ref().map_or(0, |it| it.mark.position);
        self.feed.as_ref().map_or(0, |feed| feed.state.cursor.max(uploaded))
    }

    fn needs_advance(&self, feed: &FeedStatus) -> bool {
        let (cursor, uploaded) = (feed.state.cursor, self.delivery.uploaded.as_ref());
        let has_only_ticks = uploaded.is_some_and(|it| it.written_position <= cursor);
        let may_keep = has_only_ticks && self.is_running() && !self.is_copying();
        self.delivered_position() > cursor + if may_keep { TICKS_KEPT } else { 0 }
    }

    /// Whether records wait that should not wait for the next interval.
    pub(super) fn is_behind(&self) -> bool {
        let target = |feed: &FeedStatus| match feed.state.stop {
            Stop::Running(_) => self.delivery.target_position.min(feed.head.position),
            Stop::Stopped { position, .. } => position,
        };
        self.delivered_position() < self.feed.as_ref().map_or(0, target)
    }

    /// Asks for another tick if the last one is uploaded, and met a lock from before `micros` (**Rule (closed time)**).
    pub(super) fn tick_until_closed(&mut self, micros: u64) {
        let control = self.delivery.uploaded.as_ref().and_then(|it| it.control.as_ref());
        let is_open =
            control.is_some_and(|(_, it)| it.open_micros > 0 && it.closed_micros() < micros);
        if is_open && !self.is_behind() {
            self.delivery.ticked_round = 0;
        }
    }

    pub(super) fn waiting_bytes(&self) -> u64 {
        let Some(feed) = self.feed.as_ref().filter(|_| self.is_running()) else { return 0 };
        let uploaded = self.delivery.uploaded.as_ref().map_or(0, |it| it.offset_bytes);
        // Until they are trimmed, the bytes behind the cursor are unknown.
        let is_known = uploaded > 0 || !feed.is_trim_due();
        let delivered = uploaded.max(feed.state.trimmed_bytes);
        if is_known { feed.head.offset_bytes.saturating_sub(delivered) } else { 0 }
    }

    pub(super) fn may_copy(&self) -> bool {
        let has_space = |feed: &FeedStatus| {
            feed.backlog_bytes() < COPY_BACKLOG_BYTES_MAX.min(feed.state.budget_bytes / 4)
                || feed.state.cursor + 2 >= feed.head.position && !feed.is_trim_due()
        };
        self.is_copying() && self.feed.as_ref().is_some_and(has_space)
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    /// None until it is looked up, and once the table is gone.
    pub(super) definition: Option<Definition>,
    /// The rounds in which its lookup began, and in which the catalog last showed a change.
    pub(super) described_round: u64,
    pub(super) changed_round: u64,
    /// The definition that this pump last stored, and when.
    pub(super) stored: Option<(Definition, Duration)>,
    pub(super) partitions: BTreeMap<u64, Partition>,
    /// Every running partition needs a tick in this round or a later one.
    pub(super) tick_round: u64,
    /// The next `tick_round`, once the store works again.
    pub(super) deferred_round: u64,
    /// The last upload failed.
    pub(super) is_store_failing: bool,
    /// The time in the last segment's name.
    pub(super) segment_micros: u64,
    /// The last group in that segment. The next segment begins after it, so that no partition starves.
    pub(super) last_group: u64,
    /// A time, and the claims that reached it when this pump looked. They include those from before its start.
    pub(super) old_claims: Option<(u64, Vec<Idle>)>,
    /// Its name and counters.
    pub(super) stats: TableStats,
}

impl Table {
    /// Takes the leader's report. Counts a gap when it shows that a run has stopped.
    pub(super) fn update(&mut self, group: u64, feed: Option<FeedStatus>) {
        let Some(partition) = self.partitions.get_mut(&group) else { return };
        if let Some(Stop::Stopped { reason, .. }) = feed.as_ref().map(|feed| feed.state.stop)
            && partition.is_running()
        {
            *self.stats.gaps.entry(reason.into()).or_default() += 1;
            if GapCause::from(reason) != GapCause::TurnedOff {
                tracing::warn!(table = self.stats.name, group, %reason, "the archive has a gap");
            }
        }
        if partition.incarnation() != feed.as_ref().map(|feed| feed.state.incarnation) {
            partition.delivery = Delivery::default();
        }
        partition.feed = feed;
    }

    /// During an outage, ticks would only add backlog, so they wait for the next upload.
    pub(super) fn ask_for_ticks(&mut self, round: u64) {
        let is_stuck = self.is_store_failing && self.partitions.values().any(Partition::is_behind);
        let asked = if is_stuck { &mut self.deferred_round } else { &mut self.tick_round };
        *asked = round.max(*asked);
    }

    fn needs_delivery(&self, options: &PumpOptions) -> bool {
        let is_urgent = |partition: &Partition| {
            let budget_bytes = partition.feed.as_ref().map_or(0, |feed| feed.state.budget_bytes);
            partition.is_behind()
                || partition.is_running() && partition.delivery.ticked_round < self.tick_round
                || partition.waiting_bytes() > budget_bytes / 8
        };
        let waiting_bytes: u64 = self.partitions.values().map(Partition::waiting_bytes).sum();
        waiting_bytes >= options.segment_bytes as u64 || self.partitions.values().any(is_urgent)
    }
}

/// How far a pump has followed one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Listing {
    /// The round in which the last successful listing was requested.
    pub(super) round: u64,
    /// The same for the last listing with standings.
    pub(super) standings_round: u64,
    /// The next listing needs only the changes since this serial.
    pub(super) serial: Option<u64>,
    /// The last attempt failed.
    pub(super) has_failed: bool,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) tables: BTreeMap<u64, Table>,
    /// The tables that may have jobs. The pump's turns skip all others.
    pub(super) awake: BTreeSet<u64>,
    /// The catalog's, when it was last compared.
    pub(super) generation: Option<Generation>,
    pub(super) pulse: Pulse,
    /// A logical clock, which orders ticks, flushes, listings and replies.
    pub(super) round: u64,
    /// When the current interval ends. All tables share it, and so their uploads share claims.
    interval_end: Duration,
    pub(super) listings: BTreeMap<SocketAddr, Listing>,
    /// None until the first attempt to list them has ended.
    pub(super) requests: Option<Vec<Request>>,
    /// The last error of each job whose last run failed.
    pub(super) errors: BTreeMap<Job, String>,
}

impl State {
    pub(super) fn next_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    /// Wakes the table.
    pub(super) fn table(&mut self, id: u64) -> Option<&mut Table> {
        self.awake.insert(id);
        self.tables.get_mut(&id)
    }

    pub(super) fn wake_all(&mut self) {
        self.awake.extend(self.tables.keys());
    }

    pub(super) fn partition(&mut self, (table, group): PartitionId) -> Option<&mut Partition> {
        self.table(table)?.partitions.get_mut(&group)
    }

    /// Forgets the shard's partitions that a complete listing lacks.
    pub(super) fn retain_listed(&mut self, shard: SocketAddr, groups: &BTreeSet<u64>) {
        self.tables.retain(|_, table| {
            table.partitions.retain(|group, it| it.shard != shard || groups.contains(group));
            !table.partitions.is_empty()
        });
    }

    /// Takes a listing that was requested in `round`.
    pub(super) fn listed(
        &mut self,
        shard: SocketAddr,
        round: u64,
        feeds: Vec<PartitionFeed>,
        now_micros: u64,
    ) {
        for PartitionFeed { table, table_name, group, replicas, feed } in feeds {
            self.awake.insert(table);
            let new = || Table { tick_round: round, ..Table::default() };
            let table = self.tables.entry(table).or_insert_with(new);
            table.stats.name = table_name;
            let partition = table.partitions.entry(group).or_insert_with(|| Partition {
                shard,
                replicas: Vec::new(),
                feed: None,
                delivery: Delivery::default(),
                unlogged_base: None,
                archived_micros: now_micros,
                replied_round: 0,
            });
            (partition.shard, partition.replicas) = (shard, replicas);
            // The next listing may not repeat it.
            let position = |it: &Option<FeedStatus>| it.as_ref().map(|it| it.head.position);
            if partition.replied_round < round || position(&feed) > position(&partition.feed) {
                table.update(group, feed);
            }
        }
    }

    /// Whether the table should have runs; None while that is unknown.
    pub(super) fn is_wanted(&self, id: u64, now_micros: u64) -> Option<bool> {
        let settings = &self.tables.get(&id)?.definition.as_ref()?.settings;
        if settings.is_archived() || settings.is_closed() {
            return Some(settings.is_archived());
        }
        Some(self.requests.as_ref()?.iter().any(|request| {
            matches!(*request, Request::Temporary { table, until_micros, .. }
                if table == id && until_micros > now_micros)
        }))
    }

    /// Once an interval, asks for the standings of the tables at rest, and for ticks in all others.
    pub(super) fn start_interval(&mut self, now: Duration, interval: Duration) {
        if now < self.interval_end {
            return;
        }
        let round = self.next_round();
        (self.interval_end, self.pulse.round) = (now + interval, round);
        self.wake_all();
        for table in self.tables.values_mut().filter(|table| !table.is_at_rest()) {
            table.ask_for_ticks(round);
        }
    }

    /// The jobs that have work for the tables. A table without any sleeps until something changes.
    pub(super) fn jobs(&mut self, options: &PumpOptions, now_micros: u64) -> Vec<Job> {
        let mut jobs = Vec::new();
        for &table_id in &self.awake {
            let Some(table) = self.tables.get(&table_id) else { continue };
            let is_wanted = self.is_wanted(table_id, now_micros);
            if table.described_round < table.changed_round || table.definition.is_none() {
                jobs.push(Job::Describe(table_id));
            }
            if table.definition.is_some() && table.needs_delivery(options) {
                jobs.push(Job::Deliver(table_id));
            }
            for (&group, partition) in &table.partitions {
                let id = (table_id, group);
                let Some(feed) = &partition.feed else {
                    jobs.extend((is_wanted == Some(true)).then_some(Job::Begin(id)));
                    continue;
                };
                let run = RunId { group, incarnation: feed.state.incarnation };
                let is_broken = self
                    .requests
                    .iter()
                    .flatten()
                    .any(|it| *it == Request::NewBase { table: table_id, run });
                if partition.needs_advance(feed) {
                    jobs.push(Job::Advance(id));
                }
                // The old run's rows would count against the new run's budget.
                if feed.is_trim_due() {
                    jobs.push(Job::Trim(id));
                } else if feed.is_finished() && is_wanted == Some(true) {
                    jobs.push(Job::Begin(id));
                }
                if partition.is_running() && (is_wanted == Some(false) || is_broken) {
                    jobs.push(Job::Stop(id));
                } else if partition.may_copy() && is_wanted == Some(true) && !table.is_store_failing
                {
                    jobs.push(Job::Copy(id));
                }
            }
        }
        self.awake = jobs.iter().filter_map(|job| job.table()).collect();
        jobs
    }

    /// What a flush that began in `round` still waits for in a table.
    pub(super) fn unflushed(&self, id: u64, round: u64, now_micros: u64) -> Option<String> {
        let (table, is_wanted) = (self.tables.get(&id)?, self.is_wanted(id, now_micros));
        let is_flushed = |partition: &Partition| {
            let is_ticked = partition.is_running() && partition.delivery.ticked_round >= round;
            !partition.is_behind()
                && (is_wanted == Some(false) || is_ticked && !partition.is_copying())
        };
        let (group, _) = table.partitions.iter().find(|(_, partition)| !is_flushed(partition))?;
        let error = self.error_of(Some(id)).map_or(String::new(), |error| format!(" ({error})"));
        Some(format!("group {group} of table {}{error}", table.stats.name))
    }

    /// A current error of the table's jobs, or of the jobs that belong to no table.
    pub(super) fn error_of(&self, table: Option<u64>) -> Option<String> {
        self.errors.iter().find(|(job, _)| job.table() == table).map(|(_, error)| error.clone())
    }

    pub(super) fn table_stats(&self, id: u64, now_micros: u64) -> TableStats {
        let (table, is_archived) =
            (&self.tables[&id], self.is_wanted(id, now_micros) != Some(false));
        let last_error = self.error_of(Some(id));
        let mut stats = TableStats { id, is_archived, last_error, ..table.stats.clone() };
        for partition in table.partitions.values() {
            stats.partitions += 1;
            stats.copying_partitions += u64::from(partition.is_copying());
            if is_archived {
                let lag_micros = now_micros.saturating_sub(partition.archived_micros);
                stats.lag_micros = stats.lag_micros.max(lag_micros);
            }
            let Some(feed) = &partition.feed else { continue };
            stats.stopped_partitions += u64::from(is_archived && !partition.is_running());
            stats.backlog_bytes += feed.backlog_bytes();
            if partition.is_running() {
                let used = feed.backlog_bytes() as f64 / feed.state.budget_bytes.max(1) as f64;
                stats.budget_used = stats.budget_used.max(used);
            }
        }
        stats
    }
}
