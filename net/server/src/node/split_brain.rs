//! Keeps a recovered cluster and its old cluster from running with a shared address.
//!
//! Both have the same tables and groups, so clients would spread their writes over both. A node checks before it
//! starts, and once more when it serves, so that of two simultaneous starts at least one sees the other. It never
//! checks later, because one mistaken recovery could then take a healthy cluster down.
//!
//! After `recover --replace`, the old cluster's nodes stop instead ([`succession`]).
//!
//! The check finds only nodes that are reachable during the start, and that accept the node's certificate. Nodes that
//! have joined the new cluster do not know the old addresses. If both sides start at the same moment, they may serve
//! for ten seconds before one or both exit.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use forebay_core::identity::ClusterId;
use forebay_net::admin::NodeDescription;
use forebay_net::node::config::NodeConfig;
use forebay_net::replication::{Topology, TopologyNode};
use forebay_storage::directory::origin_of;

use crate::admin_client::describe_any;
use crate::exit::{Exit, Failure};
use crate::node::succession;
use crate::superseded::Superseded;

/// How long nodes that do not respond delay an ordinary start.
pub(super) const SHORT_WAIT: Duration = Duration::from_secs(1);
/// For the first start after a recovery, and for the second check, which delays nothing.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(10);

/// A search for nodes of the other cluster at this cluster's addresses.
pub(super) struct Check {
    node_id: [u8; 16],
    /// The node's configured addresses, which replace its listed ones.
    own: Vec<SocketAddr>,
    topology: Topology,
    others: BTreeSet<SocketAddr>,
    directories: Vec<PathBuf>,
}

impl Check {
    /// If the node was recovered, `former` has the addresses of its old cluster.
    pub(super) fn new(
        config: &NodeConfig,
        (node_id, shards): (u128, u16),
        topology: Topology,
        former: &[SocketAddr],
    ) -> Check {
        let (node_id, mut own, mut others) = (node_id.to_be_bytes(), Vec::new(), BTreeSet::new());
        for node in &topology.nodes {
            let Some(&listed) = node.native.first() else { continue };
            if node.node_id != node_id {
                others.insert(listed);
                continue;
            }
            // A wildcard keeps the listed IP address, also in a copy on another machine.
            let ip = if config.native.ip().is_unspecified() { listed } else { config.native }.ip();
            let ports = config.advertise_port.unwrap_or(config.native.port())..=u16::MAX;
            own.extend(ports.take(shards.into()).map(|port| SocketAddr::new(ip, port)));
        }
        // A copy on other machines has no reason to contact its original.
        let hosts = BTreeSet::from_iter(own.iter().chain(&others).map(SocketAddr::ip));
        let replaces = !topology.lineage.predecessors.is_empty();
        if replaces || former.iter().any(|it| hosts.contains(&it.ip())) {
            others.extend(former);
        }
        Check { node_id, own, topology, others, directories: config.data_dirs() }
    }

    /// `can_undo` is true before a recovered node's first start.
    pub(super) fn run(&self, wait: Duration, can_undo: bool) -> Result<(), Failure> {
        let (own, mut lists) = (self.topology.identity(), Vec::new());
        for (address, node) in describe_all(self.others.iter().copied(), wait) {
            let Some(list) = node.topology else { continue };
            let id = ClusterId(list.cluster_id);
            if list.identity().supersedes(own.id) {
                return Err(Superseded { cluster: own.id, by: id }.record(&self.directories));
            }
            if own.rivals(&list.identity()) {
                return Err(Failure::new(Exit::Usage, succession::rivalry(address)));
            }
            let [here, there] =
                [self.node_id, node.node_id].map(|it| origin_of(u128::from_be_bytes(it)));
            if can_undo && own.supersedes(id) && here == there {
                let message = format!(
                    "this directory is a copy of the node that runs at {address}, and starting it would stop that \
                     node's cluster. Run `forebay recover --undo`, and recover without --replace; or stop that node"
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            if !own.supersedes(id) {
                lists.push((address, list));
            }
        }
        let Some((address, shared)) = self.conflict(lists.into_iter()) else { return Ok(()) };
        let message = format!(
            "`forebay recover` has split this node's cluster from the one that runs at {address}, but both list \
             {shared}, so clients would write to both. Stop all nodes of one cluster, or give the recovered cluster's \
             nodes other addresses, with explicit IP addresses; see \"Keep the two clusters apart\" in docs/operate/recovery.md"
        );
        Err(Failure::new(Exit::Usage, message))
    }

    /// A node of a related cluster, and an address that both clusters list. An unrelated cluster may take over a dead
    /// node's address.
    fn conflict(
        &self,
        lists: impl Iterator<Item = (SocketAddr, Topology)>,
    ) -> Option<(SocketAddr, SocketAddr)> {
        let (mut ours, mut foreign) = (self.topology.clone(), Vec::new());
        for (address, list) in lists {
            if list.cluster_id != ours.cluster_id {
                foreign.push((address, list));
            } else if let Ok(merged) = ours.merged(&list) {
                // Nodes may have moved or left while this one was down.
                ours = merged;
            }
        }
        let peers = ours.nodes.iter().filter(|it| it.node_id != self.node_id);
        let listed = BTreeSet::from_iter(peers.flat_map(|it| &it.native).chain(&self.own));
        let id = |node: &TopologyNode| u128::from_be_bytes(node.node_id);
        let is_related = |a| ours.nodes.iter().any(|b| origin_of(id(a)) == origin_of(id(b)));
        foreign.iter().find_map(|(address, Topology { nodes, .. })| {
            let shared = nodes.iter().flat_map(|it| &it.native).find(|it| listed.contains(it))?;
            nodes.iter().any(is_related).then_some((*address, *shared))
        })
    }
}

/// A limit on threads does not fail the start.
pub(super) fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<JoinHandle<T>> {
    let spawned = std::thread::Builder::new().name("split-brain".to_owned()).spawn(work);
    spawned.inspect_err(|error| tracing::warn!("cannot check for a split brain: {error}")).ok()
}

/// The nodes that respond within `wait`.
fn describe_all(
    addresses: impl Iterator<Item = SocketAddr>,
    wait: Duration,
) -> impl Iterator<Item = (SocketAddr, NodeDescription)> {
    let (sender, responses) = mpsc::channel();
    for address in addresses {
        let sender = sender.clone();
        spawn(move || {
            if let Ok(found) = describe_any(address) {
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
    use super::*;

    /// With nodes by origin and address.
    fn cluster(id: u8, nodes: &[(u8, &str)]) -> Topology {
        let node = |&(origin, address): &(u8, &str)| TopologyNode {
            node_id: [origin; 16],
            az: 0,
            certified: None,
            native: vec![address.parse().unwrap()],
            peer: vec![address.replace(":10", ":30").parse().unwrap()],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let nodes = nodes.iter().map(node).collect();
        Topology {
            cluster_id: [id; 16],
            version: forebay_core::version::ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes,
        }
    }

    /// For the node of origin 1, with two shards.
    fn conflicts(
        native: &str,
        advertise_port: Option<u16>,
        ours: &Topology,
        found: &[&Topology],
    ) -> bool {
        let native = native.parse().unwrap();
        let config = NodeConfig { native, advertise_port, ..NodeConfig::new("data".into()) };
        let check = Check::new(&config, (u128::from_be_bytes([1; 16]), 2), ours.clone(), &[]);
        check.conflict(found.iter().map(|&it| (native, it.clone()))).is_some()
    }

    #[test]
    fn only_related_clusters_with_a_shared_address_conflict() {
        let (a, b, c) = ("127.0.0.1:10", "127.0.0.2:10", "127.0.0.3:10");
        let old = cluster(1, &[(1, a), (2, b)]);
        assert!(!conflicts(a, None, &old, &[&old, &cluster(2, &[(3, b)])]));
        let grown = cluster(2, &[(1, c), (3, b)]);
        assert!(conflicts(a, None, &old, &[&grown]));
        let mut moved = cluster(1, &[(1, a), (2, "127.0.0.4:10")]);
        moved.nodes[1].moves = 1;
        assert!(!conflicts(a, None, &old, &[&grown, &moved]), "a peer has a newer list");
        for (native, advertise_port, expected) in [
            (a, None, true),
            (c, None, false),
            ("127.0.0.1:9", None, true),
            ("0.0.0.0:10", None, true),
            ("0.0.0.0:20", None, false),
            ("0.0.0.0:20", Some(10), true),
        ] {
            let found = conflicts(native, advertise_port, &cluster(2, &[(1, a)]), &[&old]);
            assert_eq!(found, expected, "{native}");
        }
    }
}
