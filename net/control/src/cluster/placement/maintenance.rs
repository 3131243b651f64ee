//! Placement's handling of nodes in announced maintenance. Until a node's maintenance ends, groups wait for their
//! members on that node instead of rebuilding them elsewhere, however long the node is absent (module `absence`).

use std::collections::BTreeMap;

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use super::{Placement, node_of};
use crate::cluster::balance::Layout;

/// The end of each node's maintenance, by node index.
#[derive(Debug, Default)]
pub struct Maintenance(BTreeMap<usize, Nanos>);

impl Maintenance {
    /// The indexes of the nodes in maintenance, with the end times.
    pub fn nodes(&self, now: Nanos) -> impl Iterator<Item = (usize, Nanos)> {
        let all = self.0.iter().map(|(place, until)| (*place, *until));
        all.filter(move |(_, until)| now < *until)
    }

    /// Removes the nodes whose maintenance has ended. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Nanos) -> bool {
        self.0.extract_if(.., |_, until| *until <= now).count() > 0
    }

    /// Whether the shard's node is in maintenance. False if the node is also being drained, because its members must
    /// then leave anyway.
    pub(super) fn covers(&self, peer: Peer, layout: &Layout) -> bool {
        self.0.contains_key(&node_of(peer)) && !layout.drains(node_of(peer))
    }
}

impl Placement {
    /// Sets the nodes in maintenance and the end times, by node index.
    pub(crate) fn set_maintenance(&mut self, until: BTreeMap<usize, Nanos>) {
        self.maintenance = Maintenance(until);
        self.agenda.add_all();
    }
}
