//! Orders keys by their last change. A reader that fetches the changes since its cursor then does work in proportion to
//! the number of changed keys, not to the number of all keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use forebay_core::message::JournalCursor;

/// The minimum number of removed keys that a `ChangeOrder` remembers, so that its readers learn of the removals. When a
/// `ChangeOrder` forgets its removed keys, all cursors become invalid, and every reader starts again from the
/// beginning.
const REMOVED_MIN: usize = 16_384;

/// A set whose entries are ordered by their last change.
#[derive(Debug)]
pub struct ChangeOrder<K> {
    head: JournalCursor,
    /// The sequence number of each key's last change, and whether that change removed the key.
    numbers: BTreeMap<K, (u64, bool)>,
    order: BTreeMap<u64, K>,
    removed: usize,
}

impl<K: Copy + Ord> Default for ChangeOrder<K> {
    fn default() -> ChangeOrder<K> {
        ChangeOrder::new(0)
    }
}

impl<K: Copy + Ord> ChangeOrder<K> {
    /// An empty set. The seed becomes the set's id. Cursors carry that id, so the set can recognise a cursor that came
    /// from another set.
    pub fn new(random_seed: u64) -> ChangeOrder<K> {
        let head = JournalCursor { journal: random_seed | 1, after: 0 };
        ChangeOrder { head, numbers: BTreeMap::new(), order: BTreeMap::new(), removed: 0 }
    }

    /// Records that the key is new, or has changed.
    pub fn note(&mut self, key: K) {
        self.append(key, false);
    }

    /// Records that the key was removed. Readers see the removal as the key's last change.
    pub fn remove(&mut self, key: K) {
        self.append(key, true);
        if self.removed > REMOVED_MIN.max(self.numbers.len() / 2) {
            self.numbers.retain(|_, (_, is_removed)| !*is_removed);
            self.order.retain(|_, key| self.numbers.contains_key(key));
            (self.head.journal, self.removed) = (self.head.journal.wrapping_add(2), 0);
        }
    }

    /// Forgets the key without notifying any reader.
    pub fn discard(&mut self, key: K) {
        if let Some((number, is_removed)) = self.numbers.remove(&key) {
            self.order.remove(&number);
            self.removed -= usize::from(is_removed);
        }
    }

    fn append(&mut self, key: K, is_removed: bool) {
        self.discard(key);
        self.head.after += 1;
        self.numbers.insert(key, (self.head.after, is_removed));
        self.order.insert(self.head.after, key);
        self.removed += usize::from(is_removed);
    }

    /// Returns the next key that has changed after `cursor`, and advances the cursor past that key. A cursor that came
    /// from another set, or that has become invalid, is first reset to the beginning.
    pub fn next(&self, cursor: &mut JournalCursor) -> Option<K> {
        if cursor.journal != self.head.journal {
            *cursor = JournalCursor { after: 0, ..self.head };
        }
        let (number, key) =
            self.order.range((Bound::Excluded(cursor.after), Bound::Unbounded)).next()?;
        cursor.after = *number;
        Some(*key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(journal: &ChangeOrder<usize>, cursor: &mut JournalCursor) -> Vec<usize> {
        std::iter::from_fn(|| journal.next(cursor)).collect()
    }

    #[test]
    fn a_reader_gets_each_changed_key_once_and_starts_again_when_removals_are_forgotten() {
        let (mut journal, mut cursor) = (ChangeOrder::new(6), JournalCursor::default());
        [1, 2, 1].into_iter().for_each(|key| journal.note(key));
        assert_eq!(read(&journal, &mut cursor), [2, 1]);
        assert!(read(&journal, &mut cursor).is_empty());
        journal.remove(2);
        assert_eq!(read(&journal, &mut cursor), [2]);

        let before = cursor;
        (0..REMOVED_MIN).for_each(|key| journal.remove(10 + key));
        assert_eq!(read(&journal, &mut cursor), [1]);
        assert_ne!(cursor.journal, before.journal);
    }
}
