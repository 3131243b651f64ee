//! systemd notifications: ready, watchdog and stopping. Without a service manager, nothing is sent.
//!
//! The main thread feeds the watchdog while it monitors the shards. If it hangs, systemd restarts
//! the process (`WatchdogSec=`).

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

/// The service manager that started this process, if there is one.
#[derive(Debug)]
pub(crate) struct ServiceManager {
    /// The watchdog interval.
    every: Option<Duration>,
    notified_at: Instant,
}

impl ServiceManager {
    pub(crate) fn find(now: Instant) -> ServiceManager {
        // Half of what it waits for, as sd_watchdog_enabled(3) has it.
        ServiceManager { every: sd_notify::watchdog_enabled().map(|all| all / 2), notified_at: now }
    }

    /// Reports that the server is ready.
    pub(crate) fn ready(&self) {
        notify(NotifyState::Ready);
    }

    /// Feeds the watchdog if that is due.
    pub(crate) fn alive(&mut self, now: Instant) {
        if self.every.is_some_and(|every| now.duration_since(self.notified_at) >= every) {
            self.notified_at = now;
            notify(NotifyState::Watchdog);
        }
    }

    /// Feeds the watchdog while `stop` blocks. The last checkpoint may take longer than `WatchdogSec=`, and
    /// `TimeoutStopSec=` limits it.
    pub(crate) fn alive_during<T>(&self, stop: impl FnOnce() -> T) -> T {
        match self.every {
            Some(every) => repeat_during(every, || notify(NotifyState::Watchdog), stop),
            None => stop(),
        }
    }

    /// Reports that a graceful shutdown has begun.
    pub(crate) fn stopping(&self) {
        notify(NotifyState::Stopping);
    }
}

/// Calls `tick` at once and then at every interval, until `work` returns.
fn repeat_during<T>(interval: Duration, tick: impl Fn() + Send, work: impl FnOnce() -> T) -> T {
    let (working, done) = channel::<()>();
    std::thread::scope(|scope| {
        // Without the thread the work is still done.
        let _ = std::thread::Builder::new().spawn_scoped(scope, move || {
            tick();
            while done.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                tick();
            }
        });
        let _working = working;
        work()
    })
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!("cannot notify the service manager: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_watchdog_is_fed_for_as_long_as_a_stop_takes() {
        let (tick, ticks) = channel();
        let stop = || (0..5).all(|_| ticks.recv_timeout(Duration::from_secs(30)).is_ok());
        assert!(repeat_during(Duration::from_millis(1), move || tick.send(()).unwrap(), stop));
    }
}
