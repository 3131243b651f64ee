//! [`Marks`]: the flags in a group's report to the system group's leader.

use crate::paxos::MEMBERS_MAX;

/// What else a leader knows of its group's members, by their places in the configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Marks(pub(super) u32);

const LOST_SHIFT: u32 = 8;
const CHANGING: u32 = 1 << 16;
const INCOMPLETE: u32 = 1 << 17;
const SPLIT_WAITS: u32 = 1 << 18;
const PLACES: u32 = (1 << MEMBERS_MAX) - 1;

const _: () = assert!(PLACES < 1 << LOST_SHIFT && PLACES << LOST_SHIFT < CHANGING);

impl Marks {
    /// The leader does not hear the member's shard, or that shard is stalled and the group can do without it.
    pub fn set_unreached(&mut self, place: usize) {
        self.0 |= 1 << place;
    }

    /// The member's shard lives and says that it has no such member.
    pub fn set_lost(&mut self, place: usize) {
        self.0 |= 1 << place << LOST_SHIFT;
    }

    /// A change is on its way: no other can begin.
    pub fn set_changing(&mut self) {
        self.0 |= CHANGING;
    }

    /// A storage replica reports no state: it is being rebuilt.
    pub fn set_incomplete(&mut self) {
        self.0 |= INCOMPLETE;
    }

    /// A split waits for a member that is absent or lacks the data.
    pub fn set_split_waits(&mut self) {
        self.0 |= SPLIT_WAITS;
    }

    /// See [`Marks::set_split_waits`].
    #[must_use]
    pub fn split_waits(self) -> bool {
        self.0 & SPLIT_WAITS != 0
    }

    /// See [`Marks::set_incomplete`].
    #[must_use]
    pub fn is_incomplete(self) -> bool {
        self.0 & INCOMPLETE != 0
    }

    /// See [`Marks::set_unreached`].
    #[must_use]
    pub fn is_unreached(self, place: usize) -> bool {
        self.0 & 1 << place != 0
    }

    /// See [`Marks::set_lost`].
    #[must_use]
    pub fn is_lost(self, place: usize) -> bool {
        self.0 & 1 << place << LOST_SHIFT != 0
    }

    /// See [`Marks::set_changing`].
    #[must_use]
    pub fn is_changing(self) -> bool {
        self.0 & CHANGING != 0
    }
}
