//! What an import reads, and the check that precedes its first write.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use encoding_rs::Encoding;
use forebay_core::changes::has_expired;
use forebay_core::derived::index::check_item;
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::plural::counted;
use forebay_core::table::{Index, KeySchema};
use forebay_net::client::availability::unix_seconds;
use forebay_server::exit::{Exit, Failure};
use forebay_services::formats::ion;

use super::definition::Definition;
use super::duplicates::{Keys, Position};
use super::folder::Folder;
use super::input::Input;
use super::spool::Spool;
use super::{Sink, csv, json};
use crate::cli::data::{check_key, of_file};
use crate::cli::progress::Progress;

/// Items between two updates of the progress.
pub(super) const PROGRESS_ITEMS: u64 = 64;

/// Receives each item of a source, with its encoded key.
type Visitor<'a> = dyn FnMut(Position, &[u8], ItemRef<'_>) -> Result<(), Failure> + 'a;

/// A folder, a file, or a copy of a pipe.
pub(super) struct Source {
    /// The table's name, which selects from a file with several tables.
    table: String,
    format: Format,
    files: Vec<Input>,
    /// A pipe can be read only once, so it is copied to a file without a name, which a kill cannot leave behind.
    copy: Option<File>,
}

enum Format {
    /// With the number of items that the manifest gives for each file.
    Folder(Folder, Vec<u64>),
    /// Or Ion.
    Json,
    Csv(csv::ReadOptions),
}

/// The result of a successful check.
pub(super) struct Checked {
    pub(super) spool: Spool,
    /// Items that a later one with the same key replaces.
    pub(super) replaced: u64,
    /// Items that the TTL would delete now.
    pub(super) expired: u64,
    pub(super) notes: Vec<String>,
}

impl Source {
    /// Opens a path; `-` is standard input. The content decides the format, not the name.
    pub(super) fn open(
        path: &Path,
        table: &str,
        encoding: Option<&'static Encoding>,
        options: &csv::ReadOptions,
    ) -> Result<Source, Failure> {
        let (mut input, table) = (Input::new(path.to_owned()), table.to_owned());
        let copy = if path == Path::new("-") {
            "standard input".clone_into(&mut input.name);
            Some(copy(io::stdin().lock(), &input.name)?)
        } else if path.is_dir() {
            return Source::of_folder(Folder::find(path)?, table);
        } else if path.is_file() {
            None
        } else {
            Some(copy(File::open(path).map_err(of_file(path))?, &input.name)?)
        };
        if let Some(file) = &copy {
            input.path = format!("/proc/self/fd/{}", file.as_raw_fd()).into();
        }
        input.encoding = encoding;
        let is_json = is_empty_export(&input)? || is_ion(&input)? || json::is_json(&input)?;
        let format = if is_json { Format::Json } else { Format::Csv(options.clone()) };
        Ok(Source { table, format, files: vec![input], copy })
    }

    pub(super) fn of_folder(folder: Folder, table: String) -> Result<Source, Failure> {
        if folder.summary()?.is_incremental() {
            let message = format!(
                "{} is an incremental export, which only `forebay import` applies",
                folder.path().display()
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        let (paths, counts): (Vec<PathBuf>, _) = folder.data_files()?.into_iter().unzip();
        let files = paths.into_iter().map(Input::new).collect();
        Ok(Source { table, format: Format::Folder(folder, counts), files, copy: None })
    }

    pub(super) fn is_folder(&self) -> bool {
        matches!(self.format, Format::Folder(..))
    }

    pub(super) fn is_csv(&self) -> bool {
        matches!(self.format, Format::Csv(_))
    }

    pub(super) fn is_pipe(&self) -> bool {
        self.copy.is_some()
    }

    /// The table's key and settings, if the source contains them.
    pub(super) fn definition(&self) -> Result<Option<Definition>, Failure> {
        match &self.format {
            Format::Folder(folder, _) => folder.table(),
            Format::Json if is_ion(&self.files[0])? => Ok(None),
            Format::Json => json::model(&self.files[0], &self.table),
            Format::Csv(_) => Ok(None),
        }
    }

    /// A text that changes when the files or the options do.
    pub(super) fn fingerprint(&self) -> Result<String, Failure> {
        if self.is_pipe() {
            return Ok(String::new());
        }
        let mut text = match &self.format {
            Format::Csv(options) => format!("{options:?}"),
            _ => String::new(),
        };
        for file in &self.files {
            let about = fs::metadata(&file.path).map_err(of_file(&file.path))?;
            text += &format!(" {:?} {} {:?}", file.encoding, about.len(), about.modified().ok());
        }
        Ok(text)
    }

    /// Converts everything without storing it: every item must be valid and fit the keys of `indexes`, and every key
    /// must be distinct unless `keep_last`. A pipe cannot be read again afterwards.
    pub(super) fn check(
        &self,
        schema: &KeySchema,
        keep_last: bool,
        ttl_attribute: Option<&str>,
        indexes: &[Index],
    ) -> Result<Checked, Failure> {
        let (mut starts, mut total_bytes) = (Vec::new(), 0);
        for file in &self.files {
            starts.push(total_bytes);
            total_bytes += fs::metadata(&file.path).map_err(of_file(&file.path))?.len();
        }
        let temporary = std::env::temp_dir();
        let (mut keys, mut spool, mut expired) = (Keys::new(), Spool::new(), 0);
        let mut progress = Progress::new("checking", total_bytes);
        let notes = self.convert(schema, &mut |position, key, item| {
            let file = position.file as usize;
            for index in indexes {
                check_item(&index.name, &index.schema, item)
                    .map_err(|(_, why)| self.files[file].invalid(position.line, why))?;
            }
            expired +=
                u64::from(ttl_attribute.is_some_and(|it| has_expired(item, it, unix_seconds())));
            if position.item.is_multiple_of(PROGRESS_ITEMS) {
                progress.update(starts[file] + self.files[file].read_bytes(), position.item);
            }
            keys.add(key, position).map_err(of_file(&temporary))?;
            spool.push(item)
        })?;
        // The spool replaces the copy, whose space the sorting can use.
        if let Some(copy) = &self.copy {
            copy.set_len(0).map_err(of_file(&temporary))?;
        }
        let duplicates = keys.duplicates().map_err(of_file(&temporary))?;
        match duplicates.first {
            Some((later, earlier)) if !keep_last => {
                Err(self.duplicate(later, earlier, duplicates.count))
            }
            _ => Ok(Checked { spool, replaced: duplicates.count, expired, notes }),
        }
    }

    /// Passes every item to the visitor, and returns notes for the user.
    fn convert(&self, schema: &KeySchema, visit: &mut Visitor<'_>) -> Result<Vec<String>, Failure> {
        let (mut key, mut items, mut notes) = (KeyBuf::new(), 0, Vec::new());
        for (index, file) in self.files.iter().enumerate() {
            let items_before = items;
            let sink: &mut Sink<'_> = &mut |line, item| {
                check_key(schema, item, &mut key).map_err(|it| file.invalid(line, it))?;
                items += 1;
                visit(Position { item: items, file: index as u64, line }, key.as_bytes(), item)
            };
            notes.extend(match &self.format {
                Format::Csv(options) => csv::read(file, schema, options, sink)?,
                _ if is_ion(file)? => read_ion(file, sink).map(|()| Vec::new())?,
                _ => json::read(file, &self.table, schema, sink)?,
            });
            if let Format::Folder(_, counts) = &self.format
                && counts[index] != items - items_before
            {
                let (name, found, listed) = (&file.name, items - items_before, counts[index]);
                let message = format!(
                    "{name} has {}, but the manifest says {listed}",
                    counted(found, "item")
                );
                return Err(Failure::new(Exit::Damage, message));
            }
        }
        Ok(notes)
    }

    fn duplicate(&self, later: Position, earlier: Position, count: u64) -> Failure {
        let file = |position: Position| &self.files[position.file as usize];
        let cause = if later.file != earlier.file {
            format!("the key is that of {}, line {}", file(earlier).name, earlier.line)
        } else if later.line != earlier.line {
            format!("the key is that of line {}", earlier.line)
        } else {
            format!("items {} and {} have the same key", earlier.item, later.item)
        };
        let message = format!(
            "{cause}, and {} in all would replace another: use a key that tells the items apart \
             (--key and --sort), or add --keep-last",
            counted(count, "item")
        );
        file(later).invalid(later.line, message)
    }
}

pub(super) fn is_ion(input: &Input) -> Result<bool, Failure> {
    let mut start = String::new();
    Ok(input.open()?.read(&mut start, |_| 1)? && ion::is_ion(&start))
}

fn read_ion(input: &Input, sink: &mut Sink<'_>) -> Result<(), Failure> {
    let mut records = ion::Records::new(input.open()?);
    while let Some((line, record)) = records.next_record()? {
        let item = ion::item_bytes(record).map_err(|why| input.invalid(line, why))?;
        sink(line, ItemRef::trusted(&item))?;
    }
    Ok(())
}

fn copy(mut pipe: impl Read, name: &str) -> Result<File, Failure> {
    let directory = std::env::temp_dir();
    let mut file = tempfile::tempfile_in(&directory).map_err(of_file(&directory))?;
    let label = PathBuf::from(format!("copying {name} to {}", directory.display()));
    io::copy(&mut pipe, &mut file).map_err(of_file(&label))?;
    Ok(file)
}

/// An empty table's JSON lines are a single line break. No bytes at all are what a failed command leaves.
fn is_empty_export(input: &Input) -> Result<bool, Failure> {
    let mut start = String::new();
    match input.open()?.read(&mut start, |_| 1)? {
        true => Ok(start == "\n"),
        false => Err(Failure::new(Exit::Usage, format!("{} is empty", input.name))),
    }
}
