//! The wire form of the messages of [`crate::liveness`]: one frame per message, a few per second.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

use super::error::PeerError;
use crate::liveness::{Epoch, PairMessage, Peer};
use crate::time::Nanos;

/// Shards whose support one heartbeat claims, at most: 1024 nodes of 16 shards.
pub const CLAIMS_MAX: usize = 16_384;

/// Bytes came, so the sender lives; says nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct KeepAlive {
    /// How many of them went before on this connection; for people who look at packets.
    pub count: u64,
}

/// The first message after the handshake. It arrives only if the path carries full-size packets.
#[derive(Debug, Archive, Serialize)]
pub struct Probe<'a> {
    /// Zeros.
    #[rkyv(with = InlineAsBox)]
    pub padding: &'a [u8],
}

impl Probe<'_> {
    /// A probe that fills a jumbo frame of 9,000 bytes.
    pub const FULL_SIZE: Probe<'static> = Probe { padding: &[0; 9_000] };
}

/// [`PairMessage::Heartbeat`]
#[derive(Debug, Archive, Serialize)]
pub struct Heartbeat<'a> {
    /// Of the sender.
    pub incarnation: u64,
    /// On the sender's clock, in nanoseconds.
    pub sent_at: u64,
    /// [`Peer`]s.
    #[rkyv(with = InlineAsBox)]
    pub claims: &'a [u32],
}

/// A [`PairMessage::Ack`] that grants [`Ack::LEASE_NANOS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct Ack {
    /// The heartbeat's incarnation.
    pub incarnation: u64,
    /// The heartbeat's `sent_at`.
    pub echo: u64,
    /// Of the epoch.
    pub epoch_incarnation: u64,
    /// Of the epoch.
    pub epoch_count: u32,
}

impl Ack {
    /// The lease of all releases that have no setting for it.
    pub const LEASE_NANOS: u64 = 400 * Nanos::PER_MILLI;
}

/// A [`PairMessage::Ack`] that grants any duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct TimedAck {
    /// The other fields.
    pub ack: Ack,
    /// The granted duration.
    pub lease_nanos: u64,
}

/// An acknowledgement that overtakes queued messages. The same one follows behind those messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct EarlyAck(pub TimedAck);

/// [`PairMessage::Ask`]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize)]
pub struct Ask {
    /// The silent [`Peer`].
    pub about: u32,
}

/// [`PairMessage::Answer`]
#[derive(Debug, Archive, Serialize)]
pub struct Answer<'a> {
    /// The [`Peer`] asked about.
    pub about: u32,
    /// The answering shard supports it.
    pub hears: bool,
    /// [`Peer`]s that its last heartbeat claimed.
    #[rkyv(with = InlineAsBox)]
    pub claims: &'a [u32],
}

fn claims(archived: &[rkyv::rend::u32_le]) -> Result<Vec<Peer>, PeerError> {
    let count = archived.len();
    if count > CLAIMS_MAX {
        return Err(PeerError::TooMany { what: "claims", count, max: CLAIMS_MAX });
    }
    Ok(archived.iter().map(|peer| Peer(peer.to_native())).collect())
}

impl ArchivedHeartbeat<'_> {
    pub(super) fn to_message(&self) -> Result<PairMessage, PeerError> {
        Ok(PairMessage::Heartbeat {
            incarnation: self.incarnation.to_native(),
            sent_at: Nanos(self.sent_at.to_native()),
            claims: claims(&self.claims)?,
        })
    }
}

impl ArchivedTimedAck {
    pub(super) fn to_message(&self) -> PairMessage {
        self.ack.granting(self.lease_nanos.to_native())
    }
}

impl ArchivedAck {
    pub(super) fn granting(&self, lease_nanos: u64) -> PairMessage {
        PairMessage::Ack {
            lease_nanos,
            incarnation: self.incarnation.to_native(),
            echo: Nanos(self.echo.to_native()),
            epoch: Epoch {
                incarnation: self.epoch_incarnation.to_native(),
                count: self.epoch_count.to_native(),
            },
        }
    }
}

impl ArchivedAsk {
    pub(super) fn to_message(&self) -> PairMessage {
        PairMessage::Ask { about: Peer(self.about.to_native()) }
    }
}

impl ArchivedAnswer<'_> {
    pub(super) fn to_message(&self) -> Result<PairMessage, PeerError> {
        Ok(PairMessage::Answer {
            about: Peer(self.about.to_native()),
            hears: self.hears,
            claims: claims(&self.claims)?,
        })
    }
}
