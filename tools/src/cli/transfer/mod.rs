//! `export` and `import`: whole tables as files.
//!
//! ```text
//!   table ── archive or scan ──► folder, as DynamoDB exports to S3, or one CSV or JSON file
//!   table ◄── store ◄── spool ◄── check ◄── folder, file or standard input
//! ```
//!
//! | module | job |
//! |---|---|
//! | `export`, `import` | the commands |
//! | [`declared`] | tables and their items from templates, for `tables create --from` and `dev --init` |
//! | `on_nodes` | has the nodes export to a bucket, or import from one |
//! | `folder`, `input` | an export's folder; a file that is imported |
//! | `output` | passes an export's items to a folder or a file, and records its checkpoints |
//! | `file`, `stream` | an export as one file; that file's bytes |
//! | `source` | what is imported; the check that precedes the first write |
//! | `increment` | applies an incremental export to an existing table |
//! | `spool` | the checked items, encoded, until they are stored |
//! | `store` | sorted writes, and the record from which a killed import resumes |
//! | `duplicates` | finds repeated keys in bounded memory |
//! | `json`, `csv` | the formats, on top of [`formats`](forebay_services::formats) |
//! | `capacity`, `settings` | read and restore a table's definition |
//!
//! An import checks all items first, so an invalid file stores nothing. Both commands resume when they are repeated
//! after a kill: an export after its last checkpoint, an import after its last complete batch.

mod capacity;
mod csv;
pub(crate) mod declared;
mod duplicates;
mod export;
mod file;
mod folder;
mod import;
mod increment;
mod input;
mod json;
pub(super) mod on_nodes;
mod output;
mod settings;
mod source;
mod spool;
mod store;
mod stream;
#[cfg(test)]
mod tests;

use forebay_core::item::ItemRef;
use forebay_core::table::{KeyAttribute, KeySchema};
use forebay_server::exit::Failure;
use forebay_services::formats::{RECORD_BYTES_MAX, definition};

use crate::common::{with_suffix, write_whole};

pub(crate) use export::{Args as ExportArgs, run as export};
pub(crate) use import::{Args as ImportArgs, run as import};

/// Receives each item of a file, with the line on which the item begins.
type Sink<'a> = dyn FnMut(u64, ItemRef<'_>) -> Result<(), Failure> + 'a;

fn key_attributes(schema: &KeySchema) -> impl Iterator<Item = &KeyAttribute> {
    std::iter::once(&schema.partition).chain(&schema.sort)
}
