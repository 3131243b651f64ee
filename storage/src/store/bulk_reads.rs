//! Bulk reads: the page reads of a busy table's writes, of index rows, and of a change log's backlog.
//!
//! They come in bursts of hundreds, and a submitted read cannot be overtaken. So only a few are in flight, and the rest
//! wait here. That also holds while this shard has no other reads, because its WAL and other shards share the device.
//!
//! Reads are submitted once a turn, so long turns would leave the device idle. The limit therefore rises while the device
//! completes all reads between two turns.

use std::collections::BTreeMap;

use super::disk_queue::DiskQueue;
use crate::block::{DiskOp, OpId};

/// The reads that may be in flight on a busy device.
const IN_FLIGHT: usize = 16;
/// The most that an idle device adds to those.
const EXTRA_MAX: usize = 48;
/// Owed reads overtake the others of so many earlier disk operations. Without a bound, an index that catches up would
/// hold accepted writes beyond their clients' timeouts.
const OVERTAKEN_OPS_MAX: u64 = 512;

/// Whom a bulk read is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BulkReader {
    /// Work that follows from acknowledged writes, such as index rows and commits.
    Owed,
    /// A new write, or a background job.
    Other,
}

impl BulkReader {
    /// A read's position in the queue. Operation ids rise.
    fn position(self, op: OpId) -> (u64, OpId) {
        (op.0 + if self == BulkReader::Owed { 0 } else { OVERTAKEN_OPS_MAX }, op)
    }
}

/// Reads that have their cache frames, and wait for their turn at the device.
#[derive(Debug, Default)]
pub(super) struct BulkReads {
    held: BTreeMap<(u64, OpId), DiskOp>,
    in_flight: Vec<OpId>,
    /// The reads that may be in flight beyond [`IN_FLIGHT`].
    extra: usize,
    /// The last turn has left reads waiting.
    was_limited: bool,
}

impl BulkReads {
    pub(super) fn hold(&mut self, reader: BulkReader, op: OpId, read: DiskOp) {
        self.held.insert(reader.position(op), read);
    }

    /// Submits a held read at once, because a request that goes first needs its page.
    pub(super) fn expedite(&mut self, op: OpId, disk: &mut DiskQueue) {
        let readers = [BulkReader::Owed, BulkReader::Other];
        disk.ops_mut()
            .extend(readers.into_iter().find_map(|it| self.held.remove(&it.position(op))));
    }

    /// Submits as many held reads as may be in flight.
    pub(super) fn release(&mut self, disk: &mut DiskQueue) {
        self.extra = match self.was_limited && self.in_flight.is_empty() {
            true => EXTRA_MAX.min(self.extra + IN_FLIGHT),
            false => self.extra.saturating_sub(1),
        };
        while self.in_flight.len() < IN_FLIGHT + self.extra
            && let Some(((_, op), read)) = self.held.pop_first()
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
    fn few_reads_are_in_flight_and_owed_ones_overtake_only_recent_ones() {
        let (mut reads, mut disk) = (BulkReads::default(), DiskQueue::default());
        for op in (0..40).map(OpId) {
            let reader = if op.0 < 30 { BulkReader::Other } else { BulkReader::Owed };
            reads.hold(reader, op, DiskOp::Flush { op, file: ShardFile::Pages });
        }
        let submitted = |disk: &mut DiskQueue| {
            Vec::from_iter(disk.ops_mut().drain(..).map(|it| it.finish(Ok(())).op.0))
        };
        reads.release(&mut disk);
        assert_eq!(submitted(&mut disk), Vec::from_iter((30..40).chain(0..6)));

        [29, 30].into_iter().for_each(|op| reads.expedite(OpId(op), &mut disk));
        [29, 30].into_iter().for_each(|op| reads.read_done(OpId(op)));
        reads.release(&mut disk);
        assert_eq!(submitted(&mut disk), [29, 6]);

        let op = OpId(8 + OVERTAKEN_OPS_MAX);
        reads.hold(BulkReader::Owed, op, DiskOp::Flush { op, file: ShardFile::Pages });
        (0..4).for_each(|op| reads.read_done(OpId(op)));
        reads.release(&mut disk);
        assert_eq!(submitted(&mut disk), [7, 8, op.0, 9]);
    }

    #[test]
    fn more_reads_are_in_flight_only_while_the_device_completes_all_between_turns() {
        let (mut reads, mut disk) = (BulkReads::default(), DiskQueue::default());
        for op in (0..1_000).map(OpId) {
            reads.hold(BulkReader::Other, op, DiskOp::Flush { op, file: ShardFile::Pages });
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
