//! Validates a page that was read from the device.

use forebay_core::ids::ShardId;
use forebay_core::key::KEY_HEADER_BYTES;
use forebay_core::limits::{ENCODED_ITEM_BYTES_MAX, ENCODED_KEY_BYTES_MAX};

use super::entry::{Form, checked_child, spanned};
use super::{
    BLOCKS, COUNT, CRC, HEADER_BYTES, ID, KIND, LENGTH_MASK, LEVEL, MAGIC, MAGIC_AT, OVERFLOW_BIT,
    OVERFLOW_REF_BYTES, PACKED_BIT, PAGE_BLOCKS_MAX, PAGE_ID_END, PAGE_ID_FIRST, PREFIX, PageKind,
    PageVersion, RESERVED, SHARD, SLOT_BYTES, USED, VERSION, VERSION_AT, hint_of, overflow_blocks,
    patch, u16_at, u32_at, u64_at,
};
use crate::block::BLOCK_BYTES;
use crate::tree::{LEVEL_OVERFLOW, LEVELS_MAX, PageRef, pack};

/// Why bytes are not the page that a reference names. Each is damage: repair from a peer, and
/// suspect the device (or, for a wrong place, its firmware).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    /// The checksum of the bytes, or the one that the reference names, differs.
    #[error(
        "page {id}: expected checksum {expected:#010x}, stored {stored:#010x}, found {found:#010x}"
    )]
    Checksum {
        /// First block of the page.
        id: u64,
        /// What the reference says.
        expected: u32,
        /// What the page says of itself.
        stored: u32,
        /// What its bytes give.
        found: u32,
    },
    /// A format of a later program. Not damage: run that program.
    #[error("page {id}: format version {found} is newer than this binary's {VERSION}")]
    NewerVersion {
        /// First block of the page.
        id: u64,
        /// The page's version.
        found: u8,
    },
    /// A page written for another place, shard or size (a misdirected write or read).
    #[error(
        "page {id} of shard {shard}: the bytes are of page {found_id}, shard {found_shard}, {found_blocks} blocks"
    )]
    Misplaced {
        /// First block of the page expected.
        id: u64,
        /// Shard expected.
        shard: u16,
        /// First block that the bytes name.
        found_id: u64,
        /// Shard that the bytes name.
        found_shard: u16,
        /// Size that the bytes name.
        found_blocks: u16,
    },
    /// The checksum holds but the contents break the format at this byte: a bug of the writer.
    #[error("page {id}: malformed at byte {at}")]
    Malformed {
        /// First block of the page.
        id: u64,
        /// Offset of the first field found wrong.
        at: u32,
    },
}

/// Checks everything about bytes that a device gave for `expected`, so that they can be read in
/// place from then on. The reference's checksum covers all of it; the rest tells a misdirected
/// write from a flipped bit, and a writer's bug from both.
///
/// # Errors
/// The first thing found wrong.
pub fn validate(bytes: &[u8], expected: &PageRef, shard: ShardId) -> Result<(), PageError> {
    let id = expected.id;
    assert_eq!(bytes.len(), usize::from(expected.blocks) * BLOCK_BYTES);
    let (stored, found) = (u32_at(bytes, CRC), crc32fast::hash(&bytes[MAGIC_AT..]));
    if stored == found
        && (u64_at(bytes, ID) != id
            || u16_at(bytes, SHARD) != shard.0
            || u16_at(bytes, BLOCKS) != expected.blocks)
        && u32_at(bytes, MAGIC_AT) == MAGIC
    {
        return Err(PageError::Misplaced {
            id,
            shard: shard.0,
            found_id: u64_at(bytes, ID),
            found_shard: u16_at(bytes, SHARD),
            found_blocks: u16_at(bytes, BLOCKS),
        });
    }
    if stored != found || stored != expected.crc {
        return Err(PageError::Checksum { id, expected: expected.crc, stored, found });
    }
    let malformed = |at: usize| PageError::Malformed { id, at: at as u32 };
    let check = |sound: bool, at: usize| if sound { Ok(()) } else { Err(malformed(at)) };
    check(u32_at(bytes, MAGIC_AT) == MAGIC, MAGIC_AT)?;
    if bytes[VERSION_AT] > VERSION {
        return Err(PageError::NewerVersion { id, found: bytes[VERSION_AT] });
    }
    check(bytes[VERSION_AT] > 0, VERSION_AT)?;
    check(bytes[RESERVED] == 0, RESERVED)?;
    check(bytes[LEVEL] == expected.level, LEVEL)?;
    let used = u32_at(bytes, USED) as usize;
    check((HEADER_BYTES..=bytes.len()).contains(&used), USED)?;
    if expected.level == LEVEL_OVERFLOW {
        check(PageVersion::of(bytes) == PageVersion::V1, VERSION_AT)?;
        check(bytes[KIND] == PageKind::Overflow.code(), KIND)?;
        check(u16_at(bytes, COUNT) == 0, COUNT)?;
        check(u16_at(bytes, PREFIX) == 0, PREFIX)?;
        return check(overflow_blocks(used - HEADER_BYTES) == bytes.len() / BLOCK_BYTES, USED);
    }
    validate_entries(bytes, expected, used, malformed)
}

fn validate_entries(
    bytes: &[u8],
    expected: &PageRef,
    used: usize,
    malformed: impl Fn(usize) -> PageError,
) -> Result<(), PageError> {
    let check = |sound: bool, at: usize| if sound { Ok(()) } else { Err(malformed(at)) };
    let leaf = expected.level == 0;
    let kind = if leaf { PageKind::Leaf } else { PageKind::Interior };
    check(bytes[KIND] == kind.code(), KIND)?;
    check(usize::from(expected.level) < LEVELS_MAX, LEVEL)?;
    let is_v2 = PageVersion::of(bytes) >= PageVersion::V2;
    check(usize::from(expected.blocks) <= PAGE_BLOCKS_MAX, BLOCKS)?;
    check(expected.blocks != 3 || is_v2 && leaf, BLOCKS)?;
    let count = usize::from(u16_at(bytes, COUNT));
    let prefix_bytes = usize::from(u16_at(bytes, PREFIX));
    check(count > 0, COUNT)?;
    let mut at = HEADER_BYTES + count * SLOT_BYTES + prefix_bytes;
    check(at <= used, PREFIX)?;
    let slots_end = at - prefix_bytes;
    let prefix = &bytes[slots_end..at];
    let mut last: Option<(u32, [&[u8]; 3])> = None;
    for slot in (HEADER_BYTES..slots_end).step_by(SLOT_BYTES) {
        check(usize::from(u16_at(bytes, slot + 4)) == at, slot + 4)?;
        let next = slot + SLOT_BYTES;
        let end = if next < slots_end { usize::from(u16_at(bytes, next + 4)) } else { used };
        let (form, key_bytes) = Form::of_slot(u16_at(bytes, slot + 6));
        check(form == Form::Full || is_v2, slot + 7)?;
        let key_at = at + form.fixed_bytes(expected.level);
        let tail_at = key_at + key_bytes;
        check(tail_at <= end && end <= used, slot + 6)?;
        let (fixed, tail) = (&bytes[at..key_at], &bytes[tail_at..end]);
        let mut suffix = [&bytes[key_at..tail_at], &[], &[]];
        if !leaf {
            let child = checked_child(form, fixed).ok_or_else(|| malformed(at))?;
            check(child.page.level + 1 == expected.level && (is_v2 || child.wide_leaves == 0), at)?;
            check(tail.is_empty() || child.page.level > 0 || form == Form::Short, tail_at)?;
            check(patch::is_valid(tail, child.page.level, PageVersion::of(bytes)), tail_at)?;
        } else if form == Form::Full {
            let length = u32_at(fixed, 16);
            check(length & PACKED_BIT == 0 || PageVersion::of(bytes) >= PageVersion::V5, at + 16)?;
            check(is_item_of(length, tail), at + 16)?;
        } else if form.has_spans() {
            check(key_bytes == KEY_HEADER_BYTES.saturating_sub(prefix_bytes), slot + 6)?;
            [suffix[1], suffix[2]] =
                spanned(fixed, tail, prefix_bytes).ok_or_else(|| malformed(at))?;
            check(spans_match_prefix(fixed, tail, prefix), at)?;
        }
        let suffix_bytes: usize = suffix.iter().map(|part| part.len()).sum();
        check(prefix_bytes + suffix_bytes <= ENCODED_KEY_BYTES_MAX, slot + 6)?;
        let hint = hint_of_parts(suffix);
        check(u32_at(bytes, slot) == hint, slot)?;
        let ascends = last.is_none_or(|(last_hint, last)| {
            last_hint < hint || last.into_iter().flatten().lt(suffix.into_iter().flatten())
        });
        check(ascends, key_at)?;
        (last, at) = (Some((hint, suffix)), end);
    }
    Ok(())
}

/// Whether `tail` is the item, or the reference to it, that a full entry's `length` announces.
fn is_item_of(length: u32, tail: &[u8]) -> bool {
    let (item_bytes, is_packed) = ((length & LENGTH_MASK) as usize, length & PACKED_BIT != 0);
    if is_packed && !(pack::ITEM_BYTES_MIN..=pack::ITEM_BYTES_MAX).contains(&item_bytes) {
        return false;
    }
    if length & OVERFLOW_BIT == 0 {
        return if is_packed { tail.len() >= pack::HEAD_BYTES } else { item_bytes == tail.len() };
    }
    let blocks_max = overflow_blocks(item_bytes);
    let blocks = if is_packed { 1 } else { blocks_max }..=blocks_max;
    tail.len() == OVERFLOW_REF_BYTES
        && item_bytes <= ENCODED_ITEM_BYTES_MAX
        && (PAGE_ID_FIRST..PAGE_ID_END).contains(&u64_at(tail, 0))
        && blocks.contains(&u16_at(tail, 12).into())
        && u16_at(tail, 14) == 0
}

/// A merge copies spans to a page whose prefix may be shorter, so they must name the prefix's bytes too.
fn spans_match_prefix(spans: &[u8], item: &[u8], prefix: &[u8]) -> bool {
    let Some(values) = prefix.get(KEY_HEADER_BYTES..) else { return true };
    spanned(spans, item, 0).is_some_and(|[partition, sort]| {
        let (head, rest) = values.split_at(partition.len().min(values.len()));
        partition.starts_with(head) && sort.starts_with(rest)
    })
}

fn hint_of_parts(parts: [&[u8]; 3]) -> u32 {
    if parts[0].len() >= 4 || parts[1].is_empty() && parts[2].is_empty() {
        return hint_of(parts[0]);
    }
    let mut bytes = parts.into_iter().flatten();
    hint_of(&[(); 4].map(|()| bytes.next().copied().unwrap_or(0)))
}
