//! Combines the reads, writes and vector searches of a load report into one number, so that loads can be compared.

use forebay_core::admission::{Consumed, Units};

use super::{PartitionHeat, TableHeat, TableLoad};

/// Computes [`Consumed::work_halves`] from the fields of a report.
fn work_halves(read_half_units: u64, write_units: u64, search_bytes: u64) -> u64 {
    let units = [read_half_units, 2 * write_units].map(|halves| Units { halves });
    Consumed { units, search_bytes, ..Consumed::default() }.work_halves()
}

impl TableLoad {
    /// The table's reads, writes and vector searches as one measure of load, in half read capacity units. A write unit
    /// counts as three read units.
    #[must_use]
    pub fn work_halves(&self) -> u64 {
        work_halves(self.read_half_units, self.write_units, self.search_bytes)
    }
}

impl PartitionHeat {
    /// The partition's reads, writes and vector searches as one measure of load, in half read capacity units. A write
    /// unit counts as three read units.
    #[must_use]
    pub fn work_halves(&self) -> u64 {
        work_halves(self.read_half_units, self.write_units, self.search_bytes)
    }
}

impl TableHeat {
    /// Removes everything that can show an item's key: hot keys, partitions' boundaries, and the reasons for splits.
    pub fn hide_keys(&mut self) {
        for it in &mut self.partitions {
            (it.first, it.end, it.top_keys, it.contended_key) = Default::default();
        }
        self.splits.iter_mut().for_each(|it| it.words.clear());
        self.indexes.iter_mut().for_each(TableHeat::hide_keys);
    }
}
