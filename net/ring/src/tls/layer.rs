//! The TLS record layer for all of a thread's connections: it encrypts and decrypts between the ring and the state
//! machine.
//!
//! ```text
//!   ring ── received ─► Records ─► plain ─► Machine::received
//!        ── sent ─────► buffer into the pool; the machine's own buffer ─► Machine::sent
//!
//!   Machine::turn ─► fx.send (plain) ─► after_turn ─► fx.send (sealed)
//!                    fx.close        ─►             ─► close_notify, then fx.close
//! ```
//!
//! The layer is transparent to the machine: its buffer counts as in flight until the encrypted one has been sent,
//! and is returned then. As the ring requires, at most one encrypted buffer per connection is in flight. TLS's own
//! messages (alerts, key updates, close_notify) wait for their turn, or precede the next records.
//!
//! *Invariants*: a plaintext buffer never reaches the ring ([`Layer::after_turn`] first removes all of them from
//! the effects), and the machine always gets its buffer back, before `closed`.

use std::sync::Arc;

use forebay_core::time::Nanos;

use super::trust::Trust;
use super::{NodeTls, Records, Refusals};
use crate::large_buffers;
use crate::machine::{ConnId, Effects, Machine, SendBuf};

/// Sealed buffers kept for the next ones, over all connections.
const SPARES_MAX: usize = 64;
/// A buffer that grew beyond this goes to the thread's pool.
const SPARE_BYTES_MAX: usize = 128 * 1024;

/// How far a connection's end is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    No,
    /// When nothing is on its way any more.
    Due,
    /// The ring was told.
    Told,
}

#[derive(Debug)]
struct Secured {
    id: ConnId,
    records: Records,
    /// Plain bytes that the machine has not seen.
    early: Vec<u8>,
    /// A sealed buffer is on its way.
    is_sending: bool,
    /// The machine's buffer that it was sealed from.
    sending: Option<SendBuf>,
    /// The machine's next one, while that was nobody's.
    waiting: Option<SendBuf>,
    end: End,
    is_due: bool,
}

/// The TLS sessions of one thread's connections.
#[derive(Debug)]
pub struct Layer {
    refusals: Arc<Refusals>,
    trust: Trust,
    /// By the connection's slot.
    slots: Vec<Option<Box<Secured>>>,
    /// Connections with something to do at the turn's end.
    due: Vec<ConnId>,
    scratch: Vec<u8>,
    spares: Vec<SendBuf>,
    /// The machine's, taken out of the effects.
    sends: Vec<(ConnId, SendBuf)>,
    closes: Vec<ConnId>,
}

impl Layer {
    pub fn new(tls: &Arc<NodeTls>) -> Layer {
        Layer { trust: Trust::of(tls), ..Layer::for_clients(tls.shared_refusals()) }
    }

    /// For peers that show no certificate.
    pub(super) fn for_clients(refusals: Arc<Refusals>) -> Layer {
        Layer {
            trust: Trust::default(),
            refusals,
            slots: Vec::new(),
            due: Vec::new(),
            scratch: Vec::new(),
            spares: Vec::new(),
            sends: Vec::new(),
            closes: Vec::new(),
        }
    }

    fn spare(&mut self, mut buf: SendBuf) {
        if self.spares.len() < SPARES_MAX && buf.capacity() <= SPARE_BYTES_MAX {
            buf.clear();
            self.spares.push(buf);
        } else {
            large_buffers::recycle(buf);
        }
    }

    fn get(&mut self, conn: ConnId) -> Option<&mut Secured> {
        let found = self.slots.get_mut(conn.slot as usize)?.as_deref_mut()?;
        (found.id == conn).then_some(found)
    }

    /// Whether the connection is one of this layer's.
    pub(crate) fn owns(&mut self, conn: ConnId) -> bool {
        self.get(conn).is_some()
    }

    fn mark(&mut self, conn: ConnId) {
        if let Some(found) = self.get(conn)
            && !std::mem::replace(&mut found.is_due, true)
        {
            self.due.push(conn);
        }
    }

    /// A connection whose handshake is over; the machine knows it already. `early` are plain bytes
    /// that arrived with the handshake's end.
    pub fn opened(&mut self, conn: ConnId, records: Records, early: Vec<u8>) {
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        assert!(self.slots[slot].is_none(), "the shell reuses a slot only after it was closed");
        self.slots[slot] = Some(Box::new(Secured {
            id: conn,
            records,
            early,
            is_sending: false,
            sending: None,
            waiting: None,
            end: End::No,
            is_due: false,
        }));
        self.mark(conn);
        // Its handshake may have begun before the CAs changed.
        self.end_if_untrusted(slot);
    }

    /// Ends the connections whose CA a reload has removed.
    fn follow_ca_changes(&mut self) {
        if self.trust.has_changed() {
            (0..self.slots.len()).for_each(|slot| self.end_if_untrusted(slot));
        }
    }

    fn end_if_untrusted(&mut self, slot: usize) {
        if let Some(found) = self.slots[slot].as_deref_mut()
            && found.end == End::No
            && !self.trust.allows(&found.records)
        {
            (found.end, found.early) = (End::Due, Vec::new());
            let conn = found.id;
            self.mark(conn);
        }
    }

    /// Sealed bytes arrived.
    pub fn received<M: Machine>(
        &mut self,
        machine: &mut M,
        conn: ConnId,
        bytes: &[u8],
        now: Nanos,
        fx: &mut Effects,
    ) {
        self.follow_ca_changes();
        let Some(found) = self.slots.get_mut(conn.slot as usize).and_then(Option::as_deref_mut)
        else {
            return;
        };
        if found.id != conn || found.end != End::No {
            return;
        }
        if !found.early.is_empty() {
            machine.received(conn, &std::mem::take(&mut found.early), now, fx);
        }
        let deliver = |plain: &[u8]| machine.received(conn, plain, now, fx);
        let result = found.records.receive(bytes, &mut self.scratch, deliver);
        if let Err(error) = &result {
            self.refusals.count(error.refusal(), || format!("an open connection: {error}"));
        }
        if found.records.is_over() {
            found.end = End::Due;
        }
        if found.end != End::No || found.records.has_control() {
            self.mark(conn);
        }
    }

    /// A sealed buffer came back from the ring.
    pub fn sent<M: Machine>(&mut self, machine: &mut M, conn: ConnId, buf: SendBuf, now: Nanos) {
        self.spare(buf);
        let Some(found) = self.get(conn) else { return };
        found.is_sending = false;
        let sending = found.sending.take();
        if found.waiting.is_some() || found.records.has_control() || found.end == End::Due {
            self.mark(conn);
        }
        if let Some(plain) = sending {
            machine.sent(conn, plain, now);
        }
    }

    /// The connection is gone; the machine is told so after this.
    pub fn closed<M: Machine>(&mut self, machine: &mut M, conn: ConnId, now: Nanos) {
        if self.get(conn).is_none() {
            return;
        }
        let found = self.slots[conn.slot as usize].take().expect("it was just found");
        for plain in found.sending.into_iter().chain(found.waiting) {
            machine.sent(conn, plain, now);
        }
    }

    /// Hands out what came early. Before the machine's turn.
    pub fn before_turn<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        self.follow_ca_changes();
        for index in 0..self.due.len() {
            let conn = self.due[index];
            let Some(found) = self.get(conn) else { continue };
            if !found.early.is_empty() {
                machine.received(conn, &std::mem::take(&mut found.early), now, fx);
            }
        }
    }

    /// Seals what the machine sends, and says what TLS has to say. After the machine's turn.
    pub fn after_turn<M: Machine>(&mut self, machine: &mut M, now: Nanos, fx: &mut Effects) {
        std::mem::swap(&mut fx.send, &mut self.sends);
        std::mem::swap(&mut fx.close, &mut self.closes);
        let mut sends = std::mem::take(&mut self.sends);
        for (conn, plain) in sends.drain(..) {
            self.send(machine, conn, plain, now, fx);
        }
        self.sends = sends;
        let mut closes = std::mem::take(&mut self.closes);
        for conn in closes.drain(..) {
            if let Some(found) = self.get(conn)
                && found.end == End::No
            {
                found.end = End::Due;
                self.mark(conn);
            }
        }
        self.closes = closes;
        let mut due = std::mem::take(&mut self.due);
        for conn in due.drain(..) {
            self.settle(machine, conn, now, fx);
        }
        // What failed to be sealed just now is ended in the next turn.
        fx.run_again |= !self.due.is_empty();
        due.append(&mut self.due);
        self.due = due;
    }

    fn send<M: Machine>(
        &mut self,
        machine: &mut M,
        conn: ConnId,
        plain: SendBuf,
        now: Nanos,
        fx: &mut Effects,
    ) {
        let mut out = self.spares.pop().unwrap_or_default();
        let Some(found) = self.get(conn).filter(|found| found.end != End::Told) else {
            // It ended meanwhile: nobody gets these bytes.
            self.spare(out);
            return machine.sent(conn, plain, now);
        };
        if found.is_sending {
            assert!(found.waiting.is_none(), "at most one send per connection is in flight");
            found.waiting = Some(plain);
            self.spare(out);
            return;
        }
        if found.records.is_over() {
            self.spare(out);
            return machine.sent(conn, plain, now);
        }
        large_buffers::prepare(&mut out, plain.len());
        match found.records.seal(&plain, &mut out) {
            Ok(()) => {
                found.is_sending = true;
                found.sending = Some(plain);
                fx.send.push((conn, out));
            }
            Err(error) => {
                found.end = End::Due;
                self.refusals.count(error.refusal(), || format!("an open connection: {error}"));
                self.spare(out);
                self.mark(conn);
                machine.sent(conn, plain, now);
            }
        }
    }

    /// Does what waited for the connection's turn.
    fn settle<M: Machine>(&mut self, machine: &mut M, conn: ConnId, now: Nanos, fx: &mut Effects) {
        let Some(found) = self.get(conn) else { return };
        found.is_due = false;
        if found.is_sending || found.end == End::Told {
            return;
        }
        if let Some(plain) = found.waiting.take() {
            self.send(machine, conn, plain, now, fx);
        }
        let found = self.get(conn).expect("it was just there");
        if found.is_sending {
            return;
        }
        let ends = found.end == End::Due;
        if !ends && !found.records.has_control() {
            return;
        }
        let mut out = self.spares.pop().unwrap_or_default();
        let found = self.get(conn).expect("it was just there");
        match ends {
            true => found.records.close(&mut out),
            false => found.records.take_control(&mut out),
        }
        if ends {
            found.end = End::Told;
            fx.close.push(conn);
        }
        if out.is_empty() {
            self.spare(out);
            return;
        }
        found.is_sending = true;
        fx.send.push((conn, out));
    }
}
