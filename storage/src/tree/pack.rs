//! *Packed items*: from page version 5 on, a merge can compress each new item alone, with a [`Dictionary`].
//!
//! A packed item has a full leaf entry with the whole key, so searches decode nothing. The fixed part has the plain
//! item's digest and length, and bit 30 of the length is set. The *body* follows the key. Integers are little-endian.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 2 | the dictionary's number on this shard |
//! | 2 | 2 | the item's size by DynamoDB's rule, so that counting needs no decoding |
//! | 4 | 2 + 2 | the offsets in the item of the key's two values; all ones for a value that was not cut out |
//! | 8 | | the rest of the item: a zstd frame of level 1, without its magic number and without a checksum |
//!
//! A body that is too large for a leaf is in an extent, after a copy of the fixed part.
//!
//! **Rule (plain totals).** Digests, counts and sizes are those of plain items, so replicas may differ in what they
//! pack, and in their dictionaries.
//!
//! **Rule (packed corruption).** Decoding writes no more than the stored length, and compares the digest. The merge
//! decodes each item that it has packed.

mod dictionary;
mod packer;
mod sample;

use std::ops::Range;

use forebay_core::global::stated_size;
use forebay_core::key::{KEY_HASH_BYTES, KEY_HEADER_BYTES};

use super::page::{LEAF_FIXED_BYTES, LENGTH_MASK, u16_at, u32_at, u128_at};

pub use dictionary::{Dictionaries, Dictionary, Undecodable};
pub use packer::Packer;
pub use sample::Sample;

/// Smaller items cannot pay for the entry's fixed part. So no tombstone is packed.
pub const ITEM_BYTES_MIN: usize = 64;
/// A larger item would take too long to decode in one turn.
pub const ITEM_BYTES_MAX: usize = 16 << 10;
/// The body's bytes before the frame.
pub(super) const HEAD_BYTES: usize = 8;
const NOT_CUT: u16 = u16::MAX;
/// Every zstd frame begins with these bytes.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const LEVEL: i32 = 1;

/// A packed item, in its page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packed<'a> {
    pub(super) fixed: &'a [u8; LEAF_FIXED_BYTES],
    pub(super) body: &'a [u8],
}

impl<'a> Packed<'a> {
    /// Stands for an extent that is too short. It has no frame, so it cannot be decoded.
    pub(super) const MALFORMED: Packed<'static> = Packed { fixed: &[0; _], body: &[0; HEAD_BYTES] };

    /// From a fixed part and the body after it. None if the bytes are too few.
    #[must_use]
    pub fn parse(bytes: &'a [u8]) -> Option<Packed<'a>> {
        let (fixed, body) = bytes.split_first_chunk()?;
        (body.len() >= HEAD_BYTES).then_some(Packed { fixed, body })
    }

    /// Bytes of the plain item.
    #[must_use]
    pub fn item_bytes(&self) -> usize {
        (u32_at(self.fixed, 16) & LENGTH_MASK) as usize
    }

    /// See [`stated_size`].
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        u16_at(self.body, 2).into()
    }

    /// Bytes of the body.
    #[must_use]
    pub fn packed_bytes(&self) -> usize {
        self.body.len()
    }

    /// The dictionary's number.
    #[must_use]
    pub fn dictionary(&self) -> u16 {
        u16_at(self.body, 0)
    }

    fn digest(&self) -> u128 {
        u128_at(self.fixed, 0)
    }

    fn offsets(&self) -> [u16; 2] {
        [u16_at(self.body, 4), u16_at(self.body, 6)]
    }
}

/// An item's bytes in a leaf or in an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored<'a> {
    /// It can be read in place.
    Plain(&'a [u8]),
    /// It has to be decoded.
    Packed(Packed<'a>),
}

fn size_field(item: &[u8]) -> u16 {
    stated_size(item).and_then(|size| size.try_into().ok()).unwrap_or(u16::MAX)
}

/// The partition key's value and the sort key's. Both are empty if this is not an item's key.
fn key_values(key: &[u8]) -> [&[u8]; 2] {
    let split = || {
        let (header, values) = key.split_at_checked(KEY_HEADER_BYTES)?;
        let length = u16::from_be_bytes([header[KEY_HASH_BYTES], header[KEY_HASH_BYTES + 1]]);
        values.split_at_checked(length.into())
    };
    split().unwrap_or_default().into()
}

/// The parts of an item that are cut out, in the item's order, with their bytes. None if they overlap or exceed it.
fn cuts(key: &[u8], offsets: [u16; 2], item_bytes: usize) -> Option<[(Range<usize>, &[u8]); 2]> {
    let values = key_values(key);
    let mut cuts = [0, 1].map(|i| match usize::from(offsets[i]) {
        _ if offsets[i] == NOT_CUT => (0..0, &[][..]),
        at => (at..at + values[i].len(), values[i]),
    });
    if cuts[0].0.end > cuts[1].0.start {
        cuts.swap(0, 1);
    }
    (cuts[0].0.end <= cuts[1].0.start && cuts[1].0.end <= item_bytes).then_some(cuts)
}
