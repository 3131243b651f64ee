//! The file `definitions`: a cluster node's copy of all tables' definitions, and of the archive's settings.
//!
//! `forebay recover` needs each table's indexes, streams, TTL, capacity, tags and other settings. The system group
//! stores these settings, but only three nodes have a member of that group. On the other nodes, the command takes the
//! settings from this file. The file is a JSON object. Its field `archive` has the settings of the archive (the backup
//! storage), as the system group stores them. Its field `tables` has, by table id, the bytes of the item that the
//! system group keeps for each table.

use std::collections::BTreeMap;
use std::path::Path;

use forebay_storage::directory::{DEFINITIONS, DataDirectory, DirectoryError};
use serde::{Deserialize, Serialize};

use crate::admin::ClusterArchive;

/// The content of the file `definitions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definitions {
    /// The archive's settings. None if the cluster never had an archive.
    pub archive: Option<ClusterArchive>,
    /// The encoded item that the system group keeps for each table, by table id. The item holds the table's definition
    /// and settings.
    pub tables: BTreeMap<u64, Vec<u8>>,
}

impl Definitions {
    /// Reads the file. The result is empty if the file is missing or unreadable.
    #[must_use]
    pub fn read(directory: &Path) -> Definitions {
        let bytes = std::fs::read(directory.join(DEFINITIONS)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// The file could not be written. The old file is unchanged.
    pub fn write(&self, directory: &DataDirectory) -> Result<(), DirectoryError> {
        let bytes = serde_json::to_vec(self).expect("plain data serializes");
        directory.set_file(DEFINITIONS, Some(&bytes))
    }
}
