//! Closes the stream shards that no partition writes any more (**Rule (fork)**).
//!
//! A partition forgets its shard in `forebay recover`, or is lost with it. Consumers would poll that shard for ever.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::changes::Consumer;
use forebay_core::derived::Row;
use forebay_core::derived::stream::{Shard, shards_key};
use forebay_core::key::KeyBuf;
use forebay_core::message::PartitionRequest;
use forebay_core::table::from_json;

use super::rows;
use crate::ClusterError;
use crate::runtime::catalog::Table;
use crate::runtime::client::{Client, Result, Walk};
use crate::runtime::cluster::{Partition, cover_all};

/// `partitions` are the base table's, from a survey before this call. It fails until all have delivered their
/// configurations, and with them the ends of all shards that they have closed themselves.
pub(crate) async fn close(
    client: &Client,
    table: &Table,
    stream_table: u64,
    partitions: &[&Partition],
) -> Result<()> {
    let statuses = partitions.iter().map(|it| it.status.as_ref().filter(|it| it.is_settled));
    let statuses: Option<Vec<_>> = statuses.collect();
    let statuses =
        statuses.filter(|_| cover_all(partitions.iter().copied())).ok_or(ClusterError::Stale)?;
    let written = BTreeSet::from_iter(statuses.iter().filter_map(|it| Some(it.state.shard?.id)));
    let times = || statuses.iter().map(|it| it.delivered_to(Consumer::Stream).time_micros);
    // A shard that the survey has missed was opened after its partition's, or its parent's, last delivery.
    let (known_micros, closed_micros) = (times().min().unwrap_or(0), times().max());
    // One partition's timestamps may be ahead of the others'.
    let delivered = BTreeMap::from_iter(partitions.iter().map(|it| it.group).zip(times()));
    let is_orphan = |shard: &Shard| {
        shard.closed_micros.is_none()
            && shard.id.opened_micros
                < delivered.get(&shard.id.group).copied().unwrap_or(known_micros)
            && !written.contains(&shard.id)
    };
    let seed = &table.record.hash_seed;
    for stream in &table.settings.feature_state.streams {
        let mut prefix = KeyBuf::new();
        prefix.set_partition(seed, &shards_key(stream.created)).expect("the key is short");
        let (prefix, mut next) = (prefix.as_bytes(), Some(Walk::after(prefix.as_bytes())));
        while let Some(walk) = next.filter(|walk| walk.first_unread().starts_with(prefix)) {
            let slice;
            (slice, _, next) =
                client.walk(stream_table, walk, |after| PartitionRequest::Slice { after }).await?;
            let found = slice.rows.iter().filter(|(key, _)| key.starts_with(prefix));
            for shard in
                found.filter_map(|(_, row)| from_json(Row::parse(row)?.payload)).filter(is_orphan)
            {
                let rows = rows::of_shards(seed, Some(Shard { closed_micros, ..shard }), None);
                client.apply_in_order(stream_table, &rows).await?;
            }
        }
    }
    Ok(())
}
