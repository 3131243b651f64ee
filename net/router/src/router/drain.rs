//! The first phase of a router's shutdown: it still serves, but fails its health checks, and ends each HTTP connection
//! with its next response. Clients have then left before the port closes.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use forebay_core::time::Nanos;

/// Enough for a load balancer that checks every second, and acts on the second or third failure.
const DEFAULT: Duration = Duration::from_secs(5);
/// A router whose last health check is older has no load balancer to wait for.
const CHECKED_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// The least time that requests in flight get after the port has closed.
const GRACE_NANOS_MIN: u64 = 2 * Nanos::PER_SECOND;

/// Shared by a router's threads.
#[derive(Debug, Default)]
pub(super) struct Drain {
    configured: Option<Duration>,
    checked_until: AtomicU64,
    /// 0 until the drain begins.
    grace_nanos: AtomicU64,
}

impl Drain {
    pub(super) fn new(configured: Option<Duration>) -> Drain {
        Drain { configured, ..Drain::default() }
    }

    pub(super) fn note_health_check(&self, now: Nanos) {
        self.checked_until.store(now.0 + CHECKED_NANOS, Relaxed);
    }

    /// Whether the router has a load balancer.
    pub(super) fn is_checked(&self, now: Nanos) -> bool {
        now.0 < self.checked_until.load(Relaxed)
    }

    /// Returns how long the router should go on serving.
    pub(super) fn begin(&self, now: Nanos) -> Duration {
        let time = self.configured.or(self.is_checked(now).then_some(DEFAULT)).unwrap_or_default();
        self.grace_nanos.store(GRACE_NANOS_MIN.max(time.as_nanos() as u64), Relaxed);
        time
    }

    pub(super) fn has_begun(&self) -> bool {
        self.grace_nanos.load(Relaxed) > 0
    }

    /// How long the second phase waits for requests in flight.
    pub(super) fn grace_nanos(&self) -> u64 {
        self.grace_nanos.load(Relaxed).max(GRACE_NANOS_MIN)
    }
}
