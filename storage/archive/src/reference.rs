//! The reference replica: rebuilds a table from the archive alone, and compares each partition with the digest that
//! its leader logged. The same pass writes the next snapshot, which is published only if nothing differs.

use std::ops::Range;
use std::rc::Rc;

use forebay_core::archive::TaskFault;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::backup::{Backup, BackupFilter};
use crate::error::Error;
use crate::findings::{Finding, Mismatch};
use crate::folders::TableFolder;
use crate::format::{Heartbeats, Needs};
use crate::index::Index;
use crate::layout::{Folder, Name, TableKey};
use crate::objects::ObjectError;
use crate::rebuild::Rebuild;
use crate::replay::Recipe;
use crate::run::{Break, GapCause, Run};
use crate::store::REQUEST_COST_BYTES;
use crate::timeline::Timeline;
use crate::totals::Totals;
use crate::work::tasks::Task;
use crate::work::{Work, split};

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
    /// Those of the problems that concern backups. No finding records them, so they last until everything is read again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backup_problems: Vec<String>,
    /// What the last verification of everything could not read, and so has not verified, as messages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<String>,
}

impl Verification {
    /// Whether it found nothing wrong.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.mismatches.is_empty() && self.problems.is_empty()
    }
}

impl Timeline {
    /// Whether the records prove that the table was not written after this time. The start of a run counts as a
    /// write, because the writes of a gap have no records.
    #[must_use]
    pub fn is_unwritten_after(&self, micros: u64) -> bool {
        self.index.runs.iter().all(|run| run.written.is_some() && run.written_micros <= micros)
    }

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
    work: Option<&'a Work>,
    /// The part of the job that is left.
    span: Range<f64>,
    stores_findings: bool,
    shared: Rc<Heartbeats>,
    kept: Heartbeats,
    timeline: Timeline,
    result: Verification,
}

impl Archive {
    /// Reads what the table's folder holds. With `work`, all nodes share whatever is large.
    pub async fn reference<'a>(
        &'a self,
        table: TableKey,
        stores_findings: bool,
        work: Option<&'a Work>,
    ) -> Result<Reference<'a>, Error> {
        let shared = self.heartbeats(table.cluster, 0).await?;
        let kept = self.kept_heartbeats(table).await?;
        let timeline = self.logged_timeline(table, &mut self.stored_index(table).await?).await?;
        let result = Verification::default();
        Ok(Reference {
            archive: self,
            work,
            span: 0.0..1.0,
            stores_findings,
            shared,
            kept,
            timeline,
            result,
        })
    }
}

impl TableFolder<'_> {
    /// Stores a result, and deletes old ones.
    pub async fn put_verification(self, result: &Verification) -> Result<(), Error> {
        self.store.put_version(&self.key.folder(Folder::Verifications), result).await?;
        self.store.prune(&self.key.folder(Folder::Verifications)).await
    }

    /// The result of the table's last verification; None if none is readable.
    pub async fn last_verification(self) -> Result<Option<Verification>, Error> {
        match self.store.newest(&self.key.folder(Folder::Verifications)).await {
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
        while let Some(finding) = Box::pin(self.try_rebuild(is_due)).await? {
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
        result.problems.extend(result.backup_problems.iter().cloned().chain(timeline.problems()));
        result.finished_micros = archive.runtime().now_micros();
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
        let mut recipe = self.archive.recipe(&timeline, time_micros).await?;
        let work =
            self.work.filter(|_| recipe.estimated_bytes() > self.archive.limits.small_bytes());
        if let Some(work) = work {
            recipe = work
                .pinned(&format!("recipe-{}", timeline.findings.len()), async { Ok(recipe) })
                .await?;
            if recipe.from_micros < timeline.index.expired_micros {
                return work.clear().await.and(Err(overtaken()));
            }
        }
        match (Box::pin(self.compare(&recipe, work, is_due)).await, recipe.snapshot) {
            (Ok(()), _) => Ok(None),
            (Err(error), Some(snapshot)) if error.is_loss_in(&snapshot.folder) => {
                Ok(Some(Finding::Snapshot { name: snapshot.name, error: error.to_string() }))
            }
            (Err(error), _) => break_of(error).map(Some),
        }
    }

    async fn compare(
        &mut self,
        recipe: &Recipe,
        work: Option<&Work>,
        is_due: Option<&dyn Fn(Unsnapshotted) -> bool>,
    ) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        let rebuild = Rebuild::new(archive, recipe, work, self.span.clone()).await?;
        let pieces = &rebuild.scanned.pieces;
        let counts =
            (pieces.len() as u64, pieces.iter().filter(|it| it.live.is_some()).count() as u64);
        let since = self.unsnapshotted(rebuild.scanned.cost_bytes, recipe.time_micros);
        let parent =
            is_due.is_some_and(|it| since.is_some_and(it)).then(|| table.folder(Folder::Chunks));
        let (snapshot, mismatches) = rebuild.run(parent.as_deref()).await?;

        (self.result.time_micros, self.result.totals) =
            (Some(recipe.time_micros), snapshot.plain_totals());
        (self.result.partitions, self.result.compared_partitions) = counts;
        for mismatch in mismatches {
            tracing::error!(table = table.id, %mismatch, "a partition differs from the archive");
            self.record(Finding::Mismatch(mismatch)).await?;
        }
        if parent.is_none() {
            return Ok(());
        }
        if self.timeline.mismatches().is_empty() {
            let path = table.path(Folder::Snapshots, snapshot.name);
            let store = archive.store.needing(if snapshot.has_ranges {
                Needs::Ranges
            } else {
                Needs::Nothing
            });
            return store.put_shared(&path, &snapshot).await;
        }
        // No result of a task may outlive its chunks.
        if let Some(work) = work {
            work.restart().await?;
        }
        tracing::info!(table = table.id, "deleting an unpublished snapshot, which has a mismatch");
        archive.store.clear_tree(&table.path(Folder::Chunks, snapshot.name)).await
    }

    fn unsnapshotted(&self, log_bytes: u64, time_micros: u64) -> Option<Unsnapshotted> {
        let since = self.timeline.unsnapshotted_since_micros()?;
        Some(Unsnapshotted {
            age_micros: time_micros.max(self.archive.runtime().now_micros()).saturating_sub(since),
            snapshot_bytes: self.timeline.index.snapshots.last().map_or(0, |it| it.totals.bytes),
            log_bytes,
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
        let expired = self.archive.store.names(&table.folder(Folder::Expired)).await?;
        if expired.last().is_some_and(|name| name.micros > index.expired_micros) {
            return Err(overtaken());
        }
        if self.stores_findings {
            self.archive.store.put_json(&path, &finding).await?;
        }
        let findings = findings.iter().cloned().chain([finding]).collect();
        self.timeline = Timeline::new(*table, index.clone(), findings, unreadable_findings.clone());
        Ok(true)
    }

    /// The table's index as of the listing of its segments, and an index of what those hold.
    async fn read_segments(&self, span: Range<f64>) -> Result<(Index, Index), Error> {
        let (archive, Timeline { table, index, .. }) = (self.archive, &self.timeline);
        let plan = async {
            let (mut listed, mut tasks, mut sum) =
                (archive.table_folder(*table).segments(0).await?, Vec::new(), 0);
            while let Some(segment) = listed.try_next().await? {
                match tasks.last_mut().filter(|_| sum < archive.limits.range_bytes) {
                    Some(Task::Index { last, .. }) => *last = segment.0,
                    _ => {
                        tasks.push(Task::Index {
                            table: *table,
                            first: segment.0,
                            last: segment.0,
                        });
                        sum = 0;
                    }
                }
                sum += segment.1.max(REQUEST_COST_BYTES.min(archive.limits.range_bytes / 64));
            }
            Ok((index.clone(), tasks))
        };
        let work = self.work.filter(|_| index.log_bytes_since(0) > archive.limits.small_bytes());
        let (expected, tasks) = match work {
            Some(work) => work.remember("segments", plan).await?,
            None => plan.await?,
        };
        let mut actual = Index::default();
        let take = |(runs, corrupt): (Vec<Run>, Vec<(Name, String)>)| {
            runs.into_iter().for_each(|run| actual.run_mut(run.id).merge(run));
            actual.corrupt.extend(corrupt);
        };
        Task::perform_all(&tasks, archive, work, span, take).await?;
        Ok((expected, actual))
    }

    /// Deletes the chunks that interrupted snapshots and backups of the table have abandoned.
    async fn delete_abandoned(&self, backups: &[Backup]) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        for backup in backups.iter().filter(|it| it.stored().is_some_and(|it| it.has_ranges)) {
            backup.delete_abandoned_copies(archive).await?;
        }
        if self.timeline.index.snapshots.iter().any(|it| it.has_ranges) {
            let published = archive.store.names(&table.folder(Folder::Snapshots)).await?;
            archive.store.delete_abandoned(&table.folder(Folder::Chunks), &published).await?;
        }
        Ok(())
    }

    /// Checks that the objects still hold all that the index says. An unreadable one does not stop the other checks.
    ///
    /// It leaves out the snapshot that [`Reference::rebuild`] reads next. It also leaves out the snapshots and backups that
    /// were read in full after `since_micros`: when they were written, or by retention.
    pub async fn read_everything(&mut self, since_micros: Option<u64>) -> Result<(), Error> {
        let (archive, table) = (self.archive, self.timeline.table);
        let backups = self.read_manifests().await?;
        if self.stores_findings {
            // The next full read repeats what fails.
            let _ = self.delete_abandoned(&backups).await;
        }
        let snapshots = self.timeline.index.snapshots.clone();
        let steps = (snapshots.len() + backups.len() + 3) as f64;
        let mut spans = (0_u32..).map(|at| f64::from(at) / steps..f64::from(at + 1) / steps);
        let mut next_span = || spans.next().expect("it has no end");
        [_, self.span] = split(&self.span, 1.0 - 2.0 / steps);
        let findings = match Box::pin(self.check_segments(next_span())).await {
            Ok(findings) => findings,
            Err(error) => self.note_unread("the log", error).map(|()| Vec::new())?,
        };
        for finding in findings {
            self.record(finding).await?;
        }
        let now_micros = archive.runtime().now_micros();
        let is_recent =
            |micros| since_micros.is_some_and(|since| since < micros && micros <= now_micros);
        let expiry =
            archive.table_folder(table).read_for_expiry().await.filter(|it| is_recent(it.1));
        let (base, mut findings) = (self.rebuilt_snapshot(), Vec::new());
        let is_read = |name: Name| {
            Some(name) == base
                || is_recent(name.micros)
                || expiry.is_some_and(|it| it.0 == name.micros)
        };
        for snapshot in snapshots.into_iter().filter(|it| !is_read(it.name)) {
            let stored = snapshot.stored_in(&table.folder(Folder::Chunks));
            match stored.check(archive, self.work, next_span()).await {
                Err(error) if error.is_loss_in(&stored.folder) => {
                    findings
                        .push(Finding::Snapshot { name: snapshot.name, error: error.to_string() });
                }
                Err(error) => self.note_unread("a snapshot", error)?,
                Ok(()) => {}
            }
        }
        for finding in findings {
            self.record(finding).await?;
        }
        for backup in backups.iter().filter(|it| !it.is_complete() || !is_recent(it.created_micros))
        {
            self.check_backup(backup, next_span()).await?;
        }
        Ok(())
    }

    /// The snapshot of which a rebuild reads and checks all items.
    fn rebuilt_snapshot(&self) -> Option<Name> {
        let recipe = self.timeline.recipe(self.timeline.latest_micros()?).ok()?;
        recipe.lineages.iter().all(|it| it.starts_at_snapshot).then_some(recipe.snapshot?.name)
    }

    /// Notes an object that the store or the keys keep from being read, and returns any other error.
    fn note_unread(&mut self, what: &str, error: Error) -> Result<(), Error> {
        let is_refusal = matches!(
            error,
            Error::Store { source: ObjectError::Cold(_) | ObjectError::Denied(_), .. }
                | Error::Key { .. }
                | Error::Task(TaskFault::Invalid, ..)
        );
        if !is_refusal {
            return Err(error);
        }
        tracing::warn!(table = self.timeline.table.id, "cannot verify {what}: {error}");
        self.result.unread.push(format!("{what}: {error}"));
        Ok(())
    }

    /// The table's backups. Another table's unreadable manifest does not concern it.
    async fn read_manifests(&mut self) -> Result<Vec<Backup>, Error> {
        let (archive, table, mut backups) = (self.archive, self.timeline.table, Vec::new());
        let definition = archive.table(table).await.ok();
        let filter = BackupFilter {
            table: definition.as_ref().map(|it| it.name()),
            table_id: Some(table.id),
            ..BackupFilter::default()
        };
        for (id, manifest) in archive.backups_of(table.cluster).manifests(filter).await? {
            match manifest {
                Ok(backup) => backups.extend(Some(backup).filter(|it| it.table.key == table)),
                Err(error) if !archive.backups_of(table.cluster).is_of(table, &id).await => {
                    tracing::warn!(%error, "skipping a backup")
                }
                Err(error @ Error::Corrupt { .. }) => {
                    self.result.backup_problems.push(format!("backup {id}: {error}"))
                }
                Err(error) => self.note_unread(&format!("backup {id}"), error)?,
            }
        }
        Ok(backups)
    }

    async fn check_backup(&mut self, backup: &Backup, span: Range<f64>) -> Result<(), Error> {
        let (archive, what) = (self.archive, format!("backup {}", backup.id));
        let Some(stored) = backup.stored() else {
            if let Some(Err(
                error @ Error::NotRestorable { cause: GapCause::Lost | GapCause::Conflict, .. },
            )) = backup.time_micros().map(|it| self.timeline.check(it))
            {
                self.result.backup_problems.push(format!("{what}: {error}"));
            }
            return Ok(());
        };
        let Err(error) = stored.check(&archive.patient(), self.work, span).await else {
            return Ok(());
        };
        // A backup that was deleted meanwhile is not corrupt.
        let manifest = archive.backup(Some(backup.table.key.cluster), &backup.id).await;
        match (manifest, error) {
            (Err(Error::UnknownBackup(_)), _) => {}
            (_, error) if error.is_loss_in(&stored.folder) => {
                self.result.backup_problems.push(format!("{what}: {error}"))
            }
            // The store serves the manifest, but has failed for half a minute with this object.
            (Ok(_), error @ Error::Store { source: ObjectError::Unavailable(_), .. }) => {
                self.result.unread.push(format!("{what}: {error}"))
            }
            (_, error) => self.note_unread(&what, error)?,
        }
        Ok(())
    }

    /// Reads all segments, and returns the records that the index has but they lack.
    async fn check_segments(&mut self, span: Range<f64>) -> Result<Vec<Finding>, Error> {
        let (expected, mut actual) = self.read_segments(span).await?;
        actual.refresh_snapshots(self.archive, self.timeline.table).await?;
        let Timeline { index, .. } = &self.timeline;
        let mut findings = Vec::new();
        for run in &index.runs {
            let anchors = index.snapshots.iter().filter_map(|it| Some(it.anchor(run.id)?.mark));
            let absent = Run::new(run.id);
            let found = actual.run(run.id).unwrap_or(&absent);
            for start in index.begin_of(run).into_iter().chain(anchors) {
                let after = found.reach(start);
                let known = expected.run(run.id).unwrap_or(&absent).reach(start);
                if after.position < run.reach(start).position.min(known.position) {
                    findings.push(break_of(Error::LostRecords {
                        run: run.id,
                        after,
                        corrupt: Vec::new(),
                    })?);
                }
            }
        }
        let unknown = actual
            .corrupt
            .into_iter()
            .filter(|it| it.0.micros >= index.expired_micros && !index.corrupt.contains(it));
        self.result.problems.extend(unknown.map(|(_, error)| error));
        Ok(findings)
    }
}

fn overtaken() -> Error {
    Error::Behind("objects expired during the verification; repeat it".into())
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
