//! Runs the generator with a collector attached, and returns the results that a report is built from.

use std::sync::Arc;

use forebay_core::time::Nanos;

use super::collect::{Collected, Timing, Watch, collect};
use crate::error::BenchError;
use crate::generator::{LaneRange, Plan, Shared, ThreadReport, run_gathered};
use crate::protocols::Target;
use crate::workload::{Part, Source};

/// What a run brought.
#[derive(Debug)]
pub(crate) struct RunOutcome {
    /// Rows and totals.
    pub(crate) collected: Collected,
    /// By thread.
    pub(crate) threads: Vec<ThreadReport>,
    /// The longest time without any success.
    pub(crate) gap_longest_nanos: u64,
    /// Times without any success of more than 10 ms.
    pub(crate) pauses: u64,
    /// When the threads began, all at once.
    pub(crate) start: Nanos,
    /// So long after its start a signal ended the run, before its time.
    pub(crate) ended_early_after: Option<u64>,
}

/// Carries out `plan` against `target`; each thread's operations come from `source`.
pub(crate) fn run<T: Target>(
    target: &Arc<T>,
    plan: &Plan,
    source: impl Fn(Part, LaneRange) -> Source + Sync,
    watch: &mut Watch,
) -> Result<RunOutcome, BenchError> {
    run_with(&Arc::new(Shared::new(plan.threads)), target, plan, source, watch)
}

/// As [`run`]; another holder of `shared` may end the run early.
pub(crate) fn run_with<T: Target>(
    shared: &Arc<Shared>,
    target: &Arc<T>,
    plan: &Plan,
    source: impl Fn(Part, LaneRange) -> Source + Sync,
    watch: &mut Watch,
) -> Result<RunOutcome, BenchError> {
    let timing = Timing::of(plan);
    let (mut collected, threads) =
        run_gathered(shared, target, plan, source, |samples, recycle| {
            collect(samples, recycle, &timing, watch)
        })?;
    for (&interval, &count) in threads.iter().flat_map(|thread| &thread.not_started) {
        collected.add_not_started(interval, count);
    }
    Ok(RunOutcome {
        start: shared.started(),
        collected,
        threads,
        gap_longest_nanos: shared.gap_longest(),
        pauses: shared.pauses(),
        ended_early_after: shared.ended_early_after().filter(|nanos| *nanos < plan.nanos()),
    })
}
