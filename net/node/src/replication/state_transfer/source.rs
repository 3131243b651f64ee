//! The source of copies: serves parts of pinned snapshots, and the ranges that rebuilds request.
//!
//! A source gathers a snapshot's next part before that is requested, so that its disk works while the last one
//! travels. It keeps to its node's budget, and to a shard's rate if an operator has set one.

use forebay_core::ids::Slot;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{NoteKind, Ranges, Route, SnapshotHead, SnapshotPart, snapshot};
use forebay_core::time::Nanos;
use forebay_storage::store::{
    GroupOrdinal, NotPinned, RangeRead, RangeReader, SnapshotPin, SnapshotRead, Store,
};

use super::super::member::Members;
use super::rate::{Rate, rest_nanos};
use super::{Agenda, CopyBudget, SnapshotSettings};
use crate::link::Links;

/// Snapshots that are served at a time.
const SNAPSHOTS_MAX: usize = 8;
/// Range requests that are worked on at a time. The others wait in order.
const READERS_MAX: usize = 4;
/// A request that was not repeated for so long is forgotten.
const REQUEST_NANOS_MAX: u64 = 15 * Nanos::PER_SECOND;

/// A receiver's latest request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) group: GroupOrdinal,
    /// From here to the receiver.
    pub(super) back: (Route, Peer),
    /// Of a snapshot's transfer, or of a range request.
    pub(super) number: u64,
    pub(super) now: Nanos,
}

impl Request {
    fn is_same(&self, other: &Request) -> bool {
        (self.number, self.back.1) == (other.number, other.back.1)
    }

    fn has_expired(&self, now: Nanos) -> bool {
        now >= self.now + REQUEST_NANOS_MAX
    }
}

/// A snapshot that is being served.
#[derive(Debug)]
struct Snapshot {
    request: Request,
    pin: SnapshotPin,
    head: SnapshotHead,
    /// Configuration and lineage, as every part repeats them.
    described: Vec<u8>,
    /// The part that is requested, and the key after which it begins.
    asked: Option<(u32, Vec<u8>)>,
    /// The key after which the next part begins, until that is gathered.
    ahead: Option<Vec<u8>>,
    /// It gives way to writes, and has no part before.
    rests_until: Nanos,
}

/// A range request that is being served.
#[derive(Debug)]
struct Comparison {
    request: Request,
    reader: RangeReader,
    rests_until: Nanos,
}

/// The snapshots and range requests that this shard is serving.
#[derive(Debug, Default)]
pub(super) struct Source {
    snapshots: Vec<Snapshot>,
    /// One for each peer, because a shard receives one copy at a time.
    comparisons: Vec<Comparison>,
    pub(super) rate: Rate,
    pub(super) budget: CopyBudget,
}

impl Source {
    /// The group leaves this shard.
    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.snapshots.retain(|snapshot| snapshot.request.group != group);
        self.comparisons.retain(|comparison| comparison.request.group != group);
    }

    /// A receiver requests a part of a snapshot. Returns the refusal, if there is one.
    pub(super) fn ask(
        &mut self,
        store: &mut Store,
        request: Request,
        (at_least, part, after): (Slot, u32, &[u8]),
    ) -> Option<NoteKind> {
        let asked = Some((part, after.to_vec()));
        if let Some(known) = self.snapshots.iter_mut().find(|it| it.request.is_same(&request)) {
            (known.asked, known.request.now) = (asked, request.now);
            return None;
        }
        if part > 0 {
            return Some(NoteKind::Unknown);
        }
        if self.snapshots.len() >= SNAPSHOTS_MAX {
            return Some(NoteKind::Busy);
        }
        let (pin, head) = match store.pin_snapshot(request.group, at_least, request.now) {
            Ok(pinned) => pinned,
            Err(NotPinned::Behind { .. }) => return Some(NoteKind::NotYet),
            Err(NotPinned::NoState) => return Some(NoteKind::NotHere),
            Err(NotPinned::Busy) => return Some(NoteKind::Busy),
        };
        let mut described = Vec::new();
        head.describe(&mut described);
        let lineage = store.groups.checkpoint_lineage(request.group);
        lineage.into_iter().for_each(|lineage| lineage.encode(&mut described));
        let (ahead, rests_until) = (None, request.now);
        self.snapshots.push(Snapshot { request, pin, head, described, asked, ahead, rests_until });
        None
    }

    /// A receiver needs its snapshot no more.
    pub(super) fn done(&mut self, store: &mut Store, request: Request) {
        let ended = self.snapshots.extract_if(.., |snapshot| snapshot.request.is_same(&request));
        ended.for_each(|snapshot| store.release_snapshot(snapshot.pin));
    }

    /// A receiver requests ranges. The work begins after `rest_nanos`.
    pub(super) fn compare(
        &mut self,
        store: &Store,
        request: Request,
        ranges: &Ranges<'_>,
        rest_nanos: u64,
    ) {
        if let Some(known) = self.comparisons.iter_mut().find(|it| it.request.is_same(&request)) {
            known.request.now = request.now;
            return;
        }
        self.comparisons.retain(|earlier| earlier.request.back.1 != request.back.1);
        let (reader, rests_until) = (RangeReader::new(ranges, store), request.now + rest_nanos);
        self.comparisons.push(Comparison { request, reader, rests_until });
    }

    /// Works on the requests, as far as the rate allows. Whether there is more to do at once.
    pub(super) fn serve(
        &mut self,
        members: &Members,
        store: &mut Store,
        links: &mut Links,
        settings: SnapshotSettings,
        agenda: &mut Agenda,
        now: Nanos,
    ) -> bool {
        let (rate, budget) = (&mut self.rate, &mut self.budget);
        let mut turn = Turn { store, links, settings, agenda, rate, budget, now, run_again: false };
        self.snapshots.retain_mut(|snapshot| {
            let goes_on = !snapshot.request.has_expired(now) && snapshot.serve(&mut turn, members);
            if !goes_on {
                turn.store.release_snapshot(snapshot.pin);
            }
            goes_on
        });
        let mut readers = 0;
        self.comparisons.retain_mut(|comparison| {
            !comparison.request.has_expired(now)
                && (readers == READERS_MAX || comparison.serve(&mut turn, &mut readers))
        });
        turn.run_again
    }
}

/// What serving works with.
struct Turn<'a> {
    store: &'a mut Store,
    links: &'a mut Links,
    settings: SnapshotSettings,
    agenda: &'a mut Agenda,
    rate: &'a mut Rate,
    budget: &'a mut CopyBudget,
    now: Nanos,
    run_again: bool,
}

impl Turn<'_> {
    /// Whether the rate allows a response now; if not, the shard wakes when it does.
    fn may_respond(&mut self, rests_until: Nanos) -> bool {
        let due = self.rate.next_at().max(self.budget.next_at).max(rests_until);
        if self.now < due {
            self.agenda.wake_by(due);
        }
        self.now >= due
    }

    fn sent(&mut self, bytes: usize) {
        self.budget.spend(bytes, self.now);
        if let Some(bytes_per_second) = self.settings.bytes_per_second {
            self.rate.spend(bytes, bytes_per_second, self.now);
        }
    }

    fn refuse(&mut self, request: Request, note: NoteKind) {
        self.agenda.note(request.back, request.number, note, Slot(0));
    }
}

impl Comparison {
    /// False when the request is answered. `readers` counts those that are at work.
    fn serve(&mut self, turn: &mut Turn<'_>, readers: &mut usize) -> bool {
        if !turn.may_respond(self.rests_until) {
            return true;
        }
        let Request { group, back: (route, peer), number, .. } = self.request;
        match self.reader.step(turn.store, group) {
            RangeRead::Done(found) => {
                turn.links.send_large(peer, &found.to_wire(route, number));
                turn.sent(found.entries.len());
                return false;
            }
            RangeRead::Unavailable => {
                turn.refuse(self.request, NoteKind::NotHere);
                return false;
            }
            RangeRead::NotYet { run_again } => {
                turn.run_again |= run_again;
                *readers += 1;
            }
            // The entries that it lacks bring the next turn.
            RangeRead::Behind => {}
        }
        true
    }
}

impl Snapshot {
    /// False when the snapshot cannot be served any more.
    fn serve(&mut self, turn: &mut Turn<'_>, members: &Members) -> bool {
        let Some((part, after)) =
            self.asked.as_ref().filter(|_| turn.may_respond(self.rests_until))
        else {
            self.gather_ahead(turn);
            return true;
        };
        let Request { group, back: (route, peer), number, .. } = self.request;
        let refusal = match turn.store.read_snapshot(self.pin, after, turn.now) {
            SnapshotRead::Part { entries, last } => {
                let (bytes, scratch) = (entries.len(), &mut Vec::new());
                let part = (*part, last);
                let part = SnapshotPart::new(route, number, &self.head, part, entries, scratch);
                turn.links
                    .send_large(peer, &SnapshotPart { configuration: &self.described, ..part });
                let last_key = snapshot::entries(entries).last().map(|(key, _)| key.to_vec());
                (self.asked, self.ahead) = (None, last_key.filter(|_| !last));
                turn.run_again |= !last;
                turn.sent(bytes);
                if turn.store.are_writes_pressed() && members.is_move(group, route.to) {
                    self.rests_until = turn.now + rest_nanos(bytes, turn.settings);
                }
                return true;
            }
            SnapshotRead::NotYet { run_again } => {
                turn.run_again |= run_again;
                return true;
            }
            SnapshotRead::Damaged => NoteKind::NotHere,
            SnapshotRead::Gone => NoteKind::Unknown,
        };
        turn.refuse(self.request, refusal);
        false
    }

    fn gather_ahead(&mut self, turn: &mut Turn<'_>) {
        let Some(after) = &self.ahead else { return };
        match turn.store.read_snapshot(self.pin, after, turn.now) {
            SnapshotRead::NotYet { run_again } => turn.run_again |= run_again,
            // If something is wrong, the request for the part finds it again.
            _ => self.ahead = None,
        }
    }
}
