//! The interface between a state machine, which decides, and its shell, which does the I/O.
//!
//! ```text
//!            received, sent, disk_done, woken, connected …
//!   ring  ───────────────────────────────────────────────►  Machine
//!   (or simulator)                                           (shard, load generator, echo floor)
//!         ◄───────────────────────────────────────────────
//!            Effects: send, disk, connect, close, wake_at
//! ```
//!
//! The shell delivers every ready event, calls [`Machine::turn`] once, submits all effects with one system call,
//! and sleeps in the kernel until the next event or `wake_at`. Batching follows from that: the output for all
//! events of a turn leaves together at the end of the turn.
//!
//! **An event that is delivered with `now` happened before `now`.** The ring reads the clock after it returns from
//! the kernel, and the kernel posts completions only during that call (DEFER_TASKRUN). The simulator delivers each
//! event at its own time. A machine may therefore use `now` as the start of an interval that must not begin before
//! the event. This does not hold for messages that the machine takes from another lane's queue in
//! [`Machine::turn`]: they may be newer.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use forebay_core::time::Nanos;
use forebay_storage::block::{DiskDone, DiskOp};
use serde::{Deserialize, Serialize};

pub use crate::frame::SendBuf;

/// Identifies an open connection. A reused slot has a new generation, so a stale id never matches a later
/// connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnId {
    /// Small and dense: machines may index arrays with it.
    pub slot: u32,
    /// Distinguishes successive users of the slot.
    pub generation: u32,
}

/// Why a connection ended or could not be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The peer closed the connection normally.
    Peer,
    /// The machine asked for it.
    Asked,
    /// The operating system reported this errno.
    Error(i32),
}

/// The I/O that a machine requests. The shell drains it after every turn. The vectors keep their capacity, so a
/// warm machine does not allocate here.
#[derive(Debug, Default)]
pub struct Effects {
    /// Disk operations, started in this order (completion order is free).
    pub disk: Vec<DiskOp>,
    /// Buffers to send. At most one per connection may be in flight: the machine waits for
    /// [`Machine::sent`] before it hands out the next one for that connection.
    pub send: Vec<(ConnId, SendBuf)>,
    /// Connections to open; the token comes back in [`Machine::connected`] or
    /// [`Machine::connect_failed`].
    pub connect: Vec<(u64, SocketAddr)>,
    /// Connections that another lane has opened, for the shell to take over. The token comes back as for `connect`.
    /// Only shells with real sockets support this.
    pub adopt: Vec<(u64, OwnedFd)>,
    /// Connections to close once their pending send has finished. Bytes that arrive after the request are not
    /// delivered.
    pub close: Vec<ConnId>,
    /// Connections to stop reading from, which applies backpressure through TCP. Bytes that the kernel has already
    /// passed to the shell still arrive.
    pub pause_receive: Vec<ConnId>,
    /// Connections to read from again.
    pub resume_receive: Vec<ConnId>,
    /// The latest time for the next [`Machine::turn`]. The shell clears it, so a machine that still waits must set
    /// it in every turn.
    pub wake_at: Option<Nanos>,
    /// Do not sleep before the next turn: work remains. The shell polls and comes back at once.
    pub run_again: bool,
    /// Deliver hundreds of waiting events in the next turn, because the machine can shed a backlog that it sees. A shard
    /// does not ask for that: it pauses connections after a turn, and must buffer what has arrived until then.
    pub wants_backlog: bool,
    /// Stop the loop after carrying out the rest.
    pub stop: bool,
}

/// A state machine that a shell can drive.
///
/// Only [`Machine::turn`] is required. The shell delivers only events that the machine caused: a machine without
/// listeners or connections gets no socket events, and one without disk operations gets no disk events. The default
/// methods panic, because it is a bug to request I/O and not handle its completion.
pub trait Machine {
    /// A connection is open: accepted on listener `listener` (`token` is None), or opened or adopted
    /// for `token`.
    fn connected(&mut self, _conn: ConnId, _listener: usize, _token: Option<u64>, _now: Nanos) {
        unreachable!("{NO_SOCKETS}");
    }
    /// The peer of a connection that just opened presented a certificate that is not a node certificate.
    fn restrict(&mut self, _conn: ConnId) {}
    /// The client of a connection that was just adopted.
    fn identify(&mut self, _conn: ConnId, _sender: Sender) {}
    /// The connection asked for under `token` could not be opened.
    fn connect_failed(&mut self, _token: u64, _errno: i32, _now: Nanos) {
        unreachable!("{NO_SOCKETS}");
    }
    /// Bytes arrived. They are valid only during the call, so the machine must copy any that it handles later.
    fn received(&mut self, _conn: ConnId, _bytes: &[u8], _now: Nanos, _fx: &mut Effects) {
        unreachable!("{NO_SOCKETS}");
    }
    /// The peer has sent its last byte. True keeps the connection open for sending until the machine closes it, which
    /// it must do only after [`Machine::sent`]; false closes it now.
    fn input_ended(&mut self, _conn: ConnId) -> bool {
        false
    }
    /// The whole buffer left (or the connection failed, and `closed` follows). The machine gets it
    /// back for its next message.
    fn sent(&mut self, _conn: ConnId, _buf: SendBuf, _now: Nanos) {
        unreachable!("{NO_SOCKETS}");
    }
    /// The connection is gone and `conn` will not appear again. Buffers still in flight were
    /// returned through `sent` before.
    fn closed(&mut self, _conn: ConnId, _reason: CloseReason, _now: Nanos) {
        unreachable!("{NO_SOCKETS}");
    }
    /// A disk operation ended.
    fn disk_done(&mut self, _done: DiskDone, _now: Nanos) {
        unreachable!("this machine asks for no disk operation");
    }
    /// Another lane signalled the eventfd. The machine polls that lane's queue in [`Machine::turn`] in any case.
    fn woken(&mut self, _now: Nanos) {}
    /// Acts on the events that were delivered since the last turn. The shell calls it at least once per iteration.
    fn turn(&mut self, now: Nanos, fx: &mut Effects);
}

/// The panic message of the default socket methods.
const NO_SOCKETS: &str = "this machine has no listener and opens no connection";

/// The index of a shard's listener for peers. The other listener is for clients.
pub const PEER_LISTENER: usize = 1;

/// The identity of a sender without a certificate or a valid signature.
pub const ANONYMOUS: &str = "anonymous";

/// The origin of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// A certificate's name such as `client.shop`, `key.` and an access key's name, or [`ANONYMOUS`].
    pub identity: String,
    /// Its address. io_uring does not report it for the connections of a port without TLS.
    pub source: Option<SocketAddr>,
    /// The identity of the router that vouches for both.
    pub router: Option<String>,
    /// Its certificate has the mark [`NEEDS_GRANT`](crate::tls::NEEDS_GRANT).
    #[serde(skip)]
    pub needs_grant: bool,
}

impl Sender {
    /// A sender that is connected directly.
    pub fn new(identity: impl Into<String>, source: Option<SocketAddr>) -> Sender {
        Sender { identity: identity.into(), source, router: None, needs_grant: false }
    }
}
