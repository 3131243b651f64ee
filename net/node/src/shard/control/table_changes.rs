//! Creates and drops this shard's replicas when a table is created or deleted, and confirms once
//! that is durable.
//!
//! The orders come from the system group's leader ([`crate::cluster`]), which repeats them because
//! messages can be lost.
//!
//! **Rule (name reuse).** The system group frees a deleted table's name once the shards that have not confirmed the drop
//! are no quorum of any group. But dropping a member does not end its leader's lease. That lease rests on the heartbeats
//! between the two shards, which go on for as long as the shards share any other group. So a shard confirms a drop only
//! when each leader that its members supported has stopped serving the table, or has lost that support.
//!
//! ```text
//!   order ─► members dropped ─► each supported leader ─┬─ responds that it has stopped ─┬─► durable ─► confirmed
//!                                 gets the order too   └─ is silent until its support ──┘
//!                                                         expires
//! ```
//!
//! The system group's leader keeps no timer for this wait, so neither its replacement nor a change of the lease can
//! shorten the wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::ids::{GroupId, TableId};
use forebay_core::liveness::{Epoch, Peer};
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::MemberId;
use forebay_core::planted::{self, Bug};
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Refused};

use super::{Control, identity};
use crate::cluster::{Chosen, mark_closed};
use crate::metrics::LeaveNote;
use crate::partition::Mark;
use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;
use crate::shard::request::waiting::{Request, Then, Wait};

/// Groups that are dropped in one turn.
const DROPPED_AT_ONCE: usize = 16;
/// How often the order to drop a table is repeated to a leader that has not responded.
const AGAIN_NANOS: u64 = 100 * Nanos::PER_MILLI;

/// The control plane's next step, taken once its entries are chosen.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) enum Step {
    /// An item of the system group was written: notify its state machine.
    Chosen(Chosen),
    /// This shard's partitions of a table, or of a part of it, were created: notify the requester.
    PartitionsCreated(TableId, Option<GroupId>, Peer),
    /// This shard's partitions were dropped: notify the requester.
    PartitionsDropped(TableId, Peer),
    /// This shard's new member of a group was created: notify the requester.
    SpareCreated(GroupId, MemberId, Peer),
    /// The node list was written.
    NodesWritten,
}

/// The orders to create or drop groups that this shard has not completed yet.
#[derive(Debug, Default)]
pub(in crate::shard) struct TableOrders {
    /// Orders for which the store had no space. They are retried in every turn.
    again: VecDeque<ShardMessage>,
    /// The groups of each table that have yet to be dropped, and whether that is waiting for space in the store.
    dropping: BTreeMap<TableId, Vec<GroupId>>,
    dropping_waits: bool,
    unconfirmed: BTreeMap<TableId, UnconfirmedDrop>,
}

/// A table's drop that this shard has not confirmed yet.
#[derive(Debug, Default)]
struct UnconfirmedDrop {
    /// The shards to notify.
    asked_by: BTreeSet<Peer>,
    /// The leaders that may still serve the table, each with the epoch under which a dropped member supported it.
    leaders: BTreeSet<(Peer, Epoch)>,
    /// When those leaders get the order again.
    again_at: Nanos,
}

/// The table description that a shard stores with the group.
fn payload_of(description: &TableDescription, group: GroupId, is_closed: bool) -> Vec<u8> {
    let alone = description.alone(group).expect("the table has the partition");
    mark_closed(alone.to_item(), is_closed)
        .to_bytes()
        .expect("a description of three ranges is a valid item")
}

impl Control {
    /// See [`Shard::deliver`](crate::shard::Shard::deliver).
    pub(in crate::shard) fn deliver(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        message: ShardMessage,
        now: Nanos,
    ) {
        match message {
            ShardMessage::CreatePartitions { description, first_incarnation, is_closed, from } => {
                self.create_partitions(
                    groups,
                    requests,
                    description,
                    first_incarnation,
                    is_closed,
                    from,
                );
            }
            ShardMessage::PartitionsDeclined { table, part, from } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.declined(table, part, from);
                }
            }
            ShardMessage::StillClosed { table, from } => {
                let lead = self.system.leader();
                if lead.is_some_and(|it| {
                    it.catalog.table(table).is_some() && !it.catalog.is_closed(table)
                }) {
                    self.post(groups, requests, from, ShardMessage::Opened { table }, now);
                }
            }
            ShardMessage::Opened { table } => groups.open_table(table),
            ShardMessage::DropPartitions { table, from } => {
                // The order may not reach a partner directly. That partner's members would go on serving the table,
                // because leases and the bound on staleness rest on the heartbeats between shards.
                let (me, mut partners) = (groups.me(), groups.holders_beside(table));
                partners.extend(groups.cluster().map(|_| from));
                partners.remove(&me);
                self.orders.drop_partitions(groups, table, from);
                for partner in partners {
                    if partner != from {
                        let order = ShardMessage::DropPartitions { table, from: me };
                        self.post(groups, requests, partner, order, now);
                    }
                    // This notice does not wait for the disk, which may hang. After a restart, this shard would need
                    // its followers' votes to serve the table again.
                    let stopped =
                        ShardMessage::PartitionsRetired { table, is_disk_full: false, from: me };
                    self.post(groups, requests, partner, stopped, now);
                }
            }
            ShardMessage::PartitionsCreated { table, part, from } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.answered(table, part, from, false);
                }
            }
            ShardMessage::PartitionsDropped { table, from } => {
                self.orders.leader_stopped(table, from);
                if let Some(lead) = self.system.leader_mut() {
                    lead.answered(table, None, from, true);
                }
            }
            ShardMessage::RetirePartitions { table, from: asker } => {
                let (is_retired, from) = (groups.retire(table), groups.me());
                // Only a partition's leader can log the retirement, and the order may not reach it directly.
                if !is_retired && groups.is_other_system_leader(asker) {
                    for leader in groups.leaders_beside(table) {
                        if ![from, asker].contains(&leader) {
                            let order = ShardMessage::RetirePartitions { table, from };
                            self.post(groups, requests, leader, order, now);
                        }
                    }
                }
                // Each is reported by itself, because a log that waits for space never applies the retirement.
                let reports =
                    [is_retired.then_some(false), groups.table_lacks_space(table).then_some(true)];
                for is_disk_full in reports.into_iter().flatten() {
                    let message = ShardMessage::PartitionsRetired { table, is_disk_full, from };
                    self.post(groups, requests, asker, message, now);
                }
                for group in groups.drained_homes(table) {
                    let Some(record) = groups.partition_record(group) else { continue };
                    let message = ShardMessage::HomeDrained(Box::new(record));
                    self.post(groups, requests, asker, message, now);
                }
            }
            ShardMessage::HomeDrained(record) => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.lingering.home_drained(*record);
                }
            }
            ShardMessage::PartitionsRetired { table, is_disk_full, from } => {
                self.orders.leader_stopped(table, from);
                if let Some(lead) = self.system.leader_mut() {
                    match is_disk_full {
                        true => lead.retired_lacks_space(table, now),
                        false => lead.partitions_retired(table, from, now),
                    }
                }
            }
            ShardMessage::Capacity { table, notice } => self.capacities.push((table, notice)),
            ShardMessage::Usage { report, from } => {
                self.take_usage(groups, requests, (from, &report), now)
            }
            ShardMessage::QuotaStates(states) => self.quota_states = Some(states),
            ShardMessage::Audit { id, records, from } => {
                if self.system.take_records(groups, (from, id), records, now) {
                    self.post(groups, requests, from, ShardMessage::Audited(id), now);
                }
            }
            ShardMessage::Audited(id) => requests.recorder.confirm(id),
            ShardMessage::AskPolicy { revision, seeks_leader, from } => {
                if revision < requests.policy.revision {
                    let message = ShardMessage::Policy(requests.policy.clone());
                    self.post(groups, requests, from, message, now);
                }
                if seeks_leader && self.holds_system_lease(groups) {
                    self.post(groups, requests, from, ShardMessage::LeadsSystem, now);
                }
            }
            ShardMessage::LeadsSystem => self.contact.leader_at = Some(now),
            ShardMessage::Policy(policy) => self.adopt_policy(groups, requests, &policy),
            ShardMessage::Topology { topology, bootstrap } => {
                let before = identity::reply(groups).affiliation;
                self.learn_topology(groups, topology, bootstrap, now);
                let after = identity::reply(groups);
                if after.affiliation != before {
                    requests.connections.announce(&after);
                }
            }
            ShardMessage::ClockMayStop => groups.clock_may_stop = true,
            ShardMessage::AcceptTime => groups.accept_time(),
            ShardMessage::File(file) => self.settings.instance.file = (*file).clone(),
            ShardMessage::Hold(is_held) => {
                self.settings.is_held = is_held;
                groups.cluster_mut().into_iter().for_each(|it| it.mesh.links.hold(is_held, now));
            }
            ShardMessage::Leave => {
                self.settings.instance.is_stopping = true;
                match groups.cluster_mut() {
                    Some(replication) => replication.leaving.begin(now),
                    None => groups.context.metrics.publish_leave(LeaveNote::Free),
                }
            }
        }
    }

    /// Retries the orders for which the store had no space.
    pub(in crate::shard) fn resume_system(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) {
        self.orders.dropping_waits = false;
        for _ in 0..self.orders.again.len() {
            let mail = self.orders.again.pop_front().expect("counted");
            self.deliver(groups, requests, mail, now);
        }
    }

    /// Confirms each drop whose members are gone, once no lease rests on them (**Rule (name reuse)**). Returns when to
    /// run again.
    pub(in crate::shard) fn confirm_drops(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        now: Nanos,
    ) -> Option<Nanos> {
        let TableOrders { dropping, unconfirmed, .. } = &mut self.orders;
        if unconfirmed.is_empty() || groups.stopping || groups.store.failure().is_some() {
            return None;
        }
        let liveness = groups.cluster().map(|it| it.liveness());
        // A restart forgets which leaders the members supported, so all earlier support must have expired.
        let is_restarting = liveness.is_some_and(|it| now < it.promises_from());
        let (mut wake_at, mut repeated) = (now + AGAIN_NANOS, Vec::new());
        unconfirmed.retain(|&table, drop| {
            if dropping.contains_key(&table) {
                return true;
            }
            let supports = |leader| liveness.and_then(|it| it.supports(leader, now));
            drop.leaders.retain(|&(leader, epoch)| supports(leader) == Some(epoch));
            if drop.leaders.is_empty() && !is_restarting || planted::has(Bug::ConfirmDropUnderLease)
            {
                let mark = Mark::Ticket(groups.store.wal.last_ticket());
                for from in &drop.asked_by {
                    requests.step_later(mark, Step::PartitionsDropped(table, *from));
                }
                // The drop may be durable already, so that no disk operation would cause another turn.
                wake_at = now;
                return false;
            }
            if drop.again_at <= now {
                drop.again_at = now + AGAIN_NANOS;
                repeated.extend(drop.leaders.iter().map(|(leader, _)| (*leader, table)));
            }
            true
        });
        for (leader, table) in repeated {
            let order = ShardMessage::DropPartitions { table, from: groups.me() };
            self.post(groups, requests, leader, order, now);
        }
        Some(wake_at)
    }

    fn create_partitions(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        description: Box<TableDescription>,
        first_incarnation: u64,
        is_closed: bool,
        from: Peer,
    ) {
        let (mut ticket, mut declines) = (groups.store.wal.last_ticket(), false);
        for partition in description.partitions.iter().filter(|range| !range.is_of_nobody()) {
            let id = partition.group;
            let begins_here = partition.founding_peers().any(|peer| peer == groups.me());
            if !begins_here || groups.store.groups.ordinal(id).is_some() {
                continue;
            }
            let payload = payload_of(&description, id, is_closed);
            let Some(created) = groups.create_founder(partition, &payload, first_incarnation)
            else {
                declines = true;
                continue;
            };
            match created {
                Ok((group, created)) => {
                    self.adopt(groups, group, id, &payload);
                    ticket = created;
                }
                Err(Refused::Overloaded) => {
                    let mail = ShardMessage::CreatePartitions {
                        description,
                        first_incarnation,
                        is_closed,
                        from,
                    };
                    return self.orders.again.push_back(mail);
                }
                // The disk is full, or the shard is stopping. The system group's leader will repeat the order.
                Err(_) => return,
            }
        }
        let is_part = description.partitions.iter().any(|range| range.is_of_nobody());
        let mut meant = description.partitions.iter().filter(|range| !range.is_of_nobody());
        let part = meant.next().map(|range| range.group).filter(|_| is_part);
        if declines {
            let (table, now) = (description.id, groups.now);
            let message = ShardMessage::PartitionsDeclined { table, part, from: groups.me() };
            return self.post(groups, requests, from, message, now);
        }
        requests
            .step_later(Mark::Ticket(ticket), Step::PartitionsCreated(description.id, part, from));
    }

    /// Takes a step whose entries are chosen.
    pub(in crate::shard) fn system_chosen(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        step: Step,
        now: Nanos,
    ) {
        let from = groups.me();
        match step {
            Step::Chosen(chosen) => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.chosen(chosen, now);
                }
                self.publisher.table_changed(chosen);
            }
            Step::PartitionsCreated(table, part, asked) => {
                let message = ShardMessage::PartitionsCreated { table, part, from };
                self.post(groups, requests, asked, message, now);
            }
            Step::PartitionsDropped(table, asked) => {
                let message = ShardMessage::PartitionsDropped { table, from };
                self.post(groups, requests, asked, message, now);
            }
            Step::SpareCreated(group, member, asked) => {
                let step = MemberStep::Created { group, member };
                self.send_step(groups, requests, asked, step, groups.now);
            }
            Step::NodesWritten => self.system.nodes_written(&mut self.node_list, groups),
        }
    }
}

impl TableOrders {
    pub(super) fn is_busy(&self) -> bool {
        !self.dropping.is_empty() && !self.dropping_waits
    }

    fn drop_partitions(&mut self, groups: &mut Groups, table: TableId, from: Peer) {
        // A stalled order must not create members after their drop.
        self.again.retain(|order| {
            !matches!(order, ShardMessage::CreatePartitions { description, .. } if description.id == table)
        });
        self.unconfirmed.entry(table).or_default().asked_by.insert(from);
        self.stop_serving(groups, table);
        self.drop_some(groups);
    }

    /// Adds a split's child to the drop of its table, if the parent has passed the split during that drop.
    pub(super) fn drop_late_child(&mut self, groups: &mut Groups, child: GroupOrdinal) {
        let table = groups.tables.table_of(child);
        if let Some(table) = table.filter(|it| self.unconfirmed.contains_key(it)) {
            self.stop_serving(groups, table);
        }
    }

    /// Stops serving the table, and queues its groups to be dropped.
    fn stop_serving(&mut self, groups: &mut Groups, table: TableId) {
        let held = groups.tables.remove(table);
        held.iter().for_each(|group| groups.store.groups.expect_drop(*group));
        // Groups are popped from the end. A parent must be dropped before its children, or its
        // member could create them again.
        let ids = held.into_iter().rev().map(|group| groups.store.groups.id(group));
        self.dropping.entry(table).or_default().splice(0..0, ids);
    }

    /// Drops some groups of tables that are deleted.
    pub(super) fn drop_some(&mut self, groups: &mut Groups) {
        let Some(mut entry) = self.dropping.first_entry() else { return };
        let leaders = &mut self.unconfirmed.get_mut(entry.key()).expect("it was ordered").leaders;
        let ids = entry.get_mut();
        for _ in 0..DROPPED_AT_ONCE {
            let Some(id) = ids.last().copied() else { break };
            if let Some(group) = groups.store.groups.ordinal(id) {
                if groups.store.drop_group(group).is_err() {
                    // The store has no space right now, or the shard is stopping. A checkpoint may
                    // also be blocking the drop while it waits for pages of this table that will
                    // never arrive, so cancel that wait.
                    if let Some(replication) = groups.replication.as_deref_mut() {
                        replication.stop_unneeded(&mut groups.store, |group| ids.contains(&group));
                    }
                    self.dropping_waits = true;
                    return;
                }
                if let Some(replication) = groups.replication.as_deref_mut() {
                    leaders.extend(replication.supported(group));
                    replication.remove(group);
                }
            }
            ids.pop();
        }
        if ids.is_empty() {
            entry.remove();
        }
    }

    /// Notes that the shard `from` serves the table no more.
    fn leader_stopped(&mut self, table: TableId, from: Peer) {
        if let Some(drop) = self.unconfirmed.get_mut(&table) {
            drop.leaders.retain(|(leader, _)| *leader != from);
        }
    }
}

impl Groups {
    /// The shards with members of the table's groups that have a member here.
    fn holders_beside(&self, table: TableId) -> BTreeSet<Peer> {
        let mut holders = BTreeSet::new();
        if let (Ok(table), Some(replication)) = (self.tables.get(table.0), self.cluster()) {
            for (.., known) in table.partitions().filter_map(|(group, _)| replication.known(group))
            {
                holders.extend(known.configuration.members().iter().map(|member| member.peer));
            }
        }
        holders
    }

    /// The shards that lead the table's groups that have a member here.
    fn leaders_beside(&self, table: TableId) -> BTreeSet<Peer> {
        let (Ok(table), Some(replication)) = (self.tables.get(table.0), self.cluster()) else {
            return BTreeSet::new();
        };
        table.partitions().filter_map(|(group, _)| replication.leader(group, self.now)).collect()
    }

    /// Whether `peer` leads the system group, and is not this shard. Only its orders are relayed, so none circles.
    fn is_other_system_leader(&self, peer: Peer) -> bool {
        peer != self.me() && self.cluster().is_some_and(|it| it.mesh.roster.watcher() == Some(peer))
    }
}

impl Requests {
    pub(super) fn step_later(&mut self, mark: Mark, step: Step) {
        self.waiting.push(
            Wait::Chosen(mark),
            Request { caller: Caller::internal(), then: Then::Step(step) },
        );
    }
}
