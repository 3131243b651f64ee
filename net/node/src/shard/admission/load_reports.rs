//! Load reports for `forebay top`, `forebay admin heat` and the status: each partition's units,
//! throttles and [hot keys](super::sample) during the last second.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use forebay_core::admission::{Capacity, Consumed};
use forebay_core::derived::index_name_in;
use forebay_core::item::ValueRef;
use forebay_core::key::KeyRef;
use forebay_core::routing::KeyRange;
use forebay_storage::store::GroupOrdinal;

use super::metering::Metering;
use crate::admin::{HEAT_MAX, PartitionHeat, PeerLoad, ShardLoad, TableHeat, TableLoad};
use crate::metrics::LatencySum;
use crate::shard::groups::Groups;
use crate::shard::groups::tables::Table;
use crate::shard::observe::ITEM_REQUEST_KINDS;

/// A key with this percentage of its partition's requests is reported as the hottest key.
const PERCENT_MIN: u8 = 25;
/// Bytes of a key that are shown.
const SHOWN_BYTES_MAX: usize = 64;
/// Partitions that are published every second, the hottest ones.
const PUBLISHED_MAX: usize = 64;
/// The same for each index in the response about its table, which can have 30 of them.
const INDEX_HEAT_MAX: usize = 64;

/// The sort key that puts the hottest partitions first.
fn rank(consumed: &Consumed, lock_conflicts: u64) -> Reverse<(u64, u64)> {
    let hindered = consumed.throttled.iter().sum::<u64>() + consumed.waited() + lock_conflicts;
    Reverse((hindered, consumed.work_halves()))
}

/// The lock conflicts of the last second, and the encoded key with the most.
fn contention(groups: &Groups, group: GroupOrdinal) -> (u64, Option<&[u8]>) {
    groups.partition(group).map_or((0, None), |led| led.contention.in_last_second(groups.now))
}

/// The partition key, and the sort key if the table has one.
fn shown_key(groups: &Groups, group: GroupOrdinal, key: &[u8]) -> Option<String> {
    let table = groups.tables.get(groups.tables.table_of(group)?.0).ok()?;
    let key = KeyRef::validate(key).ok()?;
    let parts = table.description.schema.keys().zip([key.partition_key(), key.sort_key()]);
    let parts = parts.map(|(attribute, bytes)| attribute.key_type.value_of(bytes).ok().map(shown));
    Some(parts.collect::<Option<Vec<_>>>()?.join(", "))
}

fn shown(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::S(text) => {
            let end = text.floor_char_boundary(SHOWN_BYTES_MAX);
            let dots = if end < text.len() { "…" } else { "" };
            format!("{:?}{dots}", &text[..end])
        }
        ValueRef::N(number) => number.to_number().to_string(),
        ValueRef::B(bytes) => {
            bytes.iter().take(SHOWN_BYTES_MAX / 2).map(|byte| format!("{byte:02x}")).collect()
        }
        _ => String::new(),
    }
}

/// Sums the partitions' loads by table and region, and keeps the [`HEAT_MAX`] sums that lag most.
fn longest_lags(mut loads: Vec<PeerLoad>) -> Vec<PeerLoad> {
    loads.sort_unstable_by(|a, b| (&a.table, &a.region).cmp(&(&b.table, &b.region)));
    loads.dedup_by(|load, sum| {
        let is_same = load.table == sum.table && load.region == sum.region;
        if is_same {
            sum.lag_micros = sum.lag_micros.max(load.lag_micros);
            sum.backlog_bytes += load.backlog_bytes;
            sum.copies += load.copies;
        }
        is_same
    });
    loads.sort_by_key(|load| std::cmp::Reverse(load.lag_micros));
    loads.truncate(HEAT_MAX);
    loads
}

impl Metering {
    /// The most requested partition keys of the last second, with their percentages.
    fn top_keys(&self, groups: &Groups, group: GroupOrdinal) -> impl Iterator<Item = (String, u8)> {
        let table =
            groups.tables.partition_of(group).and_then(|(id, ..)| groups.tables.get(id.0).ok());
        let key_type = table.map(|table| table.description.schema.partition.key_type);
        self.sample.top(group).iter().filter_map(move |(key, percent)| {
            Some((shown(key_type?.value_of(key).ok()?), *percent))
        })
    }

    /// The most requested key, if it has at least [`PERCENT_MIN`] of the requests.
    pub(super) fn hottest_key(&self, groups: &Groups, group: GroupOrdinal) -> Option<(String, u8)> {
        self.top_keys(groups, group).next().filter(|(_, percent)| *percent >= PERCENT_MIN)
    }

    /// The shard's current load, for operators.
    pub(in crate::shard) fn load(&self, groups: &Groups) -> ShardLoad {
        let metrics = &groups.context.metrics;
        let mut answered = LatencySum::default();
        metrics.latency.iter().take(ITEM_REQUEST_KINDS).for_each(|it| answered.add(it));
        let api = metrics.timings.api.get().into_iter().flatten().map(|(name, it)| (*name, &**it));
        let [stages, api] =
            [LatencySum::by_label(metrics.timings.labelled()), LatencySum::by_label(api)].map(
                |sums| sums.into_iter().map(|(name, it)| (name.to_owned(), it.counts())).collect(),
            );
        let tables = groups.tables.iter().map(|table| self.table_load(groups, table));
        let is_shown = |load: &TableLoad| {
            load.capacity != Capacity::Unmetered || load.work_halves() + load.waited > 0
        };
        let mut tables: Vec<TableLoad> = tables.filter(is_shown).collect();
        tables.sort_by_key(|load| std::cmp::Reverse(load.work_halves()));
        tables.truncate(HEAT_MAX);
        ShardLoad {
            peers: longest_lags(peer_loads(groups)),
            phase: match metrics.disk_hung_since_boottime_nanoseconds.get() {
                0 => metrics.phase().name().to_owned(),
                _ => "disk hangs".to_owned(),
            },
            leads: metrics.groups_led.get(),
            connections: metrics.connections_open.get(),
            waiting: metrics.pending_replies.get()
                + metrics.waiting_reads.get()
                + metrics.waiting_writes.get(),
            answered: answered.counts(),
            stages,
            api,
            bottlenecks: metrics.bottlenecks.iter().map(|it| it.get()).collect(),
            tables,
            splits: self.split_notes(groups, None),
        }
    }

    fn table_load(&self, groups: &Groups, table: &Table) -> TableLoad {
        let (id, name) = (table.description.id, table.description.name.clone());
        let capacity = self.admission.capacity(id).unwrap_or_default();
        let mut load = TableLoad { name, capacity, ..TableLoad::default() };
        for (group, _) in table.partitions() {
            let consumed = self.admission.in_last_second(group.0);
            load.read_half_units += consumed.units[0].halves;
            load.write_units += consumed.units[1].halves / 2;
            load.search_bytes += consumed.search_bytes;
            load.waited += consumed.waited();
            let by_partition: u64 = consumed.throttled_by_partition.iter().sum();
            load.throttled.0 += consumed.throttled.iter().sum::<u64>() - by_partition;
            load.throttled.1 += by_partition;
            let hottest = self.hottest_key(groups, group);
            if hottest.as_ref().map(|(_, percent)| percent) > load.hottest.as_ref().map(|(_, p)| p)
            {
                load.hottest = hottest;
            }
        }
        load
    }

    /// The load of a table and its indexes on this shard during the last second, for operators.
    pub(in crate::shard) fn table_heat(&self, groups: &Groups, name: &str) -> TableHeat {
        let indexes = groups.tables.iter().filter_map(|table| {
            let index = index_name_in(&table.description.name, name)?;
            Some(self.heat_of(groups, table, index, INDEX_HEAT_MAX))
        });
        let table = groups.tables.iter().find(|table| table.description.name == name);
        let own = table.map(|table| self.heat_of(groups, table, name, HEAT_MAX));
        TableHeat { indexes: indexes.collect(), ..own.unwrap_or_default() }
    }

    fn heat_of(
        &self,
        groups: &Groups,
        table: &Table,
        name: &str,
        partitions_max: usize,
    ) -> TableHeat {
        let mut partitions: Vec<(GroupOrdinal, &KeyRange)> = table.partitions().collect();
        partitions.sort_by_key(|(group, _)| {
            rank(&self.admission.in_last_second(group.0), contention(groups, *group).0)
        });
        partitions.truncate(partitions_max);
        TableHeat {
            table: name.to_owned(),
            capacity: self.admission.capacity(table.description.id).unwrap_or_default(),
            partitions: partitions
                .into_iter()
                .map(|(group, range)| self.partition_heat(groups, group, range))
                .collect(),
            indexes: Vec::new(),
            splits: self.split_notes(groups, Some(&table.description.name)),
        }
    }

    fn partition_heat(
        &self,
        groups: &Groups,
        group: GroupOrdinal,
        range: &KeyRange,
    ) -> PartitionHeat {
        let consumed = self.admission.in_last_second(group.0);
        let (lock_conflicts, contended) = contention(groups, group);
        PartitionHeat {
            group: groups.store.groups.id(group).0,
            first: format!("{:?}", range.first()),
            end: range.end().map(|end| format!("{end:?}")),
            leads: groups.leads(group),
            read_half_units: consumed.units[0].halves,
            write_units: consumed.units[1].halves / 2,
            search_bytes: consumed.search_bytes,
            waited: consumed.waited(),
            reads_throttled: consumed.throttled[0],
            writes_throttled: consumed.throttled[1],
            causes: consumed.by_cause().map(|(name, count)| (name.to_owned(), count)).collect(),
            top_keys: self.top_keys(groups, group).collect(),
            lock_conflicts,
            contended_key: contended.and_then(|key| shown_key(groups, group, key)),
        }
    }

    /// Publishes the last second's hottest partitions and the recent split decisions to the
    /// control lane.
    pub(super) fn publish_heat(&self, groups: &Groups) {
        let contended = groups
            .partitions
            .used_locks(&groups.store)
            .map(|it| it.0)
            .filter(|it| contention(groups, *it).0 > 0);
        let requested = self.admission.requested().map(GroupOrdinal);
        let ids = BTreeSet::from_iter(
            requested.chain(contended).filter_map(|it| groups.tables.table_of(it)),
        );
        let mut used: Vec<(Consumed, &Table, GroupOrdinal, &KeyRange)> = Vec::new();
        for table in ids.iter().filter_map(|id| groups.tables.get(id.0).ok()) {
            let partitions = table.partitions().map(|(group, range)| {
                (self.admission.in_last_second(group.0), table, group, range)
            });
            used.extend(partitions.filter(|(consumed, _, group, _)| {
                *consumed != Consumed::default() || contention(groups, *group).0 > 0
            }));
        }
        used.sort_by_key(|(consumed, _, group, _)| rank(consumed, contention(groups, *group).0));
        let mut tables: BTreeMap<&str, TableHeat> = BTreeMap::new();
        for (_, table, group, range) in used.into_iter().take(PUBLISHED_MAX) {
            let heat = tables.entry(&table.description.name).or_default();
            heat.partitions.push(self.partition_heat(groups, group, range));
        }
        let notes = self.split_notes(groups, None);
        for note in &notes {
            tables.entry(&note.table).or_default().splits.push(note.clone());
        }
        let whole = |(name, heat): (&str, TableHeat)| {
            let table = groups.tables.iter().find(|table| table.description.name == name);
            let capacity = table.and_then(|table| self.admission.capacity(table.description.id));
            TableHeat { table: name.to_owned(), capacity: capacity.unwrap_or_default(), ..heat }
        };
        groups.context.metrics.publish_heat(tables.into_iter().map(whole).collect());
    }
}

/// What the partitions that are led here have yet to send to other regions, one entry for each partition and peer.
fn peer_loads(groups: &Groups) -> Vec<PeerLoad> {
    let mut loads = Vec::new();
    for (group, _) in
        groups.partitions.iter(&groups.store).filter(|(group, _)| groups.leads(*group))
    {
        let Some((queue, table)) = groups.queue(group).zip(groups.tables.name_of(group)) else {
            continue;
        };
        if queue.config().regions().is_none() {
            continue;
        }
        let status = queue.status(groups.unix_micros());
        loads.extend(status.peer_regions().map(|(region, lag, needs_copy)| PeerLoad {
            table: table.to_owned(),
            region: region.to_owned(),
            lag_micros: lag.micros,
            backlog_bytes: lag.bytes,
            copies: needs_copy.into(),
        }));
    }
    loads
}
