//! Returns a live table, or some of its partition keys, to an earlier state (**Rule (rollback)**).
//!
//! ```text
//!                 target                  mark
//!   archive  ───────●──────────────────────●────────────►
//!                   └──── differences ─────┘
//!                              └─► for each: write the target's item, if the table still has the mark's
//! ```
//!
//! Both states come from the archive, so the comparison neither loads the table nor races its writers. A preview is
//! the same job without the writes. The writes are ordinary ones, so indexes, streams, other regions and the archive
//! follow, and a rollback to the mark undoes them, together with every other write since.
//!
//! The node that leads the system group coordinates, and any node performs the [tasks](task). The request and its mark
//! are stored in the archive, so a new leader continues with the same mark. A write that is repeated finds the
//! target's item, and changes nothing. The condition compares values, so a repeated write does replace an item that a
//! client has meanwhile set back to its marked state.

mod task;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Backup, ClusterId, GapCause, JobRecords, Owner, Totals,
};
use forebay_client::availability::is_internal_table;
use forebay_core::key::KeyBuf;
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault, RestorePoint};
use forebay_dynamodb::rollback::{Counts, KEYS_MAX, Rollback, RollbackAction, RollbackRequest};
use futures_util::future::{join, select};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use super::tasks::{Coordinator, Task};
use super::{Catalog, Result, Source, SystemClient, of_archive, of_job, time};
use crate::archiver::{mark, wait_marked, wait_restorable};
use crate::scheduler::{JobKind, JobSet};
pub(crate) use task::RollbackTask;
use task::{LEASE, States};

const KIND: &str = "rollback";
/// A call has 9 s. It waits so long for the archive to reach a recent target, and then for its marks.
const CALL_PATIENCE: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(4)];
/// How long one attempt waits for the archive to reach the mark.
const MARK_PATIENCE: Duration = Duration::from_secs(30);
/// A preview ends if its command has not asked about it for so long.
const PREVIEW_PATIENCE: Duration = Duration::from_secs(90);
/// A deposed leader may still begin a rollback, so the search is repeated, at doubling intervals.
const SEARCH_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(3_600)];
/// How long a record stays after its end, for a command that asks late.
const KEPT_MICROS: u64 = 86_400_000_000;
/// More than any two checked clocks differ, and than a record's upload takes.
const RECENT_MICROS: u64 = 600_000_000;

/// The stored form. Later releases must read it.
#[derive(Clone, Serialize, Deserialize)]
struct Record {
    status: Rollback,
    request: RollbackRequest,
    /// The live table at the mark.
    table: ArchivedTable,
    target: Source,
    /// An earlier rollback of the table may still have writes in flight.
    follows_another: bool,
    ended_micros: Option<u64>,
}

impl Record {
    /// Whether it changes, or has changed, the table of this name.
    fn writes(&self, table: &str) -> bool {
        self.table.name() == table && !self.request.is_preview
    }

    /// Why it has left its table partly rolled back, unless it was cancelled or the table is gone.
    fn failure(&self) -> Option<String> {
        let why = match self.status.outcome.as_ref()? {
            Ok(counts) if counts.rejected > 0 => {
                format!("the table has rejected {} of its items", counts.rejected)
            }
            Err(error)
                if !matches!(error.fault, BackupFault::TableInUse | BackupFault::NoTable) =>
            {
                error.message.clone()
            }
            _ => return None,
        };
        Some(format!("the rollback of {} has failed, and may be partly done: {why}", self.target))
    }
}

/// Fails if an unfinished rollback reads a backup whose id `is_meant`.
pub(super) async fn check_unread(
    archive: &Archive,
    cluster: ClusterId,
    is_meant: &dyn Fn(&str) -> bool,
) -> Result<()> {
    let records = JobRecords::new(archive, cluster, KIND);
    for (id, _) in records.list().await.map_err(of_archive)?.into_iter().filter(|it| !it.1) {
        if let Some(Record { table, target, .. }) =
            records.get_listed(&id).await.map_err(of_archive)?
            && let Some(backup) = target.backup.filter(|it| is_meant(it))
        {
            let message = format!(
                "table {} is being rolled back to backup {backup}; see `forebay jobs`",
                table.name()
            );
            return Err(BackupError::new(BackupFault::BackupInUse, message));
        }
    }
    Ok(())
}

/// The service that serves the calls about rollbacks, and coordinates them.
pub struct Rollbacks {
    catalog: Catalog,
    cluster: SystemClient,
    id: ClusterId,
    records: JobRecords,
    /// The records that have ended, by id. It is locked while a rollback begins or ends.
    ended: Mutex<BTreeMap<String, Record>>,
    /// By id and table.
    running: JobSet<(String, String)>,
    /// The coordinator and the last error of each that runs here, by id.
    progress: RefCell<BTreeMap<String, (Coordinator, Option<String>)>>,
    /// When a call last asked about each that runs here, by id.
    asked: RefCell<BTreeMap<String, Duration>>,
    failures: RefCell<Vec<String>>,
}

impl Rollbacks {
    /// It coordinates nothing until [`Rollbacks::run`] is polled. The catalog must have a cluster.
    #[must_use]
    pub fn new(catalog: Catalog) -> Rollbacks {
        let (cluster, id) = catalog.own.clone().expect("only a cluster has live tables");
        let (records, (ended, running, progress, asked, failures)) =
            (JobRecords::new(&catalog.archive, id, KIND), Default::default());
        Rollbacks { catalog, cluster, id, records, ended, running, progress, asked, failures }
    }

    /// Never returns, and may be dropped at any time.
    pub async fn run(&self) {
        let search = async {
            let mut pause = SEARCH_INTERVALS[0];
            loop {
                if self.search().await.is_ok() {
                    pause = (2 * pause).min(SEARCH_INTERVALS[1]);
                }
                self.cluster.runtime().sleep(pause).await;
            }
        };
        let _: ((), ()) =
            join(search, self.running.run(|(id, table)| self.coordinate(id, table))).await;
    }

    /// Resumes the unfinished rollbacks, and deletes old records.
    async fn search(&self) -> Result<()> {
        let all = self.list(&mut *self.ended.lock().await).await?;
        for record in all {
            match record.ended_micros {
                None => self.start(&record),
                Some(micros) if micros + KEPT_MICROS < self.cluster.runtime().now_micros() => {
                    self.records.delete(&record.status.id).await.map_err(of_archive)?
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    async fn list(&self, ended: &mut BTreeMap<String, Record>) -> Result<Vec<Record>> {
        let (ids, mut all) = (self.records.list().await.map_err(of_archive)?, Vec::new());
        ended.retain(|id, _| ids.contains_key(id));
        for id in ids.into_keys() {
            let record = match ended.get(&id) {
                Some(known) => Some(known.clone()),
                None => self.records.get_listed::<Record>(&id).await.map_err(of_archive)?,
            };
            ended.extend(record.clone().filter(|it| it.ended_micros.is_some()).map(|it| (id, it)));
            all.extend(record);
        }
        self.note_failures(ended);
        Ok(all)
    }

    fn note_failures(&self, ended: &BTreeMap<String, Record>) {
        let writing = ended.values().filter(|it| !it.request.is_preview);
        let last = BTreeMap::from_iter(writing.map(|it| (it.table.key.id, it)));
        self.failures.replace(last.into_values().filter_map(Record::failure).collect());
    }

    /// The tables whose last rollback has failed. Its command may have ended long before.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.failures.borrow().clone()
    }

    fn start(&self, record: &Record) {
        self.running.start((record.status.id.clone(), record.table.name().to_owned()));
    }

    async fn get(&self, table: &str, id: &str) -> Result<Record> {
        let record = match Backup::is_id(id) {
            true => self.records.get::<Record>(id).await.map_err(of_archive)?,
            false => None,
        };
        let missing = || {
            BackupError::new(BackupFault::NoBackup, format!("table {table} has no rollback {id}"))
        };
        record.filter(|it| it.table.name() == table).ok_or_else(missing)
    }

    /// Serves one call about a table.
    pub async fn serve(&self, table: &str, action: RollbackAction) -> Result<Rollback> {
        let record = match action {
            RollbackAction::Begin(request) => self.begin(table, request).await?,
            RollbackAction::Describe(Some(id)) => self.get(table, &id).await?,
            RollbackAction::Describe(None) => {
                let all = self.list(&mut *self.ended.lock().await).await?.into_iter();
                let unfinished =
                    all.filter(|it| it.table.name() == table && it.ended_micros.is_none());
                let message =
                    format!("table {table} has no unfinished rollback; see `forebay jobs`");
                unfinished
                    .max_by_key(|it| it.writes(table))
                    .ok_or(BackupError::new(BackupFault::NoBackup, message))?
            }
            RollbackAction::Cancel(id) => {
                let cancelled = BackupError::new(BackupFault::TableInUse, "it was cancelled");
                let record = self.end(table, &id, Err(cancelled)).await?;
                self.running.cancel(&(id.clone(), table.to_owned()));
                self.forget(&id);
                record
            }
        };
        if record.ended_micros.is_none() {
            self.asked
                .borrow_mut()
                .insert(record.status.id.clone(), self.cluster.runtime().elapsed());
            self.start(&record);
        }
        let mut status = record.status;
        if let Some((coordinator, error)) = self.progress.borrow().get(&status.id) {
            (status.permille, status.error) =
                ((coordinator.share_done() * 1e3) as u64, error.clone());
        }
        Ok(status)
    }

    async fn begin(&self, name: &str, request: RollbackRequest) -> Result<Record> {
        let (runtime, mut ended) = (self.cluster.runtime(), self.ended.lock().await);
        let invalid = |message: String| Err(BackupError::new(BackupFault::Invalid, message));
        let all = self.list(&mut ended).await?;
        if let Some(repeated) =
            all.iter().find(|it| it.table.name() == name && it.request == request)
        {
            return Ok(repeated.clone());
        }
        if let Some(other) = all.iter().find(|it| it.writes(name) && it.ended_micros.is_none()) {
            // The repetition of an interrupted command only watches.
            if (RollbackRequest { token: other.request.token, ..request }) == other.request {
                return Ok(other.clone());
            }
            let message = format!(
                "the nodes are rolling back {}; wait for that in `forebay jobs`, or run `forebay jobs cancel {name} rollback`",
                other.target
            );
            return Err(BackupError::new(BackupFault::TableInUse, message));
        }
        let table = self.catalog.existing(name).await?;
        let (own, settings) = (&table.definition.record, &table.definition.settings);
        if own.status != TableStatus::Active || settings.is_closed() {
            let message = format!("table {name} is being created, restored or deleted");
            return Err(BackupError::new(BackupFault::TableInUse, message));
        } else if settings.archive_disabled || settings.derived.is_some() || is_internal_table(name)
        {
            return invalid(format!(
                "table {name} is excluded from the archive, which a rollback needs; see `forebay archive include`"
            ));
        } else if request.keys.len() > KEYS_MAX {
            return invalid(format!("a rollback takes at most {KEYS_MAX} partition keys"));
        }
        prefixes(&table, &request)?;
        if let RestorePoint::UnixMillis(millis) = request.point
            && millis <= runtime.now_micros() / 1000
            && let Err(
                error @ forebay_archive::Error::NotRestorable {
                    cause: GapCause::NotYetArchived,
                    ..
                },
            ) =
                wait_restorable(&self.catalog.archive, table.key, millis * 1000, CALL_PATIENCE[0])
                    .await
        {
            return Err(BackupError::new(BackupFault::Unavailable, error.to_string()));
        }
        let found = self.catalog.find(name, None, &request.point).await?;
        let theirs = &found.table.definition.record;
        // A restored table keeps its source's hash seed, and so the order of its keys.
        if (&theirs.schema, theirs.hash_seed) != (&own.schema, own.hash_seed) {
            return invalid(format!(
                "{} was another table of that name; use `forebay restore`",
                found.source
            ));
        }
        let marked =
            mark(&self.cluster.shards(self.id), runtime, table.key.id, CALL_PATIENCE[1]).await;
        let (mark_micros, target) = (marked.map_err(of_archive)?, found.source);
        let id = Backup::id_of(mark_micros, runtime.random() as u32);
        let status = Rollback {
            id,
            target_micros: target.time_micros,
            backup: target.backup.clone(),
            mark_micros,
            permille: 0,
            error: None,
            outcome: None,
        };
        let is_recent = |it: &Record| {
            it.ended_micros.is_some_and(|it| it + RECENT_MICROS > runtime.now_micros())
        };
        let follows_another = all.iter().any(|it| it.writes(name) && is_recent(it));
        let record = Record { status, request, table, target, follows_another, ended_micros: None };
        self.records.begin(&record.status.id, &record).await.map_err(of_archive)?;
        Ok(record)
    }

    /// Stores a rollback's outcome, unless it has one.
    async fn end(&self, table: &str, id: &str, outcome: Result<Counts>) -> Result<Record> {
        let mut ended = self.ended.lock().await;
        let mut record = self.get(table, id).await?;
        if record.ended_micros.is_none() {
            (record.status.outcome, record.ended_micros) =
                (Some(outcome), Some(self.cluster.runtime().now_micros()));
            self.records.end(id, &record).await.map_err(of_archive)?;
            if let Some(outcome) = record.status.outcome.as_ref().filter(|_| record.writes(table)) {
                tracing::info!(?outcome, "rollback {id} of {} has ended", record.target);
            }
            ended.insert(id.to_owned(), record.clone());
            self.note_failures(&ended);
        }
        Ok(record)
    }

    /// Repeats a rollback until it has ended. Maintenance then deletes its pins and its work folder.
    async fn coordinate(&self, id: String, table: String) {
        let coordinator = self.cluster.coordinator(JobKind::Rollback, &table, &id);
        self.progress.borrow_mut().insert(id.clone(), (coordinator.clone(), None));
        let attempt = async || {
            let record = self.get(&table, &id).await?;
            if record.ended_micros.is_some() {
                return Ok(());
            }
            let (attempt, abandoned) =
                (Box::pin(self.attempt(&record, &coordinator)), Box::pin(self.abandoned(&record)));
            let outcome = select(attempt, abandoned).await.factor_first().0;
            match self.cluster.unless_reported(outcome).await {
                Err(error)
                    if matches!(error.fault, BackupFault::Unavailable | BackupFault::DiskFull) =>
                {
                    Err(error)
                }
                outcome => self.end(&table, &id, outcome).await.map(drop),
            }
        };
        while let Err(error) = coordinator.job.step(attempt()).await
            && error.fault != BackupFault::NoBackup
        {
            self.progress
                .borrow_mut()
                .insert(id.clone(), (coordinator.clone(), Some(error.message)));
        }
        self.forget(&id);
    }

    fn forget(&self, id: &str) {
        self.progress.borrow_mut().remove(id);
        self.asked.borrow_mut().remove(id);
    }

    /// Fails once no command watches a preview. For any other rollback it never returns.
    async fn abandoned(&self, record: &Record) -> Result<Counts> {
        let runtime = self.cluster.runtime();
        loop {
            let asked = *self
                .asked
                .borrow_mut()
                .entry(record.status.id.clone())
                .or_insert(runtime.elapsed());
            if record.request.is_preview && runtime.elapsed() > asked + PREVIEW_PATIENCE {
                return Err(BackupError::new(
                    BackupFault::TableInUse,
                    "its command has stopped asking",
                ));
            }
            runtime.sleep(PREVIEW_PATIENCE / 4).await;
        }
    }

    async fn attempt(&self, record: &Record, coordinator: &Coordinator) -> Result<Counts> {
        let Record { status, request, table, target, .. } = record;
        let (archive, runtime) = (&self.catalog.archive, self.cluster.runtime());
        let began = runtime.elapsed();
        task::read_live(&self.cluster, table).await?;
        let marked = Source {
            name: table.name().to_owned(),
            key: table.key,
            time_micros: status.mark_micros,
            backup: None,
        };
        let reached = wait_marked(archive, table.key, status.mark_micros, MARK_PATIENCE).await;
        reached.and_then(|(timeline, _)| timeline.check(status.mark_micros)).map_err(|error| {
            match error.is_transient() {
                true => BackupError::new(BackupFault::Unavailable, error.to_string()),
                false => {
                    let message = format!(
                        "the archive lacks the table's state at {}: {error}",
                        time(status.mark_micros)
                    );
                    BackupError { message, ..of_job(error) }
                }
            }
        })?;
        let work = coordinator.work(archive, self.id, Owner::Rollback(status.id.clone()));
        let recipes = [target.pinned(&work).await?, marked.pinned(&work).await?];
        let is_large = request.keys.is_empty()
            && recipes.iter().any(|it| it.estimated_bytes() > archive.limits.small_bytes());
        let states = if is_large {
            let mut parts = work.divide(&recipes, 0.0..0.3).await.map_err(of_job)?.into_iter();
            let pairs = parts.next().into_iter().flatten().zip(parts.flatten());
            Vec::from_iter(pairs.map(|(target, marked)| States::Range([target, marked])))
        } else {
            vec![States::Keys(recipes.clone(), prefixes(table, request)?)]
        };
        // Undoing a rollback brings back the items that its delayed writes expect.
        if record.follows_another && !request.is_preview {
            runtime
                .sleep((began + LEASE + Duration::from_secs(1)).saturating_sub(runtime.elapsed()))
                .await;
        }
        let (id, is_preview) = (&status.id, request.is_preview);
        let task = |states| {
            Task::Rollback(Box::new(RollbackTask {
                id: id.clone(),
                table: table.clone(),
                is_preview,
                states,
            }))
        };
        let tasks = Vec::from_iter(states.into_iter().map(task));
        let span = if is_large { 0.3..1.0 } else { 0.0..1.0 };
        let results = work.map::<(Counts, [Totals; 2])>(&tasks, span).await.map_err(of_job)?;
        for (at, recipe) in recipes.iter().enumerate().filter(|_| is_large) {
            recipe
                .check_snapshot(results.iter().fold(Totals::default(), |sum, it| sum + it.1[at]))
                .map_err(of_job)?;
        }
        Ok(results.into_iter().fold(Counts::default(), |sum, it| sum + it.0))
    }
}

/// What the encoded keys of the request's partition keys begin with.
fn prefixes(table: &ArchivedTable, request: &RollbackRequest) -> Result<Vec<Vec<u8>>> {
    let prefix = |value: &Vec<u8>| {
        let mut key = KeyBuf::new();
        let encoded = key.set_partition(&table.definition.record.hash_seed, value);
        encoded
            .map(|()| key.as_bytes().to_vec())
            .map_err(|it| BackupError::new(BackupFault::Invalid, it.to_string()))
    };
    request.keys.iter().map(prefix).collect()
}
