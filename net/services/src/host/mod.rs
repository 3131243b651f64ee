//! The [`Runtime`] of real processes: tokio's timers, the system's clocks, and temporary files.

mod resources;

use std::io;
use std::rc::Rc;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use forebay_archive::{LocalBoxFuture, Runtime, Scratch};
use forebay_core::time::Nanos;

pub use resources::{Resources, limit, limits};

static PAUSING_CLOCK: OnceLock<fn() -> Nanos> = OnceLock::new();

/// For `forebay dev`: no timer ends while `clock` stands still. [`Runtime::elapsed`] goes on, because services compute
/// the time of day from it.
pub fn pause_timers_with(clock: fn() -> Nanos) {
    PAUSING_CLOCK.get_or_init(|| clock);
}

/// Whether the process has called [`pause_timers_with`].
pub fn pauses_timers() -> bool {
    PAUSING_CLOCK.get().is_some()
}

/// The clocks and timers of the thread that runs [`block_on`].
pub fn runtime() -> Rc<dyn Runtime> {
    // A node's threads compare their times in its scheduler.
    static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
    Rc::new(Tokio { started: *STARTED })
}

/// Gives the calling thread, and those that it starts, about a tenth of a normal thread's weight on a busy core. Requests
/// then go before a job that sorts or compresses, and the job still makes progress.
pub fn lower_priority() {
    // Linux keeps the value for each thread. If a sandbox refuses the call, only latency suffers.
    let _ = rustix::process::nice(10);
}

/// Runs `work`, and the tasks that it passes to `spawn_local`, on this thread.
pub fn block_on<T>(work: impl Future<Output = T>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = tokio::task::LocalSet::new().block_on(&runtime, work);
    // An abandoned request may hang in a dead mount or connection.
    runtime.shutdown_background();
    Ok(result)
}

struct Tokio {
    started: Instant,
}

impl Runtime for Tokio {
    fn now_micros(&self) -> u64 {
        SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64)
    }

    fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        let timer = tokio::time::sleep(duration);
        let Some(clock) = PAUSING_CLOCK.get() else { return Box::pin(timer) };
        let began = clock();
        Box::pin(async move {
            timer.await;
            while let Some(left) = duration.checked_sub(Duration::from_nanos(clock().since(began)))
            {
                tokio::time::sleep(left).await;
            }
        })
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn scratch(&self) -> io::Result<Box<dyn Scratch>> {
        resources::scratch()
    }

    fn spare_scratch_bytes(&self) -> u64 {
        resources::spare_scratch_bytes()
    }
}
