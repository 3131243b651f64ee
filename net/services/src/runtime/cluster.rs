//! The live cluster, as the services see it.

use std::net::SocketAddr;
use std::rc::Rc;

use forebay_archive::LocalBoxFuture;
use forebay_core::changes::{BaseConfig, QueueStatus};
use forebay_core::global::Regions;
use forebay_core::ids::ShardId;
use forebay_core::message::PartitionQueue;
use forebay_core::table::from_json;

use super::scheduler::{Budget, JobKind, JobSpec, Scheduler, hashes};
use super::{CallError, Reply, Request};

/// The addresses of a cluster's shards, and pipelined links to them: real or simulated.
pub trait Transport {
    /// The native addresses of the shards whose partitions this process serves: normally its own node's.
    fn own_shards(&self) -> Vec<SocketAddr>;

    /// Those of all nodes' shards.
    fn all_shards(&self) -> Vec<SocketAddr>;

    /// Where a search for a group's leader begins, if the group's members are on shards of this number.
    fn shards_numbered(&self, _number: ShardId) -> Vec<SocketAddr> {
        self.all_shards()
    }

    /// This node's shard that leads the system group, if one does.
    fn system_leader(&self) -> Option<SocketAddr> {
        None
    }

    /// The transport to a region that this cluster is paired with. It is the same object until the pairing changes.
    fn region(&self, _name: &str) -> Option<Rc<dyn Transport>> {
        None
    }

    /// The scheduler of this process's node. Without one, each client has its own.
    fn scheduler(&self) -> Scheduler {
        Scheduler::default()
    }

    /// Sends one request to one shard, at most once. Callers set deadlines by dropping the future.
    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>>;
}

/// A partition, as its leader has reported it.
#[derive(Clone, Debug)]
pub(crate) struct Partition {
    pub(crate) shard: SocketAddr,
    pub(crate) table: u64,
    pub(crate) table_name: String,
    pub(crate) group: u64,
    pub(crate) first: Vec<u8>,
    pub(crate) end: Option<Vec<u8>>,
    pub(crate) status: Option<QueueStatus>,
    pub(crate) is_heir: bool,
    /// A later report from the same shard has a higher one.
    pub(crate) serial: u64,
}

impl Partition {
    pub(crate) fn new(shard: SocketAddr, reported: PartitionQueue) -> Partition {
        let PartitionQueue { table, table_name, group, first, end, status, is_heir } = reported;
        let status = status.and_then(|json| from_json(json.as_bytes()));
        Partition { shard, table, table_name, group, first, end, status, is_heir, serial: 0 }
    }

    pub(crate) fn numbered(self, serial: u64) -> Partition {
        Partition { serial, ..self }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.first[..] <= *key && self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    /// A job for its keys, on its leader's budget.
    pub(crate) fn job(&self, kind: JobKind) -> JobSpec {
        let hashes = hashes(&self.first, self.end.as_deref());
        JobSpec { hashes, ..JobSpec::new(kind, &self.table_name, Budget::Shard(self.shard)) }
    }

    /// Its configuration, if it is a base table's.
    pub(crate) fn base(&self) -> Option<&BaseConfig> {
        self.status.as_ref()?.config.base()
    }

    /// Its configuration for other regions, if its table is or was global.
    pub(crate) fn regions(&self) -> Option<&Regions> {
        self.status.as_ref()?.config.regions()
    }
}

/// Whether the partitions' ranges cover all keys (**Rule (coverage)**). They may overlap.
pub(crate) fn cover_all<'a>(partitions: impl IntoIterator<Item = &'a Partition>) -> bool {
    let mut ranges: Vec<_> =
        partitions.into_iter().map(|it| (&it.first[..], it.end.as_deref())).collect();
    ranges.sort_unstable();
    let mut reached = &[][..];
    for (first, end) in ranges {
        match end {
            _ if first > reached => return false,
            Some(end) => reached = reached.max(end),
            None => return true,
        }
    }
    false
}
