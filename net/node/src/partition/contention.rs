//! [`Contention`]: which of a partition's locks are in the way of other requests, for `forebay admin heat`.

use std::collections::BTreeMap;

use forebay_core::time::Nanos;

/// Keys that are counted in one second. Beyond that, the counts are lower bounds (Misra and Gries).
const KEYS_MAX: usize = 32;

#[derive(Debug, Default)]
struct Tally {
    second: u64,
    conflicts: u64,
    by_key: BTreeMap<Vec<u8>, u64>,
}

/// The tallies of an even second and of an odd one.
#[derive(Debug, Default)]
pub(crate) struct Contention([Tally; 2]);

impl Contention {
    /// Notes that a request has found the key locked.
    pub(crate) fn note(&mut self, key: &[u8], now: Nanos) {
        let second = now.0 / Nanos::PER_SECOND;
        let tally = &mut self.0[second as usize % 2];
        if tally.second != second {
            *tally = Tally { second, ..Tally::default() };
        }
        tally.conflicts += 1;
        if let Some(count) = tally.by_key.get_mut(key) {
            *count += 1;
        } else if tally.by_key.len() < KEYS_MAX {
            tally.by_key.insert(key.to_vec(), 1);
        } else {
            tally.by_key.values_mut().for_each(|count| *count -= 1);
            tally.by_key.retain(|_, count| *count > 0);
        }
    }

    /// The conflicts of the last whole second, and the encoded key that had the most.
    pub(crate) fn in_last_second(&self, now: Nanos) -> (u64, Option<&[u8]>) {
        let last = self.0.iter().find(|tally| tally.second + 1 == now.0 / Nanos::PER_SECOND);
        let most = last.and_then(|tally| tally.by_key.iter().max_by_key(|(_, count)| **count));
        (last.map_or(0, |tally| tally.conflicts), most.map(|(key, _)| &key[..]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_a_tenth_of_the_conflicts_is_named_for_one_second() {
        let (mut contention, at) =
            (Contention::default(), |second| Nanos(second * Nanos::PER_SECOND));
        for number in 0..1000_u32 {
            let rare = number.to_be_bytes();
            contention.note(if number % 10 == 3 { b"hot" } else { &rare }, at(5));
        }
        assert_eq!(contention.in_last_second(at(5)), (0, None));
        contention.note(b"next", at(6));
        assert_eq!(contention.in_last_second(at(6)), (1000, Some(&b"hot"[..])));
        contention.note(b"later", at(7));
        assert_eq!(contention.in_last_second(at(8)), (1, Some(&b"later"[..])));
        assert_eq!(contention.in_last_second(at(9)), (0, None));
    }
}
