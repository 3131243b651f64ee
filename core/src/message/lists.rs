//! Reads a shard's lists of partitions page by page, over any transport (**Rule (bounded messages)**).
//!
//! The pages are not a snapshot: a partition that the shard begins to lead meanwhile may be only in the next list.

use super::{ChangeReply, ChangeRequest, FeedReply, FeedRequest, PartitionQueue};

/// The partitions that a shard leads: of these tables, or with none, all that have a queue.
///
/// # Errors
/// The first error of `call`.
pub async fn list_queues<E, F: Future<Output = Result<ChangeReply, E>>>(
    tables: Vec<u64>,
    mut call: impl FnMut(ChangeRequest) -> F,
) -> Result<Vec<PartitionQueue>, E> {
    let (mut partitions, mut from) = (Vec::new(), 0);
    loop {
        let page = call(ChangeRequest::ListFrom { tables: tables.clone(), from }).await?;
        partitions.extend(page.partitions);
        if page.count <= from {
            return Ok(partitions);
        }
        from = page.count;
    }
}

/// The partitions that a shard leads, with at least those from the group id `from` on.
///
/// # Errors
/// As [`list_queues`].
pub async fn list_feeds<E, F: Future<Output = Result<FeedReply, E>>>(
    mut from: u64,
    mut call: impl FnMut(FeedRequest) -> F,
) -> Result<FeedReply, E> {
    let mut partitions = Vec::new();
    loop {
        let mut page = call(FeedRequest::ListFrom { from }).await?;
        partitions.append(&mut page.partitions);
        match page.records.first_chunk().map(|next| u64::from_le_bytes(*next)) {
            Some(next) if next > from => from = next,
            _ => return Ok(FeedReply { partitions, ..page }),
        }
    }
}
