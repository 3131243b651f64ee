//! Performs the tasks of large jobs, on every node. [`forebay_archive::Work`] explains how jobs make them.

use std::sync::Arc;

use forebay_archive::{Archive, ArchiveTask, Part, StageCache};
use forebay_core::archive::{ObjectFault, TaskFault};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::access::on_job_thread;
use super::restore::ranges;
use super::rollback::RollbackTask;
use super::transfer::{Buckets, ExportTask, ImportTask};
use super::worker::Connect;
use super::{Access, Result, SystemClient, of_job};
pub use crate::archiver::Coordinator;
use crate::archiver::{Shards, take_tasks};
use crate::scheduler::Job;

/// The stored form. Later releases must read it.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Task {
    /// Loads a range into the closed table with this name and id.
    Load { table: (String, u64), part: Part },
    /// Reads the count and digest of that table's items. `check` tells one verification from another.
    Digest { table: (String, u64), hashes: (u64, u64), check: u64 },
    /// Writes a range's data files.
    Export(Box<ExportTask>),
    /// Sorts or loads an import's items.
    Import(Box<ImportTask>),
    /// Compares some keys of a live table with an earlier state, and writes the differences.
    Rollback(Box<RollbackTask>),
    #[serde(untagged)]
    Archive(ArchiveTask),
}

/// Runs a node's tasks on a real archive, each on a thread of its own. Never returns.
pub async fn serve_tasks(
    own: &Shards,
    connect: Connect,
    access: &Access,
    allowed_buckets: &[String],
) {
    let run = async |folder: String, number: u32, job: Job, cache: StageCache| {
        let connect = Arc::clone(&connect);
        let buckets = Buckets { access: access.clone(), allowed: allowed_buckets.to_vec() };
        let work = async move |archive: Archive, job: Job| {
            perform(&archive, &connect(), Some((&buckets, &job)), &folder, number, &cache).await
        };
        on_job_thread(access, &job, work).await.map_err(failure)
    };
    take_tasks(own, access.settings.verify_bytes_per_second, run).await;
}

/// The same on this thread, for tests and the simulator.
pub async fn run_tasks(own: &Shards, cluster: &SystemClient, archive: &Archive) {
    let run = async |folder: String, number: u32, _: Job, cache: StageCache| {
        perform(archive, cluster, None, &folder, number, &cache).await.map_err(failure)
    };
    take_tasks(own, u64::MAX, run).await;
}

/// Performs a task and stores its result, unless it has one.
pub(crate) async fn perform(
    archive: &Archive,
    cluster: &SystemClient,
    node: Option<(&Buckets, &Job)>,
    folder: &str,
    number: u32,
    cache: &StageCache,
) -> Result<()> {
    let archive = &archive.patient();
    let node = || node.expect("only a real node has exports and imports");
    let result = match archive.task(folder, number).await.map_err(of_job)? {
        None => return Ok(()),
        Some(Task::Archive(task)) => task.perform(archive, cache).await.map_err(of_job)?,
        Some(Task::Export(task)) => Box::pin(task.perform(archive, node().0)).await?,
        Some(Task::Import(task)) => {
            Box::pin(task.perform(archive, cluster, node().0, node().1)).await?
        }
        Some(Task::Rollback(task)) => json!(Box::pin(task.perform(archive, cluster)).await?),
        Some(Task::Load { table, part }) => {
            json!(ranges::load(archive, cluster, &table, &part).await?)
        }
        Some(Task::Digest { table, hashes, .. }) => {
            json!(ranges::digest(cluster, &table, hashes).await?)
        }
    };
    archive.put_result(folder, number, &result).await.map_err(of_job)
}

/// [`of_job`] gives the fault back to the coordinator.
pub(crate) fn failure(
    BackupError { fault, message, object }: BackupError,
) -> (TaskFault, String, ObjectFault) {
    let fault = match fault {
        BackupFault::Unavailable | BackupFault::TableInUse => TaskFault::Unavailable,
        BackupFault::DiskFull => TaskFault::DiskFull,
        BackupFault::Corrupt => TaskFault::Corrupt,
        _ => TaskFault::Invalid,
    };
    (fault, message, object)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each line is the body of an object `tasks/0` that release 0.3.0 wrote. Never change the file.
    #[test]
    fn stored_tasks_of_imports_exports_and_restores_keep_their_fields() {
        for stored in include_str!("version-15.txt").lines() {
            let tasks: Vec<Task> = serde_json::from_str(stored).unwrap();
            assert_eq!(json!(tasks), stored.parse::<serde_json::Value>().unwrap());
        }
    }
}
