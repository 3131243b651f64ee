//! The receive backlog: group messages that arrived faster than one turn can handle them.
//!
//! ```text
//!   frames of a turn ─┬─ liveness, handshake, steps ───────────────────────────────► at once
//!                     └─ groups' batches ─┬─ the first thousand messages ──────────► at once
//!                                         └─ the others ─► wait with their connection ─► next turns
//! ```
//!
//! **Heartbeats first**: when thousands of groups hold elections at once, handling their messages would make a turn
//! longer than a lease. The heartbeats among them would be handled too late, every lease would expire, and all
//! groups would elect again. So a turn handles a bounded number of group messages, and liveness messages overtake
//! the backlog, as they do in the sender's `outbox`.
//!
//! *Invariants*: a connection's batches are delivered in order, so once one waits, all later ones do. The backlog
//! is dropped when its connection closes, like the sender's queue.

use std::collections::VecDeque;

use forebay_core::liveness::Peer;
use forebay_core::message::peer::PeerKind;
use forebay_core::time::Nanos;

use super::{Links, Phase, Sink};
use crate::frame::Frame;
use crate::machine::{ConnId, SendBuf};

/// One connection's backlog of batches.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Each frame's message version and payload, and the echo of the last acknowledgement that arrived just behind it.
    frames: VecDeque<(u16, SendBuf, Option<Nanos>)>,
    bytes: usize,
}

impl Waiting {
    pub(super) fn clear(&mut self) -> u64 {
        let count = self.frames.len() as u64;
        *self = Waiting::default();
        count
    }
}

impl Links {
    /// Adds the frame to the backlog if it has to wait, and returns whether it had to.
    pub(super) fn puts_off(&mut self, conn: ConnId, frame: &Frame<'_>) -> bool {
        if frame.kind != PeerKind::GroupBatch as u16 {
            return false;
        }
        let (settings, full) =
            (self.settings, self.turn_messages >= self.settings.turn_messages_max);
        let Some(found) = self.conn(conn).filter(|found| found.phase == Phase::Established) else {
            return false;
        };
        let waiting = &mut found.waiting;
        let is_first = waiting.frames.is_empty();
        if is_first && !full {
            return false;
        }
        if waiting.bytes + frame.payload.len() > settings.waiting_bytes_max {
            self.counters.dropped_waiting += 1;
            return true;
        }
        let mut payload = SendBuf::with_capacity(frame.payload.len());
        payload.extend_from_slice(frame.payload);
        waiting.bytes += payload.len();
        waiting.frames.push_back((frame.message_version, payload, None));
        if is_first {
            self.behind.push_back(conn);
        }
        true
    }

    /// Calls [`Sink::caught_up`] for an acknowledgement that has arrived in order, once the backlog before it is delivered.
    pub(super) fn report_caught_up(
        &mut self,
        conn: ConnId,
        from: Peer,
        echo: Nanos,
        sink: &mut impl Sink,
    ) {
        match self.conn(conn).and_then(|found| found.waiting.frames.back_mut()) {
            Some((.., behind)) => *behind = Some(echo),
            None => sink.caught_up(from, echo),
        }
    }

    /// Delivers backlogged batches, round-robin over connections, up to the turn's limit. Returns true if some
    /// remain, in which case the shell should run again soon.
    pub fn take_waiting(&mut self, now: Nanos, sink: &mut impl Sink) -> bool {
        while self.turn_messages < self.settings.turn_messages_max
            && let Some(conn) = self.behind.pop_front()
        {
            let Some(found) = self.conn(conn) else { continue };
            let Some((message_version, payload, echo)) = found.waiting.frames.pop_front() else {
                continue;
            };
            found.waiting.bytes -= payload.len();
            let (more, from) = (!found.waiting.frames.is_empty(), found.peer);
            let frame = Frame {
                kind: PeerKind::GroupBatch as u16,
                message_version,
                correlation: 0,
                payload: &payload,
                frame_bytes: payload.len(),
            };
            self.take_frame(conn, &frame, now, sink);
            if let Some((from, echo)) = from.zip(echo).filter(|_| self.is_open(conn)) {
                sink.caught_up(from, echo);
            }
            if more {
                self.behind.push_back(conn);
            }
        }
        !self.behind.is_empty()
    }
}
