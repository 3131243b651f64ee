//! Route lookups, with constant work: the router looks up every key on two MemDS servers, even if it has the route
//! cached.
//!
//! ```text
//!   requests of a beat ─► lookups ────► one frame ──► server 1 ──► results, in order
//!                                  └──► the same ──► server 2 ──►
//! ```
//!
//! Lookups are never skipped or deduplicated, and only [`super::unrouted`] repeats a fixed number of them. MemDS
//! therefore sees the same load when every router's cache is empty as on any other day. A request with a cached route
//! does not wait for its lookup, whose result only refreshes the cache.
//!
//! **Batching.** Time is divided into *beats* of [`BEAT_NANOS`]. A server gets one frame per beat, or an extra one
//! when enough lookups have accumulated, because four sends and two wake-ups per request would cost more than
//! forwarding it. The first lookup of a beat is sent at once. Whether a request waits for a later one affects only
//! how punctually it is sent.

use std::collections::VecDeque;
use std::sync::Arc;

use forebay_core::message::{Envelope, LookupRequest, Question};
use forebay_core::time::Nanos;

use super::routes::Route;
use super::upstreams::{At, Upstreams};
use crate::frame;

/// How many servers get each lookup.
pub(super) const ASKED: usize = 2;
/// The limit on lookups in one frame.
const QUESTIONS_MAX: usize = 4096;
/// This many lookups are sent before the next beat, because more results would make a long turn.
const QUESTIONS_ENOUGH: usize = 256;
/// The batching interval: on a busy router, a cache miss waits up to this long in addition to the round trip.
pub(super) const BEAT_NANOS: u64 = 2 * Nanos::PER_MILLI;
/// How late lookups may be sent if no request waits for them. A timer shorter than the scheduler's tick makes every
/// sleep more expensive; see [`crate::ring`].
const SLACK_NANOS: u64 = 10 * Nanos::PER_MILLI;

/// One lookup, and the request that it belongs to.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    /// The request, by its slot and ticket.
    pub(super) slot: u32,
    pub(super) ticket: u32,
    pub(super) table: u64,
    pub(super) what: What,
    /// The cached route. If there is one, the request does not wait.
    pub(super) known: Option<Arc<Route>>,
}

/// The purpose of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum What {
    /// A table's record, by id.
    Table,
    /// Whether a cached table still exists: no request waits.
    CachedTable,
    /// A table's record, by name.
    Name,
    /// The same for a name that is cached: no request waits.
    CachedName,
    /// The same for a read that would otherwise [fall back on a stale replica](super::staleness). The value is the id
    /// of the read's table.
    FallbackName(u64),
    /// The partition boundaries ahead of a range read.
    Boundaries,
    /// The same for boundaries that are cached: no request waits.
    CachedBoundaries,
    /// The route of the key with this index in the request.
    Key(u16),
    /// Whether MemDS has a new table's partition yet.
    Presence,
    /// Whether the server is complete.
    Completeness,
}

#[derive(Debug)]
struct Sent {
    correlation: u64,
    asked: Vec<Asked>,
}

/// A thread's pending and in-flight lookups.
#[derive(Debug, Default)]
pub(super) struct Lookups {
    servers: Vec<At>,
    /// Where the choice of two servers starts. It is random, to spread routers over the servers.
    first: usize,
    /// The pending lookups. `keys` has their keys concatenated, and `ends` the offsets.
    asked: Vec<Asked>,
    ends: Vec<usize>,
    keys: Vec<u8>,
    /// A request waits for one of the pending lookups.
    are_awaited: bool,
    /// The start of the first beat that has had no frame.
    beat_at: Nanos,
    /// A random offset of the beats, so that threads do not all send at the same moment.
    phase_nanos: u64,
    /// Frames in flight, by server, oldest first.
    under_way: Vec<VecDeque<Sent>>,
    spares: Vec<Vec<Asked>>,
    /// A reusable allocation for messages.
    questions: Vec<Question<'static>>,
    correlation: u64,
}

impl Lookups {
    pub(super) fn new(servers: Vec<At>, random: u64) -> Lookups {
        let (first, phase_nanos) = (random as usize, random % BEAT_NANOS);
        let under_way = servers.iter().map(|_| VecDeque::new()).collect();
        Lookups { servers, first, phase_nanos, under_way, ..Lookups::default() }
    }

    pub(super) fn servers(&self) -> &[At] {
        &self.servers
    }

    pub(super) fn add_server(&mut self, at: At) {
        self.servers.push(at);
        self.under_way.push(VecDeque::new());
    }

    /// Call [`Self::lost`] first.
    pub(super) fn remove_server(&mut self, at: At) {
        if let Some(place) = self.place(at) {
            self.servers.remove(place);
            self.under_way.remove(place);
        }
    }

    /// How many servers must respond "unknown" before the router believes it.
    pub(super) fn quorum(&self) -> u32 {
        self.servers.len().min(ASKED) as u32
    }

    /// Queues a lookup for the next frame.
    #[inline]
    pub(super) fn ask(&mut self, asked: Asked, key: &[u8]) {
        self.are_awaited |= asked.known.is_none()
            && !matches!(asked.what, What::CachedName | What::CachedBoundaries | What::CachedTable);
        self.keys.extend_from_slice(key);
        self.ends.push(self.keys.len());
        self.asked.push(asked);
    }

    /// Marks the pending lookups as awaited, because a cached route has turned out wrong.
    pub(super) fn await_answers(&mut self) {
        self.are_awaited = !self.asked.is_empty();
    }

    /// The number of pending lookups.
    pub(super) fn waiting(&self) -> usize {
        self.asked.len()
    }

    /// The deadline for sending the pending lookups.
    pub(super) fn due_at(&self) -> Option<Nanos> {
        let slack = if self.are_awaited { 0 } else { SLACK_NANOS };
        (!self.asked.is_empty()).then(|| self.beat_at + slack)
    }

    /// The servers for this turn: the first two that are connected, starting at `first`.
    fn choose(&self, upstreams: &Upstreams) -> [Option<usize>; ASKED] {
        let count = self.servers.len();
        let order = (0..count).map(|nth| (self.first % count + nth) % count);
        let mut open = order.filter(|server| upstreams.is_open(self.servers[*server]));
        [open.next(), open.next()]
    }

    /// The same servers, as upstream indices.
    pub(super) fn chosen(&self, upstreams: &Upstreams) -> Vec<At> {
        self.choose(upstreams).into_iter().flatten().map(|server| self.servers[server]).collect()
    }

    /// Sends the pending lookups if they are due, and returns the number of frames. Calls `told` for each lookup
    /// with the number of servers that it went to.
    pub(super) fn send(
        &mut self,
        upstreams: &mut Upstreams,
        now: Nanos,
        mut told: impl FnMut(&Asked, u32),
    ) -> u64 {
        let mut frames = 0;
        if self.asked.is_empty() || (now < self.beat_at && self.asked.len() < QUESTIONS_ENOUGH) {
            return frames;
        }
        self.beat_at = now + (BEAT_NANOS - (now.0 + self.phase_nanos) % BEAT_NANOS);
        self.are_awaited = false;
        let chosen = self.choose(upstreams);
        let mut begin = 0;
        while begin < self.asked.len() {
            let end = self.asked.len().min(begin + QUESTIONS_MAX);
            let mut reached = 0;
            for server in chosen.into_iter().flatten() {
                if self.send_to(server, begin..end, upstreams, now) {
                    reached += 1;
                }
            }
            frames += u64::from(reached);
            self.asked[begin..end].iter().for_each(|asked| told(asked, reached));
            begin = end;
        }
        self.asked.clear();
        self.ends.clear();
        self.keys.clear();
        frames
    }

    fn send_to(
        &mut self,
        server: usize,
        range: std::ops::Range<usize>,
        upstreams: &mut Upstreams,
        now: Nanos,
    ) -> bool {
        let mut questions: Vec<Question<'_>> = std::mem::take(&mut self.questions);
        for index in range.clone() {
            let from = index.checked_sub(1).map_or(0, |before| self.ends[before]);
            let key = &self.keys[from..self.ends[index]];
            questions.push(Question { table: self.asked[index].table, key });
        }
        self.correlation += 1;
        let correlation = self.correlation;
        let request = LookupRequest { questions };
        let (at, envelope) =
            (self.servers[server], Envelope { takes_references: true, ..Envelope::EMPTY });
        let sent = upstreams.append(at, now, |out| {
            frame::append_with(out, correlation, &envelope, &request);
        });
        let mut questions = request.questions;
        questions.clear();
        // Collecting the empty vector changes its lifetime, and keeps its allocation.
        self.questions = questions.into_iter().map(|_| unreachable!("it is empty")).collect();
        if sent.is_some() {
            let mut asked = self.spares.pop().unwrap_or_default();
            asked.extend_from_slice(&self.asked[range]);
            self.under_way[server].push_back(Sent { correlation, asked });
        }
        sent.is_some()
    }

    fn place(&self, at: At) -> Option<usize> {
        self.servers.iter().position(|server| *server == at)
    }

    /// The lookups that a response with `parts` results belongs to. None if it matches no frame, which is a
    /// protocol error. Return the vector with [`Self::keep`].
    pub(super) fn answered(
        &mut self,
        at: At,
        correlation: u64,
        parts: usize,
    ) -> Option<Vec<Asked>> {
        let place = self.place(at)?;
        let sent = self.under_way[place]
            .pop_front_if(|sent| sent.correlation == correlation && sent.asked.len() == parts)?;
        Some(sent.asked)
    }

    /// Whether the server's oldest unanswered frame of lookups has this correlation id.
    pub(super) fn awaits(&self, at: At, correlation: u64) -> bool {
        let oldest = self.place(at).and_then(|place| self.under_way[place].front());
        oldest.is_some_and(|it| it.correlation == correlation)
    }

    pub(super) fn keep(&mut self, mut asked: Vec<Asked>) {
        asked.clear();
        self.spares.push(asked);
    }

    /// Takes the in-flight lookups of a server that disconnected.
    pub(super) fn lost(&mut self, at: At) -> Vec<Asked> {
        let Some(place) = self.place(at) else { return Vec::new() };
        self.under_way[place].drain(..).flat_map(|sent| sent.asked).collect()
    }
}
