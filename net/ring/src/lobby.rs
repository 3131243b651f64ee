//! The lobby: decides which connections may wait at a port before they have proved anything.
//!
//! Such connections share a fixed number of seats. Only a new connection that finds all seats taken ends another: the
//! one that has been silent longest, once that has had a fair time. Until then the new one waits in the kernel's listen
//! queue, where it costs nothing. So silent connections cannot lock a port, and a slow client loses no work.
//!
//! The expensive first step of a handshake is *queued*, and the newest connection goes first. In arrival order, a
//! backlog would grow until every handshake ended just after its client's timeout, and each timeout brings a new one.
//!
//! [`crate::accept`] drives this state machine with real sockets, and the simulator without.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::time::Nanos;

/// How long a client may be silent before it can lose its seat: several round trips on any supported network.
pub const PATIENCE_NANOS: u64 = Nanos::PER_SECOND;

/// The seat for a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room<K> {
    Free,
    /// This connection has lost its seat, and must be closed.
    Evicted(K),
    /// The new connection has to wait.
    Full,
}

/// The seated connections, by their keys.
#[derive(Debug)]
pub struct Lobby<K> {
    /// Since when each has been silent. None while the server works for it.
    seated: BTreeMap<K, Option<Nanos>>,
    silent: BTreeSet<(Nanos, K)>,
    /// Those of the silent ones that wait for their first step.
    queued: BTreeSet<(Nanos, K)>,
}

impl<K> Default for Lobby<K> {
    fn default() -> Lobby<K> {
        Lobby { seated: BTreeMap::new(), silent: BTreeSet::new(), queued: BTreeSet::new() }
    }
}

impl<K: Copy + Ord> Lobby<K> {
    /// Finds one of `seats` for a new connection.
    pub fn make_room(&mut self, seats: usize, patience_nanos: u64, now: Nanos) -> Room<K> {
        match self.silent.first() {
            _ if self.seated.len() < seats => Room::Free,
            Some(&(since, key)) if now.since(since) >= patience_nanos => {
                self.leave(key);
                Room::Evicted(key)
            }
            _ => Room::Full,
        }
    }

    /// Seats a connection. If it has a seat, its silence begins again.
    pub fn enter(&mut self, key: K, now: Nanos) {
        self.leave(key);
        self.seated.insert(key, Some(now));
        self.silent.insert((now, key));
    }

    pub fn leave(&mut self, key: K) {
        if let Some(Some(since)) = self.seated.remove(&key) {
            self.silent.remove(&(since, key));
            self.queued.remove(&(since, key));
        }
    }

    /// Notes that a seated connection has taken a step, and that the next one is the client's.
    pub fn progress(&mut self, key: K, now: Nanos) {
        if self.seated.contains_key(&key) {
            self.enter(key, now);
        }
    }

    /// Keeps a connection's seat for it until its next progress, because the server works for it.
    pub fn serve(&mut self, key: K) {
        if self.seated.contains_key(&key) {
            self.leave(key);
            self.seated.insert(key, None);
        }
    }

    /// Queues a connection's first step. Meanwhile it counts as silent, or a backlog would keep the newest ones out.
    pub fn queue(&mut self, key: K, now: Nanos) {
        if self.seated.contains_key(&key) {
            self.enter(key, now);
            self.queued.insert((now, key));
        }
    }

    /// The connection whose first step is next.
    pub fn next_queued(&mut self, now: Nanos) -> Option<K> {
        let (_, key) = self.queued.pop_last()?;
        self.enter(key, now);
        Some(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a trace on a lobby with three seats. A line has the time in milliseconds, an event, and any decision.
    fn check(trace: &str) {
        let mut lobby = Lobby::default();
        for line in trace.trim().lines().map(str::trim) {
            let (event, expected) = line.split_once(" => ").unwrap_or((line, ""));
            let words = Vec::from_iter(event.split_whitespace());
            let now = Nanos(words[0].parse::<u64>().unwrap() * Nanos::PER_MILLI);
            let mut decision = String::new();
            match words[1..] {
                [key, "connects"] => {
                    let room = lobby.make_room(3, PATIENCE_NANOS, now);
                    if room != Room::Full {
                        lobby.enter(key, now);
                    }
                    decision = format!("{room:?}").replace('"', "");
                }
                [key, "sends", "hello"] => lobby.queue(key, now),
                [key, "is", "served"] => lobby.serve(key),
                [key, "leaves"] => lobby.leave(key),
                ["next"] => decision = lobby.next_queued(now).unwrap_or("none").to_owned(),
                _ => panic!("unknown event: {line}"),
            }
            assert_eq!(decision, expected, "{line}");
        }
    }

    #[test]
    fn the_longest_silent_connection_makes_room_but_only_when_needed_and_after_a_second() {
        check(
            "0     a connects => Free
             1     b connects => Free
             2     c connects => Free
             500   d connects => Full
             600   a sends hello
             600   next => a
             1100  d connects => Evicted(b)
             1100  c is served
             1100  e connects => Full
             9000  d leaves
             9000  e connects => Free
             9000  f connects => Evicted(a)
             9000  g connects => Full",
        );
    }

    #[test]
    fn the_newest_handshake_goes_first_and_an_evicted_one_costs_nothing() {
        check(
            "0     a connects => Free
             0     a sends hello
             1     b connects => Free
             1     b sends hello
             2     c connects => Free
             2     c sends hello
             3     next => c
             1000  d connects => Evicted(a)
             1000  next => b
             1000  next => none",
        );
    }
}
