//! The Paxos acceptor: its promise and its accepted entries, which are durable before it responds.
//!
//! ```text
//!          chosen        stream_durable   stream_slot        last
//!   ─────────┤                 │               │               │
//!            │ from the leader,│ from the      │ the tail of   │
//!            │ durable         │ leader, not   │ an older      │
//!            │                 │ yet durable   │ ballot        │
//! ```
//!
//! The entries that a leader sends under its ballot are its *stream*. The stream starts after the
//! slots that this member knows to be chosen, because those have the same value under every later
//! ballot ("Paxos Made Simple", section 2.2, P2b). The member acknowledges `stream_durable`.
//!
//! Everything that must become durable gets a sequence number, and the WAL is written in that
//! order. When a promise is durable, so is everything that was accepted before it.
//!
//! **Reserved ballots.** Before a leader transfer, a member writes the successor's promise to the
//! WAL without yet making it, so that the transfer waits for no disk write. Meanwhile the member
//! keeps following the old leader. After a restart the reservation looks like a promise, so the
//! member checks the lease rules again when the ballot's owner sends Prepare.
//!
//! Invariants, asserted:
//! * `promised` never decreases, and no entry has a higher ballot;
//! * **an entry is accepted only if the previous slot is held** (the journal refuses a gap);
//! * a chosen slot is never overwritten, and the origin of the last chosen entry is remembered;
//! * `stream_durable <= stream_slot <= last` and `chosen <= last`.

use std::collections::VecDeque;

use super::effect::{Effect, Handle, PersistId};
use super::journal::{Held, Journal};
use super::message::{ConfigurationAt, EntryKind};
use crate::ids::{Ballot, Slot};
use crate::planted::{self, Bug};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Persist {
    Promise(Ballot),
    Reservation,
    Entries { ballot: Ballot, last: Slot },
    Base,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Acceptor {
    promised: Ballot,
    promised_durable: Ballot,
    /// A ballot whose promise is in the WAL, or is queued ahead of all later WAL writes.
    reserved: Ballot,
    journal: Journal,
    chosen: Slot,
    /// The origin of the entry at `chosen`; 0 or [hearsay](Ballot::hearsay) if this member never
    /// held that entry.
    chosen_origin: Ballot,
    stream: Ballot,
    stream_begin: Slot,
    /// Marks the WAL writes that were pending when the stream began. Once they are durable, so is
    /// `stream_begin`.
    stream_begin_id: PersistId,
    stream_slot: Slot,
    stream_durable: Slot,
    /// The stream's entries from this slot on have not been handed to the WAL yet.
    stream_logged: Slot,
    persists: VecDeque<(PersistId, Persist)>,
    next_id: u64,
}

impl Acceptor {
    /// An acceptor recovered from its WAL. All of its state is durable.
    pub(crate) fn recovered(
        promised: Ballot,
        (chosen, chosen_origin): (Slot, Ballot),
        entries: impl Iterator<Item = Held>,
    ) -> Acceptor {
        let mut journal = Journal::new(chosen);
        let mut highest = promised;
        for entry in entries {
            journal.put(journal.last().next(), entry);
            highest = highest.max(entry.ballot);
        }
        Acceptor {
            // Accepting under a ballot implies promising it.
            promised: highest,
            promised_durable: highest,
            reserved: Ballot(0),
            journal,
            chosen,
            chosen_origin,
            stream: Ballot(0),
            stream_begin: chosen,
            stream_begin_id: PersistId(0),
            stream_slot: chosen,
            stream_durable: chosen,
            stream_logged: chosen,
            persists: VecDeque::new(),
            next_id: 0,
        }
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.promised
    }

    pub(crate) fn promised_durable(&self) -> Ballot {
        self.promised_durable
    }

    pub(crate) fn reserved(&self) -> Ballot {
        self.reserved
    }

    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    pub(crate) fn chosen(&self) -> Slot {
        self.chosen
    }

    /// The origin of the entry in `slot`. It is known only for held entries and for the last chosen
    /// one.
    pub(crate) fn origin(&self, slot: Slot) -> Option<Ballot> {
        let held = self.journal.get(slot).filter(|held| held.kind != EntryKind::Unknown);
        let chosen = (slot == self.chosen).then_some(self.chosen_origin.plain());
        let known = held.map(|held| held.origin).or(chosen);
        known.filter(|origin| *origin > Ballot(0) || slot == Slot(0))
    }

    /// Whether this member knows the origin of `slot` only from a snapshot.
    pub(crate) fn is_hearsay(&self, slot: Slot) -> bool {
        slot == self.chosen && self.chosen_origin != self.chosen_origin.plain()
    }

    /// Records the origin that a snapshot reports for the chosen entry in `slot`.
    pub(crate) fn hear_origin(&mut self, slot: Slot, origin: Ballot) {
        if slot == self.chosen && self.chosen_origin == Ballot(0) {
            self.chosen_origin = origin.hearsay();
        }
    }

    pub(crate) fn stream(&self) -> Ballot {
        self.stream
    }

    pub(crate) fn stream_slot(&self) -> Slot {
        self.stream_slot
    }

    pub(crate) fn stream_durable(&self) -> Slot {
        self.stream_durable
    }

    fn persist(&mut self, what: Persist) -> PersistId {
        self.next_id += 1;
        let id = PersistId(self.next_id);
        self.persists.push_back((id, what));
        id
    }

    /// Promises `ballot`. The promise counts once [`Acceptor::promised_durable`] has reached it.
    pub(crate) fn promise(&mut self, ballot: Ballot, effects: &mut Vec<Effect>) {
        assert!(ballot > self.promised, "a promise never goes down");
        self.log_accepted(effects);
        self.promised = ballot;
        if planted::has(Bug::AnswerUndurablePromise) {
            self.promised_durable = ballot;
        }
        if ballot == self.reserved {
            // The promise is already written. It counts once all earlier WAL writes are durable.
            match self.persists.back() {
                None => self.promised_durable = ballot,
                Some(&(last, _)) => self.persists.push_back((last, Persist::Promise(ballot))),
            }
            return;
        }
        let id = self.persist(Persist::Promise(ballot));
        effects.push(Effect::PersistPromise { id, ballot });
    }

    /// Writes the promise for `ballot` to the WAL ahead of time. [`Acceptor::promise`] makes it
    /// later.
    pub(crate) fn reserve(&mut self, ballot: Ballot, effects: &mut Vec<Effect>) {
        if ballot <= self.promised.max(self.reserved) {
            return;
        }
        self.log_accepted(effects);
        self.reserved = ballot;
        let id = self.persist(Persist::Reservation);
        effects.push(Effect::PersistPromise { id, ballot });
    }

    /// Starts accepting the stream of `ballot`, whose owner is the leader or (on the owner itself)
    /// is about to be.
    pub(crate) fn begin_stream(&mut self, ballot: Ballot, effects: &mut Vec<Effect>) {
        if ballot == self.stream {
            return;
        }
        self.log_accepted(effects);
        assert!(ballot >= self.promised || planted::has(Bug::AcceptLowerBallot));
        self.promised = self.promised.max(ballot);
        self.stream = ballot;
        // After a restart, the journal may already hold entries from this leader.
        let mut slot = self.chosen;
        while self
            .journal
            .get(slot.next())
            .is_some_and(|held| held.ballot == ballot && held.kind != EntryKind::Unknown)
        {
            slot = slot.next();
        }
        // Entries that are queued for the WAL count as durable only once their writes complete.
        self.stream_begin_id = PersistId(self.next_id);
        self.stream_durable = self.stream_durable.min(self.chosen);
        self.stream_begin = slot;
        self.stream_slot = slot;
        self.stream_logged = slot;
        self.credit_begin();
    }

    fn credit_begin(&mut self) {
        if self.persists.front().is_none_or(|(front, _)| *front > self.stream_begin_id) {
            self.stream_durable = self.stream_durable.max(self.stream_begin);
        }
    }

    /// Accepts the next entry of the stream; returns the entry that it replaces.
    pub(crate) fn accept(&mut self, entry: Held) -> Option<Held> {
        assert_eq!(entry.ballot, self.stream, "an entry belongs to the stream");
        assert!(self.stream >= self.promised || planted::has(Bug::AcceptLowerBallot));
        let slot = self.stream_slot.next();
        assert!(slot > self.chosen, "slot {slot} is chosen: nobody overwrites it");
        self.stream_slot = slot;
        self.journal.put(slot, entry)
    }

    /// Accepts the next held entry, which has an older ballot, into the stream: the same value,
    /// proposed again.
    pub(crate) fn accept_own(&mut self) {
        let slot = self.stream_slot.next();
        let held = *self.journal.get(slot).expect("the caller holds it");
        assert!(held.kind != EntryKind::Unknown, "nobody knows what slot {slot} held");
        self.accept(Held { ballot: self.stream, ..held });
    }

    /// Forgets the accepted entries after `slot`. A quorum has promised a ballot that will not
    /// propose them, so they can never be chosen.
    pub(crate) fn truncate(&mut self, slot: Slot, effects: &mut Vec<Effect>) {
        assert!(slot >= self.stream_slot, "the stream's own entries stay");
        while let Some(gone) = self.journal.pop_after(slot) {
            if gone.handle != Handle::NONE {
                effects.push(Effect::Discard { handle: gone.handle });
            }
        }
    }

    /// Only for the planted bug.
    pub(crate) fn jump_gap(&mut self, slot: Slot) {
        self.journal.pad_to(slot);
        self.stream_slot = slot;
    }

    /// Hands the entries that were accepted since the last call to the WAL.
    pub(crate) fn log_accepted(&mut self, effects: &mut Vec<Effect>) {
        if self.stream_logged == self.stream_slot {
            return;
        }
        let (ballot, first, last) = (self.stream, self.stream_logged.next(), self.stream_slot);
        let id = self.persist(Persist::Entries { ballot, last });
        self.stream_logged = last;
        if planted::has(Bug::AcknowledgeUndurable) {
            self.stream_durable = last;
        }
        effects.push(Effect::PersistEntries { id, ballot, first, last });
    }

    /// Everything up to `id` is durable.
    pub(crate) fn persisted(&mut self, id: PersistId) {
        assert!(id.0 <= self.next_id, "nothing was asked under {id:?}");
        while self.persists.front().is_some_and(|(front, _)| *front <= id) {
            let (_, persist) = self.persists.pop_front().expect("just looked");
            match persist {
                Persist::Promise(ballot) => {
                    self.promised_durable = self.promised_durable.max(ballot);
                }
                Persist::Base | Persist::Reservation => {}
                Persist::Entries { ballot, last } => {
                    self.promised_durable = self.promised_durable.max(ballot);
                    if ballot == self.stream {
                        self.stream_durable = self.stream_durable.max(last);
                    }
                }
            }
        }
        self.credit_begin();
        assert!(self.stream_durable <= self.stream_slot && self.stream_slot <= self.journal.last());
    }

    /// Marks everything up to `slot` as chosen. Returns whether the chosen slot advanced.
    pub(crate) fn choose(&mut self, slot: Slot) -> bool {
        assert!(slot <= self.journal.last(), "slot {slot} is chosen but not held");
        let news = slot > self.chosen;
        if news {
            self.chosen_origin = self.origin(slot).unwrap_or_default();
            self.chosen = slot;
        }
        news
    }

    /// Drops the entries up to `slot` from memory, because they are applied or never will be here.
    pub(crate) fn release(&mut self, slot: Slot) {
        assert!(slot <= self.chosen, "only chosen slots are applied");
        self.journal.release(slot);
    }

    /// Records in the WAL where this member's log begins.
    pub(crate) fn log_base(
        &mut self,
        base: Slot,
        configuration: ConfigurationAt,
        effects: &mut Vec<Effect>,
    ) {
        let (id, configuration) = (self.persist(Persist::Base), Box::new(configuration));
        effects.push(Effect::PersistBase { id, base, configuration });
    }

    /// Skips to `base`. Everything up to it is chosen, and is stored in two checkpoints or in a
    /// snapshot that this member has made durable. Held entries after `base` stay.
    pub(crate) fn begin_after(&mut self, base: Slot) {
        if base > self.chosen {
            // The entry held at `base` may be another leader's that was never chosen, so the origin
            // is unknown.
            self.chosen_origin = Ballot(0);
            self.chosen = base;
        }
        self.journal.release(base);
        self.stream_begin = self.stream_begin.max(base);
        self.stream_slot = self.stream_slot.max(base);
        self.stream_durable = self.stream_durable.max(base);
        self.stream_logged = self.stream_logged.max(base);
    }
}
