//! What a shell gives a replica, and what it can look at.

use super::effect::PersistId;
use super::journal::Held;
use super::membership::MemberId;
use super::message::{ConfigurationAt, Message, Offered};
use crate::ids::{Ballot, Slot};
use crate::liveness::{Liveness, Peer};
use crate::time::Nanos;

/// The circumstances of a step.
#[derive(Clone, Copy, Debug)]
pub struct At<'a> {
    /// This machine's clock.
    pub now: Nanos,
    /// The shard's view of the other shards.
    pub liveness: &'a Liveness,
    /// A random number, to spread elections.
    pub random: u64,
}

/// What happened.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// A message arrived.
    Message {
        /// The member that sent it.
        from: MemberId,
        /// The shard that it came from.
        peer: Peer,
        /// What it says.
        message: &'a Message,
        /// The entries that came with it.
        entries: &'a [Offered<'a>],
    },
    /// Everything asked for up to this is durable.
    Persisted {
        /// The last that is.
        upto: PersistId,
    },
    /// The shard's log failed: this member takes no part any more until it is recovered.
    LogFailed,
    /// The state contains every slot up to this one.
    Applied {
        /// The last applied.
        slot: Slot,
    },
    /// A durable checkpoint contains every slot up to this one.
    Checkpointed {
        /// The last contained.
        slot: Slot,
    },
    /// Slots up to this one have left the log.
    Trimmed {
        /// The last that left.
        slot: Slot,
    },
    /// The log cannot be read up to this slot, which is chosen: whoever needs something up to there gets
    /// it elsewhere, or a snapshot.
    Unreadable {
        /// The last slot of which that is known.
        slot: Slot,
    },
    /// A snapshot is durable and is this member's state now.
    SnapshotInstalled {
        /// The last slot it contains.
        slot: Slot,
        /// Of the entry in that slot; 0 if the source did not say.
        origin: Ballot,
        /// In force after that slot.
        configuration: &'a ConfigurationAt,
    },
    /// A turn ended, something is due ([`super::Replica::next_due`]), or the liveness of a member's shard
    /// changed.
    Tick,
}

/// What a member's log and checkpoint say of it after a restart. All of it is durable.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The highest ballot promised or accepted under.
    pub promised: Ballot,
    /// Known to be chosen; at least the checkpoint's slot.
    pub chosen: Slot,
    /// The origin of the entry at `chosen`; 0 or [hearsay](Ballot::hearsay) if it was never held here.
    pub chosen_origin: Ballot,
    /// The state that recovery restored contains every slot up to here; 0 on a log replica.
    pub applied: Slot,
    /// The durable checkpoint contains every slot up to here.
    pub checkpoint: Slot,
    /// Slots up to this one are not in the log.
    pub trimmed: Slot,
    /// The configuration in force after `trimmed`, and every one accepted since, in order.
    pub configurations: Vec<ConfigurationAt>,
    /// What was accepted after `chosen`, without a gap; a damaged slot is
    /// [`super::EntryKind::Unknown`].
    pub entries: Vec<Held>,
}

/// What a member is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleName {
    /// Accepts.
    Following,
    /// Asks whether it would be promised.
    Canvassing,
    /// Asks for promises.
    Preparing,
    /// Fetches what its promises revealed.
    Learning,
    /// Leads, and may serve already.
    Leading,
}

/// Figures for operators.
#[derive(Clone, Copy, Debug)]
pub struct Figures {
    /// What it is doing.
    pub role: RoleName,
    /// The highest promised.
    pub promised: Ballot,
    /// The last slot held.
    pub last_slot: Slot,
    /// Known to be chosen.
    pub chosen_slot: Slot,
    /// In the state.
    pub applied_slot: Slot,
    /// Not in the log any more.
    pub trimmed_slot: Slot,
    /// Messages that no correct member sends.
    pub protocol_errors: u64,
}
