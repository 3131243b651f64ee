//! Request timings: a latency histogram for each stage on a shard, and the log of slow requests.
//!
//! All times come from the clock readings that the event loop takes anyway, so timing adds no cost to a request that
//! never waits.

use std::sync::{Arc, OnceLock};

use forebay_core::time::Nanos;

use super::LatencyHistogram;

/// The latency from which a request counts as slow. It is far above the latency of a healthy write, and below the AWS
/// SDKs' timeouts.
const SLOW_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// A shard or a router thread logs at most one line about slow requests in this time.
const SLOW_LOG_INTERVAL_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// A stage in which a request for items can wait on a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for a busy shard, a transaction's lock, a split, or a client that does not read its responses.
    Queue,
    /// Waiting until the shard has space for a write, in memory and in the WAL. Checkpoints and the followers' progress
    /// free that space, so their speed limits the rate of writes.
    Pacer,
    /// Waiting for pages from the disk.
    PageRead,
    /// Waiting until two of the three WALs have the write, including the round trip to a follower.
    Quorum,
}

impl Stage {
    /// All stages, in the order in which a write passes them.
    pub const ALL: [Stage; 4] = [Stage::Queue, Stage::Pacer, Stage::PageRead, Stage::Quorum];

    /// The stage's label in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["queue", "pacer", "page_read", "quorum"][self as usize]
    }
}

/// The name of a DynamoDB API operation, and one router thread's latency histogram for that operation.
pub type ApiLatency = (&'static str, Arc<LatencyHistogram>);

/// A shard's latency histograms, including one for each `Stage` in which a request can wait.
#[derive(Debug, Default)]
pub struct Timings {
    stages: [LatencyHistogram; Stage::ALL.len()],
    /// The time from each WAL batch's submission until it is durable, for leaders' and followers' entries alike.
    pub wal: LatencyHistogram,
    /// The latency histograms of the router that runs in the node's process. Only the `Timings` of shard 0 have them.
    /// They are kept with a shard's metrics because the command `forebay top` can reach them only through a shard.
    pub api: OnceLock<Vec<ApiLatency>>,
}

impl Timings {
    /// Returns the histogram for `stage`. Each value in it is the total time that one request has waited in the stage.
    /// Requests that did not wait in the stage are not recorded.
    #[must_use]
    pub fn of(&self, stage: Stage) -> &LatencyHistogram {
        &self.stages[stage as usize]
    }

    /// Returns each stage's histogram and the WAL's histogram, each with its label for metrics.
    pub fn labelled(&self) -> impl Iterator<Item = (&'static str, &LatencyHistogram)> {
        Stage::ALL.into_iter().map(|it| (it.name(), self.of(it))).chain([("wal", &self.wal)])
    }
}

/// Keeps the slowest of the slow requests until a log line is due.
#[derive(Debug)]
pub struct SlowLog<T> {
    slowest: Option<Slowest<T>>,
    due_at: Nanos,
}

/// The slowest request since the last log line about slow requests.
#[derive(Debug, PartialEq, Eq)]
pub struct Slowest<T> {
    /// The request that the log line describes.
    pub request: T,
    /// The request's latency.
    pub nanos: u64,
    /// The number of slow requests since the last log line.
    pub count: u64,
}

impl<T> Default for SlowLog<T> {
    fn default() -> SlowLog<T> {
        SlowLog { slowest: None, due_at: Nanos(0) }
    }
}

impl<T> SlowLog<T> {
    /// Records a finished request with the latency `nanos`, if it was slow.
    #[inline]
    pub fn note(&mut self, nanos: u64, request: impl FnOnce() -> T) {
        if nanos < SLOW_NANOS {
            return;
        }
        let count = self.slowest.as_ref().map_or(0, |it| it.count) + 1;
        match &mut self.slowest {
            Some(slowest) if slowest.nanos >= nanos => slowest.count = count,
            slowest => *slowest = Some(Slowest { request: request(), nanos, count }),
        }
    }

    /// Takes the slowest request, if a log line is due.
    pub fn take_due(&mut self, now: Nanos) -> Option<Slowest<T>> {
        let slowest = self.slowest.take_if(|_| now >= self.due_at)?;
        self.due_at = now + SLOW_LOG_INTERVAL_NANOS;
        Some(slowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_slow_request_is_logged_at_once_and_later_ones_as_one_line_for_each_interval() {
        let (mut log, start) = (SlowLog::default(), Nanos(7));
        log.note(SLOW_NANOS - 1, || "quick");
        assert_eq!(log.take_due(start), None);
        log.note(SLOW_NANOS, || "first");
        assert_eq!(log.take_due(start).map(|it| it.request), Some("first"));
        for (factor, request) in [(2, "slow"), (9, "slowest"), (3, "slower")] {
            log.note(factor * SLOW_NANOS, || request);
            assert_eq!(log.take_due(start + (SLOW_LOG_INTERVAL_NANOS - 1)), None);
        }
        let expected = Slowest { request: "slowest", nanos: 9 * SLOW_NANOS, count: 3 };
        assert_eq!(log.take_due(start + SLOW_LOG_INTERVAL_NANOS), Some(expected));
        assert_eq!(log.take_due(start + 9 * SLOW_LOG_INTERVAL_NANOS), None);
    }
}
