//! Files as people bring them, read without a node.

mod csv;
mod file;
mod folder;
mod json;
mod round_trip;

use std::io::Write as _;
use std::path::Path;

use clap::Parser;
use encoding_rs::Encoding;
use flate2::Compression;
use flate2::write::GzEncoder;
use forebay_core::admission::Capacity;
use forebay_core::item::{Item, ItemRef};
use forebay_core::table::{KeySchema, KeyType, TableSettings};
use forebay_dynamodb::{ItemSyntax, JsonText};
use forebay_server::exit::Failure;

use super::csv::ReadOptions;
use super::definition::Definition;
use super::folder::{DataWriter, Folder, Unfinished};
use super::source::Source;

/// The options of `import` that affect reading.
#[derive(Parser)]
struct Options {
    #[arg(long)]
    encoding: Option<String>,
    #[arg(long)]
    keep_last: bool,
    #[command(flatten)]
    csv: ReadOptions,
}

/// What an import would store and print.
#[derive(Debug, PartialEq)]
struct Imported {
    items: Vec<Item>,
    replaced: u64,
    notes: String,
}

fn import_path(path: &Path, schema: &KeySchema, options: &str) -> Result<Imported, Failure> {
    let options = Options::parse_from(["import"].into_iter().chain(options.split_whitespace()));
    let encoding = options.encoding.and_then(|name| Encoding::for_label(name.as_bytes()));
    let source = Source::open(path, "shop", encoding, &options.csv)?;
    let checked = source.check(schema, options.keep_last, None, &[])?;
    let mut items = Vec::new();
    let stored = checked.spool.read(&mut |_, item| {
        items.push(ItemRef::validate_new(item.bytes()).unwrap().into());
        Ok(())
    });
    stored.expect("a checked source is valid");
    assert_eq!(checked.spool.items(), items.len() as u64);
    Ok(Imported { items, replaced: checked.replaced, notes: checked.notes.join("\n") })
}

fn import_as(
    schema: &KeySchema,
    file: impl AsRef<[u8]>,
    options: &str,
) -> Result<Imported, String> {
    let mut temporary = tempfile::NamedTempFile::new().unwrap();
    temporary.write_all(file.as_ref()).unwrap();
    import_path(temporary.path(), schema, options).map_err(|failure| failure.message)
}

/// Imports into a table with the key `id:S`.
fn import(file: impl AsRef<[u8]>, options: &str) -> Result<Imported, String> {
    import_as(&by_id(), file, options)
}

fn by_id() -> KeySchema {
    KeySchema::partition_only("id", KeyType::S)
}

/// Items from lines of plain or DynamoDB JSON.
fn items(lines: &[&str]) -> Vec<Item> {
    let item = |line: &&str| {
        let text = JsonText::new(line).unwrap();
        let object = text.root().object().unwrap();
        let bytes = object.to_item_bytes(object.syntax("id").unwrap_or(ItemSyntax::Plain));
        ItemRef::trusted(&bytes.unwrap()).into()
    };
    lines.iter().map(item).collect()
}

#[track_caller]
fn assert_rejected(result: Result<Imported, String>, expected: &str) {
    let message = result.expect_err(expected);
    assert!(message.contains(expected), "expected `{expected}` in: {message}");
}

fn gzip(text: &str) -> Vec<u8> {
    let mut out = GzEncoder::new(Vec::new(), Compression::fast());
    out.write_all(text.as_bytes()).unwrap();
    out.finish().unwrap()
}

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(to_bytes).collect()
}

/// Writes a finished export with one data file for each part.
fn export(path: &Path, schema: &KeySchema, capacity: Capacity, parts: &[&[Item]]) -> Folder {
    let folder = Folder::new(path.to_owned());
    let mut state = Unfinished::new("shop", 7, None);
    folder.remember(&state).unwrap();
    for part in parts {
        let mut file = DataWriter::create(&folder, state.files.len()).unwrap();
        for item in *part {
            file.add(ItemRef::trusted(&item.to_bytes().unwrap())).unwrap();
        }
        state.files.push(file.finish().unwrap());
    }
    let definition = Definition::new(schema.clone(), capacity, TableSettings::default());
    folder.finish(&state, &definition, ["a", "b"].map(str::to_owned)).unwrap();
    folder
}
