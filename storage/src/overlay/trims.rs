//! The key ranges that a generation's [trims](forebay_core::trim) have deleted.
//!
//! A range hides every row in it: those of its own generation, of the older one, and of the tree. A later write takes
//! its key out of the range. So readers and the merge skip a range with one seek, and compare no slots.
//!
//! Invariant: a group's ranges are disjoint, and none is empty.

use std::collections::BTreeMap;
use std::ops::Bound;

use forebay_core::changes::rows;
use forebay_core::ids::{IdMap, Slot};

use super::Overlay;

/// A range whose keys are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trimmed<'a> {
    /// Inclusive.
    pub first: &'a [u8],
    /// Exclusive.
    pub end: &'a [u8],
    /// Of a trim that deleted all of them, after their last write.
    pub slot: Slot,
}

/// The first key and the slot of each range, by its end.
type Ranges = BTreeMap<Vec<u8>, (Vec<u8>, Slot)>;

/// The trimmed key ranges of one generation.
#[derive(Default)]
pub(super) struct Trims {
    groups: IdMap<u32, Ranges>,
    len: usize,
    /// About how many of the generation's keys are in the ranges.
    pub(super) hidden_keys: usize,
}

impl Trims {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The first range that ends after `key`.
    #[inline]
    fn next(&self, group: u32, key: &[u8]) -> Option<Trimmed<'_>> {
        if self.len == 0 {
            return None;
        }
        let ranges = self.groups.get(&group)?;
        // Items and new records follow the trimmed records.
        ranges.last_key_value().filter(|(end, _)| key < &end[..])?;
        let (end, (first, slot)) =
            ranges.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next()?;
        Some(Trimmed { first, end, slot: *slot })
    }

    #[inline]
    pub(super) fn covering(&self, group: u32, key: &[u8]) -> Option<Trimmed<'_>> {
        self.next(group, key).filter(|range| range.first <= key)
    }

    /// Whether a range ends after the bound.
    pub(super) fn any_after(&self, group: u32, from: Bound<&[u8]>) -> bool {
        match from {
            Bound::Included(key) | Bound::Excluded(key) => self.next(group, key).is_some(),
            Bound::Unbounded => self.next(group, &[]).is_some(),
        }
    }

    fn insert(&mut self, group: u32, first: &[u8], end: &[u8], slot: Slot) {
        if first < end {
            self.groups.entry(group).or_default().insert(end.to_vec(), (first.to_vec(), slot));
            self.len += 1;
        }
    }

    /// Takes the keys from `from` on and before `to` out of the ranges, and returns those parts.
    pub(super) fn remove(&mut self, group: u32, from: &[u8], to: Option<&[u8]>) -> Ranges {
        let mut removed = Ranges::new();
        while let Some(Trimmed { first, end, slot }) = self.next(group, from)
            && to.is_none_or(|to| first.max(from) < to)
        {
            let (first, end) = (first.to_vec(), end.to_vec());
            self.groups.get_mut(&group).expect("it has this range").remove(&end);
            self.len -= 1;
            let part_end = to.map_or(&end[..], |to| to.min(&end[..]));
            self.insert(group, &first, from, slot);
            self.insert(group, part_end, &end, slot);
            removed.insert(part_end.to_vec(), (from.max(&first[..]).to_vec(), slot));
        }
        removed
    }
}

impl Overlay {
    /// Deletes a range of a group's keys. Parts that were trimmed up to the slot `marked` keep their slots.
    pub fn trim(&mut self, group: u32, range: Trimmed<'_>, marked: Option<Slot>) {
        let Trimmed { first, end, slot } = range;
        let (trims, index) = (&mut self.active.trims, &self.active.index);
        // A log's consecutive trims become one range. Among items, the neighbour could be another group's.
        let ranges = trims.groups.get(&group).filter(|_| rows::is_reserved(first));
        let joined = ranges.and_then(|ranges| Some(ranges.get(first)?.0.clone()));
        let mut first = joined.as_deref().unwrap_or(first);
        let earlier = trims.remove(group, first, Some(end));
        let new = Bound::Included(earlier.last_key_value().map_or(first, |(end, _)| &end[..]));
        trims.hidden_keys += index.count(index.span(&self.arena, group, new, Bound::Excluded(end)));
        for (part_end, (part_first, part_slot)) in &earlier {
            if marked.is_some_and(|marked| *part_slot <= marked && marked < slot) {
                trims.insert(group, first, part_first, slot);
                trims.insert(group, part_first, part_end, *part_slot);
                first = part_end;
            }
        }
        trims.insert(group, first, end, slot);
    }

    /// The active generation's range that contains the key.
    #[must_use]
    pub fn active_trim(&self, group: u32, key: &[u8]) -> Option<Trimmed<'_>> {
        self.active.trims.covering(group, key)
    }

    /// A range of either generation that contains the key, and so hides it in the tree.
    #[must_use]
    pub fn trimmed(&self, group: u32, key: &[u8]) -> Option<Trimmed<'_>> {
        self.active_trim(group, key).or_else(|| self.frozen.trims.covering(group, key))
    }

    /// The frozen generation's first range that ends after `key`.
    #[must_use]
    pub fn next_frozen_trim(&self, group: u32, key: &[u8]) -> Option<Trimmed<'_>> {
        self.frozen.trims.next(group, key)
    }
}
