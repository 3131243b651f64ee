//! Reads items from JSON files.
//!
//! A file is a sequence of objects, or of arrays of objects. The table's partition key tells what an object is:
//!
//! | object | meaning |
//! |---|---|
//! | has the key | an item: DynamoDB JSON if the key is written as `{"S":"a"}`, else plain JSON |
//! | `{"Item":…}` | an item, as exports and `get-item` write it |
//! | `{"Items":[…]}` | the output of `scan` or `query`, of any length |
//! | a Workbench model, a `batch-write-item` request | see [`documents`] |

mod documents;
mod scanner;

use std::collections::BTreeMap;

use forebay_core::item::ItemRef;
use forebay_core::key::KeyPart;
use forebay_core::table::KeySchema;
use forebay_dynamodb::{ItemSyntax, JsonObject, JsonText, JsonValue};
use forebay_server::exit::Failure;
use forebay_services::formats::text::Lines;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::definition::Definition;
use super::increment::ChangeSink;
use super::input::Input;
use super::{RECORD_BYTES_MAX, Sink};
use crate::cli::data::json::without_position;
use crate::cli::data::missing_key;
use scanner::Scanner;

/// The members that a `scan` or `query` response can have beside `Items`.
const PAGE_MEMBERS: [&str; 7] = [
    "Count",
    "ScannedCount",
    "ConsumedCapacity",
    "LastEvaluatedKey",
    "NextToken",
    "ResponseMetadata",
    "$metadata",
];

/// Whether a file is JSON, by its first characters. A CSV header can begin with `[`, as in `[id],[name]`.
pub(super) fn is_json(input: &Input) -> Result<bool, Failure> {
    let mut scanner = Scanner::open(input)?;
    match scanner.accept(b'[')? {
        true => Ok(matches!(scanner.peek()?, None | Some(b'{' | b']'))),
        false => scanner.accept(b'{'),
    }
}

/// The key and the indexes of `table`, if the file is a Workbench model.
pub(super) fn model(input: &Input, table: &str) -> Result<Option<Definition>, Failure> {
    let mut scanner = Scanner::open(input)?;
    scanner.buffer_value()?;
    let Some((text, _)) = JsonText::first_of(scanner.rest()) else { return Ok(None) };
    let Ok(object) = text.root().object() else { return Ok(None) };
    let found = documents::table(&object, table);
    Ok(found
        .map_err(|message| input.invalid(scanner.line(), message))?
        .and_then(|it| it.definition))
}

/// Passes every item to the sink, and returns notes for the user.
pub(super) fn read(
    input: &Input,
    table: &str,
    schema: &KeySchema,
    sink: &mut Sink<'_>,
) -> Result<Vec<String>, Failure> {
    let (scanner, key) = (Scanner::open(input)?, &*schema.partition.name);
    let items = Items { input, table, key, sink };
    let mut reader = Reader { input, scanner, items, has_next_page: false };
    while let Some(byte) = reader.scanner.peek()? {
        match byte {
            b'[' => _ = reader.array()?,
            _ => reader.object()?,
        }
    }
    let note =
        "the file holds only part of a scan: its last page has a LastEvaluatedKey or NextToken";
    Ok(reader.has_next_page.then(|| note.to_owned()).into_iter().collect())
}

/// Passes on the key and the new item of each change in a data file of an incremental export.
pub(super) fn read_changes(input: &Input, sink: &mut ChangeSink<'_>) -> Result<(), Failure> {
    let mut scanner = Scanner::open(input)?;
    while scanner.peek()?.is_some() {
        let line = scanner.line();
        let invalid = |cause: String| input.invalid(line, cause);
        scanner.buffer_value()?;
        let (text, length) =
            JsonText::first_of(scanner.rest()).ok_or_else(|| invalid("invalid JSON".to_owned()))?;
        let change = text.root().object().map_err(invalid)?;
        let encode = |name| {
            change.get(name).map(|it| it.object()?.to_item_bytes(ItemSyntax::DynamoDb)).transpose()
        };
        let key = encode("Keys")
            .map_err(invalid)?
            .ok_or_else(|| invalid("the change has no Keys".to_owned()))?;
        sink(line, key, encode("NewImage").map_err(invalid)?)?;
        scanner.consume(length);
    }
    Ok(())
}

fn is_page(object: &JsonObject<'_>) -> bool {
    object.get("Items").is_some_and(JsonValue::is_array)
        && object.iter().all(|(name, _)| name == "Items" || PAGE_MEMBERS.contains(&name))
}

/// Walks through the arrays and pages of a file, which can be larger than memory.
struct Reader<'a, 's> {
    input: &'a Input,
    scanner: Scanner,
    items: Items<'a, 's>,
    has_next_page: bool,
}

impl Reader<'_, '_> {
    /// Reads an array of objects, and returns their number.
    fn array(&mut self) -> Result<u64, Failure> {
        self.expect(b'[', "an array")?;
        let mut count = 0;
        while !self.scanner.accept(b']')? {
            if count > 0 {
                self.expect(b',', "`,` or `]`")?;
            }
            self.object()?;
            count += 1;
        }
        Ok(count)
    }

    fn object(&mut self) -> Result<(), Failure> {
        if self.scanner.peek()? != Some(b'{') {
            return Err(self.unexpected("an item, such as {\"id\":\"a\"}")?);
        }
        let (text, length) = match JsonText::first_of(self.scanner.rest()) {
            Some(found) => found,
            // The object is invalid, or goes on beyond the buffer. Only a page can be longer than the limit.
            None => {
                let Some(length) = self.scanner.buffer_value()? else { return self.page() };
                let text = &self.scanner.rest()[..length];
                JsonText::first_of(text).ok_or_else(|| self.malformed(text))?
            }
        };
        let object =
            text.root().object().map_err(|cause| self.invalid(format!("invalid JSON: {cause}")))?;
        // First, because the key can be called Items or Count.
        if is_page(&object) {
            return self.page();
        }
        self.items.object(&object, self.scanner.rest(), self.scanner.lines())?;
        self.scanner.consume(length);
        Ok(())
    }

    fn page(&mut self) -> Result<(), Failure> {
        let line = self.scanner.line();
        let (mut found, mut expected) = (None, None);
        self.has_next_page = false;
        self.expect(b'{', "an object")?;
        loop {
            let name: String = self.parse()?;
            self.expect(b':', "`:`")?;
            match &*name {
                "Items" => found = Some(self.array()?),
                "Count" => expected = self.parse::<Option<u64>>()?,
                "LastEvaluatedKey" | "NextToken" => {
                    self.has_next_page |= !self.parse::<serde_json::Value>()?.is_null();
                }
                name if PAGE_MEMBERS.contains(&name) => _ = self.parse::<serde_json::Value>()?,
                _ => return Err(self.too_long(line)),
            }
            if self.scanner.accept(b'}')? {
                break;
            }
            self.expect(b',', "`,` or `}`")?;
        }
        let Some(found) = found else { return Err(self.too_long(line)) };
        match expected {
            // The AWS CLI truncates Items, but not Count, for --max-items.
            Some(count) if count != found && !self.has_next_page => {
                Err(self.input.invalid(line, format!("Count is {count}, but Items has {found}")))
            }
            _ => Ok(()),
        }
    }

    fn parse<T: DeserializeOwned>(&mut self) -> Result<T, Failure> {
        let length =
            self.scanner.buffer_value()?.ok_or_else(|| self.too_long(self.scanner.line()))?;
        let text = &self.scanner.rest()[..length];
        let value = serde_json::from_str(text).map_err(|error| self.syntax(text, &error))?;
        self.scanner.consume(length);
        Ok(value)
    }

    fn expect(&mut self, byte: u8, expected: &str) -> Result<(), Failure> {
        if self.scanner.accept(byte)? { Ok(()) } else { Err(self.unexpected(expected)?) }
    }

    fn unexpected(&mut self, expected: &str) -> Result<Failure, Failure> {
        Ok(match self.scanner.peek()? {
            Some(_) => self.invalid(format!("expected {expected}")),
            None => self.invalid(format!("the file is truncated: expected {expected}")),
        })
    }

    /// The failure for a text that [`JsonText`] rejects. `serde_json` finds the cause and the position.
    fn malformed(&self, text: &str) -> Failure {
        match serde_json::from_str::<BTreeMap<String, IgnoredAny>>(text) {
            Err(error) => self.syntax(text, &error),
            Ok(_) => self.invalid("invalid JSON".to_owned()),
        }
    }

    /// A missing bracket shows only on a later line, so both lines are named.
    fn syntax(&self, text: &str, error: &serde_json::Error) -> Failure {
        let before = text.split_inclusive('\n').take(error.line().saturating_sub(1));
        let offset = before.map(str::len).sum::<usize>() + error.column().saturating_sub(1);
        let line = self.scanner.line() - 1
            + Lines::FIRST.after(&text[..text.floor_char_boundary(offset)]).current;
        let cause = without_position(error);
        self.invalid(match line == self.scanner.line() {
            _ if error.is_eof() => "the file is truncated, or a bracket is missing".to_owned(),
            true => format!("invalid JSON: {cause}"),
            false => format!("invalid JSON: {cause} on line {line}"),
        })
    }

    fn too_long(&self, line: u64) -> Failure {
        let mebibytes = RECORD_BYTES_MAX >> 20;
        self.input
            .invalid(line, format!("a bracket is missing, or the object exceeds {mebibytes} MiB"))
    }

    fn invalid(&self, message: String) -> Failure {
        self.input.invalid(self.scanner.line(), message)
    }
}

/// Converts the items in an object that is completely in memory.
struct Items<'a, 's> {
    input: &'a Input,
    table: &'a str,
    /// The partition key's name.
    key: &'a str,
    sink: &'a mut Sink<'s>,
}

impl Items<'_, '_> {
    /// `text` begins with the object, at the position `lines`.
    fn object(&mut self, object: &JsonObject<'_>, text: &str, lines: Lines) -> Result<(), Failure> {
        if let Some(syntax) = object.syntax(self.key) {
            self.item(object, syntax, lines.current)
        } else if let Some(item) = object.get("Item").filter(|item| item.is_object()) {
            self.wrapped_item(item, object.iter().len() > 1, lines.current)
        } else {
            self.document(object, text, lines)
        }
    }

    fn item(
        &mut self,
        item: &JsonObject<'_>,
        syntax: ItemSyntax,
        line: u64,
    ) -> Result<(), Failure> {
        let item = item.to_item_bytes(syntax).map_err(|cause| self.input.invalid(line, cause))?;
        (self.sink)(line, ItemRef::trusted(&item))
    }

    /// A plain object with more members than `Item` is an item that lacks its key, not a wrapper.
    fn wrapped_item(
        &mut self,
        item: JsonValue<'_>,
        has_siblings: bool,
        line: u64,
    ) -> Result<(), Failure> {
        let item = item.object().map_err(|cause| self.input.invalid(line, cause))?;
        match item.syntax(self.key) {
            Some(ItemSyntax::Plain) if has_siblings => Err(self
                .input
                .invalid(line, format!("the key attribute {} is inside Item", self.key))),
            Some(syntax) => self.item(&item, syntax, line),
            None => Err(self.without_key(&item, line)),
        }
    }

    fn document(
        &mut self,
        object: &JsonObject<'_>,
        text: &str,
        mut lines: Lines,
    ) -> Result<(), Failure> {
        let table = documents::table(object, self.table)
            .map_err(|cause| self.input.invalid(lines.current, cause))?;
        let mut items = table.ok_or_else(|| self.without_key(object, lines.current))?.items;
        items.sort_by_key(|item| item.get().as_ptr());
        let mut counted = 0;
        for item in items {
            let offset = item.get().as_ptr().addr() - text.as_ptr().addr();
            (lines, counted) = (lines.after(&text[counted..offset]), offset);
            let item = JsonText::new(item.get())
                .map_err(|cause| self.input.invalid(lines.current, cause))?;
            self.wrapped_item(item.root(), false, lines.current)?;
        }
        Ok(())
    }

    fn without_key(&self, item: &JsonObject<'_>, line: u64) -> Failure {
        let cause = match item.get(self.key) {
            Some(_) => format!("invalid key: {} is not a text, number or binary", self.key),
            None => missing_key(KeyPart::Partition, self.key, item.iter().map(|(name, _)| name)),
        };
        self.input.invalid(line, cause)
    }
}
