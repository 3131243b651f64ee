//! Bulk reads: the page reads of a busy table's writes, of index rows, and of a change log's backlog.
//!
//! They come in bursts of hundreds, and a submitted read cannot be overtaken. So while other requests read pages too,
//! only a few bulk reads are in flight, and the rest wait here.

use std::collections::BTreeMap;

use super::disk_queue::DiskQueue;
use crate::block::{DiskOp, OpId};

/// Bulk reads in flight while other requests go first.
const IN_FLIGHT_MAX: usize = 16;

/// Whom a bulk read is for, in the order in which they are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BulkReader {
    /// Work that follows from acknowledged writes, such as index rows and commits.
    Owed,
    /// A new write, or a background job.
    Other,
}

/// Reads that have their cache frames, and wait for their turn at the device.
#[derive(Debug, Default)]
pub(super) struct BulkReads {
    /// Operation ids rise, so each reader's reads are in their order of arrival.
    held: BTreeMap<(BulkReader, OpId), DiskOp>,
    in_flight: Vec<OpId>,
}

impl BulkReads {
    pub(super) fn hold(&mut self, reader: BulkReader, op: OpId, read: DiskOp) {
        self.held.insert((reader, op), read);
    }

    /// Submits a held read at once, because a request that goes first needs its page.
    pub(super) fn expedite(&mut self, op: OpId, disk: &mut DiskQueue) {
        let readers = [BulkReader::Owed, BulkReader::Other];
        disk.ops_mut().extend(readers.into_iter().find_map(|it| self.held.remove(&(it, op))));
    }

    /// Submits as many held reads as may be in flight, or all unless other requests go first.
    pub(super) fn release(&mut self, do_others_go_first: bool, disk: &mut DiskQueue) {
        if !do_others_go_first && !self.held.is_empty() {
            disk.ops_mut().extend(std::mem::take(&mut self.held).into_values());
        }
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(((_, op), read)) = self.held.pop_first()
        {
            self.in_flight.push(op);
            disk.push(read);
        }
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
    fn few_reads_are_in_flight_owed_ones_first_until_no_other_request_goes_first() {
        let (mut reads, mut disk) = (BulkReads::default(), DiskQueue::default());
        for op in (0..40).map(OpId) {
            let reader = if op.0 < 30 { BulkReader::Other } else { BulkReader::Owed };
            reads.hold(reader, op, DiskOp::Flush { op, file: ShardFile::Pages });
        }
        let submitted = |disk: &mut DiskQueue| {
            Vec::from_iter(disk.ops_mut().drain(..).map(|it| it.finish(Ok(())).op.0))
        };
        reads.release(true, &mut disk);
        assert_eq!(submitted(&mut disk), Vec::from_iter((30..40).chain(0..6)));

        [29, 30].into_iter().for_each(|op| reads.expedite(OpId(op), &mut disk));
        [29, 30].into_iter().for_each(|op| reads.read_done(OpId(op)));
        reads.release(true, &mut disk);
        assert_eq!(submitted(&mut disk), [29, 6]);

        reads.release(false, &mut disk);
        assert_eq!(submitted(&mut disk), Vec::from_iter(7..29));
    }
}
