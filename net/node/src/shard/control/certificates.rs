//! Migrates a cluster from plain text to TLS. The system group's leader records each node's
//! certificate name in the node list, and finally that plain text has ended. [`crate::replication`]
//! enforces both.

use super::{ReplicationSettings, System};
use crate::cluster::{Rejected, Topology, TopologyNode, name_of};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;

impl System {
    /// Records the certificate name of a node that is already in the cluster, unless it is
    /// recorded.
    pub(super) fn name_node(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        known: &Topology,
        node: &TopologyNode,
    ) -> Result<(), Rejected> {
        let place = known.place_of(&node.node_id).expect("the caller found it");
        let Some(name) =
            node.certified.as_deref().filter(|name| known.lacks_name(place, Some(name)))
        else {
            return Ok(());
        };
        let list = known.named(&node.node_id, name).map_err(|error| error.to_string())?;
        self.write_nodes(groups, requests, list)
    }

    /// Permanently ends plain text in the cluster, if every node has presented a certificate.
    ///
    /// # Errors
    /// Nothing was changed. The message has one line for each node that needs attention.
    pub(super) fn end_plain_text(
        &mut self,
        settings: &ReplicationSettings,
        groups: &mut Groups,
        requests: &mut Requests,
    ) -> Result<(), Rejected> {
        let known = self.nodes_to_change(groups)?;
        if known.secured {
            return Ok(());
        }
        let replication = groups.replication.as_deref().expect("it knows its cluster");
        let me = known.place_of(&groups.context.node_id);
        let mut lines = String::new();
        for (place, node) in known.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone()) {
            let is_plain = match Some(place) == me {
                true => settings.certified.is_none(),
                false => replication.mesh.speaks_plain_text(place),
            };
            let words = match node.certified {
                None => "has presented no certificate",
                Some(_) if is_plain => "has a certificate, but currently uses plain text",
                Some(_) => continue,
            };
            lines.push_str(&format!("\n  {} {words}", name_of(place, node)));
        }
        if !lines.is_empty() {
            return Err(format!(
                "plain text cannot end yet: restart these nodes with `plain_text = true` in a \
                 [tls] section, or remove those that are permanently gone (`forebay admin \
                 forget`):{lines}"
            )
            .into());
        }
        self.write_nodes(groups, requests, Topology { secured: true, ..known })
    }
}
