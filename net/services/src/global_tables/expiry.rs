//! Pauses a replica's TTL unless its peers confirm it (**Rule (definition)**), and limits it to the earliest of the
//! regions' clocks (**Rule (earliest clock)**).
//!
//! An expiry deletes the item in all regions. A region that was down, cut off or put back from a copy may not know yet
//! that the TTL was disabled in another one. Nor can a region tell by itself that all its clocks are fast.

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
    /// By table: its last check, if all peers have confirmed it.
    confirmed: RefCell<BTreeMap<u64, Check>>,
}

#[derive(Clone, Copy)]
struct Check {
    began: Duration,
    /// The earliest time in the peers' responses.
    earliest_micros: u64,
}

fn ttl(partition: &Partition) -> Option<&String> {
    partition.base()?.ttl_attribute.as_ref()
}

fn is_global(partition: &Partition) -> bool {
    partition.regions().is_some_and(|it| it.has_peers())
}

fn is_shared(partition: &Partition) -> bool {
    partition.regions().is_some_and(|it| it.shares_definition && it.has_peers())
}

impl TtlChecks {
    /// Whether the partition's items expire only after a check.
    pub(crate) fn is_needed(partition: &Partition) -> bool {
        ttl(partition).is_some() && is_global(partition)
    }

    /// The table is no longer checked, so its last confirmation does not count any more.
    pub(crate) fn forget(&self, table: u64) {
        self.confirmed.borrow_mut().remove(&table);
    }

    /// Compares the TTL of a partition's table with that of each peer, and reads the peers' clocks.
    pub(crate) async fn check(&self, local: &Client, own: &Partition) {
        let table = own.table;
        let Some(regions) = own.regions() else { return };
        let (own_ttl, began) = (ttl(own), local.runtime.elapsed());
        let peers = regions.peers().filter_map(|(region, it)| Some((region, it.table?)));
        let checks = peers.map(|(region, peer)| async move {
            let remote = self.remotes.get(local, region).ok()?;
            // Every response has the partition's configuration.
            let empty =
                |_: &Partition| global(GlobalRequest::Replicate { peer: table, rows: Vec::new() });
            let (reply, its) = remote.send((peer, &[][..]), empty).await.ok()?;
            (!is_shared(own) || !is_shared(&its) || ttl(&its) == own_ttl)
                .then_some(reply.now_micros)
        });
        // A missing confirmation is less than any time.
        match join_all(checks).await.into_iter().min().unwrap_or(Some(u64::MAX)) {
            Some(earliest_micros) => {
                self.confirmed.borrow_mut().insert(table, Check { began, earliest_micros });
            }
            None => self.forget(table),
        }
    }

    /// The time by which the partition's items expire. At 0, a sweep purges only tombstones.
    pub(crate) fn expiry_micros(
        &self,
        partition: &Partition,
        now: Duration,
        now_micros: u64,
    ) -> u64 {
        if !is_global(partition) {
            return now_micros;
        }
        self.confirmed.borrow().get(&partition.table).map_or(0, |check| {
            let age_micros = now.saturating_sub(check.began).as_micros() as u64;
            now_micros.saturating_sub(age_micros).min(check.earliest_micros)
        })
    }
}
