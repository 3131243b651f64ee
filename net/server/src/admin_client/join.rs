//! Adds a node to a cluster, for `admin join` and for a node's automatic rejoin.
//!
//! ```text
//!   caller ──► Describe ─► the new node                  get its id and addresses
//!          ──► Join{node} ─► the system group's leader   records the node, and notifies all nodes
//!          ◄── Describe ── until the node list has it
//!          ──► Joined(list) ─► the new node              stores the list, and starts to participate
//! ```
//!
//! Every step is idempotent. If the node is already listed at an address where it does not respond,
//! the list is corrected, which needs no leader.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::replication::{Topology, TopologyNode};

use super::{ask, describe, describe_any, node_of, try_ask, unexpected};
use crate::address::{is_local, is_localhost, listed_by, source_towards};
use crate::exit::{Exit, Failure};

/// How long the cluster may take to record the new node.
const JOIN_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Checks that the node at `address` may join `topology`, and returns its entry for the node list.
fn joinable(
    address: SocketAddr,
    node: &NodeDescription,
    topology: &Topology,
) -> Result<TopologyNode, Failure> {
    let refuse = |words: String| {
        Err(Failure::new(Exit::Usage, format!("{address} {words}; nothing was changed")))
    };
    if !node.clustered {
        return refuse(
            "is a standalone node: add a [cluster] section to its configuration, and restart it"
                .to_owned(),
        );
    }
    if node.began_alone && node.topology.is_none() {
        return refuse(
            "holds data from running standalone, which the cluster lacks: create a cluster from \
             it (`forebay admin init`), or restart it with an empty data directory"
                .to_owned(),
        );
    }
    if let Some(other) = &node.topology
        && other.cluster_id != topology.cluster_id
    {
        let [here, there] = [other, topology].map(|list| u128::from_be_bytes(list.cluster_id));
        return refuse(format!(
            "is in cluster {here:032x}, not in {there:032x}: to change clusters, a node needs an \
             empty data directory"
        ));
    }
    if node.knows < topology.version {
        return refuse(format!(
            "runs an older binary, which does not support the cluster's active version {}: \
             restart it with the binary of the other nodes",
            topology.version
        ));
    }
    Ok(node_of(address, node))
}

/// The address at which nodes at `peers` reach the node that responds at `address`. The two differ if that is a loopback
/// address and a peer is on another machine. Debian, for example, maps a server's own name to 127.0.1.1.
pub fn address_for_peers(
    address: SocketAddr,
    node: &NodeDescription,
    peers: impl IntoIterator<Item = SocketAddr>,
) -> Result<SocketAddr, Failure> {
    let is_loopback = |at: &SocketAddr| at.ip().is_loopback();
    let is_remote = |at: &SocketAddr| !is_loopback(at) && !is_local(at.ip());
    let Some(remote) = peers.into_iter().filter(|_| is_loopback(&address)).find(is_remote) else {
        return Ok(address);
    };
    let outward = source_towards(remote).map(|ip| SocketAddr::new(ip, address.port()));
    let is_same_node =
        |at: &SocketAddr| describe_any(*at).is_ok_and(|it| it.node_id == node.node_id);
    outward.filter(|at| !node.peer.iter().any(is_loopback) && is_same_node(at)).ok_or_else(|| {
        let message = format!(
            "the node at {address} listens on a loopback address, which the node at {remote} cannot reach; nothing \
             was changed. In its `native` and `peer`, write the server's IP address or 0.0.0.0. A server's own host \
             name often resolves to a loopback address"
        );
        Failure::new(Exit::Usage, message)
    })
}

/// Adds the node at `address` to the cluster of the node at `cluster`. Returns the node list and
/// the new node's index in it. `host` is the name that has resolved to `address`.
pub fn join(
    cluster: SocketAddr,
    address: SocketAddr,
    host: Option<&str>,
    replaces: Option<[u8; 16]>,
) -> Result<(Topology, usize), Failure> {
    let new = describe_any(address)?;
    let (until, is_cluster_local) = (Instant::now() + JOIN_MAX, is_local(cluster.ip()));
    let mut said = format!("{cluster} knows no leader of the system group");
    loop {
        let known = describe(cluster)?;
        let Some(topology) = &known.topology else {
            let message = format!("{cluster} is not in a cluster: --node must name a node that is");
            return Err(Failure::new(Exit::Usage, message));
        };
        let listed = topology.member(&new.node_id);
        // A loopback address gives way to any other, although the node responds there.
        let has_address = listed.is_some_and(|it| {
            (address.ip().is_loopback() || !it.native[0].ip().is_loopback())
                && responds_at_listed_address(it)
        });
        let others = topology.nodes.iter().filter(|it| it.node_id != new.node_id);
        let others = others.filter_map(|it| it.native.first().copied());
        let peers = others.clone().chain([cluster]).filter(|_| !has_address);
        let address = address_for_peers(address, &new, peers)?;
        // A node that is listed at loopback corrects that after the join, but only if it also listens on the network.
        for at in others.filter(|at| {
            at.ip().is_loopback() && listed.is_none() && is_cluster_local && !is_local(address.ip())
        }) {
            if let Ok(member) = describe(at) {
                address_for_peers(at, &member, [address])?;
            }
        }
        let node = named(joinable(address, &new, topology)?, host, &new);
        if let Some(listed) = listed.filter(|it| has_address || it.is_where(&node)) {
            // A name for another of its addresses may mean nothing to the other nodes.
            let is_own_name = host.is_some()
                && host == listed.location.host.as_deref()
                && !address.ip().is_loopback()
                && describe(listed.native[0])
                    .is_ok_and(|it| it.instance.process == new.instance.process);
            let list = match listed.is_where(&node) || is_own_name {
                true => relocated(topology, &node)?,
                false => topology.clone(),
            };
            send_list(address, &list)?;
            return Ok((list, topology.place_of(&new.node_id).expect("it is listed")));
        }
        let old = match replaces {
            _ if listed.is_some() => None,
            Some(node_id) => topology.member(&node_id),
            None => replaced_by(&node, topology),
        };
        let is_linked = |it: &TopologyNode| {
            topology.place_of(&it.node_id).is_some_and(|place| known.reaches(place))
        };
        // A node that has moved may have that link itself.
        let has_link = topology.place_of(&known.node_id).is_some_and(|place| new.reaches(place));
        let displaced = old.or(listed.filter(|_| !has_link));
        let leader = known.live_system_leader().map(Peer);
        if let Some(running) = displaced.filter(|it| is_linked(it)) {
            let can_join_beside = replaces.is_some() && replaced_by(&node, topology).is_none();
            said = still_runs(running.native[0], can_join_beside);
        } else if let Some(leader) = leader.and_then(|leader| native_of(topology, leader, &node)) {
            let leader = listed_by(cluster, leader);
            let same_server = old.filter(|old| old.begins_where(&node));
            let host = host.or(same_server.and_then(|old| old.location.host.as_deref()));
            let (node, replaces) = (named(node, host, &new), old.map(|old| old.node_id));
            match try_ask(leader, &AdminCommand::Join { node, replaces }) {
                Ok(AdminAnswer::Accepted) => {
                    said = format!("{leader} has not recorded the new node yet")
                }
                Ok(_) => return Err(unexpected(leader)),
                Err(rejection) if rejection.is_temporary => said = rejection.failure.message,
                Err(rejection) => return Err(rejection.failure),
            }
        } else if listed.is_some() {
            send_list(cluster, &relocated(topology, &node)?)?;
        }
        if Instant::now() > until {
            let message = format!(
                "{address} has not joined the cluster yet: {said}; check `forebay admin groups`, \
                 and repeat this command"
            );
            return Err(Failure::new(Exit::Other, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Why a node cannot take the place of the running node at `old`, and what the operator can do.
fn still_runs(old: SocketAddr, can_join_beside: bool) -> String {
    let reason = format!("it would displace the node at {old}, which still runs; stop that first");
    match can_join_beside {
        true => {
            format!("{reason}, or join without --replace and then run `forebay admin drain {old}`")
        }
        false => reason,
    }
}

fn relocated(list: &Topology, node: &TopologyNode) -> Result<Topology, Failure> {
    list.relocated(node).map_err(|error| Failure::new(Exit::Usage, error.to_string()))
}

fn send_list(address: SocketAddr, list: &Topology) -> Result<(), Failure> {
    match ask(address, &AdminCommand::Joined(list.clone()))? {
        AdminAnswer::Accepted => Ok(()),
        AdminAnswer::Refused(words) => {
            Err(Failure::new(Exit::Other, format!("{address} rejected the command: {words}")))
        }
        _ => Err(unexpected(address)),
    }
}

/// Whether the node still responds at its listed address. It may have several addresses.
pub(crate) fn responds_at_listed_address(listed: &TopologyNode) -> bool {
    let found = listed.native.first().map(|address| describe(*address));
    matches!(found, Some(Ok(found)) if found.node_id == listed.node_id)
}

/// The address of the system group's leader, which may be the described node at an address that is not listed yet.
pub fn leader_address(address: SocketAddr, known: &NodeDescription) -> Option<SocketAddr> {
    let (topology, leader) = (known.topology.as_ref()?, Peer(known.system_leader?));
    let listed = topology.native(leader);
    let current = native_of(topology, leader, &node_of(address, known));
    let has_moved = |place: usize| !responds_at_listed_address(&topology.nodes[place]);
    match current != listed && topology.place_of(&known.node_id).is_some_and(has_moved) {
        true => current,
        false => listed,
    }
}

/// Where a shard listens for clients. It may be one of the node itself, which is listed where it was before.
fn native_of(topology: &Topology, peer: Peer, node: &TopologyNode) -> Option<SocketAddr> {
    let [place, shard] = [peer.0 / SHARDS_PER_NODE, peer.0 % SHARDS_PER_NODE].map(|n| n as usize);
    match topology.place_of(&node.node_id) == Some(place) {
        true => node.native.get(shard).copied(),
        false => topology.native(peer),
    }
}

/// The node whose server the new one runs on, and whose data is therefore gone: the one with its host name and port,
/// or else with its address. An address does not count against a name, because it may have changed hands.
fn replaced_by<'a>(node: &TopologyNode, topology: &'a Topology) -> Option<&'a TopologyNode> {
    let others = || topology.nodes.iter().filter(|old| !old.is_gone());
    let has_address = |old: &&TopologyNode| {
        let is_unnamed = node.location.host.is_none() && node.certified == old.certified;
        old.native.first() == node.native.first() && (old.location.host.is_none() || is_unnamed)
    };
    others().find(|old| old.name() == node.name()).or_else(|| others().find(has_address))
}

/// The entry with this host name, unless that is `localhost` and the node's address is not a loopback address.
pub fn named(
    mut node: TopologyNode,
    host: Option<&str>,
    described: &NodeDescription,
) -> TopologyNode {
    let is_loopback = node.native.first().is_some_and(|at| at.ip().is_loopback());
    let host = host.filter(|it| is_loopback || !is_localhost(it));
    node.location.is_certified = described.instance.hosts.iter().any(|it| Some(&**it) == host);
    node.location.host = host.map(str::to_owned);
    node
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_a_running_node_suggests_a_join_and_a_drain() {
        let old = SocketAddr::from(([10, 0, 0, 3], 4700));
        assert!(still_runs(old, true).ends_with("`forebay admin drain 10.0.0.3:4700`"));
        assert!(!still_runs(old, false).contains("--replace"));
    }
}
