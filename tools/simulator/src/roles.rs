//! Simulated routers, MemDS and GAC servers, and [pumps](super::process), which run the production state machines.
//!
//! ```text
//!   client ─► router ─► node            places 4, 5   routers
//!               └─► MemDS ─► nodes             6, 7   MemDS servers       (beside three nodes)
//!             GAC ─────────► nodes             8, 9   GAC servers
//! ```
//!
//! Some of the clients have connections to both routers, and none to nodes; the others have it the other way round.
//! All work on the same keys, so that their answers must agree.
//!
//! **Constant work.** While a router is connected to both MemDS servers, each key costs two lookups, whether its
//! route is cached or not. Some routers clear their cache periodically, or have none.
//!
//! **MemDS** servers are complete [`COMPLETE_NANOS`] after they start, if the nodes are reachable.

mod plan;

pub(super) use plan::limits;

use std::net::SocketAddr;
use std::sync::Arc;

use forebay_core::planted::{self, Bug};
use forebay_net::machine::Machine;
use forebay_router::gac::{Gac, GacMetrics};
use forebay_router::memds::{Memds, MemdsMetrics};
use forebay_router::router::{Router, RouterContext, RouterMetrics, STALENESS_MAX_MILLIS};
use forebay_storage::sim_disk::SimRandom;

use super::archive::Archiving;
use super::checks::LIVENESS_NANOS;
use super::clock::Clock;
use super::identities::PROCESSES;
use super::indexes::Indexing;
use super::network::Owner;
use super::node::{Down, Node};
use super::plan::Place;
use super::retries::Retrying;
use super::shell::{Host, Shell};
use super::transactions::{self, Transacting};
use super::world::World;
use super::{FailureKind, Options, between, mixed};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// From the start of a MemDS server until it knows everything.
const COMPLETE_NANOS: u64 = 5 * SECOND;
/// How often a router forgets its routes; 0: it keeps none.
const FORGET_NANOS: [Option<u64>; 6] =
    [None, None, None, Some(0), Some(20 * MILLI), Some(2 * SECOND)];
const PAUSE_NANOS_MAX: u64 = 5 * SECOND;
/// The first of them listens here, clients and nodes elsewhere.
const PORT: u16 = 9000;

/// What a server is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Router,
    Memds,
    Gac,
    /// It sends expensive requests.
    Heavy,
    /// It retries calls of the DynamoDB API.
    Sdk,
    /// Of this node.
    Pump(usize),
    /// The pump and the coordinator of this node's indexes and streams.
    Indexer(usize),
    /// It adds indexes and a stream to the table, and checks them.
    Auditor,
    /// A process of clients of transactions, by its number.
    Clients(usize),
    /// Of the transactions on this node.
    Recovery(usize),
    /// One of a server's [`PROCESSES`], which a script starts.
    Scripted,
}

const DUTIES: [Duty; 6] =
    [Duty::Router, Duty::Router, Duty::Memds, Duty::Memds, Duty::Gac, Duty::Gac];

/// The numbers of those with this duty.
fn of_duty(duty: Duty) -> impl Iterator<Item = usize> {
    (0..DUTIES.len()).filter(move |number| DUTIES[*number] == duty)
}

/// The numbers of all routers.
pub(super) fn routers() -> impl Iterator<Item = usize> {
    of_duty(Duty::Router)
}

/// What people call a router, MemDS or GAC server.
pub(super) fn name(number: usize) -> String {
    DUTIES[number].name(number)
}

impl Duty {
    fn name(self, number: usize) -> String {
        let nth = of_duty(self).take_while(|other| *other < number).count();
        match self {
            Duty::Router => format!("router {nth}"),
            Duty::Memds => format!("MemDS server {nth}"),
            Duty::Heavy => "the client of expensive requests".to_owned(),
            Duty::Sdk => "the SDK".to_owned(),
            Duty::Gac => format!("GAC server {nth}"),
            Duty::Pump(node) => format!("the pump of node {node}"),
            Duty::Indexer(node) => format!("the indexer of node {node}"),
            Duty::Scripted => format!(
                "the {} of server {}",
                PROCESSES[number % PROCESSES.len()],
                number / PROCESSES.len()
            ),
            Duty::Auditor => "the auditor".to_owned(),
            Duty::Clients(number) => format!("process {number} of transactions' clients"),
            Duty::Recovery(node) => format!("the recovery of node {node}"),
        }
    }
}

pub(super) fn address(number: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], PORT + number as u16))
}

/// Who listens at an address, if it is one of them.
pub(super) fn number_at(address: SocketAddr) -> Option<usize> {
    address.port().checked_sub(PORT).map(usize::from)
}

/// What one of them counts, and what was seen of that.
#[derive(Debug)]
enum Counted {
    Router {
        metrics: Arc<RouterMetrics>,
        /// Keys that it was asked for, and questions that it had asked, at the end of its last turn.
        seen: (u64, u64),
    },
    Memds {
        metrics: Arc<MemdsMetrics>,
        has_been_complete: bool,
    },
    Nothing,
}

/// One simulated process that is not a node.
pub(super) struct Role {
    number: usize,
    duty: Duty,
    seed: u64,
    pub(super) shell: Shell,
    pub(super) machine: Option<Box<dyn Machine>>,
    counted: Counted,
    started_at: u64,
    /// Writes that its earlier processes have retried, if it is a router.
    retried_before: u64,
    /// The same for its reads that found no fresh replica.
    stale_before: u64,
}

impl Role {
    fn new(number: usize, duty: Duty, seed: u64) -> Role {
        let mut random = SimRandom::new(seed);
        let ppm = between(&mut random, 0, 400) as i64 - 200;
        let clock = Clock::new(0, SECOND + between(&mut random, 0, 1_000 * SECOND), ppm);
        let clock = if duty == Duty::Sdk { Clock::new(0, 0, 0) } else { clock };
        let (shell, machine) = (Shell::new(clock), None);
        Role {
            number,
            duty,
            seed,
            shell,
            machine,
            counted: Counted::Nothing,
            started_at: 0,
            retried_before: 0,
            stale_before: 0,
        }
    }

    /// The writes whose outcome this router has had to look up.
    pub(super) fn retried_writes(&self) -> u64 {
        let Counted::Router { metrics, .. } = &self.counted else { return 0 };
        self.retried_before + metrics.writes_retried.get()
    }

    /// The reads of the DynamoDB API for which this router has found no fresh replica.
    pub(super) fn stale_reads(&self) -> u64 {
        let Counted::Router { metrics, .. } = &self.counted else { return 0 };
        self.stale_before + metrics.stale_reads.get()
    }

    /// The node whose process runs this service.
    pub(super) fn node(&self) -> Option<usize> {
        match self.duty {
            Duty::Pump(node) | Duty::Indexer(node) | Duty::Recovery(node) => Some(node),
            _ => None,
        }
    }

    /// All of a run.
    pub(super) fn all(options: &Options) -> Vec<Role> {
        let servers = DUTIES.into_iter().filter(|_| options.routers);
        let servers = servers.chain(options.heavy.then_some(Duty::Heavy));
        let servers = servers.chain(options.retries.then_some(Duty::Sdk));
        let scripted = (0..options.nodes * PROCESSES.len()).filter(|_| options.identities);
        let servers = servers.chain(scripted.map(|_| Duty::Scripted));
        let pumps = (0..options.nodes).filter(|_| options.archive).map(Duty::Pump);
        let indexers = (0..options.nodes).map(Duty::Indexer).chain([Duty::Auditor]);
        let indexers = indexers.filter(|_| options.has_indexers());
        let clients = (0..transactions::PROCESSES).map(Duty::Clients);
        let transacting = clients.chain((0..options.nodes).map(Duty::Recovery));
        let transacting = transacting.filter(|_| options.transactions);
        let role =
            |(number, duty)| Role::new(number, duty, mixed(options.seed, 600 + number as u64));
        servers.chain(pumps).chain(indexers).chain(transacting).enumerate().map(role).collect()
    }

    /// Starts the process, which is told where nodes are.
    fn start(
        &mut self,
        nodes: Vec<SocketAddr>,
        (archiving, indexing, transacting, retrying): (
            Option<&Archiving>,
            Option<&Indexing>,
            Option<&Transacting>,
            Option<&Retrying>,
        ),
        now: u64,
    ) {
        let local = self.shell.clock.local(now);
        let seed = mixed(self.seed, u64::from(self.shell.incarnation));
        let (machine, counted): (Box<dyn Machine>, Counted) = match self.duty {
            Duty::Pump(node) => (
                archiving.expect("it archives").start_pump(node, seed, local, now),
                Counted::Nothing,
            ),
            Duty::Indexer(node) => (
                indexing.expect("it indexes").start_indexer(node, seed, local, now),
                Counted::Nothing,
            ),
            Duty::Auditor => {
                (indexing.expect("it indexes").start_auditor(seed, local, now), Counted::Nothing)
            }
            Duty::Clients(number) => (
                transacting.expect("it has transactions").start_clients(number, seed, local, now),
                Counted::Nothing,
            ),
            Duty::Recovery(node) => (
                transacting.expect("it has transactions").start_recovery(node, seed, local, now),
                Counted::Nothing,
            ),
            Duty::Router => {
                let metrics = Arc::new(RouterMetrics::default());
                let mut router = Router::new(RouterContext {
                    node_id: u128::from(seed).to_be_bytes(),
                    ports: vec![address(self.number).port()],
                    memds: of_duty(Duty::Memds).map(address).collect(),
                    zone: Some(self.number as u16),
                    forget_nanos: FORGET_NANOS[seed as usize % FORGET_NANOS.len()],
                    asks_on_miss_only: planted::has(Bug::AskOnMiss),
                    random_seed: seed,
                    metrics: Arc::clone(&metrics),
                });
                router.limit_staleness(STALENESS_MAX_MILLIS);
                (Box::new(router), Counted::Router { metrics, seen: (0, 0) })
            }
            Duty::Memds => {
                let metrics = Arc::new(MemdsMetrics::default());
                let memds = Memds::new(nodes, Arc::clone(&metrics), seed, local);
                (Box::new(memds), Counted::Memds { metrics, has_been_complete: false })
            }
            Duty::Sdk => (retrying.expect("it has retries").start_sdk(seed), Counted::Nothing),
            Duty::Scripted => unreachable!("its script starts it"),
            Duty::Heavy => (super::heavy::start(nodes, seed, local), Counted::Nothing),
            Duty::Gac => {
                let metrics = Arc::new(GacMetrics::default());
                (Box::new(Gac::new(nodes, metrics, seed, local)), Counted::Nothing)
            }
        };
        (self.retried_before, self.stale_before) = (self.retried_writes(), self.stale_reads());
        (self.machine, self.counted, self.started_at) = (Some(machine), counted, now);
        (self.shell.runs, self.shell.paused_until) = (true, 0);
    }

    fn describe(&self) -> String {
        let words = match &self.counted {
            _ if self.machine.is_none() => "is down".to_owned(),
            Counted::Router { metrics, .. } => format!(
                "{} routes, {} requests under way, {} connections outward, {} MemDS servers complete",
                metrics.routes.get(),
                metrics.requests_under_way.get(),
                metrics.connections_outward.get(),
                metrics.memds_complete.get()
            ),
            Counted::Memds { metrics, .. } => format!(
                "complete: {}; {} partitions, {} tables, {} of {} shards have told all",
                metrics.complete.get() > 0,
                metrics.partitions.get(),
                metrics.tables.get(),
                metrics.shards_whole.get(),
                metrics.shards.get()
            ),
            Counted::Nothing => "runs".to_owned(),
        };
        format!("{}: {words}", self.duty.name(self.number))
    }
}

impl World {
    /// The number of a server without data; None of a node.
    pub(super) fn role_of(&self, host: Host) -> Option<usize> {
        host.checked_sub(self.nodes.len())
    }

    /// Adds a process that a script starts, to a world in which nothing runs yet. Returns its number.
    #[cfg(test)]
    pub(super) fn add_role(&mut self) -> usize {
        let (number, seed) = (self.roles.len(), self.options.seed);
        let mut role = Role::new(number, Duty::Scripted, mixed(seed, 600 + number as u64));
        // Its machine may share cores with others, and so needs the world's time.
        role.shell.clock = Clock::new(0, 0, 0);
        self.roles.push(role);
        self.network = super::network::Network::new(self.last_place() + 1, mixed(seed, 2));
        number
    }

    /// Where a machine is on the network.
    pub(super) fn place_of(&self, host: Host) -> Place {
        match self.role_of(host) {
            Some(role) if self.options.identities => role / PROCESSES.len(),
            Some(role) => self.options.nodes + 1 + role,
            None => host % self.options.nodes,
        }
    }

    /// The server without data at a place, if there is one.
    pub(super) fn role_at(&self, place: Place) -> Option<usize> {
        place.checked_sub(self.options.nodes + 1)
    }

    /// The last place on the network.
    pub(super) fn last_place(&self) -> Place {
        self.options.nodes + self.roles.len()
    }

    /// Routers serve as soon after the last fault as clients without one are served.
    pub(super) fn look_at_routed(&mut self, healed_at: u64) {
        let routed = || self.clients.iter().filter(|client| client.is_routed);
        let write = routed().map(|client| client.last_write).max();
        let read = routed().map(|client| client.last_read).max();
        if write.zip(read).is_some_and(|(write, read)| write.min(read) <= healed_at) {
            let message = format!(
                "all faults had ended at {healed_at} ns, and {LIVENESS_NANOS} ns later no write or no read \
                 through a router that began after that has succeeded"
            );
            self.fail(FailureKind::Liveness, message);
        }
    }

    /// The numbers of the archive's pumps.
    pub(super) fn pumps(&self) -> Vec<usize> {
        let pumps = self.roles.iter().filter(|role| matches!(role.duty, Duty::Pump(_)));
        pumps.map(|role| role.number).collect()
    }

    /// The numbers of the indexers.
    pub(super) fn indexers(&self) -> Vec<usize> {
        let indexers = self.roles.iter().filter(|role| matches!(role.duty, Duty::Indexer(_)));
        indexers.map(|role| role.number).collect()
    }

    /// The numbers of the clients and the recoveries of transactions.
    pub(super) fn transacting_roles(&self) -> Vec<usize> {
        let is_one = |role: &&Role| matches!(role.duty, Duty::Clients(_) | Duty::Recovery(_));
        self.roles.iter().filter(is_one).map(|role| role.number).collect()
    }

    /// Kills or pauses it at random while the run has faults, and otherwise starts it, unless its work is over.
    pub(super) fn disturb_role(&mut self, number: usize, is_over: bool, random: &mut SimRandom) {
        let has_faults = self.now < self.healed_at;
        if is_over || has_faults && random.chance(1, 100) {
            self.kill_role(number);
        } else if has_faults && random.chance(1, 100) {
            let until = self.now + between(random, MILLI, PAUSE_NANOS_MAX);
            let shell = &mut self.roles[number].shell;
            shell.paused_until = shell.paused_until.max(until.min(self.healed_at));
        } else if !has_faults || random.chance(1, 3) {
            self.start_role(number);
        }
    }

    /// Starts one that does not run.
    pub(super) fn start_role(&mut self, number: usize) {
        if self.roles[number].machine.is_some() {
            return;
        }
        let nodes = self.nodes.iter().filter(|node| node.exists()).map(Node::native).collect();
        self.roles[number].start(
            nodes,
            (
                self.archiving.as_ref(),
                self.indexing.as_ref(),
                self.transacting.as_ref(),
                self.retrying.as_ref(),
            ),
            self.now,
        );
        self.trace.say(self.now, || format!("{} starts", self.roles[number].duty.name(number)));
        self.turn_soon(self.nodes.len() + number);
    }

    /// Its process is killed.
    pub(super) fn kill_role(&mut self, number: usize) {
        self.end_role(number, Down::Process);
    }

    pub(super) fn end_role(&mut self, number: usize, how: Down) {
        if self.roles[number].machine.take().is_some() {
            self.roles[number].shell.end();
            self.stats.roles_killed += 1;
            self.hang_up(self.nodes.len() + number, how);
        }
    }

    /// All MemDS servers are killed, or start again.
    pub(super) fn all_memds(&mut self, run: bool) {
        for number in of_duty(Duty::Memds) {
            if run { self.start_role(number) } else { self.kill_role(number) }
        }
    }

    pub(super) fn role_turns(&mut self, number: usize) {
        let (now, host) = (self.now, self.nodes.len() + number);
        let World { roles, network, queue, random, .. } = self;
        let Role { shell, machine, .. } = &mut roles[number];
        let Some(machine) = machine.as_deref_mut() else { return };
        (shell.turn_at, shell.wants_turn_at) = (None, None);
        shell.give_back(machine, now);
        machine.turn(shell.clock.local(now), &mut shell.fx);
        let end = shell.end_turn(now);
        shell.carry_out(end, network, queue, random);
        self.call(host, end);
        self.look_at_questions(number);
    }

    /// MemDS servers that a machine has connections to, as far as both sides know. The first buffer is the identity
    /// handshake, and no lookup may follow until the server has responded.
    fn memds_of(&self, shell: &Shell) -> u64 {
        let is_memds = |number: &usize| {
            shell.conns.iter().any(|conn| {
                let far = self.network.owner(conn.wire, 1 - conn.side).and_then(Owner::host);
                conn.sends > 1 && far.and_then(|host| self.role_of(host)) == Some(*number)
            })
        };
        of_duty(Duty::Memds).filter(is_memds).count() as u64
    }

    /// A router has had its turn: if no question waits for its frame, did it ask as often as it was asked?
    fn look_at_questions(&mut self, number: usize) {
        let Counted::Router { metrics, seen } = &self.roles[number].counted else { return };
        if metrics.lookups_waiting.get() > 0 {
            return;
        }
        let keys = metrics.routes_known.get() + metrics.routes_awaited.get();
        let questions = metrics.lookups.get();
        let (new, asked) = (keys - seen.0, questions - seen.1);
        let servers = if new > 0 { self.memds_of(&self.roles[number].shell) } else { 0 };
        self.stats.keys_routed += new;
        if let Counted::Router { seen, .. } = &mut self.roles[number].counted {
            *seen = (keys, questions);
        }
        if asked < new * servers {
            let message = format!(
                "{} was asked for {new} keys and asked {asked} questions, although {servers} MemDS servers were \
                 there",
                name(number)
            );
            self.fail(FailureKind::Work, message);
        }
    }

    /// Something is wrong with nodes or the network until then: MemDS servers may wait for that.
    pub(super) fn disturbs_memds(&mut self, until: u64) {
        self.memds_disturbed_until = self.memds_disturbed_until.max(until);
    }

    /// MemDS servers know everything soon after their start.
    pub(super) fn look_at_memds(&mut self) {
        let calm_since = self.memds_disturbed_until + LIVENESS_NANOS;
        let mut late = None;
        for role in &mut self.roles {
            let Counted::Memds { metrics, has_been_complete } = &mut role.counted else { continue };
            *has_been_complete |= metrics.complete.get() > 0;
            let due = role.started_at.max(calm_since) + COMPLETE_NANOS;
            if role.machine.is_some() && !*has_been_complete && self.now >= due {
                late = Some(role.number);
            }
        }
        if let Some(number) = late {
            let seconds = COMPLETE_NANOS / SECOND;
            let message =
                format!("{} does not know everything {seconds} s after its start", name(number));
            self.fail(FailureKind::Liveness, message);
        }
    }

    pub(super) fn describe_roles(&mut self) {
        for role in &self.roles {
            self.trace.say(self.now, || role.describe());
        }
    }
}
