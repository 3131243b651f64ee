//! Wall clocks that step by seconds to days, and backups that must have what clients were told (**Rule (completeness)**).
//!
//! With an even seed and three nodes or more, one clock at a time is wrong, and no timestamp may follow it. Otherwise
//! all clocks step together, which leaves timestamps in the future. The run's other checks show that nothing expires
//! early: the archive's window, the sessions of `--indexes`, and the receipts of `--transactions`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, ArchivedTable, Backup, Batch, Definition, Error};
use forebay_core::key::KeyRef;
use forebay_services::archiver::{Shards, begin_backup, finish_backup};
use forebay_storage::sim_disk::SimRandom;

use super::super::checks::SETUP_NANOS_MAX;
use super::super::items::entry_name;
use super::super::plan::HEALED_BEFORE_END_NANOS;
use super::super::process::unix_micros;
use super::super::world::World;
use super::super::{Options, between, mixed, transactions};
use super::{CLUSTER, SECOND, batches, finish};

const STEP_SECONDS: [i64; 5] = [5, 90, 3_600, 2 * 86_400, 40 * 86_400];
/// Between two steps, the nodes forget their readings of the first.
const REST_NANOS: u64 = 4 * SECOND;
/// A shard whose links have been up for so long has compared its clock.
const COMPARED_NANOS: u64 = 3 * SECOND / 2;
/// Less than the smallest step, and more than skew and slew.
const AHEAD_NANOS_MAX: u64 = 3 * SECOND;
const BACKUP_PAUSE: Duration = Duration::from_secs(2);
const BACKUP_PATIENCE: Duration = Duration::from_secs(5);

struct Step {
    /// None for all.
    node: Option<usize>,
    during: Range<u64>,
    seconds: i64,
}

/// What the world and the process that takes backups tell each other.
#[derive(Default)]
pub(super) struct Backups {
    /// The true time of the last inspection.
    now: u64,
    table: Option<ArchivedTable>,
    /// With the time of its request. It survives the process.
    begun: Option<(u64, Backup)>,
    unchecked: Vec<(u64, Backup)>,
}

/// The clock steps and backups of a run.
pub(crate) struct Clocks {
    steps: Vec<Step>,
    /// For each shard and incarnation, when all its links were first up.
    linked_at: BTreeMap<(usize, u64), u64>,
    pub(super) backups: Rc<RefCell<Backups>>,
    /// A backup was checked that was requested after the clients had stopped.
    pub(super) has_last_backup: bool,
}

/// Whether all clocks of the run step together.
pub(crate) fn step_together(options: &Options) -> bool {
    options.clocks && (options.nodes < 3 || options.seed % 2 == 1)
}

impl Clocks {
    /// It has a random stream of its own.
    pub(super) fn draw(options: &Options) -> Clocks {
        let mut random = SimRandom::new(mixed(options.seed, 750));
        let (mut steps, mut from) = (Vec::new(), SETUP_NANOS_MAX + SECOND);
        let (end, mut sign) = (options.nanos - HEALED_BEFORE_END_NANOS, [1, -1][random.below(2)]);
        while from < end {
            let until = end.min(from + between(&mut random, SECOND, 6 * SECOND));
            let node = (!step_together(options)).then(|| random.below(options.nodes));
            let seconds = sign * STEP_SECONDS[random.below(STEP_SECONDS.len())];
            steps.push(Step { node, during: from..until, seconds });
            (from, sign) = (until + REST_NANOS, -sign);
        }
        let (linked_at, backups, has_last_backup) = Default::default();
        Clocks { steps, linked_at, backups, has_last_backup }
    }

    fn steps_of(&self, node: usize) -> impl Iterator<Item = &Step> {
        self.steps.iter().filter(move |step| step.node.is_none_or(|it| it == node))
    }

    /// When the clock of a node's services is wrong, and by how much, in microseconds.
    pub(super) fn errors_of(&self, node: usize) -> Vec<(Range<u64>, i64)> {
        let in_micros = |Step { during, seconds, .. }: &Step| {
            (unix_micros(during.start)..unix_micros(during.end), seconds * 1_000_000)
        };
        self.steps_of(node).map(in_micros).collect()
    }
}

/// Takes one backup after another with the production code. It never ends.
pub(super) async fn take_backups(archive: Archive, cluster: Shards, shared: Rc<RefCell<Backups>>) {
    loop {
        archive.runtime().sleep(BACKUP_PAUSE).await;
        // After a failure, the next attempt continues the same backup.
        let _ = take_backup(&archive, &cluster, &shared).await;
    }
}

async fn take_backup(
    archive: &Archive,
    cluster: &Shards,
    shared: &RefCell<Backups>,
) -> Result<(), Error> {
    let (now, table, begun) = {
        let shared = shared.borrow();
        (shared.now, shared.table.clone(), shared.begun.clone())
    };
    let (requested, begun) = match (begun, table) {
        (Some(begun), _) => begun,
        (None, Some(table)) => (now, begin_backup(archive, cluster, table, "clocks").await?),
        (None, None) => return Ok(()),
    };
    shared.borrow_mut().begun = Some((requested, begun.clone()));
    let backup = finish_backup(archive, cluster, &begun, BACKUP_PATIENCE).await?;
    shared.borrow_mut().begun = None;
    shared.borrow_mut().unchecked.push((requested, backup));
    Ok(())
}

impl World {
    /// How far a step has put a shard's system clock ahead now.
    pub(crate) fn clock_step_millis(&mut self, number: usize) -> i64 {
        let Some(clocks) = self.archiving.as_mut().and_then(|it| it.clocks.as_mut()) else {
            return 0;
        };
        let node = &self.nodes[number];
        let life = (number, u64::from(node.shell.incarnation));
        let links =
            node.shard.as_ref().and_then(|it| Some(it.replication()?.mesh.links.peers_up()));
        if links.is_some_and(|(up, all)| up == all) {
            clocks.linked_at.entry(life).or_insert(self.now);
        }
        // Nodes that start together can tell one fast clock, but neither a slow one nor that all are wrong.
        let is_detectable = |step: &&Step| {
            let linked_at = clocks.linked_at.get(&life);
            step.node.is_some() && step.seconds > 0
                || linked_at.is_some_and(|at| at + COMPARED_NANOS <= step.during.start)
        };
        let step = clocks.steps_of(node.place()).find(|step| step.during.contains(&self.now));
        step.filter(is_detectable).map_or(0, |step| step.seconds * 1_000)
    }

    /// Compares the new backups with the clients' ledger.
    pub(super) fn check_backups(&mut self) -> Result<(), String> {
        let archiving = self.archiving.as_mut().expect("it archives");
        let Some(clocks) = &mut archiving.clocks else { return Ok(()) };
        let unchecked = {
            let mut shared = clocks.backups.borrow_mut();
            shared.now = self.now;
            shared.table = self.work.table.as_ref().map(|table| {
                let definition =
                    Definition { record: table.record(), settings: Default::default() };
                ArchivedTable::new(CLUSTER, definition)
            });
            std::mem::take(&mut shared.unchecked)
        };
        clocks.has_last_backup |= unchecked.iter().any(|(at, _)| *at >= self.options.nanos);
        for (requested, backup) in unchecked {
            let name = format!("the backup that was requested at {requested} ns");
            let replay = backup.replay(&archiving.reader(self.now));
            let batches = replay.and_then(|it| finish(batches(&it)));
            let batches = batches.map_err(|error| format!("{name} is unreadable: {error}"))?;
            let items = || batches.iter().flat_map(Batch::iter);
            let keys: BTreeSet<_> =
                items().map(|(key, _)| KeyRef::trusted(key).partition_key()).collect();
            let ledger = &self.work.ledger;
            let is_missing = |entry: &usize| {
                ledger.there_since(*entry).is_some_and(|since| since <= requested)
                    && !keys.contains(entry_name(*entry).as_bytes())
            };
            if let Some(entry) = (0..ledger.len()).find(is_missing) {
                return Err(format!("{name} lacks the acknowledged ledger entry {entry}"));
            }
            transactions::check_restored(items()).map_err(|it| format!("{name} has {it}"))?;
            let is_ahead = backup.time_micros() > Some(unix_micros(self.now + AHEAD_NANOS_MAX));
            if is_ahead && !step_together(&self.options) {
                return Err(format!("one wrong clock has put {name} into the future"));
            }
            self.stats.backups += 1;
        }
        Ok(())
    }
}
