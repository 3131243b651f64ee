//! *Dead runs*: ranges of keys in which a read has found only tombstones and deletes, so that the next one skips them.
//!
//! ```text
//!   a queue   † † † † † † † † † † † † † job job        a put at ▲ leaves two runs
//!             └────── run ──────▲─────┘
//! ```
//!
//! Each replica keeps its own, in memory. A merge changes no row, so runs outlive checkpoints.
//!
//! **Rule (dead runs).** A run holds no live row: each put splits its run when it is applied, and a group whose state
//! is replaced loses its runs.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use forebay_core::planted::{self, Bug};

/// Of a shard. Beyond that, the half that was used least recently is forgotten.
const RUNS_MAX: usize = 2_048;

#[derive(Debug)]
struct Run {
    /// Exclusive.
    end: Vec<u8>,
    /// The number of the last read that has passed it, and that read's direction.
    read: u64,
    descending: bool,
}

/// The key ranges that are known to hold no live row.
#[derive(Debug, Default)]
pub(crate) struct DeadRuns {
    /// By the group's number in the overlay, and the first key. They do not overlap.
    groups: BTreeMap<u32, BTreeMap<Vec<u8>, Run>>,
    count: usize,
    reads: u64,
}

impl DeadRuns {
    /// The first key and the exclusive end of the run that has this key.
    #[inline]
    pub(crate) fn around(&self, group: u32, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let (first, run) =
            self.groups.get(&group)?.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        (*key < run.end[..]).then_some((&first[..], &run.end[..]))
    }

    /// Adds what a read has found, and joins it with the runs that it overlaps.
    pub(crate) fn insert(
        &mut self,
        group: u32,
        mut first: Vec<u8>,
        mut end: Vec<u8>,
        descending: bool,
    ) {
        let runs = self.groups.entry(group).or_default();
        while let Some((its, run)) =
            runs.range::<[u8], _>((Unbounded, Excluded(&end[..]))).next_back()
            && run.end > first
        {
            let its = its.clone();
            end = end.max(runs.remove(&its).expect("it was just found").end);
            first = first.min(its);
            self.count -= 1;
        }
        self.reads += 1;
        self.add(group, first, Run { end, read: self.reads, descending });
    }

    #[inline]
    pub(super) fn note_put(&mut self, group: u32, key: &[u8]) {
        if let Some((first, _)) = self.around(group, key)
            && !planted::has(Bug::KeepDeadRun)
        {
            self.split(group, first.to_vec(), key);
        }
    }

    #[cold]
    fn split(&mut self, group: u32, first: Vec<u8>, key: &[u8]) {
        let run = self.groups.get_mut(&group).and_then(|runs| runs.remove(&first));
        let Run { end, read, descending } = run.expect("it was just found");
        self.count -= 1;
        // The part that reads reach last is forgotten first, so that many puts into one run displace no other.
        let (lower, upper) = if descending { (0, read) } else { (read, 0) };
        self.add(group, first, Run { end: key.to_vec(), read: lower, descending });
        self.add(group, [key, &[0]].concat(), Run { end, read: upper, descending });
    }

    fn add(&mut self, group: u32, first: Vec<u8>, run: Run) {
        if first >= run.end {
            return;
        }
        self.groups.entry(group).or_default().insert(first, run);
        self.count += 1;
        if self.count > RUNS_MAX {
            let mut reads: Vec<u64> =
                self.groups.values().flatten().map(|(_, run)| run.read).collect();
            let median = *reads.select_nth_unstable(RUNS_MAX / 2).1;
            self.groups.values_mut().for_each(|runs| runs.retain(|_, run| run.read > median));
            self.groups.retain(|_, runs| !runs.is_empty());
            self.count = self.groups.values().map(BTreeMap::len).sum();
        }
    }

    pub(super) fn forget(&mut self, group: u32) {
        self.count -= self.groups.remove(&group).map_or(0, |runs| runs.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_puts_into_one_run_displace_neither_its_head_nor_other_runs() {
        let mut runs = DeadRuns::default();
        (0..2).for_each(|group| runs.insert(group, b"a".to_vec(), b"z".to_vec(), false));
        for number in (0..3 * RUNS_MAX).rev() {
            let key = format!("m{number:09}").into_bytes();
            runs.note_put(1, &key);
            assert!(runs.around(1, &key).is_none() && runs.count <= RUNS_MAX);
        }
        assert_eq!(runs.around(0, b"b"), Some((&b"a"[..], &b"z"[..])));
        assert_eq!(runs.around(1, b"b"), Some((&b"a"[..], &b"m000000000"[..])));
    }
}
