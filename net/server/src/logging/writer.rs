//! The thread that writes the log to standard error.
//!
//! It counts the lines that it fails to write or that find the queue full, and logs that count as
//! soon as it can write again.

use std::io::{self, ErrorKind, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use tracing::Level;

use forebay_core::plural::counted;

use super::Format;
use super::line::{self, Fields};

/// A few minutes of a busy log; a few hundred kilobytes.
const QUEUE_LINES: usize = 1024;
/// The refresh interval of a progress bar, and the idle time before dropped lines are reported.
const TICK: Duration = Duration::from_millis(100);
/// The pause after a failed write, as to a full disk.
const RETRY: Duration = Duration::from_secs(1);
/// Between two tries of an output that would not take anything at the moment.
const TRY_AGAIN: Duration = Duration::from_millis(10);

/// A request to the writer thread.
#[derive(Debug)]
pub(super) enum Request {
    /// With its end of line.
    Line(String),
    /// Show this until it ends.
    Bar(Arc<Progress>),
    BarEnded,
}

/// Of long work.
#[derive(Debug)]
pub(super) struct Progress {
    what: &'static str,
    done_bytes: AtomicU64,
    total_bytes: AtomicU64,
    is_over: AtomicBool,
}

impl Progress {
    pub(super) fn new(what: &'static str) -> Progress {
        let (done_bytes, total_bytes) = Default::default();
        Progress { what, done_bytes, total_bytes, is_over: AtomicBool::new(false) }
    }

    pub(super) fn set(&self, done_bytes: u64, total_bytes: u64) {
        self.done_bytes.store(done_bytes, Relaxed);
        self.total_bytes.store(total_bytes, Relaxed);
    }

    pub(super) fn end(&self) {
        self.is_over.store(true, Relaxed);
    }
}

#[derive(Debug, Default)]
struct Counts {
    sent: AtomicU64,
    /// Written or given up.
    done: AtomicU64,
    /// Dropped lines that have not been reported yet.
    missing: AtomicU64,
}

/// The sending side of the queue.
#[derive(Clone, Debug)]
pub(super) struct Queue {
    requests: SyncSender<Request>,
    counts: Arc<Counts>,
}

impl Queue {
    /// Never waits.
    pub(super) fn send(&self, request: Request) {
        let is_line = matches!(request, Request::Line(_));
        self.counts.sent.fetch_add(1, SeqCst);
        if self.requests.try_send(request).is_err() {
            self.counts.done.fetch_add(1, SeqCst);
            self.counts.missing.fetch_add(is_line.into(), Relaxed);
        }
    }

    /// Waits until everything sent so far was written, but no longer than `patience`.
    pub(super) fn wait_until_written(&self, timeout: Duration) {
        let (sent, begun) = (self.counts.sent.load(SeqCst), Instant::now());
        while self.counts.done.load(SeqCst) < sent && begun.elapsed() < timeout {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Starts the thread. It ends with the last [`Queue`].
pub(super) fn start(format: Format, out: impl Write + Send + 'static) -> io::Result<Queue> {
    let (requests, received) = sync_channel(QUEUE_LINES);
    let counts = Arc::new(Counts::default());
    let counted = Arc::clone(&counts);
    let writer = Writer {
        format,
        out,
        is_torn: false,
        counts: counted,
        bar: None,
        refused: None,
        is_refused: false,
    };
    std::thread::Builder::new().name("messages".into()).spawn(move || writer.run(&received))?;
    Ok(Queue { requests, counts })
}

struct Writer<W> {
    format: Format,
    out: W,
    /// The last line was written in part.
    is_torn: bool,
    counts: Arc<Counts>,
    bar: Option<(Arc<Progress>, ProgressBar)>,
    /// Why the first missing line was not taken, if it was tried.
    refused: Option<io::Error>,
    /// The last line was not taken.
    is_refused: bool,
}

impl<W: Write> Writer<W> {
    fn run(mut self, requests: &Receiver<Request>) {
        loop {
            let request = match self.pause() {
                None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(pause) => requests.recv_timeout(pause),
            };
            match request {
                Ok(request) => {
                    self.handle(request);
                    self.counts.done.fetch_add(1, SeqCst);
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.show();
                    self.report_dropped();
                }
                Err(RecvTimeoutError::Disconnected) => return self.report_dropped(),
            }
        }
    }

    /// How long to wait for an order at most.
    fn pause(&self) -> Option<Duration> {
        let closed = |error: &io::Error| error.kind() == ErrorKind::BrokenPipe;
        if self.bar.is_some() {
            Some(TICK)
        } else if self.counts.missing.load(Relaxed) == 0 {
            None
        } else if !self.is_refused {
            Some(TICK)
        } else {
            // If a reader reopens the pipe, the next line detects that.
            (!self.refused.as_ref().is_some_and(closed)).then_some(RETRY)
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Line(line) => {
                let bar = self.bar.take();
                let written = match &bar {
                    Some((_, bar)) => bar.suspend(|| self.write(&line)),
                    None => self.write(&line),
                };
                self.bar = bar;
                if let Err(error) = written {
                    self.counts.missing.fetch_add(1, Relaxed);
                    self.refused.get_or_insert(error);
                }
            }
            Request::Bar(progress) => {
                self.bar = Some((Arc::clone(&progress), bytes_bar(progress.what)));
                self.show();
            }
            Request::BarEnded => self.show(),
        }
    }

    fn show(&mut self) {
        if let Some((progress, bar)) = &self.bar {
            if progress.is_over.load(Relaxed) {
                bar.finish_and_clear();
                self.bar = None;
            } else {
                bar.set_length(progress.total_bytes.load(Relaxed));
                bar.set_position(progress.done_bytes.load(Relaxed));
            }
        }
    }

    fn report_dropped(&mut self) {
        let missing = self.counts.missing.load(Relaxed);
        if missing == 0 {
            return;
        }
        let why = match &self.refused {
            Some(error) => format!("writing to standard error failed ({error})"),
            None => "the reader of standard error was too slow".to_owned(),
        };
        let words = format!("dropped {} here: {why}", counted(missing, "log message"));
        if self.write(&line::make(self.format, Level::WARN, Fields::default(), &words)).is_ok() {
            self.counts.missing.fetch_sub(missing, Relaxed);
            self.refused = None;
        }
    }

    fn write(&mut self, line: &str) -> io::Result<()> {
        let ended = if self.is_torn { self.write_all(b"\n") } else { Ok(()) };
        let written = ended.and_then(|()| self.write_all(line.as_bytes()));
        self.is_refused = written.is_err();
        written
    }

    fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.out.write(bytes) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => {
                    bytes = &bytes[written..];
                    self.is_torn = !bytes.is_empty();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Another process has made the shared pipe or terminal non-blocking.
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    std::thread::sleep(TRY_AGAIN);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// A progress bar of bytes on standard error; silent when that is no terminal.
pub fn bytes_bar(what: &'static str) -> ProgressBar {
    let style = ProgressStyle::with_template("{msg} [{bar:40}] {bytes}/{total_bytes} {eta}")
        .expect("a constant template")
        .progress_chars("=> ");
    ProgressBar::new(0).with_style(style).with_message(what)
}

#[cfg(test)]
mod tests {
    use std::sync::{Condvar, Mutex};

    use super::*;

    /// An output that takes nothing while it is told so.
    #[derive(Clone, Default)]
    struct Reader(Arc<(Mutex<State>, Condvar)>);

    #[derive(Default)]
    struct State {
        text: Vec<u8>,
        is_asleep: bool,
        is_full: bool,
    }

    impl Reader {
        fn set(&self, change: impl FnOnce(&mut State)) {
            change(&mut self.0.0.lock().unwrap());
            self.0.1.notify_all();
        }

        /// Waits until the text has these words, and returns all of it.
        fn wait_for(&self, words: &str) -> String {
            let deadline = Instant::now() + Duration::from_secs(60);
            loop {
                let text = String::from_utf8(self.0.0.lock().unwrap().text.clone()).unwrap();
                if text.contains(words) {
                    return text;
                }
                assert!(Instant::now() < deadline, "no '{words}' in: {text}");
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    impl Write for Reader {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let state = self.0.0.lock().unwrap();
            let mut state = self.0.1.wait_while(state, |state| state.is_asleep).unwrap();
            if state.is_full {
                // As a disk does that has a few bytes left.
                return Err(ErrorKind::StorageFull.into());
            }
            let taken = bytes.len().min(7);
            state.text.extend_from_slice(&bytes[..taken]);
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn line(number: usize) -> Request {
        Request::Line(format!("line {number}\n"))
    }

    #[test]
    fn who_speaks_to_a_sleeping_reader_goes_on_and_the_reader_learns_what_is_missing() {
        let reader = Reader::default();
        reader.set(|state| state.is_asleep = true);
        let queue = start(Format::Text, reader.clone()).unwrap();
        // One may be with the thread already.
        let all = QUEUE_LINES + 11;
        (0..all).for_each(|number| queue.send(line(number)));
        queue.wait_until_written(Duration::from_millis(10));
        reader.set(|state| state.is_asleep = false);
        let text = reader.wait_for(" log messages here");
        let taken = text.lines().filter(|line| line.starts_with("line ")).count();
        assert!((QUEUE_LINES..=QUEUE_LINES + 1).contains(&taken));
        let told = format!("dropped {} here", counted(all - taken, "log message"));
        assert!(text.contains(&told), "{told}: {text}");
        queue.send(line(all));
        queue.wait_until_written(Duration::from_secs(60));
        assert!(reader.wait_for(&format!("line {all}\n")).ends_with(&format!("line {all}\n")));
    }

    #[test]
    fn a_full_disk_is_tried_again_and_told_of() {
        let reader = Reader::default();
        let queue = start(Format::Json, reader.clone()).unwrap();
        reader.set(|state| state.is_full = true);
        (0..3).for_each(|number| queue.send(line(number)));
        queue.wait_until_written(Duration::from_secs(60));
        reader.set(|state| state.is_full = false);
        let text = reader.wait_for("}\n");
        let told: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert!(told["message"].as_str().unwrap().starts_with("dropped 3 log messages"), "{text}");
    }
}
