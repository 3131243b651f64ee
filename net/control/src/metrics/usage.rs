//! Each table's consumed units and stored bytes on a shard, with its indexes and its stream under its name.
//!
//! Units are counted where they are consumed, and stay there when a partition splits or moves. So a node's counters only
//! grow. Bytes are counted by a partition's leader, so their sum over all nodes has each item once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use forebay_core::derived::Kind;

/// Beyond so many series, a node forgets the names of which none of its shards holds a partition.
const SERIES_MAX: usize = 4096;
/// Beyond so many names, a shard forgets by itself those of which it holds no partition. That can lower its node's sum,
/// so it is only for a node whose metrics are never read.
const UNREAD_NAMES_MAX: usize = 16 * SERIES_MAX;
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
        if self.0.len() > UNREAD_NAMES_MAX {
            self.0.retain(|_, parts| parts.iter().flatten().any(|it| it.stored_bytes.is_some()));
        }
        self.0.values_mut().flatten().flatten().for_each(|it| it.stored_bytes = None);
    }

    /// The sums of a node's shards, by table and part. The shards forget a name together, so that no sum falls.
    pub fn sum<'a>(
        shards: impl Iterator<Item = &'a Mutex<TableUsage>> + Clone,
    ) -> BTreeMap<(String, &'static str), Usage> {
        let mut sums = BTreeMap::<_, Usage>::new();
        for shard in shards.clone() {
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
        if sums.len() > SERIES_MAX {
            let held = sums.iter().filter(|it| it.1.stored_bytes.is_some());
            let held = BTreeSet::from_iter(held.map(|((table, _), _)| table));
            for shard in shards {
                let mut usage = shard.lock().unwrap_or_else(PoisonError::into_inner);
                usage.0.retain(|table, _| held.contains(table));
            }
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_forgets_deleted_tables_but_not_the_units_of_a_partition_that_has_changed_shards() {
        let (mut former, mut current) = (TableUsage::default(), TableUsage::default());
        for number in 0..=SERIES_MAX {
            former.of(&format!("deleted-{number}"), None).write_units = 1;
        }
        former.of("moved", None).write_units = 5;
        former.clear_bytes();
        current.of("moved", None).stored_bytes = Some(7);
        let shards = [former, current].map(Mutex::new);
        assert!(TableUsage::sum(shards.iter()).len() > SERIES_MAX);
        let moved = Usage { read_half_units: 0, write_units: 5, stored_bytes: Some(7) };
        assert_eq!(TableUsage::sum(shards.iter()), [(("moved".to_owned(), "table"), moved)].into());
    }
}
