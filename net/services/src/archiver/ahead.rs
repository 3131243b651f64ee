//! Looks after tables in which a wrong clock has left timestamps in the future.
//!
//! Such timestamps rise by a microsecond for each record. A restore's latest time is that of its quietest partition, so
//! it would lack nearly all writes of the busier ones. Each round therefore raises all partitions of these tables to one
//! time. The archive also records which times of day are not restorable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use forebay_archive::{Archive, Error, TableKey, Window, timeout};
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::{FeedCommand, FeedRequest, SurveyScope};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::Shards;
use super::marks::{TICKS_MAX, list};
use super::time::REQUEST_TIMEOUT;

/// A restore of all tables ends a millisecond before its last whole one.
const RAISE_MICROS: u64 = 2_000;
/// Skipped times are recorded at least so long before they come.
const HORIZON_MICROS: u64 = 30_000_000;

/// A running feed, as its leader has listed it.
struct Listed {
    shard: SocketAddr,
    table: u64,
    group: u64,
    incarnation: u64,
    time_micros: u64,
}

/// Tracks the tables whose timestamps are ahead of the cluster's clock.
#[derive(Default)]
pub(super) struct AheadWatch {
    /// When each table was last seen without timestamps in the future.
    right_micros: BTreeMap<u64, u64>,
    /// For each table that is ahead, the end of its recorded period.
    noted_micros: BTreeMap<u64, u64>,
}

impl AheadWatch {
    pub(super) async fn round(&mut self, archive: &Archive, cluster: &Shards) -> Result<(), Error> {
        let feeds = self.list_suspects(archive, cluster).await;
        let send = async |feed: &Listed, command| {
            let Listed { shard, group, incarnation, .. } = *feed;
            let reply = cluster.feed(shard, FeedRequest::Command { group, incarnation, command });
            timeout(&**archive.runtime(), REQUEST_TIMEOUT, reply).await?.ok()
        };
        let Some(newest) = feeds.iter().max_by_key(|it| it.time_micros) else { return Ok(()) };
        // A list has the time from before a jump, which may yet prove right. Only a command's reply has the later one.
        let Some(reply) = send(newest, FeedCommand::Tick).await else { return Ok(()) };
        let now_micros = reply.now_micros;
        let ahead = feeds.iter().filter(|it| it.time_micros > now_micros + SKEW_MICROS_MAX);
        let tables = BTreeSet::from_iter(ahead.map(|it| it.table));

        // The next round repeats what fails.
        let raise = FeedCommand::Raise { time_micros: newest.time_micros + RAISE_MICROS };
        let raise_shard = async |feeds: &[Listed]| {
            let ahead = feeds.iter().filter(|it| tables.contains(&it.table));
            stream::iter(ahead).map(|it| send(it, raise)).buffer_unordered(TICKS_MAX).count().await
        };
        join_all(feeds.chunk_by(|a, b| a.shard == b.shard).map(|it| raise_shard(it))).await;

        let until_micros = newest.time_micros.min(now_micros + HORIZON_MICROS);
        for &id in &tables {
            if self.noted_micros.get(&id).is_none_or(|noted| *noted < until_micros) {
                let table = TableKey { cluster: cluster.id(), id };
                let since_micros = self.right_micros.get(&id).copied();
                let coming = Window { from_micros: now_micros, until_micros };
                let noted = archive.table_folder(table).note_skipped(since_micros, coming).await?;
                self.noted_micros.insert(id, noted.until_micros);
                self.right_micros.remove(&id);
            }
        }
        Ok(())
    }

    /// All feeds of the tables that may be ahead, by shard.
    async fn list_suspects(&mut self, archive: &Archive, cluster: &Shards) -> Vec<Listed> {
        let listed = async |shard| {
            Some((shard, list(cluster, &**archive.runtime(), shard, SurveyScope::All).await?))
        };
        let lists = join_all(cluster.shards().into_iter().map(listed)).await;
        let (mut feeds, mut suspects, mut seen) = (Vec::new(), BTreeSet::new(), BTreeMap::new());
        for (shard, reply) in lists.into_iter().flatten() {
            for partition in reply.partitions {
                let Some(feed) = partition.feed.filter(|it| it.state.is_running()) else {
                    continue;
                };
                let (table, group) = (partition.table, partition.group);
                let (incarnation, time_micros) = (feed.state.incarnation, feed.head.time_micros);
                feeds.push(Listed { shard, table, group, incarnation, time_micros });
                seen.insert(table, reply.now_micros);
                if time_micros > reply.now_micros + SKEW_MICROS_MAX {
                    suspects.insert(table);
                }
            }
        }
        self.noted_micros.retain(|table, _| suspects.contains(table));
        self.right_micros.retain(|table, _| suspects.contains(table));
        self.right_micros.extend(seen.into_iter().filter(|(table, _)| !suspects.contains(table)));
        feeds.retain(|it| suspects.contains(&it.table));
        feeds
    }
}
