//! The budget for the work that item requests do in one turn (**Rule (bounded turns)**).
//!
//! ```text
//!   arriving requests ─► TURN_STEPS, then only small ones ─► the rest wait, by table ─► TURN_STEPS in each turn
//! ```
//!
//! Work is estimated in [steps](forebay_core::expression::work). A handler asks before each *unit*: one item of a page
//! or a batch, one write's expressions, or one step of a transaction. The last unit of a turn can exceed the budget.
//! Its cost is linear in its bytes, plus one slice of its conditions.
//!
//! A Get, Put or Delete without an expression never waits here. The connections' buffers bound that work.

use forebay_core::expression::ArchivedCondition;
use forebay_core::expression::work::{Evaluation, SLICE_STEPS, pass_steps};
use forebay_core::item::ItemRef;
use forebay_core::planted::{self, Bug};

use crate::refusal::Refusal;

/// The steps that a turn's new requests share. The requests that continue get as many again.
const TURN_STEPS: usize = 16_384;
/// After that, a new request gets so many, so that a small one does not wait behind long Scans.
const SMALL_STEPS: usize = 256;
/// The steps that those small requests share.
const RESERVE_STEPS: usize = 2 * TURN_STEPS;
/// Passes over an item that is validated or logged: it is copied to the memtable, the WAL and each follower.
const WRITE_PASSES: usize = 4;

/// The cost of validating or logging so many bytes. A turn's steps suffice for 1 MiB.
pub(super) fn write_steps(bytes: usize) -> usize {
    pass_steps(WRITE_PASSES * bytes)
}

/// The steps of work that requests may still take in this turn.
#[derive(Debug, Default)]
pub(in crate::shard) struct TurnBudget {
    steps: usize,
    reserve_steps: usize,
    /// Of the request that is running.
    request_steps: usize,
    /// The cost of validating that request, which its first unit pays.
    unpaid_steps: usize,
    /// Since the shard started.
    pub(in crate::shard) total_steps: u64,
}

impl TurnBudget {
    pub(in crate::shard) fn renew(&mut self) {
        (self.steps, self.reserve_steps) = (0, 0);
    }

    pub(in crate::shard) fn is_spent(&self) -> bool {
        self.steps >= TURN_STEPS && !planted::has(Bug::NeverYield)
    }

    /// Not even a small request may run.
    #[inline]
    pub(super) fn is_exhausted(&self) -> bool {
        self.reserve_steps >= RESERVE_STEPS
    }

    /// Starts a run of a request that validates so many bytes first.
    #[inline]
    pub(in crate::shard) fn begin_request(&mut self, validated_bytes: usize) {
        (self.request_steps, self.unpaid_steps) = (0, pass_steps(validated_bytes));
    }

    /// Pays for a unit of work. False if the unit has to wait for a later turn.
    #[inline]
    pub(super) fn take(&mut self, steps: usize) -> bool {
        let steps = steps.min(SLICE_STEPS) + std::mem::take(&mut self.unpaid_steps);
        let is_allowed =
            !self.is_spent() || self.request_steps + steps <= SMALL_STEPS && !self.is_exhausted();
        if is_allowed {
            self.charge(steps);
        }
        is_allowed
    }

    /// Counts work that is already done.
    #[inline]
    pub(super) fn charge(&mut self, steps: usize) {
        *if self.is_spent() { &mut self.reserve_steps } else { &mut self.steps } += steps;
        self.request_steps += steps;
        self.total_steps += steps as u64;
    }
}

/// Whether the condition of a unit of `steps` holds. None if it continues in a later turn.
#[inline]
pub(super) fn holds(
    condition: &ArchivedCondition,
    item: Option<ItemRef<'_>>,
    steps: usize,
    evaluation: &mut Evaluation,
) -> Result<Option<bool>, Refusal> {
    if steps <= SLICE_STEPS {
        return Ok(Some(condition.evaluate(item)?));
    }
    Ok(condition.evaluate_slice(item, evaluation)?)
}
