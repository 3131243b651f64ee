//! A table's load during the last second, from the reports of its shards.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use forebay_core::admission::Capacity;
use forebay_net::admin::{PartitionHeat, SplitNote, TableHeat};

/// A partition's load, summed over the shards that serve it.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Partition {
    /// The shard that leads it.
    pub leader: Option<SocketAddr>,
    #[serde(flatten)]
    pub heat: PartitionHeat,
}

/// A table's partitions, hottest first.
#[derive(Debug, serde::Serialize)]
pub struct Heat {
    pub table: String,
    pub capacity: Capacity,
    pub partitions: Vec<Partition>,
    /// Split decisions for hot partitions, newest first.
    pub splits: Vec<SplitNote>,
    /// The same for its indexes, under their own names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<Heat>,
}

/// Sums the shards' reports for each partition.
pub fn merge_reports(table: &str, told: Vec<(SocketAddr, TableHeat)>) -> Heat {
    let mut capacity = Capacity::Unmetered;
    let mut partitions: BTreeMap<u64, Partition> = BTreeMap::new();
    let mut splits = Vec::new();
    let mut indexes = BTreeMap::<String, Vec<_>>::new();
    for (shard, heat) in told {
        for index in heat.indexes {
            indexes.entry(index.table.clone()).or_default().push((shard, index));
        }
        splits.extend(heat.splits);
        if heat.capacity != Capacity::Unmetered {
            capacity = heat.capacity;
        }
        for heat in heat.partitions {
            let leader = heat.leads.then_some(shard);
            let Some(known) = partitions.get_mut(&heat.group) else {
                partitions.insert(heat.group, Partition { leader, heat });
                continue;
            };
            known.leader = known.leader.or(leader);
            let sum = &mut known.heat;
            sum.leads |= heat.leads;
            sum.read_half_units += heat.read_half_units;
            sum.write_units += heat.write_units;
            sum.search_bytes += heat.search_bytes;
            sum.waited += heat.waited;
            sum.reads_throttled += heat.reads_throttled;
            sum.writes_throttled += heat.writes_throttled;
            for (cause, count) in heat.causes {
                *sum.causes.entry(cause).or_default() += count;
            }
            sum.lock_conflicts += heat.lock_conflicts;
            sum.contended_key = sum.contended_key.take().or(heat.contended_key);
            if sum.top_keys.is_empty() {
                sum.top_keys = heat.top_keys;
            }
        }
    }
    let mut partitions: Vec<Partition> = partitions.into_values().collect();
    partitions.sort_by_key(|Partition { heat, .. }| {
        let hindered = heat.reads_throttled + heat.writes_throttled + heat.lock_conflicts;
        std::cmp::Reverse((hindered + heat.waited, heat.work_halves()))
    });
    splits.sort_by_key(|note| note.seconds_ago);
    let indexes = indexes.into_iter().map(|(name, told)| merge_reports(&name, told)).collect();
    Heat { table: table.to_owned(), capacity, partitions, splits, indexes }
}
