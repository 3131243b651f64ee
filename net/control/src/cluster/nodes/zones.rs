//! Derives from the node list how much redundancy is possible: whether groups can spread over zones, and how many nodes
//! are missing for three replicas of each group.
//!
//! The node list keeps the entries of removed nodes, with their zones. So it also shows how many nodes and zones the
//! cluster had in the past.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use forebay_core::paxos::VOTERS_PER_AZ_MAX;

use crate::cluster::{MEMBERS_WANTED, Topology};

/// How many more running nodes a cluster needs to keep three replicas of each group. The `Display` output is advice for
/// the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub nodes: usize,
    /// Whether the advice tells the operator to add the nodes in other zones. It is true if some zone with running
    /// nodes cannot take all the missing nodes, because a group would then have more voters in that zone than allowed.
    needs_other_zone: bool,
    /// Whether some listed nodes are down.
    has_absent_nodes: bool,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let start = if self.has_absent_nodes { "start the nodes that are down, or " } else { "" };
        let (noun, zone) = match self.nodes {
            1 => ("node", " in another zone"),
            _ => ("nodes", " in other zones"),
        };
        let zone = if self.needs_other_zone { zone } else { "" };
        write!(f, "{start}add {} {noun}{zone} with `forebay admin join`", self.nodes)
    }
}

impl Topology {
    /// Whether the cluster has had enough nodes for three replicas of each group.
    #[must_use]
    pub fn has_had_three_nodes(&self) -> bool {
        (0..self.nodes.len())
            .filter(|place| !self.is_echo(*place))
            .nth(MEMBERS_WANTED - 1)
            .is_some()
    }

    /// Whether the cluster has had nodes in three zones, counting removed nodes.
    pub fn has_had_three_zones(&self) -> bool {
        self.nodes.iter().map(|node| node.az).collect::<BTreeSet<_>>().len() >= MEMBERS_WANTED
    }

    /// Whether zones restrict where a group's voters may be. That is the case if the cluster has nodes in at least
    /// three zones. It is also the case with two zones, if the cluster once had three.
    pub(crate) fn spreads_over_zones(&self) -> bool {
        match self.azs() {
            0 | 1 => false,
            2 => self.has_had_three_zones(),
            _ => true,
        }
    }

    /// Returns how many more running nodes the cluster needs to keep three replicas of each group. None if it has
    /// enough, or has never had three nodes. `is_up` returns whether the node with a given index runs. `shares_zones`
    /// is the setting `share_zones`, which allows two voters of a group in one zone.
    pub fn shortage(&self, shares_zones: bool, is_up: impl Fn(usize) -> bool) -> Option<Shortage> {
        let zone_max = match self.spreads_over_zones() {
            true if shares_zones => VOTERS_PER_AZ_MAX,
            true => 1,
            false => MEMBERS_WANTED,
        };
        let (mut running, mut has_absent_nodes) = (BTreeMap::<u16, usize>::new(), false);
        for (place, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.is_gone()) {
            match is_up(place) {
                true => *running.entry(node.az).or_default() += 1,
                false => has_absent_nodes = true,
            }
        }
        let replicas: usize = running.values().map(|nodes| zone_max.min(*nodes)).sum();
        let nodes = MEMBERS_WANTED.saturating_sub(replicas);
        let needs_other_zone = running.values().any(|count| count + nodes > zone_max);
        (nodes > 0 && self.has_had_three_nodes()).then_some(Shortage {
            nodes,
            needs_other_zone,
            has_absent_nodes,
        })
    }
}
