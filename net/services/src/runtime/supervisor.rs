//! Restarts a service that fails or panics, and remembers that for operators.
//!
//! A service keeps nothing that a restart needs, so the supervisor just calls it again. The pause doubles while the
//! failures follow each other closely.

use forebay_core::plural::counted;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// After a run of this length, the next failure counts as a first one.
const STABLE_RUN: Duration = Duration::from_secs(60);
/// How long a failure is shown.
const SHOWN: Duration = Duration::from_secs(3_600);

/// One service's failures.
#[derive(Debug, Default)]
struct Failures {
    count: u64,
    last_at: Duration,
    last_cause: String,
}

/// The recent failures of a process's services, by name.
#[derive(Debug, Default)]
pub struct Supervisor(Mutex<BTreeMap<&'static str, Failures>>);

impl Supervisor {
    fn failures(&self) -> MutexGuard<'_, BTreeMap<&'static str, Failures>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `service` until it returns `Ok`. After each failure, `wait` gets the problem and the pause.
    pub fn run(
        &self,
        name: &'static str,
        elapsed: impl Fn() -> Duration,
        mut wait: impl FnMut(String, Duration),
        mut service: impl FnMut() -> Result<(), String>,
    ) {
        let mut pause = Duration::ZERO;
        loop {
            let began = elapsed();
            let cause = match catch_unwind(AssertUnwindSafe(&mut service)) {
                Ok(Ok(())) => return,
                Ok(Err(cause)) => cause,
                Err(panic) => {
                    let text = panic.downcast_ref::<String>().map(String::as_str);
                    let text = text.or(panic.downcast_ref::<&str>().copied());
                    format!("it panicked: {}", text.unwrap_or("see the log"))
                }
            };
            let now = elapsed();
            pause = if now >= began + STABLE_RUN {
                PAUSE_MIN
            } else {
                (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX)
            };
            let problem =
                format!("the thread {name} has failed ({cause}), and restarts in {pause:?}");
            tracing::error!("{problem}");
            self.note_failure(name, cause, now);
            wait(problem, pause);
        }
    }

    /// Counts a failure.
    pub fn note_failure(&self, name: &'static str, cause: String, now: Duration) {
        let mut all = self.failures();
        let failures = all.entry(name).or_default();
        *failures = Failures { count: failures.count + 1, last_at: now, last_cause: cause };
    }

    /// A line for each service that has failed within the last hour.
    #[must_use]
    pub fn problems(&self, now: Duration) -> Vec<String> {
        let line = |(name, Failures { count, last_cause, .. }): (&&str, &Failures)| {
            format!(
                "the thread {name} has failed {}; the last cause: {last_cause}",
                counted(count, "time")
            )
        };
        self.failures().iter().filter(|(_, it)| now < it.last_at + SHOWN).map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_service_is_restarted_after_errors_and_panics_with_growing_pauses() {
        let (supervisor, now) = (Supervisor::default(), Cell::new(Duration::ZERO));
        let (mut runs, mut pauses) = (0, Vec::new());
        let service = || {
            runs += 1;
            match runs {
                ..=11 => Err("no socket".to_owned()),
                12 => {
                    now.set(STABLE_RUN);
                    panic!("a bug in run {runs}")
                }
                _ => Ok(()),
            }
        };
        supervisor.run("pump", || now.get(), |_, pause| pauses.push(pause.as_millis()), service);
        assert_eq!(
            (&pauses[..3], &pauses[9..]),
            (&[100, 200, 400][..], &[30_000, 30_000, 100][..])
        );
        let problem =
            "the thread pump has failed 12 times; the last cause: it panicked: a bug in run 12";
        assert_eq!(supervisor.problems(now.get()), [problem]);
        assert!(supervisor.problems(now.get() + SHOWN).is_empty());
    }
}
