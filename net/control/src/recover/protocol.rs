//! The admin commands of a recovery, and their responses. Each command is idempotent.

use std::collections::BTreeSet;

use forebay_core::archive::ClusterArchive;
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_dynamodb::auth::{AccessKey, Change};
use serde::{Deserialize, Serialize};

use super::{Bytes, Seal, encoded};
use crate::cluster::Topology;
use crate::rights::Policy;

/// A replica, and the shard that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaId {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's member id.
    pub member: MemberId,
    /// The shard that holds the replica.
    pub peer: Peer,
}

/// A request to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverCommand {
    /// Counts the groups that the shard serves.
    Count,
    /// Lists the shard's replicas from this position on. The first page is at 0.
    Survey(u32),
    /// Reads the node's copies of the table definitions after this id. Only for shard 0.
    Definitions(TableId),
    /// Reads a replica's reserved rows.
    Inspect(ReplicaId),
    /// Asks whether a replica has applied the archive's record with this position and hash.
    HasRecord(ReplicaId, u64, u64),
    /// Reads a replica's items from this key on. A reserved key reads the reserved rows instead. The system group's
    /// items come without secrets and audit records.
    Read(ReplicaId, Bytes),
    /// Permanently shuts out the nodes that the list has removed, and ends every other recovery session. The command is
    /// done once that is durable.
    Bar {
        /// Identifies one run of the command.
        session: u64,
        /// The node list.
        topology: Topology,
        /// Whether the shard's own drive is lost too.
        bars_drive: bool,
    },
    /// Executes one step of the recovery session with this id. The shard rejects it unless the last
    /// [`RecoverCommand::Bar`] since its start came from that session.
    Step(u64, RecoverStep),
}

/// One change that a recovery makes. A step with a ballot needs a replica that was forced to lead under that ballot,
/// which orders the step after all earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverStep {
    /// Creates an empty replica of an [unreleased](super::is_unreleased) group.
    Create {
        /// The partition's record, which lists the new replica as its only member.
        #[serde(with = "encoded")]
        record: PartitionRecord,
        /// The table's record and settings; empty for the system group.
        definition: Bytes,
    },
    /// Forces a replica to lead: see [`forebay_core::paxos::Replica::force`]. The response has the ballot once the
    /// replica has applied its log.
    Force {
        /// The future leader.
        replica: ReplicaId,
        /// The surviving replicas, including the future leader.
        survivors: Vec<ReplicaId>,
        /// The group's highest known ballot.
        seen: Ballot,
    },
    /// Proposes a prefix of these rows, unchanged. An empty value deletes its key.
    Write(ReplicaId, Ballot, Vec<(Bytes, Bytes)>),
    /// Replaces the system group's access keys, if this revision is newer.
    RestoreKeys(ReplicaId, Ballot, u64, Vec<AccessKey>),
    /// Replaces those entries of the system group's access list that are older than these. Since cluster version 17.
    RestoreAccess(ReplicaId, Ballot, Vec<Change>),
    /// Reads the access keys and pairings of this replica of the system group into its shard's memory. Secrets never
    /// travel to the command. Since cluster version 17.
    KeepSecrets(ReplicaId),
    /// Proposes the secrets that the shard has kept to its new replica of the system group. Since cluster version 17.
    WriteSecrets(ReplicaId, Ballot),
    /// Lets the group serve. The step is done once the group serves.
    Release(ReplicaId, Ballot),
    /// Drops a replica that does not serve.
    Discard(ReplicaId),
    /// Records that this group is now the partition at its first key. Only for the system group's leader.
    Record(#[serde(with = "encoded")] PartitionRecord),
    /// Reports that a base table and its derived tables may have lost writes. `true` marks a table in which a range
    /// restarts empty. Only for the system group's leader.
    Resync(TableId, BTreeSet<(TableId, bool)>),
    /// Waits until the earlier steps are chosen. They are chosen if the response has the same ballot as their
    /// responses. Only for the system group's leader.
    Flush,
    /// Adds a record with this table and detail to the audit log.
    Audit(String, String),
}

/// A shard's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverAnswer {
    /// The response to [`RecoverCommand::Count`]. The system group's leader adds the number of all groups.
    Count(usize, Option<usize>),
    /// The response to [`RecoverCommand::Survey`].
    Survey(ShardSurvey),
    /// The response to [`RecoverCommand::Definitions`]. The last page has no table.
    Definitions(Vec<(TableId, Bytes)>, Option<ClusterArchive>, Policy),
    /// The response to [`RecoverCommand::Inspect`].
    Details(ReplicaDetails),
    /// The response to [`RecoverCommand::HasRecord`].
    HasRecord(bool),
    /// The response to [`RecoverCommand::Read`], with the key at which the next page starts.
    Rows(Vec<(Bytes, Bytes)>, Option<Bytes>),
    /// The number of rows that were proposed.
    Written(usize),
    /// The step is done, under this ballot.
    Ballot(Ballot),
    /// The step is done.
    Done,
    /// The shard is waiting for what the text describes. The sender should repeat the command.
    Later(String),
    /// The replica or the leader is not the one that the sender has seen.
    Changed,
    /// A page of the replica is corrupt.
    Corrupt,
}

/// A shard's drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// The data directory on the drive.
    pub path: String,
    /// Whether the node will never open the shard's files there again.
    pub is_barred: bool,
}

/// One page of a shard's replicas, with the state of its drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSurvey {
    /// The responding node.
    pub node_id: [u8; 16],
    /// The shard's drive.
    pub drive: Drive,
    /// Whether the shard runs without its drive.
    pub is_driveless: bool,
    /// The free space on the drive.
    pub free_bytes: u64,
    /// The shard's clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The highest ballot under which a leader of the system group has announced itself.
    pub system_ballot: Ballot,
    /// The replicas of this page.
    pub replicas: Vec<ReplicaReport>,
    /// Where the next page starts.
    pub next: Option<u32>,
}

/// A replica's current role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// The replica leads, and holds a lease.
    Serving,
    /// The replica takes part in Paxos.
    Voting,
    /// A recovery has forced the replica to lead, but has not let it serve yet.
    Forced,
    /// The replica was removed, or has lost its WAL.
    Ended,
    /// The replica's log contradicts its leader's.
    Contradicted,
}

/// The state of one replica, as far as its shard knows it without reading a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The replica's group, member id and shard.
    pub id: ReplicaId,
    /// The id of the replica's table; 0 for the system group.
    pub table: TableId,
    /// The replica's key range, as of its applied slot.
    #[serde(with = "encoded")]
    pub range: KeyRange,
    /// The epoch of that range.
    pub epoch: u64,
    /// The group whose split created this one.
    pub parent: Option<GroupId>,
    /// The replica's role in the group.
    pub activity: Activity,
    /// The active configuration, and the pending ones.
    #[serde(with = "encoded")]
    pub configurations: Vec<ConfigurationAt>,
    /// The highest ballot that the replica has promised.
    pub promised: Ballot,
    /// The slot after which the replica's log begins.
    pub trimmed: Slot,
    /// The last slot in the replica's log.
    pub last: Slot,
    /// The last applied slot. None if the replica has no complete and intact state.
    pub applied: Option<Slot>,
    /// Whether the replica's state has a corrupt page.
    pub is_corrupt: bool,
    /// On a leader: the revision of the table's features that the partition follows.
    pub revision: u64,
    /// On a leader: the overdue transactions.
    pub transactions: Vec<OpenTransaction>,
}

/// A transaction with locks or an unfinished commit in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// When the transaction's attempt began, in microseconds since 1970.
    pub start_micros: u64,
    /// The attempt's id.
    pub id: u64,
    /// When the transaction was prepared in this partition; 0 from a node before cluster version 16.
    #[serde(default)]
    pub prepared_micros: u64,
    /// The id of the table that holds the transaction's decision; 0 from a node before cluster version 16.
    #[serde(default)]
    pub home_table: u64,
    /// The encoded keys that the transaction has locked in this partition.
    pub keys: Vec<Bytes>,
}

/// The contents of a replica's reserved rows. Times are in microseconds since 1970, and 0 if absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// The description of the replica's table.
    pub description: Bytes,
    /// The time of the replica's last record for the archive.
    pub feed_micros: u64,
    /// The time of the replica's last record for other consumers.
    pub queue_micros: u64,
    /// The time up to which the replica has all acknowledged writes. A forced replica's later records prove nothing,
    /// because they may be a deposed leader's, which no quorum has chosen.
    pub chosen_micros: u64,
    /// When heartbeats last showed the replica to be current. A restart forgets this time.
    pub current_micros: u64,
    /// Transactions that began at or before this time cannot commit in the partition.
    pub transaction_floor_micros: u64,
    /// Whether the partition is the child of one with a change queue.
    pub is_heir: bool,
    /// The stored result of the partition's last recovery.
    pub seal: Option<Seal>,
    /// The [recovery time](forebay_core::changes::feed::RunUpdate::recovered_micros) that the archive's runs carry.
    #[serde(default)]
    pub recovered_micros: u64,
    /// All open transactions in the partition.
    pub transactions: Vec<OpenTransaction>,
}
