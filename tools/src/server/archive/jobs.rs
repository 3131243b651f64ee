//! Serves backup calls, and runs the backups and restores that they begin, on the node that leads the system group.
//!
//! Both kinds of job survive the node: a restore is stored with its table, and an incomplete backup in the archive.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, ClusterId};
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupFault};
use forebay_net::replication::{RestoreCommand, RestoreState};
use forebay_services::archiver::{claiming, finish_backup};
use forebay_services::backup::{
    Catalog, Job, Result, SystemClient, UNMARKED, complete, of_archive,
};
use futures_util::TryStreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::transfers::Runner;
use super::workers::Target;
use crate::common::backup::{Access, on_thread};
use crate::common::transport::Nodes;

/// Each holds a replay's memory.
const BACKUPS_AT_ONCE: usize = 2;
const RESTORES_AT_ONCE: usize = 2;
/// How long a backup first waits for the archive to reach its time. For a table that has opted out, that includes
/// copying all its items, so it doubles with each attempt.
const BACKUP_PATIENCE: Duration = Duration::from_secs(600);
const DOUBLINGS_MAX: u32 = 8;
const SEARCH_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const CLUSTER_RETRY_PAUSE: Duration = Duration::from_millis(200);

struct Worker {
    access: Access,
    cluster: SystemClient,
    id: ClusterId,
    /// The node's own.
    shards: Vec<SocketAddr>,
    /// The backups that this node is completing, by id, each with its last error.
    backups: RefCell<BTreeMap<String, Option<String>>>,
    backup_places: Semaphore,
    /// The ids of the tables that this node is restoring.
    restoring: RefCell<BTreeSet<u64>>,
    transfers: Rc<Runner>,
}

/// Never returns. Its tasks end with the thread's runtime, at any point.
pub(super) async fn run(target: &Target) {
    let cluster = Nodes::around(target.shards.clone()).into_system_client();
    let worker = Rc::new(Worker {
        transfers: Runner::start(target, cluster.clone()),
        access: target.access.clone(),
        cluster,
        id: ClusterId(target.archive.cluster_id),
        shards: target.shards.clone(),
        backups: RefCell::default(),
        backup_places: Semaphore::new(BACKUPS_AT_ONCE),
        restoring: RefCell::default(),
    });
    spawn_local(Rc::clone(&worker).resume_backups());
    loop {
        let Ok(mut state) = worker.cluster.ask(RestoreCommand::Poll).await else {
            sleep(CLUSTER_RETRY_PAUSE).await;
            continue;
        };
        if let Some((id, call)) = state.call.take() {
            spawn_local(Rc::clone(&worker).serve(id, call));
        }
        worker.start_restores(state);
    }
}

impl Worker {
    fn catalog(&self) -> Result<Catalog> {
        let archive = claiming(self.access.open()?, Rc::new(self.cluster.shards(self.id)));
        Ok(Catalog { archive, own: Some((self.cluster.clone(), self.id)), only: None })
    }

    async fn serve(self: Rc<Worker>, id: u64, call: BackupCall) {
        let creates = matches!(call.action, BackupAction::Create(_));
        let mut result = match call.action {
            BackupAction::Transfer(direction, action) => {
                self.transfers.serve(call.table, direction, action).await
            }
            _ => async { self.catalog()?.serve(call).await }.await,
        };
        let mut begun = None;
        if let Ok(reply) = &mut result {
            reply.retention_days = self.access.settings.retention_days;
            for backup in &mut reply.backups {
                backup.error = self.backups.borrow().get(&backup.id).cloned().flatten();
                begun = creates.then(|| backup.id.clone());
            }
        }
        // The router's wait ends by itself if this fails.
        let _ = self.cluster.ask(RestoreCommand::Respond { id, result }).await;
        if let Some(backup) = begun {
            self.finish_backup(backup).await;
        }
    }

    /// Completes the backups that other nodes, or earlier runs of this one, have begun. It keeps looking, because the
    /// previous leader may begin one after this node has started.
    async fn resume_backups(self: Rc<Worker>) {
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
                    spawn_local(Rc::clone(&self).finish_backup(backup.id));
                }
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    /// Tries until the backup is complete or deleted.
    async fn finish_backup(self: Rc<Worker>, id: String) {
        if self.backups.borrow().contains_key(&id) {
            return;
        }
        self.backups.borrow_mut().insert(id.clone(), None);
        for attempt in 0.. {
            let factor = 1 << attempt.min(DOUBLINGS_MAX);
            let error = match self.attempt_backup(&id, BACKUP_PATIENCE * factor).await {
                Err(error) if error.fault != BackupFault::NoBackup => error.message,
                _ => break,
            };
            tracing::warn!("backup {id} failed, and will be retried until it is deleted: {error}");
            self.backups.borrow_mut().insert(id.clone(), Some(error));
            sleep(RETRY_PAUSE * factor).await;
        }
        self.backups.borrow_mut().remove(&id);
    }

    async fn attempt_backup(&self, id: &str, patience: Duration) -> Result<()> {
        let _place = self.backup_places.acquire().await;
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
        let finish = async move |archive: Archive| {
            let cluster = Rc::new(Nodes::around(shards).into_system_client().shards(cluster_id));
            let archive = claiming(archive, Rc::clone(&cluster));
            finish_backup(&archive, &cluster, &backup, patience).await.map_err(of_archive)
        };
        let backup = on_thread(&self.access, finish).await?;
        tracing::info!("backup {} of table {} is complete", backup.name, backup.table.name());
        Ok(())
    }

    fn start_restores(self: &Rc<Worker>, state: RestoreState) {
        let mut restoring = self.restoring.borrow_mut();
        for stored in state.jobs {
            let Some(job) = Job::of(&stored).filter(|job| job.waits_for_a_node(state.unix_millis))
            else {
                continue;
            };
            if restoring.len() >= RESTORES_AT_ONCE || !restoring.insert(stored.table) {
                continue;
            }
            let worker = Rc::clone(self);
            spawn_local(async move {
                let (name, source) = (&stored.name, &job.source);
                if let Ok(catalog) = worker.catalog()
                    && source.is_unmarked(&catalog.archive).await.unwrap_or(false)
                {
                    tracing::warn!("restoring {source} to table {name}: {UNMARKED}");
                }
                let reader = worker.access.read(source.clone(), |_| {});
                match complete(&worker.cluster, name, source, reader, |_, _| {}).await {
                    Ok(()) => tracing::info!("restored {source} to table {name}"),
                    Err(error) => {
                        tracing::error!(
                            "the restore of {source} to table {name} was interrupted: {}; the table stays closed. \
                         `forebay restore {} --to {name}` shows whether it can be completed",
                            error.message,
                            source.name
                        );
                        sleep(RETRY_PAUSE).await;
                    }
                }
                worker.restoring.borrow_mut().remove(&stored.table);
            });
        }
    }
}
