//! Writes every record once, and retries those that the store rejects.
//!
//! ```text
//!   pass 1: all records of this process ──► refused or unanswered ones ──► pass 2, half the depth ──► …
//! ```
//!
//! Each retry pass halves the depth, because a load that overwhelmed the store once would do so
//! again. The load gives up after passes that write nothing, or when the store has accepted nothing
//! for the operation timeout plus [`SILENCE`]. A full disk still accepts a few records now and
//! then, so the load also gives up when the disk rejects more than it accepts for [`FULL`].

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;

use crate::error::BenchError;
use crate::generator::{Plan, Share, Shared};
use crate::protocols::Target;
use crate::report::collect::{Progress, Watch};
use crate::report::outcome::{self, RunOutcome};
use crate::workload::{Load, Records, Sizes, Source};

/// Progress is shown this often.
pub(crate) const LOAD_INTERVAL_MILLIS: u64 = 200;
/// Between two passes over what a store refused.
const REST: Duration = Duration::from_millis(200);
/// So many passes in which nothing at all was taken end a load: two seconds and more.
const IDLE_PASSES_MAX: u32 = 10;
/// A store that restarts is waited for this long beyond an operation's own limit.
const SILENCE: Duration = Duration::from_secs(5);
/// A leader whose disk is full may hand over to one with room within this time.
const FULL: Duration = Duration::from_secs(3);
/// Between two lines about a load that no terminal shows.
const TOLD_EVERY: Duration = Duration::from_secs(10);
/// Between two looks at whether the load is still wanted.
const LOOK: Duration = Duration::from_millis(50);

/// What is to be loaded, by this process alone or by several.
#[derive(Clone, Debug)]
pub(crate) struct LoadJob {
    /// With this process's place among all.
    pub(crate) plan: Plan,
    /// Of all processes.
    pub(crate) records: u64,
    /// Lengths of values.
    pub(crate) sizes: Sizes,
    /// Of values.
    pub(crate) seed: u64,
    /// The sequence number of values that prove themselves, where the plan has a ledger.
    pub(crate) proofs: Option<u64>,
    /// Records in this order, where this process loads alone; None: by their numbers.
    pub(crate) sequence: Option<Arc<[u64]>>,
}

/// What others see of a load while it goes on.
#[derive(Clone, Debug)]
pub(crate) struct LoadProgress {
    /// Records that are there.
    pub(crate) bar: ProgressBar,
    /// The longest time without a success while some were asked for, in nanoseconds. Who sets it to 0 begins
    /// anew.
    pub(crate) gap_longest: Arc<AtomicU64>,
    /// Who sets it ends the load with the records that are there, as a success.
    pub(crate) is_enough: Arc<AtomicBool>,
}

impl LoadProgress {
    /// Shown on this bar.
    pub(crate) fn on(bar: ProgressBar) -> LoadProgress {
        LoadProgress { bar, gap_longest: Arc::default(), is_enough: Arc::default() }
    }
}

/// What a load brought.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Done {
    /// Those of this process that are there: all, unless fewer were enough.
    pub(crate) records: u64,
    /// The longest time without a success while some were asked for.
    pub(crate) gap_longest_nanos: u64,
}

impl LoadJob {
    /// Records with values of one length, in the order of their numbers, and without a ledger.
    pub(crate) fn plain(plan: Plan, records: u64, value_bytes: u64) -> LoadJob {
        let sizes = Sizes::Fixed(value_bytes as usize);
        LoadJob { plan, records, sizes, seed: 1, proofs: None, sequence: None }
    }

    /// How many records fall to this process.
    pub(crate) fn own_records(&self) -> u64 {
        let Share { first_thread, threads_all, .. } = self.plan.share();
        let threads = u64::from(first_thread)..u64::from(first_thread + self.plan.threads);
        let of_one =
            |thread: u64| self.records.saturating_sub(thread).div_ceil(u64::from(threads_all));
        threads.map(of_one).sum()
    }
}

/// A bar for a person at a terminal.
pub(crate) fn bar(records: u64) -> ProgressBar {
    use std::io::IsTerminal as _;
    let bar = match std::io::stderr().is_terminal() {
        true => ProgressBar::new(records),
        false => ProgressBar::hidden(),
    };
    bar.set_style(
        indicatif::ProgressStyle::with_template(
            "loading {bar:40} {human_pos}/{human_len} records, {per_sec}, {eta} left",
        )
        .expect("the template is a constant"),
    );
    bar
}

/// Loads what falls to this process, and shows how it goes. Ends early, with an error, when `is_unwanted`.
pub(crate) fn load_all<T: Target>(
    target: &Arc<T>,
    order: &LoadJob,
    under_way: &LoadProgress,
    is_unwanted: impl Fn() -> bool + Sync,
) -> Result<Done, BenchError> {
    let own = order.own_records();
    let LoadProgress { bar, gap_longest, is_enough } = under_way;
    let is_unwanted = || is_unwanted() || is_enough.load(Ordering::Relaxed);
    let mut plan = order.plan.clone();
    let wanted = order.sequence.clone().map(Records::Left);
    let mut wanted = wanted.unwrap_or(Records::All(order.records));
    let (mut loaded, mut idle_passes) = (0, 0);
    loop {
        let left = Arc::new(Mutex::new(Vec::new()));
        let source = |part, _| {
            let (wanted, left) = (wanted.clone(), Arc::clone(&left));
            let load = Load::new(wanted, order.sizes.clone(), order.seed, part, left);
            Source::Load(load.with_proofs(order.proofs))
        };
        let mut watch = Watch::progress(Progress::Bar { bar: bar.clone(), before: loaded });
        let patience = Duration::from_millis(plan.timeout_millis) + SILENCE;
        let begun = (bar.position(), Instant::now());
        let detector = StallDetector {
            bar,
            patience,
            seen: Cell::new(begun),
            full: Cell::new((0, begun.0, begun.1)),
        };
        let shared = Arc::new(Shared::seen(plan.threads, Arc::clone(gap_longest)));
        let (outcome, vain) = while_wanted(&is_unwanted, detector, &shared, || {
            outcome::run_with(&shared, target, &plan, source, &mut watch)
        });
        let outcome = outcome?;
        let done = outcome.collected.total.successes();
        loaded += done;
        if loaded == own || is_enough.load(Ordering::Relaxed) {
            // Of all passes.
            let gap_longest_nanos = outcome.gap_longest_nanos;
            return Ok(Done { records: loaded, gap_longest_nanos });
        }
        let list = std::mem::take(&mut *left.lock().expect("the threads have ended"));
        idle_passes = if done == 0 { idle_passes + 1 } else { 0 };
        let first = || first_error(&outcome);
        if vain == Some(GiveUp::Full) {
            return Err(BenchError::TargetFull { loaded, records: own, first: first() });
        }
        let is_vain = idle_passes == IDLE_PASSES_MAX || list.is_empty();
        if is_vain || vain.is_some() || is_unwanted() {
            let failed = own - loaded;
            return Err(BenchError::LoadIncomplete { failed, records: own, first: first() });
        }
        wanted = Records::Left(list.into());
        // What is left is this process's alone, and so its threads share it among themselves.
        plan.share = None;
        plan.depth = (plan.depth / 2).max(1);
        thread::sleep(REST);
    }
}

/// The same with a bar of its own, or with a line now and then where nobody sits; how many seconds it took.
pub(crate) fn load_told<T: Target>(target: &Arc<T>, order: &LoadJob) -> Result<f64, BenchError> {
    use std::io::IsTerminal as _;
    let (under_way, began) = (LoadProgress::on(bar(order.records)), Instant::now());
    let bar = &under_way.bar;
    let loaded = thread::scope(|scope| {
        let loading = scope.spawn(|| load_all(target, order, &under_way, || false));
        let mut said = Instant::now();
        while !loading.is_finished() {
            thread::sleep(LOOK);
            if said.elapsed() > TOLD_EVERY && !std::io::stderr().is_terminal() {
                said = Instant::now();
                let percent = bar.position() * 100 / order.records;
                eprintln!("{percent} % loaded after {:.0} s", began.elapsed().as_secs_f64());
            }
        }
        loading.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    bar.finish_and_clear();
    loaded.map(|_| began.elapsed().as_secs_f64())
}

/// Why it is of no use to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GiveUp {
    /// Nothing is taken any more.
    Silent,
    /// The store's disk is full.
    Full,
}

/// A watch on whether the load gets anywhere.
struct StallDetector<'b> {
    bar: &'b ProgressBar,
    patience: Duration,
    /// Records, and since when they have been so many.
    seen: Cell<(u64, Instant)>,
    /// Refusals for want of room, and records, when a look of [`FULL`] began.
    full: Cell<(u64, u64, Instant)>,
}

impl StallDetector<'_> {
    fn look(&self, refused_for_room: u64) -> Option<GiveUp> {
        if self.is_full(refused_for_room) {
            return Some(GiveUp::Full);
        }
        self.is_silent().then_some(GiveUp::Silent)
    }

    /// Whether more is refused for want of room than is taken.
    fn is_full(&self, refused: u64) -> bool {
        let (refused_before, position_before, since) = self.full.get();
        if since.elapsed() < FULL {
            return false;
        }
        let position = self.bar.position();
        self.full.set((refused, position, Instant::now()));
        refused - refused_before > position.saturating_sub(position_before)
    }

    fn is_silent(&self) -> bool {
        let (position, since) = self.seen.get();
        if self.bar.position() != position {
            self.seen.set((self.bar.position(), Instant::now()));
            return false;
        }
        since.elapsed() > self.patience
    }
}

/// Has `run` end as soon as its work `is_unwanted`, or in vain; and whether it was.
fn while_wanted<R>(
    is_unwanted: &(impl Fn() -> bool + Sync),
    detector: StallDetector<'_>,
    shared: &Shared,
    run: impl FnOnce() -> R,
) -> (R, Option<GiveUp>) {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let is_over = &is_over;
        let watching = scope.spawn(move || {
            let mut vain = None;
            while !is_over.load(Ordering::Acquire) {
                vain = vain.or_else(|| detector.look(shared.refusals_for_room()));
                if vain.is_some() || is_unwanted() {
                    shared.stop();
                }
                thread::park_timeout(LOOK);
            }
            vain
        });
        let ended = run();
        is_over.store(true, Ordering::Release);
        watching.thread().unpark();
        let vain = watching.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        (ended, vain)
    })
}

fn first_error(outcome: &RunOutcome) -> String {
    outcome
        .threads
        .iter()
        .find_map(|thread| thread.first_error.clone())
        .unwrap_or_else(|| "none reported".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_falls_to_exactly_one_process() {
        for records in [1, 2, 7, 8, 9, 100] {
            let own = |first_thread, threads| {
                let share = Share { first_thread, threads_all: 5, first_lane: 0, lanes_all: 5 };
                let plan =
                    Plan { share: Some(share), threads, ..crate::run::workers::tests::plan() };
                LoadJob::plain(plan, records, 1).own_records()
            };
            assert_eq!(own(0, 2) + own(2, 2) + own(4, 1), records);
            assert_eq!(own(0, 5), records);
        }
    }
}
