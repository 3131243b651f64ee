//! Compares an index with its table while both change.
//!
//! ```text
//!   items, as of a version ─► wait until their changes up to it are delivered ─► rows: equal, or newer
//! ```
//!
//! One pass walks the table, and finds rows that are missing or wrong. Another walks the index, and finds rows that no
//! item has. A row that is newer than the item that was read proves nothing, and is skipped.

use std::collections::BTreeMap;

use forebay_core::changes::check::Order;
use forebay_core::changes::{BaseConfig, Config, Consumer, IndexTarget};
use forebay_core::derived::Row;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::PartitionRequest;

use super::rows::index_row;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Fetched, RETRY_PAUSE, Result, Rows, Walk};
use crate::runtime::cluster::Partition;
use crate::runtime::scheduler::{Job, bytes_of};
use crate::verification::ranges::{Comparer, Range};

/// Looks at a partition's deliveries before a step fails.
const LOOKS_MAX: u32 = 500;
/// What a lookup costs besides its row, also if it finds none: one page.
pub(super) const LOOKUP_BYTES: u64 = 4 << 10;

/// Compares a slice of the table with the index, or one of the index with the table.
pub(crate) struct WithIndex;

impl Comparer for WithIndex {
    const IS_REGION: bool = false;

    async fn compare(
        &self,
        range: &mut Range<'_>,
        order: &Order,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        let (client, walk) = (range.client, Walk::starting_at(from));
        let (mut slice, partition, next) = client
            .walk(range.partition.table, walk, |after| PartitionRequest::Slice { after })
            .await?;
        range.job.charge(bytes_of(&slice.rows));
        slice.rows.retain(|(key, _)| range.reaches(key));
        let is_base = partition.table == order.table;
        let describe = |_: &Partition| PartitionRequest::Fetch { keys: Vec::new() };
        let base =
            if is_base { partition } else { client.send((order.table, from), describe).await?.1 };
        let config = base.base().ok_or(ClusterError::Stale)?;
        let is_meant =
            |it: &&IndexTarget| (it.table, it.backfill) == (order.pass.target, order.pass.revision);
        let target = config.indexes.iter().find(is_meant).ok_or(ClusterError::Stale)?;
        let verifier = Verifier { client, job: &range.job, table: order.table, config, target };
        range.findings.differences += match is_base {
            true => verifier.count_wrong(&base, &slice.rows, slice.version).await?,
            false => verifier.count_left_over(&slice.rows).await?,
        };
        Ok(next.as_ref().map(Walk::first_unread))
    }
}

struct Verifier<'a> {
    client: &'a Client,
    job: &'a Job,
    /// The base table's id.
    table: u64,
    config: &'a BaseConfig,
    target: &'a IndexTarget,
}

/// What a row's payload should be at a version; empty for no row.
struct Expected {
    payload: Vec<u8>,
    version: u64,
}

impl Verifier<'_> {
    /// Counts the items of a table's slice whose rows are missing or wrong.
    async fn count_wrong(&self, partition: &Partition, items: &Rows, version: u64) -> Result<u64> {
        self.await_delivery(partition, version).await?;
        let index = &self.target.index;
        let rows =
            items.iter().filter_map(|(key, item)| index_row(self.config, index, key, Some(item)));
        let expected =
            rows.map(|(key, payload)| (key, Expected { payload: payload.into(), version }));
        self.compare(expected.collect()).await
    }

    /// Waits until the partition's changes up to `version` are in the index.
    async fn await_delivery(&self, partition: &Partition, version: u64) -> Result<()> {
        let mut partition = partition.clone();
        for _ in 0..LOOKS_MAX {
            // After a rebuild or a deletion has begun, the index may lack anything.
            let is_current = partition.base().is_some_and(|it| {
                it.indexes
                    .iter()
                    .any(|it| (it.table, it.backfill) == (self.target.table, self.target.backfill))
            });
            let status =
                partition.status.as_ref().filter(|_| is_current).ok_or(ClusterError::Stale)?;
            if status.is_settled
                && status.delivered_to(Consumer::of_index(self.target)).time_micros
                    >= version.min(status.changed_micros)
            {
                return Ok(());
            }
            self.client.runtime.sleep(RETRY_PAUSE).await;
            let request = |_: &Partition| PartitionRequest::Fetch { keys: Vec::new() };
            partition = Partition::clone(
                &*self.client.send((self.table, &partition.first), request).await?.1,
            );
        }
        Err(ClusterError::Stale)
    }

    /// Counts the rows of an index's slice that no item has.
    async fn count_left_over(&self, rows: &Rows) -> Result<u64> {
        let (mut differences, mut owners) = (0, Vec::new());
        for (key, value) in rows {
            // Rows from before a rebuild are about to be swept.
            let row = Row::parse(value)
                .filter(|row| !row.payload.is_empty() && row.version >= self.target.backfill);
            let Some(row) = row else { continue };
            let (mut item_key, BaseConfig { schema, hash_seed, .. }) = (KeyBuf::new(), self.config);
            match ItemRef::validate(row.payload)
                .map(|item| schema.extract_from_item(hash_seed, item, &mut item_key))
            {
                Ok(Ok(())) => owners.push((key, item_key.as_bytes().to_vec())),
                _ => differences += 1,
            }
        }
        let items =
            self.fetch(self.table, owners.iter().map(|(_, key)| key.clone()).collect()).await?;
        let mut suspects = BTreeMap::new();
        for (key, item_key) in owners {
            let Fetched { value, version, partition } = &items[&item_key];
            if index_row(self.config, &self.target.index, &item_key, Some(value))
                .is_none_or(|(its, _)| its != *key)
            {
                self.await_delivery(partition, *version).await?;
                suspects.insert(key.clone(), Expected { payload: Vec::new(), version: *version });
            }
        }
        Ok(differences + self.compare(suspects).await?)
    }

    async fn fetch(&self, table: u64, keys: Vec<Vec<u8>>) -> Result<BTreeMap<Vec<u8>, Fetched>> {
        self.job.charge(LOOKUP_BYTES * keys.len() as u64);
        let rows = self.client.fetch(table, keys).await?;
        self.job.charge(rows.values().map(|it| it.value.len() as u64).sum());
        Ok(rows)
    }

    async fn compare(&self, expected: BTreeMap<Vec<u8>, Expected>) -> Result<u64> {
        let rows = self.fetch(self.target.table, expected.keys().cloned().collect()).await?;
        let differs = |(Expected { payload, version }, Fetched { value, partition, .. }): &(
            &Expected,
            &Fetched,
        )| {
            match (Row::parse(value), partition.status.as_ref().map(|it| &it.config)) {
                (Some(row), _) => row.version <= *version && row.payload != payload,
                // A newer tombstone may have been swept.
                (None, Some(Config::Index { floor, .. })) => {
                    !payload.is_empty() && floor <= version
                }
                (None, _) => false,
            }
        };
        Ok(expected.values().zip(rows.values()).filter(differs).count() as u64)
    }
}
