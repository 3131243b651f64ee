//! Limits the memory for large requests that are still being received.
//!
//! ```text
//!   start of a 10 MB frame ─► memory reserved ─► received ─► handled, or stalled until the store has space
//!   start of a 10 MB frame ─► no memory: paused ── keepalives ──► memory reserved, in arrival order ─► …
//! ```
//!
//! A frame is usable only when complete, so a shard that read everything could hold one partial
//! batch per connection. A frame larger than [`SMALL_BYTES`] therefore reserves memory for its full
//! size. If it cannot, its connection is paused, and TCP pushes back on the client. The budget is
//! the size of the largest frame. Waiting requests count against it too, so frames complete one
//! after another instead of all being half received.
//!
//! A client treats a node as dead after half a second of silence, and its liveness probe would be
//! stuck behind the frame. The shard therefore sends keepalives unasked, also to connections that
//! are paused by stalled writes.
//!
//! A connection that reserves memory and then stops sending is closed once another connection needs
//! the memory. Time during which the shard had paused it does not count.

use std::collections::VecDeque;

use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::time::Nanos;

use crate::machine::ConnId;
use crate::shard::request::Requests;

/// Frames up to this size need no reservation.
pub(in crate::shard) const SMALL_BYTES: usize = 64 * 1024;
/// The interval between keepalives on a paused connection.
pub(in crate::shard) const KEEPALIVE_NANOS: u64 = 150 * Nanos::PER_MILLI;
/// A connection that sends nothing for this long loses its reservation to waiting connections.
const IDLE_NANOS: u64 = 3 * Nanos::PER_SECOND;

/// The memory that connections have reserved for large frames.
#[derive(Debug, Default)]
pub(in crate::shard) struct FrameMemory {
    taken_bytes: usize,
    held_bytes: usize,
    waiting: VecDeque<ConnId>,
}

impl FrameMemory {
    /// Reserves memory for a frame if it fits. A single frame always fits while waiting requests
    /// hold at most half the budget.
    fn fits(&mut self, bytes: usize) -> bool {
        let is_first = self.taken_bytes == 0 && self.held_bytes <= FRAME_BYTES_MAX / 2;
        let fits = is_first || self.taken_bytes + self.held_bytes + bytes <= FRAME_BYTES_MAX;
        self.taken_bytes += if fits { bytes } else { 0 };
        fits
    }

    /// Reserves memory for a new frame. If that fails, queues the connection and returns false.
    pub(in crate::shard) fn reserve(&mut self, conn: ConnId, bytes: usize) -> bool {
        let may = self.waiting.is_empty() && self.fits(bytes);
        if !may {
            self.waiting.push_back(conn);
        }
        may
    }

    /// Releases the memory of a frame that was handled or abandoned.
    pub(in crate::shard) fn release(&mut self, bytes: usize) {
        self.taken_bytes -= bytes;
    }

    /// Reserves memory for the first queued connection, if its frame fits. `wanted` returns a
    /// connection's frame size, or `None` if it has closed.
    pub(in crate::shard) fn next(
        &mut self,
        held_bytes: usize,
        mut wanted: impl FnMut(ConnId) -> Option<usize>,
    ) -> Option<(ConnId, usize)> {
        self.held_bytes = held_bytes;
        while let Some(conn) = self.waiting.front().copied() {
            match wanted(conn) {
                None => drop(self.waiting.pop_front()),
                Some(bytes) if self.fits(bytes) => {
                    self.waiting.pop_front();
                    return Some((conn, bytes));
                }
                Some(_) => return None,
            }
        }
        None
    }
}

impl Requests {
    /// Closes a connection whose partly received frame cannot be kept in memory.
    pub(in crate::shard) fn refuse_for_memory(&mut self, conn: ConnId) {
        self.count_bad_frame("memory");
        let message =
            "the memory for partly received requests is full; send this request again later";
        let code = ErrorCode::Overloaded as u16;
        let reply = ErrorReply { code, retry_after_micros: 100_000, message, item: None };
        self.connections.refuse(conn, &reply);
    }

    /// Resumes connections whose frames now fit, and sends keepalives. Runs at the end of a turn,
    /// and returns when to run again.
    pub(in crate::shard) fn admit_large_frames(&mut self, now: Nanos) -> Option<Nanos> {
        self.connections.resume_large_frames(self.waiting.counts().held_bytes, now);
        if self.connections.send_keepalives(now) {
            for _ in 0..self.connections.frame_memory().waiting.len() {
                let idle = self.connections.idle_with_reservation(now, IDLE_NANOS);
                idle.into_iter().for_each(|conn| self.refuse_for_memory(conn));
            }
        }
        self.connections.keepalive_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn conn(slot: u32) -> ConnId {
        ConnId { slot, generation: 1 }
    }

    #[test]
    fn large_frames_come_one_after_the_other_in_the_order_in_which_they_began() {
        let mut frame_memory = FrameMemory::default();
        assert!(frame_memory.reserve(conn(1), 10 * MIB));
        assert!(
            !frame_memory.reserve(conn(2), 10 * MIB) && !frame_memory.reserve(conn(3), MIB),
            "nobody overtakes"
        );
        let wanted = |conn: ConnId| match conn.slot {
            2 => Some(10 * MIB),
            3 => Some(MIB),
            _ => None,
        };
        assert_eq!(frame_memory.next(0, wanted), None);
        // The received request is stalled, and still holds its memory.
        frame_memory.release(10 * MIB);
        assert_eq!(frame_memory.next(10 * MIB, wanted), None);
        assert_eq!(frame_memory.next(8 * MIB, wanted), Some((conn(2), 10 * MIB)));
        assert_eq!(frame_memory.next(8 * MIB, wanted), None);
        assert_eq!(frame_memory.next(MIB, wanted), Some((conn(3), MIB)));
        // A closed connection leaves the queue.
        assert!(!frame_memory.reserve(conn(4), 10 * MIB));
        assert_eq!(frame_memory.next(0, wanted), None);
        assert!(frame_memory.waiting.is_empty());
    }
}
