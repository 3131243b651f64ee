//! Where `export` writes its items: a folder or one file. Records the checkpoints from which a killed export resumes.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::ItemRef;
use forebay_core::plural::counted;
use forebay_core::table::KeySchema;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde::{Deserialize, Serialize};

use super::definition::Definition;
use super::file::{FileTarget, FileWriter};
use super::folder::{DataWriter, Folder, Unfinished};
use super::settings;

/// Extensions of formats that `export` does not write. A folder of such a name would be a surprise.
const UNSUPPORTED: [&str; 10] =
    ["gz", "ion", "ods", "parquet", "txt", "xls", "xlsx", "xml", "zip", "zst"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
pub(super) enum Format {
    Folder,
    Csv,
    Tsv,
    Json,
    Jsonl,
}

impl Format {
    /// The format that a path implies.
    pub(super) fn of(path: &Path, table: &str) -> Result<Format, Failure> {
        let name = path.to_string_lossy().to_ascii_lowercase();
        let extension = |name: &str| name.rsplit_once('.').map_or("", |it| it.1).to_owned();
        // Table names can contain periods.
        let is_folder = path.is_dir() || path.file_name().is_some_and(|name| name == table);
        Ok(match &*extension(name.strip_suffix(".gz").unwrap_or(&name)) {
            "csv" => Format::Csv,
            _ if name == "-" => Format::Jsonl,
            _ if is_folder => Format::Folder,
            "tsv" | "tab" => Format::Tsv,
            "json" => Format::Json,
            "jsonl" | "ndjson" => Format::Jsonl,
            _ if UNSUPPORTED.contains(&&*extension(&name)) => {
                let message = format!(
                    "{}: unsupported format; use .csv, .tsv, .json or .jsonl, optionally with .gz, or add --format",
                    path.display()
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            _ => Format::Folder,
        })
    }

    pub(super) fn is_csv(self) -> bool {
        matches!(self, Format::Csv | Format::Tsv)
    }
}

pub(super) enum Target {
    Folder(Folder),
    File(FileTarget),
}

impl Target {
    /// The last checkpoint of a killed export.
    pub(super) fn unfinished(&self) -> Result<Option<Unfinished>, Failure> {
        match self {
            Target::Folder(folder) => folder.unfinished(),
            Target::File(file) => file.unfinished(),
        }
    }

    /// What the user removes to start over.
    fn checkpoint_path(&self) -> PathBuf {
        match self {
            Target::Folder(folder) => folder.path().to_owned(),
            Target::File(file) => file.checkpoint_path(),
        }
    }

    pub(super) fn of_another_table(&self) -> Failure {
        let message = format!(
            "{} holds an unfinished export of another table or time: remove it, or choose another name",
            self.checkpoint_path().display()
        );
        Failure::new(Exit::Usage, message)
    }

    pub(super) fn cannot_resume(&self) -> Failure {
        let message = format!("{} cannot be resumed: remove it", self.checkpoint_path().display());
        Failure::new(Exit::Damage, message)
    }

    pub(super) fn of_recreated_table(&self, table: &str) -> Failure {
        let (mut message, path) =
            (format!("table {table} was deleted and created again"), self.checkpoint_path());
        if path.exists() {
            message += &format!(": remove {}", path.display());
        }
        Failure::new(Exit::Other, message)
    }
}

enum Writer<'a> {
    /// With the data file that is under way.
    Folder(&'a Folder, Option<Box<DataWriter>>),
    File(Box<FileWriter>),
}

/// An export that is under way.
pub(super) struct Output<'a> {
    target: &'a Target,
    writer: Writer<'a>,
    state: Unfinished,
    checkpoint_bytes: u64,
    items: u64,
}

impl<'a> Output<'a> {
    /// Continues after the state's checkpoint, if it has one.
    pub(super) fn begin(
        target: &'a Target,
        state: Unfinished,
        schema: &KeySchema,
        checkpoint_bytes: u64,
    ) -> Result<Output<'a>, Failure> {
        let (items, writer) = match target {
            Target::Folder(folder) => {
                folder.remember(&state)?;
                (state.files.iter().map(|file| file.item_count).sum(), Writer::Folder(folder, None))
            }
            Target::File(file) => {
                let writer = FileWriter::begin(file.clone(), schema, state.written)?;
                (writer.items(), Writer::File(Box::new(writer)))
            }
        };
        if items > 0 {
            console::note(&format!("resuming after {}", counted(items, "item")));
        }
        Ok(Output { target, writer, state, checkpoint_bytes, items })
    }

    /// Includes the items before the checkpoint that it has resumed from.
    pub(super) fn items(&self) -> u64 {
        self.items
    }

    pub(super) fn resume_key(&self) -> Result<Option<Vec<u8>>, Failure> {
        let decode = |text| BASE64_STANDARD.decode(text).map_err(|_| self.target.cannot_resume());
        self.state.resume.as_ref().map(decode).transpose()
    }

    /// Adds an encoded item.
    pub(super) fn add(&mut self, item: &[u8]) -> Result<(), Failure> {
        let invalid = |error| {
            let origin = if self.state.source.is_some() { "an archived" } else { "a scanned" };
            Failure::new(Exit::Damage, format!("{origin} item is invalid: {error}"))
        };
        let item = ItemRef::validate(item).map_err(invalid)?;
        self.items += 1;
        match &mut self.writer {
            Writer::Folder(_, Some(file)) => file.add(item),
            Writer::Folder(folder, none) => {
                none.insert(DataWriter::create(folder, self.state.files.len())?.into()).add(item)
            }
            Writer::File(file) => file.add(item),
        }
    }

    /// All items up to this key are added. Records a checkpoint if one is due, which ends a folder's data file.
    pub(super) fn reached(&mut self, key: &[u8]) -> Result<(), Failure> {
        let pending_bytes = match &self.writer {
            Writer::Folder(_, file) => file.as_ref().map(|it| it.json_bytes()),
            Writer::File(file) => file.pending_bytes(),
        };
        if pending_bytes.is_none_or(|bytes| bytes < self.checkpoint_bytes) {
            return Ok(());
        }
        self.state.resume = Some(BASE64_STANDARD.encode(key));
        match &mut self.writer {
            Writer::Folder(folder, file) => {
                self.state.files.extend(file.take().map(|it| it.finish()).transpose()?);
                folder.remember(&self.state)
            }
            Writer::File(file) => file.checkpoint(&mut self.state),
        }
    }

    /// Completes the export of a table that was read during `span`, and notes what a file lacks.
    pub(super) fn finish(
        mut self,
        definition: &Definition,
        span: [String; 2],
    ) -> Result<(), Failure> {
        let lossy = match self.writer {
            Writer::Folder(folder, mut file) => {
                // An empty table has one empty file.
                if file.is_none() && self.state.files.is_empty() {
                    file = Some(DataWriter::create(folder, 0)?.into());
                }
                self.state.files.extend(file.map(|it| it.finish()).transpose()?);
                return folder.finish(&self.state, definition, span);
            }
            Writer::File(file) => file.finish()?,
        };
        let omitted = settings::names(&definition.settings);
        settings::note("a file has only the items; an export to a folder also keeps", &omitted);
        if !lossy.is_empty() {
            console::note(&format!(
                "CSV without types does not import back unchanged (attributes: {}); omit --no-types to keep every value",
                lossy.join(", ")
            ));
        }
        Ok(())
    }
}
