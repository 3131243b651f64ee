//! Copies the existing items of the partitions that are led here into new indexes: Slice, Apply, Backfilled.

use std::collections::BTreeSet;

use forebay_archive::Throttle;
use forebay_core::message::PartitionRequest;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::rows;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::led::Led;

/// Backfills at once.
const SCANS_MAX: usize = 4;
/// Slices after which a backfill logs its progress.
const SLICES_PER_RECORD: u32 = 8;

/// See the module's docs.
pub(super) struct Backfills<'a> {
    pub(super) client: &'a Client,
    pub(super) led: &'a Led,
    pub(super) throttle: &'a Throttle,
}

impl Backfills<'_> {
    /// Never returns.
    pub(super) async fn run(&self) {
        let (inbox, mut tasks) = (self.led.subscribe(), FuturesUnordered::new());
        let (mut due, mut running) = (BTreeSet::new(), BTreeSet::new());
        loop {
            for group in inbox.take() {
                let is_due = self.led.get(group).is_ok_and(|it| {
                    it.status
                        .as_ref()
                        .is_some_and(|it| it.is_settled && it.state.backfill.is_some())
                });
                _ = if is_due { due.insert(group) } else { due.remove(&group) };
            }
            let next = due.difference(&running).take(SCANS_MAX - running.len()).copied();
            for group in next.collect::<Vec<u64>>() {
                running.insert(group);
                tasks.push(async move {
                    let result = self.backfill(group).await;
                    self.led.report(&*self.client.runtime, group, "backfill", result).await;
                    group
                });
            }
            if let Some(group) = inbox.or_next(&mut tasks).await {
                running.remove(&group);
            }
        }
    }

    /// Copies some slices into the indexes that need them, and logs the progress.
    async fn backfill(&self, group: u64) -> Result<()> {
        let partition = self.led.get(group)?;
        let Some(backfill) = partition.status.as_ref().and_then(|it| it.state.backfill.clone())
        else {
            return Ok(());
        };
        let mut up_to = Some(backfill.after);
        for _ in 0..SLICES_PER_RECORD {
            let Some(after) = up_to else { break };
            let (slice, now) =
                self.client.ask(&partition, PartitionRequest::Slice { after }).await?;
            let now = self.led.update(now);
            // Until the configuration is applied, writes without records may be in flight.
            let status = now.status.as_ref().filter(|it| it.is_settled);
            let status = status.filter(|it| {
                it.state.backfill.as_ref().is_some_and(|it| it.revision == backfill.revision)
            });
            let (status, config) = status.zip(now.base()).ok_or(ClusterError::Stale)?;
            let targets = config.indexes.iter().filter(|it| it.backfill > status.state.backfilled);
            let copies = targets.map(|it| {
                self.client
                    .apply(it.table, rows::of_items(config, &it.index, &slice.rows, slice.version))
            });
            join_all(copies).await.into_iter().collect::<Result<()>>()?;
            let bytes = slice.rows.iter().map(|(key, item)| (key.len() + item.len()) as u64).sum();
            self.throttle.pay(&*self.client.runtime, bytes).await;
            up_to = slice.next;
        }
        let request = PartitionRequest::Backfilled { revision: backfill.revision, up_to };
        self.led.update(self.client.ask(&partition, request).await?.1);
        Ok(())
    }
}
