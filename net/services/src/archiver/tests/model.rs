//! A model cluster: one table on three nodes, whose partitions use the real [`Feed`], and the history of its writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::{ClusterId, Definition, LocalBoxFuture, Runtime, TableKey};
use forebay_core::archive::{ArchiveCommand, ArchiveState, ArchiverReport, BackupPlan, Board};
use forebay_core::changes::feed::{
    ArchiveRecord, Base, Feed, Head, RecordStamp, RunUpdate, StopReason, Times, UnloggedBase,
    push_record,
};
use forebay_core::digest::Digest;
use forebay_core::entry::Write;
use forebay_core::ids::{GroupId, Slot, TableId};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ChangeReply, ChangeRequest, ErrorCode, FeedCommand, FeedReply, FeedRequest, IDLE_MARGIN_MICROS,
    PartitionFeed, PartitionQueue, Standing, Survey, SurveyScope,
};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableSettings, TableStatus};
use forebay_core::time::Nanos;

use super::world::World;
use crate::archiver::Admin;
use crate::{CallError, Reply, Request, Transport};

pub(super) const NODES: u16 = 3;
pub(super) const TABLE: TableKey = TableKey { cluster: ClusterId([0xc1; 16]), id: 42 };
const HASH_SEED: [u8; 16] = [7; 16];
const COPY_ITEMS: usize = 5;

pub(super) type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

type Heads = BTreeMap<u64, Option<u64>>;

/// When a write takes effect, its key and item, which is empty for a delete.
type PastWrite = (u64, Vec<u8>, Vec<u8>);

pub(super) fn definition() -> Definition {
    let record = TableRecord {
        id: TableId(TABLE.id),
        name: "orders".into(),
        schema: KeySchema::partition_only("pk", KeyType::S),
        hash_seed: HASH_SEED,
        status: TableStatus::Active,
        created_unix_millis: 1,
        founded: true,
        capacity: None,
    };
    Definition { record, settings: TableSettings::default() }
}

pub(super) fn key(number: u64) -> Vec<u8> {
    let mut key = KeyBuf::new();
    key.set(&HASH_SEED, number.to_string().as_bytes(), &[]).unwrap();
    key.as_bytes().to_vec()
}

/// All tables but the main one are empty.
fn name_of(table: u64) -> String {
    if table == TABLE.id { "orders".into() } else { table.to_string() }
}

fn address(node: u16) -> SocketAddr {
    ([127, 0, 0, 1], node).into()
}

/// A key that a transaction has prepared to write.
struct Lock {
    transaction: u64,
    prepared_micros: u64,
    item: Vec<u8>,
    /// Once the transaction has committed.
    commit_micros: Option<u64>,
}

pub(super) struct Partition {
    /// What it lists as its table.
    pub(super) table: u64,
    group: u64,
    pub(super) leader: u16,
    pub(super) range: KeyRange,
    pub(super) feed: Feed,
    pub(super) rows: BTreeMap<u64, Vec<u8>>,
    pub(super) items: Contents,
    locks: BTreeMap<Vec<u8>, Lock>,
    slot: u64,
    checkpoint: Option<(Slot, Digest)>,
    recovered_micros: u64,
    /// A new leader has none.
    pub(super) unlogged_base: Option<UnloggedBase>,
    /// The items in the copies that it has logged.
    pub(super) logged_copies: usize,
}

impl Partition {
    fn new(group: u64, range: KeyRange, items: Contents) -> Partition {
        let (leader, (feed, rows, locks, checkpoint)) = (group as u16 % NODES, Default::default());
        Partition {
            table: TABLE.id,
            group,
            leader,
            range,
            feed,
            rows,
            items,
            locks,
            slot: 0,
            checkpoint,
            recovered_micros: 0,
            unlogged_base: None,
            logged_copies: 0,
        }
    }

    fn stamp(&mut self, world: &World) -> RecordStamp {
        self.slot += 1;
        let open_since_micros = self.locks.values().map(|lock| lock.prepared_micros).min();
        let times = Times { open_since_micros, commit_micros: None };
        RecordStamp { slot: Slot(self.slot), now_micros: world.next_micros(), times }
    }

    /// Returns the time of the write's entry.
    fn write(&mut self, world: &World, key: &[u8], item: &[u8], commit_micros: Option<u64>) -> u64 {
        if self.feed.is_over_budget() {
            self.stop(world, StopReason::Budget, false);
        }
        let (mut stamp, mut bytes) = (self.stamp(world), Vec::new());
        stamp.times.commit_micros = commit_micros;
        if self.feed.is_running() {
            let write = Write { key, item: Some(item).filter(|item| !item.is_empty()) };
            self.append(self.feed.write(stamp, write, &mut bytes));
        }
        apply(&mut self.items, key, item);
        stamp.now_micros
    }

    fn append(&mut self, record: ArchiveRecord<'_>) {
        self.feed.proposed(record);
        self.rows.insert(record.position(), record.bytes().to_vec());
        if let Some(control) = record.control() {
            self.rows = self.rows.split_off(&(control.state.trimmed + 1));
        }
    }

    fn log(&mut self, world: &World, control: &RunUpdate, items: &Contents) {
        let (stamp, mut bytes) = (self.stamp(world), Vec::new());
        let items = items.iter().map(|(key, item)| Write { key, item: Some(item) });
        let control = RunUpdate { recovered_micros: self.recovered_micros, ..control.clone() };
        self.append(self.feed.control(stamp, &control, items, &mut bytes));
    }

    fn raise(&mut self, world: &World, time_micros: u64) {
        let (stamp, mut bytes) = (self.stamp(world), Vec::new());
        let stamp = RecordStamp { now_micros: stamp.now_micros.max(time_micros), ..stamp };
        let tick = self.feed.tick(self.range.clone(), None);
        let tick = RunUpdate { recovered_micros: self.recovered_micros, ..tick };
        self.append(self.feed.control(stamp, &tick, [], &mut bytes));
    }

    pub(super) fn stop(&mut self, world: &World, reason: StopReason, discards: bool) {
        if self.feed.is_running() {
            self.log(
                world,
                &self.feed.stop(self.range.clone(), reason, discards),
                &Contents::new(),
            );
        }
    }

    pub(super) fn checkpoint(&mut self) {
        let digest = self.items.iter().map(|(key, item)| Digest::of(key, item)).sum();
        self.checkpoint = Some((Slot(self.slot), digest));
    }

    /// The slice of a base that follows the key `after`, and how far the base is with it.
    fn slice(&self, after: Vec<u8>) -> (Contents, Base) {
        let rest = self.items.range(after.clone()..).filter(|(key, _)| **key > after);
        let items = Contents::from_iter(
            rest.take(COPY_ITEMS).map(|(key, item)| (key.clone(), item.clone())),
        );
        let last = items.keys().nth(COPY_ITEMS - 1).cloned();
        (items, last.map_or(Base::Complete, Base::Copying))
    }

    fn read_base(&mut self, hash: u64, to: &mut Vec<u8>) -> Option<()> {
        let (run, range) = (self.feed.status()?, self.range.clone());
        if hash == 0 {
            self.unlogged_base = Some(UnloggedBase::begin(&run, range, to));
            return Some(());
        }
        let (items, reached) = self.slice(self.unlogged_base.as_ref()?.copied_key(&run, hash)?);
        let items = items.iter().map(|(key, item)| Write { key, item: Some(item) });
        self.unlogged_base.as_mut()?.copy(&run, range, (items, reached), to);
        Some(())
    }

    fn command(
        &mut self,
        world: &World,
        incarnation: u64,
        command: FeedCommand,
        records: &mut Vec<u8>,
    ) -> Option<()> {
        let (range, mut items) = (self.range.clone(), Contents::new());
        let own = self.feed.status().map(|it| it.state).filter(|it| it.incarnation == incarnation);
        let control = match (command, own) {
            (FeedCommand::Begin { budget_bytes }, None) => {
                self.feed.begin(range, incarnation, budget_bytes)?
            }
            (FeedCommand::Begin { .. }, _) | (_, None) => return None,
            (FeedCommand::Advance { position }, _) => {
                let trimmed = self.rows.get(&self.feed.next_trimmed(position, u64::MAX));
                let position_only =
                    Head { position: self.feed.next_trimmed(position, 0), ..Head::default() };
                let trimmed =
                    trimmed.map_or(position_only, |row| ArchiveRecord::trusted(row).head());
                self.feed.advance(range, position, trimmed)
            }
            (FeedCommand::Stop { discard }, _) => {
                self.feed.stop(range, StopReason::Requested, discard)
            }
            _ if !self.feed.is_running() => return None,
            (FeedCommand::Tick, _) => self.feed.tick(range, self.checkpoint),
            (FeedCommand::Raise { time_micros }, _) => {
                self.raise(world, time_micros);
                return Some(());
            }
            (FeedCommand::Copy, Some(state)) => {
                let Base::Copying(after) = state.base else { return Some(()) };
                let reached;
                (items, reached) = self.slice(after);
                self.logged_copies += items.len();
                self.feed.copy(range, reached)
            }
            (FeedCommand::ReadBase { hash }, _) => return self.read_base(hash, records),
            (FeedCommand::CompleteBase { hash }, _) => {
                let end = self.unlogged_base.take()?.end(&self.feed.status()?, hash)?;
                self.feed.base_stored(range, end)
            }
        };
        self.log(world, &control, &items);
        Some(())
    }

    fn standing(&self, now_micros: u64) -> Standing {
        Standing {
            group: self.group,
            until_micros: now_micros - IDLE_MARGIN_MICROS,
            range_hash: Standing::hash_of(&self.range),
            has_locks: !self.locks.is_empty(),
            checkpoint: self.checkpoint.map(|(slot, digest)| (slot.0, digest.0)),
        }
    }

    fn describe(&self) -> PartitionFeed {
        PartitionFeed {
            table: self.table,
            table_name: name_of(self.table),
            group: self.group,
            replicas: (0..NODES).filter(|node| *node != self.leader).map(address).collect(),
            feed: self.feed.status(),
        }
    }
}

pub(super) struct Model {
    world: Rc<World>,
    pub(super) partitions: RefCell<Vec<Partition>>,
    pub(super) definition: RefCell<Option<Definition>>,
    history: RefCell<Vec<PastWrite>>,
    /// This node's followers return other records than their leaders.
    pub(super) lying_node: Cell<Option<u16>>,
    /// How far each node's clock is ahead in its replies.
    pub(super) skew_micros: Cell<[i64; NODES as usize]>,
    /// The leaders report standings.
    pub(super) vouches: Cell<bool>,
    board: RefCell<Board>,
    archived: RefCell<BTreeMap<u64, Option<u64>>>,
    toggles: Cell<u64>,
    pub(super) reports: RefCell<Vec<ArchiverReport>>,
    pub(super) plans: RefCell<Vec<BackupPlan>>,
    /// The requests to shards, and the partitions in the replies to polls for changes.
    pub(super) work: Cell<u64>,
    /// Each node's different listings so far, as groups and heads. A serial is an index.
    listings: RefCell<[Vec<Heads>; NODES as usize]>,
}

impl Model {
    pub(super) fn new(world: Rc<World>) -> Model {
        let halves = [KeyRange::of_hashes(0, u64::MAX / 2), KeyRange::of_hashes(1 << 63, u64::MAX)];
        let partitions =
            (0..).zip(halves).map(|(group, range)| Partition::new(group, range, Contents::new()));
        Model {
            world,
            partitions: RefCell::new(partitions.collect()),
            definition: Some(definition()).into(),
            history: RefCell::default(),
            lying_node: Cell::default(),
            skew_micros: Cell::default(),
            vouches: Cell::default(),
            board: RefCell::default(),
            archived: RefCell::default(),
            toggles: Cell::default(),
            reports: RefCell::default(),
            plans: RefCell::default(),
            work: Cell::default(),
            listings: RefCell::default(),
        }
    }

    pub(super) fn add_empty_table(&self, table: u64) {
        let mut partitions = self.partitions.borrow_mut();
        let partition = Partition::new(partitions.len() as u64, KeyRange::ALL, Contents::new());
        partitions.push(Partition { table, ..partition });
    }

    /// Puts or deletes one of `keys` keys.
    pub(super) fn write(&self, keys: u64) {
        let (world, mut partitions) = (&*self.world, self.partitions.borrow_mut());
        let key = key(world.below(keys));
        let item = plain(world.random()).repeat(world.below(5) as usize);
        let partition = partitions.iter_mut().find(|it| it.range.contains(&key)).unwrap();
        if !partition.locks.contains_key(&key) {
            let time_micros = partition.write(world, &key, &item, None);
            self.history.borrow_mut().push((time_micros, key, item));
        }
    }

    /// Locks those of the keys that are free, for a new transaction. Returns its number.
    pub(super) fn prepare(&self, keys: impl IntoIterator<Item = Vec<u8>>) -> u64 {
        let (world, mut partitions) = (&*self.world, self.partitions.borrow_mut());
        let transaction = world.random();
        for key in keys {
            let item = plain(transaction).repeat(1 + world.below(3) as usize);
            let prepared_micros = world.next_micros();
            let partition = partitions.iter_mut().find(|it| it.range.contains(&key)).unwrap();
            let lock = Lock { transaction, prepared_micros, item, commit_micros: None };
            partition.locks.entry(key).or_insert(lock);
        }
        transaction
    }

    /// Commits a transaction at its home, which no partition learns yet. Returns the commit time.
    pub(super) fn decide(&self, transaction: u64) -> u64 {
        let (commit_micros, mut partitions) =
            (self.world.next_micros(), self.partitions.borrow_mut());
        let locks = partitions.iter_mut().flat_map(|partition| &mut partition.locks);
        for (key, lock) in locks.filter(|(_, lock)| lock.transaction == transaction) {
            lock.commit_micros = Some(commit_micros);
            self.history.borrow_mut().push((commit_micros, key.clone(), lock.item.clone()));
        }
        commit_micros
    }

    /// Removes one of the transaction's locks, and writes its item if it has committed. False if it has none left.
    pub(super) fn unlock_one(&self, transaction: u64) -> bool {
        self.partitions.borrow_mut().iter_mut().any(|partition| {
            let own = partition.locks.iter().find(|(_, lock)| lock.transaction == transaction);
            let Some((key, lock)) = own else { return false };
            let (key, item, commit_micros) = (key.clone(), lock.item.clone(), lock.commit_micros);
            if commit_micros.is_some() {
                partition.write(&self.world, &key, &item, commit_micros);
            }
            partition.locks.remove(&key).is_some()
        })
    }

    /// Logs a tick as a leader does whose clock shows this time.
    pub(super) fn raise(&self, index: usize, time_micros: u64) {
        self.partitions.borrow_mut()[index].raise(&self.world, time_micros);
    }

    /// Logs a write whose key has another table's hash.
    pub(super) fn log_foreign_key(&self) {
        let (partition, mut bytes) = (&mut self.partitions.borrow_mut()[0], Vec::new());
        let (stamp, write) =
            (partition.stamp(&self.world), Write { key: b"\0foreign\0\x01k", item: None });
        partition.append(partition.feed.write(stamp, write, &mut bytes));
    }

    /// Gives the upper half of a partition to a new group, unless it has locks.
    pub(super) fn split(&self, index: usize) {
        let mut partitions = self.partitions.borrow_mut();
        let (group, parent) = (partitions.len() as u64, &mut partitions[index]);
        if !parent.locks.is_empty() {
            return;
        }
        let (first, last) = parent.range.hashes();
        let middle = first.midpoint(last);
        let upper = parent.items.split_off(Separator::before_hash(middle + 1).as_bytes());
        let mut child = Partition::new(group, KeyRange::of_hashes(middle + 1, last), upper);
        child.recovered_micros = parent.recovered_micros;
        // The parent keeps its checkpoint, which is of the wider range.
        (parent.range, parent.slot) = (KeyRange::of_hashes(first, middle), parent.slot + 1);
        if let Some(inheritance) = parent.feed.inheritance() {
            let begin = Feed::inherit(child.range.clone(), GroupId(parent.group), inheritance);
            child.log(&self.world, &begin, &Contents::new());
        }
        partitions.push(child);
    }

    /// Continues a partition from a survivor with all its items, and returns the lost members as a cluster of their own.
    /// `recovered_micros` is 0 before cluster version 16. Unless it `had_feed`, the survivor has never seen a run.
    pub(super) fn recover(&self, index: usize, recovered_micros: u64, had_feed: bool) -> Model {
        let (lost, mut partitions) = (Model::new(self.world.clone()), self.partitions.borrow_mut());
        lost.vouches.set(self.vouches.get());
        // The other partitions have no quorum there.
        let absent = |it: &Partition| Partition {
            leader: NODES,
            ..Partition::new(it.group, it.range.clone(), Contents::new())
        };
        lost.partitions.replace(partitions.iter().map(absent).collect());
        let Partition { group, range, items, feed, slot, .. } = &partitions[index];
        let head = feed.status().unwrap().head;
        let survivor = Partition {
            feed: if had_feed { Feed::recovered(head, head) } else { Feed::default() },
            slot: *slot,
            recovered_micros,
            ..Partition::new(*group, range.clone(), items.clone())
        };
        lost.partitions.borrow_mut()[index] = std::mem::replace(&mut partitions[index], survivor);
        lost
    }

    pub(super) fn set_archive_disabled(&self, is_disabled: bool) {
        self.toggles.set(self.toggles.get() + 1);
        self.definition.borrow_mut().as_mut().unwrap().settings.archive_disabled = is_disabled;
    }

    pub(super) fn contents_at(&self, time_micros: u64) -> Contents {
        let (history, mut contents) = (self.history.borrow(), Contents::new());
        for (_, key, item) in history.iter().take_while(|(time, ..)| *time <= time_micros) {
            apply(&mut contents, key, item);
        }
        contents
    }

    fn survey(&self, node: u16, led: &[&Partition], scope: SurveyScope, reply: &mut FeedReply) {
        let heads: Heads =
            led.iter().map(|it| (it.group, it.feed.status().map(|it| it.head.hash))).collect();
        let listings = &mut self.listings.borrow_mut()[usize::from(node)];
        if listings.last() != Some(&heads) {
            listings.push(heads.clone());
        }
        let mut survey = Survey { serial: Some(listings.len() as u64 - 1), ..Survey::default() };
        let mut led = led.to_vec();
        if let SurveyScope::Since(serial) = scope {
            let known = &listings[serial as usize];
            survey.serial.take_if(|_| known.keys().any(|group| !heads.contains_key(group)));
            led.retain(|it| known.get(&it.group) != heads.get(&it.group));
            self.work.set(self.work.get() + led.len() as u64);
        } else if scope == SurveyScope::Standings && self.vouches.get() {
            survey.standings = led.iter().map(|it| it.standing(reply.now_micros)).collect();
        }
        reply.partitions = led.iter().map(|it| it.describe()).collect();
        reply.records = serde_json::to_vec(&survey).unwrap();
    }

    /// Any change of the main table counts as a new leader, which has all tables looked up.
    fn archive_state(&self, command: ArchiveCommand) -> ArchiveState {
        let mut state = ArchiveState::default();
        match command {
            ArchiveCommand::Plans(_) => {
                (state.plans, state.expiry_micros) =
                    (self.plans.borrow().clone(), Some(self.world.now_micros()))
            }
            ArchiveCommand::Definitions { known: (0, 0), after } => {
                let definition = self.definition.borrow().clone().filter(|_| after < TABLE.id);
                state.definitions.extend(definition.map(|it| (TABLE.id, Some(it.to_bytes()))));
            }
            ArchiveCommand::Describe
            | ArchiveCommand::Definitions { after: u64::MAX, .. }
            | ArchiveCommand::Holds(_)
            | ArchiveCommand::Flushed { .. } => {}
            ArchiveCommand::Board(call) => {
                state.board = self
                    .board
                    .borrow_mut()
                    .call(call, Nanos(self.world.elapsed().as_nanos() as u64));
                return state;
            }
            ArchiveCommand::Remember { changes, .. } => {
                self.archived.borrow_mut().extend(changes);
                state.archived.extend(
                    self.archived.borrow().iter().filter_map(|(id, it)| Some((*id, (*it)?))),
                );
            }
            other => panic!("the archiver has sent {other:?}"),
        }
        let bytes = self.definition.borrow().as_ref().map(Definition::to_bytes).unwrap_or_default();
        let generation = Some((Digest::of(&bytes, &self.toggles.get().to_le_bytes()).0 as u64, 0));
        ArchiveState { generation, reports: self.reports.borrow().clone(), ..state }
    }

    fn serve(&self, node: u16, request: FeedRequest) -> Option<FeedReply> {
        let mut partitions = self.partitions.borrow_mut();
        let now_micros = self
            .world
            .now_micros()
            .saturating_add_signed(self.skew_micros.get()[usize::from(node)]);
        let mut reply = FeedReply { now_micros, ..FeedReply::default() };
        match request {
            FeedRequest::List | FeedRequest::ListFrom { .. } => {
                let led = partitions.iter().filter(|it| it.leader == node);
                reply.partitions = led.map(Partition::describe).collect();
            }
            FeedRequest::Survey { scope, .. } => {
                let led: Vec<_> = partitions.iter().filter(|it| it.leader == node).collect();
                self.survey(node, &led, scope, &mut reply);
            }
            FeedRequest::Read { group, position, bytes_max } => {
                let partition = partitions.get(group as usize)?;
                for row in (position..).map_while(|position| partition.rows.get(&position)) {
                    let mut row = row.clone();
                    row[9] ^=
                        u8::from(self.lying_node.get() == Some(node) && partition.leader != node);
                    push_record(&row, &mut reply.records);
                    if reply.records.len() >= bytes_max as usize {
                        break;
                    }
                }
            }
            FeedRequest::Command { group, incarnation, command } => {
                let partition =
                    partitions.get_mut(group as usize).filter(|it| it.leader == node)?;
                partition.command(&self.world, incarnation, command, &mut reply.records)?;
                reply.partitions.push(partition.describe());
            }
        }
        Some(reply)
    }
}

fn apply(contents: &mut Contents, key: &[u8], item: &[u8]) {
    match item {
        [] => contents.remove(key),
        item => contents.insert(key.to_vec(), item.to_vec()),
    };
}

/// A pump's view of the model.
pub(super) struct Client {
    pub(super) model: Rc<Model>,
    pub(super) nodes: Vec<u16>,
}

impl Transport for Client {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.nodes.iter().copied().map(address).collect()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        (0..NODES).map(address).collect()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        let serve = async move {
            self.model.work.set(self.model.work.get() + 1);
            let reply = match request {
                Request::Feed(request) => self
                    .model
                    .serve(shard.port(), *request)
                    .map(Reply::Feed)
                    .ok_or(ErrorCode::NotLeader),
                Request::Admin(json) if json.starts_with(br#"{"restore""#) => {
                    let state = forebay_dynamodb::restore::RestoreState::default();
                    Ok(Reply::Admin(
                        serde_json::json!({ "restore": state }).to_string().into_bytes(),
                    ))
                }
                Request::Admin(json) => {
                    let Admin::Archive(command) = serde_json::from_slice(json).unwrap();
                    Ok(Reply::Admin(
                        serde_json::to_vec(&Admin::Archive(self.model.archive_state(command)))
                            .unwrap(),
                    ))
                }
                Request::Settings(name) if name.parse::<u64>().is_ok() => {
                    let mut empty = definition();
                    (empty.record.id, empty.record.name) =
                        (TableId(name.parse().unwrap()), name.into());
                    Ok(Reply::Settings(empty.to_bytes()))
                }
                Request::Settings(_) => {
                    let bytes = self.model.definition.borrow().as_ref().map(Definition::to_bytes);
                    bytes.map(Reply::Settings).ok_or(ErrorCode::UnknownTable)
                }
                Request::Change(ChangeRequest::ListFrom { .. }) => {
                    let all = self.model.partitions.borrow();
                    let led = all.iter().filter(|it| address(it.leader) == shard).map(|it| {
                        PartitionQueue {
                            table: it.table,
                            table_name: String::new(),
                            group: it.group,
                            first: it.range.first().as_bytes().to_vec(),
                            end: it.range.end().map(|end| end.as_bytes().to_vec()),
                            status: None,
                            is_heir: false,
                        }
                    });
                    Ok(Reply::Change(ChangeReply {
                        partitions: led.collect(),
                        ..ChangeReply::default()
                    }))
                }
                other => panic!("the archiver has sent {other:?}"),
            };
            reply.map_err(|code| CallError::new(code, code.name()))
        };
        Box::pin(async move {
            match self.model.world.request(serve).await {
                Some(reply) => reply,
                None => std::future::pending().await,
            }
        })
    }
}

/// Bytes that do not begin like a global table's versioned value, as no item does.
fn plain(random: u64) -> [u8; 8] {
    (random & !0x80).to_le_bytes()
}
