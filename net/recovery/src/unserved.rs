//! Lists the key ranges without a quorum, for status pages. Unlike a recovery, it takes every silent node as lost.

use std::fmt;
use std::rc::Rc;

use forebay_archive::Runtime;
use forebay_control::cluster::{Topology, peer_of};
use forebay_control::recover::{RecoverAnswer, RecoverCommand};
use forebay_core::ids::{GroupId, ShardId};
use forebay_core::plural::counted;
use forebay_core::routing::KeyRange;
use forebay_services::Transport;
use futures_util::future::try_join_all;

use crate::nodes::Nodes;
use crate::quorums::has_state;
use crate::view::Surveyor;
use crate::{Result, ranges};

/// A key range without a quorum among the nodes that respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unserved {
    /// None for the system group.
    pub table: Option<String>,
    /// Its keys.
    pub range: KeyRange,
    /// Its group and epoch, if the catalog has recorded them.
    pub listed: Option<(GroupId, u64)>,
    /// The replicas that still have items of it.
    pub replicas: usize,
}

impl fmt::Display for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.table {
            // The operator port shows this, so it has no boundaries.
            Some(table) => {
                write!(f, "table {table}, {:.1} % of its keys", ranges::percent(&self.range))?
            }
            None => write!(f, "the system group")?,
        }
        write!(f, ": {} left", counted(self.replicas, "replica"))
    }
}

/// Surveys every node but those whose first shards are among the `missed`. It changes nothing.
///
/// # Errors
/// A node has stopped meanwhile.
pub async fn unserved(
    transport: Rc<dyn Transport>,
    runtime: Rc<dyn Runtime>,
    topology: Topology,
    missed: &[u32],
) -> Result<Vec<Unserved>> {
    let places = 0..topology.nodes.len();
    let mut nodes = Nodes::new(transport, runtime, topology);
    places
        .filter(|it| missed.contains(&peer_of(*it, ShardId(0)).0))
        .for_each(|it| nodes.remove(it));
    let answers = nodes.describe_all().await?;
    (0..nodes.topology.nodes.len())
        .filter(|it| !answers.contains_key(it))
        .for_each(|it| nodes.remove(it));
    // In a healthy cluster, one number from each shard suffices.
    let (mut served, mut listed) = (0, None);
    for answer in try_join_all(nodes.peers().map(|it| nodes.ask(it, RecoverCommand::Count))).await?
    {
        if let RecoverAnswer::Count(own, all) = answer {
            (served, listed) = (served + own, listed.max(all));
        }
    }
    if listed == Some(served) {
        return Ok(Vec::new());
    }
    let view = Surveyor::default().view(&nodes, false).await?;
    let system = view.groups.get(&GroupId::SYSTEM).into_iter().flat_map(|it| &it.replicas);
    let replicas = system.filter(|it| has_state(it)).count();
    let system = Unserved { table: None, range: KeyRange::ALL, listed: None, replicas };
    let mut found = Vec::from_iter(view.has_lost_system().then_some(system));
    for (id, ranges) in &view.lost {
        found.extend(ranges.iter().map(|range| Unserved {
            table: Some(view.catalog.tables[id].record.name.clone()),
            range: range.clone(),
            listed: view.listed(*id, range).map(|it| (it.group, it.epoch)),
            replicas: view.replicas_in(*id, range).iter().filter(|it| has_state(it.0)).count(),
        }));
    }
    found.sort_by(|a, b| a.table.cmp(&b.table));
    Ok(found)
}
