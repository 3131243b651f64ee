//! Starts a node's background threads under the supervisor, and publishes the state of their jobs.

use std::cmp::Reverse;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use forebay_net::node::Node;
use forebay_services::host::runtime;
use forebay_services::supervisor::Supervisor;

use crate::address::local;
use crate::admin_client::transport::scheduler_of;
use crate::exit::Failure;
use crate::jobs::{Jobs, Usage};

const PUBLISH_INTERVAL: Duration = Duration::from_millis(500);
/// A node reports so many jobs, so that they fit in one response.
const JOBS_MAX: usize = 500;
const ERROR_BYTES_MAX: usize = 500;
/// The services nest large futures, and a stack overflow would abort the node. Unused pages cost nothing.
const STACK_BYTES: usize = 8 << 20;

static SUPERVISOR: LazyLock<Supervisor> = LazyLock::new(Supervisor::default);

/// Runs `work` on a new thread, in the current span, until it returns `Ok`. The result disconnects then. `report` gets
/// the problem after each failure, and None at the restart.
pub(super) fn spawn(
    name: &'static str,
    report: impl Fn(Option<String>) + Clone + Send + 'static,
    mut work: impl FnMut() -> Result<(), Failure> + Send + 'static,
) -> Receiver<()> {
    let ((running, ended), span, not_started) =
        (channel(), tracing::Span::current(), report.clone());
    let builder = std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
    let spawned = builder.spawn(move || {
        let (_running, _span): (Sender<()>, _) = (running, span.entered());
        let wait = |problem, pause| {
            report(Some(problem));
            std::thread::sleep(pause);
            report(None);
        };
        SUPERVISOR.run(name, || runtime().elapsed(), wait, || work().map_err(|it| it.message));
    });
    if let Err(error) = spawned {
        let problem = format!(
            "cannot start the thread {name} ({error}); raise the limit on threads, and restart the node"
        );
        tracing::error!("{problem}");
        SUPERVISOR.note_failure(name, problem.clone(), runtime().elapsed());
        not_started(Some(problem));
    }
    ended
}

/// Passes each node's jobs and problems to its first shard, for metrics and `forebay jobs`.
#[derive(Default)]
pub(super) struct Publisher {
    published_at: Option<Instant>,
}

impl Publisher {
    /// It is cheap to call often.
    pub(super) fn step(&mut self, nodes: &[&Node]) {
        if self.published_at.is_none_or(|at| at.elapsed() >= PUBLISH_INTERVAL) {
            self.published_at = Some(Instant::now());
            nodes.iter().copied().for_each(publish);
        }
    }
}

fn publish(node: &Node) {
    let shards = Vec::from_iter(node.native_addrs().iter().copied().map(local));
    let (now, metrics) = (runtime().elapsed(), &node.metrics()[0]);
    let (mut jobs, mut problems) = (scheduler_of(&shards).statuses(now), SUPERVISOR.problems(now));
    jobs.sort_by_key(|job| Reverse((job.stalled_seconds, job.bytes)));
    metrics.jobs.set(jobs.len() as u64);
    metrics.jobs_behind.set(jobs.iter().filter(|job| job.is_behind).count() as u64);
    metrics.job_stalled_seconds.set(jobs.first().map_or(0, |job| job.stalled_seconds));
    metrics.services_restarted.set(problems.len() as u64);
    for role in node.roles() {
        let health = role.health();
        let reason = health.reason.filter(|_| !health.ready);
        problems.extend(reason.map(|reason| format!("{}: {reason}", role.role())));
        if role.role() == "archive" {
            let of_backups =
                serde_json::from_value::<Vec<String>>(role.status()["backup_problems"].take());
            problems.extend(of_backups.unwrap_or_default());
        }
    }
    let omitted_jobs = jobs.len().saturating_sub(JOBS_MAX);
    jobs.truncate(JOBS_MAX);
    for error in jobs.iter_mut().filter_map(|job| job.error.as_mut()).chain(&mut problems) {
        error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
    }
    let json =
        serde_json::to_string(&Jobs { jobs, omitted_jobs, problems, usage: Some(usage(node)) });
    metrics.publish_jobs(json.expect("plain data serializes"));
}

fn usage(node: &Node) -> Usage {
    let (shards, archive) =
        (node.metrics(), node.roles().into_iter().find(|it| it.role() == "archive"));
    let used = shards.iter().map(|it| {
        it.pages_file_bytes.get().saturating_sub(it.pages_returned_bytes.get())
            + it.log_capacity_bytes.get()
    });
    Usage {
        used_bytes: used.sum(),
        free_bytes: shards
            .iter()
            .map(|it| it.disk_available_bytes.get())
            .filter(|it| *it > 0)
            .min(),
        archive_lag_seconds: archive.and_then(|it| it.status()["lag_seconds"].as_u64()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_panics_is_reported_and_runs_again() {
        let ((report, reported), mut runs) = (channel(), 0);
        let work = move || {
            runs += 1;
            assert!(runs > 1, "a bug");
            Ok(())
        };
        spawn("flaky", move |problem| report.send(problem).unwrap(), work).recv().unwrap_err();
        let problem = "the thread flaky has failed (it panicked: a bug), and restarts in 100ms";
        assert_eq!(Vec::from_iter(reported), [Some(problem.to_owned()), None]);
        assert!(SUPERVISOR.problems(runtime().elapsed()).concat().contains("flaky"));
    }
}
