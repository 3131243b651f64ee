//! Keeps a node's address current in the *node list*, the list of the cluster's nodes and their addresses, of which
//! each node stores a copy. Also finds peers whose addresses have changed. Both work even while the system group has no
//! leader. A node *announces* a new address by writing it into its own copy of the list, which then spreads to the
//! peers.
//!
//! ```text
//!   start ─ at its listed address? ─ yes ─► the shards dial their peers
//!                 │ no                                     ▲
//!   held: the shards dial nobody                           │
//!                 ▼                                        │
//!   ask the listed address and the peers ─ no twin ─► write the new address into the own list; gossip spreads it
//! ```
//!
//! **Rule (announcements).** A node may announce a new address only after it has checked that it is not a clone of a
//! running node. A clone that is started from a disk snapshot has the original node's ids, but a higher incarnation
//! (restart counter). Peers reject a handshake whose incarnation is lower than one that they have seen. A single link
//! handshake from the clone would thus make the peers reject the original. So a node that starts at another address
//! than its listed one dials no peer, and announces nothing, until all of these conditions hold:
//!
//! - No other process with the node's id, a *twin*, responds at the node's listed address.
//! - No peer has a link to a twin.
//! - Enough peers have responded, and the node's files were not detected as a copy. `--accept-copy` waives both of
//!   these checks.
//!
//! A clone behind a firewall can pass these checks. Peers reject the clone's handshakes while the original is
//! connected, and the clone exits when it learns of the original.
//!
//! If a node is listed at a loopback address, but a peer is on another machine, the node announces its network address
//! after the same checks.
//!
//! The [`Locator`] makes no system calls. It reaches the machine and the network through the trait [`Surroundings`]. In
//! a server, the locator runs on a background thread, not on a shard's. In the simulator, the surroundings are
//! simulated.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use forebay_core::ids::ShardId;
use forebay_core::planted::{self, Bug};
use forebay_core::plural::counted;

use crate::admin::NodeDescription;
use crate::cluster::{Topology, TopologyError, TopologyNode, peer_of};

/// The most peers that one call of `Locator::step` asks for their descriptions and node lists. Successive calls ask
/// different peers.
const ASKED_MAX: usize = 16;
/// The most peers that one call of `Locator::step` asks while this node runs at the address that the node list has for
/// it. The node then only looks for a newer node list, and one response is enough for that.
const SOUGHT_MAX: usize = 3;
/// The most peers whose responses a node needs before it announces a new address, however large the cluster is.
const RESPONSES_MAX: usize = 4;
/// How many calls of `Locator::step` this process waits when the node list has changed the node's address to one at
/// which this process does not run. Another process with the same node id may be starting at the new address, and the
/// wait gives it time to respond. That many steps take at least ten seconds.
const DISPLACED_STEPS: u32 = 50;

/// The interface through which the `Locator` queries its node's machine and the network. Calls may block for a few
/// seconds.
pub trait Surroundings {
    /// Whether this machine has the IP address.
    fn is_local(&mut self, ip: IpAddr) -> bool;
    /// The local IP address from which this machine would connect to `peer`. None if it cannot be determined.
    fn source_towards(&mut self, peer: SocketAddr) -> Option<IpAddr>;
    /// Resolves `HOST:PORT` names to socket addresses. Names that do not resolve are skipped.
    fn resolve(&mut self, names: &[String]) -> Vec<SocketAddr>;
    /// Asks the nodes at these client addresses to describe themselves. Returns the responses, each with its address.
    fn describe(&mut self, addresses: &[SocketAddr]) -> Vec<(SocketAddr, NodeDescription)>;
    /// Whether a shard of this node has detected that its data files are copies of the original files. None if that is
    /// not known yet, because a shard is still recovering.
    fn is_copy(&mut self) -> Option<bool>;
}

/// The settings and saved state with which a node's [`Locator`] starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    /// Whether the node was started with `--accept-copy`, which lets it announce a new address even if its data
    /// directory is a copy, or too few peers respond.
    pub accepts_copy: bool,
    /// Whether peers reach the node at an address of its own machine, without NAT. This is the value of
    /// [`Locator::is_direct`] that the node saved before its restart.
    pub is_direct: bool,
}

/// Why a node does not announce its address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// Another process with this node's id (a *twin*) runs at the listed address, so this process must exit.
    #[error(
        "another process with this node's id runs at {0}, where the cluster lists the node, so one of the two data \
         directories is a copy of the other. To move the node here, stop that process first. To add this server as \
         a further node, empty its data directories, and run `forebay admin join`"
    )]
    Twin(SocketAddr),
    /// The named peer has a link to another process with this node's id. If the node has just moved to a new address,
    /// the link may be to the node's old process. Such a link ends in a moment.
    #[error("{0} has a link to another process with this node's id; stop one of the two processes")]
    TwinLinked(String),
    /// The node list has just changed the node's address to the given one, although this process still runs at the
    /// previous address. This process waits until another process responds at the new address, or until
    /// `DISPLACED_STEPS` steps have passed.
    #[error("the cluster has just listed it at {0}, where a clone may be starting")]
    Displaced(SocketAddr),
    /// The node's data directory was detected to be a copy. An operator must confirm that the original will never start
    /// again.
    #[error(
        "its data directory is a copy; if the original will never start again, start this node with --accept-copy"
    )]
    Copy,
    /// Too few peers have responded. The wait ends when more nodes run.
    #[error(
        "it has reached {}, and {needed} must confirm that it no longer runs at its listed \
         address; start the others, or run `forebay admin join THIS-NODE --node ANOTHER-NODE`",
        counted(responses, "other node")
    )]
    FewResponses {
        /// The number of peers that have responded.
        responses: usize,
        /// The number of peers that must respond.
        needed: usize,
    },
    /// The node cannot determine its own address. Behind NAT, the listed address may still be right.
    #[error(
        "it cannot tell at which address the others reach it; if that address has changed, run `forebay admin \
         join THIS-NODE --node ANOTHER-NODE`"
    )]
    UnknownAddress,
    /// The new address is not valid in the node list, for the given reason. The operator must change the node's
    /// configured addresses.
    #[error(transparent)]
    Rejected(#[from] TopologyError),
}

/// The result of one call of `Locator::step`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// A newer node list, if the step has produced one. The node must persist the list, and pass it to its shards,
    /// before it lets the shards dial their peers.
    pub list: Option<Topology>,
    /// Why the node has not announced its actual address, if something prevents that.
    pub obstacle: Option<Obstacle>,
}

/// The state machine that checks whether this process runs at the address that the node list has for its node, and
/// decides when the process may announce a new address.
#[derive(Debug)]
pub struct Locator {
    setup: Setup,
    /// The node's entry for the node list, with the addresses at which this process was configured to listen. An
    /// unspecified IP address, such as 0.0.0.0, stands for any of the machine's addresses.
    configured: TopologyNode,
    is_held: bool,
    /// An address that does not belong to this machine but reaches this process, as behind NAT.
    mapped: Option<SocketAddr>,
    /// The last address that the node list had for this node while this process ran there. The number counts the calls
    /// of `step` that this process has waited since the list changed to another address. None until the list has
    /// matched this process's address once.
    home: Option<(SocketAddr, u32)>,
    /// The position in the rotation through the peers, so that successive steps query different peers.
    turn: usize,
}

impl Locator {
    /// Creates the locator of a node that starts with the stored node list `list`, and listens at the `configured`
    /// addresses.
    pub fn new(
        setup: Setup,
        list: &Topology,
        configured: &TopologyNode,
        around: &mut impl Surroundings,
    ) -> Locator {
        let (configured, turn) = (configured.clone(), 0);
        let mut locator =
            Locator { setup, configured, is_held: false, mapped: None, home: None, turn };
        let mut list = list.clone();
        let mut is_listed = locator.listens_as_listed(&list, around);
        if is_listed {
            // The stored list may be outdated: this process may run from an old disk snapshot, at an address that the
            // original node has since left. So ask some peers for their lists.
            let peers = locator.next_peers(&list, SOUGHT_MAX);
            let addresses = Vec::from_iter(peers.iter().flat_map(|it| it.native.first().copied()));
            merge_responses(&mut list, around.describe(&addresses));
            is_listed = locator.listens_as_listed(&list, around);
        }
        locator.is_held = !is_listed;
        locator
    }

    /// Whether the node's shards must not dial their peers, because this process may be a clone of a node that runs
    /// elsewhere.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.is_held && !planted::has(Bug::DialAsClone)
    }

    /// Whether peers reach the node at an address of its own machine, without NAT. The node learns this by finding its
    /// listed address among the machine's addresses. Once the machine's address has changed, the listed address is not
    /// found there, with or without NAT. So the node persists the flag.
    #[must_use]
    pub fn is_direct(&self) -> bool {
        self.setup.is_direct
    }

    /// Checks whether the node list has this process's actual address, and announces a new address if that is safe.
    /// `own` is this node's description, as its shard 0 reports it. The caller repeats the step at intervals of 0.2 to
    /// 10 seconds. A step uses the network only while the node is listed at another address, reaches no leader of the
    /// system group, or cannot reach some peer.
    pub fn step(&mut self, own: &NodeDescription, around: &mut impl Surroundings) -> Outcome {
        let Some(known) = own.topology.as_ref().filter(|it| it.member(&own.node_id).is_some())
        else {
            return Outcome::default();
        };
        let mut list = known.clone();
        let is_listed = self.listens_as_listed(known, around);
        let mut obstacle = None;
        if !is_listed || self.is_held {
            obstacle = self.announce(own, &mut list, around).err();
        } else if own.live_system_leader().is_none() || !own.missed.is_empty() {
            let responses = self.ask_peers(&mut known.clone(), SOUGHT_MAX, around);
            // Ignore responses that carry the id of this node, or of a node to which it has a link. A linked node sends
            // its list over the link, so anything new in such a response would come from a clone of that node.
            let unlinked = responses.iter().filter(|(_, it)| {
                it.node_id != own.node_id
                    && !known.place_of(&it.node_id).is_some_and(|it| own.reaches(it))
            });
            merge_responses(&mut list, unlinked.cloned().collect());
            // Keep the known node list unless the merged list is newer. A merged list that differs without being newer
            // can only come from a list that was edited. Peers reject the links of a node that has an edited list.
            if list.age() <= known.age() {
                list.clone_from(known);
            }
            obstacle = linked_twin(own, &list, &responses).map(Obstacle::Twin);
            self.is_held = !self.listens_as_listed(&list, around);
        }
        Outcome { list: (list != *known).then_some(list), obstacle }
    }

    fn listens_as_listed(&mut self, list: &Topology, around: &mut impl Surroundings) -> bool {
        // A node that was removed from the cluster is treated as running at its listed address. It then dials its
        // peers, which can notify it of its removal.
        let Some(listed) = list.member(&self.configured.node_id) else { return true };
        if self.peer_beyond_loopback(list, around).is_some() {
            return false;
        }
        let address = listed.native[0];
        let is_local = self.listens_on(address.ip(), around);
        self.setup.is_direct |= is_local;
        let is_listed = (is_local || self.mapped == Some(address))
            && listed.begins_where(&self.configured.reached_at(address.ip()));
        if is_listed {
            self.home = Some((address, 0));
        }
        is_listed
    }

    /// The address of a peer on another machine, if this node is listed at a loopback address but also listens on the
    /// network. Such a peer cannot reach this node at its listed address.
    fn peer_beyond_loopback(
        &self,
        list: &Topology,
        around: &mut impl Surroundings,
    ) -> Option<SocketAddr> {
        let listed = list.member(&self.configured.node_id)?.native[0];
        if !listed.ip().is_loopback() || !self.configured.native[0].ip().is_unspecified() {
            return None;
        }
        let mut addresses = list.nodes.iter().filter_map(|it| it.native.first().copied());
        // A node that listens on 0.0.0.0 accepts only IPv4, so it ignores peers with IPv6 addresses.
        let is_served = |at: &SocketAddr| at.is_ipv4() || self.configured.native[0].is_ipv6();
        addresses.find(|at| is_served(at) && !at.ip().is_loopback() && !around.is_local(at.ip()))
    }

    fn listens_on(&self, ip: IpAddr, around: &mut impl Surroundings) -> bool {
        let bound = self.configured.native[0].ip();
        bound == ip || bound.is_unspecified() && around.is_local(ip)
    }

    fn announce(
        &mut self,
        own: &NodeDescription,
        list: &mut Topology,
        around: &mut impl Surroundings,
    ) -> Result<(), Obstacle> {
        let place = list.place_of(&own.node_id).expect("it is listed");
        let listed = list.nodes[place].clone();
        let responses = self.ask_peers(list, ASKED_MAX, around);
        if !list.nodes[place].begins_where(&listed) {
            // The peers' lists have changed this node's entry. The next step checks the address again, with the list
            // that now includes the peers' changes.
            return Ok(());
        }
        let (twins, peers): (Vec<_>, Vec<_>) =
            responses.into_iter().partition(|(_, it)| it.node_id == own.node_id);
        let (mine, twins): (Vec<_>, Vec<_>) =
            twins.into_iter().partition(|(_, it)| it.instance.process == own.instance.process);
        if twins.iter().any(|(at, _)| *at == listed.native[0]) {
            return Err(Obstacle::Twin(listed.native[0]));
        }
        // The node list now has an address for this node at which this process does not run. Another process with the
        // same node id may have taken over there. That process does not respond while it discards its stale replicas,
        // so give it time. If this process dialed peers or announced its own address meanwhile, the two processes would
        // keep overwriting each other's address.
        if let Some((home, steps @ ..DISPLACED_STEPS)) = &mut self.home
            && *home != listed.native[0]
            && !mine.iter().any(|(at, _)| *at == listed.native[0])
        {
            (*steps, self.is_held) = (*steps + 1, true);
            return Err(Obstacle::Displaced(listed.native[0]));
        }
        let mut responders = BTreeSet::new();
        for (_, peer) in &peers {
            let Some(other) = list.place_of(&peer.node_id) else { continue };
            if peer.reaches(place) && !own.reaches(other) {
                return Err(Obstacle::TwinLinked(list.nodes[other].name()));
            }
            responders.insert(other);
        }
        let mine = Vec::from_iter(mine.into_iter().map(|(at, _)| at));
        let towards = peers.first().map_or(listed.native[0], |(at, _)| *at);
        let ip = match self.peer_beyond_loopback(list, around) {
            Some(peer) => around.source_towards(peer),
            None => self.own_ip(&listed, &mine, towards, around),
        };
        let next = ip.map(|ip| self.configured.reached_at(ip));
        let stays = next.as_ref().is_some_and(|next| listed.begins_where(next));
        // This node has dialed no peer while `is_held` was set. So if it has a link, a peer must have dialed the listed
        // address and reached this process. The shards may then dial their peers too.
        let is_linked = (0..list.nodes.len()).any(|other| other != place && own.reaches(other));
        self.is_held &= !stays && !is_linked;
        if stays {
            return Ok(());
        }
        if !self.setup.accepts_copy {
            let Some(is_copy) = around.is_copy() else { return Ok(()) };
            if is_copy {
                return Err(Obstacle::Copy);
            }
            // Require enough responses that the responding peers and this node are a majority of the cluster, but at
            // most `RESPONSES_MAX`.
            let needed = ((list.nodes.len() - list.former().count()) / 2).min(RESPONSES_MAX);
            if responders.len() < needed {
                return Err(Obstacle::FewResponses { responses: responders.len(), needed });
            }
        }
        self.is_held = false;
        *list = list.relocated(&next.ok_or(Obstacle::UnknownAddress)?)?;
        Ok(())
    }

    /// The IP address at which peers reach this process, or None if that cannot be determined. `mine` lists the
    /// addresses that the locator has queried, and at which this process itself has responded.
    fn own_ip(
        &mut self,
        listed: &TopologyNode,
        mine: &[SocketAddr],
        peer: SocketAddr,
        around: &mut impl Surroundings,
    ) -> Option<IpAddr> {
        let (address, bound) = (listed.native[0], self.configured.native[0].ip());
        if self.listens_on(address.ip(), around) {
            return Some(address.ip());
        }
        // A server often resolves its own host name to a loopback address. So use a loopback address only if the listed
        // address is one too.
        let usable = mine.iter().filter(|at| at.ip().is_loopback() == address.ip().is_loopback());
        if let Some(&at) = usable.min_by_key(|at| **at != address) {
            self.setup.is_direct = self.listens_on(at.ip(), around);
            self.mapped = Some(at).filter(|_| !self.setup.is_direct);
            return Some(at.ip());
        }
        match bound.is_unspecified() {
            true => around.source_towards(peer).filter(|_| self.setup.is_direct),
            false => Some(bound),
        }
    }

    fn next_peers<'a>(&mut self, list: &'a Topology, count: usize) -> Vec<&'a TopologyNode> {
        let own = self.configured.node_id;
        let peers = list.nodes.iter().filter(|it| !it.is_gone() && it.node_id != own);
        let total = peers.clone().count();
        // Each node begins at an offset that depends on its own index, so that the nodes do not all query the same
        // peers.
        let first = (list.place_of(&own).unwrap_or(0) + self.turn) % total.max(1);
        self.turn += count;
        peers.cycle().skip(first).take(count.min(total)).collect()
    }

    /// Asks this node and `count` peers to describe themselves, at all their known addresses. Merges the responders'
    /// node lists into `list`, and returns the responses from this cluster, each with the address that it came from.
    fn ask_peers(
        &mut self,
        list: &mut Topology,
        count: usize,
        around: &mut impl Surroundings,
    ) -> Vec<(SocketAddr, NodeDescription)> {
        let mut nodes = self.next_peers(list, count);
        nodes.extend(list.member(&self.configured.node_id));
        let named = nodes.iter().filter(|it| it.location.host.is_some());
        let mut addresses = around.resolve(&Vec::from_iter(named.map(|it| it.name())));
        for node in nodes {
            addresses.extend(node.native.first().into_iter().chain(&node.location.previous));
        }
        addresses.sort_unstable();
        addresses.dedup();
        merge_responses(list, around.describe(&addresses))
    }
}

/// The address of another running process with this node's id, if a responding peer lists the node at that address and
/// has a link to that process.
fn linked_twin(
    own: &NodeDescription,
    list: &Topology,
    responses: &[(SocketAddr, NodeDescription)],
) -> Option<SocketAddr> {
    let place = list.place_of(&own.node_id)?;
    responses.iter().find_map(|(at, peer)| {
        // Ignore a peer that has responded at another address than its listed one, because it may be a clone itself.
        let other =
            list.place_of(&peer.node_id).filter(|it| list.nodes[*it].native.first() == Some(at))?;
        let theirs = peer.topology.as_ref()?.member(&own.node_id)?.native[0];
        let (_, twin) = responses.iter().find(|(at, _)| *at == theirs)?;
        let is_twin = twin.node_id == own.node_id && twin.instance.process != own.instance.process;
        (is_twin && other != place && peer.reaches(place) && twin.reaches(other)).then_some(theirs)
    })
}

/// Merges the responders' lists into `list`. Returns the responses that come from the same cluster.
fn merge_responses(
    list: &mut Topology,
    mut responses: Vec<(SocketAddr, NodeDescription)>,
) -> Vec<(SocketAddr, NodeDescription)> {
    responses.retain(|(_, node)| {
        let merged = node.topology.as_ref().and_then(|theirs| list.merged(theirs).ok());
        merged.map(|merged| *list = merged).is_some()
    });
    responses
}

/// Whether the node that `found` describes looks like the server of the listed node `old`, restarted with an empty data
/// directory. If so, the new node may replace `old` in the node list. A matching address alone does not show that it is
/// the same server, because the address may have passed to another server, even of another cluster.
#[must_use]
pub fn may_replace(old: &TopologyNode, found: &NodeDescription) -> bool {
    let is_empty = found.topology.is_none() && !found.began_alone && !found.instance.has_joined;
    let mut host = old.location.host.iter().filter(|_| old.location.is_certified);
    found.clustered
        && is_empty
        && found.node_id != old.node_id
        && found.az == old.az
        && (old.certified.is_none() || found.certified == old.certified)
        && host.all(|host| found.instance.hosts.contains(host))
}

impl NodeDescription {
    /// Whether the described node has a working link to the node whose index in the node list is `place`.
    #[must_use]
    pub fn reaches(&self, place: usize) -> bool {
        // A shard that has just started has not missed any heartbeat yet, even from a node that is down. So also
        // require a completed handshake, which sets `shown`.
        self.seen.get(place).is_some_and(|seen| seen.shown.is_some())
            && !self.missed.contains(&peer_of(place, ShardId(0)).0)
    }

    /// The peer number (the cluster-wide number of a shard) of the shard that leads the system group. None if no leader
    /// is known, or if the described node does not reach that shard.
    #[must_use]
    pub fn live_system_leader(&self) -> Option<u32> {
        self.system_leader.filter(|leader| !self.missed.contains(leader))
    }
}

impl TopologyNode {
    /// Returns a copy of this configured node entry, with `ip` as the IP address of all client addresses. `ip` also
    /// replaces the IP address of those peer addresses that have an unspecified one, such as 0.0.0.0.
    fn reached_at(&self, ip: IpAddr) -> TopologyNode {
        let mut node = self.clone();
        let wildcards = node.peer.iter_mut().filter(|at| at.ip().is_unspecified());
        node.native.iter_mut().chain(wildcards).for_each(|at| at.set_ip(ip));
        node
    }
}
