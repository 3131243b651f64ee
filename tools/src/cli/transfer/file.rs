//! Writes an export as one CSV or JSON file, or to standard output.
//!
//! ```text
//!   JSON   items ─────────────────► FILE.new ─► FILE
//!   CSV    items ──► FILE.spool ──► FILE.new ─► FILE
//! ```
//!
//! A CSV header depends on every item, so the items wait in the spool, in their stored encoding. `FILE.resume` records
//! the last checkpoint of the file that receives the items.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use forebay_core::item::ItemRef;
use forebay_core::table::KeySchema;
use forebay_dynamodb::write_item;
use forebay_server::exit::{Exit, Failure, of_file};
use forebay_services::formats::export::{json, write_line};
use serde::{Deserialize, Serialize};

use super::folder::Unfinished;
use super::output::Format;
use super::stream::{Position, Stream, corrupt};
use super::{csv, with_suffix, write_whole};
use crate::cli::progress::Progress;
use crate::common::read_text;

const DOCUMENT_START: &[u8] = br#"{"Items":["#;

/// What an unfinished file has at a checkpoint.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Written {
    format: Format,
    items: u64,
    position: Position,
}

/// The file that the user has asked for.
#[derive(Clone)]
pub(super) struct FileTarget {
    /// `-` is standard output.
    pub(super) path: PathBuf,
    pub(super) format: Format,
    pub(super) csv: csv::WriteOptions,
}

impl FileTarget {
    /// The last checkpoint of a killed export, unless the user has removed that export's items.
    pub(super) fn unfinished(&self) -> Result<Option<Unfinished>, Failure> {
        let path = self.checkpoint_path();
        if self.is_stdout() || !path.is_file() {
            return Ok(None);
        }
        let state: Unfinished =
            serde_json::from_str(&read_text(&path)?).map_err(|_| corrupt(&path))?;
        let format = state.written.ok_or_else(|| corrupt(&path))?.format;
        if !self.items_path(format).is_file() {
            return Ok(None);
        }
        if format != self.format {
            let message = format!(
                "{} holds an unfinished export in another format: remove it",
                path.display()
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        Ok(Some(state))
    }

    pub(super) fn checkpoint_path(&self) -> PathBuf {
        with_suffix(&self.path, ".resume")
    }

    fn new_path(&self) -> PathBuf {
        with_suffix(&self.path, ".new")
    }

    /// The file that receives the items while the table is read.
    fn items_path(&self, format: Format) -> PathBuf {
        if format.is_csv() { with_suffix(&self.path, ".spool") } else { self.new_path() }
    }

    fn is_stdout(&self) -> bool {
        self.path == Path::new("-")
    }

    fn open(&self, position: Position) -> Result<Stream, Failure> {
        if self.is_stdout() {
            return Ok(Stream::stdout());
        }
        let is_gzip = self.path.extension().is_some_and(|it| it.eq_ignore_ascii_case("gz"));
        Stream::open(&self.new_path(), is_gzip, position)
    }
}

pub(super) struct FileWriter {
    target: FileTarget,
    /// The output, or the spool of a CSV file.
    stream: Stream,
    /// The columns of a CSV file.
    layout: Option<csv::Layout>,
    items: u64,
}

impl FileWriter {
    /// Continues after a checkpoint, or else starts over.
    pub(super) fn begin(
        target: FileTarget,
        schema: &KeySchema,
        written: Option<Written>,
    ) -> Result<FileWriter, Failure> {
        let (items, position) = written.map(|it| (it.items, it.position)).unwrap_or_default();
        if written.is_none() && !target.is_stdout() {
            remove_if_present(&target.checkpoint_path())?;
        }
        if !target.format.is_csv() {
            return Ok(FileWriter { stream: target.open(position)?, target, layout: None, items });
        }
        let mut stream = match target.is_stdout() {
            true => Stream::temporary()?,
            false => Stream::open(&target.items_path(target.format), false, position)?,
        };
        let separator = target.csv.separator.or((target.format == Format::Tsv).then_some(b'\t'));
        let mut layout = csv::Layout::new(schema, csv::WriteOptions { separator, ..target.csv });
        read_spool(&mut stream, "finding columns", items, |item, _| {
            layout.add(item);
            Ok(())
        })?;
        Ok(FileWriter { target, stream, layout: Some(layout), items })
    }

    pub(super) fn items(&self) -> u64 {
        self.items
    }

    pub(super) fn add(&mut self, item: ItemRef<'_>) -> Result<(), Failure> {
        self.items += 1;
        self.stream.add(|out| match &mut self.layout {
            Some(layout) => {
                layout.add(item);
                out.extend_from_slice(&(item.bytes().len() as u32).to_le_bytes());
                out.extend_from_slice(item.bytes());
            }
            None if self.target.format == Format::Json => {
                out.extend_from_slice(if self.items == 1 { DOCUMENT_START } else { b"," });
                out.push(b'\n');
                write_item(item, out);
            }
            None => _ = write_line(item, out),
        })
    }

    /// The bytes that were added since the last checkpoint. None for standard output, which has no checkpoints.
    pub(super) fn pending_bytes(&self) -> Option<u64> {
        (!self.target.is_stdout()).then(|| self.stream.unsynced_bytes())
    }

    /// Makes the added items durable, and then records them with the state.
    pub(super) fn checkpoint(&mut self, state: &mut Unfinished) -> Result<(), Failure> {
        let position = self.stream.sync()?;
        state.written = Some(Written { format: self.target.format, items: self.items, position });
        write_whole(&self.target.checkpoint_path(), &json(state))
    }

    /// Completes the file and gives it its name. Returns the attributes that `import` would not read back equal.
    pub(super) fn finish(self) -> Result<Vec<String>, Failure> {
        let FileWriter { target, mut stream, mut layout, items } = self;
        // A stream holds its file's lock, so both stay open until the file has its name.
        let mut rows = None;
        if let Some(layout) = &mut layout {
            let rows = rows.insert(target.open(Position::default())?);
            rows.add(|out| layout.write_header(out))?;
            read_spool(&mut stream, "writing", items, |item, is_last| {
                rows.add(|out| layout.write_row(item, is_last, out))
            })?;
        } else {
            stream.add(|out| write_json_end(target.format, items, out))?;
        }
        rows.as_mut().unwrap_or(&mut stream).finish()?;
        if !target.is_stdout() {
            // A checkpoint that outlived its export would lead a later one to the same moment.
            remove_if_present(&target.checkpoint_path())?;
            if layout.is_some() {
                remove_if_present(&target.items_path(target.format))?;
            }
            fs::rename(target.new_path(), &target.path).map_err(of_file(&target.path))?;
        }
        Ok(layout.map(csv::Layout::lossy_attributes).unwrap_or_default())
    }
}

fn write_json_end(format: Format, items: u64, out: &mut Vec<u8>) {
    if format == Format::Json {
        if items == 0 {
            out.extend_from_slice(DOCUMENT_START);
        }
        out.extend_from_slice(format!("\n],\"Count\":{items}}}\n").as_bytes());
    } else if items == 0 {
        // `import` rejects a file without any bytes.
        out.push(b'\n');
    }
}

/// Passes each of the spool's items, and whether it is the last.
fn read_spool(
    spool: &mut Stream,
    step: &'static str,
    items: u64,
    mut visit: impl FnMut(ItemRef<'_>, bool) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (mut progress, mut length, mut item) = (Progress::new(step, items), [0; 4], Vec::new());
    spool.read_back(|reader, path| {
        for number in 1..=items {
            reader.read_exact(&mut length).map_err(of_file(path))?;
            item.clear();
            let mut encoding = reader.take(u32::from_le_bytes(length).into());
            encoding.read_to_end(&mut item).map_err(of_file(path))?;
            visit(ItemRef::validate(&item).map_err(|_| corrupt(path))?, number == items)?;
            if number.is_multiple_of(256) {
                progress.update(number, number);
            }
        }
        Ok(())
    })
}

fn remove_if_present(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(of_file(path)(error)),
        _ => Ok(()),
    }
}
