//! Bounds the work that Queries and Scans do in one turn, so that they delay neither heartbeats nor other requests.
//!
//! Work is counted in *steps*, each about one comparison of a filter. A read that runs out of steps keeps its partial
//! page, and continues in a later turn. Waiting reads take turns.

use forebay_core::expression::{ArchivedCondition, ArchivedProjection};

/// The steps that a turn's new reads share. The reads that continue get as many again.
const TURN_STEPS: usize = 16_384;
/// Every read gets so many, so that a Query of a few items does not wait behind long Scans.
const SLICE_STEPS_MIN: usize = 256;
/// The cost of an item without expressions.
const ITEM_STEPS: usize = 2;
/// An operation such as `contains` costs one more step for so many bytes of an item.
const STEP_BYTES: usize = 256;

/// The steps that the reads of this turn have taken.
#[derive(Debug, Default)]
pub(in crate::shard) struct TurnBudget {
    steps: usize,
}

impl TurnBudget {
    pub(in crate::shard) fn renew(&mut self) {
        self.steps = 0;
    }

    pub(in crate::shard) fn is_spent(&self) -> bool {
        self.steps >= TURN_STEPS
    }

    /// Starts one read's slice. The result counts an item of so many bytes, and returns whether the slice is over.
    pub(super) fn slice(
        &mut self,
        filter: Option<&ArchivedCondition>,
        projection: Option<&ArchivedProjection>,
    ) -> impl FnMut(usize) -> bool {
        let operations = filter.map_or(0, ArchivedCondition::comparisons_max)
            + projection.map_or(0, ArchivedProjection::path_count);
        let end = TURN_STEPS.max(self.steps + SLICE_STEPS_MIN);
        move |item_bytes| {
            self.steps += ITEM_STEPS + operations * (1 + item_bytes / STEP_BYTES);
            self.steps >= end
        }
    }
}
