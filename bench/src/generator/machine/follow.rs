//! Follows leader changes: reroutes operations, and detects unresponsive nodes.
//!
//! [`forebay_core::routing`] reroutes an operation that a replica declines or that has no
//! connection, as it does for a client, with two differences. Backoff is shorter (2 ms to 32 ms),
//! so that gaps are accurate to a few milliseconds. And all operations on a closed connection count
//! as errors, including reads. Time spent waiting counts towards latency and towards the gap.
//!
//! A paused process keeps its connections open. If a connection with pending operations is silent
//! for half of [`SILENCE_NANOS`], the generator sends a probe that any live node answers
//! immediately. After the full period it closes the connection, and the pending operations have an
//! unknown outcome. A store without replicas gets the full `--timeout`, because no other node can
//! take over.

use forebay_core::message::ErrorCode;
use forebay_core::routing::{self, Attempt, Policy, Reason, Step};
use forebay_core::time::Nanos;
use forebay_net::machine::ConnId;

use super::super::record::Cause;
use super::super::slots::Moved;
use super::{Generator, encode, request};
use crate::protocols::replicas::Replicas;
use crate::protocols::{Codec as _, Target};

/// A node that says nothing at all for so long while it was asked something is stopped or cut off.
const SILENCE_NANOS: u64 = 300 * Nanos::PER_MILLI;

const POLICY: Policy = Policy {
    // A busy store is what a report is to show.
    retries_max: 0,
    // As long as there is time.
    redirects_max: u32::MAX,
    repeats_reads: false,
    pause_nanos: 2 * Nanos::PER_MILLI,
    busy_pause_nanos_max: 0,
    election_pause_nanos_max: 32 * Nanos::PER_MILLI,
};

/// The ways of the operations that did not end with their first answer, by slot.
#[derive(Debug, Default)]
pub(super) struct Attempts(Vec<Option<(u64, bool, Attempt<usize>)>>);

impl Attempts {
    /// Of the operation that `moved` is, begun anew if it had none. The two requests of a
    /// read-modify-write have one each.
    fn of(&mut self, moved: &Moved, turn: usize, deadline: Nanos) -> &mut Attempt<usize> {
        let slot = moved.correlation as u32 as usize;
        if self.0.len() <= slot {
            self.0.resize(slot + 1, None);
        }
        let of = &mut self.0[slot];
        let is_same = |(correlation, writes, _): &(u64, bool, _)| {
            (*correlation, *writes) == (moved.correlation, moved.writes)
        };
        if !of.as_ref().is_some_and(is_same) {
            let request = routing::Request {
                writes: moved.writes,
                needs_leader: true,
                names_partition: true,
            };
            *of = None;
            let attempt = Attempt::new(request, POLICY, deadline, turn);
            return &mut of.insert((moved.correlation, moved.writes, attempt)).2;
        }
        &mut of.as_mut().expect("it was just looked at").2
    }
}

/// Any function that tells slots and moments apart will do; this is Fibonacci hashing.
fn random(correlation: u64, now: Nanos) -> u64 {
    (correlation ^ now.0.rotate_left(20)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// What a report calls the end of an operation that nobody has answered.
fn cause_of(reason: Reason<usize>, told: Option<ErrorCode>) -> (Cause, Option<&'static str>) {
    match (reason, told) {
        (Reason::Unknown, code) => (Cause::Unknown, code.map(ErrorCode::name)),
        (Reason::Refused, Some(code)) if code != ErrorCode::NotLeader => {
            (Cause::Refused, Some(code.name()))
        }
        _ => (Cause::NoLeader, None),
    }
}

impl<T: Target> Generator<T> {
    /// Sends what a replica declined, or could not be sent before.
    pub(super) fn start_moved(&mut self, now: Nanos) {
        let addresses = self.address_count();
        let part = addresses as usize / self.target.replicas();
        while let Some(moved) = self.slots.take_moved(now) {
            let key = self.keys.spell(moved.planned.record);
            let first = moved.lane * addresses;
            let sockets = &self.sockets;
            let is_up = |at: usize| sockets[first as usize + at].is_up;
            let mut replicas = Replicas::new(&*self.target, key, is_up);
            let from = (moved.socket - first) as usize;
            let deadline = moved.started + self.settings.timeout_nanos;
            let attempt = self.attempts.of(&moved, from / part, deadline);
            let step = match moved.told {
                Some(refusal) => {
                    let random = random(moved.correlation, now);
                    replicas.declined(attempt, from, refusal, now, random)
                }
                None => attempt.next(now, &mut replicas),
            };
            match step {
                Step::Send { to, .. } => {
                    let socket = first + to as u32;
                    let is_read = self.slots.resume(moved, socket, now);
                    let request = request(&mut self.slots.source, moved.planned, is_read, key);
                    let (sockets, dirty) = (&mut self.sockets, &mut self.dirty);
                    encode(sockets, dirty, socket, request, moved.correlation);
                }
                Step::Wait { nanos } => self.slots.wait(moved, now + nanos),
                Step::GiveUp(reason) => {
                    let (cause, words) = cause_of(reason, moved.told.map(|refusal| refusal.code));
                    self.slots.give_up(moved, cause, words);
                }
            }
        }
    }

    /// Looks for nodes that have stopped.
    pub(super) fn listen_for_silence(&mut self, now: Nanos) {
        let mut silent: Vec<(u32, ConnId)> = Vec::new();
        for (index, sent) in self.slots.under_way() {
            let socket = &mut self.sockets[index as usize];
            let Some(conn) = socket.conn else { continue };
            let silence = now.since(sent.max(socket.heard));
            if silence >= SILENCE_NANOS {
                if !silent.contains(&(index, conn)) {
                    silent.push((index, conn));
                }
            } else if silence >= SILENCE_NANOS / 2 && socket.probed < sent.max(socket.heard) {
                socket.probed = now;
                socket.codec.probe(&mut socket.out);
                if !socket.dirty {
                    socket.dirty = true;
                    self.dirty.push(index);
                }
            }
        }
        for (index, conn) in silent {
            self.refuse(
                index,
                conn,
                "a node stopped responding, and its connection was closed",
                now,
            );
        }
    }
}
