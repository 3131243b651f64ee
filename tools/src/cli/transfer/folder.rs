//! An [export](forebay_services::formats::export) in a local folder, which has `unfinished.json` until it is complete.
//!
//! DynamoDB's own exports have no `table.json`; what they name in S3 is looked for beside the manifest.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::ItemRef;
use forebay_core::plural::counted;
use forebay_net::client::availability::unix_seconds;
use forebay_server::exit::{Exit, Failure, of_file};
use forebay_services::backup::Source;
use forebay_services::formats::definition::{Definition, Described};
use forebay_services::formats::export::{
    ARN_PREFIX, DataEncoder, DataFile, FILES, SUMMARY, Summary, TABLE, json, manifests,
};
use forebay_services::formats::without_position;
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

use super::file::Written;
use crate::common::{read_text, write_whole};

const UNFINISHED: &str = "unfinished.json";
const DATA: &str = "data";

/// How far an export is that has not ended.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) table: String,
    pub(crate) created_unix_millis: u64,
    pub(crate) started_unix_seconds: u64,
    /// Where the scan goes on, in base64.
    pub(crate) resume: Option<String>,
    pub(crate) files: Vec<DataFile>,
    /// The state in the archive that is exported, unless it is the live table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<Source>,
    /// How the options have selected `source`, because the meaning of a relative time moves on.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) selection: String,
    /// Takes the place of `files` in an export to one file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) written: Option<Written>,
}

impl Unfinished {
    /// An export that starts now.
    pub(crate) fn new(table: &str, created_unix_millis: u64, source: Option<Source>) -> Unfinished {
        Unfinished {
            table: table.to_owned(),
            created_unix_millis,
            started_unix_seconds: unix_seconds(),
            resume: None,
            files: Vec::new(),
            source,
            selection: String::new(),
            written: None,
        }
    }
}

/// A folder that has an export, or gets one.
#[derive(Clone, Debug)]
pub(crate) struct Folder {
    path: PathBuf,
}

impl Folder {
    pub(crate) fn new(path: PathBuf) -> Folder {
        Folder { path }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The one in which a finished export is: this one, or that which `aws s3 sync` laid below it.
    pub(crate) fn find(path: &Path) -> Result<Folder, Failure> {
        if path.join(SUMMARY).is_file() {
            return Ok(Folder::new(path.to_owned()));
        }
        if path.join(UNFINISHED).is_file() {
            let message = format!(
                "{} holds an unfinished export: repeat the export command to resume it",
                path.display()
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        let below = path.join("AWSDynamoDB");
        let entries =
            fs::read_dir(&below).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut found: Vec<_> = entries.filter(|path| path.join(SUMMARY).is_file()).collect();
        match (found.pop(), found.is_empty()) {
            (Some(only), true) => Ok(Folder::new(only)),
            (Some(_), false) => {
                let message =
                    format!("{} has several exports: name one of its folders", below.display());
                Err(Failure::new(Exit::Usage, message))
            }
            (None, _) => {
                let message = format!("{} is not an export: it has no {SUMMARY}", path.display());
                Err(Failure::new(Exit::Usage, message))
            }
        }
    }

    /// Whether there is a finished export.
    pub(crate) fn is_finished(&self) -> bool {
        self.path.join(SUMMARY).is_file()
    }

    /// How far the export in it is; None for an empty or a new folder.
    pub(crate) fn unfinished(&self) -> Result<Option<Unfinished>, Failure> {
        let path = self.path.join(UNFINISHED);
        if path.is_file() {
            return self.read(UNFINISHED).map(Some);
        }
        match fs::read_dir(&self.path).map(|mut entries| entries.next().is_some()) {
            Ok(true) => {
                let message = format!("{} has other files: name a new folder", self.path.display());
                Err(Failure::new(Exit::Usage, message))
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn remember(&self, unfinished: &Unfinished) -> Result<(), Failure> {
        fs::create_dir_all(self.path.join(DATA)).map_err(of_file(&self.path))?;
        write_whole(&self.path.join(UNFINISHED), &json(unfinished))
    }

    /// Writes what makes the export whole.
    pub(crate) fn finish(
        &self,
        unfinished: &Unfinished,
        definition: &Definition,
        [start, end]: [String; 2],
    ) -> Result<(), Failure> {
        let Unfinished { table, files, .. } = unfinished;
        let summary =
            Summary::new(format!("{ARN_PREFIX}{table}"), "", files, [start.clone(), end, start]);
        for (name, text) in manifests(table, definition, files, &summary) {
            write_whole(&self.path.join(name), &text)?;
        }
        let path = self.path.join(UNFINISHED);
        fs::remove_file(&path).map_err(of_file(&path))
    }

    /// The summary of an export that this program can read.
    pub(crate) fn summary(&self) -> Result<Summary, Failure> {
        let summary: Summary = self.read(SUMMARY)?;
        let refused = |why| Failure::new(Exit::Usage, format!("{}: {why}", self.path.display()));
        summary.check_importable().map_err(refused)?;
        Ok(summary)
    }

    /// The table's definition, if the folder has one.
    pub(crate) fn table(&self) -> Result<Option<Definition>, Failure> {
        if !self.path.join(TABLE).is_file() {
            return Ok(None);
        }
        self.read::<Described>(TABLE)?.definition().map(Some).ok_or_else(|| {
            let message = format!("{}: no key in it", self.path.join(TABLE).display());
            Failure::new(Exit::Usage, message)
        })
    }

    /// The data files with their item counts, after a check that the export is complete and intact.
    pub(crate) fn data_files(&self) -> Result<Vec<(PathBuf, u64)>, Failure> {
        let summary = self.summary()?;
        // The incremental exports of a prefix share one folder, beside their own.
        let is_shared = summary.is_incremental() && !self.path.join(DATA).is_dir();
        let (expected, data) =
            (summary.item_count, self.path.join(if is_shared { "../data" } else { DATA }));
        for manifest in [SUMMARY, FILES].map(|name| self.path.join(name)) {
            // Earlier releases wrote no checksums of manifests.
            match fs::read_to_string(manifest.with_extension("md5")) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                read => verify(&manifest, read.map_err(of_file(&manifest))?.trim())?,
            }
        }
        let manifest = self.path.join(FILES);
        let corrupt = |cause| Failure::new(Exit::Damage, format!("{}{cause}", manifest.display()));
        let text = fs::read_to_string(&manifest).map_err(of_file(&manifest))?;
        let mut files = Vec::new();
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            let file: DataFile = serde_json::from_str(line).map_err(|error| {
                corrupt(format!(", line {number}: {}", without_position(error)))
            })?;
            let name = Path::new(&file.key).file_name().unwrap_or_default();
            let path = data.join(name);
            verify(&path, &file.md5_checksum)?;
            files.push((path, file.item_count));
        }
        let listed = files.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
        if listed != expected {
            let cause =
                format!(" lists {}, but {SUMMARY} says {expected}", counted(listed, "item"));
            return Err(corrupt(cause + ": the export is incomplete"));
        }
        Ok(files)
    }

    fn read<T: for<'de> Deserialize<'de>>(&self, name: &str) -> Result<T, Failure> {
        let path = self.path.join(name);
        serde_json::from_str(&read_text(&path)?)
            .map_err(|error| Failure::new(Exit::Damage, format!("{}: {error}", path.display())))
    }
}

fn verify(path: &Path, expected: &str) -> Result<(), Failure> {
    if checksum(path).map_err(of_file(path))? == expected {
        return Ok(());
    }
    let message = format!("{} is truncated or corrupt: its checksum differs", path.display());
    Err(Failure::new(Exit::Damage, message))
}

fn checksum(path: &Path) -> io::Result<String> {
    let (mut file, mut digest) = (File::open(path)?, Md5::new());
    let mut buffer = vec![0; 1 << 18];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(BASE64_STANDARD.encode(digest.finalize())),
            bytes => digest.update(&buffer[..bytes]),
        }
    }
}

/// A data file under way.
pub(crate) struct DataWriter {
    key: String,
    path: PathBuf,
    encoder: DataEncoder<BufWriter<File>>,
}

impl DataWriter {
    /// The export's file with this number, from its beginning.
    pub(crate) fn create(folder: &Folder, number: usize) -> Result<DataWriter, Failure> {
        let key = format!("{DATA}/{number:05}.json.gz");
        let path = folder.path.join(&key);
        let file = File::create(&path).map_err(of_file(&path))?;
        Ok(DataWriter { key, path, encoder: DataEncoder::new(BufWriter::new(file)) })
    }

    /// Adds an item in DynamoDB's JSON.
    pub(crate) fn add(&mut self, item: ItemRef<'_>) -> Result<(), Failure> {
        self.encoder.add(item).map_err(of_file(&self.path))
    }

    pub(crate) fn json_bytes(&self) -> u64 {
        self.encoder.json_bytes
    }

    /// Ends it, on the disk.
    pub(crate) fn finish(self) -> Result<DataFile, Failure> {
        let end = || {
            let (file, entry) = self.encoder.finish(self.key)?;
            file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all().map(|()| entry)
        };
        end().map_err(of_file(&self.path))
    }
}
