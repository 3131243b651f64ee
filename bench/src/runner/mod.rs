//! The steps of every measurement on a running cluster. A command adds only its faults and its results.
//!
//! | step | where |
//! |---|---|
//! | start the cluster and the clients' threads | [`Cluster::start_of`], [`runtime`] |
//! | create and fill tables | [`tables`], [`production`] |
//! | measure latencies by time window | [`foreground`] |
//! | write at a fixed rate, with a ledger | [`schedule`], [`load`] |
//! | inject a fault, and wait for the recovery | [`Cluster`], [`observe`] |
//! | find the outage | [`gap`] |
//! | verify and report | [`keep_evidence`], [`publish`], [`require_no_loss`] |

pub(crate) mod foreground;
pub(crate) mod gap;
pub(crate) mod load;
pub(crate) mod observe;
pub(crate) mod production;
pub(crate) mod schedule;
pub(crate) mod tables;

use std::path::Path;

use forebay_launcher::ledger::Verdict;
use tokio::runtime::{Builder, Runtime};

use crate::error::BenchError;
use crate::fleet::cluster::Cluster;
use crate::report::json::{write_json, write_text};

/// A runtime for native clients. With 0 threads, they run on the caller's.
pub(crate) fn runtime(threads: usize) -> Result<Runtime, BenchError> {
    let built = match threads {
        0 => Builder::new_current_thread().enable_all().build(),
        _ => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    };
    built.map_err(|source| BenchError::Io { what: "starting the client's threads", source })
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

/// Writes `NAME.md` and `NAME.json` into the directory of `--report`, if there is one.
pub(crate) fn publish(
    dir: Option<&Path>,
    name: &str,
    page: &str,
    results: &impl serde::Serialize,
) -> Result<(), BenchError> {
    let Some(dir) = dir else { return Ok(()) };
    let file = format!("{name}.md");
    write_text(dir, &file, page)?;
    write_json(dir, &format!("{name}.json"), results)?;
    println!("report       {}", dir.join(file).display());
    Ok(())
}

/// Fails the command if the ledger was violated.
pub(crate) fn require_no_loss(verdict: &Verdict) -> Result<(), BenchError> {
    match verdict.violations() {
        0 => Ok(()),
        violations => Err(BenchError::LedgerViolated { violations, keys: verdict.keys }),
    }
}
