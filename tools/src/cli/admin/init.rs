//! `admin init`: creates a cluster from running nodes.
//!
//! ```text
//!   CLI ──► Describe ─► each node       build the node list, with a new cluster id,
//!       │                               or reuse the list of an interrupted earlier call
//!       ──► Init(list) ─► each node     each node stores the list and passes it to its shards
//!       ◄── Describe ── until all nodes know the system group's leader
//! ```
//!
//! If one node holds data from running standalone, the cluster starts with that node, and the
//! others join it.
//!
//! The command is idempotent: repeating it completes an interrupted call.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::liveness::Peer;
use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::replication::{LeadershipChange, Lineage, SettingsChange, Topology, TopologyNode};
use forebay_server::address::{host_name, is_localhost};
use forebay_server::admin_client::{
    ask, describe, describe_any, join, node_of, resolve, unexpected,
};
use forebay_server::exit::{Exit, Failure};
use forebay_server::{console, identity};

use crate::common::leadership::LeadershipArgs;
use crate::common::new_cluster_id;

/// How long a new cluster may take to elect the first leader.
const INIT_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes a cluster of the nodes at `names`.
pub(super) fn init(names: &[String], leadership: &LeadershipArgs) -> Result<(), Failure> {
    let addresses: Vec<SocketAddr> =
        names.iter().map(|name| resolve(name)).collect::<Result<_, _>>()?;
    let nodes: Vec<NodeDescription> =
        addresses.iter().map(|address| describe_any(*address)).collect::<Result<_, _>>()?;
    let addresses: Vec<SocketAddr> = (addresses.iter().zip(&nodes))
        .map(|(address, node)| join::address_for_peers(*address, node, addresses.iter().copied()))
        .collect::<Result<_, _>>()?;
    let refuse = |at: &SocketAddr, words: &str| {
        Failure::new(Exit::Usage, format!("{at} {words}; nothing was changed"))
    };
    for (index, (address, node)) in addresses.iter().zip(&nodes).enumerate() {
        if !node.clustered {
            return Err(refuse(
                address,
                "is a standalone node: add a [cluster] section to its configuration, and restart \
                 it",
            ));
        }
        if nodes[..index].iter().any(|other| other.node_id == node.node_id) {
            return Err(refuse(address, "is a node that is listed twice"));
        }
        if let Some(name) = &node.certified
            && let Some(other) = nodes[..index].iter().position(|it| it.certified == node.certified)
        {
            let words = format!(
                "has the same certificate as {} (node.{name}), and each node needs its own: make one with \
                 `forebay certs DIR NEW-NAME`, and restart the node with it",
                addresses[other]
            );
            return Err(refuse(address, &words));
        }
    }
    let mut ids = addresses.iter().zip(&nodes).filter_map(|(at, node)| Some((at, node.expects?)));
    if let Some((first, id)) = ids.next()
        && let Some((address, _)) = ids.find(|other| other.1 != id)
    {
        return Err(refuse(address, &format!("has another `id` in [cluster] than {first}")));
    }
    let has_id = |id, node: &NodeDescription| match &node.topology {
        Some(list) => list.identity().matches(id),
        None => node.expects == Some(id) || node.began_alone,
    };
    if let Some(id) = identity::given().filter(|id| !nodes.iter().any(|node| has_id(*id, node))) {
        return Err(refuse(
            &addresses[0],
            &format!("is not configured for the expected cluster {id}"),
        ));
    }
    for (name, address) in names.iter().zip(&addresses) {
        if address.ip().is_loopback() && host_name(name).is_some_and(|it| !is_localhost(&it)) {
            console::note(&format!(
                "warning: {name} resolves to {address} here. Clients on other machines cannot use the cluster until a \
                 node on another machine joins, or you run `forebay admin join` with this server's IP address"
            ));
        }
    }
    // A cluster that an earlier call has begun has its settings.
    let files = names.iter().zip(&nodes).filter(|_| nodes.iter().all(|it| it.topology.is_none()));
    let files =
        Vec::from_iter(files.map(|(name, node)| (name.clone(), node.instance.file.clone())));
    let settings = super::settings::first_values(&files)?;
    let planned = with_leadership(fresh(names, &addresses, &nodes)?, leadership.changes())?;
    let planned = with_settings(planned, &settings)?;
    if let Some(first) = first_of(&addresses, &nodes)? {
        grow(names, &addresses, &nodes, first, leadership, &settings)?;
        return apply_leadership(addresses[first], leadership);
    }
    let begun = begun(&addresses, &nodes).map_err(|(address, words)| refuse(&address, &words))?;
    let is_new = begun.is_none();
    let topology = begun.unwrap_or(planned);
    let id = u128::from_be_bytes(topology.cluster_id);
    for (address, _) in addresses.iter().zip(&nodes).filter(|(_, node)| node.topology.is_none()) {
        found(*address, &topology)?;
    }
    let leader = wait_for_leader(&addresses)?;
    if !is_new {
        apply_leadership(addresses[0], leadership)?;
    }
    let (joined, begun) =
        (addresses.len(), if is_new { "" } else { ", started by an earlier call" });
    console::print(&format!(
        "cluster {id:032x} of {joined} nodes{begun}; {leader} leads its system group\n"
    ));
    Ok(())
}

/// The list of a new cluster, with these settings.
fn with_leadership(
    list: Topology,
    mut changes: impl Iterator<Item = LeadershipChange>,
) -> Result<Topology, Failure> {
    let changed = changes.try_fold(list, |list, it| Ok(list.with_leadership(&it)?.unwrap_or(list)));
    changed.map_err(|why: String| Failure::new(Exit::Usage, format!("{why}; nothing was changed")))
}

/// The list of a new cluster, with its first cluster settings. One with an older release gets them in `finish-upgrade`.
fn with_settings(list: Topology, first: &SettingsChange) -> Result<Topology, Failure> {
    if list.version < ClusterVersion::V18 {
        return Ok(list);
    }
    Ok(list.with_settings(first).map_err(|why| Failure::new(Exit::Usage, why))?.unwrap_or(list))
}

/// Gives an existing cluster these settings.
fn apply_leadership(node: SocketAddr, leadership: &LeadershipArgs) -> Result<(), Failure> {
    leadership.changes().try_for_each(|it| super::leadership::apply(node, it).map(drop))
}

/// Sends a node the node list of its new cluster.
fn found(address: SocketAddr, topology: &Topology) -> Result<(), Failure> {
    let answer = ask(address, &AdminCommand::Init(topology.clone())).map_err(|failure| {
        let message = format!(
            "{}. The cluster may be partly created: repeat this command when all its nodes are \
             reachable",
            failure.message
        );
        Failure::new(failure.exit, message)
    })?;
    match answer {
        AdminAnswer::Accepted => Ok(()),
        AdminAnswer::Refused(words) => {
            let id = u128::from_be_bytes(topology.cluster_id);
            let message = format!(
                "{address} rejected the command: {words}. The nodes listed before it may now be \
                 in cluster {id:032x}: empty their data directories, and start over"
            );
            Err(Failure::new(Exit::Other, message))
        }
        _ => Err(unexpected(address)),
    }
}

/// The node that the others join, if one holds data of its own.
fn first_of(addresses: &[SocketAddr], nodes: &[NodeDescription]) -> Result<Option<usize>, Failure> {
    let mut first = nodes.iter().enumerate().filter(|(_, node)| node.began_alone);
    match (first.next(), first.next()) {
        (Some((one, _)), Some((other, _))) => {
            let message = format!(
                "{} and {} both hold data from running standalone, and a cluster can start with \
                 only one node's data; nothing was changed. Export the tables of one, import them \
                 into the other, and restart the first with an empty data directory",
                addresses[one], addresses[other]
            );
            Err(Failure::new(Exit::Usage, message))
        }
        (one, _) => Ok(one.map(|(place, _)| place)),
    }
}

/// Makes a cluster of the node that holds data, and has the others join it.
fn grow(
    names: &[String],
    addresses: &[SocketAddr],
    nodes: &[NodeDescription],
    first: usize,
    leadership: &LeadershipArgs,
    settings: &SettingsChange,
) -> Result<(), Failure> {
    let own = addresses[first];
    if nodes[first].topology.is_none() {
        if let Some((place, _)) = nodes.iter().enumerate().find(|(_, node)| node.topology.is_some())
        {
            let message = format!(
                "{} is already in a cluster, which lacks the data of {own}; nothing was changed",
                addresses[place]
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        // The other nodes need the lease to join, but their zones exist only afterwards.
        let lease = leadership.changes().filter(|it| matches!(it, LeadershipChange::Lease(_)));
        let alone = fresh(&names[first..=first], &[own], &nodes[first..=first])?;
        found(own, &with_settings(with_leadership(alone, lease)?, settings)?)?;
    }
    let leader = wait_for_leader(&[own])?;
    for (name, address) in names.iter().zip(addresses).filter(|(_, address)| **address != own) {
        join::join(own, *address, host_name(name).as_deref(), None)?;
    }
    let known = describe(own)?.topology.ok_or_else(|| unexpected(own))?;
    let (id, count) = (u128::from_be_bytes(known.cluster_id), addresses.len());
    console::print(&format!(
        "cluster {id:032x} of {count} nodes, with the data of {own}; {leader} leads its system group\n"
    ));
    Ok(())
}

/// The cluster that an earlier call started with exactly these nodes, if any. An error names the
/// node that is in another cluster.
fn begun(
    addresses: &[SocketAddr],
    nodes: &[NodeDescription],
) -> Result<Option<Topology>, (SocketAddr, String)> {
    let known =
        || addresses.iter().zip(nodes).filter_map(|(at, node)| Some((at, node.topology.as_ref()?)));
    let Some((_, first)) = known().next() else { return Ok(None) };
    for (address, topology) in known() {
        let is_one = |node: &NodeDescription| topology.place_of(&node.node_id).is_some();
        let are_these = topology.nodes.len() == nodes.len() && nodes.iter().all(is_one);
        if topology.cluster_id != first.cluster_id || !are_these {
            let id = u128::from_be_bytes(topology.cluster_id);
            let words = format!(
                "is already in cluster {id:032x}, which has different nodes (see `forebay admin \
                 nodes {address}`); to add a node to that cluster, use `forebay admin join`"
            );
            return Err((*address, words));
        }
    }
    Ok(Some(first.clone()))
}

fn fresh(
    names: &[String],
    addresses: &[SocketAddr],
    nodes: &[NodeDescription],
) -> Result<Topology, Failure> {
    let cluster_id = new_cluster_id()?;
    // A new cluster begins with the newest that all its nodes know.
    let version = nodes.iter().map(|node| node.knows).fold(ClusterVersion::NEWEST, Ord::min);
    let lineage = Lineage::founding(
        nodes.iter().find_map(|it| it.expects),
        nodes.iter().find(|it| it.began_alone).map(|it| it.node_id),
    );
    let nodes = addresses.iter().zip(nodes).zip(names).map(|((address, node), name)| {
        join::named(node_of(*address, node), host_name(name).as_deref(), node)
    });
    let nodes: Vec<TopologyNode> = nodes.collect();
    Ok(Topology {
        cluster_id,
        version,
        secured: false,
        leadership: Default::default(),
        settings: Default::default(),
        lineage,
        nodes,
    })
}

/// The client address of the shard that this node knows as the system group's leader.
fn leader_address(node: &NodeDescription) -> Option<SocketAddr> {
    node.topology.as_ref()?.native(Peer(node.system_leader?))
}

/// Waits until every node has joined and the system group has a leader, and returns the leader's address.
fn wait_for_leader(addresses: &[SocketAddr]) -> Result<SocketAddr, Failure> {
    let until = Instant::now() + INIT_MAX;
    loop {
        let described: Vec<NodeDescription> =
            addresses.iter().map(|address| describe(*address)).collect::<Result<_, _>>()?;
        let joined = described.iter().filter(|node| node.topology.is_some()).count();
        let leader = described.iter().find_map(leader_address);
        if let Some(leader) = leader.filter(|_| joined == described.len()) {
            return Ok(leader);
        }
        if Instant::now() > until {
            let message = format!(
                "the cluster was created and {joined} of {} nodes have joined, but it has no \
                 leader yet: check the nodes' logs, and that they can reach each other's peer \
                 addresses (`forebay admin nodes --node {} --json` lists them); you can repeat this \
                 command",
                addresses.len(),
                addresses[0]
            );
            return Err(Failure::new(Exit::Other, message));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, topology: Option<&Topology>) -> NodeDescription {
        NodeDescription {
            node_id: [number; 16],
            clustered: true,
            az: 0,
            certified: None,
            native_ports: vec![4700],
            peer: Vec::new(),
            topology: topology.cloned(),
            system_leader: None,
            missed: Vec::new(),
            knows: ClusterVersion::NEWEST,
            seen: Vec::new(),
            instance: Default::default(),
            began_alone: false,
            expects: None,
            cluster_keys: Vec::new(),
        }
    }

    #[test]
    fn a_call_that_was_cut_short_is_finished_and_other_clusters_are_left_alone() {
        let addresses: Vec<SocketAddr> =
            (1..=3).map(|n| SocketAddr::from(([10, 0, 0, n], 4700))).collect();
        let new: Vec<_> = (1..=3).map(|n| node(n, None)).collect();
        assert_eq!(begun(&addresses, &new), Ok(None));
        let names = Vec::from_iter(addresses.iter().map(ToString::to_string));
        let list = fresh(&names, &addresses, &new).unwrap();
        let some = [node(1, Some(&list)), node(2, None), node(3, Some(&list))];
        assert_eq!(begun(&addresses, &some), Ok(Some(list.clone())));
        let all = [1, 2, 3].map(|n| node(n, Some(&list)));
        assert_eq!(begun(&addresses, &all), Ok(Some(list.clone())), "nobody leads yet");
        let led = all.map(|node| NodeDescription { system_leader: Some(0), ..node });
        assert_eq!(begun(&addresses, &led), Ok(Some(list.clone())), "it is only said again");
        let (at, words) = begun(&addresses[..2], &some[..2]).unwrap_err();
        assert_eq!(at, addresses[0]);
        assert!(words.contains("admin join"), "{words}");
        let other = fresh(&names, &addresses, &new).unwrap();
        let mixed = [node(1, Some(&list)), node(2, Some(&other)), node(3, None)];
        assert_eq!(begun(&addresses, &mixed).unwrap_err().0, addresses[1]);
    }

    #[test]
    fn the_system_groups_leader_is_named_by_its_address() {
        let addresses = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 4700)));
        let names = addresses.map(|it| it.to_string());
        let list = fresh(&names, &addresses, &[node(1, None), node(2, None)]).unwrap();
        let system_leader = Some(forebay_core::liveness::SHARDS_PER_NODE);
        let first = node(1, Some(&list));
        assert_eq!(leader_address(&first), None);
        assert_eq!(leader_address(&NodeDescription { system_leader, ..first }), Some(addresses[1]));
    }
}
