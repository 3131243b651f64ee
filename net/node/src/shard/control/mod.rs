//! The shard's part of the control plane. It executes the decisions of [`crate::cluster`], and
//! reports to it. Item requests never come here.
//!
//! | module | job |
//! |---|---|
//! | [`system_group`] | loads and drives the system group's state machine |
//! | [`tables`] | creates, describes, lists and deletes tables for clients |
//! | [`table_changes`], [`table_settings`] | creates and drops this shard's partitions; a table's settings |
//! | [`quotas`] | commands about quotas; the shards' reports of their usage |
//! | [`catalog`] | the table services' reads of the catalog, and their progress reports |
//! | [`replacement`] | replaces lost replicas, and executes membership changes |
//! | [`recover`] | continues groups that have lost their quorum |
//! | [`moves`] | load reports for rebalancing; draining |
//! | [`splits`], [`split_reports`] | splits partitions, and reports splits to the system group |
//! | [`nodes`], [`certificates`] | the cluster's node list and version; the migration to TLS |
//! | [`restores`] | tables that are being restored; relays the DynamoDB API's backup calls |
//! | [`closed_tables`] | keeps such tables closed on this shard |
//! | [`rights`], [`audit`] | distributes the rights of certificates; records changes and denials |
//! | [`contact`] | refuses applications while the shard is cut off from its cluster |
//! | [`identity`] | shows the cluster to clients; learns of its successor |
//! | [`routes`] | publishes routes to MemDS servers |
//! | [`admin`], [`access_keys`], [`archive`], [`regions`] | admin commands |

/// Unwraps the result of [`System::serve`] in a request's handler. If the state machine has writes that are
/// not chosen yet, the handler returns instead, and runs again when they are.
macro_rules! once_chosen {
    ($led:expr) => {{
        use crate::shard::request::waiting::Wait;
        match $led? {
            (_, Some(behind)) => return Ok(Outcome::Wait(Wait::Chosen(behind), None)),
            (lead, None) => lead,
        }
    }};
}

mod access_keys;
mod admin;
mod archive;
pub(super) mod audit;
mod catalog;
mod certificates;
mod closed_tables;
mod cluster_settings;
mod contact;
pub(super) mod identity;
mod moves;
pub(super) mod nodes;
mod quotas;
mod recover;
mod regions;
mod replacement;
mod replication_settings;
mod restores;
mod rights;
mod routes;
mod split_reports;
mod splits;
mod system_group;
pub(super) mod table_changes;
mod table_settings;
mod tables;

use std::sync::Arc;

use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::item::{ItemRef, ValueRef};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::StepKind;
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;

use crate::audit::Record;
use crate::cluster::{CLOSED, CapacityNotice, mark_closed, part_bytes, read_part};
use crate::quotas::{QuotaStates, UsageReport};
use crate::replication::{Replication, ReplicationIdentity, Topology, peer_of};
use crate::rights::Policy;
use crate::shard::groups::{Groups, create};
use crate::shard::message::ShardMessage;
use crate::shard::request::Requests;
use crate::shard::{Mail, Unreadable};
use moves::Loads;
use nodes::NodeList;
use replacement::ReplacementTimers;
use replication_settings::ReplicationSettings;
use restores::Relay;
use routes::Publisher;
use split_reports::SplitReports;
use splits::SizeSplits;
use system_group::System;
use table_changes::TableOrders;

/// An attribute of the description in an order to create partitions.
const FIRST_INCARNATION: &str = "first_incarnation";

/// A shard's control plane. Each part owns its state, and does not see `Control`. The methods of this type are those
/// that need several parts, or send a message, which this same shard may have to handle at once.
#[derive(Debug, Default)]
pub(super) struct Control {
    pub(super) system: System,
    pub(super) replacement: ReplacementTimers,
    pub(super) loads: Loads,
    pub(super) split_reports: SplitReports,
    pub(super) size_splits: SizeSplits,
    pub(super) publisher: Publisher,
    pub(super) relay: Relay,
    pub(super) recovering: recover::Recovering,
    identity: identity::NodeIdentity,
    ask_closed_at: Nanos,
    ask_policy_at: Nanos,
    /// A command waits for this shard to get a newer policy.
    is_policy_awaited: bool,
    publish_unrestricted_at: Nanos,
    pub(super) contact: contact::Contact,
    pub(super) node_list: NodeList,
    orders: TableOrders,
    /// Messages for other shards of the node.
    pub(super) outbox: Vec<Mail>,
    /// Capacity changes that admission control has yet to apply.
    pub(super) capacities: Vec<(TableId, CapacityNotice)>,
    /// The same for quotas.
    pub(super) quota_states: Option<QuotaStates>,
    pub(super) settings: ReplicationSettings,
    /// Why the shard can never serve.
    pub(super) unreadable: Option<Unreadable>,
}

impl Control {
    pub(super) fn new(random_seed: u64) -> Control {
        Control { system: System::new(random_seed), ..Control::default() }
    }

    /// Applies a topology, and starts replication on the first call. With `bootstrap` the cluster
    /// is new, and its founders create the system group.
    pub(super) fn learn_topology(
        &mut self,
        groups: &mut Groups,
        topology: Arc<Topology>,
        bootstrap: bool,
        now: Nanos,
    ) {
        let founders = topology.system_founders();
        let begins = groups.replication.is_none();
        if begins {
            let place =
                topology.nodes.iter().position(|node| node.node_id == groups.context.node_id);
            let Some(place) = place.filter(|_| groups.is_clustered()) else { return };
            if topology.is_gone(peer_of(place, groups.context.shard)) {
                // A new shard waits until its node's entry lists it.
                return;
            }
            let identity = ReplicationIdentity {
                cluster_id: topology.cluster_id,
                node_id: groups.context.node_id,
                peer: peer_of(place, groups.context.shard),
                shard: groups.context.shard.0,
                az: topology.nodes[place].handshake_az(),
            };
            let seed = groups.context.random_seed;
            let mut replication = Replication::new(identity, &groups.store, seed, now);
            self.settings.apply(&mut replication);
            replication.mesh.links.hold(self.settings.is_held, now);
            groups.replication = Some(Box::new(replication));
        }
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let is_news = replication.topology().is_none_or(|known| **known != *topology);
        crate::shard::groups::allow_current_formats(&mut groups.store, topology.version);
        if let Some(address) = topology.native(replication.me().peer) {
            groups.tables.publish_at(address);
        }
        replication.set_topology(topology, now);
        // Ask peers whether this shard has lost writes. Founders ask too, because the `bootstrap`
        // flag may itself come from a stale backup.
        if begins {
            replication.begin_wal_check(now);
        }
        if is_news {
            self.system.nodes_changed(groups);
        }
        let Some(replication) = groups.replication.as_deref_mut() else { return };
        let me = replication.me().peer;
        let Some((id, _, _)) = founders.iter().find(|(_, peer, _)| *peer == me).copied() else {
            return;
        };
        if !bootstrap || self.system.group.is_some() || groups.store.repair.logs_lost() > 0 {
            return;
        }
        match create(replication, &mut groups.store, GroupId::SYSTEM, id, &founders, &[]) {
            Ok((group, _)) => self.system.group = Some(group),
            Err(_) => assert!(groups.store.failure().is_some(), "a fresh store has room"),
        }
    }

    /// Sends a table message to a shard: this one, another on this node, or one on another node.
    pub(super) fn post(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        to: Peer,
        message: ShardMessage,
        now: Nanos,
    ) {
        let me = groups.me();
        if to == me {
            return self.deliver(groups, requests, message, now);
        }
        let Some(replication) = groups.cluster_mut() else {
            let to = ShardId(to.0 as u16);
            return self.outbox.push(Mail { to, message });
        };
        let (step, table, body) = match message {
            ShardMessage::CreatePartitions {
                description, first_incarnation, is_closed, ..
            } => {
                let bytes = mark_closed(description.to_item(), is_closed)
                    .with(FIRST_INCARNATION, first_incarnation)
                    .to_bytes();
                let bytes = bytes.expect("a description has a bounded number of ranges");
                (StepKind::Create, description.id, bytes)
            }
            ShardMessage::PartitionsCreated { table, part, .. } => {
                (StepKind::Created, table, part_bytes(part))
            }
            ShardMessage::PartitionsDeclined { table, part, .. } => {
                (StepKind::Declined, table, part_bytes(part))
            }
            ShardMessage::StillClosed { table, .. } => (StepKind::StillClosed, table, Vec::new()),
            ShardMessage::Opened { table } => (StepKind::Opened, table, Vec::new()),
            ShardMessage::DropPartitions { table, .. } => (StepKind::Drop, table, Vec::new()),
            ShardMessage::PartitionsDropped { table, .. } => (StepKind::Dropped, table, Vec::new()),
            ShardMessage::RetirePartitions { table, .. } => (StepKind::Retire, table, Vec::new()),
            ShardMessage::PartitionsRetired { table, is_disk_full, .. } => {
                (StepKind::Retired, table, if is_disk_full { vec![1] } else { Vec::new() })
            }
            ShardMessage::HomeDrained(it) => (StepKind::HomeDrained, it.table, it.to_bare_bytes()),
            ShardMessage::Capacity { table, notice } => {
                (StepKind::Capacity, table, notice.to_bytes())
            }
            ShardMessage::Usage { report, .. } => (StepKind::Usage, TableId(0), report.to_json()),
            ShardMessage::QuotaStates(it) => (StepKind::QuotaStates, TableId(0), it.to_json()),
            ShardMessage::Audit { id, records, .. } => {
                let json = Record::list_to_json(&records);
                (StepKind::Audit, TableId(id), json)
            }
            ShardMessage::Audited(id) => (StepKind::Audited, TableId(id), Vec::new()),
            ShardMessage::AskPolicy { revision, seeks_leader, .. } => {
                (StepKind::AskPolicy, TableId(revision), Vec::from_iter(seeks_leader.then_some(1)))
            }
            ShardMessage::LeadsSystem => (StepKind::Policy, TableId(0), Vec::new()),
            ShardMessage::Policy(policy) => (StepKind::Policy, TableId(0), policy.to_json()),
            ShardMessage::Topology { .. }
            | ShardMessage::AcceptTime
            | ShardMessage::ClockMayStop
            | ShardMessage::Hold(_)
            | ShardMessage::File(_)
            | ShardMessage::Leave => {
                unreachable!("the node tells its shards itself")
            }
        };
        replication.mesh.send_table(to, step, table, &body);
    }

    pub(super) fn table_step(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        from: Peer,
        (step, table): (StepKind, TableId),
        description: &[u8],
        now: Nanos,
    ) {
        let message = match step {
            StepKind::Create => {
                // Ignore a description that this release cannot read. The sender will retry.
                let Ok(item) = ItemRef::validate(description) else { return };
                let Ok(description) = TableDescription::from_item(item).map(Box::new) else {
                    return;
                };
                let first_incarnation = match item.get(FIRST_INCARNATION) {
                    Some(ValueRef::N(number)) => number.to_number().to_u64().unwrap_or(0),
                    _ => 0,
                };
                let is_closed = item.get(CLOSED).is_some();
                ShardMessage::CreatePartitions { description, first_incarnation, is_closed, from }
            }
            StepKind::Created => {
                ShardMessage::PartitionsCreated { table, part: read_part(description), from }
            }
            StepKind::Declined => {
                ShardMessage::PartitionsDeclined { table, part: read_part(description), from }
            }
            StepKind::StillClosed => ShardMessage::StillClosed { table, from },
            StepKind::Opened => ShardMessage::Opened { table },
            StepKind::Drop => ShardMessage::DropPartitions { table, from },
            StepKind::Dropped => ShardMessage::PartitionsDropped { table, from },
            StepKind::Retire => ShardMessage::RetirePartitions { table, from },
            StepKind::Retired => ShardMessage::PartitionsRetired {
                table,
                is_disk_full: !description.is_empty(),
                from,
            },
            StepKind::HomeDrained => {
                let Some(record) = PartitionRecord::from_bare_bytes(description) else { return };
                ShardMessage::HomeDrained(Box::new(record))
            }
            StepKind::Audit => {
                let Ok(records) = Record::list_from_json(description) else { return };
                ShardMessage::Audit { id: table.0, records, from }
            }
            StepKind::Audited => ShardMessage::Audited(table.0),
            StepKind::AskPolicy => {
                let seeks_leader = !description.is_empty();
                ShardMessage::AskPolicy { revision: table.0, seeks_leader, from }
            }
            StepKind::Policy if description.is_empty() => ShardMessage::LeadsSystem,
            StepKind::Policy => {
                let Ok(policy) = Policy::from_json(description) else { return };
                ShardMessage::Policy(Arc::new(policy))
            }
            StepKind::Usage => {
                let Some(report) = UsageReport::from_json(description) else { return };
                ShardMessage::Usage { report, from }
            }
            StepKind::QuotaStates => {
                let Some(states) = QuotaStates::from_json(description) else { return };
                ShardMessage::QuotaStates(states)
            }
            StepKind::Capacity => {
                let Some(notice) = CapacityNotice::from_bytes(description) else { return };
                ShardMessage::Capacity { table, notice }
            }
        };
        self.deliver(groups, requests, message, now);
    }

    /// Stops the shard because it cannot read its recovered data.
    pub(super) fn give_up(&mut self, groups: &mut Groups, unreadable: Unreadable) {
        self.unreadable.get_or_insert(unreadable);
        groups.close();
    }
}
