//! The control plane: the state machine of the system group's leader, which tracks tables, partitions and nodes.
//!
//! ```text
//!   the group's items, after an election ─┐               ┌─► Write: items to log, in this order
//!   create or delete a table              │               │
//!   a write is chosen                     ├─► SystemState ┼─► Order: create or drop these groups
//!   shards have created or dropped groups │     work(now) │
//!   reports from the groups' leaders      │               ├─► membership orders to groups and shards
//!   time ─────────────────────────────────┘               └─► Answer: a completed table request
//! ```
//!
//! | module | contents |
//! |---|---|
//! | `tables` | the catalog of tables and partitions; table creation, deletion, settings, indexes, streams, splits, quotas |
//! | `nodes` | the node list and its valid changes: addresses, drains, shard counts, maintenance, cluster settings |
//! | `placement` | which members each group should have |
//! | `balance` | where to move replicas and leaders |
//! | `archive` | the backup archive's state; tables being restored; deleted tables that are not fully archived |
//! | `regions` | how to connect to other regions, and which regions have replicas of each global table |
//! | `security` | access keys, the key that encrypts stored secrets, the rights of certificates, the audit log |
//! | `items`, `loading`, `image` | the stored format, and how a new leader and `forebay admin recover` read it |
//! | `context` | shared state: the nodes, the cluster version, queued writes, orders to shards, audit records |
//!
//! **Terms.** A node's *place* is its index in the node list. A group's *founders* are its initial members, and to
//! *found* a group is to create them. An *order* is an instruction from this state machine to a shard. A table is
//! *closed* to clients while it is being restored. The glossary in `core/README.md` defines the other terms.
//!
//! **In slices.** A table may have a hundred thousand partitions, and a cluster as many tables. So that the shard's
//! event loop is not blocked, [`SystemState::work`] handles only a few partitions or tables per call, called a *slice*.
//! [`SystemState::is_busy`] says whether more remain. A change of leader can interrupt such work. The items are logged
//! in order, and an item is chosen only if all earlier ones are. So a new leader finds only these kinds of interrupted
//! work:
//!
//! - Partitions without a table, from an unfinished creation or a deletion. The leader removes them.
//! - A table that is CREATING or DELETING. The leader repeats its orders to the shards.
//! - A table in the old format, whose item still contains its partitions. The leader restarts the migration that gives
//!   each partition an item of its own.
//!
//! The shard that leads the system group drives this state machine: it reads and logs the items, sends the orders, and
//! tracks the waiting clients.

pub mod archive;
mod balance;
mod context;
pub(crate) mod image;
mod items;
mod loading;
mod nodes;
mod placement;
pub mod regions;
pub mod security;
mod tables;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use forebay_core::ids::{Ballot, GroupId, TableId};
use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::random;
use forebay_core::table::{TableDescription, TableRecord};
use forebay_core::time::Nanos;

use archive::Archiving;
pub use archive::restores::{CLOSED, RESTORES_MAX, mark_closed};
use archive::retired::Lingering;
use context::Context;
pub use context::PARTITIONS_MAX;
pub use items::{
    ARCHIVE_KEY, Known, NODES_KEY, archive_item, audit_end, audit_key, is_partition, items_of,
    nodes_item, part_bytes, read, read_definition, read_part, read_tables, system_key,
};
pub use loading::Malformed;
use loading::{Leftovers, Loading};
use nodes::drains::Drains;
pub use nodes::leadership::{Leadership, LeadershipChange};
pub use nodes::lineage::Lineage;
pub use nodes::lineage::standalone_identity;
pub use nodes::location::Location;
use nodes::maintenance::Maintenance;
pub use nodes::names::NameError;
pub use nodes::resize::Resize;
pub use nodes::settings::{ClusterSettings, FileSettings, Setting, SettingsChange, Value, Values};
pub use nodes::topology::node_of;
pub use nodes::topology::{Joined, Topology, TopologyError, TopologyNode, peer_of};
pub use nodes::{name_of, with_newest_version, with_node};
use placement::Placement;
pub use placement::{APART_NANOS, Seen, UnderWay, successor};
pub use placement::{DEAD_AFTER_NANOS, MEMBERS_WANTED};
use security::encryption::Credentials;
pub use tables::capacity::CapacityNotice;
use tables::capacity::CapacityNotices;
use tables::catalog::Catalog;
use tables::changes::Changes;
use tables::creations::Creations;
pub use tables::creations::NewTable;
use tables::features::Deriving;
pub use tables::homes::HEALTHY_HOME;
pub use tables::kept_streams;
pub use tables::members::{exact_range, member_payload, with_boundaries};
pub use tables::quotas::{QuotaSpace, delete_surplus_stream};
pub use tables::settings::NotStored;
pub use tables::splits::SplitVerdict;

/// The number of partitions or tables that one step of background work writes or checks.
const SLICE: usize = 16;

/// Why an admin command has changed nothing. A string converts to a `Rejected` that is not temporary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejected {
    /// The reason, for the operator.
    pub message: String,
    /// Whether the sender is expected to retry the command automatically. The audit log does not record a temporary
    /// rejection as a failure.
    pub is_temporary: bool,
}

impl Rejected {
    /// Creates a rejection that the sender should retry.
    pub fn temporary(message: impl Into<String>) -> Rejected {
        Rejected { message: message.into(), is_temporary: true }
    }
}

impl<T: Into<String>> From<T> for Rejected {
    fn from(message: T) -> Rejected {
        Rejected { message: message.into(), is_temporary: false }
    }
}

/// An item of the system group that is to be logged.
#[derive(Debug)]
pub struct Write {
    /// The item's key.
    pub key: KeyBuf,
    /// The encoded item. None deletes the item.
    pub item: Option<Vec<u8>>,
    /// The table that the item belongs to. `TableId(0)` for an item that belongs to no table.
    table: TableId,
    /// The value that the shard passes to [`SystemState::chosen`] once the write is chosen. None if nothing has to
    /// happen then.
    pub then: Option<Chosen>,
    /// Whether the responses to later table requests can reveal the write's effect. Such requests are not served while
    /// the write is still queued, which `Context::has_writes` reports. False for the records of partitions and their
    /// members.
    pub shows: bool,
}

/// The change that is durable once a [`Write`] is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chosen {
    /// The table is CREATING.
    Creating(TableId),
    /// The table is ACTIVE.
    Active(TableId),
    /// The table's restore is complete.
    Opened(TableId),
    /// The table is DELETING.
    Deleting(TableId),
    /// The table's name is free, although its partitions still wait for the archive, or for an absent shard to drop
    /// them.
    Retired(TableId),
    /// The table's item is deleted.
    Deleted(TableId),
    /// A partition's record is stored. The fields are the partition's group, the log slot at which the group got the
    /// stored membership, and the stored key range's epoch, which is incremented whenever the range changes.
    Members(GroupId, forebay_core::ids::Slot, u64),
    /// The table's capacity or settings are stored.
    Capacity(TableId),
    /// The quotas are stored.
    Quotas,
}

/// An instruction from the system group's leader to a shard. In each variant, `to` is the receiving shard.
#[derive(Debug, PartialEq, Eq)]
pub enum Order {
    /// Create the shard's members of the groups in `part`, which describes only some of a table's partitions.
    Found {
        /// The shard that receives the order.
        to: Peer,
        /// The table, with the partitions whose members are created.
        part: Box<TableDescription>,
    },
    /// Drop the shard's members of all the table's groups.
    Drop {
        /// The shard that receives the order.
        to: Peer,
        /// The table's id.
        table: TableId,
    },
    /// Close a deleted table's partitions to clients. The partitions stay, so that the archive can read their last
    /// writes.
    Retire {
        /// The shard that receives the order.
        to: Peer,
        /// The table's id.
        table: TableId,
    },
    /// Open the table to clients' writes, because its restore is complete.
    Open {
        /// The shard that receives the order.
        to: Peer,
        /// The table's id.
        table: TableId,
    },
    /// Apply the table's capacity limit.
    Capacity {
        /// The shard that receives the order.
        to: Peer,
        /// The table's id.
        table: TableId,
        /// The limit to apply.
        notice: CapacityNotice,
    },
}

/// A completed table change, for the client that requested it.
#[derive(Debug)]
pub struct Answer {
    /// The table's id.
    pub table: TableId,
    /// The table's description after the change.
    pub description: TableDescription,
    /// Whether the creation was cancelled, and the table deleted, because a group could not get a quorum.
    pub is_cancelled: bool,
}

/// The parameters with which a newly elected leader of the system group creates its `SystemState`.
#[derive(Debug)]
pub struct Begin {
    /// The ballot with which the leader was elected.
    pub ballot: Ballot,
    /// The seed for new ids and other random choices.
    pub random_seed: u64,
    /// The number of shards of a standalone node. In a cluster, the node list gives the number instead.
    pub shards: usize,
    /// The node list. None on a standalone node.
    pub topology: Option<Arc<Topology>>,
    /// How long a node may be unresponsive before its members are replaced.
    pub replace_after_nanos: u64,
    /// Whether replicas and leaders are rebalanced automatically.
    pub balances: bool,
    /// The wall-clock time, in Unix milliseconds, at which the shard's monotonic clock was zero.
    pub unix_millis_at_zero: u64,
}

/// The state of the system group's leader. Each field is a component that owns its state, and whose methods take the
/// other components that they need as arguments. The methods of this type drive the components, and make the changes
/// that rewrite a table's item.
#[derive(Debug)]
pub struct SystemState {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The node list, the active version, and the queued writes and orders.
    pub context: Context,
    balances: bool,
    /// The nodes that are being drained.
    pub drains: Drains,
    /// The nodes in announced maintenance.
    pub maintenance: Maintenance,
    /// The access keys, the credentials for connecting to other regions, the rights of certificates, and the *cluster
    /// key*, which encrypts stored secrets.
    pub credentials: Credentials,
    /// The archive's settings, and the reports of the nodes' *archivers*, which are the services that write to the
    /// archive.
    pub archiving: Archiving,
    /// Deleted tables whose partitions the archive, their streams or transactions still need.
    pub lingering: Lingering,
    /// The progress of creating and deleting derived tables, which are the internal tables that hold indexes and
    /// streams.
    pub deriving: Deriving,
    /// The streams of deleted tables.
    pub kept_streams: tables::kept_streams::KeptStreams,
    loading: Option<Loading>,
    /// All tables and their partitions.
    pub catalog: Catalog,
    /// Each group's members, and the replacements and moves in progress.
    pub placement: Placement,
    /// New tables whose partitions are still being placed.
    pub creations: Creations,
    /// Table creations and deletions that wait for shards.
    pub changes: Changes,
    notices: CapacityNotices,
    /// How much of each quota is used.
    pub quota_accounts: tables::quotas::QuotaAccounts,
    /// When each access key was last used.
    pub key_uses: security::key_uses::KeyUses,
    leftovers: Leftovers,
}

impl SystemState {
    /// Creates an empty state, for [`SystemState::load`] to fill.
    pub fn new(begin: Begin) -> SystemState {
        let mut state = SystemState {
            ballot: begin.ballot,
            context: Context::new(&begin),
            balances: begin.balances,
            drains: Drains::default(),
            maintenance: Maintenance::default(),
            credentials: Credentials::default(),
            archiving: Archiving::new(random::next(&mut !begin.random_seed)),
            lingering: Lingering::default(),
            deriving: Deriving::new(begin.random_seed),
            kept_streams: Default::default(),
            loading: Some(Loading::default()),
            catalog: Catalog::default(),
            placement: Placement::new(begin.replace_after_nanos),
            creations: Creations::default(),
            changes: Changes::default(),
            notices: CapacityNotices::default(),
            quota_accounts: Default::default(),
            key_uses: Default::default(),
            leftovers: Leftovers::default(),
        };
        if let Some(topology) = begin.topology {
            state.set_nodes(topology);
        } else {
            state.placement.set_standalone(begin.shards.max(1) as u16);
        }
        state
    }

    /// Sets the list of nodes.
    pub fn set_nodes(&mut self, topology: Arc<Topology>) {
        self.placement.set_nodes(&topology);
        self.balances = topology.settings.flag(Setting::BALANCE).unwrap_or(self.balances);
        self.placement.moving.enable(self.balances);
        self.archiving.learn_settings(&topology.settings);
        self.context.topology = Some(topology);
        self.drains.apply(&self.context, &mut self.placement);
        self.maintenance.apply(&self.context, &mut self.placement);
        nodes::leadership::apply_zones(&self.context, &self.catalog, &mut self.placement);
    }

    /// Does a bounded amount of the pending background work. The shard calls this function in every turn of its event
    /// loop. The function returns at once unless [`SystemState::is_busy`] is true or [`SystemState::wake_at`] is due.
    /// So each kind of background work must be reported by one of those two functions.
    pub fn work(&mut self, now: Nanos) {
        if !self.is_busy() && self.wake_at().is_none_or(|at| now < at) || !self.may_work() {
            return;
        }
        self.derive_some(now);
        self.create_some();
        self.write_members();
        self.leftovers.remove_some(&mut self.context, &mut self.catalog, &mut self.placement);
        self.retire_one(now);
        self.drain_home(now);
        self.ask_some(now);
        self.notices.send_due(&mut self.context, &self.catalog, now);
    }

    /// Background work waits while a request's audit record is pending. Otherwise the record would be attached to a
    /// background write instead of the request's own write.
    pub(crate) fn may_work(&self) -> bool {
        !self.is_loading() && self.context.writes.is_empty() && self.context.audit.request.is_none()
    }

    /// Whether [`SystemState::work`] has more to do right away.
    pub fn is_busy(&self) -> bool {
        let has_work = !(self.creations.queue.is_empty()
            && self.catalog.dirty.is_empty()
            && self.leftovers.queue.is_empty())
            || self.changes.is_busy()
            || self.deriving.is_busy();
        has_work && !self.is_loading() && self.context.writes.is_empty()
    }

    /// When the next timer is due.
    pub fn wake_at(&self) -> Option<Nanos> {
        // This runs in every turn, and a crate that is optimised for size does not inline iterator adapters.
        let mut earliest = None;
        let mut note = |timer: Option<Nanos>| match (timer, earliest) {
            (Some(at), Some(Nanos(known))) if at.0 >= known => {}
            (Some(_), _) => earliest = timer,
            (None, _) => {}
        };
        note(self.changes.wake_at());
        note(self.notices.wake_at());
        note(self.deriving.wake_at());
        note(self.lingering.home_drain.as_ref().map(|it| it.due_at));
        if !self.lingering.unflushed.is_empty() {
            note(self.lingering.unflushed.values().map(|it| it.due_at).min());
        }
        earliest
    }

    /// Queues a write of the table's item in the system group, built from `record` and the table's settings. `then` is
    /// reported to the state machine once the write is chosen.
    fn write_table(&mut self, record: &TableRecord, then: Option<Chosen>) {
        let table = self.catalog.get_mut(record.id).expect("the table is known");
        table.logged = record.status;
        self.deriving.note(record.id, &table.settings);
        let item = table.settings.add_to(record.to_item());
        let bytes = item.to_bytes().expect("a table's item is far smaller than items may be");
        let mut key = KeyBuf::new();
        system_key(&self.catalog.name_of(record), &mut key);
        self.archiving.note_table(record.id, true);
        self.context.write(record.id, then, bytes, key);
    }

    /// Frees a bounded part of the state's memory after leadership has ended. Returns true while more remains.
    pub fn free_some(&mut self) -> bool {
        let has_groups = self.placement.free_some(SLICE);
        let has_tables = self.catalog.free_some(SLICE);
        let has_changes = self.changes.free_some();
        has_groups || has_tables || has_changes
    }
}
