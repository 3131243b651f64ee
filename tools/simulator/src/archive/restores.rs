//! The production backup and restore, into new tables of the running cluster, amid its faults.
//!
//! ```text
//!   the first pump's process ─┬─► backup ─► closed table ─► any pump's process completes it ─┐
//!                             └─► all tables at one time, resumed after each kill ───────────┴─► scanned by a client
//! ```
//!
//! The backup must have every acknowledged key of the ledger, and transactions across the tables must be whole.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, LocalBoxFuture, Owner, Runtime, Totals, timeout};
use forebay_core::ids::GroupId;
use forebay_core::item::ItemRef;
use forebay_core::key::{KeyBuf, KeyRef};
use forebay_core::message::ScanRequest;
use forebay_core::table::TableDescription;
use forebay_dynamodb::backup::{
    BackupAction, BackupCall, BackupError, BackupFault, IndexChoice, RestorePoint,
};
use forebay_net::frame;
use forebay_services::archiver::{copy_backup, secure_backup};
use forebay_services::backup::restore::{Occupant, Reader, Selection, When, run_restores};
use forebay_services::backup::rollback::Rollbacks;
use forebay_services::backup::{Catalog, Result, Source, SystemClient, of_archive};
use forebay_services::scheduler::{Job, JobKind};
use forebay_services::{Reply, Transport};
use forebay_storage::store::Store;

use super::chosen::Contents;
use super::plans::Planning;
use super::restored::RestoredTables;
use super::rollbacks::Rolling;
use super::{CLUSTER, SECOND, Shared};
use crate::checks::SETUP_NANOS_MAX;
use crate::client::TABLE;
use crate::process::Host;
use crate::world::World;
use crate::{Options, items, mixed, transactions};

/// Of the names of all restored tables.
pub(crate) const PREFIX: &str = "restored-";
pub(super) const FROM_BACKUP: &str = "restored-backup";
pub(super) const PAUSE: Duration = Duration::from_millis(500);
const BACKUP_PATIENCE: Duration = Duration::from_secs(10);

/// Items by encoded key.
type Items = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Goal {
    Backup,
    AllTables,
    /// The table that was restored from the backup is [restored again](super::restored).
    Again,
    /// A [backup plan](super::plans) runs, and its last run is restored.
    Plan,
    /// A table is [rolled back](super::rollbacks) again and again.
    Rollback,
}

/// What a client has read.
#[derive(Debug)]
pub(super) struct Restored {
    pub(super) goal: Goal,
    pub(super) time_micros: u64,
    /// By the source's name.
    pub(super) tables: BTreeMap<String, Items>,
}

/// What the operator remembers across kills, and tells the world.
#[derive(Debug, Default)]
pub(crate) struct Restoring {
    /// The world's time at its last look.
    pub(super) now: u64,
    starts_at: u64,
    /// When the clients stop.
    pub(super) ends_at: u64,
    /// The table of the rollbacks rests until a run of the backup plan has reused a backup.
    pub(super) awaits_reuse: bool,
    has_transactions: bool,
    /// The number of nodes that carry out backup plans and rollbacks.
    planners: usize,
    /// The backup's id, and a time before its request.
    pub(super) backup: Option<(String, u64)>,
    /// The unfinished goals, with their last errors.
    pub(super) open: BTreeMap<Goal, String>,
    unchecked: Vec<Restored>,
    /// An error that no retry can cure.
    corruption: Option<String>,
    /// Whether each group belongs to a restored table.
    groups: BTreeMap<GroupId, bool>,
    /// The groups of all tables, by the table's id.
    pub(super) table_groups: BTreeMap<u64, BTreeSet<GroupId>>,
    pub(super) restored: RestoredTables,
    pub(super) planning: Planning,
    pub(super) rolling: Rolling,
}

impl Restoring {
    pub(super) fn draw(options: &Options) -> Restoring {
        let (goals, first_at, planners): (&[Goal], _, _) = match options.plans {
            true => (&[Goal::Plan, Goal::Rollback], SETUP_NANOS_MAX, 1 + options.seed as usize % 2),
            false => (&[Goal::Backup, Goal::AllTables, Goal::Again], options.nanos / 3, 0),
        };
        Restoring {
            starts_at: first_at + mixed(options.seed, 750) % (options.nanos / 3),
            ends_at: options.nanos,
            awaits_reuse: options.seed.is_multiple_of(3),
            planners,
            has_transactions: options.transactions,
            open: goals.iter().map(|goal| (*goal, String::new())).collect(),
            ..Restoring::default()
        }
    }

    /// Whether the store rejects all segments but the main table's, so that the tables' latest times differ.
    pub(super) fn delays_other_tables(&self) -> bool {
        self.now.abs_diff(self.starts_at) < 4 * SECOND
    }

    pub(super) fn what_is_left(&self) -> Option<String> {
        let is_done = self.open.is_empty() && self.unchecked.is_empty();
        (!is_done).then(|| format!("restores are unfinished: {:?}", self.open)).or_else(|| {
            let words = "the archive does not reach a restored table's last write";
            (!self.restored.are_verified).then(|| words.to_owned())
        })
    }

    /// Whether the group belongs to a restored table, whose entries repeat the clients' writes.
    pub(crate) fn owns(&mut self, store: &Store, group: GroupId) -> bool {
        *self.groups.entry(group).or_insert_with(|| {
            let descriptor = store.groups.list().find(|(_, it)| it.id == group);
            let item = descriptor.and_then(|(_, it)| ItemRef::validate(it.payload).ok());
            let table = item.and_then(|it| TableDescription::from_item(it).ok());
            table
                .iter()
                .for_each(|it| _ = self.table_groups.entry(it.id.0).or_default().insert(group));
            let Some(table) = table.filter(|it| it.name.starts_with(PREFIX)) else { return false };
            let known = self.restored.tables.entry(table.id.0);
            known.or_insert((table.name, BTreeSet::new())).1.insert(group);
            true
        })
    }
}

pub(super) struct Operator {
    pub(super) host: Rc<Host<Shared>>,
    pub(super) archive: Archive,
    pub(super) cluster: SystemClient,
    pub(super) state: Rc<RefCell<Restoring>>,
}

/// What a pump's process does besides pumping.
pub(super) fn tasks(
    host: &Rc<Host<Shared>>,
    archive: &Archive,
    state: &Rc<RefCell<Restoring>>,
) -> Vec<LocalBoxFuture<'static, ()>> {
    let operator = || Operator {
        host: Rc::clone(host),
        archive: archive.clone(),
        cluster: SystemClient::new(host.clone(), host.clone()),
        state: Rc::clone(state),
    };
    let mut tasks: Vec<LocalBoxFuture<'static, ()>> = vec![Box::pin(operator().run_restores())];
    if host.node == 0 {
        tasks.push(Box::pin(operator().repeat(Goal::Backup, Operator::back_up)));
        tasks.push(Box::pin(operator().repeat(Goal::AllTables, Operator::restore_all)));
        tasks.push(Box::pin(operator().repeat(Goal::Again, Operator::restore_again)));
    }
    if host.node < state.borrow().planners {
        let service = Rc::new(Rollbacks::new(operator().catalog()));
        let coordinator = Rc::clone(&service);
        tasks.push(Box::pin(async move { coordinator.run().await }));
        tasks.push(Box::pin(operator().run_planner()));
        if host.node == 0 {
            tasks.push(Box::pin(operator().repeat(Goal::Plan, Operator::follow_plan)));
            tasks.push(Box::pin(
                operator().repeat(Goal::Rollback, async move |it: &Operator| {
                    it.roll_back(&service).await
                }),
            ));
            tasks.push(Box::pin(operator().write_beside_rollbacks()));
        }
    }
    tasks
}

/// The call that restores a table to `target`, without indexes.
pub(super) fn restore_action(point: RestorePoint, target: &str) -> BackupAction {
    BackupAction::Restore {
        on_demand_max: [None; 2],
        kms_key: None,
        point,
        target: target.to_owned(),
        capacity: None,
        enforce_capacity: false,
        global_indexes: IndexChoice::Without(true),
        local_indexes: IndexChoice::Without(true),
        vector_indexes: IndexChoice::Without(true),
    }
}

impl Operator {
    /// Never ends.
    async fn repeat(self, goal: Goal, step: impl AsyncFn(&Operator) -> Result<()>) {
        while self.state.borrow().open.contains_key(&goal) {
            self.host.sleep(PAUSE).await;
            let Restoring { now, starts_at, .. } = *self.state.borrow();
            if now >= starts_at
                && let Err(error) = step(&self).await
            {
                self.note(goal, error);
            }
        }
        std::future::pending().await
    }

    pub(super) async fn read(&self, source: &Source) -> Result<Reader> {
        Reader::prepare(|feeder| feeder.run(self.archive.clone(), source.clone(), |_| {})).await
    }

    pub(super) fn catalog(&self) -> Catalog {
        let own = Some((self.cluster.clone(), CLUSTER));
        Catalog { archive: self.archive.clone(), own, only: None }
    }

    /// Takes the next step towards a restored backup, with the DynamoDB API's calls.
    async fn back_up(&self) -> Result<()> {
        let catalog = self.catalog();
        let call = |action| catalog.serve(BackupCall::new(TABLE, action));
        let Some((id, _)) = self.state.borrow().backup.clone() else {
            let requested_at = self.state.borrow().now;
            let begun = call(BackupAction::Create("nightly".to_owned())).await?.backups.remove(0);
            self.state.borrow_mut().backup = Some((begun.id, requested_at));
            return Ok(());
        };
        let backup = self.archive.backup(Some(CLUSTER), &id).await.map_err(of_archive)?;
        let Some(time_micros) = backup.time_micros() else {
            let cluster = self.cluster.shards(CLUSTER);
            let secured = secure_backup(&self.archive, &cluster, &backup, BACKUP_PATIENCE).await;
            let (backup, recipe) = secured.map_err(of_archive)?;
            // Half of the pinned backups are restored through their pins.
            if backup.pinned_bytes.is_some() && self.host.random().is_multiple_of(2) {
                return Ok(());
            }
            let coordinator = self.cluster.coordinator(JobKind::Backup, TABLE, &id);
            let work = backup
                .pinned_bytes
                .map(|_| coordinator.work(&self.archive, CLUSTER, Owner::Backup(id)));
            return copy_backup(&self.archive, &backup, &recipe, work.as_ref())
                .await
                .map(drop)
                .map_err(of_archive);
        };
        let restore = restore_action(RestorePoint::Backup(id), FROM_BACKUP);
        match self.cluster.occupant(FROM_BACKUP).await? {
            Occupant::None => _ = call(restore).await?,
            Occupant::Restored(_) => {
                let tables = [(TABLE.to_owned(), self.scan(FROM_BACKUP).await?)].into();
                self.report(Restored { goal: Goal::Backup, time_micros, tables });
            }
            Occupant::Unfinished(_) | Occupant::Other => {}
        }
        Ok(())
    }

    /// As a node's worker does. Never ends.
    async fn run_restores(self) {
        let report = |_: &str, _: &Source, result: &Result<()>| {
            result.clone().unwrap_or_else(|error| self.note(Goal::Backup, error));
        };
        let read = async |source: &Source, _: &Job| self.read(source).await;
        run_restores(&self.cluster, (&self.archive, CLUSTER), read, report).await;
    }

    fn note(&self, goal: Goal, BackupError { fault, message, .. }: BackupError) {
        let mut state = self.state.borrow_mut();
        if fault == BackupFault::Corrupt {
            state.corruption = Some(message.clone());
        }
        state.open.entry(goal).and_modify(|last| *last = message);
    }

    async fn restore_all(&self) -> Result<()> {
        // Unlike a lost cluster, this one goes on creating and deleting that table, and it archives the restored ones.
        let known = self.archive.tables(Some(CLUSTER)).await.map_err(of_archive)?;
        let names = BTreeSet::from_iter(known.iter().map(|it| it.name().to_owned()));
        let skipped =
            names.into_iter().filter(|it| it == "passing" || it.starts_with(PREFIX)).collect();
        let selection =
            Selection { cluster: CLUSTER, when: When::Latest, skipped, prefix: PREFIX.to_owned() };
        let plan = selection.plan(&self.archive, &self.cluster, |_, _| {}).await?;
        if plan.tables.len() < 1 + usize::from(self.state.borrow().has_transactions) {
            return Err(BackupError::new(BackupFault::NotArchived, "a table has no base yet"));
        }
        if plan.tables.iter().any(|it| it.found.source.name.starts_with(PREFIX)) {
            return Err(BackupError::new(
                BackupFault::Unavailable,
                "a restored table has appeared",
            ));
        }
        let mut tables = BTreeMap::new();
        for table in &plan.tables {
            let source = &table.found.source;
            table.restore(&self.cluster, self.read(source), |_, _| {}).await?;
            tables.insert(source.name.clone(), self.scan(&table.name).await?);
        }
        self.report(Restored { goal: Goal::AllTables, time_micros: plan.time_micros, tables });
        Ok(())
    }

    pub(super) fn report(&self, restored: Restored) {
        let mut state = self.state.borrow_mut();
        state.open.remove(&restored.goal);
        state.unchecked.push(restored);
    }

    /// Reads a table with plain Scans, each offered to random shards until one serves it.
    pub(super) async fn scan(&self, name: &str) -> Result<Items> {
        let table = self.cluster.definition(name).await?.expect("it was restored").record;
        let (mut items, mut hash_first, mut after) = (Items::new(), 0, None::<Vec<u8>>);
        loop {
            let scan = ScanRequest {
                table: table.id.0,
                epoch: 0,
                hash_first,
                hash_last: u64::MAX,
                limit: 0,
                filter: None,
                projection: None,
                resume: after.as_deref(),
            };
            let shards = self.host.all_shards();
            let shard = shards[self.host.random() as usize % shards.len()];
            let sent = self.host.exchange(shard, |out, number| frame::append(out, number, &scan));
            let received = timeout(&*self.host, PAUSE, sent).await.and_then(|it| it.ok());
            let reply = received
                .map(|(kind, payload, cause)| Reply::decode(shard, (kind, &payload), cause));
            let Some(Ok(Reply::Page { bytes, resume, next_hash, .. })) = reply else {
                self.host.sleep(PAUSE / 50).await;
                continue;
            };
            let (mut rest, mut key) = (&bytes[..], KeyBuf::new());
            while let Some((length, tail)) = rest.split_first_chunk() {
                let item;
                (item, rest) = tail.split_at(u32::from_le_bytes(*length) as usize);
                // Only a forged item has no key.
                if table
                    .schema
                    .extract_from_item(&table.hash_seed, ItemRef::trusted(item), &mut key)
                    .is_ok()
                {
                    items.insert(key.as_bytes().to_vec(), item.to_vec());
                }
            }
            let Some(next) = resume.as_ref().map(|it| KeyRef::trusted(it).hash()).or(next_hash)
            else {
                return Ok(items);
            };
            (hash_first, after) = (next, resume);
        }
    }
}

impl World {
    /// Checks what was restored since the last look.
    pub(super) fn check_restored_tables(&mut self) -> std::result::Result<(), String> {
        let (Some(archiving), Some(table)) = (&self.archiving, &self.work.table) else {
            return Ok(());
        };
        let Some(mut state) = archiving.restoring.as_ref().map(|it| it.borrow_mut()) else {
            return Ok(());
        };
        state.now = self.now;
        let unchecked = std::mem::take(&mut state.unchecked);
        // A forged item may be in a base, or in a restored table.
        if self.agreement.expects_differences() {
            state.open.clear();
            return Ok(());
        }
        if let Some(message) = state.corruption.take() {
            return Err(format!("a restore reports corruption: {message}"));
        }
        for Restored { goal, time_micros, tables } in unchecked {
            let main = &tables[TABLE];
            if goal != Goal::Backup {
                let all = tables.values().flatten().map(|(key, item)| (&key[..], &item[..]));
                transactions::check_restored_together(all)
                    .map_err(|problem| format!("the restore of all tables gives {problem}"))?;
            } else if let Some((_, requested_at)) = state.backup {
                let names =
                    BTreeSet::from_iter(main.keys().map(|it| KeyRef::trusted(it).partition_key()));
                let is_due = |entry: &usize| {
                    self.work.ledger.there_since(*entry).is_some_and(|it| it < requested_at)
                };
                let mut due = (0..self.work.ledger.len()).filter(is_due);
                if let Some(entry) =
                    due.find(|it| !names.contains(items::entry_name(*it).as_bytes()))
                {
                    return Err(format!(
                        "the restored backup lacks the acknowledged ledger entry {entry}"
                    ));
                }
            }
            let mut totals = Totals::default();
            main.iter().for_each(|(key, item)| _ = totals.add(key, item));
            let found = Contents { items: totals.items, digest: totals.digest };
            let founded = table.partitions.iter().map(|partition| partition.group).collect();
            let expected = archiving.chosen.contents_at(&founded, time_micros);
            if found != expected {
                return Err(format!(
                    "the restore of {goal:?} has {found:?}, and the chosen history {expected:?}"
                ));
            }
            self.stats.restored_tables += tables.len() as u64;
        }
        Ok(())
    }
}
