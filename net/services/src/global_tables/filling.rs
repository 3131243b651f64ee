//! Lets only the oldest replica fill a new one. The others begin their copies afterwards, and find little to send.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::Definition;
use forebay_core::global::{Member, Regions, Replicas};
use tokio::sync::Mutex;

use crate::runtime::client::Client;
use crate::runtime::cluster::Partition;
use crate::runtime::{Reply, Request};

/// How often a table's replicas are looked up while its copies wait.
pub(super) const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// The recent lookups by table id, each with its time. A table's partitions share them.
#[derive(Default)]
pub(super) struct Filling(Mutex<BTreeMap<u64, (Duration, Option<Replicas>)>>);

/// The oldest replica, unless that is this one or `peer`.
fn other_source(regions: &Regions, peer: u64) -> Option<&Member> {
    let oldest =
        regions.members.values().filter(|it| !it.is_removed).min_by_key(|it| it.incarnation);
    oldest.filter(|it| it.table != Some(regions.table) && it.table != Some(peer))
}

/// A resynchronization or a removal needs all copies, and may keep the new replica from opening. So no copy waits then.
fn waits(replicas: &Replicas, peer: u64) -> bool {
    !replicas.filled.contains(&peer)
        && other_source(&replicas.regions, peer).is_some_and(|it| replicas.is_filled(it))
        && !replicas.has_removal()
        && !replicas.regions.members.keys().any(|it| replicas.is_resyncing(it))
}

impl Filling {
    /// Whether the partition's copy to this peer should wait. None if the system group cannot tell.
    pub(super) async fn should_wait(
        &self,
        local: &Client,
        partition: &Partition,
        peer: u64,
    ) -> Option<bool> {
        if other_source(partition.regions()?, peer).is_none() {
            return Some(false);
        }
        let mut recent = self.0.lock().await;
        recent.retain(|_, (at, _)| local.runtime.elapsed() < *at + LOOKUP_INTERVAL);
        if let Some((_, replicas)) = recent.get(&partition.table) {
            return Some(waits(replicas.as_ref()?, peer));
        }
        let replicas = match local.call_system(Request::Settings(&partition.table_name)).await {
            Ok(Reply::Settings(item)) => {
                Definition::from_bytes(&item).and_then(|it| it.settings.feature_state.replicas)
            }
            _ => None,
        };
        let result = replicas.as_ref().map(|it| waits(it, peer));
        recent.insert(partition.table, (local.runtime.elapsed(), replicas));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::super::round::tests::replica;
    use super::*;

    #[test]
    fn the_second_replica_waits_only_while_an_intact_first_one_fills_the_third() {
        assert!(
            !waits(&replica(1, 3), 3) && !waits(&replica(2, 3), 1) && !waits(&replica(3, 3), 2)
        );
        let waits_after = |change: fn(&mut Replicas)| {
            let mut second = replica(2, 3);
            change(&mut second);
            waits(&second, 3)
        };
        assert!(waits_after(|_| {}));
        assert!(!waits_after(|it| _ = it.filled.insert(3)));
        assert!(!waits_after(|it| it.regions.members.get_mut("1").unwrap().is_removed = true));
        assert!(!waits_after(
            |it| it.peers.entry("1".into()).or_default().observed.is_resyncing = true
        ));
    }
}
