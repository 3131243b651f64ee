//! The health conditions of shards and replicas, and their descriptions for operators. A node's replication code
//! determines them.

use forebay_core::message::peer::DiskFault;

/// Why a running shard makes no progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stall {
    /// The shard reports a fault of its disk: the disk is full, or hangs.
    Disk(DiskFault),
    /// The network between the shard and the peer that observes it loses large packets.
    LargePackets,
    /// The shard reports no fault that would explain the stall. The shard may be overloaded.
    Unexplained,
}

/// A shard's health, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// The shard's replicas keep up with the leaders of their groups.
    Current,
    /// The shard's replicas store their leaders' log entries far more slowly than the replicas on other shards.
    Slow,
    /// The shard runs, but its replicas make no progress in storing their leaders' log entries.
    Stalled(Stall),
    /// The shard does not respond.
    Unreachable,
}

impl Condition {
    /// The names that `/health` and `/status` show for this condition: the condition itself, and the cause if the shard
    /// is stalled. These names never change.
    #[must_use]
    pub fn names(self) -> (&'static str, Option<&'static str>) {
        match self {
            Condition::Current => ("current", None),
            Condition::Slow => ("slow", None),
            Condition::Stalled(Stall::Disk(DiskFault::Full)) => ("stalled", Some("disk_full")),
            Condition::Stalled(Stall::Disk(DiskFault::Hung)) => ("stalled", Some("disk_hangs")),
            Condition::Stalled(Stall::LargePackets) => ("stalled", Some("large_packets")),
            Condition::Stalled(Stall::Unexplained) => ("stalled", Some("unknown")),
            Condition::Unreachable => ("unreachable", None),
        }
    }

    /// The reason why a member on a shard in this condition is not a healthy replica. None if the shard is healthy.
    #[must_use]
    pub fn cause(self) -> Option<Cause> {
        Some(match self {
            Condition::Current => return None,
            Condition::Slow => Cause::Slow,
            Condition::Stalled(Stall::Disk(DiskFault::Full)) => Cause::FullDisk,
            Condition::Stalled(Stall::Disk(DiskFault::Hung)) => Cause::HungDisk,
            Condition::Stalled(Stall::LargePackets) => Cause::LargePackets,
            Condition::Stalled(Stall::Unexplained) => Cause::Stuck,
            Condition::Unreachable => Cause::Away,
        })
    }
}

forebay_core::listed_enum! {
    /// The problem that keeps a member from being a healthy replica.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Cause {
        /// The member's heartbeats fail in at least one direction.
        Away,
        /// The member's WAL accepts no writes.
        Stuck,
        /// The member's WAL is far slower than the WALs of other shards.
        Slow,
        /// The log entries that the member needs were trimmed from the group's log, so the member receives a snapshot
        /// instead.
        Copying,
        /// The member is far behind, and is catching up.
        Behind,
        /// The group has too few members.
        Few,
        /// The member's shard responds, but does not have the member.
        Missing,
        /// The member's disk has no space for the entries.
        FullDisk,
        /// The member's disk does not complete an operation.
        HungDisk,
        /// The link to the member loses large packets.
        LargePackets,
    }
}

impl Cause {
    /// The cause's number in peer messages.
    #[must_use]
    pub fn number(self) -> u8 {
        1 + Cause::ALL.iter().position(|cause| *cause == self).expect("all of them") as u8
    }

    /// The cause with this number in peer messages. An unknown number is decoded as `Few`.
    #[must_use]
    pub fn from_number(number: u8) -> Cause {
        let place = usize::from(number).checked_sub(1);
        place.and_then(|place| Cause::ALL.get(place)).copied().unwrap_or(Cause::Few)
    }

    /// A description for operators. `node` names the member's node.
    #[must_use]
    pub fn words(self, node: &str) -> String {
        match self {
            Cause::Away => format!("{node} is not reached"),
            Cause::Stuck => {
                format!("the WAL of {node} accepts no writes: its disk is full or hangs")
            }
            Cause::Slow => format!("the WAL of {node} is far slower than the others"),
            Cause::Copying => format!("{node} has no complete copy of the data yet"),
            Cause::Behind => format!("{node} is catching up"),
            Cause::Few => "the group has fewer than three replicas".to_owned(),
            Cause::Missing => format!("{node} does not have its replica"),
            Cause::FullDisk => format!("the WAL of {node} accepts no writes: its disk is full"),
            Cause::HungDisk => format!("the WAL of {node} accepts no writes: its disk hangs"),
            Cause::LargePackets => {
                format!(
                    "the link to {node} loses large packets; check the MTU of the network between the nodes"
                )
            }
        }
    }

    /// Whether this problem keeps the member from acknowledging any log entry.
    #[must_use]
    pub fn blocks_entries(self) -> bool {
        !matches!(self, Cause::Slow | Cause::Copying | Cause::Behind | Cause::Few)
    }
}
