//! Tests that a link carries full-size packets, before it carries anything else, and from time to time afterwards.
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
//!
//! An older connection may carry only small messages, such as heartbeats or the acknowledgements to a leader. So a shard
//! also probes one of its links to other nodes each second, and the peer answers with a probe. If that connection ends
//! without the answer, the shard probes all the others. An idle shard probes less often, because the probes would be
//! most of its traffic. The first requests after a pause may therefore meet a fault that it has not found yet.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::Probe;
use forebay_core::time::Nanos;

use super::{Conn, Links};
use crate::machine::ConnId;

/// A connection that ends sooner may have been closed before the peer had anything to send.
const SILENT_NANOS_MIN: u64 = 500 * Nanos::PER_MILLI;
/// One silent connection may be that of a peer that has stopped just after its handshake.
const SILENT_CONNECTIONS_MIN: u8 = 2;
/// A peer that completes no further handshake for this long has another fault.
const VALID_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The interval of a shard's probes on established links, however many it has.
const INTERVAL_NANOS: u64 = Nanos::PER_SECOND;
/// The same while the shard is idle.
const INTERVAL_NANOS_IDLE: u64 = 120 * Nanos::PER_SECOND;

/// Where a shard stands in probing its links one after another.
#[derive(Debug, Default)]
pub(super) struct ProbeTurns {
    last_at: Nanos,
    next_place: usize,
    is_idle: bool,
}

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
    /// Queues the probe of a connection that has just been established.
    pub(super) fn begin_probe(&mut self, conn: ConnId) {
        let Some(found) = self.conn(conn) else { return };
        found.is_silent = true;
        found.outbox.hold_behind(&Probe::FULL_SIZE);
        self.mark(conn);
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

    /// Sets whether the shard has neither served nor replicated applications' requests lately.
    pub fn set_idle(&mut self, is_idle: bool) {
        self.probes.is_idle = is_idle;
    }

    /// Probes the next link, if that is due.
    pub(super) fn probe_in_turn(&mut self, now: Nanos) {
        let interval_nanos = if self.probes.is_idle { INTERVAL_NANOS_IDLE } else { INTERVAL_NANOS };
        if now.since(self.probes.last_at) < interval_nanos {
            return;
        }
        let (first, count) = (self.probes.next_place, self.links.len());
        let probed = (first..count).chain(0..first.min(count)).find(|place| self.probe(*place));
        (self.probes.last_at, self.probes.next_place) = (now, probed.map_or(0, |place| place + 1));
    }

    /// Probes every link, because one probe was not answered.
    #[cold]
    pub(super) fn probe_all(&mut self) {
        for place in 0..self.links.len() {
            self.probe(place);
        }
    }

    /// Sends a probe if the link leads to another node, is up, and has no probe outstanding. Returns whether it did.
    fn probe(&mut self, place: usize) -> bool {
        let link = &self.links[place];
        let is_remote = link.peer.first_shard() != Peer(self.me.peer).first_shard();
        let Some(conn) = link.established.filter(|_| is_remote) else { return false };
        let is_ready = |it: &&mut Conn| !it.is_silent && !it.awaits_probe;
        let Some(found) = self.conn(conn).filter(is_ready) else { return false };
        found.awaits_probe = true;
        found.outbox.push_probe(&Probe::FULL_SIZE);
        self.mark(conn);
        true
    }

    /// Answers a probe that is not a connection's first, unless it is the answer itself.
    #[cold]
    pub(super) fn answer_probe(&mut self, conn: ConnId) {
        let Some(found) = self.conn(conn) else { return };
        if !std::mem::take(&mut found.awaits_probe) {
            found.outbox.push_probe(&Probe::FULL_SIZE);
            self.mark(conn);
        }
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
