//! Trims: one write that deletes a prefix of a *sequence*, however many rows that has.
//!
//! A sequence is one tree of a group's [reserved rows](crate::changes::rows), or the items of one partition key. A trim is
//! encoded as the delete of a key that no row can have, so it is an entry by itself, or a row of a compound entry.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 10 | zero, as in a reserved key |
//! | 10 | 9 | all ones: no group has this tree |
//! | 19 | .. | `end`: a reserved or an encoded key. The keys of its sequence before it are deleted |
//! | 46 | 27 | `first`, optional after a reserved `end`: the keys before it stay |
//!
//! A trim has the effect of a delete of each such key that its group owns at its slot. A later write of one is stored as
//! usual. Conditions see a trim only once it is applied.

use crate::changes::rows;
use crate::entry::Write;
use crate::key::{KEY_HASH_BYTES, KEY_HEADER_BYTES};
use crate::limits::ENCODED_KEY_BYTES_MAX;

const HEAD: &[u8; 19] = b"\0\0\0\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff";

/// About the most that a leader should delete with one trim, because one checkpoint reads all those leaves.
pub const TRIM_BYTES_MAX: u64 = 256 << 20;

/// What all keys of this key's sequence begin with. None if the key is malformed.
#[must_use]
pub fn sequence_of(key: &[u8]) -> Option<&[u8]> {
    let bytes = match u16::from_be_bytes(*key.get(KEY_HASH_BYTES..)?.first_chunk()?) {
        0 => rows::is_reserved(key).then_some(key.len() - size_of::<u64>())?,
        partition_key_bytes => KEY_HEADER_BYTES + usize::from(partition_key_bytes),
    };
    key.get(..bytes)
}

/// The keys that a trim deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trim<'a> {
    /// Inclusive. What all keys of the sequence begin with, or one of its reserved keys.
    pub first: &'a [u8],
    /// Exclusive.
    pub end: &'a [u8],
}

impl<'a> Trim<'a> {
    /// The keys of `end`'s sequence before `end`. None if `end` is malformed, or too long for a trim.
    #[must_use]
    pub fn before(end: &'a [u8]) -> Option<Trim<'a>> {
        let first = sequence_of(end)?;
        (HEAD.len() + end.len() <= ENCODED_KEY_BYTES_MAX).then_some(Trim { first, end })
    }

    /// The reserved rows from `first` on and before `end`. None unless both are keys of one sequence.
    #[must_use]
    pub fn between(first: &'a [u8], end: &'a [u8]) -> Option<Trim<'a>> {
        let is_inside = rows::is_reserved(first) && Trim::before(end)?.covers(first);
        is_inside.then_some(Trim { first, end })
    }

    /// The key whose delete is this trim.
    #[must_use]
    pub fn key(self) -> Vec<u8> {
        let first = if rows::is_reserved(self.first) { self.first } else { &[] };
        [&HEAD[..], self.end, first].concat()
    }

    /// The trim that this write is, if it is one.
    #[inline]
    #[must_use]
    pub fn of(write: Write<'a>) -> Option<Trim<'a>> {
        let keys = write.item.map_or_else(|| write.key.strip_prefix(HEAD), |_| None)?;
        Trim::before(keys).or_else(|| {
            let (end, first) = keys.split_at_checked(size_of::<rows::RowKey>())?;
            Trim::between(first, end)
        })
    }

    /// Whether it deletes the key.
    #[must_use]
    pub fn covers(self, key: &[u8]) -> bool {
        self.first <= key && key < self.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::GroupId;

    #[test]
    fn the_layout_is_fixed() {
        let trim = Trim::before(b"hashhash\0\x02pksort").unwrap();
        assert_eq!(trim.first, b"hashhash\0\x02pk");
        let key = trim.key();
        assert_eq!(key, [&[0; 10][..], &[0xff; 9], b"hashhash\0\x02pksort"].concat());
        assert_eq!(Trim::of(Write { key: &key, item: None }), Some(trim));
        assert_eq!(Trim::of(Write { key: &key, item: Some(b"item") }), None);
        assert_eq!(Trim::of(Write { key: trim.end, item: None }), None);
    }

    #[test]
    fn a_trim_of_reserved_rows_can_keep_the_earliest() {
        let [kept, first, end] = [2, 3, 5].map(|position| rows::queue_key(GroupId(7), position));
        let trim = Trim::between(&first, &end).unwrap();
        assert!(!trim.covers(&kept) && trim.covers(&first));
        assert_eq!(trim.key(), [&HEAD[..], &end, &first].concat());
        assert_eq!(Trim::of(Write { key: &trim.key(), item: None }), Some(trim));
        assert_eq!(Trim::between(&rows::feed_key(GroupId(7), 3), &end), None);
    }

    #[test]
    fn a_trim_stays_in_its_sequence() {
        let key = |position| rows::feed_key(GroupId(7), position);
        let end = key(5);
        let trim = Trim::before(&end).unwrap();
        assert!(trim.covers(&key(0)) && trim.covers(&key(4)));
        assert!(!trim.covers(&end) && !trim.covers(&rows::retired_key(GroupId(7))));
        assert!(!rows::is_reserved(&trim.key()));
        for end in [&b""[..], b"hashhash\0", b"hashhash\0\0pk", b"hashhash\0\x03pk"] {
            assert_eq!(Trim::before(end), None);
        }
    }
}
