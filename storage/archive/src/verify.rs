//! The reference replica: rebuilds a table from the archive alone, and compares each partition with the digest that
//! its leader logged. The same pass writes the next snapshot, which is published only if nothing differs.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::findings::{Finding, Mismatch};
use crate::index::Index;
use crate::layout::{Folder, TableKey};
use crate::replay::Source;
use crate::requests::Request;
use crate::run::{Break, GapCause, Run};
use crate::runtime::micros;
use crate::snapshot::Totals;
use crate::timeline::Timeline;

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

/// How to verify. The default reads what a restore of the latest time needs, and writes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyOptions {
    /// Also read every older segment and snapshot, and the table's backups.
    pub reads_everything: bool,
    /// Store the result and findings, and ask the pumps for a new base where records are lost.
    pub stores_result: bool,
    /// Write a snapshot if one is due.
    pub snapshots: Option<SnapshotPolicy>,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// When it ended.
    pub finished_micros: u64,
    /// When a verification last read everything.
    pub everything_read_micros: Option<u64>,
    /// The time that it rebuilt, which for an idle table is that of its last records; None if no time is restorable.
    pub time_micros: Option<u64>,
    /// The stored size of the segments from the hour of that time on. Earlier releases do not store it.
    #[serde(default)]
    pub recent_log_bytes: u64,
    /// Of the items then.
    pub totals: Totals,
    /// The partitions then.
    pub partitions: u64,
    /// Those with a live digest to compare. The others have logged no checkpoint since their base or the snapshot.
    pub compared_partitions: u64,
    /// Including earlier ones that no operator has cleared.
    pub mismatches: Vec<Mismatch>,
    /// Missing, corrupt and conflicting objects, as messages.
    pub problems: Vec<String>,
}

impl Verification {
    /// Whether it found nothing wrong.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.mismatches.is_empty() && self.problems.is_empty()
    }
}

impl Timeline {
    /// The time of the last snapshot, or else the first restorable one; None if no newer snapshot can be written.
    pub(crate) fn unsnapshotted_since_micros(&self) -> Option<u64> {
        let since = self.index.snapshots.last().map(|it| it.name.micros).or(self.earliest_micros());
        since.filter(|_| since < self.latest_micros() && self.mismatches().is_empty())
    }
}

/// One verification's state.
struct Verifier<'a> {
    archive: &'a Archive,
    options: VerifyOptions,
    timeline: Timeline,
    result: Verification,
}

impl Archive {
    /// Verifies a table. It needs no cluster. An error means that the verification could not be finished; what is wrong
    /// with the table is in the result.
    pub async fn verify(
        &self,
        table: TableKey,
        options: VerifyOptions,
    ) -> Result<Verification, Error> {
        let shared = self.heartbeats(table.cluster, 0).await?;
        let kept = self.kept_heartbeats(table).await?;
        let timeline = self.logged_timeline(table, &mut self.stored_index(table).await?).await?;
        let result = Verification::default();
        let mut verifier = Verifier { archive: self, options, timeline, result };
        if options.reads_everything {
            verifier.read_everything().await?;
        }
        // Each finding moves the latest restorable time back, or rules out a snapshot.
        while let Some(finding) = verifier.rebuild().await? {
            if !verifier.record(finding).await? {
                break;
            }
        }
        let Verifier { timeline, mut result, .. } = verifier;
        let timeline = timeline.with_heartbeats([&*shared, &kept]);
        result.recent_log_bytes = timeline.index.log_bytes_since(result.time_micros.unwrap_or(0));
        result.mismatches = timeline.mismatches();
        result.problems.extend(timeline.problems());
        result.finished_micros = self.runtime.now_micros();
        result.everything_read_micros = match options.reads_everything {
            true => Some(result.finished_micros),
            false => self.last_verification(table).await?.and_then(|it| it.everything_read_micros),
        };
        if options.stores_result {
            self.request_bases(&timeline).await?;
            self.put_version(&table.folder(Folder::Verifications), &result).await?;
            self.prune(&table.folder(Folder::Verifications)).await?;
        }
        Ok(result)
    }

    /// The newest stored result.
    pub async fn last_verification(&self, table: TableKey) -> Result<Option<Verification>, Error> {
        match self.newest(&table.folder(Folder::Verifications)).await {
            Err(Error::Corrupt { .. } | Error::Missing { .. }) => Ok(None),
            result => result,
        }
    }

    /// Asks the pumps to replace the table's broken runs, and withdraws the requests that they have met.
    pub(crate) async fn request_bases(&self, timeline: &Timeline) -> Result<(), Error> {
        let (TableKey { cluster, id }, mut broken) = (timeline.table, timeline.broken_runs());
        if !broken.is_empty() {
            // A hole counts only if a listing that began after it was seen does not fill it.
            let confirmed = self.timeline(timeline.table).await?.broken_runs();
            broken.retain(|run| confirmed.contains(run));
        }
        for request in self.requests(cluster).await? {
            if let Request::NewBase { table, run } = request
                && table == id
            {
                match broken.iter().position(|it| *it == run) {
                    Some(at) => _ = broken.remove(at),
                    None => self.delete(&request.path(cluster)).await?,
                }
            }
        }
        for run in broken {
            tracing::warn!(
                table = id,
                run.group,
                "archived records are lost; requesting a new base"
            );
            self.put(&Request::NewBase { table: id, run }.path(cluster), &[]).await?;
        }
        Ok(())
    }
}

impl Verifier<'_> {
    /// Rebuilds the latest restorable time. Returns what prevented that.
    async fn rebuild(&mut self) -> Result<Option<Finding>, Error> {
        let Some(time_micros) = self.timeline.latest_micros() else { return Ok(None) };
        let source = match Source::scan(self.archive, &self.timeline, time_micros).await {
            Ok(source) => source,
            Err(error) => return break_of(error).map(Some),
        };
        let error = match self.compare(&source, time_micros).await {
            Ok(()) => return Ok(None),
            Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) => error,
            Err(error) => return Err(error),
        };
        // The error may instead be about a chunk that this pass has written.
        let (Error::Missing { path } | Error::Corrupt { path, .. }) = &error else {
            return Err(error);
        };
        match self.timeline.plan(time_micros)?.snapshot.map(|snapshot| snapshot.name) {
            Some(name) if path.contains(&name.to_string()) => {
                Ok(Some(Finding::Snapshot { name, error: error.to_string() }))
            }
            _ => Err(error),
        }
    }

    async fn compare(&mut self, source: &Source, time_micros: u64) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        let mut items = source.items(&[]).await?;
        let snapshot = match self.is_snapshot_due(source, time_micros) {
            true => Some(source.write_chunks(&mut items, &table.folder(Folder::Chunks)).await?),
            false => None,
        };
        while items.next_batch().await?.is_some() {}

        let comparisons: Vec<_> = items.comparisons().collect();
        (self.result.time_micros, self.result.totals) = (Some(time_micros), items.plain_totals);
        self.result.partitions = comparisons.len() as u64;
        self.result.compared_partitions = comparisons.iter().flatten().count() as u64;
        for mismatch in comparisons.into_iter().flatten().filter_map(Result::err) {
            tracing::error!(table = table.id, %mismatch, "a partition differs from the archive");
            self.record(Finding::Mismatch(mismatch)).await?;
        }
        match snapshot {
            Some(snapshot) if self.timeline.mismatches().is_empty() => {
                archive.put_json(&table.path(Folder::Snapshots, snapshot.name), &snapshot).await
            }
            Some(snapshot) => archive.clear(&table.path(Folder::Chunks, snapshot.name)).await,
            None => Ok(()),
        }
    }

    fn is_snapshot_due(&self, source: &Source, time_micros: u64) -> bool {
        let Some(policy) = self.options.snapshots else { return false };
        let last = self.timeline.index.snapshots.last();
        let Some(since) = self.timeline.unsnapshotted_since_micros() else { return false };
        let age_micros = time_micros.max(self.archive.runtime.now_micros()).saturating_sub(since);
        let bytes = policy.log_bytes_min.max(last.map_or(0, |it| it.totals.bytes));
        source.cost_bytes >= bytes || age_micros >= micros(policy.age_max)
    }

    /// Applies a finding to the timeline. False if it was known.
    async fn record(&mut self, finding: Finding) -> Result<bool, Error> {
        let Timeline { table, index, findings, unreadable_findings, .. } = &self.timeline;
        let path = finding.path(*table);
        if findings.iter().any(|known| known.path(*table) == path) {
            return Ok(false);
        }
        // What another node's retention has deleted meanwhile is not lost.
        let expired = self.archive.names(&table.folder(Folder::Expired)).await?;
        if expired.last().is_some_and(|name| name.micros > index.expired_micros) {
            return Err(Error::Behind("objects expired during the verification; repeat it".into()));
        }
        if self.options.stores_result {
            self.archive.put_json(&path, &finding).await?;
        }
        let findings = findings.iter().cloned().chain([finding]).collect();
        self.timeline = Timeline::new(*table, index.clone(), findings, unreadable_findings.clone());
        Ok(true)
    }

    /// Checks that the objects still hold all that the index says.
    async fn read_everything(&mut self) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        let mut actual = Index::default();
        actual.refresh(archive, table).await?;
        let Timeline { index, .. } = &self.timeline;
        let mut findings = Vec::new();
        for run in &index.runs {
            let anchors = index.snapshots.iter().filter_map(|it| Some(it.anchor(run.id)?.mark));
            let absent = Run::new(run.id);
            let found = actual.run(run.id).unwrap_or(&absent);
            for start in self.timeline.begin_of(run).into_iter().chain(anchors) {
                let after = found.reach(start);
                if after.position < run.reach(start).position {
                    findings.push(break_of(Error::LostRecords {
                        run: run.id,
                        after,
                        corrupt: Vec::new(),
                    })?);
                }
            }
        }
        for snapshot in &index.snapshots {
            match snapshot.chunks_in(&table.folder(Folder::Chunks)).check(archive).await {
                Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) => {
                    findings
                        .push(Finding::Snapshot { name: snapshot.name, error: error.to_string() });
                }
                result => result?,
            }
        }
        let unknown = actual.corrupt.into_iter().filter(|it| !index.corrupt.contains(it));
        self.result.problems.extend(unknown.map(|(_, error)| error));
        for finding in findings {
            self.record(finding).await?;
        }

        let backups = archive.backups(Some(table.cluster)).await?;
        for backup in backups.iter().filter(|it| it.table.key == table && it.is_complete()) {
            match archive.verify_backup(backup).await {
                Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) => {
                    // A backup that was deleted meanwhile is not corrupt.
                    if archive.backup(Some(table.cluster), &backup.id).await.is_ok() {
                        self.result.problems.push(format!("backup {}: {error}", backup.id));
                    }
                }
                result => result?,
            }
        }
        Ok(())
    }
}

/// The finding that a scan's error amounts to, if any.
fn break_of(error: Error) -> Result<Finding, Error> {
    let (run, at) = match error {
        Error::LostRecords { run, after, .. } => (run, Break { after, cause: GapCause::Lost }),
        Error::Conflict { run, after, .. } => (run, Break { after, cause: GapCause::Conflict }),
        error => return Err(error),
    };
    Ok(Finding::Break { run, at, error: error.to_string() })
}
