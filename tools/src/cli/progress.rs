//! Progress of a long step: a bar on a terminal, and elsewhere a line every ten seconds.

use std::time::{Duration, Instant};

use forebay_server::console;
use indicatif::{ProgressBar, ProgressStyle};

const LINE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Progress {
    step: &'static str,
    total: u64,
    bar: ProgressBar,
    next_line_at: Instant,
}

impl Progress {
    pub(super) fn new(step: &'static str, total: u64) -> Progress {
        let style = ProgressStyle::with_template("{prefix} [{bar:40}] {percent} %, {msg}, {eta}")
            .expect("a constant template")
            .progress_chars("=> ");
        let bar = ProgressBar::new(total).with_style(style).with_prefix(step);
        Progress { step, total, bar, next_line_at: Instant::now() + LINE_INTERVAL }
    }

    /// Begins another step with the same total.
    pub(super) fn set_step(&mut self, step: &'static str) {
        self.step = step;
        self.bar.set_prefix(step);
    }

    /// `done` is in the unit of the total. `items` is 0 if they are not counted.
    pub(super) fn update(&mut self, done: u64, items: u64) {
        if !self.bar.is_hidden() {
            self.bar.set_message(if items > 0 { format!("{items} items") } else { String::new() });
            self.bar.set_position(done);
        } else if let Some(line) = self.line_due(done, items, Instant::now()) {
            console::note(&line);
        }
    }

    /// Prints a line above the bar.
    pub(super) fn note(&self, line: &str) {
        self.bar.suspend(|| console::note(line));
    }

    fn line_due(&mut self, done: u64, items: u64, now: Instant) -> Option<String> {
        (now >= self.next_line_at).then(|| {
            self.next_line_at = now + LINE_INTERVAL;
            let items = if items > 0 { format!(", {items} items") } else { String::new() };
            format!("{}: {} %{items}", self.step, done * 100 / self.total.max(1))
        })
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_gets_a_line_every_ten_seconds() {
        let start = Instant::now();
        let mut progress = Progress::new("importing", 200);
        assert_eq!(progress.line_due(10, 1, start), None);
        let later = Instant::now() + LINE_INTERVAL;
        assert_eq!(progress.line_due(50, 7, later).unwrap(), "importing: 25 %, 7 items");
        assert_eq!(progress.line_due(60, 8, later + LINE_INTERVAL / 2), None);
    }
}
