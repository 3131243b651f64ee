//! The disk queue: operations that the store has yet to hand to the shell, the ages of those in flight, and whether
//! the store still accepts work.
//!
//! Invariants:
//! * operations leave in the order in which they were pushed;
//! * the first failure is final, and it discards the operations that have not left yet.

use forebay_core::ids::IdMap;
use forebay_core::time::Nanos;

use super::StoreFailure;
use crate::block::{DiskOp, OpId};

/// Ranges of operation ids. The upper 16 bits name the part that owns an operation.
pub(super) mod ops {
    use crate::block::OpId;

    pub(in crate::store) const OTHER: u64 = 1 << 48;
    pub(in crate::store) const LOG: u64 = 2 << 48;
    pub(in crate::store) const COMPACTOR: u64 = 3 << 48;
    pub(in crate::store) const MARKS: u64 = 4 << 48;

    pub(in crate::store) fn belongs_to(op: OpId, range: u64) -> bool {
        op.0 >> 48 == range >> 48
    }
}

/// The disk operations that the shell has yet to take or to complete.
#[derive(Debug, Default)]
pub struct DiskQueue {
    ops: Vec<DiskOp>,
    /// When each read, write and flush in flight was handed out.
    in_flight: IdMap<u64, Nanos>,
    issued: u64,
    failure: Option<StoreFailure>,
    closing: bool,
}

impl DiskQueue {
    /// A new id in the range [`ops::OTHER`].
    pub(super) fn next_op(&mut self) -> OpId {
        self.issued += 1;
        OpId(ops::OTHER + self.issued)
    }

    pub(super) fn push(&mut self, op: DiskOp) {
        self.ops.push(op);
    }

    /// For code that appends several operations.
    pub(super) fn ops_mut(&mut self) -> &mut Vec<DiskOp> {
        &mut self.ops
    }

    /// Moves the queued operations to `out`. Those that change a file's allocation are not timed, because a sound
    /// file system may need seconds for them.
    pub(super) fn hand_out(&mut self, out: &mut Vec<DiskOp>, now: Nanos) {
        for queued in &self.ops {
            if let DiskOp::Read { op, .. } | DiskOp::Write { op, .. } | DiskOp::Flush { op, .. } =
                queued
            {
                self.in_flight.insert(op.0, now);
            }
        }
        out.append(&mut self.ops);
    }

    pub(super) fn completed(&mut self, op: OpId) {
        self.in_flight.remove(&op.0);
    }

    /// When the oldest read, write or flush that the disk has not completed was handed out.
    #[must_use]
    pub fn oldest_in_flight(&self) -> Option<Nanos> {
        self.in_flight.values().copied().min()
    }

    /// Ends the store's service.
    pub(super) fn fail(&mut self, failure: StoreFailure) {
        self.failure.get_or_insert(failure);
        self.ops.clear();
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Begins a clean shutdown.
    pub(super) fn close(&mut self) {
        self.closing = true;
    }

    pub(super) fn failure(&self) -> Option<StoreFailure> {
        self.failure
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing
    }
}
