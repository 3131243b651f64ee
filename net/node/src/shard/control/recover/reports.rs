//! The commands of a recovery that only read.

use std::ops::Bound;

use forebay_core::changes::rows::{self, RowKey};
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::item::ItemRef;
use forebay_core::paxos::{MemberId, Replica};
use forebay_core::routing::KeyRange;
use forebay_core::split::Lineage;
use forebay_core::table::TableDescription;
use forebay_core::time::Nanos;
use forebay_core::transaction::Locks;
use forebay_storage::store::{GroupOrdinal, RangeEnd, Visit};

use crate::cluster::{audit_end, exact_range};
use crate::partition::{Blocked, completed};
use crate::recover::{
    Activity, Bytes, CatalogImage, Drive, OpenTransaction, RecoverAnswer, ReplicaDetails,
    ReplicaId, ReplicaReport, ShardSurvey, recovered_micros,
};
use crate::replication::{MemberState, Replication};
use crate::rights::Policy;
use crate::shard::groups::Groups;

const PAGE_REPLICAS: usize = 256;
const PAGE_BYTES: usize = 256 << 10;

/// The replica's place in the store, also if it has lost its WAL.
pub(super) fn find(groups: &Groups, id: ReplicaId) -> Option<GroupOrdinal> {
    let running = groups
        .running(id.group)
        .filter(|it| groups.cluster().is_some_and(|cluster| cluster.member(*it).0 == id.member));
    running.or_else(|| Some(groups.store.groups.lost().find(|it| it.1 == id.member)?.0))
}

pub(super) fn survey(
    groups: &Groups,
    cluster: &Replication,
    drive: &Drive,
    from: u32,
) -> ShardSurvey {
    let stored = &groups.store.groups;
    let all = stored.members().map(|(group, id, _)| (group, id)).chain(stored.lost());
    let mut all = Vec::from_iter(all.filter(|(group, _)| group.0 >= from));
    all.sort();
    let page = all.iter().take(PAGE_REPLICAS);
    ShardSurvey {
        node_id: groups.context.node_id,
        drive: drive.clone(),
        is_driveless: groups.store.is_driveless,
        free_bytes: groups.context.metrics.disk_available_bytes.get(),
        now_micros: groups.unix_micros(),
        system_ballot: cluster.mesh.roster.watcher_ballot(),
        replicas: page.filter_map(|&(group, id)| report(groups, cluster, group, id)).collect(),
        next: all.get(PAGE_REPLICAS).map(|(group, _)| group.0),
    }
}

/// The table, range and epoch that the store has, also of a replica that serves no requests.
fn partition_of(groups: &Groups, group: GroupOrdinal) -> Option<(TableId, KeyRange, u64)> {
    let stored = &groups.store.groups;
    if stored.id(group) == GroupId::SYSTEM {
        return Some((TableId(0), KeyRange::ALL, 0));
    }
    let item = ItemRef::validate(stored.payload(group)).ok()?;
    let table = TableDescription::from_item(item).ok()?;
    if let Some(lineage) = stored.lineage(group) {
        return Some((table.id, lineage.range().clone(), lineage.epoch()));
    }
    let own = table.partitions.iter().find(|it| it.group == stored.id(group))?;
    let range = exact_range(item, &KeyRange::of_hashes(own.hash_first, own.hash_last))?;
    Some((table.id, range, own.epoch))
}

fn report(
    groups: &Groups,
    cluster: &Replication,
    group: GroupOrdinal,
    member: MemberId,
) -> Option<ReplicaReport> {
    let (stored, replica) = (&groups.store.groups, cluster.replica(group));
    let (table, range, epoch) = partition_of(groups, group)?;
    let activity = match replica.map(|it| (it, cluster.member(group).1)) {
        None | Some((_, MemberState::Removed)) => Activity::Ended,
        Some((_, MemberState::Contradicted)) => Activity::Contradicted,
        Some((it, _)) if it.survivors().is_some() => Activity::Forced,
        _ if cluster.leads(group) && cluster.holds_lease(group, groups.now) => Activity::Serving,
        _ => Activity::Voting,
    };
    let (applied, trimmed) = (stored.applied_slot(group), stored.trimmed_slot(group));
    let is_corrupt = stored.is_stopped(group) || stored.is_state_damaged(group);
    let has_state =
        groups.store.has_rows(group) && (applied > Slot(0) || trimmed == Slot(0)) && !is_corrupt;
    let (figures, partition) = (replica.map(Replica::figures), groups.partition(group));
    let log_end = stored.log_end(group, &groups.store.memtable);
    Some(ReplicaReport {
        id: ReplicaId { group: stored.id(group), member, peer: groups.me() },
        table,
        range,
        epoch,
        parent: stored.lineage(group).and_then(Lineage::origin).map(|it| it.parent),
        activity,
        configurations: replica.map_or(Vec::new(), |it| it.configurations().to_vec()),
        promised: figures.map_or(Ballot(0), |it| it.promised),
        trimmed: replica.map_or(trimmed, Replica::gone),
        is_corrupt,
        last: figures.map_or(log_end.1, |it| it.last_slot),
        log_end: Some(log_end),
        applied: has_state.then_some(applied),
        revision: partition.and_then(|it| it.changes.base()).map_or(0, |it| it.revision),
        transactions: partition.map_or(Vec::new(), |it| overdue(&it.locks, groups.unix_micros())),
    })
}

fn overdue(locks: &Locks, now_micros: u64) -> Vec<OpenTransaction> {
    let open = locks.overdue(now_micros).map(|it| OpenTransaction {
        start_micros: it.attempt.start_micros,
        id: it.attempt.id,
        prepared_micros: locks.prepared_micros(it.attempt),
        home_table: it.home.table,
        keys: locks.keys_of(it.attempt).cloned().map(Bytes).collect(),
    });
    open.collect()
}

pub(super) fn inspect(groups: &mut Groups, group: GroupOrdinal) -> Result<ReplicaDetails, Blocked> {
    let (now, now_micros) = (groups.now, groups.unix_micros());
    let description = Bytes(groups.store.groups.payload(group).to_vec());
    if !groups.store.has_rows(group) {
        return Ok(ReplicaDetails { description, ..ReplicaDetails::default() });
    }
    let lineage = groups.store.groups.lineage(group).cloned();
    let mut locks = Locks::new(lineage.as_ref().and_then(Lineage::inherited_transactions).cloned());
    let bounds = rows::lock_bounds(groups.store.groups.id(group));
    completed(groups.store.reserved(group, bounds, &mut |key, value| {
        let _ = locks.load(key, value, now_micros);
        Visit::Continue
    }))?;
    let inherited = lineage.as_ref().and_then(Lineage::inherited_feed).map(|it| it.1.time_micros);
    let head = groups.store.change_log(group).head_at(u64::MAX)?;
    let seal = groups.replica(group).json_row(rows::seal_key)?;
    let current_at = groups.cluster_mut().and_then(|it| it.current_at(group, now));
    Ok(ReplicaDetails {
        description,
        feed_micros: head.map(|it| it.time_micros).max(inherited).unwrap_or(0),
        queue_micros: groups.store.change_log(group).tail()?.place.time_micros,
        chosen_micros: 0,
        current_micros: current_at
            .map_or(0, |at| now_micros.saturating_sub(now.since(at) / Nanos::PER_MICRO)),
        transaction_floor_micros: locks.inheritance(0).map_or(0, |it| it.floor_micros),
        recovered_micros: recovered_micros(seal, lineage.as_ref()),
        is_heir: lineage.is_some_and(|it| it.inherited_queue().is_some()),
        seal,
        transactions: overdue(&locks, u64::MAX),
    })
}

pub(super) fn has_record(
    groups: &mut Groups,
    group: GroupOrdinal,
    position: u64,
    hash: u64,
) -> Result<RecoverAnswer, Blocked> {
    if !groups.store.has_rows(group) {
        return Ok(RecoverAnswer::Changed);
    }
    let mut log = groups.store.change_log(group);
    Ok(RecoverAnswer::HasRecord(match log.head_at(position)? {
        Some(head) if head.position == position => head.hash == hash,
        // Only archived or discarded records are trimmed.
        _ => log.head_at(u64::MAX)?.is_some_and(|it| it.position > position),
    }))
}

pub(super) fn read(
    groups: &mut Groups,
    group: GroupOrdinal,
    from: &[u8],
) -> Result<RecoverAnswer, Blocked> {
    if !groups.store.has_rows(group) {
        return Ok(RecoverAnswer::Changed);
    }
    let is_system = groups.store.groups.id(group) == GroupId::SYSTEM;
    let (mut rows, mut next, mut bytes) = (Vec::new(), None, 0);
    let visit = &mut |key: &[u8], value: &[u8]| {
        if key < from {
            return Visit::Continue;
        }
        let skipped = is_system.then(|| audit_end(key)).flatten();
        next = Some(Bytes([skipped.as_ref().map_or(key, |it| it.as_bytes()), &[0]].concat()));
        if skipped.is_none() && !(is_system && CatalogImage::is_secret(key)) {
            rows.push((Bytes(key.to_vec()), Bytes(value.to_vec())));
            bytes += key.len() + value.len();
        }
        if skipped.is_none() && bytes < PAGE_BYTES { Visit::Continue } else { Visit::Stop }
    };
    let (_, reserved_end) = rows::bounds(groups.store.groups.id(group));
    let end = match from.first_chunk().filter(|it: &&RowKey| rows::is_reserved(*it)) {
        Some(first) => groups.store.reserved(group, (*first, reserved_end), visit),
        None => groups.store.range(group, Bound::Included(from), Bound::Unbounded, false, visit),
    };
    match end {
        RangeEnd::Exhausted => Ok(RecoverAnswer::Rows(rows, None)),
        _ if next.is_some() => Ok(RecoverAnswer::Rows(rows, next)),
        _ => Err(end.into()),
    }
}

pub(super) fn definitions(groups: &Groups, policy: &Policy, after: TableId) -> RecoverAnswer {
    let Some(kept) = groups.context.metrics.published_definitions() else {
        return RecoverAnswer::Later("the node's definitions".to_owned());
    };
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (id, item) in kept.tables.range((Bound::Excluded(after.0), Bound::Unbounded)) {
        page.push((TableId(*id), Bytes(item.clone())));
        bytes += item.len();
        if bytes >= PAGE_BYTES {
            break;
        }
    }
    RecoverAnswer::Definitions(page, kept.archive.clone(), Box::new(policy.clone()))
}
