//! Batches the Gets that arrive together, so that their CPU cache misses overlap.
//!
//! ```text
//!   frame ─► key ─► queue ──16 Gets, or the turn starts──► one batched lookup ─► responses
//!                                                                │ page not cached
//!                                                                └─► each Get waits for its page
//! ```
//!
//! Reading an item that is in no CPU cache needs several memory accesses, each of which takes longer than the rest of
//! the request. If the accesses of several Gets overlap, they cost little more than those of one Get. So when a Get's
//! frame arrives, the shard only finds the Get's partition and queues the Get. The shard then reads the items of
//! several queued Gets together, before the turn's other work. A Get returns the state at the moment of that read,
//! which lies between its request and its response. Gets and writes on one connection have no guaranteed order.

use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::{ArchivedGetRequest, GetReply};
use forebay_storage::store::{GroupOrdinal, Read, TOGETHER_MAX};
use forebay_storage::tree::PageRef;

use super::Items;
use super::read::Consistency;
use crate::refusal::Refusal;
use crate::shard::admission::cost::{RequestCost, Target};
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::{Outcome, Payload, message};
use crate::shard::request::waiting::Wait;
use crate::shard::{Caller, Shard};

/// The largest request that is coalesced. Larger ones are served individually, so that the queue's memory stays small.
const PAYLOAD_BYTES_MAX: usize = 4 << 10;

/// A queued Get whose partition is known.
#[derive(Debug)]
struct Located {
    caller: Caller,
    group: GroupOrdinal,
    /// Whether the read is strongly consistent, which costs twice as much.
    is_strong: bool,
    /// The end of the Get's key in [`CoalescedGets::keys`]. The key begins where the previous one ends.
    key_end: usize,
    /// The end of the Get's payload in [`CoalescedGets::payloads`].
    payload_end: usize,
}

/// The Gets that have arrived together, and are served together.
#[derive(Debug, Default)]
pub(in crate::shard) struct CoalescedGets {
    gets: Vec<Located>,
    keys: Vec<u8>,
    /// The payloads of the queued Gets, concatenated. A Get that has to wait needs its payload in order to run again.
    payloads: Vec<u8>,
    /// The items that were packed.
    decoded: [Vec<u8>; TOGETHER_MAX],
}

impl CoalescedGets {
    #[inline]
    pub(in crate::shard) fn is_full(&self) -> bool {
        self.gets.len() == TOGETHER_MAX
    }
}

/// The result of one Get.
#[derive(Clone, Copy)]
enum End {
    Answered,
    Wait(PageRef),
    Damaged,
    /// The Get must wait, because large earlier responses have filled the connection's outbox.
    Deferred,
}

impl Items {
    /// Queues a Get that has just arrived.
    pub(in crate::shard) fn queue_get(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        payload: &[u8],
    ) -> Result<Outcome, Refusal> {
        let request = message::<ArchivedGetRequest<'_>>(payload)?;
        // On a standalone node, every read is strongly consistent.
        let consistent = request.consistent || !groups.is_clustered();
        if request.projection.is_some() || !consistent || payload.len() > PAYLOAD_BYTES_MAX {
            self.throttle(groups, caller, payload)?;
            return self.get(groups, requests, caller, request, Consistency::asked(consistent));
        }
        let (table, epoch) = (request.table.to_native(), request.epoch.to_native());
        let group = self.locate_key(groups, table, epoch, &request.key)?;
        let target = Target { table: TableId(table), group };
        self.throttle_located(groups, caller, &RequestCost::reads(target, 1, request.consistent))?;
        groups.readable_key(group, self.key.as_bytes())?;
        self.coalesced.keys.extend_from_slice(self.key.as_bytes());
        let key_end = self.coalesced.keys.len();
        self.coalesced.payloads.extend_from_slice(payload);
        let payload_end = self.coalesced.payloads.len();
        let is_strong = request.consistent;
        self.coalesced.gets.push(Located { caller, group, is_strong, key_end, payload_end });
        Ok(Outcome::Done)
    }
}

impl Shard {
    /// Serves the queued Gets, and suspends those that have to wait.
    pub(in crate::shard) fn read_coalesced(&mut self) {
        if self.items.coalesced.gets.is_empty() {
            return;
        }
        let mut coalesced = std::mem::take(&mut self.items.coalesced);
        let mut wanted = [(GroupOrdinal::default(), &[][..]); TOGETHER_MAX];
        let mut reads = [Read::Absent; TOGETHER_MAX];
        let mut key_start = 0;
        for (wanted, get) in wanted.iter_mut().zip(&coalesced.gets) {
            *wanted = (get.group, &coalesced.keys[key_start..get.key_end]);
            key_start = get.key_end;
        }
        let reads = &mut reads[..coalesced.gets.len()];
        self.groups.store.get_together(&wanted[..reads.len()], &mut coalesced.decoded, reads);
        let mut ends = [End::Answered; TOGETHER_MAX];
        for ((get, read), end) in coalesced.gets.iter().zip(reads).zip(&mut ends) {
            let Caller { conn, correlation, .. } = get.caller;
            let item = match read.visible() {
                _ if !self.requests.connections.wants_requests(conn) => {
                    *end = End::Deferred;
                    continue;
                }
                Read::Item(item) => Some(item),
                Read::Absent => None,
                Read::Wait(page) => {
                    *end = End::Wait(page);
                    continue;
                }
                Read::Damaged => {
                    *end = End::Damaged;
                    continue;
                }
            };
            let size_bytes = item.map_or(0, |item| ItemRef::trusted(item).size_bytes());
            self.items.metering.read(get.group, size_bytes, get.is_strong);
            self.requests.connections.reply(conn, correlation, &GetReply { item });
            self.requests.answered(get.caller);
        }
        let mut payload_start = 0;
        for (get, end) in coalesced.gets.iter().zip(ends) {
            let payload = std::mem::replace(&mut payload_start, get.payload_end)..get.payload_end;
            let caller = get.caller;
            let outcome = match end {
                End::Answered => continue,
                End::Wait(page) => Ok(Outcome::Fetch(page, None)),
                End::Deferred if self.requests.connections.kept(caller.conn).is_none() => {
                    Ok(Outcome::Done)
                }
                End::Deferred => Ok(Outcome::Wait(Wait::Outbox(caller.conn), None)),
                End::Damaged => Err(Refusal::damaged()),
            };
            self.apply_outcome(caller, Payload::Arrived(&coalesced.payloads[payload]), outcome);
        }
        coalesced.gets.clear();
        coalesced.keys.clear();
        coalesced.payloads.clear();
        self.items.coalesced = coalesced;
    }
}
