//! The part of the admin protocol with which a process restores a table, or serves the DynamoDB API's backup calls.
//!
//! A table that is being restored is closed: the system group's leader describes it only to these commands, and does
//! not publish it to MemDS. Clients therefore do not know its id. Its settings hold the job, which is opaque here.

use serde::{Deserialize, Serialize};

use crate::backup::{BackupCall, BackupResult};

/// More writes in one load request would hold up the shard's turn.
pub const LOAD_ITEMS_MAX: usize = 256;
/// Only a closed table takes a load whose deadline is further ahead.
pub const LEASE_AHEAD_MILLIS_MAX: u64 = 30_000;

/// Only for the shard that leads the system group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreCommand {
    /// Creates a closed table. The reply is a [`TableReply`](forebay_core::message::TableReply).
    Create {
        /// An item with the table's record and settings. The record gives name, schema, hash seed and capacity.
        table: Vec<u8>,
        /// The expected size, which decides the number of partitions.
        bytes: u64,
    },
    /// Describes a table, even if it is closed. The reply is a [`TableReply`](forebay_core::message::TableReply).
    Describe {
        /// Its id.
        table: u64,
    },
    /// Reads a table's job and definition.
    Read {
        /// The table's name.
        name: String,
    },
    /// Replaces a closed table's job if the revision matches, and responds with what is stored then.
    Store {
        /// The table's id.
        table: u64,
        /// The revision that the caller has read.
        revision: u64,
        /// None opens the table.
        job: Option<String>,
    },
    /// Lists the closed tables.
    List,
    /// Waits up to a second for a router's call.
    Poll,
    /// Passes a call's result to its router.
    Respond {
        /// From [`RestoreState::call`].
        id: u64,
        /// What the router gets.
        result: BackupResult,
    },
}

/// A table's restore job, as the system group stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredJob {
    /// The table's id.
    pub table: u64,
    /// The table's name.
    pub name: String,
    /// Of the table's settings.
    pub revision: u64,
    /// None if the table is open.
    pub job: Option<String>,
}

/// The response to the other [`RestoreCommand`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreState {
    /// The leader's wall clock.
    pub unix_millis: u64,
    /// The table that was named, if it exists; for a list or a poll, all closed tables.
    pub jobs: Vec<StoredJob>,
    /// For a read: an item with the table's record and settings.
    pub definition: Option<Vec<u8>>,
    /// For a poll: a router's call, and its id.
    pub call: Option<(u64, BackupCall)>,
}
