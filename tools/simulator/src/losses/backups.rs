//! Backups that are requested just before their table is deleted (**Rule (accepted backups)**), and that are later
//! deleted and put back (**Rule (deletion intent)**).
//!
//! ```text
//!   create ─► write ─► CreateBackup ─┬─► the job, which restarts ─┬─► restore ─► delete ─► put back ─► restore
//!                                    └─► DeleteTable, until gone ─┘
//! ```
//!
//! Two young tables do this at once, and one is excluded from the archive. Meanwhile the system group's leader may lose
//! power. No backup is cancelled, so each accepted one must restore to its table's items.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, Backup, Batch, Error, MemoryObjects, Runtime, timeout};
use forebay_core::archive::ArchiveCommand;
use forebay_core::item::Item;
use forebay_core::message::{
    CreateTableRequest, DeleteTableRequest, ErrorCode, PutRequest, ReturnValues,
};
use forebay_core::table::TableStatus;
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupError};
use forebay_services::Transport;
use forebay_services::archiver::{
    Maintenance, MaintenanceOptions, PumpOptions, Shards, finish_backup, flush_deleted,
};
use forebay_services::backup::{Catalog, SystemClient};
use futures_util::future::{Either, join, select, try_join};

use super::Script;
use crate::FailureKind;
use crate::archive::{CLUSTER, batches};
use crate::indexes::Shared;
use crate::membership::leads_system;
use crate::node::Node;
use crate::process::Host;

const ITEMS: u64 = 8;
const PAUSE: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A backup that waits for a mark in vain outlasts the script's patience.
const BACKUP_PATIENCE: Duration = Duration::from_secs(600);
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(300);

impl Script<'_> {
    /// Replaces the users' process, whose work is done.
    pub(super) fn back_up_and_delete(&mut self) -> Option<()> {
        let Some(objects) = self.objects.clone() else { return Some(()) };
        let (role, verdict) = (self.world.roles.len() - 1, Rc::new(RefCell::new(None)));
        let (place, shared_verdict) = (self.survivors()[0], Rc::clone(&verdict));
        self.world.kill_role(role);
        self.spawn(role, place, |host, archive| {
            let system = SystemClient::new(host.clone(), host.clone());
            let (archive, cluster) =
                (archive.expect("it has objects"), Rc::new(system.shards(CLUSTER)));
            let catalog = Catalog { archive, own: Some((system, CLUSTER)), only: None };
            vec![Box::pin(async move {
                shared_verdict.replace(Some(Owner { host, catalog, cluster, objects }.run().await));
                std::future::pending().await
            })]
        });
        if self.random.chance(1, 2) {
            self.pass(200, 2_000)?;
            let leader = self.world.nodes.iter().find(|it| leads_system(it)).map(Node::place);
            self.cut_power(leader.as_slice())?;
        }
        let obstacle = "a backup or the deletion of its table does not end";
        self.wait(|_| verdict.borrow().is_none().then(|| obstacle.to_owned()))?;
        if let Some(Err(violation)) = verdict.take() {
            self.world.fail(FailureKind::Answer, violation);
            return None;
        }
        Some(())
    }
}

/// The tables' owner. It also does the work of the system leader's node.
struct Owner {
    host: Rc<Host<Shared>>,
    catalog: Catalog,
    cluster: Rc<Shards>,
    objects: MemoryObjects,
}

fn items() -> BTreeSet<Vec<u8>> {
    let item = |id: u64| Item::new().with("id", id.to_string()).to_bytes().expect("it is small");
    (0..ITEMS).map(item).collect()
}

impl Owner {
    fn archive(&self) -> &Archive {
        &self.catalog.archive
    }

    async fn run(&self) -> Result<(), String> {
        let both = try_join(self.retire("archived", true), self.retire("excluded", false));
        let backups = match select(pin!(both), pin!(self.flush_deleted_tables())).await {
            Either::Left((backups, _)) => backups?,
            Either::Right(_) => unreachable!("it never ends"),
        };
        match backups.0.or(backups.1) {
            Some(backup) => self.delete_and_put_back(&backup).await,
            None => Ok(()),
        }
    }

    async fn flush_deleted_tables(&self) {
        loop {
            let state = self.cluster.ask(ArchiveCommand::Describe).await.unwrap_or_default();
            for table in state.deleting {
                let _ = flush_deleted(self.archive(), &self.cluster, PumpOptions::default(), table)
                    .await;
            }
            self.host.sleep(PAUSE).await;
        }
    }

    async fn pause_up_to(&self, longest_millis: &[u64]) {
        let longest = longest_millis[self.host.random() as usize % longest_millis.len()];
        self.host.sleep(Duration::from_millis(self.host.random() % longest)).await;
    }

    async fn call(&self, table: &str, action: BackupAction) -> Result<String, BackupError> {
        let reply = self.catalog.serve(BackupCall::new(table, action)).await?;
        Ok(reply.backups[0].id.clone())
    }

    /// Fills a table, backs it up and deletes it. Returns the backup, unless the request has failed.
    async fn retire(&self, name: &str, is_archived: bool) -> Result<Option<Backup>, String> {
        self.fill(name, is_archived).await;
        let (races, has_responded) = (self.host.random().is_multiple_of(4), Cell::new(false));
        let back_up = async {
            let accepted = self.call(name, BackupAction::Create("last".to_owned())).await;
            has_responded.set(true);
            let Ok(id) = accepted else { return Ok(None) };
            let backup = self.complete(&id).await.map_err(|error| {
                format!("the accepted backup of the deleted table {name} has failed: {error}")
            })?;
            self.check(&backup).await.map(|()| Some(backup))
        };
        let delete = async {
            while !races && !has_responded.get() {
                self.host.sleep(Duration::from_millis(1)).await;
            }
            self.pause_up_to(&[5, 50, 1_000]).await;
            self.delete_table(name, is_archived).await
        };
        let (backup, deleted) = join(back_up, delete).await;
        deleted.and(backup)
    }

    async fn fill(&self, name: &str, is_archived: bool) {
        let create = CreateTableRequest {
            name,
            partition_key: "id",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: 2,
        };
        let setting = ArchiveCommand::Table { name: name.to_owned(), is_archived };
        let table = loop {
            self.host.offer(&create).await;
            if let Ok(Some(table)) = self.catalog.live(name).await
                && table.definition.record.status == TableStatus::Active
                && self.cluster.ask(setting.clone()).await.is_ok()
            {
                break table.key.id;
            }
            self.host.sleep(PAUSE).await;
        };
        for item in items() {
            let put = PutRequest {
                table,
                epoch: 0,
                item: &item,
                condition: None,
                return_values: ReturnValues::None,
                return_old_on_failure: false,
            };
            while !self.host.offer(&put).await {
                self.host.sleep(PAUSE).await;
            }
        }
    }

    /// Repeats DeleteTable until the table's name is free.
    async fn delete_table(&self, name: &str, is_archived: bool) -> Result<(), String> {
        loop {
            match self.catalog.live(name).await {
                Ok(None) => return Ok(()),
                Ok(Some(table)) if table.definition.record.status == TableStatus::Active => {
                    for shard in self.host.all_shards() {
                        let request = DeleteTableRequest { name };
                        let reply =
                            timeout(&*self.host, REQUEST_TIMEOUT, self.host.send(shard, &request));
                        match reply.await {
                            Some(Err((Some(ErrorCode::NotLeader) | None, _))) => {}
                            Some(Err((_, why))) if is_archived && why.contains("jobs cancel") => {
                                return Err(format!(
                                    "an archived table's deletion is refused: {why}"
                                ));
                            }
                            _ => break,
                        }
                    }
                }
                _ => {}
            }
            self.host.sleep(PAUSE).await;
        }
    }

    /// Runs a backup's job. The first run is cut short, and forgets its marks, as at a change of leader.
    async fn complete(&self, id: &str) -> Result<Backup, Error> {
        let attempt = async || {
            let begun = self.archive().backup(Some(CLUSTER), id).await?;
            finish_backup(self.archive(), &self.cluster, &begun, BACKUP_PATIENCE).await
        };
        select(Box::pin(attempt()), pin!(self.pause_up_to(&[100, 3_000]))).await;
        loop {
            match Box::pin(attempt()).await {
                Err(error) if error.is_transient() => self.host.sleep(PAUSE).await,
                ended => return ended,
            }
        }
    }

    async fn check(&self, backup: &Backup) -> Result<(), String> {
        let name = backup.table.name();
        let read = async { batches(&backup.replay(self.archive())?).await }.await;
        let read =
            read.map_err(|it| format!("the backup of table {name} does not restore: {it}"))?;
        let restored =
            BTreeSet::from_iter(read.iter().flat_map(Batch::iter).map(|it| it.1.to_vec()));
        let differs = || format!("the backup of table {name} differs from the table");
        (restored == items()).then_some(()).ok_or_else(differs)
    }

    /// The chunks return first, and maintenance runs before the manifests do.
    async fn delete_and_put_back(&self, backup: &Backup) -> Result<(), String> {
        let mut copy = self.objects.contents().clone();
        copy.retain(|path, _| path.contains(&backup.id));
        let deleted = self.call(backup.table.name(), BackupAction::Delete(backup.id.clone())).await;
        deleted.map_err(|it| format!("the deletion of a backup fails: {it}"))?;
        if let Some(path) = self.objects.contents().keys().find(|it| it.contains(&backup.id)) {
            return Err(format!("the deletion of a backup has left {path}"));
        }
        self.objects.contents().extend(copy.extract_if(.., |path, _| path.contains("chunks/")));
        let options =
            MaintenanceOptions { index_interval: MAINTENANCE_INTERVAL, ..Default::default() };
        let maintenance =
            Maintenance::new(self.archive().clone(), Rc::clone(&self.cluster), options);
        let noticed = async {
            while maintenance.unexplained_backups().is_empty()
                && self.objects.contents().keys().any(|it| it.contains(&backup.id))
            {
                self.host.sleep(PAUSE).await;
            }
        };
        select(pin!(noticed), Box::pin(maintenance.run())).await;
        self.objects.contents().extend(copy);
        self.check(backup).await
    }
}
