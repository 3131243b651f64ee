//! Automatic rejoin of a node that has lost its data directory, or changed its zone, certificate or shard count.
//!
//! ```text
//!   Every second, the node that leads the system group probes each unreachable node's address:
//!     the same server responds without data ─► join it in place of the old node
//!     responds with its id, in no cluster   ─► its join was interrupted: send it the node list
//!     no response, or another server's      ─► it is down, isolated or elsewhere: do nothing
//!
//!   Every node checks its own entry in the node list:
//!     its certificate or zone has changed   ─► join again, which corrects the name or zone
//!     it has another number of shards       ─► join again, which corrects the count
//! ```
//!
//! A node that lost its data never participates under its old identity. It gets a new id, index and
//! shard numbers, and starts without replicas. The system group's leader replaces the old node's
//! replicas through each group's log.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_net::admin::{AdminCommand, NodeDescription};
use forebay_net::locator::may_replace;
use forebay_net::replication::{Topology, TopologyNode};

use crate::address;
use crate::admin_client::{KeptConnection, ask, describe, join, node_of, try_ask};
use crate::exit::Failure;
use crate::node::background;

/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The background thread. It ends shortly after this is dropped.
#[derive(Debug)]
pub(crate) struct Rejoin {
    ends: Arc<AtomicBool>,
}

impl Rejoin {
    /// Watches from the node that listens for clients at `own`.
    pub(crate) fn start(own: SocketAddr) -> Rejoin {
        let ends = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&ends);
        let own = address::local(own);
        background::spawn("rejoin", drop, move || {
            let mut own_entry = OwnEntry { own, refused: None, az: None };
            let mut connection = KeptConnection::default();
            while !seen.load(Ordering::Relaxed) {
                // The next round retries after any failure.
                if let Ok(known) = connection.describe(own) {
                    let _ = check(own, &known, &seen);
                    own_entry.check(&known);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
            Ok(())
        });
        Rejoin { ends }
    }
}

impl Drop for Rejoin {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
    }
}

/// Checks this node's own entry in the node list.
struct OwnEntry {
    own: SocketAddr,
    /// The last logged rejection of its certificate or zone.
    refused: Option<String>,
    /// The zone that it was listed in at the last look.
    az: Option<u16>,
}

impl OwnEntry {
    /// Asks the leader to update this node's entry.
    fn update(&mut self, leader: SocketAddr, node: TopologyNode) {
        let Err(rejection) = try_ask(leader, &AdminCommand::Join { node, replaces: None }) else {
            return;
        };
        let words = rejection.failure.message;
        if !rejection.is_temporary && self.refused.as_ref() != Some(&words) {
            tracing::warn!(
                "the cluster rejects this node's certificate, zone or shard count: {words}"
            );
            self.refused = Some(words);
        }
    }

    fn check(&mut self, known: &NodeDescription) {
        let Some(topology) = &known.topology else { return };
        let Some(place) = topology.place_of(&known.node_id) else { return };
        let (listed, now) = (&topology.nodes[place], node_of(self.own, known));
        if self.az.replace(listed.az).is_some_and(|before| before != listed.az) {
            tracing::info!("this node is now listed in zone {}", listed.az);
        }
        let lacks_name = topology.lacks_name(place, known.certified.as_deref());
        let leader = known.system_leader.and_then(|leader| topology.native(Peer(leader)));
        let is_resized = !listed.is_gone() && listed.peer.len() != now.peer.len();
        let is_outdated = lacks_name || topology.changes_zone(&now) || is_resized;
        if let Some(leader) = leader.filter(|_| is_outdated) {
            let (certified, az) = (now.certified.clone(), now.az);

            self.update(
                leader,
                TopologyNode { certified, az, ..listed.with_shards(now.peer.len()) },
            );
        }
    }
}

/// Whether the node that responds at the address of `old` is the same server without its data.
fn has_lost_data(list: &Topology, old: &TopologyNode, found: &NodeDescription) -> bool {
    may_replace(old, found)
        && found.expects.is_none_or(|id| list.identity().matches(id))
        && address::all(&old.name())
            .is_ok_and(|all| all.iter().any(|at| old.native.first() == Some(at)))
}

/// Tells this node's shards which peers have lost their data. Used while the system group has no
/// leader to find that out.
fn report_lost_nodes(topology: &Topology, here: usize, missed: &[u32]) -> Result<(), Failure> {
    let is_gone = |peer: &Peer| {
        let old = &topology.nodes[(peer.0 / SHARDS_PER_NODE) as usize];
        let found = topology.native(*peer).map(describe);
        matches!(found, Some(Ok(found)) if has_lost_data(topology, old, &found))
    };
    let first = missed.iter().copied().map(Peer).filter(|peer| peer.is_first_shard());
    let nodes: Vec<u32> = first.filter(is_gone).map(|peer| peer.0 / SHARDS_PER_NODE).collect();
    let gone = missed.iter().copied().filter(|peer| nodes.contains(&(peer / SHARDS_PER_NODE)));
    let gone = AdminCommand::Gone(gone.collect());
    for shard in &topology.nodes[here].native {
        ask(*shard, &gone)?;
    }
    Ok(())
}

fn check(own: SocketAddr, known: &NodeDescription, ends: &AtomicBool) -> Result<(), Failure> {
    let Some(topology) = &known.topology else { return Ok(()) };
    let here = topology.place_of(&known.node_id);
    let leader = known.live_system_leader();
    if let (Some(here), None) = (here, leader) {
        return report_lost_nodes(topology, here, &known.missed);
    }
    let leads = |leader: u32| Some((leader / SHARDS_PER_NODE) as usize) == here;
    if !known.system_leader.is_some_and(leads) {
        return Ok(());
    }
    let missed = known.missed.iter().copied().map(Peer).filter(|peer| peer.is_first_shard());
    for peer in missed {
        if ends.load(Ordering::Relaxed) {
            return Ok(());
        }
        let old = &topology.nodes[(peer.0 / SHARDS_PER_NODE) as usize];
        let Some(address) = topology.native(peer) else { continue };
        let Ok(found) = describe(address) else { continue };
        if !found.clustered || found.topology.is_some() || found.began_alone {
            continue;
        }
        // With the same id, the node's join was interrupted before it received the node list.
        let lost_its_data = found.node_id != old.node_id;
        if lost_its_data && !has_lost_data(topology, old, &found) {
            continue;
        }
        let (name, host) = (old.name(), old.location.host.as_deref());
        match join::join(own, address, host, lost_its_data.then_some(old.node_id)) {
            Ok((_, place)) if !lost_its_data => {
                tracing::info!(
                    "completed the interrupted join of the node at {name}, at index {place}"
                );
            }
            Ok((_, place)) => tracing::warn!(
                "the node at {name} has lost its data; it rejoined as node {:032x}, at index \
                 {place}",
                u128::from_be_bytes(found.node_id)
            ),
            Err(failure) => tracing::warn!("{}", failure.message),
        }
    }
    Ok(())
}
