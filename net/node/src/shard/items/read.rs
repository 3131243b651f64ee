//! Handlers for Get and BatchGet.

use forebay_core::admission::Units;
use forebay_core::expression::ArchivedProjection;
use forebay_core::expression::work::pass_steps;
use forebay_core::item::ItemRef;
use forebay_core::limits::{BATCH_GET_ITEMS_MAX, FRAME_BYTES_MAX};
use forebay_core::message::{
    ArchivedBatchGetRequest, ArchivedGetRequest, BatchGetReply, ErrorCode, GetReply, Lag, Lagging,
};
use forebay_storage::store::{GroupOrdinal, Read};
use forebay_storage::tree::PageRef;
use rkyv::option::ArchivedOption;
use rkyv::rend::u32_le;

use super::Items;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Progress};
use crate::shard::request::waiting::Wait;

/// Item bytes in one BatchGet reply: DynamoDB's 16 MB, held within a frame.
const BATCH_GET_BYTES_MAX: usize = FRAME_BYTES_MAX - 64 * 1024;

/// Keys whose pages are fetched while a BatchGet waits for one.
const BATCH_GET_AHEAD: usize = 16;

/// The cost of finding one key's item.
const LOOKUP_STEPS: usize = 4;

/// Replaces an item's length for an unprocessed key, which the client must request again.
const NOT_READ: u32 = u32::MAX;

/// How far a BatchGet has come.
enum Gathered {
    All,
    Wait(PageRef),
    Fence(GroupOrdinal),
    Yield,
}

/// What a BatchGet has gathered: the items of its first `next` keys.
#[derive(Debug)]
pub(in crate::shard) struct Gets {
    pub(in crate::shard) items: Vec<u8>,
    next: usize,
    keys: usize,
    consumed: Units,
    lag: Lag,
    /// Whether this shard serves any of the keys, and the redirect for the first key that it does
    /// not serve.
    serves: bool,
    elsewhere: Option<Box<Refusal>>,
}

impl Gets {
    /// Whether it has read an item, or found one absent.
    pub(in crate::shard) fn is_started(&self) -> bool {
        self.consumed > Units::ZERO
    }

    fn begin(mut items: Vec<u8>, keys: usize) -> Gets {
        items.clear();
        let (consumed, lag) = (Units::ZERO, Lag::NONE);
        Gets { items, next: 0, keys, consumed, lag, serves: false, elsewhere: None }
    }
}

/// The consistency that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum Consistency {
    /// Sees every acknowledged write. Served by the leader, under its lease.
    Strong,
    /// Served by any storage replica whose state is at most this old.
    Within {
        /// 0: any age.
        millis: u32,
    },
}

impl Consistency {
    /// Converts the `consistent` flag of a read's first message version.
    pub(in crate::shard) fn asked(consistent: bool) -> Consistency {
        if consistent { Consistency::Strong } else { Consistency::Within { millis: 0 } }
    }

    pub(in crate::shard) fn within(millis: u32_le) -> Consistency {
        Consistency::Within { millis: millis.to_native() }
    }
}

pub(super) fn check_projection(
    projection: &ArchivedOption<ArchivedProjection>,
) -> Result<(), Refusal> {
    match projection {
        ArchivedOption::Some(projection) => projection.check().map_err(Refusal::from),
        ArchivedOption::None => Ok(()),
    }
}

impl Items {
    /// Leaves the encoded key in `self.key` and finds its group.
    #[inline(always)]
    pub(super) fn locate_key(
        &mut self,
        groups: &Groups,
        table: u64,
        epoch: u64,
        key: &[u8],
    ) -> Result<GroupOrdinal, Refusal> {
        let key = ItemRef::validate(key)?;
        let table = groups.tables.get(table)?;
        let description = &table.description;
        description.schema.extract_from_key(&description.hash_seed, key, &mut self.key)?;
        table.group_for(&groups.store, self.key.as_bytes(), epoch)
    }

    pub(in crate::shard) fn get(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedGetRequest<'_>,
        consistency: Consistency,
    ) -> Result<Outcome, Refusal> {
        check_projection(&request.projection)?;
        let group = self.locate_key(
            groups,
            request.table.to_native(),
            request.epoch.to_native(),
            &request.key,
        )?;
        let lag = groups.readable_key_as(group, self.key.as_bytes(), consistency)?;
        let item = match groups.store.get(group, self.key.as_bytes(), &mut self.decoded).visible() {
            Read::Item(item) => Some(item),
            Read::Absent => None,
            Read::Wait(page) => return Ok(Outcome::Fetch(page, None)),
            Read::Damaged => return Err(Refusal::damaged()),
        };
        if let (ArchivedOption::Some(projection), Some(item)) = (&request.projection, item)
            && !self.budget.take(projection.work().steps(item.len()))
        {
            return Ok(Outcome::next_turn(caller, None));
        }
        let size_bytes = item.map_or(0, |item| ItemRef::trusted(item).size_bytes());
        let is_strong = consistency == Consistency::Strong;
        let caller = caller.consumed(self.metering.read(group, size_bytes, is_strong));
        match (&request.projection, item) {
            (ArchivedOption::Some(projection), Some(item)) => {
                self.scratch.clear();
                projection.apply_into(ItemRef::trusted(item), &mut self.scratch)?;
                let reply = GetReply { item: Some(&self.scratch) };
                if caller.is_eventual() {
                    requests.connections.answer(caller, &Lagging { reply, lag });
                } else {
                    requests.connections.answer(caller, &reply);
                }
            }
            (_, item) if caller.is_eventual() => {
                requests.connections.answer(caller, &Lagging { reply: GetReply { item }, lag });
            }
            (_, item) => requests.connections.answer(caller, &GetReply { item }),
        }
        requests.answered(caller);
        Ok(Outcome::Done)
    }

    pub(in crate::shard) fn batch_get(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedBatchGetRequest<'_>,
        consistency: Consistency,
        progress: Option<Box<Progress>>,
    ) -> Result<Outcome, Refusal> {
        check_projection(&request.projection)?;
        if request.keys.is_empty() || request.keys.len() > BATCH_GET_ITEMS_MAX {
            return Err(Refusal::new(
                ErrorCode::InvalidRequest,
                format!(
                    "the batch has {} keys; it must have 1 to {BATCH_GET_ITEMS_MAX}",
                    request.keys.len()
                ),
            ));
        }
        let has_waited = progress.is_some();
        let mut gets = match progress.map(|progress| *progress) {
            Some(Progress::Gets(gets)) => gets,
            _ => Gets::begin(std::mem::take(&mut self.scratch), request.keys.len()),
        };
        if has_waited
            && groups.is_strong(consistency)
            && self.is_any_fenced(groups, request, gets.next)
        {
            // **Rule (fence).** Items that were read before the request had to wait must not be
            // returned once their keys are fenced.
            gets = Gets::begin(gets.items, gets.keys);
        }
        match self.gather(groups, request, consistency, &mut gets)? {
            Gathered::Wait(page) => Ok(Outcome::Fetch(page, Some(Box::new(Progress::Gets(gets))))),
            Gathered::Yield => Ok(Outcome::next_turn(caller, Some(Progress::Gets(gets)))),
            Gathered::Fence(group) => {
                Ok(Outcome::Wait(Wait::Fence(group), Some(Box::new(Progress::Gets(gets)))))
            }
            // **Rule (waiting writes).** Redirect only if none of the keys is served here.
            // Otherwise two shards could redirect the batch to each other forever.
            Gathered::All if !gets.serves => {
                self.scratch = gets.items;
                Err(*gets.elsewhere.expect("a batch has keys"))
            }
            Gathered::All => {
                self.reply_gets(requests, caller, gets);
                Ok(Outcome::Done)
            }
        }
    }

    /// Responds with what was gathered. The other keys are unprocessed.
    pub(in crate::shard) fn reply_gets(
        &mut self,
        requests: &mut Requests,
        caller: Caller,
        mut gets: Gets,
    ) {
        gets.items.extend((gets.next..gets.keys).flat_map(|_| NOT_READ.to_le_bytes()));
        let (lag, reply) = (gets.lag, BatchGetReply { items: &gets.items });
        let caller = caller.consumed(gets.consumed);
        if caller.is_eventual() {
            requests.connections.answer(caller, &Lagging { reply, lag });
        } else {
            requests.connections.answer(caller, &reply);
        }
        requests.answered(caller);
        self.scratch = gets.items;
    }

    /// Whether any of the first `count` keys is behind a split's fence.
    fn is_any_fenced(
        &mut self,
        groups: &Groups,
        request: &ArchivedBatchGetRequest<'_>,
        count: usize,
    ) -> bool {
        let table = request.table.to_native();
        request.keys.iter().take(count).any(|key| {
            let group = self.locate_key(groups, table, 0, key);
            group.is_ok_and(|group| groups.replica(group).is_fenced(self.key.as_bytes()))
        })
    }

    /// Adds the items of the keys from `gets.next` on, as far as that goes.
    fn gather(
        &mut self,
        groups: &mut Groups,
        request: &ArchivedBatchGetRequest<'_>,
        consistency: Consistency,
        gets: &mut Gets,
    ) -> Result<Gathered, Refusal> {
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        while let Some(key) = request.keys.get(gets.next) {
            let located = self.locate_key(groups, table, epoch, key);
            let readable = located.and_then(|group| {
                Ok((group, groups.readable_key_as(group, self.key.as_bytes(), consistency)?))
            });
            let items = &mut gets.items;
            let (group, lag) = match readable {
                Ok(readable) => readable,
                Err(Refusal { fence: Some(group), .. }) => return Ok(Gathered::Fence(group)),
                Err(refusal) if refusal.is_redirect() && !refusal.is_temporary => {
                    items.extend_from_slice(&NOT_READ.to_le_bytes());
                    gets.elsewhere.get_or_insert_with(|| Box::new(refusal));
                    gets.next += 1;
                    continue;
                }
                Err(refusal) => return Err(refusal),
            };
            gets.lag = gets.lag.max(lag);
            gets.serves = true;
            let read = groups.store.get(group, self.key.as_bytes(), &mut self.decoded).visible();
            let bytes = if let Read::Item(item) = read { item.len() } else { 0 };
            let projection = request.projection.as_ref().map_or(0, |it| it.work().steps(bytes));
            if !self.budget.take(LOOKUP_STEPS + pass_steps(bytes) + projection) {
                return Ok(Gathered::Yield);
            }
            let size_bytes = match read {
                Read::Item(item) if items.len() + 4 + item.len() <= BATCH_GET_BYTES_MAX => {
                    Some(ItemRef::trusted(item).size_bytes())
                }
                Read::Absent => Some(0),
                _ => None,
            };
            if let Some(size_bytes) = size_bytes {
                let is_strong = consistency == Consistency::Strong;
                gets.consumed += self.metering.read(group, size_bytes, is_strong);
            }
            match read {
                Read::Item(item) if items.len() + 4 + item.len() <= BATCH_GET_BYTES_MAX => {
                    let at = items.len();
                    items.extend_from_slice(&[0; 4]);
                    match &request.projection {
                        ArchivedOption::Some(projection) => {
                            projection.apply_into(ItemRef::trusted(item), items)?;
                        }
                        ArchivedOption::None => items.extend_from_slice(item),
                    }
                    let item_bytes = (items.len() - at - 4) as u32;
                    items[at..at + 4].copy_from_slice(&item_bytes.to_le_bytes());
                }
                Read::Item(_) => items.extend_from_slice(&NOT_READ.to_le_bytes()),
                Read::Absent => items.extend_from_slice(&[0; 4]),
                Read::Wait(page) => {
                    groups.store.fetch(page);
                    self.fetch_ahead(groups, request, gets.next + 1);
                    return Ok(Gathered::Wait(page));
                }
                Read::Damaged => return Err(Refusal::damaged()),
            }
            gets.next += 1;
        }
        Ok(Gathered::All)
    }

    /// Has the pages of the next few keys read while the batch waits for one.
    fn fetch_ahead(
        &mut self,
        groups: &mut Groups,
        request: &ArchivedBatchGetRequest<'_>,
        from: usize,
    ) {
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        for key in request.keys.iter().skip(from).take(BATCH_GET_AHEAD) {
            let Ok(group) = self.locate_key(groups, table, epoch, key) else { return };
            if let Some(page) = groups.store.page_to_fetch(group, self.key.as_bytes()) {
                groups.store.fetch(page);
            }
        }
    }
}
