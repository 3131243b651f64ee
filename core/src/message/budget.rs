//! Query and Scan with a byte budget, so that a router can join the pages of several partitions into one of 1 MB.
//!
//! ```text
//!   request, version 5 or 6   preamble │ archive of version 1 or 2
//!   reply, version 5          archive of a PageReply │ item bytes read, u64, little-endian
//! ```
//!
//! An archive's root is at its end, so code that does not need the preamble reads the request as version 1 or 2.
//!
//! | offset | bytes | field of the preamble |
//! |---|---|---|
//! | 0 | 4 | `item_bytes_max`, little-endian |
//! | 4 | 1 | [`PageContent`] |
//! | 5 | 11 | zero |

use crate::changes::Consumer;
use crate::limits::PAGE_ITEM_BYTES_MAX;

/// What a budget adds to the version of a request's layout.
pub const BUDGET_VERSION_OFFSET: u16 = 4;
/// The version of the reply.
pub const BUDGET_REPLY_VERSION: u16 = 5;

const PREAMBLE_BYTES: usize = 16;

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
    /// The rows of a vector index that are nearest to the [probe](crate::vector::Probe) after the preamble. The page has
    /// [its own size](crate::vector::Search::is_full). Since cluster version 15.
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
    /// The budget of a request without a preamble.
    fn default() -> PageBudget {
        PageBudget { item_bytes_max: PAGE_ITEM_BYTES_MAX as u32, content: PageContent::Items }
    }
}

impl PageBudget {
    /// Finds out whether a partition has an item in the range: the page ends with the first one. It charges no
    /// capacity. Earlier releases respond alike, but charge a read.
    pub const PROBE: PageBudget = PageBudget { item_bytes_max: 0, content: PageContent::Count };

    /// [`PageContent::Delivered`] for one consumer. A barrier reads no items, so the limit names the consumer. Earlier
    /// releases ignore it, and wait for all.
    #[must_use]
    pub fn barrier(consumer: Consumer) -> PageBudget {
        PageBudget { item_bytes_max: consumer.barrier_number(), content: PageContent::Delivered }
    }

    /// The bytes that precede the request's archive.
    #[must_use]
    pub fn preamble(self) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..4].copy_from_slice(&self.item_bytes_max.to_le_bytes());
        bytes[4] = self.content as u8;
        bytes
    }

    /// The budget at the start of a request; None if it is malformed or exceeds the default.
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Option<PageBudget> {
        let bytes: &[u8; PREAMBLE_BYTES] = payload.first_chunk()?;
        let item_bytes_max = u32::from_le_bytes(*bytes.first_chunk()?);
        let contents = [
            PageContent::Items,
            PageContent::Count,
            PageContent::Totals,
            PageContent::Delivered,
            PageContent::Nearest,
        ];
        let budget = PageBudget { item_bytes_max, content: *contents.get(usize::from(bytes[4]))? };
        (budget.preamble() == *bytes && item_bytes_max as usize <= PAGE_ITEM_BYTES_MAX)
            .then_some(budget)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_preamble_has_its_golden_bytes_and_rejects_others() {
        let budget = PageBudget { item_bytes_max: 0x0102, content: PageContent::Count };
        let golden = [2, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(budget.preamble(), golden);
        assert_eq!(PageBudget::from_payload(&golden), Some(budget));
        assert_eq!(PageBudget::from_payload(&golden[..15]), None);
        for at in [3, 4, 15] {
            let mut bad = golden;
            bad[at] = 5;
            assert_eq!(PageBudget::from_payload(&bad), None, "{at}");
        }
    }
}
