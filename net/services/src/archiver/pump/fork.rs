//! After a fork, a run's base and its earlier records are in the folder that the cluster has left. So the upper half of
//! a new incarnation repeats the start of the new folder's name, and the pump ends all other runs (**Rule (fork)**).

use std::net::SocketAddr;

use forebay_core::message::{FeedCommand, FeedRequest, PartitionFeed};
use forebay_core::planted::{self, Bug};
use futures_util::{StreamExt, stream};

use super::Pump;

/// Stops in flight to one shard.
const STOPS_MAX: usize = 32;

impl Pump {
    /// `random`, as an incarnation of this folder.
    pub(super) fn incarnation(&self, random: u64) -> u64 {
        if !self.options.has_forked || planted::has(Bug::KeepRunAfterFork) {
            return random;
        }
        let folder = (u128::from_be_bytes(self.cluster.id().0) >> 96) as u64;
        folder << 32 | random & u64::from(u32::MAX)
    }

    /// The listed partitions, after the runs of other folders have ended. Those that fail are in the next list.
    pub(super) async fn end_foreign_runs(
        &self,
        shard: SocketAddr,
        listed: Vec<PartitionFeed>,
    ) -> Vec<PartitionFeed> {
        let foreign_run = |partition: &PartitionFeed| {
            let incarnation =
                partition.feed.as_ref().filter(|it| !it.is_finished())?.state.incarnation;
            (self.incarnation(incarnation) != incarnation).then_some(incarnation)
        };
        let (foreign, mut own): (Vec<_>, Vec<_>) =
            listed.into_iter().partition(|it| foreign_run(it).is_some());
        let stop = async |partition: PartitionFeed| {
            let (group, incarnation) = (partition.group, foreign_run(&partition)?);
            let command = FeedCommand::Stop { discard: true };
            self.send(shard, FeedRequest::Command { group, incarnation, command })
                .await
                .ok()?
                .partitions
                .pop()
        };
        let stopped: Vec<_> = stream::iter(foreign).map(stop).buffered(STOPS_MAX).collect().await;
        own.extend(stopped.into_iter().flatten());
        own
    }
}
