//! What reads and writes of items work with. The handlers are in `write`, `read`, `page` and `coalesce`; each
//! finds the key's group, does what can be done at once, and says what is left as an [`Outcome`].
//!
//! [`Outcome`]: super::request::Outcome

use forebay_core::key::KeyBuf;
use forebay_core::time::Nanos;

use super::coalesce::CoalescedGets;
use super::metering::Metering;
use super::page::PageBuilder;

/// See the module's docs. The buffers stay, so that a warm shard allocates none.
#[derive(Debug)]
pub(super) struct Items {
    pub(super) metering: Metering,
    pub(super) coalesced: CoalescedGets,
    /// The encoded key of the request at hand.
    pub(super) key: KeyBuf,
    /// The item that a write has read.
    pub(super) old: Vec<u8>,
    /// The result of an update or a projection, or a batch's items.
    pub(super) scratch: Vec<u8>,
    /// Builders for the next Query or Scan.
    pub(super) pages: Vec<PageBuilder>,
}

impl Items {
    pub(super) fn new(now: Nanos) -> Items {
        let (coalesced, old, scratch, pages) = Default::default();
        let (metering, key) = (Metering::new(now), KeyBuf::with_room_for_any_key());
        Items { metering, coalesced, key, old, scratch, pages }
    }
}
