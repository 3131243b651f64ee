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

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use forebay_core::time::Nanos;
use forebay_net::ring;

use crate::error::BenchError;
use crate::generator::{self, Interval, Phase, Plan, Ramp, Shared};
use crate::protocols::Target;
use crate::workload::{Mixed, Shape, Source};

/// Longer than any measurement.
const LONGEST_SECONDS: u64 = 24 * 3600;

/// When each window begins. Clones share the marks.
#[derive(Clone, Debug)]
pub(crate) struct Marks<W>(Arc<Mutex<Vec<(W, Nanos)>>>);

impl<W: Copy> Marks<W> {
    /// No window has begun yet.
    pub(crate) fn new() -> Marks<W> {
        Marks(Arc::default())
    }

    /// A window begins now, and the previous one ends.
    pub(crate) fn mark(&self, window: W) {
        self.mark_at(window, ring::now());
    }

    /// A window begins at a moment that may lie ahead, but not before an earlier mark.
    pub(crate) fn mark_at(&self, window: W, from: Nanos) {
        self.all().push((window, from));
    }

    /// The window at a moment; None before the first mark.
    pub(crate) fn at(&self, at: Nanos) -> Option<W> {
        self.all().iter().rev().find(|(_, from)| *from < at).map(|(window, _)| *window)
    }

    /// Each window with its start and its end. The last one ends at `end`.
    pub(crate) fn spans(&self, end: Nanos) -> Vec<(W, Nanos, Nanos)> {
        let all = self.all();
        let ends = all.iter().skip(1).map(|(_, from)| *from).chain([end]);
        all.iter().zip(ends).map(|((window, from), to)| (*window, *from, to)).collect()
    }

    fn all(&self) -> MutexGuard<'_, Vec<(W, Nanos)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps what a command needs of the intervals.
pub(crate) trait Tally: Send + 'static {
    /// Adds the interval that began at `from`.
    fn add(&mut self, from: Nanos, interval: &Interval);
}

/// What a foreground load sends.
#[derive(Debug)]
pub(crate) struct Traffic {
    /// Its phases are ignored.
    pub(crate) plan: Plan,
    /// Operations per second.
    pub(crate) rate: u64,
    pub(crate) shape: Shape,
    pub(crate) records: u64,
}

/// A running load.
#[derive(Debug)]
pub(crate) struct Foreground<T> {
    shared: Arc<Shared>,
    interval_nanos: u64,
    thread: JoinHandle<Result<(T, Option<String>), BenchError>>,
}

impl<T: Tally> Foreground<T> {
    /// Starts the load, which lasts until [`Foreground::end`].
    pub(crate) fn begin(target: Arc<impl Target>, traffic: Traffic, mut tally: T) -> Foreground<T> {
        let Traffic { plan, rate, shape, records } = traffic;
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
            let ((), threads) =
                generator::run_gathered(&own, &target, &plan, source, |samples, recycle| {
                    for sample in samples {
                        tally.add(sample.from, &sample.interval);
                        // The thread reuses the interval. Sending fails only if the thread has ended.
                        let _ = recycle[sample.thread as usize].send(sample.interval);
                    }
                })?;
            Ok((tally, threads.into_iter().find_map(|thread| thread.first_error)))
        });
        Foreground { shared, interval_nanos, thread }
    }

    /// Starts no more operations, and waits for those in flight. Also returns the first failure's message.
    pub(crate) fn end(self) -> Result<(T, Option<String>), BenchError> {
        self.shared.end_early(ring::now(), self.interval_nanos);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_belongs_to_the_window_in_which_it_ends() {
        let marks = Marks::new();
        marks.mark_at('a', Nanos(100));
        marks.mark_at('b', Nanos(200));
        let at = [50, 100, 101, 200, 201].map(|at| marks.at(Nanos(at)));
        assert_eq!(at, [None, None, Some('a'), Some('a'), Some('b')]);
        let spans = [('a', Nanos(100), Nanos(200)), ('b', Nanos(200), Nanos(250))];
        assert_eq!(marks.spans(Nanos(250)), spans);
    }
}
