//! Deletes the ranges that a job wrote before it began again under another name.
//!
//! ```text
//!   a coordinator:  store `ranges` ────► look for `abandoned` ─► publish only without it
//!   the sweep:      store `abandoned` ─► look for `ranges` ────► delete only without it
//! ```
//!
//! At least one sees the other, so a deposed leader cannot publish deleted chunks.

use crate::chunks::Chunks;
use crate::error::Error;
use crate::layout::Name;
use crate::store::CheckedStore;

const RANGES: &str = "ranges";
const ABANDONED: &str = "abandoned";

impl CheckedStore {
    /// Stores the list of a snapshot's ranges. False if a sweep may have deleted some.
    pub(crate) async fn put_ranges(&self, folder: &str, ranges: &[Chunks]) -> Result<bool, Error> {
        self.put_shared(&format!("{folder}/{RANGES}"), &ranges).await?;
        Ok(!self.exists(&format!("{folder}/{ABANDONED}")).await?)
    }

    /// Sweeps the snapshots in `parent` that are no newer than a published one.
    pub(crate) async fn delete_abandoned(
        &self,
        parent: &str,
        published: &[Name],
    ) -> Result<(), Error> {
        for name in self.names(parent).await? {
            if published.contains(&name) || published.iter().all(|it| it.micros < name.micros) {
                continue;
            }
            let folder = format!("{parent}/{name}");
            let mut ranges = self.list(&folder).await?;
            ranges.retain(|it| it.bytes == 0);
            if ranges.is_empty() || self.exists(&format!("{folder}/{RANGES}")).await? {
                continue;
            }
            self.put(&format!("{folder}/{ABANDONED}"), &[]).await?;
            if !self.exists(&format!("{folder}/{RANGES}")).await? {
                tracing::info!("deleting the ranges that a job has abandoned in {folder}");
                self.clear_trees(ranges.iter().map(|it| format!("{folder}/{}", it.name)).collect())
                    .await?;
            }
        }
        Ok(())
    }
}
