//! The simulator's shell: it drives a state machine as the ring does in production, with the simulated network and
//! clock in place of the kernel.
//!
//! ```text
//!   everything that is ready ─► Machine ─ turn ─► Effects ─► network; the next turn
//! ```

use forebay_net::machine::{CloseReason, ConnId, Effects, Machine, SendBuf};
use forebay_storage::sim_disk::SimRandom;

use super::between;
use super::clock::Clock;
use super::network::{Network, WireId};
use super::queue::Queue;

const MICRO: u64 = 1_000;

/// From an event to the turn that looks at it: what else arrives until then is seen with it.
pub(super) const TURN_NANOS: (u64, u64) = (2 * MICRO, 60 * MICRO);
/// Between two turns of a machine that has more to do.
const AGAIN_NANOS: u64 = 25 * MICRO;
/// From a send to the news that it has gone, if nothing else happens.
const SENT_NANOS: (u64, u64) = (20 * MICRO, 500 * MICRO);

/// Names a state machine: a node's by the node's number, and those without data behind them.
pub(super) type Host = usize;

/// What a machine hears before its next turn.
#[derive(Debug)]
pub(super) enum Pending {
    Sent(ConnId, SendBuf),
    Closed(ConnId, CloseReason),
}

/// An open connection of a machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conn {
    pub(super) wire: WireId,
    pub(super) side: usize,
    /// The machine asked for its end.
    pub(super) closing: bool,
    /// How many buffers the machine has sent on it.
    pub(super) sends: u64,
}

/// A machine's connections by slot. A generation is never used twice.
#[derive(Debug, Default)]
pub(super) struct Conns {
    slots: Vec<(u32, Option<Conn>)>,
    free: Vec<u32>,
}

impl Conns {
    pub(super) fn insert(&mut self, conn: Conn) -> ConnId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push((0, None));
            self.slots.len() as u32 - 1
        });
        let (generation, place) = &mut self.slots[slot as usize];
        *generation += 1;
        *place = Some(conn);
        ConnId { slot, generation: *generation }
    }

    pub(super) fn get(&mut self, id: ConnId) -> Option<&mut Conn> {
        let (generation, conn) = self.slots.get_mut(id.slot as usize)?;
        conn.as_mut().filter(|_| *generation == id.generation)
    }

    /// Those that are open.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Conn> {
        self.slots.iter().filter_map(|(_, conn)| conn.as_ref()).filter(|conn| !conn.closing)
    }

    /// It is over; the slot stays taken until its machine has heard so.
    pub(super) fn remove(&mut self, id: ConnId) -> Option<Conn> {
        let (generation, conn) = self.slots.get_mut(id.slot as usize)?;
        if *generation == id.generation { conn.take() } else { None }
    }

    /// Its machine has heard that it is over.
    pub(super) fn release(&mut self, id: ConnId) {
        debug_assert!(self.slots[id.slot as usize].1.is_none());
        self.free.push(id.slot);
    }
}

/// The connections and timers of one simulated state machine.
#[derive(Debug)]
pub(super) struct Shell {
    pub(super) clock: Clock,
    /// There is a process.
    pub(super) runs: bool,
    /// Raised by every end of it.
    pub(super) incarnation: u32,
    /// Handles nothing before.
    pub(super) paused_until: u64,
    /// The turn that is due.
    pub(super) turn_at: Option<u64>,
    /// The turn that the machine has asked for.
    pub(super) wants_turn_at: Option<u64>,
    /// Something has happened since its last turn, other than that a buffer has gone.
    pub(super) has_news: bool,
    pub(super) conns: Conns,
    pub(super) pending: Vec<Pending>,
    pub(super) fx: Effects,
    /// The cost of its turns. None: they take no time.
    #[cfg(test)]
    pub(super) thread: Option<super::overload::Thread>,
}

impl Shell {
    pub(super) fn new(clock: Clock) -> Shell {
        Shell {
            clock,
            runs: false,
            incarnation: 0,
            paused_until: 0,
            turn_at: None,
            wants_turn_at: None,
            has_news: false,
            conns: Conns::default(),
            pending: Vec::new(),
            fx: Effects::default(),
            #[cfg(test)]
            thread: None,
        }
    }

    /// Returns when the turn ends that has produced the present effects. The machine handles no event before then.
    pub(super) fn end_turn(&mut self, now: u64) -> u64 {
        #[cfg(test)]
        if let Some(thread) = &mut self.thread {
            self.paused_until = thread.charge_turn(&self.fx, now);
            return self.paused_until;
        }
        now
    }

    /// The process is gone, and what it had to do with it.
    pub(super) fn end(&mut self) {
        self.runs = false;
        self.incarnation += 1;
        (self.turn_at, self.wants_turn_at) = (None, None);
        self.has_news = false;
        self.conns = Conns::default();
        self.pending.clear();
        self.fx = Effects::default();
    }

    /// Has the loop come round by then.
    pub(super) fn turn_by(&mut self, at: u64) {
        if self.runs && self.turn_at.is_none_or(|due| at < due) {
            self.turn_at = Some(at);
        }
    }

    /// Has it come round for something that has just happened.
    pub(super) fn turn_soon(&mut self, now: u64, random: &mut SimRandom) {
        self.has_news = true;
        let latest = now + TURN_NANOS.1;
        if self.turn_at.is_none_or(|due| latest < due) {
            self.turn_by(now + between(random, TURN_NANOS.0, TURN_NANOS.1));
        }
    }

    /// Gives back what has gone, before the turn that is due now.
    pub(super) fn give_back(&mut self, machine: &mut dyn Machine, now: u64) {
        let local = self.clock.local(now);
        for pending in self.pending.drain(..) {
            match pending {
                Pending::Sent(conn, buf) => machine.sent(conn, buf, local),
                Pending::Closed(conn, reason) => {
                    self.conns.release(conn);
                    machine.closed(conn, reason, local);
                    self.has_news = true;
                }
            }
        }
    }

    /// Does what the turn that ended now asked of the network, but for calls, and finds out when the next one is
    /// due.
    pub(super) fn carry_out(
        &mut self,
        now: u64,
        network: &mut Network,
        queue: &mut Queue,
        random: &mut SimRandom,
    ) {
        let fx = &mut self.fx;
        let mut next = fx.wake_at.take().map(|at| self.clock.real(at));
        let by = |next: &mut Option<u64>, at: u64| *next = Some(next.map_or(at, |due| due.min(at)));
        let mut sent_at = None;
        if std::mem::take(&mut fx.run_again) {
            by(&mut next, now + AGAIN_NANOS);
        }
        for (id, buf) in fx.send.drain(..) {
            let Some(conn) = self.conns.get(id) else {
                self.pending.push(Pending::Sent(id, buf));
                continue;
            };
            assert!(!conn.closing, "nothing is sent after a close");
            conn.sends += 1;
            if network.send(conn.wire, conn.side, &buf, now, queue) {
                self.pending.push(Pending::Sent(id, buf));
                by(&mut sent_at, now + between(random, SENT_NANOS.0, SENT_NANOS.1));
            } else {
                network.wait_for_room(conn.wire, conn.side, buf);
            }
        }
        for id in fx.close.drain(..) {
            let Some(conn) = self.conns.get(id) else { continue };
            conn.closing = true;
            let Conn { wire, side, .. } = *conn;
            if !network.close_after_waiting(wire, side) {
                self.conns.remove(id);
                self.pending.push(Pending::Closed(id, CloseReason::Asked));
                network.close(wire, side, CloseReason::Peer, false, now, queue);
                by(&mut next, now + TURN_NANOS.0);
            }
        }
        for (ids, paused) in [(&mut fx.pause_receive, true), (&mut fx.resume_receive, false)] {
            for id in ids.drain(..) {
                if let Some(Conn { wire, side, .. }) = self.conns.get(id).copied() {
                    network.set_paused(wire, side, paused, now, queue);
                }
            }
        }
        self.wants_turn_at = next.map(|at| at.max(now + TURN_NANOS.0));
        if let Some(at) = self.wants_turn_at.into_iter().chain(sent_at).min() {
            self.turn_by(at);
        }
    }
}
