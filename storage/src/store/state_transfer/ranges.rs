//! The source of a rebuild: compares requested ranges with the current state, and gathers the items of those that
//! differ.
//!
//! ```text
//!   compare: sum the leaves' digests, range by range ─► gather: the items of the ranges that differ ─► response
//! ```
//!
//! The source reads its live state, in slices between requests, and pins nothing. Writes go on meanwhile, so the items
//! of one response may be of different slots. None is older than the slot that the request names, and the receiver
//! needs no more than that ([`super::rebuild`]).

use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::message::peer::ranges::RESPONSE_BYTES;
use forebay_core::message::peer::snapshot::push_entry;
use forebay_core::message::peer::{Differences, Ranges};

use super::scan::{Scan, ScanEnd, Slice};
use crate::block::BLOCK_BYTES;
use crate::cache::PageCache;
use crate::store::items::GroupItems;
use crate::store::{GroupOrdinal, Store, Visit};
use crate::tree::{PageRef, Value};

/// A response takes at most this part of the page cache, so that its pages stay there until they are gathered.
const CACHE_PART: usize = 16;

/// How far a response is.
#[derive(Debug)]
pub enum RangeRead<'a> {
    /// It is complete.
    Done(Differences<'a>),
    /// Pages are on their way, or the slice is used up: call again in the next turn.
    NotYet {
        /// There is something to do without waiting.
        run_again: bool,
    },
    /// The state has not reached the requested slot yet.
    Behind,
    /// This member has no complete state, or a page of the range is corrupt.
    Unavailable,
}

/// A request that is being served.
#[derive(Debug)]
pub struct RangeReader {
    at_least: Slot,
    response_bytes: usize,
    after: Vec<u8>,
    /// Last key and digest of each.
    ranges: Vec<(Option<Vec<u8>>, Digest)>,
    phase: Phase,
    /// The last key that the phase has read.
    position: Vec<u8>,
    /// The range that the phase is in.
    index: usize,
    equal: u64,
    entries: Vec<u8>,
}

#[derive(Debug)]
enum Phase {
    Comparing(Comparison),
    /// Of the first `count` ranges.
    Gathering {
        count: usize,
    },
    Done,
}

#[derive(Debug, Default)]
struct Comparison {
    /// Of the range so far.
    digest: Digest,
    range_bytes: usize,
    extents: Vec<PageRef>,
    /// Of the finished ranges that differ.
    differing_bytes: usize,
    differing_extents: Vec<PageRef>,
}

impl Comparison {
    /// Ends the range; whether it has the `expected` digest.
    fn end_range(&mut self, expected: Option<Digest>) -> bool {
        let is_equal = Some(std::mem::take(&mut self.digest)) == expected;
        let bytes = std::mem::take(&mut self.range_bytes);
        if !is_equal {
            self.differing_bytes += bytes;
            self.differing_extents.append(&mut self.extents);
        }
        self.extents.clear();
        is_equal
    }
}

impl RangeReader {
    /// Begins to serve a request.
    #[must_use]
    pub fn new(request: &Ranges<'_>, store: &Store) -> RangeReader {
        let ranges = request.iter().map(|(last, digest)| (last.map(<[u8]>::to_vec), digest));
        RangeReader {
            at_least: request.at_least,
            response_bytes: (request.response_bytes as usize)
                .clamp(1, response_bytes_max(store.pages.cache())),
            after: request.after.to_vec(),
            ranges: ranges.collect(),
            phase: Phase::Comparing(Comparison::default()),
            position: request.after.to_vec(),
            index: 0,
            equal: 0,
            entries: Vec::new(),
        }
    }

    /// Does a slice of the work.
    pub fn step(&mut self, store: &mut Store, group: GroupOrdinal) -> RangeRead<'_> {
        let state = store.groups.get(group);
        let member = state.member.as_deref().filter(|_| !state.dropped);
        let Some(member) = member.filter(|member| member.tells_of_state() && !member.differs)
        else {
            return RangeRead::Unavailable;
        };
        let (slot, totals) = (member.applied(), state.tree.totals());
        if slot < self.at_least {
            return RangeRead::Behind;
        }
        let mut slice = Slice::default();
        loop {
            let end = match self.phase {
                Phase::Comparing(_) => self.compare(&mut store.items(group), &mut slice),
                Phase::Gathering { count } => {
                    self.gather(&mut store.items(group), count, &mut slice)
                }
                Phase::Done => break,
            };
            if matches!(self.phase, Phase::Done) {
                store.sender.count_served(self.entries.len());
            }
            match end {
                ScanEnd::Waits => return RangeRead::NotYet { run_again: false },
                ScanEnd::Corrupt(_) => return RangeRead::Unavailable,
                _ if slice.is_used() => return RangeRead::NotYet { run_again: true },
                ScanEnd::Exhausted | ScanEnd::Stopped => {}
            }
        }
        RangeRead::Done(Differences {
            slot,
            items_total: totals.items,
            bytes_total: totals.bytes,
            covered: self.index as u8,
            equal: self.equal,
            entries: &self.entries,
        })
    }

    /// Sums digests until enough differs to fill a response.
    fn compare(&mut self, items: &mut GroupItems<'_>, slice: &mut Slice) -> ScanEnd {
        let RangeReader { phase, ranges, position, index, equal, response_bytes, .. } = self;
        let Phase::Comparing(sum) = phase else { unreachable!("the caller looked") };
        let mut is_enough = false;
        let end = Scan::new(position, None).run(items, |_, key, value, digest| {
            while let Some((Some(last), expected)) = ranges.get(*index)
                && key > last.as_slice()
            {
                *equal |= u64::from(sum.end_range(Some(*expected))) << *index;
                *index += 1;
            }
            is_enough = *index == ranges.len()
                || sum.differing_bytes.max(sum.range_bytes) >= *response_bytes;
            if is_enough {
                return Ok(Visit::Stop);
            }
            sum.digest += digest;
            sum.range_bytes += key.len() + value.item_bytes() as usize;
            if let Value::Overflow(extent) = value {
                sum.extents.push(extent.page);
            }
            key.clone_into(position);
            Ok(slice.spend(0))
        });
        if end == ScanEnd::Exhausted {
            for (number, (_, expected)) in ranges.iter().enumerate().skip(*index) {
                *equal |= u64::from(sum.end_range(Some(*expected))) << number;
            }
            *index = ranges.len();
        } else if !is_enough {
            return end;
        }
        // A range that is larger than a response differs without a look at the rest.
        let count = *index + usize::from(sum.range_bytes > 0);
        sum.end_range(None);
        sum.differing_extents.iter().for_each(|extent| items.prefetch(*extent));
        (self.phase, self.index) = (Phase::Gathering { count }, 0);
        self.position.clone_from(&self.after);
        self.entries.reserve(self.response_bytes + BLOCK_BYTES);
        end
    }

    /// Gathers the items of the next range that differs, until the response is full.
    fn gather(&mut self, items: &mut GroupItems<'_>, count: usize, slice: &mut Slice) -> ScanEnd {
        let RangeReader { ranges, position, index, entries, response_bytes, .. } = self;
        if *index == count || entries.len() >= *response_bytes {
            self.phase = Phase::Done;
            return ScanEnd::Stopped;
        }
        let last = ranges[*index].0.as_deref();
        if self.equal & 1 << *index == 0 {
            let mut buffer = Vec::new();
            let end = Scan::new(position, last).run(items, |pages, key, value, _| {
                let item = pages.item(key, value, &mut buffer)?;
                push_entry(key, item, entries);
                key.clone_into(position);
                let visit = slice.spend(item.len());
                Ok(if entries.len() >= *response_bytes { Visit::Stop } else { visit })
            });
            if end != ScanEnd::Exhausted {
                return end;
            }
        }
        last.unwrap_or_default().clone_into(position);
        *index += 1;
        ScanEnd::Exhausted
    }
}

/// The largest response that suits this shard's memory.
pub(super) fn response_bytes_max(cache: &PageCache) -> usize {
    RESPONSE_BYTES.min(cache.blocks() * BLOCK_BYTES / CACHE_PART)
}
