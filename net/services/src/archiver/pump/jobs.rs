//! The pump's jobs, apart from delivery.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use forebay_archive::timeout;
use forebay_core::archive::ArchiveCommand;
use forebay_core::changes::feed::{Base, FeedStatus, Records};
use forebay_core::ids::TableId;
use forebay_core::message::{FeedCommand, FeedRequest, SurveyScope, survey_feeds};
use forebay_core::table::TableStatus;
use futures_util::future::join_all;

use super::state::{Job, Partition, PartitionId};
use super::{Failure, Pump};
use crate::runtime::scheduler::{Budget, JobKind, JobSpec};

/// Up to a backlog of so many segments, each trim is followed by a pause of so many times its duration.
const PACED_SEGMENTS: u64 = 4;
const TRIM_PAUSE_FACTOR: u32 = 3;
const COPY_SLICE_BYTES: u64 = 64 << 10;
/// Slices that a job copies before another partition gets its turn.
const COPY_SLICES_MAX: usize = 256;
/// About the rows that one request deletes. Trimming keeps up with a busy partition only with several in flight.
const TRIM_ROWS: u64 = 1024;
const TRIMS_MAX: u64 = 8;

impl Pump {
    pub(super) async fn work(&self, job: Job) -> Result<(), Failure> {
        match job {
            Job::List(shard) => self.list(shard).await,
            Job::Requests => self.list_requests().await,
            Job::Catalog => self.compare_catalog().await,
            Job::Heartbeat => self.heartbeat().await,
            Job::Describe(table) => self.describe(table).await,
            Job::Deliver(table) => self.deliver(table).await,
            Job::Begin(id) => self.begin(id).await,
            Job::Stop(id) => {
                self.command(id, None, FeedCommand::Stop { discard: false }).await.map(drop)
            }
            Job::Copy(id) => self.copy(id).await,
            Job::Advance(id) => self.advance(id).await,
            Job::Trim(id) => self.trim(id).await,
        }
    }

    /// Lists all partitions once an interval, and otherwise only those that have changed.
    async fn list(&self, shard: SocketAddr) -> Result<(), Failure> {
        let (round, scope) = {
            let mut state = self.state.borrow_mut();
            let serial = state.listings.entry(shard).or_default().serial.take();
            let scope = match self.options.only_table {
                Some(table) => SurveyScope::Table(table.0),
                None if state.needs_standings(shard) => SurveyScope::Standings,
                None => serial.map_or(SurveyScope::All, SurveyScope::Since),
            };
            (state.next_round(), scope)
        };
        let mut result = survey_feeds(scope, |request| self.send(shard, request)).await;
        if let Ok((reply, survey)) = &mut result {
            self.time.set(reply.now_micros);
            let count = reply.partitions.len();
            reply.partitions =
                self.end_foreign_runs(shard, std::mem::take(&mut reply.partitions)).await;
            survey.serial.take_if(|_| reply.partitions.len() < count);
        }
        let (mut state, now_micros) =
            (self.state.borrow_mut(), self.archive.runtime().now_micros());
        // A shard that stays silent loses its partitions, so that deliveries and heartbeats do not wait for it.
        if result.is_err() && state.listings[&shard].has_failed {
            state.retain_listed(shard, &BTreeSet::new());
        }
        state.listings.entry(shard).or_default().has_failed = result.is_err();
        let (reply, survey) = result?;
        let (mut feeds, is_complete) = (reply.partitions, !matches!(scope, SurveyScope::Since(_)));
        feeds.retain(|feed| self.options.only_table.is_none_or(|only| only.0 == feed.table));
        if matches!(scope, SurveyScope::Standings) {
            state.confirm(&feeds, &survey.standings);
            state.listings.entry(shard).or_default().standings_round = round;
        }
        let groups = feeds.iter().map(|feed| feed.group).collect();
        state.listed(shard, round, feeds, now_micros);
        if is_complete {
            state.retain_listed(shard, &groups);
        }
        if is_complete || survey.serial.is_some() {
            let listing = state.listings.entry(shard).or_default();
            (listing.round, listing.serial) = (round, survey.serial);
        }
        Ok(())
    }

    async fn list_requests(&self) -> Result<(), Failure> {
        let listed = self.archive.folder(self.cluster.id()).requests().await;
        let mut state = self.state.borrow_mut();
        if state.requests.is_none() || state.requests.as_ref() != listed.as_ref().ok() {
            state.wake_all();
        }
        let requests = state.requests.get_or_insert_default();
        *requests = listed?;
        Ok(())
    }

    async fn compare_catalog(&self) -> Result<(), Failure> {
        let known = self.state.borrow().generation;
        // An empty page of definitions has the generation too, without the reports of all nodes.
        let empty_page = |known| ArchiveCommand::Definitions { known, after: u64::MAX };
        let described = self.cluster.ask(known.map_or(ArchiveCommand::Describe, empty_page)).await;
        let described = described.map_err(|_| Failure::Stale)?;
        let current = described.generation;
        let unchanged = self.cluster.unchanged_tables(known, current).await;
        let Some(unchanged) = unchanged.map_err(|_| Failure::Stale)? else { return Ok(()) };
        let state = &mut *self.state.borrow_mut();
        state.generation = current;
        let round = state.next_round();
        for (id, table) in state.tables.iter_mut().filter(|(id, _)| !unchanged.contains(id)) {
            table.changed_round = round;
            state.awake.insert(*id);
        }
        Ok(())
    }

    async fn describe(&self, id: u64) -> Result<(), Failure> {
        let name = self.with_table(id, |table| table.stats.name.clone())?;
        let began_round = self.state.borrow_mut().next_round();
        let lookup = self.cluster.table(&name, TableId(id));
        let definition =
            timeout(&**self.archive.runtime(), self.options.request_timeout, lookup).await;
        let definition =
            definition.ok_or_else(|| Failure::Error("the table's lookup timed out".into()))??;
        if definition.is_none() {
            // Only a complete listing shows that its partitions are gone.
            self.state.borrow_mut().listings.values_mut().for_each(|it| it.serial = None);
        }
        let round = self.state.borrow_mut().next_round();
        self.with_table(id, |table| {
            let is_deleting =
                definition.as_ref().is_some_and(|it| it.record.status == TableStatus::Deleting);
            if is_deleting && definition != table.definition {
                table.tick_round = round;
            }
            (table.definition, table.described_round) = (definition, began_round);
        })
    }

    async fn begin(&self, id: PartitionId) -> Result<(), Failure> {
        // After a stop, a new run would only fill its budget again unless the store works.
        if self.with_partition(id, |partition| partition.feed.is_some())? {
            self.store_definition(id.0, self.options.interval).await?;
        }
        let incarnation = self.incarnation(self.archive.runtime().random()).max(1);
        self.plan_unlogged_base(id, incarnation)?;
        let budget_bytes = self.options.budget_bytes;
        self.command(id, Some(incarnation), FeedCommand::Begin { budget_bytes }).await.map(drop)
    }

    async fn copy(&self, id: PartitionId) -> Result<(), Failure> {
        let budget = Budget::Node { bytes_per_second: self.options.copy_bytes_per_second };
        let spec =
            self.with_table(id.0, |it| JobSpec::new(JobKind::Copy, &it.stats.name, budget))?;
        let range =
            |it: &mut Partition| Some(it.delivery.uploaded.as_ref()?.control.as_ref()?.0.hashes());
        let hashes = self.with_partition(id, range)?.unwrap_or(spec.hashes);
        let job = self.cluster.job(JobSpec { target: "archive".into(), hashes, ..spec });
        if let Some(attempt) = self.with_partition(id, |it| it.unlogged_base.take())? {
            return self.upload_unlogged_base(id, attempt, &job).await;
        }
        for _ in 0..COPY_SLICES_MAX {
            let before = self.with_partition(id, |it| it.feed.clone().filter(|_| it.may_copy()))?;
            let Some(before) = before else { break };
            let after = self.command(id, None, FeedCommand::Copy).await?;
            let Base::Copying(reached) = &after.state.base else {
                return self
                    .with_partition(id, |it| it.delivery.target_position = after.head.position);
            };
            job.reach(reached);
            let bytes = after.head.offset_bytes.saturating_sub(before.head.offset_bytes);
            job.pay(bytes.min(COPY_SLICE_BYTES)).await;
        }
        Ok(())
    }

    /// **Rule (cursors).** One other storage replica, if there is any, confirms the last uploaded hash, and none
    /// contradicts it.
    async fn advance(&self, id: PartitionId) -> Result<(), Failure> {
        let candidate = self.with_partition(id, |partition| {
            let (state, delivery) = (&partition.feed.as_ref()?.state, &mut partition.delivery);
            let marks = delivery
                .unconfirmed
                .into_iter()
                .chain(delivery.uploaded.as_ref().map(|it| it.mark));
            delivery.unconfirmed = marks.into_iter().find(|mark| mark.position > state.cursor);
            Some((state.incarnation, delivery.unconfirmed?, partition.replicas.clone()))
        });
        let (incarnation, mark, replicas) = candidate?.ok_or(Failure::Stale)?;
        let (group, position) = (id.1, mark.position);
        let read = FeedRequest::Read { group, position, bytes_max: 1 };
        let replies = join_all(replicas.iter().map(|replica| self.send(*replica, read))).await;
        let mut is_confirmed = replicas.is_empty();
        for (replica, reply) in replicas.iter().zip(&replies) {
            let Some(record) = reply.as_ref().ok().and_then(|it| Records(&it.records).next())
            else {
                continue;
            };
            if record.is_none_or(|record| record.head().hash != mark.hash) {
                return Err(Failure::Error(format!(
                    "the replica at {replica} contradicts record {position} of group {group}"
                )));
            }
            is_confirmed = true;
        }
        if !is_confirmed {
            return Err(match replies.iter().any(Result::is_ok) {
                true => Failure::Stale,
                false => Failure::Error(format!("no other replica of group {group} responds")),
            });
        }
        self.command(id, Some(incarnation), FeedCommand::Advance { position }).await.map(drop)
    }

    async fn trim(&self, id: PartitionId) -> Result<(), Failure> {
        let runtime = self.archive.runtime();
        let due = || self.with_partition(id, |it| it.feed.clone().filter(FeedStatus::is_trim_due));
        while let Some(feed) = due()? {
            let rows = feed.trimmable() - feed.state.trimmed;
            // Clients' writes queue behind trims, so a small backlog is trimmed slowly.
            let small_bytes = (PACED_SEGMENTS * self.options.segment_bytes as u64)
                .min(feed.state.budget_bytes / 4);
            let is_paced = feed.state.is_running() && feed.backlog_bytes() < small_bytes;
            let count = if is_paced { 1 } else { rows.div_ceil(TRIM_ROWS).min(TRIMS_MAX) };
            let began = runtime.elapsed();
            // Position 0 leaves the cursor where it is.
            let trim = FeedCommand::Advance { position: 0 };
            let trims = (0..count).map(|_| self.command(id, Some(feed.state.incarnation), trim));
            let results = join_all(trims).await;
            if !results.iter().flatten().any(|after| after.state.trimmed > feed.state.trimmed) {
                return Err(results.into_iter().find_map(Result::err).unwrap_or(Failure::Stale));
            }
            if is_paced {
                runtime.sleep((runtime.elapsed() - began) * TRIM_PAUSE_FACTOR).await;
            }
        }
        Ok(())
    }
}
