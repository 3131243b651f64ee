//! The on-disk format of a tree page.
//!
//! ```text
//! 0                40            40+8n                                     used        blocks*4096
//! ┌────────────────┬─────────────┬────────────────┬─────────┬─────────┬────┬───────────┐
//! │ header         │ n slots     │ common prefix  │ entry 0 │ entry 1 │ …  │ zeros     │
//! └────────────────┴─────────────┴────────────────┴─────────┴─────────┴────┴───────────┘
//! ```
//!
//! A binary search touches the slot array only: each slot carries a *hint*, the first four bytes
//! of the key after the prefix that all keys of the page share; only equal hints look at the entry.
//! Entries are packed in order without gaps, so [`validate`] can check every byte of the layout
//! once, when the page enters the cache, and readers then use it in place.
//!
//! Header (all pages, little-endian):
//!
//! | offset | bytes | field | meaning |
//! |---|---|---|---|
//! | 0 | 4 | crc | crc32 of the page from offset 4 to its end |
//! | 4 | 4 | magic | "FBpg" |
//! | 8 | 1 | version | 1 to 5; always 1 in overflow |
//! | 9 | 1 | kind | 1 leaf, 2 interior, 3 overflow |
//! | 10 | 2 | blocks | length of the page in blocks |
//! | 12 | 2 | shard | the shard whose file this is |
//! | 14 | 2 | count | entries (0 in overflow) |
//! | 16 | 8 | id | first block: with the shard, the page's place |
//! | 24 | 8 | birth | number of the checkpoint that wrote it |
//! | 32 | 4 | used | bytes in use, header included |
//! | 36 | 2 | prefix | bytes of the common prefix |
//! | 38 | 1 | level | 0 leaf, 1.. interior, 255 overflow |
//! | 39 | 1 | reserved | zero |
//!
//! Slot: hint u32, entry offset u16, and a u16 with the key's stored bytes (14 bits) and the entry's form (2 bits).
//! The module `entry` has the forms. An overflow extent has the item's bytes after the header.
//!
//! A separator is at most every key of its child and greater than every key to the left. After a subtree was deleted,
//! a page's first separator can be above its separator in the parent, and a tree's leftmost one need not be empty.
//!
//! A page is one block unless keys are so long that fewer than three entries would fit; then 2 or 4. A leaf of version
//! 2 may also hold [large entries](is_large_entry), and has 1 to 4 blocks. No child has a higher version than its tree's root.

use forebay_core::changes::rows;
use forebay_core::ids::ShardId;
use forebay_core::key::KEY_HEADER_BYTES;
use forebay_core::limits::{ENCODED_ITEM_BYTES_MAX, ENCODED_KEY_BYTES_MAX};

use super::{LEVEL_OVERFLOW, LEVELS_MAX, PageRef};
use crate::block::BLOCK_BYTES;

/// Bytes of the page header.
pub const HEADER_BYTES: usize = 40;
/// Bytes of a slot.
pub const SLOT_BYTES: usize = 8;
/// Bytes of an encoded `ChildRef`.
pub const CHILD_BYTES: usize = 48;
/// Bytes of a full leaf entry beside key suffix and item.
pub const LEAF_FIXED_BYTES: usize = 20;
/// Bytes that stand in a leaf entry for an overflow item.
pub const OVERFLOW_REF_BYTES: usize = 16;
/// First block that can be a page's: the superblocks are before it.
pub const PAGE_ID_FIRST: u64 = 2;
/// Behind every block that can be a page's, so that places and sums of them are in range: 2^47
/// blocks are more than any file holds, and as many as the space map can number.
pub const PAGE_ID_END: u64 = 1 << 47;
/// Largest tree page.
pub const PAGE_BLOCKS_MAX: usize = 4;
/// Largest overflow extent: the largest item encoding and the header.
pub const OVERFLOW_BLOCKS_MAX: usize =
    (ENCODED_ITEM_BYTES_MAX + HEADER_BYTES).div_ceil(BLOCK_BYTES);
/// An entry, slot included, that is larger than a third of a one-block page keeps its item in an
/// extent, unless it [is a large entry](is_large_entry). Three 1 KiB values share a page.
pub const ENTRY_BYTES_MAX: usize = (BLOCK_BYTES - HEADER_BYTES) / 3;
/// Three large entries fit the largest page.
const LARGE_ENTRY_BYTES_MAX: usize = (PAGE_BLOCKS_MAX * BLOCK_BYTES - HEADER_BYTES) / 3;
/// From version 2 on, an item that would fill less of its extent stays in the leaf.
const EXTENT_FILL_PERCENT_MIN: usize = 64;

const MAGIC: u32 = u32::from_le_bytes(*b"FBpg");
const VERSION: u8 = PageVersion::V5 as u8;
const OVERFLOW_BIT: u32 = 1 << 31;
pub(super) const PACKED_BIT: u32 = 1 << 30;
/// The item's length, in the field that has these two flags.
pub(super) const LENGTH_MASK: u32 = PACKED_BIT - 1;

const CRC: usize = 0;
const MAGIC_AT: usize = 4;
const VERSION_AT: usize = 8;
const KIND: usize = 9;
const BLOCKS: usize = 10;
const SHARD: usize = 12;
const COUNT: usize = 14;
const ID: usize = 16;
const BIRTH: usize = 24;
const USED: usize = 32;
const PREFIX: usize = 36;
const LEVEL: usize = 38;
const RESERVED: usize = 39;

const _: () = assert!(RESERVED + 1 == HEADER_BYTES);
const _: () = assert!(PAGE_BLOCKS_MAX * BLOCK_BYTES < 1 << 16, "slots hold 16-bit offsets");
const _: () = assert!(ENCODED_KEY_BYTES_MAX < 1 << FORM_SHIFT);
const _: () = assert!(
    3 * (SLOT_BYTES + CHILD_BYTES + ENCODED_KEY_BYTES_MAX + patch::BYTES_MAX)
        <= PAGE_BLOCKS_MAX * BLOCK_BYTES - HEADER_BYTES,
    "three of the longest separators fit the largest page"
);
const _: () = assert!(
    3 * (SLOT_BYTES + LEAF_FIXED_BYTES + OVERFLOW_REF_BYTES + ENCODED_KEY_BYTES_MAX)
        <= PAGE_BLOCKS_MAX * BLOCK_BYTES - HEADER_BYTES,
    "three entries with the longest keys fit the largest page"
);
const _: () = assert!(
    entry::SHORT_CHILD_BYTES + dead::Dead::BYTES_MAX <= CHILD_BYTES,
    "reservations for long separators cover a reference with marks"
);
const _: () = assert!(ENCODED_ITEM_BYTES_MAX < PACKED_BIT as usize);
const _: () = assert!(OVERFLOW_BLOCKS_MAX < 1 << 16);
const _: () = assert!(
    3 * (SLOT_BYTES + LEAF_FIXED_BYTES + 24 + 1024 + 128) <= BLOCK_BYTES - HEADER_BYTES,
    "three 1 KiB values with names and ordinary keys share a page"
);

pub(crate) mod dead;
pub(crate) mod entry;
pub(crate) mod patch;
mod validate;
mod view;

use entry::{FORM_SHIFT, Form};
pub use entry::{decode_child, encode_child};
pub use validate::{PageError, validate};
pub use view::PageView;
pub(crate) use view::Run;

/// The format of a tree page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PageVersion {
    /// Every release reads it.
    V1 = 1,
    /// Adds short entries and large ones.
    V2 = 2,
    /// Adds patches, and [pairs of reserved rows](is_paired_row).
    V3 = 3,
    /// Adds patches that insert and remove entries, and references that mark a leaf's dead entries.
    V4 = 4,
    /// Adds [packed items](super::pack).
    V5 = 5,
}

impl PageVersion {
    /// Of a validated page.
    #[must_use]
    pub fn of(bytes: &[u8]) -> PageVersion {
        match bytes[VERSION_AT] {
            1 => PageVersion::V1,
            2 => PageVersion::V2,
            3 => PageVersion::V3,
            4 => PageVersion::V4,
            _ => PageVersion::V5,
        }
    }
}

/// What a page is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageKind {
    /// Keys and items.
    Leaf,
    /// Separators and children.
    Interior,
    /// One big item.
    Overflow,
}

impl PageKind {
    fn code(self) -> u8 {
        match self {
            PageKind::Leaf => 1,
            PageKind::Interior => 2,
            PageKind::Overflow => 3,
        }
    }
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}
pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}
pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
pub(crate) fn u128_at(bytes: &[u8], at: usize) -> u128 {
    u128::from_le_bytes(bytes[at..at + 16].try_into().expect("sixteen bytes"))
}
pub(crate) fn put(bytes: &mut [u8], at: usize, field: &[u8]) {
    bytes[at..at + field.len()].copy_from_slice(field);
}

/// First four bytes of `suffix` as a number that orders as they do, short ones padded with zeros.
#[inline]
fn hint_of(suffix: &[u8]) -> u32 {
    if let Some(first) = suffix.first_chunk::<4>() {
        return u32::from_be_bytes(*first);
    }
    let mut four = [0; 4];
    four[..suffix.len()].copy_from_slice(suffix);
    u32::from_be_bytes(four)
}

/// The common start of two keys.
pub(crate) fn common_prefix_bytes(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(x, y)| x == y).count()
}

/// The shortest key that is greater than `left` and at most `right`: `right` cut after the first
/// byte that differs.
pub(crate) fn separator<'a>(left: &[u8], right: &'a [u8]) -> &'a [u8] {
    debug_assert!(left < right);
    &right[..common_prefix_bytes(left, right) + 1]
}

/// The item in a validated overflow extent.
#[inline]
#[must_use]
pub fn overflow_item(bytes: &[u8]) -> &[u8] {
    &bytes[HEADER_BYTES..u32_at(bytes, USED) as usize]
}

/// Blocks of the extent for an item of `item_bytes`.
#[must_use]
pub fn overflow_blocks(item_bytes: usize) -> usize {
    (HEADER_BYTES + item_bytes).div_ceil(BLOCK_BYTES)
}

/// Whether version 1 puts an item with this key in an extent. An item no longer than the
/// reference to one never goes there.
#[must_use]
pub fn goes_to_overflow(key_bytes: usize, item_bytes: usize) -> bool {
    SLOT_BYTES + LEAF_FIXED_BYTES + key_bytes + item_bytes > ENTRY_BYTES_MAX
        && item_bytes > OVERFLOW_REF_BYTES
}

/// Whether version 2 keeps an item in the leaf that version 1 would not: one of about 1.3 to 2.6 KB or 4.1 to 5.2 KB.
/// Reserved rows make no leaf wide, so that deleting them on a full disk needs no runs.
#[must_use]
pub fn is_large_entry(key: &[u8], item_bytes: usize) -> bool {
    goes_to_overflow(key.len(), item_bytes)
        && 100 * item_bytes < EXTENT_FILL_PERCENT_MIN * overflow_blocks(item_bytes) * BLOCK_BYTES
        && SLOT_BYTES + key.len() + item_bytes <= LARGE_ENTRY_BYTES_MAX
        && !rows::is_reserved(key)
}

/// Whether version 3 keeps a reserved row in the leaf, because two of its size share a block.
#[must_use]
pub fn is_paired_row(key: &[u8], row_bytes: usize) -> bool {
    rows::is_reserved(key) && HEADER_BYTES + 2 * (SLOT_BYTES + key.len() + row_bytes) <= BLOCK_BYTES
}

/// Where a page is to be written, for the builders.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) shard: ShardId,
    pub(crate) id: u64,
    pub(crate) birth: u64,
}

fn start_page(bytes: &mut [u8], place: Place, kind: PageKind, level: u8) {
    bytes[..HEADER_BYTES].fill(0);
    put(bytes, MAGIC_AT, &MAGIC.to_le_bytes());
    bytes[VERSION_AT] = PageVersion::V1 as u8;
    bytes[KIND] = kind.code();
    let blocks = u16::try_from(bytes.len() / BLOCK_BYTES).expect("a page is a small extent");
    put(bytes, BLOCKS, &blocks.to_le_bytes());
    put(bytes, SHARD, &place.shard.0.to_le_bytes());
    put(bytes, ID, &place.id.to_le_bytes());
    put(bytes, BIRTH, &place.birth.to_le_bytes());
    bytes[LEVEL] = level;
}

/// Zeroes the rest of the page and closes it with its checksum.
fn finish_page(bytes: &mut [u8], used: usize) -> PageRef {
    bytes[used..].fill(0);
    put(bytes, USED, &u32::try_from(used).expect("a page is a small extent").to_le_bytes());
    let crc = crc32fast::hash(&bytes[MAGIC_AT..]);
    put(bytes, CRC, &crc.to_le_bytes());
    PageRef { id: u64_at(bytes, ID), crc, blocks: u16_at(bytes, BLOCKS), level: bytes[LEVEL] }
}

/// Fills an overflow extent.
pub(crate) fn write_overflow(bytes: &mut [u8], place: Place, item: &[u8]) -> PageRef {
    assert_eq!(bytes.len() / BLOCK_BYTES, overflow_blocks(item.len()));
    start_page(bytes, place, PageKind::Overflow, LEVEL_OVERFLOW);
    put(bytes, HEADER_BYTES, item);
    finish_page(bytes, HEADER_BYTES + item.len())
}

/// Fills a tree page entry by entry; the caller has checked that they fit.
pub(crate) struct PageWriter<'b> {
    bytes: &'b mut [u8],
    prefix_bytes: usize,
    count: usize,
    written: usize,
    at: usize,
}

impl<'b> PageWriter<'b> {
    pub(crate) fn new(
        bytes: &'b mut [u8],
        place: Place,
        version: PageVersion,
        level: u8,
        count: usize,
        prefix: &[u8],
    ) -> PageWriter<'b> {
        assert!(usize::from(level) < LEVELS_MAX && count > 0);
        let kind = if level == 0 { PageKind::Leaf } else { PageKind::Interior };
        start_page(bytes, place, kind, level);
        bytes[VERSION_AT] = version as u8;
        put(bytes, COUNT, &u16::try_from(count).expect("entries of a page").to_le_bytes());
        put(bytes, PREFIX, &u16::try_from(prefix.len()).expect("a key").to_le_bytes());
        let prefix_at = HEADER_BYTES + count * SLOT_BYTES;
        put(bytes, prefix_at, prefix);
        let at = prefix_at + prefix.len();
        PageWriter { bytes, prefix_bytes: prefix.len(), count, written: 0, at }
    }

    /// Adds an entry: `fixed` stands before the key, and `tail` after it.
    pub(crate) fn push(&mut self, form: Form, fixed: &[u8], key: &[u8], tail: &[u8]) {
        let stored = if form.has_spans() { &key[..KEY_HEADER_BYTES] } else { key };
        let stored = stored.get(self.prefix_bytes..).unwrap_or_default();
        let slot = HEADER_BYTES + self.written * SLOT_BYTES;
        put(self.bytes, slot, &hint_of(&key[self.prefix_bytes..]).to_le_bytes());
        put(self.bytes, slot + 4, &(self.at as u16).to_le_bytes());
        put(
            self.bytes,
            slot + 6,
            &(stored.len() as u16 | (form as u16) << FORM_SHIFT).to_le_bytes(),
        );
        for part in [fixed, stored, tail] {
            put(self.bytes, self.at, part);
            self.at += part.len();
        }
        self.written += 1;
    }

    pub(crate) fn finish(self) -> PageRef {
        assert_eq!(self.written, self.count);
        finish_page(self.bytes, self.at)
    }
}

/// Fixed part of a full leaf entry.
pub(crate) fn leaf_body(digest: u128, item_bytes: u32, overflow: bool) -> [u8; LEAF_FIXED_BYTES] {
    let mut body = [0; LEAF_FIXED_BYTES];
    put(&mut body, 0, &digest.to_le_bytes());
    let flag = if overflow { OVERFLOW_BIT } else { 0 };
    put(&mut body, 16, &(item_bytes | flag).to_le_bytes());
    body
}

/// What stands in the entry for an overflow item.
pub(crate) fn overflow_tail(page: &PageRef) -> [u8; OVERFLOW_REF_BYTES] {
    let mut tail = [0; OVERFLOW_REF_BYTES];
    put(&mut tail, 0, &page.id.to_le_bytes());
    put(&mut tail, 8, &page.crc.to_le_bytes());
    put(&mut tail, 12, &page.blocks.to_le_bytes());
    tail
}

/// Makes a reference out of what a page says of itself, for `inspect`: it proves only that the
/// page is whole, not that any tree holds it. None if no tree could.
#[must_use]
pub fn self_reference(bytes: &[u8]) -> Option<PageRef> {
    if bytes.len() < BLOCK_BYTES || u32_at(bytes, MAGIC_AT) != MAGIC {
        return None;
    }
    let id = u64_at(bytes, ID);
    (PAGE_ID_FIRST..PAGE_ID_END).contains(&id).then(|| PageRef {
        id,
        crc: u32_at(bytes, CRC),
        blocks: u16_at(bytes, BLOCKS),
        level: bytes[LEVEL],
    })
}
