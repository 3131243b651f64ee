//! Turns the shards' counters of rejected peer messages into rate-limited log lines. See `crate::rejections`.

use std::sync::Arc;
use std::time::Instant;

use forebay_core::message::peer::HelloRefusal;

use super::ShardMetrics;
use crate::rejections::Log;

/// A log line about a peer message that a shard rejected, or about a peer that rejected the shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The number of the local shard.
    pub shard: u16,
    /// Whether the rejection is routine: such rejections happen at every restart and election, and need no action.
    pub is_ordinary: bool,
    /// The line's text.
    pub words: String,
}

/// The names of the routine reasons for a rejection. A message that is rejected for one of these reasons has only
/// arrived too late or too early, and has no effect.
const ROUTINE: [&str; 3] = ["stale_ballot", "stale_epoch", "misdirected"];
const IS_ROUTINE: &str =
    "; it was ignored, which is normal around restarts, elections and changes of tables or members";

/// Decides when to log the shards' rejections.
#[derive(Debug, Default)]
pub struct ShardsLog {
    log: Log<(usize, &'static str)>,
}

impl ShardsLog {
    /// Returns the log lines that should be written now about the rejections that `shards` have counted.
    pub fn due(&mut self, shards: &[Arc<ShardMetrics>], now: Instant) -> Vec<Line> {
        let mut lines = Vec::new();
        for (place, metrics) in shards.iter().enumerate() {
            for (name, count) in metrics.refused() {
                if count == 0 || is_never_logged(name) {
                    continue;
                }
                let words = || metrics.take_refusal_details(name);
                let line = self.log.due((place, name), name, count, now, words);
                let is_ordinary = ROUTINE.contains(&name);
                let shard = metrics.shard();
                lines.extend(line.map(|line| Line {
                    shard: shard.0,
                    is_ordinary,
                    words: format!(
                        "shard {shard}: {line}{}",
                        if is_ordinary { IS_ROUTINE } else { "" }
                    ),
                }));
            }
        }
        lines
    }
}

/// Whether `name` is a reason for rejecting a handshake that is counted but never logged. The reasons that occur in
/// normal connection setup are never logged. Neither is `malformed`, because the specific defect is logged under its
/// own name.
fn is_never_logged(name: &str) -> bool {
    let unspoken =
        |reason: &HelloRefusal| reason.is_ordinary() || *reason == HelloRefusal::Malformed;
    HelloRefusal::ALL.iter().any(|reason| unspoken(reason) && reason.name() == name)
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::ShardId;

    use super::*;
    use crate::metrics::MetricNames;
    use crate::rejections::{LOG_INTERVAL, RefusalDetails};

    #[test]
    fn a_name_is_spoken_of_once_an_interval_with_its_count_and_its_newest_words() {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        let metrics = Arc::new(ShardMetrics::new(ShardId(3), names));
        let (mut log, start) = (ShardsLog::default(), Instant::now());
        let shards = [Arc::clone(&metrics)];
        assert!(log.due(&shards, start).is_empty());
        let refuse = |count: u64, who: &str| {
            metrics.messages_false_sender.set_total(count);
            let mut words = RefusalDetails::default();
            words.note("false_sender", || format!("from {who}"));
            words.note("false_sender", || unreachable!("there are words"));
            metrics.publish_refusals(&mut words);
            assert!(words.is_empty());
        };
        refuse(1, "a");
        let words = |lines: Vec<Line>| {
            assert!(lines.iter().all(|line| line.shard == 3 && !line.is_ordinary));
            lines.into_iter().map(|line| line.words).collect::<Vec<_>>()
        };
        assert_eq!(words(log.due(&shards, start)), ["shard 3: false_sender: from a"]);
        refuse(2, "b");
        refuse(4, "c");
        assert!(log.due(&shards, start + LOG_INTERVAL / 2).is_empty());
        let later = words(log.due(&shards, start + LOG_INTERVAL));
        assert_eq!(later, ["shard 3: false_sender, 3 times; the last: from c"]);
    }

    #[test]
    fn late_messages_after_a_restart_do_not_read_like_a_fault() {
        let names = MetricNames { requests: &[], replies: &[], refusals: &[] };
        let metrics = Arc::new(ShardMetrics::new(ShardId(0), names));
        metrics.messages_stale_ballot.set_total(4);
        let lines = ShardsLog::default().due(&[metrics], Instant::now());
        let [Line { is_ordinary: true, words, .. }] = &lines[..] else { panic!("{lines:?}") };
        assert!(words.starts_with("shard 0: stale_ballot, 4 times; the last: "), "{words}");
        assert!(words.ends_with(IS_ROUTINE), "{words}");
    }

    #[test]
    fn what_is_ordinary_is_counted_and_not_spoken_of() {
        for name in ["crossing", "superseded", "old_incarnation", "malformed"] {
            assert!(is_never_logged(name), "{name}");
        }
        assert!(!is_never_logged("wrong_cluster") && !is_never_logged("misdirected"));
    }
}
