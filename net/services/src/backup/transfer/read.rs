//! Reads an import's objects as items, by DynamoDB's rules rather than the guesses of `forebay import`.
//!
//! An invalid item is counted and skipped, and so is the rest of an unreadable object. The import then ends as failed.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use forebay_archive::{Bucket, Definition, Runtime};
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
use super::import::{Chunk, Cursor};
use super::of_scratch;
use crate::backup::Result;
use crate::formats::rows::{Row, Rows};
use crate::formats::text::{Text, invalid};
use crate::formats::{RECORD_BYTES_MAX, without_position};
use crate::scheduler::Job;

/// DynamoDB's limit.
const OBJECTS_MAX: usize = 50_000;
/// So much text is sorted at a time, so that a batch goes to few partitions.
const CHUNK_BYTES: u64 = 4 << 20;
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

/// Sends the items after the cursor.
pub(super) async fn read(
    runtime: &Rc<dyn Runtime>,
    bucket: &Bucket,
    request: &TransferRequest,
    table: Definition,
    cursor: Cursor,
    chunks: mpsc::Sender<Chunk>,
    job: Job,
) -> Result<()> {
    let mut reader = Reader { table, cursor, chunks, job, items: BTreeMap::new(), chunk_bytes: 0 };
    let objects = objects(bucket, request).await?;
    let (mut passed_bytes, total_bytes) = (0, objects.iter().map(|(_, bytes)| bytes).sum());
    for (key, bytes) in objects {
        passed_bytes += bytes;
        if key < reader.cursor.object {
            continue;
        }
        if key > reader.cursor.object {
            (reader.cursor.object, reader.cursor.line) = (key.clone(), 0);
        }
        reader.job.set_done(passed_bytes - bytes, total_bytes);
        let mut file = runtime.scratch().map_err(of_scratch)?;
        bucket.download(&key, &mut file).await.map_err(of_bucket)?;
        let text = file.rewind().and_then(|()| Text::new(key, file, None)).map_err(of_scratch)?;
        let read = match request.parameters["InputFormat"] == "CSV" {
            true => reader.read_csv(text, &request.parameters).await,
            false => reader.read_json(text).await,
        };
        if let Some(failure) = read.err().filter(|_| reader.cursor.line < u64::MAX) {
            reader.count_error(failure);
        }
        reader.cursor.line = u64::MAX;
    }
    reader.flush().await;
    Ok(())
}

struct Reader {
    table: Definition,
    cursor: Cursor,
    chunks: mpsc::Sender<Chunk>,
    job: Job,
    items: BTreeMap<Vec<u8>, Vec<u8>>,
    chunk_bytes: u64,
}

impl Reader {
    async fn read_json(&mut self, mut text: Text) -> Result<()> {
        let (mut buffer, mut line, mut has_more) = (String::new(), 1, true);
        while has_more {
            let searched = buffer.len();
            has_more = text.read(&mut buffer, |_| line)?;
            let complete = buffer[searched..].rfind('\n').map_or(0, |at| searched + at + 1);
            let end = if has_more { complete } else { buffer.len() };
            for json in buffer[..end].lines() {
                if line > self.cursor.line && !json.trim().is_empty() {
                    self.add((line, json.len() + 1), json_item(json)).await;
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
                self.add((row.line, bytes), csv_item(row, &columns)).await;
            }
        }
        Ok(())
    }

    async fn add(&mut self, (line, bytes): (u64, usize), item: Parsed) {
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
        self.chunk_bytes += bytes.max(checked.as_ref().map_or(0, Vec::len)) as u64;
        match checked {
            Ok(item) => {
                self.items.insert(key.as_bytes().to_vec(), item);
                self.cursor.outcome.items += 1;
            }
            Err(why) => self.count_error(invalid(&self.cursor.object, line, why)),
        }
        self.cursor.line = line;
        self.cursor.outcome.read_items += 1;
        self.cursor.outcome.bytes += bytes as u64;
        if self.chunk_bytes >= CHUNK_BYTES {
            self.flush().await;
        }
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

    async fn flush(&mut self) {
        self.job.pay(std::mem::take(&mut self.chunk_bytes)).await;
        if self.chunks.send((std::mem::take(&mut self.items), self.cursor.clone())).await.is_err() {
            // The load has failed, and is about to cancel this thread's work.
            std::future::pending::<()>().await;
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
