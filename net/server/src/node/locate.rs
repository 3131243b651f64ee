//! Runs a node's [`Locator`] on a thread of its own, with the real network and resolver.

use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::locator::{Locator, Obstacle, Outcome, Setup, Surroundings};
use forebay_net::node::Node;
use forebay_net::replication::Topology;

use crate::address;
use crate::admin_client::{KeptConnection, ask_all, describe, join};
use crate::exit::{Exit, Failure};
use crate::node::background;

const INTERVAL: Duration = Duration::from_secs(1);
/// For the first steps of a held node, whose peers are often just starting too.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// While the node reaches the system group's leader.
const CALM_INTERVAL: Duration = Duration::from_secs(3);
/// Behind NAT, a node may never learn its address.
const LONG_INTERVAL: Duration = Duration::from_secs(10);
/// How often a node without a name resolves the one in its certificate.
const NAME_INTERVAL: Duration = Duration::from_secs(60);
/// How long a step waits for unresponsive addresses.
const STEP_WAIT: Duration = Duration::from_secs(2);
/// How long they delay a node's start.
pub(super) const START_WAIT: Duration = Duration::from_millis(300);
/// An obstacle that ends sooner is not logged.
const QUIET: Duration = Duration::from_secs(3);

/// What the node must apply after a step.
pub(super) struct Update {
    pub(super) list: Option<Topology>,
    pub(super) is_direct: bool,
    pub(super) is_held: bool,
}

/// Starts the thread, which ends when the result is dropped. An error from it must stop the node. Call this before the
/// shards get their first list, because it may hold them.
pub(super) fn start(
    node: &mut Node,
    list: &Topology,
    setup: Setup,
    start_wait: Duration,
) -> Receiver<Result<Update, Failure>> {
    let (updates, received) = channel();
    let shards = Vec::from_iter(node.native_addrs().into_iter().map(address::local));
    let mut network = Network { shards, wait: start_wait };
    let configured = node.topology_node().expect("it is configured for a cluster");
    let mut locator = Locator::new(setup, list, &configured, &mut network);
    node.hold(locator.is_held());
    network.wait = STEP_WAIT;
    let (mut clear_at, mut logged, mut name_due_at) = (Instant::now(), None, Instant::now());
    background::spawn("locator", drop, move || {
        let mut connection = KeptConnection::default();
        loop {
            let (mut outcome, mut has_leader) = (Outcome::default(), false);
            // A shard does not respond during its recovery.
            if let Ok(own) = connection.describe(network.shards[0]) {
                outcome = locator.step(&own, &mut network);
                has_leader = own.live_system_leader().is_some();
                if outcome == Outcome::default()
                    && !locator.is_held()
                    && name_due_at <= Instant::now()
                {
                    name_due_at = Instant::now() + NAME_INTERVAL;
                    outcome.list = with_certified_name(&own);
                }
            }
            let (is_direct, is_held) = (locator.is_direct(), locator.is_held());
            let mut update = Ok(Update { list: outcome.list, is_direct, is_held });
            match &outcome.obstacle {
                None => (clear_at, logged) = (Instant::now(), None),
                Some(twin @ Obstacle::Twin(_)) => {
                    update = Err(Failure::new(Exit::Usage, twin.to_string()));
                }
                Some(obstacle) if clear_at.elapsed() >= QUIET && logged != outcome.obstacle => {
                    tracing::warn!(
                        "this node does not respond at its listed address, and announces no other, because \
                         {obstacle}"
                    );
                    logged.clone_from(&outcome.obstacle);
                }
                Some(_) => {}
            }
            if updates.send(update).is_err() {
                return Ok(());
            }
            std::thread::sleep(match logged {
                None if is_held => SHORT_INTERVAL,
                Some(Obstacle::UnknownAddress) => LONG_INTERVAL,
                _ if has_leader => CALM_INTERVAL,
                _ => INTERVAL,
            });
        }
    });
    received
}

/// Gives a node that is listed without a name the host name in its certificate, if that resolves to its address.
fn with_certified_name(own: &NodeDescription) -> Option<Topology> {
    let list = own.topology.as_ref()?;
    let listed = list.member(&own.node_id).filter(|it| it.location.host.is_none())?;
    let at = Some(listed.native[0]).filter(|at| !at.ip().is_loopback())?;
    // Among several, one may be a load balancer's.
    let [host] = &own.instance.hosts[..] else { return None };
    let name = format!("{host}:{}", at.port());
    let found = address::all(&name).ok()?;
    let host = address::host_name(&name).filter(|_| found.contains(&at))?;
    list.relocated(&join::named(listed.clone(), Some(&host), own)).ok()
}

struct Network {
    /// This node's.
    shards: Vec<SocketAddr>,
    wait: Duration,
}

impl Surroundings for Network {
    fn is_local(&mut self, ip: IpAddr) -> bool {
        address::is_local(ip)
    }

    fn source_towards(&mut self, peer: SocketAddr) -> Option<IpAddr> {
        address::source_towards(peer)
    }

    fn resolve(&mut self, names: &[String]) -> Vec<SocketAddr> {
        let found = address::resolve_each(names, |_, name| address::all(name));
        found.into_iter().flatten().flatten().collect()
    }

    fn describe(&mut self, addresses: &[SocketAddr]) -> Vec<(SocketAddr, NodeDescription)> {
        let (sender, responses) = channel();
        for (&at, sender) in addresses.iter().zip(std::iter::repeat(sender)) {
            let ask = move || describe(at).map(|node| _ = sender.send((at, node)));
            // Without a thread, the address counts as unresponsive.
            let _ = std::thread::Builder::new().spawn(ask);
        }
        let deadline = Instant::now() + self.wait;
        let left = || deadline.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| responses.recv_timeout(left()).ok()).collect()
    }

    fn is_copy(&mut self) -> Option<bool> {
        let mut answers = ask_all(&self.shards, &AdminCommand::Describe).into_iter();
        answers.try_fold(false, |is_copy, answer| match answer {
            Ok(AdminAnswer::Node(shard)) => Some(is_copy || shard.instance.is_copy),
            _ => None,
        })
    }
}
