//! Loads an import's items as a restore does: into a closed table, under the lease of the table's job.
//!
//! The job's source has no name, and the import's id in place of a backup's. Its progress holds a [`Cursor`] in place
//! of a key. The outcome is stored before the table opens, so a kill in between loses nothing.

use std::pin::pin;

use forebay_archive::{ArchivedTable, Definition, TableKey};
use forebay_core::key::KeyRef;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{CANCELLED, Outcome, Transfer};
use futures_util::future::{Either, select, try_join};
use futures_util::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::records::{Transfers, record_of};
use crate::backup::restore::job::{Lease, Prefix};
use crate::backup::restore::load::{Batch, Loader};
use crate::backup::restore::{Job, create_closed};
use crate::backup::{Found, Result, Source, of_archive};

/// How far an import has read. Later releases must read it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// The objects with smaller keys are done.
    pub(super) object: String,
    /// So are the items that begin up to this line of it.
    pub(super) line: u64,
    /// Of all those.
    pub(super) outcome: Outcome,
    /// Older releases ignore it, and load the run again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) run: Option<PartialRun>,
}

/// The stored part of the sorted run that follows a [`Cursor`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PartialRun {
    /// The run's last object and line.
    pub(super) end: (String, u64),
    /// Its items with a lower [`write_order`](forebay_archive::write_order) are stored.
    pub(super) order: u64,
    pub(super) items: u64,
}

impl Cursor {
    fn of(job: &Job) -> Cursor {
        serde_json::from_slice(&job.loaded.last_key).unwrap_or_default()
    }

    fn to_prefix(&self) -> Prefix {
        let last_key = serde_json::to_vec(self).expect("plain data serializes");
        Prefix { last_key, items: self.outcome.items }
    }
}

/// Encoded keys and items in key order, and the cursor after them.
pub(super) type Chunk = (Vec<(Vec<u8>, Vec<u8>)>, Cursor);

impl Transfers {
    fn import_source(&self, import: &Transfer) -> Source {
        Source {
            name: String::new(),
            key: TableKey { cluster: self.cluster_id, id: 0 },
            time_micros: import.begun_unix_millis * 1000,
            backup: Some(import.id.clone()),
        }
    }

    /// The record comes first, so that no closed table is left without one.
    pub(super) async fn begin_import(
        &self,
        import: Transfer,
        mut definition: Definition,
        estimated_bytes: u64,
    ) -> Result<Transfer> {
        if self.cluster.definition(&import.table).await?.is_some() {
            let message = format!("table already exists: {}", import.table);
            return Err(BackupError::new(BackupFault::TableExists, message));
        }
        self.records.begin(&import.id, &import).await.map_err(of_archive)?;
        definition.record.hash_seed =
            std::array::from_fn(|_| self.cluster.runtime().random() as u8);
        let table = ArchivedTable::new(self.cluster_id, definition);
        let found = Found { source: self.import_source(&import), table, estimated_bytes };
        create_closed(&self.cluster, found, &import.table, false).await?;
        self.with_progress(import).await
    }

    /// The table that the import has created, unless it was deleted, and its job, unless it is open.
    async fn imported_table(&self, import: &Transfer) -> Result<Option<(Definition, Option<Job>)>> {
        let table = self.cluster.definition(&import.table).await?;
        Ok(table.filter(|it| it.record.status != TableStatus::Deleting).and_then(|table| {
            let origin = table.settings.restore.clone()?;
            let job = origin.job.and_then(|job| serde_json::from_str(&job).ok());
            (origin.backup.as_ref() == Some(&import.id)).then_some((table, job))
        }))
    }

    pub(super) async fn with_progress(&self, import: Transfer) -> Result<Transfer> {
        let Some((table, job)) = self.imported_table(&import).await? else { return Ok(import) };
        let Cursor { mut outcome, run, .. } = job.as_ref().map(Cursor::of).unwrap_or_default();
        let items = run.map_or(0, |it| it.items);
        outcome.items += items;
        outcome.read_items += items;
        Ok(Transfer { record: record_of(table), outcome, ..import })
    }

    /// Loads what `read` sends from a cursor on, opens the table, and returns the import with its outcome.
    pub(super) async fn import<F: Future<Output = Result<()>>>(
        &self,
        mut import: Transfer,
        read: impl FnOnce(Definition, Cursor, mpsc::Sender<Chunk>) -> F,
    ) -> Result<Transfer> {
        let Some((table, Some(_))) = self.imported_table(&import).await? else {
            let words = "the new table was deleted, or could not be created";
            import.outcome.failure = Some((CANCELLED.to_owned(), words.to_owned()));
            let loaded = self.records.steps(&import.id).await.map_err(of_archive)?.pop();
            return Ok(loaded.unwrap_or(import));
        };
        let lease = Lease::take(&self.cluster, &import.table, &self.import_source(&import)).await?;
        let work = async {
            let loader = Loader::new(&self.cluster, &lease).await?;
            let (mut cursor, (sender, mut chunks)) =
                (Cursor::of(&lease.job.borrow()), mpsc::channel(1));
            let reading = read(table.clone(), cursor.clone(), sender);
            let chunks = stream::poll_fn(|context| chunks.poll_recv(context));
            let batches =
                chunks.flat_map(|chunk| stream::iter(batches(chunk, &mut cursor))).map(Ok);
            // The chunks that precede an error of the reader are still stored.
            let (read, ()) =
                try_join(async { Ok(reading.await) }, loader.load(batches, |_| {})).await?;
            read?;
            lease.outlast_doubts().await;
            let outcome = Outcome {
                items: loader.read_digest((0, u64::MAX), |_| {}).await?.0,
                ..cursor.outcome
            };
            let loaded = Transfer { record: record_of(table), outcome, ..import };
            self.records.add_step(&loaded.id, "loaded", &loaded).await.map_err(of_archive)?;
            Ok::<_, BackupError>(loaded)
        };
        let loaded = match select(pin!(work), pin!(lease.keep())).await {
            Either::Left((Ok(loaded), _)) => loaded,
            Either::Left((Err(error), _)) => {
                // Records the last progress.
                let _ = lease.renew().await;
                return Err(error);
            }
            Either::Right((error, _)) => return Err(error),
        };
        lease.open().await.map(|()| loaded)
    }
}

/// Only a chunk's last batch advances the cursor.
fn batches((items, after): Chunk, cursor: &mut Cursor) -> Vec<Batch> {
    let (before, mut last) = (std::mem::replace(cursor, after).to_prefix(), Batch::default());
    let full = items.iter().filter_map(|(key, item)| last.add(KeyRef::trusted(key), item));
    let mut batches = Vec::from_iter(full.map(|batch| batch.reaching(before.clone())));
    batches.push(last.reaching(cursor.to_prefix()));
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_cursor_is_read() {
        let golden = r#"{"object":"a.csv","line":18446744073709551615,"outcome":{"items":1,"read_items":2,"errors":1,"bytes":9,"unix_millis":null,"failure":["Code","why"]}}"#;
        let cursor: Cursor = serde_json::from_str(golden).unwrap();
        assert_eq!(cursor.to_prefix(), Prefix { last_key: golden.as_bytes().to_vec(), items: 1 });
    }
}
