//! Bulk reads: the page reads of a busy table's writes, of index rows, and of a change log's backlog.
//!
//! They come in bursts of hundreds, and a submitted read cannot be overtaken. So only a few are in flight, and the rest
//! wait here. That also holds while this shard has no other reads, because its WAL and other shards share the device.
//!
//! Reads are submitted once a turn, so long turns would leave the device idle. The limit therefore rises while the device
//! completes all reads between two turns. Its bounds are those of a merge's read-ahead.

use std::collections::BTreeMap;

use super::disk_queue::DiskQueue;
use crate::block::{DiskOp, OpId};
use crate::tree::read_ahead::{WINDOW_PAGES_MAX, YIELDING_PAGES_MAX};

/// Reads that have their cache frames, and wait for their turn at the device.
#[derive(Debug, Default)]
pub(super) struct BulkReads {
    held: BTreeMap<OpId, DiskOp>,
    in_flight: Vec<OpId>,
    /// The reads that may be in flight.
    limit: usize,
    /// The last turn has left reads waiting.
    was_limited: bool,
}

impl BulkReads {
    pub(super) fn hold(&mut self, op: OpId, read: DiskOp) {
        self.held.insert(op, read);
    }

    /// Submits a held read at once, because a request that goes first needs its page.
    pub(super) fn expedite(&mut self, op: OpId, disk: &mut DiskQueue) {
        disk.ops_mut().extend(self.held.remove(&op));
    }

    /// Submits as many held reads as may be in flight.
    pub(super) fn release(&mut self, disk: &mut DiskQueue) {
        self.limit = match self.was_limited && self.in_flight.is_empty() {
            true => WINDOW_PAGES_MAX.min(self.limit + YIELDING_PAGES_MAX),
            false => YIELDING_PAGES_MAX.max(self.limit.saturating_sub(1)),
        };
        while self.in_flight.len() < self.limit
            && let Some((op, read)) = self.held.pop_first()
        {
            self.in_flight.push(op);
            disk.push(read);
        }
        self.was_limited = !self.held.is_empty();
    }

    /// Any page read has ended.
    pub(super) fn read_done(&mut self, op: OpId) {
        self.in_flight.retain(|it| *it != op);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::ShardFile;

    #[test]
    fn few_reads_are_in_flight_and_a_request_can_expedite_one() {
        let (mut reads, mut disk) = (BulkReads::default(), DiskQueue::default());
        for op in (0..40).map(OpId) {
            reads.hold(op, DiskOp::Flush { op, file: ShardFile::Pages });
        }
        let submitted = |disk: &mut DiskQueue| {
            Vec::from_iter(disk.ops_mut().drain(..).map(|it| it.finish(Ok(())).op.0))
        };
        reads.release(&mut disk);
        assert_eq!(submitted(&mut disk), Vec::from_iter(0..16));

        [29, 3].into_iter().for_each(|op| reads.expedite(OpId(op), &mut disk));
        [29, 3].into_iter().for_each(|op| reads.read_done(OpId(op)));
        reads.release(&mut disk);
        assert_eq!(submitted(&mut disk), [29, 16]);
    }

    #[test]
    fn more_reads_are_in_flight_only_while_the_device_completes_all_between_turns() {
        let (mut reads, mut disk) = (BulkReads::default(), DiskQueue::default());
        for op in (0..1_000).map(OpId) {
            reads.hold(op, DiskOp::Flush { op, file: ShardFile::Pages });
        }
        let mut turn = |completed: usize| {
            reads.in_flight.clone().into_iter().take(completed).for_each(|op| reads.read_done(op));
            reads.release(&mut disk);
            reads.in_flight.len()
        };
        assert_eq!([usize::MAX; 5].map(&mut turn), [16, 32, 48, 64, 64]);
        assert_eq!([4; 60].map(&mut turn)[47..], [16; 13]);
    }
}
