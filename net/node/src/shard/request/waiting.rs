//! The shard's single collection of blocked requests: what each request waits for, and what happens when its wait ends.
//!
//! ```text
//!   Wait::Page(7)         ─► request ─► request       one queue per awaited event,
//!   Wait::Fence(group 2)  ─► request                  linked through one array of nodes
//!   Wait::Chosen(group 3) ─► response ─► response
//! ```
//!
//! A request that will run again keeps a copy of its payload, because the frame's bytes belong to the connection. The
//! list nodes and the payload buffers are reused, so a shard allocates nothing here once they have grown.
//! [`Waiting::can_queue`] enforces the limits on waiting requests. Those limits also cover the requests in the
//! [scheduler](crate::shard::scheduler)'s lanes, which this module counts but does not store.
//!
//! **Rule (waiting writes).** Requests that wait for a split to finish (*at a fence*) have separate limits, so they
//! cannot crowd out other requests. Such a wait can be long. A leader whose disk hangs cannot finish its split for as
//! long as the hang lasts, and meanwhile still serves the lower half of the keys.

use std::collections::{HashMap, VecDeque};

use forebay_core::admission::Units;
use forebay_core::ids::TableId;
use forebay_core::message::StepIndexUnits;
use forebay_core::message::transact::TransactReply;
use forebay_core::message::{ChangeReply, FeedReply};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, PageId};

use super::dispatch::Progress;
use crate::machine::{ConnId, SendBuf};
use crate::metrics::Stage;
use crate::partition::Mark;
use crate::refusal::Refusal;
use crate::shard::Caller;
use crate::shard::control::table_changes::Step;
use crate::shard::scheduler::{Class, Lane};

/// The most requests that may wait for pages or for space in the store, over all connections.
const STALLED_MAX: usize = 8_192;
/// The most responses that may wait for their log entries to be chosen. Beyond that, the shard rejects new requests.
/// Half as many requests may wait for their table's share of the CPU or of a router's connection (`Wait::Share`).
pub(super) const IN_FLIGHT_MAX: usize = 65_536;
/// Requests that wait for splits to finish have their own limits: this part of the general ones.
const FENCED_PART: usize = 4;
/// The most bytes of payloads and partial responses that waiting requests may hold, over all connections. Together with
/// unsent responses, this is most of a shard's fixed memory.
pub(super) const HELD_BYTES_MAX: usize = 32 << 20;
/// The size in bytes up to which a copy of a payload uses a buffer from the pool of reusable buffers.
const POOLED_BYTES_MAX: usize = 4 << 10;
/// The most payload buffers that the pool keeps.
const POOL_MAX: usize = 1_024;

/// The event that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(in crate::shard) enum Wait {
    /// The scheduler's next choice of this lane. A *lane* is the scheduler's queue for one table and class of request.
    /// Lanes are served in rotation while the shard's CPU is saturated, or while a router's connection has a backlog of
    /// responses.
    Share(Lane),
    /// A page from the disk.
    Page(PageId),
    /// Space in the store, or the end of a change of members or leader. Handlers return this variant, and the shard
    /// converts it to [`Wait::Stalled`] when it queues the write.
    Space,
    /// Space in the store. The write waits behind the earlier writes in this scheduler lane (the queue for one table
    /// and class of request).
    Stalled(Lane),
    /// The end of this group's split, the group's first election, or a round of heartbeats that confirms its leader.
    Fence(GroupOrdinal),
    /// Log entries to be chosen and applied.
    Chosen(Mark),
    /// Space in this connection's outbox, the buffer of responses that are not sent yet.
    Outbox(ConnId),
    /// The end of this table's creation or deletion.
    Table(TableId),
    /// New records in a change queue, or the delivery of its records. A *change queue* holds a partition's records of
    /// writes until the indexes, the stream and other regions have received them. The request also runs again
    /// periodically, to check its deadline.
    Queues,
    /// The release of a transaction's lock. This wait is also used until this node's clock has certainly passed a
    /// transaction's commit time, which may come from a clock that is ahead. The request also runs again periodically.
    Locks,
    /// A later turn, because this turn's CPU budget is spent. The number is the id of the request's table.
    Turn(u64),
}

impl Wait {
    /// Whether this kind of wait stalls clients' writes, because the store lacks space or because an index or a stream
    /// lags.
    pub(in crate::shard) fn is_client_stall(self) -> bool {
        matches!(self, Wait::Stalled(Lane { class: Class::Client, .. }))
    }

    #[inline(always)]
    fn stage(self) -> Stage {
        match self {
            Wait::Chosen(_) => Stage::Quorum,
            Wait::Page(_) => Stage::PageRead,
            Wait::Space | Wait::Stalled(_) => Stage::Pacer,
            Wait::Share(_)
            | Wait::Fence(_)
            | Wait::Outbox(_)
            | Wait::Table(_)
            | Wait::Queues
            | Wait::Locks
            | Wait::Turn(_) => Stage::Queue,
        }
    }
}

/// A request that waits.
#[derive(Debug)]
pub(in crate::shard) struct Request {
    pub(in crate::shard) caller: Caller,
    pub(in crate::shard) then: Then,
}

/// The action to take when a request's wait ends.
#[derive(Debug)]
pub(in crate::shard) enum Then {
    /// The request runs again, with this copy of its payload and its saved progress, if any.
    Run(SendBuf, Option<Box<Progress>>),
    /// A write is acknowledged.
    Written,
    /// A write is acknowledged with these attributes.
    Attributes(Vec<u8>),
    /// A write is acknowledged with the capacity that it has consumed. The fields are the attributes to return, if any,
    /// each index's units as JSON, and the table's units.
    Indexed(Box<(Option<Vec<u8>>, String, Units)>),
    /// A BatchWrite gets its response. The first field has one outcome for each write: 0, or an error code. The second
    /// field has the log positions in other groups that the response must still wait for.
    Batch(Vec<u16>, Vec<Mark>),
    /// A delayed response is sent. The response had to wait because it depends on another request's write, which was
    /// not chosen yet.
    Derived(Box<Derived>),
    /// The archiver gets this response to its command about a *change feed*, which is a partition's change log as the
    /// archive reads it.
    Feed(Box<FeedReply>),
    /// A background service gets this response to its request about a *change queue*, which is a partition's change log
    /// as the indexes, the stream and other regions read it.
    Change(Box<ChangeReply>),
    /// A transaction's coordinator gets this response to its step.
    Transact(Box<(TransactReply, StepIndexUnits)>),
    /// An admin command gets this answer, in JSON.
    Admin(Vec<u8>),
    /// The client that has created or deleted a table gets that table's description.
    Describe,
    /// The control plane takes its next step. No client is waiting.
    Step(Step),
}

/// A response that depends on an item whose last write was not chosen yet when the request read it. The request itself
/// has proposed nothing.
#[derive(Debug)]
pub(in crate::shard) struct Derived {
    pub(in crate::shard) group: GroupOrdinal,
    pub(in crate::shard) key: Box<[u8]>,
    /// The error to send. `None` means that the request succeeds, as a write that changes nothing.
    pub(in crate::shard) refusal: Option<Refusal>,
}

impl Then {
    /// The bytes of memory that the waiting request holds.
    #[inline]
    fn bytes(&self) -> usize {
        match self {
            Then::Written | Then::Feed(_) | Then::Change(_) | Then::Describe | Then::Step(_) => 0,
            Then::Admin(answer) => answer.len(),
            Then::Run(payload, progress) => {
                payload.len() + progress.as_deref().map_or(0, Progress::bytes)
            }
            Then::Transact(reply) => match &reply.0 {
                TransactReply::Items { items, .. } => {
                    items.iter().flat_map(|(_, item)| item).map(Vec::len).sum()
                }
                _ => 0,
            },
            Then::Attributes(bytes) => bytes.len(),
            Then::Indexed(reply) => reply.0.as_ref().map_or(0, Vec::len) + reply.1.len(),
            Then::Batch(outcomes, _) => 2 * outcomes.len(),
            Then::Derived(derived) => {
                let item = derived.refusal.as_ref().and_then(|refusal| refusal.item.as_ref());
                derived.key.len() + item.map_or(0, |it| it.len())
            }
        }
    }
}

/// How many requests have each kind of [`Wait`], and the bytes that they hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::shard) struct Counts {
    pub(super) share: usize,
    pub(in crate::shard) page: usize,
    pub(in crate::shard) space: usize,
    pub(in crate::shard) fence: usize,
    pub(in crate::shard) chosen: usize,
    pub(in crate::shard) outbox: usize,
    pub(in crate::shard) table: usize,
    pub(super) queues: usize,
    pub(super) locks: usize,
    pub(in crate::shard) turn: usize,
    /// Bytes that count against [`HELD_BYTES_MAX`].
    pub(in crate::shard) held_bytes: usize,
    fence_bytes: usize,
    /// The bytes of requests that wait for space in their connections' outboxes. They do not count in `held_bytes`, so
    /// a client that reads no responses takes no memory from other clients. That client's connection is paused instead.
    outbox_bytes: usize,
}

impl Counts {
    #[inline(always)]
    fn of(&mut self, wait: Wait) -> (&mut usize, &mut usize) {
        match wait {
            Wait::Share(_) => (&mut self.share, &mut self.held_bytes),
            Wait::Page(_) => (&mut self.page, &mut self.held_bytes),
            Wait::Space | Wait::Stalled(_) => (&mut self.space, &mut self.held_bytes),
            Wait::Fence(_) => (&mut self.fence, &mut self.fence_bytes),
            Wait::Chosen(_) => (&mut self.chosen, &mut self.held_bytes),
            Wait::Outbox(_) => (&mut self.outbox, &mut self.outbox_bytes),
            Wait::Table(_) => (&mut self.table, &mut self.held_bytes),
            Wait::Locks => (&mut self.locks, &mut self.held_bytes),
            Wait::Turn(_) => (&mut self.turn, &mut self.held_bytes),
            Wait::Queues => (&mut self.queues, &mut self.held_bytes),
        }
    }
}

#[derive(Debug)]
struct Node {
    wait: Wait,
    request: Option<Request>,
    /// The index of the next list node in the same queue.
    next: u32,
}

/// A FIFO queue of requests that wait for the same event.
#[derive(Debug, Default)]
pub(in crate::shard) struct Queue {
    first: u32,
    last: u32,
    len: u32,
}

impl Queue {
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    fn append(&mut self, more: Queue, nodes: &mut [Node]) {
        match (self.len, more.len) {
            (_, 0) => {}
            (0, _) => *self = more,
            _ => {
                nodes[self.last as usize].next = more.first;
                (self.last, self.len) = (more.last, self.len + more.len);
            }
        }
    }
}

/// The queues of waiting requests, one for each awaited event. The queues that every write passes through have fields
/// of their own, so that finding them needs no hashing.
#[derive(Debug, Default)]
struct Queues {
    tickets: Queue,
    /// The requests that wait for slots to be chosen, indexed by group.
    slots: Vec<Queue>,
    others: HashMap<Wait, Queue>,
    /// The ids of the tables that have a queue for [`Wait::Turn`], in the round-robin order in which they are served. A
    /// table's queue may be empty although the table is still in this list.
    turns: VecDeque<u64>,
}

impl Queues {
    #[inline(always)]
    fn of(&mut self, wait: Wait) -> &mut Queue {
        match wait {
            Wait::Chosen(Mark::Ticket(_)) => &mut self.tickets,
            Wait::Chosen(Mark::Slot(group, ..)) => {
                let index = group.0 as usize;
                if self.slots.len() <= index {
                    self.slots.resize_with(index + 1, Queue::default);
                }
                &mut self.slots[index]
            }
            Wait::Turn(table) => self.others.entry(wait).or_insert_with(|| {
                self.turns.push_back(table);
                Queue::default()
            }),
            _ => self.others.entry(wait).or_default(),
        }
    }
}

/// The blocked requests, in one queue for each thing that they wait for.
#[derive(Debug, Default)]
pub(in crate::shard) struct Waiting {
    nodes: Vec<Node>,
    free: Vec<u32>,
    queues: Queues,
    counts: Counts,
    pool: Vec<SendBuf>,
    /// The time of the event that the shard is handling. It is recorded as the end time of a wait.
    pub(super) now: Nanos,
}

impl Waiting {
    #[inline]
    pub(in crate::shard) fn counts(&self) -> &Counts {
        &self.counts
    }

    /// The number of distinct pages that requests wait for.
    pub(in crate::shard) fn pages(&self) -> usize {
        self.queues.others.keys().filter(|wait| matches!(wait, Wait::Page(_))).count()
    }

    /// Applies `pick` to each awaited event, except the `Wait::Chosen` events, whose queues are not in the `others`
    /// map. Returns the results that are not None, sorted.
    pub(super) fn awaited<T: Ord>(&self, pick: impl Fn(Wait) -> Option<T>) -> Vec<T> {
        let mut found: Vec<T> = self.queues.others.keys().copied().filter_map(pick).collect();
        found.sort_unstable();
        found
    }

    /// Whether the shard has finished every request that it can finish by itself. Requests that wait for an outbox or
    /// for a table's creation or deletion do not count, because they depend on a client or on other shards.
    pub(in crate::shard) fn is_drained(&self) -> bool {
        let Counts { share, space, outbox, table, .. } = self.counts;
        self.nodes.len() - self.free.len() + share + space == outbox + table
    }

    /// Whether one more request may wait for a page, or for space in the store.
    pub(super) fn may_stall(&self) -> bool {
        self.counts.page + self.counts.space < STALLED_MAX
            && self.counts.held_bytes < HELD_BYTES_MAX
    }

    /// Whether the stalled writes have reached a quarter of their limit, or the waiting requests hold a quarter of
    /// their memory limit.
    pub(in crate::shard) fn is_crowded(&self) -> bool {
        self.counts.space >= STALLED_MAX / 4 || self.counts.held_bytes >= HELD_BYTES_MAX / 4
    }

    /// Whether one more write from a router may wait, given that `ahead` requests already wait in its lane (the
    /// scheduler's queue for its table and class). The first write of a lane may always wait. Further writes may use
    /// only a part of the limits on the number and the memory of waiting requests. The rest of those limits is reserved
    /// for other tables, and for the results of reads.
    pub(super) fn may_stall_routed(&self, ahead: usize) -> bool {
        let Counts { space, held_bytes, .. } = self.counts;
        ahead == 0 || space.max(ahead) < STALLED_MAX / 2 && held_bytes < HELD_BYTES_MAX / 8 * 3
    }

    /// Whether one more request of this size may wait.
    pub(super) fn can_queue(&self, wait: Wait, bytes: usize) -> bool {
        let counts = &self.counts;
        match wait {
            Wait::Share(_) => counts.share < IN_FLIGHT_MAX / 2 && self.may_stall(),
            Wait::Page(_) | Wait::Space | Wait::Stalled(_) => self.may_stall(),
            Wait::Locks => counts.locks < STALLED_MAX,
            Wait::Turn(_) => counts.turn < STALLED_MAX && counts.held_bytes < HELD_BYTES_MAX,
            Wait::Queues => counts.queues < STALLED_MAX,
            Wait::Fence(_) => {
                counts.fence < STALLED_MAX / FENCED_PART
                    && counts.fence_bytes + bytes <= HELD_BYTES_MAX / FENCED_PART
            }
            // These kinds of wait need no limit here, because the shard stops taking new requests before their queues
            // grow too large.
            Wait::Chosen(_) | Wait::Outbox(_) | Wait::Table(_) => true,
        }
    }

    /// Whether a read may keep a partial result of this size while it waits for a later turn. Reads may use only about
    /// half of the memory limit, and leave the rest to writes. A read that is denied can return a short result, whereas
    /// a write could only fail.
    pub(super) fn can_hold_result(&self, bytes: usize) -> bool {
        self.counts.held_bytes + bytes.min(HELD_BYTES_MAX / 4) < HELD_BYTES_MAX / 2
    }

    /// Removes the next request that has yielded because a turn's CPU budget was spent (`Wait::Turn`). The request
    /// comes from the first table in the round-robin order that has one.
    pub(super) fn pop_turn(&mut self) -> Option<Request> {
        loop {
            let wait = Wait::Turn(*self.queues.turns.front()?);
            let mut queue = self.take(wait);
            if let Some(request) = self.next(&mut queue) {
                self.queues.others.insert(wait, queue);
                return Some(request);
            }
            self.queues.turns.pop_front();
        }
    }

    /// Moves the table that was served last to the end of the round-robin order of `Wait::Turn` requests.
    pub(super) fn rotate_turns(&mut self) {
        let turns = &mut self.queues.turns;
        turns.rotate_left(turns.len().min(1));
    }

    /// Adds a request that begins to wait, and the memory that it holds, to the counts that the limits are checked
    /// against.
    #[inline(always)]
    pub(in crate::shard) fn count(&mut self, wait: Wait, request: &Request) {
        let (count, bytes) = self.counts.of(wait);
        *count += 1;
        *bytes += request.then.bytes();
    }

    /// Reverses `count` when a request's wait ends, and records the end of the wait in the request's timing.
    #[inline(always)]
    pub(in crate::shard) fn uncount(&mut self, wait: Wait, request: &mut Request) {
        request.caller.end_wait(wait.stage(), self.now);
        let (count, bytes) = self.counts.of(wait);
        *count -= 1;
        *bytes -= request.then.bytes();
    }

    /// Appends a request to the queue for `wait`.
    #[inline(always)]
    pub(in crate::shard) fn push(&mut self, wait: Wait, request: Request) {
        self.count(wait, &request);
        let node = Node { wait, request: Some(request), next: 0 };
        let at = match self.free.pop() {
            Some(at) => {
                self.nodes[at as usize] = node;
                at
            }
            None => {
                self.nodes.push(node);
                (self.nodes.len() - 1) as u32
            }
        };
        self.queues.of(wait).append(Queue { first: at, last: at, len: 1 }, &mut self.nodes);
    }

    /// Removes the first request that waits for `wait`, which must not be [`Wait::Chosen`].
    pub(in crate::shard) fn pop(&mut self, wait: Wait) -> Option<Request> {
        let mut queue = self.take(wait);
        let request = self.next(&mut queue);
        self.put_back(wait, queue);
        request
    }

    /// Detaches the requests whose wait is ended by the event `over`. The caller takes them from the returned queue
    /// with [`Waiting::next`]. A request that has to wait again joins a new queue, so the caller does not see it twice.
    /// For [`Wait::Chosen`], detaching stops at the first request that waits for a later log position.
    pub(in crate::shard) fn take(&mut self, over: Wait) -> Queue {
        let Wait::Chosen(reached) = over else {
            return self.queues.others.remove(&over).unwrap_or_default();
        };
        let rest = self.queues.of(over);
        let mut due = Queue { first: rest.first, ..Queue::default() };
        while rest.len > 0
            && let Node { wait: Wait::Chosen(mark), next, .. } = self.nodes[rest.first as usize]
            && mark.is_within(reached)
        {
            (due.last, due.len) = (rest.first, due.len + 1);
            (rest.first, rest.len) = (next, rest.len - 1);
        }
        due
    }

    /// Removes the first request of a queue that `take` has detached.
    #[inline(always)]
    pub(in crate::shard) fn next(&mut self, queue: &mut Queue) -> Option<Request> {
        queue.len = queue.len.checked_sub(1)?;
        self.free.push(queue.first);
        let node = &mut self.nodes[queue.first as usize];
        queue.first = node.next;
        let mut request = node.request.take().expect("a queue names requests that wait");
        let wait = node.wait;
        self.uncount(wait, &mut request);
        Some(request)
    }

    /// Puts `rest`, the remainder of a queue that `take` has detached, back into the queue for `wait`. Its requests go
    /// behind any requests that have joined that queue meanwhile.
    #[inline]
    fn put_back(&mut self, wait: Wait, rest: Queue) {
        if rest.len > 0 {
            self.queues.of(wait).append(rest, &mut self.nodes);
        }
    }

    /// Removes and returns all waiting requests.
    pub(in crate::shard) fn drain(&mut self) -> impl Iterator<Item = Request> + use<> {
        std::mem::take(self).nodes.into_iter().filter_map(|node| node.request)
    }

    /// Copies `prefix` and then `payload` into a buffer, so that a waiting request can keep them after its frame is
    /// gone.
    pub(in crate::shard) fn copy(&mut self, prefix: &[u8], payload: &[u8]) -> SendBuf {
        let bytes = prefix.len() + payload.len();
        let mut copy = match self.pool.pop() {
            Some(pooled) if bytes <= POOLED_BYTES_MAX => pooled,
            other => {
                self.pool.extend(other);
                let room = bytes.next_power_of_two().clamp(256, POOLED_BYTES_MAX);
                SendBuf::with_capacity(room.max(bytes))
            }
        };
        copy.extend_from_slice(prefix);
        copy.extend_from_slice(payload);
        copy
    }

    /// Returns a payload copy to the pool.
    pub(in crate::shard) fn reuse(&mut self, mut copy: SendBuf) {
        if copy.capacity() <= POOLED_BYTES_MAX && self.pool.len() < POOL_MAX {
            copy.clear();
            self.pool.push(copy);
        }
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::Slot;
    use forebay_storage::store::Tenant;

    use super::*;
    use crate::partition::Term;
    use crate::shard::scheduler::Class;

    const STALLED: Wait = Wait::Stalled(Lane { tenant: Tenant(1), class: Class::Client });

    #[inline(always)]
    fn push(waiting: &mut Waiting, wait: Wait, correlation: u64) {
        let then = Then::Run(waiting.copy(&[], &[7; 100]), None);
        waiting.push(wait, Request { caller: Caller { correlation, ..Caller::internal() }, then });
    }

    fn popped(waiting: &mut Waiting, over: Wait) -> Vec<u64> {
        let mut queue = waiting.take(over);
        std::iter::from_fn(|| waiting.next(&mut queue))
            .map(|request| request.caller.correlation)
            .collect()
    }

    #[test]
    fn no_reply_leaves_before_its_slot_or_before_those_ahead_of_it() {
        let slot = |group, slot| {
            Wait::Chosen(Mark::Slot(GroupOrdinal(group), Slot(slot), Term::default()))
        };
        let mut waiting = Waiting::default();
        for (number, wait) in (0..).zip([slot(0, 4), slot(1, 1), slot(0, 6), slot(0, 5)]) {
            push(&mut waiting, wait, number);
        }
        assert!(popped(&mut waiting, slot(0, 3)).is_empty());
        assert_eq!(popped(&mut waiting, slot(0, 5)), [0]);
        assert_eq!(popped(&mut waiting, slot(0, 6)), [2, 3]);
        assert!(!waiting.is_drained());
        assert_eq!(popped(&mut waiting, slot(1, 6)), [1]);
        assert_eq!(*waiting.counts(), Counts::default());
    }

    #[test]
    fn who_has_to_wait_again_keeps_its_place() {
        let mut waiting = Waiting::default();
        (0..4).for_each(|number| push(&mut waiting, STALLED, number));
        let mut queue = waiting.take(STALLED);
        let first = waiting.next(&mut queue).unwrap();
        waiting.push(STALLED, first);
        waiting.next(&mut queue).unwrap();
        waiting.put_back(STALLED, queue);
        assert_eq!(popped(&mut waiting, STALLED), [0, 2, 3]);
        assert_eq!(waiting.nodes.len(), 4, "places are used again");
    }

    #[test]
    fn a_full_fence_takes_no_place_from_others() {
        let (mut waiting, fence) = (Waiting::default(), Wait::Fence(GroupOrdinal(2)));
        while waiting.can_queue(fence, 100) {
            push(&mut waiting, fence, 0);
        }
        assert!(waiting.can_queue(STALLED, 100));
        assert_eq!(waiting.counts().held_bytes, 0);
        assert_eq!(waiting.drain().count(), STALLED_MAX / FENCED_PART);
        assert!(waiting.is_drained() && waiting.pop(fence).is_none());
    }
}
