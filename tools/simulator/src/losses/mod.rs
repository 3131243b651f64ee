//! Lost quorums: nodes and drives go for good, and an operator runs the production recovery.
//!
//! ```text
//!   drain, lag, split ─► lose two or all of a group's members ─► recover ─► the lost nodes return ─► audit
//!                                     interruptions, power cuts, another loss ─┘
//! ```
//!
//! The table has an index and a stream, and in three of four runs an archive. In two of those, the lost nodes are only
//! [cut off](cut_off), and go on archiving. In every eighth run, all nodes are put back from [snapshots] instead. The run
//! has no plan of faults, and none of the other runs' clients.

pub(crate) mod archiver;
mod backups;
mod cut_off;
mod ledger;
mod model;
mod restores;
mod snapshots;
mod users;
mod writers;
mod zones;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use forebay_archive::{Archive, LocalBoxFuture, MemoryObjects};
use forebay_core::ids::GroupId;
use forebay_core::routing::Separator;
use forebay_net::recover::Drive;
use forebay_recovery::Request;
use forebay_storage::sim_disk::SimRandom;

use crate::indexes::Shared;
use crate::membership::what_is_missing;
use crate::node::{Down, Node};
use crate::process::{Host, Process, unix_micros};
use crate::world::World;
use crate::{FailureKind, Options, between, mixed};
use users::{Desk, Task};

const MILLI: u64 = 1_000_000;
/// A run has one loss for each such part of its length.
const LOSS_NANOS: u64 = 30_000 * MILLI;
/// Whatever the script waits for happens within this time.
const WAIT_NANOS_MAX: u64 = 120_000 * MILLI;
/// So many nodes have three zones.
const NODES_LEFT_MIN: usize = 4;

/// The script of a run. Its steps return None after a failure.
struct Script<'a> {
    world: &'a mut World,
    desk: Rc<RefCell<Desk>>,
    objects: Option<MemoryObjects>,
    /// The shards whose nodes have stored that their drives are barred.
    barred: BTreeSet<usize>,
    /// The lost nodes that still run.
    cut_off_places: Vec<usize>,
    random: SimRandom,
}

/// Replaces `world` with the run's.
pub(crate) fn run(options: &Options, world: &mut World) {
    let all = Options { archive: true, indexes: true, drives: true, ..options.clone() };
    *world = World::scripted(&all, 0, Vec::new(), 0);
    let (random, (desk, barred)) = (SimRandom::new(mixed(options.seed, 760)), Default::default());
    let objects = (options.seed % 4 != 3).then(MemoryObjects::default);
    let mut script = Script { world, desk, objects, barred, cut_off_places: Vec::new(), random };
    script.play();
    let desk = script.desk.take();
    world.stats.simulated_nanos = world.now;
    desk.ledger.count(&mut world.stats);
}

fn drive_of(shard: &Node) -> String {
    format!("/drive-{}", shard.part.0 % 2)
}

impl Script<'_> {
    fn play(&mut self) -> Option<()> {
        self.inform();
        self.survivors().into_iter().for_each(|place| self.start(place));
        let desk = Rc::clone(&self.desk);
        self.spawn(self.world.roles.len() - 1, 0, |host, archive| {
            users::tasks(host, archive, desk)
        });
        self.pass(6_000, 7_000)?;
        self.perform(Task::Audit)?;
        self.lose_zone()?;
        for _ in 0..(self.world.options.nanos / LOSS_NANOS).max(1) {
            let began_micros = unix_micros(self.world.now);
            if self.world.options.puts_all_back() {
                self.put_all_back_and_recover()?;
            } else {
                self.lose_quorum()?;
                self.split_cut_off();
                self.recover()?;
            }
            self.desk.borrow_mut().ledger.end_outage(began_micros, unix_micros(self.world.now));
            self.split_after_recovery()?;
            self.bring_back()?;
            self.wait(|it| what_is_missing(&it.world.nodes, it.world.now))?;
            self.perform(Task::Audit)?;
        }
        self.end_cut_off()?;
        self.back_up_and_delete()
    }

    fn say(&mut self, words: String) {
        self.world.trace.say(self.world.now, || words);
    }

    fn survivors(&self) -> Vec<usize> {
        (0..self.world.options.nodes).filter(|it| !self.world.nodes[*it].is_lost).collect()
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len())]
    }

    /// The running shards with a member of the group.
    fn holders(&self, group: GroupId) -> Vec<usize> {
        let running = self.world.nodes.iter().filter(|it| it.shard.is_some() && !it.is_lost);
        running
            .filter(|it| it.members().iter().any(|own| own.0 == group))
            .map(|it| it.number)
            .collect()
    }

    fn pick_group(&mut self) -> GroupId {
        let running = self.world.nodes.iter().filter(|it| it.shard.is_some() && !it.is_lost);
        let groups = Vec::from_iter(running.flat_map(Node::members).map(|it| it.0));
        if groups.is_empty() || self.random.chance(1, 4) {
            GroupId::SYSTEM
        } else {
            self.pick(&groups)
        }
    }

    fn lose_quorum(&mut self) -> Option<()> {
        self.pass(500, 2_000)?;
        let (group, last_node) = (self.pick_group(), self.world.options.nodes - 1);
        let [drained, spared] = [(); 2].map(|()| self.pick(&self.holders(group)) % (last_node + 1));
        let [lags, moves, splits, spares] =
            [1, 1, 2, 2].map(|thirds| self.random.chance(thirds, 3));
        self.say(format!(
            "group {group}: lags {lags}, moves {moves}, splits {splits}, spares {spares}"
        ));
        if lags {
            self.world.isolate(spared, last_node, true);
            self.pass(0, 3_000)?;
        }
        if moves {
            self.world.moves.wanted = Some(drained);
            let until = self.world.now + 3_000 * MILLI;
            self.wait(|it| {
                (it.holders(group).len() < 4 && it.world.now < until).then(String::new)
            })?;
        }
        if splits {
            self.split(group);
        }
        let longest_millis = self.pick(&[3, 30, 300, 2_000]);
        self.pass(0, longest_millis)?;
        for number in self.holders(group) {
            if !spares || self.world.nodes[number].place() != spared {
                self.lose(number);
            }
        }
        self.world.moves.wanted = None;
        if lags {
            self.world.isolate(spared, last_node, false);
            self.world.network.resume_all(self.world.now, &mut self.world.queue);
        }
        self.pass(0, 6_000)?;
        if self.random.chance(1, 4) { self.cut_power(&self.survivors()) } else { Some(()) }
    }

    fn split(&mut self, group: GroupId) {
        self.split_on(&self.holders(group), group);
    }

    /// Both histories may split, the recovered one perhaps before its next run has begun.
    fn split_after_recovery(&mut self) -> Option<()> {
        if self.random.chance(1, 2) {
            let group = self.pick_group();
            self.split(group);
            self.pass(0, 1_000)?;
            self.split_cut_off();
        }
        Some(())
    }

    /// Splits the group, if one of these shards leads it.
    fn split_on(&mut self, numbers: &[usize], group: GroupId) {
        for &number in numbers {
            let node = &mut self.world.nodes[number];
            let local = node.shell.clock.local(self.world.now);
            let Some(shard) = &mut node.shard else { continue };
            let mut cuts = (0..32).map(|_| Separator::before_hash(self.random.bits().max(1)));
            self.world.stats.splits +=
                u64::from(cuts.any(|cut| shard.split(group, cut, local).is_ok()));
            self.world.turn_soon(number);
        }
    }

    /// Loses a shard's drive, or its whole node.
    fn lose(&mut self, number: usize) {
        let shard = &self.world.nodes[number];
        let (place, drive) = (shard.place(), usize::from(shard.part.0 % 2));
        // The system group needs a first shard with a drive.
        let has_drive = |it: &usize| *it != place && !self.world.nodes[*it].disk.is_unmounted();
        if shard.is_lost || shard.disk.is_unmounted() || !self.survivors().iter().any(has_drive) {
            return;
        }
        if self.survivors().len() > NODES_LEFT_MIN && (self.cuts_off() || self.random.chance(1, 2))
        {
            self.say(format!("node {place} is lost"));
            if self.cuts_off() {
                self.cut_off(place)
            } else {
                self.stop(place)
            }
            self.world.beside(place).for_each(|it| self.world.nodes[it].is_lost = true);
        } else {
            self.say(format!("drive {drive} of node {place} is lost"));
            self.world.fail_drive(place, drive);
        }
        // The entries that only the lost members had will be replaced.
        self.world.agreement = Default::default();
        self.note_fault();
    }

    fn note_fault(&mut self) {
        self.world.stats.faults += 1;
        self.desk.borrow_mut().ledger.fault_micros = unix_micros(self.world.now);
        self.inform();
    }

    fn cut_power(&mut self, places: &[usize]) -> Option<()> {
        self.say(format!("nodes {places:?} lose power"));
        places.iter().for_each(|place| self.stop(*place));
        self.note_fault();
        self.pass(10, 1_000)?;
        places.iter().for_each(|place| self.start(*place));
        self.note_fault();
        Some(())
    }

    fn recover(&mut self) -> Option<()> {
        for _ in 0..self.random.below(3) {
            // Most of a recovery's time passes before its first change.
            let step = self.desk.borrow().steps + between(&mut self.random, 2, 3);
            self.desk.borrow_mut().task = Some(Task::Recover);
            self.wait(|it| {
                it.desk.borrow().unfinished().filter(|_| it.desk.borrow().steps < step)
            })?;
            let longest_millis = self.pick(&[10, 300, 1_500]);
            self.pass(0, longest_millis)?;
            let (place, group) = (self.pick(&self.survivors()), self.pick_group());
            match (self.random.below(3), self.holders(group).pop()) {
                (0, Some(number)) => self.lose(number),
                (1, _) if place % 2 == 1 => self.cut_power(&self.survivors())?,
                (1, _) => self.cut_power(&[place])?,
                _ => {
                    self.say("the command is interrupted".to_owned());
                    self.desk.borrow_mut().task = None;
                    self.pass(10, 7_000)?;
                }
            }
        }
        self.perform(Task::Recover)
    }

    /// The lost nodes run again for a while, and the lost drives are replaced.
    fn bring_back(&mut self) -> Option<()> {
        let list =
            self.world.nodes[self.survivors()[0]].topology.clone().expect("it is in a cluster");
        let is_off = |it: &usize| list.nodes[*it].is_gone() && !self.cut_off_places.contains(it);
        let barred = Vec::from_iter((0..list.nodes.len()).filter(is_off));
        barred.iter().for_each(|place| self.world.start(*place));
        self.pass(1_000, 3_000)?;
        barred.iter().for_each(|place| self.world.crash(*place, Down::Power));
        for place in self.survivors() {
            if self.world.beside(place).any(|it| self.world.nodes[it].disk.is_unmounted()) {
                self.stop(place);
                for number in self.world.beside(place) {
                    self.world.nodes[number].regain_drive(true);
                    self.barred.remove(&number);
                }
                self.start(place);
                self.pass(500, 1_500)?;
            }
        }
        Some(())
    }

    /// Starts a node, its indexer and its archiver.
    fn start(&mut self, place: usize) {
        self.world.start(place);
        self.world.start_role(self.world.indexers()[place]);
        let (id, metrics) =
            (self.world.nodes[place].node_id(), self.world.nodes[place].metrics.clone());
        self.spawn(self.world.pumps()[place], place, |host, archive| {
            archiver::tasks(host, archive, id, metrics)
        });
    }

    fn stop(&mut self, place: usize) {
        self.world.crash(place, Down::Power);
        self.world.kill_role(self.world.indexers()[place]);
        self.world.kill_role(self.world.pumps()[place]);
    }

    fn shared(&self) -> &Rc<RefCell<Shared>> {
        &self.world.indexing.as_ref().expect("it indexes").shared
    }

    fn spawn(
        &mut self,
        number: usize,
        place: usize,
        tasks: impl FnOnce(Rc<Host<Shared>>, Option<Archive>) -> Vec<LocalBoxFuture<'static, ()>>,
    ) {
        let (now, shared) = (self.world.now, Rc::clone(self.shared()));
        let role = &mut self.world.roles[number];
        let host = Rc::new(Host::new(
            place,
            shared,
            self.random.bits(),
            role.shell.clock.local(now),
            unix_micros(now),
        ));
        let archive = self.objects.clone().map(|it| Archive::new(Rc::new(it), host.clone()));
        role.machine = Some(Box::new(Process::new(Rc::clone(&host), tasks(host, archive))));
        role.shell.runs = true;
        self.world.turn_soon(self.world.nodes.len() + number);
    }

    /// Does the part of the nodes' processes, and tells the operator what is lost.
    fn inform(&mut self) {
        self.world.hear();
        self.world.order_drains();
        self.world.inform_indexers();
        let nodes = &self.world.nodes;
        // Delays let faults hit between any two steps.
        let is_slow = !self.world.options.seed.is_multiple_of(3)
            && self.desk.borrow().task == Some(Task::Recover);
        self.shared()
            .borrow_mut()
            .leave_out(nodes.iter().filter(|it| it.is_lost).map(Node::place), is_slow);
        let failed = nodes.iter().filter(|it| it.disk.is_unmounted() && !it.is_lost);
        self.desk.borrow_mut().request =
            nodes[self.survivors()[0]].topology.as_deref().map(|list| Request {
                topology: list.clone(),
                nodes: nodes.iter().filter(|it| it.is_lost).map(Node::node_id).collect(),
                drives: failed.map(|it| (it.node_id(), drive_of(it))).collect(),
                may_start_empty: !self.world.options.puts_all_back(),
                archive: None,
            });
        for node in &mut self.world.nodes {
            let path = drive_of(node);
            let Some(shard) = &mut node.shard else { continue };
            self.barred.extend(shard.take_drive_to_bar().then_some(node.number));
            shard.set_drive_state(Drive { path, is_barred: self.barred.contains(&node.number) });
        }
    }

    fn perform(&mut self, task: Task) -> Option<()> {
        self.desk.borrow_mut().task = Some(task);
        self.wait(|it| it.desk.borrow().unfinished())
    }

    fn wait(&mut self, obstacle: impl Fn(&Self) -> Option<String>) -> Option<()> {
        let began = self.world.now;
        while let Some(words) = obstacle(self) {
            if self.world.now > began + WAIT_NANOS_MAX {
                self.world.fail(FailureKind::Liveness, words);
            }
            self.pass(5, 5)?;
        }
        Some(())
    }

    fn pass(&mut self, least_millis: u64, most_millis: u64) -> Option<()> {
        for _ in 0..between(&mut self.random, least_millis, most_millis) {
            let now = self.world.now + MILLI;
            self.world.run_until(now);
            self.world.now = now;
            if now.is_multiple_of(200 * MILLI) {
                self.inform();
            }
            let desk = &mut *self.desk.borrow_mut();
            // Without a surviving state, a new system group takes the id of one whose log replica has outlived the loss.
            if std::mem::take(&mut desk.recreates_system) {
                self.world.agreement.forget(GroupId::SYSTEM);
            }
            desk.lines.drain(..).for_each(|line| self.world.trace.say(now, || line));
            if let Some(violation) = desk.violation.take() {
                self.world.fail(FailureKind::Answer, violation);
            }
            self.world.failure.is_none().then_some(())?;
        }
        Some(())
    }
}
