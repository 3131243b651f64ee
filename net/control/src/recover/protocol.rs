//! The admin commands of a recovery, and their responses. Each can be repeated.

use std::collections::BTreeSet;

use forebay_core::archive::ClusterArchive;
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_dynamodb::auth::AccessKey;
use serde::{Deserialize, Serialize};

use super::{Bytes, Seal, encoded};
use crate::cluster::Topology;
use crate::rights::Policy;

/// A replica, and the shard that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaId {
    /// Its group.
    pub group: GroupId,
    /// Its identity.
    pub member: MemberId,
    /// Its shard.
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
    /// To shard 0: reads the node's copies of the tables' definitions after this id.
    Definitions(TableId),
    /// Reads a replica's reserved rows.
    Inspect(ReplicaId),
    /// Asks whether a replica has applied the archive's record with this position and hash.
    HasRecord(ReplicaId, u64, u64),
    /// Reads a replica's items from this key on, or from a reserved key its reserved rows. The system group's items
    /// come without secrets and audit records.
    Read(ReplicaId, Bytes),
    /// Bars the nodes that the list has removed, and ends every other session. It is done once that is durable.
    Bar {
        /// Identifies one run of the command.
        session: u64,
        /// The node list.
        topology: Topology,
        /// The shard's own drive is lost too.
        bars_drive: bool,
    },
    /// Takes a step, if this session was the last to send [`RecoverCommand::Bar`] since the shard's start.
    Step(u64, RecoverStep),
}

/// A change. One with a ballot needs a replica that leads by force under it, so it follows all earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverStep {
    /// Creates an empty replica of an [unreleased](super::is_unreleased) group.
    Create {
        /// It lists the replica as its only member.
        #[serde(with = "encoded")]
        record: PartitionRecord,
        /// The table's record and settings; empty for the system group.
        definition: Bytes,
    },
    /// See [`forebay_core::paxos::Replica::force`]. The response has the ballot once the replica has applied its log.
    Force {
        /// The future leader.
        replica: ReplicaId,
        /// They include it.
        survivors: Vec<ReplicaId>,
        /// The group's highest known ballot.
        seen: Ballot,
    },
    /// Proposes the first of these rows as they are. An empty value deletes.
    Write(ReplicaId, Ballot, Vec<(Bytes, Bytes)>),
    /// Replaces the system group's access keys, if this revision is newer.
    RestoreKeys(ReplicaId, Ballot, u64, Vec<AccessKey>),
    /// Reads the access keys and pairings of this replica of the system group into its shard's memory. Secrets never
    /// travel to the command. Since cluster version 17, like the next.
    KeepSecrets(ReplicaId),
    /// Proposes what the shard has kept to the system group's new replica there.
    WriteSecrets(ReplicaId, Ballot),
    /// Lets the group serve. It is done once the group does.
    Release(ReplicaId, Ballot),
    /// Drops a replica that does not serve.
    Discard(ReplicaId),
    /// To the system group's leader, like the next two: the partition at this first key is now this group.
    Record(#[serde(with = "encoded")] PartitionRecord),
    /// These tables, a base table and its derived ones, may have lost writes. With `true`, a range starts empty.
    Resync(TableId, BTreeSet<(TableId, bool)>),
    /// Waits until the earlier steps are chosen. They are if the response has the same ballot as theirs.
    Flush,
    /// Adds a record with this table and detail to the audit log.
    Audit(String, String),
}

/// A shard's response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoverAnswer {
    /// To [`RecoverCommand::Count`]. The system group's leader adds the number of all groups.
    Count(usize, Option<usize>),
    /// To [`RecoverCommand::Survey`].
    Survey(ShardSurvey),
    /// To [`RecoverCommand::Definitions`]. The last page has no table.
    Definitions(Vec<(TableId, Bytes)>, Option<ClusterArchive>, Policy),
    /// To [`RecoverCommand::Inspect`].
    Details(ReplicaDetails),
    /// To [`RecoverCommand::HasRecord`].
    HasRecord(bool),
    /// To [`RecoverCommand::Read`], with the key at which the next page starts.
    Rows(Vec<(Bytes, Bytes)>, Option<Bytes>),
    /// So many rows were proposed.
    Written(usize),
    /// The step is done, under this ballot.
    Ballot(Ballot),
    /// The step is done.
    Done,
    /// The shard waits for this. The command is to be repeated.
    Later(String),
    /// The replica or the leader is not the one that the sender has seen.
    Changed,
    /// A page of the replica is corrupt.
    Corrupt,
}

/// A shard's drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Its data directory.
    pub path: String,
    /// The node never opens the shard's files there again.
    pub is_barred: bool,
}

/// One page of what a shard has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSurvey {
    /// The responding node.
    pub node_id: [u8; 16],
    /// The shard's drive.
    pub drive: Drive,
    /// The shard runs without it.
    pub is_driveless: bool,
    /// The free space there.
    pub free_bytes: u64,
    /// The shard's clock, in microseconds since 1970.
    pub now_micros: u64,
    /// The highest ballot under which a leader of the system group has announced itself.
    pub system_ballot: Ballot,
    /// Some of the replicas.
    pub replicas: Vec<ReplicaReport>,
    /// Where the next page starts.
    pub next: Option<u32>,
}

/// A replica's part in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Activity {
    /// It leads, with a lease.
    Serving,
    /// It takes part in the protocol.
    Voting,
    /// A recovery has forced it, and not released it yet.
    Forced,
    /// It was removed, or has lost its WAL.
    Ended,
    /// Its log contradicts its leader's.
    Contradicted,
}

/// What a shard knows of one replica without reading a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Which.
    pub id: ReplicaId,
    /// 0 for the system group.
    pub table: TableId,
    /// Its keys, as of its applied slot.
    #[serde(with = "encoded")]
    pub range: KeyRange,
    /// The epoch of that range.
    pub epoch: u64,
    /// The group whose split created this one.
    pub parent: Option<GroupId>,
    /// Its part in the group.
    pub activity: Activity,
    /// The active configuration, and the pending ones.
    #[serde(with = "encoded")]
    pub configurations: Vec<ConfigurationAt>,
    /// Its highest promise.
    pub promised: Ballot,
    /// Its log begins after this slot.
    pub trimmed: Slot,
    /// Its log ends here.
    pub last: Slot,
    /// The slot of its state. None if it has none that is complete and intact.
    pub applied: Option<Slot>,
    /// Its state has a corrupt page.
    pub is_corrupt: bool,
    /// On a leader: the revision of the table's features that the partition follows.
    pub revision: u64,
    /// On a leader: the overdue transactions.
    pub transactions: Vec<OpenTransaction>,
}

/// A transaction with locks or an unfinished commit in a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// When its attempt began, in microseconds since 1970.
    pub start_micros: u64,
    /// The attempt's id.
    pub id: u64,
    /// When it was prepared there; 0 from a node before cluster version 16.
    #[serde(default)]
    pub prepared_micros: u64,
    /// The id of the table that has its decision; 0 from such a node.
    #[serde(default)]
    pub home_table: u64,
    /// The encoded keys that it has locked there.
    pub keys: Vec<Bytes>,
}

/// What a replica's reserved rows say. Times are in microseconds since 1970, and 0 if there is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// Its table's description.
    pub description: Bytes,
    /// The time of its last record for the archive.
    pub feed_micros: u64,
    /// The time of its last record for other consumers.
    pub queue_micros: u64,
    /// It has the writes that were acknowledged until this time. A forced replica's later records prove nothing,
    /// because they may be a deposed leader's, which no quorum has chosen.
    pub chosen_micros: u64,
    /// When heartbeats last showed it to be current. A restart forgets that.
    pub current_micros: u64,
    /// No transaction that began until this time can commit here.
    pub transaction_floor_micros: u64,
    /// It is the child of a partition with a change queue.
    pub is_heir: bool,
    /// That of its last recovery.
    pub seal: Option<Seal>,
    /// The [recovery that its runs name](forebay_core::changes::feed::RunUpdate::recovered_micros).
    #[serde(default)]
    pub recovered_micros: u64,
    /// All its open transactions.
    pub transactions: Vec<OpenTransaction>,
}
