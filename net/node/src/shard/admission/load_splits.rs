//! Splits hot partitions that this shard leads.
//!
//! ```text
//!   end of a second ─► hot? ─► watched, its keys sampled ─► verdict ─► next turn: split
//!                                                              └───────────┴─► noted for operators
//! ```
//!
//! [`forebay_core::admission::Watch`] decides. The shard notes every verdict for operators, even if
//! `split_by_load` is off: the note then says which split would help.
//!
//! Without `split_by_load` a hot partition is still split if it is too wide for its table's
//! capacity ([`even_cut`]): otherwise the table could not get what was set.

use std::collections::{BTreeMap, VecDeque};

use forebay_core::admission::{Used, Verdict, Watch, even_cut};
use forebay_core::random;
use forebay_core::routing::Separator;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::metering::Metering;
use super::sample::{SampleBatch, Sampled};
use crate::admin::SplitNote;
use crate::shard::groups::Groups;

/// Verdicts that are kept, the newest ones.
const NOTES_MAX: usize = 16;
/// The rows that are sampled in a second of searches at the partition's limit. Each weighs one half unit, so that they
/// count about as much as the sampled reads or writes at their limits.
const SEARCH_SAMPLES: u64 = 512;

#[derive(Debug)]
struct Note {
    at: Nanos,
    group: GroupOrdinal,
    note: SplitNote,
}

/// The partitions whose load is being watched for a split.
#[derive(Debug, Default)]
pub(in crate::shard) struct HotPartitions {
    /// The `split_by_load` setting.
    pub(in crate::shard) splits: bool,
    watched: BTreeMap<GroupOrdinal, Watch>,
    /// Splits for the next turn: the split point, and the percentage of the load below it.
    due: Vec<(GroupOrdinal, Separator, u8)>,
    /// To be split in the next turn for their tables' capacity, and where.
    too_wide: Vec<(GroupOrdinal, Separator)>,
    notes: VecDeque<Note>,
    random: u64,
}

impl HotPartitions {
    /// Whether any partition needs a key sample.
    #[inline]
    pub(super) fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Whether this partition needs a key sample.
    pub(super) fn watches(&self, group: GroupOrdinal) -> bool {
        self.watched.contains_key(&group)
    }

    /// Adds a note, which replaces the partition's earlier notes except those of completed splits.
    fn note(&mut self, at: Nanos, group: GroupOrdinal, note: SplitNote) {
        self.notes.retain(|known| known.group != group || known.note.divided);
        if self.notes.len() == NOTES_MAX {
            self.notes.pop_front();
        }
        self.notes.push_back(Note { at, group, note });
    }
}

impl Metering {
    /// Samples the rows that searches read from a watched partition, in proportion to their size. A search has no key of
    /// its own that could show where the load is.
    #[inline]
    pub(in crate::shard) fn sample_searched(
        &mut self,
        group: GroupOrdinal,
        key: &[u8],
        bytes: usize,
    ) {
        let Some(watch) = self.hot.watched.get_mut(&group) else { return };
        let interval_bytes = self.admission.caps().partition_search_bytes.div_ceil(SEARCH_SAMPLES);
        if random::next(&mut self.hot.random) % interval_bytes < bytes as u64 {
            watch.take(key, 1);
        }
    }

    /// Updates the watched partitions with the samples of the second that just ended.
    pub(super) fn watch_hot(&mut self, groups: &Groups, drawn: &SampleBatch) {
        // Unless another node can lead one half, a split cannot relieve the shard, so sampling for
        // that would be wasted.
        let spreads = self.hot.splits && groups.has_neighbours();
        let admission = &self.admission;
        let used = |group: GroupOrdinal| {
            let used = admission.used(group.0);
            Used { of_shard: if spreads { used.of_shard } else { 0 }, ..used }
        };
        let leads = |group| groups.leads(group);
        let is_partition = |group| groups.tables.partition_of(group).is_some();
        // Throttled requests are not load.
        for Sampled { group, key, cost } in drawn.iter().filter(|sampled| sampled.cost > 0) {
            if let Some(watch) = self.hot.watched.get_mut(&group) {
                watch.take(key, cost);
            }
        }
        // Start new watches only now, because samples have exact costs only while their partition
        // is watched.
        for group in admission.hot().map(GroupOrdinal) {
            if used(group).is_hot() && leads(group) && is_partition(group) {
                match self.capacity_cut(groups, group) {
                    Some(cut) => self.hot.too_wide.push((group, cut)),
                    None => _ = self.hot.watched.entry(group).or_default(),
                }
            }
        }
        let mut whole = Vec::new();
        self.hot.due.clear();
        let HotPartitions { watched, due, .. } = &mut self.hot;
        watched.retain(|group, watch| {
            if !leads(*group) || !is_partition(*group) {
                return false;
            }
            match watch.end_second(used(*group)) {
                Verdict::Cool => return false,
                Verdict::Watched => {}
                Verdict::Split { cut, below } => due.push((*group, cut, below)),
                Verdict::OneItem(percent) => {
                    whole.push((*group, format!("one item has {percent}% of the load")));
                }
                Verdict::Appends => whole.push((*group, "appends in key order".to_owned())),
            }
            true
        });
        for (group, load) in whole {
            let key = self
                .hottest_key(groups, group)
                .map_or_else(String::new, |(key, _)| format!(", with key {key}"));
            let words = format!("{load}{key}: no split helps");
            self.note_split(groups, group, false, words);
        }
    }

    /// Where to split a partition that cannot serve its share of the table's capacity.
    fn capacity_cut(&self, groups: &Groups, group: GroupOrdinal) -> Option<Separator> {
        let (table, range, _) = groups.tables.partition_of(group).filter(|_| !self.hot.splits)?;
        let needed = self.admission.capacity(table)?.partitions_needed(self.admission.caps());
        even_cut(range.hashes(), needed)
    }

    /// Proposes the splits that [`Metering::watch_hot`] decided on.
    pub(in crate::shard) fn split_hot(&mut self, groups: &mut Groups, now: Nanos) {
        for (group, cut) in std::mem::take(&mut self.hot.too_wide) {
            let words = format!("split at {cut:?}: too wide for the table's capacity");
            match groups.split(groups.store.groups.id(group), cut, now) {
                Ok(()) => {
                    self.hot.watched.remove(&group);
                    self.note_split(groups, group, true, words);
                }
                Err(reason) => self.note_split(groups, group, false, format!("not yet: {reason}")),
            }
        }
        for (group, cut, below) in std::mem::take(&mut self.hot.due) {
            let half = format!("where its load halves: {below}% of the load is below {cut:?}");
            if !self.hot.splits {
                let words = format!("split_by_load is off; the partition would be split {half}");
                self.note_split(groups, group, false, words);
                continue;
            }
            match groups.split(groups.store.groups.id(group), cut, now) {
                Ok(()) => {
                    self.hot.watched.remove(&group);
                    self.note_split(groups, group, true, format!("split {half}"));
                }
                Err(reason) => self.note_split(groups, group, false, format!("not yet: {reason}")),
            }
        }
    }

    fn note_split(&mut self, groups: &Groups, group: GroupOrdinal, divided: bool, words: String) {
        let table = groups.tables.name_of(group).unwrap_or_default().to_owned();
        let id = groups.store.groups.id(group).0;
        let note = SplitNote { seconds_ago: 0, table, group: id, divided, words };
        self.hot.note(groups.now, group, note);
    }

    /// The recent split decisions, newest first, for one table or for all.
    pub(super) fn split_notes(&self, groups: &Groups, table: Option<&str>) -> Vec<SplitNote> {
        let notes = self.hot.notes.iter().rev();
        let notes = notes.filter(|known| table.is_none_or(|table| known.note.table == table));
        let aged = |known: &Note| {
            let seconds_ago = groups.now.since(known.at) / Nanos::PER_SECOND;
            SplitNote { seconds_ago, ..known.note.clone() }
        };
        notes.map(aged).collect()
    }
}

impl Groups {
    /// Whether another node could lead a half.
    fn has_neighbours(&self) -> bool {
        let topology = self.replication.as_deref().and_then(|replication| replication.topology());
        topology.is_some_and(|list| list.nodes.iter().filter(|node| !node.is_gone()).count() > 1)
    }
}
