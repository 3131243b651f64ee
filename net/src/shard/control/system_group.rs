//! Drives the system group's [state machine](crate::cluster) on the shard that leads it, and handles
//! table requests.
//!
//! ```text
//!   client ─ CreateTable ─► SystemState ─► partitions, then the table as CREATING: logged, chosen
//!                             ├─ CreatePartitions ─► shard n: groups created, durable
//!                             ◄─ PartitionsCreated ─┘
//!                           the table as ACTIVE: logged, chosen ─► response
//! ```
//!
//! The system group's members are always on shard 0 of their nodes. In a cluster, its leader sends
//! a [`TableStep`](forebay_core::message::peer::TableStep) to every shard that founds one of the
//! table's groups.
//!
//! Every step is idempotent. A new leader loads the group's items and continues, and a shard that
//! has already done its part only confirms again. Each group stores its table's description in its
//! own shard's catalog, so item requests depend on no other shard.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use forebay_core::derived;
use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::item::{ItemRef, Value};
use forebay_core::message::compat::TABLES_LOADING;
use forebay_core::message::{
    ArchivedCreateTableRequest, ArchivedDeleteTableRequest, ArchivedDescribeTableRequest,
    ArchivedListTablesRequest, ErrorCode, ListTablesReply, TableReply,
};
use forebay_core::routing::KeyRange;
use forebay_core::table::{
    KeyAttribute, KeySchema, KeyType, NODES_ATTRIBUTE, TableDescription, TableStatus,
    validate_table_name,
};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_storage::store::{GroupOrdinal, PageId, RangeEnd, Visit};

use super::Control;
use super::table_changes::{Dropping, Step};
use crate::audit::Verdict;
use crate::cluster::{
    Answer, Begin, CLOSED, DEAD_AFTER_NANOS, Malformed, NewTable, NotStored, Order, SystemState,
    Topology, audit_end, exact_range,
};
use crate::partition::Mark;
use crate::recover::is_unreleased_in;
use crate::refusal::Refusal;
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::request::waiting::{Request, Then, Wait};
use crate::shard::{Caller, Unreadable};

/// Names in one ListTables page at most.
const LIST_TABLES_MAX: u32 = 100;
/// Partitions whose descriptions are read from the system group in one turn.
const READ_AT_ONCE: usize = 32;
/// The interval between attempts to read a corrupt page, which a peer may repair.
const DAMAGED_NANOS: u64 = Nanos::PER_SECOND;

/// A shard's member of the system group, and the state machine while that member leads.
#[derive(Debug)]
pub(in crate::shard) struct System {
    pub(in crate::shard) group: Option<GroupOrdinal>,
    /// The state machine, while this shard leads the group.
    lead: Option<Box<SystemState>>,
    /// The state machines of earlier terms. They are freed a little per turn.
    former: Vec<SystemState>,
    /// The last key that was loaded in this term.
    read_upto: Vec<u8>,
    /// All keys are loaded.
    is_read: bool,
    load_waits: Option<PageId>,
    /// After a corrupt page, loading resumes no earlier than this.
    read_at: Nanos,
    /// The last write to a table's record. Responses about tables must wait for it.
    last_write: Option<Mark>,
    /// Orders for which the store had no space. They are retried in every turn.
    pub(in crate::shard) again: VecDeque<ShardMessage>,
    /// Tables whose groups are being dropped, and whether that is waiting for space in the store.
    pub(super) dropping: BTreeMap<TableId, Dropping>,
    pub(super) dropping_waits: bool,
    /// The node list in the system group, which may be newer than this shard's topology.
    pub(in crate::shard) nodes: Option<Topology>,
    /// A node list that is proposed but not chosen yet.
    pub(super) writing_nodes: Option<Topology>,
    /// How long a node may be unreachable before its replicas are replaced.
    pub(in crate::shard) replace_after_nanos: u64,
    /// See [`Shard::set_rebuild_after`](crate::shard::Shard::set_rebuild_after).
    pub(in crate::shard) rebuild_after_nanos: Option<u64>,
    /// Whether replicas and leaders are rebalanced automatically.
    pub(in crate::shard) balances: bool,
    /// Divides the delays before rebalancing.
    pub(in crate::shard) haste: u64,
    pub(in crate::shard) encryption: crate::replication::NodeEncryption,
    random_seed: u64,
}

impl System {
    pub(in crate::shard) fn new(random_seed: u64) -> System {
        System {
            group: None,
            lead: None,
            former: Vec::new(),
            read_upto: Vec::new(),
            is_read: false,
            load_waits: None,
            read_at: Nanos(0),
            last_write: None,
            again: VecDeque::new(),
            dropping: BTreeMap::new(),
            dropping_waits: false,
            nodes: None,
            writing_nodes: None,
            replace_after_nanos: DEAD_AFTER_NANOS,
            rebuild_after_nanos: None,
            balances: false,
            haste: 1,
            encryption: Default::default(),
            random_seed,
        }
    }

    /// Discards the state machine when leadership is won or lost, because its tables may be
    /// outdated.
    pub(in crate::shard) fn forget(&mut self) {
        self.former.extend(self.lead.take().map(|lead| *lead));
        self.read_upto.clear();
        (self.is_read, self.load_waits, self.last_write) = (false, None, None);
        (self.nodes, self.writing_nodes, self.read_at) = (None, None, Nanos(0));
    }

    /// The state machine, if this shard leads the system group and has finished loading.
    pub(in crate::shard) fn leader(&self) -> Option<&SystemState> {
        self.lead.as_deref().filter(|lead| !lead.is_loading())
    }

    /// The mutable form of [`System::leader`].
    pub(super) fn leader_mut(&mut self) -> Option<&mut SystemState> {
        self.lead.as_deref_mut().filter(|lead| !lead.is_loading())
    }

    /// The state machine, even while it is still loading.
    pub(in crate::shard) fn lead_mut(&mut self) -> Option<&mut SystemState> {
        self.lead.as_deref_mut()
    }

    /// Whether this shard leads, and all its writes that requests can see are chosen.
    pub(super) fn is_chosen(&self, groups: &Groups) -> bool {
        self.leader().is_some_and(|lead| !lead.context.has_writes())
            && self.last_write.is_none_or(|last| groups.is_settled(last))
    }

    fn is_busy(&self, now: Nanos) -> bool {
        let lead = self.lead.as_deref();
        let reads = self.load_waits.is_none() && self.read_at <= now;
        let drops = !self.dropping.is_empty() && !self.dropping_waits;
        lead.is_some_and(|lead| lead.is_busy() || (reads && lead.is_loading()))
            || drops
            || !self.former.is_empty()
    }

    fn begin_lead(&mut self, groups: &Groups, group: GroupOrdinal) -> SystemState {
        let replication = groups.replication.as_deref();
        let begin = Begin {
            ballot: replication.map(|replication| replication.ballot(group)).unwrap_or_default(),
            random_seed: self.random_seed,
            shards: groups.context.ports.len(),
            topology: replication.and_then(|replication| replication.topology()).cloned(),
            replace_after_nanos: self.replace_after_nanos,
            balances: self.balances,
            unix_millis_at_zero: groups.context.unix_millis_at_zero,
        };
        // The next term must generate different ids.
        self.random_seed = self.random_seed.wrapping_mul(0x5851_f42d_4c95_7f2d) | 1;
        let mut lead = SystemState::new(begin);
        lead.placement.hasten(self.haste);
        lead.credentials.node = self.encryption.clone();
        if let Some(replication) = replication {
            let peers = replication.members_of(group).map(|member| member.peer);
            lead.placement.absences.rebuild_after_nanos = self.rebuild_after_nanos;
            lead.placement.know(GroupId::SYSTEM, ShardId(0), peers);
        }
        lead
    }

    /// Whether this shard of a cluster lacks the lease of the system group.
    fn has_lapsed(&self, groups: &Groups, now: Nanos) -> bool {
        let system = groups.cluster().zip(self.group);
        system.is_some_and(|(replication, group)| !replication.holds_lease(group, now))
    }

    /// Whether there is more to do at once for the system group.
    pub(in crate::shard) fn has_work(&self, groups: &Groups, now: Nanos) -> bool {
        !groups.stopping && groups.store.failure().is_none() && self.is_busy(now)
    }

    /// Proposes the state machine's pending writes while the store has space.
    pub(super) fn propose_writes(&mut self, groups: &mut Groups, requests: &mut Requests) {
        let Some(group) = self.group else { return };
        self.leader_mut().into_iter().for_each(|lead| lead.audit.bind_request(&lead.context));
        while let Some(write) = self.leader_mut().and_then(|lead| lead.context.next_write()) {
            let claim = self.leader().map(|lead| lead.claim_of(&write)).unwrap_or_default();
            let item = write.item.as_deref();
            let stamped = self.leader().and_then(|lead| lead.audit.stamp(&write.key, item?));
            let begun = groups.claiming(claim, |groups| {
                groups.propose_row(group, write.key.as_bytes(), stamped.as_deref().or(item))
            });
            let Some(lead) = self.leader_mut() else { return };
            let refusal = match begun {
                Ok(Some(mark)) => {
                    lead.audit.proposed(&mut lead.context, &write.key);
                    if write.shows {
                        self.last_write = Some(mark);
                    }
                    if let Some(then) = write.then {
                        requests.step_later(mark, Step::Chosen(then));
                    }
                    continue;
                }
                Err(refusal) if refusal.code == ErrorCode::DiskFull => refusal,
                // There is no space right now, or another shard is about to lead and will
                // continue.
                Ok(None) | Err(_) => return lead.context.write_later(write),
            };
            let Some(table) = lead.no_room(write) else { return };
            if let Some(record) = lead.audit.unbind(table) {
                requests.record(record.refused(Verdict::Failed, &refusal.message));
            }
            requests.fail_queue(Wait::Table(table), &refusal, &refusal);
        }
    }
}

pub(super) fn no_space_for_records() -> Refusal {
    Refusal::constant(ErrorCode::Overloaded, "there is no room to store table records right now: the system group is busy, or its disks are full")
        .retry_after(50 * Nanos::PER_MILLI)
}

fn key_type(letter: u8) -> Result<KeyType, Refusal> {
    match letter {
        b'S' => Ok(KeyType::S),
        b'N' => Ok(KeyType::N),
        b'B' => Ok(KeyType::B),
        _ => Err(Refusal::constant(ErrorCode::InvalidRequest, "the key type must be S, N or B")),
    }
}

impl Control {
    /// Returns the state machine if this shard can serve table requests. If the state has writes
    /// that are not chosen yet, also returns the mark that a response must wait for.
    ///
    /// A request that another can undo must also wait for that mark before it changes anything. Otherwise two such
    /// requests would undo each other whenever they run again, and neither would end.
    pub(in crate::shard) fn leads_system(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
    ) -> Result<(&mut SystemState, Option<Mark>), Refusal> {
        if !groups.is_clustered() && groups.context.shard != ShardId(0) {
            return Err(Refusal::constant(
                ErrorCode::WrongPartition,
                "table operations go to shard 0 of the node",
            ));
        }
        let Some(group) = self.system.group else { return Err(groups.no_system_member()) };
        groups.readable(group)?;
        // Propose this turn's decisions before any response reveals them.
        self.system.propose_writes(groups, requests);
        let behind = self.system.last_write.filter(|last| groups.is_ahead(*last));
        let Some(lead) = self.system.leader_mut() else {
            return Err(Refusal::constant(ErrorCode::Overloaded, TABLES_LOADING)
                .retry_after(50 * Nanos::PER_MILLI));
        };
        if lead.context.has_writes() {
            return Err(no_space_for_records());
        }
        Ok((lead, behind))
    }

    /// Registers the groups that recovery found. On shard 0 of a standalone node, also creates the
    /// system group if it is missing.
    pub(in crate::shard) fn adopt_groups(&mut self, groups: &mut Groups) {
        let mut found = Vec::new();
        for (group, descriptor) in groups.store.groups.list() {
            if descriptor.id == GroupId::SYSTEM {
                self.system.group = Some(group);
            } else if !is_unreleased_in(&groups.store, group) {
                found.push((group, descriptor.id, descriptor.payload.to_vec()));
            }
        }
        for (group, id, payload) in found {
            if self.adopt(groups, group, id, &payload).is_none() {
                return self.give_up(groups, Unreadable::Group { group: id });
            }
        }
        if !groups.is_clustered()
            && groups.context.shard == ShardId(0)
            && self.system.group.is_none()
        {
            match groups.create_alone(GroupId::SYSTEM, &[]) {
                Ok((group, _)) => self.system.group = Some(group),
                // A new store refuses only if it has failed, which requests then report.
                Err(_) => assert!(groups.store.failure().is_some(), "a fresh store has room"),
            }
        }
    }

    /// Registers a group's partition. Returns `None` if the stored description is invalid or does
    /// not list the group.
    pub(super) fn adopt(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
        id: GroupId,
        payload: &[u8],
    ) -> Option<()> {
        let description = read_description(payload)?;
        // After a split, the lineage has the group's range. The stored description still shows the
        // unsplit partition.
        let (range, epoch) = match groups.store.groups.lineage(group) {
            Some(lineage) => (lineage.range().clone(), lineage.epoch()),
            None => {
                let own = description.partitions.iter().find(|partition| partition.group == id)?;
                let hashes = KeyRange::of_hashes(own.hash_first, own.hash_last);
                (exact_range(ItemRef::trusted(payload), &hashes)?, own.epoch)
            }
        };
        if groups.store.groups.lineage(group).is_some() {
            self.split_reports.add(group);
        }
        if ItemRef::trusted(payload).get(CLOSED).is_some() {
            groups.tables.closed.insert(description.id);
        }
        groups.tables.add(&description, range, epoch, group);
        groups.store.groups.set_tenant(group, groups.tables.tenant(description.id.0));
        Some(())
    }

    /// Loads the system group's items, a few per turn, after this shard has become its leader.
    pub(in crate::shard) fn load_system(
        &mut self,
        groups: &mut Groups,
        arrived: &[PageId],
        now: Nanos,
    ) {
        let Some(group) = self.system.group else { return };
        let elsewhere = match groups.replication.as_deref() {
            Some(replication) => !replication.leads(group),
            None => groups.is_clustered() || groups.context.shard != ShardId(0),
        };
        let fails = groups.stopping || groups.store.failure().is_some();
        if elsewhere || fails || self.system.leader().is_some() || now < self.system.read_at {
            return;
        }
        // There is nothing to do until the awaited page arrives.
        if self.system.load_waits.is_some_and(|page| !arrived.contains(&page)) {
            return;
        }
        self.system.load_waits = None;
        // Take the state machine out of `self`, so that both can be borrowed while loading.
        let lead = self.system.lead.take();
        let mut lead = lead.unwrap_or_else(|| Box::new(self.system.begin_lead(groups, group)));
        let loaded = self.load_some(groups, group, &mut lead, now);
        self.system.lead = Some(lead);
        if let Err(Malformed { item }) = loaded {
            self.give_up(groups, Unreadable::Table { number: item });
        }
    }

    fn load_some(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
        lead: &mut SystemState,
        now: Nanos,
    ) -> Result<(), Malformed> {
        if self.system.is_read {
            return lead.put_together(now).map(drop);
        }
        let (mut read, mut nodes, mut malformed) = (0, None, None);
        let mut upto = std::mem::take(&mut self.system.read_upto);
        let from = upto.clone();
        let from = if from.is_empty() { Bound::Unbounded } else { Bound::Excluded(&from[..]) };
        let ended = groups.store.range(group, from, Bound::Unbounded, false, &mut |key, item| {
            match lead.load(key, item) {
                Ok((partitions, list)) => {
                    read += partitions;
                    nodes = list.or(nodes.take());
                }
                Err(error) => malformed = Some(error),
            }
            upto.clear();
            let skipped = audit_end(key);
            upto.extend_from_slice(skipped.as_ref().map_or(key, |end| end.as_bytes()));
            let goes_on = malformed.is_none() && read < READ_AT_ONCE && skipped.is_none();
            if goes_on { Visit::Continue } else { Visit::Stop }
        });
        self.system.read_upto = upto;
        if let Some(malformed) = malformed {
            return Err(malformed);
        }
        if let Some(nodes) = nodes {
            self.adopt_nodes(groups, &nodes);
            self.system.nodes = Some(nodes);
        }
        match ended {
            RangeEnd::Wait(page) => self.system.load_waits = Some(groups.store.fetch(page)),
            RangeEnd::Damaged => {
                if self.system.read_at == Nanos(0) {
                    tracing::error!(
                        "the system group's data is corrupt on this node: tables cannot be \
                         listed, created or deleted until it is repaired. In a cluster, it is \
                         repaired from another node automatically. A standalone node has no other \
                         replica: stop the node, back up its data directory, and see `forebay \
                         recover --help`"
                    );
                }
                self.system.read_at = now + DAMAGED_NANOS;
            }
            RangeEnd::Stopped => {}
            RangeEnd::Exhausted => {
                self.system.is_read = true;
                // With few tables, loading finishes in this turn.
                return lead.put_together(now).map(drop);
            }
        }
        Ok(())
    }

    /// Executes the state machine's decisions. Returns when to run again.
    pub(in crate::shard) fn run_system(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        if groups.stopping || groups.store.failure().is_some() {
            return None;
        }
        self.drop_some(groups, requests);
        if self.system.former.last_mut().is_some_and(|former| !former.shed()) {
            self.system.former.pop();
        }
        self.system.leader_mut()?.work(now);
        self.system.propose_writes(groups, requests);
        let lead = self.system.leader_mut()?;
        let (orders, answers, wake_at) =
            (lead.context.take_orders(), lead.take_answers(), lead.wake_at());
        let from = groups.me();
        for order in orders {
            match order {
                // **Rule (identity).** Without the lease, another leader may have moved the
                // founders elsewhere. The order will be repeated.
                Order::Found { .. } if self.system.has_lapsed(groups, now) => {}
                Order::Found { to, part: description } => {
                    let heard = groups.replication.as_deref().map_or(0, |it| it.incarnation_of(to));
                    let lead = self.system.leader_mut();
                    let is_closed =
                        lead.as_ref().is_some_and(|it| it.closes_members(description.id));
                    let first_incarnation = lead.map_or(0, |lead| {
                        lead.changes.first_incarnation(description.id, to, heard)
                    });
                    let message = ShardMessage::CreatePartitions {
                        description,
                        first_incarnation,
                        is_closed,
                        from,
                    };
                    self.post(groups, requests, to, message, now);
                }
                Order::Drop { to, table } => {
                    self.post(
                        groups,
                        requests,
                        to,
                        ShardMessage::DropPartitions { table, from },
                        now,
                    );
                }
                Order::Retire { to, table } => {
                    self.post(
                        groups,
                        requests,
                        to,
                        ShardMessage::RetirePartitions { table, from },
                        now,
                    );
                }
                Order::Open { to, table } => {
                    self.post(groups, requests, to, ShardMessage::Opened { table }, now);
                }
                Order::Capacity { to, table, notice } => {
                    self.post(groups, requests, to, ShardMessage::Capacity { table, notice }, now);
                }
            }
        }
        for Answer { table, description, is_cancelled } in answers {
            if is_cancelled {
                let words =
                    "the table was not created, because nodes lost data meanwhile; create it again";
                let refusal = Refusal::constant(ErrorCode::Overloaded, words);
                requests.fail_queue(Wait::Table(table), &refusal, &refusal);
            } else if let Some(Request { caller, .. }) = requests.waiting.pop(Wait::Table(table)) {
                requests.reply_description(groups, caller, &description);
            }
        }
        wake_at
    }

    pub(in crate::shard) fn create_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedCreateTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let created_unix_millis = groups.unix_millis(caller);
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        let table = match request.name.get() {
            HOME_TABLE => {
                check_is_absent(lead, HOME_TABLE)?;
                lead.create_home(created_unix_millis)?
            }
            _ => lead.create(new_table(lead, request, created_unix_millis)?),
        };
        Ok(self.await_description(groups, requests, caller, table))
    }

    /// Replies with the table's description when its creation or deletion is complete.
    pub(super) fn await_description(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        table: TableId,
    ) -> Outcome {
        requests.waiting.push(Wait::Table(table), Request { caller, then: Then::Describe });
        self.run_system(groups, requests, groups.now);
        Outcome::Done
    }

    pub(in crate::shard) fn describe_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDescribeTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        let (table, _) = named(lead, request.name.get())?;
        if let Some(words) = lead.describe_home_drain(table, groups.now) {
            return Err(Refusal::new(ErrorCode::TableNotActive, words));
        }
        let restore = lead.settings(table).and_then(|settings| settings.restore.as_ref());
        if let Some(restore) = restore.filter(|_| lead.is_closed(table)) {
            let (name, source) = (request.name.get(), &restore.source_table);
            if restore.is_import() {
                let words = format!("table {name} is closed until its import is complete");
                return Err(Refusal::new(ErrorCode::TableNotActive, words));
            }
            let words = format!(
                "table {name} is closed until its restore is complete; `forebay restore {source} --to {name}` \
                 completes it"
            );
            return Err(Refusal::new(ErrorCode::TableNotActive, words));
        }
        if lead.is_closed(table) {
            let words = "the table is closed until it has a copy of the items in the other regions; \
                         if no complete replica is left, delete it";
            return Err(Refusal::constant(ErrorCode::TableNotActive, words));
        }
        let description = lead.describe(table).expect("it was just found");
        requests.reply_description(groups, caller, &description);
        Ok(Outcome::Done)
    }

    pub(in crate::shard) fn list_tables(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedListTablesRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        let limit = match request.limit.to_native() {
            0 => LIST_TABLES_MAX,
            limit => limit.min(LIST_TABLES_MAX),
        } as usize;
        let names = lead.names_after(request.start_after.get());
        let names = names.filter(|name| !forebay_client::availability::is_internal_table(name));
        let mut names: Vec<String> = names.take(limit + 1).cloned().collect();
        let more = names.len() > limit;
        names.truncate(limit);
        let reply = ListTablesReply { names, more };
        requests.connections.reply(caller.conn, caller.correlation, &reply);
        requests.answered(caller);
        Ok(Outcome::Done)
    }

    pub(in crate::shard) fn delete_table(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        request: &ArchivedDeleteTableRequest<'_>,
    ) -> Result<Outcome, Refusal> {
        let (lead, behind) = self.leads_system(groups, requests)?;
        if let Some(behind) = behind {
            return Ok(Outcome::Wait(Wait::Chosen(behind), None));
        }
        let in_use = |reason| Refusal::new(ErrorCode::TableNotActive, reason);
        // Also before it is retired, which a partition without a quorum prevents.
        let deleted = lead.with_retired_name(request.name.get());
        if let Some(table) = deleted.filter(|it| it.status == TableStatus::Deleting).map(|it| it.id)
        {
            lead.check_unneeded(table).map_err(in_use)?;
            lead.abandon_flush(table, "it was deleted a second time", groups.now);
            lead.drop_home(table, groups.now);
            let description = lead.describe(table).expect("it was just found");
            requests.reply_description(groups, caller, &description);
            return Ok(Outcome::Done);
        }
        let (table, status) = named(lead, request.name.get())?;
        if status != TableStatus::Active {
            return Err(Refusal::constant(
                ErrorCode::TableNotActive,
                "the table is being created or deleted",
            )
            .retry_after(100 * Nanos::PER_MILLI));
        }
        if lead.settings(table).is_some_and(|settings| settings.deletion_protection)
            && !lead.is_closed(table)
        {
            return Err(Refusal::constant(
                ErrorCode::InvalidRequest,
                "the table has deletion protection; disable it with the DynamoDB API's UpdateTable",
            ));
        }
        let replicas = lead.settings(table).and_then(|it| it.feature_state.replicas.as_ref());
        if replicas.is_some_and(|it| it.has_removal() && !it.is_filling()) {
            let words = "the table has replicas in other regions until their removal is complete";
            return Err(Refusal::constant(ErrorCode::TableNotActive, words));
        }
        // No client has written to a replica that is filling.
        if replicas.is_some_and(|it| it.regions.has_peers() && !it.is_filling()) {
            let words = "the table has replicas in other regions; remove this replica first";
            return Err(Refusal::constant(ErrorCode::InvalidRequest, words));
        }
        lead.check_deletable(table).map_err(in_use)?;
        let unix_millis = groups.unix_micros() / 1000;
        if request.name.get() == HOME_TABLE {
            if !lead.replace_broken_home(table, unix_millis)? {
                return Err(Refusal::constant(
                    ErrorCode::InvalidRequest,
                    crate::cluster::HEALTHY_HOME,
                ));
            }
        } else if lead.settings(table).is_some_and(|settings| settings.derived.is_some()) {
            lead.delete_derived(table)?;
        } else {
            lead.date_deletion(table, unix_millis);
            lead.delete(table);
        }
        Ok(self.await_description(groups, requests, caller, table))
    }
}

impl Groups {
    /// The wall-clock time at which a request arrived.
    pub(super) fn unix_millis(&self, caller: Caller) -> u64 {
        self.context.unix_millis_at_zero + caller.arrived_at.0 / Nanos::PER_MILLI
    }

    /// The `NotLeader` error of a shard without a member of the system group, with the leader's
    /// address if it is known.
    fn no_system_member(&self) -> Refusal {
        let replication = self.replication.as_deref();
        let leader = replication.and_then(|replication| {
            replication.topology()?.native(replication.mesh.roster.watcher()?)
        });
        let words = "this shard has no member of the system group";
        let mut refusal = match self.is_clustered() && self.cluster().is_none() {
            true => Refusal::no_cluster(),
            false => Refusal::constant(ErrorCode::NotLeader, words),
        };
        refusal.leader = leader;
        if leader.is_none() { refusal.retry_after(50 * Nanos::PER_MILLI) } else { refusal }
    }
}

impl Requests {
    pub(super) fn reply_description(
        &mut self,
        groups: &Groups,
        caller: Caller,
        description: &TableDescription,
    ) {
        let mut item = description.to_item();
        let topology = groups.replication.as_deref().and_then(|replication| replication.topology());
        if let Some(topology) = topology {
            let nodes = topology.nodes.iter().filter_map(|node| node.native.first());
            let nodes = nodes.map(|address| Value::S(address.to_string()));
            item = item.with(NODES_ATTRIBUTE, nodes.collect::<Vec<Value>>());
        }
        // A table of so many partitions that the addresses do not fit is described without them.
        let bytes = item.to_bytes().or_else(|_| description.to_item().to_bytes());
        let bytes = bytes.expect("a description has a bounded number of ranges");
        let reply = TableReply { description: &bytes };
        self.connections.reply(caller.conn, caller.correlation, &reply);
        self.answered(caller);
    }
}

/// Validates a request to create a table.
pub(super) fn new_table(
    lead: &SystemState,
    request: &ArchivedCreateTableRequest<'_>,
    created_unix_millis: u64,
) -> Result<NewTable, Refusal> {
    let name = request.name.get();
    check_name_is_free(lead, name)?;
    let schema = schema_of(request)?;
    let (partitions, max) = (request.partitions.to_native(), lead.partitions_max());
    if partitions > max {
        return Err(Refusal::new(
            ErrorCode::InvalidRequest,
            format!("{partitions} partitions were requested; a table can have at most {max}"),
        ));
    }
    Ok(NewTable { name: name.to_owned(), schema, partitions, created_unix_millis })
}

pub(super) fn check_name_is_free(lead: &SystemState, name: &str) -> Result<(), Refusal> {
    validate_table_name(name)?;
    if derived::kind_of(name).is_some() {
        return Err(NotStored::derived(name).into());
    }
    NotStored::check_not_home(name)?;
    if lead.with_retired_name(name).is_some() {
        let words = "this name is reserved for the deletion of another table";
        return Err(Refusal::constant(ErrorCode::InvalidRequest, words));
    }
    check_is_absent(lead, name)
}

fn check_is_absent(lead: &SystemState, name: &str) -> Result<(), Refusal> {
    if lead.named(name).is_some() || lead.is_creating(name) {
        return Err(Refusal::new(ErrorCode::TableExists, format!("table {name} exists already")));
    }
    Ok(())
}

/// The id and status of the table with this name.
pub(in crate::shard) fn named(
    lead: &SystemState,
    name: &str,
) -> Result<(TableId, TableStatus), Refusal> {
    validate_table_name(name)?;
    if let Some(table) = lead.named(name) {
        return Ok((table.id, table.status));
    }
    if lead.is_creating(name) {
        return Err(Refusal::constant(ErrorCode::Overloaded, "the table is being created")
            .retry_after(50 * Nanos::PER_MILLI));
    }
    Err(Refusal::new(ErrorCode::UnknownTable, format!("there is no table {name}")))
}

/// Decodes the table description in a message or a group's payload.
fn read_description(bytes: &[u8]) -> Option<TableDescription> {
    TableDescription::from_item(ItemRef::validate(bytes).ok()?).ok()
}

fn schema_of(request: &ArchivedCreateTableRequest<'_>) -> Result<KeySchema, Refusal> {
    let partition = KeyAttribute {
        name: request.partition_key.get().to_owned(),
        key_type: key_type(request.partition_key_type)?,
    };
    let sort = match request.sort_key.get() {
        "" => None,
        name => {
            Some(KeyAttribute { name: name.to_owned(), key_type: key_type(request.sort_key_type)? })
        }
    };
    let schema = KeySchema { partition, sort };
    schema.validate()?;
    Ok(schema)
}
