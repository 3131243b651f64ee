//! Finds the runs of backup plans for the commands, deletes one on request, and plans the restore of one.

use std::collections::BTreeSet;
use std::future::ready;
use std::pin::pin;

use forebay_archive::{Backup, ClusterId, Error, PlanRun, RunRecord};
use forebay_core::archive::{PlanCommand, RunState, RunSummary};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};

use crate::backup::catalog::of_backup;
use crate::backup::restore::{Occupant, Plan, Planned, taken};
use crate::backup::{Catalog, Result, SystemClient, of_archive};

/// Records that are read at a time.
pub(super) const READS_MAX: usize = 16;

fn no_run(wanted: &str) -> BackupError {
    let message = format!(
        "no run has the id {wanted}, and no complete run has a plan of that name; see `forebay backup runs`, and \
         add --archive URL for another cluster's runs"
    );
    BackupError::new(BackupFault::NoBackup, message)
}

impl Catalog {
    /// The ids of the runs that have not expired, each with its folder.
    async fn run_ids(&self) -> Result<BTreeSet<(String, ClusterId)>> {
        let (ancestors, mut ids) = (self.ancestors().await?, BTreeSet::new());
        for folder in self.folders(&ancestors).await? {
            let listed = self.archive.backups_of(folder).runs().list().await.map_err(of_archive)?;
            // After a fork, the old folder gets the other history's runs (**Rule (fork)**).
            let forked = ancestors.iter().find(|it| it.cluster_id == folder.0);
            let end = forked.map(|it| Backup::id_of(it.shared_micros, u32::MAX));
            let is_own = |id: &String| end.as_ref().is_none_or(|end| id <= end);
            let own = listed
                .into_iter()
                .filter(|(id, record)| *record != RunRecord::Expired && is_own(id));
            ids.extend(own.map(|(id, _)| (id, folder)));
        }
        Ok(ids)
    }

    /// An unreadable run is left out; the planner reports it.
    fn read_runs(
        &self,
        ids: impl Iterator<Item = (String, ClusterId)>,
    ) -> impl Stream<Item = Result<RunSummary>> {
        let read = move |(id, folder): (String, ClusterId)| async move {
            match self.archive.backups_of(folder).runs().get(&id).await {
                Err(Error::Corrupt { .. }) => Ok(None),
                run => run.map(|it| it.map(|it| it.summary)).map_err(of_archive),
            }
        };
        stream::iter(ids).map(read).buffered(READS_MAX).try_filter_map(|it| ready(Ok(it)))
    }

    /// The first runs after an id.
    pub(in crate::backup) async fn runs(
        &self,
        after: &str,
        limit: usize,
    ) -> Result<Vec<RunSummary>> {
        let ids = self.run_ids().await?.into_iter().filter(|(id, _)| id.as_str() > after);
        self.read_runs(ids).take(limit).try_collect().await
    }

    /// For a cluster's own plan, it reads no older runs.
    async fn last_complete_run(&self, plan: &str) -> Result<Option<RunSummary>> {
        let newest_first = self.read_runs(self.run_ids().await?.into_iter().rev());
        let runs = newest_first.try_filter(|it| ready(it.plan == plan));
        let is_complete = |run: &RunSummary| run.state == RunState::Complete;
        if self.own.is_some() {
            return pin!(runs.try_filter(|it| ready(is_complete(it)))).try_next().await;
        }
        let runs: Vec<_> = runs.try_collect().await?;
        let folders = BTreeSet::from_iter(runs.iter().map(|it| it.cluster));
        if folders.len() > 1 {
            let flags: String = folders.iter().map(|it| format!("\n  --cluster-id {it}")).collect();
            let message = format!(
                "several clusters have a plan named {plan}; name a run, or choose one:{flags}"
            );
            return Err(BackupError::new(BackupFault::Invalid, message));
        }
        Ok(runs.into_iter().find(is_complete))
    }

    /// The run with this id, or else the last complete run of the plan with this name.
    pub async fn run(&self, wanted: &str) -> Result<PlanRun> {
        let mut found = self.run_ids().await?.into_iter().find(|(id, _)| id == wanted);
        if found.is_none() {
            found = self.last_complete_run(wanted).await?.map(|it| (it.id, it.cluster));
        }
        let (id, folder) = found.ok_or_else(|| no_run(wanted))?;
        self.archive
            .backups_of(folder)
            .runs()
            .get(&id)
            .await
            .map_err(of_archive)?
            .ok_or_else(|| no_run(wanted))
    }

    /// A table's backup in a [run](Catalog::run).
    pub async fn backup_in_run(&self, table: &str, wanted: &str) -> Result<Backup> {
        let PlanRun { summary, tables } = self.run(wanted).await?;
        let why = match tables
            .iter()
            .find(|it| it.name == table)
            .map(|it| (&it.backup, &it.failure))
        {
            Some((id, None)) => {
                return self.archive.backup(Some(summary.cluster), id).await.map_err(of_archive);
            }
            Some((_, Some(failure))) => failure,
            None => "its plan did not name such a table",
        };
        Err(BackupError::new(
            BackupFault::NoBackup,
            format!("run {} has no backup of table {table}: {why}", summary.id),
        ))
    }

    /// Records the intent to delete a run, unless a restore or a rollback reads one of its backups that the
    /// run `kept` lacks.
    pub(super) async fn expire_run(
        &self,
        run: &RunSummary,
        kept: Option<&RunSummary>,
    ) -> Result<()> {
        let runs = self.archive.backups_of(run.cluster).runs();
        let Some(stored) = runs.get(&run.id).await.map_err(of_archive)? else { return Ok(()) };
        let kept = match kept.filter(|it| it.id != run.id) {
            Some(kept) => runs.get(&kept.id).await.map_err(of_archive)?,
            None => None,
        };
        let has = |run: &PlanRun, id: &str| run.backed_up().any(|it| it.backup == id);
        self.check_unread(|id| has(&stored, id) && !kept.as_ref().is_some_and(|it| has(it, id)))
            .await?;
        runs.expire(&run.id).await.map_err(of_archive)
    }

    /// Lets a run expire at an operator's request. Without a cluster, whose planner would, it also deletes the run.
    pub(in crate::backup) async fn delete_run(&self, wanted: &str) -> Result<()> {
        let in_use = |message: String| Err(BackupError::new(BackupFault::BackupInUse, message));
        let found = self.run_ids().await?.into_iter().find(|(id, _)| id == wanted);
        let missing = || {
            BackupError::new(
                BackupFault::NoBackup,
                format!("no run has the id {wanted}; see `forebay backup runs`"),
            )
        };
        let (id, folder) = found.ok_or_else(missing)?;
        let backups = self.archive.backups_of(folder);
        self.check_folder_deletable(folder, &format!("--run {id}")).await?;
        match backups.runs().get(&id).await {
            Err(Error::Corrupt { .. }) => backups.runs().expire(&id).await.map_err(of_archive)?,
            run => {
                let run = run.map_err(of_archive)?.ok_or_else(missing)?.summary;
                if let Some((cluster, _)) = &self.own {
                    let has_plan = cluster
                        .plans(PlanCommand::List)
                        .await?
                        .plans
                        .iter()
                        .any(|it| it.name == run.plan);
                    if has_plan
                        && self.last_complete_run(&run.plan).await?.is_some_and(|it| it.id == id)
                    {
                        return in_use(format!(
                            "run {id} is the last complete one of the plan {}; delete the plan first",
                            run.plan
                        ));
                    }
                }
                self.expire_run(&run, None).await?;
            }
        }
        if self.own.is_none() {
            backups.runs().delete_expired().await.map_err(of_archive)?;
            backups.finish_deletions().await.map_err(of_archive)?;
        }
        Ok(())
    }

    /// Plans the restore of a run's tables into `target`, each under its name with `prefix`. It changes nothing, and
    /// fails if another table has such a name.
    pub async fn plan_restore(
        &self,
        run: &PlanRun,
        target: &SystemClient,
        prefix: &str,
        skipped: &[String],
    ) -> Result<Plan> {
        let RunSummary { cluster, id, time_micros, state, .. } = &run.summary;
        if *state == RunState::Running && self.own.is_some() {
            return Err(BackupError::new(
                BackupFault::BackupInUse,
                format!("run {id} has not ended; see `forebay jobs`"),
            ));
        }
        if let Some(name) =
            skipped.iter().find(|name| run.tables.iter().all(|it| it.name != **name))
        {
            return Err(BackupError::new(
                BackupFault::NoTable,
                format!("--skip {name} names no table of run {id}"),
            ));
        }
        let mut plan = Plan { time_micros: *time_micros, ..Plan::default() };
        for table in &run.tables {
            if let Some(why) = table
                .failure
                .as_deref()
                .or(skipped.contains(&table.name).then_some("it is skipped"))
            {
                plan.caveats.push(format!("table {} is left out: {why}", table.name));
                continue;
            }
            let backup =
                self.archive.backup(Some(*cluster), &table.backup).await.map_err(of_archive);
            let found = backup.and_then(of_backup).map_err(|mut error| {
                error.message +=
                    &format!("; to restore the other tables, add --skip {}", table.name);
                error
            })?;
            let name = format!("{prefix}{}", table.name);
            match target.occupant(&name).await? {
                Occupant::None => {}
                Occupant::Unfinished(job) if job.source == found.source => plan.is_resumed = true,
                Occupant::Restored(it) if it.backup == found.source.backup => {
                    plan.is_resumed = true
                }
                _ => {
                    let message = format!(
                        "table {name} exists, and is not a restore of run {id}; to resume the restore of an earlier \
                     run, name that run's id, or else give the new tables other names with --prefix"
                    );
                    return Err(BackupError { message, ..taken(&name, &found.source) });
                }
            }
            match self.archive.table(found.source.key).await {
                Ok(it) if it.deleted_micros.is_none() => {}
                Err(error) if error.is_transient() => return Err(of_archive(error)),
                _ => plan.deleted_later.push(name.clone()),
            }
            plan.tables.push(Planned { name, found });
        }
        Ok(plan)
    }
}
