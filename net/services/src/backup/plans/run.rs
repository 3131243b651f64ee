//! Makes one run of a backup plan.
//!
//! ```text
//!   mark all tables at one time ─► wait for the archive ─► record the run ─► pin the large tables ─► copy ─► end
//! ```
//!
//! The run is recorded once the archive has its time, so it needs its tables no longer, and holds none. It names its
//! backups before they exist, so any leader can complete it, and expiry finds every one of them.

use std::collections::BTreeMap;
use std::time::Duration;

use forebay_archive::{
    ArchivedTable, Backup, Error, Maker, Owner, PlanRun, Recipe, RunTable, TableKey,
};
use forebay_client::availability::is_internal_table;
use forebay_core::archive::{BackupPlan, RunState, RunSummary};
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupError, BackupFault, plan_covers};
use futures_util::{StreamExt as _, stream};

use super::Planner;
use crate::archiver::{copy_backup, mark_together, wait_marked};
use crate::backup::{Result, of_archive, time};
use crate::scheduler::{Budget, Job, JobKind, JobSpec};

/// Tables that a run works on at a time. The scheduler limits the copies further.
const TABLES_MAX: usize = 16;
/// It outlasts an election.
const MARK_PATIENCE: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A run's record is read whole, so it keeps only so much of each error.
const FAILURE_CHARS_MAX: usize = 300;

/// The passes over a run's tables. The large tables are copied last, because that may outlast the archive's retention.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Pin,
    CopySmall,
    CopyAll,
}

fn fail(table: &mut RunTable, why: &str) {
    table.failure = Some(why.chars().take(FAILURE_CHARS_MAX).collect());
}

impl Planner {
    /// Shows in `forebay jobs` while a run has not begun to copy, and so has no job for each table.
    fn job(&self, plan: &str) -> Job {
        let tables = self
            .orders
            .borrow()
            .plans
            .iter()
            .find(|it| it.name == plan)
            .map(|it| it.tables.join(","));
        let budget = Budget::Light { bytes_per_second: u64::MAX, steps_max: TABLES_MAX };
        let spec = JobSpec::new(
            JobKind::Plan,
            &format!("{:.60}", tables.as_deref().unwrap_or("-")),
            budget,
        );
        self.cluster.0.job(JobSpec { target: plan.to_owned(), ..spec })
    }

    /// The tables that the plan names now, by name.
    async fn tables_of(&self, plan: &BackupPlan) -> Result<Vec<ArchivedTable>> {
        let mut all = self.cluster.definitions().await?;
        all.retain(|it| {
            it.record.status == TableStatus::Active
                && !it.settings.is_closed()
                && it.settings.derived.is_none()
                && !is_internal_table(&it.record.name)
                && plan_covers(plan, &it.record.name)
        });
        all.sort_by(|a, b| a.record.name.cmp(&b.record.name));
        Ok(all.into_iter().map(|it| ArchivedTable::new(self.id, it)).collect())
    }

    /// Records a new run, and returns its id. `runs` are the plan's.
    pub(super) async fn begin(
        &self,
        plan: &BackupPlan,
        runs: &[RunSummary],
        may_be_partial: bool,
    ) -> Result<String> {
        let job = self.job(&plan.name);
        let (runtime, stored) =
            (self.cluster.runtime(), self.catalog.archive.backups_of(self.id).runs());
        let deadline = runtime.elapsed() + self.patience;
        let ended = runs.iter().filter(|it| it.cluster == self.id && it.state != RunState::Running);
        let previous = match ended.max_by_key(|it| (it.number, &it.id)) {
            Some(previous) => stored.get(&previous.id).await.map_err(of_archive)?,
            None => None,
        };
        let mut pause = RETRY_PAUSE;
        let mut run = loop {
            let run = job
                .step(Box::pin(self.draft(plan, previous.as_ref(), deadline, may_be_partial)))
                .await;
            match run {
                Err(_)
                    if runtime.elapsed() < deadline
                        && self.orders.borrow().plans.contains(plan) =>
                {
                    runtime.sleep(pause).await;
                    pause = (2 * pause).min(self.patience / 4);
                }
                run => break run?,
            }
        };
        // After a fork, the numbers continue those of the old folder.
        let inherited =
            if runs.is_empty() { self.catalog.runs("", usize::MAX).await? } else { Vec::new() };
        let earlier = runs.iter().chain(&inherited).filter(|it| it.plan == plan.name);
        run.summary.number = earlier.clone().map(|it| it.number).max().unwrap_or(0) + 1;
        // A wrong clock may have put an earlier run's time ahead.
        let last_id = earlier.map(|it| it.id.as_str()).max().unwrap_or_default();
        run.summary.id = Backup::id_after(&run.summary.id, last_id);
        stored.put(&run).await.map_err(of_archive)?;
        Ok(run.summary.id)
    }

    /// Marks the plan's tables, and waits until the archive has that time.
    async fn draft(
        &self,
        plan: &BackupPlan,
        previous: Option<&PlanRun>,
        deadline: Duration,
        may_be_partial: bool,
    ) -> Result<PlanRun> {
        let (runtime, shards) = (self.cluster.runtime(), self.cluster.shards(self.id));
        let ids = Vec::from_iter(self.tables_of(plan).await?.iter().map(|it| it.key.id));
        let begun_micros = self.orders.borrow().now_micros;
        let mut marks =
            mark_together(&shards, runtime, &ids, MARK_PATIENCE.min(self.patience)).await;
        // A table that was created meanwhile is left to the next run, so that a stream of new tables delays no run.
        let mut tables = self.tables_of(plan).await?;
        tables.retain(|it| marks.contains_key(&it.key.id));
        if tables.is_empty() {
            let message = format!("no table matches {}", plan.tables.join(","));
            return Err(BackupError::new(BackupFault::NoTable, message));
        }
        let time_micros = marks.values().flatten().copied().min().unwrap_or(begun_micros);
        let number = runtime.random() as u32;
        let earlier = BTreeMap::from_iter(
            previous.iter().flat_map(|it| it.backed_up()).map(|it| (it.id, it)),
        );
        let patience = deadline.saturating_sub(runtime.elapsed()).max(self.patience / 10);
        let until = runtime.elapsed() + patience;
        let entries = (1..).zip(&tables).map(|(at, table)| {
            let mark = marks.remove(&table.key.id).expect("the others were left out");
            let mut entry = RunTable {
                name: table.name().to_owned(),
                id: table.key.id,
                time_micros: *mark.as_ref().unwrap_or(&time_micros),
                backup: Backup::id_of(time_micros, number.wrapping_add(at)),
                is_reused: false,
                failure: None,
            };
            let earlier = earlier.get(&table.key.id).copied();
            async move {
                let patience = until.saturating_sub(runtime.elapsed());
                match async { self.await_table(table, mark?, earlier, patience).await }.await {
                    Ok(Some(backup)) => (entry.backup, entry.is_reused) = (backup, true),
                    Ok(None) => {}
                    Err(_) if table.definition.settings.archive_disabled => {
                        fail(&mut entry, "it is excluded from the archive")
                    }
                    Err(error) => fail(&mut entry, &error.to_string()),
                }
                entry
            }
        });
        let tables: Vec<RunTable> = stream::iter(entries).buffered(TABLES_MAX).collect().await;
        let summary = RunSummary {
            cluster: self.id,
            id: Backup::id_of(time_micros, number),
            plan: plan.name.clone(),
            number: 0,
            time_micros,
            begun_micros,
            previous: previous
                .filter(|_| tables.iter().any(|it| it.is_reused))
                .map(|it| it.summary.id.clone()),
            state: RunState::Running,
            tables: 0,
            reused: 0,
            missing: 0,
            failure: None,
        };
        let mut run = PlanRun { summary, tables };
        run.summarize(false);
        match run.summary.failure.clone() {
            Some(why) if !may_be_partial || run.backed_up().next().is_none() => {
                Err(BackupError::new(BackupFault::Unavailable, why))
            }
            _ => Ok(run),
        }
    }

    /// Waits until the marked time is restorable. Returns the id of the table's `earlier` backup if the run can reuse it.
    async fn await_table(
        &self,
        table: &ArchivedTable,
        time_micros: u64,
        earlier: Option<&RunTable>,
        patience: Duration,
    ) -> std::result::Result<Option<String>, Error> {
        let archive = &self.catalog.archive;
        let (timeline, _) = wait_marked(archive, table.key, time_micros, patience).await?;
        timeline.check(time_micros)?;
        let is_unchanged = |it: &&RunTable| {
            it.time_micros <= time_micros && timeline.is_unwritten_after(it.time_micros)
                || planted::has(Bug::ReuseChangedTable)
        };
        let Some(earlier) = earlier.filter(is_unchanged) else { return Ok(None) };
        // A backup that may be corrupt must not stand for any more runs.
        let is_sound = async {
            let backup = archive.backup(Some(self.id), &earlier.backup).await?;
            backup.check_present(archive).await?;
            let verification = archive.table_folder(table.key).last_verification().await?;
            let is_suspect = verification.is_some_and(|it| !it.backup_problems.is_empty());
            Ok::<_, Error>(backup.is_complete() && backup.table == *table && !is_suspect)
        };
        match is_sound.await {
            Err(error) if error.is_transient() => Err(error),
            is_sound => Ok(is_sound.unwrap_or(false).then(|| earlier.backup.clone())),
        }
    }

    /// Makes the backups of a recorded run, and ends it. An error that a retry cannot cure costs only its table, and
    /// so does any error if the run `gives_up`.
    pub(super) async fn finish(
        &self,
        id: &str,
        gives_up: bool,
        copy: &impl AsyncFn(Backup, Recipe, &Job) -> Result<Backup>,
    ) -> Result<()> {
        let backups = self.catalog.archive.backups_of(self.id);
        let get = async |id: &str| backups.runs().get(id).await.map_err(of_archive);
        let is_running = |it: &PlanRun| it.summary.state == RunState::Running;
        let Some(mut run) = get(id).await?.filter(is_running) else { return Ok(()) };
        // **Rule (run expiry).** This run is stored, so a deleter that comes after this check spares its backups.
        if let Some(previous) = &run.summary.previous
            && get(previous).await?.is_none()
        {
            let reused = run.tables.iter_mut().filter(|it| it.is_reused);
            reused.for_each(|it| fail(it, "the run that had its backup was deleted"));
        }
        let PlanRun { summary, tables } = &mut run;
        let live = BTreeMap::from_iter(
            self.cluster.definitions().await?.into_iter().map(|it| (it.record.id.0, it)),
        );
        let mut result = Ok(());
        for pass in [Pass::Pin, Pass::CopySmall, Pass::CopyAll] {
            let step = async |table: &mut RunTable| {
                let live = live.get(&table.id).map(|it| ArchivedTable::new(self.id, it.clone()));
                let done = async {
                    let backup = self.secure(summary, table, live).await.map_err(of_archive)?;
                    let copies = pass == Pass::CopyAll
                        || pass == Pass::CopySmall && backup.pinned_bytes.is_none();
                    if copies { self.copy(backup, table.time_micros, copy).await } else { Ok(()) }
                };
                match Box::pin(done).await {
                    Err(error)
                        if gives_up && pass == Pass::CopyAll
                            || matches!(
                                error.fault,
                                BackupFault::Corrupt
                                    | BackupFault::InvalidTime
                                    | BackupFault::NoTable
                            ) =>
                    {
                        fail(table, &error.message);
                        Ok(())
                    }
                    done => done.map_err(|it| BackupError {
                        message: format!("table {}: {it}", table.name),
                        ..it
                    }),
                }
            };
            let own = Vec::from_iter(
                tables.iter_mut().filter(|it| !it.is_reused && it.failure.is_none()),
            );
            let (job, total, mut done) =
                ((pass == Pass::Pin).then(|| self.job(&summary.plan)), own.len() as u64, 0);
            let results = stream::iter(own).map(&step).buffer_unordered(TABLES_MAX).inspect(|_| {
                done += 1;
                job.iter().for_each(|it| it.set_done(done, total));
            });
            let results: Vec<_> = results.collect().await;
            result = results.into_iter().fold(Ok(()), Result::and);
        }
        result?;
        if !get(id).await?.is_some_and(|it| is_running(&it)) {
            return Ok(());
        }
        run.summarize(true);
        backups.runs().put(&run).await.map_err(of_archive)?;
        let RunSummary { plan, tables, reused, missing, time_micros, .. } = &run.summary;
        tracing::info!(
            tables,
            reused,
            missing,
            "run {id} of the backup plan {plan} has ended, as of {}",
            time(*time_micros)
        );
        // An incomplete backup would keep its pin until the run expires.
        for table in run.tables.iter().filter(|it| it.failure.is_some() && !it.is_reused) {
            if self
                .catalog
                .archive
                .backup(Some(self.id), &table.backup)
                .await
                .is_ok_and(|it| !it.is_complete())
            {
                backups.forget(&table.backup).await.map_err(of_archive)?;
            }
        }
        Ok(())
    }

    /// Records a table's backup, and pins it if the table is large. It never takes another time than the run's.
    async fn secure(
        &self,
        run: &RunSummary,
        table: &RunTable,
        live: Option<ArchivedTable>,
    ) -> std::result::Result<Backup, Error> {
        let (archive, key) = (&self.catalog.archive, TableKey { cluster: self.id, id: table.id });
        let backup = match archive.backup(Some(self.id), &table.backup).await {
            Err(Error::UnknownBackup(_)) => {
                let defined =
                    match live.filter(|it| it.definition.record.status == TableStatus::Active) {
                        Some(live) => live,
                        None => archive.table(key).await?,
                    };
                let name = format!("{:.231}-{}", run.plan, run.id);
                let mut backup =
                    Backup::new(self.cluster.runtime(), defined, &name, Some(table.time_micros));
                (backup.id, backup.created_micros) = (table.backup.clone(), run.time_micros);
                backup.maker = Some(Maker::Run(run.id.clone()));
                backup.record(archive).await.map(|()| backup)?
            }
            found => found?,
        };
        if backup.time_micros().is_some() {
            return Ok(backup);
        }
        let recipe = archive.recipe(&archive.timeline(key).await?, table.time_micros).await?;
        match recipe.estimated_bytes() > archive.limits.small_bytes() {
            true => backup.pin(&archive.patient(), &recipe).await,
            false => Ok(backup),
        }
    }

    async fn copy(
        &self,
        backup: Backup,
        time_micros: u64,
        copy_small: &impl AsyncFn(Backup, Recipe, &Job) -> Result<Backup>,
    ) -> Result<()> {
        let (archive, table, id) =
            (&self.catalog.archive, backup.table.name().to_owned(), backup.id.clone());
        if backup.is_complete() {
            return Ok(());
        }
        if backup.pinned_bytes.is_none() {
            let job = self.cluster.job(JobKind::Backup, &table, &id);
            let copy = async {
                let timeline = archive.timeline(backup.table.key).await.map_err(of_archive)?;
                copy_small(backup, timeline.recipe(time_micros).map_err(of_archive)?, &job).await
            };
            return job.step(copy).await.map(drop);
        }
        let coordinator = self.cluster.coordinator(JobKind::Backup, &table, &id);
        let work = coordinator.work(archive, self.id, Owner::Backup(id));
        let copy = async {
            copy_backup(archive, &backup, &backup.recipe(archive).await?, Some(&work)).await
        };
        coordinator.job.step(copy).await.map(drop).map_err(of_archive)
    }
}
