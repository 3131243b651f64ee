//! Times the shard's WAL writes, and logs its slow requests.

use forebay_core::time::Nanos;
use forebay_storage::block::{DiskOp, OpId, ShardFile};

use crate::metrics::{Slowest, Timings};
use crate::shard::Shard;

/// The WAL writes in flight, which are few, each with the time of its submission.
#[derive(Debug, Default)]
pub(in crate::shard) struct WalTimer(Vec<(OpId, Nanos)>);

impl WalTimer {
    #[inline]
    pub(in crate::shard) fn submitted(&mut self, ops: &[DiskOp], now: Nanos) {
        for op in ops {
            if let DiskOp::Write { op, file: ShardFile::Log, .. } = op {
                self.0.push((*op, now));
            }
        }
    }

    #[inline]
    pub(in crate::shard) fn completed(&mut self, op: OpId, now: Nanos, timings: &Timings) {
        if let Some(at) = self.0.iter().position(|(submitted, _)| *submitted == op) {
            timings.wal.record(now.since(self.0.swap_remove(at).1));
        }
    }
}

impl Shard {
    /// The line names no key and no value, because logs are not protected as items are.
    pub(super) fn log_slow_requests(&mut self) {
        let Some(Slowest { request, nanos, count }) = self.requests.slow.take_due(self.groups.now)
        else {
            return;
        };
        let table = self.groups.tables.get(request.table).ok();
        let table = table.map_or("(unknown)", |it| it.description.name.as_str());
        let waits = request
            .waits()
            .map(|(stage, nanos)| format!("{} {} ms", stage.name(), nanos / Nanos::PER_MILLI));
        tracing::info!(
            "slow requests on this shard: {count}; the slowest was one {:?} of table {table}, and took {} ms: {}",
            request.kind,
            nanos / Nanos::PER_MILLI,
            Vec::from_iter(waits).join(", ")
        );
    }
}
