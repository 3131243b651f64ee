//! Validates, evaluates and logs a large step over several turns (**Rule (bounded turns)**).
//!
//! The step pauses, and runs again from its start. A result from an earlier turn counts
//! only while its item is unchanged. Otherwise the action is a conflict.

use std::collections::BTreeMap;

use super::evaluate::{self, Evaluated};
use super::parts::too_large;
use super::{ACTIONS_MAX, BYTES_MAX};
use crate::expression::work::{Evaluation, SLICE_STEPS, pass_steps};
use crate::item::ItemRef;
use crate::key::KeyBuf;
use crate::message::transact::{ArchivedAction, ArchivedVerb, Failure, Reason};

/// One run of a step validates and logs about so many bytes.
const SLICE_BYTES: usize = 1 << 20;

/// What a paused step has evaluated.
#[derive(Debug, Default)]
pub struct Slices {
    /// The work that the step has done. The leader takes it after each run.
    pub steps: usize,
    /// What this run has validated and logged. The leader takes it too.
    pub bytes: usize,
    /// The positions and keys of the first actions, which are valid.
    pub(super) keys: Vec<(u8, KeyBuf)>,
    /// Every action can commit, and the step has taken its first lock.
    pub is_locking: bool,
    /// By position. A failed condition lacks its old item.
    actions: BTreeMap<u8, (Evaluation, Option<Result<Evaluated, Reason>>)>,
    held_bytes: usize,
    /// Of the new items, by DynamoDB's rule.
    size_bytes: u64,
}

fn steps_of(action: &ArchivedAction, old: Option<&[u8]>) -> usize {
    let update = if let ArchivedVerb::Update(it) = &action.verb { Some(it.work()) } else { None };
    let works = action.condition.iter().map(|condition| condition.work()).chain(update);
    works.map(|work| work.steps(old.map_or(0, <[u8]>::len))).sum()
}

impl Slices {
    /// The memory of its results.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// The keys whose items must stay unchanged for the earlier results to count. After the first lock those are all,
    /// because a coordinator does not release a step that is cancelled.
    #[must_use]
    pub fn evaluated_keys(&self) -> Vec<Vec<u8>> {
        let evaluated = self
            .keys
            .iter()
            .filter(|(position, _)| self.is_locking || self.actions.contains_key(position));
        evaluated.map(|(_, key)| key.as_bytes().to_vec()).collect()
    }

    /// Counts bytes that are about to be validated or logged. False if they have to wait for the next run.
    pub(super) fn take_bytes(&mut self, bytes: usize) -> bool {
        let has_time = self.bytes < SLICE_BYTES;
        self.bytes += if has_time { bytes } else { 0 };
        has_time
    }

    /// Evaluates the next slice of the actions, each with its position and its current item. Returns whether the rest
    /// is cheap enough for this turn.
    pub(super) fn advance<'a>(
        &mut self,
        actions: impl Iterator<Item = (u8, &'a ArchivedAction, Option<&'a [u8]>)> + Clone,
    ) -> Result<bool, Failure> {
        let total: usize = actions.clone().map(|(_, action, old)| steps_of(action, old)).sum();
        self.steps += total.min(SLICE_STEPS);
        if total <= SLICE_STEPS {
            return Ok(true);
        }
        let mut spent = 0;
        for (position, action, old) in actions {
            let steps = steps_of(action, old);
            // A small item, such as a busy counter, is evaluated last, so it causes no conflict.
            if steps <= SLICE_STEPS / ACTIONS_MAX {
                continue;
            }
            let (evaluation, result) = self.actions.entry(position).or_default();
            if result.is_some() || evaluation.restarts() > 0 {
                continue;
            }
            if spent >= SLICE_STEPS {
                return Ok(false);
            }
            spent += steps;
            evaluation.follow(old.unwrap_or_default());
            let holds = action.condition.as_ref().map_or(Ok(Some(true)), |condition| {
                condition.evaluate_slice(old.map(ItemRef::trusted), evaluation)
            });
            let result = result.insert(match holds {
                Ok(None) => return Ok(false),
                Ok(Some(true)) => evaluate::verb(action, old),
                Ok(Some(false)) => Err(Reason::ConditionFailed(None)),
                Err(error) => Err(Reason::Invalid(error.into())),
            });
            if let Some(item) = result.as_ref().ok().and_then(Evaluated::item) {
                self.steps += pass_steps(item.len());
                self.held_bytes += item.len();
                self.size_bytes += ItemRef::trusted(item).size_bytes() as u64;
            }
            if self.size_bytes > BYTES_MAX {
                return Err(too_large());
            }
        }
        Ok(true)
    }

    /// The action's result, if [`Slices::advance`] has evaluated it.
    pub(super) fn result(
        &mut self,
        position: u8,
        action: &ArchivedAction,
        old: Option<&[u8]>,
    ) -> Option<Result<Evaluated, Reason>> {
        let (evaluation, result) = self.actions.get_mut(&position)?;
        evaluation.follow(old.unwrap_or_default());
        match result {
            _ if evaluation.restarts() > 0 => Some(Err(Reason::Conflict)),
            Some(Err(Reason::ConditionFailed(_))) => Some(Err(evaluate::failed(action, old))),
            result => result.clone(),
        }
    }
}
