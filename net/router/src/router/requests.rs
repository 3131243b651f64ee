//! The table of requests in flight. Slots are reused together with their buffers.
//!
//! ```text
//!   Table ──► Route ──► Sent ⇄ Pause ──► answered          cached steps are skipped
//!               └─────► Parts ──► …                         a batch over several partitions
//! ```

use std::sync::Arc;

use forebay_core::key::KeyBuf;
use forebay_core::message::{EVENTUAL_VERSION, Kind, PageBudget, Report};
use forebay_core::retry::{RoutedWrite, Stamp};
use forebay_core::routing::Attempt;
use forebay_core::time::Nanos;

use super::batch::{Batch, Part};
use super::lookups::{Asked, What};
use super::routes::Route;
use super::staleness::NameCheck;
use super::upstreams::At;
use crate::machine::{ConnId, SendBuf};

/// The limit on one thread's requests in flight.
pub(super) const REQUESTS_MAX: usize = 16 * 1024;
/// The limit on their total size.
pub(super) const REQUEST_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Where a request's reply goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// To a native client, in a frame with the client's correlation id.
    Native,
    /// To the call on an HTTP connection; the correlation id is the index of its task.
    Http,
    /// Nowhere: an HTTP call has left the request behind.
    Detached,
    /// To the health check.
    Probe,
}

/// The sender and kind of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caller {
    pub(super) origin: Origin,
    pub(super) conn: ConnId,
    pub(super) correlation: u64,
    pub(super) kind: Kind,
    /// Version of the message's layout.
    pub(super) version: u16,
    /// The table under which the response is counted; 0 for none.
    pub(super) table: u64,
    pub(super) asked_at: Nanos,
    pub(super) report: Report,
    pub(super) budget: Option<PageBudget>,
    /// See [`Envelope::is_sheddable`](forebay_core::message::Envelope::is_sheddable).
    pub(super) is_sheddable: bool,
}

impl Caller {
    pub(super) fn writes_item(&self) -> bool {
        matches!(self.kind, Kind::Put | Kind::Delete | Kind::Update)
    }

    /// Whether it is an eventually consistent read, which any replica may serve and whose response states its lag.
    pub(super) fn is_eventual(&self) -> bool {
        self.version == EVENTUAL_VERSION
    }
}

/// What a request is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Free,
    /// Its table's record from MemDS.
    Table,
    /// The next turn, to validate more of a large batch.
    Validation,
    /// Its keys' routes from MemDS.
    Route,
    /// The end of a retry delay.
    Pause,
    /// A shard's response. `number` is its frame's number on that upstream.
    Sent {
        at: At,
        number: u64,
    },
    /// The responses to the parts of a batch.
    Parts,
    /// MemDS servers to learn of the new table.
    Presence,
}

/// A tally of the MemDS responses to a lookup that has not produced a route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Search {
    /// Responses expected.
    pub(super) asked: u32,
    /// Servers that have the partition.
    pub(super) known: u32,
    /// Servers that say that it does not exist.
    pub(super) unknown: u32,
    /// Servers that are not complete yet, or disconnected.
    pub(super) silent: u32,
    /// A server has the key's table.
    pub(super) has_table: bool,
}

impl Search {
    /// Whether all servers have responded or disconnected.
    pub(super) fn is_over(&self) -> bool {
        self.known + self.unknown + self.silent >= self.asked
    }
}

#[derive(Debug)]
pub(super) struct Request {
    /// Distinguishes successive requests in one slot.
    pub(super) ticket: u32,
    /// Distinguishes successive sends from one slot.
    tag: u32,
    pub(super) caller: Caller,
    pub(super) stage: Stage,
    pub(super) payload: SendBuf,
    /// The [tag](crate::rights) with its client's identity.
    pub(super) sender: Option<Arc<str>>,
    pub(super) table: u64,
    pub(super) needs_leader: bool,
    /// A sheddable write's wait before its first attempt. The search for a leader does not count.
    pub(super) queued_millis: u16,
    /// When a replica first refused it as [too stale](super::staleness).
    pub(super) refused_stale_at: Option<Nanos>,
    /// The lookup of its table's name, which precedes a send without the limit on staleness.
    pub(super) name_check: Option<NameCheck>,
    /// Its last send had no limit on staleness, because it had found no fresh replica.
    pub(super) accepts_stale: bool,
    /// A refusal has made the router ask MemDS whether its table still exists.
    pub(super) has_checked_table: bool,
    pub(super) key: KeyBuf,
    /// The keys of a batch's first writes, during [`Stage::Validation`].
    pub(super) validated: Vec<KeyBuf>,
    pub(super) route: Option<Arc<Route>>,
    pub(super) search: Search,
    pub(super) attempt: Option<Attempt<At>>,
    /// Only a write with an id has this.
    pub(super) write: Option<RoutedWrite>,
    pub(super) batch: Option<Box<Batch>>,
    /// The batch that this request is a part of.
    pub(super) part: Option<Box<Part>>,
    pub(super) deadline: Nanos,
    /// The deadline of the current stage.
    pub(super) until: Nanos,
}

impl Request {
    /// See [`RoutedWrite::is_in_doubt`].
    pub(super) fn is_in_doubt(&self) -> bool {
        self.write.as_ref().is_some_and(RoutedWrite::is_in_doubt)
    }

    /// The stamp for the next send, if this is a write with an id.
    #[inline]
    pub(super) fn next_stamp(&mut self, now: Nanos) -> Option<Stamp> {
        let write = self.write.as_mut()?;
        let term = self.route.as_ref().expect("its route is known").term();
        Some(write.stamp(self.table, self.key.as_bytes(), term, now))
    }

    /// A new correlation id for the next send.
    pub(super) fn next_correlation(&mut self, slot: u32) -> u64 {
        // The tag is never 0, because those correlation ids are reserved.
        self.tag = self.tag.checked_add(1).unwrap_or(1);
        self.correlation(slot)
    }

    fn correlation(&self, slot: u32) -> u64 {
        u64::from(self.tag) << 32 | u64::from(slot)
    }
}

/// One thread's requests in flight.
#[derive(Debug, Default)]
pub(super) struct Requests {
    slots: Vec<Request>,
    free: Vec<u32>,
    bytes: usize,
}

impl Requests {
    /// The number of requests in flight.
    pub(super) fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Whether one more request of so many bytes is within the limits.
    pub(super) fn has_space(&self, bytes: usize) -> bool {
        self.count() < REQUESTS_MAX && self.bytes + bytes <= REQUEST_BYTES_MAX
    }

    /// Whether half of either limit is in use.
    pub(super) fn is_half_full(&self) -> bool {
        self.count() >= REQUESTS_MAX / 2 || self.bytes >= REQUEST_BYTES_MAX / 2
    }

    /// Allocates a slot for a request. None if a limit is reached.
    pub(super) fn begin(&mut self, caller: Caller, payload: &[u8], deadline: Nanos) -> Option<u32> {
        if !self.has_space(payload.len()) {
            return None;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Request {
                ticket: 0,
                tag: 0,
                caller,
                stage: Stage::Free,
                payload: SendBuf::new(),
                sender: None,
                table: 0,
                needs_leader: true,
                queued_millis: 0,
                refused_stale_at: None,
                name_check: None,
                accepts_stale: false,
                has_checked_table: false,
                key: KeyBuf::new(),
                validated: Vec::new(),
                route: None,
                search: Search::default(),
                attempt: None,
                write: None,
                batch: None,
                part: None,
                deadline,
                until: deadline,
            });
            (self.slots.len() - 1) as u32
        });
        let request = &mut self.slots[slot as usize];
        request.ticket = request.ticket.wrapping_add(1);
        request.queued_millis = 0;
        (request.caller, request.stage) = (caller, Stage::Route);
        (request.deadline, request.until) = (deadline, deadline);
        request.payload.extend_from_slice(payload);
        request.validated.clear();
        self.bytes += payload.len();
        Some(slot)
    }

    #[inline]
    pub(super) fn at(&mut self, slot: u32) -> &mut Request {
        &mut self.slots[slot as usize]
    }

    /// The request, unless its slot was freed or reused.
    #[inline]
    pub(super) fn get(&mut self, slot: u32, ticket: u32) -> Option<&mut Request> {
        let request = self.slots.get_mut(slot as usize)?;
        (request.ticket == ticket && request.stage != Stage::Free).then_some(request)
    }

    /// The tally for a lookup, if its request still waits for that lookup.
    pub(super) fn search(&mut self, asked: &Asked) -> Option<&mut Search> {
        let request = self.get(asked.slot, asked.ticket)?;
        match (asked.what, request.stage) {
            (What::Key(number), Stage::Route) => match &mut request.batch {
                Some(batch) => Some(&mut batch.wanted[usize::from(number)].search),
                None => Some(&mut request.search),
            },
            (What::Table | What::Name | What::Boundaries, Stage::Table)
            | (What::Presence, Stage::Presence) => Some(&mut request.search),
            (What::FallbackName(_), _) => request.name_check.as_mut().map(|it| &mut it.search),
            _ => None,
        }
    }

    /// The slot of the request that this response belongs to, if its latest send went to `at`.
    #[inline]
    pub(super) fn answered(&self, at: At, correlation: u64) -> Option<u32> {
        let slot = correlation as u32;
        let request = self.slots.get(slot as usize)?;
        let is_asked = matches!(request.stage, Stage::Sent { at: asked, .. } if asked == at);
        (is_asked && request.correlation(slot) == correlation).then_some(slot)
    }

    /// Replaces the request's payload.
    pub(super) fn replace_payload(&mut self, slot: u32, payload: SendBuf) {
        let request = &mut self.slots[slot as usize];
        self.bytes = self.bytes + payload.len() - request.payload.len();
        request.payload = payload;
    }

    /// Frees the request's slot.
    pub(super) fn end(&mut self, slot: u32) {
        let request = &mut self.slots[slot as usize];
        debug_assert_ne!(request.stage, Stage::Free);
        request.stage = Stage::Free;
        self.bytes -= request.payload.len();
        request.payload.clear();
        // A free slot keeps at most its share of the limit.
        if request.payload.capacity() > REQUEST_BYTES_MAX / REQUESTS_MAX {
            request.payload = SendBuf::new();
        }
        (request.route, request.attempt, request.batch, request.part) = (None, None, None, None);
        request.search = Search::default();
        (request.refused_stale_at, request.name_check, request.accepts_stale) = (None, None, false);
        request.has_checked_table = false;
        (request.sender, request.write) = (None, None);
        self.free.push(slot);
    }

    /// The requests in flight, with their slots.
    fn used(&self) -> impl Iterator<Item = (&Request, u32)> {
        self.slots.iter().zip(0..).filter(|(request, _)| request.stage != Stage::Free)
    }

    /// The slot and ticket of every request.
    pub(super) fn all(&self) -> Vec<(u32, u32)> {
        self.used().map(|(request, slot)| (slot, request.ticket)).collect()
    }

    /// The table of each HTTP call that waits for a shard.
    pub(super) fn tables_of_calls(&self) -> impl Iterator<Item = u64> {
        let sent = self.slots.iter().filter(|it| matches!(it.stage, Stage::Sent { .. }));
        let first =
            sent.filter(|it| it.caller.origin == Origin::Http && it.caller.correlation == 0);
        first.map(|it| it.table)
    }

    /// The requests that were queued on an upstream: slot, ticket and frame number.
    pub(super) fn sent_to(&self, at: At) -> Vec<(u32, u32, u64)> {
        let sent = self.used().filter_map(|(request, slot)| match request.stage {
            Stage::Sent { at: asked, number } if asked == at => {
                Some((slot, request.ticket, number))
            }
            _ => None,
        });
        sent.collect()
    }

    /// Collects the requests whose current stage has timed out.
    pub(super) fn late(&self, now: Nanos, late: &mut Vec<(u32, u32)>) {
        if self.count() > 0 {
            let due = self.used().filter(|(request, _)| now >= request.until);
            late.extend(due.map(|(request, slot)| (slot, request.ticket)));
        }
    }
}
