//! The table services' transport, which also knows the system group's leader and the other regions.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use forebay_archive::LocalBoxFuture;
use forebay_net::metrics::ShardMetrics;
use forebay_services::scheduler::Scheduler;
use forebay_services::{CallError, Reply, Request, Transport};

use super::regions::Regions;
use crate::admin_client::transport::Nodes;

/// The cluster, as one thread of the table services sees it.
pub(super) struct Shards {
    nodes: Rc<Nodes>,
    /// The shard that can lead the system group.
    first_shard: SocketAddr,
    /// The shards that this thread works for.
    own: Vec<SocketAddr>,
    /// Of the first of them.
    first_metrics: Arc<ShardMetrics>,
    regions: Regions,
}

impl Shards {
    pub(super) fn new(
        node: Vec<SocketAddr>,
        own: Vec<SocketAddr>,
        first_metrics: Arc<ShardMetrics>,
    ) -> Shards {
        let (first_shard, regions) = (node[0], Regions::default());
        Shards { nodes: Rc::new(Nodes::around(node)), own, first_shard, first_metrics, regions }
    }

    /// Asks the node which shards it reaches. The list stays as it is if the node does not respond.
    pub(super) async fn refresh(&self) {
        let _ = self.nodes.refresh().await;
    }

    /// Never returns.
    pub(super) async fn keep_fresh(&self) {
        self.nodes.keep_fresh();
        self.regions.keep_fresh(self.first_shard).await;
    }
}

impl Transport for Shards {
    fn own_shards(&self) -> Vec<SocketAddr> {
        self.own.clone()
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        self.nodes.all_shards()
    }

    /// Also None while no table has features, which leaves a coordinator nothing to do.
    fn system_leader(&self) -> Option<SocketAddr> {
        (self.own[0] == self.first_shard && self.first_metrics.feature_tables.get() > 0)
            .then_some(self.first_shard)
    }

    fn region(&self, name: &str) -> Option<Rc<dyn Transport>> {
        Some(self.regions.get(name)?)
    }

    fn scheduler(&self) -> Scheduler {
        self.nodes.scheduler()
    }

    fn call<'a>(
        &'a self,
        shard: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        self.nodes.call(shard, request)
    }
}
