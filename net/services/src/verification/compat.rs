//! Before cluster version 14, partitions take no orders, so the system leader's node compares them itself.

use forebay_core::changes::check::{Findings, Order};

use super::ranges::{Comparer, Range};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result};
use crate::runtime::cluster::Partition;

pub(super) async fn compare_here(
    client: &Client,
    partition: &Partition,
    comparer: &impl Comparer,
    order: &dyn Fn() -> Option<Order>,
) -> Result<Findings> {
    let order = || order().ok_or(ClusterError::Stale);
    let mut range = Range::new(client, partition, &order()?);
    let job = range.job.clone();
    while range.findings.next.is_some() {
        // The scheduler shows the error, and backs off.
        let _ = job.step(range.compare_slice(comparer, &order()?)).await;
    }
    Ok(range.findings)
}
