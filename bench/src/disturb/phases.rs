//! The disturbances. Each is what an operator would type, so that any release of the server can be measured.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::cluster::{BUCKET, NODES, Subject};
use super::report::DisturbResults;
use super::{TABLE, light, overload};
use crate::compare::statistics::quotient;
use crate::error::BenchError;
use crate::protocols::Target;
use crate::runner::production::create_index;
use crate::runner::tables;

/// The table that a restore creates, and that the deletion removes.
const RESTORED: &str = "restored";
/// A shorter window has too few operations for a p99. `--duration` can lower this.
const WINDOW_SECONDS_MIN: u64 = 5;
/// A shard that has dropped a replica begins a checkpoint within 30 s.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(40);
/// The tables that `many-tables` creates in its window, one after the other.
const MEASURED_TABLES: u32 = 50;
/// The tables that its preparation creates at once.
const CREATIONS_IN_FLIGHT: usize = 16;

/// A phase of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Phase {
    /// Only the light client runs; this is the baseline
    Calm,
    /// A second client offers a multiple of the peak rate of Puts
    Overload,
    /// The table gets one more global index
    Backfill,
    /// The table is backed up
    Backup,
    /// The nodes export the table
    Export,
    /// The table is restored from the archive into a new table
    Restore,
    /// A fourth node joins, and rebuilds the replicas of a drained node
    Rebuild,
    /// The table's largest partition is split
    Split,
    /// A restored copy of the table is deleted
    Deletion,
    /// Tables are created while --tables others exist
    ManyTables,
    /// A node is killed, and stays down
    NodeDeath,
}

impl Phase {
    /// As in `--phases`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Phase::Calm => "calm",
            Phase::Overload => "overload",
            Phase::Backfill => "backfill",
            Phase::Backup => "backup",
            Phase::Export => "export",
            Phase::Restore => "restore",
            Phase::Rebuild => "rebuild",
            Phase::Split => "split",
            Phase::Deletion => "deletion",
            Phase::ManyTables => "many-tables",
            Phase::NodeDeath => "node-death",
        }
    }
}

/// Prepares a phase, measures it, and leaves the cluster idle.
pub(super) async fn run<T: Target<Codec: Send>>(
    phase: Phase,
    subject: &Subject<'_>,
    target: &Arc<T>,
    results: &mut DisturbResults,
) -> Result<(), BenchError> {
    let (args, cluster) = (subject.args, &subject.cluster);
    let natives = Vec::from_iter(cluster.natives().iter().map(ToString::to_string));
    let command = |words: String| cluster.client(&words).map(drop);
    // The new table's own jobs, such as its first copy into the archive, continue after the command.
    let restore = || {
        command(format!("restore {TABLE} --to {RESTORED} --time now"))?;
        subject.settle()
    };
    let mut window = Window { phase, subject, results };
    match phase {
        Phase::Calm => {
            subject.runner.step("measuring calm");
            subject.runner.windows.begin(phase.name());
            tokio::time::sleep(Duration::from_secs(args.duration_s)).await;
            subject.runner.windows.end();
            return Ok(());
        }
        Phase::Overload => {
            let peak = args.peak.or(overload::peak(&results.peak_trials));
            let peak = peak.expect("the peak was given or found");
            results.overload = Some(overload::run(subject, target, peak).await?);
        }
        Phase::Backfill => {
            let field = args.indexes + 1;
            window.measure(async { command(create_index(field)) }).await?;
            // Later phases are to have calm's workload.
            command(format!("index drop {TABLE} by-field{field} --yes"))?;
        }
        Phase::Backup => {
            window.measure(async { command(format!("backup create {TABLE} disturb")) }).await?;
        }
        Phase::Export => {
            let export = format!("export {TABLE} s3://{BUCKET}/{TABLE}");
            window.measure(async { command(export) }).await?;
        }
        Phase::Restore => window.measure(async { restore() }).await?,
        Phase::Rebuild => {
            // The first node stays, because it serves the API.
            let rebuild = async {
                cluster.admin(["join", &natives[NODES], "--node", &natives[0]])?;
                cluster.admin(["drain", &natives[NODES - 1]]).map(drop)
            };
            window.measure(rebuild).await?;
        }
        Phase::Split => {
            let split = async {
                cluster.admin(["split", "--node", &natives[0], "--table", TABLE]).map(drop)
            };
            window.measure(split).await?;
        }
        Phase::Deletion => {
            if !args.runs(Phase::Restore) {
                subject.runner.step("restoring a table to delete");
                restore()?;
            }
            let delete = async {
                command(format!("tables delete {RESTORED} --yes"))?;
                let (began, before) = (Instant::now(), cluster.metrics()?);
                let obstacle = || {
                    // A node lists the pages to free only in its next checkpoint. A drained node has neither.
                    let mut nodes = cluster.metrics()?.into_iter().zip(&before);
                    let is_unlisted = nodes.any(|(now, it)| {
                        now.shard("members") > 0.0 && now.grown(it, "checkpoint_number") == 0.0
                    });
                    if is_unlisted && began.elapsed() < CHECKPOINT_WAIT_MAX {
                        return Ok(Some("a node has not checkpointed".to_owned()));
                    }
                    subject.pages_to_free()
                };
                subject.wait_for("waiting for the deletion", obstacle)
            };
            window.measure(delete).await?;
        }
        Phase::ManyTables => {
            subject.runner.step(&format!("creating {} tables", args.tables));
            create_tables(subject, 0..args.tables, CREATIONS_IN_FLIGHT).await?;
            subject.settle()?;
            let more = args.tables..args.tables + MEASURED_TABLES;
            window.measure(create_tables(subject, more, 1)).await?;
        }
        Phase::NodeDeath => {
            // The node with the most groups may lead none that the light client uses.
            let before = cluster.metrics()?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let nodes = cluster.metrics()?.into_iter().zip(&before);
            let received =
                Vec::from_iter(nodes.map(|(now, it)| now.grown(it, "requests_total") as u64));
            // The first node stays, because it serves the API.
            let (requests, pid) =
                received.iter().zip(cluster.pids()).skip(1).max().expect("three nodes run");
            let share = quotient(*requests as f64, received.iter().sum::<u64>() as f64);
            window.results.killed_node_share = Some(share);
            subject.runner.step(&format!(
                "killing a node that receives {:.0} % of the requests",
                100.0 * share
            ));
            let death = async {
                forebay_launcher::signal_pid(pid, "KILL");
                tokio::time::sleep(Duration::from_secs(args.duration_s)).await;
                Ok(())
            };
            // No phase follows, so the cluster need not become idle.
            return window.measure(death).await;
        }
    }
    subject.settle()
}

/// The measured part of a phase.
struct Window<'a> {
    phase: Phase,
    subject: &'a Subject<'a>,
    results: &'a mut DisturbResults,
}

impl Window<'_> {
    async fn measure(
        &mut self,
        disturbance: impl Future<Output = Result<(), BenchError>>,
    ) -> Result<(), BenchError> {
        let (name, subject) = (self.phase.name(), self.subject);
        subject.runner.step(&format!("measuring {name}"));
        subject.runner.windows.begin(name);
        let began = Instant::now();
        disturbance.await?;
        let took = began.elapsed();
        self.results.took_s.insert(name, took.as_secs_f64());
        // The operations that the disturbance delayed last must end in an interval of this window.
        let shortest = Duration::from_secs(WINDOW_SECONDS_MIN.min(subject.args.duration_s));
        tokio::time::sleep(shortest.saturating_sub(took).max(2 * light::INTERVAL)).await;
        subject.runner.windows.end();
        subject.runner.step(&format!("{name} took {:.1} s", took.as_secs_f64()));
        Ok(())
    }
}

/// Creates empty tables of one partition.
async fn create_tables(
    subject: &Subject<'_>,
    numbers: Range<u32>,
    in_flight: usize,
) -> Result<(), BenchError> {
    let client = tables::connect(&subject.cluster).await?.with_request_timeout(tables::CREATE_MAX);
    let mut creators = JoinSet::new();
    for first in 0..in_flight {
        let (client, own) = (client.clone(), numbers.clone().skip(first).step_by(in_flight));
        creators.spawn(async move {
            for number in own {
                tables::create_patiently(&client, &format!("empty-{number}"), 1).await?;
            }
            Ok(())
        });
    }
    creators.join_all().await.into_iter().collect()
}
