//! The messages between shards: the handshake, liveness, Paxos, and replica management.
//!
//! ```text
//!   dialer ── Hello ─────────────────────►  acceptor
//!          ◄─ Welcome, or HelloRefused ──              then, in both directions:
//!          ── Probe ─────────────────────►             first, to show that full-size packets arrive
//!          ── Heartbeat Ack Ask Answer ──►             core::liveness, one message each
//!          ── TimedAck ──────────────────►             an Ack that grants a longer lease
//!          ── EarlyAck ──────────────────►             an Ack that overtakes queued messages
//!          ── Remembered ────────────────►             the last known durable position of the receiver's WAL
//!          ── Standing GroupBatch ───────►             the sender's durable position; a turn's Paxos messages
//!          ── TableStep ─────────────────►             creates or drops the members of a table's groups
//!          ── MemberStep ────────────────►             monitors and replaces members
//!          ── Snapshot… ─────────────────►             transfers a full state in parts
//!          ── Range… ────────────────────►             transfers the key ranges in which two replicas differ
//!          ── DigestStep ────────────────►             compares replicas
//!          ── LeaveStep ─────────────────►             a node is about to shut down
//!          ── ClockStep ─────────────────►             compares the nodes' clocks
//!          ── KeepAlive ─────────────────►             sent when the link is otherwise idle
//! ```
//!
//! These messages use the same frames as client messages, but have their own [`PeerKind`]s, so
//! neither can be mistaken for the other. Correlation ids are 0, because this is not a
//! request-response protocol: every message may be lost.
//!
//! [`decode`] is the trust boundary. It validates the archive (bytecheck) and then its content, and
//! returns a specific error. A message that passes cannot make [`crate::liveness`] or
//! [`crate::paxos`] panic or overflow a number, and holds no more memory than its frame did.
//!
//! | kind | limits, besides the frame's |
//! |---|---|
//! | Hello, Welcome, HelloRefused | fixed size, [`HANDSHAKE_FRAME_BYTES_MAX`] |
//! | Heartbeat, Answer | [`CLAIMS_MAX`] claims |
//! | GroupBatch | [`BATCH_MESSAGES_MAX`] messages; each entry [`ENTRY_BYTES_MAX`]; slots below 2^62, rounds below 2^43 |
//! | DigestStep, LeaveStep, ClockStep | fixed size |
//! | TableStep, MemberStep | a body of [`DESCRIPTION_BYTES_MAX`] |
//! | Relay | one TableStep, MemberStep, ClockStep or MeshStep |
//! | SnapshotPart | [`snapshot::PART_BYTES_MAX`] of entries |
//! | RangeRequest, RangeResponse | [`ranges::RANGES_MAX`] ranges; [`ranges::RESPONSE_BYTES`] and one item |
//! | Promise in it | [`RUNS_MAX`] runs, [`CONFIGURATIONS_MAX`] configurations |

mod batch;
mod clock;
mod decode;
mod digest;
mod error;
mod group;
mod hello;
mod leave;
mod load;
mod marks;
mod member;
mod mesh;
mod pair;
pub mod ranges;
pub mod snapshot;
mod table;
#[cfg(test)]
mod tests;
mod wal_check;

pub use batch::{
    BATCH_BYTES, BATCH_MESSAGES_MAX, BatchBuilder, BatchReader, ENTRY_BYTES_MAX, Entries, Entry,
    GroupMessage, Pushed, Route,
};
pub use clock::{ArchivedClockStep, ClockStep};
pub use decode::{PeerFrame, decode};
pub use digest::{ArchivedDigestStep, DigestMessage, DigestStep};
pub use error::PeerError;
pub use group::{CONFIGURATIONS_MAX, ROUND_MAX, RUNS_MAX, SLOT_MAX};
pub use hello::{
    ArchivedHello, ArchivedHelloRefused, ArchivedWelcome, Authentication, Expected, Hello,
    HelloRefusal, HelloRefused, Identity, Welcome,
};
pub use leave::{ArchivedLeaveStep, LeaveAnswer, LeaveMessage, LeaveStep, Leaves};
pub use load::{GroupLoad, LOADS_MAX};
pub use marks::Marks;
pub use member::{ArchivedMemberFrame, DiskFault, GroupReport, MemberFrame, MemberStep};
pub use mesh::{Absence, MeshStep, Relay, ShardReport};
pub use pair::{
    Ack, Answer, ArchivedAck, ArchivedAnswer, ArchivedAsk, ArchivedHeartbeat, ArchivedKeepAlive,
    Ask, CLAIMS_MAX, EarlyAck, Heartbeat, KeepAlive, Probe, TimedAck,
};
pub use ranges::{Differences, RangeRequest, RangeResponse, Ranges};
pub use snapshot::{
    NoteKind, SnapshotAsk, SnapshotHead, SnapshotMessage, SnapshotNote, SnapshotPart,
};
pub use table::{ArchivedTableStep, DESCRIPTION_BYTES_MAX, StepKind, TableStep};
pub use wal_check::{ArchivedRemembered, ArchivedStanding, Remembered, Standing};

use crate::version::ClusterVersion;

/// Oldest version of this protocol that this program speaks.
pub const PEER_PROTOCOL_OLDEST: u16 = ClusterVersion::OLDEST.protocol();
/// Newest version of this protocol that this program speaks.
pub const PEER_PROTOCOL_NEWEST: u16 = ClusterVersion::NEWEST.protocol();

/// A frame of the handshake is no longer than this; nobody need hold more for a stranger.
pub const HANDSHAKE_FRAME_BYTES_MAX: usize = 512;

crate::listed_enum! {
    /// What a peer's frame carries. The numbers are the wire's; they are never reused, and differ from
    /// those of [`super::Kind`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    #[repr(u16)]
    pub enum PeerKind {
        /// [`Hello`]
        Hello = 0x4001,
        /// [`Welcome`]
        Welcome = 0x4002,
        /// [`HelloRefused`]
        HelloRefused = 0x4003,
        /// [`KeepAlive`]
        KeepAlive = 0x4004,
        /// [`Heartbeat`]
        Heartbeat = 0x4011,
        /// [`Ack`]
        Ack = 0x4012,
        /// [`Ask`]
        Ask = 0x4013,
        /// [`Answer`]
        Answer = 0x4014,
        /// Made by [`BatchBuilder`], read by [`BatchReader`].
        GroupBatch = 0x4021,
        /// [`TableStep`]
        TableStep = 0x4031,
        /// [`MemberStep`]
        MemberStep = 0x4032,
        /// [`SnapshotAsk`]
        SnapshotAsk = 0x4041,
        /// [`SnapshotPart`]
        SnapshotPart = 0x4042,
        /// [`SnapshotNote`]
        SnapshotNote = 0x4043,
        /// [`RangeRequest`]
        RangeRequest = 0x4044,
        /// [`RangeResponse`]
        RangeResponse = 0x4045,
        /// [`DigestStep`]
        DigestStep = 0x4061,
        /// [`Standing`]
        Standing = 0x4051,
        /// [`Remembered`]
        Remembered = 0x4052,
        /// [`LeaveStep`]
        LeaveStep = 0x4071,
        /// [`ClockStep`]
        ClockStep = 0x4081,
        /// [`MeshStep`]
        MeshStep = 0x4091,
        /// [`Relay`]
        Relay = 0x4092,
        /// [`Probe`]
        Probe = 0x4005,
        /// [`EarlyAck`]
        EarlyAck = 0x4015,
        /// [`TimedAck`]
        TimedAck = 0x4016,
    }
}

impl PeerKind {
    /// The kind with this number, if there is one.
    #[must_use]
    pub fn from_wire(number: u16) -> Option<PeerKind> {
        PeerKind::ALL.into_iter().find(|kind| *kind as u16 == number)
    }

    /// The version of the kind's layout that this program writes, which is also the newest it
    /// reads.
    #[must_use]
    pub fn version(self) -> u16 {
        1
    }
}

/// A message between shards, with its kind.
pub trait PeerMessage {
    /// What the frame header says; [`PeerKind::version`] has the layout's version.
    const KIND: PeerKind;
}

macro_rules! peer_messages {
    ($($name:ident $(<$life:lifetime>)?,)*) => {
        $(impl $(<$life>)? PeerMessage for $name $(<$life>)? {
            const KIND: PeerKind = PeerKind::$name;
        })*
    };
}

peer_messages! { Hello, Welcome, HelloRefused, KeepAlive, Heartbeat<'a>, Ack, Ask, Answer<'a>,
TableStep<'a>, SnapshotAsk<'a>, SnapshotPart<'a>, SnapshotNote, DigestStep, Standing, Remembered,
LeaveStep, ClockStep, MeshStep, RangeRequest<'a>, RangeResponse<'a>, Probe<'a>, EarlyAck,
TimedAck, }

impl PeerMessage for MemberFrame<'_> {
    const KIND: PeerKind = PeerKind::MemberStep;
}
