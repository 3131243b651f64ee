//! Updates the catalog of a system group that may have lost its last entries, or all of them.
//!
//! **Rule (forced recovery).** A serving system group drops every replica that it does not know, and creates again what
//! it thinks is being created. So it first learns all tables and partitions that the shards hold.

use std::collections::{BTreeMap, BTreeSet};

use forebay_archive::{Archive, ClusterId, Definition};
use forebay_control::recover::{CatalogImage, PHANTOM, ReplicaReport, TableImage};
use forebay_core::archive::ClusterArchive;
use forebay_core::digest::Digest;
use forebay_core::ids::{Ballot, GroupId, Slot, TableId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, ConfigurationAt, MemberId};
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use forebay_core::table::TableStatus;

use crate::quorums::{Group, Groups, is_new};
use crate::ranges::{by_table, pieces};

/// The record of a group with one member, whose leader will report the real slot. Only slot 0 is ever founded.
pub(crate) fn sole_record(
    table: TableId,
    range: &KeyRange,
    (group, epoch): (GroupId, u64),
    member: (MemberId, Peer, Az),
) -> PartitionRecord {
    let configuration = Configuration::bootstrap(&[member], 1).expect("it is a storage replica");
    let (members, range) = (ConfigurationAt { slot: Slot(1), configuration }, range.clone());
    PartitionRecord {
        table,
        range,
        epoch,
        group,
        ballot: Ballot(0),
        members,
        addresses: Vec::new(),
    }
}

/// Adds the operator's archive to a catalog without one. Returns a warning.
pub(crate) fn merge_named_archive(
    catalog: &mut CatalogImage,
    named: Option<&ClusterArchive>,
) -> Option<String> {
    if catalog.archive.is_some() {
        return None;
    }
    catalog.archive = named.cloned();
    Some(String::from(match named {
        Some(_) => {
            "No survivor knew of the archive. Archiving resumes once a node runs with `[archive]`."
        }
        None => {
            "No survivor knows of an archive. If one was set up while they were away, add --archive."
        }
    }))
}

/// The archive's copy, which has the tables and changes that only lost nodes knew.
pub(crate) async fn archived(archive: &Archive, folder: ClusterId) -> crate::Result<CatalogImage> {
    let mut copy = CatalogImage {
        policy: archive.folder(folder).rights().await?.unwrap_or_default(),
        ..CatalogImage::default()
    };
    for table in archive.tables(Some(folder)).await? {
        let Definition { record, settings } = table.definition;
        if table.deleted_micros.is_none()
            && record.status == TableStatus::Active
            && !settings.is_closed()
            && !settings.archive_disabled
        {
            copy.tables.insert(record.id, TableImage { record, settings, is_retired: false });
        }
    }
    Ok(copy)
}

/// The tables whose kept streams prove that they were deleted.
pub(crate) fn deleted_bases(catalog: &CatalogImage) -> BTreeSet<TableId> {
    let kept = catalog.tables.values().filter(|it| it.settings.deleted_base.is_some());
    kept.filter_map(|it| Some(TableId(it.settings.derived.as_ref()?.table))).collect()
}

/// Takes what is newer in the archive's copy, whose tables have no feature states. Returns warnings.
pub(crate) fn merge_archived(
    catalog: &mut CatalogImage,
    archived: &CatalogImage,
    now_micros: u64,
) -> Vec<String> {
    let (mut warnings, deleted) = (Vec::new(), deleted_bases(catalog));
    for (id, table) in archived.tables.iter().filter(|it| !deleted.contains(it.0)) {
        let known = catalog.tables.get(id);
        if known.is_some_and(|it| {
            it.record.status == TableStatus::Deleting
                || it.settings.revision >= table.settings.revision
        }) {
            continue;
        }
        let (old, mut new) =
            (known.map(|it| it.settings.clone()).unwrap_or_default(), table.clone());
        new.settings.feature_state = old.feature_state;
        new.settings.feature_state.follow(&old.features, &new.settings.features, now_micros);
        if old.features != new.settings.features {
            new.settings.feature_state.resync(id.0, now_micros);
        }
        warnings.push(format!("Table {} takes its settings from the archive. Its stream may be a new one; check its replicas.", new.record.name));
        catalog.tables.insert(*id, new);
    }
    if archived.policy.revision > catalog.policy.revision {
        catalog.policy = archived.policy.clone();
    }
    warnings
}

/// Takes what is newer in the nodes' copies of the definitions, which have no partitions.
pub(crate) fn merge_copies(catalog: &mut CatalogImage, copies: &[CatalogImage], groups: &Groups) {
    let held = by_table(groups);
    let age = |it: &TableImage| {
        let (is_deleted, settings) = (it.record.status == TableStatus::Deleting, &it.settings);
        (is_deleted, !settings.is_closed(), settings.revision, settings.feature_state.revision)
    };
    for copy in copies {
        for (id, table) in &copy.tables {
            let is_news = match catalog.tables.get(id) {
                Some(known) => age(table) > age(known),
                // A node that was down may still list a deleted table.
                None if held.contains_key(id) => true,
                None => copies.iter().all(|it| it.tables.is_empty() || it.tables.contains_key(id)),
            };
            catalog.tables.extend(is_news.then(|| (*id, table.clone())));
        }
        let forked = |it: &CatalogImage| {
            Some(it.archive.as_ref()?.ancestors.first().map(|it| it.forked_micros))
        };
        if forked(copy) > forked(catalog) {
            catalog.archive.clone_from(&copy.archive);
        }
        if copy.policy.revision > catalog.policy.revision {
            catalog.policy = copy.policy.clone();
        }
    }
}

/// Makes the tables' states and partitions agree with the replicas. Returns warnings.
pub(crate) fn follow_shards(
    catalog: &mut CatalogImage,
    groups: &Groups,
    now_micros: u64,
) -> BTreeSet<String> {
    let (held, mut warnings, mut names) = (by_table(groups), BTreeSet::new(), BTreeSet::new());
    let indexes = catalog.tables.values().filter_map(|it| it.settings.derived.as_ref());
    let indexes = BTreeSet::from_iter(
        indexes.filter_map(|it| Some((it.table, it.created, it.index.as_ref()?.name.clone()))),
    );
    let mut tables = Vec::from_iter(catalog.tables.values_mut());
    tables.sort_by_key(|it| {
        (it.record.status != TableStatus::Deleting, it.record.created_unix_millis)
    });
    for TableImage { record, settings, is_retired } in tables.into_iter().rev() {
        let groups = held.get(&record.id).map_or(&[][..], Vec::as_slice);
        // The name was free when the later table was created.
        if !*is_retired && !names.insert(record.name.clone()) {
            if record.status != TableStatus::Deleting {
                warnings.insert(format!(
                    "An earlier table {} is deleted, because its name was used again.",
                    record.name
                ));
            }
            (record.status, *is_retired) = (TableStatus::Deleting, true);
        }
        if record.status == TableStatus::Creating {
            record.status = TableStatus::Active;
        }
        record.founded = true;
        let followed = groups.iter().flat_map(|it| &it.replicas).map(|it| it.revision).max();
        if let Some(revision) = followed.filter(|it| *it > settings.feature_state.revision) {
            settings.feature_state.revision = revision;
            settings.feature_state.resync(record.id.0, now_micros);
            warnings.insert(format!(
                "Table {} loses the last change of its indexes, stream, TTL or replicas. Check its settings.",
                record.name
            ));
        }
        // An index whose table is unknown begins again, like a new one.
        for (name, index) in settings.feature_state.indexes.clone() {
            if !indexes.contains(&(record.id.0, index.created, name.clone())) {
                settings.feature_state.rebuild(Some(&name), now_micros);
                settings
                    .feature_state
                    .indexes
                    .entry(name)
                    .and_modify(|it| it.progress.backfilled = 0);
            }
        }
        let records = catalog.partitions.entry(record.id).or_default();
        *records = partitions(record.id, records, groups);
    }
    warnings
}

pub(crate) fn first_keys(listed: &[PartitionRecord]) -> BTreeMap<GroupId, &Separator> {
    listed.iter().map(|it| (it.group, it.range.first())).collect()
}

/// Whether the catalog has another partition with the replica's id. A forced log can hold a split that was never
/// chosen, and a child's id does not depend on the cut.
pub(crate) fn is_namesake(replica: &ReplicaReport, firsts: &BTreeMap<GroupId, &Separator>) -> bool {
    firsts.get(&replica.id.group).is_some_and(|it| *it != replica.range.first())
}

/// The newest record for each piece of a table.
fn partitions(
    table: TableId,
    listed: &[PartitionRecord],
    groups: &[&Group],
) -> Vec<PartitionRecord> {
    let firsts = first_keys(listed);
    let reported = groups
        .iter()
        .filter(|it| !is_new(it.newest()) && !is_namesake(it.newest(), &firsts))
        .map(|group| {
            let it = group.newest();
            let record = sole_record(
                table,
                &it.range,
                (it.id.group, it.epoch),
                (it.id.member, it.id.peer, Az(0)),
            );
            let members = group.configuration().copied().unwrap_or(record.members);
            PartitionRecord { members, ballot: it.promised, ..record }
        });
    let mut newest = BTreeMap::new();
    for record in listed.iter().cloned().chain(reported) {
        let order = |it: &PartitionRecord| (it.epoch, it.ballot.era(), it.members.slot);
        if newest.get(record.range.first()).is_none_or(|known| order(&record) > order(known)) {
            newest.insert(record.range.first().clone(), record);
        }
    }
    let record_of = |range: KeyRange| match newest.remove(range.first()) {
        Some(record) => PartitionRecord { range, ..record },
        // Every key needs a partition. This one has no replica, so it is replaced later.
        None => {
            let id = Digest::of(&table.0.to_be_bytes(), range.first().as_bytes()).0 as u64;
            sole_record(table, &range, (GroupId(id | 1), 1), PHANTOM)
        }
    };
    pieces(listed, groups).into_iter().map(record_of).collect()
}
