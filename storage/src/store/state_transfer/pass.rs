//! One pass of a rebuild over the key order: describes the receiver's next ranges, and applies the source's response.
//!
//! ```text
//!        ┌─► Describing ─► Requested ─► Applying ─┬─► Finished
//!        └───────────── the next ranges ──────────┘
//! ```
//!
//! **Invariant.** A key up to `after` has the source's value of some slot from which on the receiver applies every
//! entry, or the value of such an entry. Entries are final bytes, so the key is right once the receiver has applied
//! that slot.
//!
//! A response could break that in one way: by an item that is older than an entry which the receiver has applied.
//! The source has applied at least what the receiver had when it made the request. So only keys that the log has
//! written or trimmed since then are at risk, and the pass leaves those as they are.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::Slot;
use forebay_core::message::peer::ranges::{RANGES_MAX, push_range};
use forebay_core::message::peer::snapshot::{entries, entry_bytes, split_entry};
use forebay_core::message::peer::{Differences, Ranges};
use forebay_core::planted::{self, Bug};
use forebay_core::trim::{self, Trim};

use super::ranges::response_bytes_max;
use super::scan::{Corrupt, Scan, ScanEnd, Slice};
use crate::overlay::KeyHash;
use crate::store::items::GroupItems;
use crate::store::{Refused, Visit};
use crate::tree::{Value, walk};

/// Ranges in the largest response. One changed item makes its whole range travel.
const RANGES_PER_RESPONSE: usize = 16;
/// A request is made again when the log has written so many keys since: the set of them stays small.
const WRITTEN_MAX: usize = 1 << 18;

/// On a full disk a pass goes on for its deletes, until it has left out so many bytes since the last one.
const SKIPPED_BYTES_MAX: usize = 1 << 20;

/// Items, and the bytes of their keys and items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) items: u64,
    pub(super) bytes: u64,
}

impl Amount {
    fn add(&mut self, items: u64, bytes: u64) {
        self.items += items;
        self.bytes += bytes;
    }
}

/// One of the receiver's ranges.
#[derive(Debug, Default)]
struct Range {
    /// None: the range has no end.
    last: Option<Vec<u8>>,
    digest: Digest,
    amount: Amount,
}

#[derive(Debug)]
enum Phase {
    /// `range` is open, and `position` the last key in it.
    Describing {
        range: Range,
        position: Vec<u8>,
    },
    Requested {
        at_least: Slot,
        digests: Vec<u8>,
    },
    Applying(Response),
    Finished,
}

#[derive(Debug)]
struct Response {
    covered: usize,
    equal: u64,
    entries: Vec<u8>,
    /// The range that is being applied, and its next entry.
    index: usize,
    at: usize,
}

/// What stopped a step.
#[derive(Debug)]
pub(super) enum Pause {
    /// The slice is used up.
    Yields,
    /// For a page, or for the source.
    Waits,
    Corrupt(Corrupt),
    Refused(Refused),
    Finished,
}

impl From<ScanEnd> for Pause {
    fn from(end: ScanEnd) -> Pause {
        match end {
            ScanEnd::Exhausted | ScanEnd::Stopped => Pause::Yields,
            ScanEnd::Waits => Pause::Waits,
            ScanEnd::Corrupt(corrupt) => Pause::Corrupt(corrupt),
        }
    }
}

/// How far a pass has come, and the response that it is applying.
#[derive(Debug)]
pub(super) struct Pass {
    after: Vec<u8>,
    phase: Phase,
    ranges: Vec<Range>,
    /// Of the next request: twice what the last response covered.
    ranges_wanted: usize,
    /// Keys that the log has written since the request.
    written: HashSet<KeyHash>,
    /// The farthest end of the trims since the request, by their first key.
    trimmed: BTreeMap<Vec<u8>, Vec<u8>>,
    /// It also reads the overflow extents, because the state had corrupt pages.
    reads_extents: bool,
    /// A full disk has rejected an item, so the pass ends with this error; and the bytes left out since the last delete.
    skipped: Option<(Refused, usize)>,
    /// Of the source's state, up to `after`.
    pub(super) done: Amount,
}

impl Pass {
    pub(super) fn new(reads_extents: bool) -> Pass {
        Pass {
            after: Vec::new(),
            phase: Phase::Describing { range: Range::default(), position: Vec::new() },
            ranges: Vec::new(),
            ranges_wanted: 1,
            written: HashSet::new(),
            trimmed: BTreeMap::new(),
            reads_extents,
            skipped: None,
            done: Amount::default(),
        }
    }

    pub(super) fn reads_extents(&self) -> bool {
        self.reads_extents
    }

    pub(super) fn has_begun(&self) -> bool {
        !self.after.is_empty() || matches!(self.phase, Phase::Finished)
    }

    /// Whether the next step writes into the overlay.
    pub(super) fn is_applying(&self) -> bool {
        matches!(self.phase, Phase::Applying(_))
    }

    /// Forgets the request under way, and describes the ranges from `after` on.
    fn describe_next(&mut self) {
        self.ranges.clear();
        self.written.clear();
        self.trimmed.clear();
        self.phase = Phase::Describing { range: Range::default(), position: self.after.clone() };
    }

    /// The log has made this write.
    pub(super) fn note_written(&mut self, write: Write<'_>, hash: KeyHash) {
        if matches!(self.phase, Phase::Requested { .. } | Phase::Applying(_)) {
            self.written.insert(hash);
            if let Some(trim) = Trim::of(write).filter(|_| !planted::has(Bug::RestoreTrimmed)) {
                let end = self.trimmed.entry(trim.first.to_vec()).or_default();
                *end = trim.end.max(&end[..]).to_vec();
            }
            if self.written.len() > WRITTEN_MAX {
                self.describe_next();
            }
        }
    }

    /// What the source is to be asked, if the pass waits for that.
    pub(super) fn request(&self, response_bytes: u32) -> Option<Ranges<'_>> {
        let Phase::Requested { at_least, digests } = &self.phase else { return None };
        Some(Ranges { at_least: *at_least, response_bytes, after: &self.after, digests })
    }

    /// Takes the response to the request, and returns the bytes that it found equal. None if the response does not
    /// fit the request.
    pub(super) fn receive(&mut self, found: &Differences<'_>) -> Option<u64> {
        let covered = usize::from(found.covered);
        let is_equal = |index: usize| index < covered && found.equal & 1 << index != 0;
        let (mut before, mut index) = (&self.after[..], 0);
        for (key, _) in entries(found.entries) {
            let ends_before = |range: &Range| range.last.as_deref().is_some_and(|last| last < key);
            index += self.ranges[index..].iter().take_while(|range| ends_before(range)).count();
            if key <= before || index > covered || index == self.ranges.len() || is_equal(index) {
                return None;
            }
            before = key;
        }
        if covered > self.ranges.len() || (covered == 0 && found.entries.is_empty()) {
            return None;
        }
        let (equal, entries) = (found.equal, found.entries.to_vec());
        self.phase = Phase::Applying(Response { covered, equal, entries, index: 0, at: 0 });
        self.ranges_wanted = (2 * covered).clamp(1, RANGES_MAX);
        let equal = self.ranges.iter().enumerate().filter(|(index, _)| is_equal(*index));
        Some(equal.map(|(_, range)| range.amount.bytes).sum())
    }

    /// Does a slice of the work, and adds the bytes that it wrote to `applied_bytes`.
    pub(super) fn step(&mut self, items: &mut GroupItems<'_>, applied_bytes: &mut u64) -> Pause {
        let mut slice = Slice::default();
        while !slice.is_used() {
            let stepped = match self.phase {
                Phase::Describing { .. } => self.describe(items, &mut slice),
                Phase::Requested { .. } => Err(Pause::Waits),
                Phase::Applying(_) => self.apply(items, &mut slice, applied_bytes),
                Phase::Finished => {
                    Err(self.skipped.map_or(Pause::Finished, |(full, _)| Pause::Refused(full)))
                }
            };
            if let Err(pause) = stepped {
                return pause;
            }
        }
        Pause::Yields
    }

    /// Sums the digests of the next ranges, and makes the request.
    fn describe(&mut self, items: &mut GroupItems<'_>, slice: &mut Slice) -> Result<(), Pause> {
        let Pass { phase, ranges, ranges_wanted, reads_extents, .. } = self;
        let Phase::Describing { range, position } = phase else {
            unreachable!("the caller looked")
        };
        let range_bytes = (response_bytes_max(items.cache()) / RANGES_PER_RESPONSE) as u64;
        let corrupt = items.member().damaged_pages.clone();
        let scan = Scan::new(position, None);
        let end = scan.run(items, |pages, key, value, digest| {
            if *reads_extents && let Value::Overflow(extent) = value {
                match corrupt.contains(&extent.page.id) {
                    // No digest of a source is equal then.
                    true => range.digest += digest,
                    false => _ = walk::overflow(pages.cache(), &extent).ok_or(extent.page)?,
                }
            }
            range.digest += digest;
            range.amount.add(1, key.len() as u64 + value.item_bytes());
            key.clone_into(position);
            if range.amount.bytes >= range_bytes {
                ranges.push(Range { last: Some(key.to_vec()), ..std::mem::take(range) });
            }
            let visit = slice.spend(0);
            Ok(if ranges.len() == *ranges_wanted { Visit::Stop } else { visit })
        });
        if end == ScanEnd::Exhausted {
            ranges.push(std::mem::take(range));
        } else if ranges.len() < *ranges_wanted {
            return Err(end.into());
        }
        let mut digests = Vec::new();
        for range in ranges {
            push_range(range.last.as_deref(), range.digest, &mut digests);
        }
        *phase = Phase::Requested { at_least: items.member().released(), digests };
        Ok(())
    }

    /// Makes a part of the next range equal to the response.
    fn apply(
        &mut self,
        items: &mut GroupItems<'_>,
        slice: &mut Slice,
        applied_bytes: &mut u64,
    ) -> Result<(), Pause> {
        let Pass { phase, ranges, after, written, trimmed, done, skipped, .. } = self;
        let Phase::Applying(response) = phase else { unreachable!("the caller looked") };
        let Response { covered, equal, entries: received, index, at } = response;
        let is_covered = *index < *covered;
        let last = match is_covered {
            true => ranges[*index].last.as_deref(),
            false => match entries(&received[*at..]).last() {
                Some((key, _)) => Some(key),
                None => {
                    self.describe_next();
                    return Ok(());
                }
            },
        };
        if is_covered && *equal & 1 << *index != 0 {
            done.add(ranges[*index].amount.items, ranges[*index].amount.bytes);
        } else {
            let (own, is_all) = own_digests(items, after, last)?;
            // Keys beyond those that were read of the own state wait for the next step.
            let upto = if is_all { last } else { own.last().map(|(key, _)| &key[..]) };
            let mut own = own.iter().peekable();
            loop {
                let next = split_entry(&received[*at..]).map(|(entry, _)| entry);
                let next = next.filter(|(key, _)| upto.is_none_or(|upto| *key <= upto));
                let old = own.next_if(|(own, _)| next.is_none_or(|(key, _)| &own[..] <= key));
                let (key, item) = match (old, next) {
                    (Some((own, _)), Some((key, item))) if own == key => (key, Some(item)),
                    (Some((own, _)), _) => (&own[..], None),
                    (None, Some((key, item))) => (key, Some(item)),
                    (None, None) if is_all => break,
                    (None, None) => return Ok(()),
                };
                let is_same = old
                    .zip(item)
                    .is_some_and(|((_, digest), item)| *digest == Some(Digest::of(key, item)));
                let is_newer =
                    written.contains(&items.key_hash(key)) && !planted::has(Bug::OverwriteNewer);
                let is_trimmed = trim::sequence_of(key).is_some_and(|sequence| {
                    let firsts = (Bound::Included(sequence), Bound::Included(key));
                    trimmed.range::<[u8], _>(firsts).any(|(_, end)| key < &end[..])
                });
                let is_kept = item.is_none() && planted::has(Bug::KeepDeleted);
                let bytes = key.len() + item.map_or(0, <[u8]>::len);
                if !(is_same || is_newer || is_trimmed || is_kept) {
                    let slot = items.member().released();
                    note_skipped(items.write(slot, key, item), item, skipped)?;
                    *applied_bytes += bytes as u64;
                }
                if let Some(item) = item {
                    *at += entry_bytes(key, item);
                    done.add(1, bytes as u64);
                }
                key.clone_into(after);
                if slice.spend(bytes) == Visit::Stop {
                    return Ok(());
                }
            }
        }
        match last {
            Some(last) => {
                last.clone_into(after);
                *index += usize::from(is_covered);
            }
            None => *phase = Phase::Finished,
        }
        Ok(())
    }
}

/// **Rule (free space).** A replica that fell behind on a full disk gets its space back only by the deletes that it
/// has missed, so an item that does not fit must not keep the pass from them.
fn note_skipped(
    written: Result<(), Refused>,
    item: Option<&[u8]>,
    skipped: &mut Option<(Refused, usize)>,
) -> Result<(), Pause> {
    let bytes = item.map_or(0, |item| item.len() + skipped.map_or(0, |(_, bytes)| bytes));
    match written {
        Err(full @ Refused::DiskFull { .. }) if bytes < SKIPPED_BYTES_MAX => {
            *skipped = Some((full, bytes));
        }
        Err(refused) => return Err(Pause::Refused(refused)),
        Ok(()) if item.is_none() => *skipped = skipped.map(|(full, _)| (full, 0)),
        Ok(()) => {}
    }
    Ok(())
}

/// Keys with their digests; an item in a corrupt extent has none.
type KeyDigests = Vec<(Vec<u8>, Option<Digest>)>;

/// A slice of the receiver's keys after `after` and up to `last`, and whether those are all.
fn own_digests(
    items: &mut GroupItems<'_>,
    after: &[u8],
    last: Option<&[u8]>,
) -> Result<(KeyDigests, bool), Pause> {
    let corrupt = items.member().damaged_pages.clone();
    let (mut own, mut slice) = (KeyDigests::new(), Slice::default());
    let end = Scan::new(after, last).run(items, |_, key, value, digest| {
        let is_corrupt = matches!(value, Value::Overflow(at) if corrupt.contains(&at.page.id));
        own.push((key.to_vec(), (!is_corrupt).then_some(digest)));
        Ok(slice.spend(0))
    });
    match end {
        ScanEnd::Exhausted => Ok((own, true)),
        _ if own.is_empty() => Err(end.into()),
        _ => Ok((own, false)),
    }
}
