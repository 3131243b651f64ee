//! Finds disk operations that hang.
//!
//! ```text
//!   shard ── InFlight ──┐                           ┌─► the log
//!                       ├─► DiskIo ─► "io-watch" ───┤
//!   "directory" ────────┘                           └─► a gauge ─► /health, status, metrics
//! ```
//!
//! A hung disk can block a shard's thread in a system call, and any other thread that opens a file. So a shard publishes
//! its operations before it submits them, and the thread that judges and logs them does no I/O.
//!
//! This watch only reports. The verdict that moves replicas is made in [`crate::replication`], by state machines that
//! the simulator also runs, from the store's own record of its reads, writes and flushes.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use forebay_core::time::Nanos;
use forebay_storage::block::{DiskOp, OpId};
use forebay_storage::directory::DataDirectory;

use super::{NodeError, driveless};
use crate::metrics::{DiskIo, DiskTask, ShardMetrics};
use crate::operator::outages::{self, Line, Log};
use crate::ring;

const LOOK: Duration = Duration::from_secs(1);
/// Long enough for an allocation on a sound file system, and shorter than the kernel's own timeouts of 30 s.
const HUNG_NANOS: u64 = 10 * Nanos::PER_SECOND;

fn id_of(op: &DiskOp) -> OpId {
    use DiskOp::{Flush, Grow, Punch, Read, Write};
    let (Read { op, .. }
    | Write { op, .. }
    | Flush { op, .. }
    | Grow { op, .. }
    | Punch { op, .. }) = op;
    *op
}

/// A shard's disk operations in flight, oldest first.
#[derive(Debug, Default)]
pub(super) struct InFlight(VecDeque<(OpId, Nanos, DiskTask)>);

impl InFlight {
    #[inline]
    pub(super) fn begin(&mut self, ops: &[DiskOp], now: Nanos, published: &DiskIo) {
        if !ops.is_empty() {
            self.0.extend(ops.iter().map(|op| (id_of(op), now, DiskTask::of(op))));
            self.publish(published);
        }
    }

    /// Operations mostly end in order, so the search is short.
    #[inline]
    pub(super) fn end(&mut self, op: OpId, published: &DiskIo) {
        if let Some(at) = self.0.iter().position(|(id, ..)| *id == op) {
            self.0.remove(at);
            self.publish(published);
        }
    }

    /// Forgets the operations of a ring that was dropped.
    pub(super) fn clear(&mut self, published: &DiskIo) {
        self.0.clear();
        self.publish(published);
    }

    fn publish(&self, published: &DiskIo) {
        published.set_oldest(self.0.front().map(|&(_, since, task)| (since, task)));
    }
}

/// Starts the thread. It ends when the node has dropped its directory.
pub(super) fn watch(
    directory: Weak<DataDirectory>,
    shards: Vec<Arc<ShardMetrics>>,
    data_dirs: Vec<String>,
) -> Result<(), NodeError> {
    let span = tracing::Span::current();
    let run = move || {
        let (_span, mut watch) = (span.entered(), Watch::default());
        let shards = Vec::from_iter(shards.iter().map(Arc::as_ref));
        while directory.strong_count() > 0 {
            for line in watch.look(&shards, &data_dirs, ring::now(), SystemTime::now()) {
                match line {
                    Line::Refuses(words) => tracing::warn!("{words}"),
                    Line::Over(words) => tracing::info!("{words}"),
                }
            }
            std::thread::sleep(LOOK);
        }
    };
    std::thread::Builder::new().name("io-watch".into()).spawn(run).map_err(NodeError::Thread)?;
    Ok(())
}

#[derive(Debug, Default)]
struct Watch {
    /// For each shard, whether an operation was overdue at the last look.
    was_overdue: Vec<bool>,
    log: Log,
}

impl Watch {
    /// Sets the shards' gauges, and returns the lines that are due.
    fn look(
        &mut self,
        shards: &[&ShardMetrics],
        data_dirs: &[String],
        now: Nanos,
        wall: SystemTime,
    ) -> Vec<Line> {
        self.was_overdue.resize(shards.len(), false);
        for (shard, was_overdue) in shards.iter().zip(&mut self.was_overdue) {
            let since = shard.disk_io.oldest().map(|(since, _)| since);
            let overdue =
                since.filter(|it| now.since(*it) >= HUNG_NANOS && !driveless::is_marked(shard));
            // After a pause of the process, this thread may run before the shard has seen its completions.
            let is_confirmed = std::mem::replace(was_overdue, overdue.is_some());
            let hung = overdue.filter(|_| is_confirmed);
            shard.disk_hung_since_boottime_nanoseconds.set(hung.map_or(0, |since| since.0));
        }
        let mut all = outages::of(shards, data_dirs, now.0, wall);
        all.retain(outages::Outage::is_hang);
        self.log.due(&all, wall)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use forebay_core::ids::ShardId;
    use forebay_storage::block::ShardFile;

    use super::*;
    use crate::metrics::MetricNames;

    fn at(second: u64) -> Nanos {
        Nanos(second * Nanos::PER_SECOND)
    }

    fn flush(op: u64, file: ShardFile) -> [DiskOp; 1] {
        [DiskOp::Flush { op: OpId(op), file }]
    }

    fn shard() -> ShardMetrics {
        ShardMetrics::new(ShardId(0), MetricNames { requests: &[], replies: &[], refusals: &[] })
    }

    fn look(watch: &mut Watch, shard: &ShardMetrics, second: u64) -> Vec<Line> {
        watch.look(&[shard], &["/data".into()], at(second), UNIX_EPOCH)
    }

    #[test]
    fn one_operation_that_hangs_among_others_that_end_is_logged_with_its_start_and_end() {
        let (shard, (mut in_flight, mut watch)) = (shard(), <(InFlight, Watch)>::default());
        in_flight.begin(&flush(1, ShardFile::Log), at(100), &shard.disk_io);
        for second in 101..=110 {
            in_flight.begin(&flush(second, ShardFile::Pages), at(second), &shard.disk_io);
            in_flight.end(OpId(second), &shard.disk_io);
            assert_eq!(look(&mut watch, &shard, second), []);
        }
        let [Line::Refuses(words)] = &look(&mut watch, &shard, 111)[..] else { panic!() };
        let expected = "the disk hangs: a write to the WAL in /data has not completed for 11";
        assert!(words.contains(expected), "{words}");
        assert_eq!(shard.disk_hung_since_boottime_nanoseconds.get(), at(100).0);
        assert_eq!(look(&mut watch, &shard, 140), []);
        in_flight.end(OpId(1), &shard.disk_io);
        let ended = "the outage (disk_hangs) has ended after 40 s".to_owned();
        assert_eq!(look(&mut watch, &shard, 141), [Line::Over(ended)]);
        assert_eq!(shard.disk_hung_since_boottime_nanoseconds.get(), 0);
    }

    #[test]
    fn a_pause_of_the_process_is_no_hang_but_a_blocked_check_of_the_directory_is() {
        let (shard, (mut in_flight, mut watch)) = (shard(), <(InFlight, Watch)>::default());
        in_flight.begin(&flush(1, ShardFile::Log), at(100), &shard.disk_io);
        assert_eq!([100, 160].map(|second| look(&mut watch, &shard, second)), [[], []]);
        in_flight.end(OpId(1), &shard.disk_io);
        shard.disk_io.set_checking(Some(at(161)));
        assert_eq!([161, 171].map(|second| look(&mut watch, &shard, second)), [[], []]);
        let [Line::Refuses(words)] = &look(&mut watch, &shard, 172)[..] else { panic!() };
        assert!(words.contains("a check of the directory"), "{words}");
    }
}
