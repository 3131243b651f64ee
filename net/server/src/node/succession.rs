//! Tells the nodes of a cluster that `forebay recover --replace` has replaced it, whenever they return.
//!
//! An old node learns it in three ways: from this module, at its former address; from a peer that has just learned it;
//! or by connecting to a node of the new cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use forebay_core::identity::{Affiliation, ClusterIdentity};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_net::client::guard::SharedGuard;
use forebay_net::client::{ClientConfig, ShardLink};
use forebay_net::replication::Topology;
use futures_util::future::join_all;

use crate::admin_client::{answer_in, client_certificates, decode};
use crate::archive::block_on;
use crate::exit::Failure;
use crate::node::background;

/// So many nodes of the new cluster look for the old ones.
const NOTIFIERS: usize = 3;
/// The pause between two rounds is this part of the node's uptime, within the two bounds.
const UPTIME_PART: u32 = 600;
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// The thread that repeats [`notify`]. It ends when this is dropped.
pub(super) struct Notifier {
    _running: Sender<()>,
}

impl Notifier {
    /// Starts the thread if this node is one of the first few of a cluster that has replaced another.
    pub(super) fn start(topology: &Topology, node_id: [u8; 16]) -> Option<Notifier> {
        let mut first = topology.nodes.iter().filter(|it| !it.is_gone()).take(NOTIFIERS);
        if topology.lineage.former.is_empty() || !first.any(|it| it.node_id == node_id) {
            return None;
        }
        let (successor, former) = (topology.identity(), topology.lineage.former.clone());
        let ((_running, dropped), started) = (channel(), Instant::now());
        background::spawn("succession", drop, move || {
            loop {
                notify(&successor, &former)?;
                let pause = (started.elapsed() / UPTIME_PART).clamp(PAUSES.0, PAUSES.1);
                if dropped.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
                    return Ok(());
                }
            }
        });
        Some(Notifier { _running })
    }
}

/// Sends the successor's record to those of the `nodes` (HOST:PORT) that belong to a cluster that it has replaced.
pub(super) fn notify(successor: &ClusterIdentity, nodes: &BTreeSet<String>) -> Result<(), Failure> {
    block_on(async {
        let resolved = join_all(nodes.iter().map(tokio::net::lookup_host)).await;
        let addresses = BTreeSet::from_iter(resolved.into_iter().flatten().flatten());
        join_all(addresses.into_iter().map(|address| notify_one(successor, address))).await;
        Ok(())
    })
}

async fn notify_one(successor: &ClusterIdentity, address: SocketAddr) {
    let (guard, tls) = (SharedGuard::default(), client_certificates());
    let config = ClientConfig { tls, connections_per_shard: 1, ..ClientConfig::default() };
    let link = ShardLink::guarded(address, Arc::new(config), guard.clone());
    let (true, Affiliation::Cluster(found)) = (link.connect().await, guard.current()) else {
        return;
    };
    let old = found.id;
    if successor.rivals(&found) {
        tracing::error!("{}", rivalry(address));
    } else if successor.supersedes(old)
        && let Ok(response) =
            link.admin(&AdminCommand::Supersede(successor.clone()).to_json()).await
        && let Ok(AdminAnswer::Accepted) = decode(address, response.parts(), response.cause())
            .and_then(|it| answer_in(address, it))
    {
        tracing::warn!(
            "the node at {address} was running in the replaced cluster {old}, and stops now; writes that it has \
             accepted since the recovery are not in cluster {}",
            successor.id
        );
    }
}

/// The message about a [rival](ClusterIdentity::rivals) that runs at `address`.
pub(super) fn rivalry(address: SocketAddr) -> String {
    format!(
        "`forebay recover --replace` has made both this cluster and the one at {address} from the same cluster, so \
         clients would write to both. Stop all nodes of one of them for good"
    )
}
