//! Finds the system group's leader, and sends commands to it.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use forebay_core::liveness::Peer;
use forebay_net::admin::{
    AdminAnswer, AdminCommand, ArchiveCommand, ArchiveState, NodeDescription, Pairings,
    RegionCommand,
};
use forebay_net::replication::Topology;

use super::{Connection, Rejection, describe, try_ask, unexpected};
use crate::address::listed_by;
use crate::console;
use crate::exit::{Exit, Failure};

/// How long to retry while no leader responds.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// After so long, the operator learns what the command waits for.
const NOTE_AFTER: Duration = Duration::from_secs(5);
/// The pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the address of the system group's leader according to `known`, which is the node's description of itself and
/// of its cluster. `node` is the address of that node.
pub fn system_leader(
    node: SocketAddr,
    known: &NodeDescription,
    is_standalone: bool,
) -> Result<SocketAddr, Failure> {
    if is_standalone {
        // A standalone node has the system group on its first shard.
        let port = known.native_ports.first().copied().unwrap_or(node.port());
        return Ok(SocketAddr::new(node.ip(), port));
    }
    let leader =
        known.system_leader.and_then(|leader| known.topology.as_ref()?.native(Peer(leader)));
    leader.map(|it| listed_by(node, it)).ok_or_else(|| {
        Failure::new(Exit::Other, format!("{node} knows no leader of the system group"))
    })
}

/// The addresses through which a command finds the system group's leader.
pub struct Cluster {
    nodes: Vec<SocketAddr>,
}

impl Cluster {
    /// Builds a `Cluster` from the node at `address` and the other nodes in `list`, the cluster's list of nodes. `list`
    /// is None for a standalone node.
    pub fn around(address: SocketAddr, list: Option<&Topology>) -> Cluster {
        let others =
            list.iter().flat_map(|list| &list.nodes).filter_map(|it| it.native.first().copied());
        let nodes = std::iter::once(address).chain(others.filter(|other| *other != address));
        Cluster { nodes: nodes.collect() }
    }

    /// Returns the cluster that `node` belongs to. A standalone node counts as a cluster.
    pub fn of(node: SocketAddr) -> Result<Cluster, Failure> {
        let known = describe(node)?;
        if known.clustered && known.topology.is_none() {
            let message = format!("{node} is not in a cluster yet; run `forebay admin init` first");
            return Err(Failure::new(Exit::Usage, message));
        }
        Ok(Cluster::around(node, known.topology.as_ref()))
    }

    /// Sends a command about regions to the system group's leader. Returns the cluster's resulting pairings: its name,
    /// and the regions that it replicates with.
    pub fn change_pairings(&self, command: RegionCommand) -> Result<Pairings, Failure> {
        match self.ask(&AdminCommand::Regions(Box::new(command)))? {
            (_, AdminAnswer::Regions(pairings)) => Ok(*pairings),
            (leader, _) => Err(unexpected(leader)),
        }
    }

    /// Sends a command about the archive, and returns the archive's resulting state.
    pub fn ask_archive(&self, command: ArchiveCommand) -> Result<ArchiveState, Failure> {
        self.with_leader(|leader| Connection::open(leader)?.ask_archive(command.clone()))
    }

    /// Asks the nodes in turn for the address of the system group's leader, and returns the first address that one of
    /// them knows.
    pub fn leader(&self) -> Result<SocketAddr, Failure> {
        let mut failure = None;
        for node in &self.nodes {
            let found =
                describe(*node).and_then(|known| system_leader(*node, &known, !known.clustered));
            match found {
                Ok(leader) => return Ok(leader),
                Err(error) => _ = failure.get_or_insert(error),
            }
        }
        Err(failure.expect("a cluster has nodes"))
    }

    /// Sends a command to the system group's leader, and retries after temporary failures. Returns the leader's address
    /// and its response.
    pub fn ask(&self, command: &AdminCommand) -> Result<(SocketAddr, AdminAnswer), Failure> {
        self.with_leader(|leader| Ok((leader, try_ask(leader, command)?)))
    }

    /// Like [`Cluster::ask`], for a command whose only response is `Accepted`.
    pub fn submit(&self, command: &AdminCommand) -> Result<(), Failure> {
        match self.ask(command)? {
            (_, AdminAnswer::Accepted) => Ok(()),
            (leader, _) => Err(unexpected(leader)),
        }
    }

    /// Calls `work` with the address of the system group's leader. After a temporary failure, finds the leader again
    /// and repeats the call.
    pub fn with_leader<T>(
        &self,
        work: impl Fn(SocketAddr) -> Result<T, Rejection>,
    ) -> Result<T, Failure> {
        let (begun, mut has_noted) = (Instant::now(), false);
        loop {
            let leader = self.leader().map_err(Rejection::from);
            let failure = match leader.and_then(&work) {
                Ok(answer) => return Ok(answer),
                Err(rejection) if rejection.is_temporary => rejection.failure,
                Err(rejection) => return Err(rejection.failure),
            };
            if begun.elapsed() > RETRY_TIMEOUT {
                return Err(failure);
            }
            if !has_noted && begun.elapsed() > NOTE_AFTER {
                has_noted = true;
                let why = failure.message;
                console::note(&format!(
                    "{why}; trying again. `forebay health` shows what is wrong"
                ));
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}
