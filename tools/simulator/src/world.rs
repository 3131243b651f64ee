//! The simulated world: runs nodes, clients, network and disks, one event at a time on one thread.
//!
//! ```text
//!            ┌──────────────────────────── Queue, by time ───────────────────────────┐
//!            ▼                 ▼                    ▼                 ▼               │
//!           Disk ─► Node   Deliver ─► Node,    Client ─► Client   Fault ─► faults     │
//!           Turn ─►  │     Opened     Client       │                 │                │
//!                    └─ effects ─► disk, network ◄─┴─ frames         └────────────────┘
//! ```
//!
//! Time passes only between events. A process that is paused finds its events later, in their order.
//! Turns are no events of the queue: a node has one ahead at most, after what else happens at its
//! moment.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use forebay_core::ids::GroupId;
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::version::ClusterVersion;
use forebay_net::machine::{CloseReason, Machine};
use forebay_net::replication::MEMBERS_WANTED;
use forebay_net::shard::{Mail, Siblings};
use forebay_storage::notice;
use forebay_storage::sim_disk::SimRandom;

use super::agreement::Agreement;
use super::archive::Archiving;
use super::at_most_once::Once;
use super::checks::{INSPECT_NANOS, LIVENESS_NANOS};
use super::client::{Client, READER};
use super::clock::Clock;
use super::drives::{self, Drives};
use super::far_zones::FarZones;
use super::identities::Oracle;
use super::indexes::{Indexing, regions};
use super::leases::{self, Leases};
use super::membership::Unled;
use super::moves::Moves;
use super::network::Network;
use super::node::{DataCopy, Down, Node, Shape, Variant};
use super::outage::Leaders;
use super::plan::{Plan, Planned};
use super::queue::{Event, Queue, What};
use super::rebuilds::{self, Rebuilds};
use super::repair::{self, Repair};
use super::retries::Retrying;
use super::roles::{self, Role};
use super::rolling_restart::Script;
use super::schedule::Schedule;
use super::shard_moves::ShardMoves;
use super::shell::Host;
use super::splits::Divisions;
use super::trace::Trace;
use super::transactions::Transacting;
use super::two_zones::TwoZones;
use super::upgrade::Upgrade;
use super::workload::{Stage, Workload};
use super::{Bug, Failure, FailureKind, Options, Stats, between, mixed};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// Clients of a run: nine for a hundred operations a second and some more, and one for range reads.
pub(super) const CLIENTS: usize = 10;
/// Those that use up a table's limit, where one has any: one at least asks nodes itself.
const SPENDERS: usize = 3;
/// A supervisor starts a failed process again.
const SUPERVISOR_NANOS: (u64, u64) = (50 * MILLI, 500 * MILLI);
/// No region is further ahead of another.
const LOCKSTEP_NANOS: u64 = 5 * MILLI;
/// Events in one simulated millisecond that mean that nothing ends any more.
const EVENTS_PER_MILLI_MAX: u32 = 50_000;

/// All nodes, clients and checks of one run.
pub(super) struct World {
    pub(super) options: Options,
    pub(super) plan: Plan,
    pub(super) now: u64,
    pub(super) queue: Queue,
    pub(super) random: SimRandom,
    pub(super) nodes: Vec<Node>,
    /// Routers, MemDS and GAC servers, in runs with routers; then the processes of the archive, of indexes and of
    /// transactions.
    pub(super) roles: Vec<Role>,
    pub(super) archiving: Option<Archiving>,
    pub(super) indexing: Option<Indexing>,
    pub(super) transacting: Option<Transacting>,
    pub(super) retrying: Option<Retrying>,
    pub(super) far_zones: Option<FarZones>,
    /// In a world with several clusters, it replaces the checkers that assume one.
    pub(super) oracle: Option<Rc<RefCell<Oracle>>>,
    /// MemDS servers may have to wait for something else until then.
    pub(super) memds_disturbed_until: u64,
    pub(super) clients: Vec<Client>,
    pub(super) network: Network,
    pub(super) work: Workload,
    pub(super) schedule: Schedule,
    pub(super) agreement: Agreement,
    once: Once,
    /// Of nodes' data, shard by shard, by the fault that took them.
    pub(super) copies: HashMap<usize, Vec<DataCopy>>,
    /// Plots that are under way.
    pub(super) plots: Vec<super::scenarios::Running>,
    /// Partitions that are being divided, and what waits for that.
    pub(super) divisions: Divisions,
    pub(super) moves: Moves,
    pub(super) shard_moves: ShardMoves,
    pub(super) rebuilds: Rebuilds,
    pub(super) drives: Drives,
    /// It restarts one node after the other.
    pub(super) script: Option<Script>,
    pub(super) leases: Leases,
    two_zones: Option<TwoZones>,
    pub(super) leaders: Leaders,
    pub(super) repair: Repair,
    /// An upgrade that is not finished.
    pub(super) upgrade: Option<Upgrade>,
    /// Of each group, as its leader said last.
    pub(super) members: HashMap<GroupId, Vec<(MemberId, MemberRole)>>,
    pub(super) unled: Unled,
    /// Members that had begun to lead when everything was made, in a run of gray failures.
    pub(super) elections_before: Option<u64>,
    pub(super) trace: Trace,
    pub(super) stats: Stats,
    pub(super) failure: Option<Failure>,
    pub(super) healed_at: u64,
    pub(super) is_live: bool,
    pub(super) audit_until: u64,
    milli: u64,
    events_in_milli: u32,
}

impl World {
    pub(super) fn new(options: &Options) -> World {
        let seed = options.seed;
        let plan = options.plan();
        let keeps = |index: usize| options.keep.as_ref().is_none_or(|keep| keep.contains(&index));
        let schedule = Schedule::new(&plan, keeps);
        let mut random = SimRandom::new(mixed(seed, 1));
        let lies = options.planted == Some(Bug::LyingDisk);
        let shape = Shape { nodes: options.nodes, shards: options.shards };
        let mut variant = Variant::draw(shape, &mut random);
        variant.limited = options.limited();
        variant.keeps_few_ids = options.retries && seed.is_multiple_of(4);
        variant.moves = options.moves;
        variant.clock_may_stop = options.stopping_clocks;
        variant.moves_pages = options.page_moves;
        variant.packs = options.packing;
        variant.rebuild_after_nanos = options.drives.then(|| drives::rebuild_after_nanos(seed));
        variant.balances = options.shard_moves;
        variant.has_three_zones = options.loses_zone() || options.far_zones;
        // Beside the sick node, a healthy node's drain needs a destination in a zone that its groups do not use.
        variant.shares_zone &= !(options.sick_node && options.nodes > MEMBERS_WANTED + 1);
        // These runs expect three replicas without a zone, or without a sick node that can be alone in its zone.
        variant.sets_share_zones = options.loses_zone() || options.sick_node && variant.shares_zone;
        if options.rebuilds {
            variant.segment_bytes = rebuilds::SEGMENT_BYTES;
        }
        let upgrade = Upgrade::draw(options);
        let version =
            if upgrade.is_some() { ClusterVersion::OLDEST } else { ClusterVersion::NEWEST };
        let far_zones = options.far_zones.then(|| FarZones::draw(options));
        let topology = super::node::topology(options, variant, version);
        let topology =
            topology.map(|list| far_zones.iter().fold(list, |it, far| far.with_lease(it)));
        let clocks: Vec<Clock> = (0..options.nodes)
            .map(|_| {
                let ppm = between(&mut random, 0, 400) as i64 - 200;
                let local = SECOND + between(&mut random, 0, 1_000 * SECOND);
                Clock::new(0, local, ppm)
            })
            .collect();
        let node = |number| {
            let (clock, topology) = (clocks[number % options.nodes], topology.clone());
            Node::new(number, mixed(seed, 100 + number as u64), clock, topology, variant, lies)
        };
        let mut nodes: Vec<Node> = (0..options.nodes * options.shards).map(node).collect();
        let siblings = Vec::from_iter((0..options.nodes).map(|_| Siblings::default()));
        for node in &mut nodes {
            node.siblings = siblings[node.place()].clone();
            node.shards = options.shards_of(node.place());
            node.topology = topology.clone().filter(|_| node.exists());
        }
        let archiving = options.archive.then(|| Archiving::draw(options));
        if let Some(bytes) = archiving.as_ref().and_then(|it| it.disk_bytes) {
            nodes.iter_mut().for_each(|node| node.disk.limit_pages(bytes));
        }
        let roles = Role::all(options);
        let places = options.nodes + 1 + roles.len();
        let client = |number: usize| {
            // Each other one, from the first on or from the second.
            let is_routed = options.routers && (number as u64 ^ mixed(seed, 599)) & 1 == 0;
            let hosts = match is_routed {
                true => roles::routers().map(|role| nodes.len() + role).collect(),
                false => (0..nodes.len()).collect(),
            };
            Client::new(number, hosts, is_routed, mixed(seed, 200 + number as u64), 10 * MILLI)
        };
        let spenders = if variant.limited.is_some() { SPENDERS } else { 0 };
        let mut clients: Vec<Client> = (0..CLIENTS + spenders).map(client).collect();
        clients[CLIENTS..].iter_mut().for_each(|client| client.spends = true);
        clients[READER].makes_tables = Client::draws_tables(options);
        let healed_at = options.nanos - super::plan::HEALED_BEFORE_END_NANOS;
        let mut work = Workload::new();
        work.first_partitions = options.partitions;
        work.passing.until = healed_at;
        World {
            plan,
            now: 0,
            queue: Queue::default(),
            random,
            nodes,
            roles,
            archiving,
            indexing: options.has_indexers().then(|| Indexing::draw(options)),
            transacting: options.transactions.then(|| Transacting::draw(options)),
            retrying: options.retries.then(|| Retrying::new(options)),
            far_zones,
            oracle: None,
            memds_disturbed_until: 0,
            clients,
            network: Network::new(places, mixed(seed, 2)),
            work,
            schedule,
            agreement: Agreement::default(),
            once: Once::default(),
            copies: HashMap::new(),
            plots: Vec::new(),
            divisions: Divisions::default(),
            moves: Moves::default(),
            shard_moves: ShardMoves::new(seed),
            rebuilds: Rebuilds::default(),
            drives: Drives::default(),
            script: None,
            leases: Leases::default(),
            two_zones: (!variant.sets_share_zones).then(TwoZones::default),
            leaders: Leaders::default(),
            repair: Repair::default(),
            upgrade,
            members: HashMap::new(),
            unled: Unled::default(),
            elections_before: None,
            trace: Trace::new(options.trace),
            stats: Stats::default(),
            failure: None,
            healed_at,
            is_live: false,
            audit_until: u64::MAX,
            milli: 0,
            events_in_milli: 0,
            options: options.clone(),
        }
    }

    pub(super) fn fail(&mut self, kind: FailureKind, message: impl Into<String>) {
        let message = message.into();
        self.trace.say(self.now, || format!("FAILURE: {message}"));
        self.describe_nodes();
        self.failure.get_or_insert(Failure { kind, at_nanos: self.now, message });
    }

    /// Runs worlds side by side to their ends, or to the first failure in any.
    pub(super) fn run_all(worlds: &mut [World]) {
        worlds.iter_mut().for_each(World::begin);
        let mut until = 0;
        while worlds.iter().all(|it| it.failure.is_none())
            && worlds.iter().any(|it| it.work.stage != Stage::Over)
        {
            until += LOCKSTEP_NANOS;
            worlds.iter_mut().for_each(|world| world.run_until(until));
        }
        let has_ended = |it: &&mut World| it.failure.is_some() || it.work.stage == Stage::Over;
        worlds.iter_mut().filter(has_ended).for_each(World::finish);
    }

    fn begin(&mut self) {
        self.is_due_again();
        self.spread_over_zones();
        for node in 0..self.options.nodes {
            self.start(node);
        }
        self.inform_pumps();
        self.inform_indexers();
        self.inform_transactions();
        (0..self.roles.len()).for_each(|role| self.start_role(role));
        (0..self.clients.len()).for_each(|client| self.wake_client(client));
        if let Some(at) = self.schedule.next_at() {
            self.queue.push(at, What::Fault);
        }
        self.queue.push(INSPECT_NANOS, What::Inspect);
        self.queue.push(self.options.setup_nanos_max(), What::Stage);
        self.queue.push(self.healed_at + LIVENESS_NANOS, What::Stage);
        self.queue.push(self.options.nanos, What::Stage);
    }

    pub(super) fn run_until(&mut self, until: u64) {
        while self.failure.is_none() && self.work.stage != Stage::Over {
            let due = self.queue.next_at().expect("a stage is always ahead");
            let turn = self.next_turn().filter(|(at, _)| *at < due);
            if turn.map_or(due, |(at, _)| at) > until {
                return;
            }
            self.stats.events += 1;
            match turn {
                Some((at, node)) => {
                    debug_assert!(at >= self.now);
                    self.now = at;
                    self.turn_is_due(node);
                }
                None => {
                    let event = self.queue.pop().expect("it is due");
                    debug_assert!(event.at >= self.now);
                    self.now = event.at;
                    self.handle(event);
                }
            }
            if let Some(message) =
                self.work.violation.take().filter(|_| !self.options.trusts_answers())
            {
                self.fail(FailureKind::Answer, message);
            }
            self.watch_for_a_standstill();
        }
    }

    pub(super) fn finish(&mut self) {
        self.stats.simulated_nanos = self.now;
        self.stats.operations = self.work.operations;
        self.stats.throttled = self.work.spending.throttled;
        self.stats.limited_units = self.work.spending.used();
        self.stats.acknowledged_entries = self.work.ledger.acknowledgements();
        self.stats.network_bytes = self.network.delivered_bytes();
        self.stats.digests_compared = self.agreement.compared();
        self.stats.entries_compared = self.agreement.entries_compared();
        self.stats.elections = self.leases.elections;
        self.stats.checkpoints = self.nodes.iter().map(Node::checkpoints).sum();
        self.stats.snapshots = self.nodes.iter().map(Node::snapshots).sum();
        let stores = self.nodes.iter().filter_map(|node| Some(node.shard.as_ref()?.store()));
        self.stats.items_decoded = stores.map(|it| it.pages.dictionaries().decoded()).sum();
        // Wrong answers count for more than none.
        let liveness = |failure: &Failure| failure.kind == FailureKind::Liveness;
        if self.failure.as_ref().is_none_or(liveness) {
            self.check_ages();
            self.check_histories();
            self.check_transactions();
            self.check_retries();
        }
    }

    fn watch_for_a_standstill(&mut self) {
        let milli = self.now / MILLI;
        if milli != self.milli {
            (self.milli, self.events_in_milli) = (milli, 0);
        }
        self.events_in_milli += 1;
        if self.events_in_milli > EVENTS_PER_MILLI_MAX {
            self.fail(FailureKind::Standstill, "events without end in one millisecond");
        }
    }

    /// The node that an event waits for, if it is paused.
    fn pauser(&self, what: &What) -> Option<usize> {
        match *what {
            What::Disk { node, .. } => Some(node),
            What::Opened { wire, side } | What::Deliver { wire, side } => {
                self.network.owner(wire, side)?.host()
            }
            _ => None,
        }
    }

    fn handle(&mut self, event: Event) {
        let paused = self.pauser(&event.what).map(|host| self.shell(host).paused_until);
        if let Some(until) = paused.filter(|until| *until > self.now) {
            if let What::Deliver { wire, side } = event.what {
                self.network.put_off(wire, side, event.at, until);
            }
            return self.queue.put_off(event, until);
        }
        match event.what {
            What::Disk { node, incarnation, op } => {
                let found = &mut self.nodes[node];
                if found.shell.incarnation == incarnation {
                    match found.disk.complete(op, self.now) {
                        Ok(done) => {
                            let local = found.shell.clock.local(self.now);
                            let shard = found.shard.as_mut().expect("it runs");
                            shard.disk_done(done, local);
                            self.turn_soon(node);
                        }
                        Err(Some(at)) => self.queue.put_off(event, at),
                        Err(None) => unreachable!("operations end once"),
                    }
                }
            }
            What::Client { client } => {
                if self.clients[client].due == Some(event.at) {
                    self.clients[client].due = None;
                    self.act(client);
                }
            }
            What::Opened { wire, side } => self.opened(wire, side),
            What::Deliver { wire, side } => {
                if self.network.delivers(wire, side, event.at) {
                    match self.network.breaks(wire, side) {
                        true => self.reset(wire),
                        false => self.deliver(wire, side),
                    }
                }
            }
            What::Dial { dial } => self.dial_arrives(dial),
            What::Fault => {
                while let Some((index, edge)) = self.schedule.take(self.now) {
                    self.fault(index, edge);
                }
                if let Some(at) = self.schedule.next_at() {
                    self.queue.push(at, What::Fault);
                }
            }
            What::Restart { node, incarnation } => {
                if self.nodes[node].shell.incarnation == incarnation
                    && self.nodes[node].shard.is_none()
                {
                    self.start(node);
                }
            }
            What::Plot { fault } => {
                self.plot_step(fault);
                self.ambush_goes_on(fault);
            }
            What::Split { fault } => self.order_split(fault),
            What::Ambush { fault } => self.ambush_goes_on(fault),
            What::Script { fault } => self.script_goes_on(fault),
            What::PowerGoes => self.power_goes(),
            What::End { node } if self.nodes[node].shard.is_some() => self.restart_soon(node),
            What::End { .. } => {}
            What::Lose { node, until, loss } => self.lose_data(node, loss, until),
            What::Inspect => self.inspect(),
            What::Stage => self.stage(),
        }
    }

    // Nodes.

    /// All shards of the node that has this one.
    pub(super) fn beside(&self, number: usize) -> impl Iterator<Item = usize> + use<> {
        let Options { nodes, shards, .. } = self.options;
        Shape { nodes, shards }.of_node(number % nodes).take(self.nodes[number].shards)
    }

    /// Starts a node's process, or those of its shards that could not start with the others.
    pub(super) fn start(&mut self, number: usize) {
        for number in self.beside(number) {
            if self.nodes[number].shard.is_none() && self.failure.is_none() {
                self.start_shard(number);
            }
        }
    }

    fn start_shard(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        node.shell.paused_until = 0;
        node.disk.take_erred();
        match node.start(self.now) {
            Ok(warning) => {
                self.trace.say(self.now, || match warning {
                    Some(warning) => format!("node {number} starts: {warning}"),
                    None => format!("node {number} starts"),
                });
                let unreadable = node.shard.as_ref().and_then(|shard| shard.unreadable().cloned());
                if let Some(unreadable) = unreadable {
                    return self.fail(FailureKind::Start, unreadable.to_string());
                }
                let store = node.shard.as_ref().map(|shard| shard.store());
                if store.is_some_and(|store| store.groups.members_without_entries() > 0)
                    && !self.options.damage
                {
                    let message = format!("node {number}'s checkpoint has what its log never had");
                    return self.fail(FailureKind::Disk, message);
                }
                if let Some(shard) = node.shard.as_mut().filter(|_| node.disk.occupied_blocks > 0) {
                    shard.occupy_blocks(node.disk.occupied_blocks, 1);
                } else if node.disk.is_full {
                    node.fill_disk(0);
                }
                self.set_wall_clock(number);
                self.turn_soon(number);
                let ended = self.nodes[number].take_lost();
                if std::mem::take(&mut self.nodes[number].forgets) && ended.is_none() {
                    let message = format!(
                        "node {number} takes part as if its log had not lost what it had promised"
                    );
                    return self.fail(FailureKind::Disk, message);
                }
                if let Some(ended) = ended {
                    self.nodes[number].is_older = false;
                    self.stats.logs_lost += 1;
                    self.is_due_again();
                    self.members_end(ended);
                }
            }
            // A disk that fails while a node recovers is a fault like any other: once more.
            Err(error) if node.disk.take_erred() => {
                self.trace.say(self.now, || format!("node {number} cannot start yet: {error}"));
                let at = self.now + between(&mut self.random, 50 * MILLI, 200 * MILLI);
                let incarnation = self.nodes[number].shell.incarnation;
                self.queue.push(at, What::Restart { node: number, incarnation });
            }
            // What repair leaves out: its data go, and it comes back as another.
            Err(error) if node.is_damaged && repair::may_give_up(node, &error) => {
                self.trace.say(self.now, || format!("node {number} gives up its data: {error}"));
                self.stats.given_up += 1;
                self.delete_data(number);
            }
            Err(error) => {
                self.fail(FailureKind::Start, format!("node {number} does not start: {error}"));
            }
        }
    }

    /// A node's process ends, and its connections with it.
    pub(super) fn crash(&mut self, number: usize, how: Down) {
        self.stats.crashes += 1;
        self.disturbs_memds(self.now);
        for number in self.beside(number) {
            self.end_shard(number, how);
        }
    }

    /// A shard's thread has ended, or its machine has no power.
    pub(super) fn end_shard(&mut self, number: usize, how: Down) {
        self.look_at_ids(false);
        let node = &mut self.nodes[number];
        if node.shard.is_some() {
            node.end(how);
            self.hang_up(number, how);
        } else if how == Down::Power && node.down != Some(Down::Power) {
            node.down = Some(Down::Power);
            node.shell.incarnation += 1;
            node.disk.cut_power();
        }
    }

    /// The connections of a process end that is gone.
    pub(super) fn hang_up(&mut self, host: Host, how: Down) {
        self.shell(host).paused_until = 0;
        for (wire, side) in self.network.of_host(host) {
            // A machine without power tells nobody; the others notice as their transport does.
            let loses = how == Down::Power || self.random.chance(1, 2);
            let reason = CloseReason::Error(libc::ECONNRESET);
            let silence = match how {
                Down::Power => between(&mut self.random, 100 * MILLI, 2 * SECOND),
                Down::Process => 0,
            };
            let at = self.now + silence;
            self.network.close(wire, side, reason, loses, at, &mut self.queue);
        }
    }

    /// Has the machine's loop come round for something that has just happened.
    pub(super) fn turn_soon(&mut self, host: Host) {
        let shell = match host.checked_sub(self.nodes.len()) {
            Some(role) => &mut self.roles[role].shell,
            None => &mut self.nodes[host].shell,
        };
        shell.turn_soon(self.now, &mut self.random);
    }

    /// The next turn of any machine.
    fn next_turn(&self) -> Option<(u64, Host)> {
        let nodes = self.nodes.iter().map(|node| &node.shell);
        let shells = nodes.chain(self.roles.iter().map(|role| &role.shell));
        shells.zip(0..).filter_map(|(shell, host)| Some((shell.turn_at?, host))).min()
    }

    fn turn_is_due(&mut self, host: Host) {
        let now = self.now;
        let shell = self.shell(host);
        if shell.paused_until > now {
            shell.turn_at = Some(shell.paused_until);
            return;
        }
        match self.role_of(host) {
            Some(role) => self.role_turns(role),
            None => self.node_turns(host),
        }
    }

    fn node_turns(&mut self, number: usize) {
        let node = &mut self.nodes[number];
        if node.has_reason_to_turn(self.now) {
            (node.shell.turn_at, node.shell.wants_turn_at) = (None, None);
            self.turn(number);
        } else {
            node.shell.turn_at = node.shell.wants_turn_at;
        }
    }

    fn turn(&mut self, number: usize) {
        self.stats.turns += 1;
        let now = self.now;
        let node = &mut self.nodes[number];
        let local = node.shell.clock.local(now);
        let mut end = node.begin_turn(now);
        let Some(shard) = node.shard.as_mut() else { return };
        shard.turn(local, &mut node.shell.fx);
        let steps = shard.work_steps();
        let steps = steps.saturating_sub(std::mem::replace(&mut node.work_steps, steps));
        let mail: Vec<Mail> = shard.take_messages().collect();
        let (mut differs, mut repeats, mut misdated) = (None, None, None);
        let applied: Vec<_> = shard.take_watched().filter(|_| !node.is_lost).collect();
        for entry in applied {
            if let Some(oracle) = &self.oracle {
                oracle.borrow_mut().applied(number, &entry);
                continue;
            }
            if let Some(archiving) = &mut self.archiving {
                let groups = &shard.store().groups;
                let origin =
                    groups.ordinal(entry.group).and_then(|it| groups.lineage(it)?.origin());
                misdated = misdated.or(archiving.chosen.applied(&entry, origin).err());
                if archiving
                    .restoring
                    .as_ref()
                    .is_some_and(|it| it.borrow_mut().owns(shard.store(), entry.group))
                {
                    differs = differs.or(self.agreement.applied(number, &entry).err());
                    continue;
                }
            }
            if self.indexing.as_ref().is_some_and(|indexing| indexing.applied(&entry)) {
                self.trace.say(now, || regions::describe(&entry));
            }
            differs = differs.or(self.agreement.applied(number, &entry).err());
            // A replica that resynchronizes may store a purged value again, and a refill stores all.
            let may_repeat = self.options.forks && self.options.regions || self.options.losses;
            let may_repeat =
                may_repeat || self.retrying.as_ref().is_some_and(|it| it.applied(&entry, now));
            // So does a restore, and the operator repeats its writes.
            let may_repeat = may_repeat || self.options.sick_node;
            if !self.transacting.as_ref().is_some_and(|it| it.applied(&entry, now)) && !may_repeat {
                repeats = repeats.or(self.once.applied(&entry).err());
            }
        }
        // What it has to write down before it starts again it does.
        let failure = shard.store().failure().filter(|_| shard.store().has_ended());
        let has_wrong_pages = shard.store().pages.wrong_pages() > 0 && !self.options.damage;
        let stop = std::mem::take(&mut node.shell.fx.stop);
        if end > now {
            node.shell.paused_until = node.shell.paused_until.max(end);
            if let Some(message) = self.read_without_lease(number, end) {
                return self.fail(FailureKind::Lease, message);
            }
        }
        if self.options.heavy {
            end += steps * super::heavy::STEP_NANOS;
            self.nodes[number].shell.paused_until = end;
        }
        let end = self.nodes[number].shell.end_turn(end);
        self.carry_out(number, end);
        mail.into_iter().for_each(|mail| self.post(number, mail));
        if !self.plots.is_empty() {
            self.plots_look(number);
        }
        if self.divisions.is_watching() {
            self.splits_look(number);
        }
        if self.options.moves {
            self.moves_look(number);
        }
        if self.options.shard_moves {
            self.shard_moves_look(number);
        }
        if self.options.rebuilds {
            self.rebuilds_look(number);
        }
        self.note_growth(number);
        if let Some(two_zones) = &mut self.two_zones {
            differs = differs.or(two_zones.observe(&self.nodes[number]));
        }
        if let Some(message) = differs {
            return self.fail(FailureKind::Agreement, message);
        }
        if let Some(message) = repeats {
            return self.fail(FailureKind::Repeated, message);
        }
        if let Some(message) = misdated {
            return self.fail(FailureKind::Archive, message);
        }
        if has_wrong_pages {
            self.hear();
            let message = format!("node {number} reads a page that is not what was written");
            return self.fail(FailureKind::Disk, message);
        }
        if self.oracle.is_none() && self.leases.observe(&self.nodes[number]) {
            self.has_begun_to_lead(number);
        }
        if let Some(reason) = failure {
            self.hear();
            self.trace.say(now, || format!("node {number} fails: {reason}"));
            if self.nodes[number].disk.take_erred() {
                // A write that was to fail may be one of much later: what follows from it has its time.
                self.is_due_again();
            }
            self.restart_soon(number);
        } else if stop && !self.has_stopped(number) {
            self.fail(FailureKind::Start, format!("node {number} stopped by itself"));
        }
    }

    /// A shard writes to another one of its node.
    fn post(&mut self, number: usize, mail: Mail) {
        let to = self.beside(number).nth(mail.to.0.into()).expect("shards know how many there are");
        let (now, node) = (self.now, &mut self.nodes[to]);
        let local = node.shell.clock.local(now);
        match &mut node.shard {
            Some(shard) => shard.deliver(mail.message, local),
            None => node.inbox.push(mail.message),
        }
        self.turn_soon(to);
    }

    /// A member here leads that did not before.
    fn has_begun_to_lead(&mut self, number: usize) {
        self.trace.say(self.now, || format!("node {number} begins to lead a group"));
        if let Some(message) = leases::two_leaseholders(&self.nodes, self.now) {
            return self.fail(FailureKind::Lease, message);
        }
        self.look_who_serves();
        self.look_at_ids(true);
        if self.elections_before.is_some_and(|before| self.leases.elections > before) {
            let message = format!(
                "node {number} begins to lead a group, although at most one link was broken and \
                 everybody heard the leader, or somebody who did"
            );
            self.fail(FailureKind::Election, message);
        }
    }

    /// What the nodes would tell their operators goes into the trace.
    pub(super) fn hear(&mut self) {
        for line in notice::overheard() {
            self.trace.say(self.now, || line);
        }
    }

    /// A failed process ends, and its supervisor starts another.
    pub(super) fn restart_soon(&mut self, number: usize) {
        self.crash(number, Down::Process);
        let at = self.now + between(&mut self.random, SUPERVISOR_NANOS.0, SUPERVISOR_NANOS.1);
        let incarnation = self.nodes[number].shell.incarnation;
        self.queue.push(at, What::Restart { node: number, incarnation });
    }

    /// Does what the turn that ended then asked for.
    fn carry_out(&mut self, number: usize, now: u64) {
        let World { nodes, network, queue, random, .. } = self;
        let node = &mut nodes[number];
        let incarnation = node.shell.incarnation;
        for op in node.shell.fx.disk.drain(..) {
            let (op, at) = node.disk.submit(op, now);
            queue.push(at, What::Disk { node: number, incarnation, op });
        }
        if let Some((fault, at)) = node.disk.take_struck() {
            queue.push(at, What::Plot { fault });
        }
        node.shell.carry_out(now, network, queue, random);
        self.call(number, now);
    }

    /// A fault of the plan.
    pub(super) fn planned(&self, index: usize) -> Planned {
        self.plan.faults[index]
    }
}
