//! The connections that clients open to a server: what each has sent, what waits to be sent to it, and when to stop
//! listening to one.
//!
//! Replies gather in a client's outbox during a turn and leave as one buffer at its end. While a buffer is on its way
//! the next replies gather in another, so a connection owns two buffers and allocates no more once they have grown.
//!
//! A client that does not take its replies, or has too many requests unanswered, is paused: none of its frames
//! is handled any more, not even one that has arrived already, its bytes are no longer received, and TCP carries the
//! pressure back. Replies to what it had asked before still come. So an outbox never holds more than its limit and one
//! reply. What a server keeps of a client beside that ([`Kept`]) may have it paused as well.

use forebay_core::message::{ErrorReply, Message};

use crate::frame::{self, FrameSerializer, Inbox};
use crate::machine::{ConnId, Effects, SendBuf};

/// Reply bytes of all clients; beyond this reads are answered with a refusal instead, where that can be.
const OUTBOXES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A buffer that grew beyond this for a large reply is given back.
const KEEP_BYTES: usize = 128 * 1024;

/// What a server keeps of each client beside its bytes.
pub(crate) trait Kept: Default {
    /// Requests of one client that may be unanswered before it is paused.
    const UNANSWERED_PAUSE: u32 = 1024;
    /// What may have arrived of frames that are not whole yet, over all clients.
    const INBOXES_BYTES_MAX: usize = 64 * 1024 * 1024;

    /// Reply bytes that may wait for one client before it is paused, while so many wait for all.
    #[inline]
    fn outbox_bytes_max(_all_bytes: usize) -> usize {
        1024 * 1024
    }

    /// Whether the client is to be paused for it.
    #[inline]
    fn is_full(&self) -> bool {
        false
    }

    /// Whether a paused one may go on.
    #[inline]
    fn has_drained(&self) -> bool {
        true
    }
}

impl Kept for () {}

#[derive(Debug, Default)]
struct Client<K> {
    generation: u32,
    open: bool,
    inbox: Inbox,
    outbox: SendBuf,
    /// The other buffer, while none is on its way.
    spare: Option<SendBuf>,
    sending: bool,
    /// In `ready` already.
    queued: bool,
    paused: bool,
    /// The shell was told so.
    pause_told: bool,
    /// Close once the outbox has been sent.
    ending: bool,
    /// The shell was told to close it; nothing is said any more.
    closing: bool,
    unanswered: u32,
    kept: K,
}

impl<K: Kept> Client<K> {
    fn is_full(&self, outbox_bytes_max: usize) -> bool {
        self.outbox.len() > outbox_bytes_max
            || self.unanswered > K::UNANSWERED_PAUSE
            || self.kept.is_full()
    }

    fn has_drained(&self) -> bool {
        self.outbox.is_empty()
            && self.unanswered <= K::UNANSWERED_PAUSE / 2
            && self.kept.has_drained()
    }
}

/// See the module's docs.
#[derive(Debug, Default)]
pub(crate) struct Clients<K = ()> {
    slots: Vec<Client<K>>,
    /// With something to send or to decide at the end of the turn.
    ready: Vec<ConnId>,
    /// Paused before, and may have frames to handle.
    resumed: Vec<ConnId>,
    open: usize,
    paused: usize,
    outbox_bytes: usize,
    inbox_bytes: usize,
}

impl<K: Kept> Clients<K> {
    pub(crate) fn open_count(&self) -> usize {
        self.open
    }

    pub(crate) fn paused_count(&self) -> usize {
        self.paused
    }

    /// Whether a reply that may be refused instead can wait here.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.outbox_bytes + bytes <= OUTBOXES_BYTES_MAX
    }

    pub(crate) fn opened(&mut self, conn: ConnId) {
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, Client::default);
        }
        let client = &mut self.slots[slot];
        assert!(!client.open, "the shell reuses a slot only after it was closed");
        let (outbox, spare) = (std::mem::take(&mut client.outbox), client.spare.take());
        *client = Client {
            generation: conn.generation,
            open: true,
            outbox,
            spare: Some(spare.unwrap_or_default()),
            ..Client::default()
        };
        self.open += 1;
    }

    pub(crate) fn closed(&mut self, conn: ConnId) {
        let Some(client) = self.get(conn) else { return };
        client.open = false;
        client.kept = K::default();
        let unread = std::mem::take(&mut client.inbox).pending_bytes();
        let (was_paused, unsent) = (client.paused, client.outbox.len());
        client.outbox.clear();
        if client.outbox.capacity() > KEEP_BYTES {
            client.outbox = SendBuf::new();
        }
        self.open -= 1;
        self.paused -= usize::from(was_paused);
        self.outbox_bytes -= unsent;
        self.inbox_bytes -= unread;
    }

    #[inline]
    fn get(&mut self, conn: ConnId) -> Option<&mut Client<K>> {
        self.slots
            .get_mut(conn.slot as usize)
            .filter(|client| client.open && client.generation == conn.generation)
    }

    /// What is kept of a client, as long as it is there.
    pub(crate) fn kept(&self, conn: ConnId) -> Option<&K> {
        let client = self.slots.get(conn.slot as usize)?;
        (client.open && client.generation == conn.generation).then_some(&client.kept)
    }

    /// The same, to change it.
    pub(crate) fn kept_mut(&mut self, conn: ConnId) -> Option<&mut K> {
        self.get(conn).map(|client| &mut client.kept)
    }

    /// A client that is listened to, and of which this is kept.
    pub(crate) fn find(&self, is_it: impl Fn(&K) -> bool) -> Option<ConnId> {
        let is_found = |client: &Client<K>| {
            client.open && !client.paused && !client.ending && is_it(&client.kept)
        };
        self.slots.iter().position(is_found).map(|slot| self.at(slot))
    }

    /// How many have been here at once.
    pub(crate) fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Who was last in a slot, and may have left.
    pub(crate) fn at(&self, slot: usize) -> ConnId {
        ConnId { slot: slot as u32, generation: self.slots[slot].generation }
    }

    /// Takes the inbox out while its frames are handled; give it back with [`Self::restore_inbox`].
    pub(crate) fn take_inbox(&mut self, conn: ConnId) -> Option<Inbox> {
        let client = self.get(conn).filter(|client| !client.ending)?;
        let inbox = std::mem::take(&mut client.inbox);
        self.inbox_bytes -= inbox.pending_bytes();
        Some(inbox)
    }

    /// Says whether there is memory for what has arrived.
    #[must_use]
    pub(crate) fn restore_inbox(&mut self, conn: ConnId, inbox: Inbox) -> bool {
        let bytes = inbox.pending_bytes();
        let Some(client) = self.get(conn) else { return true };
        client.inbox = inbox;
        self.inbox_bytes += bytes;
        bytes == 0 || self.inbox_bytes <= K::INBOXES_BYTES_MAX
    }

    /// A request came in that a reply will answer.
    #[inline]
    pub(crate) fn asked(&mut self, conn: ConnId) {
        if let Some(client) = self.get(conn) {
            client.unanswered += 1;
        }
    }

    /// Whether the client's next request may be handled. If not, it is paused.
    #[inline]
    pub(crate) fn wants_requests(&mut self, conn: ConnId) -> bool {
        let outbox_bytes_max = K::outbox_bytes_max(self.outbox_bytes);
        let Some(client) = self.get(conn).filter(|client| !client.paused) else { return false };
        if !client.is_full(outbox_bytes_max) {
            return true;
        }
        self.pause(conn);
        false
    }

    /// Nothing of it is handled until it has drained.
    pub(crate) fn pause(&mut self, conn: ConnId) {
        let Some(client) = self.get(conn) else { return };
        if !std::mem::replace(&mut client.paused, true) {
            self.paused += 1;
        }
        self.queue(conn);
    }

    /// Adds a reply to the client's outbox; nothing happens if it has left.
    #[inline]
    pub(crate) fn reply_by(&mut self, conn: ConnId, append: impl FnOnce(&mut SendBuf)) {
        self.reply_later(conn, append);
        self.queue(conn);
    }

    /// The same, but it leaves only with the next reply, or after [`Self::queue`].
    #[inline]
    pub(crate) fn reply_later(&mut self, conn: ConnId, append: impl FnOnce(&mut SendBuf)) {
        let Some(client) = self.get(conn).filter(|client| !client.closing) else { return };
        client.unanswered = client.unanswered.saturating_sub(1);
        let before = client.outbox.len();
        append(&mut client.outbox);
        let added = client.outbox.len() - before;
        self.outbox_bytes += added;
    }

    /// The same, of a message that is made here.
    pub(crate) fn reply<M>(&mut self, conn: ConnId, correlation: u64, message: &M)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        self.reply_by(conn, |outbox| frame::append(outbox, correlation, message));
    }

    /// Sends `error` and closes: the stream can no longer be trusted, or not be taken.
    pub(crate) fn refuse(&mut self, conn: ConnId, error: &ErrorReply<'_>) {
        self.reply(conn, 0, error);
        self.end(conn);
    }

    /// Closes the connection once its replies are sent.
    pub(crate) fn end(&mut self, conn: ConnId) {
        if let Some(client) = self.get(conn) {
            client.ending = true;
            self.queue(conn);
        }
    }

    /// Ends every connection after its replies are sent.
    pub(crate) fn end_all(&mut self) {
        for slot in 0..self.slots.len() {
            self.end(self.at(slot));
        }
    }

    /// Ends every connection that has replies to send, without sending them.
    pub(crate) fn cut_unsent(&mut self) {
        for slot in 0..self.slots.len() {
            let conn = self.at(slot);
            let Some(client) = self.get(conn).filter(|client| !client.outbox.is_empty()) else {
                continue;
            };
            let unsent = client.outbox.len();
            client.outbox.clear();
            self.outbox_bytes -= unsent;
            self.end(conn);
        }
    }

    /// Whether replies are still to be sent.
    pub(crate) fn has_unsent(&self) -> bool {
        self.slots.iter().any(|client| client.open && (client.sending || !client.outbox.is_empty()))
    }

    /// Whether there is something to hand out or to decide at the turn's end.
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Something that it waited for has changed: if it was paused, the turn's end looks at it.
    pub(crate) fn may_go_on(&mut self, conn: ConnId) {
        if self.get(conn).is_some_and(|client| client.paused) {
            self.queue(conn);
        }
    }

    /// The turn's end looks at the client.
    #[inline]
    pub(crate) fn queue(&mut self, conn: ConnId) {
        let Some(client) = self.get(conn) else { return };
        if !client.queued {
            client.queued = true;
            self.ready.push(conn);
        }
    }

    /// A buffer came back.
    pub(crate) fn sent(&mut self, conn: ConnId, mut buf: SendBuf) {
        // The slot may have a new user by now; the buffer is still this slot's.
        let Some(client) = self.slots.get_mut(conn.slot as usize) else { return };
        buf.clear();
        if client.spare.is_none() && buf.capacity() <= KEEP_BYTES {
            client.spare = Some(buf);
        }
        if client.open && client.generation == conn.generation {
            client.sending = false;
            if !client.outbox.is_empty() || client.paused || client.ending {
                self.queue(conn);
            }
        }
    }

    /// End of the turn: hand out what is ready.
    pub(crate) fn flush(&mut self, fx: &mut Effects) {
        for index in 0..self.ready.len() {
            let conn = self.ready[index];
            let Some(client) = self.get(conn) else { continue };
            client.queued = false;
            if client.closing {
                continue;
            }
            let mut handed_out = 0;
            if !client.sending && !client.outbox.is_empty() {
                let next = client.spare.take().unwrap_or_default();
                let full = std::mem::replace(&mut client.outbox, next);
                handed_out = full.len();
                fx.send.push((conn, full));
                client.sending = true;
            }
            if client.ending {
                client.closing = client.outbox.is_empty();
                if client.closing {
                    fx.close.push(conn);
                }
            } else if client.paused && client.has_drained() {
                client.paused = false;
                if std::mem::take(&mut client.pause_told) {
                    fx.resume_receive.push(conn);
                }
                self.paused -= 1;
                self.resumed.push(conn);
                // What has arrived already is handled in the next turn.
                fx.run_again = true;
            } else if client.paused && !client.pause_told {
                client.pause_told = true;
                fx.pause_receive.push(conn);
            }
            self.outbox_bytes -= handed_out;
        }
        self.ready.clear();
    }

    /// A client that is no longer paused.
    pub(crate) fn next_resumed(&mut self) -> Option<ConnId> {
        self.resumed.pop()
    }
}
