//! One sick node: every operation on tables, nodes and keys must end while its fault lasts
//! (**Rule (no wait for a minority)**).
//!
//! ```text
//!   tables are prepared ─► the fault begins ─┬─► all operations, each within 30 s ─┬─► the fault ends ─► audit
//!                                            └─► groups heal, if a node is spare ──┘
//! ```
//!
//! The seed selects the [`Case`], and every run performs all [`Operation`]s. Meanwhile a few of the usual clients work,
//! and the [SDK](crate::retries) does through the routers, so their checkers apply too, also those of the age of reads.
//! The run has no plan of faults, and ends as soon as its work is done.

mod fault;
mod operator;
mod requests;
mod services;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use forebay_archive::{Archive, LocalBoxFuture, MemoryObjects};
use forebay_core::ids::Slot;
use forebay_net::replication::{LeadershipChange, MEMBERS_WANTED};
use forebay_storage::sim_disk::SimRandom;

use crate::indexes::Shared;
use crate::membership::{leads_system, what_is_missing};
use crate::moves::place_of;
use crate::node::{Down, Node};
use crate::process::{Host, Process, unix_micros};
use crate::workload::Stage;
use crate::world::World;
use crate::{FailureKind, Options, between, mixed};
use fault::Illness;
pub use fault::{Case, NodeFault};
pub use operator::Operation;
use operator::{Desk, Phase, Roles};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
/// Each operation ends within this time, and so does everything else that the script waits for.
pub const OPERATION_NANOS_MAX: u64 = 30 * SECOND;
/// How long groups wait for the sick node before they copy its replicas: briefly in runs that check those copies, and
/// otherwise for longer than any operation may take.
const REBUILD_AFTER_NANOS: (u64, u64) = (8 * SECOND, 600 * SECOND);
/// The fault lasts longer than that first wait, however soon the operations end.
const FAULT_NANOS_MIN: u64 = 12 * SECOND;
/// The SDK stops as in a run of this length, and its last calls have ended by then.
const SDK_NANOS: u64 = 20 * SECOND;
const LONG_LEASE_MILLIS: u32 = 3_000;
const STEP_NANOS: u64 = 50 * MILLI;
const CLIENTS: usize = 3;
/// Entries that a current follower may lack.
const IN_FLIGHT_MAX: u64 = 4;

/// The script of a run. Its steps return None after a failure.
struct Script<'a> {
    world: &'a mut World,
    case: Case,
    /// The delay before a rebuild ends during the run.
    has_short_delay: bool,
    illness: Option<Illness>,
    desk: Rc<RefCell<Desk>>,
    objects: MemoryObjects,
    random: SimRandom,
}

/// Replaces `world` with the run's.
pub(crate) fn run(options: &Options, world: &mut World) {
    let all = Options {
        archive: true,
        indexes: true,
        routers: true,
        retries: true,
        nanos: SDK_NANOS,
        ..options.clone()
    };
    *world = World::scripted(&all, 0, Vec::new(), 0);
    let (case, random) = (Case::of(options.seed), SimRandom::new(mixed(options.seed, 770)));
    let (desk, objects) = Default::default();
    let has_short_delay = !case.is_drained && options.seed / Case::COUNT % 4 < 2;
    Script { world, case, has_short_delay, illness: None, desk, objects, random }.play();
    world.finish();
}

impl Script<'_> {
    fn play(&mut self) -> Option<()> {
        let nodes = self.world.options.nodes;
        self.inform();
        (0..nodes).for_each(|place| self.start(place));
        (0..self.world.pumps()[0]).for_each(|role| self.world.start_role(role));
        (0..CLIENTS).for_each(|client| self.world.wake_client(client));
        let desk = Rc::clone(&self.desk);
        self.spawn(self.world.roles.len() - 1, 0, |host, archive| {
            operator::tasks(host, archive, desk)
        });
        self.await_phase(Phase::Prepared)?;
        self.wait(|it| what_is_missing(&it.world.nodes, it.world.now))?;

        if self.case.fault == NodeFault::Paused && !self.case.hits_system_leader {
            self.lengthen_lease()?;
        }
        let leader = self.world.nodes.iter().find(|it| leads_system(it)).map_or(0, Node::place);
        let others = 1 + self.random.below(nodes - 1);
        // Prefer a node whose lease the deletion of a table has to wait for.
        let holds_lease = |node: &&Node| {
            let local = node.shell.clock.local(self.world.now);
            let mut leased = node.shard.iter().flat_map(|it| it.leased_tables(local));
            node.place() != leader && leased.any(|(_, name)| name == operator::EXCLUDED)
        };
        let other = self
            .world
            .nodes
            .iter()
            .find(holds_lease)
            .map_or((leader + others) % nodes, Node::place);
        let sick = if self.case.hits_system_leader { leader } else { other };
        self.say(format!("node {sick} falls sick: {:?}", self.case));
        self.illness = Some(Illness::begin(self.world, self.case.fault, sick, &mut self.random));
        let began = self.world.now;
        // The operations meet a cluster that has noticed nothing yet, or that is reacting.
        let longest_nanos = [STEP_NANOS, SECOND, 6 * SECOND][self.random.below(3)];
        let starts_at = began + between(&mut self.random, 0, longest_nanos);
        self.wait(|it| (it.world.now < starts_at).then(String::new))?;
        self.operate(sick)?;
        self.wait(|it| (it.world.now < began + FAULT_NANOS_MIN).then(String::new))?;
        self.check_replicas(sick)?;

        self.say(format!("node {sick} recovers"));
        self.illness.take()?.end(self.world);
        self.start(sick);
        self.desk.borrow_mut().phase = Phase::Returned;
        self.await_phase(Phase::Over)?;
        self.wait(|it| what_is_missing(&it.world.nodes, it.world.now))?;
        self.audit()
    }

    /// Makes the sick node's lease outlast the start of the operations, which the default lease does not.
    fn lengthen_lease(&mut self) -> Option<()> {
        if let Some(leader) = self.world.nodes.iter().position(leads_system) {
            let shard = self.world.nodes[leader].shard.as_mut().expect("it leads");
            let result = shard.change_leadership(&LeadershipChange::Lease(LONG_LEASE_MILLIS));
            self.say(format!("the lease is lengthened: {result:?}"));
            self.world.turn_soon(leader);
        }
        let granted_at = self.world.now + SECOND;
        self.wait(|it| (it.world.now < granted_at).then(String::new))
    }

    /// Has the operator perform all operations, and does what they need on the nodes' machines.
    fn operate(&mut self, sick: usize) -> Option<()> {
        let nodes = self.world.options.nodes;
        let healthy = (sick + 1 + self.random.below(nodes - 1)) % nodes;
        let [sick_node, healthy_node] = [sick, healthy].map(|it| self.world.nodes[it].listed());
        let roles = Roles {
            sick: sick_node,
            healthy: healthy_node,
            drains_sick: self.case.is_drained && nodes > MEMBERS_WANTED,
            spare_nodes: nodes - MEMBERS_WANTED,
        };
        let replaces_healthy = roles.spare_nodes > 1;
        self.desk.borrow_mut().begin(roles);
        if replaces_healthy {
            self.await_operation(Operation::DrainNode)?;
            self.stop(healthy);
            self.await_operation(Operation::RemoveNode)?;
            self.world.beside(healthy).for_each(|it| _ = self.world.nodes[it].delete_data());
            self.start(healthy);
            self.desk.borrow_mut().newcomer = Some(self.world.nodes[healthy].listed());
        }
        self.await_phase(Phase::Operated)?;
        self.world.stats.operations_ended = self.desk.borrow().ended.len() as u64;
        self.world.stats.operation_nanos_max = self.desk.borrow().longest_nanos;
        Some(())
    }

    /// With a spare node and a short delay or a drain, every group must get three replicas on other nodes. A slow node keeps its replicas, and
    /// so does a full one for as long as it follows its leaders.
    fn check_replicas(&mut self, sick: usize) -> Option<()> {
        let is_emptied = self.has_short_delay || self.case.is_drained;
        if self.world.options.nodes == MEMBERS_WANTED || !is_emptied {
            return Some(());
        }
        if self.case.fault == NodeFault::SlowDisk && !self.case.is_drained {
            if self.group_on(sick).is_none() {
                self.world.fail(FailureKind::Liveness, "the slow node's replicas were replaced");
            }
            return self.world.failure.is_none().then_some(());
        }
        if self.case.fault == NodeFault::FullDisk && !self.case.is_drained {
            // The pages file's free blocks may last for the whole run.
            self.wait(|it| it.group_on(sick).filter(|_| !it.is_current(sick)))?;
            if self.group_on(sick).is_some() && self.is_current(sick) {
                return Some(());
            }
        }
        let set_lost = |world: &mut World, is_lost| {
            world.beside(sick).for_each(|it| world.nodes[it].is_lost = is_lost)
        };
        self.wait(|it| it.group_on(sick))?;
        // The groups of deleted tables remain there, without leaders.
        set_lost(self.world, true);
        self.wait(|it| what_is_missing(&it.world.nodes, it.world.now))?;
        set_lost(self.world, false);
        Some(())
    }

    /// Whether the node follows all groups that list it, apart from the entries in flight.
    fn is_current(&self, place: usize) -> bool {
        let replications = |is_there: bool| {
            let nodes = self.world.nodes.iter().filter(move |it| (it.place() == place) == is_there);
            nodes.filter_map(|it| it.shard.as_ref()?.replication())
        };
        let held = replications(true).flat_map(|it| it.members.statuses());
        let held = BTreeMap::from_iter(held.map(|it| (it.group, it.figures.last_slot)));
        replications(false).all(|replication| {
            replication.members.statuses().filter(|it| it.serves).all(|led| {
                let is_held = |last: &Slot| last.0 + IN_FLIGHT_MAX >= led.figures.chosen_slot.0;
                replication.members_of(led.ordinal).all(|it| place_of(it.peer) != place)
                    || held.get(&led.group).is_some_and(is_held)
            })
        })
    }

    /// Names a group whose leader on another node lists a member on this one.
    fn group_on(&self, place: usize) -> Option<String> {
        let others = self.world.nodes.iter().filter(|it| it.place() != place);
        others.filter_map(|it| it.shard.as_ref()?.replication()).find_map(|replication| {
            let group = replication.members.statuses().find(|it| {
                it.serves && replication.members_of(it.ordinal).any(|it| place_of(it.peer) == place)
            })?;
            Some(format!("group {} keeps its member on the sick node {place}", group.group))
        })
    }

    /// The clients read every key once more.
    fn audit(&mut self) -> Option<()> {
        self.world.work.stage = Stage::Drain;
        let drained_at = SDK_NANOS.max(self.world.now + crate::checks::DRAIN_NANOS);
        self.wait(|it| (it.world.now < drained_at).then(String::new))?;
        self.world.work.begin_audit();
        (0..CLIENTS).for_each(|client| self.world.wake_client(client));
        self.wait(|it| (!it.world.work.audit_is_over()).then(|| "keys stay unreadable".to_owned()))
    }

    fn say(&mut self, words: String) {
        self.world.trace.say(self.world.now, || words);
    }

    /// Starts whatever does not run of a node, its indexer and its archiver.
    fn start(&mut self, place: usize) {
        if self.world.nodes[place].shard.is_some() {
            return;
        }
        self.world.start(place);
        let (short, long) = REBUILD_AFTER_NANOS;
        for number in self.world.beside(place) {
            let Some(shard) = &mut self.world.nodes[number].shard else { continue };
            shard.set_rebuild_after(Some(if self.has_short_delay { short } else { long }));
            shard.set_encryption(services::encryption());
        }
        self.world.start_role(self.world.indexers()[place]);
        let (id, desk) = (self.world.nodes[place].node_id(), Rc::clone(&self.desk));
        self.spawn(self.world.pumps()[place], place, |host, archive| {
            services::tasks(host, archive, id, desk)
        });
    }

    fn stop(&mut self, place: usize) {
        self.world.crash(place, Down::Process);
        self.world.services_of(place).into_iter().for_each(|role| self.world.kill_role(role));
    }

    fn shared(&self) -> &Rc<RefCell<Shared>> {
        &self.world.indexing.as_ref().expect("it indexes").shared
    }

    fn spawn(
        &mut self,
        number: usize,
        place: usize,
        tasks: impl FnOnce(Rc<Host<Shared>>, Archive) -> Vec<LocalBoxFuture<'static, ()>>,
    ) {
        let (now, shared) = (self.world.now, Rc::clone(self.shared()));
        let role = &mut self.world.roles[number];
        let (seed, local) = (self.random.bits(), role.shell.clock.local(now));
        let host = Rc::new(Host::new(place, shared, seed, local, unix_micros(now)));
        let archive = Archive::new(Rc::new(self.objects.clone()), host.clone());
        role.machine = Some(Box::new(Process::new(Rc::clone(&host), tasks(host, archive))));
        role.shell.runs = true;
        self.world.turn_soon(self.world.nodes.len() + number);
    }

    /// Does the part of the nodes' processes.
    fn inform(&mut self) {
        self.world.hear();
        self.world.look_at_ids(false);
        self.world.inform_indexers();
        self.shared().borrow_mut().leave_out(std::iter::empty(), false);
        self.shared().borrow_mut().detects_silence = true;
        self.world.nodes.iter().for_each(Node::tell_room);
    }

    fn await_phase(&mut self, phase: Phase) -> Option<()> {
        while self.desk.borrow().phase != phase {
            self.step()?;
        }
        Some(())
    }

    fn await_operation(&mut self, operation: Operation) -> Option<()> {
        while !self.desk.borrow().ended.contains(&operation) {
            self.step()?;
        }
        Some(())
    }

    fn wait(&mut self, obstacle: impl Fn(&Self) -> Option<String>) -> Option<()> {
        let began = self.world.now;
        while let Some(words) = obstacle(self) {
            if self.world.now > began + OPERATION_NANOS_MAX {
                self.world.fail(FailureKind::Liveness, format!("{:?}: {words}", self.case));
            }
            self.step()?;
        }
        Some(())
    }

    fn step(&mut self) -> Option<()> {
        let now = self.world.now + STEP_NANOS;
        self.illness.iter().for_each(|it| it.prolong(self.world, now + STEP_NANOS));
        self.desk.borrow_mut().now = now;
        self.world.run_until(now);
        self.world.failure.is_none().then_some(())?;
        self.world.now = now;
        self.inform();
        if let Some(message) = crate::leases::leased_without_name(&self.world.nodes, now) {
            self.world.fail(FailureKind::Lease, message);
        }
        let desk = &mut *self.desk.borrow_mut();
        desk.lines.drain(..).for_each(|line| self.world.trace.say(now, || line));
        if let Some(violation) = desk.violation.take() {
            self.world.fail(FailureKind::Answer, violation);
        } else if let Some(overdue) = desk.overdue() {
            self.world.fail(FailureKind::Liveness, format!("{:?}: {overdue}", self.case));
        }
        self.world.failure.is_none().then_some(())
    }
}
