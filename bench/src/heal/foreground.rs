//! The foreground open loop of `heal`, and its latencies per time window.

use std::sync::Arc;

use forebay_core::time::Nanos;
use serde::Serialize;

use super::report::{Row, WindowResult};
use super::{CONNECTIONS, HealArgs, KEY_BYTES};
use crate::compare::statistics::Spread;
use crate::error::BenchError;
use crate::generator::{Interval, Plan};
use crate::protocols::forebay::Forebay;
use crate::report::LatencySummary;
use crate::runner::foreground::{self, Marks, Tally, Traffic};
use crate::workload::{Mix, OpKind, Shape, Sizes};

/// Length of an interval.
const INTERVAL_MILLIS: u64 = 250;
const INTERVALS_PER_SECOND: u64 = 1_000 / INTERVAL_MILLIS;

/// A stretch of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Window {
    /// Not measured.
    WarmUp,
    /// All members live.
    Before,
    /// From the death until the log replica is in place, or the node is back.
    Dead,
    /// From then until the group is whole.
    Copying,
    /// Whole again.
    After,
}

impl Window {
    pub(super) const ALL: [Window; 5] =
        [Window::WarmUp, Window::Before, Window::Dead, Window::Copying, Window::After];
}

/// The load under way.
#[derive(Debug)]
pub(super) struct Foreground {
    marks: Marks<Window>,
    load: foreground::Foreground<Windows>,
}

/// What it brought.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) windows: Vec<WindowResult>,
    pub(super) rows: Vec<Row>,
    pub(super) first_error: Option<String>,
}

/// What load and foreground have in common.
pub(super) fn plan(args: &HealArgs, connections: u32, depth: u32) -> Plan {
    Plan {
        cores: args.client_core.into_iter().collect(),
        interval_millis: INTERVAL_MILLIS,
        key_bytes: KEY_BYTES,
        ..Plan::plain(connections, depth)
    }
}

impl Foreground {
    /// Begins, in a window that is not measured.
    pub(super) fn begin(args: &HealArgs, target: &Arc<Forebay>, records: u64) -> Foreground {
        // As many under way as arrive in a second: what waits longer shows in its latency.
        let depth = (args.rate.div_ceil(CONNECTIONS.into()) as u32).max(1);
        let shape = Shape {
            mix: Mix::of(&[(OpKind::Get, 100 - args.puts), (OpKind::Put, args.puts)]),
            distribution: args.distribution,
            ..Shape::of(Sizes::Fixed(args.value_bytes as usize))
        };
        let traffic =
            Traffic { plan: plan(args, CONNECTIONS, depth), rate: args.rate, shape, records };
        let marks = Marks::new();
        let windows = Windows {
            marks: marks.clone(),
            first: None,
            totals: Window::ALL.map(|_| Interval::nothing()),
            rows: Vec::new(),
            second: (Window::WarmUp, 0, Interval::nothing()),
            p99s_us: Window::ALL.map(|_| Vec::new()),
        };
        Foreground {
            marks,
            load: foreground::Foreground::begin(Arc::clone(target), traffic, windows),
        }
    }

    /// A window begins.
    pub(super) fn mark(&self, window: Window) {
        self.marks.mark(window);
    }

    /// Begins nothing more, and waits for what is under way.
    pub(super) fn end(self) -> Result<Ended, BenchError> {
        let (windows, first_error) = self.load.end()?;
        Ok(Ended { windows: windows.results(), rows: windows.rows, first_error })
    }
}

/// The intervals so far, by window.
#[derive(Debug)]
struct Windows {
    marks: Marks<Window>,
    /// When the first interval began.
    first: Option<Nanos>,
    totals: [Interval; Window::ALL.len()],
    rows: Vec<Row>,
    /// The second under way: its window, the number of its intervals, and their sum.
    second: (Window, u64, Interval),
    /// Of each complete second.
    p99s_us: [Vec<f64>; Window::ALL.len()],
}

impl Tally for Windows {
    fn add(&mut self, from: Nanos, interval: &Interval) {
        let first = *self.first.get_or_insert(from);
        let end = from + INTERVAL_MILLIS * Nanos::PER_MILLI;
        let window = self.marks.at(end).unwrap_or(Window::WarmUp);
        self.totals[window as usize].add(interval);
        let second = &mut self.second;
        if second.0 != window || second.1 == INTERVALS_PER_SECOND {
            *second = (window, 0, Interval::nothing());
        }
        second.1 += 1;
        second.2.add(interval);
        if second.1 == INTERVALS_PER_SECOND {
            let LatencySummary { count, p99_us, .. } = LatencySummary::of(&second.2.overall());
            // A second without a reply has a p99 of at least a second.
            self.p99s_us[window as usize].push(if count == 0 { 1e6 } else { p99_us });
        }
        self.rows.push(Row::of(window, end.since(first), interval));
    }
}

impl Windows {
    fn results(&self) -> Vec<WindowResult> {
        let begun = self.first.unwrap_or_default();
        let ended = self.rows.last().map_or(begun, |row| begun + (row.t_s * 1e9) as u64);
        let spans = self.marks.spans(ended);
        let measured = Window::ALL.into_iter().filter(|window| *window != Window::WarmUp);
        let results = measured.map(|window| {
            let span = spans.iter().find(|(marked, ..)| *marked == window);
            let seconds = span.map_or(0.0, |(_, from, to)| to.since(*from) as f64 / 1e9);
            let p99s = &self.p99s_us[window as usize];
            let median_second_p99_us = (!p99s.is_empty()).then(|| Spread::of(p99s).median);
            let total = &self.totals[window as usize];
            WindowResult { median_second_p99_us, ..WindowResult::of(window, seconds, total) }
        });
        let mut results: Vec<WindowResult> = results.collect();
        let mut healing = self.totals[Window::Dead as usize].clone();
        healing.add(&self.totals[Window::Copying as usize]);
        let seconds = results.iter().filter(|one| one.heals()).map(|one| one.seconds).sum();
        results.push(WindowResult::healing(seconds, &healing));
        results
    }
}
