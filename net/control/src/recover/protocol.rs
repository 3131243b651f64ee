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

/// A command that `forebay admin recover` sends to one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverCommand {
    /// Counts the groups that the shard leads and serves under a valid lease.
    Count,
    /// Lists one page of the shard's replicas. The field is the position at which the page starts: 0 for the first
    /// page, and the previous page's `next` otherwise.
    Survey(u32),
    /// Reads one page of the table definitions that the node keeps locally, beginning after the table with this id.
    /// Only shard 0 accepts this command.
    Definitions(TableId),
    /// Reads a replica's reserved rows: the rows of its B-tree that are not items, such as change records and locks.
    Inspect(ReplicaId),
    /// Asks whether a replica has applied a given record of the change log, which the sender has found in the archive.
    /// The two numbers are the record's position and its hash.
    HasRecord(ReplicaId, u64, u64),
    /// Reads the next batch of a replica's items, beginning at the given key. If that key belongs to a reserved row (a
    /// B-tree row that is not an item), the command reads reserved rows instead of items. For the system group, secrets
    /// and audit records are left out.
    Read(ReplicaId, Bytes),
    /// Makes the shard permanently reject the nodes that `topology` lists as removed, and ends every other recovery
    /// session on the shard. The shard reports the command as done once the removal of those nodes is durable.
    Bar {
        /// The id of the recovery session, which is one execution of `forebay admin recover`.
        session: u64,
        /// The cluster's list of nodes, with the lost nodes removed.
        topology: Topology,
        /// Whether the receiving shard's own drive is lost too. The node then never opens the shard's files on that
        /// drive again.
        bars_drive: bool,
    },
    /// Executes one step of the recovery session with this id. The shard rejects the step unless the last
    /// [`RecoverCommand::Bar`] that the shard has received since it started came from that session.
    Step(u64, RecoverStep),
}

/// One change that a recovery makes. A step that carries a ballot is executed only by a replica that the `Force` step
/// has made leader, and that still leads under that ballot. All steps with one ballot thus go into the same leader's
/// log, where each takes effect after the earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverStep {
    /// Creates an empty replica of a new group. The group is [unreleased](super::is_unreleased): it serves no request
    /// until the `Release` step.
    Create {
        /// The partition's record, which lists the new replica as its only member.
        #[serde(with = "encoded")]
        record: PartitionRecord,
        /// The table's record and settings; empty for the system group.
        definition: Bytes,
    },
    /// Forces a replica to become its group's leader, even if the surviving replicas are no quorum: see
    /// [`forebay_core::paxos::Replica::force`]. Once the replica has applied its log, the response has the ballot under
    /// which it leads.
    ///
    /// Without `survivors`, the replica does not lead, and never votes again. It applies the rest of its own log, so
    /// that the recovery can copy its items. Only a replica that reports a `log_end` gets this form.
    Force {
        /// The future leader.
        replica: ReplicaId,
        /// The surviving replicas, including the future leader.
        survivors: Vec<ReplicaId>,
        /// The highest ballot that the recovery has seen in the group. The replica that is forced to lead chooses a
        /// higher ballot.
        seen: Ballot,
    },
    /// Proposes these rows (keys and values) to the replica's log, unchanged. A row with an empty value deletes its
    /// key. The shard may propose only the first few rows, and responds with the number that it has proposed.
    Write(ReplicaId, Ballot, Vec<(Bytes, Bytes)>),
    /// Replaces the system group's access keys with these keys. The number is the revision of the given keys. The step
    /// changes nothing unless that revision is newer than the revision of the stored keys.
    RestoreKeys(ReplicaId, Ballot, u64, Vec<AccessKey>),
    /// Restores entries of the system group's *access list*, which holds what routers need to authorize requests, such
    /// as access keys, policies and roles. Each given entry replaces the stored entry if the stored entry is older.
    RestoreAccess(ReplicaId, Ballot, Vec<Change>),
    /// Makes a shard read the cluster's secrets from its replica of the system group, and keep them in memory for the
    /// `WriteSecrets` step. The secrets are the access keys, and the *pairings* with which the cluster reaches other
    /// regions. They are thus never sent to `forebay admin recover`.
    KeepSecrets(ReplicaId),
    /// Writes the secrets that the shard has read in `KeepSecrets` into the shard's new replica of the system group.
    WriteSecrets(ReplicaId, Ballot),
    /// Allows the group of a replica that was forced to lead to serve requests. The shard reports the step as done once
    /// the group serves.
    Release(ReplicaId, Ballot),
    /// Drops a replica that does not serve.
    Discard(ReplicaId),
    /// Updates the system group's catalog of tables and partitions: the group in this record replaces the partition
    /// that has the record's first key. Only the system group's leader accepts this step.
    Record(#[serde(with = "encoded")] PartitionRecord),
    /// Reports that a table (the first field) may have lost writes, or that the internal tables for its indexes and its
    /// stream may have. The system group then resynchronizes the affected indexes, stream and replicas in other
    /// regions. The set lists the affected tables, each with `true` if one of its key ranges restarts empty. Only the
    /// system group's leader accepts this step.
    Resync(TableId, BTreeSet<(TableId, bool)>),
    /// Waits until the log entries of the earlier `Record` and `Resync` steps are chosen. Only the system group's
    /// leader accepts this step. The sender must compare the ballot in this step's response with the ballots in the
    /// earlier steps' responses. If they differ, the leadership has changed in between, and the earlier steps may have
    /// been lost.
    Flush,
    /// Adds a record to the audit log. The fields are the record's table and its detail text.
    Audit(String, String),
}

/// A shard's response to a `RecoverCommand`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverAnswer {
    /// The response to [`RecoverCommand::Count`]. The first field is the number of groups that the shard serves. The
    /// second is the number of all groups in the cluster, and is None unless the shard leads the system group.
    Count(usize, Option<usize>),
    /// The response to [`RecoverCommand::Survey`].
    Survey(ShardSurvey),
    /// The response to [`RecoverCommand::Definitions`]. The fields are one page of table ids with their definitions,
    /// the settings of the cluster's archive if it has one, and the restrictions and revocations of certificates. An
    /// empty list of tables marks the last page.
    Definitions(Vec<(TableId, Bytes)>, Option<ClusterArchive>, Box<Policy>),
    /// The response to [`RecoverCommand::Inspect`].
    Details(ReplicaDetails),
    /// The response to [`RecoverCommand::HasRecord`].
    HasRecord(bool),
    /// The response to [`RecoverCommand::Read`]: keys with their values, and the key at which the next page starts.
    /// That key is None on the last page.
    Rows(Vec<(Bytes, Bytes)>, Option<Bytes>),
    /// The response to `RecoverStep::Write`: the number of rows that the shard has proposed to the replica's log.
    Written(usize),
    /// The step is done. The field is the ballot under which it was executed.
    Ballot(Ballot),
    /// The step is done.
    Done,
    /// The shard cannot complete the command yet, and the sender should repeat it. The text names what the shard is
    /// waiting for.
    Later(String),
    /// The step was not executed, because the replica or the group's leader has changed since the sender last saw it.
    Changed,
    /// The command has failed, because a page of the replica's B-tree is corrupt.
    Corrupt,
}

/// A shard's drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// The data directory on the drive.
    pub path: String,
    /// Whether an operator has declared the drive lost. The node then never opens the shard's files on that drive
    /// again.
    pub is_barred: bool,
}

/// The response to a survey: reports on one batch of a shard's replicas, and the state of the shard's drive.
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
    /// The highest ballot that this shard has seen in an announcement of the system group's leader.
    pub system_ballot: Ballot,
    /// The reports on the replicas in this batch.
    pub replicas: Vec<ReplicaReport>,
    /// The position at which the next page starts, for the next `RecoverCommand::Survey`. None on the last page.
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
    /// The replica has stopped taking part in its group, because its log and its leader's log contradict each other.
    Contradicted,
}

/// The state of one replica, as far as its shard knows it without reading a B-tree page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The replica's group, member id and shard.
    pub id: ReplicaId,
    /// The id of the replica's table; 0 for the system group.
    pub table: TableId,
    /// The replica's key range, as of its applied slot.
    #[serde(with = "encoded")]
    pub range: KeyRange,
    /// The version number of the replica's key range. It is incremented whenever the range changes.
    pub epoch: u64,
    /// The group whose split created this replica's group. None if the group was not created by a split.
    pub parent: Option<GroupId>,
    /// The replica's role in the group.
    pub activity: Activity,
    /// The group's active membership configuration, and the pending ones, as this replica knows them.
    #[serde(with = "encoded")]
    pub configurations: Vec<ConfigurationAt>,
    /// The highest ballot that the replica has promised.
    pub promised: Ballot,
    /// The last slot that was trimmed from the replica's log. The log begins with the next slot.
    pub trimmed: Slot,
    /// The last slot in the replica's log.
    pub last: Slot,
    /// The newest origin in the replica's log, and the last slot that may have been chosen. An *origin* is the ballot
    /// under which an entry was first proposed, or 0 if that is unknown. None from a node of release 0.5.0.
    #[serde(default)]
    pub log_end: Option<(Ballot, Slot)>,
    /// The last slot that the replica has applied. None if the replica's copy of the items is missing, incomplete or
    /// corrupt.
    pub applied: Option<Slot>,
    /// Whether the replica's B-tree has a corrupt page.
    pub is_corrupt: bool,
    /// The revision of the table's features (such as indexes, stream and TTL) that the partition is configured with.
    /// Only a leader reports it.
    pub revision: u64,
    /// The transactions that have been open in the partition for too long. Only a leader reports them.
    pub transactions: Vec<OpenTransaction>,
}

/// A transaction with locks or an unfinished commit in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// When the current attempt to commit the transaction began, in microseconds since 1970.
    pub start_micros: u64,
    /// The random id of the current attempt to commit the transaction.
    pub id: u64,
    /// When the transaction was prepared in this partition.
    #[serde(default)]
    pub prepared_micros: u64,
    /// The id of the table that holds the transaction's decision.
    #[serde(default)]
    pub home_table: u64,
    /// The encoded keys that the transaction has locked in this partition.
    pub keys: Vec<Bytes>,
}

/// The details of a replica that its shard reads from the *reserved rows*: the B-tree rows that are not items, such as
/// change records and locks. Times are in microseconds since 1970, and 0 if absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// The encoded `TableDescription` of the replica's table.
    pub description: Bytes,
    /// The time of the last record in the replica's *change feed*, which is its change log as the archive reads it.
    pub feed_micros: u64,
    /// The time of the last record in the replica's *change queue*, which is its change log as indexes, streams and
    /// other regions read it.
    pub queue_micros: u64,
    /// The time up to which the replica has all acknowledged writes. When a recovery forces the replica to lead, the
    /// replica also applies entries that no quorum may have chosen, such as a deposed leader's. Those entries may have
    /// later timestamps, but they do not raise this time.
    pub chosen_micros: u64,
    /// The last time at which heartbeats showed that the replica was up to date with its leader. The shard keeps this
    /// time only in memory, so it is 0 after a restart.
    pub current_micros: u64,
    /// Transactions that began at or before this time cannot commit in the partition.
    pub transaction_floor_micros: u64,
    /// Whether the partition was created by a split, and has inherited its parent's *change queue*: the change log as
    /// indexes, streams and other regions read it.
    pub is_heir: bool,
    /// The stored result of the partition's last recovery.
    pub seal: Option<Seal>,
    /// The [recovery time](forebay_core::changes::feed::RunUpdate::recovered_micros) that the partition reports to the
    /// archive along with its changes. It identifies the last `forebay admin recover` of the partition's keys.
    #[serde(default)]
    pub recovered_micros: u64,
    /// All open transactions in the partition.
    pub transactions: Vec<OpenTransaction>,
}
