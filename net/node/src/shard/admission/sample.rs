//! Samples each second's requests to find hot keys.
//!
//! The shard records one request in eight, but only while the sample has a use: a table has a
//! limit, or one partition takes most of the shard. The buffers are reused, so sampling allocates
//! nothing on a warm shard.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forebay_core::key::{KeyRef, hash_hint};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

/// The most requests sampled per second.
const SAMPLES_MAX: usize = 4096;
/// A partition with fewer samples reports no hot keys.
const SAMPLES_MIN: usize = 16;
/// The most hot keys reported per partition, and the percentage of requests that a key needs.
const KEYS_MAX: usize = 5;
const PERCENT_MIN: u8 = 5;

/// One sampled request.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Sampled<'a> {
    pub(in crate::shard) group: GroupOrdinal,
    pub(in crate::shard) key: &'a [u8],
    /// In half units; 0 if the request was throttled.
    pub(in crate::shard) cost: u64,
}

/// The samples of one second.
#[derive(Debug, Default)]
pub(in crate::shard) struct SampleBatch {
    keys: Vec<u8>,
    /// With the end of each key in `keys`.
    list: Vec<(GroupOrdinal, usize, u64)>,
}

impl SampleBatch {
    pub(in crate::shard) fn iter(&self) -> impl Iterator<Item = Sampled<'_>> {
        let mut begin = 0;
        self.list.iter().map(move |(group, end, cost)| {
            let key = &self.keys[std::mem::replace(&mut begin, *end)..*end];
            Sampled { group: *group, key, cost: *cost }
        })
    }

    /// Each group's most requested partition keys, with their percentages of its requests.
    fn top(&self) -> BTreeMap<GroupOrdinal, Vec<(Vec<u8>, u8)>> {
        // Sort by hash: comparing keys would block the shard for milliseconds.
        let mut all: Vec<_> =
            self.iter().map(|one| (one.group, hash_hint(one.key), one.key)).collect();
        all.sort_unstable_by_key(|(group, hash, _)| (*group, *hash));
        let mut top = BTreeMap::new();
        for of_group in all.chunk_by(|a, b| a.0 == b.0).filter(|all| all.len() >= SAMPLES_MIN) {
            let percents = of_group
                .chunk_by(|a, b| a.1 == b.1)
                .map(|of_key| (of_key[0].2, (100 * of_key.len() / of_group.len()) as u8));
            let mut keys: Vec<_> = percents
                .filter(|(_, percent)| *percent >= PERCENT_MIN)
                .map(|(key, percent)| (KeyRef::trusted(key).partition_key().to_vec(), percent))
                .collect();
            keys.sort_by_key(|(_, percent)| Reverse(*percent));
            keys.truncate(KEYS_MAX);
            top.insert(of_group[0].0, keys);
        }
        top
    }
}

/// The keys sampled in one second.
#[derive(Debug)]
pub(in crate::shard) struct Sample {
    ends_at: Nanos,
    random: u32,
    drawn: SampleBatch,
    spare: SampleBatch,
    top: BTreeMap<GroupOrdinal, Vec<(Vec<u8>, u8)>>,
}

impl Sample {
    pub(in crate::shard) fn new(now: Nanos) -> Sample {
        Sample {
            ends_at: now + Nanos::PER_SECOND,
            random: 1,
            drawn: SampleBatch::default(),
            spare: SampleBatch::default(),
            top: BTreeMap::new(),
        }
    }

    /// Decides whether to sample the next request.
    #[inline]
    pub(super) fn should_sample(&mut self) -> bool {
        self.drawn.list.len() < SAMPLES_MAX && {
            self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            self.random >> 29 == 0
        }
    }

    /// Records a sampled request. A scan has no key, and is ignored.
    pub(in crate::shard) fn take(&mut self, group: GroupOrdinal, key: &[u8], cost: u64) {
        if KeyRef::validate(key).is_ok() {
            self.drawn.keys.extend_from_slice(key);
            self.drawn.list.push((group, self.drawn.keys.len(), cost));
        }
    }

    /// Returns the second's samples if the second is over, and updates [`Sample::top`] from them.
    pub(super) fn end_second(&mut self, now: Nanos) -> Option<SampleBatch> {
        if now < self.ends_at {
            return None;
        }
        self.ends_at = now + Nanos::PER_SECOND;
        let drawn = std::mem::replace(&mut self.drawn, std::mem::take(&mut self.spare));
        self.top = drawn.top();
        Some(drawn)
    }

    /// Recycles the buffers that [`Sample::end_second`] returned.
    pub(in crate::shard) fn reuse(&mut self, mut drawn: SampleBatch) {
        drawn.keys.clear();
        drawn.list.clear();
        self.spare = drawn;
    }

    /// The most requested partition keys of the last second, hottest first, with their
    /// percentages.
    pub(super) fn top(&self, group: GroupOrdinal) -> &[(Vec<u8>, u8)] {
        self.top.get(&group).map_or(&[], |keys| keys)
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::key::KeyBuf;

    use super::*;

    #[test]
    fn keys_are_named_by_partition_with_their_part_of_its_requests() {
        let mut sample = Sample::new(Nanos(0));
        let mut key = KeyBuf::new();
        for number in 0..40_u32 {
            let name = if number % 4 == 0 { "ann".to_owned() } else { format!("{number}") };
            key.set(&[7; 16], name.as_bytes(), b"").unwrap();
            sample.take(GroupOrdinal(3), key.as_bytes(), 2);
            // Too few to say anything.
            if number < 10 {
                sample.take(GroupOrdinal(4), key.as_bytes(), 0);
            }
        }
        assert!(sample.end_second(Nanos(1)).is_none());
        let drawn = sample.end_second(Nanos(Nanos::PER_SECOND)).unwrap();
        assert_eq!(
            (drawn.iter().count(), drawn.iter().filter(|one| one.cost == 0).count()),
            (50, 10)
        );
        assert!(drawn.iter().all(|one| KeyRef::validate(one.key).is_ok()));
        assert_eq!(sample.top(GroupOrdinal(3)), [(b"ann".to_vec(), 25)]);
        assert!(sample.top(GroupOrdinal(4)).is_empty());
        sample.reuse(drawn);
        sample.end_second(Nanos(2 * Nanos::PER_SECOND)).unwrap();
        assert!(sample.top(GroupOrdinal(3)).is_empty(), "they are of one second");
    }
}
