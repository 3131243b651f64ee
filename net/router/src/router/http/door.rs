//! The door: decides whose turn it is among a router thread's HTTP connections, and which ones have to go.
//!
//! ```text
//!   strangers ────────────── a fixed share ──┐
//!   table A's connections ─┐                 ├─► head, signature, conversion
//!   table B's connections ─┴─ round robin ───┘
//! ```
//!
//! A connection is *established* once a signed call on it has used a table, and a *stranger* until then. Strangers
//! have a fixed share of the turns, of the memory and of the connections. Beyond the last two, the stranger that has
//! been silent longest is dismissed. While strangers have a backlog, no further handshakes begin.
//!
//! An established connection waits in the queue of its last table, so one table's backlog does not delay another.
//!
//! A queue in arrival order can grow until all its requests time out, and each timeout brings a new connection. So once
//! a client has hung up, its queue *sheds* until it is empty, or for a second at most: its stale requests are refused
//! unread. While no client hangs up nothing is refused, because a loader with bounded concurrency only needs to wait.
//!
//! Strangers get one turn in four while other clients wait, and what those leave of three quarters of
//! `connections_max`. Their unread requests take up to 128 MiB per thread, and as much again in the queue of large
//! bodies. A request that names no access key of the cluster is refused once 64 KiB of its body have arrived, and no
//! body is decompressed before its signature is checked. A client that knows the id of a key can still have the router
//! hash large bodies, and displace other strangers' large first requests.

use std::collections::VecDeque;

use forebay_core::ids::IdMap;
use forebay_core::time::Nanos;
use forebay_ring::lobby::{Lobby, PATIENCE_NANOS, Room};

use crate::machine::ConnId;

/// The most connections that one turn of the event loop polls. A queue with more has a backlog.
pub(super) const TURN_POLLS: usize = 64;
/// Strangers get one poll in so many while established connections wait. So does the newest request of a queue whose
/// oldest are stale, or refusals could take all the time.
const SHARE: u64 = 4;
/// A request is stale after this wait.
const STALE_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// A queue sheds for this long after a hangup.
const SHED_NANOS: u64 = Nanos::PER_SECOND;
/// The input that all strangers together may hold.
const STRANGERS_BYTES_MAX: usize = super::HELD_BYTES_MAX / 2;

/// How a connection's next request is treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Serve,
    /// Its queue has a backlog, so a write that would be throttled anyway is not read.
    ServeUnlessThrottled,
    Refuse,
}

/// A connection's turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pass {
    pub(super) conn: ConnId,
    pub(super) queued_at: Nanos,
    pub(super) verdict: Verdict,
}

/// What a dismissed stranger has taken too much of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    Connections,
    Memory,
}

#[derive(Debug)]
struct Visitor {
    conn: ConnId,
    /// None for a stranger.
    table: Option<u64>,
    is_queued: bool,
    /// A stranger's buffered input.
    input_bytes: usize,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<(Nanos, ConnId)>,
    sheds_until: Nanos,
    refused: u64,
}

impl Queue {
    fn pop(&mut self, now: Nanos) -> Option<Pass> {
        let is_stale = |at: Nanos| now < self.sheds_until && now.since(at) > STALE_NANOS;
        let sheds = is_stale(self.waiting.front()?.0);
        self.refused += u64::from(sheds);
        let takes_newest = sheds && self.refused.is_multiple_of(SHARE);
        let (queued_at, conn) =
            if takes_newest { self.waiting.pop_back() } else { self.waiting.pop_front() }?;
        let verdict = match self.waiting.len() {
            _ if is_stale(queued_at) => Verdict::Refuse,
            TURN_POLLS.. => Verdict::ServeUnlessThrottled,
            _ => Verdict::Serve,
        };
        if self.waiting.is_empty() {
            self.sheds_until = now;
        }
        Some(Pass { conn, queued_at, verdict })
    }
}

/// The admission of one router thread. It does no I/O.
#[derive(Debug, Default)]
pub(in crate::router) struct Door {
    /// By slot.
    visitors: Vec<Option<Visitor>>,
    /// The queues that are not empty, by table, and the order of their next turns.
    tables: IdMap<u64, Queue>,
    round: VecDeque<u64>,
    /// The memory of the queue that emptied last, so that a lone request allocates none.
    spare: VecDeque<(Nanos, ConnId)>,
    strangers_queue: Queue,
    polls: u64,
    /// The strangers, with the dismissed ones whose connections have not closed yet.
    unsigned_count: usize,
    /// A stranger counts as silent from its start, because nothing that it sends proves anything.
    strangers: Lobby<ConnId>,
    /// The strangers that hold input, which are silent since its last bytes.
    uploads: Lobby<ConnId>,
    input_bytes: usize,
}

impl Door {
    fn visitor(&mut self, conn: ConnId) -> Option<&mut Visitor> {
        self.visitors.get_mut(conn.slot as usize)?.as_mut().filter(|it| it.conn == conn)
    }

    pub(super) fn opened(&mut self, conn: ConnId, now: Nanos) {
        let slot = conn.slot as usize;
        self.visitors.resize_with(self.visitors.len().max(slot + 1), || None);
        self.visitors[slot] = Some(Visitor { conn, table: None, is_queued: false, input_bytes: 0 });
        self.strangers.enter(conn, now);
        self.unsigned_count += 1;
    }

    pub(super) fn closed(&mut self, conn: ConnId) {
        self.forget_stranger(conn);
        let visitor = self.visitors[conn.slot as usize].take();
        self.unsigned_count -= usize::from(visitor.is_some_and(|it| it.table.is_none()));
    }

    pub(in crate::router) fn unsigned_count(&self) -> usize {
        self.unsigned_count
    }

    fn forget_stranger(&mut self, conn: ConnId) {
        self.input_bytes -= self.visitor(conn).map_or(0, |it| std::mem::take(&mut it.input_bytes));
        self.strangers.leave(conn);
        self.uploads.leave(conn);
    }

    /// Notes that a signed call on the connection uses a table.
    #[inline]
    pub(super) fn uses_table(&mut self, conn: ConnId, table: u64) {
        if self.visitor(conn).is_some_and(|it| it.table.replace(table).is_none()) {
            self.forget_stranger(conn);
            self.unsigned_count -= 1;
        }
    }

    /// Whether the connection may add `bytes` to the worker's jobs, which hold `job_bytes`.
    pub(super) fn may_offload(&mut self, conn: ConnId, bytes: usize, job_bytes: usize) -> bool {
        job_bytes + bytes <= STRANGERS_BYTES_MAX
            || self.visitor(conn).is_some_and(|it| it.table.is_some())
    }

    /// Notes how much input the connection holds now.
    #[inline]
    pub(super) fn holds(&mut self, conn: ConnId, bytes: usize, now: Nanos) {
        let Some(visitor) = self.visitor(conn).filter(|it| it.table.is_none()) else { return };
        let before = std::mem::replace(&mut visitor.input_bytes, bytes);
        self.input_bytes = self.input_bytes + bytes - before;
        match bytes {
            0 => self.uploads.leave(conn),
            _ if bytes > before => self.uploads.enter(conn, now),
            _ => {}
        }
    }

    /// Queues a connection that has something to do.
    #[inline]
    pub(super) fn queue(&mut self, conn: ConnId, now: Nanos) {
        let Some(visitor) = self.visitor(conn).filter(|it| !it.is_queued) else { return };
        visitor.is_queued = true;
        let queue = match visitor.table {
            None => &mut self.strangers_queue,
            Some(table) => self.tables.entry(table).or_insert_with(|| {
                self.round.push_back(table);
                Queue { waiting: std::mem::take(&mut self.spare), ..Queue::default() }
            }),
        };
        queue.waiting.push_back((now, conn));
    }

    /// Notes that the connection's client has given up a request.
    pub(super) fn hung_up(&mut self, conn: ConnId, now: Nanos) {
        let queue = self.visitor(conn).map(|it| it.table).and_then(|table| match table {
            Some(table) => self.tables.get_mut(&table),
            None => Some(&mut self.strangers_queue),
        });
        if let Some(queue) = queue.filter(|it| !it.waiting.is_empty()) {
            queue.sheds_until = now + SHED_NANOS;
        }
    }

    /// Whether more strangers wait than one turn can poll. Further handshakes would only lengthen that queue.
    pub(super) fn is_jammed(&self) -> bool {
        self.strangers_queue.waiting.len() >= TURN_POLLS
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.round.is_empty() || !self.strangers_queue.waiting.is_empty()
    }

    /// The next connection to poll.
    #[inline]
    pub(super) fn next(&mut self, now: Nanos) -> Option<Pass> {
        loop {
            self.polls += 1;
            let is_strangers_turn = self.round.is_empty() || self.polls.is_multiple_of(SHARE);
            let stranger = is_strangers_turn.then(|| self.strangers_queue.pop(now)).flatten();
            let pass = stranger.or_else(|| self.next_established(now))?;
            if let Some(visitor) = self.visitor(pass.conn) {
                visitor.is_queued = false;
                return Some(pass);
            }
        }
    }

    fn next_established(&mut self, now: Nanos) -> Option<Pass> {
        let table = self.round.pop_front()?;
        let queue = self.tables.get_mut(&table).expect("the round has only tables with queues");
        let pass = queue.pop(now);
        match queue.waiting.is_empty() {
            true => self.spare = self.tables.remove(&table).expect("it was just used").waiting,
            false => self.round.push_back(table),
        }
        pass
    }

    /// The next stranger that has to go, while there is a shortage. All strangers may have so many `connections`.
    pub(super) fn next_dismissal(
        &mut self,
        connections: usize,
        now: Nanos,
    ) -> Option<(ConnId, Shortage)> {
        let (room, shortage) = match self.input_bytes > STRANGERS_BYTES_MAX {
            true => (self.uploads.make_room(0, 0, now), Shortage::Memory),
            false => (
                self.strangers.make_room(connections.saturating_add(1), PATIENCE_NANOS, now),
                Shortage::Connections,
            ),
        };
        let Room::Evicted(conn) = room else { return None };
        self.forget_stranger(conn);
        Some((conn, shortage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a trace. A line has the time in milliseconds, an event, and any decisions. Connections are numbers, and a
    /// `!` marks a refusal.
    fn check(trace: &str) {
        let mut door = Door::default();
        for line in trace.trim().lines().map(str::trim) {
            let (event, expected) = line.split_once(" => ").unwrap_or((line, ""));
            let words = Vec::from_iter(event.split_whitespace());
            let number = |word: &str| word.parse::<u64>().unwrap();
            let now = Nanos(number(words[0]) * Nanos::PER_MILLI);
            let conns = |range: &str| {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                (number(first)..=number(last))
                    .map(|slot| ConnId { slot: slot as u32, generation: 0 })
            };
            let mut decisions = Vec::new();
            match words[1..] {
                ["open", range] => conns(range).for_each(|it| door.opened(it, now)),
                ["sign", range, "for", "table", table] => {
                    conns(range).for_each(|it| door.uses_table(it, number(table)))
                }
                ["request", range] => conns(range).for_each(|it| door.queue(it, now)),
                ["upload", range, mib, "MiB"] => {
                    conns(range).for_each(|it| door.holds(it, (number(mib) << 20) as usize, now))
                }
                ["hang", "up", range] => conns(range).for_each(|it| {
                    door.hung_up(it, now);
                    door.closed(it);
                }),
                ["poll", count] => {
                    for pass in std::iter::from_fn(|| door.next(now)).take(number(count) as usize) {
                        let mark = if pass.verdict == Verdict::Refuse { "!" } else { "" };
                        decisions.push(format!("{}{mark}", pass.conn.slot));
                    }
                }
                ["jammed"] => decisions.push(door.is_jammed().to_string()),
                ["dismiss", "beyond", count] => {
                    while let Some((conn, shortage)) =
                        door.next_dismissal(number(count) as usize, now)
                    {
                        decisions.push(format!("{} for {shortage:?}", conn.slot));
                    }
                }
                _ => panic!("unknown event: {line}"),
            }
            assert_eq!(decisions.join(" "), expected, "{line}");
        }
    }

    #[test]
    fn tables_take_turns_and_strangers_get_every_fourth() {
        check(
            "0  open 1-39
             0  sign 10-19 for table 1
             0  sign 20-29 for table 2
             1  request 30-33
             2  request 10-15
             3  request 20-21
             4  poll 99 => 10 20 11 30 21 12 13 31 14 15 32 33",
        );
    }

    #[test]
    fn a_queue_sheds_its_stale_requests_only_from_a_hangup_until_it_is_empty_or_a_second_has_passed()
     {
        check(
            "0     open 1-20
             0     sign 1-19 for table 1
             0     sign 20 for table 2
             0     request 1-7
             900   poll 2 => 1 2
             900   request 8-10
             900   request 20
             1200  request 11-12
             1200  hang up 3
             1200  poll 99 => 20 4! 5! 12 6! 7! 8! 11 9! 10!
             1200  request 1-2
             2000  poll 99 => 1 2
             2000  request 4-7
             2500  hang up 4
             2500  poll 1 => 5!
             3500  poll 99 => 6 7",
        );
    }

    #[test]
    fn strangers_shed_after_a_strangers_hangup_and_jam_the_door_only_with_a_backlog() {
        check(
            "0     open 1-70
             0     sign 1 for table 1
             0     request 2-64
             0     jammed => false
             0     request 65-66
             0     jammed => true
             300   hang up 1
             300   poll 1 => 2
             300   hang up 3
             300   poll 2 => 4! 5!
             300   jammed => false",
        );
    }

    #[test]
    fn the_longest_silent_stranger_goes_and_never_an_established_connection() {
        check(
            "0     open 1-2
             0     sign 1 for table 1
             0     upload 1 200 MiB
             500   open 3-4
             900   dismiss beyond 1
             1200  dismiss beyond 1 => 2 for Connections
             2000  dismiss beyond 2
             2000  upload 3 60 MiB
             2001  upload 4 60 MiB
             2001  dismiss beyond 2
             2002  upload 3 70 MiB
             2002  dismiss beyond 2 => 4 for Memory",
        );
    }
}
