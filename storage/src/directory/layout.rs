//! The file `drives.toml`: a node's drives, and the drive of each shard. Every drive has a copy.
//!
//! | field | meaning |
//! |---|---|
//! | first line | a comment that ends with the CRC-32 of all following lines |
//! | `drive` | the id of the drive that holds this copy |
//! | `set` | the id that all drives of the node share |
//! | `generation` | rises with every change of this file or a mirrored one; 0 on a drive that is still being added |
//! | `[paths]` | each drive's id, and the directory where it was last found |
//! | `[[shards]]` | by shard number: its `drive`, and its latest `incarnation`, or 0 if it has never run; `is_barred` after `admin recover` has given it up |
//!
//! Ids are 32 random hexadecimal digits. A node that has always had one data directory has no such file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{DirectoryError, read_if_there, replace_file};

pub(super) const FILE: &str = "drives.toml";
pub(super) const FILE_NEW: &str = "drives.toml.new";

/// The contents of `drives.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layout {
    pub(super) drive: String,
    pub(super) set: String,
    pub(super) generation: u64,
    pub(super) paths: BTreeMap<String, PathBuf>,
    pub(super) shards: Vec<ShardEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShardEntry {
    pub(super) drive: String,
    pub(super) incarnation: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_barred: bool,
}

fn first_line(body: &str) -> String {
    format!("# Written by forebay. Do not edit. {:08x}", crc32fast::hash(body.as_bytes()))
}

impl Layout {
    pub(super) fn read(directory: &Path) -> Result<Option<Layout>, DirectoryError> {
        let path = directory.join(FILE);
        let Some(bytes) = read_if_there(&path)? else { return Ok(None) };
        let text = String::from_utf8_lossy(&bytes);
        if text.split_once('\n').is_none_or(|(first, body)| first != first_line(body)) {
            return Err(DirectoryError::NodeFileField { path, field: "checksum" });
        }
        toml::from_str(&text).map(Some).map_err(|source| DirectoryError::NodeFile { path, source })
    }

    pub(super) fn write(&self, directory: &Path) -> Result<(), DirectoryError> {
        // Only a path that is not UTF-8 fails.
        let body =
            toml::to_string(self).map_err(std::io::Error::other).map_err(super::at(directory))?;
        replace_file(directory, FILE_NEW, FILE, format!("{}\n{body}", first_line(&body)).as_bytes())
    }

    /// The numbers of the drive's shards.
    pub(super) fn shards_on(&self, drive: &str) -> Vec<u16> {
        (0..)
            .zip(&self.shards)
            .filter(|(_, it)| it.drive == drive)
            .map(|(shard, _)| shard)
            .collect()
    }
}

/// The directory where the node of `directory` last found a shard, if it has several drives.
#[must_use]
pub fn drive_of_shard(directory: &Path, shard: u16) -> Option<PathBuf> {
    let mut layout = Layout::read(directory).ok()??;
    layout.paths.remove(&layout.shards.get(usize::from(shard))?.drive)
}
