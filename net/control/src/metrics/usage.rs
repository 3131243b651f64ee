//! Each table's consumed units and stored bytes on a shard, with its indexes and its stream under its name.
//!
//! Units are counted where they are consumed, and stay there when a partition splits or moves. So a node's counters only
//! grow. Bytes are counted by a partition's leader, so their sum over all nodes has each item once.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use forebay_core::derived::Kind;

/// Beyond so many names, a shard forgets those of which it holds no partition.
const TABLES_MAX: usize = 4096;
/// The values of the label `part`.
const PARTS: [&str; 3] = ["table", "index", "stream"];

/// The usage of a table, of its indexes or of its stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Since the start.
    pub read_half_units: u64,
    /// Since the start.
    pub write_units: u64,
    /// In the partitions that the shard leads. None if it holds no partition.
    pub stored_bytes: Option<u64>,
}

/// The usage by table name and part.
#[derive(Clone, Debug, Default)]
pub struct TableUsage(BTreeMap<String, [Option<Usage>; PARTS.len()]>);

impl TableUsage {
    /// The usage of a table, or of its derived tables of one kind.
    pub fn of(&mut self, table: &str, derived: Option<Kind>) -> &mut Usage {
        if !self.0.contains_key(table) {
            self.0.insert(table.to_owned(), Default::default());
        }
        let part = match derived {
            None => 0,
            Some(Kind::Index) => 1,
            Some(Kind::Stream) => 2,
        };
        self.0.get_mut(table).expect("it was just added")[part].get_or_insert_default()
    }

    /// Clears the stored bytes, before they are added up again.
    pub fn clear_bytes(&mut self) {
        if self.0.len() > TABLES_MAX {
            self.0.retain(|_, parts| parts.iter().flatten().any(|it| it.stored_bytes.is_some()));
        }
        self.0.values_mut().flatten().flatten().for_each(|it| it.stored_bytes = None);
    }

    /// The sums of several shards, by table and part.
    pub fn sum<'a>(
        shards: impl Iterator<Item = &'a Mutex<TableUsage>>,
    ) -> BTreeMap<(String, &'static str), Usage> {
        let mut sums = BTreeMap::<_, Usage>::new();
        for shard in shards {
            let TableUsage(tables) = shard.lock().unwrap_or_else(PoisonError::into_inner).clone();
            for (table, parts) in tables {
                for (part, usage) in PARTS.into_iter().zip(parts) {
                    let Some(usage) = usage else { continue };
                    let sum = sums.entry((table.clone(), part)).or_default();
                    sum.read_half_units += usage.read_half_units;
                    sum.write_units += usage.write_units;
                    if let Some(bytes) = usage.stored_bytes {
                        *sum.stored_bytes.get_or_insert(0) += bytes;
                    }
                }
            }
        }
        sums
    }
}
