//! The jobs that copy the items of the partitions led here into new indexes.
//!
//! ```text
//!   Slice, Slice, … ─► a run of rows, sorted by index key ─► Apply, Apply, … ─► Backfilled
//! ```
//!
//! Items come in the table's order, which is random in the index. Unsorted, each row would read and rewrite a page
//! of its own once the index outgrows the cache, and each slice would cost a request to every partition of the index.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use forebay_core::changes::{Backfill, IndexTarget};
use forebay_core::key::hash_hint;
use forebay_core::message::PartitionRequest;
use futures_util::future::join_all;
use tokio::sync::Mutex;

use super::rows;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result, Rows};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::{Job, JobKind, JobSpec, bytes_of, hashes};

/// What a row takes in memory besides its bytes.
const ROW_OVERHEAD_BYTES: u64 = 80;
/// A run is written from so many places at once, so that several partitions of the index share the load.
const LANES: usize = 8;
/// The rows and the bytes that a step takes from each.
const LANE_ROWS_MAX: usize = 512;
const LANE_BYTES_MAX: usize = 256 << 10;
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

/// Never returns. `runs_bytes` is the memory for one shard's runs, which its tables share.
pub(super) async fn run(client: &Client, led: &Led, runs_bytes: u64) {
    let buffers = &Buffers::default();
    let task = |group, _| async move {
        let partition = led.get(group)?;
        let target = Vec::from_iter(targets(&partition).map(|it| &*it.index.name)).join(", ");
        let spec = JobSpec { target, deadline: Some(DEADLINE), ..partition.job(JobKind::Backfill) };
        Filler { client, led, job: client.job(spec), partition }.fill(buffers, runs_bytes).await
    };
    led.run_jobs(|it| Vec::from_iter(due(it)), task).await;
}

/// One partition's backfill. It repeats each step that fails, until it is cancelled.
struct Filler<'a> {
    client: &'a Client,
    led: &'a Led,
    job: Job,
    partition: Rc<Partition>,
}

impl Filler<'_> {
    async fn fill(&self, buffers: &Buffers, runs_bytes: u64) -> Result<()> {
        let Partition { shard, table, .. } = *self.partition;
        let backfill = unfinished(&self.partition).ok_or(ClusterError::Stale)?;
        buffers.borrow_mut().retain(|_, it| it.strong_count() > 0);
        let buffer =
            buffers.borrow().get(&(shard, table)).and_then(Weak::upgrade).unwrap_or_default();
        buffers.borrow_mut().insert((shard, table), Rc::downgrade(&buffer));
        let bytes_max = || {
            let buffers = buffers.borrow();
            let tables = buffers.range((shard, 0)..=(shard, u64::MAX));
            runs_bytes / tables.filter(|(_, it)| it.strong_count() > 0).count() as u64
        };
        let mut up_to = Some(backfill.after.clone());
        while let Some(from) = up_to.clone() {
            self.job.reach(&from);
            let _held = buffer.lock().await;
            let (mut run, mut bytes) = (BTreeMap::<u64, Rows>::new(), 0);
            while let Some(after) = up_to.clone().filter(|_| bytes <= bytes_max()) {
                if let Ok((added_bytes, next)) =
                    self.job.monitored_step(self.read(after, &mut run)).await
                {
                    (bytes, up_to) = (bytes + added_bytes, next);
                }
            }
            self.write(run, &from, up_to.as_deref()).await;
            let log = async || {
                let (revision, up_to) = (backfill.revision, up_to.clone());
                let request = PartitionRequest::Backfilled { revision, up_to };
                self.client.ask(&self.partition, request).await.map(|(_, now)| self.led.update(now))
            };
            while self.job.monitored_step(log()).await.is_err() {}
        }
        Ok(())
    }

    /// Adds a slice's rows to the run. Returns what they count for its size, and where the next slice begins.
    async fn read(
        &self,
        after: Vec<u8>,
        run: &mut BTreeMap<u64, Rows>,
    ) -> Result<(u64, Option<Vec<u8>>)> {
        let (slice, now) =
            self.client.ask(&self.partition, PartitionRequest::Slice { after }).await?;
        let now = self.led.update(now);
        // Until the configuration is applied, writes without records may be in flight.
        let is_settled = now.status.as_ref().is_some_and(|it| it.is_settled);
        let config = now.base().filter(|_| is_settled && due(&now) == due(&self.partition));
        let (config, mut bytes) = (config.ok_or(ClusterError::Stale)?, 0);
        self.job.charge(bytes_of(&slice.rows));
        for target in targets(&now) {
            let rows = rows::of_items(config, &target.index, &slice.rows, slice.version);
            bytes += bytes_of(&rows) + ROW_OVERHEAD_BYTES * rows.len() as u64;
            run.entry(target.table).or_default().extend(rows);
        }
        // A sparse index has few rows, and must log its progress too.
        Ok((bytes.max(bytes_of(&slice.rows) / 4), slice.next))
    }

    /// Stores the run of the items between two keys.
    async fn write(&self, mut run: BTreeMap<u64, Rows>, from: &[u8], up_to: Option<&[u8]>) {
        let (from, up_to) =
            (from.max(&self.partition.first), up_to.or(self.partition.end.as_deref()));
        let (first, last) = hashes(from, up_to);
        let total: usize = run.values().map(Vec::len).sum();
        let (mut reached, hashes_per_row) =
            (first, last.saturating_sub(first) / total.max(1) as u64);
        for (table, rows) in &mut run {
            for parts in steps(rows) {
                let store = async || {
                    let stored = parts.iter().map(|rows| self.client.apply(*table, rows.to_vec()));
                    join_all(stored).await.into_iter().collect::<Result<()>>()?;
                    self.job.charge(parts.iter().map(|rows| bytes_of(rows)).sum());
                    Ok::<_, ClusterError>(())
                };
                while self.job.monitored_step(store()).await.is_err() {}
                reached += hashes_per_row * parts.iter().map(|rows| rows.len() as u64).sum::<u64>();
                self.job.reach(&reached.to_be_bytes());
            }
        }
    }
}

type Part<'a> = &'a [(Vec<u8>, Vec<u8>)];

/// Sorts the rows, and yields the next ones of each lane for each step.
fn steps(rows: &mut Rows) -> impl Iterator<Item = Vec<Part<'_>>> {
    rows.sort_by_cached_key(|(key, _)| hash_hint(key));
    // Only keys with the same hash are still out of order, so this reads each of the others once.
    rows.sort_by(|a, b| a.0.cmp(&b.0));
    let mut lanes: Vec<Part<'_>> =
        rows.chunks(rows.len().div_ceil(LANES).max(LANE_ROWS_MAX)).collect();
    std::iter::from_fn(move || {
        let mut parts = Vec::new();
        for lane in lanes.iter_mut().filter(|lane| !lane.is_empty()) {
            let mut bytes = 0;
            let fitting = lane.iter().take(LANE_ROWS_MAX).take_while(|(key, value)| {
                let has_space = bytes < LANE_BYTES_MAX;
                bytes += key.len() + value.len();
                has_space
            });
            let (part, rest) = lane.split_at(fitting.count());
            *lane = rest;
            parts.push(part);
        }
        (!parts.is_empty()).then_some(parts)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_is_written_once_and_each_request_has_adjacent_rows() {
        let number = |row: &(Vec<u8>, Vec<u8>)| u64::from_be_bytes(*row.0.last_chunk().unwrap());
        let row = |it: u64| (u128::from(it * 7_919 % 20_000).to_be_bytes().to_vec(), vec![0; 100]);
        let (mut rows, mut written) = ((0..20_000).map(row).collect(), Vec::new());
        let parts = Vec::from_iter(steps(&mut rows).flatten());
        assert_eq!(parts.len(), 40);
        for part in parts {
            assert!(part.windows(2).all(|it| number(&it[0]) + 1 == number(&it[1])));
            written.extend(part.iter().map(number));
        }
        written.sort_unstable();
        assert_eq!(written, Vec::from_iter(0..20_000));
    }
}
