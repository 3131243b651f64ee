//! The disk queue: operations that the store has yet to hand to the shell, and whether it still accepts work.
//!
//! Invariants:
//! * operations leave in the order in which they were pushed;
//! * the first failure is final, and it discards the operations that have not left yet.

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

/// The disk operations that the shell has yet to take.
#[derive(Debug, Default)]
pub(super) struct DiskQueue {
    ops: Vec<DiskOp>,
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

    /// For code that appends several operations, and for the turn that hands them out.
    pub(super) fn ops_mut(&mut self) -> &mut Vec<DiskOp> {
        &mut self.ops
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
