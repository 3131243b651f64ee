//! Drives the system group's [state machine](crate::cluster) on the shard that leads it.
//!
//! ```text
//!   client ─ CreateTable ─► SystemState ─► partitions, then the table as CREATING: logged, chosen
//!                             ├─ CreatePartitions ─► shard n: groups created, durable
//!                             ◄─ PartitionsCreated ─┘
//!                           the table as ACTIVE: logged, chosen ─► response
//! ```
//!
//! The system group's members are always on shard 0 of their nodes. When a table is created in a cluster, the system
//! group's leader sends a [`TableStep`](forebay_core::message::peer::TableStep) to every shard that gets an initial
//! member of one of the table's groups.
//!
//! Every step of a table's creation is idempotent. A new leader of the system group loads that group's items, and
//! continues the creation. A shard that has already created its members only confirms again. Each of the table's groups
//! stores the table's description on its own shard, so requests for items depend on no other shard.

use std::ops::Bound;

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::item::ItemRef;
use forebay_core::liveness::Peer;
use forebay_core::message::TABLES_LOADING;
use forebay_core::message::{ErrorCause, ErrorCode};
use forebay_core::routing::KeyRange;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, PageId, RangeEnd, Visit};

use super::table_changes::Step;
use super::{Control, NodeList};
use crate::audit::Verdict;
use crate::cluster::{
    Answer, Begin, CLOSED, DEAD_AFTER_NANOS, Malformed, Order, SystemState, Topology, audit_end,
    exact_range,
};
use crate::partition::Mark;
use crate::recover::is_unreleased_in;
use crate::refusal::Refusal;
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;
use crate::shard::request::waiting::{Request, Wait};
use crate::shard::{Caller, Unreadable};

/// The number of partition descriptions after which a new leader stops loading the system group for this turn.
const READ_AT_ONCE: usize = 32;
/// The interval between attempts to read a corrupt page, which a peer may repair.
const DAMAGED_NANOS: u64 = Nanos::PER_SECOND;

/// A shard's member of the system group, and the state machine while that member leads.
#[derive(Debug, Default)]
pub(in crate::shard) struct System {
    pub(in crate::shard) group: Option<GroupOrdinal>,
    /// The state machine, while this shard leads the group.
    lead: Option<Box<SystemState>>,
    /// The state machines of earlier terms of leadership, which are no longer used. Their memory is freed a little in
    /// each turn.
    former: Vec<SystemState>,
    /// The last key of the system group's items that this leader has loaded into the state machine in its current term.
    read_upto: Vec<u8>,
    /// Whether this leader has read all of the system group's items.
    is_read: bool,
    load_waits: Option<PageId>,
    /// The earliest time at which loading resumes after it has met a corrupt page.
    read_at: Nanos,
    /// The log position of the last proposed write to a table's record. Responses about tables must wait until that
    /// write is chosen.
    last_write: Option<Mark>,
    /// The node list in the system group, which may be newer than this shard's topology.
    pub(in crate::shard) nodes: Option<Topology>,
    /// A node list that is proposed but not chosen yet.
    pub(super) writing_nodes: Option<Topology>,
    /// How long a node may be unreachable before its replicas are replaced.
    pub(in crate::shard) replace_after_nanos: u64,
    /// How long log replicas (members that vote but have no data) temporarily replace an absent node's replicas. After
    /// this time, the node's data is rebuilt on other nodes. With None, groups do not wait for the node to return. See
    /// [`Shard::set_rebuild_after`](crate::shard::Shard::set_rebuild_after).
    pub(in crate::shard) rebuild_after_nanos: Option<u64>,
    /// Whether replicas and leaders are rebalanced automatically.
    pub(in crate::shard) balances: bool,
    /// A fixed hash seed for all new tables. With None, each table gets a random one.
    pub(in crate::shard) hash_seed: Option<[u8; 16]>,
    /// The factor by which simulations shorten the delays before rebalancing. It is 1 in production.
    pub(in crate::shard) haste: u64,
    pub(in crate::shard) encryption: crate::replication::NodeEncryption,
    random_seed: u64,
}

impl System {
    pub(in crate::shard) fn new(random_seed: u64) -> System {
        System { replace_after_nanos: DEAD_AFTER_NANOS, haste: 1, random_seed, ..System::default() }
    }

    /// Discards the state machine, because its copy of the tables may be outdated. The shard calls this when it wins or
    /// loses the system group's leadership.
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

    /// Whether this shard leads the system group, and every write that a response could reveal is chosen.
    pub(super) fn is_chosen(&self, groups: &Groups) -> bool {
        self.leader().is_some_and(|lead| !lead.context.has_writes())
            && self.last_write.is_none_or(|last| groups.is_settled(last))
    }

    fn is_busy(&self, now: Nanos) -> bool {
        let lead = self.lead.as_deref();
        let reads = self.load_waits.is_none() && self.read_at <= now;
        lead.is_some_and(|lead| lead.is_busy() || (reads && lead.is_loading()))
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
        // Advance the seed, so that the state machine generates different ids the next time that this shard becomes the
        // leader.
        self.random_seed = self.random_seed.wrapping_mul(0x5851_f42d_4c95_7f2d) | 1;
        let mut lead = SystemState::new(begin);
        lead.placement.moving.hasten(self.haste);
        lead.creations.hash_seed = self.hash_seed;
        lead.credentials.node = self.encryption.clone();
        if let Some(replication) = replication {
            let peers = replication.members_of(group).map(|member| member.peer);
            lead.placement.absences.rebuild_after_nanos = self.rebuild_after_nanos;
            lead.placement.know(GroupId::SYSTEM, ShardId(0), peers);
        }
        lead
    }

    /// Whether this shard is in a cluster and has a member of the system group, but that member does not hold a valid
    /// leader's lease at `now`.
    fn has_lapsed(&self, groups: &Groups, now: Nanos) -> bool {
        let system = groups.cluster().zip(self.group);
        system.is_some_and(|(replication, group)| !replication.holds_lease(group, now))
    }

    /// Proposes the state machine's pending writes while the store has space.
    pub(super) fn propose_writes(&mut self, groups: &mut Groups, requests: &mut Requests) {
        let Some(group) = self.group else { return };
        self.leader_mut().into_iter().for_each(|lead| lead.context.bind_request());
        while let Some(write) = self.leader_mut().and_then(|lead| lead.context.next_write()) {
            let claim = self.leader().map(|it| it.creations.claim_of(&it.context, &write));
            let item = write.item.as_deref();
            let stamped =
                self.leader().and_then(|lead| lead.context.audit.stamp(&write.key, item?));
            let begun = groups.claiming(claim.unwrap_or_default(), |groups| {
                groups.propose_row(group, write.key.as_bytes(), stamped.as_deref().or(item))
            });
            let Some(lead) = self.leader_mut() else { return };
            let refusal = match begun {
                Ok(Some(mark)) => {
                    lead.context.proposed(&write.key);
                    if write.shows {
                        self.last_write = Some(mark);
                    }
                    if let Some(then) = write.then {
                        requests.step_later(mark, Step::Chosen(then));
                    }
                    continue;
                }
                Err(refusal) if refusal.code == ErrorCode::DiskFull => refusal,
                // The write could not be proposed, so queue it again. If the store has no space right now, this shard
                // retries the write later. If another shard is about to become the leader, that shard continues the
                // work.
                Ok(None) | Err(_) => return lead.context.write_later(write),
            };
            let Some(table) = lead.no_room(write) else { return };
            if let Some(record) = lead.context.audit.unbind(table) {
                requests.record(record.refused(Verdict::Failed, &refusal.message));
            }
            requests.fail_queue(Wait::Table(table), &refusal, &refusal);
        }
    }

    /// Returns the state machine if this shard can serve table requests. If the state includes writes that are not
    /// chosen yet, also returns the log position that a response must wait for.
    ///
    /// If two requests can undo each other's changes, each must also wait for that log position before it changes
    /// anything. The reason is that a request runs again when its own write is chosen. Without the wait, each of the
    /// two would undo the other's change whenever it runs again, and neither would ever finish.
    pub(in crate::shard) fn serve(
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
        let Some(group) = self.group else { return Err(groups.no_system_member()) };
        groups.readable(group)?;
        // Propose the writes that the state machine has queued in this turn, so that no response reveals a change that
        // is not even proposed.
        self.propose_writes(groups, requests);
        let behind = self.last_write.filter(|last| groups.is_ahead(*last));
        let Some(lead) = self.leader_mut() else {
            return Err(Refusal::constant(ErrorCode::Overloaded, TABLES_LOADING)
                .because(ErrorCause::TablesLoading)
                .retry_after(50 * Nanos::PER_MILLI));
        };
        if lead.context.has_writes() {
            return Err(no_space_for_records());
        }
        Ok((lead, behind))
    }

    /// The shard that leads the system group, as far as this shard knows. None if the leader is unknown.
    pub(in crate::shard) fn leading_shard(&self, groups: &Groups) -> Option<Peer> {
        let replication = groups.replication.as_deref()?;
        let leader = self.group.and_then(|group| replication.leader(group, groups.now));
        leader.or_else(|| replication.mesh.roster.watcher())
    }

    fn load_some(
        &mut self,
        node_list: &mut NodeList,
        groups: &mut Groups,
        group: GroupOrdinal,
        lead: &mut SystemState,
        now: Nanos,
    ) -> Result<(), Malformed> {
        if self.is_read {
            return lead.join_loaded(now).map(drop);
        }
        let (mut read, mut nodes, mut malformed) = (0, None, None);
        let mut upto = std::mem::take(&mut self.read_upto);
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
        self.read_upto = upto;
        if let Some(malformed) = malformed {
            return Err(malformed);
        }
        if let Some(nodes) = nodes {
            node_list.adopt(groups, &nodes);
            self.nodes = Some(nodes);
        }
        match ended {
            RangeEnd::Wait(page) => self.load_waits = Some(groups.store.fetch(page)),
            RangeEnd::Damaged => {
                if self.read_at == Nanos(0) {
                    tracing::error!(
                        "the system group's data is corrupt on this node: tables cannot be \
                         listed, created or deleted until it is repaired. In a cluster, it is \
                         repaired from another node automatically. A standalone node has no other \
                         replica: stop the node, back up its data directory, and see `forebay \
                         recover --help`"
                    );
                }
                self.read_at = now + DAMAGED_NANOS;
            }
            RangeEnd::Stopped => {}
            RangeEnd::Exhausted => {
                self.is_read = true;
                // All items are read. Start at once to match the loaded tables with their partitions, so that a cluster
                // with few tables finishes loading in this turn.
                return lead.join_loaded(now).map(drop);
            }
        }
        Ok(())
    }
}

pub(super) fn no_space_for_records() -> Refusal {
    Refusal::constant(ErrorCode::Overloaded, "there is no room to store table records right now: the system group is busy, or its disks are full")
        .retry_after(50 * Nanos::PER_MILLI)
}

impl Control {
    /// Whether the shard needs another turn at once. It does if the system group's state machine has work left, or if
    /// commands from the system group's leader wait to be carried out on this shard.
    pub(in crate::shard) fn has_work(&self, groups: &Groups, now: Nanos) -> bool {
        let is_running = !groups.stopping && groups.store.failure().is_none();
        is_running && (self.system.is_busy(now) || self.orders.is_busy())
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
                // A new store rejects the creation only if the store has failed. Later requests report that failure.
                Err(_) => assert!(groups.store.failure().is_some(), "a fresh store has room"),
            }
        }
    }

    /// Adds a group's partition to this shard's tables, so that requests can find it. `payload` is the table
    /// description that is stored with the group. Returns `None` if that description is invalid or does not list the
    /// group.
    pub(super) fn adopt(
        &mut self,
        groups: &mut Groups,
        group: GroupOrdinal,
        id: GroupId,
        payload: &[u8],
    ) -> Option<()> {
        let description = read_description(payload)?;
        // After a split, only the group's lineage (its split history) has the current key range and epoch. The epoch is
        // a counter that each split increments. The stored table description still shows the partition as it was before
        // the split.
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
        let loaded = self.system.load_some(&mut self.node_list, groups, group, &mut lead, now);
        self.system.lead = Some(lead);
        if let Err(Malformed { item }) = loaded {
            self.give_up(groups, Unreadable::Table { number: item });
        }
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
        self.orders.drop_some(groups);
        if self.system.former.last_mut().is_some_and(|former| !former.free_some()) {
            self.system.former.pop();
        }
        let lead = self.system.leader_mut()?;
        lead.work(now);
        crate::cluster::kept_streams::expire(lead, || groups.confirmed_expiry_micros());
        crate::cluster::delete_surplus_stream(lead);
        self.system.propose_writes(groups, requests);
        let lead = self.system.leader_mut()?;
        let (orders, answers, wake_at) =
            (lead.context.take_orders(), lead.changes.take_answers(), lead.wake_at());
        let from = groups.me();
        for order in orders {
            let (to, message) = match order {
                // **Rule (identity).** A member that has lost its data must never vote again under its old id.
                // `Order::Found` tells a shard to create the initial, empty members of a new table's groups. Do not
                // send it without the leader's lease: another leader may already have placed those members on other
                // shards. The state machine repeats the order later.
                Order::Found { .. } if self.system.has_lapsed(groups, now) => continue,
                Order::Found { to, part: description } => {
                    let heard = groups.replication.as_deref().map_or(0, |it| it.incarnation_of(to));
                    let lead = self.system.leader_mut();
                    let is_closed =
                        lead.as_ref().is_some_and(|it| it.catalog.is_closed(description.id));
                    let first_incarnation = lead.map_or(0, |lead| {
                        lead.changes.first_incarnation(description.id, to, heard)
                    });
                    let message = ShardMessage::CreatePartitions {
                        description,
                        first_incarnation,
                        is_closed,
                        from,
                    };
                    (to, message)
                }
                Order::Drop { to, table } => (to, ShardMessage::DropPartitions { table, from }),
                Order::Retire { to, table } => (to, ShardMessage::RetirePartitions { table, from }),
                Order::Open { to, table } => (to, ShardMessage::Opened { table }),
                Order::Capacity { to, table, notice } => {
                    (to, ShardMessage::Capacity { table, notice })
                }
            };
            self.post(groups, requests, to, message, now);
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
}

impl Groups {
    /// The wall-clock time at which a request arrived, in milliseconds since 1970.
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

/// Decodes the table description in a message or a group's payload.
fn read_description(bytes: &[u8]) -> Option<TableDescription> {
    TableDescription::from_item(ItemRef::validate(bytes).ok()?).ok()
}
