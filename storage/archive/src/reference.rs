//! The reference replica: rebuilds a table from the archive alone, and compares each partition with the digest that
//! its leader logged. The same pass writes the next snapshot, which is published only if nothing differs.

use std::rc::Rc;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::error::Error;
use crate::findings::{Finding, Mismatch};
use crate::format::Heartbeats;
use crate::index::Index;
use crate::layout::{Folder, TableKey};
use crate::replay::Source;
use crate::run::{Break, GapCause, Run};
use crate::snapshot::Totals;
use crate::timeline::Timeline;

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// When it ended.
    pub finished_micros: u64,
    /// When a verification last read everything.
    pub everything_read_micros: Option<u64>,
    /// The time that it [rebuilt](Reference::rebuild); None if no time is restorable.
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

/// What a new snapshot would replace.
#[derive(Clone, Copy, Debug)]
pub struct Unsnapshotted {
    /// Of the last snapshot, or else of the first restorable time.
    pub age_micros: u64,
    /// Of the last snapshot's items.
    pub snapshot_bytes: u64,
    /// What reading the segments since then costs.
    pub log_bytes: u64,
}

/// One table's reference replica. An error means that a step could not be finished; what is wrong with the table is in
/// the [result](Reference::finish).
pub struct Reference<'a> {
    archive: &'a Archive,
    stores_findings: bool,
    shared: Rc<Heartbeats>,
    kept: Heartbeats,
    timeline: Timeline,
    result: Verification,
}

impl Archive {
    /// Reads what the table's folder holds.
    pub async fn reference(
        &self,
        table: TableKey,
        stores_findings: bool,
    ) -> Result<Reference<'_>, Error> {
        let shared = self.heartbeats(table.cluster, 0).await?;
        let kept = self.kept_heartbeats(table).await?;
        let timeline = self.logged_timeline(table, &mut self.stored_index(table).await?).await?;
        let result = Verification::default();
        Ok(Reference { archive: self, stores_findings, shared, kept, timeline, result })
    }

    /// Stores a result, and deletes old ones.
    pub async fn put_verification(
        &self,
        table: TableKey,
        result: &Verification,
    ) -> Result<(), Error> {
        self.put_version(&table.folder(Folder::Verifications), result).await?;
        self.prune(&table.folder(Folder::Verifications)).await
    }

    /// The newest stored result.
    pub async fn last_verification(&self, table: TableKey) -> Result<Option<Verification>, Error> {
        match self.newest(&table.folder(Folder::Verifications)).await {
            Err(Error::Corrupt { .. } | Error::Missing { .. }) => Ok(None),
            result => result,
        }
    }
}

impl Reference<'_> {
    /// Rebuilds the latest restorable time. With `is_due`, it may write a snapshot, and so takes the latest time that
    /// records alone prove (**Rule (idle)**).
    pub async fn rebuild(
        &mut self,
        is_due: Option<&dyn Fn(Unsnapshotted) -> bool>,
    ) -> Result<(), Error> {
        // Each finding moves the latest restorable time back, or rules out a snapshot.
        while let Some(finding) = self.try_rebuild(is_due).await? {
            if !self.record(finding).await? {
                break;
            }
        }
        Ok(())
    }

    /// The result, without `everything_read_micros`, and the timeline with all findings.
    #[must_use]
    pub fn finish(self) -> (Verification, Timeline) {
        let Reference { archive, shared, kept, timeline, mut result, .. } = self;
        let timeline = timeline.with_heartbeats([&*shared, &kept]);
        result.recent_log_bytes = timeline.index.log_bytes_since(result.time_micros.unwrap_or(0));
        result.mismatches = timeline.mismatches();
        result.problems.extend(timeline.problems());
        result.finished_micros = archive.runtime.now_micros();
        (result, timeline)
    }

    /// Returns what prevented the rebuild.
    async fn try_rebuild(
        &mut self,
        is_due: Option<&dyn Fn(Unsnapshotted) -> bool>,
    ) -> Result<Option<Finding>, Error> {
        let mut timeline = self.timeline.clone();
        if is_due.is_none() {
            timeline = timeline.with_heartbeats([&*self.shared, &self.kept]);
        }
        let Some(time_micros) = timeline.latest_micros() else { return Ok(None) };
        let source = match Source::scan(self.archive, &timeline, time_micros).await {
            Ok(source) => source,
            Err(error) => return break_of(error).map(Some),
        };
        let writes_snapshot = is_due
            .is_some_and(|is_due| self.unsnapshotted(&source, time_micros).is_some_and(is_due));
        let error = match self.compare(&source, time_micros, writes_snapshot).await {
            Ok(()) => return Ok(None),
            Err(error @ (Error::Missing { .. } | Error::Corrupt { .. })) => error,
            Err(error) => return Err(error),
        };
        // The error may instead be about a chunk that this pass has written.
        let (Error::Missing { path } | Error::Corrupt { path, .. }) = &error else {
            return Err(error);
        };
        match timeline.plan(time_micros)?.snapshot.map(|snapshot| snapshot.name) {
            Some(name) if path.contains(&name.to_string()) => {
                Ok(Some(Finding::Snapshot { name, error: error.to_string() }))
            }
            _ => Err(error),
        }
    }

    async fn compare(
        &mut self,
        source: &Source,
        time_micros: u64,
        writes_snapshot: bool,
    ) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        let mut items = source.items(&[]).await?;
        let snapshot = match writes_snapshot {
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

    fn unsnapshotted(&self, source: &Source, time_micros: u64) -> Option<Unsnapshotted> {
        let since = self.timeline.unsnapshotted_since_micros()?;
        Some(Unsnapshotted {
            age_micros: time_micros.max(self.archive.runtime.now_micros()).saturating_sub(since),
            snapshot_bytes: self.timeline.index.snapshots.last().map_or(0, |it| it.totals.bytes),
            log_bytes: source.cost_bytes,
        })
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
        if self.stores_findings {
            self.archive.put_json(&path, &finding).await?;
        }
        let findings = findings.iter().cloned().chain([finding]).collect();
        self.timeline = Timeline::new(*table, index.clone(), findings, unreadable_findings.clone());
        Ok(true)
    }

    /// Checks that the objects still hold all that the index says.
    pub async fn read_everything(&mut self) -> Result<(), Error> {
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
