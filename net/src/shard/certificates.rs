//! The way of a cluster from plain text to certificates, as the leader of the system group writes it down: see
//! [`crate::replication`]'s `names`.

use super::control::Control;
use super::groups::Groups;
use super::requests::Requests;
use crate::replication::{Topology, TopologyNode};
use crate::system::name_of;

impl Control {
    /// Lists the name in the certificate of a node that is in the cluster, where that is news.
    pub(super) fn name_node(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        known: &Topology,
        node: &TopologyNode,
    ) -> Result<(), String> {
        let place = known.place_of(&node.node_id).expect("the caller found it");
        let Some(name) =
            node.certified.as_deref().filter(|name| known.lacks_name(place, Some(name)))
        else {
            return Ok(());
        };
        let list = known.named(&node.node_id, name).map_err(|error| error.to_string())?;
        if known.version.is_released() {
            return Err("the certificates of nodes are listed once the upgrade is finished (`forebay admin \
                        finish-upgrade`)"
                .to_owned());
        }
        self.write_nodes(groups, requests, list)
    }

    /// Ends plain text in the cluster, for good, if every node has shown a certificate.
    ///
    /// # Errors
    /// Nothing was begun, for this reason, for people: a line for each node that is to be looked after.
    pub(super) fn end_plain_text(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
    ) -> Result<(), String> {
        let known = self.nodes_to_change(groups)?;
        if known.secured {
            return Ok(());
        }
        if known.version.is_released() {
            return Err("finish the upgrade first: `forebay admin finish-upgrade`".to_owned());
        }
        let replication = groups.replication.as_deref().expect("it knows its cluster");
        let me = known.place_of(&groups.context.node_id);
        let mut lines = String::new();
        for (place, node) in known.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone()) {
            let is_plain = match Some(place) == me {
                true => self.certified.is_none(),
                false => replication.speaks_plain_text(place),
            };
            let words = match node.certified {
                None => "has shown no certificate",
                Some(_) if is_plain => "has a certificate, and speaks plain text at the moment",
                Some(_) => continue,
            };
            lines.push_str(&format!("\n  {} {words}", name_of(place, node)));
        }
        if !lines.is_empty() {
            return Err(format!(
                "plain text cannot end yet: start these nodes with a [tls] section that says `plain_text = \
                 true`, or strike out those that are gone for good (`forebay admin forget`):{lines}"
            ));
        }
        self.write_nodes(groups, requests, Topology { secured: true, ..known })
    }
}
