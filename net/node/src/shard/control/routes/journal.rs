//! A list with numbered changes, so that a follower can fetch everything after the last change that
//! it has.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use forebay_core::message::entry_digest;

/// The most removed entries remembered for followers. A follower that is further behind starts
/// again.
const GONE_MAX: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Note {
    id: u64,
    change: u64,
    digest: u64,
}

/// The published entries, in order of their last change. Only digests are kept, not what the entries say.
#[derive(Debug)]
pub(super) struct Journal {
    /// The list's id.
    pub(super) list: u64,
    /// The number of the last change.
    pub(super) last: u64,
    /// Sum over all entries.
    pub(super) digest: u64,
    notes: BTreeMap<u64, Note>,
    /// The position and id of each changed entry, by change number.
    order: BTreeMap<u64, (u64, u64)>,
    /// The changes that removed entries.
    gone: VecDeque<u64>,
    /// Removals up to this change number are forgotten.
    forgotten: u64,
}

impl Journal {
    pub(super) fn new(list: u64) -> Journal {
        Journal {
            list,
            last: 0,
            digest: 0,
            notes: BTreeMap::new(),
            order: BTreeMap::new(),
            gone: VecDeque::new(),
            forgotten: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.notes.len()
    }

    /// The next position after `place` that has an entry.
    pub(super) fn place_after(&self, place: u64) -> Option<u64> {
        self.notes.range((Bound::Excluded(place), Bound::Unbounded)).next().map(|(at, _)| *at)
    }

    /// Sets or clears the entry (id and contents) at a position.
    pub(super) fn set(&mut self, place: u64, entry: Option<(u64, &[u8])>) {
        let entry = entry.map(|(id, record)| (id, entry_digest(id, record)));
        let known = self.notes.get(&place).copied();
        if known.map(|known| (known.id, known.digest)) == entry {
            return;
        }
        if let Some(known) = known {
            self.order.remove(&known.change);
            self.digest = self.digest.wrapping_sub(known.digest);
            self.notes.remove(&place);
            if entry.is_none_or(|(id, _)| id != known.id) {
                self.last += 1;
                self.order.insert(self.last, (place, known.id));
                self.gone.push_back(self.last);
            }
        }
        if let Some((id, digest)) = entry {
            self.last += 1;
            self.order.insert(self.last, (place, id));
            self.digest = self.digest.wrapping_add(digest);
            self.notes.insert(place, Note { id, change: self.last, digest });
        }
        if self.gone.len() > GONE_MAX {
            self.forgotten = self.gone.pop_front().expect("there are many");
            self.order.remove(&self.forgotten);
        }
    }

    /// The change after which to continue for a follower that has `list` up to `after`; 0 means
    /// from the start.
    pub(super) fn resume(&self, list: u64, after: u64) -> u64 {
        let goes_on = list == self.list && (self.forgotten..=self.last).contains(&after);
        if goes_on { after } else { 0 }
    }

    /// The changes after `change`: number, position, id, and whether the entry still exists.
    pub(super) fn after(&self, change: u64) -> impl Iterator<Item = (u64, u64, u64, bool)> {
        let changes = self.order.range((Bound::Excluded(change), Bound::Unbounded));
        changes.map(|(change, (place, id))| {
            let is_there = self.notes.get(place).is_some_and(|note| note.id == *id);
            (*change, *place, *id, is_there)
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A follower that polls now and then, a few changes at a time.
    #[derive(Debug, Default)]
    struct Follower {
        list: u64,
        after: u64,
        known: BTreeMap<u64, Vec<u8>>,
        /// Of the list before, until the present one is whole.
        old: BTreeMap<u64, Vec<u8>>,
    }

    impl Follower {
        fn ask(&mut self, journal: &Journal, truth: &BTreeMap<u64, (u64, Vec<u8>)>, count: usize) {
            let from = journal.resume(self.list, self.after);
            if from == 0 {
                self.old.append(&mut self.known);
            }
            (self.list, self.after) = (journal.list, from);
            for (change, place, id, is_there) in journal.after(from).take(count) {
                self.after = change;
                self.old.remove(&id);
                match is_there {
                    true => _ = self.known.insert(id, truth[&place].1.clone()),
                    false => _ = self.known.remove(&id),
                }
            }
            if journal.after(self.after).next().is_none() {
                self.old.clear();
            }
        }
    }

    proptest! {
        #[test]
        fn whoever_asks_long_enough_knows_the_list(
            steps in proptest::collection::vec((0..6_u64, 0..4_u64, 0..3_u8, 0..4_usize), 1..60),
        ) {
            let mut journal = Journal::new(7);
            let (mut truth, mut follower) = (BTreeMap::new(), Follower::default());
            for (place, id, say, asks) in steps {
                // An id is in one place only.
                let id = 10 * place + id;
                match say {
                    0 => _ = truth.remove(&place),
                    say => _ = truth.insert(place, (id, vec![say])),
                }
                journal.set(place, truth.get(&place).map(|(id, record)| (*id, &record[..])));
                follower.ask(&journal, &truth, asks);
            }
            follower.ask(&journal, &truth, usize::MAX);
            let all: BTreeMap<u64, Vec<u8>> = truth.into_values().collect();
            let digests = all.iter().map(|(id, record)| entry_digest(*id, record));
            prop_assert_eq!(journal.digest, digests.fold(0, u64::wrapping_add));
            prop_assert_eq!(journal.len(), all.len());
            prop_assert_eq!(follower.known, all);
        }
    }

    #[test]
    fn whoever_has_missed_what_is_forgotten_begins_anew() {
        let mut journal = Journal::new(7);
        journal.set(1, Some((1, b"stays")));
        let seen = journal.last;
        for id in 0..=GONE_MAX as u64 {
            journal.set(2, Some((id, b"goes")));
        }
        assert_eq!(journal.resume(7, seen), seen);
        journal.set(2, None);
        journal.set(2, Some((3, b"goes")));
        journal.set(2, None);
        assert_eq!(journal.resume(7, seen), 0);
        assert_eq!(journal.resume(7, journal.last), journal.last);
        assert_eq!(journal.resume(8, journal.last), 0);
        let there: Vec<u64> =
            journal.after(0).filter(|(.., there)| *there).map(|at| at.2).collect();
        assert_eq!((there, journal.gone.len()), (vec![1], GONE_MAX));
    }
}
