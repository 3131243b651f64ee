//! Writes a checked source to a table in batches, and records how far it is so that a killed import can resume.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use forebay_core::item::size::item_size_bytes;
use forebay_core::message::ErrorCode;
use forebay_net::client::{BatchWrite, Table};
use forebay_server::exit::{Exit, Failure};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::source::Source;
use super::write_whole;
use crate::cli::data::failed;
use crate::cli::data::retry::Retries;
use crate::cli::data::transient::is_transient;
use crate::cli::progress::Progress;

const BATCH_ITEMS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 4 << 20;

/// How many items of which source are in which table. It is kept in a file beside the source.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// Tells the table from a later one of the same name.
    created_unix_millis: u64,
    /// See [`Source::fingerprint`].
    source: String,
    pub(super) items: u64,
    /// Whether this import or the one that it resumes created the table.
    #[serde(default)]
    pub(super) made_table: bool,
    /// None for a pipe.
    #[serde(skip)]
    path: Option<PathBuf>,
}

impl Checkpoint {
    /// The checkpoint at `path` if it is for this table and source, or else a new one.
    pub(super) fn load(
        path: Option<PathBuf>,
        table: &Table,
        source: String,
        made_table: bool,
    ) -> Checkpoint {
        let created_unix_millis = table.description().created_unix_millis;
        let text = path.as_ref().and_then(|path| fs::read_to_string(path).ok());
        match text.and_then(|text| serde_json::from_str::<Checkpoint>(&text).ok()) {
            Some(it) if it.source == source && it.created_unix_millis == created_unix_millis => {
                Checkpoint { path, ..it }
            }
            _ => Checkpoint { created_unix_millis, source, items: 0, made_table, path },
        }
    }

    /// If the directory is read-only, a killed import starts again from the beginning.
    fn save(&self) {
        if let Some(path) = &self.path {
            let _ = write_whole(path, &serde_json::to_string(self).expect("plain data serializes"));
        }
    }

    pub(super) fn remove(&self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
    }
}

/// Stores the items after the checkpoint, and advances it.
pub(super) fn store(
    runtime: &Runtime,
    table: &Table,
    source: &Source,
    total_items: u64,
    checkpoint: &mut Checkpoint,
) -> Result<(), Failure> {
    if checkpoint.made_table {
        checkpoint.save();
    }
    let description = table.description();
    let (skipped, mut retries) = (checkpoint.items, Retries::on_throttle_or_outage());
    let mut progress = Progress::new("importing", total_items);
    // By key: a batch may hold a key only once, and the last item wins.
    let (mut batch, mut batch_bytes) = (BTreeMap::new(), 0);
    source.read(&description.schema, &mut |position, key, item| {
        if position.item <= skipped {
            return Ok(());
        }
        batch_bytes += item_size_bytes(&item.0);
        batch.insert(key.to_vec(), BatchWrite::Put(item));
        let is_full = batch.len() >= BATCH_ITEMS_MAX || batch_bytes >= BATCH_BYTES_MAX;
        if is_full || position.item == total_items {
            ensure_unchanged(source, checkpoint)?;
            let writes = std::mem::take(&mut batch).into_values().collect();
            runtime.block_on(store_batch(table, writes, &mut retries))?;
            if table.description().id != description.id {
                let message = format!("table {} was deleted and created again", table.name());
                return Err(Failure::new(Exit::Other, message));
            }
            (checkpoint.items, batch_bytes) = (position.item, 0);
            checkpoint.save();
            progress.update(position.item, position.item);
        }
        Ok(())
    })?;
    ensure_unchanged(source, checkpoint)
}

fn ensure_unchanged(source: &Source, checkpoint: &Checkpoint) -> Result<(), Failure> {
    match source.fingerprint()? == checkpoint.source {
        true => Ok(()),
        false => Err(Failure::new(Exit::Other, "the file changed during the import")),
    }
}

/// Sends the failed writes again until none is left.
async fn store_batch(
    table: &Table,
    mut writes: Vec<BatchWrite>,
    retries: &mut Retries,
) -> Result<(), Failure> {
    loop {
        let results = table.batch_write(&writes).await.map_err(failed)?;
        if results.iter().any(Result::is_ok) {
            retries.made_progress();
        }
        let mut outcomes = results.iter();
        writes.retain(|_| outcomes.next().is_some_and(Result::is_err));
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        // A permanent error, if there is one.
        let Some(error) = errors.min_by_key(|error| is_transient(error)) else { return Ok(()) };
        if !retries.wait(error).await {
            let is_full = error.code() == Some(ErrorCode::DiskFull);
            let exit = if is_full { Exit::DiskFull } else { Exit::Other };
            return Err(Failure::new(exit, error.to_string()));
        }
    }
}
