//! Messages between the shards of a node, and from the node to its shards.

use std::sync::Arc;

use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableDescription;

use crate::audit::Record;
use crate::cluster::{CapacityNotice, FileSettings, Topology};
use crate::quotas::{QuotaStates, UsageReport};
use crate::rights::Policy;

/// A message to another shard of the node.
#[derive(Debug)]
pub struct Mail {
    /// The recipient.
    pub to: ShardId,
    /// The message.
    pub message: ShardMessage,
}

/// A message to a shard, from another shard or from the node.
#[derive(Debug)]
pub enum ShardMessage {
    /// Create the recipient's partitions of this table.
    CreatePartitions {
        /// The table, or a part of it.
        description: Box<TableDescription>,
        /// No incarnation of the recipient before this one was asked for them; 0 if the sender cannot tell.
        first_incarnation: u64,
        /// They reject clients' writes until the table is opened.
        is_closed: bool,
        /// The shard to notify when they exist.
        from: Peer,
    },
    /// The sender's partitions exist durably.
    PartitionsCreated {
        /// The table.
        table: TableId,
        /// The first partition's group, if the order covered only a part of the table.
        part: Option<GroupId>,
        /// The sender.
        from: Peer,
    },
    /// The sender will never create some of its partitions, because it may have lost them with its WAL.
    PartitionsDeclined {
        /// The table.
        table: TableId,
        /// As in [`ShardMessage::PartitionsCreated`].
        part: Option<GroupId>,
        /// The sender.
        from: Peer,
    },
    /// The sender has the table as closed.
    StillClosed {
        /// The table.
        table: TableId,
        /// The shard to notify if it is open.
        from: Peer,
    },
    /// The table is open to clients.
    Opened {
        /// The table.
        table: TableId,
    },
    /// Drop the recipient's partitions of this table.
    DropPartitions {
        /// The table.
        table: TableId,
        /// The shard to notify when they are dropped.
        from: Peer,
    },
    /// The sender's partitions are durably dropped.
    PartitionsDropped {
        /// The table.
        table: TableId,
        /// The sender.
        from: Peer,
    },
    /// Close the recipient's partitions of this deleted table to clients.
    RetirePartitions {
        /// The table.
        table: TableId,
        /// The shard to notify if they have logged that.
        from: Peer,
    },
    /// The sender's partitions have logged that, or the sender has stopped serving them because it drops them.
    PartitionsRetired {
        /// The table.
        table: TableId,
        /// It reports instead that full disks keep a partition that it leads from taking writes.
        is_disk_full: bool,
        /// The sender.
        from: Peer,
    },
    /// This partition of the table of homes decides nothing more, and has no unfinished commit.
    HomeDrained(Box<PartitionRecord>),
    /// Sets a table's capacity.
    Capacity {
        /// The table.
        table: TableId,
        /// The capacity.
        notice: CapacityNotice,
    },
    /// The sizes of the sender's partitions that are under quotas.
    Usage {
        /// The report.
        report: UsageReport,
        /// The shard that gets the response.
        from: Peer,
    },
    /// The response to [`ShardMessage::Usage`].
    QuotaStates(QuotaStates),
    /// Append these records to the audit log.
    Audit {
        /// The batch's id.
        id: u64,
        /// All are of one log.
        records: Vec<Record>,
        /// The shard to notify if they are chosen.
        from: Peer,
    },
    /// The batch with this id is chosen.
    Audited(u64),
    /// Asks for the policy of certificates.
    AskPolicy {
        /// The revision that the sender has.
        revision: u64,
        /// The sender misses most nodes, and wants [`ShardMessage::LeadsSystem`] too. Release 0.5.0 ignores this.
        seeks_leader: bool,
        /// The sender.
        from: Peer,
    },
    /// The sender leads the system group, and holds its lease.
    LeadsSystem,
    /// Sets the policy, if it is newer.
    Policy(Arc<Policy>),
    /// Sets the cluster's topology.
    Topology {
        /// All nodes.
        topology: Arc<Topology>,
        /// The cluster is new: its founders create the system group.
        bootstrap: bool,
    },
    /// The kernel has switched to a clock that stops while the hypervisor pauses the machine.
    ClockMayStop,
    /// An operator has accepted the time to which the clocks have jumped.
    AcceptTime,
    /// Suspends or resumes the dialing of peers, as the node's [locator](crate::locator) decides.
    Hold(bool),
    /// The node has read its configuration file.
    File(Arc<FileSettings>),
    /// The node is about to stop. The shard finds out whether its groups keep their quorums, and
    /// publishes the result in its metrics.
    Leave,
}
