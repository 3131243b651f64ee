//! Compares an index with its table while both change.
//!
//! ```text
//!   items, as of a version ─► wait until their changes up to it are delivered ─► rows: equal, or newer
//! ```
//!
//! One pass walks the table, and finds rows that are missing or wrong. Another walks the index, and finds rows that no
//! item has. A row that is newer than the item that was read proves nothing, and is skipped.

use std::collections::BTreeMap;

use forebay_archive::Throttle;
use forebay_core::changes::{BaseConfig, Config, IndexTarget};
use forebay_core::derived::Row;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::message::PartitionRequest;

use super::rows::index_row;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Fetched, RETRY_PAUSE, Result, Rows, Walk};
use crate::runtime::cluster::Partition;

/// Looks at a partition's deliveries before a verification gives up.
const LOOKS_MAX: u32 = 500;

/// See the module's docs.
pub(crate) struct Verifier<'a> {
    pub(crate) client: &'a Client,
    pub(crate) throttle: &'a Throttle,
    /// The base table's id.
    pub(crate) table: u64,
    pub(crate) config: &'a BaseConfig,
    pub(crate) target: &'a IndexTarget,
}

/// What a row's payload should be at a version; empty for no row.
struct Expected {
    payload: Vec<u8>,
    version: u64,
}

impl Verifier<'_> {
    pub(crate) async fn count_differences(&self) -> Result<u64> {
        let (mut differences, index) = (0, &self.target.index);
        let mut from = Some(Walk::default());
        while let Some(cursor) = from {
            let (items, version, partition);
            (items, version, partition, from) = self.slice(self.table, cursor).await?;
            self.await_delivery(&partition, version).await?;
            let rows = items
                .iter()
                .filter_map(|(key, item)| index_row(self.config, index, key, Some(item)));
            let expected =
                rows.map(|(key, payload)| (key, Expected { payload: payload.into(), version }));
            differences += self.compare(expected.collect()).await?;
        }
        let mut from = Some(Walk::default());
        while let Some(cursor) = from {
            let rows;
            (rows, _, _, from) = self.slice(self.target.table, cursor).await?;
            differences += self.count_left_over(&rows).await?;
        }
        Ok(differences)
    }

    /// A table's next rows, their version and partition, and where to go on.
    async fn slice(
        &self,
        table: u64,
        cursor: Walk,
    ) -> Result<(Rows, u64, Partition, Option<Walk>)> {
        let (reply, partition, next) =
            self.client.walk(table, cursor, |after| PartitionRequest::Slice { after }).await?;
        let bytes = reply.rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum();
        self.throttle.pay(&*self.client.runtime, bytes).await;
        Ok((reply.rows, reply.version, Partition::clone(&partition), next))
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
                && status.delivered.time_micros >= version.min(status.changed_micros)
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
        let items = self
            .client
            .fetch(self.table, owners.iter().map(|(_, key)| key.clone()).collect())
            .await?;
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

    async fn compare(&self, expected: BTreeMap<Vec<u8>, Expected>) -> Result<u64> {
        let rows = self.client.fetch(self.target.table, expected.keys().cloned().collect()).await?;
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
