//! The system group's state for the cluster's archive: the stored item with the archive's settings and claims, and the
//! reports of the nodes' archivers. An *archiver* is the service of a node that writes to the archive. A *claim* is a
//! numbered marker that the cluster logs before it writes to its folder in the archive. If the folder contains a claim
//! that the cluster does not know, a copy of the cluster is using the same folder. That situation is called a *fork*.

mod holds;
mod plans;
pub(crate) mod protocol;
pub(super) mod restores;
pub(super) mod retired;

use std::collections::BTreeMap;

use forebay_core::ids::TableId;
use forebay_core::key::KeyBuf;
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;
use serde::{Deserialize, Serialize};

use crate::cluster::archive::protocol::{
    ArchiveSettings, ArchiveState, ArchiverReport, BackupPlan, Board, Claim, ClusterArchive,
    DefinitionsPage, Generation,
};
use crate::cluster::items::{ARCHIVE_KEY, ARCHIVED_KEY, archive_item, archived_item};
use crate::cluster::{Catalog, ClusterSettings, Context, SystemState, system_key};

/// The size at which a page of table definitions ends. A table whose definition the requester already has is listed
/// only by its id, and counts as [`UNCHANGED_BYTES`].
const PAGE_BYTES: usize = 16 << 10;
const UNCHANGED_BYTES: usize = 32;
/// A margin for clock skew, used when the cluster leaves an archive folder that a copy of the cluster may also use. The
/// cluster then records up to which time the folder contains only its own writes. That time comes from a claim (see the
/// module's documentation), minus this margin, because a write that happened after the claim may have an earlier
/// timestamp.
const STAMP_ERROR_MICROS: u64 = 2_000_000;
/// The age at which an archiver's report is outdated. Archivers report every second.
const REPORT_AGE_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;

/// The most nodes whose data directory ids are stored in the system group's item `/archive`. Such an id changes when
/// the node's files are copied, so the stored ids reveal a copy of the cluster. The limit keeps the item small, because
/// the whole item is logged again with each claim (see the module's documentation).
const DIRECTORIES_MAX: usize = 16;
/// The most entries in the stored record of the times to which the archive can restore each table. A table has one or
/// two entries. The limit exists because all entries must fit in one item of the system group.
const ARCHIVED_MAX: usize = 10_000;

/// The cluster's own record of what its archive contains. With this record, the cluster can notice if data vanishes
/// from the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Archived {
    /// The archive's URL, and the id of the cluster's folder in it.
    place: (String, [u8; 16]),
    /// The first time to which the archive can restore each table, and also the last such time if the table's archiving
    /// has ended: see [`ArchiveState::archived`].
    tables: BTreeMap<u64, u64>,
}

/// The archive's settings, and what each node's archiver has reported.
#[derive(Debug, Default)]
pub struct Archiving {
    pub(super) stored: Option<ClusterArchive>,
    /// The newest cluster settings, which override those that a node offers.
    settings: ClusterSettings,
    pub(super) archived: Archived,
    pub(super) holds: holds::Holds,
    /// The backup plans, by name.
    pub(super) plans: Vec<BackupPlan>,
    /// The shared task queue through which the nodes' archivers offer tasks to each other, and take them.
    pub board: Board,
    /// Each archiver's last report and its time of arrival, by node id.
    pub(super) reports: BTreeMap<[u8; 16], (Nanos, ArchiverReport)>,
    /// Whether the cluster is known to run on its original files, and not on a copy of them. Each new leader of the
    /// system group starts with false, until the nodes' reports have ruled out a copy.
    is_original: bool,
    /// A random number that identifies the current leader's term, which is its uninterrupted period as the system
    /// group's leader.
    token: u64,
    /// The number of times that a table was changed or deleted during this leader's term.
    changes: u64,
    /// For each table that has changed during this leader's term, the value of `changes` at the table's last change.
    changed: BTreeMap<TableId, u64>,
}

impl Archiving {
    pub(super) fn new(token: u64) -> Archiving {
        Archiving { token, ..Archiving::default() }
    }

    /// Takes the cluster settings of a node list, if they are newer. **Rule (archive drain).** A new leader's own list
    /// may be older than the one in the system group, and must not bring back a shorter retention.
    pub(super) fn learn_settings(&mut self, settings: &ClusterSettings) {
        if *settings > self.settings {
            self.settings = settings.clone();
        }
    }

    /// The last report of the archiver on `node`. None if there is no report, or if the report is outdated.
    pub(super) fn recent(&self, node: &[u8; 16], now: Nanos) -> Option<&ArchiverReport> {
        let (at, report) = self.reports.get(node)?;
        (now.since(*at) < REPORT_AGE_NANOS_MAX).then_some(report)
    }

    /// Records that a table has changed, or was deleted.
    pub(super) fn note_table(&mut self, id: TableId, exists: bool) {
        self.changes += 1;
        match exists {
            true => self.changed.insert(id, self.changes),
            false => self.changed.remove(&id),
        };
    }

    /// The archive's stored settings and claims. None if the cluster has never had an archive.
    pub fn archive(&self) -> Option<&ClusterArchive> {
        self.stored.as_ref()
    }

    /// Detects a cluster that runs on a copy of another cluster's files. Each node reports the id of its data
    /// directory, which changes when the files are copied, and this function compares the reported ids with the stored
    /// ones. **Rule (fork).** A copy must not write to the original's archive folder. So if a majority of the nodes has
    /// reported, and all of those run on copied files, the cluster switches to a new folder before it writes to the
    /// archive. If even one node has its original files or runs with `--accept-copy`, the cluster counts as the
    /// original, whose other nodes were only moved or restored.
    pub fn check_directories(
        &mut self,
        context: &mut Context,
        now_micros: u64,
    ) -> Result<(), String> {
        let Some(mut archive) = self.archive().and_then(|it| self.claimable(it.cluster_id)) else {
            return Ok(());
        };
        let short = |node_id: [u8; 16]| u128::from_be_bytes(node_id) as u64;
        let nodes = context.nodes();
        let nodes: Vec<u64> = nodes.map(|it| short(it.node_id)).collect();
        let is_listed = |node: &u64| nodes.is_empty() || nodes.contains(node);
        let (stored, reports) =
            (&mut archive.claims.directories, self.reports.values().map(|(_, it)| it));
        if !self.is_original && !stored.is_empty() {
            let is_same = |it: &ArchiverReport| {
                Some(*stored.get(&short(it.node_id))? == it.directory_id || it.accepts_copy)
            };
            let are_same: Vec<bool> = reports.clone().filter_map(is_same).collect();
            if !are_same.contains(&true) && !planted::has(Bug::IgnoreCopiedFiles) {
                if reports.len() <= nodes.len() / 2 {
                    return Ok(());
                } else if !are_same.is_empty() {
                    return self.fork(context, archive.cluster_id, now_micros);
                }
            }
        }
        self.is_original = true;
        stored.extend(reports.map(|it| (short(it.node_id), it.directory_id)));
        *stored = std::mem::take(stored)
            .into_iter()
            .filter(|it| is_listed(&it.0))
            .take(DIRECTORIES_MAX)
            .collect();
        self.store(context, archive)
    }

    /// Whether the system group's leader has yet to rule out that the cluster runs on a copy of another cluster's
    /// files. While this is true, the cluster must not write to its archive folder, and waits for
    /// [`Archiving::check_directories`] to decide.
    pub fn may_be_copy(&self) -> bool {
        !self.is_original && self.archive().is_some_and(|it| !it.claims.directories.is_empty())
    }

    /// Marks a former archive folder of this cluster as adopted. The cluster left that folder when it detected that a
    /// copy of the cluster might use the folder too. Adoption is an operator's confirmation that no other cluster needs
    /// the folder, so this cluster lets the folder's contents expire. Fails if the folder is not one that the cluster
    /// has left.
    pub fn adopt_folder(
        &mut self,
        context: &mut Context,
        cluster_id: [u8; 16],
    ) -> Result<(), String> {
        let mut archive = self.archive().cloned().ok_or("this cluster has no archive")?;
        let ancestor = archive.ancestors.iter_mut().find(|it| it.cluster_id == cluster_id);
        let unknown =
            "this cluster has not left that folder; see the FORK lines of `forebay archive status`";
        ancestor.ok_or(unknown)?.is_adopted = true;
        self.store(context, archive)
    }

    /// Starts archiving with these settings, unless the cluster already archives to another URL. If the settings have a
    /// shorter retention than the stored one, the stored retention stays: only `note_archiver` shortens it. `node_id`
    /// is the node that has requested the start. On a standalone node, that id also serves as the cluster's id in the
    /// archive.
    pub fn start(
        &mut self,
        context: &mut Context,
        mut settings: ArchiveSettings,
        node_id: [u8; 16],
    ) -> Result<(), String> {
        // Discard the node's last report, because it describes the node's previous configuration.
        self.reports.remove(&node_id);
        let Some(mut archive) = self.archive().cloned() else {
            let cluster_id = context.topology.as_ref().map_or(node_id, |list| list.cluster_id);
            let (started_by, (ancestors, claims)) = (node_id, Default::default());
            let archive =
                ClusterArchive { cluster_id, started_by, is_on: true, settings, ancestors, claims };
            return self.store(context, archive);
        };
        if archive.settings.url == settings.url {
            settings.retention_days = settings.retention_days.max(archive.settings.retention_days);
        } else if archive.is_on {
            return Ok(());
        }
        if !archive.is_on {
            archive.started_by = node_id;
        }
        self.store(context, ClusterArchive { is_on: true, settings, ..archive })
    }

    /// Updates the stored record of the times to which the archive can restore each table, and returns all entries of
    /// that record. An entry of `changes` with the value None removes the stored entry. Does nothing and returns no
    /// entries if `cluster_id` no longer names the cluster's archive folder.
    pub fn remember(
        &mut self,
        context: &mut Context,
        cluster_id: [u8; 16],
        changes: BTreeMap<u64, Option<u64>>,
    ) -> BTreeMap<u64, u64> {
        let Some(archive) = self.archive().filter(|it| it.cluster_id == cluster_id) else {
            return BTreeMap::new();
        };
        let place = (archive.settings.url.clone(), cluster_id);
        let mut tables = self.archived.tables.clone();
        tables.retain(|id, _| self.archived.place == place && !changes.contains_key(id));
        let free = ARCHIVED_MAX.saturating_sub(tables.len());
        tables.extend(changes.into_iter().filter_map(|(id, it)| Some((id, it?))).take(free));
        let archived = Archived { place, tables };
        if archived.tables != self.archived.tables
            && let Some(item) = archived_item(&archived)
        {
            context.store(ARCHIVED_KEY, item);
            self.archived = archived.clone();
        }
        archived.tables
    }

    /// Stops archiving, and keeps the settings. Fails if the cluster has no archive.
    pub fn stop(&mut self, context: &mut Context) -> Result<(), String> {
        let stored = self.archive().cloned().ok_or("this cluster has no archive")?;
        self.store(context, ClusterArchive { is_on: false, ..stored })
    }

    fn store(&mut self, context: &mut Context, archive: ClusterArchive) -> Result<(), String> {
        let archive =
            ClusterArchive { settings: self.settings.applied_to(archive.settings), ..archive };
        if self.archive() != Some(&archive) {
            let item = archive_item(&archive).ok_or("the archive's settings are too large")?;
            context.store(ARCHIVE_KEY, item);
            self.stored = Some(archive);
        }
        Ok(())
    }

    /// Prepares the next *claim*, which is a numbered marker that the cluster logs before it writes to its archive
    /// folder. This function does not store the claim. Returns the archive's state with the new claim, and the key and
    /// the encoded item that store that state. None if `cluster_id` no longer names the cluster's archive folder.
    ///
    /// The shard proposes the item directly, instead of adding it to the queue of writes, so that table requests never
    /// wait behind claims. The shard then calls [`Archiving::claimed`].
    pub fn next_claim(
        &self,
        cluster_id: [u8; 16],
        checked: Claim,
        now_micros: u64,
    ) -> Option<(ClusterArchive, KeyBuf, Vec<u8>)> {
        let mut archive = self.claimable(cluster_id)?;
        archive.claims.draw(self.token, now_micros, checked);
        let (mut key, item) = (KeyBuf::new(), archive_item(&archive)?);
        system_key(ARCHIVE_KEY, &mut key);
        Some((archive, key, item))
    }

    /// Makes the state that [`Archiving::next_claim`] has returned the current one. The shard calls this function after
    /// it has proposed the item that stores that state.
    pub fn claimed(&mut self, archive: ClusterArchive) {
        self.stored = Some(archive);
    }

    fn claimable(&self, cluster_id: [u8; 16]) -> Option<ClusterArchive> {
        self.archive().filter(|archive| archive.cluster_id == cluster_id).cloned()
    }

    /// Switches the cluster to a new archive folder, because a copy of the cluster may be using the folder `cluster_id`
    /// too. Does nothing if the cluster has already left that folder. **Rule (fork).** A cluster and its copy must
    /// never write to the same folder.
    pub fn fork(
        &mut self,
        context: &mut Context,
        cluster_id: [u8; 16],
        now_micros: u64,
    ) -> Result<(), String> {
        let Some(mut archive) = self.claimable(cluster_id) else { return Ok(()) };
        // The time is mixed in because clones of a running virtual machine draw the same random numbers.
        let new_id = u128::from(context.random()) << 64 | u128::from(context.random() ^ now_micros);
        tracing::warn!(
            "this cluster's data is a copy, or a copy runs elsewhere; it leaves the archive's folder {:032x} as it \
             is, and copies its tables to the new folder {new_id:032x}",
            u128::from_be_bytes(cluster_id)
        );
        let shared_micros = archive.claims.checked.micros.saturating_sub(STAMP_ERROR_MICROS);
        archive.fork(new_id.to_be_bytes(), shared_micros, now_micros);
        self.store(context, archive)
    }

    pub(super) fn is_on(&self) -> bool {
        self.archive().is_some_and(|archive| archive.is_on)
    }

    /// Returns one page of table definitions, starting after the table id `after`. Every node keeps a copy of the
    /// definitions for `forebay recover`. `known` identifies the version of the definitions that the requesting node
    /// already has. A table that has not changed since that version is listed only by its id.
    pub fn definitions(&self, catalog: &Catalog, known: Generation, after: u64) -> DefinitionsPage {
        let (mut page, mut bytes, mut after) = (Vec::new(), 0, TableId(after));
        while bytes < PAGE_BYTES
            && let Some(table) = catalog.after(after).and_then(|id| catalog.get(id))
        {
            after = table.record.id;
            let is_changed = known.0 != self.token
                || self.changed.get(&after).is_some_and(|change| *change > known.1);
            let item = is_changed.then(|| table.settings.add_to(table.record.to_item()));
            let item = item.map(|item| item.to_bytes().expect("settings are bounded"));
            bytes += item.as_ref().map_or(UNCHANGED_BYTES, Vec::len);
            page.push((after.0, item));
        }
        page
    }
}

impl SystemState {
    /// The archive's settings and the archivers' recent reports, as the admin protocol returns them.
    pub fn archive_state(&mut self, now: Nanos) -> ArchiveState {
        self.archiving.reports.retain(|_, (at, _)| now.since(*at) < REPORT_AGE_NANOS_MAX);
        let mut archive = self.archiving.archive().cloned();
        let claims = archive.as_mut().map(|archive| std::mem::take(&mut archive.claims));
        ArchiveState {
            archive,
            deleting: self.lingering.awaiting_archive().collect(),
            reports: self.archiving.reports.values().map(|(_, report)| report.clone()).collect(),
            claims,
            generation: Some((self.archiving.token, self.archiving.changes)),
            encryption: self.credentials.encryption_state(),
            shares_tasks: true,
            keeps_holds: true,
            catalogs_backups: true,
            has_plans: !self.archiving.plans.is_empty(),
            ..ArchiveState::default()
        }
    }

    /// Records the report of a node's archiver, which is the service that writes to the archive. The report includes
    /// the retention in the node's configuration: how long the archive keeps data. **Rule (archive drain).** The
    /// archive must not give up data too early. So the stored retention is shortened only when every node has recently
    /// reported a shorter one. The longest reported retention then applies. A retention among the cluster settings
    /// overrides all of that.
    pub fn note_archiver(&mut self, report: ArchiverReport, now: Nanos) -> Result<(), String> {
        let sender = report.node_id;
        self.archiving.reports.insert(sender, (now, report));
        self.credentials.settle_encryption(&mut self.context, &self.archiving, now);
        let days_of = |node: &[u8; 16]| self.archiving.recent(node, now)?.retention_days;
        let nodes = self.context.nodes();
        let nodes = nodes.map(|node| &node.node_id);
        let longest =
            nodes.chain([&sender]).try_fold(0, |longest, node| Some(days_of(node)?.max(longest)));
        let Some(mut archive) = self.archiving.archive().cloned() else { return Ok(()) };
        let stored_days = &mut archive.settings.retention_days;
        *stored_days =
            longest.filter(|days| (1..*stored_days).contains(days)).unwrap_or(*stored_days);
        self.archiving.store(&mut self.context, archive)
    }
}
