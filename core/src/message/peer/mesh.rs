//! The messages that replace links between all shards. Shards that share a group are *partners*, and shard 0 represents
//! its node.

use rkyv::{Archive, Deserialize, Serialize};

use super::PeerKind;
use crate::liveness::Peer;

/// A shard that does not respond. Shard 0 stands for its entire node, except in a [`ShardReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Absence {
    /// The [`Peer`].
    pub peer: u32,
    /// For how long.
    pub nanos: u64,
}

/// What the system group's leader needs to know of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardReport {
    /// The shard's [`Peer`].
    pub peer: u32,
    /// Of its WAL.
    pub incarnation: u64,
    /// The partners that it does not reach.
    pub unreached: Vec<Absence>,
}

/// A message about links, absent shards or WAL positions. Every step may be lost, and is repeated.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum MeshStep {
    /// The sender needs a link and heartbeats with the recipient.
    Wanted,
    /// From a shard to its node's shard 0.
    Shard {
        /// Its state.
        report: ShardReport,
        /// The shards that it is an observer of: its partners, and all whose WAL position it remembers.
        observed: Vec<u32>,
    },
    /// From shard 0 to shard 0 of another node.
    Node {
        /// The absent shards of the sender's node.
        absent: Vec<Absence>,
        /// The other shards, if the recipient leads the system group.
        reports: Vec<ShardReport>,
    },
    /// From shard 0 to the other shards of its node.
    Cluster {
        /// The cluster's absent shards and nodes.
        absent: Vec<Absence>,
        /// The system group's leader, and its ballot.
        watcher: Option<(u32, u64)>,
        /// Whether all reachable nodes are shutting down.
        all_leave: bool,
    },
    /// A restarted shard asks shard 0 of a node which shards there are its observers.
    AskObservers,
    /// The response. It includes the absent shards, which may be.
    Observers(Vec<u32>),
    /// A restarted shard asks an observer how far it has seen the sender's WAL.
    AskPosition,
    /// The response, as in [`Remembered`](super::Remembered).
    Position {
        /// Of the recipient's WAL; 0 if the observer remembers none.
        incarnation: u64,
        /// How far that was durable.
        durable_lsn: u64,
    },
}

/// The header before another message's payload, with which shard 0 forwards it. Integers are little-endian.
///
/// | offset | bytes | field |
/// |---|---|---|
/// | 0 | 4 | `from` |
/// | 4 | 4 | `to` |
/// | 8 | 8 | `incarnation` |
/// | 16 | 8 | `sequence` |
/// | 24 | 2 | `kind` |
/// | 26 | 6 | zero |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relay {
    /// The original sender.
    pub from: Peer,
    /// The final recipient.
    pub to: Peer,
    /// The sender's.
    pub incarnation: u64,
    /// Orders the messages of that incarnation; 0 if the order does not matter.
    pub sequence: u64,
    /// Of the payload.
    pub kind: PeerKind,
}

impl Relay {
    /// The header's bytes. Their length keeps the payload aligned.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&self.from.0.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.to.0.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.incarnation.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..26].copy_from_slice(&(self.kind as u16).to_le_bytes());
        bytes
    }

    /// The header and the payload. Heartbeats and group messages need a link of their own.
    pub(super) fn split(bytes: &[u8]) -> Option<(Relay, &[u8])> {
        use PeerKind::{ClockStep, MemberStep, MeshStep, TableStep};
        let (header, payload) = bytes.split_first_chunk::<32>()?;
        let [peers, incarnation, sequence, kind] =
            std::array::from_fn(|at| u64::from_le_bytes(header.as_chunks().0[at]));
        let kind = PeerKind::from_wire(kind.try_into().ok()?)?;
        let (from, to) = (Peer(peers as u32), Peer((peers >> 32) as u32));
        matches!(kind, TableStep | MemberStep | ClockStep | MeshStep)
            .then_some((Relay { from, to, incarnation, sequence, kind }, payload))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_has_golden_bytes_and_carries_only_control_messages() {
        let (from, to, kind) = (Peer(0x101), Peer(2), PeerKind::MemberStep);
        let relay = Relay { from, to, incarnation: 3, sequence: 4, kind };
        let golden =
            b"\x01\x01\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x32\x40\0\0\0\0\0\0";
        assert_eq!(&relay.to_bytes(), golden);
        assert_eq!(Relay::split(golden), Some((relay, &[][..])));
        assert_eq!(Relay::split(&golden[..31]), None);
        for kind in [PeerKind::Relay, PeerKind::Heartbeat, PeerKind::GroupBatch] {
            assert_eq!(Relay::split(&Relay { kind, ..relay }.to_bytes()), None);
        }
    }
}
