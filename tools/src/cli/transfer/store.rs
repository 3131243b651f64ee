//! Writes the checked items of a source to a table in sorted runs, and records how far it is so that a killed import can resume.
//!
//! A run uses about 128 MiB of memory, and a file of up to 32 GiB. It leaves a tenth of that file system free, takes
//! about a fifth of the rest at most, and does not use a tmpfs. With less space the runs are shorter, and the import
//! writes more pages.
//!
//! An import writes to 16 hash ranges at a time. Items with one partition key are written together, so a large item
//! collection loads at the rate of one partition, and a resumed import repeats it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use forebay_archive::{RunSorter, write_order};
use forebay_core::key::KeyBuf;
use forebay_core::message::ErrorCode;
use forebay_core::table::KeySchema;
use forebay_net::client::Table;
use forebay_server::exit::{Exit, Failure, of_file};
use forebay_services::host;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::source::{PROGRESS_ITEMS, Source};
use super::spool::Spool;
use super::write_whole;
use crate::cli::data::failed;
use crate::cli::data::retry::Retries;
use crate::cli::data::transient::is_transient;
use crate::cli::progress::Progress;

pub(super) const BATCH_ITEMS_MAX: usize = 1000;
pub(super) const BATCH_BYTES_MAX: usize = 4 << 20;

/// Whether it deletes, and the encoded key or item.
type Write = (bool, Vec<u8>);

/// How many items of which source are in which table. It is kept in a file beside the source.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// Tells the table from a later one of the same name.
    created_unix_millis: u64,
    /// See [`Source::fingerprint`].
    source: String,
    /// The source's first items.
    items: u64,
    /// Older releases ignore it, and store the run again.
    #[serde(default)]
    run: PartialRun,
    /// Whether this import or the one that it resumes created the table.
    #[serde(default)]
    pub(super) made_table: bool,
    /// None for a pipe.
    #[serde(skip)]
    path: Option<PathBuf>,
}

/// The stored part of the sorted run that follows a checkpoint's items.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct PartialRun {
    /// The number of its last item in the source.
    end: u64,
    /// Its items with a lower [`write_order`] are stored.
    order: u64,
    items: u64,
}

impl Checkpoint {
    pub(super) fn stored_items(&self) -> u64 {
        self.items + self.run.items
    }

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
            _ => Checkpoint {
                created_unix_millis,
                source,
                made_table,
                path,
                ..Checkpoint::default()
            },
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
    spool: &Spool,
    checkpoint: &mut Checkpoint,
) -> Result<(), Failure> {
    if checkpoint.made_table {
        checkpoint.save();
    }
    let (description, mut retries) = (table.description(), Retries::on_throttle_or_outage());
    let keys = (&description.schema, &description.hash_seed);
    let sorter = RunSorter::for_import(host::runtime());
    let fingerprint = checkpoint.source.clone();
    store_sorted(spool, keys, sorter, checkpoint, &mut |writes| {
        ensure_unchanged(source, &fingerprint)?;
        runtime.block_on(store_batch(table, writes, &mut retries))?;
        if table.description().id != description.id {
            let message = format!("table {} was deleted and created again", table.name());
            return Err(Failure::new(Exit::Other, message));
        }
        Ok(())
    })?;
    ensure_unchanged(source, &fingerprint)
}

/// Passes each batch to `write`. Of the items with one key, the source's last is written last.
fn store_sorted(
    spool: &Spool,
    (schema, hash_seed): (&KeySchema, &[u8; 16]),
    mut sorter: RunSorter,
    checkpoint: &mut Checkpoint,
    write: &mut dyn FnMut(Vec<Write>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let of_scratch = of_file(Path::new("the temporary file in $TMPDIR or /var/tmp"));
    let (resumed, mut skipped_items, mut key) = (checkpoint.run, 0, KeyBuf::new());
    let mut progress = Progress::new("sorting", spool.items());
    spool.read(&mut |number, item| {
        if number <= checkpoint.items {
            return Ok(());
        }
        schema.extract_from_item(hash_seed, item, &mut key).expect("the key was checked");
        if number <= resumed.end && write_order(key.as_bytes()) < resumed.order {
            skipped_items += 1;
        } else {
            sorter.push(key.as_bytes(), item.bytes());
        }
        if number.is_multiple_of(PROGRESS_ITEMS) {
            progress.update(number, number);
        }
        if !sorter.is_full() && number != spool.items() {
            return Ok(());
        }
        progress.set_step("importing");
        let mut run = sorter.take().map_err(&of_scratch)?;
        while run.next_order().is_some() {
            let batch = run.next_batch(BATCH_ITEMS_MAX, BATCH_BYTES_MAX).map_err(&of_scratch)?;
            write(batch.into_iter().map(|(_, item)| (false, item)).collect())?;
            if let Some(order) = run.next_order() {
                checkpoint.run =
                    PartialRun { end: number, order, items: skipped_items + run.passed_rows() };
                checkpoint.save();
                progress.update(checkpoint.stored_items(), checkpoint.stored_items());
            }
        }
        (checkpoint.items, checkpoint.run, skipped_items) = (number, PartialRun::default(), 0);
        checkpoint.save();
        progress.set_step("sorting");
        Ok(())
    })
}

/// A file that is still being written may have more items than the spool.
fn ensure_unchanged(source: &Source, fingerprint: &str) -> Result<(), Failure> {
    match source.fingerprint()? == fingerprint {
        true => Ok(()),
        false => Err(Failure::new(Exit::Other, "the file changed during the import")),
    }
}

/// Sends the failed writes again until none is left.
pub(super) async fn store_batch(
    table: &Table,
    writes: Vec<Write>,
    retries: &mut Retries,
) -> Result<(), Failure> {
    let mut writes = Arc::new(writes);
    loop {
        let results = table.batch_write_encoded(Arc::clone(&writes)).await.map_err(failed)?;
        if results.iter().any(Result::is_ok) {
            retries.made_progress();
        }
        let errors = results.iter().filter_map(|result| result.as_ref().err());
        // A permanent error, if there is one.
        let Some(error) = errors.min_by_key(|error| is_transient(error)) else { return Ok(()) };
        let mut outcomes = results.iter();
        Arc::make_mut(&mut writes).retain(|_| outcomes.next().is_some_and(Result::is_err));
        if !retries.wait(error).await {
            let is_full = error.code() == Some(ErrorCode::DiskFull);
            let exit = if is_full { Exit::DiskFull } else { Exit::Other };
            return Err(Failure::new(exit, error.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use forebay_core::item::{Item, ItemRef};
    use forebay_core::table::KeyType;

    use super::*;

    #[test]
    fn a_checkpoint_of_release_0_3_keeps_its_fields() {
        let stored = r#"{"created_unix_millis":1,"source":"s","items":2,"run":{"end":9,"order":4,"items":5},"made_table":true}"#;
        let read: Checkpoint = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), stored);
    }

    #[test]
    fn an_import_resumes_after_any_batch_with_runs_of_any_size_and_keeps_the_last_items() {
        let (file, schema) =
            (tempfile::NamedTempFile::new().unwrap(), KeySchema::partition_only("id", KeyType::S));
        let lines = Vec::from_iter((0..5_000).map(|it| format!("{},{it}", it % 3_500)));
        fs::write(&file, format!("id,n\n{}", lines.join("\n"))).unwrap();
        let source = Source::open(file.path(), "t", None, &Default::default()).unwrap();
        let spool = source.check(&schema, true, None, &[]).unwrap().spool;
        let by_id = |item: Item| (format!("{:?}", item.0["id"]), item);
        let item =
            |it: u32| Item::new().with("id", (it % 3_500).to_string()).with("n", it.to_string());
        let expected = BTreeMap::from_iter((0..5_000).map(item).map(by_id));
        let (small, large) = (200_000, 1 << 20);
        for (first, second) in [(large, large), (large, small), (small, large)] {
            for batches in 1..4 {
                let mut checkpoint = Checkpoint::default();
                let (mut table, mut written) = (BTreeMap::new(), 0);
                for (memory_bytes, mut left) in [(first, batches), (second, 99)] {
                    let sorter = RunSorter::new(host::runtime(), memory_bytes, 0);
                    let write = &mut |writes: Vec<Write>| {
                        left =
                            u8::checked_sub(left, 1).ok_or(Failure::new(Exit::Other, "killed"))?;
                        written += writes.len();
                        for (deletes, item) in writes {
                            assert!(!deletes);
                            table.extend([by_id(ItemRef::trusted(&item).into())]);
                        }
                        Ok(())
                    };
                    let result =
                        store_sorted(&spool, (&schema, &[7; 16]), sorter, &mut checkpoint, write);
                    assert_eq!(result.is_err(), left == 0);
                    checkpoint = serde_json::from_value(serde_json::json!(checkpoint)).unwrap();
                }
                assert!(table == expected, "{first} {second} {batches}");
                assert!(written <= if first == second { 3_500 } else { 5_000 }, "{written}");
            }
        }
    }
}
