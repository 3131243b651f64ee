//! Handlers for Query and Scan, which return one page of items in key order.
//!
//! A result page ends at the client's limit, at 1 MB of items read (or the request's smaller
//! budget), at the end of the range, or at the partition's boundary. On a cache miss, the items
//! read so far wait with the request, which then continues after the last key that it read. The same
//! happens at the end of a [slice](slices).
//!
//! ```text
//!   key order       ──── a b c │ d e f │ g h ────         a boundary lies between hashes, or right after a key
//!   ascending       ──────────►│ "continue after c": goes to the next partition, which starts with d
//!   descending                 │◄───────  "continue before the boundary": goes to the previous one, at c
//! ```
//!
//! **Rule (range reads).** A range read belongs to the partition in which it continues. If a
//! page ends at a boundary and the range does not, the response says where to continue. Each item
//! is therefore returned once, even while partitions split.

use forebay_core::admission::Units;
use forebay_core::changes::Consumer;
use forebay_core::derived::{self, Row};
use forebay_core::digest::Digest;
use forebay_core::expression::work::{Evaluation, pass_steps};
use forebay_core::expression::{ArchivedCondition, ArchivedProjection};
use forebay_core::global::item_of;
use forebay_core::item::ItemRef;
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::message::{
    ArchivedQueryRequest, ArchivedScanRequest, Envelope, ErrorCode, Lag, Lagging, PageBudget,
    PageContent, PageReply,
};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::Separator;
use forebay_core::table::KeyType;
use forebay_core::time::Nanos;
use forebay_core::vector::{Probe, Search};
use forebay_storage::store::{
    Found, GroupOrdinal, GroupStats, LongReads, PackedItem, RangeEnd, Visit,
};
use rkyv::option::ArchivedOption;

use super::read::{Consistency, check_projection};
use super::{Items, slices};
use crate::partition::Partition;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::groups::tables::Position;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::request::waiting::Wait;

/// Builders kept for the next Query or Scan.
const PAGES_KEPT: usize = 16;
/// A page ends early after so many tombstones, so that the turn stays short. Later reads skip them.
const TOMBSTONES_MAX: u32 = 4_096;
/// Decoding a packed item costs as much as so many passes over it.
const DECODING_PASSES: usize = 8;
/// How long a read waits for a partition's indexes.
const DELIVERY_NANOS_MAX: u64 = 3 * Nanos::PER_SECOND;

/// What a Query or Scan has gathered.
#[derive(Debug, Default)]
pub(in crate::shard) struct PageBuilder {
    items: Vec<u8>,
    count: u32,
    scanned: u32,
    item_bytes: usize,
    budget: PageBudget,
    /// Of the items read, if the reply carries that instead of them.
    digest: Option<Digest>,
    /// Of [`PageContent::Nearest`].
    search: Option<Box<Search>>,
    /// The last key taken; empty before the first.
    last: Vec<u8>,
    error: Option<Refusal>,
    /// The largest lag among the replica states that were read.
    lag: Lag,
    /// The last group that was read, and whether the read was strongly consistent. None if it costs no read units.
    read_from: Option<(GroupOrdinal, bool)>,
    /// The tombstones that were skipped.
    tombstones: u32,
    /// The position of this group's queue that [`PageContent::Delivered`] waits for.
    awaited: Option<(GroupOrdinal, u64)>,
    /// The capacity that earlier slices have paid.
    charged: Units,
    /// The cost of the current item, and how far the filter has been evaluated on it.
    item_steps: usize,
    evaluation: Evaluation,
    /// The key, the item and its cost, once it has changed between two slices. The filter goes on with this version.
    pinned: Option<(Vec<u8>, Vec<u8>, usize)>,
    /// The slice has ended before the current item.
    yields: bool,
}

impl PageBuilder {
    fn clear(&mut self) {
        self.items.clear();
        (self.count, self.scanned, self.item_bytes) = (0, 0, 0);
        self.last.clear();
        (self.error, self.budget, self.digest) = (None, PageBudget::default(), None);
        (self.lag, self.read_from) = (Lag::NONE, None);
        (self.tombstones, self.awaited) = (0, None);
        (self.pinned, self.search) = (None, None);
        (self.charged, self.evaluation) = (Units::ZERO, Evaluation::default());
    }

    /// Whether a page with a resume key can be made of it.
    pub(in crate::shard) fn is_started(&self) -> bool {
        !self.last.is_empty()
    }

    pub(in crate::shard) fn held_bytes(&self) -> usize {
        let nearest_bytes = self.search.as_ref().map_or(0, |it| it.nearest.item_bytes());
        nearest_bytes
            + self.items.len()
            + self.last.len()
            + self.pinned.as_ref().map_or(0, |it| it.1.len())
    }

    /// A checkpoint's totals lack the newest writes, so what was counted may already be more.
    fn raise_to(&mut self, totals: &GroupStats) {
        self.count = self.count.max(u32::try_from(totals.items).unwrap_or(u32::MAX));
        self.item_bytes = self.item_bytes.max(totals.bytes as usize);
    }

    /// Like [`PageBuilder::take`], for a derived table. With `ends_with_row`, a full page of an index ends with its last
    /// row once more, because the resume key does not tell the item's key.
    fn take_row(
        &mut self,
        kind: derived::Kind,
        (key, value): (&[u8], &[u8]),
        walk: &Walk<'_>,
        ends_with_row: bool,
    ) -> Visit {
        let payload = Row::parse(value).map_or(&[][..], |row| row.payload);
        if kind == derived::Kind::Index && !payload.is_empty() {
            let visit = self.take(key, payload, walk.limit, walk.filter, walk.projection);
            if visit == Visit::Stop && ends_with_row && !self.yields {
                self.push(payload);
            }
            return visit;
        }
        if payload.is_empty() {
            return self.skip_tombstone(key);
        }
        key.clone_into(&mut self.last);
        (self.count, self.scanned) = (self.count + 1, self.scanned + 1);
        self.item_bytes += payload.len();
        if self.budget.content == PageContent::Items {
            self.push(payload);
        }
        self.unless_full(walk.limit)
    }

    /// Whether the items are only counted, or returned whole.
    fn ignores_content(&self, walk: &Walk<'_>) -> bool {
        walk.filter.is_none()
            && walk.projection.is_none()
            && self.search.is_none()
            && self.digest.is_none()
    }

    fn only_counts(&self, walk: &Walk<'_>) -> bool {
        self.budget.content != PageContent::Items && self.ignores_content(walk)
    }

    /// Like [`PageBuilder::take`] and [`PageBuilder::take_row`], for a packed item whose content is
    /// [ignored](PageBuilder::ignores_content). It is decoded straight into the page, or not at all. None if it is corrupt.
    fn take_packed(
        &mut self,
        derived: Option<derived::Kind>,
        (key, item): (&[u8], PackedItem<'_>),
        walk: &Walk<'_>,
        ends_with_row: bool,
    ) -> Option<Visit> {
        let (at, is_index) = (self.items.len(), derived == Some(derived::Kind::Index));
        let trailer_bytes = derived.map_or(0, |_| derived::VERSION_BYTES);
        let payload_bytes = item.entry.item_bytes() - trailer_bytes;
        if self.budget.content == PageContent::Items {
            self.items.extend_from_slice(&[0; 4]);
            let value = item.append_to(&mut self.items)?;
            let bytes = if derived.is_some() { payload_bytes } else { item_of(value)?.len() };
            // A global table's value has its version before the item, and a derived table's after it.
            self.items.truncate(at + 4 + payload_bytes);
            self.items.drain(at + 4..at + 4 + payload_bytes - bytes);
            self.items[at..at + 4].copy_from_slice(&(bytes as u32).to_le_bytes());
        }
        key.clone_into(&mut self.last);
        (self.count, self.scanned) = (self.count + 1, self.scanned + 1);
        self.item_bytes +=
            if derived.is_none() || is_index { item.entry.size_bytes() } else { payload_bytes };
        let visit = self.unless_full(walk.limit);
        if is_index && visit == Visit::Stop && ends_with_row {
            self.push(&item.append_to(&mut Vec::new())?[..payload_bytes]);
        }
        Some(visit)
    }

    fn skip_tombstone(&mut self, key: &[u8]) -> Visit {
        key.clone_into(&mut self.last);
        self.tombstones += 1;
        if self.tombstones < TOMBSTONES_MAX { Visit::Continue } else { Visit::Stop }
    }

    fn push(&mut self, item: &[u8]) {
        self.items.extend_from_slice(&(item.len() as u32).to_le_bytes());
        self.items.extend_from_slice(item);
    }

    /// Whether the barrier's consumer has the writes that the group had proposed when the read first asked.
    fn is_delivered(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
        is_query: bool,
    ) -> Result<bool, Refusal> {
        if groups.needs_partition(group)
            && let Err(blocked) = groups.load_queue(group)
        {
            return blocked.may_wait().map(|()| false);
        }
        let Some(queue) = groups.queue(group) else {
            return Ok(!groups.partition(group).is_some_and(Partition::is_heir));
        };
        let awaited = self.awaited.filter(|(known, _)| *known == group);
        // A new leader's queue can end before a position that the last one had proposed.
        let position = awaited.map_or(u64::MAX, |(_, position)| position).min(queue.due());
        self.awaited = Some((group, position));
        // Released clients name no consumer, but their Query can only be for a local index.
        let number = if is_query {
            Consumer::LocalIndexes.barrier_number()
        } else {
            self.budget.item_bytes_max
        };
        Ok(queue.barrier_cursor(number).position >= position || planted::has(Bug::SkipBarrier))
    }

    fn take(
        &mut self,
        key: &[u8],
        item: &[u8],
        limit: u32,
        filter: Option<&ArchivedCondition>,
        projection: Option<&ArchivedProjection>,
    ) -> Visit {
        let pinned = self.pinned.take().filter(|it| it.0 == key);
        let (item, steps) = pinned.as_ref().map_or((item, self.item_steps), |it| (&it.1[..], it.2));
        let view = ItemRef::trusted(item);
        let holds = filter.map_or(Ok(Some(true)), |filter| {
            slices::holds(filter, Some(view), steps, &mut self.evaluation)
        });
        let Some(holds) = holds.transpose() else {
            let has_restarted = self.evaluation.restarts() > 0;
            self.pinned = has_restarted.then(|| (key.to_vec(), item.to_vec(), steps));
            self.yields = true;
            return Visit::Stop;
        };
        self.evaluation = Evaluation::default();
        self.scanned += 1;
        self.item_bytes += view.size_bytes();
        self.last.clear();
        self.last.extend_from_slice(key);
        if let Some(digest) = &mut self.digest {
            *digest += Digest::of(key, item);
        }
        match holds {
            Ok(true) if let Some(search) = &mut self.search => {
                if let Err(error) = search.offer(view, projection) {
                    self.error = Some(error.into());
                    return Visit::Stop;
                }
            }
            Ok(true) if self.budget.content != PageContent::Items => self.count += 1,
            Ok(true) => {
                let at = self.items.len();
                self.items.extend_from_slice(&[0; 4]);
                if let Some(projection) = projection {
                    if let Err(error) = projection.apply_into(view, &mut self.items) {
                        self.error = Some(error.into());
                        return Visit::Stop;
                    }
                } else {
                    self.items.extend_from_slice(item);
                }
                let bytes = (self.items.len() - at - 4) as u32;
                self.items[at..at + 4].copy_from_slice(&bytes.to_le_bytes());
                self.count += 1;
            }
            Ok(false) => {}
            Err(error) => {
                self.error = Some(error);
                return Visit::Stop;
            }
        }
        self.unless_full(limit)
    }

    fn unless_full(&self, limit: u32) -> Visit {
        let is_full = match &self.search {
            Some(search) => search.is_full(self.item_bytes),
            None => self.item_bytes >= self.budget.item_bytes_max as usize,
        };
        if self.scanned == limit || is_full { Visit::Stop } else { Visit::Continue }
    }
}

/// Where the next page begins.
pub(in crate::shard) enum Continuation {
    /// There is no next page.
    No,
    /// After the last key that was read, or before it in a descending read.
    BehindLast,
    /// After this key, or before it in a descending read.
    Behind(Vec<u8>),
    /// At this hash; for scans only.
    At(u64),
}

/// A walk over part of a table.
struct Walk<'a> {
    is_query: bool,
    table: u64,
    epoch: u64,
    consistency: Consistency,
    /// First encoded key of the range.
    from: &'a [u8],
    /// First encoded key behind the range; None is the end of the order.
    to: Option<&'a [u8]>,
    descending: bool,
    /// The caller's resume key.
    resume: Option<&'a [u8]>,
    limit: u32,
    filter: Option<&'a ArchivedCondition>,
    projection: Option<&'a ArchivedProjection>,
}

fn option<T>(archived: &ArchivedOption<T>) -> Option<&T> {
    archived.as_ref()
}

impl Items {
    /// An empty page with the request's budget.
    pub(in crate::shard) fn budgeted_page(
        &mut self,
        budget: PageBudget,
        payload: &[u8],
    ) -> Result<Box<Progress>, Refusal> {
        let mut page = PageBuilder { budget, ..self.pages.pop().unwrap_or_default() };
        if budget.content == PageContent::Nearest {
            let probe = Probe::parse(payload).ok_or_else(Refusal::malformed)?;
            page.search = Some(Box::new(Search::new(probe)));
        }
        Ok(Box::new(Progress::Page(page)))
    }

    /// An empty page that sums the digests of its items.
    pub(super) fn digest_page(&mut self) -> Box<Progress> {
        // Small enough not to hold up the shard's other tables.
        let budget = PageBudget { item_bytes_max: 256 * 1024, content: PageContent::Count };
        let page = self.pages.pop().unwrap_or_default();
        Box::new(Progress::Page(PageBuilder { budget, digest: Some(Digest::EMPTY), ..page }))
    }

    pub(in crate::shard) fn query(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedQueryRequest<'_>,
        consistency: Consistency,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        check_projection(&request.projection)?;
        if let Some(filter) = option(&request.filter) {
            filter.check()?;
        }
        let table = groups.tables.get(request.table.to_native())?;
        let description = &table.description;
        description.schema.partition.key_type.value_of(&request.partition_key)?;
        let mut prefix = KeyBuf::default();
        prefix.set_partition(&description.hash_seed, &request.partition_key)?;
        let hash = prefix.as_key().hash();
        let mut from = prefix.as_bytes().to_vec();
        let bounded = match option(&request.sort_key) {
            Some(condition) => {
                let sort = description.schema.sort.as_ref().ok_or(Refusal::constant(
                    ErrorCode::InvalidRequest,
                    "the table has no sort key for the condition",
                ))?;
                // An index's operands are escaped, and so can exceed the limits.
                if table.derived.is_none() {
                    condition.check(sort.key_type == KeyType::N)?;
                }
                let mut to = prefix.as_bytes().to_vec();
                condition.append_lower(&mut from);
                condition.append_upper(&mut to);
                prefix.set_encoded(&to);
                true
            }
            None => prefix.advance_past_prefix(),
        };
        let to = bounded.then(|| prefix.as_bytes().to_vec());
        let resume = request.resume.as_ref().map(|key| key.get());
        if let Some(resume) = resume {
            let inside = KeyRef::validate(resume).is_ok_and(|key| {
                key.partition_key() == &request.partition_key[..] && key.hash() == hash
            });
            if !inside {
                return Err(Refusal::constant(
                    ErrorCode::InvalidRequest,
                    "the resume key is not of this partition key; use the resume key of the \
                     previous page",
                ));
            }
        }
        let walk = Walk {
            is_query: true,
            table: request.table.to_native(),
            epoch: request.epoch.to_native(),
            consistency,
            from: &from,
            to: to.as_deref(),
            descending: request.descending,
            resume,
            limit: request.limit.to_native(),
            filter: option(&request.filter),
            projection: option(&request.projection),
        };
        self.walk(groups, requests, caller, &walk, progress)
    }

    pub(in crate::shard) fn scan(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedScanRequest<'_>,
        consistency: Consistency,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        check_projection(&request.projection)?;
        if let Some(filter) = option(&request.filter) {
            filter.check()?;
        }
        let (hash_first, hash_last) =
            (request.hash_first.to_native(), request.hash_last.to_native());
        let resume = request.resume.as_ref().map(|key| key.get());
        if hash_first > hash_last {
            return Err(Refusal::constant(ErrorCode::InvalidRequest, "the hash range is empty"));
        }
        let is_inside = |key: KeyRef<'_>| (hash_first..=hash_last).contains(&key.hash());
        if resume.is_some_and(|key| !KeyRef::validate(key).is_ok_and(is_inside)) {
            return Err(Refusal::constant(
                ErrorCode::InvalidRequest,
                "the resume key is not in the segment; use the resume key of the previous page",
            ));
        }
        groups.tables.get(request.table.to_native())?;
        // Keep the bounds as short as the partition boundaries that they may equal.
        let from = Separator::before_hash(hash_first);
        let to = hash_last.checked_add(1).map(Separator::before_hash);
        let walk = Walk {
            is_query: false,
            table: request.table.to_native(),
            epoch: request.epoch.to_native(),
            consistency,
            from: from.as_bytes(),
            to: to.as_ref().map(Separator::as_bytes),
            descending: false,
            resume,
            limit: request.limit.to_native(),
            filter: option(&request.filter),
            projection: option(&request.projection),
        };
        self.walk(groups, requests, caller, &walk, progress)
    }

    fn walk(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        walk: &Walk<'_>,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        let mut page = match progress.map(|progress| *progress) {
            Some(Progress::Page(page)) => page,
            _ => self.pages.pop().unwrap_or_default(),
        };
        let begun = if page.is_started() { Some(walk.left_behind(walk.resume)) } else { None };
        let behind = if page.is_started() { Some(&page.last[..]) } else { walk.resume };
        let (mut from, mut to) = walk.left_behind(behind);
        if to.as_ref().is_some_and(|to| *to <= from) {
            self.reply_page(requests, caller, page, Continuation::No);
            return Ok(Outcome::Done);
        }
        let place =
            if walk.descending { Position::Before(to.as_deref()) } else { Position::At(&from) };
        let table = groups.tables.get(walk.table)?;
        table.check_exists()?;
        let derived = table.derived;
        let (group, range) = table.partition_at(&groups.store, place, walk.epoch)?;
        let (first, mut end) = (range.first().clone(), range.end().cloned());
        page.lag = page.lag.max(groups.readable_as(group, walk.consistency)?);
        let (is_search, earlier_bytes) = (page.search.is_some(), page.item_bytes);
        if !is_search {
            page.read_from = Some((group, walk.consistency == Consistency::Strong));
        } else if !page.is_started() {
            let has_begun = page.budget.item_bytes_max < PageBudget::default().item_bytes_max;
            self.metering.admit_search((walk.table, group), has_begun, groups.now)?;
        }
        if groups.is_strong(walk.consistency)
            && let Some(cut) = groups.replication.as_deref().and_then(|known| known.fence(group))
        {
            // **Rule (fence).** The fence also covers the items that were read before the
            // request had to wait.
            let is_behind = |to: &Option<Vec<u8>>| to.as_ref().is_none_or(|to| cut < &to[..]);
            let is_fenced = match walk.descending {
                true => is_behind(&to) || begun.is_some_and(|(_, to)| is_behind(&to)),
                false => cut <= &from[..],
            };
            if is_fenced {
                return Err(Refusal::at_fence(group));
            }
            if end.as_ref().is_none_or(|end| cut < end.as_bytes()) {
                end = Separator::from_bytes(cut);
            }
        }
        let border = match walk.descending {
            true => Some(first).filter(|first| first.as_bytes() > &from[..]),
            false => end.filter(|end| to.as_ref().is_none_or(|to| end.as_bytes() < &to[..])),
        };
        match &border {
            Some(border) if walk.descending => from = border.as_bytes().to_vec(),
            Some(border) => to = Some(border.as_bytes().to_vec()),
            None => {}
        }
        let totals =
            (page.budget.content == PageContent::Totals).then(|| groups.store.groups.stats(group));
        let is_probe = page.budget == PageBudget::PROBE;
        page.read_from.take_if(|_| is_probe);
        if (totals.is_some() || is_probe) && walk.filter.is_some() {
            return Err(Refusal::constant(
                ErrorCode::InvalidRequest,
                "probes and totals take no filter",
            ));
        }
        let is_barrier = page.budget.content == PageContent::Delivered;
        if is_barrier {
            groups.readable(group)?;
            page.read_from = None;
            if !page.is_delivered(groups, group, walk.is_query)? {
                if groups.now.since(caller.arrived_at) < DELIVERY_NANOS_MAX && !groups.stopping {
                    return Ok(Outcome::Wait(Wait::Queues, Some(Box::new(Progress::Page(page)))));
                }
                let words = "the table's indexes lag too far behind for a strongly consistent read";
                return Err(Refusal::constant(ErrorCode::Overloaded, words)
                    .retry_after(50 * Nanos::PER_MILLI));
            }
        }
        let ends_with_row = caller.budget.is_some() && totals.is_none() && !is_search && !is_probe;
        let mut ended = match &totals {
            _ if is_barrier => RangeEnd::Exhausted,
            Some(totals) if totals.bytes >= page.budget.item_bytes_max.into() => RangeEnd::Stopped,
            _ => {
                let filter = walk.filter.map(ArchivedCondition::work).unwrap_or_default();
                let projection = walk.projection.map(ArchivedProjection::work).unwrap_or_default();
                let is_tombstone = |value: &[u8]| match derived {
                    None => item_of(value).is_none(),
                    Some(_) => Row::parse(value).is_none_or(|row| row.payload.is_empty()),
                };
                let range = (&from[..], to.as_deref());
                LongReads(&mut groups.store).live_range(
                    group,
                    range,
                    walk.descending,
                    is_tombstone,
                    |key, found| {
                        let bytes = found.item_bytes();
                        let decodes = matches!(found, Found::Packed(_)) && !page.only_counts(walk);
                        let passes = if decodes { 1 + DECODING_PASSES } else { 1 };
                        page.item_steps = 1
                            + passes * pass_steps(bytes)
                            + filter.steps(bytes)
                            + projection.steps(bytes);
                        // Totals have a small budget of bytes, and a short page of them would be wrong.
                        if !self.budget.take(page.item_steps) && totals.is_none() {
                            page.yields = true;
                            return Some(Visit::Stop);
                        }
                        if is_search {
                            self.metering.sample_searched(group, key, bytes);
                        }
                        if let Found::Packed(item) = found
                            && page.ignores_content(walk)
                        {
                            return page.take_packed(derived, (key, item), walk, ends_with_row);
                        }
                        let item = found.read(&mut self.decoded)?;
                        Some(match derived {
                            None => match item_of(item) {
                                Some(item) => {
                                    page.take(key, item, walk.limit, walk.filter, walk.projection)
                                }
                                None => page.skip_tombstone(key),
                            },
                            Some(kind) => page.take_row(kind, (key, item), walk, ends_with_row),
                        })
                    },
                )
            }
        };
        if is_search {
            self.metering.admission.charge_search(group.0, page.item_bytes - earlier_bytes);
        }
        if let Some(totals) = &totals {
            // Totals are not charged.
            page.read_from = None;
            if matches!(ended, RangeEnd::Stopped) {
                page.raise_to(totals);
                ended = RangeEnd::Exhausted;
            }
        }
        if let Some(error) = page.error.take() {
            return Err(error);
        }
        let yields = std::mem::take(&mut page.yields);
        let waits = yields || matches!(ended, RangeEnd::Wait(_));
        if let Some(from) = page.read_from.filter(|_| waits && page.is_started()) {
            page.charged = self.metering.read_slice(from, page.item_bytes, page.charged, false);
        }
        let goes_on = match (ended, border) {
            (RangeEnd::Wait(absent), _) => {
                return Ok(Outcome::Fetch(absent, Some(Box::new(Progress::Page(page)))));
            }
            (RangeEnd::Damaged, _) => return Err(Refusal::damaged()),
            (RangeEnd::Stopped, _) if yields => {
                return Ok(Outcome::next_turn(caller, Some(Progress::Page(page))));
            }
            (RangeEnd::Stopped, _) => Continuation::BehindLast,
            (RangeEnd::Exhausted, None) => Continuation::No,
            (RangeEnd::Exhausted, Some(border)) => beyond(&border, walk.descending)?,
        };
        self.reply_page(requests, caller, page, goes_on);
        Ok(Outcome::Done)
    }

    /// Answers with what was gathered.
    pub(in crate::shard) fn reply_page(
        &mut self,
        requests: &mut Requests,
        caller: Caller,
        mut page: PageBuilder,
        goes_on: Continuation,
    ) {
        let (resume, next_hash) = match &goes_on {
            Continuation::No => (None, None),
            Continuation::BehindLast => (Some(&page.last[..]), None),
            Continuation::Behind(key) => (Some(&key[..]), None),
            Continuation::At(hash) => (None, Some(*hash)),
        };
        let consumed = page.read_from.map_or(Units::ZERO, |from| {
            self.metering.read_slice(from, page.item_bytes, page.charged, true)
        });
        let caller = caller.consumed(consumed);
        if let Some(digest) = page.digest {
            page.items.extend_from_slice(&digest.to_bytes());
        }
        if let Some(search) = &page.search {
            search.nearest.write(&mut page.items);
        }
        requests.connections.expect_reply(caller.conn, page.items.len());
        let reply = PageReply {
            items: &page.items,
            count: page.count,
            scanned_count: page.scanned,
            resume,
            next_hash,
        };
        if caller.budget.is_some() {
            let envelope = Envelope { bytes_read: Some(page.item_bytes as u64), ..Envelope::EMPTY };
            requests.connections.reply_with(caller.conn, caller.correlation, &envelope, &reply);
        } else if caller.is_eventual() {
            requests.connections.answer(caller, &Lagging { reply, lag: page.lag });
        } else {
            requests.connections.answer(caller, &reply);
        }
        requests.answered(caller);
        page.clear();
        if self.pages.len() < PAGES_KEPT {
            self.pages.push(page);
        }
    }
}

impl Walk<'_> {
    /// The rest of the range after `key`: an inclusive start and an exclusive end.
    fn left_behind(&self, key: Option<&[u8]>) -> (Vec<u8>, Option<Vec<u8>>) {
        let (mut from, mut to) = (self.from.to_vec(), self.to.map(<[u8]>::to_vec));
        match key {
            // A resume key outside the range must not widen it.
            Some(key) if self.descending && to.as_ref().is_none_or(|to| key < &to[..]) => {
                to = Some(key.to_vec());
            }
            Some(key) if !self.descending && key >= &from[..] => {
                from.clear();
                from.extend_from_slice(key);
                from.push(0);
            }
            _ => {}
        }
        (from, to)
    }
}

/// Where a read continues in the next partition.
fn beyond(border: &Separator, descending: bool) -> Result<Continuation, Refusal> {
    if planted::has(Bug::EndAtBorder) {
        return Ok(Continuation::No);
    }
    if !border.divides_hash() {
        return Ok(Continuation::At(border.hash()));
    }
    let before = border.key_before().ok_or(Refusal::constant(
        ErrorCode::UnsupportedVersion,
        "a newer release split the table at a boundary that this release cannot read across; \
         upgrade this node",
    ))?;
    // The boundary is itself a valid key, although no item need have it.
    let key = if descending { border.as_bytes() } else { before.as_bytes() };
    Ok(Continuation::Behind(key.to_vec()))
}
