//! Decides which shards a process takes and gives up. It does no I/O, and compares no two machines' clocks.
//!
//! A process holds its shards for as long as it has a row. It counts up a *beat* there, and any other process removes
//! the row once it has seen the same beat for a whole lease. A live process loses a shard only by giving it up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::api::stream::Listed;

/// A finished shard's row outlasts its listing, which ends after a day.
const KEPT_SECONDS: u64 = 48 * 3600;

#[derive(Clone, Default)]
pub(super) struct ShardRow {
    pub(super) parent: Option<String>,
    pub(super) owner: Option<String>,
    pub(super) done_unix_seconds: Option<u64>,
    /// The sequence number of the last record that is dealt with.
    pub(super) checkpoint: Option<String>,
    /// Until there is one, these show a gap: where the shard starts, when it was found, and when it was last read.
    pub(super) first: Option<String>,
    pub(super) added_unix_seconds: u64,
    pub(super) seen_unix_seconds: u64,
    /// The records up to this time have expired before the trigger began, or are reported as a gap.
    pub(super) expired_micros: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ProcessRow {
    pub(super) beat: u64,
    pub(super) lease: Duration,
    /// A hash of its URL and filters.
    pub(super) options: u64,
}

/// A trigger's rows in the state table, by id.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) shards: BTreeMap<String, ShardRow>,
    pub(super) processes: BTreeMap<String, ProcessRow>,
}

impl Rows {
    fn is_done(&self, id: &str) -> bool {
        self.shards.get(id).is_some_and(|it| it.done_unix_seconds.is_some())
    }

    /// Whether there are shards, and all are finished.
    pub(super) fn is_delivered(&self) -> bool {
        !self.shards.is_empty() && self.shards.keys().all(|id| self.is_done(id))
    }

    /// The unfinished shards whose parents are finished.
    fn readable(&self) -> impl Iterator<Item = (&String, &ShardRow)> {
        self.shards.iter().filter(|(id, it)| {
            !self.is_done(id) && it.parent.as_ref().is_none_or(|it| self.is_done(it))
        })
    }

    /// The most shards that one process should hold.
    pub(super) fn share(&self) -> usize {
        self.readable().count().div_ceil(self.processes.len().max(1))
    }

    /// The readable shards that no other live process holds.
    pub(super) fn available(&self, own: &str) -> impl Iterator<Item = (&String, &ShardRow)> {
        self.readable().filter(move |(_, it)| {
            it.owner.as_ref().is_none_or(|it| it == own || !self.processes.contains_key(it))
        })
    }

    /// The awaited parents that have no row.
    pub(super) fn missing_parents(&self) -> impl Iterator<Item = &String> {
        self.awaited().filter(|it| !self.shards.contains_key(*it))
    }

    fn awaited(&self) -> impl Iterator<Item = &String> {
        self.shards
            .values()
            .filter(|it| it.done_unix_seconds.is_none())
            .filter_map(|it| it.parent.as_ref())
    }

    /// The listed shards that should get a row now, and whether they follow a break. After `forebay recover`, closed
    /// shards have no children and new ones no parents, so those wait for all the closed ones.
    pub(super) fn additions<'a>(&self, listed: &'a [Listed]) -> (Vec<&'a Listed>, bool) {
        let mut new = Vec::from_iter(listed.iter().filter(|it| !self.shards.contains_key(&it.id)));
        let mut unrelated = BTreeSet::new();
        for shard in &new {
            if shard.parent.as_ref().is_none_or(|it| unrelated.contains(it)) {
                unrelated.insert(&shard.id);
            }
        }
        let parents = BTreeSet::from_iter(listed.iter().filter_map(|it| it.parent.as_ref()));
        let ends =
            Vec::from_iter(listed.iter().filter(|it| {
                it.is_closed && !parents.contains(&it.id) && !unrelated.contains(&it.id)
            }));
        let is_drained = ends.iter().all(|it| self.is_done(&it.id));
        new.retain(|it| is_drained || !unrelated.contains(&it.id));
        (new, is_drained && !ends.is_empty() && !unrelated.is_empty())
    }

    /// The rows that nothing refers to any more.
    pub(super) fn obsolete(&self, listed: &[Listed], now: u64) -> Vec<&String> {
        let named = listed.iter().flat_map(|it| it.parent.iter().chain([&it.id]));
        let named: BTreeSet<_> = named.chain(self.awaited()).collect();
        let old = self
            .shards
            .iter()
            .filter(|(_, it)| it.done_unix_seconds.is_some_and(|at| at + KEPT_SECONDS < now));
        old.map(|(id, _)| id).filter(|id| !named.contains(id)).collect()
    }
}

/// Since when each process has had its beat.
#[derive(Default)]
pub(super) struct Beats(BTreeMap<String, (ProcessRow, Instant)>);

impl Beats {
    /// Takes rows that were read before `now`. Returns the processes whose lease has run out, with their beats.
    pub(super) fn expired(&mut self, rows: &Rows, now: Instant) -> Vec<(String, u64)> {
        self.0.retain(|id, (row, _)| rows.processes.get(id) == Some(row));
        let silent = rows.processes.iter().filter(|&(id, row)| {
            now >= self.0.entry(id.clone()).or_insert((*row, now)).1 + row.lease
        });
        silent.map(|(id, row)| (id.clone(), row.beat)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovered_tables_new_shards_wait_for_the_closed_ones() {
        let listed = [("a", true), ("b", false)].map(|(id, is_closed)| Listed {
            id: id.into(),
            is_closed,
            ..Listed::default()
        });
        let mut rows = Rows::default();
        for (done_unix_seconds, expected) in [(None, (0, false)), (Some(1), (1, true))] {
            rows.shards.insert("a".into(), ShardRow { done_unix_seconds, ..ShardRow::default() });
            let (new, is_break) = rows.additions(&listed);
            assert_eq!((new.len(), is_break), expected);
        }
    }

    #[test]
    fn a_shard_waits_for_its_parents_end_and_for_its_owners_whole_lease() {
        let (mut rows, mut beats, start) = (Rows::default(), Beats::default(), Instant::now());
        let available =
            |rows: &Rows| String::from_iter(rows.available("own").map(|it| it.0.as_str()));
        rows.shards
            .insert("a".into(), ShardRow { owner: Some("other".into()), ..ShardRow::default() });
        for (id, parent) in [("b", "a"), ("c", "a"), ("d", "unlisted")] {
            rows.shards
                .insert(id.into(), ShardRow { parent: Some(parent.into()), ..ShardRow::default() });
        }
        for (seconds, beat, expired) in [(0, 1, 0), (30, 2, 0), (39, 2, 0), (40, 2, 1)] {
            rows.processes.insert(
                "other".into(),
                ProcessRow { beat, options: 0, lease: Duration::from_secs(10) },
            );
            assert_eq!(beats.expired(&rows, start + Duration::from_secs(seconds)).len(), expired);
            assert_eq!(available(&rows), "");
        }
        rows.processes.clear();
        assert_eq!(available(&rows), "a");
        for (done, left, obsolete) in [("a", "bc", 0), ("b", "c", 1), ("c", "", 3)] {
            rows.shards.get_mut(done).unwrap().done_unix_seconds = Some(0);
            assert_eq!(
                (&*available(&rows), rows.obsolete(&[], 2 * KEPT_SECONDS).len()),
                (left, obsolete)
            );
        }
        assert!(rows.missing_parents().eq(["unlisted"]));
    }
}
