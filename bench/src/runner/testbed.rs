//! One replication group that a scenario breaks, with a ledger of the writes to it.

use std::time::{Duration, Instant};

use forebay_net::client::Table;

use super::load::LedgerLoad;
use super::observe::{self, Seen};
use crate::error::BenchError;
use crate::fleet::cluster::Cluster;

/// How long a group may take to elect a leader, or to accept writes again.
pub(crate) const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// How long a member may take to apply what it has missed.
pub(crate) const CATCH_UP_MAX: Duration = Duration::from_secs(300);

/// A cluster, and its table of one partition.
pub(crate) struct Testbed {
    pub(crate) cluster: Cluster,
    pub(crate) table: Table,
    pub(crate) group: u64,
    pub(crate) load: LedgerLoad,
}

impl Testbed {
    pub(crate) fn new(cluster: Cluster, table: Table, load: LedgerLoad) -> Testbed {
        let group = table.description().partitions[0].group.0;
        Testbed { cluster, table, group, load }
    }

    /// The members that respond, by their nodes.
    pub(crate) fn members(&self) -> Result<Vec<(usize, Seen)>, BenchError> {
        observe::members(&self.cluster, self.group)
    }

    /// The node whose member leads and serves.
    pub(crate) fn leader(&self) -> Result<usize, BenchError> {
        observe::leader(&self.cluster, self.group, RECOVERY_MAX)
    }

    /// Waits until all three members have applied the same slot.
    pub(crate) fn until_equal(&self) -> Result<(), BenchError> {
        let what = "waiting for all members to catch up";
        observe::until(&self.cluster, self.group, CATCH_UP_MAX, what, |seen| {
            let slot = seen.first()?.1.applied_slot;
            let all = seen.iter().all(|(_, seen)| seen.applied_slot == slot);
            (seen.len() == 3 && all).then_some(())
        })
    }

    /// Waits until the member on `node` has applied everything that is chosen now. Returns how long that took.
    pub(crate) fn until_caught_up(&self, node: usize) -> Result<Duration, BenchError> {
        let (what, began, mut target) = ("waiting for the node to catch up", Instant::now(), None);
        observe::until(&self.cluster, self.group, CATCH_UP_MAX, what, |seen| {
            let chosen = seen.iter().map(|(_, seen)| seen.chosen_slot).max()?;
            let target = *target.get_or_insert(chosen);
            let own = seen.iter().find(|(other, _)| *other == node)?.1.applied_slot;
            (own >= target).then(|| began.elapsed())
        })
    }
}
