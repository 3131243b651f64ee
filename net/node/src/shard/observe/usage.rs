//! Publishes each table's [usage](crate::metrics::TableUsage). Requests count only by partition, which costs them
//! nothing more.

use forebay_core::admission::{Admission, Units};
use forebay_storage::store::GroupOrdinal;

use crate::shard::groups::Groups;

/// The units that are in the metrics, by group ordinal and operation.
#[derive(Debug, Default)]
pub(super) struct PublishedUnits(Vec<[Units; 2]>);

impl PublishedUnits {
    /// Adds the units since the last call. If the shard `walks` over all groups, also renews the stored bytes. While a
    /// reader holds the lock, the units wait for the next call.
    pub(super) fn publish(&mut self, groups: &Groups, admission: &Admission, walks: bool) {
        let Ok(mut usage) = groups.context.metrics.usage.try_lock() else { return };
        let totals = admission.units_by_group();
        self.0.resize(totals.len(), Default::default());
        for ((published, total), group) in
            self.0.iter_mut().zip(totals).zip((0..).map(GroupOrdinal))
        {
            let before = std::mem::replace(published, total);
            if before != total
                && let Some(table) =
                    groups.tables.table_of(group).and_then(|id| groups.tables.get(id.0).ok())
            {
                let usage = usage.of(&table.base_name, table.derived);
                usage.read_half_units += total[0].halves - before[0].halves;
                usage.write_units += (total[1].halves - before[1].halves) / 2;
            }
        }
        if !walks {
            return;
        }
        usage.clear_bytes();
        // A follower's counters begin at 0 here. Prometheus would miss the first units of a series that began later.
        for table in groups.tables.iter() {
            let led = table.partitions().filter(|(group, _)| groups.leads(*group));
            let bytes: u64 = led.map(|(group, _)| groups.store.groups.stored_bytes(group)).sum();
            *usage.of(&table.base_name, table.derived).stored_bytes.get_or_insert(0) += bytes;
        }
    }
}
