//! Reads an import's objects as items, by DynamoDB's rules rather than the guesses of `forebay import`.
//!
//! An invalid item is counted and skipped, and so is the rest of an unreadable object. The import then ends as failed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use forebay_archive::{Bucket, Definition, RunSorter, Runtime, write_order};
use forebay_core::derived::index::check_item;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::table::TableRecord;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::item_from_json;
use forebay_dynamodb::transfer::TransferRequest;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::buckets::of_bucket;
use super::import::{Chunk, Cursor, PartialRun};
use super::of_scratch;
use crate::backup::Result;
use crate::formats::rows::{Row, Rows};
use crate::formats::text::{Text, invalid};
use crate::formats::{RECORD_BYTES_MAX, without_position};
use crate::scheduler::{Job, bytes_of};

/// DynamoDB's limit.
const OBJECTS_MAX: usize = 50_000;
/// The cursor advances after so many bytes of sorted items.
const CHUNK_BYTES: usize = 4 << 20;
/// The job stores the first error.
const ERROR_BYTES_MAX: usize = 600;

/// An encoded item, or why there is none.
type Parsed = std::result::Result<Vec<u8>, String>;

/// The keys and sizes of the request's objects.
pub(super) async fn objects(
    bucket: &Bucket,
    request: &TransferRequest,
) -> Result<Vec<(String, u64)>> {
    let prefix = request.prefix.trim_start_matches('/');
    let found = bucket.find(prefix, OBJECTS_MAX).await.map_err(of_bucket)?;
    if found.is_empty() {
        let message =
            format!("no object in the bucket {} has the prefix '{prefix}'", request.bucket);
        return Err(BackupError::new(BackupFault::Invalid, message));
    }
    Ok(found)
}

/// Sends the items after the cursor, in sorted runs.
pub(super) async fn read(
    runtime: &Rc<dyn Runtime>,
    bucket: &Bucket,
    request: &TransferRequest,
    table: Definition,
    cursor: Cursor,
    chunks: mpsc::Sender<Chunk>,
    job: Job,
) -> Result<()> {
    let objects = objects(bucket, request).await?;
    let (mut passed_bytes, total_bytes) = (0, objects.iter().map(|(_, bytes)| bytes).sum());
    let mut reader =
        Reader::new(table, cursor, RunSorter::for_import(Rc::clone(runtime)), chunks, job);
    reader.total_bytes = total_bytes;
    for (key, bytes) in objects {
        passed_bytes += bytes;
        if key < reader.cursor.object {
            reader.run_bytes.start = passed_bytes;
            continue;
        }
        if key > reader.cursor.object {
            (reader.cursor.object, reader.cursor.line) = (key.clone(), 0);
        }
        reader.run_bytes.end = passed_bytes - bytes;
        let text = download(&**runtime, bucket, key).await;
        if text.is_err() {
            // The next attempt begins at this object, and has the run's scratch space for it.
            reader.flush().await?;
        }
        let read = match request.parameters["InputFormat"] == "CSV" {
            true => reader.read_csv(text?, &request.parameters).await,
            false => reader.read_json(text?).await,
        };
        match read {
            Err(error) if error.fault == BackupFault::Unavailable => return Err(error),
            Err(error) if reader.cursor.line < u64::MAX => reader.count_error(error),
            _ => {}
        }
        reader.cursor.line = u64::MAX;
    }
    reader.run_bytes.end = total_bytes;
    reader.flush().await
}

async fn download(runtime: &dyn Runtime, bucket: &Bucket, key: String) -> Result<Text> {
    let mut file = runtime.scratch().map_err(of_scratch)?;
    bucket.download(&key, &mut file).await.map_err(of_bucket)?;
    file.rewind().and_then(|()| Text::new(key, file, None)).map_err(of_scratch)
}

struct Reader {
    table: Definition,
    /// After the last item that was read.
    cursor: Cursor,
    /// Before the current run.
    run_start: Cursor,
    run: RunSorter,
    /// What an earlier attempt has stored beyond its cursor, and how many items the current run omits for that.
    resumed: Option<PartialRun>,
    skipped_items: u64,
    chunks: mpsc::Sender<Chunk>,
    job: Job,
    chunk_bytes: usize,
    /// For the job's progress: the run's place among the bytes of all objects.
    run_bytes: Range<u64>,
    total_bytes: u64,
}

impl Reader {
    fn new(
        table: Definition,
        mut cursor: Cursor,
        run: RunSorter,
        chunks: mpsc::Sender<Chunk>,
        job: Job,
    ) -> Reader {
        let (resumed, run_start) = (cursor.run.take(), cursor.clone());
        Reader {
            table,
            cursor,
            run_start,
            run,
            resumed,
            skipped_items: 0,
            chunks,
            job,
            chunk_bytes: 0,
            run_bytes: 0..0,
            total_bytes: 0,
        }
    }

    async fn read_json(&mut self, mut text: Text) -> Result<()> {
        let (mut buffer, mut line, mut has_more) = (String::new(), 1, true);
        while has_more {
            let searched = buffer.len();
            has_more = text.read(&mut buffer, |_| line)?;
            let complete = buffer[searched..].rfind('\n').map_or(0, |at| searched + at + 1);
            let end = if has_more { complete } else { buffer.len() };
            for json in buffer[..end].lines() {
                if line > self.cursor.line && !json.trim().is_empty() {
                    self.add((line, json.len() + 1), json_item(json)).await?;
                }
                line += 1;
            }
            buffer.drain(..end);
            if buffer.len() > RECORD_BYTES_MAX {
                return Err(invalid(&self.cursor.object, line, "the line does not end"));
            }
        }
        Ok(())
    }

    async fn read_csv(&mut self, text: Text, parameters: &Value) -> Result<()> {
        let options = &parameters["InputFormatOptions"]["Csv"];
        let separator = options["Delimiter"].as_str().and_then(|it| it.bytes().next());
        let mut rows = Rows::new(text, separator.unwrap_or(b','));
        rows.skips_spaces = false;
        let names = match Vec::<String>::deserialize(&options["HeaderList"]) {
            Ok(names) => names,
            Err(_) => match rows.next_row()?.unwrap_or_default() {
                Row { line, error: Some(error), .. } => {
                    return Err(invalid(&self.cursor.object, line, error));
                }
                header => header.cells,
            },
        };
        if BTreeSet::from_iter(&names).len() < names.len() {
            return Err(invalid(&self.cursor.object, 1, "the header repeats a name"));
        }
        // Only the keys of the table and its indexes are not text.
        let defined = parameters["TableCreationParameters"]["AttributeDefinitions"].as_array();
        let columns = Vec::from_iter(names.iter().map(|name| {
            let definition = defined.into_iter().flatten().find(|it| it["AttributeName"] == *name);
            (name.as_str(), definition.and_then(|it| it["AttributeType"].as_str()).unwrap_or("S"))
        }));
        while let Some(row) = rows.next_row()? {
            if row.line > self.cursor.line {
                let bytes = row.cells.iter().map(|cell| cell.len() + 1).sum();
                self.add((row.line, bytes), csv_item(row, &columns)).await?;
            }
        }
        Ok(())
    }

    async fn add(&mut self, (line, bytes): (u64, usize), item: Parsed) -> Result<()> {
        let (TableRecord { schema, hash_seed, .. }, mut key) = (&self.table.record, KeyBuf::new());
        let checked = item.and_then(|item| {
            let valid = ItemRef::validate_new(&item).map_err(|it| format!("invalid item: {it}"))?;
            schema
                .extract_from_item(hash_seed, valid, &mut key)
                .map_err(|it| format!("invalid key: {it}"))?;
            for index in &self.table.settings.features.indexes {
                check_item(&index.name, &index.schema, valid)?;
            }
            Ok(item)
        });
        self.chunk_bytes += bytes.max(checked.as_ref().map_or(0, Vec::len));
        match checked {
            Ok(item) => {
                let is_stored =
                    self.resumed.as_ref().is_some_and(|PartialRun { end, order, .. }| {
                        (&self.cursor.object, line) <= (&end.0, end.1)
                            && write_order(key.as_bytes()) < *order
                    });
                if is_stored {
                    self.skipped_items += 1;
                } else {
                    self.run.push(key.as_bytes(), &item);
                }
                self.cursor.outcome.items += 1;
            }
            Err(why) => self.count_error(invalid(&self.cursor.object, line, why)),
        }
        self.cursor.line = line;
        self.cursor.outcome.read_items += 1;
        self.cursor.outcome.bytes += bytes as u64;
        if self.chunk_bytes >= CHUNK_BYTES {
            // The job pays the other half when it writes.
            self.job.pay(std::mem::take(&mut self.chunk_bytes) as u64 / 2).await;
            // Even without a wait, it must notice a cancellation.
            tokio::task::yield_now().await;
        }
        if self.run.is_full() { self.flush().await } else { Ok(()) }
    }

    fn count_error(&mut self, BackupError { mut message, .. }: BackupError) {
        message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        self.cursor.outcome.errors += 1;
        self.cursor.outcome.failure.get_or_insert_with(|| {
            (
                "ItemValidationError".to_owned(),
                format!("Some items were skipped. The first: {message}"),
            )
        });
    }

    /// Sends the current run.
    async fn flush(&mut self) -> Result<()> {
        let mut run = self.run.take().map_err(of_scratch)?;
        loop {
            let items = run.next_batch(usize::MAX, CHUNK_BYTES).map_err(of_scratch)?;
            let reached = run.next_order().map_or(self.cursor.clone(), |order| {
                let end = (self.cursor.object.clone(), self.cursor.line);
                let items = self.skipped_items + run.passed_rows();
                Cursor { run: Some(PartialRun { end, order, items }), ..self.run_start.clone() }
            });
            self.job.pay(bytes_of(&items) / 2).await;
            if self.chunks.send((items, reached)).await.is_err() {
                // The load has failed, and is about to cancel this thread's work.
                std::future::pending::<()>().await;
            }
            let Range { start, end } = self.run_bytes;
            self.job.set_done(run.progress_between(start, end), self.total_bytes);
            if run.next_order().is_none() {
                (self.run_start, self.skipped_items, self.run_bytes) =
                    (self.cursor.clone(), 0, end..end);
                return Ok(());
            }
        }
    }
}

fn json_item(line: &str) -> Parsed {
    #[derive(Deserialize)]
    struct Line<'a> {
        #[serde(borrow, rename = "Item")]
        item: &'a RawValue,
    }
    item_from_json(serde_json::from_str::<Line<'_>>(line).map_err(without_position)?.item)
}

/// `columns` has names and types. An empty cell is an absent attribute.
fn csv_item(row: Row, columns: &[(&str, &str)]) -> Parsed {
    row.error.map_or(Ok(()), Err)?;
    if row.cells.len() != columns.len() {
        return Err(format!(
            "the row has {} cell(s), but the header has {}",
            row.cells.len(),
            columns.len()
        ));
    }
    let cells = columns.iter().zip(row.cells).filter(|(_, cell)| !cell.is_empty());
    let item: Value = cells.map(|(&(name, kind), cell)| (name, json!({ kind: cell }))).collect();
    item_from_json(&to_raw_value(&item).expect("plain data serializes"))
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::TableId;
    use forebay_core::table::{KeySchema, KeyType, TableStatus};

    use super::*;
    use crate::host;
    use crate::scheduler::{Budget, JobKind, JobSpec, Scheduler};

    /// The chunks after the cursor, of 150 items of 100 kB in runs of about 60.
    async fn chunks(cursor: Cursor) -> Vec<Chunk> {
        let record = TableRecord {
            id: TableId(1),
            name: "orders".to_owned(),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [7; 16],
            status: TableStatus::Active,
            created_unix_millis: 1,
            founded: true,
            capacity: None,
        };
        let (runtime, budget) = (host::runtime(), Budget::Node { bytes_per_second: u64::MAX });
        let job = Scheduler::default().job(&runtime, JobSpec::new(JobKind::Import, "", budget));
        let (table, (sender, mut sent)) =
            (Definition { record, settings: Default::default() }, mpsc::channel(9));
        let mut reader =
            Reader::new(table, cursor, RunSorter::new(runtime, 6_000_000, 0), sender, job);
        let lines = String::from_iter((0..150).map(|id| format!("{id},{}\n", "x".repeat(100_000))));
        let file = Box::new(std::io::Cursor::new(format!("id,text\n{lines}")));
        reader.read_csv(Text::new(String::new(), file, None).unwrap(), &Value::Null).await.unwrap();
        reader.flush().await.unwrap();
        std::iter::from_fn(|| sent.try_recv().ok()).collect()
    }

    #[tokio::test]
    async fn an_import_that_resumes_after_any_chunk_sends_and_counts_each_item_once() {
        let all = chunks(Cursor::default()).await;
        assert_eq!(all.iter().filter(|(_, cursor)| cursor.run.is_some()).count(), 2);
        for (at, (_, cursor)) in all.iter().enumerate() {
            let rest = chunks(serde_json::from_value(json!(cursor)).unwrap()).await;
            let keys =
                Vec::from_iter(all[..=at].iter().chain(&rest).flat_map(|it| &it.0).map(|it| &it.0));
            let counted = rest.last().unwrap().1.outcome.read_items;
            assert_eq!((keys.len(), BTreeSet::from_iter(&keys).len(), counted), (150, 150, 150));
        }
    }
}
