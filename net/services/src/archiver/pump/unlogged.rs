//! Uploads the first base of a restored or imported table as an
//! [unlogged base](forebay_core::changes::feed::UnloggedBase), because its items have just passed through the WAL.
//!
//! ```text
//!   ReadBase … ─► check ─► upload ─► download ─► … ─► CompleteBase
//!   └────────── one segment for each job ──────┘
//! ```
//!
//! A run gets one attempt, by the pump that has begun the run. So the base's id, which derives from the run's, never
//! names two different bases. After any failure, the copy sweep takes over, and retention deletes the unused segments.

use forebay_archive::format::{RunId, Section};
use forebay_core::changes::feed::{Base, Records};
use forebay_core::message::{FeedCommand, FeedRequest};
use forebay_core::planted::{self, Bug};

use super::deliver::Reading;
use super::state::{Checked, PartitionId};
use super::{Failure, Pump};
use crate::runtime::scheduler::Job;

/// A pump's progress with one run's unlogged base.
#[derive(Debug)]
pub(super) struct Attempt {
    /// Of the run.
    incarnation: u64,
    /// The archive has the base up to here.
    uploaded: Option<Checked>,
}

impl Pump {
    /// Decides whether the run that this pump is about to begin gets an unlogged base. A pump for one table never asks
    /// for one, because it also serves other nodes, which may run an earlier release.
    pub(super) fn plan_unlogged_base(
        &self,
        id: PartitionId,
        incarnation: u64,
    ) -> Result<(), Failure> {
        let is_restored = self.with_table(id.0, |table| {
            table.definition.as_ref().is_some_and(|it| it.settings.restore.is_some())
        })?;
        self.with_partition(id, |partition| {
            let is_wanted =
                is_restored && partition.feed.is_none() && self.options.only_table.is_none();
            partition.unlogged_base = is_wanted.then_some(Attempt { incarnation, uploaded: None });
        })
    }

    /// Uploads the base's next segment, and completes the base after the last one. An error ends the attempt.
    pub(super) async fn upload_unlogged_base(
        &self,
        id: PartitionId,
        attempt: Attempt,
        job: &Job,
    ) -> Result<(), Failure> {
        let run = RunId { group: id.1, incarnation: attempt.incarnation };
        let (reading, is_complete) = self.read_unlogged_base(id, attempt, job).await?;
        let last = reading.checked.as_ref().ok_or(Failure::Stale)?.mark;
        let mut body = Vec::new();
        Section::encode(run.unlogged_base(), &reading.records, &mut body);
        drop(reading.records);

        self.refresh_definition(id.0).await?;
        let micros = self.archive.runtime().now_micros().max(last.time_micros);
        let stored_bytes =
            match self.put_segment(id.0, self.name_segment(id.0, micros)?, &body, true).await {
                Err(_) if planted::has(Bug::CompleteUnstoredBase) => 0,
                stored => stored?,
            };
        self.with_table(id.0, |table| {
            table.stats.uploaded_segments += 1;
            table.stats.uploaded_records += reading.count;
            table.stats.uploaded_bytes += stored_bytes;
        })?;

        if !is_complete {
            let attempt = Attempt { incarnation: run.incarnation, uploaded: reading.checked };
            return self.with_partition(id, |it| it.unlogged_base = Some(attempt));
        }
        // Rule (unlogged base): every segment is verified by now.
        let complete = FeedCommand::CompleteBase { hash: last.hash };
        let feed = self.command(id, Some(run.incarnation), complete).await?;
        self.with_partition(id, |it| it.delivery.target_position = feed.head.position)
    }

    /// Reads and checks the records of one segment. Also returns whether they complete the base.
    async fn read_unlogged_base(
        &self,
        id: PartitionId,
        Attempt { incarnation, uploaded }: Attempt,
        job: &Job,
    ) -> Result<(Reading, bool), Failure> {
        let hash_seed =
            self.with_table(id.0, |it| Some(it.definition.as_ref()?.record.hash_seed))?;
        let (shard, group) = (self.with_partition(id, |it| it.shard)?, id.1);
        let run = RunId { group, incarnation };
        let mut reading = Reading::after(uploaded, shard, run, hash_seed.ok_or(Failure::Stale)?);
        while reading.records.len() < self.options.segment_bytes.max(1) {
            let hash = reading.checked.as_ref().map_or(0, |it| it.mark.hash);
            let command = FeedCommand::ReadBase { hash };
            let reply =
                self.send(shard, FeedRequest::Command { group, incarnation, command }).await?;
            let Some(record) = Records(&reply.records).next() else {
                // Without a record, the leader waits for earlier transactions, or another pump has completed the base.
                let mut feeds = reply.partitions.iter().filter_map(|it| it.feed.as_ref());
                feeds.find(|it| it.state.base != Base::Complete).ok_or(Failure::Stale)?;
                self.archive.runtime().sleep(self.turn()).await;
                continue;
            };
            reading.take(record)?;
            match record.and_then(|it| it.control()).ok_or(Failure::Stale)?.state.base {
                Base::Copying(reached) => job.reach(&reached),
                Base::Complete => return Ok((reading, true)),
            }
            job.pay(reply.records.len() as u64).await;
        }
        Ok((reading, false))
    }
}
