//! Finds a split point with about half of a tree's bytes on each side.
//!
//! ```text
//!   root       [ 30 MB │ 40 MB │ 20 MB ]     half is at 45 MB: in the second child, 15 MB from its start
//!   interior          [ 9 │ 9 │ 9 │ 9 … ]    and so on down to the entry in which it lies
//! ```
//!
//! Child pointers carry the sizes, so the search reads one path of pages per candidate. It prefers a point
//! between two hashes, which keeps the items of a partition key together, as long as each side gets a quarter.
//! Otherwise one partition key has most of the bytes, and the point follows one of its items.

use forebay_core::key::{KeyRef, hash_hint};
use forebay_core::routing::Separator;

use super::page::PageView;
use super::{PageRef, Totals, TreeRef};
use crate::cache::PageCache;

/// Parts of the whole that each side should keep at least: one of so many.
const PARTS: u64 = 4;

/// The result of a search for a split point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Middle {
    /// Here.
    At(Separator),
    /// Read this page and ask again.
    Missing(PageRef),
    /// There are not two items with a place between them.
    Nowhere,
    /// A page on the way is damaged or cannot be read.
    Damaged,
}

/// An entry of a leaf, and the bytes up to its end.
type Entry = (Vec<u8>, u64);

/// A place in the middle of the tree.
#[must_use]
pub fn middle(cache: &PageCache, tree: &TreeRef) -> Middle {
    match find(cache, tree) {
        Ok(Some(place)) => Middle::At(place),
        Ok(None) => Middle::Nowhere,
        Err(page) => Middle::Missing(page),
    }
}

fn find(cache: &PageCache, tree: &TreeRef) -> Result<Option<Separator>, PageRef> {
    let Some(root) = tree.root.filter(|root| root.totals.items > 0) else { return Ok(None) };
    let total = root.totals.bytes;
    let entries = entries_at(cache, root.page, total / 2)?;
    let hash = hash_hint(&entries[0].0);
    // What the smaller side keeps.
    let smaller = |left: u64| left.min(total.saturating_sub(left));
    let mut best = (0, None);
    for place in [Some(hash), hash.checked_add(1)].into_iter().flatten() {
        let place = Separator::before_hash(place);
        let kept = smaller(totals_before(cache, tree, place.as_bytes())?.bytes);
        if kept > best.0 {
            best = (kept, Some(place));
        }
    }
    if best.0 >= total / PARTS {
        return Ok(best.1);
    }
    for (key, upto) in entries {
        let place = KeyRef::validate(&key).ok().and_then(Separator::behind_key);
        if smaller(upto) > best.0 && place.is_some() {
            best = (smaller(upto), place);
        }
    }
    Ok(best.1)
}

/// The entry in which the tree's first `wanted` bytes end, and the one before it in its leaf, if there is one.
fn entries_at(cache: &PageCache, root: PageRef, wanted: u64) -> Result<Vec<Entry>, PageRef> {
    let (mut page, mut before) = (root, 0);
    let mut patch: &[u8] = &[];
    loop {
        let view = PageView::new(cache.get(&page).ok_or(page)?, patch);
        let mut i = 0;
        while i + 1 < view.count() && before + view.totals_of(i).bytes <= wanted {
            before += view.totals_of(i).bytes;
            i += 1;
        }
        if page.level > 0 {
            (page, patch) = view.descend(i);
            continue;
        }
        let key = |i: usize| {
            let mut key = Vec::new();
            view.key_into(i, &mut key);
            key
        };
        let mut entries = vec![(key(i), before + view.totals_of(i).bytes)];
        entries.extend(i.checked_sub(1).map(|i| (key(i), before)));
        return Ok(entries);
    }
}

/// What the tree holds before `place`.
///
/// # Errors
/// A page on the way that is not cached.
pub fn totals_before(cache: &PageCache, tree: &TreeRef, place: &[u8]) -> Result<Totals, PageRef> {
    let mut before = Totals::default();
    let Some(mut page) = tree.root.map(|root| root.page) else { return Ok(before) };
    let mut patch: &[u8] = &[];
    loop {
        let view = PageView::new(cache.get(&page).ok_or(page)?, patch);
        let at = match (page.level, view.search(place)) {
            (0, Ok(i) | Err(i)) => i,
            (_, found) => view.child_at(found),
        };
        (0..at).for_each(|i| before.add(&view.totals_of(i)));
        if page.level == 0 {
            return Ok(before);
        }
        (page, patch) = view.descend(at);
    }
}
