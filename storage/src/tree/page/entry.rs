//! The layouts of a page's entries. Each slot names its entry's [`Form`]; version 1 has only [`Form::Full`].
//!
//! An entry is a fixed part, the key's stored bytes, and in a leaf the item. Integers are little-endian.
//!
//! | form | page | fixed part | after the key |
//! |---|---|---|---|
//! | 0 | leaf | digest u128, item length u32 (bit 31: overflow; bit 30, from version 5 on: [packed](crate::tree::pack)) | the item, or its packed body; or extent id u64, crc u32, blocks u16, zero u16 |
//! | 1 | leaf | nothing | the item, up to the next entry |
//! | 2, 3 | leaf | one or two spans: offset in the item u16, length u16 | the item, up to the next entry |
//! | 0 | interior | id u48, wide leaves u16, items u64, bytes u64, digest u128, crc u32, blocks u16, level u8, zero u8 | at level 2, from version 3 on: a [patch](super::patch) |
//! | 1 | level 1 | id u40, blocks u8, items u16, crc u32, bytes u32, digest u128 | from version 4 on: the leaf's [dead entries](super::dead) |
//!
//! An item has its key's values among its attributes. An entry with spans stores only the key's first
//! [`KEY_HEADER_BYTES`], less the page's prefix, and the spans name the rest. So the item stays contiguous, and is
//! sent from the page. Forms 1 to 3 of a leaf have no digest, because hashing the item gives it.

use forebay_core::key::{KEY_HASH_BYTES, KEY_HEADER_BYTES};

use super::{
    CHILD_BYTES, LEAF_FIXED_BYTES, PAGE_BLOCKS_MAX, PAGE_ID_END, PAGE_ID_FIRST, put, u16_at,
    u32_at, u64_at, u128_at,
};
use crate::tree::{ChildRef, LEVELS_MAX, PageRef, Totals};

pub(super) const SHORT_CHILD_BYTES: usize = 32;
/// See [`offset_of`].
const CANDIDATES_MAX: usize = 16;
const SHORT_ID_END: u64 = 1 << 40;
pub(super) const SPAN_BYTES: usize = 4;
/// The form's place in the slot's last field. The bits below count the key's stored bytes.
pub(super) const FORM_SHIFT: u32 = 14;

/// The layout of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Full = 0,
    Short = 1,
    OneSpan = 2,
    TwoSpans = 3,
}

impl Form {
    /// The form and the key's stored bytes, from a slot's last field.
    #[inline]
    pub(super) fn of_slot(field: u16) -> (Form, usize) {
        let form = match field >> FORM_SHIFT {
            0 => Form::Full,
            1 => Form::Short,
            2 => Form::OneSpan,
            _ => Form::TwoSpans,
        };
        (form, usize::from(field & ((1 << FORM_SHIFT) - 1)))
    }

    #[inline]
    pub(crate) fn has_spans(self) -> bool {
        matches!(self, Form::OneSpan | Form::TwoSpans)
    }

    #[inline]
    pub(crate) fn fixed_bytes(self, level: u8) -> usize {
        match (self, level) {
            (Form::Full, 0) => LEAF_FIXED_BYTES,
            (_, 0) => (self as usize - 1) * SPAN_BYTES,
            (Form::Full, _) => CHILD_BYTES,
            _ => SHORT_CHILD_BYTES,
        }
    }
}

/// The smallest form for an inline item, and its spans. Any equal bytes serve, so the item's encoding is irrelevant.
pub(crate) fn find_spans(key: &[u8], item: &[u8]) -> (Form, [u8; 2 * SPAN_BYTES]) {
    let find = || {
        let (header, values) = key.split_at_checked(KEY_HEADER_BYTES)?;
        let length = u16::from_be_bytes([header[KEY_HASH_BYTES], header[KEY_HASH_BYTES + 1]]);
        let (partition, sort) = values.split_at_checked(length.into())?;
        let form = if sort.is_empty() { Form::OneSpan } else { Form::TwoSpans };
        if partition.is_empty() || values.len() <= form.fixed_bytes(0) {
            return None;
        }
        let mut spans = [0; 2 * SPAN_BYTES];
        for (at, value) in [(0, partition), (SPAN_BYTES, sort)] {
            let offset = offset_of(value, item)?;
            put(&mut spans, at, &u16::try_from(offset).ok()?.to_le_bytes());
            put(&mut spans, at + 2, &(value.len() as u16).to_le_bytes());
        }
        Some((form, spans))
    };
    find().unwrap_or((Form::Short, [0; _]))
}

/// Where `value` first occurs. Trying a few candidates costs less than preparing a search with a linear worst case.
pub(crate) fn offset_of(value: &[u8], item: &[u8]) -> Option<usize> {
    let Some(last) = value.last() else { return Some(0) };
    let mut starts = memchr::memchr_iter(*last, item.get(value.len() - 1..)?);
    let found = starts.by_ref().take(CANDIDATES_MAX).find(|at| item[*at..].starts_with(value));
    found.or_else(|| starts.next().and_then(|_| memchr::memmem::find(item, value)))
}

/// The key's bytes that `spans` name, without those in the page's prefix. None if they do not exist.
#[inline]
pub(super) fn spanned<'a>(
    spans: &[u8],
    item: &'a [u8],
    prefix_bytes: usize,
) -> Option<[&'a [u8]; 2]> {
    let mut parts: [&[u8]; 2] = [&[]; 2];
    let mut in_prefix = prefix_bytes.saturating_sub(KEY_HEADER_BYTES);
    for (part, span) in parts.iter_mut().zip(spans.as_chunks::<SPAN_BYTES>().0) {
        let (offset, length) = (usize::from(u16_at(span, 0)), usize::from(u16_at(span, 2)));
        let skipped = in_prefix.min(length);
        *part = item.get(offset + skipped..offset + length)?;
        in_prefix -= skipped;
    }
    (in_prefix == 0).then_some(parts)
}

/// Writes a child reference in its full form.
#[must_use]
pub fn encode_child(child: &ChildRef) -> [u8; CHILD_BYTES] {
    let mut bytes = [0; CHILD_BYTES];
    put(&mut bytes, 0, &child.page.id.to_le_bytes());
    put(&mut bytes, 6, &child.wide_leaves.to_le_bytes());
    put(&mut bytes, 8, &child.totals.items.to_le_bytes());
    put(&mut bytes, 16, &child.totals.bytes.to_le_bytes());
    put(&mut bytes, 24, &child.totals.digest.to_le_bytes());
    put(&mut bytes, 40, &child.page.crc.to_le_bytes());
    put(&mut bytes, 44, &child.page.blocks.to_le_bytes());
    bytes[46] = child.page.level;
    bytes
}

/// Writes a child reference in its short form, if it has one.
pub(crate) fn encode_short_child(child: &ChildRef) -> Option<[u8; SHORT_CHILD_BYTES]> {
    let mut bytes = [0; SHORT_CHILD_BYTES];
    put(&mut bytes, 0, &child.page.id.to_le_bytes());
    bytes[5] = child.page.blocks as u8;
    put(&mut bytes, 6, &u16::try_from(child.totals.items).ok()?.to_le_bytes());
    put(&mut bytes, 8, &child.page.crc.to_le_bytes());
    put(&mut bytes, 12, &u32::try_from(child.totals.bytes).ok()?.to_le_bytes());
    put(&mut bytes, 16, &child.totals.digest.to_le_bytes());
    (child.page.level == 0 && child.page.id < SHORT_ID_END).then_some(bytes)
}

/// Reads a child reference in its full form; None if it cannot be one.
#[must_use]
pub fn decode_child(bytes: &[u8; CHILD_BYTES]) -> Option<ChildRef> {
    checked_child(Form::Full, bytes)
}

pub(super) fn checked_child(form: Form, bytes: &[u8]) -> Option<ChildRef> {
    let child = child(form, bytes);
    let sound = (1..=PAGE_BLOCKS_MAX).contains(&usize::from(child.page.blocks))
        && usize::from(child.page.level) < LEVELS_MAX
        && (PAGE_ID_FIRST..PAGE_ID_END).contains(&child.page.id)
        && (child.page.level > 0 || child.wide_leaves == 0)
        && (form == Form::Short || form == Form::Full && bytes[47] == 0);
    sound.then_some(child)
}

/// The reference at the start of `bytes`.
#[inline]
pub(crate) fn child(form: Form, bytes: &[u8]) -> ChildRef {
    let page = child_page(form, bytes);
    let (wide_leaves, items, bytes, digest) = match form {
        Form::Full => (u16_at(bytes, 6), u64_at(bytes, 8), u64_at(bytes, 16), u128_at(bytes, 24)),
        _ => (0, u16_at(bytes, 6).into(), u32_at(bytes, 12).into(), u128_at(bytes, 16)),
    };
    ChildRef { page, totals: Totals { items, bytes, digest }, wide_leaves }
}

#[inline]
pub(super) fn child_page(form: Form, bytes: &[u8]) -> PageRef {
    let (id_end, crc, blocks, level) = match form {
        Form::Full => (1 << 48, u32_at(bytes, 40), u16_at(bytes, 44), bytes[46]),
        _ => (SHORT_ID_END, u32_at(bytes, 8), bytes[5].into(), 0),
    };
    PageRef { id: u64_at(bytes, 0) & (id_end - 1), crc, blocks, level }
}

#[cfg(test)]
mod tests {
    use crate::sim_disk::SimRandom;

    #[test]
    fn a_value_is_found_where_it_first_occurs() {
        let mut random = SimRandom::new(1);
        for round in 0..2_000 {
            let [value, item] = [round % 9, round % 200]
                .map(|bytes| Vec::from_iter((0..bytes).map(|_| random.below(2) as u8)));
            assert_eq!(super::offset_of(&value, &item), memchr::memmem::find(&item, &value));
        }
    }
}
