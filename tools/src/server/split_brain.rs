//! Keeps a recovered cluster and its old cluster from running with a shared address.
//!
//! Both have the same tables and groups, so clients would spread their writes over both. A node checks before it
//! starts, and once more when it serves, so that of two simultaneous starts at least one sees the other. It never
//! checks later, because one mistaken recovery could then take a healthy cluster down.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use forebay_net::node::config::NodeConfig;
use forebay_net::replication::{NodeDescription, Topology, TopologyNode};
use forebay_storage::directory::have_same_origin;

use crate::common::admin_client::describe;
use crate::common::exit::{Exit, Failure};

/// How long nodes that do not respond delay an ordinary start.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(1);
/// For the first start after a recovery, and for the second check, which delays nothing.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(10);

/// See the module's docs.
pub(super) struct Check {
    /// The node's cluster, with the node at its configured addresses.
    topology: Topology,
    others: BTreeSet<SocketAddr>,
}

impl Check {
    /// If the node was recovered, `former` has the addresses of its old cluster.
    pub(super) fn new(
        config: &NodeConfig,
        (node_id, shards): (u128, u16),
        mut topology: Topology,
        former: &[SocketAddr],
    ) -> Check {
        let mut others = BTreeSet::new();
        for node in &mut topology.nodes {
            let Some(&listed) = node.native.first() else { continue };
            if node.node_id != node_id.to_be_bytes() {
                others.insert(listed);
                continue;
            }
            // A wildcard keeps the listed IP address, also in a copy on another machine.
            let ip = if config.native.ip().is_unspecified() { listed } else { config.native }.ip();
            let ports = config.advertise_port.unwrap_or(config.native.port())..=u16::MAX;
            node.native = ports.take(shards.into()).map(|port| SocketAddr::new(ip, port)).collect();
        }
        // A copy on other machines has no reason to contact its original.
        let hosts = BTreeSet::from_iter(addresses(&topology).map(|it| it.ip()));
        if former.iter().any(|it| hosts.contains(&it.ip())) {
            others.extend(former);
        }
        Check { topology, others }
    }

    pub(super) fn run(self, wait: Duration) -> Result<(), Failure> {
        for (address, found) in describe_all(self.others.into_iter(), wait) {
            if let Some(shared) = found.topology.and_then(|it| conflict(&self.topology, &it)) {
                let message = format!(
                    "`forebay recover` has split this node's cluster from the one that runs at {address}, but both \
                     list {shared}, so clients would write to both. Keep all nodes of one cluster stopped, or give the \
                     recovered cluster's nodes other addresses, with explicit IP addresses; see \"Keep the two \
                     clusters apart\" in docs/recovery.md"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
        }
        Ok(())
    }
}

fn addresses(topology: &Topology) -> impl Iterator<Item = SocketAddr> {
    topology.nodes.iter().flat_map(|node| &node.native).copied()
}

/// An address that two related clusters share. An unrelated one may take over a dead node's address.
fn conflict(ours: &Topology, theirs: &Topology) -> Option<SocketAddr> {
    let id = |node: &TopologyNode| u128::from_be_bytes(node.node_id);
    let is_related = |a| theirs.nodes.iter().any(|b| have_same_origin(id(a), id(b)));
    if ours.cluster_id == theirs.cluster_id || !ours.nodes.iter().any(is_related) {
        return None;
    }
    let listed = BTreeSet::from_iter(addresses(theirs));
    addresses(ours).find(|it| listed.contains(it))
}

/// The nodes that respond within `wait`.
fn describe_all(
    addresses: impl Iterator<Item = SocketAddr>,
    wait: Duration,
) -> impl Iterator<Item = (SocketAddr, NodeDescription)> {
    let (sender, responses) = mpsc::channel();
    for address in addresses {
        let sender = sender.clone();
        std::thread::spawn(move || {
            if let Ok(found) = describe(address) {
                let _ = sender.send((address, found));
            }
        });
    }
    let deadline = Instant::now() + wait;
    std::iter::from_fn(move || {
        responses.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    })
}

#[cfg(test)]
mod tests {
    use forebay_core::version::ClusterVersion;

    use super::*;

    /// With nodes by origin and address.
    fn cluster(id: u8, nodes: &[(u8, &str)]) -> Topology {
        let node = |&(origin, address): &(u8, &str)| TopologyNode {
            node_id: [origin; 16],
            az: 0,
            certified: None,
            native: vec![address.parse().unwrap()],
            peer: Vec::new(),
            struck_out: None,
            first_az: None,
            resize: Default::default(),
            moves: 0,
        };
        let nodes = nodes.iter().map(node).collect();
        Topology { cluster_id: [id; 16], version: ClusterVersion::NEWEST, secured: false, nodes }
    }

    #[test]
    fn only_related_clusters_with_a_shared_address_conflict() {
        let (a, b, c) = ("127.0.0.1:10", "127.0.0.2:10", "127.0.0.3:10");
        let old = cluster(1, &[(1, a), (2, b)]);
        assert_eq!(conflict(&old, &old), None);
        assert_eq!(conflict(&old, &cluster(2, &[(3, a)])), None);
        assert_eq!(conflict(&old, &cluster(2, &[(1, c), (3, b)])), b.parse().ok());
        for (native, advertise_port, conflicts) in [
            (a, None, true),
            (c, None, false),
            ("127.0.0.1:9", None, true),
            ("0.0.0.0:10", None, true),
            ("0.0.0.0:20", None, false),
            ("0.0.0.0:20", Some(10), true),
        ] {
            let native = native.parse().unwrap();
            let config = NodeConfig { native, advertise_port, ..NodeConfig::new("data".into()) };
            let node = (u128::from_be_bytes([1; 16]), 2);
            let check = Check::new(&config, node, cluster(2, &[(1, a)]), &[]);
            assert_eq!(conflict(&check.topology, &old).is_some(), conflicts, "{native}");
        }
    }
}
