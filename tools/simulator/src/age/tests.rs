//! Counts the requests and objects of a new and an old cluster.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, ArchivedTable, Backup, Runtime};
use forebay_core::archive::{ArchiveCommand, ArchiveSettings, ArchiverReport};
use forebay_core::item::Item;
use forebay_core::message::{
    CreateTableRequest, DeleteTableRequest, PutRequest, ReturnValues, ScanRequest,
};
use forebay_core::testing::or_soak;
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupInfo, RestorePoint};
use forebay_services::archiver::{
    Maintenance, MaintenanceOptions, Pump, PumpOptions, Shards, VerifyOptions, claiming,
    finish_backup, flush_deleted, verify,
};
use forebay_services::backup::restore::{Reader, create_closed, run_restores};
use forebay_services::backup::{Catalog, Source, SystemClient};
use forebay_services::scheduler::Job;
use futures_util::future::{Either, join, select};

use super::rig::{self, CLUSTER, Counted, Desk, address};
use crate::process::{Host, Response};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);
const RETENTION_DAYS: u32 = 8;

/// An operator of the rig's node.
struct Site {
    host: Rc<Host<Desk>>,
    store: Rc<Counted>,
    system: SystemClient,
    shards: Rc<Shards>,
    catalog: Catalog,
}

async fn beside<T>(background: impl Future, work: impl Future<Output = T>) -> T {
    match select(pin!(work), pin!(background)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => panic!("the background task has ended"),
    }
}

fn pump_options() -> PumpOptions {
    PumpOptions { interval: SECOND, ..PumpOptions::default() }
}

fn item(day: u32) -> Vec<u8> {
    Item::new().with("id", "k").with("day", i64::from(day)).to_bytes().unwrap()
}

impl Site {
    async fn new(host: Rc<Host<Desk>>) -> Site {
        let (system, store) =
            (SystemClient::new(host.clone(), host.clone()), Rc::<Counted>::default());
        let (shards, node_id) = (Rc::new(system.shards(CLUSTER)), CLUSTER.0);
        host.sleep(SECOND).await;
        shards
            .ask(ArchiveCommand::Start { settings: ArchiveSettings::default(), node_id })
            .await
            .unwrap();
        shards
            .ask(ArchiveCommand::Report(ArchiverReport { node_id, ..Default::default() }))
            .await
            .unwrap();
        let archive = claiming(Archive::new(store.clone(), host.clone()), Rc::clone(&shards));
        let catalog = Catalog { archive, own: Some((system.clone(), CLUSTER)), only: None };
        Site { host, store, system, shards, catalog }
    }

    fn pump(&self) -> Pump {
        Pump::new(self.catalog.archive.clone(), Rc::clone(&self.shards), pump_options())
    }

    fn maintenance(&self) -> Maintenance {
        let options =
            MaintenanceOptions { retention: DAY * RETENTION_DAYS, ..MaintenanceOptions::default() };
        Maintenance::new(self.catalog.archive.clone(), Rc::clone(&self.shards), options)
    }

    async fn skip_to_day(&self, day: u32) {
        self.host.shared.borrow_mut().skip_to = DAY * day;
        self.host.sleep(DAY * day - self.host.elapsed()).await;
        self.host.sleep(SECOND / 10).await;
    }

    /// The table has one item.
    async fn create(&self, name: &str) -> ArchivedTable {
        let request = CreateTableRequest {
            name,
            partition_key: "id",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: 1,
        };
        self.host.send(address(), &request).await.unwrap();
        let table = self.catalog.live(name).await.unwrap().unwrap();
        self.put(&table, 0).await;
        table
    }

    async fn put(&self, table: &ArchivedTable, day: u32) {
        let put = PutRequest {
            table: table.key.id,
            epoch: 0,
            item: &item(day),
            condition: None,
            return_values: ReturnValues::None,
            return_old_on_failure: false,
        };
        self.host.send(address(), &put).await.unwrap();
    }

    async fn delete(&self, table: &ArchivedTable) {
        let flush = async {
            self.host.sleep(SECOND / 10).await;
            flush_deleted(&self.catalog.archive, &self.shards, pump_options(), table.key.id)
                .await
                .unwrap();
        };
        join(self.host.send(address(), &DeleteTableRequest { name: table.name() }), flush)
            .await
            .0
            .unwrap();
    }

    async fn call(&self, table: &str, action: BackupAction) -> Vec<BackupInfo> {
        self.catalog.serve(BackupCall::new(table, action)).await.unwrap().backups
    }

    async fn list(&self, table: &str, after: &str, limit: usize) -> Vec<String> {
        let list = BackupAction::List {
            prefix: String::new(),
            after: after.to_owned(),
            created: 0..u64::MAX,
            limit,
        };
        self.call(table, list).await.into_iter().map(|it| it.id).collect()
    }

    async fn back_up(&self, table: &str, name: &str) -> Backup {
        let id = self.call(table, BackupAction::Create(name.to_owned())).await.remove(0).id;
        let begun = self.catalog.backup(table, &id).await.unwrap();
        let complete =
            finish_backup(&self.catalog.archive, &self.shards, &begun, 60 * SECOND).await;
        self.shards.release(&id).await.and(complete).unwrap()
    }

    /// Restores into a new table, and returns that table's items.
    async fn restore(&self, table: &str, point: RestorePoint) -> Vec<Vec<u8>> {
        let (archive, target) = (&self.catalog.archive, format!("restored-{}", self.host.random()));
        let found = self.catalog.find(table, None, &point).await.unwrap();
        create_closed(&self.system, found, &target, true).await.unwrap();
        let read = async |source: &Source, _: &Job| {
            Reader::prepare(|feeder| feeder.run(archive.clone(), source.clone(), |_| {})).await
        };
        let restores = run_restores(&self.system, (archive, CLUSTER), read, |_, _, result| {
            result.clone().unwrap()
        });
        beside(restores, self.host.sleep(5 * SECOND)).await;
        let table = self.catalog.live(&target).await.unwrap().unwrap().key.id;
        let scan = ScanRequest {
            table,
            epoch: 0,
            hash_first: 0,
            hash_last: u64::MAX,
            limit: 0,
            filter: None,
            projection: None,
            resume: None,
        };
        match self.host.send(address(), &scan).await {
            Ok(Response::Page { items, .. }) => items,
            other => panic!("{other:?}"),
        }
    }

    /// Adds backups and deleted tables as an earlier release leaves them: without a catalog.
    async fn add_history(&self, model: &Backup, backups: u64, deleted_tables: u64) {
        let archive = Archive::new(self.store.clone(), self.host.clone());
        let recipe = model.recipe(&archive).await.unwrap();
        for number in 0..backups {
            let (mut definition, id) =
                (model.table.definition.clone(), 1 + number % deleted_tables);
            (definition.record.id.0, definition.record.name) = (id, format!("old-{id}"));
            let table = ArchivedTable {
                deleted_micros: Some(self.host.now_micros()),
                ..ArchivedTable::new(CLUSTER, definition)
            };
            if number < deleted_tables {
                archive.put_table(&table).await.unwrap();
            }
            let begun = archive.begin_backup(table, "nightly", None).await.unwrap();
            begun.write(&archive, &recipe, None).await.unwrap();
        }
        self.store.objects.contents().retain(|path, _| !path.contains("/catalog/"));
    }
}

#[test]
fn the_third_year_costs_what_the_second_does_and_its_oldest_backup_restores() {
    rig::run(async |host| {
        let site = Site::new(host).await;
        let (pump, maintenance) = (site.pump(), site.maintenance());
        // Even the short year is much longer than backups and the archive are kept.
        let year_days: u32 = or_soak(120, 365);
        let (mut kept, mut years) = (VecDeque::new(), [[0; 4]; 3]);
        let live = async {
            let (orders, mut temporary) =
                (site.create("orders").await, site.create("day-first").await);
            for day in 0..3 * year_days {
                site.put(&orders, day).await;
                let next = site.create(&format!("day-{day:04}")).await;
                site.delete(&std::mem::replace(&mut temporary, next)).await;
                kept.push_back((day, site.back_up("orders", "nightly").await.id));
                if kept.len() > 30 {
                    site.call("orders", BackupAction::Delete(kept.pop_front().unwrap().1)).await;
                }
                site.skip_to_day(day + 1).await;
                let (desk, objects) =
                    (site.host.shared.borrow(), site.store.objects.contents().len() as u64);
                let today = [objects, site.store.requests.take(), desk.system_bytes, desk.groups];
                years[(day / year_days) as usize]
                    .iter_mut()
                    .zip(today)
                    .for_each(|(sum, it)| *sum += it);
                assert_eq!(maintenance.last_error(), None, "day {day}");
            }
        };
        beside(join(pump.run(), maintenance.run()), live).await;
        println!(
            "objects, requests, system bytes and groups a day: {:?}",
            years.map(|it| it.map(|sum| sum / u64::from(year_days)))
        );
        for (second, third) in years[1].into_iter().zip(years[2]) {
            assert!(second.abs_diff(third) < second / 10, "{years:?}");
        }
        let (day, oldest) = kept.pop_front().unwrap();
        assert_eq!(site.restore("orders", RestorePoint::Backup(oldest)).await, [item(day)]);
    });
}

/// The requests of each operation on one table, beside so many backups and deleted tables.
fn requests_beside(backups: u64, deleted_tables: u64) -> Vec<(&'static str, u64)> {
    let (sender, counts) = std::sync::mpsc::channel();
    rig::run(async move |host| {
        let site = Site::new(host).await;
        let archive = &site.catalog.archive;
        let prepare = async {
            let (_, gone) = (site.create("orders").await, site.create("gone").await);
            site.host.sleep(3 * SECOND).await;
            site.delete(&gone).await;
            (site.back_up("orders", "only").await, gone)
        };
        let (only, gone) = beside(site.pump().run(), prepare).await;
        site.add_history(&only, backups, deleted_tables).await;
        assert_eq!(
            site.list("orders", "", 100).await,
            [only.id.as_str()],
            "before the catalog is built"
        );
        beside(site.maintenance().run(), site.host.sleep(5 * SECOND)).await;

        site.store.requests.take();
        let count = |operation| sender.send((operation, site.store.requests.take())).unwrap();
        assert_eq!(site.list("orders", "", 100).await, [only.id.as_str()]);
        count("list");
        let first = site.list("", "", 4).await;
        assert_eq!(site.list("", &first[1], 2).await, first[2..]);
        count("two pages of all tables");
        site.call("orders", BackupAction::Describe("only".into())).await;
        count("describe");
        assert_eq!(
            archive
                .backups_of(CLUSTER)
                .stored_bytes(Some("orders"))
                .await
                .unwrap()
                .into_values()
                .next(),
            only.stored_bytes()
        );
        archive
            .status(&archive.tables_named(None, Some("orders")).await.unwrap()[0])
            .await
            .unwrap();
        count("status");
        let options = VerifyOptions { reads_everything: true, ..VerifyOptions::default() };
        assert!(verify(archive, only.table.key, options).await.unwrap().is_ok());
        count("verify");
        assert_eq!(site.restore("orders", RestorePoint::Backup("only".into())).await, [item(0)]);
        count("restore a backup");
        assert_eq!(site.restore("gone", RestorePoint::Latest).await, [item(0)]);
        count("restore a deleted table");
        archive
            .expire_before(&archive.timeline(gone.key).await.unwrap(), site.host.now_micros())
            .await
            .unwrap();
        archive.table_folder(gone.key).delete().await.unwrap();
        count("expire");
        site.call("orders", BackupAction::Delete(only.id.clone())).await;
        site.catalog.backup("orders", &only.id).await.unwrap_err();
        count("delete");
    });
    counts.try_iter().collect()
}

#[test]
fn work_on_one_table_costs_the_same_beside_10_000_backups_and_1_000_deleted_tables() {
    for ((operation, few), (_, many)) in
        requests_beside(10, 10).into_iter().zip(requests_beside(10_000, 1_000))
    {
        println!("{operation}: {few} and {many} requests");
        assert!(many <= 2 * few, "{operation}");
    }
}

#[test]
fn maintenance_rebuilds_a_catalog_that_is_missing_or_wrong_and_deletes_no_backup_for_it() {
    rig::run(async |host| {
        let site = Site::new(host).await;
        site.create("orders").await;
        let only = beside(site.pump().run(), site.back_up("orders", "only")).await;
        site.add_history(&only, 600, 1).await;
        let maintain = async || beside(site.maintenance().run(), site.host.sleep(5 * SECOND)).await;
        maintain().await;
        site.store.requests.take();
        assert!(site.list("orders", "", 100).await.len() == 1 && site.store.requests.get() < 10);

        // As if the backup had been put back without its entries.
        site.store
            .objects
            .contents()
            .retain(|path, _| !(path.contains("/catalog/") && path.contains(&only.id)));
        assert_eq!(site.catalog.backup("orders", "only").await.unwrap(), only);
        beside(site.pump().run(), site.back_up("orders", "only")).await;
        let by_name = BackupCall::new("orders", BackupAction::Delete("only".into()));
        assert!(site.catalog.serve(by_name).await.unwrap_err().message.contains("several backups"));
        maintain().await;
        for (table, count) in [("orders", 2), ("old-1", 600), ("", 602)] {
            let mut all = vec![String::new()];
            while let page @ [_, ..] = &site.list(table, &all[all.len() - 1], 100).await[..] {
                all.extend_from_slice(page);
            }
            assert_eq!(all.len() - 1, count, "{table}");
        }
    });
}
