//! The jobs that copy the items of the partitions led here into new indexes.
//!
//! ```text
//!   Slice, Slice, … ─► a run of rows, sorted by index key ─► Apply, Apply, … ─► Backfilled
//! ```
//!
//! Items come in the table's order, which is random in the index. Unsorted, each row would read and rewrite a page
//! of its own once the index outgrows the cache, and each slice would cost a request to every partition of the index.

mod run;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use forebay_core::changes::{Backfill, IndexTarget};
use forebay_core::message::PartitionRequest;
use futures_util::future::join_all;
use tokio::sync::Mutex;

use self::run::{IndexRows, Run};
use super::pump::PumpOptions;
use super::rows;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::{Job, JobKind, JobSpec, bytes_of, hashes};

/// A step sends parts of this size at once, also to one partition.
const PART_ROWS_MAX: usize = 512;
/// While more tables backfill on a shard, new runs get no temporary file, and so no thread.
const SPILLING_TABLES_MAX: u64 = 2;
const DEADLINE: Duration = Duration::from_secs(3_600);

/// By shard and table: held for a run, so that the table's partitions use its memory in turn.
type Buffers = RefCell<BTreeMap<(SocketAddr, u64), Weak<Mutex<()>>>>;

fn unfinished(partition: &Partition) -> Option<&Backfill> {
    partition.status.as_ref()?.state.backfill.as_ref()
}

fn targets(partition: &Partition) -> impl Iterator<Item = &IndexTarget> {
    let backfilled = partition.status.as_ref().map_or(0, |it| it.state.backfilled);
    partition
        .base()
        .into_iter()
        .flat_map(|it| &it.indexes)
        .filter(move |it| it.backfill > backfilled)
}

/// The revision of the backfill, and the tables that it fills.
fn due(partition: &Partition) -> Option<(u64, Vec<u64>)> {
    Some((unfinished(partition)?.revision, targets(partition).map(|it| it.table).collect()))
}

/// Never returns.
pub(super) async fn run(client: &Client, led: &Led, options: PumpOptions) {
    let buffers = &Buffers::default();
    let task = |group, _| async move {
        let partition = led.get(group)?;
        let target = Vec::from_iter(targets(&partition).map(|it| &*it.index.name)).join(", ");
        let spec = JobSpec { target, deadline: Some(DEADLINE), ..partition.job(JobKind::Backfill) };
        let (job, is_elastic) = (client.job(spec), Cell::new(false));
        Filler { client, led, job, partition, is_elastic }.fill(buffers, options).await
    };
    led.run_jobs(|it| Vec::from_iter(due(it)), task).await;
}

/// One partition's backfill. It repeats each step that fails, until it is cancelled.
struct Filler<'a> {
    client: &'a Client,
    led: &'a Led,
    job: Job,
    partition: Rc<Partition>,
    /// The cluster takes [`PartitionRequest::Fill`].
    is_elastic: Cell<bool>,
}

impl Filler<'_> {
    async fn fill(&self, buffers: &Buffers, mut options: PumpOptions) -> Result<()> {
        let Partition { shard, table, .. } = *self.partition;
        let backfill = unfinished(&self.partition).ok_or(ClusterError::Stale)?;
        buffers.borrow_mut().retain(|_, it| it.strong_count() > 0);
        let buffer =
            buffers.borrow().get(&(shard, table)).and_then(Weak::upgrade).unwrap_or_default();
        buffers.borrow_mut().insert((shard, table), Rc::downgrade(&buffer));
        let tables = || {
            let buffers = buffers.borrow();
            let tables = buffers.range((shard, 0)..=(shard, u64::MAX));
            tables.filter(|(_, it)| it.strong_count() > 0).count() as u64
        };
        let mut up_to = Some(backfill.after.clone());
        // The first runs are short, because only a finished one shows as the index's progress.
        let mut scratch_bytes = options.backfill_bytes;
        while let Some(from) = up_to.clone() {
            self.job.reach(&from);
            let _held = buffer.lock().await;
            scratch_bytes = options.backfill_scratch_bytes.min(4 * scratch_bytes);
            let limits = PumpOptions { backfill_scratch_bytes: scratch_bytes, ..options };
            match self.copy_run(&from, limits, tables).await {
                Ok(end) => up_to = end,
                Err(error) => {
                    let table = &self.partition.table_name;
                    tracing::warn!(
                        "a backfill of {table} cannot read its temporary file, and repeats its run in memory: {error}"
                    );
                    options.backfill_scratch_bytes = 0;
                    continue;
                }
            }
            let log = async || {
                let (revision, up_to) = (backfill.revision, up_to.clone());
                let request = PartitionRequest::Backfilled { revision, up_to };
                self.client.ask(&self.partition, request).await.map(|(_, now)| self.led.update(now))
            };
            while self.job.monitored_step(log()).await.is_err() {}
        }
        Ok(())
    }

    /// Stores the rows of as many items after `from` as a run holds. Returns the last key, unless the partition ends.
    async fn copy_run(
        &self,
        from: &[u8],
        options: PumpOptions,
        tables: impl Fn() -> u64,
    ) -> io::Result<Option<Vec<u8>>> {
        let (_, bytes) = self.partition.status.as_ref().and_then(|it| it.size).unwrap_or_default();
        let spills = 4 * bytes > options.backfill_bytes && tables() <= SPILLING_TABLES_MAX;
        let scratch_bytes = if spills { options.backfill_scratch_bytes } else { 0 };
        let mut run = Run::new(&self.client.runtime, scratch_bytes);
        // For the job's progress, reading counts as the first half of the run's hashes, and writing as these.
        let second_half = |up_to: Option<&[u8]>| {
            let Partition { first, end, .. } = &*self.partition;
            let (first, last) = hashes(from.max(first), up_to.or(end.as_deref()));
            (first.midpoint(last), last)
        };
        let (mut up_to, mut read_bytes) = (Some(from.to_vec()), 0);
        while let Some(after) = up_to.clone() {
            let Ok((rows, bytes, next)) = self.job.monitored_step(self.read(after)).await else {
                continue;
            };
            (read_bytes, up_to) = (read_bytes + bytes, next);
            self.job.reach(&second_half(up_to.as_deref()).0.to_be_bytes());
            // A sparse index has few rows, and must log its progress too.
            if !run.add(rows, options.backfill_bytes / tables()).await?
                || read_bytes > scratch_bytes.max(4 * options.backfill_bytes)
            {
                break;
            }
        }
        while let Some((batch, reached)) = run.next_batch(second_half(up_to.as_deref())).await? {
            for (table, rows) in &batch {
                while self.job.monitored_step(self.write(*table, rows)).await.is_err() {}
            }
            self.job.reach(&reached.to_be_bytes());
        }
        Ok(up_to)
    }

    /// The rows of a slice, its size, and where the next one begins.
    async fn read(&self, after: Vec<u8>) -> Result<(IndexRows, u64, Option<Vec<u8>>)> {
        let (slice, now) =
            self.client.ask(&self.partition, PartitionRequest::Slice { after }).await?;
        let now = self.led.update(now);
        // Until the configuration is applied, writes without records may be in flight.
        let is_settled = now.status.as_ref().is_some_and(|it| it.is_settled);
        let config = now.base().filter(|_| is_settled && due(&now) == due(&self.partition));
        let (config, bytes) = (config.ok_or(ClusterError::Stale)?, bytes_of(&slice.rows));
        self.job.charge(bytes);
        self.is_elastic.set(slice.count == 1);
        let rows = targets(&now)
            .map(|it| (it.table, rows::of_items(config, &it.index, &slice.rows, slice.version)));
        Ok((rows.collect(), bytes, slice.next))
    }

    async fn write(&self, table: u64, rows: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
        let stored = rows.chunks(PART_ROWS_MAX).map(async |part| match self.is_elastic.get() {
            true => self.client.fill(table, part.to_vec()).await,
            false => self.client.apply(table, part.to_vec()).await,
        });
        join_all(stored).await.into_iter().collect::<Result<()>>()?;
        self.job.charge(bytes_of(rows));
        Ok(())
    }
}
