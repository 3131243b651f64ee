//! The receive path: decodes a link's frames, and passes the messages to the [`Sink`].

use forebay_core::ids::{Slot, TableId};
use forebay_core::liveness::{PairMessage, Peer};
use forebay_core::message::peer::{
    ClockStep, DigestMessage, GroupMessage, HANDSHAKE_FRAME_BYTES_MAX, Hello, LeaveMessage,
    MemberStep, MeshStep, PeerError, PeerFrame, PeerKind, Remembered, Route, SnapshotMessage,
    Standing, StepKind, decode,
};
use forebay_core::time::Nanos;

use super::counters::OUT_OF_PLACE;
use super::{Conn, Links, Phase};
use crate::frame::{Frame, FrameError, HEADER_BYTES};
use crate::machine::ConnId;

/// Receives the messages that peers send.
pub trait Sink {
    /// For `Liveness::receive`.
    fn pair(&mut self, from: Peer, message: &PairMessage);
    /// Every group message has been delivered that the peer had queued when it acknowledged the heartbeat that this shard
    /// sent at `echo`.
    fn caught_up(&mut self, _from: Peer, _echo: Nanos) {}
    /// A message for the replica that `message.route` names. Its entries borrow from the received frame, and are
    /// valid only during the call.
    fn group(&mut self, from: Peer, message: &GroupMessage<'_>);
    /// A step of a table's creation or deletion; the description is not validated yet.
    fn table(&mut self, from: Peer, step: StepKind, table: TableId, description: &[u8]);
    /// A step of a membership change, or of adding a node. Its bodies are not validated yet.
    fn member(&mut self, from: Peer, step: MemberStep);
    /// A message of a snapshot transfer between the members that `route` names.
    fn snapshot(&mut self, from: Peer, route: Route, transfer: u64, message: SnapshotMessage<'_>);
    /// A message of a replica comparison, about a group's state at `slot`.
    fn digest(&mut self, _from: Peer, _route: Route, _slot: Slot, _message: DigestMessage) {}
    /// A handshake has completed. Later messages come from this incarnation of the peer.
    fn greeted(&mut self, _from: Peer, _incarnation: u64) {}
    /// The peer's durable WAL position.
    fn standing(&mut self, from: Peer, standing: Standing);
    /// The last WAL position of this shard that the peer received.
    fn remembered(&mut self, from: Peer, remembered: Remembered);
    /// A message about a node's graceful shutdown.
    fn leave(&mut self, _from: Peer, _message: LeaveMessage) {}
    /// A probe of this node's clock, or the response to one.
    fn clock(&mut self, _from: Peer, _step: ClockStep) {}
    /// A message about links, or the state of other shards.
    fn mesh(&mut self, _from: Peer, _step: MeshStep) {}
}

impl Links {
    /// Handles bytes from a link's connection, and passes complete messages to `sink`.
    pub fn received(&mut self, conn: ConnId, bytes: &[u8], now: Nanos, sink: &mut impl Sink) {
        self.guard.heard();
        self.counters.bytes_received += bytes.len() as u64;
        let Some(found) = self.conn(conn) else { return };
        if matches!(found.phase, Phase::Closing { .. }) {
            return;
        }
        found.heard_at = now;
        if let Err(error) = found.check_first_length(bytes) {
            return self.broken_frame(conn, &error, now);
        }
        let mut inbox = std::mem::take(&mut found.inbox);
        let mut whole = false;
        let result = inbox.receive_while(bytes, true, |frame| {
            whole = true;
            self.frame(conn, frame, now, sink);
            self.is_open(conn)
        });
        if !self.is_open(conn) {
            return;
        }
        if let Err(error) = result {
            return self.broken_frame(conn, &error, now);
        }
        let found = self.conn(conn).expect("it is open");
        let since = found.unfinished_since.filter(|_| !whole).unwrap_or(now);
        found.unfinished_since = (inbox.pending_bytes() > 0).then_some(since);
        found.inbox = inbox;
    }

    pub(super) fn is_open(&mut self, conn: ConnId) -> bool {
        self.conn(conn).is_some_and(|found| !matches!(found.phase, Phase::Closing { .. }))
    }

    /// Records the details of a rejected message for the log.
    pub(super) fn note(&mut self, conn: ConnId, name: &'static str, what: &dyn core::fmt::Display) {
        let peer = self.conn(conn).and_then(|found| found.peer);
        self.words.note(name, || match peer {
            Some(peer) => format!("from shard {}: {what}", peer.0),
            None => format!("from an unidentified peer: {what}"),
        });
    }

    /// Passes the peer's incarnation to the sink, if the handshake established the link.
    fn introduce(&mut self, conn: ConnId, hello: &Hello, sink: &mut impl Sink) {
        let peer = Peer(hello.from);
        if self.link(peer).is_some_and(|link| link.established == Some(conn)) {
            sink.greeted(peer, hello.incarnation);
        }
    }

    fn broken_frame(&mut self, conn: ConnId, error: &FrameError, now: Nanos) {
        self.counters.frame_error(error);
        self.note(conn, error.name(), error);
        self.misbehaved(conn, now);
    }

    fn frame(&mut self, conn: ConnId, frame: Frame<'_>, now: Nanos, sink: &mut impl Sink) {
        if !self.puts_off(conn, &frame) {
            self.take_frame(conn, &frame, now, sink);
        }
    }

    pub(super) fn take_frame(
        &mut self,
        conn: ConnId,
        frame: &Frame<'_>,
        now: Nanos,
        sink: &mut impl Sink,
    ) {
        let Some(found) = self.conn(conn) else { return };
        let (phase, mut from) = (found.phase, found.peer);
        let is_probe = frame.kind == PeerKind::Probe as u16;
        if found.is_silent {
            self.end_probe(conn, is_probe);
        } else if is_probe && phase == Phase::Established {
            self.answer_probe(conn);
        }
        let mut decoded = decode(frame.kind, frame.message_version, frame.payload);
        if let Ok(PeerFrame::Relay(relay, payload)) = decoded
            && phase == Phase::Established
            && from.is_some_and(|via| self.is_on_route(via, relay))
        {
            if !self.take_relayed(relay, payload) {
                self.counters.messages_received += 1;
                return;
            }
            from = Some(relay.from);
            decoded = decode(relay.kind as u16, relay.kind.version(), payload);
        }
        let decoded = match decoded {
            Ok(decoded) => decoded,
            Err(error) => {
                self.counters.peer_error(&error);
                self.note(conn, PeerError::NAMES[error.index()], &error);
                return self.misbehaved(conn, now);
            }
        };
        match (phase, from, &decoded) {
            (Phase::Established, Some(_), PeerFrame::KeepAlive | PeerFrame::Probe) => {}
            (Phase::Established, Some(peer), PeerFrame::EarlyAck(message)) => {
                self.counters.messages_received += 1;
                sink.pair(peer, message);
            }
            (Phase::Established, Some(peer), PeerFrame::Pair(message)) => {
                self.counters.messages_received += 1;
                sink.pair(peer, message);
                if let PairMessage::Ack { incarnation, echo, .. } = *message
                    && incarnation == self.me.incarnation
                {
                    self.report_caught_up(conn, peer, echo, sink);
                }
            }
            (Phase::Established, Some(peer), PeerFrame::Groups(batch)) => {
                self.counters.messages_received += batch.messages() as u64;
                self.turn_messages += batch.messages();
                batch.iter().for_each(|message| sink.group(peer, &message));
            }
            (Phase::Established, Some(peer), PeerFrame::Table(step, table, description)) => {
                self.counters.messages_received += 1;
                sink.table(peer, *step, *table, description);
            }
            (Phase::Established, Some(peer), PeerFrame::Member(step)) => {
                self.counters.messages_received += 1;
                sink.member(peer, step.clone());
            }
            (Phase::Established, Some(peer), PeerFrame::Snapshot(route, transfer, message)) => {
                self.counters.messages_received += 1;
                sink.snapshot(peer, *route, *transfer, *message);
            }
            (Phase::Established, Some(peer), PeerFrame::Digest(route, slot, message)) => {
                self.counters.messages_received += 1;
                sink.digest(peer, *route, *slot, *message);
            }
            (Phase::Established, Some(peer), PeerFrame::Standing(standing)) => {
                sink.standing(peer, *standing);
            }
            (Phase::Established, Some(peer), PeerFrame::Remembered(remembered)) => {
                sink.remembered(peer, *remembered);
            }
            (Phase::Established, Some(peer), PeerFrame::Leave(message)) => {
                self.counters.messages_received += 1;
                sink.leave(peer, *message);
            }
            (Phase::Established, Some(peer), PeerFrame::Clock(step)) => sink.clock(peer, *step),
            (Phase::Established, Some(peer), PeerFrame::Mesh(step)) => {
                self.counters.messages_received += 1;
                sink.mesh(peer, step.clone());
            }
            (Phase::Stranger, _, PeerFrame::Hello(hello)) => {
                self.greeted(conn, hello, now);
                self.introduce(conn, hello, sink);
            }
            (Phase::Greeting, Some(peer), PeerFrame::Welcome(welcome)) => {
                self.welcomed(conn, peer, welcome, now);
                self.introduce(conn, &welcome.hello, sink);
            }
            (Phase::Greeting | Phase::Established, Some(peer), PeerFrame::Refused(reason)) => {
                self.refused(conn, peer, *reason, now);
            }
            _ => {
                self.counters.out_of_place += 1;
                self.note(
                    conn,
                    OUT_OF_PLACE,
                    &"a message that is invalid in the connection's current state",
                );
                self.misbehaved(conn, now);
            }
        }
    }
}

impl Conn {
    /// Limits the first frame to the size of a handshake, so that an unauthenticated peer cannot make this process
    /// buffer more.
    fn check_first_length(&mut self, bytes: &[u8]) -> Result<(), FrameError> {
        let greets = matches!(self.phase, Phase::Stranger | Phase::Greeting);
        if !greets || self.head_bytes == self.head.len() {
            return Ok(());
        }
        let taken = bytes.len().min(self.head.len() - self.head_bytes);
        self.head[self.head_bytes..][..taken].copy_from_slice(&bytes[..taken]);
        self.head_bytes += taken;
        let frame_bytes = u32::from_le_bytes(self.head);
        let bytes_max = HEADER_BYTES + HANDSHAKE_FRAME_BYTES_MAX;
        if self.head_bytes == self.head.len() && frame_bytes as usize > bytes_max {
            return Err(FrameError::Length { frame_bytes, bytes_max });
        }
        Ok(())
    }
}
