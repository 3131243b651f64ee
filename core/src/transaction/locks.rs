//! [`Locks`]: what a partition's leader knows of transactions without reading a page.
//!
//! It reflects the rows as proposed, so a lock binds from its proposal on. A new leader builds it from the applied rows
//! before it proposes any write (**Rule (binding locks)**).

use std::collections::BTreeMap;

use super::OVERDUE_MICROS;
use super::rows::{self, AttemptRow, Body, Inheritance};
use crate::changes::rows::{TransactionRow, transaction_row};
use crate::message::transact::{Attempt, Identity};
use crate::planted::{self, Bug};

/// A read that gives up leaves its watches. Beyond this many, all are dropped, and their reads repeated.
const WATCHES_MAX: usize = 4_096;

/// The rows of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Held {
    pub(super) identity: Identity,
    /// The earliest of its rows.
    prepared_micros: u64,
    /// When this leader first knew it, by its own clock.
    known_micros: u64,
    /// The locked keys, by their actions' positions.
    pub(super) keys: BTreeMap<u8, Vec<u8>>,
    pub(super) is_unfinished: bool,
    /// The position whose item this leader has proposed, but not yet its lock's deletion.
    pub(super) written: Option<u8>,
}

/// A partition's locked keys, unfinished commits and watched keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Locks {
    /// As stored; None until the partition's first transaction.
    pub(super) floor_micros: Option<u64>,
    /// With the parent's first key, which no split changes.
    pub(super) inherited: Option<(Inheritance, Vec<u8>)>,
    /// By [`rows::number`].
    attempts: BTreeMap<u64, Held>,
    /// The attempt's number and the action's position.
    by_key: BTreeMap<Vec<u8>, (u64, u8)>,
    /// The latest prepare or commit time.
    pub(super) clock_micros: u64,
    /// For each watched key, a slot since which nothing has written or locked it, and the reads that watch it.
    watches: BTreeMap<Vec<u8>, (u64, u32)>,
    /// The token at which the next sweep of receipts starts, and when it may.
    pub(super) sweep: (u64, u64),
}

impl Locks {
    /// Those of a partition without rows. `inherited` comes from its [`Lineage`](crate::split::Lineage).
    #[must_use]
    pub fn new(inherited: Option<(Inheritance, Vec<u8>)>) -> Locks {
        let clock_micros = inherited.as_ref().map_or(0, |(it, _)| it.split_micros);
        Locks { inherited, clock_micros, ..Locks::default() }
    }

    /// Takes in an applied row within [these bounds](crate::changes::rows::lock_bounds). False if it is malformed.
    #[must_use]
    pub fn load(&mut self, key: &[u8], value: &[u8], now_micros: u64) -> bool {
        match transaction_row(key) {
            Some(TransactionRow::Floor) => {
                self.floor_micros = value.try_into().ok().map(u64::from_le_bytes);
                self.floor_micros.is_some()
            }
            Some(TransactionRow::Attempt(_)) if planted::has(Bug::ForgetLocks) => true,
            Some(TransactionRow::Attempt(position)) => AttemptRow::parse(position as u8, value)
                .map(|row| self.insert(position as u8, &row, now_micros))
                .is_some(),
            Some(TransactionRow::Receipt(_)) | None => false,
        }
    }

    pub(super) fn insert(&mut self, position: u8, row: &AttemptRow<'_>, now_micros: u64) {
        let number = rows::number(row.identity.attempt);
        let held = self.attempts.entry(number).or_insert_with(|| Held {
            identity: row.identity.clone(),
            prepared_micros: row.prepared_micros,
            known_micros: now_micros,
            keys: BTreeMap::new(),
            is_unfinished: false,
            written: None,
        });
        held.prepared_micros = held.prepared_micros.min(row.prepared_micros);
        self.clock_micros = self.clock_micros.max(row.prepared_micros);
        match row.body {
            Body::Unfinished(_) => held.is_unfinished = true,
            Body::Lock(key, _) => {
                held.keys.insert(position, key.to_vec());
                self.by_key.insert(key.to_vec(), (number, position));
                self.watches.remove(key);
            }
        }
    }

    pub(super) fn set_written(&mut self, attempt: Attempt, position: u8) {
        if let Some(held) = self.attempts.get_mut(&rows::number(attempt)) {
            held.written = Some(position);
        }
    }

    pub(super) fn remove(&mut self, attempt: Attempt, position: u8) {
        let Some(held) = self.attempts.get_mut(&rows::number(attempt)) else { return };
        held.written = None;
        match held.keys.remove(&position) {
            Some(key) => _ = self.by_key.remove(&key),
            None => held.is_unfinished = false,
        }
        if held.keys.is_empty() && !held.is_unfinished {
            self.attempts.remove(&rows::number(attempt));
        }
    }

    /// **Rule (own locks).** Steps act only on the rows of their own attempt.
    pub(super) fn held(&self, attempt: Attempt) -> Option<&Held> {
        self.attempts.get(&rows::number(attempt)).filter(|it| it.identity.attempt == attempt)
    }

    /// Whether another attempt's rows have the keys that this one's would need.
    pub(super) fn is_taken(&self, attempt: Attempt) -> bool {
        self.attempts.contains_key(&rows::number(attempt)) && self.held(attempt).is_none()
    }

    /// The transaction that has locked the key, and the position of its action.
    pub(super) fn holder(&self, key: &[u8]) -> Option<(&Identity, u8)> {
        self.by_key.get(key).map(|(number, at)| (&self.attempts[number].identity, *at))
    }

    /// The keys that an attempt has locked.
    pub fn keys_of(&self, attempt: Attempt) -> impl Iterator<Item = &Vec<u8>> {
        self.held(attempt).into_iter().flat_map(|it| it.keys.values())
    }

    /// Whether a transaction has locked the key.
    #[inline]
    #[must_use]
    pub fn is_locked(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    /// Locked keys.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_key.len()
    }

    /// Whether the partition has a lock or an unfinished commit.
    #[must_use]
    pub fn has_attempts(&self) -> bool {
        !self.attempts.is_empty()
    }

    /// Whether the partition has rows of transactions, or ever had.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.floor_micros.is_some()
    }

    /// No attempt that began at or before this time can commit here.
    pub(super) fn floor(&self) -> u64 {
        let inherited = self.inherited.as_ref().map(|(it, _)| it.floor_micros);
        self.floor_micros.max(inherited).unwrap_or(0)
    }

    /// What a split proposed now passes to the child. The partition must have no locks.
    #[must_use]
    pub fn inheritance(&self, now_micros: u64) -> Option<Inheritance> {
        let split_micros = now_micros.max(self.clock_micros);
        (self.is_used() || self.inherited.is_some())
            .then_some(Inheritance { floor_micros: self.floor(), split_micros })
    }

    /// The latest prepare or commit time that this leader knows.
    #[must_use]
    pub fn time_micros(&self) -> u64 {
        self.clock_micros
    }

    fn locking(&self) -> impl Iterator<Item = &Held> {
        self.attempts.values().filter(|held| !held.keys.is_empty())
    }

    /// The earliest prepare time of the locks. Every commit still to come is later (**Rule (closed time)**).
    #[must_use]
    pub fn open_since_micros(&self) -> Option<u64> {
        self.locking().map(|held| held.prepared_micros).min()
    }

    /// When the attempt was prepared here; 0 if it has no rows.
    #[must_use]
    pub fn prepared_micros(&self, attempt: Attempt) -> u64 {
        self.held(attempt).map_or(0, |held| held.prepared_micros)
    }

    /// How long the oldest lock has been held; 0 without locks.
    #[must_use]
    pub fn oldest_micros(&self, now_micros: u64) -> u64 {
        let since = self.locking().map(|held| held.prepared_micros.min(held.known_micros)).min();
        since.map_or(0, |since| now_micros.saturating_sub(since))
    }

    /// The attempts that recovery should take over.
    pub fn overdue(&self, now_micros: u64) -> impl Iterator<Item = &Identity> {
        // The difference is absolute, in case the clock was set back.
        let is_overdue = move |held: &&Held| {
            now_micros.abs_diff(held.prepared_micros.min(held.known_micros)) >= OVERDUE_MICROS
        };
        self.attempts.values().filter(is_overdue).map(|held| &held.identity)
    }

    /// Trips the key's watch. The leader calls it for every write that it proposes.
    #[inline]
    pub fn note_write(&mut self, key: &[u8]) {
        self.watches.remove(key);
    }

    /// `slot` is the last one proposed.
    pub(super) fn watch<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>, slot: u64) {
        if self.watches.len() >= WATCHES_MAX {
            self.watches.clear();
        }
        for key in keys {
            let (_, readers) = self.watches.entry(key.to_vec()).or_insert((slot, 0));
            *readers = readers.saturating_add(1);
        }
    }

    /// Ends a read's watch, and returns whether the key is unchanged. A watch that was tripped and set again has a later
    /// slot, and so has one of a later leader or of a split's child.
    pub(super) fn end_watch(&mut self, key: &[u8], slot: u64) -> bool {
        match self.watches.get_mut(key).filter(|(since, _)| *since <= slot) {
            None => return false,
            Some((_, 1)) => _ = self.watches.remove(key),
            Some((_, readers)) => *readers -= 1,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_lasts_until_its_last_reader_has_validated() {
        let mut locks = Locks::default();
        [7, 8].into_iter().for_each(|slot| locks.watch([&b"key"[..]].into_iter(), slot));
        assert!(!locks.end_watch(b"key", 6), "a write may have come before the watch");
        assert!(locks.end_watch(b"key", 8) && locks.end_watch(b"key", 7));
        assert_eq!(locks, Locks::default());
    }
}
