//! Reads an import's objects as items, by DynamoDB's rules rather than the guesses of `forebay import`.
//!
//! An invalid item is counted and skipped, and so is the rest of an unreadable object. The import then ends as failed.

use std::collections::BTreeSet;

use forebay_archive::Definition;
use forebay_core::derived::index::check_item;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::plural::counted;
use forebay_core::table::{KeyType, TableRecord};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{Outcome, TransferRequest};
use forebay_dynamodb::{ItemSyntax, JsonText};
use serde::Deserialize;

use crate::backup::Result;
use crate::backup::transfer::Progress;
use crate::formats::cells::{self, Cell, RowEncoder};
use crate::formats::rows::{Row, Rows, SEPARATORS};
use crate::formats::text::{Text, invalid};
use crate::formats::{RECORD_BYTES_MAX, ion, without_position};

/// The job stores the first error.
const ERROR_BYTES_MAX: usize = 600;
const PROGRESS_ITEMS: u64 = 256;

/// An encoded item, or why there is none.
type Parsed<T = Vec<u8>> = std::result::Result<T, String>;
/// Takes an encoded key and its item.
type Sink<'a> = dyn FnMut(&[u8], &[u8]) -> Result<()> + 'a;

pub(super) struct Parser {
    table: Definition,
    request: TransferRequest,
    /// The current object's key.
    object: String,
    pub(super) outcome: Outcome,
    progress: Progress,
}

impl Parser {
    pub(super) fn new(table: Definition, request: TransferRequest, progress: Progress) -> Parser {
        Parser { table, request, object: String::new(), outcome: Outcome::default(), progress }
    }

    /// Reads one object. It fails only if the sink is unavailable.
    pub(super) fn read(&mut self, mut text: Text, sink: &mut Sink<'_>) -> Result<()> {
        (self.object, text.has_options) = (text.name.clone(), false);
        let read = match self.request.parameters["InputFormat"].as_str() {
            Some("CSV") => self.read_csv(text, sink),
            Some("ION") => self.read_ion(text, sink),
            _ => self.read_json(text, sink),
        };
        match read {
            Err(error) if error.fault != BackupFault::Unavailable => self.count_error(error),
            read => read?,
        }
        Ok(())
    }

    fn read_json(&mut self, mut text: Text, sink: &mut Sink<'_>) -> Result<()> {
        let (mut buffer, mut line, mut has_more) = (String::new(), 1, true);
        while has_more {
            let searched = buffer.len();
            has_more = text.read(&mut buffer, |_| line)?;
            let complete = buffer[searched..].rfind('\n').map_or(0, |at| searched + at + 1);
            let end = if has_more { complete } else { buffer.len() };
            for json in buffer[..end].lines() {
                if !json.trim().is_empty() {
                    self.add((line, json.len() + 1), json_item(json), sink)?;
                }
                line += 1;
            }
            buffer.drain(..end);
            if buffer.len() > RECORD_BYTES_MAX {
                return Err(invalid(&self.object, line, "the line does not end"));
            }
        }
        Ok(())
    }

    fn read_ion(&mut self, text: Text, sink: &mut Sink<'_>) -> Result<()> {
        let mut records = ion::Records::new(text);
        while let Some((line, record)) = records.next_record()? {
            self.add((line, record.len()), ion::item_bytes(record), sink)?;
        }
        Ok(())
    }

    fn read_csv(&mut self, text: Text, sink: &mut Sink<'_>) -> Result<()> {
        let options = &self.request.parameters["InputFormatOptions"]["Csv"];
        let separator = options["Delimiter"].as_str().and_then(|it| it.bytes().next());
        let mut rows = Rows::new(text, separator.unwrap_or(b','));
        rows.skips_spaces = false;
        let header = match Vec::<String>::deserialize(&options["HeaderList"]) {
            Ok(cells) => Row { line: 1, cells, ..Row::default() },
            Err(_) => rows.next_row()?.unwrap_or_default(),
        };
        let Definition { record, settings } = &self.table;
        let (names, advice) =
            (&header.cells, record.schema.keys().find_map(|key| lacks(&header.cells, &key.name)));
        if let Some(error) = header.error {
            return Err(invalid(&self.object, header.line, advice.unwrap_or(error)));
        }
        if BTreeSet::from_iter(names).len() < names.len() {
            return Err(invalid(&self.object, header.line, "the header repeats a name"));
        }
        // Only the keys of the table and its indexes are not text.
        let types = Vec::from_iter(names.iter().map(|name| {
            let mut keys = record
                .schema
                .keys()
                .chain(settings.features.indexes.iter().flat_map(|it| it.schema.keys()));
            keys.find(|key| key.name == *name).map_or(KeyType::S, |key| key.key_type)
        }));
        let mut encoder = RowEncoder::new(names.iter().map(String::as_str).enumerate());
        let mut row = Row::default();
        while rows.read_row(&mut row)? {
            let place = (row.line, row.cells.iter().map(|cell| cell.len() + 1).sum());
            let item = advice.clone().map_or_else(|| csv_item(&row, &types, &mut encoder), Err);
            self.add(place, item, sink)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        (line, bytes): (u64, usize),
        item: Parsed<impl AsRef<[u8]>>,
        sink: &mut Sink<'_>,
    ) -> Result<()> {
        let (TableRecord { schema, hash_seed, .. }, mut key) = (&self.table.record, KeyBuf::new());
        let checked = item.and_then(|item| {
            let valid =
                ItemRef::validate_new(item.as_ref()).map_err(|it| format!("invalid item: {it}"))?;
            schema
                .extract_from_item(hash_seed, valid, &mut key)
                .map_err(|it| format!("invalid key: {it}"))?;
            // An exported item may be older than an index whose key it does not fit.
            if self.request.exported_items.is_none() {
                for index in &self.table.settings.features.indexes {
                    check_item(&index.name, &index.schema, valid)
                        .map_err(|(_, message)| message)?;
                }
            }
            Ok(item)
        });
        self.outcome.read_items += 1;
        self.outcome.bytes += bytes as u64;
        if self.outcome.read_items.is_multiple_of(PROGRESS_ITEMS) {
            self.progress.send_replace(Outcome { failure: None, ..self.outcome });
        }
        match checked {
            Ok(item) => sink(key.as_bytes(), item.as_ref())?,
            Err(why) => self.count_error(invalid(&self.object, line, why)),
        }
        Ok(())
    }

    fn count_error(&mut self, BackupError { mut message, .. }: BackupError) {
        message.truncate(message.floor_char_boundary(ERROR_BYTES_MAX));
        self.outcome.errors += 1;
        self.outcome.failure.get_or_insert_with(|| {
            (
                "ItemValidationError".to_owned(),
                format!("Some items were skipped. The first: {message}"),
            )
        });
    }
}

/// If the header lacks a key attribute: the likely cause.
fn lacks(header: &[String], key: &str) -> Option<String> {
    if header.iter().any(|name| name == key) {
        return None;
    }
    let is_near = |name: &str| name.trim().trim_matches('"').eq_ignore_ascii_case(key);
    let separates = |it: &char| header.iter().any(|name| name.split(*it).any(is_near));
    let advice = if let Some(near) = header.iter().find(|name| is_near(name)) {
        format!("it has '{near}', and names must match exactly")
    } else if let Some(separator) =
        SEPARATORS.into_iter().chain([b':']).map(char::from).find(separates)
    {
        format!("set ImportTable's InputFormatOptions.Csv.Delimiter to {separator:?}")
    } else {
        "if the file has no header, set ImportTable's InputFormatOptions.Csv.HeaderList".to_owned()
    };
    Some(format!("the header lacks the key '{key}': {advice}"))
}

fn json_item(line: &str) -> Parsed {
    let text = JsonText::new(line).map_err(without_position)?;
    let item =
        text.root().object()?.get("Item").ok_or("a line must be written as {\"Item\":{…}}")?;
    item.object()?.to_item_bytes(ItemSyntax::DynamoDb)
}

/// `types` has each column's type. An empty cell is an absent attribute.
fn csv_item<'e>(row: &Row, types: &[KeyType], encoder: &'e mut RowEncoder) -> Parsed<&'e [u8]> {
    row.error.clone().map_or(Ok(()), Err)?;
    if row.cells.len() != types.len() {
        return Err(format!(
            "the row has {}, but the header has {}",
            counted(row.cells.len(), "cell"),
            types.len()
        ));
    }
    let item = encoder.encode(&row.cells, |column, text| {
        Ok(Some(match types[column] {
            _ if text.is_empty() => return Ok(None),
            KeyType::S => Cell::text(text),
            KeyType::N => Cell::Number(cells::number(text)?),
            KeyType::B => Cell::Binary(cells::bytes(text)?),
        }))
    });
    item.map(|item| item.bytes())
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::TableId;
    use forebay_core::item::Item;
    use forebay_core::table::{KeySchema, TableStatus};
    use serde_json::json;

    use super::*;

    /// The items that a table with the key `id:S` gets from a file, and the outcome.
    fn parse(format: &str, file: &'static [u8]) -> (Vec<Item>, Outcome) {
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
        let table = Definition { record, settings: Default::default() };
        let request =
            TransferRequest { parameters: json!({ "InputFormat": format }), ..Default::default() };
        let (mut parser, mut items) =
            (Parser::new(table, request, Progress::default()), Vec::new());
        let text = Text::new("a".to_owned(), Box::new(file), None).unwrap();
        let read = parser.read(text, &mut |_, item| {
            items.push(ItemRef::trusted(item).into());
            Ok(())
        });
        read.map(|()| (items, parser.outcome)).unwrap()
    }

    #[test]
    fn an_invalid_line_is_counted_and_the_next_one_is_read() {
        let json = br#"{"Item":{"id":{"S":"a"},"n":{"N":"x"}}}
            {"Item":{"id":{"S":"a"}
            {"id":{"S":"a"}}
            {"Item":{"id":{"s":"a"}}}
            {"Item":{"id":{"S":"b"},"c":{"S":"1"}}}"#;
        let csv = b"id,d,c\na,1\n,1,1\na,1,2,3\n\"a\"a,1,1\nb,,1\n";
        for (format, file, first) in [
            ("DYNAMODB_JSON", &json[..], "a, line 1: n: invalid DynamoDB JSON"),
            ("CSV", csv, "a, line 2: the row has 2 cells"),
        ] {
            let (items, outcome) = parse(format, file);
            assert_eq!(items, [Item::new().with("id", "b").with("c", "1")]);
            assert_eq!((outcome.read_items, outcome.errors), (5, 4));
            assert!(outcome.failure.unwrap().1.contains(first), "{format}");
        }
    }

    #[test]
    fn a_csv_file_in_another_dialect_gets_advice_that_import_table_can_follow() {
        for (file, advice) in [
            (&b"id;n\n1;2,5"[..], "Delimiter to ';'"),
            (b"\"id\";\"n\"\n1;2", "Delimiter to ';'"),
            (b"n\tid\n1\t2", "Delimiter to '\\t'"),
            (b"ID,n\n1,2", "it has 'ID', and names must match exactly"),
            (b"1,2\n3,4", "HeaderList"),
            (b"id,n\n1,caf\xe9\n", "save the file as UTF-8"),
        ] {
            let (_, message) = parse("CSV", file).1.failure.unwrap();
            assert!(message.ends_with(advice), "{message}");
        }
    }
}
