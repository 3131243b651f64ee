//! Rate-limited logging of rejected messages. Counters say how often it happened; the log has the latest sender and
//! cause.
//!
//! ```text
//!   links, members ── note ─► RefusalDetails ── a few times a second ─► ShardMetrics ─┐
//!                             (the newest of each name)                               ▼
//!   counters ──────────────────────────────────────────────────────────────────────► Log ─► a line
//! ```
//!
//! A flood of bad input costs little more than counting it. Details are formatted once per reason between two
//! publications, and at most one line is logged per reason and interval.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

/// The minimum interval between log lines for one reason.
pub const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The details of a recent rejection, for each reason.
#[derive(Debug, Default)]
pub struct RefusalDetails {
    kept: Vec<(&'static str, String)>,
}

impl RefusalDetails {
    /// Records a rejection. Calls `words` only if this reason has no details yet.
    pub fn note(&mut self, name: &'static str, words: impl FnOnce() -> String) {
        if !self.kept.iter().any(|(kept, _)| *kept == name) {
            self.kept.push((name, words()));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Moves the details from `newer` here, replacing older ones.
    pub fn append(&mut self, newer: &mut RefusalDetails) {
        for (name, words) in newer.kept.drain(..) {
            match self.kept.iter_mut().find(|(kept, _)| *kept == name) {
                Some((_, kept)) => *kept = words,
                None => self.kept.push((name, words)),
            }
        }
    }

    /// Removes and returns a reason's details.
    pub fn take(&mut self, name: &str) -> Option<String> {
        let place = self.kept.iter().position(|(kept, _)| *kept == name)?;
        Some(self.kept.swap_remove(place).1)
    }
}

/// The rate limiter: for each reason, the count and time of its last log line.
#[derive(Debug)]
pub struct Log<K> {
    said: HashMap<K, (u64, Instant)>,
}

impl<K> Default for Log<K> {
    fn default() -> Log<K> {
        Log { said: HashMap::new() }
    }
}

impl<K: Eq + Hash> Log<K> {
    /// The log line for `key`, if one is due. `count` is its total so far.
    pub fn due(
        &mut self,
        key: K,
        name: &str,
        count: u64,
        now: Instant,
        words: impl FnOnce() -> Option<String>,
    ) -> Option<String> {
        let said = self.said.get(&key);
        let (known, rests) =
            said.map_or((0, false), |(count, at)| (*count, now.duration_since(*at) < LOG_INTERVAL));
        if count <= known || rests {
            return None;
        }
        let words = words().unwrap_or_default();
        let times = count - known;
        self.said.insert(key, (count, now));
        Some(match times {
            1 => format!("{name}: {words}"),
            _ => format!("{name}, {times} times; the last: {words}"),
        })
    }
}
