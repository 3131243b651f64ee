//! Verifies an entire tree, for `forebay inspect` and tests.
//!
//! The walk continues past corrupt pages. It validates each page as the cache does, and then against its
//! parent: checksum, key range, item count, bytes and digest. It checks each item against the digest in its
//! entry, if that has one, and decodes packed items for that.

use forebay_core::digest::Digest;
use forebay_core::ids::ShardId;

use super::pack::{Dictionaries, Stored};
use super::page::{self, PageError, PageVersion, PageView};
use super::{PageRef, Subtree, Totals, TreeRef};
use crate::block::{BlockBuf, DiskError};

/// Something wrong with a tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The device gave no bytes.
    #[error("page {}: {error}", page.id)]
    Unreadable {
        /// Which page.
        page: PageRef,
        /// The device's answer.
        error: DiskError,
    },
    /// The bytes are not the page.
    #[error(transparent)]
    Page(#[from] PageError),
    /// The page's contents sum up to something else than its parent says.
    #[error("page {}: {} items expected, {} found, or their bytes or digest differ", page.id, expected.items, found.items)]
    Totals {
        /// Which page.
        page: PageRef,
        /// What the reference says.
        expected: Totals,
        /// What the page gives.
        found: Totals,
    },
    /// The page's parent has a patch for it that is not of this page.
    #[error("page {}: its parent's patch does not fit it", page.id)]
    Patch {
        /// Which page.
        page: PageRef,
    },
    /// A key outside the range that the page's ancestors give it.
    #[error("page {}: entry {entry} is outside the page's key range", page.id)]
    OutOfRange {
        /// Which page.
        page: PageRef,
        /// Which entry.
        entry: usize,
    },
    /// A packed item whose dictionary is lost, or whose bytes do not give the item.
    #[error("page {}: the packed item of entry {entry} cannot be decoded", page.id)]
    Undecodable {
        /// Which leaf.
        page: PageRef,
        /// Which entry.
        entry: usize,
    },
    /// An item that does not give the digest in its entry.
    #[error("page {}: the item of entry {entry} does not give its digest", page.id)]
    ItemDigest {
        /// Which leaf.
        page: PageRef,
        /// Which entry.
        entry: usize,
    },
}

/// What a walk found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Sum over all readable leaves.
    pub totals: Totals,
    /// Leaves.
    pub leaves: u64,
    /// Interior pages.
    pub interiors: u64,
    /// Leaves and interior pages of version 1.
    pub version_1_pages: u64,
    /// Pages of level 1 that have a patch.
    pub patched_pages: u64,
    /// Entries that leaves store, and their references mark as dead.
    pub dead_entries: u64,
    /// Overflow extents.
    pub extents: u64,
    /// Blocks of all of them.
    pub blocks: u64,
    /// Bytes in use in tree pages.
    pub used_bytes: u64,
    /// The same without dead entries.
    pub live_bytes: u64,
    /// Packed items.
    pub packed_items: u64,
    /// The bytes that packing has taken off them.
    pub saved_bytes: u64,
    /// Bytes of tree pages.
    pub page_bytes: u64,
    /// Everything found wrong.
    pub damages: Vec<Damage>,
}

struct Walk<'a, R, V> {
    shard: ShardId,
    dictionaries: &'a Dictionaries,
    read: &'a mut R,
    visit: &'a mut V,
    report: Report,
}

/// Walks a `tree` without packed items. `read` gives the bytes of an extent; `visit` is told of every reference met, before
/// it is read.
pub fn verify<R, V>(shard: ShardId, tree: &TreeRef, read: &mut R, visit: &mut V) -> Report
where
    R: FnMut(&PageRef) -> Result<BlockBuf, DiskError>,
    V: FnMut(&PageRef),
{
    verify_subtree(shard, tree.subtree(), &Dictionaries::default(), read, visit)
}

/// The same for any tree, or for a part of one.
pub fn verify_subtree<R, V>(
    shard: ShardId,
    subtree: Option<Subtree>,
    dictionaries: &Dictionaries,
    read: &mut R,
    visit: &mut V,
) -> Report
where
    R: FnMut(&PageRef) -> Result<BlockBuf, DiskError>,
    V: FnMut(&PageRef),
{
    let mut walk = Walk { shard, dictionaries, read, visit, report: Report::default() };
    if let Some(root) = &subtree {
        walk.child(root, &[], None);
    }
    walk.report
}

impl<R, V> Walk<'_, R, V>
where
    R: FnMut(&PageRef) -> Result<BlockBuf, DiskError>,
    V: FnMut(&PageRef),
{
    fn page(&mut self, page: &PageRef) -> Option<BlockBuf> {
        (self.visit)(page);
        match (self.read)(page) {
            Err(error) => self.report.damages.push(Damage::Unreadable { page: *page, error }),
            Ok(buf) => match page::validate(&buf, page, self.shard) {
                Err(error) => self.report.damages.push(error.into()),
                Ok(()) => {
                    self.report.blocks += u64::from(page.blocks);
                    return Some(buf);
                }
            },
        }
        None
    }

    /// Levels fall by one from page to page (validated), so the recursion ends.
    fn child(
        &mut self,
        Subtree { root: child, patch }: &Subtree,
        lower: &[u8],
        upper: Option<&[u8]>,
    ) {
        let page = &child.page;
        let Some(buf) = self.page(page) else { return };
        let view = PageView::new(&buf, patch);
        if !view.fits_patch() {
            return self.report.damages.push(Damage::Patch { page: *page });
        }
        self.report.patched_pages += u64::from(page.level == 1 && !patch.is_empty());
        self.report.used_bytes += u64::from(view.used_bytes());
        self.report.live_bytes += u64::from(view.live_bytes());
        self.report.version_1_pages += u64::from(PageVersion::of(&buf) == PageVersion::V1);
        self.report.page_bytes += buf.len() as u64;
        let (expected, found) = (child.totals, view.totals());
        if expected != found {
            self.report.damages.push(Damage::Totals { page: *page, expected, found });
        }
        let last = view.count() - 1;
        for entry in [0, last] {
            let below = view.compare(entry, lower).is_lt();
            if below || upper.is_some_and(|upper| view.compare(entry, upper).is_ge()) {
                self.report.damages.push(Damage::OutOfRange { page: *page, entry });
            }
        }
        if page.level == 0 {
            self.report.totals.add(&found);
            self.leaf(page, &view);
            return;
        }
        self.report.interiors += 1;
        // A cut relies on the first separator too, which can be above `lower`.
        let (mut low, mut high) = (Vec::new(), Vec::new());
        view.key_into(0, &mut low);
        for i in 0..view.count() {
            high.clear();
            let bound = if i < last {
                view.key_into(i + 1, &mut high);
                Some(high.as_slice())
            } else {
                upper
            };
            self.child(&view.subtree(i), &low, bound);
            std::mem::swap(&mut low, &mut high);
        }
    }

    fn leaf(&mut self, page: &PageRef, view: &PageView<'_>) {
        self.report.leaves += 1;
        self.report.dead_entries += (view.as_stored().count() - view.count()) as u64;
        let (mut key, mut buffer) = (Vec::new(), Vec::new());
        for entry in 0..view.count() {
            key.clear();
            view.key_into(entry, &mut key);
            let value = view.value(entry);
            let extent = value.extent().and_then(|extent| self.page(&extent));
            self.report.extents += u64::from(extent.is_some());
            let Ok(stored) = value.stored(|_| extent.as_deref()) else { continue };
            let Ok(item) = self.dictionaries.plain(&key, stored, &mut buffer) else {
                self.report.damages.push(Damage::Undecodable { page: *page, entry });
                continue;
            };
            if let Stored::Packed(packed) = stored {
                let packed_bytes = page::LEAF_FIXED_BYTES + packed.packed_bytes();
                self.report.packed_items += 1;
                self.report.saved_bytes += item.len().saturating_sub(packed_bytes) as u64;
            }
            if item.len() as u64 != value.item_bytes()
                || view.stored_digest(entry).is_some_and(|it| it != Digest::of(&key, item).0)
            {
                self.report.damages.push(Damage::ItemDigest { page: *page, entry });
            }
        }
    }
}
