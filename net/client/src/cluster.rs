//! The nodes that a client knows, and its cache of group leaders.
//!
//! ```text
//!   addresses given ─┐                    ┌─ node ─ shard 0, 1, …
//!   leader redirects ┴─► Endpoint ─hello──┴─ node ─ shard 0, 1, …      one Endpoint for each address
//!
//!   group ──► its leader, if one is known and reachable
//!     └────── otherwise each live node in turn, from a starting point that depends on the group
//! ```
//!
//! The client caches a leader for each group, that is, for each partition. It forgets the leader
//! when that shard says that it no longer leads, is unreachable, or loses its connection. The cache
//! is only a hint: a shard that is not the leader never starts a request that needs the leader.
//!
//! Invariants: each address has one endpoint, so all groups share its connections and its failure
//! history. Nodes are identified by their id, so two addresses of one node count as one node. All
//! maps are bounded.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::message::ErrorCause;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::addresses;
use super::config::ClientConfig;
use super::connection::Hello;
use super::deadline::Deadline;
use super::endpoint::{Endpoint, State};
use super::error::ClientError;
use super::guard::SharedGuard;
use forebay_wire::lock;

/// A discovery waits this part of its time for an address that has failed before.
const RETRY_PART: u32 = 25;
/// Addresses that are remembered; those in use beyond that work, but share nothing.
const ENDPOINTS_MAX: usize = 16 * 1024;
/// Leaders that are remembered.
const LEADERS_MAX: usize = 64 * 1024;
/// The shortest interval between two resolutions of the application's names.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// Whom a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) group: GroupId,
    /// The number of the members' shards on their nodes.
    pub(super) shard: ShardId,
}

impl Place {
    /// The system group.
    pub(super) const SYSTEM: Place = Place { group: GroupId::SYSTEM, shard: ShardId(0) };
}

#[derive(Debug)]
struct Node {
    id: [u8; 16],
    /// By shard number.
    shards: Vec<Option<Arc<Endpoint>>>,
    /// The shard numbers of the groups for which one of its shards has redirected to another.
    moved: HashMap<GroupId, usize>,
}

/// The addresses that the application named.
#[derive(Debug, Default)]
struct Given {
    by_name: Vec<Vec<SocketAddr>>,
    /// One for each distinct address.
    endpoints: Arc<[Arc<Endpoint>]>,
    /// When the names may be resolved again. None while they are being resolved.
    resolve_at: Option<Instant>,
}

/// A client's nodes, endpoints and leaders.
#[derive(Debug)]
pub(super) struct Cluster {
    me: Weak<Cluster>,
    config: Arc<ClientConfig>,
    pub(super) guard: SharedGuard,
    /// The names are all that were configured for the guard. A process that shares one follows its own.
    owns_guard: bool,
    names: Vec<String>,
    given: Mutex<Given>,
    /// Shards 0 of nodes, as a table's description named them: nodes that joined meanwhile.
    met: RwLock<Vec<Arc<Endpoint>>>,
    nodes: RwLock<Vec<Node>>,
    endpoints: Mutex<HashMap<SocketAddr, Arc<Endpoint>>>,
    leaders: RwLock<HashMap<GroupId, Arc<Endpoint>>>,
}

impl Cluster {
    pub(super) fn new(
        names: Vec<String>,
        config: Arc<ClientConfig>,
        (guard, owns_guard): (SharedGuard, bool),
    ) -> Arc<Cluster> {
        Arc::new_cyclic(|me| Cluster {
            me: me.clone(),
            config,
            guard,
            owns_guard,
            names,
            given: Mutex::default(),
            met: RwLock::default(),
            nodes: RwLock::default(),
            endpoints: Mutex::default(),
            leaders: RwLock::default(),
        })
    }

    /// Resolves the application's names. If none resolves, the former addresses stay.
    pub(super) async fn resolve(&self, deadline: Deadline) -> Result<(), ClientError> {
        let resolved = addresses::resolve(&self.names, deadline).await;
        let mut given = lock(&self.given);
        given.resolve_at = Some(Instant::now() + RESOLVE_INTERVAL);
        given.by_name = resolved?;
        let mut seen = HashSet::new();
        let distinct = given.by_name.iter().flatten().filter(|addr| seen.insert(**addr));
        given.endpoints = distinct.map(|addr| self.endpoint_at(*addr)).collect();
        Ok(())
    }

    /// The endpoints of the addresses that the application named.
    pub(super) fn given(&self) -> Arc<[Arc<Endpoint>]> {
        Arc::clone(&lock(&self.given).endpoints)
    }

    /// There are nodes at these addresses.
    pub(super) fn add_addresses(&self, addrs: impl Iterator<Item = SocketAddr>) {
        let all: Vec<Arc<Endpoint>> = addrs.map(|addr| self.endpoint_at(addr)).collect();
        let mut met = self.met.write().unwrap_or_else(PoisonError::into_inner);
        let known = |endpoint: &&Arc<Endpoint>| {
            self.given().iter().chain(&*met).any(|known| Arc::ptr_eq(known, endpoint))
        };
        let new: Vec<Arc<Endpoint>> =
            all.iter().filter(|endpoint| !known(endpoint)).cloned().collect();
        // The newest description names those that are there now.
        met.retain(|known| all.iter().any(|endpoint| Arc::ptr_eq(known, endpoint)));
        met.extend(new);
    }

    /// The endpoint of an address, made if there is none.
    pub(super) fn endpoint_at(&self, addr: SocketAddr) -> Arc<Endpoint> {
        let mut endpoints = self.endpoints.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = endpoints.get(&addr) {
            return known.clone();
        }
        if endpoints.len() >= ENDPOINTS_MAX {
            endpoints.retain(|_, endpoint| Arc::strong_count(endpoint) > 1);
        }
        let endpoint = Endpoint::new(addr, self.config.clone(), self.guard.clone());
        if endpoints.len() < ENDPOINTS_MAX {
            endpoints.insert(addr, endpoint.clone());
        }
        endpoint
    }

    /// Nodes that have said what they are.
    pub(super) fn node_count(&self) -> usize {
        self.nodes.read().unwrap_or_else(PoisonError::into_inner).len()
    }

    /// Takes in what `endpoint`'s node has said of itself, if that is new. A refusal is returned.
    pub(super) fn hear(&self, endpoint: &Endpoint) -> Option<(u16, ErrorCause, String)> {
        match endpoint.take_news()? {
            Hello::Refused { code, cause, message } => Some((code, cause, message)),
            Hello::Node { id, shards } => {
                self.learn(endpoint.addr().ip(), id, &shards);
                None
            }
        }
    }

    fn learn(&self, ip: IpAddr, id: [u8; 16], ports: &[(u16, u16)]) {
        let mut shards: Vec<Option<Arc<Endpoint>>> = Vec::new();
        for &(shard, port) in ports {
            let index = usize::from(shard);
            if shards.len() <= index {
                shards.resize(index + 1, None);
            }
            shards[index] = Some(self.endpoint_at(SocketAddr::new(ip, port)));
        }
        let mut nodes = self.nodes.write().unwrap_or_else(PoisonError::into_inner);
        // An address is one node's: whoever had it before was replaced.
        let is_elsewhere = |endpoint: &Arc<Endpoint>| {
            shards.iter().flatten().any(|here| Arc::ptr_eq(here, endpoint))
        };
        nodes.retain(|node| node.id == id || !node.shards.iter().flatten().any(is_elsewhere));
        match nodes.iter_mut().find(|node| node.id == id) {
            Some(known) => known.shards = shards,
            None => nodes.push(Node { id, shards, moved: HashMap::new() }),
        }
    }

    /// Takes in what any node has said of itself.
    pub(super) fn refresh_nodes(&self) {
        let met = self.met.read().unwrap_or_else(PoisonError::into_inner);
        for known in self.given().iter().chain(&*met) {
            self.hear(known);
        }
    }

    /// The shard of the `nth` node that is asked for this group, if there is one.
    pub(super) fn shard(&self, nth: usize, place: Place) -> Option<Arc<Endpoint>> {
        let nodes = self.nodes.read().unwrap_or_else(PoisonError::into_inner);
        let node = nodes.get(nth)?;
        let moved = node.moved.get(&place.group).and_then(|number| node.shards.get(*number));
        moved.or_else(|| node.shards.get(usize::from(place.shard.0)))?.clone()
    }

    /// Remembers a redirect between two shards of one node. Otherwise every eventually consistent
    /// read of a group that has moved would take that detour.
    pub(super) fn note_redirect(&self, group: GroupId, from: SocketAddr, to: SocketAddr) {
        if from.ip() != to.ip() {
            return;
        }
        for node in self.nodes.write().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            let number = |addr| {
                node.shards.iter().position(|it| it.as_ref().is_some_and(|it| it.addr() == addr))
            };
            if let Some(number) = number(from).and_then(|_| number(to)) {
                if node.moved.len() >= LEADERS_MAX {
                    node.moved.clear();
                }
                node.moved.insert(group, number);
            }
        }
    }

    /// Tries nodes that did not answer yet, and addresses of nodes that may serve elsewhere by now.
    pub(super) fn search(&self) {
        let met = self.met.read().unwrap_or_else(PoisonError::into_inner);
        for known in self.given().iter().chain(&*met) {
            if matches!(known.state(), State::Due | State::New) {
                known.wake();
            }
        }
    }

    /// For an operation that reaches no node: the cluster may have moved, or another one may have its place.
    pub(super) fn search_by_name(&self) {
        let mut given = lock(&self.given);
        if self.owns_guard {
            self.guard.with(|it| it.follow_configured(given.by_name.iter().map(Vec::as_slice)));
        }
        if given.resolve_at.take_if(|at| Instant::now() >= *at).is_some()
            && let Some(cluster) = self.me.upgrade()
        {
            let deadline = Deadline::after(self.config.request_timeout);
            tokio::spawn(async move { cluster.resolve(deadline).await });
        }
    }

    /// Connects to the addresses that no known node has, and waits for one attempt each.
    pub(super) async fn discover_nodes(&self, deadline: Deadline) {
        let mut unknown = self.met.read().unwrap_or_else(PoisonError::into_inner).clone();
        unknown.extend_from_slice(&self.given());
        for node in self.nodes.read().unwrap_or_else(PoisonError::into_inner).iter() {
            unknown.retain(|endpoint| !node.shards.iter().flatten().any(|it| it == endpoint));
        }
        // An address that has failed before may never answer, and every stale route would wait for it.
        let brief = Deadline::after(deadline.remaining() / RETRY_PART);
        let deadline_of = |it: &Endpoint| if it.state() == State::New { deadline } else { brief };
        join_all(unknown.iter().map(|endpoint| endpoint.connection(deadline_of(endpoint)))).await;
    }

    /// The group's leader, as far as it is known.
    pub(super) fn leader(&self, group: GroupId) -> Option<Arc<Endpoint>> {
        let leaders = self.leaders.read().unwrap_or_else(PoisonError::into_inner);
        leaders.get(&group).cloned()
    }

    /// `endpoint` leads the group, it says, or another member does.
    pub(super) fn remember(&self, group: GroupId, endpoint: &Arc<Endpoint>) {
        if self.leader(group).is_some_and(|known| Arc::ptr_eq(&known, endpoint)) {
            return;
        }
        let mut leaders = self.leaders.write().unwrap_or_else(PoisonError::into_inner);
        if leaders.len() >= LEADERS_MAX {
            leaders.clear();
        }
        leaders.insert(group, endpoint.clone());
    }

    /// `endpoint` does not lead the group, or cannot be reached.
    pub(super) fn forget(&self, group: GroupId, endpoint: &Arc<Endpoint>) {
        let mut leaders = self.leaders.write().unwrap_or_else(PoisonError::into_inner);
        if leaders.get(&group).is_some_and(|known| Arc::ptr_eq(known, endpoint)) {
            leaders.remove(&group);
        }
    }

    /// The group's leader is not known, whoever it was.
    pub(super) fn forget_leader(&self, group: GroupId) {
        self.leaders.write().unwrap_or_else(PoisonError::into_inner).remove(&group);
    }
}
