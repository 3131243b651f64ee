//! The simulated cluster of these tests, and its operator.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_core::changes::QueueStatus;
use forebay_core::message::{AdminRequest, CreateTableRequest};
use forebay_core::table::{Features, Index, KeySchema, KeyType, Projected, from_json};
use forebay_core::time::Nanos;
use forebay_net::admin::AdminCommand;
use forebay_net::machine::Machine;
use forebay_net::metrics::ShardMetrics;
use forebay_router::router::{DynamoDbConfig, Router, RouterContext, RouterMetrics};
use forebay_services::{CallError, Coordinator, Pump, PumpOptions, Reply, Request, Transport};

use super::clients::{Clients, Sdk};
use super::cpu::{Cores, Thread, Work};
use super::device::Device;
use super::https::WithHttps;
use super::load::{Load, Operation, Pace, Stream};
use crate::indexes::Shared;
use crate::indexes::auditor::Auditor;
use crate::process::{Host, Process, unix_micros};
use crate::shell::Host as HostId;
use crate::upgrade::Upgrade;
use crate::world::World;
use crate::{Options, roles};

/// The table that is disturbed, and a second one.
pub(super) const TABLE: &str = "busy";
pub(super) const OTHER: &str = "other";
const STEP_NANOS: u64 = 100 * Nanos::PER_MILLI;
const WAIT_NANOS_MAX: u64 = 200 * Nanos::PER_SECOND;
/// A router thread's default.
const CONNECTIONS_MAX: usize = 4_096;
/// The numbers of these servers' roles.
const MEMDS_AND_GAC: std::ops::Range<usize> = 2..6;

/// The routers and the main application of a bench.
#[derive(Clone, Copy, Debug)]
pub(super) struct Site {
    pub(super) routers: usize,
    pub(super) is_https: bool,
    pub(super) sdk: Sdk,
    /// The cores that all threads share, the clients' included. None: each has its own, and a router shares that with
    /// its handshaker.
    pub(super) shared_cores: Option<usize>,
}

impl Site {
    /// One router without TLS, for a bench whose CPU time stays free.
    pub(super) const FREE: Site =
        Site { routers: 1, is_https: false, sdk: Sdk::RELENTLESS, shared_cores: None };
}

/// How many times slower than on the measured machine each part is. At 0, a thread's turns take no time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slowdowns {
    /// By node. Each node gets a device of its own.
    pub(super) devices: [u64; 3],
    pub(super) shards: [u64; 3],
    /// The indexers share one core, so that their capacity does not depend on where the leaders are.
    pub(super) indexers: u64,
    /// A further factor for the indexers' work on rows, but not for their turns.
    pub(super) index_rows: u64,
    pub(super) routers: u64,
    /// MemDS and GAC, and the main application if it shares their cores.
    pub(super) others: u64,
}

/// What the test and the operator tell each other.
#[derive(Default)]
pub(super) struct Desk {
    pub(super) wants_index: bool,
    /// The operator sends it until a node has responded.
    pub(super) command: Option<AdminCommand>,
    /// Of the partitions of [`TABLE`], once both tables exist.
    pub(super) statuses: Option<Vec<QueueStatus>>,
}

/// Three nodes with their indexers, routers, and applications. Until [`Bench::slow_down`], the nodes share one device
/// and turns take no time.
pub(super) struct Bench {
    world: World,
    site: Site,
    shared_cores: Option<Cores>,
    /// Each router's role, cores and metrics.
    routers: Vec<(usize, Cores, Arc<RouterMetrics>)>,
    /// The main application's role, and the CPU time that it has counted.
    application: (usize, Rc<Cell<u64>>),
    /// The main application's requests.
    pub(super) load: Rc<RefCell<Load>>,
    /// The requests of two more applications, whose CPU time is free: a light one, and one without a pool's limit.
    pub(super) neighbour: Rc<RefCell<Load>>,
    pub(super) crowd: Rc<RefCell<Load>>,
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
        let command = desk.borrow().command.as_ref().map(AdminCommand::to_json);
        if let Some(command) = command
            && auditor.0.offer(&AdminRequest { command: &command }).await
        {
            desk.borrow_mut().command = None;
        }
        if let Some(partitions) = auditor.partitions(table.id.0).await {
            let statuses = partitions.iter().filter_map(|(_, it)| it.status.as_ref());
            desk.borrow_mut().statuses = statuses.map(|json| from_json(json.as_bytes())).collect();
        }
        auditor.0.sleep(Duration::from_nanos(STEP_NANOS)).await;
    }
}

fn router(role: usize, seed: u64, metrics: Arc<RouterMetrics>) -> Router {
    let mut router = Router::new(RouterContext {
        node_id: u128::from(seed).to_be_bytes(),
        ports: vec![roles::address(role).port()],
        memds: MEMDS_AND_GAC.take(2).map(roles::address).collect(),
        zone: None,
        forget_nanos: None,
        asks_on_miss_only: false,
        random_seed: seed,
        metrics,
    });
    router.limit_connections(CONNECTIONS_MAX);
    router.serve_dynamodb(&DynamoDbConfig {
        listen: roles::address(role),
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
    pub(super) fn start(seed: u64, site: Site) -> Bench {
        // Some seeds begin at an old cluster version, which nothing here would upgrade.
        let options = |seed| Options { routers: true, indexes: true, ..Options::new(seed, 3) };
        let mut candidates = (seed..).step_by(1_000).map(options);
        let options = candidates.find(|it| Upgrade::draw(it).is_none()).expect("most begin new");
        let (mut world, device) = (World::scripted(&options, 0, Vec::new(), 0), Device::new(1));
        let auditor = world.roles.len() - 1;
        let shared_cores = site.shared_cores.map(Cores::new);
        let cores = || shared_cores.clone().unwrap_or_else(|| Cores::new(1));
        let routers =
            Vec::from_iter((0..site.routers).map(|_| (world.add_role(), cores(), Arc::default())));
        let applications = [(); 3].map(|()| world.add_role());
        world.healed_at = 0;
        for place in 0..options.nodes {
            world.nodes[place].prepare_for_load(device.clone());
            world.start(place);
        }
        MEMDS_AND_GAC.for_each(|role| world.start_role(role));
        let (load, neighbour, crowd, desk, lag_micros_max) = Default::default();
        let application = (applications[0], Rc::default());
        let mut bench = Bench {
            world,
            site,
            shared_cores,
            routers,
            application,
            load,
            neighbour,
            crowd,
            desk,
            lag_micros_max,
        };
        bench.inform();
        (0..site.routers).for_each(|number| bench.start_router(number));
        // A router serves the DynamoDB API at its second address.
        let api =
            |it: &(usize, _, _)| SocketAddr::from(([127, 0, 1, 1], roles::address(it.0).port()));
        let addresses = Vec::from_iter(bench.routers.iter().map(api));
        let loads = [&bench.load, &bench.neighbour, &bench.crowd].map(Rc::clone);
        let sdks = [
            site.sdk,
            Sdk::STANDARD,
            Sdk { pool: usize::MAX, timeout_millis: 10_000, handshake_micros: 0, ..Sdk::STANDARD },
        ];
        let counters = [Rc::clone(&bench.application.1), Rc::default(), Rc::default()];
        for (((role, load), sdk), counter) in
            applications.into_iter().zip(loads).zip(sdks).zip(counters)
        {
            let seed = crate::mixed(seed, role as u64);
            bench.spawn(
                role,
                Box::new(Clients::new(
                    (addresses.clone(), site.is_https),
                    sdk,
                    load,
                    counter,
                    seed,
                )),
            );
        }
        for (place, role) in bench.world.indexers().into_iter().enumerate() {
            bench.spawn_task(role, place, |host| Box::pin(index(host)));
        }
        let desk = Rc::clone(&bench.desk);
        bench.spawn_task(auditor, 0, |host| Box::pin(operate(Auditor(host), desk)));
        bench.wait("the tables", |it| it.desk.borrow().statuses.is_some());
        bench.pass(2);
        bench
    }

    pub(super) fn start_router(&mut self, number: usize) {
        let (role, cores, metrics) = self.routers[number].clone();
        let router = router(role, self.world.random.bits(), metrics);
        match self.site.is_https {
            true => self.spawn(role, Box::new(WithHttps::new(router, cores))),
            false => self.spawn(role, Box::new(router)),
        }
    }

    pub(super) fn kill_router(&mut self, number: usize) {
        self.world.kill_role(self.routers[number].0);
    }

    pub(super) fn kill_gac_server(&mut self, number: usize) {
        self.world.kill_role(MEMDS_AND_GAC.start + 2 + number);
    }

    /// Stops all servers for so long, as SIGSTOP would. The applications go on.
    pub(super) fn stall(&mut self, seconds: u64) {
        let until = self.world.now + seconds * Nanos::PER_SECOND;
        for host in 0..self.world.nodes.len() + self.application.0 {
            self.world.shell(host).paused_until = until;
        }
    }

    /// Gives each node a device of its own, and makes turns take time.
    pub(super) fn slow_down(&mut self, slowdowns: Slowdowns) {
        let nodes = self.world.nodes.len();
        let cores = || self.shared_cores.clone().unwrap_or_else(|| Cores::new(1));
        let mut threads = Vec::new();
        for (place, node) in self.world.nodes.iter_mut().enumerate() {
            node.disk.device = Some(Device::new(slowdowns.devices[place]));
            threads.push((
                place,
                Work::Shard(Arc::clone(&node.metrics)),
                cores(),
                slowdowns.shards[place],
            ));
        }
        for (role, cores, metrics) in self.routers.clone() {
            threads.push((nodes + role, Work::Router(metrics), cores, slowdowns.routers));
        }
        let indexers_core = cores();
        for role in self.world.indexers() {
            threads.push((
                nodes + role,
                Work::Indexer(slowdowns.index_rows),
                indexers_core.clone(),
                slowdowns.indexers,
            ));
        }
        threads.extend(
            MEMDS_AND_GAC.map(|role| (nodes + role, Work::Messages, cores(), slowdowns.others)),
        );
        let (role, counter) = self.application.clone();
        threads.extend(
            self.shared_cores
                .clone()
                .map(|cores| (nodes + role, Work::Counted(counter), cores, slowdowns.others)),
        );
        for (host, work, cores, slowdown) in threads {
            self.world.shell(host).thread = Some(Thread::new(work, cores, slowdown));
        }
    }

    /// The CPU time so far of the shards, the routers, the indexers, MemDS with GAC, and the main application.
    pub(super) fn busy_nanos(&mut self) -> [u64; 5] {
        let nodes = self.world.nodes.len();
        let of_roles =
            |roles: Vec<usize>| Vec::from_iter(roles.into_iter().map(|role| nodes + role));
        let kinds: [Vec<HostId>; 5] = [
            (0..nodes).collect(),
            of_roles(self.routers.iter().map(|it| it.0).collect()),
            of_roles(self.world.indexers()),
            of_roles(MEMDS_AND_GAC.collect()),
            of_roles(vec![self.application.0]),
        ];
        let mut busy = |host| self.world.shell(host).thread.as_ref().map_or(0, |it| it.busy_nanos);
        kinds.map(|hosts| hosts.into_iter().map(&mut busy).sum())
    }

    pub(super) fn load_items(&mut self, table: &'static str, keys: u64) {
        let stream =
            Stream { table, operation: Operation::BatchPut, keys, pace: Pace::InFlight(8) };
        self.load.borrow_mut().start(table, stream);
        self.wait(table, |it| 25 * it.load.borrow_mut().tally(table).successes >= keys);
        self.load.borrow_mut().stop(table);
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
