//! Query and Scan with a byte budget, so that a router can join the pages of several partitions into one of 1 MB.
//!
//! The budget travels in the request's [`Envelope`](super::Envelope), and the item bytes that were read in the reply's.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 4 | `item_bytes_max`, little-endian |
//! | 4 | 1 | [`PageContent`] |

use crate::changes::Consumer;
use crate::limits::PAGE_ITEM_BYTES_MAX;

/// What a page's reply carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageContent {
    /// The items that pass the filter.
    Items = 0,
    /// Only their number.
    Count = 1,
    /// The number and the bytes of all items in the partition where the page begins. The shard counts them if they
    /// fit the budget, and otherwise reports its last checkpoint's totals. It charges no capacity.
    Totals = 2,
    /// Nothing. The reply comes once [a consumer](PageBudget::barrier) has every write that the partition in which the
    /// page begins has acknowledged. A Query waits for the local indexes.
    /// The read must be strongly consistent, and it charges no capacity.
    Delivered = 3,
    /// The rows of a vector index that are nearest to the [probe](crate::vector::Probe) before the archive. The page
    /// has [its own size](crate::vector::Search::is_full).
    Nearest = 4,
}

/// How much one page may read, and whether it returns the items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageBudget {
    /// The page ends with the item that reaches this many bytes. Less than the default marks the rest of a longer page,
    /// which [may run into debt](crate::admission::Admission::admit_part).
    pub item_bytes_max: u32,
    /// What the reply carries.
    pub content: PageContent,
}

impl Default for PageBudget {
    /// The budget of a request that names none.
    fn default() -> PageBudget {
        PageBudget { item_bytes_max: PAGE_ITEM_BYTES_MAX as u32, content: PageContent::Items }
    }
}

impl PageBudget {
    /// Finds out whether a partition has an item in the range: the page ends with the first one. It charges no
    /// capacity.
    pub const PROBE: PageBudget = PageBudget { item_bytes_max: 0, content: PageContent::Count };

    /// [`PageContent::Delivered`] for one consumer. A barrier reads no items, so the limit names the consumer.
    #[must_use]
    pub fn barrier(consumer: Consumer) -> PageBudget {
        PageBudget { item_bytes_max: consumer.barrier_number(), content: PageContent::Delivered }
    }

    /// The length of the encoding.
    pub(super) const BYTES: usize = 5;

    pub(super) fn to_bytes(self) -> [u8; PageBudget::BYTES] {
        let [a, b, c, d] = self.item_bytes_max.to_le_bytes();
        [a, b, c, d, self.content as u8]
    }

    /// None if the budget is malformed or exceeds the default.
    pub(super) fn from_bytes([a, b, c, d, content]: [u8; PageBudget::BYTES]) -> Option<PageBudget> {
        let item_bytes_max = u32::from_le_bytes([a, b, c, d]);
        let contents = [
            PageContent::Items,
            PageContent::Count,
            PageContent::Totals,
            PageContent::Delivered,
            PageContent::Nearest,
        ];
        let content = *contents.get(usize::from(content))?;
        (item_bytes_max as usize <= PAGE_ITEM_BYTES_MAX)
            .then_some(PageBudget { item_bytes_max, content })
    }
}
