//! The jobs that copy the partitions led here to other regions: Slice, Sums, Replicate, Copied.

use std::time::Duration;

use forebay_core::global::Versioned;
use forebay_core::message::{GlobalRequest, PartitionRequest};
use futures_util::future::join_all;

use super::filling::{Filling, LOOKUP_INTERVAL};
use super::shipper::cursors;
use super::{Shipper, global};
use crate::runtime::ClusterError;
use crate::runtime::client::{Client, Result, Rows};
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::runtime::scheduler::{Job, JobKind, JobSpec, bytes_of};

/// Slices that travel at once.
const COPY_SLICES: usize = 8;
const DEADLINE: Duration = Duration::from_secs(3_600);

/// Each peer that needs a copy, and its revision. Until the configuration is applied, writes without versions may be
/// in flight.
fn owed(partition: &Partition) -> Vec<(u64, u64)> {
    let is_settled = partition.status.as_ref().is_some_and(|it| it.is_settled);
    let owed = cursors(partition)
        .filter(|(_, it)| is_settled && it.copy_after.is_some() && it.delivered.is_some());
    owed.map(|(peer, cursor)| (peer, cursor.copy)).collect()
}

/// Never returns.
pub(crate) async fn run(client: &Client, led: &Led, shipper: &Shipper) {
    let filling = &Filling::default();
    let task = |group, (peer, revision)| async move {
        let mut partition = led.get(group)?;
        while owed(&partition).contains(&(peer, revision))
            && filling.should_wait((client, &shipper.remotes), &partition, peer).await
        {
            client.runtime.sleep(LOOKUP_INTERVAL).await;
            partition = led.get(group)?;
        }
        let region = partition.regions().and_then(|it| it.region_of(peer));
        let (target, deadline) = (region.unwrap_or_default().to_owned(), Some(DEADLINE));
        let job = client.job(JobSpec { target, deadline, ..partition.job(JobKind::Copy) });
        while let Some(now) = led.get(group).ok().filter(|it| owed(it).contains(&(peer, revision)))
        {
            // Another region's outage is no fault of this node, so only the job shows the error.
            if let Ok(reported) = job.step(copy(shipper, client, &job, &now, peer)).await {
                led.update(reported);
            }
        }
        Ok(())
    };
    led.run_jobs(owed, task).await;
}

/// Copies some slices, and notes the progress.
async fn copy(
    shipper: &Shipper,
    local: &Client,
    job: &Job,
    partition: &Partition,
    peer: u64,
) -> Result<Partition> {
    let (_, cursor) = cursors(partition).find(|(it, _)| *it == peer).ok_or(ClusterError::Stale)?;
    job.reach(cursor.copy_after.as_deref().ok_or(ClusterError::Stale)?);
    let (remote, table) = shipper.remote(local, partition, peer).await?;
    let (mut up_to, mut slices) = (cursor.copy_after.clone(), Vec::new());
    while slices.len() < COPY_SLICES
        && let Some(after) = up_to.take()
    {
        let (slice, now) = local.ask(partition, PartitionRequest::Slice { after }).await?;
        if !now.status.as_ref().is_some_and(|it| it.is_settled)
            || now.regions().map(|it| it.copy) != Some(cursor.copy)
        {
            return Ok(now);
        }
        job.charge(bytes_of(&slice.rows));
        slices.push((slice.rows, now));
        up_to = slice.next;
    }
    let send = async |(rows, now): (Rows, Partition)| {
        // The peer ignores values below its floor. That can fall, but only with a change of the members.
        let is_accepted = |(key, value): &(Vec<u8>, Vec<u8>)| {
            let target = remote.known(peer, key);
            let both = target.as_ref().and_then(|it| it.regions()).zip(now.regions());
            both.is_none_or(|(its, own)| {
                Versioned::of(value).written_micros() >= its.floor_micros
                    || its.takes_old_updates()
                    || its.members != own.members
            })
        };
        if !rows.iter().any(is_accepted) {
            return Ok(());
        }
        let mut rows = shipper.remotes.lacking((&remote, peer), rows).await?;
        rows.retain(is_accepted);
        remote.replicate(table, peer, rows).await
    };
    let sent = join_all(slices.into_iter().map(&send)).await;
    sent.into_iter().collect::<Result<()>>()?;
    let request = global(GlobalRequest::Copied { peer, copy: cursor.copy, up_to });
    Ok(local.ask(partition, request).await?.1)
}
