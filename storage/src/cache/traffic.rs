//! Counts the bytes of pages by their kind.

use forebay_core::changes::rows;

use crate::tree::page::PageView;
use crate::tree::{LEVEL_OVERFLOW, PageRef};

/// Bytes that were read into the cache, or written from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PageTraffic {
    /// Leaves of items.
    pub leaf_bytes: u64,
    /// Interior pages.
    pub interior_bytes: u64,
    /// Leaves that begin with a reserved row, which is nearly always a change log's.
    pub change_log_bytes: u64,
    /// Extents of large items and large reserved rows.
    pub extent_bytes: u64,
}

impl PageTraffic {
    /// Counts a valid page.
    pub(super) fn count(&mut self, page: &PageRef, bytes: &[u8]) {
        let counter = match page.level {
            LEVEL_OVERFLOW => &mut self.extent_bytes,
            0 if PageView::new(bytes, &[]).with_key(0, rows::is_reserved) => {
                &mut self.change_log_bytes
            }
            0 => &mut self.leaf_bytes,
            _ => &mut self.interior_bytes,
        };
        *counter += bytes.len() as u64;
    }
}
