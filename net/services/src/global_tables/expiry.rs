//! Pauses a replica's TTL unless its peers confirm it (**Rule (definition)**).
//!
//! An expiry deletes the item in all regions. A region that was down, cut off or put back from a copy may not know yet
//! that the TTL was disabled in another one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_core::message::GlobalRequest;
use futures_util::future::join_all;

use super::{Remotes, global};
use crate::runtime::client::Client;
use crate::runtime::cluster::Partition;

/// The peers' confirmations of each global table's TTL.
#[derive(Default)]
pub(crate) struct TtlChecks {
    remotes: Remotes,
    /// By table: when its last check began, if all peers have confirmed it.
    confirmed: RefCell<BTreeMap<u64, Duration>>,
}

fn ttl(partition: &Partition) -> Option<&String> {
    partition.base()?.ttl_attribute.as_ref()
}

fn is_shared(partition: &Partition) -> bool {
    partition.regions().is_some_and(|it| it.shares_definition && it.has_peers())
}

impl TtlChecks {
    /// Whether the partition's items expire only after a check.
    pub(crate) fn is_needed(partition: &Partition) -> bool {
        ttl(partition).is_some() && is_shared(partition)
    }

    /// The table is no longer checked, so its last confirmation does not count any more.
    pub(crate) fn forget(&self, table: u64) {
        self.confirmed.borrow_mut().remove(&table);
    }

    /// Compares the TTL of a partition's table with that of each peer.
    pub(crate) async fn check(&self, local: &Client, own: &Partition) {
        let table = own.table;
        let Some(regions) = own.regions() else { return };
        let (own_ttl, began) = (ttl(own), local.runtime.elapsed());
        let peers = regions.peers().filter_map(|(region, it)| Some((region, it.table?)));
        let checks = peers.map(|(region, peer)| async move {
            let Ok(remote) = self.remotes.get(local, region) else { return false };
            // Every response has the partition's configuration.
            let empty =
                |_: &Partition| global(GlobalRequest::Replicate { peer: table, rows: Vec::new() });
            let sent = remote.send((peer, &[][..]), empty).await;
            sent.is_ok_and(|(_, its)| !is_shared(&its) || ttl(&its) == own_ttl)
        });
        if join_all(checks).await.contains(&false) {
            self.confirmed.borrow_mut().remove(&table);
        } else {
            self.confirmed.borrow_mut().insert(table, began);
        }
    }

    /// The time by which the partition's items expire. At 0, a sweep purges only tombstones.
    pub(crate) fn expiry_micros(
        &self,
        partition: &Partition,
        now: Duration,
        now_micros: u64,
    ) -> u64 {
        if !is_shared(partition) {
            return now_micros;
        }
        let age = self.confirmed.borrow().get(&partition.table).map(|it| now.saturating_sub(*it));
        age.map_or(0, |it| now_micros.saturating_sub(it.as_micros() as u64))
    }
}
