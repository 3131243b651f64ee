//! Bounds the time for which a table's writes wait on a shard.
//!
//! A queue absorbs bursts, and slows a loader with bounded concurrency. But applications that write faster than the shard
//! for long would fill any queue, time out, and send their writes again. So a table counts as *overloaded* once its writes
//! in flight keep growing beyond what the shard completes in the target time. Further writes are then refused on arrival.
//! A queued write is refused once too little of the target is left for its page reads and its quorum.
//!
//! This applies only to the writes that a router [marks](forebay_core::message::Envelope::is_sheddable). An election or
//! a pause of the process is no overload, because the queue shrinks as soon as the shard serves again.

use std::ops::Range;

use forebay_core::ids::IdMap;
use forebay_core::time::Nanos;

use crate::metrics::Stage;
use crate::shard::Caller;

/// The default target.
pub(crate) const TARGET_MILLIS: u32 = 500;
/// No overload begins with at most so many writes in flight, so a loader with that concurrency causes none.
const WRITES_MIN: u32 = 256;
/// An interval ends with the first write that completes after this time.
const INTERVAL_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// Intervals in a row in which the queue must grow. An election or a pause explains one.
const GROWING_INTERVALS: u32 = 2;
/// In each of those, writes must wait for this part of the target on average. That excludes one partition's election
/// while the table's other partitions serve.
const WAIT_PART: u64 = 4;
/// A write may queue for this part of the target, however long its other stages take.
const QUEUE_PART_MIN: u64 = 4;
/// Under overload, as many writes may wait for pages as the shard completes in this part of the target.
const READING_PART: u64 = 4;
/// So many always may, which keeps the device busy.
const READING_WRITES_MIN: u32 = 32;
/// The completion rate is averaged over about this time.
const AVERAGED_NANOS: f64 = 400e6;
/// An overload ends so long after the last refusal beyond [`WRITES_MIN`]. While a brake holds all writes, routers send
/// only a few, so the overload must outlast such a hold.
const OVERLOAD_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// A hold has ended if no check has seen it for so long.
const HOLD_GAP_NANOS: u64 = 200 * Nanos::PER_MILLI;

/// A write's time so far in the stages in which it cannot be refused.
fn service_nanos(caller: Caller) -> u64 {
    caller.waited_nanos(Stage::PageRead) + caller.waited_nanos(Stage::Quorum)
}

#[derive(Debug)]
struct Interval {
    began_at: Nanos,
    writes_at_begin: u32,
    completed: u64,
    waited_nanos: u64,
    service_nanos_max: u64,
}

/// One table's sheddable writes in flight.
#[derive(Debug)]
struct WriteBacklog {
    writes: u32,
    interval: Interval,
    /// Completions for each nanosecond; None during the first two intervals.
    rate: Option<f64>,
    /// The longest recent [`service_nanos`]. It decays like the rate.
    service_nanos_max: u64,
    growing_intervals: u32,
    overloaded_until: Nanos,
    /// The latest time during which a brake or the pacer has held writes without a break.
    held: Range<Nanos>,
}

impl Interval {
    fn new(began_at: Nanos, writes_at_begin: u32) -> Interval {
        Interval { began_at, writes_at_begin, completed: 0, waited_nanos: 0, service_nanos_max: 0 }
    }
}

impl WriteBacklog {
    fn new(now: Nanos) -> WriteBacklog {
        let interval = Interval::new(now, 0);
        WriteBacklog {
            writes: 0,
            interval,
            rate: None,
            service_nanos_max: 0,
            growing_intervals: 0,
            overloaded_until: now,
            held: now..now,
        }
    }

    fn is_over(&self, now: Nanos) -> bool {
        self.writes == 0 && now >= self.overloaded_until
    }

    /// The writes that the shard completes in this time, at the recent rate.
    fn writes_in(&self, nanos: u64) -> u32 {
        (self.rate.unwrap_or(0.0) * nanos as f64) as u32
    }

    fn is_full(&self, target_nanos: u64) -> bool {
        self.writes >= WRITES_MIN.max(self.writes_in(target_nanos))
    }

    /// Whether the table is overloaded, with so many writes in flight. If so, a refusal follows. A loader's refusals must not
    /// prolong the overload, or it would last as long as the loader runs.
    fn refuses(&mut self, writes: u32, now: Nanos) -> bool {
        let is_overloaded = now < self.overloaded_until;
        if is_overloaded && writes > WRITES_MIN {
            self.overloaded_until = now + OVERLOAD_NANOS;
        }
        is_overloaded
    }

    /// Notes that writes are held now, and returns for how long they have been.
    fn hold(&mut self, now: Nanos) -> u64 {
        let has_had_break = now.since(self.held.end) > HOLD_GAP_NANOS;
        self.held = if has_had_break { now..now } else { self.held.start..now };
        now.since(self.held.start)
    }

    fn complete(&mut self, caller: Caller, target_nanos: u64, now: Nanos) {
        self.interval.service_nanos_max =
            self.interval.service_nanos_max.max(service_nanos(caller));
        self.interval.completed += 1;
        self.interval.waited_nanos += now.since(caller.arrived_at);
        if now.since(self.interval.began_at) < INTERVAL_NANOS {
            return;
        }
        let ended = std::mem::replace(&mut self.interval, Interval::new(now, self.writes));
        let nanos = now.since(ended.began_at) as f64;
        let (rate, weight) = (ended.completed as f64 / nanos, nanos / (nanos + AVERAGED_NANOS));
        // The first interval includes the wait for the first quorum.
        if ended.writes_at_begin > 0 {
            self.rate = Some(self.rate.map_or(rate, |old| old + weight * (rate - old)));
        }
        let decayed_nanos = (self.service_nanos_max as f64 * (1.0 - weight)) as u64;
        self.service_nanos_max = ended.service_nanos_max.max(decayed_nanos);
        let is_growing = self.writes > ended.writes_at_begin
            && self.is_full(target_nanos)
            && ended.waited_nanos / ended.completed >= target_nanos / WAIT_PART;
        self.growing_intervals = if is_growing { self.growing_intervals + 1 } else { 0 };
        if self.growing_intervals >= GROWING_INTERVALS {
            self.overloaded_until = now + OVERLOAD_NANOS;
        }
    }
}

/// The sheddable writes in flight, by table.
#[derive(Debug)]
pub(in crate::shard) struct Overload {
    pub(in crate::shard) target_nanos: u64,
    /// When the queues are next checked for [expired](super::expiry) writes.
    pub(super) check_at: Nanos,
    /// One that empties during an overload stays until its table's next write.
    tables: IdMap<u64, WriteBacklog>,
}

impl Default for Overload {
    fn default() -> Overload {
        let target_nanos = u64::from(TARGET_MILLIS) * Nanos::PER_MILLI;
        Overload { target_nanos, check_at: Nanos(0), tables: IdMap::default() }
    }
}

impl Overload {
    /// Counts an arriving write until [`Overload::end`], unless it is to be refused.
    pub(in crate::shard) fn admit(&mut self, table: u64, now: Nanos) -> bool {
        let backlog = self.tables.entry(table).or_insert_with(|| WriteBacklog::new(now));
        if backlog.is_over(now) {
            *backlog = WriteBacklog::new(now);
        }
        let is_admitted =
            !(backlog.is_full(self.target_nanos) && backlog.refuses(backlog.writes + 1, now));
        backlog.writes += u32::from(is_admitted);
        is_admitted
    }

    /// How many of the table's writes its [gate](super::gate) lets wait for pages. None unless the table is overloaded.
    pub(super) fn reading_writes_max(&self, table: u64, now: Nanos) -> Option<u32> {
        let backlog = self.tables.get(&table).filter(|it| now < it.overloaded_until)?;
        Some(READING_WRITES_MIN.max(backlog.writes_in(self.target_nanos / READING_PART)))
    }

    /// Whether a sheddable write in a queue is to be refused, because its client will soon give up.
    ///
    /// `is_held`: a brake or the pacer holds the queue. A long hold shows an overload even while no write completes. The
    /// write's earlier wait does not, because an election may explain it.
    pub(super) fn expires(&mut self, caller: Caller, is_held: bool, now: Nanos) -> bool {
        let Some(backlog) = self.tables.get_mut(&caller.table) else { return false };
        let is_held_long = is_held && backlog.hold(now) > self.target_nanos / 2;
        let waited_nanos = now.since(caller.arrived_at);
        if is_held_long && waited_nanos > self.target_nanos && backlog.writes > WRITES_MIN {
            backlog.overloaded_until = now + OVERLOAD_NANOS;
        }
        let left_nanos = backlog.service_nanos_max.saturating_sub(service_nanos(caller));
        waited_nanos > self.target_nanos / QUEUE_PART_MIN
            && waited_nanos + left_nanos > self.target_nanos
            && backlog.refuses(backlog.writes, now)
    }

    /// An admitted write has its response. One that was refused says nothing about the shard's speed.
    pub(in crate::shard) fn end(&mut self, caller: Caller, is_refused: bool, now: Nanos) {
        let Some(backlog) = self.tables.get_mut(&caller.table) else { return };
        backlog.writes -= 1;
        if backlog.is_over(now) {
            self.tables.remove(&caller.table);
        } else if !is_refused {
            backlog.complete(caller, self.target_nanos, now);
        }
    }

    /// Whether no admitted write is without its response.
    pub(in crate::shard) fn is_empty(&self) -> bool {
        self.tables.values().all(|it| it.writes == 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::shard::request::caller::Mode;

    /// A shard with one table, in steps of a millisecond.
    #[derive(Default)]
    struct Model {
        overload: Overload,
        queue: VecDeque<Caller>,
        now: Nanos,
        /// Served writes, and when each has its quorum.
        proposed: VecDeque<(Nanos, Caller)>,
        quorum_millis: u64,
        served: u64,
        refused: u64,
        wait_millis_max: u64,
    }

    impl Model {
        fn arrive(&mut self, writes: usize) {
            let mut caller = Caller::internal();
            (caller.table, caller.mode, caller.arrived_at) = (1, Mode::Sheddable, self.now);
            for _ in 0..writes {
                match self.overload.admit(1, self.now) {
                    true => self.queue.push_back(caller),
                    false => self.refused += 1,
                }
            }
        }

        fn serve(&mut self, writes: u64) {
            self.now = self.now + Nanos::PER_MILLI;
            let end = self.served + writes;
            while self.served < end
                && let Some(mut caller) = self.queue.pop_front()
            {
                caller.end_wait(Stage::Pacer, self.now);
                if self.overload.expires(caller, false, self.now) {
                    self.overload.end(caller, true, self.now);
                    self.refused += 1;
                } else {
                    let chosen_at = self.now + self.quorum_millis * Nanos::PER_MILLI;
                    self.proposed.push_back((chosen_at, caller));
                    self.served += 1;
                }
            }
            while let Some((_, mut caller)) = self.proposed.pop_front_if(|it| it.0 <= self.now) {
                caller.end_wait(Stage::Quorum, self.now);
                self.overload.end(caller, false, self.now);
                let millis = self.now.since(caller.arrived_at) / Nanos::PER_MILLI;
                self.wait_millis_max = self.wait_millis_max.max(millis);
            }
        }

        fn run(&mut self, millis: u64, arrivals: usize, capacity: u64) {
            for _ in 0..millis {
                self.arrive(arrivals);
                self.serve(capacity);
            }
        }
    }

    #[test]
    fn at_any_overload_writes_wait_about_the_target_and_the_shard_stays_busy() {
        for (arrivals, quorum_millis) in [(11, 0), (20, 0), (50, 0), (200, 0), (20, 300)] {
            let mut model = Model { quorum_millis, ..Model::default() };
            model.run(10_000, arrivals, 10);
            assert_eq!(model.served, 100_000, "{arrivals} a millisecond");
            assert!(model.wait_millis_max < 600, "{arrivals}: {} ms", model.wait_millis_max);
            model.quorum_millis = 0;
            model.run(2_000, 4, 10);
            assert!(model.overload.is_empty());
        }
    }

    #[test]
    fn a_loader_with_bounded_concurrency_is_never_refused_however_slow_the_shard() {
        let mut model = Model::default();
        for millis in 0..20_000 {
            let concurrency = (millis / 10).min(WRITES_MIN as usize);
            model.arrive(concurrency - model.queue.len());
            model.serve(u64::from(millis % 10 == 0));
        }
        assert!(model.refused == 0 && model.wait_millis_max > 2_000);
    }

    #[test]
    fn an_overload_ends_although_a_slow_loader_goes_on() {
        let mut model = Model::default();
        model.run(2_000, 5, 1);
        let refused = [0, 1].map(|_| {
            for millis in 0..6_000 {
                model.arrive((WRITES_MIN as usize).saturating_sub(model.queue.len()));
                model.serve(u64::from(millis % 4 == 0));
            }
            std::mem::take(&mut model.refused)
        });
        assert!(refused[0] > 0 && refused[1] == 0, "{refused:?}");
    }

    #[test]
    fn a_few_held_writes_expire_only_soon_after_an_overload() {
        let expires = [2_000, 6_000].map(|idle_millis| {
            let mut model = Model::default();
            model.run(2_000, 5, 1);
            model.run(idle_millis, 0, 1);
            model.arrive(1);
            model.run(600, 0, 0);
            model.overload.expires(model.queue[0], true, model.now)
        });
        assert_eq!(expires, [true, false]);
    }

    #[test]
    fn neither_an_election_nor_a_pause_of_the_process_is_an_overload() {
        let mut model = Model::default();
        model.run(1_000, 7, 10);
        model.run(2_000, 7, 0);
        model.run(6_000, 7, 10);
        model.arrive(100);
        model.now = model.now + 2 * Nanos::PER_SECOND;
        model.arrive(14_000);
        model.run(6_000, 7, 10);
        assert!(model.refused == 0 && model.wait_millis_max >= 2_000 && model.queue.is_empty());
    }

    #[test]
    fn a_long_hold_is_an_overload_but_a_short_one_after_an_election_is_not() {
        let expires_after_millis = |election_millis| {
            let mut model = Model::default();
            model.arrive(1_000);
            model.run(election_millis, 0, 0);
            (0..1_000).position(|_| {
                model.serve(0);
                model.overload.expires(model.queue[0], true, model.now)
            })
        };
        assert_eq!([0, 2_000].map(expires_after_millis), [Some(500), Some(251)]);
    }
}
