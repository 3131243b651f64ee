//! Memory for large requests on their way in.
//!
//! ```text
//!   10 MB begin ─► room for all of it ─► received ─► handled, or held until there is room in the store
//!   10 MB begin ─► none: paused ── signs of life ──► room ─► received …        in the order in which they began
//! ```
//!
//! A frame is used when it is whole, so a node that took whatever is sent would hold as many batches as clients
//! have connections. A frame of more than [`SMALL_BYTES`] therefore gets room for all of it, or its connection is
//! paused after its beginning, and TCP carries the pressure back. What is held for want of room in the store
//! counts, too: one place after the other is filled, and none of them by half.
//!
//! A client whose connection says nothing for half a second takes its node for dead, and its question whether
//! that is so would wait behind the frame. So it is answered before it is asked; also where the connection is
//! paused because its writes wait for room in the store.
//!
//! Who begins a large frame and does not go on is cut off once somebody waits for that. Time in which the shard did
//! not listen to it does not count.

use std::collections::VecDeque;

use forebay_core::limits::FRAME_BYTES_MAX;
use forebay_core::message::{ErrorCode, ErrorReply};
use forebay_core::time::Nanos;

use super::requests::Requests;
use crate::machine::ConnId;

/// Frames up to this size need no leave.
pub(super) const SMALL_BYTES: usize = 64 * 1024;
/// For large frames on their way, and what is held of those that have arrived.
const ROOM_BYTES: usize = FRAME_BYTES_MAX;
/// Who waits hears from the node so often.
pub(super) const SIGN_NANOS: u64 = 150 * Nanos::PER_MILLI;
/// Who has room, and sends nothing for so long, loses it to those who wait.
const IDLE_NANOS: u64 = 3 * Nanos::PER_SECOND;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Room {
    taken_bytes: usize,
    held_bytes: usize,
    waiting: VecDeque<ConnId>,
    sign_at: Nanos,
}

impl Room {
    /// Whether there is room for a frame, which is taken then. One finds it always if what is held leaves half.
    fn fits(&mut self, bytes: usize) -> bool {
        let is_first = self.taken_bytes == 0 && self.held_bytes <= ROOM_BYTES / 2;
        let fits = is_first || self.taken_bytes + self.held_bytes + bytes <= ROOM_BYTES;
        self.taken_bytes += if fits { bytes } else { 0 };
        fits
    }

    /// For a frame that begins: whether it may go on; if not, its connection waits.
    pub(super) fn ask(&mut self, conn: ConnId, bytes: usize) -> bool {
        let may = self.waiting.is_empty() && self.fits(bytes);
        if !may {
            self.waiting.push_back(conn);
        }
        may
    }

    /// The frame has been handled, or will never come.
    pub(super) fn give_back(&mut self, bytes: usize) {
        self.taken_bytes -= bytes;
    }

    /// The next that may go on. `wanted` says what a connection waits for: None, if it has left.
    pub(super) fn next(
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

    /// Who is to be told now that the node lives.
    fn signs_due(&mut self, now: Nanos) -> Vec<ConnId> {
        if self.waiting.is_empty() || now < self.sign_at {
            return Vec::new();
        }
        self.sign_at = now + SIGN_NANOS;
        self.waiting.iter().copied().collect()
    }
}

impl Requests {
    /// Ends a connection whose large request is begun, and for which there is no memory.
    pub(super) fn refuse_for_room(&mut self, conn: ConnId) {
        self.count_bad_frame("memory");
        let message = "requests that are not whole yet fill their memory; send this again later";
        let code = ErrorCode::Overloaded as u16;
        let reply = ErrorReply { code, retry_after_micros: 100_000, message, item: None };
        self.connections.refuse(conn, &reply);
    }

    /// Lets those go on that have waited for room. To be called at the end of a turn; says when to come again.
    pub(super) fn make_room(&mut self, now: Nanos) -> Option<Nanos> {
        self.connections.make_room(self.waiting.counts().held_bytes, now);
        for conn in self.connections.room().signs_due(now) {
            self.connections.give_sign_of_life(conn);
            if let Some(idle) = self.connections.idle_in_room(now, IDLE_NANOS) {
                self.refuse_for_room(idle);
            }
        }
        let stalled_at = self.connections.give_signs_to_stalled(now);
        let room = self.connections.room();
        (!room.waiting.is_empty()).then_some(room.sign_at).into_iter().chain(stalled_at).min()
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
        let mut room = Room::default();
        assert!(room.ask(conn(1), 10 * MIB));
        assert!(!room.ask(conn(2), 10 * MIB) && !room.ask(conn(3), MIB), "nobody overtakes");
        let wanted = |conn: ConnId| match conn.slot {
            2 => Some(10 * MIB),
            3 => Some(MIB),
            _ => None,
        };
        assert_eq!(room.next(0, wanted), None);
        // What was sent is held, for want of room in the store.
        room.give_back(10 * MIB);
        assert_eq!(room.next(10 * MIB, wanted), None);
        assert_eq!(room.next(8 * MIB, wanted), Some((conn(2), 10 * MIB)));
        assert_eq!(room.next(8 * MIB, wanted), None);
        assert_eq!(room.next(MIB, wanted), Some((conn(3), MIB)));
        // Who has left wants nothing.
        assert!(!room.ask(conn(4), 10 * MIB));
        assert_eq!(room.next(0, wanted), None);
        assert!(room.waiting.is_empty());
    }
}
