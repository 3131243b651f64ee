//! The scheduler with scripted jobs, in virtual time. A task runs only when it was woken.

use std::cell::{Cell, RefCell};
use std::future::{pending, poll_fn};
use std::task::{Poll, Waker};

use forebay_archive::{LocalBoxFuture, Scratch};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::*;

const MIB: u64 = 1 << 20;
const TICK: Duration = Duration::from_millis(2);

#[derive(Default)]
struct Clock {
    now: Cell<Duration>,
    timers: RefCell<BTreeMap<Duration, Vec<Waker>>>,
}

impl Runtime for Clock {
    fn now_micros(&self) -> u64 {
        unreachable!("the scheduler reads no wall clock")
    }

    fn elapsed(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        let end = self.now.get() + duration;
        Box::pin(poll_fn(move |context| {
            if self.now.get() >= end {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().entry(end).or_default().push(context.waker().clone());
            Poll::Pending
        }))
    }

    fn random(&self) -> u64 {
        unreachable!("the scheduler draws nothing")
    }

    fn scratch(&self) -> std::io::Result<Box<dyn Scratch>> {
        unreachable!("the scheduler sorts nothing")
    }
}

#[derive(Default)]
struct Node {
    clock: Rc<Clock>,
    scheduler: Scheduler,
    tasks: FuturesUnordered<LocalBoxFuture<'static, ()>>,
}

fn backfill(table: &str, shard: u16) -> JobSpec {
    JobSpec::new(JobKind::Backfill, table, Budget::Shard(([127, 0, 0, 1], shard).into()))
}

impl Node {
    /// Adds a job that repeats `step` for ever.
    fn add(&self, spec: JobSpec, step: impl AsyncFn(&Job) -> Result<(), &'static str> + 'static) {
        let runtime: Rc<dyn Runtime> = self.clock.clone();
        let job = self.scheduler.job(&runtime, spec);
        self.tasks.push(Box::pin(async move {
            loop {
                let _ = job.step(step(&job)).await;
            }
        }));
    }

    /// Adds a job that reads a range of 100 GiB in slices of this size.
    fn add_reader(&self, spec: JobSpec, slice_bytes: u64) {
        let read_bytes = Cell::new(0);
        self.add(spec, async move |job: &Job| {
            job.runtime.sleep(TICK).await;
            job.charge(slice_bytes);
            job.set_done(read_bytes.replace(read_bytes.get() + slice_bytes), 100 << 30);
            Ok(())
        });
    }

    fn run(&mut self, seconds: u64) {
        let end = self.clock.now.get() + Duration::from_secs(seconds);
        while self.clock.now.get() < end {
            // The set yields before it has polled all tasks that are ready.
            (0..4).for_each(|_| _ = self.tasks.next().now_or_never());
            let next = self.clock.timers.borrow_mut().pop_first();
            let (now, wakers) = next.unwrap_or((end, Vec::new()));
            self.clock.now.set(now);
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    fn status(&self, table: &str) -> JobStatus {
        let all = self.scheduler.statuses(self.clock.now.get());
        all.into_iter().find(|it| it.table == table).unwrap()
    }

    fn mib_per_second(&self, table: &str) -> u64 {
        (self.status(table).bytes_per_second + MIB / 2) / MIB
    }
}

#[test]
fn tables_share_a_shards_bytes_whatever_their_ranges_and_slices_and_each_shard_has_a_budget() {
    let mut node = Node::default();
    (0..50).for_each(|_| node.add_reader(backfill("wide", 1), MIB));
    node.add_reader(backfill("narrow", 1), MIB / 8);
    node.add_reader(backfill("apart", 2), MIB / 4);
    node.run(30);
    assert_eq!(["wide", "narrow", "apart"].map(|it| node.mib_per_second(it)), [16, 16, 32]);
    assert_eq!(node.status("apart").seconds_left.unwrap() / 100, 31);
}

#[test]
fn jobs_that_fail_or_hang_starve_no_other_and_are_reported_as_stalled() {
    let (mut node, attempts) = (Node::default(), Rc::new(Cell::new(0)));
    for range in 0..40 {
        let attempts = Rc::clone(&attempts);
        node.add(backfill("failing", 1), async move |_: &Job| {
            attempts.update(|count| count + 1);
            Err("the index is throttled")
        });
        node.add(backfill(&format!("hanging-{}", range % 4), 1), async |_: &Job| pending().await);
    }
    node.add_reader(backfill("healthy", 1), MIB);
    node.run(100);
    assert_eq!((node.mib_per_second("healthy"), node.status("healthy").stalled_seconds), (32, 0));
    assert!(["failing", "hanging-3"].iter().all(|it| node.status(it).stalled_seconds >= 98));
    assert_eq!(node.status("failing").error.unwrap(), "the index is throttled");
    assert!((40 * 50..40 * 110).contains(&attempts.get()), "{attempts:?}");
}

#[test]
fn a_job_that_would_miss_its_deadline_speeds_up_at_no_other_tables_cost() {
    let mut node = Node::default();
    for (table, seconds) in [("late", 60), ("timely", 86_400)] {
        let deadline = Some(Duration::from_secs(seconds));
        node.add_reader(JobSpec { deadline, ..backfill(table, 1) }, 2 * MIB);
    }
    node.run(60);
    assert_eq!(["late", "timely"].map(|it| node.status(it).is_behind), [true, false]);
    assert_eq!(node.mib_per_second("timely"), 16);
    assert!((110..=128).contains(&node.mib_per_second("late")), "{:?}", node.status("late"));
}

#[test]
fn all_kinds_share_the_turns_that_the_nodes_memory_allows() {
    let (mut node, running) = (Node::default(), Rc::new(Cell::new(0)));
    let kinds = [JobKind::Backup, JobKind::VerifyArchive, JobKind::Export, JobKind::Import];
    for kind in kinds.repeat(3) {
        let (running, budget) = (Rc::clone(&running), Budget::Node { bytes_per_second: u64::MAX });
        node.add(JobSpec::new(kind, kind.name(), budget), async move |job: &Job| {
            assert!(running.replace(running.get() + 1) < 3);
            job.runtime.sleep(Duration::from_secs(1)).await;
            job.charge(1);
            running.update(|count| count - 1);
            Ok(())
        });
    }
    node.run(40);
    let steps = kinds.map(|kind| node.status(kind.name()).bytes);
    assert!(steps.iter().all(|it| *it >= 15) && steps.iter().sum::<u64>() >= 110, "{steps:?}");
}

#[test]
fn long_steps_queue_by_kind_and_neither_waiting_nor_rereading_counts_wrongly() {
    let mut node = Node::default();
    let spec = |kind, table| JobSpec::new(kind, table, Budget::Node { bytes_per_second: 8 * MIB });
    for table in ["first", "second", "third"] {
        node.add(spec(JobKind::Restore, table), async |job: &Job| {
            loop {
                job.pay(MIB).await;
            }
        });
    }
    node.add(spec(JobKind::Backup, "corrupt"), async |job: &Job| {
        job.pay(MIB).await;
        Err("the second object is corrupt")
    });
    node.run(100);
    assert_eq!(["first", "second", "third"].map(|it| node.mib_per_second(it)), [4, 4, 0]);
    assert_eq!(
        ["first", "third", "corrupt"].map(|it| node.status(it).stalled_seconds),
        [0, 0, 100]
    );
    node.tasks.clear();
    assert_eq!(node.scheduler.statuses(node.clock.now.get()), []);
}

#[test]
fn a_key_has_one_task_and_may_start_again_as_soon_as_it_is_cancelled() {
    let (set, alive) = (JobSet::default(), Rc::new(()));
    let mut run = Box::pin(set.run(|_: u8| {
        let alive = Rc::clone(&alive);
        pending::<()>().map(move |()| drop(alive))
    }));
    let mut counts = || {
        (0..4).for_each(|_| _ = run.as_mut().now_or_never());
        (set.count(), Rc::strong_count(&alive) - 1)
    };
    [1, 1, 2].into_iter().for_each(|key| set.start(key));
    assert_eq!(counts(), (2, 2));
    set.cancel(&1);
    set.start(1);
    assert_eq!(counts(), (2, 2));
    set.retain(|key| *key == 2);
    assert_eq!(counts(), (1, 1));
}

#[test]
fn failures_between_which_a_long_step_progresses_do_not_add_up() {
    let (mut node, hours) = (Node::default(), Cell::new(0));
    let spec = JobSpec::new(JobKind::Restore, "huge", Budget::Node { bytes_per_second: MIB });
    node.add(spec, async move |job: &Job| {
        job.runtime.sleep(Duration::from_secs(3_600)).await;
        job.set_done(hours.replace(hours.get() + 1) + 1, 30);
        Err("the store is unavailable")
    });
    node.run(31 * 3_600);
    assert_eq!(node.status("huge").share_left, 0.0);
}

#[test]
fn a_failure_shows_in_the_health_until_its_job_succeeds_or_ends_and_a_throttle_never() {
    let world = Rc::new(crate::archiver::tests::world::World::default());
    let (scheduler, runtime): (_, Rc<dyn Runtime>) = (Scheduler::default(), world.clone());
    let job = scheduler.job(&runtime, backfill("shop", 1));
    let (failed, stale) = (Err(ClusterError::failed("disk full".into())), Err(ClusterError::Stale));
    let shown = [&stale, &failed, &stale, &Ok(()), &failed].map(|result| {
        let _ = world.block_on(job.monitored_step(async { result.clone() }));
        scheduler.failure().is_some()
    });
    drop(job);
    assert_eq!((shown, scheduler.failure()), ([false, true, true, false, true], None));
}
