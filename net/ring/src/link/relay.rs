//! Carries control messages between shards that have no link, over the *backbone*: shard 0 of a node has a link to
//! its node's other shards, and to shard 0 of every other node.
//!
//! ```text
//!   node A: shard 5 ──► shard 0 ══════► node B: shard 0 ──► shard 7
//! ```
//!
//! Shard 0 forwards a message at once, or drops it. A direct link takes precedence, so a message can overtake an
//! earlier one. The recipient then drops the earlier one: as on a single link, messages are lost but not reordered.

use forebay_core::liveness::Peer;
use forebay_core::message::peer::{ClockStep, PeerKind, PeerMessage, Relay};

use super::Links;
use crate::frame::{self, FrameSerializer};
use crate::machine::SendBuf;

/// The next shard on the backbone.
fn next_hop(at: Peer, to: Peer) -> Peer {
    if !at.is_first_shard() {
        at.first_shard()
    } else if to.first_shard() == at {
        to
    } else {
        to.first_shard()
    }
}

/// Whether the link between two shards is part of the backbone.
pub fn is_backbone(one: Peer, other: Peer) -> bool {
    next_hop(one, other) == other
}

impl Links {
    /// Sends a control message to any shard. It may be lost.
    pub fn send_routed<M>(&mut self, to: Peer, message: &M)
    where
        M: PeerMessage + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
    {
        let from = Peer(self.me.peer);
        if is_backbone(from, to) {
            self.send_large(to, message);
            return;
        }
        self.sequence += 1;
        let (incarnation, sequence) = (self.me.incarnation, self.sequence);
        let relay = Relay { from, to, incarnation, sequence, kind: M::KIND };
        let via = if self.is_up(to) { to } else { next_hop(from, to) };
        self.send_relay(via, relay, |out| frame::archive(out, message));
    }

    /// Passes another node's clock reading from shard 0 on to a shard of this node.
    pub fn share_clock(&mut self, from: Peer, to: Peer, step: ClockStep) {
        let relay = Relay { from, to, incarnation: 0, sequence: 0, kind: PeerKind::ClockStep };
        self.send_relay(to, relay, |out| frame::archive(out, &step));
    }

    fn send_relay(&mut self, via: Peer, relay: Relay, append_payload: impl FnOnce(&mut SendBuf)) {
        self.send_frame(via, |out| {
            let start = frame::begin(out);
            out.extend_from_slice(&relay.to_bytes());
            append_payload(out);
            frame::seal(out, start, PeerKind::Relay as u16, PeerKind::Relay.version(), 0);
        });
    }

    /// Whether the message's route leads from `via` to this shard. So no node can send in another node's name.
    pub(super) fn is_on_route(&self, via: Peer, Relay { from, to, .. }: Relay) -> bool {
        let me = Peer(self.me.peer);
        (via, me) == (from, to) || (next_hop(me, from), next_hop(via, to)) == (via, me)
    }

    /// Forwards or drops a message, or returns true if it is to be delivered here.
    pub(super) fn take_relayed(&mut self, relay: Relay, payload: &[u8]) -> bool {
        let me = Peer(self.me.peer);
        if relay.to != me {
            self.send_relay(next_hop(me, relay.to), relay, |out| out.extend_from_slice(payload));
            return false;
        }
        let Some(link) = self.link(relay.from) else { return false };
        if relay.sequence == 0 {
            return true;
        }
        let is_late = relay.incarnation == link.relayed.0 && relay.sequence <= link.relayed.1;
        if !is_late {
            link.relayed = (relay.incarnation, relay.sequence);
        }
        !is_late
    }
}
