//! The send path: queues messages in a connection's outbox, and hands the buffers to the ring at the end of a turn.

use forebay_core::ids::{Ballot, Slot};
use forebay_core::liveness::{PairMessage, Peer};
use forebay_core::message::peer::{
    Ack, Answer, Ask, EarlyAck, Heartbeat, PeerMessage, Route, TimedAck,
};
use forebay_core::paxos::{EntryKind, Message};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::outbox::Outbox;
use super::{Links, Phase};
use crate::frame::{self, FrameSerializer};
use crate::machine::{ConnId, Effects, SendBuf};

impl Links {
    /// Sends a liveness message ahead of all queued messages. It is dropped if the link is down.
    pub fn send_pair(&mut self, to: Peer, message: &PairMessage) {
        let mut claims = std::mem::take(&mut self.claims);
        claims.clear();
        if let PairMessage::Heartbeat { claims: of, .. } | PairMessage::Answer { claims: of, .. } =
            message
        {
            claims.extend(of.iter().map(|peer| peer.0));
        }
        let settings = self.settings;
        let gave_way = self.outbox_of(to).map(|outbox| match message {
            PairMessage::Heartbeat { incarnation, sent_at, .. } => {
                // Peers that exchange no group messages with this shard get the position too: they may be the only
                // survivors.
                if let Some(standing) = outbox.standing {
                    outbox.push_urgent(&standing, &settings);
                }
                outbox.push_urgent(
                    &Heartbeat { incarnation: *incarnation, sent_at: sent_at.0, claims: &claims },
                    &settings,
                )
            }
            PairMessage::Ack { incarnation, echo, epoch, lease_nanos } => {
                let ack = Ack {
                    incarnation: *incarnation,
                    echo: echo.0,
                    epoch_incarnation: epoch.incarnation,
                    epoch_count: epoch.count,
                };
                let timed = TimedAck { ack, lease_nanos: *lease_nanos };
                if outbox.has_queue() && !planted::has(Bug::IgnoreLinkQueue) {
                    // The lease needs the acknowledgement at once, but a follower's staleness bound needs it in order.
                    outbox.push_large(|out| frame::append_peer(out, &timed), &settings);
                    outbox.push_urgent(&EarlyAck(timed), &settings)
                } else if *lease_nanos == Ack::LEASE_NANOS {
                    outbox.push_urgent(&ack, &settings)
                } else {
                    outbox.push_urgent(&timed, &settings)
                }
            }
            PairMessage::Ask { about } => outbox.push_urgent(&Ask { about: about.0 }, &settings),
            PairMessage::Answer { about, hears, .. } => outbox
                .push_urgent(&Answer { about: about.0, hears: *hears, claims: &claims }, &settings),
        });
        self.claims = claims;
        match gave_way {
            Some(gave_way) => self.counters.dropped_full += gave_way,
            None => self.counters.dropped_unconnected += 1,
        }
    }

    /// Sends a small message ahead of all queued messages. It is dropped if the link is down.
    pub fn send_urgent<M>(&mut self, to: Peer, message: &M)
    where
        M: PeerMessage + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let settings = self.settings;
        if let Some(outbox) = self.outbox_of(to) {
            outbox.push_urgent(message, &settings);
        }
    }

    /// Sends a group message without entries. Returns whether it was queued; if not, it counts as lost in transit.
    pub fn send(&mut self, to: Peer, route: Route, message: &Message) -> bool {
        let settings = self.settings;
        let Some(outbox) = self.outbox_of(to) else {
            self.counters.dropped_unconnected += 1;
            return false;
        };
        let queued = outbox.push(route, message, &settings);
        self.counters.dropped_full += u64::from(!queued);
        queued
    }

    /// Sends an Accept or Fetched with its entries up to `last`, which `entry` supplies in order. The range ends
    /// early if `entry` returns None or the queue is full, and the rest counts as lost in transit. Returns the
    /// number of entries queued.
    pub fn send_entries<'e>(
        &mut self,
        to: Peer,
        route: Route,
        message: &Message,
        last: Slot,
        entry: impl FnMut(Slot) -> Option<(EntryKind, Ballot, &'e [u8])>,
    ) -> u64 {
        let settings = self.settings;
        let Some(outbox) = self.outbox_of(to) else {
            self.counters.dropped_unconnected += 1;
            return 0;
        };
        let queued = outbox.push_entries(route, message, last, &settings, entry);
        if queued.full && queued.entries > 0 {
            self.counters.ranges_cut += 1;
        }
        self.counters.dropped_full += u64::from(queued.full && queued.entries == 0);
        queued.entries
    }

    /// Sends a potentially large message in its own frame: a step of a table's creation or deletion, or a part of a
    /// snapshot. Returns whether it was queued; if not, it counts as lost in transit.
    pub fn send_large<M>(&mut self, to: Peer, message: &M) -> bool
    where
        M: PeerMessage + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        self.send_frame(to, |out| frame::append_peer(out, message))
    }

    pub(super) fn send_frame(&mut self, to: Peer, append: impl FnOnce(&mut SendBuf)) -> bool {
        let settings = self.settings;
        let Some(outbox) = self.outbox_of(to) else {
            self.counters.dropped_unconnected += 1;
            return false;
        };
        let queued = outbox.push_large(append, &settings);
        self.counters.dropped_full += u64::from(!queued);
        queued
    }

    /// The free space for entries in the queue to a peer. A shell checks it before it reads entries from disk.
    #[must_use]
    pub fn room_bytes(&mut self, to: Peer) -> usize {
        let max = self.settings.data_bytes_max;
        let conn = self.link(to).and_then(|link| link.established);
        let queued = conn.and_then(|conn| self.conn(conn)).map(|conn| conn.outbox.bytes());
        queued.map_or(0, |bytes| max.saturating_sub(bytes))
    }

    /// The outbox of the established connection, which this also schedules for flushing.
    fn outbox_of(&mut self, to: Peer) -> Option<&mut Outbox> {
        let conn = self.link(to)?.established?;
        self.mark(conn);
        let standing = self.standing_for(Some(to));
        let outbox = self.conn(conn).map(|found| &mut found.outbox)?;
        outbox.standing = standing;
        Some(outbox)
    }

    /// Schedules the connection for flushing at the end of the turn.
    pub(super) fn mark(&mut self, conn: ConnId) {
        if let Some(found) = self.conn(conn)
            && !std::mem::replace(&mut found.queued, true)
        {
            self.dirty.push(conn);
        }
    }

    /// Takes back a buffer whose send has finished.
    pub fn sent(&mut self, conn: ConnId, buffer: SendBuf) {
        let Some(found) = self.conn(conn) else { return };
        found.outbox.sent(buffer);
        if !found.outbox.is_empty() {
            self.mark(conn);
        }
    }

    /// Whether [`Links::flush`] has work to do.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Sends each connection's next buffer, and closes finished connections. Called at the end of a turn.
    pub fn flush(&mut self, now: Nanos, fx: &mut Effects) {
        self.turn_messages = 0;
        let mut dirty = std::mem::take(&mut self.dirty);
        for conn in dirty.drain(..) {
            let peer = self.conn(conn).and_then(|found| found.peer);
            let standing = self.standing_for(peer);
            let Some(found) = self.conn(conn) else { continue };
            found.queued = false;
            found.outbox.standing = standing;
            if let Some(outgoing) = found.outbox.next() {
                found.sent_at = now;
                let bytes = outgoing.buffer.len() as u64;
                fx.send.push((conn, outgoing.buffer));
                self.counters.messages_sent += outgoing.messages;
                self.counters.bytes_sent += bytes;
                self.counters.buffers_sent += 1;
            }
            let Some(found) = self.conn(conn) else { continue };
            if found.phase == (Phase::Closing { told: false }) && found.outbox.is_empty() {
                found.phase = Phase::Closing { told: true };
                fx.close.push(conn);
            }
        }
        self.dirty = dirty;
    }
}
