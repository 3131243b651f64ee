//! The job that compares one partition with an index or a region, and stores its findings in the partition.

use std::time::Duration;

use forebay_core::changes::check::{CheckRequest, Findings, Order, Pass};

use super::ask;
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::{Job, JobKind, JobSpec};

/// A new leader repeats at most so much work.
const STORE_INTERVAL: Duration = Duration::from_secs(5);
/// Only a verification that would take longer gets more than its share of the reads.
const INDEX_DEADLINE: Duration = Duration::from_secs(30 * 86_400);
/// An operator may wait for that of a region, which needs no lookups.
const REGION_DEADLINE: Duration = Duration::from_secs(86_400);

/// Compares a table with an index, or with a region.
pub(crate) trait Comparer {
    /// See [`Order::is_region`].
    const IS_REGION: bool;

    /// Adds the differences of the slice that begins at `from` to the findings. Returns the first key after it.
    async fn compare(
        &self,
        range: &mut Range<'_>,
        order: &Order,
        from: &[u8],
    ) -> Result<Option<Vec<u8>>>;
}

fn orders(partition: &Partition) -> impl Iterator<Item = &Order> {
    partition.status.iter().flat_map(|it| &it.checks).flatten()
}

/// Follows the orders of the partitions that are led here. Never returns.
pub(crate) async fn run<C: Comparer>(client: &Client, led: &Led, comparer: C) {
    let due = |it: &Partition| {
        orders(it).filter(|order| order.is_region == C::IS_REGION).map(|order| order.pass).collect()
    };
    led.run_jobs(due, |group, pass| follow_order(client, &comparer, led, group, pass)).await;
}

async fn follow_order(
    client: &Client,
    comparer: &impl Comparer,
    led: &Led,
    group: u64,
    pass: Pass,
) -> Result<()> {
    let partition = led.get(group)?;
    let order = || {
        let now = led.get(group)?;
        orders(&now).find(|it| it.pass == pass).cloned().ok_or(ClusterError::Stale)
    };
    let exchange = async |request| {
        let (stored, now) = ask(client, &partition, request).await?;
        led.update(now);
        Ok::<_, ClusterError>(stored)
    };
    let mut range = Range::new(client, &partition, &order()?);
    let (job, mut stored_at) = (range.job.clone(), None);
    loop {
        let order = order()?;
        let step = async {
            let now = client.runtime.elapsed();
            if stored_at.is_none() {
                if let Some(stored) = exchange(CheckRequest::Read(pass)).await? {
                    range.findings = stored;
                }
                stored_at = Some(now);
            }
            let compared = range.compare_slice(comparer, &order).await;
            // Also after an error, because the response shows whether the order has lapsed.
            if range.findings.next.is_none() || stored_at <= now.checked_sub(STORE_INTERVAL) {
                exchange(CheckRequest::Store(range.findings.clone())).await?;
                stored_at = Some(now);
            }
            compared
        };
        if job.step(step).await.is_ok() && range.findings.next.is_none() {
            return Ok(());
        }
    }
}

/// A comparison under way.
pub(crate) struct Range<'a> {
    pub(crate) client: &'a Client,
    pub(crate) partition: &'a Partition,
    pub(crate) job: Job,
    pub(crate) findings: Findings,
}

impl<'a> Range<'a> {
    pub(crate) fn new(client: &'a Client, partition: &'a Partition, order: &Order) -> Range<'a> {
        let kind = if order.is_region { JobKind::VerifyRegion } else { JobKind::VerifyIndex };
        let side = if partition.table == order.table { "" } else { " (its rows)" };
        let job = client.job(JobSpec {
            table: order.table_name.clone(),
            target: format!("{}{side}", order.target_name),
            deadline: Some(if order.is_region { REGION_DEADLINE } else { INDEX_DEADLINE }),
            ..partition.job(kind)
        });
        let findings = Findings {
            pass: order.pass,
            end: partition.end.clone(),
            next: Some(partition.first.clone()),
            up_to_micros: order.up_to_micros,
            ..Findings::default()
        };
        client.learn(partition.clone());
        Range { client, partition, job, findings }
    }

    /// Whether the key is before the range's end.
    pub(crate) fn reaches(&self, key: &[u8]) -> bool {
        self.findings.end.as_deref().is_none_or(|end| key < end)
    }

    /// The findings stay as they are if it fails.
    pub(super) async fn compare_slice(
        &mut self,
        comparer: &impl Comparer,
        order: &Order,
    ) -> Result<()> {
        let Some(from) = self.findings.next.clone() else { return Ok(()) };
        self.job.reach(&from);
        let next = comparer.compare(self, order, &from).await?;
        self.findings.next = next.filter(|key| self.reaches(key));
        self.findings.up_to_micros = self.findings.up_to_micros.min(order.up_to_micros);
        Ok(())
    }
}
