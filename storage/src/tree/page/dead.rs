//! *Dead entries*: a leaf's reference marks the entries that were deleted since the leaf was written, or that a split
//! has moved to another leaf. So a delete rewrites no leaf, and a split writes only the half with the new entry.
//!
//! ```text
//!   level 1    [ a │ b + dead 010 │ c ]      b's checksum, and the totals of its live entries
//!   level 0         [ x  y  z ]              page b stays as it is, on disk and in the cache
//! ```
//!
//! The marks are a leaf's patch. They follow the key of its reference in a page of version 4, or are part of an
//! [edit](super::patch). Bit `i` of their little-endian number marks the entry in slot `i`. They take up to eight
//! bytes, of which the last is not zero.
//!
//! A marked entry has no extent, and a leaf has a live entry. A root has no marks.
//!
//! **Rule (dead entries).** No reader sees a dead entry: every walk reads a leaf
//! [with its marks](super::PageView::new), and the view then has only the live entries.

/// A leaf's dead entries, by their slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dead(u64);

impl Dead {
    /// The longest encoding.
    pub(crate) const BYTES_MAX: usize = 8;

    /// Whether these bytes are an encoding.
    pub(super) fn is_valid(bytes: &[u8]) -> bool {
        bytes.len() <= Dead::BYTES_MAX && bytes.last() != Some(&0)
    }

    #[inline]
    pub(crate) fn decode(bytes: &[u8]) -> Dead {
        Dead(bytes.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte)))
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0.to_le_bytes()[..self.end().div_ceil(8)]);
    }

    /// These and the entry in `slot`. None if that lies beyond the marks.
    pub(super) fn with(self, slot: usize) -> Option<Dead> {
        Some(Dead(self.0 | 1_u64.checked_shl(slot.try_into().ok()?)?))
    }

    #[inline]
    pub(super) fn count(self) -> usize {
        self.0.count_ones() as usize
    }

    /// The slot after the last dead one.
    pub(super) fn end(self) -> usize {
        (u64::BITS - self.0.leading_zeros()) as usize
    }

    /// The dead slots, ascending.
    #[inline]
    pub(super) fn slots(self) -> impl Iterator<Item = usize> {
        let mut bits = self.0;
        std::iter::from_fn(move || {
            let slot = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
            bits &= bits - 1;
            Some(slot)
        })
    }

    /// The slot of live entry `i`.
    #[inline]
    pub(super) fn slot_of(self, i: usize) -> usize {
        self.slots().fold(i, |slot, dead| slot + usize::from(dead <= slot))
    }

    /// Turns what a search has `found` among the slots into a place among the live entries.
    #[inline]
    pub(super) fn search(self, found: Result<usize, usize>) -> Result<usize, usize> {
        let (Ok(slot) | Err(slot)) = found;
        let from_slot = self.0.checked_shr(slot as u32).unwrap_or(0);
        let place = slot - (self.count() - from_slot.count_ones() as usize);
        if found.is_ok() && from_slot & 1 == 0 { Ok(place) } else { Err(place) }
    }
}
