//! Finds the partition boundaries that a range read will cross, so that a router can probe those partitions at once.
//!
//! Boundaries are only hints. The shards' responses show which keys were covered.
//!
//! | offset | bytes | field of a query |
//! |---|---|---|
//! | 0 | 8 | `table` |
//! | 8 | 8 | `hash_last` |
//! | 16 | 1 | `is_descending` |
//! | 17 | the rest | `from` |
//!
//! A result has each boundary's length in two bytes, and then its bytes. Integers are little-endian.

use super::{KeyRange, Separator};

/// A result ends with the boundary that reaches this size.
const RESULT_BYTES_MAX: usize = 64 << 10;
/// A result has at most so many boundaries.
const BOUNDARIES_MAX: usize = 512;

/// A lookup of the boundaries that follow a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundaryQuery<'a> {
    /// The table's id.
    pub table: u64,
    /// The last hash that the read covers. A descending read covers only this one.
    pub hash_last: u64,
    /// The read's direction.
    pub is_descending: bool,
    /// A key or a separator in the first partition.
    pub from: &'a [u8],
}

impl<'a> BoundaryQuery<'a> {
    /// Its encoding.
    #[must_use]
    pub fn to_bytes(self) -> Vec<u8> {
        let [table, hash_last] = [self.table, self.hash_last].map(u64::to_le_bytes);
        [&table[..], &hash_last, &[self.is_descending.into()], self.from].concat()
    }

    /// None if the bytes are too few.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<BoundaryQuery<'a>> {
        let (table, rest) = bytes.split_first_chunk()?;
        let (hash_last, rest) = rest.split_first_chunk()?;
        let (direction, from) = rest.split_first()?;
        let [table, hash_last] = [*table, *hash_last].map(u64::from_le_bytes);
        Some(BoundaryQuery { table, hash_last, is_descending: *direction != 0, from })
    }

    /// Appends the result. Returns false if it ends early, because `range_of` knows no partition for a key.
    pub fn answer(self, range_of: impl Fn(&[u8]) -> Option<KeyRange>, out: &mut Vec<u8>) -> bool {
        let (mut key, bytes_max) = (self.from.to_vec(), out.len() + RESULT_BYTES_MAX);
        for _ in 0..BOUNDARIES_MAX {
            let Some(range) = range_of(&key).filter(|it| it.contains(&key)) else { return false };
            let Some((boundary, beyond)) = self.exit_of(&range).filter(|_| out.len() < bytes_max)
            else {
                break;
            };
            out.extend((boundary.as_bytes().len() as u16).to_le_bytes());
            out.extend(boundary.as_bytes());
            beyond.clone_into(&mut key);
        }
        true
    }

    /// The boundary at which the read leaves this partition, and a key in the next one.
    fn exit_of(self, range: &KeyRange) -> Option<(&Separator, &[u8])> {
        if self.is_descending {
            let before = range.first().key_before().filter(|it| it.hash() == self.hash_last)?;
            return Some((range.first(), before.as_bytes()));
        }
        range.end().filter(|it| it.hash() <= self.hash_last).map(|it| (it, it.as_bytes()))
    }

    /// The boundaries in a result, up to the first malformed one.
    pub fn boundaries(mut result: &[u8]) -> impl Iterator<Item = Separator> {
        std::iter::from_fn(move || {
            let (length, rest) = result.split_first_chunk()?;
            let boundary;
            (boundary, result) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
            Separator::from_bytes(boundary)
        })
    }
}
