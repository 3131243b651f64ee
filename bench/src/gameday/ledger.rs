//! A game day's operations and items, and the pool of its keys in the [ledger](forebay_launcher::ledger).
//!
//! Reads, and the old items that writes return, are checked at once, so a later write cannot hide a lost one.
//!
//! *Invariants*: a key has at most one operation in flight. A *retired* key is never used again until the final scan:
//! it was inserted or deleted, or the outcome of its last write is unknown.

use std::collections::HashMap;

use forebay_core::item::{Item, Value};
use forebay_launcher::ledger::{Key, Verdict, number_of};
use forebay_net::client::ClientError;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng as _};

/// Keys in use, unless more operations than this are in flight.
const KEYS: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    StrongGet,
    EventualGet,
    Put,
    /// A Put of a new key, which is never overwritten.
    Insert,
    Delete,
}

impl Operation {
    pub(super) fn draw(rng: &mut impl Rng) -> Operation {
        match rng.random_range(0..100) {
            0..35 => Operation::StrongGet,
            35..55 => Operation::EventualGet,
            55..88 => Operation::Put,
            88..98 => Operation::Insert,
            _ => Operation::Delete,
        }
    }

    pub(super) fn is_write(self) -> bool {
        !matches!(self, Operation::StrongGet | Operation::EventualGet)
    }
}

/// The item of a key's write with this number. Most have a few hundred bytes; some need a wide leaf or an extent.
pub(super) fn item(id: &str, number: u64) -> Item {
    let mut rng =
        SmallRng::seed_from_u64((u64::from(crc32fast::hash(id.as_bytes())) << 32) ^ number);
    let bytes = match rng.random_range(0..100) {
        0 => 20_000,
        1..5 => rng.random_range(1000..5000),
        _ => rng.random_range(50..1000),
    };
    let mut value = vec![0; bytes];
    rng.fill(&mut value[..]);
    Item::new().with("id", id).with("number", number).with("value", Value::B(value))
}

/// The number of the write that stored the item: 0 without an item, and None if no write has stored these bytes.
fn number_in(id: &str, found: Option<&Item>) -> Option<u64> {
    number_of(found).filter(|number| found.is_none_or(|found| *found == item(id, *number)))
}

/// What each key may hold, given the responses so far.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    idle: Vec<Key>,
    retired: HashMap<String, Key>,
    named: u64,
    pub(super) acknowledged_writes: u64,
    pub(super) unknown_writes: u64,
    /// Of the items that operations have returned.
    pub(super) verdict: Verdict,
}

impl Ledger {
    /// Takes a key for an operation.
    pub(super) fn begin(&mut self, operation: Operation, rng: &mut impl Rng) -> Key {
        let at = rng.random_range(0..KEYS.max(self.idle.len()));
        if operation != Operation::Insert && at < self.idle.len() {
            return self.idle.swap_remove(at);
        }
        self.named += 1;
        Key::holding(format!("k{}", self.named), 0)
    }

    /// Takes the key back, with the item that the operation has read or replaced.
    pub(super) fn end(
        &mut self,
        operation: Operation,
        mut key: Key,
        outcome: &Result<Option<Item>, ClientError>,
    ) {
        let written = if operation == Operation::Delete { 0 } else { key.acknowledged + 1 };
        if let Ok(found) = outcome {
            let number = number_in(&key.id, found.as_ref());
            let is_stale = number.is_some_and(|number| number < key.acknowledged);
            if !(is_stale && operation == Operation::EventualGet) {
                self.verdict.judge(&key, number);
            }
        }
        if operation.is_write() {
            key.record(written, outcome);
            self.acknowledged_writes += u64::from(outcome.is_ok());
            self.unknown_writes += u64::from(key.is_open());
        }
        match key.is_open() || matches!(operation, Operation::Insert | Operation::Delete) {
            true => _ = self.retired.insert(key.id.clone(), key),
            false => self.idle.push(key),
        }
    }

    /// Starts to compare a scan of the table with all keys. No operation may be in flight.
    pub(super) fn audit(&self) -> Audit<'_> {
        let keys = self.idle.iter().chain(self.retired.values());
        Audit { unseen: keys.map(|key| (&*key.id, key)).collect(), verdict: Verdict::default() }
    }
}

/// The comparison of a scan with the ledger.
#[derive(Debug)]
pub(super) struct Audit<'a> {
    unseen: HashMap<&'a str, &'a Key>,
    verdict: Verdict,
}

impl Audit<'_> {
    pub(super) fn found(&mut self, item: &Item) {
        let id = if let Some(Value::S(id)) = item.0.get("id") { id.as_str() } else { "" };
        let never_written = Key::holding(id, 0);
        let key = self.unseen.remove(id).unwrap_or(&never_written);
        self.verdict.judge(key, number_in(id, Some(item)));
    }

    pub(super) fn end(mut self) -> Verdict {
        self.unseen.values().for_each(|key| self.verdict.judge(key, Some(0)));
        self.verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_reveal_lost_and_corrupt_items_and_only_eventual_reads_may_be_stale() {
        let corrupt = item("k", 2).with("value", Value::B(vec![0]));
        for (operation, found, lost_and_wrong) in [
            (Operation::StrongGet, Some(item("k", 2)), (0, 0)),
            (Operation::StrongGet, Some(item("k", 1)), (1, 0)),
            (Operation::Put, None, (1, 0)),
            (Operation::Delete, Some(corrupt.clone()), (0, 1)),
            (Operation::EventualGet, Some(item("k", 1)), (0, 0)),
            (Operation::EventualGet, Some(item("k", 3)), (0, 1)),
            (Operation::EventualGet, Some(corrupt), (0, 1)),
        ] {
            let mut ledger = Ledger::default();
            ledger.end(operation, Key::holding("k", 2), &Ok(found));
            assert_eq!(
                (ledger.verdict.lost, ledger.verdict.wrong),
                lost_and_wrong,
                "{operation:?}"
            );
        }
    }

    #[test]
    fn the_audit_finds_missing_resurrected_repeated_and_foreign_items() {
        let mut ledger = Ledger::default();
        ledger.end(Operation::Insert, Key::holding("kept", 0), &Ok(None));
        ledger.end(Operation::Delete, Key::holding("deleted", 1), &Ok(Some(item("deleted", 1))));
        let audit = |ids: &[&str]| {
            let mut audit = ledger.audit();
            ids.iter().for_each(|id| audit.found(&item(id, 1)));
            let verdict = audit.end();
            (verdict.lost, verdict.wrong)
        };
        assert_eq!((audit(&["kept"]), audit(&[])), ((0, 0), (1, 0)));
        assert_eq!(audit(&["kept", "deleted", "kept", "foreign"]), (0, 3));
    }
}
