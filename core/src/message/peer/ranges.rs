//! How a replica is rebuilt: it compares key ranges with a complete replica, and receives those that differ.
//!
//! ```text
//!   receiver                                                      source, a complete replica
//!      ── RangeRequest{after, [(last key, digest), …]} ─────────►  reads its current state
//!      ◄─ RangeResponse{equal: 0b1101, items of the other ranges} ──
//! ```
//!
//! A request names consecutive ranges. Each range begins after the last key of the one before, and the first one
//! after `after`. The response covers the first `covered` ranges. Its items may go on into the next range: it
//! covers that one up to its last item.
//!
//! Every message may be lost or duplicated, and the receiver repeats a request under the same number. A source keeps
//! nothing between two requests, so each request may go to another source. A source refuses with a
//! [`SnapshotNote`](super::SnapshotNote).
//!
//! Items have the layout of a [snapshot's entries](super::snapshot). So have ranges: the key is the range's last key,
//! or empty for a range without an end, and the item is the digest, 16 bytes in little-endian order.

use rkyv::with::InlineAsBox;
use rkyv::{Archive, Serialize};

use super::batch::Route;
use super::error::PeerError;
use super::snapshot::{
    Checked, PART_BYTES, PART_BYTES_MAX, SnapshotMessage, checked_entries, checked_key,
    checked_route, checked_slot, entries, push_entry,
};
use crate::digest::Digest;
use crate::ids::Slot;

/// Ranges in one request: a response has one bit for each.
pub const RANGES_MAX: usize = u64::BITS as usize;
/// A source adds no item to a response that has this many bytes.
pub const RESPONSE_BYTES: usize = 256 * 1024;
const RESPONSE_BYTES_MAX: usize = PART_BYTES_MAX - PART_BYTES + RESPONSE_BYTES;

/// A request, as the stores see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ranges<'a> {
    /// The source must have applied this slot.
    pub at_least: Slot,
    /// The size that the response should have.
    pub response_bytes: u32,
    /// The first range begins after this key; empty for the start of the key order.
    pub after: &'a [u8],
    /// Made by [`push_range`], read by [`Ranges::iter`].
    pub digests: &'a [u8],
}

/// A response, as the stores see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Differences<'a> {
    /// The source had applied this slot when it responded.
    pub slot: Slot,
    /// Items in the source's tree, for progress reports.
    pub items_total: u64,
    /// Bytes of their keys and items.
    pub bytes_total: u64,
    /// How many of the requested ranges the response covers completely.
    pub covered: u8,
    /// Bit n is set if the source has the requested digest in range n.
    pub equal: u64,
    /// The items of the other ranges, in key order, for [`entries`].
    pub entries: &'a [u8],
}

/// Appends a range to a request. `last` is None for a range without an end.
pub fn push_range(last: Option<&[u8]>, digest: Digest, to: &mut Vec<u8>) {
    push_entry(last.unwrap_or_default(), &digest.to_bytes(), to);
}

impl<'a> Ranges<'a> {
    /// Each range's last key and digest.
    pub fn iter(&self) -> impl Iterator<Item = (Option<&'a [u8]>, Digest)> + use<'a> {
        entries(self.digests).map_while(|(last, digest)| {
            let digest = Digest::from_bytes(digest.try_into().ok()?);
            Some(((!last.is_empty()).then_some(last), digest))
        })
    }

    /// The message that carries this request.
    #[must_use]
    pub fn to_wire(self, route: Route, number: u64) -> RangeRequest<'a> {
        let Ranges { at_least, response_bytes, after, digests } = self;
        let (group, from, to, at_least) = (route.group.0, route.from.0, route.to.0, at_least.0);
        RangeRequest { group, from, to, number, at_least, response_bytes, after, digests }
    }

    /// Whether there are 1 to [`RANGES_MAX`] ranges, each with a digest, and each after the one before.
    fn are_ordered(&self) -> bool {
        let (mut before, mut count) = (Some(self.after), 0);
        for (last, _) in self.iter() {
            if before.is_none() || last.is_some_and(|last| Some(last) <= before) {
                return false;
            }
            (before, count) = (last, count + 1);
        }
        (1..=RANGES_MAX).contains(&count) && count == entries(self.digests).count()
    }
}

impl<'a> Differences<'a> {
    /// The message that carries this response.
    #[must_use]
    pub fn to_wire(self, route: Route, number: u64) -> RangeResponse<'a> {
        let Differences { slot, items_total, bytes_total, covered, equal, entries } = self;
        RangeResponse {
            group: route.group.0,
            from: route.from.0,
            to: route.to.0,
            number,
            slot: slot.0,
            items_total,
            bytes_total,
            equal,
            covered,
            entries,
        }
    }
}

/// The layout of [`Ranges`] on the wire.
#[derive(Debug, Archive, Serialize)]
pub struct RangeRequest<'a> {
    group: u64,
    from: u64,
    to: u64,
    number: u64,
    at_least: u64,
    response_bytes: u32,
    #[rkyv(with = InlineAsBox)]
    after: &'a [u8],
    #[rkyv(with = InlineAsBox)]
    digests: &'a [u8],
}

/// The layout of [`Differences`] on the wire.
#[derive(Debug, Archive, Serialize)]
pub struct RangeResponse<'a> {
    group: u64,
    from: u64,
    to: u64,
    number: u64,
    slot: u64,
    items_total: u64,
    bytes_total: u64,
    equal: u64,
    covered: u8,
    #[rkyv(with = InlineAsBox)]
    entries: &'a [u8],
}

impl ArchivedRangeRequest<'_> {
    pub(super) fn check(&self) -> Result<Checked<'_>, PeerError> {
        let route =
            checked_route(self.group.to_native(), self.from.to_native(), self.to.to_native())?;
        let ranges = Ranges {
            at_least: checked_slot("of a range request", self.at_least.to_native())?,
            response_bytes: self.response_bytes.to_native(),
            after: checked_key(&self.after)?,
            digests: checked_entries(&self.digests, RESPONSE_BYTES)?,
        };
        if !ranges.are_ordered() {
            return Err(PeerError::Ranges { bytes: self.digests.len() });
        }
        Ok((route, self.number.to_native(), SnapshotMessage::Ranges(ranges)))
    }
}

impl ArchivedRangeResponse<'_> {
    pub(super) fn check(&self) -> Result<Checked<'_>, PeerError> {
        let route =
            checked_route(self.group.to_native(), self.from.to_native(), self.to.to_native())?;
        let (count, max) = (usize::from(self.covered), RANGES_MAX);
        if count > max {
            return Err(PeerError::TooMany { what: "ranges", count, max });
        }
        let differences = Differences {
            slot: checked_slot("of a range response", self.slot.to_native())?,
            items_total: self.items_total.to_native(),
            bytes_total: self.bytes_total.to_native(),
            covered: self.covered,
            equal: self.equal.to_native(),
            entries: checked_entries(&self.entries, RESPONSE_BYTES_MAX)?,
        };
        Ok((route, self.number.to_native(), SnapshotMessage::Differences(differences)))
    }
}
