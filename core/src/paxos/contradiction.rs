//! Chosen entries that contradict each other.
//!
//! ```text
//!     this member      … 84  85  86 … 100     chosen, under earlier leaders
//!     a new leader     … 84  85  86'          its log ends before 100, or has another entry in a slot
//! ```
//!
//! Every leader has learned all that was chosen before it ("Paxos Made Simple", section 2.2, P2c). One
//! that has not was elected by members that had forgotten something: the end of a log, or a directory's
//! last days. Then writes that were acknowledged are missing there, and may be here. Nobody can tell from
//! within whose history counts; those that agree go on. This member stops, by name
//! ([`Effect::Contradicted`]): it votes no more, because a candidate would take what it calls chosen for
//! the truth, and spread it.
//!
//! **Evidence** is certain, or it is none; a member that stops costs its group a copy.
//! * *The leader's log ends before what is chosen here.* That is looked at once, when the first message
//!   of a ballot comes that is above all that was promised. Nothing chosen here can then be that leader's
//!   own; and it knows nothing of this member yet, so that it says where its log ends. Where a crash has
//!   taken the ballot back, it says no less than this member had called chosen.
//! * *It sends another entry for a slot that is chosen here.* A slot and the ballot that proposed it
//!   first name an entry.
//!
//! What this member has from a snapshot, or knows to be chosen by number only, proves nothing: it may be newer
//! than the leader. So a contradiction can go unseen where the leader's log has grown past it before they
//! meet. The contents differ then, which comparing them finds.

use super::effect::Effect;
use super::message::Offered;
use super::planted::Bug;
use super::replica::Replica;
use crate::ids::{Ballot, Slot};

impl Replica {
    /// Whether a leader of whom nothing was heard yet, and whose log ends at `last`, lacks an entry that is
    /// known here to be chosen. `promised` is what was, before it was heard.
    pub(super) fn is_lacked(&self, ballot: Ballot, promised: Ballot, last: Slot) -> bool {
        let chosen = self.acceptor.chosen();
        let is_new = ballot > promised || self.planted.has(Bug::DoubtKnownLeader);
        is_new && last < chosen && self.has_evidence(chosen)
    }

    /// Whether the entry at `slot` is known here by its origin.
    fn has_evidence(&self, slot: Slot) -> bool {
        self.acceptor.origin(slot).is_some()
            && !self.acceptor.is_hearsay(slot)
            && !self.planted.has(Bug::IgnoreContradiction)
    }

    /// Whether the leader's entry for `slot` is another one than the one chosen here.
    pub(super) fn contradicts(&self, slot: Slot, offered: &Offered<'_>) -> bool {
        slot <= self.acceptor.chosen()
            && offered.origin > Ballot(0)
            && self.has_evidence(slot)
            && self.acceptor.origin(slot) != Some(offered.origin)
    }

    /// Takes no part from here on.
    pub(super) fn stop_contradicted(&mut self, slot: Slot, effects: &mut Vec<Effect>) {
        self.step_down(effects);
        self.failed = true;
        effects.push(Effect::Contradicted { slot });
    }
}
