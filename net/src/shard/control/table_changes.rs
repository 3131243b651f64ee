//! Creates and drops this shard's replicas when a table is created or deleted, and confirms once
//! that is durable.
//!
//! The orders come from the system group's leader ([`crate::cluster`]), which repeats them because
//! messages can be lost.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use forebay_core::ids::{GroupId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::MemberId;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_storage::store::Refused;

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
    /// Tables whose groups are being dropped, and whether that is waiting for space in the store.
    dropping: BTreeMap<TableId, Dropping>,
    dropping_waits: bool,
}

/// A table whose groups here are being dropped.
#[derive(Debug, Default)]
struct Dropping {
    groups: Vec<GroupId>,
    /// The shards to notify.
    asked_by: Vec<Peer>,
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
                let me = groups.me();
                for partner in groups.holders_beside(table) {
                    if ![me, from].contains(&partner) {
                        let order = ShardMessage::DropPartitions { table, from: me };
                        self.post(groups, requests, partner, order, now);
                    }
                }
                self.orders.drop_partitions(groups, requests, table, from)
            }
            ShardMessage::PartitionsCreated { table, part, from } => {
                if let Some(lead) = self.system.leader_mut() {
                    lead.answered(table, part, from, false);
                }
            }
            ShardMessage::PartitionsDropped { table, from } => {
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
                if let Some(lead) = self.system.leader_mut() {
                    match is_disk_full {
                        true => lead.retired_lacks_space(table, now),
                        false => lead.partitions_retired(table, from),
                    }
                }
            }
            ShardMessage::Capacity { table, notice } => self.capacities.push((table, notice)),
            ShardMessage::Audit { id, records, from } => {
                if self.system.take_records(groups, (from, id), records, now) {
                    self.post(groups, requests, from, ShardMessage::Audited(id), now);
                }
            }
            ShardMessage::Audited(id) => requests.recorder.confirm(id),
            ShardMessage::AskPolicy { revision, from } => {
                if revision < requests.policy.revision {
                    let message = ShardMessage::Policy(requests.policy.clone());
                    self.post(groups, requests, from, message, now);
                }
            }
            ShardMessage::Policy(policy) => self.adopt_policy(groups, requests, &policy),
            ShardMessage::Topology { topology, bootstrap } => {
                let before = identity::reply(groups).affiliation;
                self.learn_topology(groups, topology, bootstrap, now);
                let after = identity::reply(groups);
                if after.affiliation != before {
                    requests.connections.announce(&after);
                }
            }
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

    fn drop_partitions(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        table: TableId,
        from: Peer,
    ) {
        // A stalled order must not create members after their drop.
        self.again.retain(|order| {
            !matches!(order, ShardMessage::CreatePartitions { description, .. } if description.id == table)
        });
        let held = groups.tables.remove(table);
        // Groups are popped from the end. A parent must be dropped before its children, or its
        // member could create them again.
        held.iter().for_each(|group| groups.store.groups.expect_drop(*group));
        let ids: Vec<GroupId> =
            held.into_iter().rev().map(|group| groups.store.groups.id(group)).collect();
        let dropping = self.dropping.entry(table).or_default();
        dropping.groups.extend(ids);
        if !dropping.asked_by.contains(&from) {
            dropping.asked_by.push(from);
        }
        self.drop_some(groups, requests);
    }

    /// Drops some groups of tables that are deleted.
    pub(super) fn drop_some(&mut self, groups: &mut Groups, requests: &mut Requests) {
        let Some(mut entry) = self.dropping.first_entry() else { return };
        let dropping = entry.get_mut();
        for _ in 0..DROPPED_AT_ONCE {
            let Some(id) = dropping.groups.last().copied() else { break };
            if let Some(group) = groups.store.groups.ordinal(id) {
                if groups.store.drop_group(group).is_err() {
                    // The store has no space right now, or the shard is stopping. A checkpoint may
                    // also be blocking the drop while it waits for pages of this table that will
                    // never arrive, so cancel that wait.
                    if let Some(replication) = groups.replication.as_deref_mut() {
                        let ids = &dropping.groups;
                        replication.stop_unneeded(&mut groups.store, |group| ids.contains(&group));
                    }
                    self.dropping_waits = true;
                    return;
                }
                if let Some(replication) = groups.replication.as_deref_mut() {
                    replication.remove(group);
                }
            }
            dropping.groups.pop();
        }
        if dropping.groups.is_empty() {
            let (table, dropping) = entry.remove_entry();
            let mark = Mark::Ticket(groups.store.wal.last_ticket());
            for from in dropping.asked_by {
                requests.step_later(mark, Step::PartitionsDropped(table, from));
            }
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
