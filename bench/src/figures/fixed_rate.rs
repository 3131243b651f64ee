//! Fixed-rate Puts on a key range through the native client, with the time of each response.
//!
//! ```text
//!   records in key order        ├────────────────────────────────────────┤
//!   the range that is written   .        ├──────────────┤                .   follows the measured partition
//! ```
//!
//! Writes start on schedule regardless of earlier writes, so requests are always pending.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use forebay_core::item::Item;
use forebay_core::key::partition_hash;
use forebay_net::client::Table;
use forebay_net::client::availability::lock;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::generator::KEY_BYTES;
use crate::runner::schedule::Schedule;
use crate::workload::KeySpelling;

/// The numbers of so many records, in the order of their keys in a table with this seed.
pub(super) fn in_key_order(records: u64, hash_seed: &[u8; 16]) -> Arc<[u64]> {
    let mut key = KeySpelling::new(KEY_BYTES);
    let hashed = (0..records).map(|record| (partition_hash(hash_seed, key.spell(record)), record));
    let mut all: Vec<(u64, u64)> = hashed.collect();
    all.sort_unstable();
    all.into_iter().map(|(_, record)| record).collect()
}

/// The key of a record, as every load of this tool spells it.
pub(super) fn key_of(record: u64) -> String {
    String::from_utf8_lossy(KeySpelling::new(KEY_BYTES).spell(record)).into_owned()
}

/// What became of the writes since the last look.
#[derive(Debug, Default)]
pub(super) struct Answers {
    /// When, since the pulse began, in nanoseconds, and the place of the record among all.
    pub(super) done: Vec<(u64, usize)>,
    pub(super) failed: u64,
    pub(super) first_failure: Option<String>,
}

#[derive(Debug)]
struct Shared {
    table: Table,
    records: Arc<[u64]>,
    value: Vec<u8>,
    began: Instant,
    stretch: Mutex<Range<usize>>,
    answers: Mutex<Answers>,
}

/// A running open loop of Puts on a range of records.
#[derive(Debug)]
pub(super) struct FixedRatePuts {
    shared: Arc<Shared>,
    schedule: Schedule,
}

impl FixedRatePuts {
    /// Begins, `rate` times a second, on all of the records.
    pub(super) fn begin(
        table: &Table,
        records: Arc<[u64]>,
        value_bytes: u64,
        rate: u64,
    ) -> FixedRatePuts {
        let shared = Arc::new(Shared {
            table: table.clone(),
            stretch: Mutex::new(0..records.len()),
            records,
            value: vec![7; value_bytes as usize],
            began: Instant::now(),
            answers: Mutex::default(),
        });
        let (writer, mut random) = (Arc::clone(&shared), SmallRng::seed_from_u64(1));
        let schedule = Schedule::begin(rate, move |_, _| {
            let place = random.random_range(lock(&writer.stretch).clone());
            Some(put(Arc::clone(&writer), place))
        });
        FixedRatePuts { shared, schedule }
    }

    /// Writes elsewhere from now on.
    pub(super) fn aim(&self, stretch: Range<usize>) {
        *lock(&self.shared.stretch) = stretch;
    }

    /// In the unit of the answers.
    pub(super) fn nanos_at(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.shared.began).as_nanos() as u64
    }

    /// What became of the writes since the last call.
    pub(super) fn take(&self) -> Answers {
        std::mem::take(&mut lock(&self.shared.answers))
    }

    /// Begins no more writes, and waits for those under way.
    pub(super) async fn end(self) {
        self.schedule.end().await;
    }
}

async fn put(shared: Arc<Shared>, place: usize) {
    let item = Item::new().with("id", key_of(shared.records[place]));
    let item = item.with("v", shared.value.clone());
    let answer = shared.table.put(&item).send().await;
    let at = shared.began.elapsed().as_nanos() as u64;
    let mut answers = lock(&shared.answers);
    match answer {
        Ok(_) => answers.done.push((at, place)),
        Err(error) => {
            answers.failed += 1;
            answers.first_failure.get_or_insert_with(|| error.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_sorted_as_the_store_sorts_them() {
        let seed = [3; 16];
        let order = in_key_order(1000, &seed);
        let hash = |record: &u64| partition_hash(&seed, key_of(*record).as_bytes());
        assert!(order.is_sorted_by_key(hash) && order.len() == 1000);
    }
}
