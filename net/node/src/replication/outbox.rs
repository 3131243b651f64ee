//! The outbox: a turn's outgoing group messages, with their entries' bytes.
//!
//! ```text
//!   effect Send ─► entries in memory ─────────► encoded now ──────────────► links, at the turn's end
//!                └► entries only in the WAL ─┐        │
//!                     a queue for the member └► read ─┴► encoded after the read, in order
//! ```
//!
//! Entries are encoded when the replica emits the message, because the slots may hold other entries by the time
//! the link has space. Later messages queue behind entries that are being read, or the follower would see a gap
//! and request everything again. Each queue (a *line*) has one read in flight, and starts it only when the link
//! has space. The store serves all lines' reads in one pass over the WAL.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};

use forebay_core::entry::LoggedEntry;
use forebay_core::ids::{Ballot, Slot};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::Route;
use forebay_core::paxos::{EntryKind, Held, MemberId, Message, Replica};
use forebay_core::split::Lineage;
use forebay_storage::store::{GroupOrdinal, PastEntries, Store};

use crate::link::Links;

/// Encoded bytes that one line holds. Later entries are dropped, and the follower requests them again.
const LINE_BYTES_MAX: usize = 8 << 20;
/// A read brings about so much, and one entry more.
const READ_BYTES: usize = 2 << 20;

/// A message, with its entries' places in [`Outbox::entries`].
#[derive(Debug)]
struct Outgoing {
    to: Peer,
    route: Route,
    message: Message,
    last: Slot,
    entries: Range<usize>,
}

/// Kind, origin, and the place of an entry's bytes.
type Encoded = (EntryKind, Ballot, Range<usize>);

/// One message in a line.
#[derive(Debug)]
enum Part {
    /// Entries of the log, up to this slot; the message says from where on.
    Past(Message, Slot),
    /// Entries that were in memory.
    Ready(Message, Slot, Vec<Encoded>, Vec<u8>),
}

impl Part {
    fn first(&self) -> Slot {
        let (Part::Past(message, _) | Part::Ready(message, ..)) = self;
        first_of(message).expect("it has entries")
    }
}

fn lines_of(group: GroupOrdinal) -> RangeInclusive<LineId> {
    (group, MemberId(0))..=(group, MemberId(u64::MAX))
}

fn lineage_bytes(lineage: &Lineage) -> Box<[u8]> {
    let mut bytes = Vec::new();
    lineage.encode(&mut bytes);
    bytes.into()
}

fn first_of(message: &Message) -> Option<Slot> {
    match message {
        Message::Accept { first, .. } | Message::Fetched { first, .. } => Some(*first),
        _ => None,
    }
}

fn begin_at(message: &mut Message, slot: Slot) {
    if let Message::Accept { first, .. } | Message::Fetched { first, .. } = message {
        *first = slot;
    }
}

/// The group and the recipient.
type LineId = (GroupOrdinal, MemberId);

/// The lines to one shard that have no read in flight.
#[derive(Debug, Default)]
struct Idle {
    lines: BTreeSet<LineId>,
    /// The link lacks space for what a read brings.
    is_link_full: bool,
}

/// The messages to one member that wait behind a WAL read.
#[derive(Debug)]
struct Line {
    to: Peer,
    route: Route,
    /// Of the read under way.
    token: Option<u64>,
    parts: VecDeque<Part>,
}

impl Line {
    fn bytes(&self) -> usize {
        let bytes = |part: &Part| if let Part::Ready(.., bytes) = part { bytes.len() } else { 0 };
        self.parts.iter().map(bytes).sum()
    }

    /// Drops the parts from `slot` on, which the replica resends. Returns whether the read in flight starts
    /// there.
    fn go_back(&mut self, slot: Slot) -> bool {
        let is_read =
            self.token.is_some() && self.parts.front().is_some_and(|at| at.first() == slot);
        if is_read {
            self.parts.truncate(1);
            return true;
        }
        self.parts.retain(|part| part.first() < slot);
        if let Some(Part::Past(_, last) | Part::Ready(_, last, ..)) = self.parts.back_mut() {
            *last = (*last).min(Slot(slot.0 - 1));
        } else {
            self.token = None;
        }
        false
    }
}

/// The encoded messages of this turn, and those that wait for a WAL read.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    messages: Vec<Outgoing>,
    entries: Vec<Encoded>,
    bytes: Vec<u8>,
    lines: BTreeMap<LineId, Line>,
    /// An entry for each shard, while there are any lines.
    idle: BTreeMap<Peer, Idle>,
    reads: u64,
    /// A link has room for what a line waits to read.
    room_came: bool,
}

impl Outbox {
    /// Queues a replica's message with its entries up to `last`.
    pub(super) fn queue(
        &mut self,
        store: &mut Store,
        (ordinal, replica): (GroupOrdinal, &Replica),
        (to, route): (Peer, Route),
        mut message: Message,
        last: Slot,
    ) {
        let id = (ordinal, route.to);
        let Some(first) = first_of(&message) else {
            if let Message::Trimmed { lineage, .. } = &mut message {
                *lineage = store.groups.lineage(ordinal).map_or_else(Box::default, lineage_bytes);
            }
            if let (Message::Chosen { last, .. }, Some(line)) = (&mut message, self.lines.get(&id))
            {
                // Name only the entries already sent, so that the queued ones do not look like a gap.
                let next = line.parts.front().map_or(last.next(), Part::first);
                *last = (*last).min(Slot(next.0 - 1));
            }
            return self.push(to, route, message, last, self.entries.len());
        };
        if let Some(line) = self.lines.get_mut(&id) {
            if line.go_back(first) {
                line.parts[0] = Part::Past(message, last);
                return;
            }
            if line.parts.is_empty() {
                self.lines.remove(&id);
            }
        }
        // The replica may still list entries whose bytes the store has released.
        let is_here = |held: &Held| {
            !held.kind.is_staged() || store.memtable.staged_entry(held.kind, held.handle).is_some()
        };
        if last >= first && !replica.held(first).is_some_and(is_here) {
            let line = Line { to, route, token: None, parts: VecDeque::new() };
            self.lines.entry(id).or_insert(line).parts.push_back(Part::Past(message, last));
            return self.advance(store, id);
        }
        let (begin, begin_bytes) = (self.entries.len(), self.bytes.len());
        for slot in (first.0..=last.0).map(Slot) {
            let Some(held) = replica.held(slot) else { break };
            let at = self.bytes.len();
            match held.kind {
                EntryKind::NoOp => {}
                EntryKind::Data | EntryKind::Split => {
                    let retry_record = store.memtable.staged_retry_record(held.handle);
                    match store.memtable.staged_entry(held.kind, held.handle) {
                        Some(entry) => {
                            LoggedEntry { retry_record, entry }.append_to_message(&mut self.bytes)
                        }
                        None => break,
                    }
                }
                EntryKind::Configuration => match replica.configuration_entry(slot) {
                    Some(configuration) => configuration.encode(&mut self.bytes),
                    None => break,
                },
                EntryKind::Unknown => break,
            }
            self.entries.push((held.kind, held.origin, at..self.bytes.len()));
        }
        let Some(line) = self.lines.get_mut(&id) else {
            return self.push(to, route, message, last, begin);
        };
        let bytes = self.bytes.split_off(begin_bytes);
        let entries = self.entries.drain(begin..);
        let entries = entries
            .map(|(kind, origin, at)| (kind, origin, at.start - begin_bytes..at.end - begin_bytes));
        let entries: Vec<Encoded> = entries.collect();
        if line.bytes() + bytes.len() <= LINE_BYTES_MAX && !entries.is_empty() {
            let last = Slot(first.0 + entries.len() as u64 - 1);
            line.parts.push_back(Part::Ready(message, last, entries, bytes));
        }
    }

    fn push(&mut self, to: Peer, route: Route, message: Message, last: Slot, begin: usize) {
        let entries = begin..self.entries.len();
        self.messages.push(Outgoing { to, route, message, last, entries });
    }

    /// The member has left this shard, or lost leadership.
    pub(super) fn forget(&mut self, ordinal: GroupOrdinal) {
        self.lines.extract_if(lines_of(ordinal), |_, _| true).for_each(drop);
    }

    /// Starts the reads that lines wait for, and releases the messages behind finished reads.
    pub(super) fn read_on(&mut self, store: &mut Store) {
        if self.idle.is_empty() {
            return;
        }
        let with_space = self.idle.values_mut().filter(|idle| !idle.is_link_full);
        for id in Vec::from_iter(with_space.flat_map(|idle| std::mem::take(&mut idle.lines))) {
            self.advance(store, id);
        }
    }

    fn advance(&mut self, store: &mut Store, id: LineId) {
        while let Some(line) = self.lines.get_mut(&id).filter(|line| line.token.is_none()) {
            let (to, route) = (line.to, line.route);
            match line.parts.pop_front() {
                Some(Part::Ready(message, last, entries, bytes)) => {
                    let (begin, at) = (self.entries.len(), self.bytes.len());
                    self.bytes.extend_from_slice(&bytes);
                    self.entries.extend(entries.into_iter().map(|(kind, origin, place)| {
                        (kind, origin, place.start + at..place.end + at)
                    }));
                    self.push(to, route, message, last, begin);
                }
                Some(part @ Part::Past(_, last)) if store.groups.has_entry(id.0, part.first()) => {
                    let (idle, token) = (self.idle.entry(to).or_default(), self.reads + 1);
                    if !idle.is_link_full && store.read_entries(id.0, part.first(), last, token) {
                        (self.reads, line.token) = (token, Some(token));
                    } else {
                        idle.lines.insert(id);
                    }
                    return line.parts.push_front(part);
                }
                // If entries are trimmed or corrupt, the member is told so, or asks again.
                Some(Part::Past(..)) | None => _ = self.lines.remove(&id),
            }
        }
    }

    /// Queues the entries of a finished read. [`Outbox::read_on`] starts the next one.
    pub(super) fn read(&mut self, past: &PastEntries) {
        let mut lines = self.lines.range_mut(lines_of(past.group));
        let Some((&id, line)) = lines.find(|(_, it)| it.token == Some(past.token)) else { return };
        self.idle.entry(line.to).or_default().lines.insert(id);
        line.token = None;
        let Some(Part::Past(mut message, wanted)) = line.parts.pop_front() else { return };
        let first = first_of(&message).expect("it has entries");
        let begin = self.entries.len();
        let found = past.first.0 + past.count() as u64;
        let mut slot = first;
        while slot.0 < found
            && slot <= wanted
            && let (Some(logged), Some(origin)) = (past.logged_entry(slot), past.origin(slot))
        {
            let from = self.bytes.len();
            logged.append_to_message(&mut self.bytes);
            self.entries.push((logged.entry.kind(), origin, from..self.bytes.len()));
            slot = slot.next();
        }
        if slot == first {
            // Nothing can be read there now. The member asks again.
            self.lines.remove(&id);
            return;
        }
        let (to, route, rest) = (line.to, line.route, message.clone());
        if slot <= wanted {
            begin_at(&mut message, slot);
            line.parts.push_front(Part::Past(message, wanted));
        }
        self.push(to, route, rest, Slot(slot.0 - 1), begin);
    }

    /// Hands everything to the links.
    pub(super) fn send(&mut self, links: &mut Links) {
        let Outbox { messages, entries, bytes, .. } = self;
        for Outgoing { to, route, message, last, entries: range } in messages.drain(..) {
            let (Message::Accept { first, .. } | Message::Fetched { first, .. }) = &message else {
                links.send(to, route, &message);
                continue;
            };
            let (first, own) = (*first, &entries[range]);
            links.send_entries(to, route, &message, last, |slot| {
                let (kind, origin, place) = own.get((slot.0 - first.0) as usize)?;
                Some((*kind, *origin, &bytes[place.clone()]))
            });
        }
        entries.clear();
        bytes.clear();
        if self.lines.is_empty() && !self.idle.is_empty() {
            self.idle.clear();
        }
        for (to, idle) in &mut self.idle {
            let is_link_full = links.room_bytes(*to) < READ_BYTES;
            self.room_came |= idle.is_link_full && !is_link_full;
            idle.is_link_full = is_link_full;
        }
    }

    /// Whether a read may begin for which there was no room before.
    pub(super) fn may_read(&mut self) -> bool {
        std::mem::take(&mut self.room_came)
    }
}
