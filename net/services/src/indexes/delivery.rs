//! Delivers the change logs of the partitions that this node leads to their indexes and streams.
//!
//! A *consumer* is a reader of a table's change log, such as an index or the stream. Each consumer of each table has a
//! *lane*, a task that delivers its records. A lane exists only while it has work, and waits for no other lane. A lane
//! works in rounds, so that rows from many partitions share one request to each partition of the *derived table*, the
//! internal table that stores the index or the stream:
//!
//! ```text
//!   wake ─► queue ─► Read, one for each shard ─► rows ─► Apply, one for each target ─┐
//!             ▲────────────────── the next Read acknowledges ────────────────────────┘
//! ```
//!
//! For each consumer, at most one batch of a partition's records is in flight. A stream therefore receives each
//! partition's records in order.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::timeout;
use forebay_core::changes::{Consumer, Record};
use forebay_core::message::{ChangeRequest, ErrorCode, LogRead, ReadOutcome};
use forebay_core::table::from_json;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;

use super::rows;
use crate::runtime::client::{Client, RETRY_PAUSE, Result, Rows};
use crate::runtime::cluster::{Partition, cover_all};
use crate::runtime::led::{Inbox, Led};
use crate::runtime::{CallError, ClusterError};
use crate::streams;

/// The most partitions whose records one round of delivery reads.
const SOURCES_MAX: usize = 1_024;
/// The delay that each further partition adds between two rounds of delivery. A lane *lingers* (delays its next round)
/// so that more records accumulate. If n partitions had records in a round, the delay is n − 1 times this value. A lane
/// does not linger while any partition has more records to read. Without lingering, writes that are spread over many
/// partitions would be sent one per request.
const LINGER: Duration = Duration::from_millis(3);
const LINGER_MAX: Duration = Duration::from_millis(300);
/// Two rates, in records per second, that scale the delay between two rounds of delivery (see `LINGER`). Below the
/// first rate there is no delay, so the few writes of a single user's action are delivered at once. From the second
/// rate on, the full delay applies.
const LINGER_RATES: (f64, f64) = (16.0, 64.0);
/// How long the measured rate of one consumer's records is remembered after that consumer's last record.
const RATE_AGE_MAX: Duration = Duration::from_secs(10);
/// How long a lane (the task that delivers to one consumer) waits for a round's rows to be stored in a stream table or
/// a local index. After this time, the lane starts its next round concurrently, so that one slow partition does not
/// hold up the others.
const PATIENCE: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(320);

/// Identifies a lane, the task that delivers one table's records to one consumer. The fields are the base table's id
/// and the consumer.
type LaneKey = (u64, Consumer);

/// The delivery state of one partition's change log for one consumer.
#[derive(Clone, Copy)]
struct Source {
    lane: LaneKey,
    group: u64,
    /// The position and the timestamp of the last record that was delivered. The next read sends them to the partition
    /// as an acknowledgement. None if nothing has been delivered yet.
    delivered: Option<(u64, u64)>,
    /// Whether the last delivery was slow for a reason other than the rate of clients' writes. That is the case if it
    /// was this source's first delivery, or if a request was throttled, was redirected or failed. The partition then
    /// does not take the lag as a sign that clients write too fast. See [`LogRead::was_impeded`].
    was_impeded: bool,
    /// The number of consecutive failures.
    failures: u32,
    /// Whether this partition's rows may have caused a round of delivery to fail. If so, its rows are sent in requests
    /// of their own, so that they cannot make other partitions' deliveries fail again.
    is_suspect: bool,
}

impl Source {
    fn id(self) -> (u64, Consumer) {
        (self.group, self.lane.1)
    }
}

/// Validated change records from one partition. The configuration in `partition` (its indexes and stream) is at least
/// as new as the records.
struct Batch {
    source: Source,
    partition: Rc<Partition>,
    records: Vec<Vec<u8>>,
}

impl Batch {
    fn records(&self) -> impl Iterator<Item = Record<'_>> {
        self.records.iter().map(|bytes| Record::trusted(bytes))
    }

    /// Returns the ids of the internal tables that get the batch's rows: the tables that store the consumer's indexes
    /// or its stream.
    fn targets(&self) -> impl Iterator<Item = u64> {
        let consumer = self.source.lane.1;
        self.partition.base().into_iter().flat_map(move |base| {
            let indexes = base.indexes.iter().filter(move |it| consumer.has_index(it));
            indexes.map(|it| it.table).chain(base.stream_table.filter(|_| consumer.has_stream()))
        })
    }

    /// If this is the first batch of a partition that a split has created, returns the group id of the parent
    /// partition, and a position in the parent's change log. The parent's records up to that position must be delivered
    /// before this batch. Returns None for any other batch.
    fn parent(&self) -> Option<(u64, u64)> {
        self.records().find_map(|record| streams::rows::note_of(&record).after)
    }
}

enum Task {
    Lane(LaneKey),
    /// Writes the batches' rows to the tables of their indexes or stream. Afterwards notifies the `Inbox`, on which the
    /// task that has read the batches may be waiting.
    Store(Vec<Batch>, Rc<Inbox>),
    Retry(Source),
}

/// The deliveries' counters and errors, for the statistics of the node's pump.
#[derive(Default)]
pub(super) struct Tally {
    /// The number of delivered changes, by table name.
    pub(super) delivered_changes: BTreeMap<String, u64>,
    /// The current errors, by group and consumer.
    pub(super) errors: BTreeMap<(u64, Consumer), String>,
}

/// The state of a node's deliveries to indexes and streams.
pub(super) struct Deliveries<'a> {
    client: &'a Client,
    led: &'a Led,
    tally: &'a RefCell<Tally>,
    /// The minimum time between two deliveries to a global index under load. See
    /// [`PumpOptions::index_linger`](super::pump::PumpOptions::index_linger).
    index_linger: Duration,
    /// The partitions and consumers whose delivery is queued or in flight, by group id and consumer. The value is true
    /// if `wake` was called for the entry since its last read began, so that new records may be waiting.
    active: RefCell<BTreeMap<(u64, Consumer), bool>>,
    lanes: RefCell<BTreeMap<LaneKey, VecDeque<Source>>>,
    /// For each lane (the task that delivers one table's records to one consumer): the number of records that it has
    /// read in about the last second, and the time of its latest round with records. An entry stays after its lane has
    /// run out of work and ended.
    rates: RefCell<BTreeMap<LaneKey, (f64, Duration)>>,
    spawned: RefCell<Vec<Task>>,
    signal: Inbox,
}

impl<'a> Deliveries<'a> {
    pub(super) fn new(
        client: &'a Client,
        led: &'a Led,
        tally: &'a RefCell<Tally>,
        index_linger: Duration,
    ) -> Deliveries<'a> {
        let (active, lanes, rates, spawned, signal) = Default::default();
        Deliveries { client, led, tally, index_linger, active, lanes, rates, spawned, signal }
    }

    /// Schedules a read of the partition's change log, which may have new records for this consumer.
    pub(super) fn wake(&self, partition: &Partition, consumer: Consumer) {
        let (lane, group) = ((partition.table, consumer), partition.group);
        if self.active.borrow_mut().insert((group, consumer), true).is_none() {
            let (delivered, was_impeded, is_suspect) = (None, false, false);
            self.enqueue(Source { lane, group, delivered, was_impeded, failures: 0, is_suspect });
        }
    }

    /// Runs the lanes' tasks, and never returns.
    pub(super) async fn run(&self) {
        let mut tasks = FuturesUnordered::new();
        loop {
            self.signal.take();
            tasks.extend(self.spawned.take().into_iter().map(|task| self.work(task)));
            self.signal.or_next(&mut tasks).await;
        }
    }

    fn spawn(&self, task: Task) {
        self.spawned.borrow_mut().push(task);
        self.signal.push(0);
    }

    fn enqueue(&self, source: Source) {
        let start = || {
            self.spawn(Task::Lane(source.lane));
            VecDeque::new()
        };
        self.lanes.borrow_mut().entry(source.lane).or_insert_with(start).push_back(source);
    }

    async fn work(&self, task: Task) {
        match task {
            Task::Lane(lane) => {
                while let Some(sources) = self.next_sources(lane) {
                    self.round(lane.1, sources).await;
                }
            }
            Task::Store(batches, done) => {
                let began = self.client.runtime.elapsed();
                let result = self.store(&batches).await;
                for batch in batches {
                    match &result {
                        Ok(()) => self.succeed(&batch, began),
                        Err(error) => self.fail(batch.source, error),
                    }
                }
                done.push(0);
            }
            Task::Retry(source) => {
                self.client
                    .runtime
                    .sleep(RETRY_PAUSE.saturating_mul(source.failures).min(RETRY_PAUSE_MAX))
                    .await;
                self.enqueue(source);
            }
        }
    }

    /// Removes up to `SOURCES_MAX` sources (partitions with records to deliver) from the lane's queue, for its next
    /// round. If the queue is empty, removes the lane and returns None.
    fn next_sources(&self, lane: LaneKey) -> Option<Vec<Source>> {
        let mut lanes = self.lanes.borrow_mut();
        let mut queue = lanes.remove(&lane).filter(|it| !it.is_empty())?;
        let sources = queue.drain(..queue.len().min(SOURCES_MAX)).collect();
        lanes.insert(lane, queue);
        Some(sources)
    }

    async fn round(&self, consumer: Consumer, sources: Vec<Source>) {
        let runtime = &*self.client.runtime;
        let (began, mut by_shard) = (runtime.elapsed(), BTreeMap::<_, Vec<_>>::new());
        for source in sources {
            self.active.borrow_mut().insert(source.id(), false);
            match self.led.get(source.group) {
                Ok(partition) => {
                    by_shard.entry(partition.shard).or_default().push((source, partition))
                }
                Err(_) => self.rest(source),
            }
        }
        let read =
            join_all(by_shard.into_iter().map(|(shard, sources)| self.read(shard, sources))).await;
        let has_backlog = read.iter().any(|(_, has_more)| *has_more);
        let batches = read.into_iter().flat_map(|(batches, _)| batches);
        let (alone, together): (Vec<_>, Vec<_>) =
            batches.partition(|it| it.source.is_suspect || it.parent().is_some());
        for batch in alone {
            self.spawn(Task::Store(vec![batch], Rc::default()));
        }
        let Some(first) = together.first() else { return };
        // A lane that feeds a local index starts its next round without delay, because strongly consistent reads of
        // that index wait for the delivery.
        let is_awaited = first.partition.base().is_some_and(|base| {
            base.indexes.iter().any(|it| it.index.is_local && consumer.has_index(it))
        });
        let least =
            if let Consumer::Index(_) = consumer { self.index_linger } else { Duration::ZERO };
        let linger = (LINGER * (together.len() as u32 - 1)).min(LINGER_MAX).max(least);
        let records = together.iter().map(|it| it.records.len()).sum();
        let linger = linger.mul_f64(self.load(first.source.lane, records, began));
        let done = Rc::<Inbox>::default();
        self.spawn(Task::Store(together, Rc::clone(&done)));
        match consumer {
            // For a global index, wait without a timeout until this round's rows are stored. Every partition of the
            // base table writes to all of the index's partitions, so a concurrent round would only send more requests
            // to the same slow partition.
            Consumer::Index(_) => done.changed().await,
            _ => _ = timeout(runtime, PATIENCE, done.changed()).await,
        }
        let rest = (began + linger).saturating_sub(runtime.elapsed());
        if !has_backlog && !is_awaited && !rest.is_zero() {
            runtime.sleep(rest).await;
        }
    }

    /// Adds a round's `records` to the lane's recent rate of records. Returns the factor, from 0 to 1, by which the
    /// delay before the lane's next round is scaled: 0 at a low rate, and 1 at a high rate.
    fn load(&self, lane: LaneKey, records: usize, now: Duration) -> f64 {
        let mut rates = self.rates.borrow_mut();
        if !rates.contains_key(&lane) {
            rates.retain(|_, (_, at)| now.saturating_sub(*at) < RATE_AGE_MAX);
        }
        let ((rate, at), (low, high)) = (rates.entry(lane).or_insert((0.0, now)), LINGER_RATES);
        let pause = now.saturating_sub(std::mem::replace(at, now)).as_secs_f64();
        *rate = (*rate * (1.0 - pause).max(0.0) + records as f64).min(2.0 * high);
        ((*rate - low) / (high - low)).clamp(0.0, 1.0)
    }

    /// Reads the change records of `sources`, whose partitions are all led by `shard`. Returns the batches of records,
    /// and true if more records could be read right away. A source that yields no batch is handled here. It is
    /// deactivated if it has no records, queued again if it has unread records, and retried later if its read failed.
    async fn read(
        &self,
        shard: SocketAddr,
        sources: Vec<(Source, Rc<Partition>)>,
    ) -> (Vec<Batch>, bool) {
        let reads = sources.iter().map(|(source, partition)| LogRead {
            group: source.group,
            consumer: source.lane.1,
            delivered: source.delivered,
            was_impeded: source.was_impeded,
            revision: partition.base().map_or(0, |it| it.revision),
        });
        let reply = self.client.call(shard, ChangeRequest::Read(reads.collect())).await;
        let reply = reply.and_then(|reply| {
            let outcomes: Option<Vec<ReadOutcome>> =
                reply.definitions.first().and_then(|json| from_json(json));
            Ok((outcomes.ok_or_else(|| CallError::unexpected(shard))?, reply))
        });
        let (outcomes, reply) = match reply {
            Ok(reply) => reply,
            Err(error) => {
                sources.iter().for_each(|(source, _)| self.fail(*source, &error));
                return (Vec::new(), false);
            }
        };
        let reported = reply
            .partitions
            .into_iter()
            .map(|it| Partition::new(shard, it).numbered(reply.generation));
        let mut reported = BTreeMap::from_iter(reported.map(|it| (it.group, self.led.update(it))));
        let (mut records, mut batches, mut has_more) =
            (reply.records.into_iter(), Vec::new(), false);
        let outcomes = outcomes.into_iter().chain(std::iter::repeat(ReadOutcome::Part(0)));
        for ((source, known), outcome) in sources.into_iter().zip(outcomes) {
            has_more |= matches!(outcome, ReadOutcome::Part(_));
            match outcome {
                ReadOutcome::All(0) => self.rest(source),
                ReadOutcome::Part(0) => self.enqueue(source),
                ReadOutcome::All(count) | ReadOutcome::Part(count) => {
                    let records = Vec::from_iter(records.by_ref().take(count));
                    let partition = reported.remove(&source.group).unwrap_or(known);
                    if partition.status.is_some()
                        && records.iter().all(|it| Record::parse(it).is_some())
                    {
                        batches.push(Batch { source, partition, records });
                    } else {
                        self.fail(
                            source,
                            &ClusterError::failed(format!(
                                "group {} sent an invalid record",
                                source.group
                            )),
                        );
                    }
                }
                ReadOutcome::Failed(code, message) => {
                    let error = CallError {
                        code: ErrorCode::from_wire(code),
                        ..CallError::silent(message)
                    };
                    self.fail(source, &error.into());
                }
            }
        }
        (batches, has_more)
    }

    /// Stops reading a source (one partition's change log for one consumer) that has nothing to deliver. If `wake` was
    /// called for the source since its last read began, the source is queued again.
    fn rest(&self, source: Source) {
        self.tally.borrow_mut().errors.remove(&source.id());
        let was_woken = self.active.borrow_mut().remove(&source.id()) == Some(true);
        if was_woken && let Ok(partition) = self.led.get(source.group) {
            self.wake(&partition, source.lane.1);
        }
    }

    fn succeed(&self, batch @ Batch { source, partition, .. }: &Batch, began: Duration) {
        let tally = &mut *self.tally.borrow_mut();
        tally.errors.remove(&source.id());
        // Count the delivered changes only for the partition's first consumer, so that each change counts once however
        // many consumers it has.
        let first = partition.status.as_ref().and_then(|it| it.consumers().next());
        if partition.base().is_some() && first.is_some_and(|it| it.consumer == source.lane.1) {
            let changes = batch.records().filter(|it| it.write().is_some()).count();
            *tally.delivered_changes.entry(partition.table_name.clone()).or_default() +=
                changes as u64;
        }
        let delivered =
            batch.records().last().map(|it| (it.place().position, it.place().time_micros));
        let was_impeded = source.delivered.is_none()
            || source.failures > 0
            || batch.targets().any(|table| self.client.was_impeded(table, began));
        self.enqueue(Source { delivered, was_impeded, failures: 0, is_suspect: false, ..*source });
    }

    fn fail(&self, mut source: Source, error: &ClusterError) {
        if let ClusterError::Failed(_, error) = error {
            let errors = &mut self.tally.borrow_mut().errors;
            if errors.is_empty() {
                tracing::warn!(group = source.group, %error, "a delivery to an index or a stream failed, and will be retried");
            }
            errors.insert(source.id(), error.clone());
        }
        // After a failure, the source's rows are sent in separate requests. The exception is a `Stale` error from a
        // global index, because that error may only mean that the index is throttled. Separate requests would then add
        // to the load of the index.
        source.is_suspect =
            *error != ClusterError::Stale || !matches!(source.lane.1, Consumer::Index(_));
        source.failures = source.failures.saturating_add(1);
        self.spawn(Task::Retry(source));
    }

    async fn store(&self, batches: &[Batch]) -> Result<()> {
        let (mut indexes, mut sequences) =
            (BTreeMap::<u64, Rows>::new(), BTreeMap::<u64, Vec<Rows>>::new());
        for batch in batches {
            let Some(config) = batch.partition.base() else { continue };
            self.check_parent(batch).await?;
            let (consumer, records) = (batch.source.lane.1, Vec::from_iter(batch.records()));
            for target in config.indexes.iter().filter(|it| consumer.has_index(it)) {
                indexes
                    .entry(target.table)
                    .or_default()
                    .extend(rows::of_changes(config, target, &records));
            }
            if let Some(table) = config.stream_table.filter(|_| consumer.has_stream()) {
                let rows =
                    streams::rows::of_stream(&config.hash_seed, batch.source.group, &records);
                sequences.entry(table).or_default().push(rows);
            }
        }
        let indexes = indexes.into_iter().map(|(table, rows)| self.client.apply(table, rows));
        let streams =
            sequences.into_iter().map(|(table, rows)| self.client.apply_sequences(table, rows));
        let (indexes, streams) = join(join_all(indexes), join_all(streams)).await;
        indexes.into_iter().chain(streams).collect()
    }

    /// Checks that a batch may be delivered now. The first batch of a partition that a split has created must wait
    /// until the parent partition's records up to the split have been delivered. Until then, this returns
    /// `ClusterError::Stale`.
    async fn check_parent(&self, batch @ Batch { source, partition, .. }: &Batch) -> Result<()> {
        let Some((parent, position)) = batch.parent() else { return Ok(()) };
        // The child asks all shards how far the parent's records are delivered. A deposed leader of the parent may
        // respond too. If that leader does not know of the split, it does not know the parent's last undelivered
        // records either. So accept a response only if it shows the split: the parent's key range must end at or before
        // the child's first key.
        let is_parent = |it: &Partition| {
            it.group == parent && it.end.as_ref().is_some_and(|end| *end <= partition.first)
        };
        let found =
            self.client.survey(&[partition.table], |found| found.iter().any(is_parent)).await;
        // If no shard leads the parent, and other partitions cover all keys, then a recovery after data loss has
        // replaced the parent. The parent's undelivered records are lost, so the child need not wait for them.
        let current =
            found.iter().filter(|it| it.group == partition.group || !it.contains(&partition.first));
        if found.iter().all(|it| it.group != parent) && cover_all(current) {
            return Ok(());
        }
        let mut statuses =
            found.iter().filter(|it| is_parent(it)).filter_map(|it| it.status.as_ref());
        statuses
            .any(|it| it.has_delivered(source.lane.1, position))
            .then_some(())
            .ok_or(ClusterError::Stale)
    }
}
