//! Regions are cloned, put back from copies, and recovered (**Rule (resync)**, **Rule (clone)**).
//!
//! ```text
//!   copy ─► writes, also in a clone ─► check ─► last writes ─► put back or recovered ─► writes ─► check
//! ```
//!
//! Each key is put once, and deleted at most once, after a check has found it in all regions. So the users' [`Ledger`]
//! alone says which items must exist. A check also waits until the tombstones are purged.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::Runtime;
use forebay_core::global::item_of;
use forebay_core::item::Item;
use forebay_core::key::KeyRef;
use forebay_core::message::{DeleteRequest, PutRequest, ReplicaAction, ReturnValues};
use forebay_storage::sim_disk::SimRandom;

use super::model::KEY_PREFIX;
use super::operator::Operator;
use super::wan::Wan;
use super::{Globe, NAMES, Site, TABLE};
use crate::indexes::auditor::RETRY;
use crate::node::DataCopy;
use crate::process::unix_micros;
use crate::world::World;
use crate::{FailureKind, Options, between, mixed};

const MILLI: u64 = 1_000_000;
const STEP_MILLIS: u64 = 5;
/// A run has one rollback for each such part of its length.
const ROUND_NANOS: u64 = 15_000 * MILLI;
const CHECK_MILLIS_MAX: u64 = 60_000;
const WRITE_PAUSE: Duration = Duration::from_millis(60);

/// What the users have been told.
#[derive(Debug, Default)]
struct Ledger {
    is_writing: bool,
    /// By key: whether its item must exist. None if its last write may or may not count.
    expected: BTreeMap<String, Option<bool>>,
    /// The items of the last check that no user has tried to delete.
    settled: Vec<String>,
    /// The regions and keys of the writes since then.
    recent: Vec<(usize, String)>,
}

/// The user of one world.
#[derive(Debug)]
pub(in crate::indexes) struct User {
    ledger: Rc<RefCell<Ledger>>,
    /// No other region has its addresses, and none of its writes may count.
    pub(super) is_clone: bool,
    /// While no user writes: its last read, if the replica was ready and had no tombstones.
    found: RefCell<Option<BTreeSet<String>>>,
    wants_repair: Cell<bool>,
}

impl User {
    /// Never ends.
    pub(super) async fn run(&self, operator: &Operator) {
        let (host, region) = (&*operator.auditor.0, operator.site.region);
        if region == 0 {
            operator.change_replica(ReplicaAction::Add, 1).await;
            operator.change_replica(ReplicaAction::Add, 2).await;
        }
        let open = async || operator.replicas().await.filter(|it| !it.is_filling());
        let table = operator.until("an open table", open).await.regions.table;
        if self.is_clone {
            operator.change_replica(ReplicaAction::Remove, (region + 1) % 3).await;
        }
        loop {
            if self.wants_repair.take() {
                operator.change_replica(ReplicaAction::Repair, region).await;
            }
            if self.ledger.borrow().is_writing {
                self.found.take();
                self.write(operator, table).await;
                host.sleep(WRITE_PAUSE).await;
            } else {
                self.found.replace(read(operator).await);
                host.sleep(RETRY).await;
            }
        }
    }

    async fn write(&self, operator: &Operator, table: u64) {
        let host = &*operator.auditor.0;
        let deletes = !self.is_clone && host.random().is_multiple_of(4);
        let deleted = self.ledger.borrow_mut().settled.pop_if(|_| deletes);
        let is_put = deleted.is_none();
        let name =
            deleted.unwrap_or_else(|| format!("{KEY_PREFIX}{}", host.random() ^ host.now_micros()));
        if !self.is_clone {
            self.ledger.borrow_mut().expected.insert(name.clone(), None);
        }
        let key = &Item::new().with("id", name.as_str()).to_bytes().expect("it is small");
        let (epoch, return_values, return_old_on_failure) = (0, ReturnValues::None, false);
        let put = PutRequest {
            table,
            epoch,
            item: key,
            condition: None,
            return_values,
            return_old_on_failure,
        };
        let delete = DeleteRequest {
            table,
            epoch,
            key,
            condition: None,
            return_values,
            return_old_on_failure,
        };
        let is_acknowledged =
            if is_put { host.offer(&put).await } else { host.offer(&delete).await };
        if is_acknowledged && !self.is_clone {
            let ledger = &mut *self.ledger.borrow_mut();
            ledger.expected.insert(name.clone(), Some(is_put));
            ledger.recent.push((operator.site.region, name));
            operator.globe().stats.writes += 1;
        }
    }
}

/// See [`User::found`].
async fn read(operator: &Operator) -> Option<BTreeSet<String>> {
    operator
        .replicas()
        .await
        .filter(|it| it.resync().is_none() && it.regions.peers().count() == 2)?;
    let name =
        |key: &[u8]| String::from_utf8_lossy(KeyRef::trusted(key).partition_key()).into_owned();
    let rows = operator.auditor.read(TABLE).await?;
    rows.iter().map(|(key, value)| item_of(value).map(|_| name(key))).collect()
}

/// The script of a run. Its steps return a failure's message.
struct Script {
    options: Options,
    /// The three regions, and at times a clone.
    running: Vec<(World, Rc<User>)>,
    started: usize,
    globe: Rc<RefCell<Globe>>,
    ledger: Rc<RefCell<Ledger>>,
    random: SimRandom,
    now: u64,
}

/// Leaves the statistics and the failure in the first of `worlds`.
pub(crate) fn run(options: &Options, worlds: &mut [World]) {
    let mut random = SimRandom::new(mixed(options.seed, 920));
    let wan = Wan::draw(&mut random, unix_micros(0)..unix_micros(2 * options.nanos));
    let globe = Rc::new(RefCell::new(Globe { wan, end_micros: u64::MAX, ..Globe::default() }));
    let (running, started, ledger, now) = Default::default();
    let mut script =
        Script { options: options.clone(), running, started, globe, ledger, random, now };
    let (played, first) = (script.play(), &mut worlds[0]);
    (first.now, first.stats.simulated_nanos) = (script.now, script.now);
    (first.stats.put_back, first.stats.regions) =
        (script.started.saturating_sub(3) as u64, script.globe.borrow().stats);
    if let Err(message) = played {
        first.fail(FailureKind::Regions, message);
    }
}

impl Script {
    fn play(&mut self) -> Result<(), String> {
        for region in 0..3 {
            let started = self.start(region, Vec::new(), Start::Plain)?;
            self.running.push(started);
        }
        self.check("at first")?;
        self.write(2_000, 3_000)?;
        self.check("at first")?;
        for _ in 0..(self.options.nanos / ROUND_NANOS).max(1) {
            self.roll_back()?;
        }
        let region = 1 + self.random.below(2);
        self.write(500, 1_000)?;
        let disks = self.copy(region);
        self.running[region] = self.start(region, disks, Start::Recovered)?;
        self.write(1_000, 3_000)?;
        self.check("after a recovery")?;
        self.running[self.random.below(3)].1.wants_repair.set(true);
        self.write(3_000, 5_000)?;
        self.check("after a repair")
    }

    /// Clones a region, and then puts it back, in every third round together with another.
    fn roll_back(&mut self) -> Result<(), String> {
        let (first, count) = (self.random.below(3), 1 + usize::from(self.random.chance(1, 3)));
        self.write(100, 1_000)?;
        let copies: Vec<_> = (first..first + count).map(|it| (it % 3, self.copy(it % 3))).collect();
        let disks = self.copy(first);
        let clone = self.start(first, disks, Start::Clone)?;
        self.running.push(clone);
        self.write(3_000, 5_000)?;
        self.running.pop();
        self.check("after a clone")?;
        self.write(0, 1_000)?;
        for (region, disks) in copies {
            let is_recovered = region > 0 && self.random.chance(1, 3);
            self.running[region] = self.start(
                region,
                disks,
                if is_recovered { Start::Recovered } else { Start::Plain },
            )?;
            // These may have reached no other region.
            let Ledger { expected, recent, .. } = &mut *self.ledger.borrow_mut();
            expected
                .extend(recent.iter().filter(|it| it.0 == region).map(|it| (it.1.clone(), None)));
        }
        self.write(2_000, 6_000)?;
        self.check("after a rollback")
    }

    fn copy(&mut self, region: usize) -> Vec<DataCopy> {
        self.running[region].0.nodes.iter().map(|it| it.copy(true, &mut self.random)).collect()
    }

    /// The first region has the run's nodes, and the others are standalone.
    fn start(
        &mut self,
        region: usize,
        disks: Vec<DataCopy>,
        how: Start,
    ) -> Result<(World, Rc<User>), String> {
        let (seed, nodes) = (
            mixed(self.options.seed, 921 + region as u64),
            if region == 0 { self.options.nodes } else { 1 },
        );
        let options = Options { seed, nodes, archive: false, ..self.options.clone() };
        let mut world = World::scripted(&options, self.started, disks, self.now);
        self.started += 1;
        if how != Start::Clone {
            self.globe.borrow_mut().wan.close_connections_to(region);
        }
        for node in world.nodes.iter_mut().filter(|_| how == Start::Recovered) {
            node.recover(TABLE, self.now).map_err(|error| format!("a recovery fails: {error}"))?;
        }
        let (ledger, (found, wants_repair)) = (Rc::clone(&self.ledger), Default::default());
        let user = Rc::new(User { ledger, is_clone: how == Start::Clone, found, wants_repair });
        world.indexing.as_mut().expect("regions have indexers").site =
            Some(Site { region, globe: Rc::clone(&self.globe), user: Some(Rc::clone(&user)) });
        // The indexers' requests are delayed and repeated to the end.
        world.healed_at = u64::MAX / 2;
        (0..nodes).for_each(|node| world.start(node));
        world.inform_indexers();
        (0..world.roles.len()).for_each(|role| world.start_role(role));
        // The user reaches a recovered partition before the coordinator does.
        for role in world.indexers().into_iter().filter(|_| how == Start::Recovered) {
            world.roles[role].shell.paused_until = self.now + 800 * MILLI;
        }
        Ok((world, user))
    }

    fn write(&mut self, least_millis: u64, most_millis: u64) -> Result<(), String> {
        self.ledger.borrow_mut().is_writing = true;
        let millis = between(&mut self.random, least_millis, most_millis);
        self.pass(millis)
    }

    /// Stops the writes, and waits until all regions have the expected items.
    fn check(&mut self, when: &str) -> Result<(), String> {
        self.ledger.borrow_mut().is_writing = false;
        let deadline = self.now + CHECK_MILLIS_MAX * MILLI;
        let items = loop {
            self.pass(1_000)?;
            match self.common_items() {
                Ok(items) => break items,
                Err(problem) if self.now > deadline => return Err(format!("{when}, {problem}")),
                Err(_) => {}
            }
        };
        self.globe.borrow_mut().stats.items = items.len() as u64;
        let Ledger { expected, settled, recent, .. } = &mut *self.ledger.borrow_mut();
        *settled = items.into_iter().filter(|it| expected[it].is_some()).collect();
        recent.clear();
        Ok(())
    }

    fn common_items(&self) -> Result<BTreeSet<String>, String> {
        let (expected, mut all) = (&self.ledger.borrow().expected, Vec::new());
        for ((_, user), name) in self.running.iter().zip(NAMES) {
            let found = user.found.borrow().clone();
            let found = found
                .ok_or_else(|| format!("{name} is not ready, lacks a peer, or has tombstones"))?;
            if let Some(key) = found.iter().find(|it| !expected.contains_key(*it)) {
                return Err(format!("{name} has the clone's item {key}"));
            }
            for (key, exists) in expected {
                match (exists, found.contains(key)) {
                    (Some(true), false) => return Err(format!("{name} lacks the item {key}")),
                    (Some(false), true) => {
                        return Err(format!("{name} has the deleted item {key}"));
                    }
                    _ => {}
                }
            }
            all.push(found);
        }
        if let Some(key) = all.iter().find_map(|it| it.symmetric_difference(&all[0]).next()) {
            let holders = NAMES.iter().zip(&all).filter(|it| it.1.contains(key)).map(|it| *it.0);
            return Err(format!(
                "the item {key} is only in {}",
                Vec::from_iter(holders).join(" and ")
            ));
        }
        Ok(all.swap_remove(0))
    }

    fn pass(&mut self, millis: u64) -> Result<(), String> {
        for _ in 0..millis / STEP_MILLIS {
            self.now += STEP_MILLIS * MILLI;
            for (number, (world, _)) in self.running.iter_mut().enumerate() {
                world.run_until(self.now);
                world.now = self.now;
                if self.now.is_multiple_of(100 * MILLI) {
                    world.inform_indexers();
                }
                if let Some(failure) = world.failure.take() {
                    return Err(format!(
                        "{}: {}",
                        NAMES.get(number).unwrap_or(&"the clone"),
                        failure.message
                    ));
                }
            }
        }
        Ok(())
    }
}

/// How a world starts from its disks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    Plain,
    Recovered,
    Clone,
}
