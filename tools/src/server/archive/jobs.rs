//! Serves backup calls, and runs the backups that they begin, on the node that leads the system group.
//! Every node runs restores.
//!
//! Both kinds of job survive the node: a restore is stored with its table, and an incomplete backup in the archive.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, ClusterId};
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupFault};
use forebay_net::replication::RestoreCommand;
use forebay_services::archiver::{claiming, finish_backup};
use forebay_services::backup::{
    Catalog, Reader, Result, Source, SystemClient, UNMARKED, of_archive, run_restores,
};
use forebay_services::scheduler::{Job, JobKind, JobSet};
use futures_util::TryStreamExt as _;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::transfers::Runner;
use super::workers::Target;
use crate::common::backup::{Access, on_job_thread};
use crate::common::transport::Nodes;

/// How long a backup first waits for the archive to reach its time. For a table that has opted out, that includes
/// copying all its items, so it doubles with each attempt.
const BACKUP_PATIENCE: Duration = Duration::from_secs(600);
const DOUBLINGS_MAX: u32 = 8;
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const CLUSTER_RETRY_PAUSE: Duration = Duration::from_millis(200);

struct Worker {
    access: Access,
    cluster: SystemClient,
    id: ClusterId,
    /// The node's own.
    shards: Vec<SocketAddr>,
    /// The backups that this node is completing, each with its table's name and its id.
    backups: JobSet<(String, String)>,
    /// Their last errors, by id.
    errors: RefCell<BTreeMap<String, String>>,
    transfers: Runner,
}

/// Never returns. Its tasks end with the thread's runtime, at any point.
pub(super) async fn run(target: &Target) {
    let cluster = Nodes::around(target.shards.clone()).into_system_client();
    let worker = Rc::new(Worker {
        transfers: Runner::new(target, cluster.clone()),
        access: target.access.clone(),
        cluster,
        id: ClusterId(target.archive.cluster_id),
        shards: target.shards.clone(),
        backups: JobSet::default(),
        errors: RefCell::default(),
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
    tokio::join!(serve, worker.resume_backups(), backups, worker.transfers.run());
}

/// Never returns.
pub(super) async fn restore(Target { access, shards, .. }: &Target) {
    let read = async |source: &Source, hashes: (u64, u64), job: &Job| {
        let source = source.clone();
        if source.is_unmarked(&access.open()?).await.unwrap_or(false) {
            tracing::warn!("restoring {source}: {UNMARKED}");
        }
        Reader::prepare(|feeder| {
            on_job_thread(access, job, async move |archive, _| {
                feeder.within(hashes).run(archive, source, |_| {}).await
            })
        })
        .await
    };
    let report = |name: &str, source: &Source, result: &Result<()>| match result {
        Ok(()) => tracing::info!("restored {source} to table {name}"),
        Err(error) => tracing::error!(
            "the restore of {source} to table {name} was interrupted: {}; the table stays closed. \
             `forebay restore {} --to {name}` shows whether it can be completed",
            error.message,
            source.name
        ),
    };
    run_restores(&Nodes::around(shards.clone()).into_system_client(), read, report).await;
}

impl Worker {
    fn catalog(&self) -> Result<Catalog> {
        let archive = claiming(self.access.open()?, Rc::new(self.cluster.shards(self.id)));
        Ok(Catalog { archive, own: Some((self.cluster.clone(), self.id)), only: None })
    }

    async fn serve(self: Rc<Worker>, id: u64, call: BackupCall) {
        let (creates, table) = (matches!(call.action, BackupAction::Create(_)), call.table.clone());
        let mut result = match call.action {
            BackupAction::Transfer(direction, action) => {
                self.transfers.serve(call.table, direction, action).await
            }
            _ => async { self.catalog()?.serve(call).await }.await,
        };
        if let Ok(reply) = &mut result {
            reply.retention_days = self.access.settings.retention_days;
            for backup in &mut reply.backups {
                backup.error = self.errors.borrow().get(&backup.id).cloned();
                if creates {
                    self.backups.start((table.clone(), backup.id.clone()));
                }
            }
        }
        // The router's wait ends by itself if this fails.
        let _ = self.cluster.ask(RestoreCommand::Respond { id, result }).await;
    }

    /// Completes the backups that other nodes, or earlier runs of this one, have begun. It keeps looking, because the
    /// previous leader may begin one after this node has started.
    async fn resume_backups(&self) {
        let mut seen = BTreeSet::new();
        loop {
            let find = async {
                let catalog = self.catalog()?;
                catalog.backups(|id| !seen.contains(id)).await?.try_collect::<Vec<_>>().await
            };
            // The pump reports a failing store.
            for backup in find.await.unwrap_or_default() {
                seen.insert(backup.id.clone());
                if !backup.is_complete() {
                    self.backups.start((backup.table.name().to_owned(), backup.id));
                }
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Tries until the backup is complete or deleted.
    async fn finish_backup(&self, table: String, id: String) {
        let job = self.cluster.job(JobKind::Backup, &table, &id);
        for attempt in 0.. {
            let patience = BACKUP_PATIENCE * (1 << attempt.min(DOUBLINGS_MAX));
            let error = match job.step(self.attempt_backup(&id, patience, &job)).await {
                Err(error) if error.fault != BackupFault::NoBackup => error.message,
                _ => break,
            };
            if self.errors.borrow_mut().insert(id.clone(), error.clone()).as_ref() != Some(&error) {
                tracing::warn!(
                    "backup {id} failed, and will be retried until it is deleted: {error}"
                );
            }
        }
        self.errors.borrow_mut().remove(&id);
    }

    async fn attempt_backup(&self, id: &str, patience: Duration, job: &Job) -> Result<()> {
        let catalog = self.catalog()?;
        let backup = catalog.archive.backup(Some(self.id), id).await.map_err(of_archive)?;
        if backup.is_complete() {
            return Ok(());
        }
        // The archive gets nothing more of a deleted table, and other backups need the place.
        let live = catalog.live(backup.table.name()).await?;
        let patience = match live.is_some_and(|live| live.key == backup.table.key) {
            true => patience + 2 * Duration::from_millis(self.access.settings.interval_millis),
            false => Duration::ZERO,
        };
        let (shards, cluster_id) = (self.shards.clone(), self.id);
        let finish = async move |archive: Archive, _: Job| {
            let cluster = Rc::new(Nodes::around(shards).into_system_client().shards(cluster_id));
            let archive = claiming(archive, Rc::clone(&cluster));
            finish_backup(&archive, &cluster, &backup, patience).await.map_err(of_archive)
        };
        let backup = on_job_thread(&self.access, job, finish).await?;
        tracing::info!("backup {} of table {} is complete", backup.name, backup.table.name());
        Ok(())
    }
}
