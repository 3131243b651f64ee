//! The send queue of one peer connection.
//!
//! ```text
//!   handshake, liveness ──► urgent ─────────────┐ first
//!   groups' messages ─────► open batch ─► queue ┴─► one buffer at a time ─► shell
//! ```
//!
//! Each batch is preceded by this shard's durable WAL position at the time when the batch was closed. A peer that
//! relies on a message in the batch therefore already knows what this WAL must contain.
//!
//! A batch stays open until the connection can send it or it is full. The messages of one turn always share a
//! frame, and so do those of many turns if the peer is slow. Queued and in-flight bytes are bounded. Entries are
//! cut off at one limit, and messages without entries are dropped at a higher one, because responses to a slow
//! peer's members are worth more than entries that would only wait. Handshake and liveness messages never queue
//! behind either. A new connection holds all of them back until its [probe](super::probe) has succeeded.

use std::collections::VecDeque;

use forebay_core::ids::{Ballot, Slot};
use forebay_core::message::peer::{BatchBuilder, PeerKind, PeerMessage, Probe, Route, Standing};
use forebay_core::paxos::{EntryKind, Message};

use super::LinkSettings;
use crate::frame::{self, FrameSerializer};
use crate::machine::SendBuf;

/// Buffers kept for the next batches.
const SPARES_MAX: usize = 2;
/// A buffer that grew beyond this is freed.
const SPARE_BYTES_MAX: usize = 1024 * 1024;
/// Queued buffers share a send up to this size. Larger ones are not worth the copy.
const MERGED_BYTES_MAX: usize = 64 * 1024;

/// A buffer to send.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) buffer: SendBuf,
    pub(super) messages: u64,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    /// The end of the handshake and probes, which go first.
    opening: VecDeque<SendBuf>,
    /// Nothing else is sent.
    is_held: bool,
    urgent: SendBuf,
    urgent_messages: u64,
    queue: VecDeque<Outgoing>,
    batch: BatchBuilder,
    batch_begun: bool,
    /// Where the open batch's own frame begins.
    batch_start: usize,
    /// This shard's durable WAL position. None while the cluster version lacks that message.
    pub(super) standing: Option<Standing>,
    /// In `queue` and in flight.
    closed_bytes: usize,
    flying_bytes: usize,
    sending: bool,
    spares: Vec<SendBuf>,
}

/// The result of queueing a message with entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queued {
    pub(super) entries: u64,
    pub(super) full: bool,
}

impl Outbox {
    /// Queued and in flight.
    pub(super) fn bytes(&self) -> usize {
        let open = if self.batch_begun { self.batch.bytes() } else { 0 };
        self.closed_bytes + open
    }

    /// Messages that have not been handed out.
    pub(super) fn messages(&self) -> u64 {
        let queued: u64 = self.queue.iter().map(|outgoing| outgoing.messages).sum();
        self.urgent_messages + queued + self.batch.messages() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.opening.is_empty() && self.urgent.is_empty() && !self.has_queue()
    }

    /// Whether an urgent message would overtake others.
    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty() || !self.batch.is_empty()
    }

    /// Sends the handshake and then the probe, and nothing else until [`Outbox::release`]. They are separate sends, so
    /// that the handshake is not part of a full-size packet.
    pub(super) fn hold_behind(&mut self, probe: &Probe<'_>) {
        let handshake = Some(std::mem::take(&mut self.urgent)).filter(|it| !it.is_empty());
        self.opening.extend(handshake);
        self.push_probe(probe);
        self.is_held = true;
    }

    /// Sends a probe ahead of all queued messages, unless one is waiting already.
    pub(super) fn push_probe(&mut self, probe: &Probe<'_>) {
        if self.opening.back().is_none_or(|last| last.len() < probe.padding.len()) {
            let mut buffer = self.spares.pop().unwrap_or_default();
            frame::append_peer(&mut buffer, probe);
            self.opening.push_back(buffer);
        }
    }

    pub(super) fn release(&mut self) {
        self.is_held = false;
    }

    pub(super) fn is_sending(&self) -> bool {
        self.sending
    }

    /// Queues a handshake or liveness message. Returns the number of older ones that were dropped for it.
    pub(super) fn push_urgent<M>(&mut self, message: &M, settings: &LinkSettings) -> u64
    where
        M: PeerMessage + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let mut gave_way = 0;
        if self.urgent.len() > settings.urgent_bytes_max {
            gave_way = std::mem::take(&mut self.urgent_messages);
            self.urgent.clear();
        }
        frame::append_peer(&mut self.urgent, message);
        let is_about_links = matches!(
            M::KIND,
            PeerKind::Hello
                | PeerKind::Welcome
                | PeerKind::HelloRefused
                | PeerKind::KeepAlive
                | PeerKind::Standing
                | PeerKind::Remembered
                | PeerKind::ClockStep
        );
        self.urgent_messages += u64::from(!is_about_links);
        gave_way
    }

    fn begin_batch(&mut self) {
        if !self.batch_begun {
            let mut buffer = self.spares.pop().unwrap_or_default();
            if let Some(standing) = &self.standing {
                frame::append_peer(&mut buffer, standing);
            }
            self.batch_start = frame::begin(&mut buffer);
            self.batch.begin(buffer);
            self.batch_begun = true;
        }
    }

    fn finish_batch(&mut self) -> Outgoing {
        let messages = self.batch.messages() as u64;
        let mut buffer = self.batch.finish();
        self.batch_begun = false;
        let (kind, start) = (PeerKind::GroupBatch, self.batch_start);
        frame::seal(&mut buffer, start, kind as u16, kind.version(), 0);
        if let Some(standing) = self.standing.filter(|_| start > 0) {
            frame::overwrite(&mut buffer[..start], &standing.to_bytes());
        }
        self.closed_bytes += buffer.len();
        Outgoing { buffer, messages }
    }

    fn finish_if_full(&mut self, settings: &LinkSettings) {
        // A batch is no larger than what the receiver handles in one turn.
        if self.batch.is_full() || self.batch.messages() >= settings.turn_messages_max {
            let outgoing = self.finish_batch();
            self.queue.push_back(outgoing);
        }
    }

    /// Queues a message without entries. Returns false if the queue is full.
    pub(super) fn push(
        &mut self,
        route: Route,
        message: &Message,
        settings: &LinkSettings,
    ) -> bool {
        if self.bytes() >= settings.queue_bytes_max {
            return false;
        }
        self.begin_batch();
        let taken = self.batch.push(route, message);
        self.finish_if_full(settings);
        taken
    }

    /// Adds a message that may be large and is rare, in the frame that `append` writes.
    pub(super) fn push_large(
        &mut self,
        append: impl FnOnce(&mut SendBuf),
        settings: &LinkSettings,
    ) -> bool {
        if self.bytes() > settings.queue_bytes_max {
            return false;
        }
        if !self.batch.is_empty() {
            let outgoing = self.finish_batch();
            self.queue.push_back(outgoing);
        }
        let mut buffer = self.spares.pop().unwrap_or_default();
        append(&mut buffer);
        self.closed_bytes += buffer.len();
        self.queue.push_back(Outgoing { buffer, messages: 1 });
        true
    }

    /// Adds an Accept or Fetched with its entries, as several messages if they fill batches.
    pub(super) fn push_entries<'e>(
        &mut self,
        route: Route,
        message: &Message,
        last: Slot,
        settings: &LinkSettings,
        mut entry: impl FnMut(Slot) -> Option<(EntryKind, Ballot, &'e [u8])>,
    ) -> Queued {
        let mut message = message.clone();
        let mut entries = 0;
        loop {
            let room = settings.data_bytes_max.saturating_sub(self.bytes());
            if room == 0 {
                return Queued { entries, full: true };
            }
            self.begin_batch();
            let pushed = self.batch.push_entries(route, &message, last, room, &mut entry);
            entries += u64::from(pushed.entries);
            self.finish_if_full(settings);
            let (Message::Accept { first, .. } | Message::Fetched { first, .. }) = &mut message
            else {
                unreachable!("the batch took entries with it");
            };
            *first = Slot(first.0 + u64::from(pushed.entries));
            if pushed.entries == 0 || *first > last {
                return Queued { entries, full: false };
            }
        }
    }

    /// The next buffer to send, if the last one has gone.
    pub(super) fn next(&mut self) -> Option<Outgoing> {
        if self.sending {
            return None;
        }
        let outgoing = if let Some(buffer) = self.opening.pop_front() {
            self.closed_bytes += buffer.len();
            Outgoing { buffer, messages: 0 }
        } else if self.is_held {
            return None;
        } else if !self.urgent.is_empty() {
            let next = self.spares.pop().unwrap_or_default();
            let buffer = std::mem::replace(&mut self.urgent, next);
            self.closed_bytes += buffer.len();
            Outgoing { buffer, messages: std::mem::take(&mut self.urgent_messages) }
        } else if let Some(outgoing) = self.queue.pop_front() {
            self.merge_queued(outgoing)
        } else if !self.batch.is_empty() {
            self.finish_batch()
        } else {
            return None;
        };
        self.sending = true;
        self.flying_bytes = outgoing.buffer.len();
        Some(outgoing)
    }

    /// Appends the following small buffers. A connection sends once a turn, so a frame from each of thousands of
    /// groups would otherwise delay the batches behind them by thousands of turns.
    fn merge_queued(&mut self, mut first: Outgoing) -> Outgoing {
        while let Some(next) = self
            .queue
            .pop_front_if(|next| first.buffer.len() + next.buffer.len() <= MERGED_BYTES_MAX)
        {
            first.buffer.extend_from_slice(&next.buffer);
            first.messages += next.messages;
            self.recycle(next.buffer);
        }
        first
    }

    /// Takes back a buffer whose send has finished.
    pub(super) fn sent(&mut self, buffer: SendBuf) {
        self.sending = false;
        self.closed_bytes -= std::mem::take(&mut self.flying_bytes);
        self.recycle(buffer);
    }

    fn recycle(&mut self, mut buffer: SendBuf) {
        if self.spares.len() < SPARES_MAX && buffer.capacity() <= SPARE_BYTES_MAX {
            buffer.clear();
            self.spares.push(buffer);
        }
    }

    /// Drops the queued messages, except the urgent ones if `keep_urgent`. Returns how many were queued.
    pub(super) fn drop_all(&mut self, keep_urgent: bool) -> u64 {
        let messages = self.messages();
        let queued: usize = self.queue.iter().map(|outgoing| outgoing.buffer.len()).sum();
        self.closed_bytes -= queued;
        self.queue.clear();
        self.opening.clear();
        self.batch.abandon();
        self.batch_begun = false;
        if !keep_urgent {
            self.urgent.clear();
            self.urgent_messages = 0;
        }
        messages
    }
}
