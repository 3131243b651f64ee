//! What `forebay admin recover` and the shards share: their protocol, and the stored form of a recovered partition.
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

/// Whether `own` has founded a group that is not released yet. Later members may begin with that configuration too.
#[must_use]
pub fn is_unreleased(configuration: &Configuration, own: MemberId) -> bool {
    configuration.find(own).is_some()
        && configuration.members().iter().any(|it| (it.id, it.peer, it.az) == PHANTOM)
}

/// Whether this replica is of such a group. Its items may be incomplete, so no request may find it.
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
    /// Nowhere.
    Empty,
}

/// The JSON in a recovered partition's [row](forebay_core::changes::rows::seal_key). It is the last of the repairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// Where its items come from.
    pub source: Source,
    /// It has the writes that were acknowledged until this time, in microseconds since 1970. None if that is unknown.
    pub complete_micros: Option<u64>,
    /// That time comes from heartbeats, and not from a record.
    pub is_estimate: bool,
    /// Its timestamps continue from here, above those that consumers have of the lost history.
    pub floor_micros: u64,
    /// The [era](forebay_core::ids::Ballot::era) in which the row was written.
    #[serde(default)]
    pub era: u64,
    /// The partition's runs name `floor_micros` as their recovery. The shard sets it, from cluster version 16 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub supersedes: bool,
}

/// The [recovery that a partition's runs name](forebay_core::changes::feed::RunUpdate::recovered_micros): its own last
/// one, or else its parent's.
pub fn recovered_micros(seal: Option<Seal>, lineage: Option<&Lineage>) -> u64 {
    let own_micros = seal.filter(|it| it.supersedes).map_or(0, |it| it.floor_micros);
    own_micros.max(lineage.map_or(0, Lineage::inherited_recovery_micros))
}
