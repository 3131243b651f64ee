//! When an index is verified, and where a new pump continues, against a model of one shard in virtual time.

use std::cell::Cell;
use std::net::SocketAddr;

use forebay_archive::{LocalBoxFuture, Runtime, timeout};
use forebay_core::changes::QueueStatus;
use forebay_core::changes::check::{CheckRequest, Findings};
use forebay_core::ids::TableId;
use forebay_core::item::Item;
use forebay_core::message::{ChangeReply, PartitionQueue, PartitionRequest};
use forebay_core::table::{Features, TableRecord, TableSettings, TableStatus, from_json};

use super::*;
use crate::archiver::tests::world::World;
use crate::indexes::tests::{SHARD, base, located};
use crate::indexes::verify::WithIndex;
use crate::runtime::catalog::Table;
use crate::runtime::led::Led;
use crate::verification::ranges::{self, Comparer, Range};
use crate::{CallError, Reply, Request, Transport};

#[derive(Default)]
struct Shard {
    world: Rc<World>,
    catalog: RefCell<Rc<Catalog>>,
    changed_micros: Cell<u64>,
    items: Cell<u64>,
    orders: RefCell<Vec<Order>>,
    stored: RefCell<Option<Findings>>,
    requests: Cell<u64>,
    reports: Cell<u64>,
    slices: Cell<u64>,
}

impl Shard {
    fn set_table(&self, id: u64, name: &str, settings: TableSettings) {
        let record = TableRecord {
            id: TableId(id),
            name: name.to_owned(),
            schema: base(1).base().unwrap().schema.clone(),
            hash_seed: [0; 16],
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: true,
            capacity: None,
        };
        Rc::make_mut(&mut self.catalog.borrow_mut()).set(id, Some(Table { record, settings }));
    }

    fn partition(&self, table: u64) -> PartitionQueue {
        let (checks, changed_micros) =
            (Some(self.orders.borrow().clone()), self.changed_micros.get());
        let size = Some((self.items.get(), 1_000 * self.items.get()));
        let status = QueueStatus {
            is_settled: true,
            size,
            checks,
            changed_micros,
            ..base(table).status.unwrap()
        };
        PartitionQueue { status: Some(to_json(&status)), ..located(table, table) }
    }

    fn respond(&self, request: &ChangeRequest) -> ChangeReply {
        let mut reply =
            ChangeReply { now_micros: self.world.now_micros(), ..ChangeReply::default() };
        self.requests.update(|count| count + 1);
        match request {
            ChangeRequest::List { tables } | ChangeRequest::ListFrom { tables, .. } => {
                reply.partitions.extend(tables.iter().map(|table| self.partition(*table)));
            }
            ChangeRequest::Partition(group, PartitionRequest::Check(json)) => {
                let findings = match from_json(json.as_bytes()).unwrap() {
                    CheckRequest::Order(Order { up_to_micros, .. }) => {
                        Some(Findings { up_to_micros, ..Findings::default() })
                    }
                    CheckRequest::Read(_) => self.stored.borrow().clone(),
                    CheckRequest::Store(findings) => {
                        self.orders.borrow_mut().retain(|_| findings.next.is_some());
                        Some(self.stored.borrow_mut().insert(findings).clone())
                    }
                };
                reply.records.extend(findings.map(|it| to_json(&it).into_bytes()));
                reply.partitions.push(self.partition(*group));
            }
            ChangeRequest::Partition(group, PartitionRequest::Slice { .. }) => {
                let item = |id: u8| {
                    (vec![id; 12], Item::new().with("id", u64::from(id)).to_bytes().unwrap())
                };
                reply.rows.extend((1..=100).map(item));
                reply.partitions.push(self.partition(*group));
            }
            ChangeRequest::Partition(group, PartitionRequest::Fetch { keys }) => {
                reply.rows.extend(keys.iter().map(|key| (key.clone(), Vec::new())));
                reply.partitions.push(self.partition(*group));
            }
            ChangeRequest::Catalog(CatalogRequest::Report { progress, .. }) => {
                let mut settings = self.catalog.borrow().tables["shop"].settings.clone();
                settings.feature_state.report(&from_json(progress.as_bytes()).unwrap());
                self.set_table(1, "shop", settings);
                self.reports.update(|count| count + 1);
            }
            other => panic!("{other:?}"),
        }
        reply
    }
}

impl Transport for Shard {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![SHARD]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        vec![SHARD]
    }

    fn system_leader(&self) -> Option<SocketAddr> {
        Some(SHARD)
    }

    fn call<'a>(
        &'a self,
        _: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, std::result::Result<Reply, CallError>> {
        let Request::Change(request) = request else { panic!("{request:?}") };
        Box::pin(async move { Ok(Reply::Change(self.respond(request))) })
    }
}

/// There are 100 slices. Each takes a second, and has one difference.
impl Comparer for &Shard {
    const IS_REGION: bool = false;

    async fn compare(
        &self,
        range: &mut Range<'_>,
        _: &Order,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>> {
        self.world.sleep(Duration::from_secs(1)).await;
        self.slices.update(|count| count + 1);
        range.findings.differences += 1;
        Ok(Some(vec![from.first().unwrap_or(&0) + 1]).filter(|next| next[0] < 100))
    }
}

#[test]
fn the_period_of_verifications_follows_a_tables_writes_and_size() {
    let (shard, mut settings) = (Rc::<Shard>::default(), TableSettings::default());
    settings.features.indexes.push(base(1).base().unwrap().indexes[0].index.clone());
    let TableSettings { features, feature_state: state, .. } = &mut settings;
    state.follow(&Features::default(), features, shard.world.now_micros());
    state.indexes.values_mut().for_each(|it| it.progress.backfilled = it.backfill);
    let (name, derived) = state.derived_tables(1, "shop", features).remove(0);
    shard.set_table(2, &name, TableSettings { derived: Some(derived), ..Default::default() });
    shard.set_table(1, "shop", settings);
    let client = Client::new(shard.clone(), shard.world.clone());
    let options =
        CoordinatorOptions { check_interval: Duration::from_secs(60), ..Default::default() };
    let mut running = Box::pin(run(&client, &shard.catalog, options));
    let mut reports_in = |hours: u64| {
        shard.requests.set(0);
        shard.world.block_on(timeout(
            &*shard.world,
            Duration::from_secs(hours * 3_600),
            &mut running,
        ));
        shard.reports.take()
    };
    assert_eq!([reports_in(5), reports_in(2), reports_in(6 * 24)], [0, 1, 0]);
    assert!(shard.requests.get() <= 6 * 8, "{:?}", shard.requests);
    assert_eq!(reports_in(2 * 24), 1);
    shard.changed_micros.set(shard.world.now_micros());
    assert_eq!([reports_in(7), reports_in(24)], [1, 0]);
    shard.changed_micros.set(u64::MAX / 2);
    for (items, expected) in [(1_000_000, 240..=244), (100_000_000, 3..=4), (10_000_000_000, 2..=2)]
    {
        shard.items.set(items);
        let reports = reports_in(61 * 24);
        assert!(expected.contains(&reports), "{items}: {reports}");
    }
}

#[test]
fn a_pump_that_is_killed_again_and_again_completes_a_range_and_counts_nothing_twice() {
    let shard = Rc::<Shard>::default();
    let (pass, table, table_name, target_name, is_region, up_to_micros) = Default::default();
    shard.orders.replace(vec![Order {
        pass,
        table,
        table_name,
        target_name,
        is_region,
        up_to_micros,
    }]);
    for _ in 0..4 {
        let (client, led) = (Client::new(shard.clone(), shard.world.clone()), Led::default());
        led.insert(Partition::new(SHARD, shard.partition(1)));
        let pump = ranges::run(&client, &led, &*shard);
        shard.world.block_on(timeout(&*shard.world, Duration::from_secs(34), pump));
    }
    let stored = shard.stored.take().unwrap();
    assert_eq!((stored.next, stored.differences), (None, 100));
    assert!((101..=115).contains(&shard.slices.get()), "{:?}", shard.slices);
}

#[test]
fn each_lookup_of_a_verification_is_charged_as_a_page() {
    let shard = Rc::<Shard>::default();
    let client = Client::new(shard.clone(), shard.world.clone());
    let (table_name, target_name, is_region, up_to_micros) = Default::default();
    let pass = Pass { target: 1_000, ..Pass::default() };
    let order = Order { pass, table: 1, table_name, target_name, is_region, up_to_micros };
    let partition = &Partition::new(SHARD, shard.partition(1));
    let mut range = Range::new(&client, partition, &order);
    shard.world.block_on(WithIndex.compare(&mut range, &order, &[])).unwrap();
    assert_eq!(client.scheduler.statuses(shard.world.elapsed())[0].bytes / LOOKUP_BYTES, 100);
}
