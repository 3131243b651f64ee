//! Polling, for states that no event announces.

use std::time::{Duration, Instant};

/// The longest wait of a test, however busy the machine is.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Calls `check` until it returns a value. None after `limit`.
///
/// The pause between two calls grows from `pause` to ten times that, because many checks start a process.
pub fn poll<T>(
    limit: Duration,
    pause: Duration,
    mut check: impl FnMut() -> Option<T>,
) -> Option<T> {
    let began = Instant::now();
    loop {
        match check() {
            None if began.elapsed() < limit => {}
            result => return result,
        }
        std::thread::sleep((pause + began.elapsed() / 8).min(10 * pause));
    }
}

/// For tests: polls until the condition holds, and panics after [`PATIENCE`].
#[track_caller]
pub fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let held = poll(PATIENCE, Duration::from_millis(20), || holds().then_some(()));
    assert!(held.is_some(), "timed out waiting for: {what}");
}
