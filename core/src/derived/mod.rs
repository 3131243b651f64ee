//! *Derived tables*: hidden tables that hold one secondary index, or all streams, of a *base table*.
//!
//! ```text
//!   write ─► change queue of its partition ─► pump ─► Apply ─► derived table ─► Query, Scan
//! ```
//!
//! A derived table is partitioned, split, moved and healed like any other, and has its base table's hash seed. Its
//! values are [`Row`]s, and not items. Only pumps write them. A row replaces another only if its version is higher, so
//! every order and every repetition of deliveries gives the same table.
//!
//! | module | job |
//! |---|---|
//! | [`index`] | the keys and rows of an index, and the translation of queries |
//! | [`stream`] | the keys and rows of streams |

pub mod index;
pub mod stream;
#[cfg(test)]
mod tests;

use xxhash_rust::xxh3::xxh3_64;

use crate::table::{KeySchema, KeyType};

const INDEX_PREFIX: &str = "forebay.index.";
const STREAM_PREFIX: &str = "forebay.stream.";
/// Of a name that is part of a derived table's.
const NAME_BYTES_MAX: usize = 100;
/// The bytes of a [`Row`] after its payload.
pub const VERSION_BYTES: usize = 8;

/// What a derived table holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An index: each payload is an item.
    Index,
    /// Streams: see [`stream`].
    Stream,
}

/// The names stay readable, for operators. The hash keeps them apart.
fn name(prefix: &str, parts: &[&str]) -> String {
    let short = |part: &&str| part.chars().take(NAME_BYTES_MAX).collect::<String>();
    let readable = parts.iter().map(short).collect::<Vec<_>>().join(".");
    format!("{prefix}{readable}.{:016x}", xxh3_64(parts.join("/").as_bytes()))
}

/// The name of the table that holds an index.
#[must_use]
pub fn index_table_name(table: &str, index: &str) -> String {
    name(INDEX_PREFIX, &[table, index])
}

/// The name of the index that the table `derived` holds, if that is an index of `table`. A long name is shortened.
#[must_use]
pub fn index_name_in<'n>(derived: &'n str, table: &str) -> Option<&'n str> {
    let short = &table[..table.floor_char_boundary(NAME_BYTES_MAX)];
    let rest = derived.strip_prefix(INDEX_PREFIX)?.strip_prefix(short)?.strip_prefix('.')?;
    let (index, _) = rest.rsplit_once('.')?;
    (index.len() == NAME_BYTES_MAX || index_table_name(table, index) == derived).then_some(index)
}

/// The name of the table that holds a table's streams.
#[must_use]
pub fn stream_table_name(table: &str) -> String {
    name(STREAM_PREFIX, &[table])
}

/// What the table with this name holds, if it is a derived table.
#[must_use]
pub fn kind_of(name: &str) -> Option<Kind> {
    let kinds = [(INDEX_PREFIX, Kind::Index), (STREAM_PREFIX, Kind::Stream)];
    let (_, kind) = kinds.into_iter().find(|(prefix, _)| name.starts_with(prefix))?;
    let (_, hash) = name.rsplit_once('.')?;
    (hash.len() == 16 && hash.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(kind)
}

/// The names that this derived table's base table may have; none for any other table. The hash leaves only one, unless a
/// name was shortened. `*` then stands for its lost end.
#[must_use]
pub fn base_names(table: &str) -> Vec<String> {
    let Some(kind) = kind_of(table) else { return Vec::new() };
    let prefix = if kind == Kind::Index { INDEX_PREFIX } else { STREAM_PREFIX };
    let (text, _) = table[prefix.len()..].rsplit_once('.').unwrap_or_default();
    let mut readings: Vec<Vec<&str>> = match kind {
        _ if text.len() > 2 * NAME_BYTES_MAX + 1 => Vec::new(),
        Kind::Index => {
            text.match_indices('.').map(|(at, _)| vec![&text[..at], &text[at + 1..]]).collect()
        }
        Kind::Stream => vec![vec![text]],
    };
    if let Some(parts) = readings.iter().find(|parts| name(prefix, parts) == table) {
        return vec![parts[0].to_owned()];
    }
    readings.retain(|parts| parts.iter().map(|it| it.len()).max() == Some(NAME_BYTES_MAX));
    let end = |base: &str| if base.len() == NAME_BYTES_MAX { "*" } else { "" };
    readings.iter().map(|parts| [parts[0], end(parts[0])].concat()).collect()
}

/// A hash that is the same for a table and its derived tables. It uses only as much of a name as those keep.
#[must_use]
pub fn family_of(table: &str) -> u64 {
    let bases = base_names(table);
    let base = bases.first().map_or(table, String::as_str).as_bytes();
    xxh3_64(&base[..base.len().min(NAME_BYTES_MAX)])
}

/// The schema of every derived table. No row has these attributes.
#[must_use]
pub fn schema() -> KeySchema {
    KeySchema::partition_only("partition", KeyType::B).with_sort("sort", KeyType::B)
}

/// A derived table's value: the payload, and then the version in 8 bytes, little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    /// The timestamp of the change that it stems from, in microseconds since 1970.
    pub version: u64,
    /// Empty for a tombstone. Query and Scan return only the payload, and skip tombstones.
    pub payload: &'a [u8],
}

impl<'a> Row<'a> {
    /// None if the value is too short.
    #[inline]
    #[must_use]
    pub fn parse(value: &'a [u8]) -> Option<Row<'a>> {
        let (payload, version) = value.split_last_chunk::<VERSION_BYTES>()?;
        Some(Row { version: u64::from_le_bytes(*version), payload })
    }

    /// Its encoding.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        [self.payload, &self.version.to_le_bytes()].concat()
    }
}
