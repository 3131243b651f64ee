//! The [`Controller`]: the state machine that orders a shard's waiting requests, and refuses writes under overload.
//!
//! **Order.** Each [`Lane`] is a queue by age. A *pass* serves the lanes by class, and then by virtual time: the work
//! that a lane has had while it waited, in half read units. A lane stops for the pass when its first request finds a
//! resource without space. That resource is the lane's [`Bottleneck`].
//!
//! **Refusal.** A *timed* write is one that a router has marked as sheddable. The controller counts each table's timed
//! writes in flight, and measures the rate at which they complete. From those two it derives:
//!
//! | | rule |
//! |---|---|
//! | start | A write starts if those that have started will complete within a third of the target time. |
//! | refuse on arrival | The writes in flight need longer than the target. |
//! | refuse in the queue | A write has had no effect, and its time is up. That happens if the rate has fallen. |
//!
//! If a table has at most [`LOADER_WRITES`] in flight, its writes are refused only after [`WAIT_NANOS_MAX`]. The
//! controller keeps nothing about a table without writes in flight.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use forebay_core::ids::IdMap;
use forebay_core::overload::{Bottleneck, Overload, rate_factor};
use forebay_core::time::Nanos;

use super::{Class, Lane};

/// The default target time.
pub(crate) const TARGET_MILLIS: u32 = 500;
/// The concurrency up to which a loader is slowed instead of refused.
pub(in crate::shard) const LOADER_WRITES: u32 = 256;
/// The longest that any timed write waits in a lane: half of the time after which its router gives up. The router could
/// only report an unknown outcome, although the write has had no effect.
const WAIT_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;
/// The part of the target for a write's page reads and quorum, during which it cannot be refused.
const STARTED_PART: u64 = 3;
/// The writes of a table that may always have started, which keeps the device busy.
const STARTED_WRITES_MIN: u32 = 32;
/// The work for arriving requests in one turn, in half read units. Clients' lanes get as much again. A 1 KB write costs
/// six, so a turn can fill WAL blocks well.
const TURN_COST: u64 = 512;

/// A request in a lane.
#[derive(Debug)]
pub(in crate::shard) struct Entry<T> {
    /// When the request began to wait, at its router or here.
    pub(in crate::shard) since: Nanos,
    /// The table of a timed write that has not started, and so may still be refused.
    pub(in crate::shard) unstarted: Option<u64>,
    /// The table of a timed write that has started, for example by reading a page, and now waits again.
    pub(in crate::shard) resumed: Option<u64>,
    pub(in crate::shard) request: T,
}

/// Whether the first request of a lane may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Supply {
    Available,
    /// None: the request waits for something that is no overload, such as its client.
    Exhausted(Option<Bottleneck>),
    /// The request's partition has a lagging index or stream. The requests behind it may be for other partitions.
    Braked,
}

/// What the shard knows about its started writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Started {
    /// The resource that most of them wait for.
    pub(super) bottleneck: Bottleneck,
    /// The time that they spend on the wire, which is no backlog.
    pub(super) transit_nanos: u64,
}

#[derive(Debug)]
struct Queue<T> {
    /// When the lane was last empty.
    since: Nanos,
    entries: VecDeque<Entry<T>>,
    /// The entries that this pass has tried in vain.
    passed: Vec<Entry<T>>,
    virtual_time: u64,
    bottleneck: Option<Bottleneck>,
}

/// One table's timed writes in flight.
#[derive(Debug, Default)]
struct Load {
    writes: u32,
    /// The writes in lanes that have not started, and those that have.
    unstarted: u32,
    resumed: u32,
    /// When the writes were last more than [`LOADER_WRITES`].
    exceeded_at: Option<Nanos>,
    /// The lane in which the writes have last waited.
    lane: Option<Lane>,
    /// The recent completions, and the time that they took. Both sums decay within the target time.
    completed: f64,
    nanos: f64,
    measured_at: Nanos,
}

impl Load {
    #[inline]
    fn measure(&mut self, target_nanos: u64, now: Nanos) {
        if now > self.measured_at {
            let passed = now.since(std::mem::replace(&mut self.measured_at, now)) as f64;
            let kept = target_nanos as f64 / (target_nanos as f64 + passed);
            (self.completed, self.nanos) = (self.completed * kept, (self.nanos + passed) * kept);
        }
    }

    /// The time that so many writes need at the recent rate. It saturates if none has completed.
    fn nanos_for(&self, writes: u32) -> u64 {
        (f64::from(writes) * self.nanos.max(1.0) / self.completed) as u64
    }

    /// Whether the started writes are at least `writes_min`, and need longer than `nanos`. Those in a lane do not count,
    /// because they may stand behind the write that would wait for them.
    #[inline]
    fn has_started_enough(&self, writes_min: u32, nanos: u64) -> bool {
        let started = self.writes - self.unstarted - self.resumed;
        started >= writes_min && self.nanos_for(started) > nanos
    }

    /// Clients time out at about twice the target, so routers get less than the shard's rate only beyond that. They may
    /// always send enough to exceed a loader's concurrency: otherwise a slow shard would refuse nothing, however late.
    fn overload(&self, bottleneck: Bottleneck, target_nanos: u64) -> Overload {
        let by_backlog = rate_factor(self.nanos_for(self.writes), 2 * target_nanos);
        let by_loader = self.nanos_for(LOADER_WRITES) as f64 / target_nanos as f64;
        Overload { bottleneck, rate_percent: (100.0 * by_backlog.max(by_loader)) as u16 }
    }
}

/// The waiting requests of one shard, each a `T`.
#[derive(Debug)]
pub(in crate::shard) struct Controller<T> {
    pub(in crate::shard) target_nanos: u64,
    /// Several tables are in use. Otherwise only timed writes wait for the CPU.
    pub(in crate::shard) is_shared: bool,
    lanes: BTreeMap<Lane, Queue<T>>,
    loads: IdMap<u64, Load>,
    /// The lanes that this pass still serves, by rank and virtual time.
    ready: BinaryHeap<Reverse<(usize, u64, Lane)>>,
    /// For each rank, the virtual time of the last request that was served. A lane saves nothing by being idle.
    clocks: [u64; 3],
    /// The shard's total work when this turn began.
    began_cost: u64,
    /// The work for clients that this turn's passes have done.
    passed_cost: u64,
    /// A lane waits for the CPU, so arrivals must not overtake it.
    is_behind: bool,
}

impl<T> Default for Controller<T> {
    fn default() -> Controller<T> {
        Controller {
            target_nanos: u64::from(TARGET_MILLIS) * Nanos::PER_MILLI,
            is_shared: false,
            lanes: BTreeMap::new(),
            loads: IdMap::default(),
            ready: BinaryHeap::new(),
            clocks: [0; 3],
            began_cost: 0,
            passed_cost: 0,
            is_behind: false,
        }
    }
}

impl<T> Controller<T> {
    /// Counts an arriving timed write until [`Controller::end`], unless it is refused. `since` includes its wait at the
    /// router. Returns whether the write has to wait for those that have started.
    #[inline]
    pub(in crate::shard) fn admit(
        &mut self,
        table: u64,
        since: Nanos,
        now: Nanos,
    ) -> Result<bool, Overload> {
        let target_nanos = self.target_nanos;
        let load = self.loads.entry(table).or_insert(Load { measured_at: now, ..Load::default() });
        load.measure(target_nanos, now);
        // The rate shows what the shard can do only once writes have been queued for a while.
        if load.writes > LOADER_WRITES
            && let Some(queue) = load.lane.and_then(|it| self.lanes.get(&it))
            && let Some(bottleneck) = queue.bottleneck
            && now.since(queue.since) >= target_nanos / STARTED_PART
            && load.nanos_for(load.writes) > target_nanos.saturating_sub(now.since(since))
        {
            return Err(load.overload(bottleneck, target_nanos));
        }
        let must_wait = load.has_started_enough(LOADER_WRITES, target_nanos / STARTED_PART);
        load.writes += 1;
        if load.writes > LOADER_WRITES {
            load.exceeded_at = Some(now);
        }
        Ok(must_wait)
    }

    /// Stops counting a timed write that is in no lane. Only a completed one says something about the shard's speed.
    #[inline]
    pub(in crate::shard) fn end(&mut self, table: u64, is_completed: bool, now: Nanos) {
        let load = self.loads.get_mut(&table).expect("the write was admitted");
        load.measure(self.target_nanos, now);
        load.completed += f64::from(is_completed);
        load.writes -= 1;
        if load.writes == 0 {
            self.loads.remove(&table);
        }
    }

    /// Removes the writes whose time is up. The caller refuses and [ends](Controller::end) them. A resumed write gets the
    /// whole target time, and stays unless it `has_only_read`.
    pub(super) fn expire(
        &mut self,
        now: Nanos,
        has_only_read: impl Fn(&T) -> bool,
    ) -> Vec<(T, Overload)> {
        let (mut expired, target_nanos) = (Vec::new(), self.target_nanos);
        for (table, load) in &mut self.loads {
            let Some(queue) = load.lane.and_then(|it| self.lanes.get_mut(&it)) else { continue };
            let Some(bottleneck) = queue.bottleneck else { continue };
            let is_overdue = |it: &Entry<T>| now.since(it.since) > WAIT_NANOS_MAX;
            let exceeded_at = load.exceeded_at;
            if exceeded_at.is_none() && !queue.entries.front().is_some_and(is_overdue) {
                continue;
            }
            load.measure(target_nanos, now);
            let started_nanos =
                load.nanos_for(load.writes - load.unstarted).min(target_nanos / STARTED_PART);
            let overload = load.overload(bottleneck, target_nanos);
            let is_late = |it: &mut Entry<T>| {
                Some(it.since) <= exceeded_at && now.since(it.since) + started_nanos > target_nanos
                    || is_overdue(it)
            };
            while let Some(entry) = queue.entries.pop_front_if(is_late) {
                if entry.unstarted == Some(*table) {
                    load.unstarted -= 1;
                    expired.push((entry.request, overload));
                } else if entry.resumed == Some(*table)
                    && now.since(entry.since) > target_nanos.min(WAIT_NANOS_MAX)
                    && has_only_read(&entry.request)
                {
                    load.resumed -= 1;
                    expired.push((entry.request, overload));
                } else {
                    queue.passed.push(entry);
                }
            }
            queue.restore_passed();
        }
        expired
    }

    /// What to tell a router whose write the lane has no memory for.
    pub(in crate::shard) fn overload(&self, lane: Lane, table: u64) -> Option<Overload> {
        let bottleneck = self.bottleneck(lane)?;
        let known = self.loads.get(&table).map(|it| it.overload(bottleneck, self.target_nanos));
        Some(known.unwrap_or(Overload { bottleneck, rate_percent: 200 }))
    }

    /// Whether a client's request that arrives now has to wait for the CPU, given the shard's total work.
    #[inline]
    pub(super) fn is_busy(&self, total_cost: u64, is_timed: bool) -> bool {
        (self.is_shared || is_timed)
            && (self.is_behind || total_cost - self.began_cost >= TURN_COST)
    }

    #[inline]
    pub(in crate::shard) fn is_idle(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(in crate::shard) fn has(&self, lane: Lane) -> bool {
        self.lanes.contains_key(&lane)
    }

    /// The number of requests in the lane.
    pub(in crate::shard) fn waiting_in(&self, lane: Lane) -> usize {
        self.lanes.get(&lane).map_or(0, |it| it.entries.len())
    }

    pub(super) fn bottleneck(&self, lane: Lane) -> Option<Bottleneck> {
        self.lanes.get(&lane)?.bottleneck
    }

    /// Whether a lane waits for something that can end without an event.
    pub(super) fn needs_timer(&self) -> bool {
        self.lanes.iter().any(|(lane, it)| {
            lane.class == Class::Elastic || it.bottleneck == Some(Bottleneck::Index)
        })
    }

    /// Whether no timed write is in flight.
    pub(in crate::shard) fn has_ended_all(&self) -> bool {
        self.loads.is_empty()
    }

    /// Queues a request by its age. `bottleneck` is that of a new lane.
    pub(super) fn push(&mut self, lane: Lane, entry: Entry<T>, bottleneck: Option<Bottleneck>) {
        self.count(lane, &entry);
        let (since, (entries, passed, virtual_time)) = (entry.since, Default::default());
        let new = Queue { since, entries, passed, virtual_time, bottleneck };
        let entries = &mut self.lanes.entry(lane).or_insert(new).entries;
        match entries.back().is_some_and(|last| last.since > since) {
            true => entries.insert(entries.partition_point(|it| it.since <= since), entry),
            false => entries.push_back(entry),
        }
    }

    fn count(&mut self, lane: Lane, entry: &Entry<T>) {
        if let Some(load) = entry.unstarted.and_then(|it| self.loads.get_mut(&it)) {
            (load.unstarted, load.lane) = (load.unstarted + 1, Some(lane));
        }
        if let Some(load) = entry.resumed.and_then(|it| self.loads.get_mut(&it)) {
            (load.resumed, load.lane) = (load.resumed + 1, Some(lane));
        }
    }

    pub(super) fn begin_pass(&mut self) {
        self.is_behind = false;
        for (lane, queue) in &mut self.lanes {
            let rank = lane.class.rank();
            queue.virtual_time = queue.virtual_time.max(self.clocks[rank]);
            self.ready.push(Reverse((rank, queue.virtual_time, *lane)));
        }
    }

    /// Removes the next request to run, or ends the pass. The caller then reports the request as
    /// [served](Controller::served), or [puts it back](Controller::put_back).
    pub(super) fn next(
        &mut self,
        started: Started,
        mut supply: impl FnMut(Lane, &T) -> Supply,
    ) -> Option<(Lane, Entry<T>)> {
        let started_nanos = self.target_nanos / STARTED_PART + started.transit_nanos;
        while let Some(Reverse((.., lane))) = self.ready.pop() {
            let queue = self.lanes.get_mut(&lane).expect("lanes outlast a pass");
            let mut supplied = Supply::Braked;
            while let Some(entry) = queue.entries.pop_front_if(|it| {
                supplied = supply(lane, &it.request);
                supplied == Supply::Braked
            }) {
                queue.passed.push(entry);
                queue.bottleneck = Some(Bottleneck::Index);
            }
            let Some(first) = queue.entries.front() else { continue };
            let load = first.unstarted.and_then(|it| self.loads.get_mut(&it));
            queue.bottleneck = match supplied {
                Supply::Exhausted(bottleneck) => bottleneck,
                _ if lane.class.is_for_clients() && self.passed_cost >= TURN_COST => {
                    self.is_behind = true;
                    Some(Bottleneck::Cpu)
                }
                _ if load
                    .as_ref()
                    .is_some_and(|it| it.has_started_enough(STARTED_WRITES_MIN, started_nanos)) =>
                {
                    Some(started.bottleneck)
                }
                _ => {
                    load.into_iter().for_each(|it| it.unstarted -= 1);
                    let resumed = first.resumed.and_then(|it| self.loads.get_mut(&it));
                    resumed.into_iter().for_each(|it| it.resumed -= 1);
                    return queue.entries.pop_front().map(|it| (lane, it));
                }
            };
        }
        self.lanes.retain(|_, queue| {
            queue.restore_passed();
            !queue.entries.is_empty()
        });
        None
    }

    /// The request has left its lane, at this cost. Some requests take time but consume no units.
    pub(super) fn served(&mut self, lane: Lane, cost: u64) {
        let (rank, cost) = (lane.class.rank(), cost.max(1));
        let queue = self.lanes.get_mut(&lane).expect("lanes outlast a pass");
        self.clocks[rank] = queue.virtual_time;
        queue.virtual_time += cost;
        self.passed_cost += if lane.class.is_for_clients() { cost } else { 0 };
        self.ready.push(Reverse((rank, queue.virtual_time, lane)));
    }

    /// The request has found no space after all, and keeps its position. Only a follower stops the whole lane for this
    /// pass: anything else may concern just the request's group or size.
    pub(super) fn put_back(&mut self, lane: Lane, entry: Entry<T>, bottleneck: Option<Bottleneck>) {
        self.count(lane, &entry);
        let queue = self.lanes.get_mut(&lane).expect("lanes outlast a pass");
        queue.passed.push(entry);
        queue.bottleneck = bottleneck;
        if bottleneck != Some(Bottleneck::Follower) {
            self.ready.push(Reverse((lane.class.rank(), queue.virtual_time, lane)));
        }
    }

    /// Renews the turn's budget. Returns whether a lane waits for the CPU.
    pub(in crate::shard) fn end_turn(&mut self, total_cost: u64) -> bool {
        (self.began_cost, self.passed_cost) = (total_cost, 0);
        self.is_behind = self.lanes.values().any(|it| it.bottleneck == Some(Bottleneck::Cpu));
        self.is_behind
    }

    /// Removes all requests. The caller fails and [ends](Controller::end) them.
    pub(in crate::shard) fn drain(&mut self) -> impl Iterator<Item = T> + use<T> {
        self.loads.values_mut().for_each(|it| (it.unstarted, it.resumed) = (0, 0));
        std::mem::take(&mut self.lanes).into_values().flat_map(|it| it.entries).map(|it| it.request)
    }
}

impl<T> Queue<T> {
    fn restore_passed(&mut self) {
        self.passed.drain(..).rev().for_each(|it| self.entries.push_front(it));
    }
}

#[cfg(test)]
mod tests;
