//! Serves the API's backup calls, and runs the backups that those calls begin, on the node that leads the system group.
//! An incomplete backup is recorded in the archive, so after a change of leader the new leader's node completes it.
//!
//! A backup has no write that began after the response, unless a partition had no leader or was not archived yet. An
//! excluded table is archived until its items are copied, and the backup's time is just after that copy.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_archive::{Archive, Backup, ClusterId, Error, JobRecords, Maker, Owner, Recipe};
use forebay_core::archive::{Hold, Holder};
use forebay_dynamodb::backup::{
    BackupAction, BackupCall, BackupDefect, BackupError, BackupFault, BackupReply,
};
use forebay_dynamodb::restore::RestoreCommand;
use futures_util::StreamExt as _;
use tokio::task::spawn_local;

use super::access::on_job_thread;
use super::plans::Planner;
use super::rollback::Rollbacks;
use super::transfer::{Buckets, Runner};
use super::{Access, Catalog, Result, SystemClient, of_archive, time};
use crate::archiver::{BACKUPS_PER_ROUND, claiming, copy_backup, may_resume_backup, secure_backup};
use crate::host::sleep;
use crate::scheduler::{Budget, Job, JobKind, JobSet, JobSpec};

/// How long a backup's first attempt waits until the archive has the table's writes up to the backup's time. The wait
/// doubles with each further attempt, because some backups need much longer: a table that is excluded from the archive
/// must first be copied to the archive in full.
const BACKUP_PATIENCE: Duration = Duration::from_secs(600);
const DOUBLINGS_MAX: u32 = 8;
/// The scheduler budget for backups that are waiting for the archive to catch up. It is separate from the budget of
/// jobs that copy items, so that those jobs do not delay the waiting backups.
const WAITING: Budget = Budget::Light { bytes_per_second: u64::MAX, steps_max: 16 };
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The most failed backups in a node's report, which must fit in one response.
const FAILED_REPORTED_MAX: usize = 20;
const CLUSTER_RETRY_PAUSE: Duration = Duration::from_millis(200);
const OUTDATED: &str = "it is unfinished, and the archive lacks the time of its request; delete it, or if you are putting \
                        it back, copy its other objects";

/// Makes a client of the cluster for the calling thread.
pub type Connect = Arc<dyn Fn() -> SystemClient + Send + Sync>;

struct Worker {
    access: Access,
    cluster: SystemClient,
    id: ClusterId,
    connect: Connect,
    /// The backups that this node is completing, each with its table's name and its id.
    backups: JobSet<(String, String)>,
    /// The backups that a call is deleting, by table and id. Of several such calls, only one may succeed.
    deleting: RefCell<BTreeSet<(String, String)>>,
    /// The last error of each backup, by id.
    errors: RefCell<BTreeMap<String, String>>,
    /// The ids of the unfinished backups that this node already knows. The periodic search for unfinished backups does
    /// not read their manifests again.
    seen: RefCell<BTreeSet<String>>,
    /// The ids of the backups that cannot complete. The set is only in memory, so the system group's next leader checks
    /// these backups again, in case the archive was repaired.
    failed: RefCell<BTreeSet<String>>,
    /// The error of the last search for unfinished backups. None if that search succeeded.
    search_error: RefCell<Option<String>>,
    transfers: Runner,
    /// Empty until the archive has been opened.
    services: OnceCell<(Planner, Rollbacks)>,
}

/// Serves backup calls, and never returns. The tasks that it spawns end when the thread's runtime is dropped, which may
/// happen at any point. `report` is called regularly with the problems that no scheduler job shows: permanently failed
/// backups, a failed search for unfinished ones, the missed and failing runs of backup plans, and failed rollbacks.
pub async fn serve_calls(
    connect: Connect,
    id: ClusterId,
    access: Access,
    allowed_buckets: Vec<String>,
    report: impl Fn(Vec<String>),
) {
    let cluster = connect();
    let worker = Rc::new(Worker {
        transfers: Runner::new(
            (cluster.clone(), id),
            Buckets { access: access.clone(), allowed: allowed_buckets },
        ),
        access,
        cluster,
        id,
        connect,
        backups: JobSet::default(),
        deleting: RefCell::default(),
        errors: RefCell::default(),
        seen: RefCell::default(),
        failed: RefCell::default(),
        search_error: RefCell::default(),
        services: OnceCell::new(),
    });
    let serve = async {
        loop {
            match worker.cluster.ask(RestoreCommand::Poll).await.map(|state| state.call) {
                Ok(Some((id, call))) => drop(spawn_local(Rc::clone(&worker).serve(id, call))),
                Ok(None) => {}
                Err(_) => sleep(CLUSTER_RETRY_PAUSE).await,
            }
        }
    };
    let backups = worker.backups.run(|(table, id)| worker.finish_backup(table, id));
    let publish = async {
        loop {
            let Worker { errors, failed, search_error, .. } = &*worker;
            let mut all =
                problems(&errors.borrow(), &failed.borrow(), search_error.borrow().as_deref());
            if let Some((planner, rollbacks)) = worker.services.get() {
                all.extend(planner.problems().into_iter().take(FAILED_REPORTED_MAX));
                all.extend(rollbacks.problems().into_iter().take(FAILED_REPORTED_MAX));
            }
            report(all);
            sleep(REPORT_INTERVAL).await;
        }
    };
    let services = async {
        // The search for unfinished backups reports an archive that cannot be opened.
        let (planner, rollbacks) = loop {
            match worker.services() {
                Ok(services) => break services,
                Err(_) => sleep(SEARCH_INTERVAL).await,
            }
        };
        let copy = async |backup, recipe, job: &Job| worker.copy_here((backup, recipe), job).await;
        tokio::join!(planner.run(copy), rollbacks.run());
    };
    tokio::join!(
        serve,
        worker.search(),
        backups,
        worker.transfers.run(),
        Box::pin(services),
        publish
    );
}

/// Returns the problems to report to operators: a failed search for unfinished backups, and the backups that have
/// failed permanently. A backup that is being retried is left out, because its scheduler job shows its error.
fn problems(
    errors: &BTreeMap<String, String>,
    failed: &BTreeSet<String>,
    search_error: Option<&str>,
) -> Vec<String> {
    let failed = errors.iter().filter(|(id, _)| failed.contains(*id)).take(FAILED_REPORTED_MAX);
    let failed = failed.map(|(id, why)| format!("backup {id} has failed: {why}"));
    let search = search_error.map(|why| format!("unfinished backups cannot be resumed: {why}"));
    search.into_iter().chain(failed).collect()
}

impl Worker {
    fn catalog(&self) -> Result<Catalog> {
        let archive = claiming(self.access.open()?, Rc::new(self.cluster.shards(self.id)));
        Ok(Catalog { archive, own: Some((self.cluster.clone(), self.id)), only: None })
    }

    fn services(&self) -> Result<&(Planner, Rollbacks)> {
        if let Some(services) = self.services.get() {
            return Ok(services);
        }
        let patience =
            BACKUP_PATIENCE + 2 * Duration::from_millis(self.access.settings.interval_millis);
        let services = (Planner::new(self.catalog()?, patience), Rollbacks::new(self.catalog()?));
        Ok(self.services.get_or_init(|| services))
    }

    async fn serve(self: Rc<Worker>, id: u64, call: BackupCall) {
        let (creates, table) = (matches!(call.action, BackupAction::Create(_)), call.table.clone());
        let deletes = matches!(call.action, BackupAction::Delete(_));
        let mut result = match call.action {
            BackupAction::Transfer(direction, action) => {
                self.transfers.serve(call.table, direction, action).await
            }
            BackupAction::Rollback(action) => {
                let served = async { self.services()?.1.serve(&table, action).await }.await;
                served.map(|it| BackupReply {
                    rollback: Some(Box::new(it)),
                    ..BackupReply::default()
                })
            }
            BackupAction::DeleteRun(_) => {
                let deleted = async { self.catalog()?.serve(call).await }.await;
                self.services.get().inspect(|(planner, _)| planner.note_change());
                deleted
            }
            BackupAction::Delete(ref backup) => {
                let key = (table.clone(), backup.clone());
                if self.deleting.borrow_mut().insert(key.clone()) {
                    let deleted = async { self.catalog()?.serve(call).await }.await;
                    self.deleting.borrow_mut().remove(&key);
                    deleted
                } else {
                    let message = format!("backup {backup} is being deleted");
                    Err(BackupError::new(BackupFault::BackupInUse, message))
                }
            }
            _ => async { self.catalog()?.serve(call).await }.await,
        };
        if let Ok(reply) = &mut result {
            reply.retention_days = self.access.settings.retention_days;
            for backup in &mut reply.backups {
                if backup.defect.is_none() && backup.totals.is_none() {
                    backup.error = self.errors.borrow().get(&backup.id).cloned();
                    backup.defect =
                        self.failed.borrow().contains(&backup.id).then_some(BackupDefect::Failed);
                }
                if creates {
                    self.seen.borrow_mut().insert(backup.id.clone());
                    self.backups.start((table.clone(), backup.id.clone()));
                } else if deletes {
                    self.backups.cancel(&(table.clone(), backup.id.clone()));
                    self.errors.borrow_mut().remove(&backup.id);
                    self.failed.borrow_mut().remove(&backup.id);
                }
            }
        }
        // If this response cannot be delivered, the router that waits for it times out.
        let _ = self.cluster.ask(RestoreCommand::Respond { id, result }).await;
    }

    /// Searches the archive periodically for unfinished backups, and resumes them. Never returns. One search at the
    /// start would not suffice, because the system group's previous leader may still begin a backup after this node has
    /// taken over.
    async fn search(&self) {
        let mut due_round = 0;
        for round in 0.. {
            if round >= due_round {
                let resumed = self.resume_backups().await;
                if let Ok(count) = resumed {
                    // A search lists all backups, which is expensive if there are many. The interval therefore grows
                    // with their number, but to at most about half of the time for which this node has been the leader.
                    due_round = round + 1 + (count / BACKUPS_PER_ROUND).min(round / 2);
                }
                self.search_error.replace(resumed.err().map(|error| error.message));
            }
            let _ = self.release_stale_holds().await;
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Resumes the unfinished backups that this worker does not know yet. Such a backup was begun by another node, or
    /// by this node when it led the system group earlier. Returns the number of all backups, finished or not.
    async fn resume_backups(&self) -> Result<usize> {
        let (catalog, shards) = (self.catalog()?, self.cluster.shards(self.id));
        let ancestors = catalog.ancestors().await?;
        let (mut unfinished, mut count, mut ended) = (Vec::new(), 0, self.seen.borrow().clone());
        for folder in catalog.folders(&ancestors).await? {
            let states = catalog.archive.backups_of(folder).states().await.map_err(of_archive)?;
            count += states.len();
            unfinished.extend(
                states
                    .into_iter()
                    .filter(|(_, is_complete)| !is_complete)
                    .map(|(id, _)| (id, folder)),
            );
        }
        unfinished.retain(|(id, _)| !ended.remove(id) && !self.seen.borrow().contains(id));
        self.seen.borrow_mut().retain(|id| !ended.contains(id));
        let manifests = catalog.manifests(&ancestors, unfinished);
        let holds = shards.holds().await.map_err(of_archive)?;
        // Skip the manifests that cannot be read, so that one unreadable manifest does not delay the other backups.
        for backup in manifests.collect::<Vec<_>>().await.into_iter().flatten() {
            let (id, folder) = (backup.id.clone(), backup.table.key.cluster);
            // Its planner completes it, because it must keep its run's time.
            if folder == self.id && matches!(backup.maker, Some(Maker::Run(_))) {
                self.seen.borrow_mut().insert(id);
                continue;
            }
            if backup.time_micros().is_none() && holds.iter().all(|it| it.id != id) {
                if !may_resume_backup(&catalog.archive, &backup).await.map_err(of_archive)? {
                    self.errors.borrow_mut().insert(id.clone(), OUTDATED.to_owned());
                    self.failed.borrow_mut().insert(id.clone());
                    self.seen.borrow_mut().insert(id);
                    continue;
                }
                // Place the *hold* that protects the backup's table from deletion. A backup that an earlier release has
                // begun has no hold yet.
                let holder = Holder::Backup(backup.name.clone());
                shards.hold(backup.table.key.id, holder, &id).await.map_err(of_archive)?;
            }
            self.seen.borrow_mut().insert(id.clone());
            if backup.pinned_bytes.is_some()
                && ancestors.iter().any(|it| it.cluster_id == folder.0 && !it.is_adopted)
            {
                let words = format!(
                    "it is from before a fork, and stays pinned until `forebay archive adopt {folder}`"
                );
                self.errors.borrow_mut().insert(id, words);
            } else if !backup.is_complete() {
                self.backups.start((backup.table.name().to_owned(), id));
            }
        }
        Ok(count)
    }

    /// Releases stale *holds*. A hold protects a table from deletion while a backup or an export needs the table. A
    /// hold is stale if its backup or export has ended without releasing it. A backup or an export always stores its
    /// own record before it places its hold, so a hold without such a record is stale too.
    async fn release_stale_holds(&self) -> Result<()> {
        let (archive, shards) = (self.catalog()?.archive, self.cluster.shards(self.id));
        for Hold { id, holder, .. } in shards.holds().await.map_err(of_archive)? {
            let is_stale = match holder {
                Holder::Backup(_) => match archive.backup(Some(self.id), &id).await {
                    Ok(backup) => backup.is_complete() || self.failed.borrow().contains(&id),
                    Err(error) => matches!(error, Error::UnknownBackup(_)),
                },
                Holder::Export => {
                    let exports = JobRecords::new(&archive, self.id, holder.kind());
                    exports.is_unfinished(&id).await.is_ok_and(|it| !it)
                }
            };
            if is_stale {
                shards.release(&id).await.map_err(of_archive)?;
            }
        }
        Ok(())
    }

    /// Retries until the backup is complete or deleted, or has failed permanently.
    async fn finish_backup(&self, table: String, id: String) {
        if let Some(backup) = self.try_to_finish(&table, &id).await {
            tracing::info!("backup {} of table {table} is complete", backup.name);
        }
        if !self.failed.borrow().contains(&id) {
            self.errors.borrow_mut().remove(&id);
        }
        // Release the hold with which the backup protects its table from deletion. If this fails, `release_stale_holds`
        // releases it later.
        let _ = self.cluster.shards(self.id).release(&id).await;
    }

    async fn try_to_finish(&self, table: &str, id: &str) -> Option<Backup> {
        let spec =
            JobSpec { target: id.to_owned(), ..JobSpec::new(JobKind::Backup, table, WAITING) };
        let secured =
            self.repeat(id, self.cluster.0.job(spec), async |it| self.secure(id, it).await).await?;
        if secured.0.pinned_bytes.is_none() {
            let job = self.cluster.job(JobKind::Backup, table, id);
            let copy = async |attempt| match attempt {
                0 => self.copy_here(secured.clone(), &job).await,
                _ => self.copy_here(self.secure(id, attempt).await?, &job).await,
            };
            return self.repeat(id, job.clone(), copy).await;
        }
        let coordinator = self.cluster.coordinator(JobKind::Backup, table, id);
        let copy = async |attempt| {
            let (archive, (backup, recipe)) =
                (self.catalog()?.archive, self.secure(id, attempt).await?);
            let work = coordinator.work(&archive, self.id, Owner::Backup(id.to_owned()));
            copy_backup(&archive, &backup, &recipe, Some(&work)).await.map_err(of_archive)
        };
        self.repeat(id, coordinator.job.clone(), copy).await
    }

    /// Repeats `step` until it succeeds. None if the backup was deleted, or has failed permanently.
    async fn repeat<T>(
        &self,
        id: &str,
        job: Job,
        step: impl AsyncFn(u32) -> Result<T>,
    ) -> Option<T> {
        for attempt in 0.. {
            let error = match job.step(Box::pin(step(attempt))).await {
                Err(BackupError { fault: BackupFault::NoTable, message, .. }) => {
                    tracing::error!("backup {id} has failed: {message}");
                    self.errors.borrow_mut().insert(id.to_owned(), message);
                    self.failed.borrow_mut().insert(id.to_owned());
                    return None;
                }
                Err(error) if error.fault != BackupFault::NoBackup => error.message,
                ended => return ended.ok().inspect(|_| drop(self.errors.borrow_mut().remove(id))),
            };
            if self.errors.borrow_mut().insert(id.to_owned(), error.clone()).as_ref()
                != Some(&error)
            {
                tracing::warn!(
                    "backup {id} failed, and will be retried until it is deleted: {error}"
                );
            }
        }
        None
    }

    async fn secure(&self, id: &str, attempt: u32) -> Result<(Backup, Recipe)> {
        let catalog = self.catalog()?;
        let mut found = catalog.archive.backup(Some(self.id), id).await;
        for ancestor in catalog.ancestors().await?.iter().filter(|it| it.is_adopted) {
            if matches!(found, Err(Error::UnknownBackup(_))) {
                found = catalog.archive.backup(Some(ClusterId(ancestor.cluster_id)), id).await;
            }
        }
        let backup = found.map_err(of_archive)?;
        let patience = BACKUP_PATIENCE * (1 << attempt.min(DOUBLINGS_MAX))
            + 2 * Duration::from_millis(self.access.settings.interval_millis);
        match secure_backup(&catalog.archive, &self.cluster.shards(self.id), &backup, patience)
            .await
        {
            Err(Error::UnknownTable(table)) => {
                let timeline =
                    catalog.archive.timeline(backup.table.key).await.map_err(of_archive)?;
                let mut words = "its table was deleted before the archive had the items".to_owned();
                if let Some(latest_micros) = timeline.latest_micros() {
                    words += &format!(
                        "; `forebay restore {} --table-id {table:016x} --to NAME` restores the table as of {}",
                        backup.table.name(),
                        time(latest_micros)
                    );
                }
                Err(BackupError::new(BackupFault::NoTable, words))
            }
            secured => secured.map_err(of_archive),
        }
    }

    async fn copy_here(&self, (backup, recipe): (Backup, Recipe), job: &Job) -> Result<Backup> {
        let (connect, id) = (Arc::clone(&self.connect), self.id);
        let copy = async move |archive: Archive, _: Job| {
            let archive = claiming(archive, Rc::new(connect().shards(id)));
            copy_backup(&archive, &backup, &recipe, None).await.map_err(of_archive)
        };
        on_job_thread(&self.access, job, copy).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_that_has_failed_for_good_and_a_failed_search_are_problems() {
        let errors = [("1", "its table is gone"), ("2", "it is retried")];
        let errors = errors.map(|(id, why)| (id.to_owned(), why.to_owned())).into();
        assert_eq!(
            problems(&errors, &["1".to_owned()].into(), Some("denied")),
            [
                "unfinished backups cannot be resumed: denied",
                "backup 1 has failed: its table is gone"
            ]
        );
    }
}
