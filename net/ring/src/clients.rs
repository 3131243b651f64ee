//! A server's client connections: their receive and send buffers, and backpressure.
//!
//! Replies collect in a client's outbox during a turn, and are sent as one buffer at its end. While that buffer is
//! in flight, new replies collect in a second one. A connection therefore owns two buffers, and stops allocating
//! once they have grown.
//!
//! The server pauses a client that does not read its replies, or has too many requests in flight. It then handles
//! none of that client's frames, not even those already received, and stops reading, so TCP applies backpressure.
//! Replies to earlier requests are still sent. An outbox therefore never exceeds its limit by more than one reply.
//! The server's own per-client state ([`Kept`]) can also pause a client.

use forebay_core::message::{
    Envelope, ErrorCause, ErrorCode, ErrorDetail, ErrorReply, IdentityReply, Kind, Message,
    UNDECODABLE,
};
use forebay_wire::guard;

use crate::frame::{self, Frame, FrameError, FrameSerializer, Inbox};
use crate::large_buffers;
use crate::machine::{ConnId, Effects, SendBuf};

/// The limit on unsent reply bytes over all clients. Above it, reads are rejected where possible.
pub const OUTBOXES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A buffer that grew beyond this for a large reply goes to the thread's pool.
const KEEP_BYTES: usize = 128 * 1024;
const INBOXES_FULL: &str = "the server's memory for partly received requests is full";

/// A server's own state for each client.
pub trait Kept: Default {
    /// The limit on bytes of incomplete frames over all clients.
    const INBOXES_BYTES_MAX: usize = 64 * 1024 * 1024;

    /// A client with more requests in flight is paused.
    #[inline]
    fn unanswered_max(&self) -> u32 {
        1024
    }

    /// The unsent reply bytes at which one client is paused, given the total for all clients.
    #[inline]
    fn outbox_bytes_max(_all_bytes: usize) -> usize {
        1024 * 1024
    }

    /// Whether the server holds back this client's reads itself while the outbox is full, and the client is not paused.
    #[inline]
    fn holds_reads(&self, _all_bytes: usize) -> bool {
        false
    }

    /// Whether this state requires the client to be paused.
    #[inline]
    fn is_full(&self) -> bool {
        false
    }

    /// Whether this state allows a paused client to resume.
    #[inline]
    fn has_drained(&self) -> bool {
        true
    }
}

impl Kept for () {}

/// Decodes the bytes that a client has sent, and passes each frame to `handle` until the client is paused. `clients`
/// selects the server's [`Clients`], which `handle` needs as well.
///
/// If a frame is invalid or does not fit in memory, the client gets an error and its connection is closed. The
/// function then returns that error's code.
#[inline]
pub fn receive<S, K: Kept>(
    server: &mut S,
    clients: impl Fn(&mut S) -> &mut Clients<K>,
    conn: ConnId,
    bytes: &[u8],
    mut handle: impl FnMut(&mut S, &Frame<'_>, &Envelope<'_>),
) -> Option<ErrorCode> {
    let mut inbox = clients(server).take_inbox(conn)?;
    let wanted = clients(server).wants_requests(conn);
    let received = inbox.receive_arrivals(bytes, wanted, |arrival| {
        if clients(server).refuses_old_client(conn, &arrival.frame) {
            return false;
        }
        match &arrival.open() {
            Some((frame, envelope)) => handle(server, frame, envelope),
            None => clients(server).reject_malformed(conn, arrival.frame.correlation),
        }
        clients(server).wants_requests(conn)
    });
    let fits = clients(server).restore_inbox(conn, inbox);
    let (code, retry_after_micros, message) = match received {
        Err(error @ FrameError::Version { .. }) => {
            (ErrorCode::UnsupportedVersion, 0, error.to_string())
        }
        Err(error) => (ErrorCode::MalformedMessage, 0, error.to_string()),
        Ok(()) if fits => return None,
        Ok(()) => (ErrorCode::Overloaded, 1_000_000, INBOXES_FULL.to_owned()),
    };
    let error = ErrorReply { code: code as u16, retry_after_micros, message: &message, item: None };
    clients(server).refuse(conn, &error);
    Some(code)
}

#[derive(Debug, Default)]
struct Client<K> {
    generation: u32,
    open: bool,
    inbox: Inbox,
    outbox: SendBuf,
    /// The second buffer, while no send is in flight.
    spare: Option<SendBuf>,
    sending: bool,
    /// The bytes of `outbox` that earlier turns could not send, because a send was in flight.
    backlog_bytes: usize,
    /// In `ready` already.
    queued: bool,
    paused: bool,
    /// The shell has been told to pause receiving.
    pause_told: bool,
    /// Close once the outbox has been sent.
    ending: bool,
    /// The shell has been told to close the connection. Further replies are dropped.
    closing: bool,
    /// It has asked for the server's identity, and gets every change of it.
    checks_identity: bool,
    unanswered: u32,
    kept: K,
}

impl<K: Kept> Client<K> {
    fn is_full(&self, all_bytes: usize) -> bool {
        self.outbox.len() > K::outbox_bytes_max(all_bytes) && !self.kept.holds_reads(all_bytes)
            || self.unanswered > self.kept.unanswered_max()
            || self.kept.is_full()
    }

    fn has_drained(&self) -> bool {
        self.outbox.is_empty()
            && self.unanswered <= self.kept.unanswered_max() / 2
            && self.kept.has_drained()
    }
}

/// All client connections of one thread.
#[derive(Debug, Default)]
pub struct Clients<K = ()> {
    slots: Vec<Client<K>>,
    /// Connections to flush or check at the end of the turn.
    ready: Vec<ConnId>,
    /// Connections that have resumed, and may have buffered frames.
    resumed: Vec<ConnId>,
    open: usize,
    paused: usize,
    outbox_bytes: usize,
    inbox_bytes: usize,
}

impl<K: Kept> Clients<K> {
    /// The number of connections.
    pub fn open_count(&self) -> usize {
        self.open
    }

    /// The number of connections that are not being read.
    pub fn paused_count(&self) -> usize {
        self.paused
    }

    /// Whether the outboxes have space for a reply of this size. If not, the caller rejects the request.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.outbox_bytes + bytes <= OUTBOXES_BYTES_MAX
    }

    /// A client has connected.
    pub fn opened(&mut self, conn: ConnId) {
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

    /// A connection has ended.
    pub fn closed(&mut self, conn: ConnId) {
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

    /// The server's state for a client, while the connection is open.
    pub fn kept(&self, conn: ConnId) -> Option<&K> {
        let client = self.slots.get(conn.slot as usize)?;
        (client.open && client.generation == conn.generation).then_some(&client.kept)
    }

    /// Like [`Self::kept`], but mutable.
    pub fn kept_mut(&mut self, conn: ConnId) -> Option<&mut K> {
        self.get(conn).map(|client| &mut client.kept)
    }

    /// Finds an open, unpaused client whose state matches.
    pub fn find(&self, is_it: impl Fn(&K) -> bool) -> Option<ConnId> {
        let is_found = |client: &Client<K>| {
            client.open && !client.paused && !client.ending && is_it(&client.kept)
        };
        self.slots.iter().position(is_found).map(|slot| self.at(slot))
    }

    /// The largest number of simultaneous connections so far.
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    /// The latest connection in a slot. It may have closed.
    pub fn at(&self, slot: usize) -> ConnId {
        ConnId { slot: slot as u32, generation: self.slots[slot].generation }
    }

    /// Takes the inbox out while its frames are handled; give it back with [`Self::restore_inbox`].
    pub fn take_inbox(&mut self, conn: ConnId) -> Option<Inbox> {
        let client = self.get(conn).filter(|client| !client.ending)?;
        let inbox = std::mem::take(&mut client.inbox);
        self.inbox_bytes -= inbox.pending_bytes();
        Some(inbox)
    }

    /// Returns false if the incomplete frames of all clients now exceed their memory limit.
    #[must_use]
    pub fn restore_inbox(&mut self, conn: ConnId, inbox: Inbox) -> bool {
        let bytes = inbox.pending_bytes();
        let Some(client) = self.get(conn) else { return true };
        client.inbox = inbox;
        self.inbox_bytes += bytes;
        bytes == 0 || self.inbox_bytes <= K::INBOXES_BYTES_MAX
    }

    /// Closes the connection with an error if the frame is a handshake without an [offer](guard). Such a client could
    /// not read the replies, and such a router would forward requests without their senders' rights.
    #[inline]
    pub fn refuses_old_client(&mut self, conn: ConnId, frame: &Frame<'_>) -> bool {
        let is_old = guard::is_request(frame) && !guard::has_offer(frame);
        if is_old {
            let code = ErrorCode::UnsupportedVersion as u16;
            let message = "this client's release is older than 0.5.0; upgrade it";
            let error = ErrorReply { code, retry_after_micros: 0, message, item: None };
            // It would take an envelope for a corrupt header.
            self.reply_by(conn, |outbox| frame::append(outbox, 0, &error));
            self.end(conn);
        }
        is_old
    }

    /// Counts a request as in flight until its reply.
    #[inline]
    pub fn asked(&mut self, conn: ConnId) {
        if let Some(client) = self.get(conn) {
            client.unanswered += 1;
        }
    }

    /// Whether the client's next request may be handled. If not, it is paused.
    #[inline]
    pub fn wants_requests(&mut self, conn: ConnId) -> bool {
        let all_bytes = self.outbox_bytes;
        let Some(client) = self.get(conn).filter(|client| !client.paused) else { return false };
        if !client.is_full(all_bytes) {
            return true;
        }
        self.pause(conn);
        false
    }

    /// The server's state for a client whose outbox is full.
    #[inline]
    pub fn kept_if_full(&self, conn: ConnId) -> Option<&K> {
        let client = self.slots.get(conn.slot as usize)?;
        self.kept(conn).filter(|_| client.outbox.len() > K::outbox_bytes_max(self.outbox_bytes))
    }

    /// Whether the connection has closed, or its outbox was full before this turn and still cannot be sent.
    pub fn is_backlogged(&mut self, conn: ConnId) -> bool {
        let outbox_bytes_max = K::outbox_bytes_max(self.outbox_bytes);
        self.get(conn).is_none_or(|client| client.backlog_bytes > outbox_bytes_max)
    }

    /// Stops handling the client's frames until it has drained.
    pub fn pause(&mut self, conn: ConnId) {
        let Some(client) = self.get(conn) else { return };
        if !std::mem::replace(&mut client.paused, true) {
            self.paused += 1;
        }
        self.queue(conn);
    }

    /// Adds a reply to the client's outbox, unless the client has disconnected.
    #[inline]
    pub fn reply_by(&mut self, conn: ConnId, append: impl FnOnce(&mut SendBuf)) {
        self.reply_later(conn, append);
        self.queue(conn);
    }

    /// Like [`Self::reply_by`], but the reply is sent only with the next one, or after [`Self::queue`].
    #[inline]
    pub fn reply_later(&mut self, conn: ConnId, append: impl FnOnce(&mut SendBuf)) {
        let Some(client) = self.get(conn).filter(|client| !client.closing) else { return };
        client.unanswered = client.unanswered.saturating_sub(1);
        let before = client.outbox.len();
        append(&mut client.outbox);
        let added = client.outbox.len() - before;
        self.outbox_bytes += added;
    }

    /// Call it before a reply that may be large, so that the outbox can reuse a buffer.
    #[inline]
    pub fn expect_reply(&mut self, conn: ConnId, bytes: usize) {
        if let Some(client) = self.get(conn) {
            large_buffers::prepare(&mut client.outbox, bytes);
        }
    }

    /// Serializes `message` into the client's outbox.
    pub fn reply<M>(&mut self, conn: ConnId, correlation: u64, message: &M)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        match M::KIND {
            Kind::DescribeNodeReply => self.reply_with(
                conn,
                correlation,
                &Envelope { accepts_offer: true, ..Envelope::EMPTY },
                message,
            ),
            // Without a cause in the envelope, release 0.5.0 would search the message for one.
            Kind::ErrorReply => self.reply_with(
                conn,
                correlation,
                &Envelope::of_error(ErrorDetail::default()),
                message,
            ),
            _ => self.reply_by(conn, |outbox| frame::append(outbox, correlation, message)),
        }
    }

    /// Like [`Self::reply`], with an envelope.
    pub fn reply_with<M>(
        &mut self,
        conn: ConnId,
        correlation: u64,
        envelope: &Envelope<'_>,
        message: &M,
    ) where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        self.reply_by(conn, |outbox| frame::append_with(outbox, correlation, envelope, message));
    }

    /// Responds to a request that cannot be decoded.
    pub fn reply_undecodable(&mut self, conn: ConnId, correlation: u64) {
        let (code, message) = (ErrorCode::MalformedMessage as u16, UNDECODABLE);
        let error = ErrorReply { code, retry_after_micros: 0, message, item: None };
        self.reply_with(
            conn,
            correlation,
            &Envelope::of_error(ErrorCause::Undecodable.into()),
            &error,
        );
    }

    #[cold]
    fn reject_malformed(&mut self, conn: ConnId, correlation: u64) {
        self.asked(conn);
        self.reply_undecodable(conn, correlation);
    }

    /// Sends `error` and closes the connection, because its stream is invalid or too large to buffer.
    pub fn refuse(&mut self, conn: ConnId, error: &ErrorReply<'_>) {
        self.reply(conn, 0, error);
        self.end(conn);
    }

    /// Responds to a client's [identity check](forebay_core::identity).
    pub fn identify(&mut self, conn: ConnId, identity: &IdentityReply) {
        if let Some(client) = self.get(conn) {
            client.checks_identity = true;
            self.reply(conn, frame::SIGN_OF_LIFE, identity);
        }
    }

    /// Sends a changed identity to the clients that have checked the former one.
    pub fn announce(&mut self, identity: &IdentityReply) {
        for slot in 0..self.slots.len() {
            let conn = self.at(slot);
            if self.get(conn).is_some_and(|client| client.checks_identity) {
                self.asked(conn);
                self.identify(conn, identity);
            }
        }
    }

    /// Closes the connection once its replies are sent.
    pub fn end(&mut self, conn: ConnId) {
        if let Some(client) = self.get(conn) {
            client.ending = true;
            self.queue(conn);
        }
    }

    /// Ends every connection after its replies are sent.
    pub fn end_all(&mut self) {
        for slot in 0..self.slots.len() {
            self.end(self.at(slot));
        }
    }

    /// The same for a shard that stops. A last `ShuttingDown` with correlation id 0 proves to a router that its requests
    /// without a response were never read, so that it may send them elsewhere.
    pub fn end_all_with_notice(&mut self) {
        let (code, message) = (ErrorCode::ShuttingDown as u16, "the node has stopped");
        for slot in 0..self.slots.len() {
            let conn = self.at(slot);
            // A connection that is already ending may have lost responses.
            if self
                .get(conn)
                .is_some_and(|it| it.checks_identity && !it.ending && it.unanswered == 0)
            {
                self.reply(
                    conn,
                    0,
                    &ErrorReply { code, retry_after_micros: 0, message, item: None },
                );
            }
            self.end(conn);
        }
    }

    /// Ends every connection that has replies to send, without sending them.
    pub fn cut_unsent(&mut self) {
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

    /// Passes each of a client's unsent replies to `replace`. If that appends a frame, the frame takes the reply's place.
    pub fn replace_unsent(
        &mut self,
        conn: ConnId,
        mut replace: impl FnMut(&Frame<'_>, &mut SendBuf),
    ) {
        let Some(client) = self.get(conn) else { return };
        let former = std::mem::take(&mut client.outbox);
        let mut rest = &former[..];
        while let Some(reply) = frame::split(rest).expect("the server has made these frames") {
            let (bytes, length) = (&rest[..reply.frame_bytes], client.outbox.len());
            replace(&reply, &mut client.outbox);
            if client.outbox.len() == length {
                client.outbox.extend_from_slice(bytes);
            }
            rest = &rest[bytes.len()..];
        }
        let unsent = client.outbox.len();
        self.outbox_bytes = self.outbox_bytes + unsent - former.len();
    }

    /// Whether replies are still to be sent.
    pub fn has_unsent(&self) -> bool {
        self.slots.iter().any(|client| client.open && (client.sending || !client.outbox.is_empty()))
    }

    /// Whether [`Self::flush`] has work to do.
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// If the client is paused, checks at the end of the turn whether it can resume.
    pub fn may_go_on(&mut self, conn: ConnId) {
        if self.get(conn).is_some_and(|client| client.paused) {
            self.queue(conn);
        }
    }

    /// Schedules the client for the next [`Self::flush`].
    #[inline]
    pub fn queue(&mut self, conn: ConnId) {
        let Some(client) = self.get(conn) else { return };
        if !client.queued {
            client.queued = true;
            self.ready.push(conn);
        }
    }

    /// Takes back a buffer whose send has finished.
    pub fn sent(&mut self, conn: ConnId, mut buf: SendBuf) {
        // The slot may have a new connection by now, which can reuse the buffer.
        let Some(client) = self.slots.get_mut(conn.slot as usize) else { return };
        buf.clear();
        if client.spare.is_none() && buf.capacity() <= KEEP_BYTES {
            client.spare = Some(buf);
        } else {
            large_buffers::recycle(buf);
        }
        if client.open && client.generation == conn.generation {
            (client.sending, client.backlog_bytes) = (false, 0);
            if !client.outbox.is_empty() || client.paused || client.ending {
                self.queue(conn);
            }
        }
    }

    /// Sends the outboxes, and pauses, resumes or closes connections. Called at the end of a turn.
    pub fn flush(&mut self, fx: &mut Effects) {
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
            client.backlog_bytes = client.outbox.len();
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
                // Frames that are already buffered are handled in the next turn.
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
    pub fn next_resumed(&mut self) -> Option<ConnId> {
        self.resumed.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_notice_goes_only_to_a_client_that_has_all_its_responses() {
        let (mut clients, mut fx): (Clients, Effects) = Default::default();
        let conns = [0, 1, 2, 3].map(|slot| ConnId { slot, generation: 1 });
        let [complete, waiting, cut, released] = conns;
        for conn in conns {
            clients.opened(conn);
            clients.get(conn).unwrap().checks_identity = conn != released;
        }
        clients.asked(waiting);
        clients.reply_by(cut, |out| out.extend_from_slice(b"a response"));
        clients.cut_unsent();
        clients.end_all_with_notice();
        clients.flush(&mut fx);
        assert_eq!(
            (Vec::from_iter(fx.send.iter().map(|it| it.0)), fx.close.len()),
            (vec![complete], 4)
        );
    }
}
