//! The cost of expressions, so that a shard can bound its turns (**Rule (bounded turns)**).
//!
//! Work is estimated in *steps*, each about one comparison of small values. An item of many tiny values takes several
//! times longer than its steps say.

use crate::digest::Digest;
use crate::planted::{self, Bug};

/// A condition that costs more on one item is evaluated in slices of this size.
pub const SLICE_STEPS: usize = 65_536;
const STEP_BYTES: usize = 256;

/// The steps of one pass over so many bytes.
#[inline]
#[must_use]
pub fn pass_steps(bytes: usize) -> usize {
    1 + bytes / STEP_BYTES
}

/// The cost of an expression.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    pub(super) fixed_steps: usize,
    /// Over the item.
    pub(super) passes: usize,
}

impl Work {
    /// The steps for an item of this size.
    #[inline]
    #[must_use]
    pub fn steps(self, item_bytes: usize) -> usize {
        self.fixed_steps + self.passes * pass_steps(item_bytes)
    }
}

/// How far a condition has been evaluated on one item; see
/// [`evaluate_slice`](super::ArchivedCondition::evaluate_slice).
#[derive(Clone, Copy, Debug, Default)]
pub struct Evaluation {
    item: Option<Digest>,
    /// The next test, or the outcome.
    pub(super) target: u16,
    restarts: u32,
}

impl Evaluation {
    /// Starts again unless `item` is the one of the earlier slices.
    pub fn follow(&mut self, item: &[u8]) {
        let digest = Digest::of(&[], item);
        let has_changed = self.item.replace(digest).is_some_and(|known| known != digest);
        if has_changed && !planted::has(Bug::ContinueOnChangedItem) {
            (self.target, self.restarts) = (0, self.restarts + 1);
        }
    }

    /// How often the item has changed between two slices.
    #[must_use]
    pub fn restarts(&self) -> u32 {
        self.restarts
    }
}
