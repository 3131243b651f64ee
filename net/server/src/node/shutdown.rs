//! Graceful shutdown: after a stop signal, a node keeps serving until its groups can continue
//! without it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use forebay_net::metrics::{LeaveNote, ShardMetrics};

/// The wait between the stop signal and the shutdown.
pub(crate) struct GracefulShutdown {
    until: Instant,
    timeout: Duration,
    /// The reasons that were logged last.
    logged: Vec<String>,
}

impl GracefulShutdown {
    pub(crate) fn new(timeout: Duration, now: Instant) -> GracefulShutdown {
        GracefulShutdown { until: now + timeout, timeout, logged: Vec::new() }
    }

    /// Whether to stop now, because no group needs the node or the wait has timed out. Logs the
    /// reasons for waiting.
    pub(crate) fn is_over(&mut self, shards: &[Arc<ShardMetrics>], now: Instant) -> bool {
        let notes: Vec<LeaveNote> = shards.iter().map(|shard| shard.leave()).collect();
        if notes.iter().all(|note| *note == LeaveNote::Free) {
            return true;
        }
        let kept = notes.into_iter().filter_map(|note| match note {
            LeaveNote::Kept(why) => Some(why),
            LeaveNote::Unknown | LeaveNote::Free => None,
        });
        // Most shards of a node have the same reason.
        let mut kept: Vec<String> = kept.collect();
        kept.sort();
        let once = |equal: &[String]| match equal.len() {
            1 => equal[0].clone(),
            shards => format!("{} (on each of {shards} shards)", equal[0]),
        };
        let kept: Vec<String> = kept.chunk_by(String::eq).map(once).collect();
        let (why, seconds) = (kept.join("; "), self.timeout.as_secs());
        if now >= self.until {
            let why = if kept.is_empty() { "their state is unknown" } else { &why };
            tracing::warn!(
                "stopping after {seconds} s, although the other nodes are not ready: {why}"
            );
            return true;
        }
        if kept != self.logged && !kept.is_empty() {
            tracing::info!(
                "still serving until the other nodes can continue without this one, for at most \
                 {seconds} s: {why}"
            );
            self.logged = kept;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;
    use forebay_net::metrics::MetricNames;

    use super::*;

    #[test]
    fn it_ends_when_every_shard_is_free_or_its_time_is_over() {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        let shard = |number| Arc::new(ShardMetrics::new(ShardId(number), names));
        let (shards, begun) = ([shard(0), shard(1)], Instant::now());
        let mut leaving = GracefulShutdown::new(Duration::from_secs(60), begun);
        assert!(!leaving.is_over(&shards, begun));
        shards[0].publish_leave(LeaveNote::Free);
        shards[1].publish_leave(LeaveNote::Kept("somebody catches up".into()));
        assert!(!leaving.is_over(&shards, begun + Duration::from_secs(59)));
        assert!(leaving.is_over(&shards, begun + Duration::from_secs(60)));
        shards[1].publish_leave(LeaveNote::Free);
        assert!(leaving.is_over(&shards, begun));
        shards.iter().for_each(|shard| shard.publish_leave(LeaveNote::Kept("1 group".into())));
        assert!(!leaving.is_over(&shards, begun));
        assert_eq!(leaving.logged, ["1 group (on each of 2 shards)"]);
    }
}
