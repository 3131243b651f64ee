//! Forks: whole clusters are copied, put back and run beside their originals, with one object store (**Rule (fork)**).
//!
//! ```text
//!   history 0 ──────┬─ copy ───────────────────►        each history is a world of its own,
//!   history 1       └──── starts later ──┬─────x        and its client inherits the copy's list of writes
//!   history 2                            └── put back ──► deletes a table while the store is down
//! ```
//!
//! Every restore must equal what the history's own [`client`] has written. Nodes lose power in between. The run has
//! no plan of faults, and none of the other runs' clients. Partitions split, objects expire within seconds, and
//! [`backups`] stay pinned for longer. The last history adopts its earlier folders.

mod backups;
mod client;

use std::cell::RefCell;
use std::rc::Rc;

use forebay_archive::{Archive, Limits, MemoryObjects};
use forebay_storage::sim_disk::SimRandom;

use super::store::FaultyObjects;
use crate::node::{DataCopy, Down, Node};
use crate::process::{Host, Process, unix_micros};
use crate::queue::What;
use crate::world::World;
use crate::{FailureKind, Options, between, mixed};
use client::{History, Task};

const MILLI: u64 = 1_000_000;
const STEP_MILLIS: u64 = 5;
/// A run has one fork for each such part of its length.
const FORK_NANOS: u64 = 15_000 * MILLI;
/// A client's task ends within this time.
const TASK_MILLIS_MAX: u64 = 60_000;
const LIMITS: Limits =
    Limits { sort_bytes: 4 << 10, chunk_bytes: 32 << 10, range_bytes: 64 << 10, bins_max: 6 };

/// The script of a run. Its steps return None after a failure.
struct Forks<'a> {
    options: Options,
    worlds: &'a mut Vec<World>,
    /// By world.
    histories: Vec<Rc<RefCell<History>>>,
    /// The worlds that were not abandoned.
    running: Vec<usize>,
    objects: MemoryObjects,
    store: Rc<RefCell<super::Shared>>,
    random: SimRandom,
    now: u64,
}

/// Replaces `worlds` with the run's histories. The first has the statistics and the failure.
pub(crate) fn run(options: &Options, worlds: &mut Vec<World>) {
    worlds.clear();
    let (random, (histories, running, objects, store, now)) =
        (SimRandom::new(mixed(options.seed, 750)), Default::default());
    let options = Options { archive: true, ..options.clone() };
    let mut forks = Forks { options, worlds, histories, running, objects, store, random, now };
    forks.play();
    let stats = &mut forks.worlds[0].stats;
    stats.simulated_nanos = forks.now;
    stats.put_back = forks.histories.len() as u64 - 1;
    stats.pinned_restores = forks.histories.iter().map(|it| it.borrow().pinned_restores).sum();
    stats.splits = forks.histories.iter().map(|it| it.borrow().splits).max().unwrap_or(0);
    stats.restores = forks.histories.iter().map(|it| it.borrow().restores).sum();
}

impl World {
    /// A script's world with this number, whose nodes have these disks, or empty ones. Nothing runs in it yet.
    pub(crate) fn scripted(
        options: &Options,
        number: usize,
        disks: Vec<DataCopy>,
        now: u64,
    ) -> World {
        let mut world = World::new(options);
        (world.now, world.archiving) = (now, None);
        // A world expects an event ahead.
        world.queue.push(u64::MAX / 2, What::Stage);
        for (node, disk) in world.nodes.iter_mut().zip(disks) {
            node.life = disk.life;
            assert!(node.put_back(disk), "no node has lost its data");
            // As a new process, it draws other random numbers than the original.
            node.shell.incarnation = 1_000 * number as u32;
        }
        world.nodes.iter_mut().for_each(|node| node.disk.set_full(false));
        world
    }
}

impl Forks<'_> {
    fn play(&mut self) -> Option<()> {
        self.store.borrow_mut().has_faults = true;
        self.begin(Vec::new(), History::default());
        self.pass(6_000, 7_000)?;
        self.cut_power(0)?;
        self.perform(0, Task::CheckUnforked)?;
        self.run_copy_first()?;
        for round in 0..(self.options.nanos / FORK_NANOS).max(1) {
            self.fork(round == 0)?;
            self.pass(2_000, 5_000)?;
            let world = self.pick();
            self.cut_power(world)?;
            for world in self.running.clone() {
                self.perform(world, Task::CheckLatest)?;
            }
        }
        self.running = vec![self.pick()];
        self.store.borrow_mut().is_store_down = true;
        self.pass(1_000, 2_000)?;
        self.perform(self.running[0], Task::Delete)?;
        self.cut_power(self.running[0])?;
        self.store.borrow_mut().is_store_down = false;
        self.perform(self.running[0], Task::CheckLatest)?;
        self.perform(self.running[0], Task::Adopt)?;
        self.pass(8_000, 9_000)
    }

    fn pick(&mut self) -> usize {
        self.running[self.random.below(self.running.len())]
    }

    /// Copies a running cluster at one moment: its disks, or else its files.
    fn copy(&mut self, source: usize, keeps_files: bool) -> (Vec<DataCopy>, History) {
        let mut history = self.histories[source].borrow().copy();
        history.directory_id += u64::from(!keeps_files);
        let nodes = self.worlds[source].nodes.iter();
        (nodes.map(|node| node.copy(keeps_files, &mut self.random)).collect(), history)
    }

    /// A copy of the files uploads while the original is down, which must keep its folder.
    fn run_copy_first(&mut self) -> Option<()> {
        (0..self.options.nodes).for_each(|node| self.stop(0, node));
        let (disks, history) = self.copy(0, false);
        self.begin(disks, history);
        self.perform(1, Task::CheckLatest)?;
        self.running = vec![0];
        (0..self.options.nodes).for_each(|node| self.start(0, node));
        self.pass(2_000, 3_000)?;
        self.perform(0, Task::CheckUnforked)
    }

    /// Starts a cluster from a copy. Only claims reveal the first.
    fn fork(&mut self, is_first: bool) -> Option<()> {
        let (source, keeps_files) = (self.pick(), is_first || self.random.chance(1, 2));
        self.running = vec![source];
        let (disks, history) = self.copy(source, keeps_files);
        // Otherwise the copy may be the first to upload.
        if is_first || self.random.chance(1, 3) {
            self.pass(2_500, 4_000)?;
        }
        self.begin(disks, history);
        match self.random.below(3) {
            0 => self.running.retain(|world| *world != source),
            1 => {
                (0..self.options.nodes).for_each(|node| self.stop(source, node));
                self.pass(0, 3_000)?;
                (0..self.options.nodes).for_each(|node| self.start(source, node));
            }
            _ => {}
        }
        Some(())
    }

    fn begin(&mut self, disks: Vec<DataCopy>, mut history: History) {
        let number = self.worlds.len();
        let world = World::scripted(&self.options, number, disks, self.now);
        history.node_ids = world.nodes.iter().map(Node::node_id).collect();
        (history.number, history.shards) = (number, world.shards_by_node());
        self.worlds.push(world);
        self.histories.push(Rc::new(RefCell::new(history)));
        self.running.push(number);
        (0..self.options.nodes).for_each(|node| self.start(number, node));
    }

    /// Starts a node and its archiver.
    fn start(&mut self, number: usize, node: usize) {
        let (world, history) = (&mut self.worlds[number], Rc::clone(&self.histories[number]));
        world.start(node);
        let pump = world.pumps()[node];
        let role = &mut world.roles[pump];
        let local = role.shell.clock.local(self.now);
        let host =
            Rc::new(Host::new(node, history, self.random.bits(), local, unix_micros(self.now)));
        let (objects, shared) = (self.objects.clone(), Rc::clone(&self.store));
        let reader = Archive::new(Rc::new(objects.clone()), host.clone());
        let faulty = Archive::new(
            Rc::new(FaultyObjects { objects, host: host.clone(), shared }),
            host.clone(),
        );
        let tasks = client::tasks(&host, faulty.with_limits(LIMITS), reader);
        role.machine = Some(Box::new(Process::new(host, tasks)));
        role.shell.runs = true;
        world.turn_soon(world.nodes.len() + pump);
    }

    fn stop(&mut self, number: usize, node: usize) {
        let world = &mut self.worlds[number];
        world.crash(node, Down::Power);
        world.kill_role(world.pumps()[node]);
    }

    fn cut_power(&mut self, world: usize) -> Option<()> {
        let node = self.random.below(self.options.nodes);
        self.stop(world, node);
        self.pass(100, 2_000)?;
        self.start(world, node);
        self.pass(1_000, 2_000)
    }

    /// Has a history's client do something, and waits for it.
    fn perform(&mut self, world: usize, task: Task) -> Option<()> {
        self.histories[world].borrow_mut().task = Some(task);
        let deadline = self.now + TASK_MILLIS_MAX * MILLI;
        while self.histories[world].borrow().task.is_some() {
            if self.now > deadline {
                let history = &mut *self.histories[world].borrow_mut();
                history.violation = Some(format!("{task:?} does not end: {}", history.obstacle));
            }
            self.pass(STEP_MILLIS, STEP_MILLIS)?;
        }
        Some(())
    }

    fn pass(&mut self, least_millis: u64, most_millis: u64) -> Option<()> {
        for _ in 0..between(&mut self.random, least_millis, most_millis) / STEP_MILLIS {
            self.now += STEP_MILLIS * MILLI;
            for &number in &self.running {
                let world = &mut self.worlds[number];
                world.run_until(self.now);
                world.now = self.now;
                if let Some(violation) = self.histories[number].borrow_mut().violation.take() {
                    world.fail(FailureKind::Archive, violation);
                }
                if let Some(mut failure) = world.failure.take() {
                    failure.message = format!("history {number}: {}", failure.message);
                    self.worlds[0].failure = Some(failure);
                    return None;
                }
            }
        }
        Some(())
    }
}
