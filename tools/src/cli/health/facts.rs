//! Asks a cluster's nodes for what the verdict needs. Each step asks all nodes at once, so silent nodes cost one timeout.

use std::net::SocketAddr;
use std::time::Duration;

use forebay_core::version::ClusterVersion;
use forebay_net::admin::{AdminAnswer, AdminCommand, MovesStatus, NodeDescription, NodeSeen};
use forebay_net::client::availability::unix_seconds;
use forebay_net::http_client;
use forebay_net::quotas::{QuotaCommand, QuotaUsage};
use forebay_server::admin_client::survey::describe_cluster;
use forebay_server::admin_client::{ask, in_parallel, moves, quorums, resolve};
use forebay_server::exit::Failure;
use forebay_server::jobs::Jobs;
use serde::Serialize;
use serde_json::Value;

use crate::cli::status::http_address_of;

const TIMEOUT: Duration = Duration::from_secs(5);

/// What the cluster has reported. It is also the bundle, so it holds nothing that the HTTP ports do not show to anyone,
/// apart from the list of nodes.
#[derive(Debug, Default, Serialize)]
pub(super) struct Facts {
    pub(super) unix_seconds: u64,
    pub(super) nodes: Vec<Node>,
    /// The partitions without a quorum, with advice. It is empty if there is none.
    pub(super) quorums: String,
    /// The system group's leader has not reported the moves or the quotas.
    pub(super) is_leader_unread: bool,
    pub(super) moves: MovesStatus,
    pub(super) quotas: Vec<QuotaUsage>,
    pub(super) jobs: Jobs,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Node {
    pub(super) name: String,
    /// Why this machine cannot reach it. Its other facts are then empty.
    pub(super) failure: Option<String>,
    pub(super) is_in_maintenance: bool,
    /// Its view of each of [`Facts::nodes`]. None for a node that its own list lacks.
    pub(super) views: Vec<Option<NodeSeen>>,
    pub(super) description: Option<NodeDescription>,
    /// Why its HTTP port could not be read.
    pub(super) http_failure: Option<String>,
    pub(super) status: Value,
    pub(super) metrics: String,
}

impl Facts {
    /// Fails only if none of the named nodes responds as part of a cluster.
    pub(super) fn gather<'a>(named: impl Iterator<Item = &'a str>) -> Result<Facts, Failure> {
        let (resolved, failed): (Vec<_>, Vec<_>) = named.map(resolve).partition(Result::is_ok);
        // A dead server's name may be gone too.
        let addresses = if resolved.is_empty() { failed } else { resolved };
        let named: Vec<_> = addresses.into_iter().collect::<Result<_, _>>()?;
        let (mut survey, described) = describe_cluster(&named)?;
        let addresses = Vec::from_iter(survey.nodes.iter().map(|it| it.shards[0]));
        let described = Vec::from_iter(addresses.iter().zip(described));
        let mut nodes = in_parallel(&described, |(at, found)| Node::read(**at, found.clone()));
        for (node, surveyed) in nodes.iter_mut().zip(&mut survey.nodes) {
            node.name.clone_from(&surveyed.label);
            surveyed.is_down = node.failure.is_some();
            if let Some(known) = &node.description {
                let view = |at| known.seen.get(place_of(known, at)?).copied();
                node.views = addresses.iter().map(view).collect();
            }
        }
        // The best connected node knows most about quorums.
        let reached =
            |node: &Node| node.views.iter().flatten().filter(|it| it.missed_millis == 0).count();
        let best = nodes.iter().zip(&addresses).max_by_key(|(node, _)| reached(node));
        let (best, best_address) = best.expect("a survey has a node");
        let known = best.description.clone();
        let moves = known.as_ref().and_then(moves);
        let leader = known
            .as_ref()
            .and_then(|it| if it.clustered { it.reached_leader() } else { Some(*best_address) });
        let quotas = match leader.map(|at| ask(at, &AdminCommand::Quotas(QuotaCommand::List))) {
            Some(Ok(AdminAnswer::Quotas(quotas))) => Some(quotas),
            _ => None,
        };
        // A standalone node has no moves, and a leader of release 0.5.0 no quotas.
        let version = known.as_ref().and_then(|it| Some(it.topology.as_ref()?.version));
        let is_leader_unread = version.is_some() && moves.is_none()
            || version >= Some(ClusterVersion::V18) && quotas.is_none();
        let (moves, quotas) = (moves.unwrap_or_default(), quotas.unwrap_or_default());
        let quorums = quorums::render(&quorums::unserved(*best_address));
        for (node, at) in nodes.iter_mut().zip(&addresses) {
            let place = known.as_ref().and_then(|known| place_of(known, at));
            node.is_in_maintenance = moves.maintenance.iter().any(|it| Some(it.place) == place);
        }
        survey.nodes.retain(|it| !it.is_down);
        Ok(Facts {
            unix_seconds: unix_seconds(),
            nodes,
            quorums,
            is_leader_unread,
            moves,
            quotas,
            jobs: Jobs::gather(&survey),
        })
    }
}

/// A node's index in the list of the node that has described itself.
fn place_of(known: &NodeDescription, address: &SocketAddr) -> Option<usize> {
    let nodes = &known.topology.as_ref()?.nodes;
    nodes.iter().position(|it| !it.is_gone() && it.native.first() == Some(address))
}

impl Node {
    /// Adds the node's HTTP pages to its description.
    fn read(address: SocketAddr, described: Result<NodeDescription, Failure>) -> Node {
        let description = match described {
            Ok(description) => description,
            Err(failure) => return Node { failure: Some(failure.message), ..Node::default() },
        };
        let pages = http_address_of(address, &description).ok_or("it has none".to_owned());
        let pages = pages.and_then(|at| read_pages(at).map_err(|error| format!("{at}: {error}")));
        let node = Node { description: Some(description), ..Node::default() };
        match pages {
            Ok((status, metrics)) => Node { status, metrics, ..node },
            Err(why) => Node { http_failure: Some(why), ..node },
        }
    }
}

fn read_pages(http: SocketAddr) -> std::io::Result<(Value, String)> {
    let mut connection = http_client::Connection::with_timeout(http, TIMEOUT)?;
    let status = serde_json::from_slice(&connection.get("/status")?)?;
    Ok((status, String::from_utf8_lossy(&connection.get("/metrics")?).into_owned()))
}
