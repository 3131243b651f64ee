//! A MemDS server's directory: the tables, and the partitions that each shard reports as their leader.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::ops::Range;

use forebay_core::ids::{GroupId, IdMap, TableId};
use forebay_core::item::ItemRef;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    AnswerState, ArchivedLookupRequest, ArchivedRoutesReply, LookupReply, Question, RouteAnswer,
    RoutesRequest,
};
use forebay_core::routing::{BoundaryQuery, PartitionRecord, RouteMap};
use forebay_core::table::TableRecord;

use super::list::{Differs, List};
use crate::admin::{ROUTES_PAGE, RouteDescription, RoutesPage};

/// Records in one answer. What comes behind them is "not yet": the frame would be too long.
const ANSWER_BYTES_MAX: usize = 8 << 20;
/// The system group has no table.
const SYSTEM: TableId = TableId(0);

#[derive(Debug)]
struct Table {
    record: Box<[u8]>,
    name: Box<str>,
    /// Who told of it last.
    by: Peer,
}

/// Table ids by name.
#[derive(Debug, Default)]
struct Names(HashMap<Box<[u8]>, TableId>);

impl Names {
    /// Removes a table's name, unless a newer table has it by now.
    fn remove(&mut self, id: TableId, table: Option<Table>) {
        if let Some(table) = table.filter(|table| self.0.get(table.name.as_bytes()) == Some(&id)) {
            self.0.remove(table.name.as_bytes());
        }
    }
}

#[derive(Debug, Default)]
struct Lists {
    partitions: List,
    tables: List,
}

/// All tables and routes that a MemDS server knows.
#[derive(Debug, Default)]
pub(super) struct Directory {
    map: RouteMap,
    tables: IdMap<TableId, Table>,
    names: Names,
    lists: BTreeMap<Peer, Lists>,
    /// Where each shard serves clients.
    addresses: IdMap<u32, SocketAddr>,
    /// A shard has told of all of them.
    knows_tables: bool,
    /// Records that are none, or not what they are said to be.
    pub(super) refused: u64,
}

impl Directory {
    pub(super) fn partitions(&self) -> usize {
        self.map.len()
    }

    pub(super) fn tables(&self) -> usize {
        self.tables.len()
    }

    /// Whether a shard has told of all tables, be it still the one that knows them or not.
    pub(super) fn knows_tables(&self) -> bool {
        self.knows_tables
    }

    /// Whether the shard's list is known.
    pub(super) fn is_whole(&self, peer: Peer) -> bool {
        self.lists.get(&peer).is_some_and(|lists| lists.partitions.is_whole())
    }

    /// Partitions that the shard says it leads.
    pub(super) fn led_by(&self, peer: Peer) -> usize {
        self.lists.get(&peer).map_or(0, |lists| lists.partitions.len())
    }

    /// The shard that leads the system group.
    pub(super) fn system_leader(&self) -> Option<Peer> {
        self.map.find(SYSTEM, &[])?.leader
    }

    /// What to ask a shard next.
    pub(super) fn question(&self, peer: Option<Peer>, nodes: u64, tables: bool) -> RoutesRequest {
        let lists = peer.and_then(|peer| self.lists.get(&peer));
        let list = lists.map(|lists| if tables { &lists.tables } else { &lists.partitions });
        list.map_or_else(
            || List::default().question(nodes, tables),
            |list| list.question(nodes, tables),
        )
    }

    /// Takes in where the shards are. Those that are there no more lead nothing.
    pub(super) fn set_addresses(&mut self, shards: impl Iterator<Item = (Peer, SocketAddr)>) {
        self.addresses = shards.map(|(peer, at)| (peer.0, at)).collect();
        let gone = self.lists.keys().copied().filter(|peer| !self.addresses.contains_key(&peer.0));
        for peer in gone.collect::<Vec<_>>() {
            let Directory { map, tables, lists, .. } = self;
            for group in lists.remove(&peer).expect("just seen").partitions.into_ids() {
                map.withdraw(peer, GroupId(group), |table| tables.contains_key(&table));
            }
        }
    }

    /// A shard tells of partitions that it leads.
    pub(super) fn update_partitions(
        &mut self,
        by: Peer,
        reply: &ArchivedRoutesReply<'_>,
    ) -> Result<(), Differs> {
        let Directory { map, tables, lists, refused, knows_tables, .. } = self;
        let knows_tables = *knows_tables;
        // Until all tables are known, any may be one.
        let keeps = |table| table == SYSTEM || !knows_tables || tables.contains_key(&table);
        lists.entry(by).or_default().partitions.take(reply, |id, record| {
            let Some(record) = record else { return map.withdraw(by, GroupId(id), keeps) };
            let Some(read) = PartitionRecord::from_bare_bytes(record).filter(|it| it.group.0 == id)
            else {
                return *refused += 1;
            };
            map.claim(by, record);
            // A replica without a leader has sent it, and serves eventually consistent reads.
            if read.ballot.0 == 0 {
                map.withdraw(by, read.group, keeps);
            }
        })?;
        Ok(())
    }

    /// A shard tells of tables. That counts only while it leads the system group.
    pub(super) fn update_tables(
        &mut self,
        by: Peer,
        reply: &ArchivedRoutesReply<'_>,
    ) -> Result<(), Differs> {
        if self.system_leader() != Some(by) {
            return Ok(());
        }
        let Directory { map, tables, names, lists, refused, .. } = self;
        let list = &mut lists.entry(by).or_default().tables;
        let is_new = list.take(reply, |id, record| {
            let id = TableId(id);
            let Some(record) = record else {
                if tables.get(&id).is_some_and(|table| table.by == by) {
                    names.remove(id, tables.remove(&id));
                    map.forget(id);
                }
                return;
            };
            let read =
                ItemRef::validate(record).ok().and_then(|item| TableRecord::from_item(item).ok());
            match read.filter(|read| read.id == id) {
                Some(read) => {
                    let name = read.name.into_boxed_str();
                    // A deleted table's stream table changes its name.
                    names.remove(id, tables.remove(&id));
                    names.0.insert(name.as_bytes().into(), id);
                    tables.insert(id, Table { record: record.into(), name, by });
                }
                None => *refused += 1,
            }
        })?;
        if is_new {
            // Tables that only a leader before it knew are gone.
            self.knows_tables = true;
            let gone = self.tables.iter().filter(|(_, table)| table.by != by);
            for id in gone.map(|(id, _)| *id).collect::<Vec<_>>() {
                self.names.remove(id, self.tables.remove(&id));
                self.map.forget(id);
            }
        }
        Ok(())
    }

    /// For operators: some partitions, in the order of their tables' numbers and their keys, from the one behind this
    /// place on.
    pub(super) fn describe(&self, name: Option<&str>, behind: Option<&str>) -> RoutesPage {
        let (table, key) = behind.and_then(|behind| behind.split_once('/')).unzip();
        let from = TableId(table.and_then(|table| table.parse().ok()).unwrap_or(0));
        let key = key.and_then(of_digits);
        let named =
            self.tables.iter().filter(|(_, table)| name.is_none_or(|name| *table.name == *name));
        let system = name.is_none().then_some(SYSTEM);
        let mut ids: Vec<TableId> =
            named.map(|(id, _)| *id).chain(system).filter(|id| *id >= from).collect();
        ids.sort_unstable();
        let mut page = RoutesPage::default();
        for id in ids {
            let behind = key.as_deref().filter(|_| id == from);
            for route in self.map.partitions(id, behind) {
                let record =
                    PartitionRecord::from_bare_bytes(route.record).expect("only records are kept");
                let leader = route.leader.and_then(|leader| self.addresses.get(&leader.0)).copied();
                let name = self.tables.get(&id).map(|table| table.name.to_string());
                page.routes.push(RouteDescription::of(&record, name, leader));
                if page.routes.len() == ROUTES_PAGE {
                    page.next = Some(format!("{}/{:?}", id.0, record.range.first()));
                    return page;
                }
            }
        }
        page
    }

    /// Answers questions in order, each with what is known of it. What is not is said to be unknown only by a server
    /// that `is_complete`.
    pub(super) fn answer(
        &self,
        request: &ArchivedLookupRequest<'_>,
        is_complete: bool,
        takes_references: bool,
        send: impl FnOnce(&LookupReply<'_>),
    ) {
        let absent = if is_complete { AnswerState::Unknown } else { AnswerState::NotYet };
        let Directory { map, tables, names, addresses, .. } = self;
        let mut records = Records {
            // A single result has nothing to refer to.
            takes_references: takes_references && request.questions.len() > 1,
            bytes: Vec::with_capacity(USUAL_RECORDS_BYTES),
            first: IdMap::default(),
        };
        let mut found = Vec::with_capacity(request.questions.len());
        for (index, question) in (0..).zip(request.questions.iter()) {
            if records.bytes.len() > ANSWER_BYTES_MAX {
                found.push((AnswerState::NotYet, RouteAnswer::NO_LEADER, 0..0, 0..0));
                continue;
            }
            let (mut id, mut key) = (TableId(question.table.to_native()), question.key.get());
            if id.0 == Question::BOUNDARIES {
                found.push((
                    AnswerState::Known,
                    RouteAnswer::NO_LEADER,
                    0..0,
                    records.add_boundaries(map, key),
                ));
                continue;
            }
            if id.0 == Question::BY_NAME {
                (id, key) = (names.0.get(key).copied().unwrap_or(id), &[]);
            }
            let table = tables.get(&id).map_or(0..0, |it| {
                records.add(index, &it.record, |to| to.extend_from_slice(&it.record))
            });
            let (mut state, mut leader, mut partition) = (absent, RouteAnswer::NO_LEADER, 0..0);
            if id != SYSTEM && (key.is_empty() || table.is_empty()) {
                state = if table.is_empty() { absent } else { AnswerState::Known };
            } else if let Some(route) = map.find(id, key) {
                let address = |peer: Peer| addresses.get(&peer.0).copied();
                partition = records.add(index, route.record, |to| {
                    PartitionRecord::locate(route.record, address, to)
                });
                state = AnswerState::Known;
                leader = route.leader.map_or(leader, |leader| leader.0);
            }
            found.push((state, leader, table, partition));
        }
        let answers = found.into_iter().map(|(state, leader, table, partition)| RouteAnswer {
            state: state as u8,
            leader,
            table: &records.bytes[table],
            partition: &records.bytes[partition],
        });
        send(&LookupReply { answers: answers.collect() });
    }
}

/// Space for the records of a table and a partition. Glibc's `malloc` serves this size from its thread cache.
const USUAL_RECORDS_BYTES: usize = 1000;

/// The records of one reply.
struct Records {
    takes_references: bool,
    bytes: Vec<u8>,
    /// The first result with each record, by the record's address in the directory.
    first: IdMap<u64, u16>,
}

impl Records {
    /// Adds the result of a [`BoundaryQuery`], and returns the range of its bytes. Boundaries are only hints, so they leave
    /// most of a reply to the routes.
    fn add_boundaries(&mut self, map: &RouteMap, query: &[u8]) -> Range<usize> {
        let begin = self.bytes.len();
        if let Some(query) = BoundaryQuery::parse(query).filter(|_| begin < ANSWER_BYTES_MAX / 4) {
            let range_of = |key: &[u8]| {
                Some(
                    PartitionRecord::from_bytes(map.find(TableId(query.table), key)?.record)?.range,
                )
            };
            query.answer(range_of, &mut self.bytes);
        }
        begin..self.bytes.len()
    }

    /// Adds a stored record to the result with this index, or a reference if an earlier result has it. Returns the range
    /// of its bytes.
    fn add(
        &mut self,
        index: u16,
        stored: &[u8],
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Range<usize> {
        let (begin, address) = (self.bytes.len(), stored.as_ptr().addr() as u64);
        match self.takes_references.then(|| *self.first.entry(address).or_insert(index)) {
            Some(first) if first < index => self.bytes.extend(first.to_le_bytes()),
            _ => encode(&mut self.bytes),
        }
        begin..self.bytes.len()
    }
}

/// The bytes that these hexadecimal digits stand for.
fn of_digits(digits: &str) -> Option<Vec<u8>> {
    let pairs = digits.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).ok());
    pairs.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect()
}
