//! Splits the partitions that are too wide for their table's warm throughput, without waiting for traffic.
//!
//! The system group's leader repeats each table's notice, so a restart or a move only delays the work.

use std::collections::BTreeMap;

use forebay_core::admission::even_cut;
use forebay_core::ids::TableId;
use forebay_core::time::Nanos;

use crate::shard::groups::Groups;

/// The interval between two attempts: a partition splits again only after a checkpoint.
const RETRY_NANOS: u64 = Nanos::PER_SECOND / 4;
/// Splits that one turn proposes.
const SPLITS_MAX: usize = 16;

/// The tables whose partitions must split for their warm throughput.
#[derive(Debug, Default)]
pub(in crate::shard) struct WarmSplits {
    /// The equal partitions that each table needs, until none of its replicas here is too wide.
    wanted: BTreeMap<TableId, u64>,
    due_at: Nanos,
}

impl WarmSplits {
    pub(super) fn want(&mut self, table: TableId, partitions: u64) {
        if partitions > 1 {
            self.wanted.insert(table, partitions);
        }
    }

    /// Returns when to run again.
    pub(in crate::shard) fn run(&mut self, groups: &mut Groups, now: Nanos) -> Option<Nanos> {
        if self.wanted.is_empty() || groups.stopping || groups.store.failure().is_some() {
            return None;
        }
        if now >= self.due_at {
            self.due_at = now + RETRY_NANOS;
            self.split_some(groups, now);
        }
        Some(self.due_at)
    }

    fn split_some(&mut self, groups: &mut Groups, now: Nanos) {
        let mut cuts = Vec::new();
        self.wanted.retain(|table, needed| {
            let (before, table) = (cuts.len(), groups.tables.get(table.0));
            for (group, range) in table.into_iter().flat_map(|table| table.partitions()) {
                cuts.extend(even_cut(range.hashes(), *needed).map(|cut| (group, cut)));
            }
            cuts.len() > before
        });
        let mut proposed = 0;
        for (group, cut) in cuts {
            if proposed < SPLITS_MAX && groups.leads(group) {
                let split = groups.split(groups.store.groups.id(group), cut, now);
                proposed += usize::from(split.is_ok());
            }
        }
    }
}
