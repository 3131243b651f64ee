//! Clocks, randomness and temporary files, which a node or the simulator provides.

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

    /// A new, empty file for records that cannot be sorted in memory.
    fn scratch(&self) -> io::Result<Box<dyn Scratch>>;

    /// The free space for such files that work may use if it could also do without them.
    fn spare_scratch_bytes(&self) -> u64 {
        u64::MAX
    }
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
