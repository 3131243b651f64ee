//! The simulated cluster of these tests, and its operator.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_core::changes::QueueStatus;
use forebay_core::message::CreateTableRequest;
use forebay_core::table::{Features, Index, KeySchema, KeyType, Projected, from_json};
use forebay_core::time::Nanos;
use forebay_net::machine::Machine;
use forebay_net::metrics::ShardMetrics;
use forebay_router::router::{DynamoDbConfig, Router, RouterContext};
use forebay_services::{CallError, Coordinator, Pump, PumpOptions, Reply, Request, Transport};

use super::clients::{Clients, Load};
use super::device::Device;
use crate::indexes::Shared;
use crate::indexes::auditor::Auditor;
use crate::process::{Host, Process, unix_micros};
use crate::world::World;
use crate::{Options, roles};

/// The table that is disturbed, and a second one.
pub(super) const TABLE: &str = "busy";
pub(super) const OTHER: &str = "other";
const STEP_NANOS: u64 = 100 * Nanos::PER_MILLI;
const WAIT_NANOS_MAX: u64 = 200 * Nanos::PER_SECOND;
/// The numbers of roles; the clients take the second router's.
const ROUTER: usize = 0;
const CLIENTS: usize = 1;
const MEMDS_AND_GAC: std::ops::Range<usize> = 2..6;

/// What the test and the operator tell each other.
#[derive(Default)]
pub(super) struct Desk {
    pub(super) wants_index: bool,
    /// Of the partitions of [`TABLE`], once both tables exist.
    pub(super) statuses: Option<Vec<QueueStatus>>,
}

/// Three nodes on one device, with their indexers, a router, and clients.
pub(super) struct Bench {
    world: World,
    pub(super) load: Rc<RefCell<Load>>,
    pub(super) desk: Rc<RefCell<Desk>>,
    /// The highest index lag since the test has last reset it.
    pub(super) lag_micros_max: u64,
}

/// A transport whose jobs have production's rates.
struct Unhindered(Rc<Host<Shared>>);

impl Transport for Unhindered {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.0.own_shards()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.0.all_shards()
    }

    fn system_leader(&self) -> Option<SocketAddr> {
        self.0.system_leader()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(self.0.request(shard, request))
    }
}

async fn index(host: Rc<Host<Shared>>) {
    let cluster: Rc<dyn Transport> = Rc::new(Unhindered(Rc::clone(&host)));
    let options = PumpOptions { backfill_scratch_bytes: 0, ..PumpOptions::default() };
    let pump = Pump::new(Rc::clone(&cluster), host.clone(), options);
    let coordinator = Coordinator::new(cluster, host, Default::default());
    futures_util::future::join(pump.run(), coordinator.run()).await;
}

/// Creates the tables, adds the index when it is wanted, and watches its lag.
async fn operate(auditor: Auditor, desk: Rc<RefCell<Desk>>) {
    let create = async |name| {
        let request = CreateTableRequest {
            name,
            partition_key: "id",
            partition_key_type: b'S',
            sort_key: "",
            sort_key_type: 0,
            partitions: 3,
        };
        auditor.0.offer(&request).await;
        Some(auditor.describe(name).await?.0)
    };
    auditor.until(OTHER, async || create(OTHER).await).await;
    let table = auditor.until(TABLE, async || create(TABLE).await).await;
    let index = Index {
        name: "by-value".to_owned(),
        schema: KeySchema::partition_only("v", KeyType::S).into(),
        projected: Projected::All,
        is_local: false,
        declared_capacity: None,
    };
    let features = Features { indexes: vec![index], ..Features::default() };
    loop {
        if std::mem::take(&mut desk.borrow_mut().wants_index) {
            auditor.until("the index", async || auditor.configure(&table, &features).await).await;
        }
        if let Some(partitions) = auditor.partitions(table.id.0).await {
            let statuses = partitions.iter().filter_map(|(_, it)| it.status.as_ref());
            desk.borrow_mut().statuses = statuses.map(|json| from_json(json.as_bytes())).collect();
        }
        auditor.0.sleep(Duration::from_nanos(STEP_NANOS)).await;
    }
}

fn router(seed: u64) -> Router {
    let mut router = Router::new(RouterContext {
        node_id: [1; 16],
        ports: vec![roles::address(ROUTER).port()],
        memds: MEMDS_AND_GAC.take(2).map(roles::address).collect(),
        zone: None,
        forget_nanos: None,
        asks_on_miss_only: false,
        random_seed: seed,
        metrics: Default::default(),
    });
    router.serve_dynamodb(&DynamoDbConfig {
        listen: roles::address(ROUTER),
        may_move: false,
        enforce_capacity: true,
        staleness_max_millis: None,
        // For any credentials.
        is_dev: true,
        is_like_local: false,
        separates_tables: false,
        starts_archive: false,
        policy: None,
        allowed_origins: Vec::new(),
        https: None,
        drain: None,
    });
    router
}

impl Bench {
    /// Returns when both tables exist.
    pub(super) fn start(seed: u64) -> Bench {
        let options = Options { routers: true, indexes: true, ..Options::new(seed, 3) };
        let (mut world, device) = (World::scripted(&options, 0, Vec::new(), 0), Device::default());
        world.healed_at = 0;
        for place in 0..options.nodes {
            world.nodes[place].prepare_for_load(device.clone());
            world.start(place);
        }
        MEMDS_AND_GAC.for_each(|role| world.start_role(role));
        let (load, desk, lag_micros_max) = Default::default();
        let mut bench = Bench { world, load, desk, lag_micros_max };
        bench.inform();
        bench.spawn(ROUTER, Box::new(router(seed)));
        let api = SocketAddr::from(([127, 0, 1, 1], roles::address(ROUTER).port()));
        bench.spawn(CLIENTS, Box::new(Clients::new(api, Rc::clone(&bench.load), seed)));
        for (place, role) in bench.world.indexers().into_iter().enumerate() {
            bench.spawn_task(role, place, |host| Box::pin(index(host)));
        }
        let (last_role, desk) = (bench.world.roles.len() - 1, Rc::clone(&bench.desk));
        bench.spawn_task(last_role, 0, |host| Box::pin(operate(Auditor(host), desk)));
        bench.wait("the tables", |it| it.desk.borrow().statuses.is_some());
        bench.pass(2);
        bench
    }

    fn spawn(&mut self, number: usize, machine: Box<dyn Machine>) {
        let role = &mut self.world.roles[number];
        (role.machine, role.shell.runs) = (Some(machine), true);
        self.world.turn_soon(self.world.nodes.len() + number);
    }

    fn spawn_task(
        &mut self,
        number: usize,
        place: usize,
        task: impl FnOnce(Rc<Host<Shared>>) -> LocalBoxFuture<'static, ()>,
    ) {
        let World { indexing, roles, now, random, .. } = &mut self.world;
        let shared = Rc::clone(&indexing.as_ref().expect("it indexes").shared);
        let local = roles[number].shell.clock.local(*now);
        let host = Rc::new(Host::new(place, shared, random.bits(), local, unix_micros(*now)));
        self.spawn(number, Box::new(Process::new(Rc::clone(&host), vec![task(host)])));
    }

    fn inform(&mut self) {
        self.world.inform_indexers();
        let indexing = self.world.indexing.as_ref().expect("it indexes");
        indexing.shared.borrow_mut().leave_out(std::iter::empty(), false);
    }

    fn step(&mut self) {
        let now = self.world.now + STEP_NANOS;
        self.world.run_until(now);
        self.world.now = now;
        assert_eq!(self.world.failure, None);
        self.inform();
        self.lag_micros_max = self.lag_micros_max.max(self.lag_micros());
    }

    pub(super) fn pass(&mut self, seconds: u64) {
        (0..seconds * Nanos::PER_SECOND / STEP_NANOS).for_each(|_| self.step());
    }

    /// Returns the seconds that it has waited.
    pub(super) fn wait(&mut self, what: &str, is_done: impl Fn(&Bench) -> bool) -> f64 {
        let began = self.world.now;
        while !is_done(self) {
            assert!(self.world.now < began + WAIT_NANOS_MAX, "{what}: no end");
            self.step();
        }
        (self.world.now - began) as f64 / Nanos::PER_SECOND as f64
    }

    pub(super) fn lag_micros(&self) -> u64 {
        let desk = self.desk.borrow();
        desk.statuses.iter().flatten().map(|it| it.lag_micros).max().unwrap_or(0)
    }

    /// A sum over all shards.
    pub(super) fn count(&self, of: impl Fn(&ShardMetrics) -> u64) -> u64 {
        self.world.nodes.iter().map(|node| of(&node.metrics)).sum()
    }
}
