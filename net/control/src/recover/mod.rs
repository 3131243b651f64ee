//! The protocol between the shards and `forebay admin recover`, the command with which an operator brings back
//! partitions that have lost their quorum. This module also defines the row in which a recovered partition stores the
//! result of its recovery.
//!
//! The crate `forebay-recovery` makes all decisions of a recovery. A shard only reports the state of its replicas, and
//! executes the individual steps that it is sent.

mod encoded;
mod protocol;

pub use encoded::Bytes;
use forebay_core::paxos::{Configuration, MemberId};
use forebay_core::split::Lineage;
use forebay_storage::store::{GroupOrdinal, Store};
pub use protocol::*;
use serde::{Deserialize, Serialize};

pub use crate::cluster::image::{CatalogImage, PHANTOM, TableImage};

/// Whether the member `own` belongs to an *unreleased* group: a group that `forebay admin recover` has created and has
/// not yet allowed to serve. Such a group is recognized by its membership `configuration`, which lists `PHANTOM`, a
/// voter that does not exist and so denies the group a quorum. A member that joins after the release may begin with
/// that same old configuration. The result is therefore true only if `own` is itself listed in `configuration`.
#[must_use]
pub fn is_unreleased(configuration: &Configuration, own: MemberId) -> bool {
    configuration.find(own).is_some()
        && configuration.members().iter().any(|it| (it.id, it.peer, it.az) == PHANTOM)
}

/// Whether this shard's replica of `group` is *unreleased*: `forebay admin recover` has created the group and has not
/// yet allowed it to serve. The replica's items may be incomplete, so no request may reach it.
pub fn is_unreleased_in(store: &Store, group: GroupOrdinal) -> bool {
    store.groups.membership(group).is_some_and(|(own, it)| is_unreleased(&it.configuration, own))
}

/// Where a recovered partition's items come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Source {
    /// A surviving replica.
    Replica,
    /// The archive.
    Archive,
    /// No source: the partition restarts empty.
    Empty,
}

/// The result of a partition's recovery. It is stored as JSON in a reserved
/// [row](forebay_core::changes::rows::seal_key), which is a row of the partition's B-tree that is not an item. Writing
/// that row is the last step of the partition's repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The source of the partition's items.
    pub source: Source,
    /// The time up to which the partition has all acknowledged writes, in microseconds since 1970. None if unknown.
    pub complete_micros: Option<u64>,
    /// Whether `complete_micros` is only an estimate, based on the heartbeats between the replica and its former
    /// leader. If false, it is the timestamp of a record in the partition's change log.
    pub is_estimate: bool,
    /// The time from which the partition's timestamps continue after the recovery, in microseconds since 1970. It is
    /// later than every timestamp that indexes, streams or the archive have received from the partition before the
    /// loss.
    pub floor_micros: u64,
    /// The group's [era](forebay_core::ids::Ballot::era) (its count of forced recoveries) when this row was written.
    #[serde(default)]
    pub era: u64,
    /// Whether the partition reports `floor_micros` to the archive as the time of its recovery. The report is part of
    /// the *change feed*, which is the change log as the archive reads it. From the reported time on, the archive then
    /// uses the recovered partition's records instead of any records that were archived before the recovery. The shard
    /// sets this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub supersedes: bool,
}

/// Returns the [recovery time](forebay_core::changes::feed::RunUpdate::recovered_micros) that a partition reports to
/// the archive along with its changes, or 0 if its keys were never recovered. The result is the later of two times: the
/// time of the partition's own last recovery (in `seal`), and the recovery time that the partition has inherited from
/// its parent in a split (in `lineage`).
pub fn recovered_micros(seal: Option<Seal>, lineage: Option<&Lineage>) -> u64 {
    let own_micros = seal.filter(|it| it.supersedes).map_or(0, |it| it.floor_micros);
    own_micros.max(lineage.map_or(0, Lineage::inherited_recovery_micros))
}
