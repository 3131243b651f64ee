//! What a global table must end with: for each key, the highest value that any surviving region has ever applied.
//!
//! The model never forgets a tombstone, so it notices an item that returns after a purge.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::global::{Content, Version, Versioned};
use forebay_core::ids::Slot;
use forebay_core::key::{KeyRef, hash_hint};
use forebay_storage::store::ChosenEntry;

use super::NAMES;
use crate::indexes::compare::{Rows, name};

/// What the table's partition keys begin with, and no other table's.
pub(super) const KEY_PREFIX: &str = "global-";

#[derive(Debug, Default)]
struct Highest {
    /// Of the last write. A child's slots follow its parent's.
    slot: Slot,
    value: Option<Vec<u8>>,
}

/// By key and region.
#[derive(Debug, Default)]
pub(super) struct Model(BTreeMap<Vec<u8>, [Highest; 3]>);

/// The order of values, written apart from the product's.
fn rank(value: &[u8]) -> (Version, bool) {
    let Versioned { version, content } = Versioned::of(value);
    (version, matches!(content, Content::Tombstone { .. }))
}

fn is_item(value: &[u8]) -> bool {
    !rank(value).1
}

/// A write of the table, for traces.
pub(crate) fn describe(entry: &ChosenEntry) -> String {
    let value = entry.item.as_deref().map(|it| (rank(it), Versioned::of(it).written_micros()));
    format!("{} becomes {value:?} in group {}", name(&entry.key), entry.group)
}

impl Model {
    /// Whether a verification's `finding`, which names a key only by its hash, is about a key of the table.
    pub(super) fn has_key_with_hash_in(&self, finding: &str) -> bool {
        self.0.keys().any(|key| finding.contains(&format!("{:016x}", hash_hint(key))))
    }

    /// Whether `lost` is the only other region that has had a write, because the third has yet to be added.
    fn is_alone(&self, region: usize, lost: Option<usize>) -> bool {
        let third = lost.map(|lost| (0..NAMES.len()).sum::<usize>() - region - lost);
        third.is_some_and(|third| self.0.values().all(|it| it[third].slot == Slot::default()))
    }

    /// Returns whether the entry is a new write of the table. `lost` is another region, which is being removed.
    pub(super) fn applied(
        &mut self,
        region: usize,
        lost: Option<usize>,
        entry: &ChosenEntry,
    ) -> Result<bool, String> {
        let key = KeyRef::validate(&entry.key).ok().filter(|_| entry.key_digest.is_some());
        if !key.is_some_and(|key| key.partition_key().starts_with(KEY_PREFIX.as_bytes())) {
            return Ok(false);
        }
        // A replica without peers writes no versions, and so begins the key's history again.
        let is_plain = entry.item.as_deref().is_none_or(|it| rank(it) == Default::default());
        let begins_again = is_plain && self.is_alone(region, lost);
        let highest = &mut self.0.entry(entry.key.clone()).or_default()[region];
        if entry.slot <= highest.slot {
            return Ok(false);
        }
        highest.value.take_if(|_| begins_again);
        highest.slot = entry.slot;
        // Until the table is global, its writes have no versions.
        let old = highest.value.as_deref().filter(|old| rank(old) != Default::default());
        match (old, &entry.item) {
            (None, new) => highest.value.clone_from(new),
            (Some(old), Some(new)) if rank(new) > rank(old) => highest.value = Some(new.clone()),
            (Some(old), new) if is_item(old) || new.as_deref().is_some_and(is_item) => {
                let (key, new) = (name(&entry.key), new.as_deref().map(rank));
                return Err(format!(
                    "{} replaces {:?} of {key} with {new:?}",
                    NAMES[region],
                    rank(old)
                ));
            }
            (Some(_), _) => {}
        }
        Ok(true)
    }

    /// Compares a region's values with the model. Returns the number of items.
    pub(super) fn compare(
        &self,
        survivors: &BTreeSet<usize>,
        region: usize,
        rows: &Rows,
    ) -> Result<u64, String> {
        for (key, by_region) in &self.0 {
            let highest = survivors
                .iter()
                .filter_map(|it| by_region[*it].value.as_deref())
                .max_by_key(|it| rank(it));
            let (expected, found) =
                (highest.filter(|it| is_item(it)), rows.get(key).map(Vec::as_slice));
            if found.filter(|it| is_item(it)) != expected {
                let (found, highest) = (found.map(rank), highest.map(rank));
                return Err(format!(
                    "{} ends with {found:?} of {}, not {highest:?}",
                    NAMES[region],
                    name(key)
                ));
            }
        }
        Ok(rows.values().filter(|it| is_item(it)).count() as u64)
    }
}
