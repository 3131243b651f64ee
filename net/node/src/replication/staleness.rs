//! Bounds the staleness of a follower's state, for eventually consistent reads.
//!
//! ```text
//!   heartbeat to the leader's shard ── sent at 100 ──► acknowledged
//!                                                        │ everything that the leader had chosen at 100 …
//!   announced up to slot 57 (Accept, Chosen) ────────────┤ … is at most slot 57
//!   applied slot 57 ──► the state was complete at 100, by this shard's clock
//! ```
//!
//! A follower's state was complete at time T if three conditions hold:
//! * The leadership continued. The leader's shard, in the same incarnation, acknowledged a heartbeat sent at T,
//!   and both shards have stayed in contact. A live, supported leader steps down only by announcing it.
//! * The follower has applied the last slot that the leader announced.
//! * The leader has announced nothing since.
//!
//! Under load the last announced slot is rarely applied yet. So the follower marks one slot with its time, and
//! marks the next when that is applied. The bound is then one heartbeat plus one round of entries.
//!
//! A new leader sends inherited entries in pieces, and may know fewer chosen slots than its predecessor. Its
//! announcements count from its first own entry, or from when it names its last slot.
//!
//! A leader may remove a member that it cannot reach, and then sends it nothing. So after any loss of contact,
//! earlier announcements do not count, and the leader announces again (core's `paxos::replication`).
//!
//! A leader also pauses its announcements while the follower's support has lapsed, although its shard still acknowledges
//! heartbeats. A slow or broken link lets the support lapse in both directions. So after a lapse of its own, the follower
//! counts only heartbeats that it sent after the next acknowledgement.
//!
//! An acknowledgement may overtake the announcements that are queued on the link, so a heartbeat counts only once those
//! have [arrived](crate::link::Sink::caught_up). The bound omits an announcement that is lost with its connection,
//! until the leader repeats it on the next one.
//!
//! Invariants: the times only grow, and a new leader or a new incarnation of its shard restarts the tracking.

use forebay_core::ids::{Ballot, Slot};
use forebay_core::liveness::{Epoch, Peer};
use forebay_core::message::Lag;
use forebay_core::paxos::MemberId;
use forebay_core::time::Nanos;

/// Who told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lead {
    pub(super) member: MemberId,
    pub(super) peer: Peer,
    /// Under which the leader's shard has heard this one, in one start.
    pub(super) heard: Epoch,
    /// Under which this shard has heard the leader's.
    pub(super) hears: Epoch,
}

/// The last time at which a follower's state was known to be complete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Staleness {
    lead: Option<Lead>,
    told: Slot,
    /// Under which it was told.
    ballot: Ballot,
    /// All that the leader has inherited is among what it has told.
    is_whole: bool,
    mark: Option<(Slot, Nanos)>,
    complete_at: Option<Nanos>,
}

impl Staleness {
    /// Of a lead that has told this member something; the shard whose heartbeats count.
    pub(super) fn lead(&self) -> Option<Lead> {
        self.lead
    }

    /// The leader has told of everything up to `slot`. None: whether it hears this shard is not known.
    /// `is_whole` says that it has inherited nothing beyond that slot.
    pub(super) fn told(&mut self, lead: Option<Lead>, ballot: Ballot, slot: Slot, is_whole: bool) {
        self.is_whole &= self.lead == lead && ballot <= self.ballot;
        self.is_whole |= is_whole && ballot >= self.ballot;
        self.ballot = self.ballot.max(ballot);
        if self.lead != lead {
            self.lead = lead;
            self.told = Slot(0);
            self.mark = None;
        }
        self.told = self.told.max(slot);
    }

    /// Whether something becomes known when `applied` is.
    pub(super) fn waits_for(&self, applied: Slot) -> bool {
        self.mark.is_some_and(|(slot, _)| slot <= applied)
    }

    /// The lead goes on: its shard has answered what was sent at `answered`. None: it does not, or that
    /// is not known.
    pub(super) fn settle(&mut self, answered: Option<Nanos>, applied: Slot) {
        if let Some((_, at)) = self.mark.take_if(|(slot, _)| *slot <= applied) {
            self.complete_at = self.complete_at.max(Some(at));
        }
        match answered.filter(|_| self.is_whole) {
            None => {}
            Some(at) if applied >= self.told => self.complete_at = self.complete_at.max(Some(at)),
            Some(at) => {
                self.mark.get_or_insert((self.told, at));
            }
        }
    }

    /// How far behind a state with everything up to `applied` may be.
    pub(super) fn lag(&self, applied: Slot, now: Nanos) -> Lag {
        let age = self.complete_at.map(|at| now.since(at).div_ceil(Nanos::PER_MILLI));
        Lag {
            behind_slots: self.told.0.saturating_sub(applied.0),
            age_millis: age.unwrap_or(Lag::UNKNOWN_AGE),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARD: Epoch = Epoch { incarnation: 4, count: 1 };
    const LEAD: Lead = Lead { member: MemberId(1), peer: Peer(0), heard: HEARD, hears: HEARD };

    fn millis(millis: u64) -> Nanos {
        Nanos(millis * Nanos::PER_MILLI)
    }

    #[test]
    fn nothing_is_known_before_the_leader_has_told_and_answered() {
        let mut fresh = Staleness::default();
        assert_eq!(fresh.lag(Slot(9), millis(50)).age_millis, Lag::UNKNOWN_AGE);
        fresh.told(Some(LEAD), Ballot(1), Slot(9), true);
        fresh.settle(None, Slot(9));
        assert_eq!(fresh.lag(Slot(9), millis(50)).age_millis, Lag::UNKNOWN_AGE);
        fresh.settle(Some(millis(10)), Slot(9));
        assert_eq!(fresh.lag(Slot(9), millis(50)), Lag { behind_slots: 0, age_millis: 40 });
    }

    #[test]
    fn a_part_of_what_a_new_leader_has_inherited_says_nothing_of_the_age() {
        let mut fresh = Staleness::default();
        fresh.told(Some(LEAD), Ballot(1), Slot(5), true);
        fresh.told(Some(LEAD), Ballot(2), Slot(9), false);
        for applied in [8, 9] {
            fresh.settle(Some(millis(10)), Slot(applied));
        }
        assert_eq!(fresh.lag(Slot(9), millis(50)).age_millis, Lag::UNKNOWN_AGE);
        fresh.told(Some(LEAD), Ballot(2), Slot(20), true);
        // A repetition takes nothing back.
        fresh.told(Some(LEAD), Ballot(2), Slot(9), false);
        fresh.settle(Some(millis(10)), Slot(20));
        assert_eq!(fresh.lag(Slot(20), millis(50)).age_millis, 40);
    }

    #[test]
    fn under_load_the_age_is_that_of_the_slot_that_was_marked_last() {
        let mut fresh = Staleness::default();
        fresh.told(Some(LEAD), Ballot(1), Slot(9), true);
        fresh.settle(Some(millis(10)), Slot(7));
        fresh.told(Some(LEAD), Ballot(1), Slot(12), true);
        fresh.settle(Some(millis(20)), Slot(8));
        assert_eq!(fresh.lag(Slot(8), millis(30)).behind_slots, 4);
        assert_eq!(fresh.lag(Slot(8), millis(30)).age_millis, Lag::UNKNOWN_AGE);
        assert!(!fresh.waits_for(Slot(8)) && fresh.waits_for(Slot(9)));
        // Slot 9 was the last told when 10 was answered; the next mark is made at once.
        fresh.settle(Some(millis(25)), Slot(9));
        assert_eq!(fresh.lag(Slot(9), millis(30)), Lag { behind_slots: 3, age_millis: 20 });
        fresh.settle(None, Slot(12));
        assert_eq!(fresh.lag(Slot(12), millis(30)), Lag { behind_slots: 0, age_millis: 5 });
    }

    #[test]
    fn another_lead_begins_anew_and_what_was_known_stays_known() {
        let mut fresh = Staleness::default();
        fresh.told(Some(LEAD), Ballot(1), Slot(100), true);
        fresh.settle(Some(millis(10)), Slot(90));
        // The old lead's tail was never chosen.
        fresh.told(Some(Lead { member: MemberId(2), ..LEAD }), Ballot(1), Slot(95), true);
        fresh.settle(Some(millis(20)), Slot(95));
        assert_eq!(fresh.lag(Slot(95), millis(30)), Lag { behind_slots: 0, age_millis: 10 });
        let heard = Epoch { incarnation: 5, count: 1 };
        fresh.told(Some(Lead { heard, ..LEAD }), Ballot(1), Slot(97), true);
        assert_eq!(fresh.lag(Slot(95), millis(30)), Lag { behind_slots: 2, age_millis: 10 });
    }
}
