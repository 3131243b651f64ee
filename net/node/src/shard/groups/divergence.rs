//! Log messages for replicas that disagree.
//!
//! A replica whose data differs is rebuilt automatically, but the operator should check that node's
//! disk and memory. A replica whose log contradicts its leader's is more serious: a quorum has lost
//! entries, and this node may hold the only remaining copy.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::liveness::Peer;
use forebay_storage::store::GroupOrdinal;

use super::Groups;
use crate::replication::Difference;

impl Groups {
    /// Names a group and its table.
    fn describe_group(&self, group: GroupOrdinal) -> String {
        let id = self.store.groups.id(group);
        match self.tables.name_of(group) {
            Some(table) => format!("group {id} of table {table}"),
            None if id == GroupId::SYSTEM => format!("the system group, {id}"),
            None => format!("group {id}"),
        }
    }

    /// The node and shard of a peer, as clients reach it.
    fn describe_peer(&self, peer: Peer) -> String {
        let topology = self.replication.as_deref().and_then(|replication| replication.topology());
        match topology.and_then(|topology| topology.name(peer)) {
            Some(address) if peer == self.me() => format!("{address} (here)"),
            Some(address) => address,
            None => format!("shard {}", peer.0),
        }
    }

    /// Logs that a group's replicas have different data.
    pub(in crate::shard) fn log_difference(&self, group: GroupOrdinal, difference: &Difference) {
        let Difference { slot, wrong, told } = difference;
        let (id, group) = (self.store.groups.id(group), self.describe_group(group));
        let told: Vec<String> = told
            .iter()
            .map(|(peer, digest)| format!("{} has {digest}", self.describe_peer(*peer)))
            .collect();
        let wrong: Vec<String> = wrong.iter().map(|peer| self.describe_peer(*peer)).collect();
        let consequence = match &wrong[..] {
            [] => "The correct replica is unknown until a third one responds; they will be \
                 compared again"
                .to_owned(),
            wrong => format!(
                "The others agree, so the replica at {} is rebuilt from them. Check that node's \
                 memory and disk",
                wrong.join(", ")
            ),
        };
        tracing::warn!(
            group = id.0,
            "the replicas of {group} differ at slot {slot}: {}. {consequence}.",
            told.join(", ")
        );
    }

    /// Logs that this member's log contradicts the leader's.
    pub(in crate::shard) fn log_contradiction(&self, group: GroupOrdinal, slot: Slot) {
        tracing::warn!(
            group = self.store.groups.id(group).0,
            "{}: this replica has slot {slot} as chosen, but the group has a different entry \
             there, or none. Acknowledged writes may be missing from the group. The replica has \
             stopped and keeps its data. Back up this node's data directory before you restart \
             the node.",
            self.describe_group(group)
        );
    }
}
