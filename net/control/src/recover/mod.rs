//! The protocol between `forebay admin recover` and the shards, and the stored form of a recovered partition.
//!
//! The crate `forebay-recovery` makes the decisions. A shard only reports its replicas, and takes single steps.

mod encoded;
mod protocol;

pub use encoded::Bytes;
use forebay_core::paxos::{Configuration, MemberId};
use forebay_core::split::Lineage;
use forebay_storage::store::{GroupOrdinal, Store};
pub use protocol::*;
use serde::{Deserialize, Serialize};

pub use crate::cluster::image::{CatalogImage, PHANTOM, TableImage};

/// Whether `own` is the initial member of a recovered group that is *unreleased*: the recovery has not let it serve
/// yet. `own` is checked because later members may begin with the same configuration.
#[must_use]
pub fn is_unreleased(configuration: &Configuration, own: MemberId) -> bool {
    configuration.find(own).is_some()
        && configuration.members().iter().any(|it| (it.id, it.peer, it.az) == PHANTOM)
}

/// Whether this replica belongs to an unreleased group. Its items may be incomplete, so no request may reach it.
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

/// The JSON in a recovered partition's [row](forebay_core::changes::rows::seal_key). Writing the row is the last step
/// of a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The source of the partition's items.
    pub source: Source,
    /// The time up to which the partition has all acknowledged writes, in microseconds since 1970. None if unknown.
    pub complete_micros: Option<u64>,
    /// Whether that time is estimated from heartbeats, instead of read from a record.
    pub is_estimate: bool,
    /// The time from which the partition's timestamps continue. It is later than any that indexes, streams or the
    /// archive have received from the lost history.
    pub floor_micros: u64,
    /// The [era](forebay_core::ids::Ballot::era) in which the row was written.
    #[serde(default)]
    pub era: u64,
    /// Whether the partition's archive runs carry `floor_micros` as the time of their recovery. The shard sets this,
    /// from cluster version 16 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub supersedes: bool,
}

/// The [recovery time](forebay_core::changes::feed::RunUpdate::recovered_micros) that a partition's archive runs carry:
/// that of its own last recovery, or else its parent's.
pub fn recovered_micros(seal: Option<Seal>, lineage: Option<&Lineage>) -> u64 {
    let own_micros = seal.filter(|it| it.supersedes).map_or(0, |it| it.floor_micros);
    own_micros.max(lineage.map_or(0, Lineage::inherited_recovery_micros))
}
