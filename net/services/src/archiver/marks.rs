//! Marks: ticks that prove a time to be after every acknowledged write of a table (**Rule (completeness)**).
//!
//! ```text
//!   partition A ── write 90 ──── mark 101 ──────────── raised to 500 ──►
//!   partition B ── write 499 ─── mark 500 ─ commit ─── closed at 500 ──►     T = 500, whatever the clocks show
//! ```
//!
//! A *round* has each partition log a tick, until the ticks' own key ranges cover the table. So splits, new leaders and
//! silent shards need no special case.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use forebay_archive::{Error, Runtime, timeout};
use forebay_core::changes::feed::Records;
use forebay_core::clock::SKEW_MICROS_MAX;
use forebay_core::message::{
    FeedCommand, FeedReply, FeedRequest, PartitionFeed, SurveyScope, survey_feeds,
};
use forebay_core::planted::{self, Bug};
use forebay_core::routing::KeyRange;
use forebay_core::size::ByteSize;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::{self, FuturesUnordered};

use super::Shards;
use super::time::REQUEST_TIMEOUT;
use crate::ClusterError;

/// Ticks in flight to one shard.
pub(super) const TICKS_MAX: usize = 32;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Tables that are marked at a time.
const TABLES_MAX: usize = 32;
/// Timestamps that are so far ahead of another table's come from a wrong clock.
const AHEAD_MICROS: u64 = 60_000_000;

/// Returns a time, in whole milliseconds, whose state has every write that was acknowledged before this call, and none
/// that begins after it. `cluster` must name the shards of all nodes.
pub async fn mark(
    cluster: &Shards,
    runtime: &dyn Runtime,
    table: u64,
    patience: Duration,
) -> Result<u64, Error> {
    if planted::has(Bug::BackupByWallClock) {
        return Ok(runtime.now_micros());
    }
    let marker = Marker { cluster, runtime, table, obstacle: RefCell::default() };
    marker.within(patience, marker.run()).await
}

/// [`mark`] for several tables, which get one time, so that each transaction is in all of their states or in none.
/// Returns each table's time, or why it has none.
///
/// A wrong clock may have put some tables' timestamps far ahead. Raising the other tables' clocks to those would cost
/// them their restorable times too, so such tables get a time of their own, and get it first. A transaction that is
/// part of their state has then put all its tables ahead, which the marks of the other tables reveal.
pub(crate) async fn mark_together(
    cluster: &Shards,
    runtime: &dyn Runtime,
    tables: &[u64],
    patience: Duration,
) -> BTreeMap<u64, Result<u64, Error>> {
    let marker = |table| Marker { cluster, runtime, table, obstacle: RefCell::default() };
    let prepare = async |table: u64| {
        let marker = marker(table);
        let prepared = marker.within(patience, marker.prepare()).await;
        // Tables are marked one after the other, so only their times at one instant can be compared.
        (
            table,
            prepared.map(|(begun, micros)| {
                (begun, micros, micros.saturating_sub(forebay_archive::micros(runtime.elapsed())))
            }),
        )
    };
    let (mut results, mut rest, mut ahead_from) = (BTreeMap::new(), tables.to_vec(), None);
    while !rest.is_empty() {
        let mut prepared = Vec::new();
        for (table, result) in
            stream::iter(rest).map(&prepare).buffered(TABLES_MAX).collect::<Vec<_>>().await
        {
            match result {
                Ok((_, _, zero_micros)) if ahead_from.is_some_and(|it| zero_micros >= it) => {
                    let words = "a transaction has put its timestamps far ahead".to_owned();
                    results.insert(table, Err(Error::Behind(words)));
                }
                Ok((begun, micros, zero_micros)) => {
                    prepared.push((table, begun, micros, zero_micros))
                }
                Err(error) => _ = results.insert(table, Err(error)),
            }
        }
        let from = *ahead_from
            .get_or_insert(prepared.iter().map(|it| it.3).min().unwrap_or(0) + AHEAD_MICROS);
        let has_ahead = prepared.iter().any(|it| it.3 >= from);
        rest = prepared.extract_if(.., |it| has_ahead && it.3 < from).map(|it| it.0).collect();
        let common_micros = prepared.iter().map(|it| it.2).max().unwrap_or(0);
        let close = async |(table, begun, own_micros, _): (u64, Marks, u64, u64)| {
            let marker = marker(table);
            let micros =
                if planted::has(Bug::MarkTablesApart) { own_micros } else { common_micros };
            let restarted = || Error::Behind("its archiving has restarted".to_owned());
            let closed = marker.within(patience, marker.close(&begun, micros)).await;
            (table, closed.and_then(|is_closed| is_closed.then_some(micros).ok_or_else(restarted)))
        };
        results.extend(
            stream::iter(prepared).map(&close).buffered(TABLES_MAX).collect::<Vec<_>>().await,
        );
    }
    results
}

/// One partition's tick.
struct Mark {
    incarnation: u64,
    range: KeyRange,
    time_micros: u64,
    closed_micros: u64,
}

/// By group.
type Marks = BTreeMap<u64, Mark>;

fn greatest_micros(marks: &Marks) -> u64 {
    marks.values().map(|mark| mark.time_micros).max().unwrap_or(0)
}

fn cover_all_keys(marks: &Marks) -> bool {
    KeyRange::cover_all(marks.values().map(|mark| &mark.range))
        || planted::has(Bug::MarkSomeKeys) && !marks.is_empty()
}

struct Marker<'a> {
    cluster: &'a Shards,
    runtime: &'a dyn Runtime,
    table: u64,
    /// Why a partition has last failed in this round.
    obstacle: RefCell<Option<String>>,
}

impl Marker<'_> {
    async fn within<T>(
        &self,
        patience: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        timeout(self.runtime, patience, work).await.ok_or_else(|| {
            let leaderless = || "a partition has no leader; see `forebay admin groups`".to_owned();
            Error::Behind(self.obstacle.take().unwrap_or_else(leaderless))
        })
    }

    async fn run(&self) -> u64 {
        loop {
            let (begun, time_micros) = self.prepare().await;
            if self.close(&begun, time_micros).await {
                return time_micros;
            }
        }
    }

    /// Returns the first marks, and the least time that the table can take.
    async fn prepare(&self) -> (Marks, u64) {
        // A base may hold a part of a transaction that committed before the run began, at any commit time. So once
        // all runs have begun, the open locks must end first: the other parts' records then bound that time.
        let begun = self.round(0).await;
        let mut marks = self.round(0).await;
        if marks.values().any(|mark| mark.closed_micros < mark.time_micros) {
            marks = self.round(greatest_micros(&marks)).await;
        }
        (begun, greatest_micros(&marks).next_multiple_of(1_000))
    }

    /// Closes all partitions at the time. False if a run has begun since the first marks.
    async fn close(&self, begun: &Marks, time_micros: u64) -> bool {
        let had_begun = |it: &Mark| begun.values().any(|old| old.incarnation == it.incarnation);
        self.round(time_micros).await.values().all(had_begun)
    }

    /// Marks that cover all keys, each closed at `least_micros` or later.
    async fn round(&self, least_micros: u64) -> Marks {
        let marks = RefCell::new(Marks::new());
        self.obstacle.take();
        let persist = async |shard| loop {
            self.mark_shard(shard, least_micros, &marks).await;
            if cover_all_keys(&marks.borrow()) {
                break;
            }
            self.runtime.sleep(RETRY_PAUSE).await;
        };
        let (mut known, mut shards) = (BTreeSet::new(), FuturesUnordered::new());
        while !cover_all_keys(&marks.borrow()) {
            // The reachable shards change.
            let new = self.cluster.shards().into_iter().filter(|shard| known.insert(*shard));
            shards.extend(new.map(&persist));
            if timeout(self.runtime, RETRY_PAUSE, shards.next()).await == Some(None) {
                self.runtime.sleep(RETRY_PAUSE).await;
            }
        }
        marks.take()
    }

    async fn mark_shard(&self, shard: SocketAddr, least_micros: u64, marks: &RefCell<Marks>) {
        let Some(mut listed) =
            list(self.cluster, self.runtime, shard, SurveyScope::Table(self.table)).await
        else {
            return;
        };
        let is_unmarked = |group| !marks.borrow().contains_key(&group);
        listed.partitions.retain(|it| it.table == self.table && is_unmarked(it.group));
        if listed.partitions.is_empty() {
            return;
        }
        // Clocks that agree get there by themselves.
        let command = match least_micros.saturating_sub(listed.now_micros) {
            micros @ ..=SKEW_MICROS_MAX => {
                self.runtime.sleep(Duration::from_micros(micros)).await;
                FeedCommand::Tick
            }
            _ => FeedCommand::Raise { time_micros: least_micros },
        };
        let mark = async |partition: PartitionFeed| {
            let logged = self.log(shard, &partition, command);
            let obstacle = match timeout(self.runtime, REQUEST_TIMEOUT, logged).await {
                Some(Ok(mark)) if mark.closed_micros >= least_micros => {
                    marks.borrow_mut().insert(partition.group, mark);
                    return;
                }
                Some(Ok(_)) => "a transaction holds a lock".to_owned(),
                Some(Err(error)) => error.to_string(),
                None => format!("the shard at {shard} does not respond"),
            };
            self.obstacle.replace(Some(format!("group {}: {obstacle}", partition.group)));
        };
        stream::iter(listed.partitions).for_each_concurrent(TICKS_MAX, mark).await;
    }

    /// Logs a tick, and reads it back.
    async fn log(
        &self,
        shard: SocketAddr,
        partition: &PartitionFeed,
        command: FeedCommand,
    ) -> Result<Mark, ClusterError> {
        let feed = partition.feed.as_ref().filter(|feed| feed.state.is_running());
        let stopped = || ClusterError::failed("it is not being archived".into());
        let (group, incarnation) = (partition.group, feed.ok_or_else(stopped)?.state.incarnation);
        let request = FeedRequest::Command { group, incarnation, command };
        let logged = self.cluster.feed(shard, request).await?.partitions.pop();
        let position = logged.and_then(|it| it.feed).ok_or(ClusterError::Stale)?.head.position;
        let read = FeedRequest::Read { group, position, bytes_max: 1 };
        let records = self.cluster.feed(shard, read).await?.records;
        let record = Records(&records).next().flatten().ok_or(ClusterError::Stale)?;
        let range = record.control().ok_or(ClusterError::Stale)?.range;
        let (time_micros, closed_micros) = (record.time_micros(), record.closed_micros());
        Ok(Mark { incarnation, range, time_micros, closed_micros })
    }
}

/// The size of the records that the table's leaders hold for the archive, and whether that sum omits some partitions.
pub async fn backlog(cluster: &Shards, runtime: &dyn Runtime, table: u64) -> (u64, bool) {
    let lists = join_all(
        cluster
            .shards()
            .into_iter()
            .map(|it| list(cluster, runtime, it, SurveyScope::Table(table))),
    )
    .await;
    let partitions = lists.into_iter().flatten().flat_map(|listed| listed.partitions);
    let partitions: Vec<_> = partitions.filter(|it| it.table == table).collect();
    let bytes = partitions.iter().filter_map(|it| Some(it.feed.as_ref()?.backlog_bytes())).sum();
    (bytes, cluster.covered_tables(&partitions).await.is_empty())
}

/// A [`backlog`], for people.
#[must_use]
pub fn describe_backlog(bytes: u64, is_partial: bool) -> String {
    format!(
        "{}{}",
        ByteSize(bytes),
        if is_partial { " or more (a partition has not reported)" } else { "" }
    )
}

/// The partitions that a shard leads, at least those in `scope`; None if it does not respond.
pub(super) async fn list(
    cluster: &Shards,
    runtime: &dyn Runtime,
    shard: SocketAddr,
    scope: SurveyScope,
) -> Option<FeedReply> {
    let survey = survey_feeds(scope, |it| cluster.feed(shard, it));
    Some(timeout(runtime, REQUEST_TIMEOUT, survey).await?.ok()?.0)
}
