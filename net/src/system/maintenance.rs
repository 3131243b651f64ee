//! Announced maintenance: an item of the system group, so that it holds whichever shard leads that group.
//!
//! [Placement](super::placement) decides what it means for the node's members.

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use super::items::{MAINTENANCE_KEY, maintenance_item};
use super::{SystemState, Write, system_key};

impl SystemState {
    /// The list of nodes has changed, or which ones are in maintenance.
    pub(super) fn apply_maintenance(&mut self) {
        let nodes = self.topology.iter().flat_map(|topology| topology.nodes.iter().enumerate());
        let until = nodes.filter(|(_, node)| !node.is_gone()).filter_map(|(place, node)| {
            let unix_millis = self.maintenance.get(&node.node_id)?;
            let millis = unix_millis.saturating_sub(self.unix_millis_at_zero);
            Some((place, Nanos(millis.saturating_mul(Nanos::PER_MILLI))))
        });
        self.placement.set_maintenance(until.collect());
    }

    /// Lets a node be absent until `until`; a time that has passed ends its maintenance. A change is written to
    /// the log.
    ///
    /// # Errors
    /// Nothing was begun, for this reason, for people.
    pub(crate) fn announce_maintenance(
        &mut self,
        node_id: &[u8; 16],
        until: Nanos,
        now: Nanos,
    ) -> Result<(), String> {
        let topology = self.topology.as_ref().ok_or("this node is in no cluster")?;
        let (active, required) = (self.version, ClusterVersion::MAINTENANCE);
        if active < required {
            return Err(format!(
                "maintenance requires cluster version {required} (active: {active}); run `forebay admin \
                 finish-upgrade`"
            ));
        }
        let place = topology.place_of(node_id).filter(|place| !topology.nodes[*place].is_gone());
        place.ok_or("the cluster has no such node")?;
        let unix_millis = |at: Nanos| self.unix_millis_at_zero + at.0 / Nanos::PER_MILLI;
        let mut nodes = self.maintenance.clone();
        nodes.insert(*node_id, unix_millis(until));
        nodes.retain(|_, until| unix_millis(now) < *until);
        if nodes != self.maintenance {
            let mut key = KeyBuf::new();
            system_key(MAINTENANCE_KEY, &mut key);
            // Even an empty list is stored, because a deletion cannot carry an audit record.
            let item = Some(maintenance_item(&nodes));
            self.writes.push_back(Write { key, item, table: TableId(0), then: None, shows: true });
            self.maintenance = nodes;
            self.apply_maintenance();
        }
        Ok(())
    }
}
