//! Spreads a shard's records over *lanes*, as Lambda's `ParallelizationFactor` does. It does no I/O.
//!
//! ```text
//!   shard:  a1 b1 a2 c1 b2 ─┬─► lane 0: a1 a2 ────► one invocation at a time
//!                           └─► lane 1: b1 c1 b2 ─► one invocation at a time
//! ```
//!
//! All records of an item take the same lane, and so stay in order. The shard has a single checkpoint, just before the
//! oldest record of any lane. So the number of lanes may differ between processes, and after a restart.

use std::time::{Duration, Instant};

use super::handler::Doubt;
use super::queue::{EVENT_BYTES_MAX, Pending, Queue};

/// How far a shard reads beyond its checkpoint, for each lane. A restart repeats about that much at most.
const AHEAD_BATCHES: usize = 4;
const AHEAD_RECORDS_MIN: usize = 100;

pub(super) struct InvocationLane {
    pub(super) queue: Queue,
    pub(super) doubt: Doubt,
    /// The size of the running invocation's batch; 0 if there is none.
    pub(super) sent: usize,
    /// When the pause after a failure ends.
    pub(super) retry_at: Instant,
    /// When the batch window of the queued records ends.
    due_at: Instant,
}

pub(super) struct Lanes {
    pub(super) all: Vec<InvocationLane>,
    /// The sequence number of the last record that was read.
    pub(super) read: Option<String>,
    batch_window: Duration,
    ahead_max: u64,
    next_ordinal: u64,
}

impl Lanes {
    pub(super) fn new(
        count: usize,
        batch_size: usize,
        batch_window: Duration,
        now: Instant,
    ) -> Lanes {
        let lane = |_| InvocationLane {
            queue: Queue::new(batch_size),
            doubt: Doubt::default(),
            sent: 0,
            retry_at: now,
            due_at: now,
        };
        let ahead_max = (count * AHEAD_RECORDS_MIN.max(AHEAD_BATCHES * batch_size)) as u64;
        Lanes {
            all: (0..count).map(lane).collect(),
            read: None,
            batch_window,
            ahead_max,
            next_ordinal: 0,
        }
    }

    /// Queues the shard's next record.
    pub(super) fn push(&mut self, record: Pending, now: Instant) {
        let previous = self.read.replace(record.sequence_number.clone());
        let index = (record.item % self.all.len() as u64) as usize;
        let lane = &mut self.all[index];
        if lane.queue.records.is_empty() {
            lane.due_at = now + self.batch_window;
        }
        lane.queue.records.push(Pending { previous, ordinal: self.next_ordinal, ..record });
        self.next_ordinal += 1;
    }

    /// The oldest undelivered record.
    pub(super) fn oldest(&self) -> Option<&Pending> {
        self.all.iter().filter_map(|it| it.queue.records.first()).min_by_key(|it| it.ordinal)
    }

    /// The sequence number up to which every record is dealt with.
    pub(super) fn checkpoint(&self) -> &Option<String> {
        self.oldest().map_or(&self.read, |it| &it.previous)
    }

    /// Whether the shard has read as far ahead as it may.
    fn is_full(&self) -> bool {
        let bytes = self.all.iter().flat_map(|it| &it.queue.records).map(|it| it.json.len());
        self.oldest().is_some_and(|it| self.next_ordinal - it.ordinal >= self.ahead_max)
            || bytes.sum::<usize>() > self.all.len() * EVENT_BYTES_MAX
    }

    /// Whether to read another page.
    pub(super) fn wants_records(&self) -> bool {
        self.all.iter().any(|it| it.sent == 0 && !it.queue.is_full()) && !self.is_full()
    }

    /// The lane whose invocation is due first, and when. No batch waits for records that cannot come.
    pub(super) fn next_due(&self, has_ended: bool) -> Option<(Instant, usize)> {
        let can_grow = !has_ended && !self.is_full();
        let due_at = |lane: &InvocationLane| match can_grow && !lane.queue.is_full() {
            true => lane.retry_at.max(lane.due_at),
            false => lane.retry_at,
        };
        let idle =
            self.all.iter().zip(0..).filter(|(it, _)| it.sent == 0 && !it.queue.records.is_empty());
        idle.map(|(lane, index)| (due_at(lane), index)).min()
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::random;

    use super::super::response::Fault;
    use super::*;

    fn number(text: &Option<String>) -> u64 {
        text.as_ref().map_or(0, |it| it.parse().unwrap())
    }

    /// Reads records up to number `last` while the lanes want them, and starts the invocations that are due.
    fn advance(lanes: &mut Lanes, last: u64, item_of: impl Fn(u64) -> u64, now: Instant) {
        while lanes.wants_records() && number(&lanes.read) < last {
            let next = number(&lanes.read) + 1;
            lanes.push(
                Pending {
                    sequence_number: next.to_string(),
                    item: item_of(next),
                    ..Pending::default()
                },
                now,
            );
        }
        while let Some((_, index)) = lanes.next_due(false).filter(|(at, _)| *at <= now) {
            lanes.all[index].sent = lanes.all[index].queue.batch().len();
        }
    }

    #[test]
    fn no_item_skips_a_change_through_partial_failures_and_restarts_with_other_factors() {
        const ITEMS: u64 = 23;
        for mut seed in 0..20 {
            let (mut below, now) =
                (|end: usize| random::next(&mut seed) as usize % end, Instant::now());
            let (mut lanes, mut last_seen) =
                (Lanes::new(10, 7, Duration::ZERO, now), [0; ITEMS as usize]);
            while number(lanes.checkpoint()) < 1_000 {
                if below(100) == 0 {
                    lanes = Lanes {
                        read: lanes.checkpoint().clone(),
                        ..Lanes::new(1 + below(10), 7, Duration::ZERO, now)
                    };
                }
                advance(&mut lanes, 1_000, |it| it % ITEMS, now);
                let mut running = Vec::from_iter(lanes.all.iter_mut().filter(|it| it.sent > 0));
                let lane = running.swap_remove(below(running.len()));
                let fault = [None, None, Some(Fault::Batch), Some(Fault::Record(below(lane.sent)))]
                    [below(4)];
                for record in lane.queue.settle(std::mem::take(&mut lane.sent), fault) {
                    let seen = number(&Some(record.sequence_number));
                    assert!(
                        seen <= std::mem::replace(&mut last_seen[record.item as usize], seen)
                            + ITEMS
                    );
                }
            }
            assert!(last_seen.iter().all(|it| *it > 1_000 - ITEMS), "{last_seen:?}");
        }
    }

    #[test]
    fn ten_lanes_deliver_over_eight_times_as_fast_as_one() {
        let now = Instant::now();
        // The handler takes one tick for each record.
        let (mut lanes, mut worked, mut ticks) =
            (Lanes::new(10, 100, Duration::ZERO, now), [0; 10], 0);
        while number(lanes.checkpoint()) < 5_000 {
            advance(&mut lanes, 5_000, |mut it| random::next(&mut it), now);
            for (lane, worked) in
                lanes.all.iter_mut().zip(&mut worked).filter(|(it, _)| it.sent > 0)
            {
                *worked = (*worked + 1) % lane.sent;
                if *worked == 0 {
                    lane.queue.settle(std::mem::take(&mut lane.sent), None);
                }
            }
            ticks += 1;
        }
        assert!(ticks < 5_000 / 8, "{ticks}");
    }

    #[test]
    fn a_lane_that_lags_bounds_the_reading_and_does_not_wait_for_its_batch_window() {
        let now = Instant::now();
        let mut lanes = Lanes::new(2, 10, Duration::from_secs(300), now);
        for _ in 0..100 {
            advance(&mut lanes, u64::MAX, |it| (it != 3).into(), now);
            let lane = &mut lanes.all[1];
            lane.queue.settle(std::mem::take(&mut lane.sent), None);
        }
        assert_eq!(
            (number(lanes.checkpoint()), number(&lanes.read), lanes.all[0].sent),
            (2, 202, 1)
        );
    }
}
