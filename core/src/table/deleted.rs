//! What a stream table keeps of its base table after that table's deletion, so that consumers can read to the end.

use serde::{Deserialize, Serialize};

use super::{KeySchema, Stream};
use crate::archive::retired_name;
use crate::derived::{stream, stream_table_name};

/// No table's name has a slash.
const LOOKUP_PREFIX: &str = "forebay.deleted/";

/// A deleted table whose streams can still be read. Its tags and its retention are in the stream table's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedBase {
    /// The name, which another table may have by now.
    pub name: String,
    /// The key of the streams' records.
    pub schema: KeySchema,
    /// Its streams, the oldest first. There is at least one, and all are disabled.
    pub streams: Vec<Stream>,
    /// The [revision](super::FeatureState::revision) that closes the streams' shards. It is the time of the deletion.
    pub revision: u64,
    /// The table's partitions have delivered their last changes.
    pub is_complete: bool,
}

impl DeletedBase {
    /// The name that the stream table of the deleted table with this id gets. Its old name is free for a successor.
    #[must_use]
    pub fn stream_table_name(table: u64) -> String {
        stream_table_name(&retired_name(table))
    }

    /// The label of the oldest stream.
    #[must_use]
    pub fn first_label(&self) -> String {
        stream::label(self.streams.first().map_or(0, |it| it.created))
    }

    /// A name for DescribeSettings, which finds the stream table of the newest deleted `table` whose oldest stream is
    /// not after `label`. If there is none, it finds the newest one of the next name in alphabetical order.
    #[must_use]
    pub fn lookup_name(table: &str, label: &str) -> String {
        format!("{LOOKUP_PREFIX}{table}/{label}")
    }

    /// The inverse of [`DeletedBase::lookup_name`].
    #[must_use]
    pub fn parse_lookup(name: &str) -> Option<(&str, &str)> {
        name.strip_prefix(LOOKUP_PREFIX)?.split_once('/')
    }
}
