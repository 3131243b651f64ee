//! Clocks, randomness and temporary files, which a node or the simulator provides.

use std::cell::Cell;
use std::io::{self, Read, Seek, Write};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, LocalBoxFuture, select};

/// A temporary file that vanishes when it is dropped: `tempfile::tempfile()`, or a `Cursor<Vec<u8>>`.
pub trait Scratch: Read + Write + Seek {}

impl<T: Read + Write + Seek> Scratch for T {}

/// What the archive needs from its host.
pub trait Runtime {
    /// The wall clock, in microseconds since 1970.
    fn now_micros(&self) -> u64;

    /// A clock that never steps, for intervals and deadlines.
    fn elapsed(&self) -> Duration;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()>;

    /// A number that no other process draws.
    fn random(&self) -> u64;

    /// A new, empty file for records that a replay cannot sort in memory.
    fn scratch(&self) -> io::Result<Box<dyn Scratch>>;
}

/// None if `work` takes longer than `limit`.
pub async fn timeout<T>(
    runtime: &dyn Runtime,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), runtime.sleep(limit)).await {
        Either::Left((result, _)) => Some(result),
        Either::Right(_) => None,
    }
}

/// The duration in microseconds, at most `u64::MAX`.
pub fn micros(duration: Duration) -> u64 {
    duration.as_micros().try_into().unwrap_or(u64::MAX)
}

/// A rate limit that several tasks share.
pub struct Throttle {
    bytes_per_second: u64,
    paid_until: Cell<Duration>,
}

impl Throttle {
    /// Timers are coarse, so shorter waits accumulate.
    const WAIT_MIN: Duration = Duration::from_millis(5);

    /// With nothing paid yet.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Throttle {
        Throttle { bytes_per_second: bytes_per_second.max(1), paid_until: Cell::default() }
    }

    /// Waits until the rate allows for `bytes` more.
    pub async fn pay(&self, runtime: &dyn Runtime, bytes: u64) {
        let now = runtime.elapsed();
        let cost = Duration::from_micros(bytes * 1_000_000 / self.bytes_per_second);
        self.paid_until.set(self.paid_until.get().max(now) + cost);
        let wait = self.paid_until.get() - now;
        if wait >= Throttle::WAIT_MIN {
            runtime.sleep(wait).await;
        }
    }
}
