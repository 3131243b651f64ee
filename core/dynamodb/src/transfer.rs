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
    /// Ends the export with this id, and deletes its files.
    Cancel(String),
    /// Looks for an export at the request's place. The reply has a [`Place`].
    Inspect(Box<TransferRequest>),
    /// The same as the inner action. The commands and routers of release 0.5.0 send it.
    Gated(Box<TransferAction>),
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

/// What a prefix of a bucket holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Place {
    /// One complete export.
    Export {
        /// The prefix of its manifests.
        folder: String,
        /// The text of `manifest-summary.json`.
        summary: String,
        /// That of `table.json`.
        table: Option<String>,
    },
    /// Other objects. This is the first one's key.
    Files(String),
}

/// A valid request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// An export writes Ion. This and the following members need [`TransferAction::Gated`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ion: bool,
    /// An export has only these changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub increment: Option<Increment>,
    /// An export reads the backup with this id or name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// An import reads an export whose manifest counts so many items.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exported_items: Option<u64>,
}

impl TransferRequest {
    /// Its `ExportFormat`.
    #[must_use]
    pub fn export_format(&self) -> &'static str {
        if self.is_ion { "ION" } else { "DYNAMODB_JSON" }
    }

    /// Its `ExportType`.
    #[must_use]
    pub fn export_type(&self) -> &'static str {
        if self.increment.is_some() { "INCREMENTAL_EXPORT" } else { "FULL_EXPORT" }
    }
}

/// The changes of an incremental export, which end at the request's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Increment {
    /// When they begin.
    pub from_unix_millis: u64,
    /// Each also has the item of that time.
    pub has_old_images: bool,
}

impl Increment {
    /// Its `ExportViewType`.
    #[must_use]
    pub fn view(self) -> &'static str {
        if self.has_old_images { "NEW_AND_OLD_IMAGES" } else { "NEW_IMAGE" }
    }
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
    /// The `TableId` of its table, once that is known.
    #[must_use]
    pub fn table_id(&self) -> Option<String> {
        crate::operations::table_id(&self.record)
    }

    /// The key below which an export's objects are.
    #[must_use]
    pub fn folder(&self) -> String {
        let folder =
            format!("{}/AWSDynamoDB/{}", self.request.prefix.trim_end_matches('/'), self.id);
        folder.trim_start_matches('/').to_owned()
    }
}

/// The failure code of an import whose table was deleted, and of an export that an operator has ended.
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
