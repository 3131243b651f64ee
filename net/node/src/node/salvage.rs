//! Salvage (`forebay recover`): turns one node's data directory into a new single-node cluster.
//!
//! ```text
//!   Reassignment ─► look: every shard's Salvage ─► Found: groups, tables, what may be missing
//!                                                  │ make
//!                                                  ▼
//!   plan ─► shard n … shard 1 ─► shard 0 with the tables' descriptions ─► list of nodes ─► done
//! ```
//!
//! Shard 0 is converted last, because it has the list of tables: if it is converted, all shards are. An interrupted
//! run can be repeated, and skips the shards that are done.
//!
//! A standalone node stays standalone. Only its WAL restarts, after the part that could not be read.
//!
//! Either way the node archives to a new folder, because the original may still be running (**Rule (fork)**).

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Instant, SystemTime};

use forebay_core::digest::Digest;
use forebay_core::identity::ClusterId;
use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::item::ItemRef;
use forebay_core::key::KeyBuf;
use forebay_core::paxos::{Az, MemberId};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::table::{
    Founder, LocalPartition, SalvagedTable, TableDescription, TableRecord, TableSettings,
    TableStatus, salvage_tables,
};
use forebay_core::time::Nanos;
use forebay_core::transaction::HOME_TABLE;
use forebay_core::version::ClusterVersion;
use forebay_storage::block::{BLOCK_BYTES, BlockBuf};
use forebay_storage::directory::{DataDirectory, Plan, Reassignment, ShardFiles};
use forebay_storage::store::{
    self, BlockingDisk, NewIdentity, OpenError, Salvage, SalvagedGroup, StoreConfig,
};

use super::NodeError;
use super::config::NodeConfig;
use super::shard_thread::store_config;
use crate::admin::ClusterArchive;
use crate::cluster::{
    self, ARCHIVE_KEY, Known, NODES_KEY, archive_item, exact_range, is_partition, items_of,
    read_definition, read_tables, system_key, with_boundaries,
};
use crate::definitions::Definitions;
use crate::operator::boottime_nanos;
use crate::replication::{Lineage, Topology, TopologyNode, peer_of};

/// The result of inspecting one shard.
#[derive(Clone, Debug)]
pub struct ShardFound {
    /// The shard's number.
    pub shard: ShardId,
    /// Its groups.
    pub groups: Vec<SalvagedGroup>,
    /// A description of the corruption in its WAL, if any.
    pub log_damage: Option<String>,
    /// WAL records that belong to no known group.
    pub strays: u64,
    /// An earlier run has already converted it.
    pub is_done: bool,
    /// Its drive is lost, so it starts empty.
    pub is_lost: bool,
}

/// The result of inspecting a data directory.
#[derive(Clone, Debug)]
pub struct Found {
    /// Every shard.
    pub shards: Vec<ShardFound>,
    /// The directory belonged to a cluster.
    pub clustered: bool,
    /// The system group's list of tables was here, without corrupt pages.
    pub has_list: bool,
    /// Every table, as it will be after recovery.
    pub tables: Vec<SalvagedTable>,
    /// The newest known record and settings of each table, also of those without a partition here.
    pub definitions: BTreeMap<TableId, (TableRecord, TableSettings)>,
    /// The cluster's archive, if it has one.
    pub archive: Option<ClusterArchive>,
    /// The node's availability zone.
    pub az: u16,
}

impl Found {
    /// Whether partitions, or entries of the list of tables, may have been on other nodes, on lost drives, or in
    /// corrupt blocks. The list is then completed from the partitions.
    #[must_use]
    pub fn lacks_partitions(&self) -> bool {
        self.clustered || self.shards.iter().any(ShardFound::may_hide_tables)
    }
}

impl ShardFound {
    /// **Rule (evidence).** A table that a corrupt list lacks was not deleted.
    fn may_hide_tables(&self) -> bool {
        let is_corrupt = |it: &SalvagedGroup| it.damaged_pages > 0 || it.missing > 0;
        self.is_lost
            || self.shard == ShardId(0) && self.log_damage.is_some()
            || self.groups.iter().any(|it| it.group == GroupId::SYSTEM && is_corrupt(it))
    }
}

/// A long-running step, for progress reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Reading the shard's WAL, counted in bytes.
    Log(ShardId),
    /// Reading the shard's pages, counted in items.
    Pages(ShardId),
    /// Writing the shard's new checkpoint, of unknown length.
    Writing(ShardId),
}

/// Receives the stage, the amount done, and the total.
pub type Progress<'a> = dyn FnMut(Stage, u64, u64) + 'a;

/// The id of a group's only member. It depends only on the cluster and group, so repeated runs agree.
fn sole_member(plan: &Plan, group: GroupId) -> MemberId {
    MemberId(Digest::of(&plan.cluster_id.to_be_bytes(), &group.0.to_be_bytes()).0 as u64 | 1)
}

/// Reads a shard under the node's old or new id. The flag is true for the new id.
fn read(
    directory: &DataDirectory,
    plan: Option<Plan>,
    shard: ShardId,
    disk: &mut ShardFiles,
    progress: &mut Progress<'_>,
) -> Result<(Salvage, bool), NodeError> {
    let config = NodeConfig::new(directory.path().to_owned());
    let geometry = directory.geometry();
    let mut read = |node_id: u128| {
        let store = store_config(&config, &geometry, shard, 1, node_id as u64);
        Salvage::read(store, node_id, disk, &mut |at| {
            progress(Stage::Log(shard), at.done_bytes, at.total_bytes);
        })
    };
    let failed = |source| NodeError::Open { shard, source };
    match (read(directory.node_id()), plan) {
        (Err(OpenError::Foreign { found, .. }), Some(plan)) if found == plan.node_id => {
            Ok((read(plan.node_id).map_err(failed)?, true))
        }
        (remains, _) => Ok((remains.map_err(failed)?, false)),
    }
}

/// Inspects the whole directory, without writing to it.
///
/// # Errors
/// If a shard cannot be read at all.
pub fn look(remaking: &Reassignment, progress: &mut Progress<'_>) -> Result<Found, NodeError> {
    let directory = remaking.directory();
    let (mut shards, mut listed, mut has_list) = (Vec::new(), Vec::new(), false);
    let Definitions { mut archive, tables: copied } = Definitions::read(directory.path());
    let mut definitions = Vec::from_iter(copied.values().filter_map(|item| read_definition(item)));
    for shard in directory.shards() {
        if remaking.is_lost(shard) {
            shards.push(ShardFound {
                shard,
                groups: Vec::new(),
                log_damage: None,
                strays: 0,
                is_done: false,
                is_lost: true,
            });
            continue;
        }
        let mut disk = directory.open_shard(shard)?;
        let (mut remains, is_done) = read(directory, remaking.plan(), shard, &mut disk, progress)?;
        remains.check_pages(&|_| true, &mut disk, &mut |at| {
            progress(Stage::Pages(shard), at.done_items, at.total_items);
        });
        let groups: Vec<SalvagedGroup> = remains.groups().collect();
        if let Some(system) = groups.iter().find(|group| group.group == GroupId::SYSTEM) {
            has_list = system.log_only_after.is_none() && system.damaged_pages == 0;
            let items = remains.items(GroupId::SYSTEM, &mut disk);
            listed = read_tables(items.iter().map(|(key, item)| (&key[..], &item[..])));
            for (key, item) in &items {
                match cluster::read(key, item) {
                    Some(Known::Archive(stored)) => archive = Some(stored),
                    Some(Known::Table(_) | Known::InlineTable(_)) => {
                        definitions.extend(read_definition(item))
                    }
                    _ => {}
                }
            }
        }
        let log_damage = remains.log_damage().map(ToString::to_string);
        let strays = remains.strays();
        shards.push(ShardFound {
            shard,
            groups,
            log_damage,
            strays,
            is_done,
            is_lost: remaking.is_replaced(shard),
        });
    }
    keep_newest(&mut shards);
    let all = || shards.iter().flat_map(|shard| &shard.groups);
    // If the directory is not marked, its members show whether it was a cluster's.
    let replicated = || all().any(|group| group.replicated);
    let clustered = remaking.is_clustered().unwrap_or_else(replicated);
    let az = all().find_map(|group| group.az).unwrap_or_default();
    // The system group's member here may lag behind the file. Of equal revisions, its item comes last.
    definitions.sort_by_key(|(_, settings)| (settings.revision, settings.feature_state.revision));
    let definitions = BTreeMap::from_iter(definitions.into_iter().map(|it| (it.0.id, it)));
    let lacks_partitions = clustered || shards.iter().any(ShardFound::may_hide_tables);
    if lacks_partitions {
        let here = HashSet::<TableId>::from_iter(
            all().filter_map(|it| Some(description(&it.payload)?.id)),
        );
        let records = definitions.values().map(|(record, _)| record);
        records
            .filter(|record| here.contains(&record.id))
            .for_each(|record| list(record, &mut listed));
    }
    let tables = match lacks_partitions {
        true => tables_of(&shards, listed, remaking.plan(), az),
        false => listed.into_iter().map(SalvagedTable::unchanged).collect(),
    };
    Ok(Found { shards, clustered, has_list, tables, definitions, archive, az: az.0 })
}

/// Adds a table that the system group's list lacks, unless its name is taken.
fn list(record: &TableRecord, listed: &mut Vec<TableDescription>) {
    let is_deleted = record.status == TableStatus::Deleting;
    let is_rival =
        |it: &TableDescription| it.name == record.name && it.status != TableStatus::Deleting;
    if !listed.iter().any(|it| it.id == record.id || !is_deleted && is_rival(it)) {
        let status = if is_deleted { record.status } else { TableStatus::Active };
        listed.push(TableRecord { status, ..record.clone() }.with_partitions(Vec::new()));
    }
}

/// A node may still have a group's removed member on one shard, and its current member on another. Keeps the one
/// that has data, or else the newer one.
fn keep_newest(shards: &mut [ShardFound]) {
    let mut best = HashMap::new();
    for found in &*shards {
        for group in &found.groups {
            let last = group.chosen_slot.0 + group.in_doubt;
            let rank = ((found.is_done, group.log_only_after.is_none(), last), found.shard);
            let known = best.entry(group.group).or_insert(rank);
            *known = rank.max(*known);
        }
    }
    for found in shards {
        found.groups.retain(|group| best[&group.group].1 == found.shard);
    }
}

fn description(item: &[u8]) -> Option<TableDescription> {
    TableDescription::from_item(ItemRef::validate(item).ok()?).ok()
}

fn tables_of(
    shards: &[ShardFound],
    mut listed: Vec<TableDescription>,
    plan: Option<Plan>,
    az: Az,
) -> Vec<SalvagedTable> {
    // A partition that this node lacks may have been on larger nodes.
    let partitions = listed.iter_mut().flat_map(|table| &mut table.partitions);
    partitions.for_each(|partition| partition.shard.0 %= shards.len().max(1) as u16);
    // Without a plan, the generated ids are never used.
    let plan = plan.unwrap_or(Plan { node_id: 0, cluster_id: 0 });
    let here = shards.iter().flat_map(|found| {
        found.groups.iter().filter_map(|group| {
            let table = description(&group.payload)?;
            let holds = group.holds.clone().or_else(|| {
                let own = table.partitions.iter().find(|it| it.group == group.group)?;
                let hashes = KeyRange::of_hashes(own.hash_first, own.hash_last);
                Some((exact_range(ItemRef::trusted(&group.payload), &hashes)?, own.epoch))
            });
            Some(LocalPartition { group: group.group, shard: found.shard, table, holds })
        })
    });
    let here: Vec<LocalPartition> = here.collect();
    let sole =
        |group, shard| Founder { id: sole_member(&plan, group), peer: peer_of(0, shard), az };
    let mut drawn = 0_u64;
    let mut draw = || {
        drawn += 1;
        GroupId(Digest::of(&plan.node_id.to_be_bytes(), &drawn.to_be_bytes()).0 as u64 | 1)
    };
    salvage_tables(listed, &here, &sole, &mut draw)
}

/// Converts the directory into the only node of a new cluster, with all data that was found. It can be repeated
/// after an interruption. With `replaces`, the new cluster supersedes the old one.
///
/// # Errors
/// The conversion is incomplete: repeat it, or undo it.
pub fn make(
    mut remaking: Reassignment,
    found: &Found,
    replaces: bool,
    progress: &mut Progress<'_>,
) -> Result<Plan, NodeError> {
    let plan = remaking.begin()?;
    remaking.replace_lost(|shard, files| format(remaking.directory(), shard, files))?;
    let az = Az(found.az);
    let mut tables = tables_of(
        &found.shards,
        found
            .tables
            .iter()
            .filter(|table| table.listed)
            .map(|table| table.description.clone())
            .collect(),
        Some(plan),
        az,
    );
    let prepared = prepare(&mut tables, found, &plan);
    let started = Instant::now();
    for ShardFound { shard, groups, .. } in found.shards.iter().rev().filter(|shard| !shard.is_done)
    {
        let shard = *shard;
        let is_damaged = |group| groups.iter().any(|g| g.group == group && g.damaged_pages > 0);
        let directory = remaking.directory();
        let mut disk = directory.open_shard(shard)?;
        let (mut remains, _) = read(directory, Some(plan), shard, &mut disk, progress)?;
        remains.retain(|group| groups.iter().any(|kept| kept.group == group));
        remains.check_pages(&is_damaged, &mut disk, &mut |at| {
            progress(Stage::Pages(shard), at.done_items, at.total_items);
        });
        let failed = |source| NodeError::Open { shard, source };
        if found.lacks_partitions() && shard == ShardId(0) {
            write_tables(&mut remains, &tables, &found.definitions, &mut disk).map_err(failed)?;
        }
        if let Some(archive) = found.archive.clone().filter(|_| shard == ShardId(0)) {
            fork_archive(&mut remains, archive, &plan).map_err(failed)?;
        }
        for Prepared { group, payload, is_held, .. } in
            prepared.iter().filter(|it| it.shard == shard)
        {
            if let Some(payload) = payload {
                remains.create(*group, payload);
            }
            if *is_held {
                remains.hold_writes(*group).map_err(failed)?;
            }
        }
        progress(Stage::Writing(shard), 0, 0);
        let now = Nanos(boottime_nanos() + started.elapsed().as_nanos() as u64);
        refound(remains, &plan, (shard, az), &mut disk, now).map_err(failed)?;
    }
    let before = remaking.cluster_file()?;
    let cluster = found
        .clustered
        .then(|| list_of_nodes(&plan, found, remaking.directory(), before.as_deref(), replaces));
    remaking.finish(cluster.as_deref())?;
    Ok(plan)
}

/// For simulations: [`look`] and [`make`] for a node's only shard, which has all partitions and no directory.
///
/// # Errors
/// If the shard cannot be read or written.
pub fn salvage_shard(
    config: StoreConfig,
    old_id: u128,
    plan: &Plan,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<(), OpenError> {
    let mut remains = Salvage::read(config, old_id, disk, &mut |_| {})?;
    let (shard, groups) = (config.log.shard, Vec::from_iter(remains.groups()));
    let az = groups.iter().find_map(|group| group.az).unwrap_or_default();
    let items = remains.items(GroupId::SYSTEM, disk);
    let listed = read_tables(items.iter().map(|(key, item)| (&key[..], &item[..])));
    let definitions = items.iter().filter_map(|(_, item)| read_definition(item));
    let found =
        ShardFound { shard, groups, log_damage: None, strays: 0, is_done: false, is_lost: false };
    let tables = tables_of(&[found], listed, Some(*plan), az);
    write_tables(&mut remains, &tables, &definitions.map(|it| (it.0.id, it)).collect(), disk)?;
    refound(remains, plan, (shard, az), disk, now)
}

/// Makes the shard the only member of its groups, under the plan's ids.
fn refound(
    remains: Salvage,
    plan: &Plan,
    (shard, az): (ShardId, Az),
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<(), OpenError> {
    let identity = NewIdentity {
        node_id: plan.node_id,
        log_id: plan.node_id as u64,
        peer: peer_of(0, shard),
        az,
        member: &|group| sole_member(plan, group),
    };
    remains.refound(&identity, disk, now)
}

/// A partition that needs preparing before the node starts.
struct Prepared {
    shard: ShardId,
    group: GroupId,
    /// Its description, if it was lost. The system group would create it without the hold, and with a range of
    /// whole hashes, which can hide a neighbour's items.
    payload: Option<Vec<u8>>,
    /// Its writes wait for its configuration, because they would miss its stream or the other regions.
    is_held: bool,
}

/// **Rule (resync).** The lost partitions among them get new ids, because a shard may still list a dropped replica.
fn prepare(tables: &mut [SalvagedTable], found: &Found, plan: &Plan) -> Vec<Prepared> {
    let mut prepared = Vec::new();
    for SalvagedTable { description: table, absent, ranges, .. } in tables {
        // The system group waits for all partitions of a deleted table of homes, but would not create them.
        let is_draining = table.status == TableStatus::Deleting && table.name == HOME_TABLE;
        if table.status != TableStatus::Active && !is_draining {
            continue;
        }
        let is_held = found.definitions.get(&table.id).is_some_and(|(_, settings)| {
            let state = &settings.feature_state;
            let is_global = state.replicas.as_ref().is_some_and(|it| it.regions.has_peers());
            // A restore writes to its closed table, which gets no configuration.
            (is_global || state.stream().is_some()) && !settings.is_closed()
        });
        for (index, range) in ranges.iter().enumerate() {
            let (partition, is_lost) = (&mut table.partitions[index], absent.contains(&index));
            let is_narrow =
                range.first().divides_hash() || range.end().is_some_and(Separator::divides_hash);
            let is_needed = if is_lost {
                found.lacks_partitions() && (is_held || is_narrow || is_draining)
            } else {
                is_held
            };
            if !is_needed {
                continue;
            }
            if is_lost {
                let place =
                    [table.id.0, partition.group.0, partition.hash_first].map(u64::to_be_bytes);
                let group = GroupId(
                    Digest::of(&plan.node_id.to_be_bytes(), place.as_flattened()).0 as u64 | 1,
                );
                partition.group = group;
                partition
                    .founders
                    .iter_mut()
                    .flatten()
                    .for_each(|it| it.id = sole_member(plan, group));
            }
            let (shard, group) = (partition.shard, partition.group);
            let payload = is_lost.then(|| {
                let alone = table.alone(group).expect("the table has the partition");
                let item = with_boundaries(alone.to_item(), range);
                item.to_bytes().expect("a description of three ranges is a valid item")
            });
            prepared.push(Prepared { shard, group, payload, is_held });
        }
    }
    prepared
}

/// Writes the first checkpoint of a shard that replaces a lost one.
fn format(
    directory: &DataDirectory,
    shard: ShardId,
    mut files: ShardFiles,
) -> Result<(), NodeError> {
    let config = NodeConfig::new(directory.path().to_owned());
    let config = store_config(&config, &directory.geometry(), shard, 1, directory.log_id());
    let buffer = |_| BlockBuf::zeroed(config.log.batch_bytes_max as usize / BLOCK_BYTES);
    let (buffers, now) =
        ((0..config.log.buffers_wanted()).map(buffer).collect(), Nanos(boottime_nanos()));
    let opened = store::open(config, directory.node_id(), buffers, &mut files, now, 1, &mut |_| {});
    opened.map(drop).map_err(|source| NodeError::Open { shard, source })
}

fn fork_archive(
    remains: &mut Salvage,
    mut archive: ClusterArchive,
    plan: &Plan,
) -> Result<(), OpenError> {
    let now_micros = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_micros() as u64);
    archive.fork(plan.cluster_id.to_be_bytes(), now_micros, now_micros);
    let mut key = KeyBuf::default();
    system_key(ARCHIVE_KEY, &mut key);
    remains.write(GroupId::SYSTEM, key.as_bytes(), archive_item(&archive).as_deref())
}

/// Writes the recovered tables and partitions to the system group. Removes its other such items, and the old
/// list of nodes.
fn write_tables(
    remains: &mut Salvage,
    tables: &[SalvagedTable],
    definitions: &BTreeMap<TableId, (TableRecord, TableSettings)>,
    disk: &mut dyn BlockingDisk,
) -> Result<(), OpenError> {
    let mut before = BTreeMap::new();
    if remains.groups().any(|group| group.group == GroupId::SYSTEM) {
        before.extend(remains.items(GroupId::SYSTEM, disk));
    } else {
        remains.create(GroupId::SYSTEM, &[]);
    }
    let mut written = HashSet::new();
    for table in tables {
        let former = definitions.get(&table.description.id);
        let mut record = table.description.record();
        // **Rule (kept streams).**
        let deleted_base = former.and_then(|it| it.1.deleted_base.as_ref());
        if deleted_base.is_some_and(|it| !it.is_complete || !table.absent.is_empty()) {
            record.status = forebay_core::table::TableStatus::Deleting;
        }
        let has_namesake =
            || tables.iter().filter(|it| it.description.name == record.name).count() > 1;
        for (key, item) in items_of(&record, table.records(), former, has_namesake) {
            remains.write(GroupId::SYSTEM, key.as_bytes(), Some(&item))?;
            written.insert(key.as_bytes().to_vec());
        }
    }
    before.retain(|key, item| {
        (is_partition(key) || read_definition(item).is_some()) && !written.contains(key)
    });
    for key in before.into_keys() {
        remains.write(GroupId::SYSTEM, &key, None)?;
    }
    let mut key = KeyBuf::default();
    system_key(NODES_KEY, &mut key);
    remains.write(GroupId::SYSTEM, key.as_key().as_bytes(), None)
}

/// The contents of the node's cluster file. The node fills in its addresses when it starts.
fn list_of_nodes(
    plan: &Plan,
    found: &Found,
    old: &DataDirectory,
    before: Option<&[u8]>,
    replaces: bool,
) -> Vec<u8> {
    let old_id = old.node_id().to_be_bytes();
    let known = before.and_then(|bytes| serde_json::from_slice::<serde_json::Value>(bytes).ok());
    let known = known.unwrap_or_default();
    // An interrupted run, or an earlier recovery, has already replaced the old list.
    let mut former: BTreeSet<SocketAddr> =
        serde_json::from_value(known["former"].clone()).unwrap_or_default();
    let known: Option<Topology> = serde_json::from_value(known["topology"].clone()).ok();
    former.extend(known.iter().flat_map(|list| &list.nodes).filter_map(|node| node.native.first()));
    let lineage = match &known {
        _ if !replaces => Lineage::default(),
        Some(list) if list.cluster_id != plan.cluster_id.to_be_bytes() => Lineage::replacing(list),
        Some(list) if !list.lineage.predecessors.is_empty() => list.lineage.clone(),
        // The old list is lost, but the directory still names its cluster.
        _ => Lineage {
            alias: None,
            predecessors: Vec::from_iter(old.cluster().map(|id| ClusterId(id.to_be_bytes()))),
            former: former.iter().map(SocketAddr::to_string).collect(),
        },
    };
    // **Rule (archive drain).** The node's file may have a shorter retention than the cluster had.
    let settings = known.as_ref().map(|list| list.settings.clone()).unwrap_or_default();
    let node_id = plan.node_id.to_be_bytes();
    let is_own = |node: &TopologyNode| [old_id, node_id].contains(&node.node_id);
    let old = known.and_then(|list| list.nodes.into_iter().find(is_own));
    let node = match old {
        Some(old) => TopologyNode { node_id, az: found.az, ..old },
        None => TopologyNode {
            node_id,
            az: found.az,
            certified: None,
            native: Vec::new(),
            peer: Vec::new(),
            struck_out: None,
            first_az: None,
            location: Default::default(),
            resize: Default::default(),
            moves: 0,
        },
    };
    let (cluster_id, version) = (plan.cluster_id.to_be_bytes(), ClusterVersion::NEWEST);
    let topology = Topology {
        cluster_id,
        version,
        secured: false,
        leadership: Default::default(),
        settings,
        lineage,
        nodes: vec![node],
    };
    let known = serde_json::json!({
        "topology": topology, "bootstrapped": true, "recovered": true, "former": former,
    });
    serde_json::to_vec_pretty(&known).expect("plain data serializes")
}

#[cfg(test)]
mod tests {
    use forebay_core::ids::Slot;
    use forebay_core::table::{KeySchema, KeyType, PartitionDescription};

    use super::*;

    /// With groups by id, chosen slot, and whether they have a state.
    fn shard(number: u16, groups: &[(u64, u64, bool)]) -> ShardFound {
        let group = |&(id, slot, has_state): &(u64, u64, bool)| SalvagedGroup {
            group: GroupId(id),
            payload: Vec::new(),
            replicated: true,
            az: None,
            log_only_after: (!has_state).then_some(Slot(1)),
            chosen_slot: Slot(slot),
            in_doubt: 0,
            missing: 0,
            items: 0,
            damaged_pages: 0,
            damaged_items: 0,
            holds: None,
        };
        let groups = groups.iter().map(group).collect();
        ShardFound {
            shard: ShardId(number),
            groups,
            log_damage: None,
            strays: 0,
            is_done: false,
            is_lost: false,
        }
    }

    #[test]
    fn of_two_members_of_a_group_on_one_node_the_newer_state_stays() {
        let mut shards = [
            shard(0, &[(1, 5, true), (2, 9, true), (3, 5, true)]),
            shard(1, &[(1, 9, true), (2, 5, true), (3, 9, false), (4, 2, false)]),
        ];
        keep_newest(&mut shards);
        let ids =
            |found: ShardFound| found.groups.iter().map(|group| group.group.0).collect::<Vec<_>>();
        assert_eq!(shards.map(ids), [[2, 3], [1, 4]]);
    }

    #[test]
    fn lost_partitions_of_one_partition_key_start_with_their_exact_ranges() {
        let record = TableRecord {
            id: TableId(1),
            name: "days".to_owned(),
            schema: KeySchema::partition_only("id", KeyType::S),
            hash_seed: [0; 16],
            status: TableStatus::Active,
            created_unix_millis: 0,
            founded: true,
            capacity: None,
        };
        let table = record.with_partitions(vec![PartitionDescription {
            group: GroupId(5),
            shard: ShardId(0),
            founders: Default::default(),
            members: None,
            hash_first: 0,
            hash_last: u64::MAX,
            epoch: 1,
        }]);
        let at = |day: u8| Separator::from_bytes(&[0, 0, 0, 0, 0, 0, 0, 7, day]);
        let mut shards = vec![shard(0, &[(5, 9, true)])];
        shards[0].groups[0].payload = table.to_item().to_bytes().unwrap();
        shards[0].groups[0].holds = KeyRange::new(at(10).unwrap(), at(20)).zip(Some(3));
        let plan = Plan { node_id: 1, cluster_id: 2 };
        let mut tables = tables_of(&shards, Vec::new(), Some(plan), Az(0));
        let mut found = Found {
            shards,
            clustered: true,
            has_list: false,
            tables: Vec::new(),
            definitions: BTreeMap::new(),
            archive: None,
            az: 0,
        };
        for Prepared { group, payload, .. } in prepare(&mut tables, &found, &plan) {
            let (groups, payload) = (&mut found.shards[0].groups, payload.unwrap());
            groups.push(SalvagedGroup { group, payload, holds: None, ..groups[0].clone() });
        }
        // The ranges are read from the descriptions alone, as a shard does.
        found.shards[0].groups.remove(0);
        let again = tables_of(&found.shards, Vec::new(), Some(plan), Az(0)).remove(0);
        assert_eq!((&again.ranges, again.absent), (&tables[0].ranges, vec![1]));
    }
}
