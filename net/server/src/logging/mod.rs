//! Non-blocking logging for servers. A slow or closed standard error never delays or stops the
//! process.
//!
//! ```text
//!   any thread ── tracing ─► line ── never blocks ─► queue ─► writer thread ─► standard error
//!                                        │ full: dropped and counted   │ also draws progress bars
//!                                        └─────────────────────────────┴─► "dropped … log messages"
//! ```
//!
//! Short-lived commands write directly, with [`crate::console::note`].

mod line;
mod writer;

use std::fs::File;
use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;
use std::panic;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde::Deserialize;
use tracing::Level;
use tracing_subscriber::layer::SubscriberExt;

use crate::exit::{Exit, Failure};
use line::Lines;
use writer::{Progress, Queue, Request};

pub use writer::bytes_bar;

/// The longest that a slow reader may delay an exit or a panic.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How lines are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Human-readable lines
    #[default]
    Text,
    /// One JSON object per line
    Json,
}

/// Set while this process's messages go through the queue.
static QUEUE: OnceLock<Queue> = OnceLock::new();

/// Sends all later events and panics through the queue, down to the level in `FOREBAY_LOG`. Only the first call has an
/// effect.
pub fn begin(format: Format) -> Result<(), Failure> {
    let cannot =
        |error: std::io::Error| Failure::new(Exit::Other, format!("cannot start logging: {error}"));
    let level = std::env::var("FOREBAY_LOG").ok().filter(|it| !it.is_empty());
    let level = level
        .map_or(Ok(Level::INFO), |it| it.parse())
        .map_err(|_| Failure::new(Exit::Usage, "FOREBAY_LOG must be error, warn, info or debug"))?;
    // A separate descriptor, so that a blocked write does not hold the lock of standard error.
    let errors = File::from(std::io::stderr().as_fd().try_clone_to_owned().map_err(cannot)?);
    let queue = writer::start(format, errors).map_err(cannot)?;
    if QUEUE.set(queue.clone()).is_ok() {
        let lines = Lines::new(format, level, move |line| queue.send(Request::Line(line)));
        let subscriber = tracing_subscriber::registry().with(lines);
        tracing::subscriber::set_global_default(subscriber).expect("only here, and once");
        panic::set_hook(Box::new(log_panic));
    }
    Ok(())
}

/// Whether messages go through the queue.
pub fn is_started() -> bool {
    QUEUE.get().is_some()
}

/// Waits until all earlier messages are written, or the timeout expires.
pub fn wait_until_written() {
    if let Some(queue) = QUEUE.get() {
        queue.wait_until_written(TIMEOUT);
    }
}

/// Logs a panic. The default hook would block on standard error.
fn log_panic(panic: &panic::PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let name = thread.name().unwrap_or("unnamed");
    let trace = std::backtrace::Backtrace::capture();
    match trace.status() {
        std::backtrace::BacktraceStatus::Captured => {
            tracing::error!("thread '{name}' {panic}\n{trace}");
        }
        _ => tracing::error!("thread '{name}' {panic}"),
    }
    // It may end the process.
    wait_until_written();
}

/// Writes a line to standard output, and waits only briefly for a blocked reader.
pub fn announce(line: String) {
    let Ok(out) = std::io::stdout().as_fd().try_clone_to_owned() else { return };
    let (written, is_written): (_, Receiver<()>) = channel();
    let write = move || {
        // A closed pipe is the reader's choice, not a reason to stop serving.
        let _ = File::from(out).write_all(line.as_bytes());
        drop(written);
    };
    if std::thread::Builder::new().name("announce".into()).spawn(write).is_ok() {
        let _ = is_written.recv_timeout(TIMEOUT);
    }
}

/// Shows how far long work is, if standard error is a terminal. It goes when this is dropped.
#[derive(Debug)]
pub(crate) struct Bar {
    progress: Arc<Progress>,
}

impl Bar {
    pub(crate) fn new(what: &'static str) -> Bar {
        let progress = Arc::new(Progress::new(what));
        if let Some(queue) = QUEUE.get().filter(|_| std::io::stderr().is_terminal()) {
            queue.send(Request::Bar(Arc::clone(&progress)));
        }
        Bar { progress }
    }

    pub(crate) fn set(&self, done_bytes: u64, total_bytes: u64) {
        self.progress.set(done_bytes, total_bytes);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.progress.end();
        if let Some(queue) = QUEUE.get().filter(|_| std::io::stderr().is_terminal()) {
            queue.send(Request::BarEnded);
            // The same terminal may show what comes next on standard output.
            queue.wait_until_written(TIMEOUT);
        }
    }
}
