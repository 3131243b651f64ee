//! Detects a leader whose log contradicts entries that this member knows to be chosen.
//!
//! ```text
//!     this member      … 84  85  86 … 100     chosen, under earlier leaders
//!     a new leader     … 84  85  86'          its log ends before 100, or has another entry in a slot
//! ```
//!
//! A correct leader has learned everything that was chosen before it ("Paxos Made Simple", section
//! 2.2, P2c). A leader that has not was elected by members that lost data, such as the end of a WAL
//! or the last days of a restored directory. Acknowledged writes are then missing on the leader,
//! and may survive on this member. The protocol cannot tell which history is right. The members
//! that agree continue, and this member stops with [`Effect::Contradicted`]. It must not vote
//! again, because a candidate would adopt its chosen entries and spread them.
//!
//! Stopping a member costs its group a replica, so only **certain evidence** counts:
//! * *The leader's log ends before this member's chosen slot.* The member checks this once, on the
//!   first message of a ballot higher than any that it has promised. At that point nothing chosen
//!   here can come from that leader, and the leader knows nothing about this member, so it reports
//!   the true end of its log. If a crash made the member forget the ballot, the leader reports at
//!   least the slot that the member had called chosen.
//! * *The leader sends a different entry for a slot that is chosen here.* An entry is identified by
//!   its slot and its origin, the ballot that first proposed it.
//!
//! A slot that this member has only from a snapshot, or knows to be chosen only by its number,
//! proves nothing, because it may be newer than the leader. A contradiction can therefore go
//! unnoticed if the leader's log has grown past it before they meet. The replicas' contents then
//! differ, which comparing their digests detects.

use super::effect::Effect;
use super::message::Offered;
use super::replica::Replica;
use crate::ids::{Ballot, Slot};
use crate::planted::{self, Bug};

impl Replica {
    /// Whether a new leader, whose log ends at `last`, lacks an entry that this member knows to be
    /// chosen. `promised` is the promise from before the leader's first message.
    pub(super) fn leader_lacks_chosen(&self, ballot: Ballot, promised: Ballot, last: Slot) -> bool {
        let chosen = self.acceptor.chosen();
        let is_new = ballot > promised || planted::has(Bug::DoubtKnownLeader);
        is_new && last < chosen && self.has_evidence(chosen)
    }

    /// Whether this member knows the origin of the entry at `slot` first-hand.
    fn has_evidence(&self, slot: Slot) -> bool {
        self.acceptor.origin(slot).is_some()
            && !self.acceptor.is_hearsay(slot)
            && !planted::has(Bug::IgnoreContradiction)
    }

    /// Whether the leader's entry for `slot` differs from the one chosen here.
    pub(super) fn contradicts(&self, slot: Slot, offered: &Offered<'_>) -> bool {
        slot <= self.acceptor.chosen()
            && offered.origin > Ballot(0)
            && self.has_evidence(slot)
            && self.acceptor.origin(slot) != Some(offered.origin)
    }

    /// Stops this member from taking any further part in the group.
    pub(super) fn stop_contradicted(&mut self, slot: Slot, effects: &mut Vec<Effect>) {
        self.step_down(effects);
        self.failed = true;
        effects.push(Effect::Contradicted { slot });
    }
}
