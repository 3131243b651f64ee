//! What each node enforces: the confirmations of a revocation, the unrestricted certificates in use, and
//! `admin serve-alone`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use forebay_core::message::ErrorCode;
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::rights::RightsCommand;
use forebay_server::address::listed_by;
use forebay_server::admin_client::{Cluster, describe, node_of, resolve, try_ask, unexpected};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::keys::PROPAGATION;

const PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(100);

const EXAMPLES: &str = "Examples:
  forebay admin serve-alone 10.0.0.1:4700
  forebay admin serve-alone 10.0.0.1:4700 --cancel

A node refuses applications once it has reached neither the system group's leader nor most nodes for ten seconds. Use
this command only if the other nodes are down. If they run, this node serves keys and certificates that they have
revoked, and tables that they have deleted. The setting ends when the node reaches its cluster again, or restarts.";

/// Let a last survivor serve applications again
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The surviving node
    #[arg(value_name = "HOST:PORT")]
    survivor: String,
    /// Make it refuse applications again
    #[arg(long)]
    cancel: bool,
}

pub(super) fn serve_alone(args: &Args) -> Result<(), Failure> {
    let node = resolve(&args.survivor)?;
    let command = AdminCommand::Rights(RightsCommand::ServeAlone(!args.cancel));
    let shards = node_of(node, &describe(node)?).native;
    // A shard that has failed must not keep the others from serving.
    let results = Vec::from_iter(shards.into_iter().map(|it| try_ask(it, &command)));
    results.into_iter().try_for_each(|it| it.map(drop).map_err(|it| it.failure))?;
    console::print(&match args.cancel {
        true => format!("{node} refuses applications while it is cut off\n"),
        false => format!("{node} serves applications until it reaches its cluster, or restarts\n"),
    });
    Ok(())
}

/// Calls `ask` with the shards of each node, in parallel. Returns each node's name, with its result unless that is None
/// or takes longer than [`PATIENCE`].
fn ask_nodes<T: Send + 'static>(
    leader: SocketAddr,
    ask: impl Fn(&[SocketAddr]) -> Option<T> + Clone + Send + 'static,
) -> Result<BTreeMap<String, Option<T>>, Failure> {
    let known = describe(leader)?;
    let nodes = known.topology.clone().map_or_else(|| vec![node_of(leader, &known)], |it| it.nodes);
    let (sender, results) = mpsc::channel();
    let (mut all, deadline) = (BTreeMap::new(), Instant::now() + PATIENCE);
    for node in nodes.iter().filter(|it| !it.is_gone()) {
        let shards = Vec::from_iter(node.native.iter().map(|it| listed_by(leader, *it)));
        let (name, sender, ask) = (node.name(), sender.clone(), ask.clone());
        all.insert(name.clone(), None);
        // The thread is not joined, because a node that hangs would hold it for longer.
        std::thread::spawn(move || _ = sender.send((name, ask(&shards))));
    }
    drop(sender);
    let next = || results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
    all.extend(std::iter::from_fn(next));
    Ok(all)
}

fn names_without_result<T>(results: &BTreeMap<String, Option<T>>) -> Option<String> {
    let names = Vec::from_iter(results.iter().filter(|it| it.1.is_none()).map(|it| it.0.as_str()));
    (!names.is_empty()).then(|| names.join(", "))
}

fn has_policy(shard: SocketAddr, revision: u64) -> bool {
    let Some(previous) = revision.checked_sub(1) else { return true };
    let answer = try_ask(shard, &AdminCommand::Rights(RightsCommand::Poll(previous)));
    matches!(answer, Ok(AdminAnswer::Rights(_)))
}

fn has_access_keys(shard: SocketAddr, revision: u64) -> bool {
    match try_ask(shard, &AdminCommand::Rights(RightsCommand::Report)) {
        Ok(AdminAnswer::Enforcement(it)) => it.access_revision.is_none_or(|it| it >= revision),
        Ok(_) => false,
        // A node of release 0.5.0 responds, but knows nothing of its router.
        Err(rejection) => rejection.code == Some(ErrorCode::InvalidRequest),
    }
}

/// Waits until every node enforces a revocation that the system group has stored. For an access key, each node's router
/// must have the `access_revision` too.
pub(super) fn confirm(
    cluster: &Cluster,
    revoked: &str,
    access_revision: Option<u64>,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let (leader, revision) = match cluster.ask(&AdminCommand::Rights(RightsCommand::List))? {
        (leader, AdminAnswer::Rights(policy)) => (leader, policy.revision),
        (leader, _) => return Err(unexpected(leader)),
    };
    let confirmed = ask_nodes(leader, move |shards| {
        let has_keys = || access_revision.is_none_or(|it| has_access_keys(shards[0], it));
        while !(shards.iter().all(|it| has_policy(*it, revision)) && has_keys()) {
            std::thread::sleep(PAUSE);
        }
        Some(())
    })?;
    if let Some(names) = names_without_result(&confirmed) {
        let message = format!(
            "the revocation of {revoked} is stored, but {names} did not confirm it within 10 s. A node that is down or \
             cut off refuses applications, and learns of the revocation when it returns. Check `forebay admin nodes`, \
             and stop any of these servers that still serves"
        );
        return Err(Failure::new(Exit::Other, message));
    }
    // Separate routers confirm nothing.
    std::thread::sleep(PROPAGATION.saturating_sub(begun.elapsed()));
    Ok(())
}

/// The client certificates that are in use with all rights and no grant, each with the seconds since its last use.
pub(super) fn unrestricted(leader: SocketAddr) -> Result<BTreeMap<String, u64>, Failure> {
    let reports = ask_nodes(leader, |shards| {
        let report =
            |it: &SocketAddr| match try_ask(*it, &AdminCommand::Rights(RightsCommand::Report)) {
                Ok(AdminAnswer::Enforcement(report)) => Some(report.unrestricted),
                _ => None,
            };
        shards.iter().map(report).collect::<Option<Vec<_>>>()
    })?;
    if let Some(names) = names_without_result(&reports) {
        console::note(&format!("{names} did not report which certificates are in use"));
    }
    let mut uses = Vec::from_iter(reports.into_values().flatten().flatten().flatten());
    uses.sort();
    uses.dedup_by(|later, first| later.0 == first.0);
    Ok(uses.into_iter().collect())
}
