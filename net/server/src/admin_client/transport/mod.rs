//! The services' [`Transport`] over real connections: to a node's own cluster, to another region, or from a command.

mod links;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use forebay_archive::LocalBoxFuture;
use forebay_core::identity::ClusterId;
use forebay_core::ids::ShardId;
use forebay_core::liveness::Peer;
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::node::plan::JobPlan;
use forebay_services::archiver::Shards;
use forebay_services::backup::{self, SystemClient};
use forebay_services::host::{runtime, sleep};
use forebay_services::scheduler::{Scheduler, SchedulerOptions};
use forebay_services::{CallError, Reply, Request, Transport};
use futures_util::future::{join_all, select_ok};

use super::{answer_in, description_in, node_of};
use crate::exit::{Exit, Failure};
use links::Links;

pub use links::Identity;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// One responding node names all others, and all pairings must fit one item.
const NAMES_MAX: usize = 32;

/// The shards of all nodes that the node at `address` can reach.
pub fn all_shards(address: SocketAddr, node: &NodeDescription) -> Vec<SocketAddr> {
    numbered_shards(address, node).into_iter().map(|(_, shard)| shard).collect()
}

/// The same, each with its number on its node.
fn numbered_shards(address: SocketAddr, node: &NodeDescription) -> Vec<(u16, SocketAddr)> {
    let Some(topology) = &node.topology else {
        return (0..).zip(node_of(address, node).native).collect();
    };
    let peers = (0..topology.nodes.len()).flat_map(|place| (0..).zip(topology.peers_of(place)));
    let is_reached = |peer: Peer| !node.missed.contains(&peer.0) && !topology.is_gone(peer);
    let reached = peers.filter(|(_, peer)| is_reached(*peer));
    reached.filter_map(|(number, peer)| Some((number, topology.native(peer)?))).collect()
}

/// HOST:PORT of the cluster's newest nodes, reachable or not.
pub(crate) fn node_names(node: &NodeDescription) -> Vec<String> {
    let members = node.topology.iter().flat_map(|it| &it.nodes).filter(|it| !it.is_gone());
    let mut names = Vec::from_iter(members.rev().take(NAMES_MAX).map(|it| it.name()));
    names.sort();
    names
}

/// One cluster's shards, and the links to them.
pub struct Nodes {
    own: Vec<SocketAddr>,
    /// HOST:PORT of some nodes, resolved at each refresh.
    names: Vec<String>,
    /// The names of all nodes at the last contact. A node that its cluster did not reach then may be its only survivor.
    pub(super) remembered: RefCell<Vec<String>>,
    /// The shards that a node reached at the last refresh, with their numbers. Until then, `own` stands in.
    reached: RefCell<Vec<(u16, SocketAddr)>>,
    links: Links,
}

impl Nodes {
    /// For work on the partitions that these shards lead, with the process's certificate.
    pub(crate) fn around(own: Vec<SocketAddr>) -> Nodes {
        Nodes { own, ..Nodes::named(Vec::new(), Identity::Process) }
    }

    /// For a client outside the cluster. It knows no shard until a refresh.
    pub fn named(names: Vec<String>, identity: Identity) -> Nodes {
        Nodes {
            own: Vec::new(),
            names,
            remembered: RefCell::default(),
            reached: RefCell::default(),
            links: Links::new(identity),
        }
    }

    /// Asks the own node which shards it reaches; without one, the named nodes and those learned since. Returns the
    /// first response. The list stays as it is if there is none.
    pub async fn refresh(&self) -> Result<NodeDescription, Failure> {
        let (mut known, configured) = self.contacts().await;
        if known.is_empty() {
            let message = format!("cannot resolve {}", self.names.join(","));
            return Err(Failure::new(Exit::Unreachable, message));
        }
        let described = select_ok(known.iter().map(|it| Box::pin(self.describe(*it)))).await;
        let ((shard, node), _) = described.inspect_err(|_| {
            self.links.guard.with(|it| it.follow_configured(configured.iter().map(Vec::as_slice)));
        })?;
        self.learn(shard, &node);
        known.extend(self.all_shards().iter().chain(&self.own));
        self.links.retain(|shard| known.contains(shard));
        Ok(node)
    }

    /// The shards that a refresh asks, and the addresses of each configured name.
    async fn contacts(&self) -> (BTreeSet<SocketAddr>, Vec<Vec<SocketAddr>>) {
        let mut known = match self.own.first() {
            Some(own) => BTreeSet::from([*own]),
            None => BTreeSet::from_iter(self.shards_numbered(ShardId(0))),
        };
        let names = [&self.names[..], &self.remembered.borrow()[..]].concat();
        let resolved = join_all(names.into_iter().map(tokio::net::lookup_host)).await;
        let mut resolved =
            Vec::from_iter(resolved.into_iter().map(|it| Vec::from_iter(it.into_iter().flatten())));
        known.extend(resolved.iter().flatten());
        resolved.truncate(self.names.len());
        (known, resolved)
    }

    fn learn(&self, shard: SocketAddr, node: &NodeDescription) {
        self.reached.replace(numbered_shards(shard, node));
        let has_own_node = !self.own.is_empty();
        self.remembered.replace(if has_own_node { Vec::new() } else { node_names(node) });
    }

    async fn describe(&self, shard: SocketAddr) -> Result<(SocketAddr, NodeDescription), Failure> {
        let reply = self.links.call(shard, Request::Admin(&AdminCommand::Describe.to_json())).await;
        let reply = reply.map_err(|error| {
            Failure::new(
                if error.is_lasting() { Exit::Other } else { Exit::Unreachable },
                error.message,
            )
        })?;
        let node = description_in(shard, answer_in(shard, reply).map_err(|it| it.failure)?)?;
        // A node that is cut off from its cluster would name only its own shards.
        if self.own.is_empty() && node.clustered && node.system_leader.is_none() {
            return Err(Failure::new(Exit::Unreachable, format!("{shard} knows no leader")));
        }
        Ok((shard, node))
    }

    /// The id of the cluster in use.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.links.guard.current().id()
    }

    /// Refreshes the list in the background, until it is dropped.
    pub(crate) fn keep_fresh(self: &Rc<Nodes>) {
        let weak = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            while let Some(nodes) = weak.upgrade() {
                // The services report a cluster that does not respond.
                let _ = nodes.refresh().await;
                drop(nodes);
                sleep(REFRESH_INTERVAL).await;
            }
        });
    }

    /// A client for backups and restores, which follows the cluster's nodes.
    pub fn into_system_client(self) -> SystemClient {
        let nodes = Rc::new(self);
        nodes.keep_fresh();
        SystemClient::new(nodes, runtime())
    }

    fn select(&self, is_wanted: impl Fn(u16) -> bool) -> Vec<SocketAddr> {
        match &self.reached.borrow()[..] {
            [] => self.own.clone(),
            reached => reached.iter().filter(|it| is_wanted(it.0)).map(|it| it.1).collect(),
        }
    }
}

impl Transport for Nodes {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.own.clone()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.select(|_| true)
    }

    fn shards_numbered(&self, wanted: ShardId) -> Vec<SocketAddr> {
        let numbered = self.select(|number| number == wanted.0);
        if numbered.len() >= self.select(|number| number == 0).len() {
            return numbered;
        }
        // On a node that lacks this number, shard 0 redirects.
        self.select(|number| number == wanted.0 || number == 0)
    }

    fn scheduler(&self) -> Scheduler {
        scheduler_of(&self.own)
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(self.links.call(shard, request))
    }
}

/// The cluster `id`, for work on the partitions that `shards` lead.
pub fn archived_cluster(id: forebay_archive::ClusterId, shards: Vec<SocketAddr>) -> Shards {
    Shards::new(id, Rc::new(Nodes::around(shards)), runtime())
}

/// The scheduler that the threads of the node with these shards share.
pub(crate) fn scheduler_of(shards: &[SocketAddr]) -> Scheduler {
    static BY_NODE: Mutex<BTreeMap<Option<SocketAddr>, Scheduler>> = Mutex::new(BTreeMap::new());
    let node_steps_max = JobPlan::turns(shards.len());
    let new = || Scheduler::new(SchedulerOptions { node_steps_max, ..SchedulerOptions::default() });
    let mut by_node = BY_NODE.lock().unwrap_or_else(PoisonError::into_inner);
    by_node.entry(shards.first().copied()).or_insert_with(new).clone()
}

/// Sends a command to the system group's leader, and repeats it through a short outage.
pub async fn ask_leader(
    cluster: &SystemClient,
    command: &AdminCommand,
) -> backup::Result<AdminAnswer> {
    cluster.admin(&command.to_json(), |json| AdminAnswer::from_json(json).ok()).await
}

#[cfg(test)]
mod tests {
    use forebay_core::version::ClusterVersion;
    use forebay_net::replication::{Topology, TopologyNode, peer_of};

    use super::*;

    #[test]
    fn a_node_that_its_cluster_did_not_reach_at_the_last_contact_is_still_asked() {
        let at = |number: u8| SocketAddr::from(([127, 0, 0, number], 1));
        let entry = |number: u8| TopologyNode {
            node_id: [number; 16],
            az: number.into(),
            certified: None,
            native: vec![at(number)],
            peer: vec![at(number)],
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        };
        let topology = Topology {
            cluster_id: [9; 16],
            version: ClusterVersion::NEWEST,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage: Default::default(),
            nodes: (1..=4).map(entry).collect(),
        };
        let node = NodeDescription {
            node_id: [1; 16],
            clustered: true,
            az: 1,
            certified: None,
            native_ports: vec![1],
            peer: Vec::new(),
            topology: topology.struck_out(3).ok(),
            system_leader: Some(0),
            missed: [2, 3].map(|place| peer_of(place, ShardId(0)).0).into(),
            knows: ClusterVersion::NEWEST,
            seen: Vec::new(),
            instance: Default::default(),
            began_alone: false,
            expects: None,
            cluster_keys: Vec::new(),
        };
        let nodes = Nodes::named(vec![at(1).to_string()], Identity::Region(None, None));
        nodes.learn(at(1), &node);
        assert_eq!(nodes.all_shards(), [at(1), at(2)]);
        let (asked, _) = forebay_services::host::block_on(nodes.contacts()).unwrap();
        assert_eq!(Vec::from_iter(asked), [at(1), at(2), at(3)], "the fourth was removed");
    }
}
