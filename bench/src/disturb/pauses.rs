//! Finds the machine's own pauses, such as a hypervisor's: a thread sleeps briefly, and records when it wakes late.
//!
//! With real-time priority, which needs root, the thread does not wait behind the nodes for a core. Without it, such
//! waits count as pauses too.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use forebay_core::time::Nanos;
use forebay_net::ring;

use crate::sys;

const SLEEP: Duration = Duration::from_millis(2);
/// A timer's own error is far smaller.
const OVERSLEEP_NANOS_MIN: u64 = 3 * Nanos::PER_MILLI;

/// What the thread has recorded.
#[derive(Debug)]
pub(crate) struct Overslept {
    pub(crate) is_realtime: bool,
    /// When it should have woken, and when it did.
    pub(crate) spans: Vec<(Nanos, Nanos)>,
}

/// The running thread.
pub(crate) struct Sleeper {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Overslept>,
}

impl Sleeper {
    pub(crate) fn begin() -> Sleeper {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let (is_realtime, mut spans) = (sys::run_first().is_ok(), Vec::new());
            let mut woke = ring::now();
            while !stopped.load(Relaxed) {
                let due = woke + SLEEP.as_nanos() as u64;
                std::thread::sleep(SLEEP);
                woke = ring::now();
                if woke > due + OVERSLEEP_NANOS_MIN {
                    spans.push((due, woke));
                }
            }
            Overslept { is_realtime, spans }
        });
        Sleeper { stop, thread }
    }

    pub(crate) fn end(self) -> Overslept {
        self.stop.store(true, Relaxed);
        self.thread.join().expect("the sleeper does not panic")
    }
}
