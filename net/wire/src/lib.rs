//! What Forebay's client and servers share: [`frame`]s, the handshake's [`guard`], [`tls`], and the counts of
//! [`availability`]. Applications use them through `forebay-client`.

pub mod availability;
pub mod frame;
pub mod guard;
pub mod tls;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, also after a panic of its last holder.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The wall-clock time, in seconds since 1970.
#[must_use]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
