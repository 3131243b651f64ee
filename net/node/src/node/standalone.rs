//! Startup checks and conversions for a node that is standalone, or was until now. Each of its groups has one
//! member, on the shard that holds the data.
//!
//! | data directory | opened by | result |
//! |---|---|---|
//! | standalone, format 1 to 3 | any node | marked with the newest format; then its groups get their members |
//! | standalone, a later format | a node with a `[cluster]` section | its members move to the configured zone |
//! | a cluster's | a standalone node | rejected |
//!
//! In format 1, only the shards' stores may show that a directory belongs to a cluster. So the directory is marked
//! only when all stores are open, and none has a cluster's members.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use forebay_core::paxos::Az;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::directory::{DataDirectory, DirectoryError};
use forebay_storage::store::Store;

use super::NodeError;
use super::shard_thread::ShardPlan;
use crate::operator::boottime_nanos;
use crate::replication::ReplicationIdentity;

/// How often a waiting shard checks whether the node is stopping.
const LOOK: Duration = Duration::from_millis(20);

/// A barrier: the number of shards whose stores are not opened and checked yet.
#[derive(Debug)]
pub(super) struct Unopened {
    shards: Mutex<usize>,
    none: Condvar,
}

impl Unopened {
    pub(super) fn new(shards: usize) -> Unopened {
        Unopened { shards: Mutex::new(shards), none: Condvar::new() }
    }

    /// Counts this shard as open, and waits for the others. Returns false if the node stops first, for example
    /// because another shard failed.
    fn opened(&self, stop: &AtomicBool) -> bool {
        let mut left = self.shards.lock().expect("nobody panics with it");
        *left = left.saturating_sub(1);
        self.none.notify_all();
        while *left > 0 && !stop.load(Ordering::Acquire) {
            left = self.none.wait_timeout(left, LOOK).expect("nobody panics with it").0;
        }
        *left == 0
    }
}

/// Rejects a cluster's store on a standalone node, and a standalone store on a cluster node.
fn check_use(
    directory: &DataDirectory,
    store: &Store,
    is_alone: bool,
) -> Result<(), DirectoryError> {
    let path = || directory.path().to_owned();
    let has_members =
        store.groups.members().next().is_some() || store.groups.lost_members().next().is_some();
    if is_alone && has_members && directory.version().is_first() {
        return Err(DirectoryError::OfCluster { path: path(), cluster: None });
    }
    if directory.is_listed() && store.groups.without_member().next().is_some() {
        return Err(DirectoryError::StandsAlone { path: path() });
    }
    Ok(())
}

/// Checks and converts a shard's store as the module's table says. Returns false if the node is stopping.
pub(super) fn settle(plan: &mut ShardPlan, store: &mut Store) -> Result<bool, NodeError> {
    let directory = &plan.directory;
    let place = plan.config.cluster;
    check_use(directory, store, place.is_none())?;
    let is_marked = !directory.version().is_first();
    let stood_alone = || store.groups.without_member().next().is_some() || is_marked;
    if place.is_some() && (directory.is_listed() || !stood_alone()) {
        return Ok(true);
    }
    if !is_marked && place.is_none() && !plan.unopened.opened(&plan.stop) {
        return Ok(false);
    }
    directory.set_mark(ClusterVersion::NEWEST, None)?;
    let me = ReplicationIdentity {
        az: place.map_or(0, |place| place.az),
        ..ReplicationIdentity::alone(plan.node_id.to_be_bytes(), plan.shard)
    };
    let now = Nanos(boottime_nanos());
    let member = |group| me.sole_member(group).0;
    store
        .add_first_members(&member, (me.peer, Az(me.az)), &mut plan.files, now)
        .map_err(|source| NodeError::Open { shard: plan.shard, source })?;
    Ok(true)
}
