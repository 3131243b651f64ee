//! The light client: an open loop of Puts and one of Gets on each table, with their latencies by window.
//!
//! Each loop has its own connections. A shared pool would fill with stalled Puts, and Gets would seem slow too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forebay_core::time::Nanos;
use serde::Serialize;

use super::DisturbArgs;
use super::cluster::Subject;
use crate::error::BenchError;
use crate::generator::Plan;
use crate::protocols::Target;
use crate::report::raw::RawLogs;
use crate::report::{IntervalRow, LatencySummary, build};
use crate::runner::foreground::{Foreground, Offer, Recording};
use crate::runner::production::VALUE_BYTES;
use crate::workload::{Mix, OpKind, Shape, Sizes};

/// The resolution of the timeline and of the raw logs.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);
const KINDS: [OpKind; 2] = [OpKind::Put, OpKind::Get];
/// Of each loop. An operation that finds them all busy waits, and its latency includes the wait.
const CONNECTIONS: u32 = 32;
/// The load's seed is 1. With the same seed, a Put could leave the index as it is.
const FIRST_SEED: u64 = 2;

/// One kind of operation on one table.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Series {
    pub(super) table: &'static str,
    pub(super) operation: &'static str,
    pub(super) first_error: Option<String>,
    /// By window: the latencies, and the number of failures.
    #[serde(skip)]
    pub(super) windows: BTreeMap<&'static str, (LatencySummary, u64)>,
    pub(super) intervals: Vec<IntervalRow>,
}

/// The running loops.
pub(super) struct Light(Vec<(&'static str, OpKind, Foreground)>);

/// The raw logs of each loop, in the order of [`Light::begin`]; none without `--report`.
pub(super) fn create_logs(args: &DisturbArgs) -> Result<Vec<RawLogs>, BenchError> {
    let Some(dir) = &args.report else { return Ok(Vec::new()) };
    let command = build::command().join(" ");
    let dirs =
        args.loaded_tables().into_iter().flat_map(|(table, _)| KINDS.map(|_| dir.join(table)));
    dirs.map(|dir| RawLogs::create(&dir, &command)).collect()
}

impl Light {
    /// Starts the loops. The timeline counts from `began`.
    pub(super) fn begin<T: Target>(
        subject: &Subject<'_>,
        targets: &[Arc<T>; 2],
        logs: Vec<RawLogs>,
        began: Nanos,
    ) -> Light {
        let (mut logs, mut loops, rate) = (logs.into_iter(), Vec::new(), subject.args.rate);
        for ((table, records), target) in subject.args.loaded_tables().into_iter().zip(targets) {
            for kind in KINDS {
                let plan = Plan {
                    interval_millis: INTERVAL.as_millis() as u64,
                    // With one seed, each Get would read the item that a Put has just cached.
                    seed: FIRST_SEED + loops.len() as u64,
                    ..Plan::plain(CONNECTIONS, 1)
                };
                let sizes = Sizes::Fixed(VALUE_BYTES as usize);
                let shape = Shape { mix: Mix::of(&[(kind, 100)]), ..Shape::of(sizes) };
                let (traffic, windows) =
                    (Offer { plan, rate, shape, records }, subject.runner.windows.clone());
                let running =
                    Foreground::begin(Arc::clone(target), traffic, windows, began, logs.next());
                loops.push((table, kind, running));
            }
        }
        Light(loops)
    }

    /// Ends the loops, and completes their raw logs.
    pub(super) fn end(self) -> Result<Vec<Series>, BenchError> {
        let ended = self.0.into_iter().map(|(table, kind, running)| {
            let Recording { totals, rows, first_error, .. } = running.end()?;
            let windows = totals.iter().map(|(window, total)| {
                (
                    *window,
                    (LatencySummary::of(&total.overall()), total.counters.errors_before_end()),
                )
            });
            let (operation, windows) = (kind.label(), windows.collect());
            Ok(Series { table, operation, first_error, windows, intervals: rows })
        });
        ended.collect()
    }
}
