//! Creates and deletes tables on the shards that hold their partitions.
//!
//! ```text
//!   create ─► its partitions, some a turn ─► the table, CREATING ─► found ─► … made ─► ACTIVE ─► answer
//!   delete ─► the table, DELETING ─► drop ─► … no quorum ─► retired ─► answer ─► … all gone ─► no table
//! ```
//!
//! A group's initial members are its *founders*, and creating them *founds* the group. A large table's partitions are
//! founded in batches called *parts*, a few parts at a time. Orders to other nodes can be lost, so they are repeated
//! until all shards have responded. A table is active when a majority of each group's initial members exist.
//!
//! **Rule (no wait for a minority).** A deletion does not wait for unreachable shards that hold only a minority of each
//! group's members. Once none of a deleted table's groups can have a quorum, the table is
//! [retired](crate::cluster::archive::retired), which frees its name for a new table. The table's record stays until
//! all shards with members have confirmed that they dropped them. Because the record stays, every later leader of the
//! system group repeats the drop order to a node that was absent.
//!
//! **Rule (name reuse).** A shard confirms a drop only when no leader's lease rests on its dropped members. So a group
//! without a quorum has no lease either, and serves no strong read under a name that is free.
//!
//! A shard that has lost its WAL may have to decline to create its members. It may have created them before the loss,
//! and a member that has forgotten its Paxos promises must never vote under the same id again. If a group can then have
//! no majority, the creation is cancelled: the table is deleted, and the client is told to create it again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use forebay_core::ids::{GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::Member;
use forebay_core::planted::{self, Bug};
use forebay_core::routing::PartitionRecord;
use forebay_core::table::{TableRecord, TableStatus};
use forebay_core::time::Nanos;

use crate::cluster::nodes::leadership;
use crate::cluster::tables::catalog::{Catalog, Table};
use crate::cluster::tables::creations::Creation;
use crate::cluster::tables::kept_streams;
use crate::cluster::{
    Answer, Chosen, Context, Order, Placement, SLICE, SystemState, Write, node_of,
};

/// The most partitions that one order to create members covers. The limit does not apply to a table in the old format,
/// whose item contains the records of all its partitions: such a table is created with one order to each shard.
const PART: usize = 16;
/// The most batches of one table's partitions (`Part`s) that are being created at a time.
const PARTS_AT_ONCE: usize = 16;
/// The most groups of a deleted table that one turn of the event loop checks for whether they can still have a quorum.
const CHECKED_AT_ONCE: usize = 256;
/// How long an order may be unanswered before it is repeated. Once each group in the order has a majority of its
/// initial members, the interval doubles with each repetition, up to `AGAIN_NANOS_MAX`.
const AGAIN_NANOS: u64 = 200 * Nanos::PER_MILLI;
const AGAIN_NANOS_MAX: u64 = 16 * AGAIN_NANOS;
/// How long a shard's confirmation that it has created its members stays valid, while some group of the same order
/// still lacks a majority. After this time all shards are asked again, because a shard may have lost its data since it
/// confirmed.
const RESPONSE_NANOS: u64 = Nanos::PER_SECOND;

/// A timer for repeating the order to create or drop one batch of a table's partitions (a `Part`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Nanos,
    table: TableId,
    part: GroupId,
}

/// A batch of adjacent partitions that are created with one order to each shard. It is identified by the group of its
/// first partition. A deletion has a single part for the entire table, whose key is the placeholder `GroupId::SYSTEM`.
#[derive(Debug, Default)]
struct Part {
    /// The index, within the table, of the part's first partition. `len` is the number of partitions in the part.
    at: usize,
    len: usize,
    /// The shards that have not confirmed the order.
    waits_for: Vec<Peer>,
    /// The shards that have declined the order to create their members, because they may have created them before they
    /// lost their WAL.
    declined: Vec<Peer>,
    /// When the order was last sent to all shards with initial members.
    asked_at: Nanos,
    /// Whether enough shards have confirmed the order. In a creation, enough means that each group has a majority of
    /// its initial members. In a deletion, it means that no group can have a quorum any more.
    enough: bool,
    pause_nanos: u64,
    again_at: Nanos,
}

/// The state of one table's creation or deletion. A creation is still tracked after the table has become active, while
/// its groups lack some of their initial members.
#[derive(Debug, Default)]
pub struct Change {
    /// Whether a client is waiting for the response to this creation or deletion.
    asked: bool,
    dropping: bool,
    /// Whether this deletion cancels a creation.
    is_cancelled: bool,
    /// In a creation, the index of the first partition for which no order was sent yet. In a deletion, the index of the
    /// first partition that may still have a quorum.
    next: usize,
    parts: BTreeMap<GroupId, Part>,
    /// The number of entries in `parts` in which some group still lacks a majority of its initial members.
    lacking: usize,
    /// Whether the write that ends the change has been queued.
    finished: bool,
    /// Each shard's incarnation (the restart counter of its WAL) when the shard was first ordered to create members of
    /// this table. None if an earlier leader of the system group may have sent such orders, so that these incarnations
    /// are unknown.
    first_incarnations: Option<BTreeMap<Peer, u64>>,
}

impl Change {
    pub(crate) fn founding() -> Change {
        Change::default()
    }

    pub(crate) fn dropping() -> Change {
        Change { dropping: true, ..Change::founding() }
    }
}

/// The creations and deletions that wait for shards.
#[derive(Debug, Default)]
pub struct Changes {
    pub by_table: BTreeMap<TableId, Change>,
    /// The tables whose creation or deletion has further partitions to process.
    pub(crate) asking: VecDeque<TableId>,
    /// The orders to repeat, sorted by their due times.
    due: BTreeSet<Due>,
    /// Active tables whose groups may still lack some of their initial members.
    pub(crate) unfounded: VecDeque<TableId>,
    /// For each shard, the deleted tables that it has yet to drop, and whose groups no longer have a quorum. A shard
    /// gets one drop order per retry interval, and one more after each confirmation. So an absent shard causes the same
    /// traffic however many tables are deleted meanwhile.
    undropped: BTreeMap<Peer, BTreeSet<TableId>>,
    remind_at: Nanos,
    answers: Vec<Answer>,
}

impl Changes {
    #[inline]
    pub fn is_busy(&self) -> bool {
        !self.asking.is_empty() || !self.unfounded.is_empty()
    }

    pub fn wake_at(&self) -> Option<Nanos> {
        let reminds = (!self.undropped.is_empty()).then_some(self.remind_at);
        self.due.first().map(|due| due.at).into_iter().chain(reminds).min()
    }

    /// Frees some of this state's entries, because freeing all at once would stall the shard. Returns true while more
    /// may remain.
    pub fn free_some(&mut self) -> bool {
        self.undropped.pop_last().is_some()
            | (0..SLICE).all(|_| self.by_table.pop_last().is_some() | self.due.pop_last().is_some())
    }

    /// Sends the create or drop order for one `Part` of the table to the shards that have not confirmed it. `first` is
    /// the part's key: the group of its first partition, or `GroupId::SYSTEM` in a deletion.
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

    /// Returns the earliest incarnation of the shard `to` that may have received an order to create this table's
    /// members, or 0 if that is unknown. An incarnation is a value of the shard's restart counter. The caller is about
    /// to send such an order, and knows that the shard's incarnation is at least `heard`. **Rule (identity).** A member
    /// that has lost its data must never be created again under the same id. So a shard that has lost its WAL creates
    /// the members only if the returned value shows that it received no such order before the loss.
    pub fn first_incarnation(&mut self, id: TableId, to: Peer, heard: u64) -> u64 {
        let first = self.by_table.get_mut(&id).and_then(|it| it.first_incarnations.as_mut());
        first.map_or(0, |first| *first.entry(to).or_insert(heard))
    }

    /// Adjusts the partition indexes in the table's pending orders, after a split has inserted a partition at the index
    /// `place`. The new partition needs no order, because the split creates its members.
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

    #[inline]
    pub fn take_answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.answers)
    }

    pub fn answer(&mut self, context: &Context, catalog: &Catalog, id: TableId) {
        let Some(change) = self.by_table.get_mut(&id).filter(|change| change.asked) else {
            return;
        };
        change.asked = false;
        let is_cancelled = change.is_cancelled;
        if let Some(description) = catalog.describe(context, id) {
            self.answers.push(Answer { table: id, description, is_cancelled });
        }
    }

    /// Orders all shards to drop their members of a table's groups.
    pub(crate) fn begin_dropping(
        &mut self,
        context: &mut Context,
        catalog: &Catalog,
        id: TableId,
        now: Nanos,
    ) {
        let Some(table) = catalog.get(id) else { return };
        // A removed node's data is gone, so it need not confirm.
        let waits_for = table.partitions.holders().filter(|it| !context.is_gone(*it)).collect();
        let Some(change) = self.by_table.get_mut(&id).filter(|it| it.dropping) else { return };
        let (pause_nanos, again_at) = (AGAIN_NANOS, now + AGAIN_NANOS);
        let part = Part { waits_for, pause_nanos, again_at, ..Part::default() };
        change.parts.insert(GroupId::SYSTEM, part);
        self.due.insert(Due { at: again_at, table: id, part: GroupId::SYSTEM });
        self.order(context, catalog, id, GroupId::SYSTEM);
        self.asking.push_back(id);
    }

    /// Advances a table's deletion. Once all shards have dropped their members, queues the removal of the table's
    /// record. Returns true at most once for a deletion: in the first call that finds that some members remain, but
    /// that none of the table's groups can have a quorum. The caller can then free the table's name.
    fn advance_drop(
        &mut self,
        context: &mut Context,
        catalog: &mut Catalog,
        placement: &mut Placement,
        id: TableId,
    ) -> bool {
        let (Some(change), Some(table)) = (self.by_table.get_mut(&id), catalog.get(id)) else {
            return false;
        };
        let Some(part) = change.parts.get_mut(&GroupId::SYSTEM) else { return false };
        let due = Due { at: part.again_at, table: id, part: GroupId::SYSTEM };
        if part.waits_for.is_empty() {
            self.due.remove(&due);
            if !std::mem::replace(&mut change.finished, true) {
                context.free_name(id, &catalog.name_of(&table.record), Chosen::Deleted(id));
            }
            return false;
        }
        if part.enough || planted::has(Bug::DeletionAwaitsAll) {
            return false;
        }
        for record in table.partitions.some(change.next, CHECKED_AT_ONCE) {
            if may_have_quorum(record, &part.waits_for) {
                return false;
            }
            // The group has no quorum left. Stop tracking it in `placement`, which would otherwise try to replace its
            // dropped members, and would make the drain of a node wait for it.
            placement.forget(record.group);
            change.next += 1;
        }
        if change.next < table.partitions.len() {
            self.asking.push_back(id);
            return false;
        }
        part.enough = true;
        self.due.remove(&due);
        if self.undropped.is_empty() {
            self.remind_at = due.at;
        }
        for peer in &part.waits_for {
            self.undropped.entry(*peer).or_default().insert(id);
        }
        true
    }

    /// Resends one drop order to each shard that still holds a deleted table whose groups have no quorum. Shards that
    /// were removed from the cluster get no order, because they will never confirm. For each removed shard, the
    /// function instead returns up to `SLICE` pairs of a table and that shard. The caller treats each pair as a
    /// confirmed drop.
    fn remind_holders(&mut self, context: &mut Context, now: Nanos) -> Vec<(TableId, Peer)> {
        let mut void = Vec::new();
        if self.undropped.is_empty() || now < self.remind_at {
            return void;
        }
        self.remind_at = now + AGAIN_NANOS;
        for (&to, tables) in &self.undropped {
            match context.is_gone(to) {
                true => void.extend(tables.iter().take(SLICE).map(|id| (*id, to))),
                false => {
                    context.orders.extend(tables.first().map(|&table| Order::Drop { to, table }))
                }
            }
        }
        void
    }

    /// Notes that the shard `from` has dropped the table. If `undropped` listed the table for that shard, sends the
    /// shard the drop order for the next table in that list.
    fn note_dropped(&mut self, context: &mut Context, id: TableId, from: Peer) {
        let Some(tables) = self.undropped.get_mut(&from) else { return };
        if !tables.remove(&id) {
            return;
        }
        let next = tables.range((Bound::Excluded(id), Bound::Unbounded)).next();
        context.orders.extend(next.map(|table| Order::Drop { to: from, table: *table }));
        if tables.is_empty() {
            self.undropped.remove(&from);
        }
    }
}

/// Whether the group might still have a quorum among its members on `shards`, which are the shards that have not
/// confirmed the drop. `shards` must be sorted. `record` may lack the group's latest membership change, so any two
/// members on different nodes count as a possible quorum.
fn may_have_quorum(record: &PartitionRecord, shards: &[Peer]) -> bool {
    let configuration = &record.members.configuration;
    let remains = |member: &Member| shards.binary_search(&member.peer).is_ok();
    let mut nodes =
        configuration.members().iter().filter(|it| remains(it)).map(|it| node_of(it.peer));
    let first = nodes.next();
    nodes.any(|node| Some(node) != first) || configuration.quorum_value(remains)
}

/// The shards of the group's initial members. Empty once the membership has changed.
fn founders(record: &PartitionRecord) -> impl Iterator<Item = Peer> + '_ {
    let begins = record.members.slot == Slot(0);
    let members = record.members.configuration.members().iter().filter(move |_| begins);
    members.map(|member| member.peer)
}

/// The shards that hold an initial member of any of the `len` partitions from the index `at` on.
fn all_founders(table: &Table, at: usize, len: usize) -> Vec<Peer> {
    let mut peers: Vec<Peer> = table.partitions.some(at, len).flat_map(founders).collect();
    peers.sort_unstable();
    peers.dedup();
    peers
}

/// Whether each group of `part` has a majority of its initial members on shards that count. A shard counts if `counts`
/// returns true for it, and it has not declined to create its members.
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
    /// Chooses the shards for the next `SLICE` partitions of a new table. Once all its partitions have shards, adds the
    /// table to the catalog.
    pub(crate) fn create_some(&mut self) {
        let Some(mut creation) = self.creations.queue.pop_front() else { return };
        for _ in 0..SLICE.min(creation.count - creation.partitions.len()) {
            let record = creation.new_partition(&mut self.context, &mut self.placement);
            self.catalog.register(&mut self.placement, &record);
            self.context.write_partition(&record, None);
            creation.partitions.push(record);
        }
        if creation.partitions.len() < creation.count {
            return self.creations.queue.push_front(creation);
        }
        let Creation { record, settings, mut partitions, .. } = creation;
        assert!(partitions.settle(), "even ranges cover all hashes");
        let id = record.id;
        let logged = record.status;
        let table = Table { record: record.clone(), settings, partitions, logged };
        self.catalog.insert(table);
        leadership::apply_zones(&self.context, &self.catalog, &mut self.placement);
        let first_incarnations = Some(BTreeMap::new());
        self.changes
            .by_table
            .insert(id, Change { asked: true, first_incarnations, ..Change::founding() });
        self.write_table(&record, Some(Chosen::Creating(id)));
    }

    /// Begins to delete an active table.
    pub fn delete(&mut self, id: TableId) {
        let keeps_stream = kept_streams::can_keep(self, id);
        let Some(table) = self.catalog.get_mut(id) else { return };
        table.settings.history.keeps_stream = keeps_stream;
        table.record.status = TableStatus::Deleting;
        // `is_drained` says that the deletion has nothing left to wait for. Clear it, because the settings may have
        // been copied from a deleted table.
        table.settings.history.is_drained = false;
        let record = table.record.clone();
        self.changes.by_table.insert(id, Change { asked: true, ..Change::dropping() });
        self.write_table(&record, Some(Chosen::Deleting(id)));
    }

    /// Handles a write that a full disk has rejected. If the write would create a table, cancels the creation and
    /// returns the table's id, so that the shard can fail the request. Any other write is queued again.
    pub fn no_room(&mut self, write: Write) -> Option<TableId> {
        let id = write.table;
        match write.then {
            Some(Chosen::Creating(_)) => {
                self.changes.by_table.remove(&id);
                self.remove_table(id);
            }
            None if write.item.is_some() && self.creations.begins(&self.context, id) => {
                let is_it = |creation: &Creation| creation.record.id == id;
                if let Some(at) = self.creations.queue.iter().position(is_it)
                    && let Some(creation) = self.creations.queue.remove(at)
                {
                    self.leftovers.queue.push_back(creation.partitions);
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
            self.kept_streams.remove(id, &table.settings);
            self.archiving.note_table(id, false);
            self.leftovers.queue.push_back(table.partitions);
        }
    }

    /// Continues the operation that has been waiting for a [`Write`], now that the write is chosen.
    pub fn chosen(&mut self, chosen: Chosen, now: Nanos) {
        match chosen {
            Chosen::Creating(id) => self.changes.asking.push_back(id),
            Chosen::Active(id) => {
                if let Some(table) = self.catalog.get_mut(id) {
                    table.record.status = TableStatus::Active;
                    self.deriving.note(id, &table.settings);
                    self.notices.begin_if_needed(&self.catalog, id, now);
                }
                self.changes.answer(&self.context, &self.catalog, id);
                self.end_founding(id);
            }
            Chosen::Deleting(id) => self.drop_after_flush(id, now),
            Chosen::Retired(id) => {
                self.changes.answer(&self.context, &self.catalog, id);
                if self.catalog.is_replaced_home(id) {
                    self.creations.recreate_home(&mut self.context, &self.catalog, now);
                }
            }
            Chosen::Deleted(id) => {
                let is_replaced = self.catalog.is_replaced_home(id);
                self.changes.answer(&self.context, &self.catalog, id);
                self.changes.by_table.remove(&id);
                self.remove_table(id);
                if is_replaced {
                    self.creations.recreate_home(&mut self.context, &self.catalog, now);
                }
            }
            Chosen::Opened(id) => {
                self.catalog.open_members(&mut self.context, id);
                self.catalog.closed.remove(&id);
                if let Some(table) = self.catalog.get(id) {
                    self.deriving.note(id, &table.settings);
                }
                self.notices.begin(id, now);
            }
            Chosen::Members(group, slot, epoch) => {
                self.catalog.record_chosen(&mut self.placement, group, slot, epoch)
            }
            Chosen::Capacity(table) => self.notices.begin(table, now),
            Chosen::Quotas => self.notices.begin_all(),
        }
    }

    /// Advances the creations and deletions of tables by a bounded amount of work: repeats the orders that have had no
    /// response, and sends the orders for further partitions.
    pub(crate) fn ask_some(&mut self, now: Nanos) {
        for _ in 0..SLICE {
            let Some(due) = self.changes.due.first().copied().filter(|due| due.at <= now) else {
                break;
            };
            self.changes.due.pop_first();
            self.ask_again(due, now);
        }
        for (id, peer) in self.changes.remind_holders(&mut self.context, now) {
            self.answered(id, None, peer, true);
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

    /// Sends the order for the next batch of a new table's partitions. For a deleted table, checks whether its next
    /// groups can still have a quorum.
    fn ask_next(&mut self, id: TableId, now: Nanos) {
        let Some(change) = self.changes.by_table.get_mut(&id) else { return };
        if change.dropping {
            return self.advance_part(id, GroupId::SYSTEM);
        }
        let Some(table) = self.catalog.get(id) else { return };
        let open = if change.finished { change.parts.len() } else { change.lacking };
        let (at, count) = (change.next, table.partitions.len());
        if at == count || open >= PARTS_AT_ONCE {
            return;
        }
        let len = PART.min(count - at);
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
        self.advance_part(id, first);
    }

    fn ask_again(&mut self, due: Due, now: Nanos) {
        let Due { at, table, part: first } = due;
        let Some(change) = self.changes.by_table.get_mut(&table) else { return };
        let Some(part) = change.parts.get_mut(&first).filter(|part| part.again_at == at) else {
            return;
        };
        part.waits_for.retain(|peer| !(change.dropping && self.context.is_gone(*peer)));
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
        self.advance_part(table, first);
    }

    /// Handles a shard's confirmation that it has created or, if `dropped` is set, dropped its members of a table.
    /// `part` is the first group that the order covered, or None if the order was for the entire table.
    pub fn answered(&mut self, id: TableId, part: Option<GroupId>, from: Peer, dropped: bool) {
        let Some(change) = self.changes.by_table.get_mut(&id).filter(|c| c.dropping == dropped)
        else {
            return;
        };
        let first = part.or_else(|| change.parts.keys().next().copied());
        let Some(first) = first else { return };
        let Some(part) = change.parts.get_mut(&first) else { return };
        part.waits_for.retain(|peer| *peer != from);
        self.changes.note_dropped(&mut self.context, id, from);
        self.advance_part(id, first);
    }

    /// Handles a shard's response that it will never create the members that an order asked for. `part` is the first
    /// group that the order covered, or None if the order was for the entire table.
    pub fn declined(&mut self, id: TableId, part: Option<GroupId>, from: Peer) {
        // Record that the shard has declined only while the table is being created. Once the table is active, each
        // group has a quorum, and the missing member is replaced like a lost one.
        if let Some(change) = self.changes.by_table.get_mut(&id).filter(|it| !it.finished)
            && let Some(first) = part.or_else(|| change.parts.keys().next().copied())
            && let Some(part) =
                change.parts.get_mut(&first).filter(|it| !it.declined.contains(&from))
        {
            part.declined.push(from);
        }
        self.answered(id, part, from, false);
    }

    /// Cancels a table's creation by deleting the table, if a group of the `Part` that begins with `first` can never
    /// have a quorum. Returns Some if the creation was cancelled.
    fn cancel_if_hopeless(&mut self, id: TableId, first: GroupId) -> Option<()> {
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
        // A deletion normally waits until the table's last writes are archived. This one must not, because the archive
        // cannot read from a group without a quorum.
        table.settings.archive_disabled = true;
        self.delete(id);
        self.changes.by_table.get_mut(&id)?.is_cancelled = true;
        Some(())
    }

    /// Advances a table's creation or deletion after the state of one batch of its partitions (a `Part`) has changed.
    /// `first` is the key that identifies the batch.
    fn advance_part(&mut self, id: TableId, first: GroupId) {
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
            let SystemState { changes, context, catalog, placement, .. } = self;
            if !changes.advance_drop(context, catalog, placement, id) || catalog.is_retired(id) {
                return;
            }
            // Record that the deletion has nothing left to wait for. Otherwise, if archiving is turned on meanwhile,
            // the next leader would wait for the archive to read groups that have no quorum.
            catalog.get_mut(id).expect("just found").settings.history.is_drained = true;
            return self.retire(id);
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
            // Update only `founded` in memory now, which says whether all initial members of the table's groups exist.
            // The table's status in memory becomes `Active` only when the write below is chosen.
            self.catalog.get_mut(id).expect("just found").record.founded = founded;
            return self.write_table(&active, Some(Chosen::Active(id)));
        }
        self.end_founding(id);
    }

    /// Stops tracking the creation of a table that is already active, once every initial member of its groups exists or
    /// is no longer expected.
    fn end_founding(&mut self, id: TableId) {
        let Some(table) = self.catalog.get_mut(id) else { return };
        let Some(change) = self.changes.by_table.get(&id) else { return };
        let is_asked = change.next == table.partitions.len() && change.parts.is_empty();
        if change.dropping || !is_asked || table.record.status != TableStatus::Active {
            return;
        }
        let is_changed = !std::mem::replace(&mut table.record.founded, true);
        let record = table.record.clone();
        self.changes.by_table.remove(&id);
        if is_changed {
            self.write_table(&record, None);
        }
    }

    /// Stops waiting for the initial members of a group whose membership has changed. Those that do not exist yet will
    /// never be created.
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
        part.waits_for.retain(|peer| some().any(|it| it == *peer));
        self.advance_part(id, first);
    }
}
