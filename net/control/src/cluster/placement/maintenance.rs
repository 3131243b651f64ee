//! Placement's handling of nodes in announced maintenance. Until a node's maintenance ends, groups wait for their
//! members on that node instead of rebuilding them elsewhere, however long the node is absent (module `absence`).

use std::collections::BTreeMap;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use super::{Placement, node_of};

impl Placement {
    /// Sets the nodes in maintenance and the end times, by node index.
    pub(crate) fn set_maintenance(&mut self, until: BTreeMap<usize, Nanos>) {
        self.maintenance = until;
        self.all_from = Some(GroupId(0));
    }

    /// The indexes of the nodes in maintenance, with the end times.
    pub fn maintenance(&self, now: Nanos) -> impl Iterator<Item = (usize, Nanos)> {
        let all = self.maintenance.iter().map(|(place, until)| (*place, *until));
        all.filter(move |(_, until)| now < *until)
    }

    pub(super) fn expire_maintenance(&mut self, now: Nanos) {
        if self.maintenance.values().any(|until| *until <= now) {
            self.set_maintenance(self.maintenance(now).collect());
        }
    }

    /// Whether the shard's node is in maintenance. False if the node is also being drained, because its members must
    /// then leave anyway.
    pub(super) fn is_in_maintenance(&self, peer: Peer) -> bool {
        self.maintenance.contains_key(&node_of(peer)) && !self.balance.drains(node_of(peer))
    }
}
