//! The processes of one history: each node's archiver, and on the first node a client that writes and restores.
//!
//! The client puts a new key with each write, so a restore shows exactly which writes it has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{
    Archive, Batch, ClusterId, Error, GapCause, LocalBoxFuture, Runtime, timeout,
};
use forebay_core::archive::{
    ArchiveCommand, ArchiveSettings, ArchiveState, ArchiverReport, ClusterArchive,
};
use forebay_core::item::{Item, ItemRef};
use forebay_core::key::KeyRef;
use forebay_core::message::{CreateTableRequest, DeleteTableRequest, PutRequest, ReturnValues};
use forebay_core::table::TableDescription;
use forebay_dynamodb::backup::RestorePoint;
use forebay_net::admin::{AdminCommand, RestoreCommand};
use forebay_services::archiver::{
    Maintenance, MaintenanceOptions, Pump, PumpOptions, Shards, claiming, flush_deleted,
};
use forebay_services::backup::tasks::run_tasks;
use forebay_services::backup::{Catalog, SystemClient};
use forebay_services::{Reply, Request, Transport};
use futures_util::future::{join, join3, select};

use super::backups;
use crate::archive::batches;
use crate::process::{Direct, Host, START_MICROS};

pub(super) const TABLE: &str = "forked";
pub(super) const RETENTION: Duration = Duration::from_secs(5);
const SPLIT_PAUSE: Duration = Duration::from_secs(7);
const PARTITIONS: u8 = 4;
const WRITE_PAUSE: Duration = Duration::from_millis(40);
const POLL_PAUSE: Duration = Duration::from_millis(300);
/// No node's wall clock is further from the client's.
const SKEW_MICROS: u64 = 500_000;

/// What the script asks of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Waits until the latest restorable time has every write so far.
    CheckLatest,
    /// The same, and the cluster must still have its first folder.
    CheckUnforked,
    /// Deletes the table, and creates another of its name. Writes and restores go on with the old id.
    Delete,
    /// Lets all earlier folders expire.
    Adopt,
}

/// What a history's client knows. It outlives the client's process.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) number: usize,
    /// By node.
    pub(super) shards: Vec<Vec<SocketAddr>>,
    pub(super) node_ids: Vec<[u8; 16]>,
    /// Differs from the original's if the files were copied, and not the disks.
    pub(super) directory_id: u64,
    pub(super) table: Option<u64>,
    /// By key: when the write was sent, and acknowledged.
    writes: BTreeMap<String, (u64, Option<u64>)>,
    /// Once the name has a new table: when DeleteTable was first sent.
    deleted: Option<u64>,
    pub(super) task: Option<Task>,
    /// Why the last restore was not possible.
    pub(super) obstacle: String,
    pub(super) violation: Option<String>,
    pub(super) restores: u64,
    pub(super) pinned_restores: u64,
    /// Including those before it was copied.
    pub(super) splits: u64,
    /// The restorable ones: their folders, ids, and when they were requested.
    pub(super) backups: Vec<(ClusterId, String, u64)>,
}

impl History {
    /// For a copy of the cluster as it is now.
    pub(super) fn copy(&self) -> History {
        History {
            table: self.table,
            writes: self.writes.clone(),
            backups: self.backups.clone(),
            directory_id: self.directory_id,
            ..History::default()
        }
    }

    /// A write that was acknowledged before this time, and is not among `keys`.
    pub(super) fn lacking(&self, keys: &BTreeSet<String>, micros: u64) -> Option<&String> {
        let due = self.writes.iter().filter(|(_, (_, done))| done.is_some_and(|it| it < micros));
        due.map(|(key, _)| key).find(|key| !keys.contains(*key))
    }

    pub(super) fn judge(&mut self, keys: &BTreeSet<String>, time_micros: u64) {
        let at = format!("a restore to {} µs", time_micros - START_MICROS);
        let is_early = |key: &&String| self.writes[*key].0 > time_micros + SKEW_MICROS;
        if let Some(key) = keys.iter().find(|key| !self.writes.contains_key(*key)) {
            self.violation = Some(format!("{at} has {key}, a write of another history"));
        } else if let Some(key) = keys.iter().find(is_early) {
            self.violation = Some(format!("{at} has {key}, a later write"));
        } else if let Some(key) = self.lacking(keys, time_micros - SKEW_MICROS) {
            self.violation = Some(format!("{at} lacks {key}"));
        }
        self.restores += 1;
    }
}

impl Direct for History {
    fn shards(&self) -> &[Vec<SocketAddr>] {
        &self.shards
    }
}

/// The tasks of a node's process. `reader` is the archive without faults.
pub(super) fn tasks(
    host: &Rc<Host<History>>,
    faulty: Archive,
    reader: Archive,
) -> Vec<LocalBoxFuture<'static, ()>> {
    let client =
        || Client { host: Rc::clone(host), system: SystemClient::new(host.clone(), host.clone()) };
    let mut tasks: Vec<LocalBoxFuture<'static, ()>> = vec![Box::pin(client().archive(faulty))];
    if host.node == 0 {
        tasks.push(Box::pin(client().write()));
        tasks.push(Box::pin(client().split()));
        tasks.push(Box::pin(backups::check(Rc::clone(host), reader.clone())));
        tasks.push(Box::pin(client().check(reader)));
    }
    tasks
}

struct Client {
    host: Rc<Host<History>>,
    system: SystemClient,
}

impl Client {
    /// Starts the archive, unless the cluster has one. Returns it, and the tables that are being deleted.
    async fn state(&self) -> (ClusterArchive, Vec<u64>) {
        let start =
            ArchiveCommand::Start { settings: ArchiveSettings::default(), node_id: [1; 16] };
        let cluster = self.system.shards(ClusterId([0; 16]));
        let (node_id, directory_id) = {
            let it = self.host.shared.borrow();
            (it.node_ids[self.host.node], it.directory_id)
        };
        let report = ArchiveCommand::Report(ArchiverReport {
            node_id,
            directory_id,
            ..ArchiverReport::default()
        });
        loop {
            match cluster.ask(report.clone()).await {
                Ok(ArchiveState { archive: Some(archive), deleting, .. }) => {
                    return (archive, deleting);
                }
                Ok(_) if cluster.ask(start.clone()).await.is_ok() => {}
                _ => self.host.sleep(POLL_PAUSE).await,
            }
        }
    }

    /// Follows the cluster from folder to folder, as a node's archiver does.
    async fn archive(self, archive: Archive) {
        loop {
            let (stored, _) = self.state().await;
            let (id, interval) = (ClusterId(stored.cluster_id), Duration::from_secs(1));
            let own = Rc::new(Shards::new(id, self.host.clone(), self.host.clone()));
            let (all, is_first) = (Rc::new(self.system.shards(id)), self.host.node == 0);
            let archive = claiming(archive.clone(), Rc::clone(&own));
            let options = PumpOptions {
                interval,
                has_forked: !stored.ancestors.is_empty(),
                ..PumpOptions::default()
            };
            let pump = Pump::new(archive.clone(), Rc::clone(&own), options);
            let pace = MaintenanceOptions {
                retention: RETENTION,
                index_interval: 2 * interval,
                verify_interval: 4 * interval,
                ..MaintenanceOptions::default()
            };
            let adopted = stored
                .ancestors
                .iter()
                .filter(|it| it.is_adopted)
                .map(|it| ClusterId(it.cluster_id));
            let maintenance = Maintenance::new(archive.clone(), Rc::clone(&all), pace)
                .adopting(adopted.collect());
            let follow = async {
                while let (current, deleting) = self.state().await
                    && current == stored
                {
                    for table in deleting.into_iter().filter(|_| is_first) {
                        let _ = flush_deleted(&archive, &all, options, table).await;
                    }
                    self.host.sleep(POLL_PAUSE).await;
                }
            };
            let maintain = async {
                if is_first {
                    join(maintenance.run(), backups::take(&self.host, &self.system, &archive, id))
                        .await;
                }
            };
            select(
                pin!(follow),
                pin!(join3(pump.run(), maintain, run_tasks(&own, &self.system, &archive))),
            )
            .await;
        }
    }

    /// Returns the id of the table, once it is another than `old`, which it deletes.
    async fn replace(&self, old: Option<u64>) -> u64 {
        let create = CreateTableRequest {
            name: TABLE,
            partition_key: "id",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: PARTITIONS.into(),
        };
        let delete = DeleteTableRequest { name: TABLE };
        loop {
            match self.system.definition(TABLE).await.map(|found| found.map(|it| it.record.id.0)) {
                Ok(None) => _ = self.host.offer(&create).await,
                Ok(id) if id == old => _ = self.host.offer(&delete).await,
                Ok(Some(id)) => return id,
                Err(_) => {}
            }
            self.host.sleep(POLL_PAUSE).await;
        }
    }

    /// Offers commands to every shard, of which only the right one acts.
    async fn split(self) {
        let send = async |shard, command: AdminCommand| {
            timeout(
                &*self.host,
                POLL_PAUSE,
                self.host.request(shard, Request::Admin(&command.to_json())),
            )
            .await
        };
        loop {
            self.host.sleep(SPLIT_PAUSE).await;
            let Some(table) = self.host.shared.borrow().table else { continue };
            for shard in self.host.all_shards() {
                let describe = AdminCommand::Restore(Box::new(RestoreCommand::Describe { table }));
                let Some(Ok(Reply::Table(item))) = send(shard, describe).await else { continue };
                let table =
                    TableDescription::from_item(ItemRef::trusted(&item)).expect("it is valid");
                self.host.shared.borrow_mut().splits =
                    table.partitions.len() as u64 - u64::from(PARTITIONS);
                let partition = table.partition_of(self.host.random());
                for shard in self.host.all_shards() {
                    send(
                        shard,
                        AdminCommand::Split {
                            group: partition.group.0,
                            epoch: partition.epoch,
                            cut: None,
                        },
                    )
                    .await;
                }
            }
        }
    }

    async fn write(self) {
        let (host, known) = (&*self.host, self.host.shared.borrow().table);
        let table = if let Some(table) = known { table } else { self.replace(None).await };
        host.shared.borrow_mut().table = Some(table);
        loop {
            host.sleep(WRITE_PAUSE).await;
            let History { number, deleted, .. } = *host.shared.borrow();
            let sent_micros = host.now_micros();
            let key = format!("{number}-{}", sent_micros - START_MICROS);
            host.shared.borrow_mut().writes.insert(key.clone(), (sent_micros, None));
            let item = &Item::new().with("id", key.as_str()).to_bytes().expect("it is small");
            let put = PutRequest {
                table,
                epoch: 0,
                item,
                condition: None,
                return_values: ReturnValues::None,
                return_old_on_failure: false,
            };
            if host.offer(&put).await {
                let mut history = host.shared.borrow_mut();
                history.writes.insert(key, (sent_micros, Some(host.now_micros())));
                if deleted.is_some() {
                    history.violation = Some("a deleted table takes a write".to_owned());
                }
            }
        }
    }

    /// Restores to the latest and to random times, and does the script's tasks.
    async fn check(self, archive: Archive) {
        let (host, mut asked_micros) = (&*self.host, None);
        loop {
            host.sleep(POLL_PAUSE).await;
            let History { table, task, deleted, .. } = *host.shared.borrow();
            let now_micros = host.now_micros();
            if task == Some(Task::Delete) {
                self.replace(table).await;
                let mut history = host.shared.borrow_mut();
                (history.deleted, history.task) = (Some(now_micros), None);
                continue;
            }
            let (stored, _) = self.state().await;
            if task == Some(Task::Adopt) {
                match stored.ancestors.iter().find(|it| !it.is_adopted) {
                    Some(it) => {
                        _ = self
                            .system
                            .shards(ClusterId(stored.cluster_id))
                            .ask(ArchiveCommand::Adopt { cluster_id: it.cluster_id })
                            .await
                    }
                    None => {
                        host.shared.borrow_mut().task = None;
                        // Once the table has expired here, its id finds other clusters' tables.
                        return std::future::pending().await;
                    }
                }
                continue;
            }
            let own = Some((self.system.clone(), ClusterId(stored.cluster_id)));
            let catalog = Catalog { archive: archive.clone(), own, only: None };
            let micros = now_micros
                - host.random() % (now_micros - START_MICROS).min(3 * RETENTION.as_micros() as u64);
            self.restore(&catalog, RestorePoint::UnixMillis(micros / 1000)).await;
            let latest = self.restore(&catalog, RestorePoint::Latest).await;
            let (Some(keys), Some(task)) = (latest, task) else { continue };
            let due_micros = deleted.unwrap_or(*asked_micros.get_or_insert(now_micros));
            let history = &mut *host.shared.borrow_mut();
            match history.lacking(&keys, due_micros) {
                Some(key) if deleted.is_some() => {
                    history.violation = Some(format!("the deleted table's restore lacks {key}"))
                }
                Some(key) => history.obstacle = format!("the latest time lacks {key}"),
                None if task == Task::CheckUnforked && !stored.ancestors.is_empty() => {
                    history.violation = Some("the original has lost its folder".to_owned());
                }
                None => (history.task, asked_micros) = (None, None),
            }
        }
    }

    /// Judges a restore, and returns its keys; None if the product declines it.
    async fn restore(&self, catalog: &Catalog, point: RestorePoint) -> Option<BTreeSet<String>> {
        let history = &self.host.shared;
        let table = history.borrow().table?;
        let found = catalog.find(TABLE, Some(table), &point).await;
        let source =
            found.map_err(|error| history.borrow_mut().obstacle = error.message).ok()?.source;
        let read = async {
            let timeline = catalog.archive.timeline(source.key).await?;
            let items =
                batches(&catalog.archive.replay(&timeline, source.time_micros).await?).await?;
            Ok::<_, Error>((items, timeline.check(START_MICROS)))
        };
        let failed = |error| {
            // It may have expired since it was found.
            if source.time_micros + RETENTION.as_micros() as u64
                > self.host.now_micros() + SKEW_MICROS
                || !matches!(error, Error::NotRestorable { .. })
            {
                history.borrow_mut().violation =
                    Some(format!("the restore of {source} fails: {error}"));
            }
        };
        let (items, before) = read.await.map_err(failed).ok()?;
        if let Err(error @ Error::NotRestorable { cause: GapCause::Lost, .. }) = before {
            history.borrow_mut().violation =
                Some(format!("the folder has a run without its base: {error}"));
        }
        let keys = keys_of(&items);
        history.borrow_mut().judge(&keys, source.time_micros);
        Some(keys)
    }
}

pub(super) fn keys_of(items: &[Batch]) -> BTreeSet<String> {
    let keys =
        items.iter().flat_map(Batch::iter).map(|(key, _)| KeyRef::trusted(key).partition_key());
    keys.map(|key| String::from_utf8_lossy(key).into_owned()).collect()
}
