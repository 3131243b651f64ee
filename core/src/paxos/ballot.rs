//! Ballots: a round number, combined with the number of the member that owns the ballot.
//!
//! ```text
//!   63                              20 19                 0
//!   ┌─────────────────────────────────┬────────────────────┐
//!   │ round                           │ member number      │   one u64: also the log record's field
//!   └─────────────────────────────────┴────────────────────┘
//! ```
//!
//! Ballots are totally ordered, and no two members share one ("Paxos Made Simple", section 2.4). A
//! member's identity is a random 64-bit id, which is too wide for the log record's field. Ballots
//! carry its *number* instead, which the group's configuration assigns in order and never reuses. A
//! configuration that was never chosen does not use up a number, so a member starts an election
//! only once it knows a *chosen* configuration that lists it.
//!
//! 20 bits of number last a century if a group replaces a member every hour. 43 bits of round last
//! 25 years at ten thousand elections per second.

use crate::ids::Ballot;

/// A member's short id within its group. Numbers start at 1 and are never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberNumber(pub u32);

const NUMBER_BITS: u32 = 20;
/// An era has 2^28 rounds.
const ERA_SHIFT: u32 = NUMBER_BITS + 28;

impl MemberNumber {
    /// The largest number that fits a ballot.
    pub const MAX: MemberNumber = MemberNumber((1 << NUMBER_BITS) - 1);
}

/// Marks an origin that was learned from a snapshot. No round reaches this bit.
const HEARSAY: u64 = 1 << 63;

impl Ballot {
    /// This origin, marked as second-hand: the member learned it from a snapshot and never held the
    /// entry. 0 stays 0.
    #[must_use]
    pub const fn hearsay(self) -> Ballot {
        if self.0 == 0 { self } else { Ballot(self.0 | HEARSAY) }
    }

    /// This origin without the hearsay mark.
    #[must_use]
    pub const fn plain(self) -> Ballot {
        Ballot(self.0 & !HEARSAY)
    }

    /// The ballot of `number` in `round`.
    ///
    /// # Panics
    /// If either does not fit.
    #[must_use]
    pub fn of(round: u64, number: MemberNumber) -> Ballot {
        assert!(number <= MemberNumber::MAX && round < 1 << (64 - NUMBER_BITS));
        Ballot(round << NUMBER_BITS | u64::from(number.0))
    }

    /// The round.
    #[must_use]
    pub fn round(self) -> u64 {
        self.0 >> NUMBER_BITS
    }

    /// The number of the member that owns this ballot.
    #[must_use]
    pub fn number(self) -> MemberNumber {
        MemberNumber((self.0 & u64::from(MemberNumber::MAX.0)) as u32)
    }

    /// Counts the group's forced recoveries. Slots and epochs may fall at one, so a later era outranks both.
    #[must_use]
    pub fn era(self) -> u64 {
        self.0 >> ERA_SHIFT
    }

    /// The start of the next era, above every ballot that a lost member can have used.
    pub(super) fn next_era(self) -> Ballot {
        Ballot((self.era() + 1).min((HEARSAY >> ERA_SHIFT) - 1) << ERA_SHIFT)
    }

    /// A ballot of member `number` that is higher than this one.
    #[must_use]
    pub fn above(self, number: MemberNumber) -> Ballot {
        Ballot::of(self.round() + 1, number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_round_is_above_whatever_the_numbers() {
        let (low, high) = (MemberNumber(1), MemberNumber::MAX);
        assert!(Ballot::of(2, low) > Ballot::of(1, high));
        assert!(Ballot::of(1, high).above(low) > Ballot::of(1, high));
        assert_eq!(Ballot::of(7, high).round(), 7);
        assert_eq!(Ballot::of(7, high).number(), high);
    }

    #[test]
    fn the_sole_ballot_of_a_group_of_one_is_member_number_1_in_round_0() {
        assert_eq!(Ballot::of(0, MemberNumber(1)), Ballot(1));
    }
}
