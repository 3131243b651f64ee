//! The beginnings and ends of a plan's faults, in order.

use super::plan::Plan;

/// A fault begins or ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Edge {
    Begins,
    Ends,
}

/// Hands out a plan's beginnings and ends in order.
#[derive(Debug)]
pub(super) struct Schedule {
    steps: Vec<(u64, usize, Edge)>,
    next: usize,
}

impl Schedule {
    /// Of the faults of `plan` that `kept` names.
    pub(super) fn new(plan: &Plan, kept: impl Fn(usize) -> bool) -> Schedule {
        let mut steps = Vec::new();
        for (index, planned) in plan.faults.iter().enumerate().filter(|(index, _)| kept(*index)) {
            steps.push((planned.at, index, Edge::Begins));
            steps.push((planned.at + planned.nanos, index, Edge::Ends));
        }
        steps.sort_by_key(|(at, index, edge)| (*at, *index, *edge == Edge::Ends));
        Schedule { steps, next: 0 }
    }

    /// When the next step is due.
    pub(super) fn next_at(&self) -> Option<u64> {
        self.steps.get(self.next).map(|(at, _, _)| *at)
    }

    /// The next step that is due.
    pub(super) fn take(&mut self, now: u64) -> Option<(usize, Edge)> {
        let (at, index, edge) = *self.steps.get(self.next)?;
        (at <= now).then(|| {
            self.next += 1;
            (index, edge)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn a_schedule_ends_what_it_begins_and_knows_only_what_is_kept() {
        let plan = Plan::draw(7, 3, 60 * SECOND, false);
        let mut schedule = Schedule::new(&plan, |index| index != 1);
        let (mut open, mut seen) = (Vec::new(), 0);
        while let Some(at) = schedule.next_at() {
            assert_eq!(schedule.take(at - 1), None);
            let (index, edge) = schedule.take(at).unwrap();
            assert_ne!(index, 1);
            match edge {
                Edge::Begins => open.push(index),
                Edge::Ends => open.retain(|other| *other != index),
            }
            seen += 1;
        }
        assert!(open.is_empty());
        assert_eq!(seen, 2 * (plan.faults.len() - 1));
    }
}
