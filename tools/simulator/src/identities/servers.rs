//! The servers of a run, and an operator's actions on them. This file stands in for the threads of `forebay node`,
//! and connects the production state machines as they do.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use forebay_core::identity::{ClusterId, Guard};
use forebay_core::version::ClusterVersion;
use forebay_net::admin::AdminCommand;
use forebay_net::client::guard::SharedGuard;
use forebay_net::locator::{Locator, Obstacle, Outcome, Setup, Surroundings};
use forebay_net::machine::Machine;
use forebay_net::node::salvage::salvage_shard;
use forebay_net::replication::{Lineage, Topology, TopologyNode};
use forebay_net::shard::ShardMessage;
use forebay_router::gac::Gac;
use forebay_router::memds::Memds;
use forebay_router::role::AddressList;
use forebay_router::router::{Router, RouterContext};
use forebay_storage::directory::Plan;
use forebay_storage::sim_disk::SimRandom;

use super::site::{MEMDS_PORT, NATIVE_PORT, PROCESSES, ROUTER_PORT, View};
use super::{Cluster, FIRST, Oracle, SEPARATE, SERVERS, Site, client};
use crate::membership::leads_system;
use crate::node::Down;
use crate::process::{Host, unix_micros};
use crate::world::World;
use crate::{FailureKind, between, mixed};

const MILLI: u64 = 1_000_000;
const STEP_MILLIS: u64 = 20;
/// Whatever a script waits for happens within this time.
const WAIT_MILLIS_MAX: u64 = 30_000;
const FIRST_ID: [u8; 16] = [0x5e; 16];

/// The state of a running server's threads.
struct Threads {
    locator: Option<Locator>,
    /// The servers that the router, MemDS and GAC start from, and what each was given last.
    lists: [(Arc<AddressList>, Vec<SocketAddr>); 3],
    due_at: u64,
}

pub(super) struct Servers<'a> {
    pub(super) world: &'a mut World,
    pub(super) oracle: Rc<RefCell<Oracle>>,
    pub(super) random: SimRandom,
    threads: [Option<Threads>; SERVERS],
    /// A name keeps its old address until its server starts again.
    dns: BTreeMap<String, IpAddr>,
    cuts: Vec<(usize, usize)>,
}

fn draw_id(random: &mut SimRandom) -> u128 {
    u128::from(random.bits()) << 64 | u128::from(random.bits())
}

impl Servers<'_> {
    pub(super) fn new(world: &mut World) -> Servers<'_> {
        let mut random = SimRandom::new(mixed(world.options.seed, 760));
        for (node, number) in world.nodes.iter_mut().zip(0u8..) {
            // Only a node in its first life founds a cluster.
            (node.topology, node.life) = (None, 1);
            node.site = Some(Site {
                id: draw_id(&mut random),
                az: number.into(),
                host: format!("db{number}"),
                ip: IpAddr::from([10, 0, 0, 10 + number]),
                guard: SharedGuard::default(),
                process: 0,
                is_held: false,
            });
        }
        let oracle = Rc::clone(world.oracle.insert(Rc::default()));
        let (threads, dns, cuts) = Default::default();
        Servers { world, oracle, random, threads, dns, cuts }
    }

    pub(super) fn finish(mut self) {
        let foreign_request = self.oracle.borrow_mut().foreign_request.take();
        foreign_request.and_then(|message| self.fail(FailureKind::Identity, message));
        let (stats, oracle) = (&mut self.world.stats, self.oracle.borrow());
        stats.simulated_nanos = self.world.now;
        stats.acknowledged_entries = oracle.acknowledgements();
        stats.foreign_connections = oracle.foreign.len() as u64;
    }

    pub(super) fn fail(&mut self, kind: FailureKind, message: impl Into<String>) -> Option<()> {
        self.world.fail(kind, message);
        None
    }

    fn say(&mut self, line: String) {
        self.world.trace.say(self.world.now, || line);
    }

    pub(super) fn pick(&mut self, servers: Range<usize>) -> usize {
        servers.start + self.random.below(servers.len())
    }

    pub(super) fn shuffle(&mut self, servers: &mut [usize]) {
        (1..servers.len()).for_each(|last| servers.swap(last, self.random.below(last + 1)));
    }

    pub(super) fn runs(&self, server: usize) -> bool {
        self.threads[server].is_some()
    }

    /// A node's entry with its host name.
    fn named(&self, server: usize) -> TopologyNode {
        let mut entry = self.world.nodes[server].listed();
        entry.location.host = Some(self.world.site(server).host.clone());
        entry
    }

    fn list(&self, cluster_id: [u8; 16], lineage: Lineage, servers: Range<usize>) -> Arc<Topology> {
        let (version, nodes) = (ClusterVersion::NEWEST, servers.map(|it| self.named(it)).collect());
        Arc::new(Topology {
            cluster_id,
            version,
            secured: false,
            leadership: Default::default(),
            settings: Default::default(),
            lineage,
            nodes,
        })
    }

    /// `forebay admin init`
    pub(super) fn found(&mut self, servers: Range<usize>) {
        let list = self.list(FIRST_ID, Lineage::default(), servers.clone());
        for server in servers {
            let node = &mut self.world.nodes[server];
            (node.topology, node.life) = (Some(Arc::clone(&list)), 0);
            self.start(server);
            self.world.nodes[server].life = 1;
        }
    }

    /// Copies a running node's disk, or else its files, to another server.
    pub(super) fn copy(&mut self, from: usize, to: usize, is_snapshot: bool) {
        self.say(format!("server {from} is copied to server {to}; as a snapshot: {is_snapshot}"));
        let copy = self.world.nodes[from].copy(is_snapshot, &mut self.random);
        assert!(self.world.nodes[to].put_back(copy), "no node has lost its data");
        let Site { id, az, .. } = *self.world.site(from);
        let site = self.world.site_mut(to);
        (site.id, site.az) = (id, az);
    }

    /// Runs `forebay recover` on a stopped node, and starts it as the second cluster.
    pub(super) fn recover(&mut self, server: usize, replaces: bool) {
        self.say(format!("server {server} is recovered; with --replace: {replaces}"));
        let [node_id, cluster_id] = [(); 2].map(|()| draw_id(&mut self.random));
        let (old_id, node) = (self.world.site(server).id, &mut self.world.nodes[server]);
        let (plan, now) = (Plan { node_id, cluster_id }, node.shell.clock.local(self.world.now));
        salvage_shard(node.store_config(), old_id, &plan, &mut node.disk, now)
            .expect("the disk is intact");
        let lineage = node.topology.as_deref().filter(|_| replaces).map(Lineage::replacing);
        self.world.site_mut(server).id = node_id;
        let list =
            self.list(cluster_id.to_be_bytes(), lineage.unwrap_or_default(), server..server + 1);
        self.world.nodes[server].topology = Some(list);
        self.oracle.borrow_mut().clients[server].cluster = Cluster::Second;
        self.start(server);
    }

    /// Starts an empty node, and runs `forebay admin join` with a `member` of the second cluster.
    pub(super) fn join(&mut self, server: usize, member: usize) -> Option<()> {
        self.oracle.borrow_mut().clients[server].cluster = Cluster::Second;
        self.start(server);
        let entry = self.named(server);
        self.wait(|servers| {
            let World { nodes, now, .. } = &mut *servers.world;
            let list = nodes[member].topology.clone().expect("it is in a cluster");
            if list.member(&entry.node_id).is_some() {
                nodes[server].learn(Topology::clone(&list), *now);
                servers.world.turn_soon(server);
                return None;
            }
            let mut members = nodes.iter_mut().filter(|it| list.member(&it.node_id()).is_some());
            let leader = members.find(|it| leads_system(it)).and_then(|it| it.shard.as_mut());
            let response = leader.map(|shard| shard.grow(entry.clone(), None));
            Some(format!("server {server} has not joined: {response:?}"))
        })
    }

    pub(super) fn swap_addresses(&mut self, a: usize, b: usize) {
        assert!(!self.runs(a) && !self.runs(b));
        let ip = self.world.site(a).ip;
        self.world.site_mut(a).ip = std::mem::replace(&mut self.world.site_mut(b).ip, ip);
    }

    pub(super) fn cut(&mut self, these: &[usize], those: &[usize]) {
        self.say(format!("nothing passes between servers {these:?} and {those:?}"));
        for (from, to) in these.iter().flat_map(|a| those.iter().flat_map(|b| [(*a, *b), (*b, *a)]))
        {
            self.world.network.cut(from, to, true);
            self.cuts.push((from, to));
        }
    }

    pub(super) fn heal(&mut self) {
        self.say("the network heals".to_owned());
        let World { network, queue, now, .. } = &mut *self.world;
        self.cuts.drain(..).for_each(|(from, to)| network.cut(from, to, false));
        network.resume_all(*now, queue);
    }

    pub(super) fn crash(&mut self, server: usize) {
        let how = if self.random.chance(1, 2) { Down::Power } else { Down::Process };
        self.stop(server, how);
    }

    pub(super) fn stop(&mut self, server: usize, how: Down) {
        self.say(format!("server {server} is down: {how:?}"));
        self.threads[server] = None;
        self.world.crash(server, how);
        // This cancels the restart of a failed shard.
        self.world.nodes[server].shell.incarnation += 1;
        for role in server * PROCESSES.len()..(server + 1) * PROCESSES.len() {
            self.world.end_role(role, how);
        }
    }

    pub(super) fn start(&mut self, server: usize) {
        self.start_with(server, Setup::default());
    }

    pub(super) fn start_with(&mut self, server: usize, setup: Setup) {
        let Site { host, ip, .. } = self.world.site(server);
        self.dns.insert(host.clone(), *ip);
        self.say(format!("server {server} starts at {ip}"));
        let (node, mut guard) = (&self.world.nodes[server], Guard::of_node());
        let locator = node.topology.as_ref().map(|list| {
            guard.set_own(list.identity());
            Locator::new(setup, list, &node.listed(), &mut self.view(server))
        });
        let site = self.world.site_mut(server);
        (site.guard, site.process) = (SharedGuard::new(guard), self.random.bits());
        site.is_held = locator.as_ref().is_some_and(Locator::is_held);
        if server != SEPARATE {
            self.world.start(server);
        }
        let lists = self.start_roles(server);
        let due_at = self.world.now + between(&mut self.random, 0, 200 * MILLI);
        self.threads[server] = Some(Threads { locator, lists, due_at });
    }

    fn start_roles(&mut self, server: usize) -> [(Arc<AddressList>, Vec<SocketAddr>); 3] {
        let (site, first) = (self.world.site(server), server * PROCESSES.len());
        let id = self.random.chance(1, 2).then_some(ClusterId(FIRST_ID));
        let guard = || match server {
            SEPARATE => SharedGuard::new(Guard::new(id)),
            _ => site.guard.clone(),
        };
        let now =
            |process: usize| self.world.roles[first + process].shell.clock.local(self.world.now);
        let (seed, [servers, nodes, _]) = (self.random.bits(), self.configured(server));
        let context = RouterContext {
            node_id: u128::from(seed).to_be_bytes(),
            ports: vec![ROUTER_PORT],
            memds: servers.clone(),
            zone: Some(site.az),
            forget_nanos: None,
            asks_on_miss_only: false,
            random_seed: seed,
            metrics: Arc::default(),
        };
        let router = Router::new(context).guarded(guard());
        let memds = Memds::new(nodes.clone(), Arc::default(), seed, now(1)).guarded(guard());
        let gac = Gac::new(nodes.clone(), Arc::default(), seed, now(2)).guarded(guard());
        let host =
            Host::new(server, Rc::clone(&self.oracle), seed, now(3), unix_micros(self.world.now));
        let client = client::start(host, site.at(ROUTER_PORT));
        let lists = [
            (router.configured(), servers),
            (memds.configured(), nodes.clone()),
            (gac.configured(), nodes),
        ];
        let machines: [Box<dyn Machine>; 4] =
            [Box::new(router), Box::new(memds), Box::new(gac), Box::new(client)];
        for (machine, number) in machines.into_iter().zip(first..) {
            let role = &mut self.world.roles[number];
            (role.machine, role.shell.runs) = (Some(machine), true);
            self.world.turn_soon(SERVERS + number);
        }
        lists
    }

    /// The addresses that a server's router, MemDS and GAC server start from.
    fn configured(&self, server: usize) -> [Vec<SocketAddr>; 3] {
        let (site, node) = (self.world.site(server), &self.world.nodes[server]);
        let (mut nodes, mut memds) = (vec![site.at(NATIVE_PORT)], vec![site.at(MEMDS_PORT)]);
        let listed = node.topology.iter().flat_map(|list| &list.nodes);
        let others = listed.filter(|it| it.node_id != node.node_id());
        let mut others = Vec::from_iter(others.filter_map(|it| it.native.first().copied()));
        if server == SEPARATE {
            nodes =
                self.view(server).resolve(&Vec::from_iter(FIRST.map(|it| self.named(it).name())));
            others.clone_from(&nodes);
        }
        memds.extend(others.iter().map(|it| SocketAddr::new(it.ip(), MEMDS_PORT)));
        [memds, nodes.clone(), nodes]
    }

    fn view(&self, server: usize) -> View<'_> {
        View { world: self.world, dns: &self.dns, server }
    }

    /// Waits until there is no `obstacle`.
    pub(super) fn wait(&mut self, obstacle: impl Fn(&mut Self) -> Option<String>) -> Option<()> {
        let deadline = self.world.now + WAIT_MILLIS_MAX * MILLI;
        while let Some(obstacle) = obstacle(self) {
            if self.world.now > deadline {
                let message = format!("after {WAIT_MILLIS_MAX} ms, {obstacle}");
                return self.fail(FailureKind::Liveness, message);
            }
            self.pass(STEP_MILLIS, 5 * STEP_MILLIS)?;
        }
        Some(())
    }

    pub(super) fn pass(&mut self, least_millis: u64, most_millis: u64) -> Option<()> {
        for _ in 0..between(&mut self.random, least_millis, most_millis) / STEP_MILLIS {
            let now = self.world.now + STEP_MILLIS * MILLI;
            self.world.run_until(now);
            (self.world.now, self.oracle.borrow_mut().now) = (now, now);
            self.world.hear();
            let violation = self.oracle.borrow().violations.first().cloned();
            violation.and_then(|message| self.fail(FailureKind::Identity, message));
            if self.world.failure.is_some() {
                return None;
            }
            (0..SERVERS).for_each(|server| self.step(server));
        }
        Some(())
    }

    /// Does the periodic work of a server's threads.
    fn step(&mut self, server: usize) {
        // The locator's request to its own shard waits while that shard reopens.
        if server != SEPARATE && self.world.nodes[server].shard.is_none() {
            return;
        }
        let now = self.world.now;
        let Some(mut threads) = self.threads[server].take_if(|it| it.due_at <= now) else { return };
        let is_twin = threads.locator.as_mut().is_some_and(|it| self.locate(server, it));
        if is_twin || self.world.site(server).guard.with(|it| it.superseded_by().is_some()) {
            self.world.stats.nodes_stopped += 1;
            self.say(format!("server {server} stops itself"));
            return self.stop(server, Down::Process);
        }
        for ((list, given), wanted) in threads.lists.iter_mut().zip(self.configured(server)) {
            if *given != wanted {
                given.clone_from(&wanted);
                list.set(wanted);
            }
        }
        if let Some(list) = &self.world.nodes[server].topology {
            let former = self.view(server).resolve(&Vec::from_iter(list.lineage.former.clone()));
            let notice = |to| (to, AdminCommand::Supersede(list.identity()).to_json());
            self.oracle.borrow_mut().clients[server].commands =
                former.into_iter().map(notice).collect();
        }
        threads.due_at = now + if self.world.site(server).is_held { 200 } else { 1_000 } * MILLI;
        self.threads[server] = Some(threads);
    }

    /// Runs a step of the locator. Returns whether the node has found a twin, and must exit.
    fn locate(&mut self, server: usize, locator: &mut Locator) -> bool {
        let Some(shard) = &self.world.nodes[server].shard else { return false };
        let Outcome { list, obstacle } = locator.step(&shard.describe(), &mut self.view(server));
        obstacle.iter().for_each(|it| self.say(format!("server {server} is held: {it:?}")));
        let (now, is_held) = (self.world.now, locator.is_held());
        self.world.site_mut(server).is_held = is_held;
        let node = &mut self.world.nodes[server];
        list.into_iter().for_each(|list| node.learn(list, now));
        let local = node.shell.clock.local(now);
        node.shard.iter_mut().for_each(|it| it.deliver(ShardMessage::Hold(is_held), local));
        self.world.turn_soon(server);
        matches!(obstacle, Some(Obstacle::Twin(_)))
    }
}
