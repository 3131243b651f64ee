//! The ring's counters. One thread writes them, and any thread reads. Relaxed ordering suffices, because the
//! counters are independent and no decision depends on them.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use forebay_core::time::Nanos;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters of one ring since its start; shared as an `Arc` with the control lane.
        #[derive(Debug, Default)]
        pub struct RingCounters {
            $($(#[$doc])* pub $name: AtomicU64,)*
        }

        impl RingCounters {
            /// Every counter with its name, for metrics and reports.
            pub fn each(&self, mut visit: impl FnMut(&'static str, u64)) {
                $(visit(stringify!($name), self.$name.load(Relaxed));)*
            }
        }
    };
}

counters! {
    /// Calls of io_uring_enter, or of ppoll in the portable driver.
    enters,
    /// Operations handed to the kernel.
    submissions,
    /// Completions taken from the kernel.
    completions,
    /// Passes of the loop: events, turn, effects.
    turns,
    /// Turns that asked to run again at once.
    turns_run_again,
    /// Longest time from the first event of a turn to its effects being queued, in nanoseconds.
    turn_nanos_max,
    /// The same in the current minute of the clock.
    turn_nanos_max_this_minute,
    /// The same in the minute before.
    turn_nanos_max_last_minute,
    /// The minute in which the last turn ended.
    turn_minute,
    /// Time spent outside the kernel's wait, in nanoseconds (turns only).
    turn_nanos_total,
    /// Receives that found no free buffer and were re-armed.
    receive_no_buffers,
    /// Multishot receives started (the first and every re-arm).
    receives_armed,
    /// Bytes received.
    received_bytes,
    /// Bytes sent.
    sent_bytes,
    /// Sends that went out in more than one piece.
    sends_short,
    /// Connections accepted.
    accepted,
    /// Connections closed at once because connections_max were open, or a file table was full.
    refused,
    /// Accepts that failed for want of memory or files and were re-armed a little later.
    accept_failures,
    /// Connections opened outward.
    connected,
    /// Connections that ended.
    closed,
    /// Connections open now.
    connections,
    /// Disk operations finished.
    disk_operations,
    /// Disk transfers that came back short and were continued.
    disk_short,
    /// Disk operations that failed.
    disk_errors,
    /// Wake-ups from other lanes.
    wakeups,
    /// Completions for an operation that no longer exists. Always zero unless there is a bug.
    stale_completions,
}

impl RingCounters {
    /// Counts a turn.
    #[inline]
    pub(super) fn turned(&self, begun: Nanos, ended: Nanos) {
        let (nanos, minute) = (ended.since(begun), ended.0 / (60 * Nanos::PER_SECOND));
        if self.turn_minute.load(Relaxed) != minute {
            let is_next = self.turn_minute.swap(minute, Relaxed) + 1 == minute;
            let longest = self.turn_nanos_max_this_minute.swap(0, Relaxed);
            self.turn_nanos_max_last_minute.store(if is_next { longest } else { 0 }, Relaxed);
        }
        add(&self.turns, 1);
        add(&self.turn_nanos_total, nanos);
        raise(&self.turn_nanos_max, nanos);
        raise(&self.turn_nanos_max_this_minute, nanos);
    }

    /// The longest turn of the last one to two minutes.
    pub fn recent_turn_micros_max(&self) -> u64 {
        let last = self.turn_nanos_max_last_minute.load(Relaxed);
        last.max(self.turn_nanos_max_this_minute.load(Relaxed)) / Nanos::PER_MICRO
    }
}

/// Adds to a counter that only this thread writes: a plain load and store, no locked instruction.
pub(super) fn add(counter: &AtomicU64, n: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(n), Relaxed);
}

/// Raises a maximum that only this thread writes.
fn raise(counter: &AtomicU64, value: u64) {
    if value > counter.load(Relaxed) {
        counter.store(value, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_turn_is_reported_for_one_to_two_minutes() {
        let counters = RingCounters::default();
        for (second, micros, reported) in [(59, 900, 900), (119, 5, 900), (120, 3, 5), (300, 1, 1)]
        {
            let begun = Nanos(second * Nanos::PER_SECOND);
            counters.turned(begun, begun + micros * Nanos::PER_MICRO);
            assert_eq!(counters.recent_turn_micros_max(), reported);
        }
    }
}
