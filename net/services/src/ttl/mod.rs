//! Runs the [sweeps](forebay_core::sweep) of the partitions that are led here: of expired items, tombstones, and a
//! stream's old records.
//!
//! A partition's leader reports when a sweep is due, chooses its slices, and stores its progress. This service supplies
//! the pace and the time.

use std::cell::Cell;
use std::time::Duration;

use forebay_core::message::{ChangeRequest, PartitionRequest};
use forebay_core::sweep::Urgency;
use futures_util::future::{join_all, join3};

use crate::global_tables::TtlChecks;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::{Job, JobKind, JobSet, JobSpec};

/// A pass that would take longer gets a larger budget.
const PASS_DEADLINE: Duration = Duration::from_secs(6 * 3_600);
/// What a step costs at least: one page.
const STEP_BYTES_MIN: u64 = 4 << 10;
/// Clocks are compared this often, while the node sweeps.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);

/// A pump's jobs that delete expired rows.
pub(crate) struct Sweeps<'a> {
    client: &'a Client,
    led: &'a Led,
    /// Between two passes over a partition.
    pause: Duration,
    ttl_checks: TtlChecks,
    /// When the clocks were compared, and what most of them showed when `Runtime::elapsed` was zero.
    clock: Cell<Option<(Duration, i64)>>,
}

fn urgency(partition: &Partition) -> Option<Urgency> {
    // A replica that is removed from a global table rejects a sweep's deletes too.
    partition.status.as_ref()?.sweep.filter(|_| partition.regions().is_none_or(|it| !it.is_leaving))
}

impl<'a> Sweeps<'a> {
    pub(crate) fn new(client: &'a Client, led: &'a Led, pause: Duration) -> Sweeps<'a> {
        Sweeps { client, led, pause, ttl_checks: TtlChecks::default(), clock: Cell::default() }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let (inbox, groups, tables) = (self.led.subscribe(), JobSet::default(), JobSet::default());
        let follow = async {
            loop {
                inbox.changed().await;
                for group in inbox.take() {
                    match self.led.get(group) {
                        Ok(partition) if urgency(&partition).is_some() => {
                            groups.start(group);
                            if TtlChecks::is_needed(&partition) {
                                tables.start(partition.table);
                            }
                        }
                        Ok(_) => {}
                        Err(_) => groups.cancel(&group),
                    }
                }
            }
        };
        join3(
            follow,
            groups.run(|group| self.sweep(group)),
            tables.run(|table| self.check_ttl(table)),
        )
        .await;
    }

    /// Has a global table's peers confirm its TTL, for as long as one of its partitions is due.
    async fn check_ttl(&self, table: u64) {
        let is_due =
            |it: &Partition| it.table == table && urgency(it).is_some() && TtlChecks::is_needed(it);
        let find_due = || self.led.all().values().find(|it| is_due(it)).cloned();
        while let Some(partition) = find_due() {
            self.ttl_checks.check(self.client, &partition).await;
            self.client.runtime.sleep(self.pause).await;
        }
        self.ttl_checks.forget(table);
    }

    /// Runs passes for as long as the partition is due.
    async fn sweep(&self, group: u64) {
        while let Some(partition) = self.led.get(group).ok().filter(|it| urgency(it).is_some()) {
            let has_ttl = partition.base().is_some_and(|it| it.ttl_attribute.is_some());
            let spec = partition.job(if has_ttl { JobKind::Ttl } else { JobKind::Purge });
            let job = self.client.job(JobSpec { deadline: Some(PASS_DEADLINE), ..spec });
            while job.monitored_step(self.step(&job, group)).await.unwrap_or(true) {}
            drop(job);
            self.client.runtime.sleep(self.pause).await;
        }
    }

    /// Returns whether the pass continues.
    async fn step(&self, job: &Job, group: u64) -> Result<bool> {
        let now_micros = self.common_time().await?;
        let (partition, now) = (self.led.get(group)?, self.client.runtime.elapsed());
        let now_micros = self.ttl_checks.expiry_micros(&partition, now, now_micros);
        let request = PartitionRequest::Sweep { after: Vec::new(), now_micros };
        let (reply, reported) = self.client.ask(&partition, request).await?;
        if reply.count > 0 {
            *self
                .led
                .expired_items
                .borrow_mut()
                .entry(partition.table_name.clone())
                .or_default() += reply.count;
        }
        let urgency = urgency(&reported);
        // The partition may have left meanwhile.
        self.led.get(group)?;
        self.led.update(reported);
        job.charge(reply.version.max(STEP_BYTES_MIN));
        job.set_behind(urgency == Some(Urgency::Behind));
        Ok(reply.next.inspect(|key| job.reach(key)).is_some() && urgency.is_some())
    }

    /// The median of the shards' clocks, so that one fast clock deletes nothing early (**Rule (checked clock)**).
    async fn common_time(&self) -> Result<u64> {
        let runtime = &*self.client.runtime;
        let known = self.clock.get().filter(|(at, _)| runtime.elapsed() < *at + CLOCK_INTERVAL);
        let (at, zero_micros) = match known {
            Some(known) => known,
            None => {
                let compare = |shard| async move {
                    let reply = self
                        .client
                        .call(shard, ChangeRequest::List { tables: vec![0] })
                        .await
                        .ok()?;
                    Some(reply.now_micros as i64 - runtime.elapsed().as_micros() as i64)
                };
                let clocks =
                    join_all(self.client.cluster.all_shards().into_iter().map(compare)).await;
                let mut clocks: Vec<i64> = clocks.into_iter().flatten().collect();
                clocks.sort_unstable();
                let median =
                    clocks.get(clocks.len().saturating_sub(1) / 2).ok_or(ClusterError::Stale)?;
                (runtime.elapsed(), *median)
            }
        };
        self.clock.set(Some((at, zero_micros)));
        Ok((runtime.elapsed().as_micros() as u64).saturating_add_signed(zero_micros))
    }
}
