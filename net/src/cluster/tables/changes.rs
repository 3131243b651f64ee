//! Creates and deletes tables on the shards that hold their partitions.
//!
//! ```text
//!   create ─► its partitions, some a turn ─► the table, CREATING ─► found ─► … made ─► ACTIVE ─► answer
//!   delete ─► the table, DELETING ─► drop ─► … gone ─► answer ─► no table ─► its partitions, some a turn
//! ```
//!
//! A large table's partitions are created (*founded*) in *parts*, a few at a time. Orders to other nodes can be
//! lost, so they are repeated until all shards have responded. A table is active when a majority of each group's
//! initial members exist. A deletion is acknowledged when no group can have a quorum any more, and the name is free
//! when all members are gone.
//!
//! A shard that has lost its WAL may have to decline its members. If a group can then have no majority, the creation is
//! cancelled: the table is deleted, and the client is told to create it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::key::KeyBuf;
use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::paxos::MemberId;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::{KeyRange, PartitionRecord};
use forebay_core::space::Claim;
use forebay_core::table::{
    Founder, KeySchema, RANGES_MAX, TableRecord, TableSettings, TableStatus, even_range,
    founded_by, partitions_a_range,
};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_core::version::ClusterVersion;

use crate::cluster::tables::catalog::{Catalog, Partitions, Table};
use crate::cluster::{Answer, Chosen, Context, Order, SLICE, SystemState, Write, system_key};

/// Partitions of one table at most, when created.
const PARTITIONS_MAX: u32 = 1 << 17;
/// The same while a table's item holds them.
const PARTITIONS_MAX_WHOLE: u32 = RANGES_MAX as u32;
/// Partitions that shards are asked for at a time, if they have items of their own.
const PART: usize = 16;
/// Parts of a table that shards are working on at a time.
const PARTS_AT_ONCE: usize = 16;
/// An order that was not answered is given again after this, and then twice as long each time, if nobody
/// waits for it.
const AGAIN_NANOS: u64 = 200 * Nanos::PER_MILLI;
const AGAIN_NANOS_MAX: u64 = 16 * AGAIN_NANOS;
/// Without a majority, a founder's response counts for so long, because the founder may lose its data meanwhile.
const RESPONSE_NANOS: u64 = Nanos::PER_SECOND;

/// A table as it was asked for.
#[derive(Debug)]
pub(crate) struct NewTable {
    pub(crate) name: String,
    pub(crate) schema: KeySchema,
    /// 0: one for each shard of a node.
    pub(crate) partitions: u32,
    pub(crate) created_unix_millis: u64,
}

/// A table whose partitions are being made up.
#[derive(Debug)]
pub(crate) struct Creation {
    pub(crate) record: TableRecord,
    pub(crate) settings: TableSettings,
    count: usize,
    partitions: Partitions,
    is_inline: bool,
}

/// When to ask again, for which part of which table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Nanos,
    table: TableId,
    part: GroupId,
}

/// Neighbouring partitions, known by the first one's group; or a whole table that is dropped.
#[derive(Debug, Default)]
struct Part {
    /// The place of the first one in the table, and how many they are.
    at: usize,
    len: usize,
    /// Shards that have not done theirs.
    waits_for: Vec<Peer>,
    /// Shards that never will.
    declined: Vec<Peer>,
    /// When all founders were last asked.
    asked_at: Nanos,
    /// Each group has a majority of its founders.
    enough: bool,
    pause_nanos: u64,
    again_at: Nanos,
}

/// A creation or deletion under way, or a founding that was not seen to the end.
#[derive(Debug)]
pub(crate) struct Change {
    /// Somebody waits for the answer.
    asked: bool,
    dropping: bool,
    /// The deletion ends a creation.
    is_cancelled: bool,
    /// The first partition that nobody was asked for yet.
    next: usize,
    parts: BTreeMap<GroupId, Part>,
    /// Those without enough members.
    lacking: usize,
    /// The end of the change is being logged, or was.
    finished: bool,
    /// Each founder's incarnation when it was first asked. None if an earlier leader may have asked.
    first_incarnations: Option<BTreeMap<Peer, u64>>,
}

impl Change {
    pub(crate) fn founding() -> Change {
        let parts = BTreeMap::new();
        Change {
            asked: false,
            dropping: false,
            is_cancelled: false,
            next: 0,
            parts,
            lacking: 0,
            finished: false,
            first_incarnations: None,
        }
    }

    pub(crate) fn dropping() -> Change {
        Change { dropping: true, ..Change::founding() }
    }
}

/// The creations and deletions that wait for shards.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) by_table: BTreeMap<TableId, Change>,
    /// Changes with orders to send.
    pub(crate) asking: VecDeque<TableId>,
    /// When to repeat which order.
    due: BTreeSet<Due>,
    /// Active tables whose groups may still lack some of their initial members.
    pub(crate) unfounded: VecDeque<TableId>,
}

impl Changes {
    pub(crate) fn is_busy(&self) -> bool {
        !self.asking.is_empty() || !self.unfounded.is_empty()
    }

    pub(crate) fn wake_at(&self) -> Option<Nanos> {
        self.due.first().map(|due| due.at)
    }

    /// Frees one slice. Returns true while more may remain.
    pub(crate) fn shed(&mut self) -> bool {
        (0..SLICE).all(|_| self.by_table.pop_last().is_some() | self.due.pop_last().is_some())
    }

    /// Gives the orders of a part to all who have not answered.
    fn order(&self, context: &mut Context, catalog: &Catalog, id: TableId, first: GroupId) {
        let (Some(change), Some(table)) = (self.by_table.get(&id), catalog.get(id)) else {
            return;
        };
        let Some(part) = change.parts.get(&first) else { return };
        if change.dropping {
            let drop = |to: &Peer| Order::Drop { to: *to, table: id };
            return context.orders.extend(part.waits_for.iter().map(drop));
        }
        let some = table.partitions.some(part.at, part.len);
        let description = Box::new(table.record.describe_some(some));
        let found = |to: &Peer| Order::Found { to: *to, part: description.clone() };
        context.orders.extend(part.waits_for.iter().map(found));
    }

    /// For an order to found the table's groups that is about to go to a shard whose incarnation is at least `heard`: no
    /// incarnation before the result got such an order. **Rule (identity).** A shard that has lost its WAL needs this proof.
    pub(crate) fn first_incarnation(&mut self, id: TableId, to: Peer, heard: u64) -> u64 {
        let first = self.by_table.get_mut(&id).and_then(|it| it.first_incarnations.as_mut());
        first.map_or(0, |first| *first.entry(to).or_insert(heard))
    }

    /// A split has made one partition more, in this place: what is being founded stands behind it, or has it
    /// within. It is founded by nobody.
    pub(crate) fn make_place(&mut self, id: TableId, place: usize) {
        let Some(change) = self.by_table.get_mut(&id) else { return };
        for part in change.parts.values_mut() {
            if part.at >= place {
                part.at += 1;
            } else if part.at + part.len > place {
                part.len += 1;
            }
        }
        change.next += usize::from(change.next >= place);
    }
}

/// The shards that the group begins on.
fn founders(record: &PartitionRecord) -> impl Iterator<Item = Peer> + '_ {
    let begins = record.members.slot == Slot(0);
    let members = record.members.configuration.members().iter().filter(move |_| begins);
    members.map(|member| member.peer)
}

/// The shards that found any of `len` partitions.
fn all_founders(table: &Table, at: usize, len: usize) -> Vec<Peer> {
    let mut peers: Vec<Peer> = table.partitions.some(at, len).flat_map(founders).collect();
    peers.sort_unstable();
    peers.dedup();
    peers
}

/// Whether each group has a majority of founders that have not declined, and that `counts` selects.
fn has_majorities(table: &Table, part: &Part, counts: impl Fn(&Peer) -> bool) -> bool {
    table.partitions.some(part.at, part.len).all(|partition| {
        let made = founders(partition)
            .filter(|peer| counts(peer) && !part.declined.contains(peer))
            .count();
        let all = founders(partition).count();
        made * 2 > all || all == 0
    })
}

impl SystemState {
    /// Partitions that a new table can have.
    pub(crate) fn partitions_max(&self) -> u32 {
        if self.context.writes_partitions() { PARTITIONS_MAX } else { PARTITIONS_MAX_WHOLE }
    }

    /// Begins to create a table, of a name that no other has.
    pub(crate) fn create(&mut self, new: NewTable) -> TableId {
        let id = TableId(self.context.random() | 1);
        self.audit.bind_creation(id, &new.name);
        let mut hash_seed = [0; 16];
        hash_seed[..8].copy_from_slice(&self.context.random().to_le_bytes());
        hash_seed[8..].copy_from_slice(&self.context.random().to_le_bytes());
        let record = TableRecord {
            id,
            name: new.name,
            schema: new.schema,
            hash_seed,
            status: TableStatus::Creating,
            created_unix_millis: new.created_unix_millis,
            founded: false,
            capacity: None,
        };
        let count = match new.partitions {
            0 => self.context.shard_count(),
            count => count as usize,
        };
        let (partitions, is_inline) = (Partitions::default(), !self.context.writes_partitions());
        let settings = TableSettings::default();
        self.creations.push_back(Creation { record, settings, count, partitions, is_inline });
        id
    }

    /// Makes up some partitions of a new table; after the last one it is known.
    pub(crate) fn create_some(&mut self) {
        let Some(mut creation) = self.creations.pop_front() else { return };
        for _ in 0..SLICE.min(creation.count - creation.partitions.len()) {
            let record = self.new_partition(&creation);
            self.known(&record);
            if !creation.is_inline {
                self.context.write_partition(&record, None);
            }
            creation.partitions.push(record);
        }
        if creation.partitions.len() < creation.count {
            return self.creations.push_front(creation);
        }
        let Creation { record, settings, mut partitions, is_inline, .. } = creation;
        assert!(partitions.settle(), "even ranges cover all hashes");
        let id = record.id;
        let logged = record.status;
        self.catalog.insert(Table {
            record: record.clone(),
            settings,
            partitions,
            logged,
            is_inline,
        });
        if is_inline {
            self.inline.insert(id);
        }
        let first_incarnations = Some(BTreeMap::new());
        self.changes
            .by_table
            .insert(id, Change { asked: true, first_incarnations, ..Change::founding() });
        self.write_table(&record, Some(Chosen::Creating(id)));
    }

    fn new_partition(&mut self, creation: &Creation) -> PartitionRecord {
        let index = creation.partitions.len();
        let group = GroupId(self.context.random() | 1);
        let (first, last) = even_range(index as u64, creation.count as u64);
        // Neighbours that are described as one range begin on the same shards.
        let place = index / partitions_a_range(creation.count);
        let mut members = if index.is_multiple_of(partitions_a_range(creation.count)) {
            self.placement.founders_beside(place, |peer| creation.partitions.members_on(peer))
        } else {
            let before = creation.partitions.get(index - 1).members.configuration.members();
            before.iter().map(|member| (member.peer, member.az)).collect()
        };
        let shard = members.first().map(|(peer, _)| peer.shard()).unwrap_or_default();
        if self.context.topology.is_none() {
            // A standalone shard names its member itself.
            members.clear();
        }
        let founder = |(peer, az)| Founder { id: MemberId(self.context.random() | 1), peer, az };
        let founders: Vec<Founder> = members.into_iter().map(founder).collect();
        PartitionRecord {
            table: creation.record.id,
            range: KeyRange::of_hashes(first, last),
            epoch: 1,
            group,
            ballot: Ballot(0),
            members: founded_by(&founders, shard).expect("members are placed by the same rules"),
            addresses: Vec::new(),
        }
    }

    /// Begins to delete a table, which is active.
    pub(crate) fn delete(&mut self, id: TableId) {
        let Some(table) = self.catalog.get_mut(id) else { return };
        table.record.status = TableStatus::Deleting;
        // Its settings may stem from a deleted table's.
        table.settings.history.is_drained = false;
        let record = table.record.clone();
        self.changes.by_table.insert(id, Change { asked: true, ..Change::dropping() });
        self.write_table(&record, Some(Chosen::Deleting(id)));
    }

    /// **Rule (free space).** A full disk rejects only new tables. Writes are logged in order, so any other that waited
    /// would block the deletion behind it.
    pub(crate) fn claim_of(&self, write: &Write) -> Claim {
        let creates = matches!(write.then, Some(Chosen::Creating(_)))
            || write.then.is_none() && self.begins(write.table);
        if creates || planted::has(Bug::RejectCatalogWhenFull) {
            Claim::Growth
        } else {
            Claim::Release
        }
    }

    /// The disk has no room for the item. If it begins a creation, that is given up, and the table is returned,
    /// whose caller is to be refused. Otherwise it is logged later.
    pub(crate) fn no_room(&mut self, write: Write) -> Option<TableId> {
        let id = write.table;
        match write.then {
            Some(Chosen::Creating(_)) => {
                self.changes.by_table.remove(&id);
                self.inline.remove(id);
                self.remove_table(id);
            }
            None if write.item.is_some() && self.begins(id) => {
                let is_it = |creation: &Creation| creation.record.id == id;
                if let Some(at) = self.creations.iter().position(is_it)
                    && let Some(creation) = self.creations.remove(at)
                {
                    self.leave(creation.partitions, creation.is_inline);
                }
                self.remove_table(id);
                self.changes.by_table.remove(&id);
            }
            _ => {
                self.context.write_later(write);
                return None;
            }
        }
        self.context.writes.retain(|write| write.table != id);
        Some(id)
    }

    fn remove_table(&mut self, id: TableId) {
        if let Some(table) = self.catalog.remove(id) {
            self.deriving.forget(id, &table.settings);
            self.archiving.note_table(id, false);
            self.leave(table.partitions, table.is_inline);
        }
    }

    /// Whether nothing of the table is known to be chosen yet.
    fn begins(&self, id: TableId) -> bool {
        let begins = |write: &Write| write.table == id && write.then == Some(Chosen::Creating(id));
        self.creations.iter().any(|creation| creation.record.id == id)
            || self.context.writes.iter().any(begins)
    }

    /// What was logged with a [`Write`] is chosen.
    pub(crate) fn chosen(&mut self, chosen: Chosen, now: Nanos) {
        match chosen {
            Chosen::Creating(id) => self.changes.asking.push_back(id),
            Chosen::Active(id) => {
                if let Some(table) = self.catalog.get_mut(id) {
                    table.record.status = TableStatus::Active;
                    self.deriving.note(id, &table.settings);
                    if crate::cluster::tables::capacity::has_notice(&table.record, &table.settings)
                    {
                        self.telling.begin(id, now);
                    }
                }
                self.answer(id);
                self.end_founding(id);
            }
            Chosen::Deleting(id) => self.drop_after_flush(id, now),
            Chosen::Retired(id) => self.answer(id),
            Chosen::Deleted(id) => {
                let is_replaced = self.is_replaced_home(id);
                self.answer(id);
                self.changes.by_table.remove(&id);
                self.inline.remove(id);
                self.remove_table(id);
                // Released Rust clients keep the old id until they find a new one.
                if is_replaced && self.named(HOME_TABLE).is_none() && !self.is_creating(HOME_TABLE)
                {
                    let _ = self.create_home(self.context.unix_millis(now));
                }
            }
            Chosen::Opened(id) => {
                self.open_members(id);
                self.catalog.closed.remove(&id);
                if let Some(table) = self.catalog.get(id) {
                    self.deriving.note(id, &table.settings);
                }
                self.telling.begin(id, now);
            }
            Chosen::Members(group, slot, epoch) => self.written(group, slot, epoch),
            Chosen::MembersOf(table) => self.inline_written(table),
            Chosen::Capacity(table) => self.telling.begin(table, now),
        }
    }

    pub(crate) fn answer(&mut self, id: TableId) {
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|change| change.asked) else {
            return;
        };
        change.asked = false;
        let is_cancelled = change.is_cancelled;
        if let Some(description) = self.describe(id) {
            self.answers.push(Answer { table: id, description, is_cancelled });
        }
    }

    /// Asks shards to found some parts, and once more those that have not answered.
    pub(crate) fn ask_some(&mut self, now: Nanos) {
        for _ in 0..SLICE {
            let Some(due) = self.changes.due.first().copied().filter(|due| due.at <= now) else {
                break;
            };
            self.changes.due.pop_first();
            self.ask_again(due, now);
        }
        while self.changes.asking.len() < PARTS_AT_ONCE
            && let Some(id) = self.changes.unfounded.pop_front()
        {
            let lacks =
                |table: &Table| table.record.status == TableStatus::Active && !table.record.founded;
            if self.catalog.get(id).is_some_and(lacks) && !self.changes.by_table.contains_key(&id) {
                self.changes.by_table.insert(id, Change { finished: true, ..Change::founding() });
                self.changes.asking.push_back(id);
            }
        }
        if let Some(id) = self.changes.asking.pop_front() {
            self.ask_next(id, now);
        }
    }

    /// Asks for the next part of a table.
    fn ask_next(&mut self, id: TableId, now: Nanos) {
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|change| !change.dropping)
        else {
            return;
        };
        let Some(table) = self.catalog.get(id) else { return };
        let open = if change.finished { change.parts.len() } else { change.lacking };
        let (at, count) = (change.next, table.partitions.len());
        if at == count || open >= PARTS_AT_ONCE {
            return;
        }
        let len = if table.is_inline && at == 0 { count } else { PART.min(count - at) };
        let waits_for = all_founders(table, at, len);
        let first = table.partitions.get(at).group;
        let (pause_nanos, again_at) = (AGAIN_NANOS, now + AGAIN_NANOS);
        let part =
            Part { at, len, waits_for, asked_at: now, pause_nanos, again_at, ..Part::default() };
        change.next = at + len;
        change.lacking += 1;
        change.parts.insert(first, part);
        self.changes.due.insert(Due { at: again_at, table: id, part: first });
        self.changes.order(&mut self.context, &self.catalog, id, first);
        self.changes.asking.push_back(id);
        self.look_at(id, first);
    }

    fn ask_again(&mut self, due: Due, now: Nanos) {
        let Due { at, table, part: first } = due;
        let gone: Vec<Peer> = self.changes.by_table.get(&table).map_or_else(Vec::new, |change| {
            let waits_for = change.parts.get(&first).into_iter().flat_map(|part| &part.waits_for);
            waits_for
                .copied()
                .filter(|peer| change.dropping && self.context.is_gone(*peer))
                .collect()
        });
        let Some(change) = self.changes.by_table.get_mut(&table) else { return };
        let Some(part) = change.parts.get_mut(&first).filter(|part| part.again_at == at) else {
            return;
        };
        part.waits_for.retain(|peer| !gone.contains(peer));
        let is_creating = !(change.dropping || change.finished || part.enough);
        if is_creating
            && now.since(part.asked_at) >= RESPONSE_NANOS
            && let Some(table) = self.catalog.get(table)
        {
            (part.waits_for, part.asked_at) = (all_founders(table, part.at, part.len), now);
        }
        part.again_at = now + part.pause_nanos;
        if part.enough {
            part.pause_nanos = (2 * part.pause_nanos).min(AGAIN_NANOS_MAX);
        }
        self.changes.due.insert(Due { at: part.again_at, ..due });
        self.changes.order(&mut self.context, &self.catalog, table, first);
        self.look_at(table, first);
    }

    /// A shard has done its part, which is the whole table if none is named.
    pub(crate) fn answered(
        &mut self,
        id: TableId,
        part: Option<GroupId>,
        from: Peer,
        dropped: bool,
    ) {
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|c| c.dropping == dropped)
        else {
            return;
        };
        let first = part.or_else(|| change.parts.keys().next().copied());
        let Some(first) = first else { return };
        let Some(part) = change.parts.get_mut(&first) else { return };
        part.waits_for.retain(|peer| *peer != from);
        self.look_at(id, first);
    }

    /// A shard will never create its members of the part.
    pub(crate) fn declined(&mut self, id: TableId, part: Option<GroupId>, from: Peer) {
        // In an active table, the other founders replace those members.
        if self.context.check_version(ClusterVersion::COMPLETENESS).is_ok()
            && let Some(change) = self.changes.by_table.get_mut(&id).filter(|it| !it.finished)
            && let Some(first) = part.or_else(|| change.parts.keys().next().copied())
            && let Some(part) =
                change.parts.get_mut(&first).filter(|it| !it.declined.contains(&from))
        {
            part.declined.push(from);
        }
        self.answered(id, part, from, false);
    }

    /// Deletes a table that is being created, if a group of the part can never have a quorum.
    fn cancel_if_hopeless(&mut self, id: TableId, first: GroupId) -> Option<()> {
        self.context.check_version(ClusterVersion::COMPLETENESS).ok()?;
        let change = self.changes.by_table.get(&id).filter(|it| !it.dropping && !it.finished)?;
        if has_majorities(self.catalog.get(id)?, change.parts.get(&first)?, |it| {
            !self.context.is_gone(*it)
        }) {
            return None;
        }
        let table = self.catalog.get_mut(id)?;
        let name = &table.record.name;
        tracing::warn!(
            "cancelling the creation of table {name}: too many of its nodes have lost data"
        );
        // The deletion must not wait for the archive, which cannot read such a group.
        table.settings.archive_disabled = true;
        self.delete(id);
        self.changes.by_table.get_mut(&id)?.is_cancelled = true;
        Some(())
    }

    /// What has become of a part.
    fn look_at(&mut self, id: TableId, first: GroupId) {
        if self.cancel_if_hopeless(id, first).is_some() {
            return;
        }
        let (Some(change), Some(table)) =
            (self.changes.by_table.get_mut(&id), self.catalog.get(id))
        else {
            return;
        };
        let Some(part) = change.parts.get_mut(&first) else { return };
        if change.dropping {
            return self.end_dropping(id);
        }
        if !part.enough && has_majorities(table, part, |peer| !part.waits_for.contains(peer)) {
            part.enough = true;
            change.lacking -= 1;
        }
        if part.waits_for.is_empty() {
            self.changes.due.remove(&Due { at: part.again_at, table: id, part: first });
            change.parts.remove(&first);
        }
        let count = table.partitions.len();
        if change.next < count && !self.changes.asking.contains(&id) {
            self.changes.asking.push_back(id);
        }
        if change.next == count && change.lacking == 0 && !change.finished {
            change.finished = true;
            let founded = change.parts.is_empty();
            let active =
                TableRecord { status: TableStatus::Active, founded, ..table.record.clone() };
            // In memory it is active when that is chosen.
            self.catalog.get_mut(id).expect("just found").record.founded = founded;
            return self.write_table(&active, Some(Chosen::Active(id)));
        }
        self.end_founding(id);
    }

    /// All members that the groups of an active table begin with exist, or never will.
    fn end_founding(&mut self, id: TableId) {
        let Some(table) = self.catalog.get_mut(id) else { return };
        let Some(change) = self.changes.by_table.get(&id) else { return };
        let is_asked = change.next == table.partitions.len() && change.parts.is_empty();
        if change.dropping || !is_asked || table.record.status != TableStatus::Active {
            return;
        }
        let is_news = !std::mem::replace(&mut table.record.founded, true) && !table.is_inline;
        let record = table.record.clone();
        self.changes.by_table.remove(&id);
        if is_news {
            self.write_table(&record, None);
        }
    }

    /// The members of the group have changed: whoever was to found it, and has not, never will.
    pub(crate) fn founders_replaced(&mut self, group: GroupId) {
        let Some((table, index)) = self.catalog.find(group) else { return };
        let id = table.record.id;
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|change| !change.dropping)
        else {
            return;
        };
        let has_it = |part: &Part| (part.at..part.at + part.len).contains(&index);
        let found = change.parts.iter_mut().find(|(_, part)| has_it(part));
        let Some((first, part)) = found.map(|(first, part)| (*first, part)) else { return };
        let some = || table.partitions.some(part.at, part.len).flat_map(founders);
        let left: Vec<Peer> =
            part.waits_for.iter().copied().filter(|peer| some().any(|it| it == *peer)).collect();
        part.waits_for = left;
        self.look_at(id, first);
    }

    /// Has all shards drop their members of a table's groups.
    pub(crate) fn begin_dropping(&mut self, id: TableId, now: Nanos) {
        let Some(table) = self.catalog.get(id) else { return };
        // Where a node is gone, its data went with it.
        let waits_for =
            table.partitions.holders().filter(|peer| !self.context.is_gone(*peer)).collect();
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|change| change.dropping)
        else {
            return;
        };
        let (pause_nanos, again_at) = (AGAIN_NANOS, now + AGAIN_NANOS);
        let part = Part { waits_for, pause_nanos, again_at, ..Part::default() };
        change.parts.insert(GroupId::SYSTEM, part);
        self.changes.due.insert(Due { at: again_at, table: id, part: GroupId::SYSTEM });
        self.changes.order(&mut self.context, &self.catalog, id, GroupId::SYSTEM);
        self.end_dropping(id);
    }

    fn end_dropping(&mut self, id: TableId) {
        let (Some(change), Some(table)) =
            (self.changes.by_table.get_mut(&id), self.catalog.get(id))
        else {
            return;
        };
        let Some(part) = change.parts.get(&GroupId::SYSTEM) else { return };
        let node = |peer: Peer| peer.0 / SHARDS_PER_NODE;
        if let Some(last) = part.waits_for.first().copied() {
            // A group has at most one vote on a node: alone it is no quorum.
            let others = table.partitions.holders().any(|peer| node(peer) != node(last));
            // The client of a cancelled creation needs the name to be free.
            if others
                && !change.is_cancelled
                && part.waits_for.iter().all(|peer| node(*peer) == node(last))
            {
                self.answer(id);
            }
            return;
        }
        self.changes.due.remove(&Due { at: part.again_at, table: id, part: GroupId::SYSTEM });
        if !std::mem::replace(&mut change.finished, true) {
            // Nothing is written to the item any more.
            self.inline.remove(id);
            let mut key = KeyBuf::new();
            system_key(&self.catalog.name_of(&table.record), &mut key);
            let then = Some(Chosen::Deleted(id));
            self.context.writes.push_back(Write { key, item: None, table: id, then, shows: true });
        }
    }
}
