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
    /// Calls `next` `rate` times a second, with the operation's number and due time, and spawns what it returns.
    pub(crate) fn begin<F: Future<Output = ()> + Send + 'static>(
        rate: u64,
        mut next: impl FnMut(u64, Instant) -> Option<F> + Send + 'static,
    ) -> Schedule {
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, began) = (Arc::clone(&stop), Instant::now());
        let task = tokio::spawn(async move {
            let (mut started, mut in_flight) = (0, JoinSet::new());
            while !stopped.load(Relaxed) {
                let due = (began.elapsed().as_secs_f64() * rate as f64) as u64;
                let due_at =
                    |number| began + Duration::from_secs_f64((number + 1) as f64 / rate as f64);
                for operation in (started..due).filter_map(|it| next(it, due_at(it))) {
                    in_flight.spawn(operation);
                }
                started = due;
                while let Some(ended) = in_flight.try_join_next() {
                    ended.expect("an operation does not panic");
                }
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
