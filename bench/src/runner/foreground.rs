//! An open loop that runs on its own thread while a command acts on the cluster, and the time windows that the
//! command marks.
//!
//! ```text
//!   intervals ─┬──┬──┬──┬──┬──┬──┬──┬─►
//!   marks   before│       dead│  copying│
//! ```
//!
//! An interval belongs to the window in which it ends, so latencies after a mark never count as
//! before it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use forebay_core::time::Nanos;
use forebay_net::ring;

use crate::error::BenchError;
use crate::generator::{self, Interval, Phase, Plan, Ramp, Shared};
use crate::protocols::Target;
use crate::report::raw::RawLogs;
use crate::report::{IntervalRow, LatencySummary};
use crate::workload::{Mixed, Shape, Source};

/// Longer than any measurement.
const LONGEST_SECONDS: u64 = 24 * 3600;
/// What the rows and the raw logs call the time outside all windows.
const BETWEEN: &str = "between";

/// A window's name. None is the time between two windows.
type Name = Option<&'static str>;

/// When each window begins. Clones share the marks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Windows(Arc<Mutex<Vec<(Name, Nanos)>>>);

impl Windows {
    /// A window begins now, and the previous one ends.
    pub(crate) fn begin(&self, name: &'static str) {
        self.mark_at(Some(name), ring::now());
    }

    /// The current window ends.
    pub(crate) fn end(&self) {
        self.mark_at(None, ring::now());
    }

    /// A window begins at a moment that may lie ahead, but not before an earlier mark.
    pub(crate) fn mark_at(&self, name: Name, from: Nanos) {
        self.all().push((name, from));
    }

    fn at(&self, at: Nanos) -> Name {
        self.all().iter().rev().find(|(_, from)| *from < at)?.0
    }

    /// Each window with its start and its end. The last one ends at `end`.
    pub(crate) fn spans(&self, end: Nanos) -> Vec<(&'static str, Nanos, Nanos)> {
        let all = self.all();
        let ends = all.iter().skip(1).map(|(_, from)| *from).chain([end]);
        all.iter().zip(ends).filter_map(|((name, from), to)| Some(((*name)?, *from, to))).collect()
    }

    fn all(&self) -> MutexGuard<'_, Vec<(Name, Nanos)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a foreground load has measured.
#[derive(Debug, Default)]
pub(crate) struct Recording {
    /// By window.
    pub(crate) totals: BTreeMap<&'static str, Interval>,
    /// By window, the p99 of each complete second.
    pub(crate) second_p99s_us: BTreeMap<&'static str, Vec<f64>>,
    pub(crate) rows: Vec<IntervalRow>,
    pub(crate) first_error: Option<String>,
    /// The current second: its window, its seconds so far, and the sum of its intervals.
    second: Option<(&'static str, f64, Interval)>,
}

impl Recording {
    /// Adds an interval of a load at `rate`, which lasted `seconds` and ended at `t_s`.
    fn add(&mut self, window: Name, [t_s, seconds, rate]: [f64; 3], interval: &Interval) {
        let name = window.unwrap_or(BETWEEN);
        self.totals.entry(name).or_insert_with(Interval::nothing).add(interval);
        self.second.take_if(|(of, length, _)| *of != name || *length >= 1.0);
        let (_, length, sum) = self.second.get_or_insert_with(|| (name, 0.0, Interval::nothing()));
        *length += seconds;
        sum.add(interval);
        if *length >= 1.0 {
            let LatencySummary { count, p99_us, .. } = LatencySummary::of(&sum.overall());
            // A second without a response has a p99 of at least a second.
            self.second_p99s_us.entry(name).or_default().push(if count == 0 {
                1e6
            } else {
                p99_us
            });
        }
        let LatencySummary { p50_us, p99_us, p999_us, max_us, .. } =
            LatencySummary::of(&interval.overall());
        self.rows.push(IntervalRow {
            index: self.rows.len() as u64,
            t_s,
            seconds,
            phase: name.to_owned(),
            is_measured: window.is_some(),
            offered: rate * seconds,
            ops: interval.successes(),
            p50_us,
            p99_us,
            p999_us,
            max_us,
            errors: interval.counters.errors_before_end(),
            late_starts: interval.counters.late_starts,
            draining: false,
        });
    }
}

/// What a foreground load sends.
#[derive(Debug)]
pub(crate) struct Offer {
    /// Its phases are ignored.
    pub(crate) plan: Plan,
    /// Operations per second.
    pub(crate) rate: u64,
    pub(crate) shape: Shape,
    pub(crate) records: u64,
}

/// A running load.
#[derive(Debug)]
pub(crate) struct Foreground {
    shared: Arc<Shared>,
    interval_nanos: u64,
    thread: JoinHandle<Result<Recording, BenchError>>,
}

impl Foreground {
    /// Starts the load, which lasts until [`Foreground::end`]. Its rows count from `began`.
    pub(crate) fn begin(
        target: Arc<impl Target>,
        traffic: Offer,
        windows: Windows,
        began: Nanos,
        mut log: Option<RawLogs>,
    ) -> Foreground {
        let Offer { plan, rate, shape, records } = traffic;
        let phase = Phase {
            name: "foreground".to_owned(),
            nanos: LONGEST_SECONDS * Nanos::PER_SECOND,
            is_measured: true,
            ramp: Some(Ramp::steady(rate as f64)),
        };
        let plan = Plan { phases: vec![phase], ..plan };
        let interval_nanos = plan.interval_millis * Nanos::PER_MILLI;
        let shared = Arc::new(Shared::new(plan.threads));
        let own = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            let source = |part, _| Source::Mixed(Mixed::shaped(&shape, records, plan.seed, part));
            let (mut recording, seconds) = (Recording::default(), interval_nanos as f64 / 1e9);
            let ((), threads) =
                generator::run_gathered(&own, &target, &plan, source, |samples, recycle| {
                    for sample in samples {
                        let end = sample.from + interval_nanos;
                        let t_s = end.since(began) as f64 / 1e9;
                        recording.add(
                            windows.at(end),
                            [t_s, seconds, rate as f64],
                            &sample.interval,
                        );
                        if let Some((log, row)) = log.as_mut().zip(recording.rows.last()) {
                            log.interval(sample.from, row, &sample.interval);
                        }
                        // The thread reuses the interval. Sending fails only if the thread has ended.
                        let _ = recycle[sample.thread as usize].send(sample.interval);
                    }
                })?;
            if let Some(log) = log {
                let mut all = Interval::nothing();
                recording.totals.values().for_each(|total| all.add(total));
                log.finish(&all)?;
            }
            recording.first_error = threads.into_iter().find_map(|thread| thread.first_error);
            Ok(recording)
        });
        Foreground { shared, interval_nanos, thread }
    }

    /// Starts no more operations, and waits for those in flight.
    pub(crate) fn end(self) -> Result<Recording, BenchError> {
        self.shared.end_early(ring::now(), self.interval_nanos);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_belongs_to_the_window_in_which_it_ends() {
        let marks = Windows::default();
        marks.mark_at(Some("a"), Nanos(100));
        marks.mark_at(Some("b"), Nanos(200));
        let at = [50, 100, 101, 200, 201].map(|at| marks.at(Nanos(at)));
        assert_eq!(at, [None, None, Some("a"), Some("a"), Some("b")]);
        let spans = [("a", Nanos(100), Nanos(200)), ("b", Nanos(200), Nanos(250))];
        assert_eq!(marks.spans(Nanos(250)), spans);
    }
}
