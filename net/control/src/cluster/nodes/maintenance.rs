//! Maintenance periods that operators have announced for nodes. They are stored in an item of the system group, so they
//! survive a change of that group's leader.
//!
//! [Placement](crate::cluster::placement) decides what maintenance means for the node's members.

use std::collections::BTreeMap;

use forebay_core::time::Nanos;

use crate::cluster::items::{MAINTENANCE_KEY, maintenance_item};
use crate::cluster::{Context, Placement};

/// The nodes in announced maintenance.
#[derive(Debug, Default)]
pub struct Maintenance {
    /// The end of each node's maintenance, by node id. It is in Unix milliseconds, because monotonic time would mean
    /// nothing to the system group's next leader, which may run on another machine.
    pub until: BTreeMap<[u8; 16], u64>,
}

impl Maintenance {
    /// Tells `placement` when each node's maintenance ends. It is called after those end times or the node list have
    /// changed.
    pub fn apply(&self, context: &Context, placement: &mut Placement) {
        let nodes = context.topology.iter().flat_map(|topology| topology.nodes.iter().enumerate());
        let until = nodes.filter(|(_, node)| !node.is_gone()).filter_map(|(place, node)| {
            let unix_millis = self.until.get(&node.node_id)?;
            let millis = unix_millis.saturating_sub(context.unix_millis_at_zero);
            Some((place, Nanos(millis.saturating_mul(Nanos::PER_MILLI))))
        });
        placement.set_maintenance(until.collect());
    }

    /// Puts a node into maintenance until the time `until`. If that time has passed, ends the node's maintenance
    /// instead. Queues a write to the system group if anything changes.
    pub fn announce(
        &mut self,
        context: &mut Context,
        placement: &mut Placement,
        node_id: &[u8; 16],
        until: Nanos,
        now: Nanos,
    ) -> Result<(), String> {
        let topology = context.topology.as_ref().ok_or("this node is in no cluster")?;
        let place = topology.place_of(node_id).filter(|place| !topology.nodes[*place].is_gone());
        place.ok_or("the cluster has no such node")?;
        let mut nodes = self.until.clone();
        nodes.insert(*node_id, context.unix_millis(until));
        nodes.retain(|_, until| context.unix_millis(now) < *until);
        if nodes != self.until {
            // Store the list even if it is empty. The audit record of a change travels in the item that is written, so
            // deleting the item would lose that record.
            context.store(MAINTENANCE_KEY, maintenance_item(&nodes));
            self.until = nodes;
            self.apply(context, placement);
        }
        Ok(())
    }
}
