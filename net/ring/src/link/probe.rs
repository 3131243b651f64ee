//! Tests that a link carries full-size packets, before it carries anything else.
//!
//! ```text
//!   Hello ─►  ◄─ Welcome      small
//!   Probe ─►  ◄─ Probe        9 kB each; an end sends nothing more until the other's has arrived
//! ```
//!
//! A path with a wrong MTU passes handshakes and heartbeats, but TCP stops for good at the first large segment. Each
//! new connection would make the peer look alive for a moment, so that no timeout would ever end. With the probes, such
//! a peer stays unreachable in both directions, and elections and placement treat it like a dead one.
//!
//! Connections that complete their handshakes and then stay silent reveal the cause to both ends.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{Hello, Probe};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use super::Links;
use crate::machine::ConnId;

/// A connection that ends sooner may have been closed before the peer had anything to send.
const SILENT_NANOS_MIN: u64 = 500 * Nanos::PER_MILLI;
/// One silent connection may be that of a peer that has stopped just after its handshake.
const SILENT_CONNECTIONS_MIN: u8 = 2;
/// A peer that completes no further handshake for this long has another fault.
const VALID_NANOS: u64 = 5 * Nanos::PER_SECOND;

/// A link's consecutive connections on which nothing followed the probe.
#[derive(Debug, Default)]
pub(super) struct SilentConnections {
    count: u8,
    last_ended_at: Nanos,
}

impl SilentConnections {
    pub(super) fn add(&mut self, established_at: Nanos, now: Nanos) {
        if now.since(established_at) >= SILENT_NANOS_MIN {
            *self = SilentConnections { count: self.count.saturating_add(1), last_ended_at: now };
        }
    }
}

impl Links {
    /// Queues the probe of a connection that has just been established, if the peer's release knows probes.
    pub(super) fn begin_probe(&mut self, conn: ConnId, peer_hello: &Hello) {
        let Some(found) = self.conn(conn) else { return };
        if peer_hello.protocol_newest >= ClusterVersion::LINK_PROBES.protocol() {
            (found.is_silent, found.marks_early_acks) = (true, true);
            found.outbox.hold_behind(&Probe::FULL_SIZE);
            self.mark(conn);
        }
    }

    /// Handles a complete frame on a connection that has been silent since its handshake.
    #[cold]
    pub(super) fn end_probe(&mut self, conn: ConnId, is_probe: bool) {
        let Some(found) = self.conn(conn) else { return };
        found.outbox.release();
        found.is_silent = is_probe;
        if let Some(link) = found.peer.filter(|_| !is_probe).and_then(|peer| self.link(peer)) {
            link.silent_connections = SilentConnections::default();
        }
        self.mark(conn);
    }

    /// Whether the path to or from the peer passes small packets and loses large ones.
    #[must_use]
    pub fn loses_large_packets(&self, peer: Peer, now: Nanos) -> bool {
        self.place(peer).is_ok_and(|place| {
            let silent = &self.links[place].silent_connections;
            silent.count >= SILENT_CONNECTIONS_MIN && now.since(silent.last_ended_at) < VALID_NANOS
        })
    }
}
