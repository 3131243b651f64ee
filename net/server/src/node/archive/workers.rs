//! A node's threads for the archive. The archive's *pump* uploads the partitions' changes to the archive; it is
//! separate from the pump that updates indexes. The archive's *maintenance* verifies the archived data, among other
//! tasks. The two run on different threads, because a verification sorts data for seconds at a time, which would hold
//! up the uploads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use forebay_archive::{Archive, Bucket, ClusterId};
use forebay_net::admin::{ClusterArchive, retired_name};
use forebay_services::archiver::{
    Maintenance, MaintenanceOptions, Pump, PumpOptions, Shards, Verifier, claiming, flush_deleted,
};
use forebay_services::backup::restore::serve_restores;
use forebay_services::backup::tasks::serve_tasks;
use forebay_services::backup::{Access, SystemClient, serve_calls};
use forebay_services::host::sleep;
use futures_util::future::select;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::report::Report;
use super::{access_keys, audit, spawn};
use crate::admin_client::transport::{Nodes, archived_cluster};
use crate::archive::{block_on, open};
use crate::exit::Failure;

/// How long a node that is shutting down keeps uploading the remaining changes to the archive.
const STOP_FLUSH: Duration = Duration::from_secs(5);
/// The most deleted tables whose last writes are uploaded to the archive concurrently.
const FLUSHES_MAX: usize = 16;
const FLUSH_PAUSE: Duration = Duration::from_secs(2);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// How often an archive in a local directory is searched for staging files, the temporary files that interrupted
/// uploads leave behind. This is also the age at which such a file is deleted.
const STAGING_PERIOD: Duration = Duration::from_secs(86_400);

/// The archive that the workers write to, and the node that they work for.
pub(super) struct Target {
    pub(super) archive: ClusterArchive,
    /// The settings and keys with which `bucket` was opened.
    pub(super) access: Access,
    pub(super) bucket: Bucket,
    pub(super) node_id: [u8; 16],
    /// The buckets that exports and imports may use.
    pub(super) allowed_buckets: Vec<String>,
    /// The client addresses of this node's shards.
    pub(super) shards: Vec<SocketAddr>,
}

enum Order {
    /// Uploads the last writes of a table that is being deleted, and then notifies the system group's leader. The
    /// upload is cancelled when the sender of `stopped` is dropped.
    Flush { table: u64, stopped: oneshot::Receiver<()> },
    /// Upload all remaining changes, and then end the thread.
    Finish,
}

/// The handle to a node's running archive threads. Dropping it ends the threads without uploading the remaining
/// changes.
pub(super) struct Workers {
    target: Arc<Target>,
    report: Arc<Report>,
    orders: mpsc::UnboundedSender<Order>,
    pump_ended: Receiver<()>,
    /// The stop signals of two threads: one runs restores and this node's tasks of distributed jobs, and the other runs
    /// verifications. Dropping the senders ends both threads.
    _jobs: [oneshot::Sender<()>; 2],
    /// The stop signals of the threads for archive maintenance and for backup jobs. Dropping the senders ends those
    /// threads. None unless this node leads the system group.
    maintenance: Option<[oneshot::Sender<()>; 2]>,
    /// The deleted tables whose last writes are being uploaded to the archive, by table id. Dropping a table's sender
    /// cancels its upload.
    flushing: BTreeMap<u64, oneshot::Sender<()>>,
}

impl Workers {
    pub(super) fn start(target: Target, report: Arc<Report>) -> Workers {
        let (target, (orders, mut ordered)) = (Arc::new(target), mpsc::unbounded_channel());
        let shared = (Arc::clone(&target), Arc::clone(&report));
        let pump_ended = spawn("archive-pump", &report, move || {
            block_on(pump(Arc::clone(&shared.0), &shared.1, &mut ordered))
        });
        let (shared, (restores, mut stopped)) = (Arc::clone(&target), oneshot::channel());
        spawn("archive-restore", &report, move || {
            block_on(async {
                let (cluster, archive, own) = (shared.connect(), shared.open(), shared.own_node());
                let target = Arc::clone(&shared);
                tokio::select! {
                    () = serve_restores(&cluster, (&archive, shared.id()), &shared.access) => {}
                    () = serve_tasks(&own, Arc::new(move || target.connect()), &shared.access, &shared.allowed_buckets) => {}
                    _ = &mut stopped => {}
                }
                Ok(())
            })
        });
        let (shared, (verifications, mut stopped)) =
            ((Arc::clone(&target), Arc::clone(&report)), oneshot::channel());
        spawn("archive-check", &report, move || {
            block_on(verify(&shared.0, &shared.1, &mut stopped))
        });
        Workers {
            target,
            report,
            orders,
            pump_ended,
            _jobs: [restores, verifications],
            maintenance: None,
            flushing: BTreeMap::new(),
        }
    }

    pub(super) fn target(&self) -> &Target {
        &self.target
    }

    /// Starts the archive's maintenance if `leads` is true, and ends it otherwise. `leads` says whether this node leads
    /// the system group. Maintenance covers verification, snapshots, retention, backups, exports and imports.
    pub(super) fn set_maintenance(&mut self, leads: bool) {
        if !leads {
            self.maintenance = None;
        } else if self.maintenance.is_none() {
            let (stop, mut stopped) = oneshot::channel();
            let (target, report) = (Arc::clone(&self.target), Arc::clone(&self.report));
            spawn("archive-verify", &self.report, move || {
                block_on(maintain(&target, &report, &mut stopped))
            });
            let (target, (stop_jobs, mut stopped)) = (Arc::clone(&self.target), oneshot::channel());
            let report = Arc::clone(&self.report);
            spawn("archive-jobs", &self.report, move || {
                block_on(async {
                    let (shared, buckets) = (Arc::clone(&target), target.allowed_buckets.clone());
                    let connect = Arc::new(move || shared.connect());
                    tokio::select! {
                        () = serve_calls(connect, target.id(), target.access.clone(), buckets, |it| report.set_backup_problems(it)) => {}
                        () = audit::run(target.open(), target.id(), target.connect(), &report) => {}
                        _ = &mut stopped => {}
                    }
                    report.set_problem("audit", None);
                    report.set_backup_problems(Vec::new());
                    Ok(())
                })
            });
            self.maintenance = Some([stop, stop_jobs]);
        }
    }

    /// Starts uploading the last writes of these deleted tables to the archive, and cancels such uploads for all other
    /// tables.
    pub(super) fn flush_deleted(&mut self, tables: &[u64]) {
        // A closed sender means that the table's upload is no longer running, for example because the uploading thread
        // has restarted. Remove such an entry too, so that the loop below starts the upload again.
        self.flushing.retain(|table, stop| tables.contains(table) && !stop.is_closed());
        for &table in tables {
            self.flushing.entry(table).or_insert_with(|| {
                let (stop, stopped) = oneshot::channel();
                let _ = self.orders.send(Order::Flush { table, stopped });
                stop
            });
        }
    }

    /// Uploads the remaining changes to the archive for at most `STOP_FLUSH`, and ends the threads.
    pub(super) fn finish(self) {
        let _ = self.orders.send(Order::Finish);
        let _ = self.pump_ended.recv_timeout(STOP_FLUSH + REPORT_INTERVAL);
    }
}

impl Target {
    fn id(&self) -> ClusterId {
        ClusterId(self.archive.cluster_id)
    }

    fn open(&self) -> Archive {
        claiming(open(self.bucket.clone()).with_keys(self.access.keys.clone()), self.own_node())
    }

    pub(super) fn connect(&self) -> SystemClient {
        Nodes::around(self.shards.clone()).into_system_client()
    }

    fn own_node(&self) -> Rc<Shards> {
        Rc::new(archived_cluster(self.id(), self.shards.clone()))
    }

    /// Returns a client for the shards of all nodes that this node reaches. The client follows the cluster's list of
    /// nodes as nodes join and leave.
    async fn all_nodes(&self) -> Rc<Shards> {
        let nodes = Nodes::around(self.shards.clone());
        // If the refresh fails, this node's own shards are used until the next one.
        let _ = nodes.refresh().await;
        Rc::new(nodes.into_system_client().shards(self.id()))
    }

    fn maintenance_options(&self) -> MaintenanceOptions {
        let (settings, defaults) = (&self.archive.settings, MaintenanceOptions::default());
        let verify_interval = Duration::from_secs(settings.verify_seconds);
        MaintenanceOptions {
            retention: Duration::from_secs(u64::from(settings.retention_days) * 86_400),
            index_interval: defaults.index_interval.min(verify_interval),
            verify_interval,
            bytes_per_second: settings.verify_bytes_per_second,
            read_everything_interval: settings
                .full_read_days
                .map_or(defaults.read_everything_interval, |days| {
                    Duration::from_secs(u64::from(days) * 86_400)
                }),
            ..defaults
        }
    }

    fn pump_options(&self) -> PumpOptions {
        let settings = &self.archive.settings;
        PumpOptions {
            interval: Duration::from_millis(settings.interval_millis),
            budget_bytes: settings.backlog_bytes,
            copy_bytes_per_second: settings.copy_bytes_per_second,
            has_forked: !self.archive.ancestors.is_empty(),
            ..PumpOptions::default()
        }
    }
}

async fn every_interval(mut publish: impl FnMut()) {
    loop {
        publish();
        sleep(REPORT_INTERVAL).await;
    }
}

async fn pump(
    target: Arc<Target>,
    report: &Report,
    orders: &mut mpsc::UnboundedReceiver<Order>,
) -> Result<(), Failure> {
    // The pump and the uploads of deleted tables' last writes all share this one handle to the archive. Before each
    // upload, a handle must *claim* the cluster's folder in the archive, which detects whether a copy of the cluster
    // writes there too. A new handle would read the entire catalog of tables before its first claim. Sharing the handle
    // avoids that cost.
    let archive = target.open();
    let pump = Pump::new(archive.clone(), target.own_node(), target.pump_options());
    let places = Rc::new(Semaphore::new(FLUSHES_MAX));
    let obey = async {
        while let Some(order) = orders.recv().await {
            let Order::Flush { table, stopped } = order else {
                if let Err(error) = pump.flush(None, STOP_FLUSH).await {
                    tracing::warn!("{error}; the rest stays in the partitions' feeds");
                }
                break;
            };
            let (target, archive, places) =
                (Arc::clone(&target), archive.clone(), Rc::clone(&places));
            tokio::task::spawn_local(async move {
                select(pin!(keep_flushing(&target, &archive, table, &places)), stopped).await;
            });
        }
    };
    tokio::select! {
        () = pump.run() => {}
        () = every_interval(|| report.set_pump(pump.stats())) => {}
        () = obey => {}
    }
    report.set_pump(Default::default());
    Ok(())
}

async fn verify(
    target: &Target,
    report: &Report,
    stop: &mut oneshot::Receiver<()>,
) -> Result<(), Failure> {
    let verifier = Verifier::new(
        target.open(),
        target.own_node(),
        target.maintenance_options(),
        target.node_id,
    );
    tokio::select! {
        () = verifier.run() => {}
        () = every_interval(|| report.set_problem("verification", verifier.last_error())) => {}
        _ = stop => {}
    }
    report.set_problem("verification", None);
    Ok(())
}

/// Uploads a deleted table's last writes to the archive, and retries until that succeeds. `places` limits how many
/// tables are uploaded concurrently.
async fn keep_flushing(target: &Target, archive: &Archive, table: u64, places: &Semaphore) {
    for attempt in 0_u64.. {
        let place = places.acquire().await;
        let cluster = target.all_nodes().await;
        match flush_deleted(archive, &cluster, target.pump_options(), table).await {
            Ok(()) => return,
            Err(error) if attempt == 0 => tracing::warn!(
                "a table is being deleted, but {error}; to give up its unarchived writes, delete the table {}",
                retired_name(table)
            ),
            Err(_) => {}
        }
        drop(place);
        sleep(FLUSH_PAUSE).await;
    }
}

async fn maintain(
    target: &Target,
    report: &Report,
    stop: &mut oneshot::Receiver<()>,
) -> Result<(), Failure> {
    let options = target.maintenance_options();
    let adopted = target.archive.ancestors.iter().filter(|it| it.is_adopted);
    let maintenance = Maintenance::new(target.open(), target.all_nodes().await, options)
        .adopting(adopted.map(|it| ClusterId(it.cluster_id)).collect());
    tokio::select! {
        () = maintenance.run() => {}
        () = delete_staging_files(target) => {}
        () = every_interval(|| report.set_maintenance(Some(&maintenance))) => {}
        () = access_keys::keep(target, target.open(), report), if target.access.keys.active.is_some() => {}
        _ = stop => {}
    }
    report.set_problem(access_keys::SOURCE, None);
    report.set_maintenance(None);
    Ok(())
}

async fn delete_staging_files(target: &Target) {
    // Wait an hour before the first search for staging files, because a search cannot be cancelled. If the system
    // group's leadership keeps moving between nodes, the wait prevents each new leader from starting another search.
    sleep(STAGING_PERIOD / 24).await;
    loop {
        let adopted = target.archive.ancestors.iter().filter(|it| it.is_adopted);
        for folder in adopted.map(|it| ClusterId(it.cluster_id)).chain([target.id()]) {
            let bucket = target.bucket.clone();
            let delete = move || bucket.delete_staging_files(&folder.to_string(), STAGING_PERIOD);
            let _ = tokio::task::spawn_blocking(delete).await;
        }
        sleep(STAGING_PERIOD).await;
    }
}
