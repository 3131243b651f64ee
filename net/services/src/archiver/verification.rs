//! Verifies one table with its [reference replica](forebay_archive::Reference), and acts on the result.

use std::time::Duration;

use forebay_archive::{
    Archive, Error, Request, TableKey, Timeline, Unsnapshotted, Verification, Work, micros,
};

/// When a verification also writes a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotPolicy {
    /// When the records since the last one have reached its size, and at least this size.
    pub log_bytes_min: u64,
    /// When the last one, or else the first restorable time, is this old.
    pub age_max: Duration,
}

impl Default for SnapshotPolicy {
    fn default() -> SnapshotPolicy {
        SnapshotPolicy { log_bytes_min: 16 << 20, age_max: Duration::from_secs(7 * 86_400) }
    }
}

impl SnapshotPolicy {
    fn is_due(&self, since: Unsnapshotted) -> bool {
        since.log_bytes >= self.log_bytes_min.max(since.snapshot_bytes)
            || since.age_micros >= micros(self.age_max)
    }
}

/// How to verify. The default reads what a restore of the latest time needs, and writes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyOptions {
    /// Also read every older segment and snapshot, and the table's backups.
    pub reads_everything: bool,
    /// Except for the snapshots and backups that were read in full after this time.
    pub read_since_micros: Option<u64>,
    /// Store the result and findings, and ask the pumps for a new base where records are lost.
    pub stores_result: bool,
    /// Write a snapshot if one is due.
    pub snapshots: Option<SnapshotPolicy>,
}

/// Verifies a table. It needs no cluster. An error means that the verification could not be finished; what is wrong
/// with the table is in the result.
pub async fn verify(
    archive: &Archive,
    table: TableKey,
    options: VerifyOptions,
) -> Result<Verification, Error> {
    verify_with(archive, table, options, None).await
}

/// The same. With `work`, all nodes share a large table, and a call after an error continues where that one ended.
pub async fn verify_with(
    archive: &Archive,
    table: TableKey,
    options: VerifyOptions,
    work: Option<&Work>,
) -> Result<Verification, Error> {
    let mut reference = archive.reference(table, options.stores_result, work).await?;
    if options.reads_everything {
        Box::pin(reference.read_everything(options.read_since_micros)).await?;
    }
    match options.snapshots {
        Some(policy) => reference.rebuild(Some(&|since| policy.is_due(since))).await?,
        None => reference.rebuild(None).await?,
    }
    let (mut result, timeline) = reference.finish();
    if options.reads_everything {
        result.everything_read_micros = Some(result.finished_micros);
    } else if let Some(last) = archive.table_folder(table).last_verification().await? {
        // Nothing has looked at these objects since.
        result.problems.extend(last.backup_problems.iter().cloned());
        (result.backup_problems, result.unread) = (last.backup_problems, last.unread);
        result.everything_read_micros = last.everything_read_micros;
    }
    if options.stores_result {
        request_bases(archive, &timeline).await?;
        archive.table_folder(table).put_verification(&result).await?;
    }
    if let Some(work) = work {
        // Maintenance deletes what stays.
        let _ = work.clear().await;
    }
    Ok(result)
}

/// Asks the pumps to replace the table's broken runs, and withdraws the requests that they have met.
pub(super) async fn request_bases(archive: &Archive, timeline: &Timeline) -> Result<(), Error> {
    let (TableKey { cluster, id }, mut broken) = (timeline.table, timeline.broken_runs());
    if !broken.is_empty() {
        // A hole counts only if a listing that began after it was seen does not fill it.
        let confirmed = archive.timeline(timeline.table).await?.broken_runs();
        broken.retain(|run| confirmed.contains(run));
    }
    for request in archive.folder(cluster).requests().await? {
        if let Request::NewBase { table, run } = request
            && table == id
        {
            match broken.iter().position(|it| *it == run) {
                Some(at) => _ = broken.remove(at),
                None => archive.folder(cluster).delete_request(request).await?,
            }
        }
    }
    for run in broken {
        tracing::warn!(table = id, run.group, "archived records are lost; requesting a new base");
        archive.folder(cluster).put_request(Request::NewBase { table: id, run }).await?;
    }
    Ok(())
}
