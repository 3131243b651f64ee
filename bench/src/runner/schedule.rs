//! An open loop: starts operations at a fixed rate, whether or not earlier ones have finished.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, JoinSet};

/// Operations that become due within one tick start together.
const TICK: Duration = Duration::from_micros(500);

/// A running open loop.
#[derive(Debug)]
pub(crate) struct Schedule {
    stop: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl Schedule {
    /// Calls `next` `rate` times a second, and spawns the operation that it returns.
    pub(crate) fn begin<F: Future<Output = ()> + Send + 'static>(
        rate: u64,
        mut next: impl FnMut() -> Option<F> + Send + 'static,
    ) -> Schedule {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let task = tokio::spawn(async move {
            let (began, mut started, mut in_flight) = (Instant::now(), 0, JoinSet::new());
            while !stopped.load(Relaxed) {
                let due = (began.elapsed().as_secs_f64() * rate as f64) as u64;
                for operation in (started..due).filter_map(|_| next()) {
                    in_flight.spawn(operation);
                }
                started = due;
                while in_flight.try_join_next().is_some() {}
                tokio::time::sleep(TICK).await;
            }
            in_flight.join_all().await;
        });
        Schedule { stop, task }
    }

    /// Starts no more operations, and waits for those in flight.
    pub(crate) async fn end(self) {
        self.stop.store(true, Relaxed);
        self.task.await.expect("the schedule does not panic");
    }
}
