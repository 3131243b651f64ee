//! What each key may hold, given the responses to its writes.
//!
//! ```text
//!   key     acknowledged    open: sent later, outcome unknown
//!   k5      17                                                   may hold 17
//!   k9      41              0, 60                                may hold 41, nothing, or 60
//! ```
//!
//! A write is known by the number that it stores, and 0 stands for no item. Each key has one writer.

use std::time::{Duration, Instant};

use forebay_client::{ClientError, Table};
use forebay_core::item::{Item, Value};
use futures_util::stream::{self, StreamExt as _};
use serde::Serialize;

const READS_AT_ONCE: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Violations that a verdict describes.
const EXAMPLES_MAX: usize = 10;

/// A write that [`Key::begin`] has recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    /// Its position among the key's writes.
    order: u64,
    number: u64,
}

/// One key's entry in the ledger.
#[derive(Clone, Debug)]
pub struct Key {
    /// The partition key.
    pub id: String,
    /// The number of the last acknowledged write.
    pub acknowledged: u64,
    open: Vec<Write>,
    begun: u64,
}

impl Key {
    /// A key that is known to hold this number.
    pub fn holding(id: impl Into<String>, acknowledged: u64) -> Key {
        Key { id: id.into(), acknowledged, open: Vec::new(), begun: 0 }
    }

    /// Records a write, which is open until it is acknowledged or refused.
    pub fn begin(&mut self, number: u64) -> Write {
        self.begun += 1;
        let write = Write { order: self.begun, number };
        self.open.push(write);
        write
    }

    /// The write has taken effect, so no earlier one may show any more.
    pub fn acknowledge(&mut self, write: Write) {
        self.acknowledged = write.number;
        self.open.retain(|later| later.order > write.order);
    }

    /// The write has had no effect.
    pub fn refuse(&mut self, write: Write) {
        self.open.retain(|other| *other != write);
    }

    /// Records a write that the client has completed.
    pub fn record<T>(&mut self, number: u64, outcome: &Result<T, ClientError>) {
        let write = self.begin(number);
        match outcome {
            Ok(_) => self.acknowledge(write),
            Err(ClientError::Unknown { .. }) => {}
            Err(_) => self.refuse(write),
        }
    }

    /// Whether the outcome of any write is unknown.
    pub fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// For tests: panics unless [`Verdict::judge`] accepts `number`.
    #[track_caller]
    pub fn assert_allows(&self, number: Option<u64>) {
        let mut verdict = Verdict::default();
        verdict.judge(self, number);
        assert!(verdict.violations() == 0, "{}", verdict.examples[0]);
    }
}

/// An item's attribute `number`: 0 without an item, and None for an item without a write's number.
pub fn number_of(found: Option<&Item>) -> Option<u64> {
    let Some(item) = found else { return Some(0) };
    let Some(Value::N(number)) = item.0.get("number") else { return None };
    number.to_u64().filter(|number| *number > 0)
}

/// Reads and judges these keys of a table whose partition key is `id`. No write may be in flight.
pub async fn verify(table: &Table, keys: Vec<Key>) -> Verdict {
    let read = |key: Key| async move {
        let item = Item::new().with("id", key.id.as_str());
        let get = || table.get(&item).consistent(true).timeout(READ_TIMEOUT).send();
        let (mut found, began) = (get().await, Instant::now());
        // The client sends a read only twice, and followers can redirect both to a leader that was just killed.
        while matches!(found, Err(ClientError::Lost(_))) && began.elapsed() < READ_TIMEOUT {
            found = get().await;
        }
        (key, found)
    };
    let mut reads = stream::iter(keys).map(read).buffer_unordered(READS_AT_ONCE);
    let mut verdict = Verdict::default();
    while let Some((key, found)) = reads.next().await {
        match found {
            Ok(found) => verdict.judge(&key, number_of(found.as_ref())),
            Err(error) => verdict.unreadable(&key, &error.to_string()),
        }
    }
    verdict
}

/// The result of a comparison with the ledger. Its fields are part of forebay-bench's JSON.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Verdict {
    /// Judged keys with an acknowledged write.
    pub keys: u64,
    /// Keys on which an open write has taken effect.
    pub open_done: u64,
    /// Keys that have lost an acknowledged write.
    pub lost: u64,
    /// Keys that hold anything else that they must not.
    pub wrong: u64,
    /// Keys that could not be read.
    pub not_served: u64,
    /// The first violations.
    pub examples: Vec<String>,
}

impl Verdict {
    /// Judges a key that holds the write with this number: 0 for no item, and None for an item that no write stored.
    pub fn judge(&mut self, key: &Key, number: Option<u64>) {
        self.keys += u64::from(key.acknowledged > 0);
        let is_open = key.open.iter().any(|write| Some(write.number) == number);
        self.open_done += u64::from(is_open);
        let held = match number {
            Some(number) if is_open || number == key.acknowledged => return,
            Some(number) if number < key.acknowledged => {
                self.lost += 1;
                number.to_string()
            }
            _ => {
                self.wrong += 1;
                format!("{number:?}")
            }
        };
        let last = format!("{}: holds {held}, {} was acknowledged last", key.id, key.acknowledged);
        self.example(
            key.open.iter().fold(last, |text, it| format!("{text}, {} is open", it.number)),
        );
    }

    fn unreadable(&mut self, key: &Key, error: &str) {
        self.keys += u64::from(key.acknowledged > 0);
        self.not_served += 1;
        self.example(format!("{}: not served: {error}", key.id));
    }

    fn example(&mut self, words: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(words);
        }
    }

    /// Adds the violations of a later verdict, and takes its counts of keys.
    pub fn take(&mut self, other: &Verdict) {
        (self.keys, self.open_done) = (other.keys, other.open_done);
        self.lost += other.lost;
        self.wrong += other.wrong;
        self.not_served += other.not_served;
        other.examples.iter().for_each(|words| self.example(words.clone()));
    }

    /// Keys that do not hold what they must.
    pub fn violations(&self) -> u64 {
        self.lost + self.wrong + self.not_served
    }

    /// In one line.
    pub fn line(&self) -> String {
        format!("{} keys verified, {} lost", self.keys, self.violations())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_may_hold_its_last_acknowledged_write_or_a_later_open_one_and_nothing_else() {
        let mut key = Key::holding("k", 0);
        let judged = |key: &Key, number| {
            let mut verdict = Verdict::default();
            verdict.judge(key, number);
            [verdict.keys, verdict.open_done, verdict.lost, verdict.wrong]
        };
        let [kept, done, lost, wrong] = [[1, 0, 0, 0], [1, 1, 0, 0], [1, 0, 1, 0], [1, 0, 0, 1]];
        assert_eq!(judged(&key, Some(0)), [0; 4]);
        let [_, _, five, six, _, delete] = [4, 0, 5, 6, 7, 0].map(|number| key.begin(number));
        key.acknowledge(five);
        key.refuse(six);
        let found = [0, 4, 5, 6, 7, 8].map(|number| judged(&key, Some(number)));
        assert_eq!(found, [done, lost, kept, wrong, done, wrong]);
        key.refuse(delete);
        assert_eq!(judged(&key, number_of(None)), lost);
        assert_eq!(judged(&key, number_of(Some(&Item::new()))), wrong);
        let mut verdict = Verdict::default();
        verdict.unreadable(&key, "no leader");
        assert_eq!(verdict.violations(), 1);
    }
}
