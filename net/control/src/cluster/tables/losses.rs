//! Records in the catalog (the system group's list of tables and partitions) the changes that `forebay admin recover`
//! has made to a table after data loss.

use std::collections::BTreeSet;

use forebay_core::ids::TableId;
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableStatus;

use crate::cluster::{Chosen, SystemState};

impl SystemState {
    /// Puts the recovered partition `new` into its table. If the table has a partition with the same first key, `new`
    /// replaces that partition. Returns Some if the catalog has `new` afterwards. Returns None if the table is not
    /// active, or if the table is stored in the old format (one item that also contains the partitions). Also returns
    /// None if the existing partition's epoch, the version number of its key range, is not lower than that of `new`.
    pub fn replace_partition(&mut self, new: &PartitionRecord) -> Option<()> {
        if self.catalog.find(new.group).is_some() {
            return Some(());
        }
        let table = self.catalog.get_mut(new.table);
        let table = table.filter(|it| it.record.status == TableStatus::Active)?;
        let (place, old) = match table.partitions.insert(new.clone()) {
            Some(place) => (place, None),
            None => table.partitions.replace(new).map(|(place, old)| (place, Some(old)))?,
        };
        let (record, definition) = (table.partitions.get(place).clone(), table.record.clone());
        self.catalog.know(&record);
        // The system group stores each partition's record as an item. The new partition's item is written before the
        // old partition's item is deleted. A later leader of the system group that finds both items takes the one with
        // the higher epoch (the version number of the key range).
        let then = Chosen::Members(record.group, record.members.slot, record.epoch);
        self.context.write_partition(&record, Some(then));
        if let Some(old) = old {
            self.catalog.forget(old.group);
            self.placement.forget(old.group);
            self.context.delete_partition(&old);
        } else {
            self.changes.make_place(new.table, place);
        }
        self.founders_replaced(new.group);
        self.write_table(&definition, Some(Chosen::Capacity(new.table)));
        Some(())
    }

    /// Resynchronises the indexes and the stream of the table `base`, and its replicas in other regions, after data
    /// loss. `lost` lists the tables that have lost data: `base` itself, or the internal tables that hold its indexes
    /// and its stream. The flag beside a table's id is true if one of that table's key ranges has lost all its data,
    /// and restarts empty.
    pub fn resync(&mut self, base: TableId, lost: &BTreeSet<(TableId, bool)>, now_micros: u64) {
        lost.iter().for_each(|it| super::kept_streams::discard_after_loss(self, it.0, it.1));
        let Some(mut state) = self.catalog.settings(base).map(|it| it.feature_state.clone()) else {
            return;
        };
        let has_base = lost.iter().any(|it| it.0 == base);
        if has_base {
            state.resync(base.0, now_micros);
        }
        for (id, is_emptied) in lost {
            match self.catalog.settings(*id).and_then(|it| it.derived.as_ref()).map(|it| &it.index)
            {
                Some(Some(index)) => {
                    state.rebuild(Some(&index.name), now_micros);
                    // An index with an emptied key range lacks even old items, not only recent ones. So it serves no
                    // reads until its backfill is complete.
                    if let Some(it) = state.indexes.get_mut(&index.name).filter(|_| *is_emptied) {
                        it.progress.backfilled = 0;
                    }
                }
                Some(None) if !has_base => state.restart_stream(now_micros),
                _ => {}
            }
        }
        // Storing fails for a table that is being restored or deleted. That is harmless, because no index, stream or
        // region reads such a table's changes.
        let _ = self.store_feature_state(base, state);
    }
}
