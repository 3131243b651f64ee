//! Decides which plans are due, which runs expire, and what an operator must know. It does no I/O.
//!
//! `now_micros` is always the time by which items expire, so a clock that jumps forward expires no run.

use forebay_core::archive::{BackupPlan, RunState, RunSummary};
use forebay_core::planted::{self, Bug};

use crate::backup::time;

/// A partial run is repeated once in its interval. More repetitions could copy the other tables without end.
const RUNS_PER_INTERVAL_MAX: usize = 2;
/// How long a missed run is still reported after the next run, so that the alert also fires after an outage.
const MISSED_REPORT_MICROS: u64 = 600_000_000;

/// The plan's runs that began in the interval from `due_micros` on.
fn runs_from<'a>(
    plan: &'a BackupPlan,
    runs: &'a [RunSummary],
    due_micros: u64,
) -> impl Iterator<Item = &'a RunSummary> {
    let interval = due_micros..due_micros.saturating_add(plan.interval_micros());
    runs.iter().filter(move |it| it.plan == plan.name && interval.contains(&it.begun_micros))
}

/// Whether the plan needs a new run. If so, the number of partial runs that its interval already has.
pub(super) fn due(plan: &BackupPlan, runs: &[RunSummary], now_micros: u64) -> Option<usize> {
    let states =
        Vec::from_iter(runs_from(plan, runs, plan.due_micros(now_micros)?).map(|it| it.state));
    (states.len() < RUNS_PER_INTERVAL_MAX && states.iter().all(|it| *it == RunState::Partial))
        .then_some(states.len())
}

/// The runs to delete (**Rule (run expiry)**).
pub(super) fn expired<'a>(
    plans: &[BackupPlan],
    runs: &'a [RunSummary],
    now_micros: u64,
) -> Vec<&'a RunSummary> {
    let is_kept = |run: &RunSummary| {
        let is_last = RunSummary::last_complete(runs, &run.plan).is_some_and(|it| it.id == run.id);
        let is_reused = |it: &RunSummary| {
            it.state == RunState::Running && it.previous.as_ref() == Some(&run.id)
        };
        is_last && !planted::has(Bug::ExpireLastRun)
            || run.state == RunState::Running
            || runs.iter().any(is_reused)
    };
    runs.iter()
        .filter(|run| run.expiry_micros(plans).is_some_and(|it| it <= now_micros) && !is_kept(run))
        .collect()
}

/// Why the plan lacks a backup that it should have by now. A later complete run ends the problem.
pub(super) fn problem(plan: &BackupPlan, runs: &[RunSummary], now_micros: u64) -> Option<String> {
    let due_micros = plan.due_micros(now_micros)?;
    let last_complete = RunSummary::last_complete(runs, &plan.name);
    let order = |it: &&RunSummary| (it.number, it.id.clone());
    let partial = runs
        .iter()
        .filter(|it| it.plan == plan.name && it.state == RunState::Partial)
        .max_by_key(order);
    if let Some(run) = partial.filter(|it| last_complete.is_none_or(|last| last.number < it.number))
    {
        let why = run.failure.as_deref().unwrap_or_default();
        return Some(format!(
            "run {} lacks {} of its {} tables, such as {why}",
            run.id, run.missing, run.tables
        ));
    }
    let missed_micros =
        due_micros.checked_sub(plan.interval_micros()).filter(|it| *it >= plan.start_micros)?;
    let later = runs_from(plan, runs, due_micros)
        .filter(|it| it.begun_micros + MISSED_REPORT_MICROS <= now_micros);
    let mut recent = runs_from(plan, runs, missed_micros).chain(later);
    recent.all(|it| it.state != RunState::Complete).then(|| {
        let last = last_complete.map_or("it has no complete run".to_owned(), |it| {
            format!("its last complete run is of {}", time(it.time_micros))
        });
        format!("it has missed the run that was due at {}; {last}", time(missed_micros))
    })
}

#[cfg(test)]
mod tests {
    use forebay_archive::ClusterId;

    use super::*;
    use RunState::{Complete, Partial, Running};

    const SECOND: u64 = 1_000_000;

    /// From second 100 on, every 10 s, kept for 25 s.
    fn plan() -> BackupPlan {
        let (name, tables) = ("daily".to_owned(), vec!["*".to_owned()]);
        BackupPlan {
            name,
            tables,
            start_micros: 100 * SECOND,
            interval_seconds: 10,
            retention_seconds: 25,
        }
    }

    fn runs(all: &[(u64, RunState)]) -> Vec<RunSummary> {
        let run = |(number, &(second, state)): (u64, &(u64, RunState))| RunSummary {
            cluster: ClusterId([1; 16]),
            id: second.to_string(),
            plan: "daily".to_owned(),
            number,
            time_micros: second * SECOND,
            begun_micros: second * SECOND,

            previous: None,
            state,
            tables: 2,
            reused: 0,
            missing: usize::from(state == Partial),
            failure: None,
        };
        (1..).zip(all).map(run).collect()
    }

    fn expired_at(plans: &[BackupPlan], runs: &[RunSummary], second: u64) -> Vec<u64> {
        expired(plans, runs, second * SECOND).iter().map(|it| it.begun_micros / SECOND).collect()
    }

    #[test]
    fn a_plan_is_due_once_in_each_interval_and_repeats_a_partial_run_once() {
        let due = |all: &[_], second| due(&plan(), &runs(all), second * SECOND);
        assert_eq!([due(&[], 99), due(&[], 100)], [None, Some(0)]);
        assert_eq!([109, 110].map(|it| due(&[(103, Complete)], it)), [None, Some(0)]);
        assert_eq!([due(&[(103, Running)], 105), due(&[(103, Partial)], 105)], [None, Some(1)]);
        assert_eq!(due(&[(101, Partial), (103, Partial)], 105), None);
        assert_eq!(due(&[(9_000, Complete)], 105), Some(0), "the clock was ahead");
    }

    #[test]
    fn runs_expire_by_their_plans_retention_but_never_the_last_complete_one() {
        let mut all = runs(&[(100, Complete), (110, Complete), (120, Partial), (130, Running)]);
        assert_eq!([124, 125].map(|it| expired_at(&[plan()], &all, it)), [vec![], vec![100]]);
        assert_eq!(expired_at(&[plan()], &all, 9_000), [100, 120]);
        assert_eq!(expired_at(&[], &all, 9_000), [0; 0], "the plan was deleted");
        all[3].previous = Some("120".to_owned());
        assert_eq!(expired_at(&[plan()], &all, 9_000), [100]);
        let after_a_wrong_clock = runs(&[(9_000, Complete), (110, Complete)]);
        assert_eq!(expired_at(&[plan()], &after_a_wrong_clock, 500), [0; 0]);
    }

    #[test]
    fn a_missed_or_partial_run_is_a_problem_until_the_next_complete_one() {
        let problem =
            |all: &[_], second| problem(&plan(), &runs(all), second * SECOND).unwrap_or_default();
        assert_eq!([problem(&[], 109), problem(&[(101, Complete)], 119)], ["", ""]);
        assert!(problem(&[(101, Running)], 110).ends_with("it has no complete run"));
        assert!(
            problem(&[(101, Complete)], 120)
                .contains("missed the run that was due at 1970-01-01T00:01:50Z")
        );
        assert!(
            problem(&[(101, Complete), (131, Complete)], 132).contains("missed"),
            "after an outage"
        );
        assert_eq!(problem(&[(101, Complete), (131, Complete)], 142), "");
        assert!(
            problem(&[(101, Complete), (111, Partial)], 112)
                .starts_with("run 111 lacks 1 of its 2")
        );
        assert_eq!(problem(&[(101, Partial), (102, Complete)], 113), "");
    }

    forebay_core::catches! {
        ExpireLastRun => runs_expire_by_their_plans_retention_but_never_the_last_complete_one,
    }
}
