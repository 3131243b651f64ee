//! State shared by the parts of the [state machine](super::SystemState): facts about the cluster, and queued outputs.

use std::collections::VecDeque;
use std::sync::Arc;

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::random;
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableSettings;
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use super::security::audit::Auditing;
use super::{Begin, Chosen, Order, Topology, TopologyNode, Write, items, system_key};

/// The most partitions that a table can be created with.
pub const PARTITIONS_MAX: u32 = 1 << 17;

/// The state that all parts of the system group's state machine share: the node list, the writes that wait to be
/// logged, and the orders that wait to be sent to shards.
#[derive(Debug, Default)]
pub struct Context {
    pub(super) random_state: u64,
    /// The number of shards of a standalone node. In a cluster, the node list gives the number instead.
    shards: usize,
    /// The node list. None on a standalone node.
    pub(super) topology: Option<Arc<Topology>>,
    pub unix_millis_at_zero: u64,
    pub(super) writes: VecDeque<Write>,
    pub(super) orders: Vec<Order>,
    /// The audit records that will be stored in the same log entries as the queued writes.
    pub audit: Auditing,
}

impl Context {
    pub(super) fn new(begin: &Begin) -> Context {
        Context {
            random_state: begin.random_seed,
            shards: begin.shards,
            unix_millis_at_zero: begin.unix_millis_at_zero,
            ..Context::default()
        }
    }

    pub(super) fn unix_millis(&self, at: Nanos) -> u64 {
        self.unix_millis_at_zero + at.0 / Nanos::PER_MILLI
    }

    /// The active cluster version. A standalone node has the newest.
    pub(super) fn version(&self) -> ClusterVersion {
        self.topology.as_ref().map_or(ClusterVersion::NEWEST, |it| it.version)
    }

    /// The nodes in the node list, without those that were removed from the cluster.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &TopologyNode> {
        self.topology.iter().flat_map(|list| &list.nodes).filter(|it| !it.is_gone())
    }

    /// Queues a write of the system group's item `name`. The item must belong to no table; an example is the list of
    /// draining nodes.
    pub(super) fn store(&mut self, name: &str, item: Vec<u8>) {
        let mut key = KeyBuf::new();
        system_key(name, &mut key);
        self.write(TableId(0), None, item, key);
    }

    /// Queues the deletion of the system group's item that stores a table under `name`, so that the name can be reused.
    /// `then` is reported to the state machine once the deletion is chosen.
    pub(super) fn free_name(&mut self, table: TableId, name: &str, then: Chosen) {
        let mut key = KeyBuf::new();
        system_key(name, &mut key);
        self.writes.push_back(Write { key, item: None, table, then: Some(then), shows: true });
    }

    /// The next random number. The node got the seed from the operating system.
    pub(super) fn random(&mut self) -> u64 {
        random::next(&mut self.random_state)
    }

    /// Removes the next write from the queue, for the shard to propose to the system group's log.
    #[inline]
    pub fn next_write(&mut self) -> Option<Write> {
        self.writes.pop_front()
    }

    /// Puts a write back at the front of the queue, because the system group's log had no space for it.
    pub fn write_later(&mut self, write: Write) {
        self.writes.push_front(write);
    }

    /// Whether a change that clients can see is still waiting to be logged.
    pub fn has_writes(&self) -> bool {
        self.writes.iter().any(|write| write.shows)
    }

    #[inline]
    pub fn take_orders(&mut self) -> Vec<Order> {
        std::mem::take(&mut self.orders)
    }

    pub(super) fn write(
        &mut self,
        table: TableId,
        then: Option<Chosen>,
        item: Vec<u8>,
        key: KeyBuf,
    ) {
        let shows = !matches!(then, Some(Chosen::Members(..)));
        self.writes.push_back(Write { key, item: Some(item), table, then, shows });
    }

    pub(super) fn write_partition(&mut self, record: &PartitionRecord, then: Option<Chosen>) {
        let mut located = record.clone();
        if let Some(topology) = &self.topology {
            let members = record.members.configuration.members().iter();
            located.addresses = members.map(|member| topology.native(member.peer)).collect();
        }
        let mut key = KeyBuf::new();
        items::partition_key(record, &mut key);
        let item = Some(items::partition_item(&located));
        self.writes.push_back(Write { key, item, table: record.table, then, shows: false });
    }

    pub(super) fn delete_partition(&mut self, record: &PartitionRecord) {
        let mut key = KeyBuf::new();
        items::partition_key(record, &mut key);
        let table = record.table;
        self.writes.push_back(Write { key, item: None, table, then: None, shows: false });
    }

    pub(super) fn is_gone(&self, peer: Peer) -> bool {
        peer == super::image::PHANTOM.1
            || self.topology.as_ref().is_some_and(|topology| topology.is_gone(peer))
    }

    /// Whether so many of the partition's nodes were removed that its group can never have a quorum again.
    pub(super) fn is_lost(&self, partition: &PartitionRecord) -> bool {
        !partition.members.configuration.quorum_value(|it| !self.is_gone(it.peer))
    }

    pub(super) fn shard_count(&self) -> usize {
        self.topology.as_ref().map_or(self.shards, |topology| topology.shards().max(1))
    }

    /// The number of partitions that a new table needs for its `WarmThroughput` setting, which is the traffic that the
    /// table must be able to serve from the start. The result is capped at the most partitions that a new table can
    /// have.
    pub(crate) fn warm_partitions(&self, settings: &TableSettings) -> u32 {
        settings.throughput(None).warm_partitions.min(PARTITIONS_MAX.into()) as u32
    }
}
