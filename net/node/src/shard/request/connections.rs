//! Client connections of a shard: the shared [`Clients`] table, plus the shard's own state for each
//! connection.
//!
//! The shard applies backpressure by pausing a connection, which stops it reading requests from the
//! socket. It does so when too many responses wait to be sent (sooner if many connections are slow:
//! see [`OUTBOXES_BYTES_MAX`]), when too many of the connection's writes are stalled, and while a
//! large frame waits for [memory](crate::shard::admission::large_frames).
//!
//! A router sends all tables' requests over one connection, so pausing it for one table's writes would delay the others.
//! A connection that greets the shard as a router's is therefore never paused for waiting requests; the
//! [scheduler](crate::shard::scheduler) refuses writes instead, and lets reads wait for their table's turn while the
//! outbox is full. Another connection that has carried several tables is paused for stalls only while the shard's
//! queues are crowded.

use std::ops::{Deref, DerefMut};

use forebay_core::admission::Units;
use forebay_core::message::{Envelope, ErrorCode, ErrorDetail, ErrorReply, Message, Tag};
use forebay_core::time::Nanos;
use forebay_wire::guard;
use forebay_wire::tls::{REGION_PREFIX, Role};

use crate::audit::{ANONYMOUS, Sender};
use crate::clients::{Clients, Kept};
use crate::frame::{self, Frame, FrameSerializer, Inbox, SIGN_OF_LIFE, Template};
use crate::machine::ConnId;
use crate::shard::Caller;
use crate::shard::admission::error_pacing::Pacing;
use crate::shard::admission::large_frames::{FrameMemory, KEEPALIVE_NANOS, SMALL_BYTES};

/// Unsent response bytes at which a connection is paused.
const OUTBOX_PAUSE_BYTES: usize = 1024 * 1024;
/// If all connections together have more unsent bytes, each is paused at
/// [`OUTBOX_PAUSE_BYTES_LOW`].
const OUTBOXES_BYTES_MAX: usize = 32 * 1024 * 1024;
/// See [`OUTBOXES_BYTES_MAX`].
const OUTBOX_PAUSE_BYTES_LOW: usize = 16 * 1024;
/// Requests in flight at which a connection is paused.
pub(super) const UNANSWERED_PAUSE: u32 = 4096;
/// Stalled writes at which a connection is paused.
const STALLED_PAUSE: u32 = 64;

/// The shard's state for one connection.
#[derive(Debug, Default)]
pub(in crate::shard) struct Connection {
    /// The client's certificate is not an operator's.
    denies_commands: bool,
    /// The client's certificate is not a node's.
    denies_secrets: bool,
    /// The client's certificate is this region's.
    region: Option<Box<str>>,
    /// None in plain text.
    sender: Option<Box<Sender>>,
    /// The certificate is a region's or needs a grant, or the policy names it.
    is_limited: bool,
    is_router: bool,
    /// The router's tags do not say which certificates need a grant.
    omits_marks: bool,
    /// Clients' writes that wait for space.
    stalled: u32,
    /// The last table that a request named, and whether an earlier one named another.
    table: u64,
    has_several_tables: bool,
    /// Its stalled writes do not pause it at the moment.
    may_stall_more: bool,
    /// Memory reserved for the large frame that the client is sending.
    reserved_bytes: usize,
    /// Memory that the connection is waiting to reserve.
    wants_bytes: usize,
    /// When the client last sent data, or was last unable to because the connection was paused.
    heard_at: Nanos,
    /// The connection has throttling errors queued in [`Pacing`].
    is_paced: bool,
}

impl Kept for Connection {
    /// A connection that waits for memory has already sent the start of its frame. Above this
    /// total, a connection that sends a large frame is closed.
    const INBOXES_BYTES_MAX: usize = 40 * 1024 * 1024;

    #[inline]
    fn unanswered_max(&self) -> u32 {
        if self.is_router { u32::MAX } else { UNANSWERED_PAUSE }
    }

    #[inline]
    fn outbox_bytes_max(all_bytes: usize) -> usize {
        if all_bytes > OUTBOXES_BYTES_MAX { OUTBOX_PAUSE_BYTES_LOW } else { OUTBOX_PAUSE_BYTES }
    }

    #[inline]
    fn holds_reads(&self, all_bytes: usize) -> bool {
        self.is_router && all_bytes <= OUTBOXES_BYTES_MAX
    }

    #[inline]
    fn is_full(&self) -> bool {
        self.stalled > STALLED_PAUSE && !self.may_stall_more
    }

    fn has_drained(&self) -> bool {
        self.wants_bytes == 0 && (self.stalled <= STALLED_PAUSE / 2 || self.may_stall_more)
    }
}

/// Every connection of a shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Connections {
    clients: Clients<Connection>,
    frame_memory: FrameMemory,
    pacing: Pacing,
    /// A connection may be paused because its writes are stalled, or its frame waits for memory.
    has_paused: bool,
    /// When such connections get their next keepalive.
    pub(in crate::shard) keepalive_at: Option<Nanos>,
}

impl Deref for Connections {
    type Target = Clients<Connection>;

    #[inline]
    fn deref(&self) -> &Clients<Connection> {
        &self.clients
    }
}

impl DerefMut for Connections {
    #[inline]
    fn deref_mut(&mut self) -> &mut Clients<Connection> {
        &mut self.clients
    }
}

impl Connections {
    /// Allows the connection only what its certificate allows.
    pub(in crate::shard) fn limit_to(&mut self, conn: ConnId, shown: crate::shard::Shown<'_>) {
        let connection = self.clients.kept_mut(conn).expect("it was just opened");
        (connection.denies_commands, connection.denies_secrets) = (!shown.operates, !shown.is_node);
        connection.region = shown.is_region.then(|| shown.name.into());
        let prefix = match shown {
            _ if shown.is_region => REGION_PREFIX,
            _ if shown.is_node => Role::Node.prefix(),
            _ if shown.operates => Role::Operator.prefix(),
            _ => Role::Client.prefix(),
        };
        let needs_grant = shown.needs_grant && prefix == Role::Client.prefix();
        let sender = Sender::new([prefix, shown.name].concat(), shown.source);
        connection.sender = Some(Box::new(Sender { needs_grant, ..sender }));
    }

    pub(in crate::shard) fn set_limited(&mut self, conn: ConnId, is_in_policy: bool) {
        let needs_grant = self.needs_grant(conn);
        if let Some(connection) = self.clients.kept_mut(conn) {
            connection.is_limited = is_in_policy || needs_grant || connection.region.is_some();
        }
    }

    #[inline]
    pub(super) fn is_limited(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).is_some_and(|connection| connection.is_limited)
    }

    pub(in crate::shard) fn needs_grant(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).and_then(|it| it.sender.as_deref()).is_some_and(|it| it.needs_grant)
    }

    pub(in crate::shard) fn identity(&self, conn: ConnId) -> &str {
        let sender = self.clients.kept(conn).and_then(|it| it.sender.as_deref());
        sender.map_or(ANONYMOUS, |it| &it.identity)
    }

    /// The origin of a request. Only a router's tag counts.
    pub(in crate::shard) fn sender(&self, conn: ConnId, tag: Option<Tag<'_>>) -> Sender {
        let own = self.clients.kept(conn).and_then(|it| it.sender.as_deref().cloned());
        let own = own.unwrap_or_else(|| Sender::new(ANONYMOUS, None));
        let Some(tag) = tag.filter(|_| self.is_node(conn)) else { return own };
        Sender {
            router: Some(own.identity),
            ..Sender::new(tag.identity(), crate::rights::source(tag))
        }
    }

    /// The region that the connection's certificate is for.
    #[inline]
    pub(in crate::shard) fn region(&self, conn: ConnId) -> Option<&str> {
        self.clients.kept(conn)?.region.as_deref()
    }

    /// In plain text, any connection may be a node's.
    pub(in crate::shard) fn is_node(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).is_some_and(|connection| !connection.denies_secrets)
    }

    pub(in crate::shard) fn takes_commands(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).is_some_and(|connection| !connection.denies_commands)
    }

    pub(in crate::shard) fn closed(&mut self, conn: ConnId) {
        let reserved_bytes =
            self.clients.kept(conn).map_or(0, |connection| connection.reserved_bytes);
        self.frame_memory.release(reserved_bytes);
        self.clients.closed(conn);
    }

    /// Puts back the inbox after a receive. `handled` is true if any frames were consumed. If the
    /// inbox holds the start of a large frame, reserves memory for the frame or pauses the
    /// connection. Returns false if the bytes already received exceed the memory limit.
    #[must_use]
    pub(super) fn restore_inbox(
        &mut self,
        conn: ConnId,
        inbox: Inbox,
        handled: bool,
        now: Nanos,
    ) -> bool {
        let frame_bytes = inbox.frame_bytes().filter(|bytes| *bytes > SMALL_BYTES).unwrap_or(0);
        let has_memory = self.clients.restore_inbox(conn, inbox);
        let Some(connection) = self.clients.kept_mut(conn) else { return true };
        connection.heard_at = now;
        if handled {
            self.frame_memory.release(std::mem::take(&mut connection.reserved_bytes));
        }
        if [0, connection.reserved_bytes].contains(&frame_bytes) {
            return true;
        }
        if connection.wants_bytes == 0 && self.frame_memory.reserve(conn, frame_bytes) {
            connection.reserved_bytes = frame_bytes;
            return true;
        }
        (connection.wants_bytes, self.has_paused) = (frame_bytes, true);
        self.clients.pause(conn);
        has_memory
    }

    pub(in crate::shard) fn frame_memory(&mut self) -> &mut FrameMemory {
        &mut self.frame_memory
    }

    /// Resumes the connections whose large frames now fit in memory.
    pub(in crate::shard) fn resume_large_frames(&mut self, held_bytes: usize, now: Nanos) {
        loop {
            let wanted = |conn: ConnId| {
                let bytes = self.clients.kept(conn)?.wants_bytes;
                (bytes > 0).then_some(bytes)
            };
            let Some((conn, bytes)) = self.frame_memory.next(held_bytes, wanted) else { return };
            let connection = self.clients.kept_mut(conn).expect("it waits");
            (connection.reserved_bytes, connection.wants_bytes, connection.heard_at) =
                (bytes, 0, now);
            self.clients.may_go_on(conn);
        }
    }

    /// Finds a connection that has reserved memory, is not paused, and has sent nothing for
    /// `idle_nanos`.
    pub(in crate::shard) fn idle_with_reservation(
        &self,
        now: Nanos,
        idle_nanos: u64,
    ) -> Option<ConnId> {
        self.clients.find(|connection| {
            connection.reserved_bytes > 0 && now.since(connection.heard_at) >= idle_nanos
        })
    }

    /// Records whether the client's handshake is a router's.
    pub(super) fn set_router(&mut self, conn: ConnId, handshake: &Frame<'_>) {
        if let Some(connection) = self.clients.kept_mut(conn) {
            connection.is_router = guard::is_from_router(handshake);
            connection.omits_marks = connection.is_router && !guard::reports_marks(handshake);
        }
    }

    pub(super) fn omits_marks(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).is_some_and(|connection| connection.omits_marks)
    }

    #[inline]
    pub(in crate::shard) fn is_router(&self, conn: ConnId) -> bool {
        self.clients.kept(conn).is_some_and(|connection| connection.is_router)
    }

    /// Whether the connection is a router's, and its outbox is full.
    #[inline]
    pub(in crate::shard) fn is_backlogged_router(&self, conn: ConnId) -> bool {
        self.clients.kept_if_full(conn).is_some_and(|connection| connection.is_router)
    }

    /// Records the table of a request; 0 if it has none.
    #[inline]
    pub(super) fn note_table(&mut self, conn: ConnId, table: u64) {
        if let Some(it) = self.clients.kept_mut(conn).filter(|it| table != 0 && it.table != table) {
            it.has_several_tables = std::mem::replace(&mut it.table, table) != 0;
        }
    }

    /// Counts a stalled write of the connection.
    pub(in crate::shard) fn stalled(&mut self, conn: ConnId, is_crowded: bool) {
        if let Some(connection) = self.clients.kept_mut(conn) {
            connection.stalled += 1;
            connection.may_stall_more =
                connection.is_router || connection.has_several_tables && !is_crowded;
            self.has_paused |= connection.stalled > STALLED_PAUSE;
        }
    }

    /// Records that one of the connection's stalled writes has resumed.
    pub(in crate::shard) fn unstalled(&mut self, conn: ConnId, is_crowded: bool) {
        if let Some(connection) = self.clients.kept_mut(conn) {
            connection.stalled -= 1;
            connection.may_stall_more =
                connection.is_router || connection.has_several_tables && !is_crowded;
            self.clients.may_go_on(conn);
        }
    }

    /// Clears the stalled writes of all connections.
    pub(super) fn unstall_all(&mut self) {
        for slot in 0..self.clients.slots() {
            let conn = self.clients.at(slot);
            if let Some(connection) = self.clients.kept_mut(conn)
                && std::mem::take(&mut connection.stalled) > 0
            {
                self.clients.may_go_on(conn);
            }
        }
    }

    /// Responds to an item request, with the consumed capacity if the client asked for it.
    pub(in crate::shard) fn answer<M>(&mut self, caller: Caller, message: &M)
    where
        M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let Caller { conn, correlation, .. } = caller;
        if !caller.reports_consumed() {
            return self.reply(conn, correlation, message);
        }
        let consumed = Some(Units { halves: caller.consumed_halves.into() });
        self.reply_with(conn, correlation, &Envelope { consumed, ..Envelope::EMPTY }, message);
    }

    /// Queues a throttling error. [`Pacing`] decides when it is sent.
    pub(in crate::shard) fn throttle(
        &mut self,
        caller: Caller,
        error: (&ErrorReply<'_>, ErrorDetail<&str>),
        now: Nanos,
    ) {
        let Some(kept) = self.clients.kept_mut(caller.conn) else { return };
        if !std::mem::replace(&mut kept.is_paced, true) {
            self.pacing.hold(caller.conn, now);
        }
        self.reply_later(caller.conn, |outbox| {
            frame::append_error(outbox, caller.correlation, error)
        });
    }

    /// Sends the throttling errors that are due. Returns when the next one is due.
    pub(in crate::shard) fn release_throttles(&mut self, now: Nanos) -> Option<Nanos> {
        while let Some(conn) = self.pacing.release(now) {
            if let Some(kept) = self.clients.kept_mut(conn) {
                kept.is_paced = false;
                self.clients.queue(conn);
            }
        }
        self.pacing.due_at()
    }

    /// Sends a keepalive. It is an error frame, because released load generators treat other kinds
    /// of message as corruption.
    fn send_keepalive(&mut self, conn: ConnId) {
        let (code, message) =
            (ErrorCode::Overloaded as u16, "requests are waiting for memory or WAL space");
        let reply = ErrorReply { code, retry_after_micros: 0, message, item: None };
        self.asked(conn);
        self.reply(conn, SIGN_OF_LIFE, &reply);
    }

    /// Sends periodic keepalives to the connections that are paused by stalled writes or for memory. Returns whether
    /// they were due.
    pub(in crate::shard) fn send_keepalives(&mut self, now: Nanos) -> bool {
        if !self.has_paused || now < *self.keepalive_at.get_or_insert(now + KEEPALIVE_NANOS) {
            return false;
        }
        self.has_paused = false;
        for slot in 0..self.clients.slots() {
            let conn = self.clients.at(slot);
            if let Some(kept) = self.clients.kept_mut(conn)
                && (kept.stalled > STALLED_PAUSE / 2 || kept.wants_bytes > 0)
            {
                (kept.heard_at, self.has_paused) = (now, true);
                self.send_keepalive(conn);
            }
        }
        self.keepalive_at = self.has_paused.then_some(now + KEEPALIVE_NANOS);
        true
    }

    /// Queues a pre-serialized response.
    pub(super) fn reply_from_template(
        &mut self,
        conn: ConnId,
        correlation: u64,
        template: &Template,
    ) {
        self.reply_by(conn, |outbox| template.append(outbox, correlation));
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::limits::FRAME_BYTES_MAX;

    use super::*;

    fn at(seconds: u64) -> Nanos {
        Nanos(seconds * Nanos::PER_SECOND)
    }

    #[test]
    fn a_connection_is_not_idle_while_it_is_not_listened_to() {
        const IDLE_NANOS: u64 = 3 * Nanos::PER_SECOND;
        let (mut connections, conn) = (Connections::default(), ConnId { slot: 0, generation: 1 });
        connections.opened(conn);
        // The connection waits for memory behind another connection's frame.
        assert!(
            connections.frame_memory.reserve(ConnId { slot: 1, generation: 1 }, FRAME_BYTES_MAX)
        );
        assert!(!connections.frame_memory.reserve(conn, FRAME_BYTES_MAX));
        connections.kept_mut(conn).unwrap().wants_bytes = FRAME_BYTES_MAX;
        connections.frame_memory.release(FRAME_BYTES_MAX);
        connections.resume_large_frames(0, at(10));
        assert_eq!(connections.idle_with_reservation(at(12), IDLE_NANOS), None);
        assert_eq!(connections.idle_with_reservation(at(13), IDLE_NANOS), Some(conn));
        // Its earlier writes wait for the store.
        (0..=STALLED_PAUSE).for_each(|_| connections.stalled(conn, false));
        (11..=20).for_each(|second| _ = connections.send_keepalives(at(second)));
        connections.unstall_all();
        assert_eq!(connections.idle_with_reservation(at(22), IDLE_NANOS), None);
        assert_eq!(connections.idle_with_reservation(at(23), IDLE_NANOS), Some(conn));
    }
}
