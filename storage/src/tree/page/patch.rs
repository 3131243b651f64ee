//! *Patches*: a page of level 2 holds the changed leaf references of its children, so that a rewritten leaf does not
//! cost a rewritten parent.
//!
//! ```text
//!   level 2    [ A + (1: b') │ D ]       the entry has A's checksum, and the totals with the patch
//!   level 1    [ a  b  c ]               page A stays as it is; its reference to b is stale
//!   level 0      a  b' c
//! ```
//!
//! A patch only replaces references. If a separator changes, or too many references do, the merge rewrites the page
//! of level 1. That takes the block that the same change would take without patches, so nothing is reserved for it.
//!
//! A patch follows its entry's key. For each reference, in ascending order, it has the child's index in one byte and
//! the reference in its short form.
//!
//! **Rule (patches).** Every walk reads a page of level 1 [with its patch](super::PageView::patched). A stale
//! reference names blocks that are free or reused.

use super::entry::{Form, SHORT_CHILD_BYTES, checked_child};

pub(crate) const CHANGE_BYTES: usize = 1 + SHORT_CHILD_BYTES;
/// More references would save few writes, and the larger level 2 would displace level 1 from the cache.
pub(crate) const CHANGES_MAX: usize = 6;

/// The reference that replaces child `index`.
#[inline]
pub(super) fn find(patch: &[u8], index: usize) -> Option<&[u8]> {
    let mut changes = patch.as_chunks::<CHANGE_BYTES>().0.iter();
    changes.find(|change| usize::from(change[0]) == index).map(|change| &change[1..])
}

/// Whether these bytes can be the patch of a page of `level`.
pub(crate) fn is_valid(patch: &[u8], level: u8) -> bool {
    let (changes, rest) = patch.as_chunks::<CHANGE_BYTES>();
    rest.is_empty()
        && changes.len() <= if level == 1 { CHANGES_MAX } else { 0 }
        && changes.is_sorted_by(|left, right| left[0] < right[0])
        && changes.iter().all(|change| checked_child(Form::Short, &change[1..]).is_some())
}
