//! Keeps a recovered node from running at an address that its old cluster still lists.
//!
//! Both clusters have the same tables and groups, so a client that follows the old list would spread its writes over
//! both. The side that starts later refuses to. A running node is never stopped, because one mistaken recovery could
//! then take a healthy cluster down.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use forebay_net::replication::{NodeDescription, Topology};
use forebay_storage::directory::have_same_origin;

use crate::common::admin_client::describe;
use crate::common::exit::{Exit, Failure};

/// How long nodes that do not respond delay a start.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Checks the node `node_id` of `topology`, which is about to listen at `own`. If it was recovered, `former` has the
/// addresses of its old cluster.
pub(super) fn check(
    node_id: [u8; 16],
    own: SocketAddr,
    topology: &Topology,
    former: &[SocketAddr],
) -> Result<(), Failure> {
    let is_own = |address: &SocketAddr| accepts(own, *address);
    // A copy's own entry has its original's address until its first start.
    let peers = topology.nodes.iter().filter(|node| node.node_id != node_id);
    let listed = Vec::from_iter(peers.filter_map(|node| node.native.first().copied()));
    let former = if former.iter().any(is_own) { former } else { &[] };
    let others = listed.iter().chain(former).copied().filter(|it| !is_own(it));
    for (address, found) in describe_all(others) {
        let Some(theirs) = found.topology.filter(|it| it.cluster_id != topology.cluster_id) else {
            continue;
        };
        let lists_own = theirs.nodes.iter().filter_map(|node| node.native.first()).any(is_own);
        let message = if lists_own && !former.is_empty() && has_origin_of(&theirs, node_id) {
            format!(
                "this node was recovered, but its old cluster still runs at {address} and lists this node's address, so \
                 clients would write to both clusters. Stop all nodes of the old cluster, or give this node other \
                 addresses. If this node has not run since the recovery, `forebay recover --undo` returns it to the old \
                 cluster"
            )
        } else if has_origin_of(topology, found.node_id) && listed.contains(&address) {
            format!(
                "`forebay recover` has made a new cluster of the node at {address}, which this node's cluster still \
                 lists, so clients would write to both clusters. To use the old cluster, stop that node. To read this \
                 node's data, recover it too, and start it at other addresses. To join the new cluster, start it with \
                 an empty data directory"
            )
        } else {
            continue;
        };
        return Err(Failure::new(Exit::Usage, message));
    }
    Ok(())
}

/// An unrelated cluster may have taken over a dead node's address, which is harmless.
fn has_origin_of(topology: &Topology, node_id: [u8; 16]) -> bool {
    let mut listed = topology.nodes.iter().map(|node| u128::from_be_bytes(node.node_id));
    listed.any(|id| have_same_origin(id, u128::from_be_bytes(node_id)))
}

/// Whether a listener of this machine gets the connections to `address`.
fn accepts(listener: SocketAddr, address: SocketAddr) -> bool {
    let is_wildcard = listener.ip().is_unspecified() && listener.port() == address.port();
    listener == address || (is_wildcard && UdpSocket::bind((address.ip(), 0)).is_ok())
}

/// The nodes that respond within [`WAIT_MAX`].
fn describe_all(
    addresses: impl Iterator<Item = SocketAddr>,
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
    let deadline = Instant::now() + WAIT_MAX;
    std::iter::from_fn(move || {
        responses.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
    })
}
