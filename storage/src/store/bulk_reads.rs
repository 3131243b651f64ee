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
    /// An index, a stream or the archive, which works off writes that were already acknowledged.
    Service,
    /// A client's write.
    Client,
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
        let readers = [BulkReader::Service, BulkReader::Client];
        disk.ops_mut().extend(readers.into_iter().find_map(|it| self.held.remove(&(it, op))));
    }

    /// Submits as many held reads as may be in flight.
    pub(super) fn release(&mut self, disk: &mut DiskQueue) {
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
