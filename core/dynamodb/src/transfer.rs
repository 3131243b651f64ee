//! *Transfers*: exports to a bucket, and imports from one. They travel in [backup calls](crate::backup), and the archive
//! stores them in the same JSON, so later releases must read it.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The direction of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// ExportTableToPointInTime.
    Export,
    /// ImportTable.
    Import,
}

impl Direction {
    /// As in an ARN.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Direction::Export => "export",
            Direction::Import => "import",
        }
    }
}

/// What a router asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferAction {
    /// Begins a transfer, or describes the one that has the request's token.
    Begin {
        /// What to do.
        request: Box<TransferRequest>,
        /// For an import: an item with the new table's record and settings.
        table: Vec<u8>,
    },
    /// Describes the transfer with this id.
    Describe(String),
    /// Lists transfers, the newest first.
    List {
        /// Only those of tables whose names begin with this.
        prefix: String,
        /// The id of the previous page's last transfer.
        before: Option<String>,
        /// At most so many.
        limit: usize,
    },
}

/// A valid request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferRequest {
    /// The table's ARN, as the client sees it.
    pub table_arn: String,
    /// The bucket's name.
    pub bucket: String,
    /// The beginning of the objects' keys.
    pub prefix: String,
    /// The time whose items are exported; None for the present.
    pub unix_millis: Option<u64>,
    /// The request's members, which descriptions repeat.
    pub parameters: Value,
}

/// A transfer and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// The last part of its ARN: the time of its request in milliseconds, and a hash of its token.
    pub id: String,
    /// The table's name.
    pub table: String,
    /// An item with the table's record, once that is known.
    pub record: Vec<u8>,
    /// What was asked.
    pub request: TransferRequest,
    /// When that was.
    pub begun_unix_millis: u64,
    /// None while it runs.
    pub ended_unix_millis: Option<u64>,
    /// What it has done.
    pub outcome: Outcome,
}

impl Transfer {
    /// The key below which an export's objects are.
    #[must_use]
    pub fn folder(&self) -> String {
        let folder =
            format!("{}/AWSDynamoDB/{}", self.request.prefix.trim_end_matches('/'), self.id);
        folder.trim_start_matches('/').to_owned()
    }
}

/// The failure code of an import whose table was deleted.
pub const CANCELLED: &str = "Cancelled";

/// See [`Transfer::outcome`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The items that were exported, or that the new table has.
    pub items: u64,
    /// The items that an import has read, with invalid ones and repeated keys.
    pub read_items: u64,
    /// The invalid ones.
    pub errors: u64,
    /// The size of the items' text.
    pub bytes: u64,
    /// The time whose items were exported.
    pub unix_millis: Option<u64>,
    /// A code and a message.
    pub failure: Option<(String, String)>,
}
