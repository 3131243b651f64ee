//! The files of an export, in the form in which DynamoDB exports to S3.
//!
//! ```text
//!   users/manifest-summary.json     when it was read, how many items
//!         manifest-files.json       a line for each data file, with its checksum
//!         manifest-*.md5            the checksum of each manifest
//!         table.json                the table's definition; see `definition`
//!         data/00000.json.gz        {"Item":{"id":{"S":"ada"}}}, one a line
//! ```

use std::io::{self, Write};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use forebay_core::item::{Item, ItemRef, Value};
use forebay_dynamodb::{item_to_json, write_item};
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

use super::definition::{Definition, Described};
use super::ion;

pub const SUMMARY: &str = "manifest-summary.json";
pub const FILES: &str = "manifest-files.json";
pub const TABLE: &str = "table.json";
/// The version of the manifests' form.
const VERSION: &str = "2020-06-30";
pub const JSON: &str = "DYNAMODB_JSON";
pub const ION: &str = "ION";
pub const ARN_PREFIX: &str = "forebay:table/";

/// What the summary says. Further fields of DynamoDB's are passed over.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    #[serde(default)]
    version: String,
    #[serde(default)]
    pub export_type: Option<String>,
    pub output_format: String,
    #[serde(default)]
    table_arn: String,
    /// The first moment of which something was read, in UTC.
    #[serde(default)]
    pub start_time: String,
    /// The last one.
    #[serde(default)]
    pub end_time: String,
    #[serde(default)]
    export_time: String,
    /// The start of an incremental export's period.
    #[serde(default, skip_serializing)]
    pub export_from_time: String,
    /// Its end.
    #[serde(default, skip_serializing)]
    pub export_to_time: String,
    pub item_count: u64,
    #[serde(default, rename = "manifestFilesS3Key")]
    manifest_files: String,
}

impl Summary {
    /// `prefix` precedes the keys of the export's objects.
    pub fn new(
        table_arn: String,
        prefix: &str,
        files: &[DataFile],
        [start_time, end_time, export_time]: [String; 3],
    ) -> Summary {
        Summary {
            version: VERSION.to_owned(),
            export_type: Some("FULL_EXPORT".to_owned()),
            output_format: JSON.to_owned(),
            export_from_time: String::new(),
            export_to_time: String::new(),
            table_arn,
            start_time,
            end_time,
            export_time,
            item_count: files.iter().map(|file| file.item_count).sum(),
            manifest_files: format!("{prefix}{FILES}"),
        }
    }

    /// Whether the export has the changes of a period, instead of items.
    pub fn is_incremental(&self) -> bool {
        self.export_type.as_deref() == Some("INCREMENTAL_EXPORT")
    }

    /// The error says why an import cannot read the export.
    pub fn check_importable(&self) -> Result<(), &'static str> {
        match (&*self.output_format, self.export_type.as_deref()) {
            (JSON | ION, None | Some("FULL_EXPORT" | "INCREMENTAL_EXPORT")) => Ok(()),
            (JSON | ION, _) => Err("its type is unknown: make a full export"),
            _ => Err("its format is unknown: export it again as DynamoDB JSON"),
        }
    }
}

/// A data file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataFile {
    pub item_count: u64,
    pub md5_checksum: String,
    #[serde(rename = "dataFileS3Key")]
    pub key: String,
}

/// A line of the manifest of files.
#[derive(Serialize)]
struct Listed<'a> {
    #[serde(flatten)]
    file: &'a DataFile,
    etag: String,
}

/// The names and texts of all files but the data files. The summary comes last, because it marks the export as finished.
pub fn manifests(
    table: &str,
    definition: &Definition,
    files: &[DataFile],
    summary: &impl Serialize,
) -> Vec<(String, String)> {
    let line = |file: &DataFile| {
        // As S3 computes it for an object that is uploaded in one part.
        let digest = BASE64_STANDARD.decode(&file.md5_checksum).unwrap_or_default();
        let etag = digest.iter().map(|byte| format!("{byte:02x}")).collect();
        serde_json::to_string(&Listed { file, etag }).expect("plain data serializes") + "\n"
    };
    let mut all = vec![(TABLE.to_owned(), json(&Described::new(table, definition)))];
    for (name, text) in [(FILES, files.iter().map(line).collect()), (SUMMARY, json(summary))] {
        all.push((name.replace(".json", ".md5"), BASE64_STANDARD.encode(Md5::digest(&text))));
        all.push((name.to_owned(), text));
    }
    all
}

pub fn json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).expect("plain data serializes") + "\n"
}

/// Appends an item as a line of a data file or of a JSON Lines file. Returns the size of the item's own JSON.
pub fn write_line(item: ItemRef<'_>, out: &mut Vec<u8>) -> usize {
    out.extend_from_slice(br#"{"Item":"#);
    let start = out.len();
    write_item(item, out);
    let json_bytes = out.len() - start;
    out.extend_from_slice(b"}\n");
    json_bytes
}

/// Compresses a data file's items into `W`.
pub struct DataEncoder<W: Write> {
    out: GzEncoder<Summed<W>>,
    line: Vec<u8>,
    items: u64,
    /// Before compression.
    pub json_bytes: u64,
}

/// A file, and the checksum of what went into it.
struct Summed<W> {
    file: W,
    digest: Md5,
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.digest.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl<W: Write> DataEncoder<W> {
    pub fn new(file: W) -> DataEncoder<W> {
        let out = GzEncoder::new(Summed { file, digest: Md5::new() }, Compression::fast());
        DataEncoder { out, line: Vec::new(), items: 0, json_bytes: 0 }
    }

    /// Adds an item in DynamoDB's JSON.
    pub fn add(&mut self, item: ItemRef<'_>) -> io::Result<()> {
        self.items += 1;
        self.line.clear();
        self.json_bytes += write_line(item, &mut self.line) as u64;
        self.out.write_all(&self.line)
    }

    /// Adds an item in Ion.
    pub(crate) fn add_ion(&mut self, item: ItemRef<'_>) -> io::Result<()> {
        self.add_line(ion::line("Item", Item::from(item).0))
    }

    /// Adds a record of an incremental export, whose members are `Metadata`, `Keys` and the images.
    pub(crate) fn add_change(
        &mut self,
        members: &[(&str, ItemRef<'_>)],
        is_ion: bool,
    ) -> io::Result<()> {
        if is_ion {
            let members =
                members.iter().map(|&(name, it)| (name.to_owned(), Value::M(Item::from(it).0)));
            return self.add_line(ion::line("Record", members.collect()));
        }
        let members = members.iter().map(|&(name, it)| format!("\"{name}\":{}", item_to_json(it)));
        self.add_line(format!("{{{}}}", Vec::from_iter(members).join(",")))
    }

    fn add_line(&mut self, line: String) -> io::Result<()> {
        self.items += 1;
        self.json_bytes += line.len() as u64;
        self.out.write_all((line + "\n").as_bytes())
    }

    /// Also returns the manifest's entry for the file with this key.
    pub fn finish(self, key: String) -> io::Result<(W, DataFile)> {
        let Summed { file, digest } = self.out.finish()?;
        let md5_checksum = BASE64_STANDARD.encode(digest.finalize());
        Ok((file, DataFile { item_count: self.items, md5_checksum, key }))
    }
}
