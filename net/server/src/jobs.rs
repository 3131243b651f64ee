//! The jobs that a cluster's nodes report.

use forebay_core::message::ErrorCode;
use forebay_core::size::{ByteSize, duration};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_services::scheduler::JobStatus;
use serde::{Deserialize, Serialize};

use crate::admin_client::survey::{Survey, SurveyedNode};
use crate::admin_client::{try_ask, unexpected};
use crate::exit::{Exit, Failure};

/// A job is shown as stalled after this time. The alert `ForebayJobStalled` waits longer.
pub const STALLED_SECONDS: u64 = 60;

/// The background work of a node, or of a cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Jobs {
    pub jobs: Vec<JobStatus>,
    /// Those that did not fit in a node's report.
    pub omitted_jobs: usize,
    /// Services that are failing or were restarted, and nodes whose jobs are unknown.
    pub problems: Vec<String>,
    /// In one node's report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<Usage>,
}

/// A node's disk use and archive lag.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Of its pages and WALs.
    pub(crate) used_bytes: u64,
    /// On its fullest drive.
    pub(crate) free_bytes: Option<u64>,
    pub(crate) archive_lag_seconds: Option<u64>,
}

impl Jobs {
    pub const COLUMNS: [&str; 8] =
        ["table", "job", "target", "done", "ranges left", "rate", "time left", "state"];

    /// Asks all nodes at once.
    pub fn gather(survey: &Survey) -> Jobs {
        Jobs::gather_by_node(survey).0
    }

    /// Also returns each node's usage, or why the node has sent no report.
    pub(crate) fn gather_by_node(survey: &Survey) -> (Jobs, Vec<Result<Option<Usage>, Failure>>) {
        let (mut all, mut nodes) = (Jobs::default(), Vec::new());
        std::thread::scope(|scope| {
            let asked =
                Vec::from_iter(survey.nodes.iter().map(|it| (it, scope.spawn(move || ask(it)))));
            for (node, thread) in asked {
                let reported = thread.join().unwrap_or_else(|it| std::panic::resume_unwind(it));
                let Jobs { jobs, omitted_jobs, problems, usage } = match reported {
                    Ok(report) => report,
                    Err(why) => {
                        all.problems.push(format!(
                            "{}: its jobs are unknown: {}",
                            node.name(),
                            why.message
                        ));
                        nodes.push(Err(why));
                        continue;
                    }
                };
                nodes.push(Ok(usage));
                all.jobs.extend(jobs);
                all.omitted_jobs += omitted_jobs;
                all.problems.extend(problems.iter().map(|it| format!("{}: {it}", node.name())));
            }
        });
        all.jobs = JobStatus::combine(all.jobs);
        all.jobs.sort_by_key(|job| job.stalled_seconds < STALLED_SECONDS);
        (all, nodes)
    }
}

fn ask(node: &SurveyedNode) -> Result<Jobs, Failure> {
    if node.is_down {
        return Err(Failure::new(Exit::Unreachable, "it does not respond"));
    }
    let send = || try_ask(node.shards[0], &AdminCommand::Jobs);
    match send().or_else(|it| if it.code == Some(ErrorCode::Overloaded) { send() } else { Err(it) })
    {
        // A node publishes nothing during its recovery.
        Ok(AdminAnswer::Jobs(json)) if json.is_empty() => Ok(Jobs::default()),
        Ok(AdminAnswer::Jobs(json)) => {
            serde_json::from_str(&json).map_err(|it| Failure::new(Exit::Other, it.to_string()))
        }
        Ok(_) => Err(unexpected(node.shards[0])),
        Err(it) => Err(it.failure),
    }
}

/// A row under [`Jobs::COLUMNS`].
pub fn cells(job: &JobStatus) -> Vec<String> {
    let is_stalled = job.stalled_seconds >= STALLED_SECONDS;
    let state = match job.error {
        _ if is_stalled => format!("stalled for {}", duration(job.stalled_seconds as f64)),
        Some(_) => "retrying".to_owned(),
        None if job.is_behind => "catching up".to_owned(),
        None if job.bytes == 0 => "waiting".to_owned(),
        None => "running".to_owned(),
    };
    let time_left = job.seconds_left.filter(|_| !is_stalled).map(|it| duration(it as f64));
    vec![
        job.table.clone(),
        job.kind.clone(),
        job.target.clone(),
        format!("{} %", (((1.0 - job.share_left) * 100.0) as u8).min(99)),
        job.ranges.to_string(),
        format!("{}/s", ByteSize(job.bytes_per_second)),
        time_left.unwrap_or_else(|| "unknown".to_owned()),
        state,
    ]
}

/// Why the job's last step failed.
pub fn error_line(job: &JobStatus) -> Option<String> {
    let name = format!("{} {} {}", job.table, job.kind, job.target);
    job.error.as_ref().map(|error| format!("{}: {error}", name.trim_end()))
}
