//! The runner of all experiments on clusters. A command is a scenario: it adds only its faults and its results.
//!
//! | step | where |
//! |---|---|
//! | watch for interrupts, start the clients' threads, and show progress | [`Runner`] |
//! | create and fill tables | [`tables`], [`production`] |
//! | measure latencies by time window | [`foreground`] |
//! | write at a fixed rate, with a ledger | [`schedule`], [`load`] |
//! | inject a fault, and wait for the recovery | [`Cluster`], [`testbed`], [`observe`] |
//! | find the outage | [`gap`] |
//! | verify and report | [`keep_evidence`], [`Runner::report`], [`require_no_loss`] |

pub(crate) mod foreground;
pub(crate) mod gap;
pub(crate) mod load;
pub(crate) mod observe;
pub(crate) mod production;
pub(crate) mod schedule;
pub(crate) mod tables;
pub(crate) mod testbed;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use forebay_launcher::ledger::Verdict;
use serde::Serialize;
use tokio::runtime::{Builder, Runtime};

use crate::error::BenchError;
use crate::fleet::cluster::Cluster;
use crate::fleet::process::end_all_on_interrupt;
use crate::report::json::{write_json, write_text};
use crate::sys::{self, Hardware};
use foreground::Windows;

/// A long step is announced again this often.
const PROGRESS_EVERY: Duration = Duration::from_secs(15);

/// What every scenario runs on.
pub(crate) struct Runner {
    /// For native clients.
    pub(crate) runtime: Runtime,
    /// The time windows by which foreground loads divide their latencies.
    pub(crate) windows: Windows,
    pub(crate) began: Instant,
    report_dir: Option<PathBuf>,
    /// To the thread that repeats the current step; None suspends it.
    steps: Sender<Option<String>>,
}

impl Runner {
    /// Call it before any other thread starts. With 0 client threads, clients run on the caller's.
    pub(crate) fn start(
        client_threads: usize,
        report_dir: Option<&Path>,
    ) -> Result<Runner, BenchError> {
        end_all_on_interrupt()?;
        let runtime = match client_threads {
            0 => Builder::new_current_thread().enable_all().build(),
            threads => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
        };
        let failed = |source| BenchError::Io { what: "starting the client's threads", source };
        let began = Instant::now();
        Ok(Runner {
            runtime: runtime.map_err(failed)?,
            windows: Windows::default(),
            began,
            report_dir: report_dir.map(Path::to_owned),
            steps: repeat_long_steps(began),
        })
    }

    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Prints a line of progress, and ends the current step.
    pub(crate) fn log(&self, words: &str) {
        let _ = self.steps.send(None);
        log(self.began, words);
    }

    /// Announces a step, and repeats that while the step lasts.
    pub(crate) fn step(&self, words: &str) {
        log(self.began, words);
        let _ = self.steps.send(Some(words.to_owned()));
    }

    /// Prints the page, and publishes it.
    pub(crate) fn report(
        &self,
        name: &str,
        page: &str,
        results: &impl Serialize,
    ) -> Result<(), BenchError> {
        println!("{page}");
        self.publish(name, page, results)
    }

    /// Writes `NAME.md` and `NAME.json` into the directory of `--report`, if there is one.
    pub(crate) fn publish(
        &self,
        name: &str,
        page: &str,
        results: &impl Serialize,
    ) -> Result<(), BenchError> {
        let Some(dir) = &self.report_dir else { return Ok(()) };
        let file = format!("{name}.md");
        write_text(dir, &file, page)?;
        write_json(dir, &format!("{name}.json"), results)?;
        println!("report       {}", dir.join(file).display());
        Ok(())
    }
}

fn log(began: Instant, words: &str) {
    eprintln!("{:>6.1} s  {words}", began.elapsed().as_secs_f64());
}

/// Starts a thread that repeats the latest step while it lasts, because most steps block in a silent command.
fn repeat_long_steps(began: Instant) -> Sender<Option<String>> {
    let (sender, steps) = channel::<Option<String>>();
    std::thread::spawn(move || {
        let mut current = None;
        loop {
            match (steps.recv_timeout(PROGRESS_EVERY), &current) {
                (Ok(step), _) => current = step,
                (Err(RecvTimeoutError::Timeout), Some(step)) => {
                    log(began, &format!("  still {step}"))
                }
                (Err(RecvTimeoutError::Timeout), None) => {}
                (Err(RecvTimeoutError::Disconnected), _) => return,
            }
        }
    });
    sender
}

/// The machine that a report's results come from.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Host {
    hardware: String,
    disk: String,
}

impl Host {
    pub(crate) fn here(data_dir: &Path) -> Host {
        Host { hardware: Hardware::here().line(), disk: sys::device_of(data_dir) }
    }

    pub(crate) fn line(&self) -> String {
        format!("machine: {}; {}", self.hardware, self.disk)
    }
}

/// If the ledger was violated, prints examples, keeps the cluster's files, and returns true.
pub(crate) fn keep_evidence(verdict: &Verdict, cluster: &Cluster) -> bool {
    verdict.examples.iter().for_each(|example| eprintln!("VIOLATION: {example}"));
    let is_violated = verdict.violations() > 0;
    if is_violated {
        eprintln!("the nodes' data and logs are kept in {}", cluster.keep().display());
    }
    is_violated
}

/// Fails the command if the ledger was violated.
pub(crate) fn require_no_loss(verdict: &Verdict) -> Result<(), BenchError> {
    match verdict.violations() {
        0 => Ok(()),
        violations => Err(BenchError::LedgerViolated { violations, keys: verdict.keys }),
    }
}
