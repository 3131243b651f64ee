//! The message with which a shard reads another node's [clock](crate::clock).

use rkyv::{Archive, Deserialize, Serialize};

use crate::time::Nanos;

/// A probe, or the response to it. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ClockStep {
    /// When the probe was sent, in nanoseconds on its sender's monotonic clock.
    pub sent_at: u64,
    /// The responder's system clock; 0 in a probe.
    pub system_millis: u64,
    /// The responder's steady time; 0 if it has none.
    pub steady_millis: u64,
}

impl ClockStep {
    /// A probe that is sent now.
    #[must_use]
    pub fn probe(now: Nanos) -> ClockStep {
        ClockStep { sent_at: now.0, system_millis: 0, steady_millis: 0 }
    }
}
