//! Reduces a change's old image to what the partition's consumers need.
//!
//! Only a stream with old images needs the entire item. An index needs to know whether its projection has changed, and
//! then its old key. Other streams need to know that there was an item, and other regions need nothing.

use std::cmp::Ordering;

use super::{BaseConfig, Change};
use crate::item::{ItemRef, ItemWriter};

/// An item with more attributes is kept, so that the pump compares it with each projection, and not the shard.
const ATTRIBUTES_MAX: usize = 256;

/// The ids of the index tables that a change may alter, 8 bytes each. An index that is added later is not among them,
/// and gets the item from its backfill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedIndexes<'a>(pub(super) &'a [[u8; 8]]);

impl ChangedIndexes<'_> {
    /// Whether the index with this table needs the change.
    #[must_use]
    pub fn contains(self, table: u64) -> bool {
        self.0.contains(&table.to_le_bytes())
    }
}

/// Reusable space for a reduced image.
#[derive(Debug, Default)]
pub(super) struct Reduced {
    tables: Vec<[u8; 8]>,
    keys: Vec<u8>,
}

impl Reduced {
    /// The change with only the changed indexes' keys in its old image. None if the entire image is needed, or smaller.
    pub(super) fn of<'a>(
        &'a mut self,
        config: &BaseConfig,
        change: Change<'a>,
    ) -> Option<Change<'a>> {
        let old = ItemRef::trusted(change.old?);
        let new = change.new_image().map(ItemRef::trusted);
        let is_wide = |item: ItemRef<'_>| item.iter_encoded().nth(ATTRIBUTES_MAX).is_some();
        if change.stream.is_some_and(|(view, _)| view.has_old_image())
            || is_wide(old)
            || new.is_some_and(is_wide)
        {
            return None;
        }
        self.tables.clear();
        for name in changed_names(old, new) {
            for target in &config.indexes {
                // A local index stores entire items.
                if !ChangedIndexes(&self.tables).contains(target.table)
                    && (target.index.is_local || target.index.projects(&config.schema, name))
                {
                    self.tables.push(target.table.to_le_bytes());
                }
            }
        }
        let changed = ChangedIndexes(&self.tables);
        let is_key = |name: &str| {
            let mut indexes = config.indexes.iter().filter(|it| changed.contains(it.table));
            indexes.any(|it| it.index.is_keyed_by(name))
        };
        self.keys.clear();
        let mut keys = ItemWriter::new(&mut self.keys);
        for (name, value) in old.iter_encoded().filter(|(name, _)| is_key(name)) {
            keys.push_encoded(name, value).ok()?;
        }
        let keys = keys.finish().ok()?;
        let is_smaller = keys.len() + 4 + size_of_val(changed.0) < old.bytes().len();
        is_smaller.then_some(Change { old: Some(keys), changed_indexes: Some(changed), ..change })
    }
}

/// The attributes that were added, removed or changed. Both items are sorted by name.
fn changed_names<'a>(old: ItemRef<'a>, new: Option<ItemRef<'a>>) -> impl Iterator<Item = &'a str> {
    let mut old = old.iter_encoded().peekable();
    let mut new = new.into_iter().flat_map(|it| it.iter_encoded()).peekable();
    std::iter::from_fn(move || {
        loop {
            let order = old.peek().zip(new.peek()).map_or(Ordering::Equal, |(a, b)| a.0.cmp(b.0));
            let (before, after) = (old.next_if(|_| order.is_le()), new.next_if(|_| order.is_ge()));
            let (name, _) = before.or(after)?;
            if before != after {
                return Some(name);
            }
        }
    })
}
