//! The messages between the members of one group.
//!
//! Messages contain slot ranges, never entry bytes. The sending shell attaches the entries of an
//! `Accept` or `Fetched`, and the receiving shell stages them and passes them in as [`Offered`]s. A
//! shell may shorten a range to fit a frame; the rest is recovered like a lost message. Any message
//! may be lost, delayed, duplicated or reordered.
//!
//! | message | from | to | when |
//! |---|---|---|---|
//! | Canvass | would-be candidate | all members | no leader is known, or a quorum does not hear it |
//! | CanvassAnswer | member | would-be candidate | immediately |
//! | Prepare | candidate | all members | a quorum answered the canvass with yes |
//! | Promise | member | candidate | the promise is durable |
//! | Refused | member | sender of a lower ballot, or of one that it may not promise yet | immediately |
//! | Fetch | candidate | member | its promise revealed entries that the candidate lacks |
//! | Fetched | member | candidate | immediately |
//! | Accept | leader | members | a turn ended with entries to send |
//! | Chosen | leader | members | the watermark moved and no Accept carries it; the leader needs a response |
//! | Accepted | member | leader | entries became durable; a gap; a duplicate; on request; a checkpoint |
//! | Trimmed | leader | member | the entries that the member needs next are trimmed from the leader's log |
//! | Reserve | leader | members | a leader transfer starts |
//! | Relinquish | owner of a ballot | members | a leader transfer; a candidate, or a leader without a live quorum, gives up; the owner has restarted |

use super::effect::Handle;
use super::membership::Configuration;
use crate::ids::{Ballot, Slot};
use crate::liveness::Epoch;
use crate::paxos::MemberId;

/// Slots `first..=last`, all accepted under one ballot and with one origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Run {
    /// The first slot.
    pub first: Slot,
    /// The last slot.
    pub last: Slot,
    /// The ballot under which they were accepted; meaningless if they are unknown.
    pub ballot: Ballot,
    /// The ballot under which they were first proposed.
    pub origin: Ballot,
    /// The first entry is the no-op with which the origin's leadership began.
    pub begins_lead: bool,
    /// The member's log is corrupt here, so it may have accepted anything up to its promised
    /// ballot.
    pub unknown: bool,
}

/// A configuration and the slot of its entry; it governs the slots after that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConfigurationAt {
    /// Slot of the entry; 0 for the group's first configuration.
    pub slot: Slot,
    /// The members from there on.
    pub configuration: Configuration,
}

impl ConfigurationAt {
    /// See [`Configuration::without_learners`].
    #[must_use]
    pub fn without_learners(&self) -> ConfigurationAt {
        ConfigurationAt { slot: self.slot, configuration: self.configuration.without_learners() }
    }
}

/// The state that a member reports with its promise.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PromiseReport {
    /// The epoch under which its shard supports the candidate's shard, if it does.
    pub epoch: Option<Epoch>,
    /// Everything up to here is chosen, and held (or trimmed).
    pub chosen: Slot,
    /// The origin of the entry at `chosen`; 0 if this member does not know it.
    pub chosen_origin: Ballot,
    /// The last slot trimmed from its log, which two checkpoints contain.
    pub trimmed: Slot,
    /// The entries that it has accepted above `chosen`, in slot order.
    pub runs: Vec<Run>,
    /// The active configuration at `chosen`, and those accepted above it.
    pub configurations: Vec<ConfigurationAt>,
}

/// Why a member refuses a ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BallotRefusal {
    /// The member has promised a higher ballot. The sender stops using its own.
    Promised,
    /// The member supports the current leader, or may have before it restarted. The sender retries.
    Supporting,
    /// The configuration chosen at `slot` does not list the sender.
    NotAMember {
        /// Slot of that configuration's entry.
        slot: Slot,
    },
    /// The refusing member is new, and does not know its group yet. The leader then sends Trimmed
    /// first.
    Unconfigured,
    /// The sender's log ends before the refusing member's log begins, so the sender needs a
    /// snapshot.
    TooFarBehind {
        /// The refusing member's trimmed slot.
        trimmed: Slot,
    },
}

/// A message between two members of a group. Rare large fields are boxed,
/// because every message is moved several times between the socket and the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    /// Pre-vote: asks whether the receiver would promise this ballot. It changes no state.
    Canvass {
        /// The ballot that the sender would use.
        ballot: Ballot,
        /// The last slot that it holds.
        last: Slot,
        /// The slot of the newest configuration that it knows to be chosen.
        configuration_slot: Slot,
    },
    /// A positive answer to a canvass.
    CanvassAnswer {
        /// The ballot of the canvass.
        ballot: Ballot,
    },
    /// Paxos phase 1a: promise to accept nothing below this ballot, and report what you have
    /// accepted.
    Prepare {
        /// The candidate's ballot.
        ballot: Ballot,
        /// The last slot that it holds.
        last: Slot,
        /// The slot of the newest configuration that it knows to be chosen.
        configuration_slot: Slot,
    },
    /// Paxos phase 1b: the promise, sent once it is durable.
    Promise {
        /// The promised ballot.
        ballot: Ballot,
        /// What the member holds.
        report: Box<PromiseReport>,
    },
    /// Rejects a ballot.
    Refused {
        /// The rejected ballot.
        ballot: Ballot,
        /// The highest ballot that the member has promised.
        promised: Ballot,
        /// The reason.
        reason: BallotRefusal,
    },
    /// Requests the entries that the receiver holds in this range.
    Fetch {
        /// The candidate's ballot. The receiver answers only while this is its promised ballot.
        ballot: Ballot,
        /// The first slot.
        first: Slot,
        /// The last slot.
        last: Slot,
    },
    /// The response to a Fetch, with the entries attached.
    Fetched {
        /// The ballot of the Fetch.
        ballot: Ballot,
        /// The slot of the first attached entry.
        first: Slot,
    },
    /// Paxos phase 2a: accept the attached entries.
    Accept {
        /// The leader's ballot.
        ballot: Ballot,
        /// The slot of the first attached entry.
        first: Slot,
        /// The leader's chosen watermark.
        chosen: Slot,
        /// Two storage replicas' checkpoints hold everything up to here.
        trim: Slot,
    },
    /// Announces the chosen watermark. The receiver responds with Accepted if `ask` is set, or if
    /// it misses entries.
    Chosen {
        /// The leader's ballot.
        ballot: Ballot,
        /// The leader's chosen watermark.
        chosen: Slot,
        /// The leader's last slot, so that a lost Accept is noticed.
        last: Slot,
        /// Two storage replicas' checkpoints hold everything up to here.
        trim: Slot,
        /// The leader needs a response.
        ask: bool,
    },
    /// Paxos phase 2b: reports cumulatively what the member holds.
    Accepted {
        /// The leader's ballot.
        ballot: Ballot,
        /// The member holds every slot up to here as the leader proposed it, at least in memory.
        held: Slot,
        /// Those slots are durable up to here. This is the acknowledgement.
        durable: Slot,
        /// The last slot that the member knows to be chosen.
        chosen: Slot,
        /// The last slot in the member's overlay or tree; 0 if it has neither.
        applied: Slot,
        /// The last slot in the member's durable checkpoint.
        checkpoint: Slot,
        /// The member misses entries after `held`.
        gap: bool,
        /// The epoch under which its shard supports the leader's shard, if it does.
        epoch: Option<Epoch>,
    },
    /// The leader's log is trimmed up to `base`. The receiver starts its log after it, or fetches a
    /// snapshot.
    Trimmed {
        /// The leader's ballot.
        ballot: Ballot,
        /// A chosen slot that is in the checkpoints of two storage replicas (or of the only one).
        /// For a removed member, it is at least the slot of the removal.
        base: Slot,
        /// The active configuration after `base`.
        configuration: Box<ConfigurationAt>,
        /// Opaque to Paxos: the group's key range and newest splits
        /// ([`crate::split::Lineage::encode`]), if it was ever split.
        lineage: Box<[u8]>,
    },
    /// The sender is about to transfer leadership. A member that writes the successor's ballot to
    /// its WAL now can later promise it without waiting for the disk.
    Reserve {
        /// The leader's ballot.
        ballot: Ballot,
        /// The successor's ballot.
        next: Ballot,
    },
    /// The sender no longer leads or serves under this ballot.
    Relinquish {
        /// The sender's ballot.
        ballot: Ballot,
        /// The member that starts an election immediately, if the leader named one.
        successor: Option<MemberId>,
    },
}

// A message fits in two cache lines.
const _: () = assert!(size_of::<Message>() <= 128);

/// The kinds of log entries that Paxos distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// The first entry of every leader. It changes nothing.
    NoOp,
    /// A put or a delete.
    Data,
    /// A membership change.
    Configuration,
    /// A split of the group's partition.
    Split,
    /// The log is corrupt at this slot.
    Unknown,
}

impl EntryKind {
    /// Whether the shell keeps bytes for it, under a handle.
    #[must_use]
    pub fn is_staged(self) -> bool {
        matches!(self, EntryKind::Data | EntryKind::Split)
    }
}

/// The content of a received entry, as far as Paxos needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload<'a> {
    /// A no-op.
    NoOp,
    /// A put or a delete, which is opaque to Paxos.
    Data,
    /// The members after this slot.
    Configuration(&'a Configuration),
    /// A split, with the configuration that it restates. It has an effect only if that
    /// configuration is active.
    Split(&'a ConfigurationAt),
}

/// An entry that came with a message and is staged under `handle`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offered<'a> {
    /// The shell's handle to the staged bytes.
    pub handle: Handle,
    /// Their length.
    pub bytes: u32,
    /// The entry's content.
    pub payload: Payload<'a>,
    /// The ballot under which it was first proposed.
    pub origin: Ballot,
}
