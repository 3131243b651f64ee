//! The restorable times that a cluster's system group stores, so that their loss is noticed.
//!
//! Within a minute, the cluster remembers each table's first restorable time, and also the last one of a deleted or
//! excluded table: up to 10,000 times. So a folder that is emptied or put back is a gap and an alert.

use std::collections::BTreeMap;

/// Marks the entry of a table's last time. Its key is the complement of the table's id.
const LAST: u64 = 1 << 56;

/// The system group's map. It has each table's first time under its id, and the last time of a table that has ended.
#[derive(Clone, Debug, Default)]
pub struct Remembered(pub BTreeMap<u64, u64>);

impl Remembered {
    /// The changes to the map that give a table these times.
    #[must_use]
    pub fn changes(
        id: u64,
        first_micros: Option<u64>,
        last_micros: Option<u64>,
    ) -> [(u64, Option<u64>); 2] {
        [(id, first_micros), (!id, last_micros.map(|it| it | LAST))]
    }

    /// Each table's id and first time.
    pub fn tables(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(id, micros)| (*id, *micros)).filter(|it| it.1 & LAST == 0)
    }

    pub(crate) fn times(&self, id: u64) -> impl Iterator<Item = u64> {
        [id, !id].into_iter().filter_map(|key| Some(self.0.get(&key)? & !LAST))
    }
}
