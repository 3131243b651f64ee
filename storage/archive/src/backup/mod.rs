//! Backups: a table's definition and items at one time, independent of all other objects and kept until deleted.
//!
//! ```text
//!   begun ─┬─ a large table ─► pinned: restorable from the table's snapshot and log ─┬─► complete: has its own items
//!          └─ a small one ───────────────────────────────────────────────────────────┘
//! ```

mod catalog;
mod deletion;
mod runs;

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::chunks::Chunks;
use crate::definition::ArchivedTable;
use crate::error::Error;
use crate::layout::{ClusterId, TableKey};
use crate::owner::Owner;
use crate::rebuild::Rebuild;
use crate::replay::{Recipe, Replay};
use crate::runtime::Runtime;
use crate::snapshot::{Snapshot, Stored};
use crate::store::CheckedStore;
use crate::totals::Totals;
use crate::transfers::TRANSFERS_MAX;
use crate::work::Work;
pub use catalog::BackupFilter;
pub use runs::{PlanRun, RunRecord, RunTable, Runs};

const BEGUN: &str = "begun";
const PINNED: &str = "pinned";
const COMPLETE: &str = "complete";
/// [`Backup::check_present`] lists about so many of a large backup's ranges.
const SAMPLED_RANGES: usize = 8;

/// A backup, complete or not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// Unique, and in the form of DynamoDB's: milliseconds since 1970 and a random number.
    pub id: String,
    /// The user's label.
    pub name: String,
    /// The table when the backup was requested.
    pub table: ArchivedTable,
    /// When it was requested.
    pub created_micros: u64,
    /// The time that the partitions marked at the request, if they could. A complete backup has its own time here,
    /// unless commit 9d1ece1 has completed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub marked_micros: Option<u64>,
    contents: Option<Snapshot>,
    /// Replaces `contents` if they have ranges, so that earlier releases take the backup for incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ranges: Option<Snapshot>,
    /// Its estimated size, while it is restorable only through its pin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_bytes: Option<u64>,
    /// None if an application has made it. Rights on its table suffice to delete only such a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maker: Option<Maker>,
}

/// See [`Backup::maker`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Maker {
    /// An operator's command.
    Operator,
    /// The run of a backup plan with this id.
    Run(String),
}

impl Backup {
    /// A backup that is requested now, and not recorded yet.
    pub fn new(
        runtime: &dyn Runtime,
        table: ArchivedTable,
        name: &str,
        marked_micros: Option<u64>,
    ) -> Backup {
        // The request has preceded its marks.
        let created_micros = runtime.now_micros().min(marked_micros.unwrap_or(u64::MAX));
        let (id, name) = (Backup::id_of(created_micros, runtime.random() as u32), name.to_owned());
        let (contents, ranges, pinned_bytes, maker) = Default::default();
        Backup {
            id,
            name,
            table,
            created_micros,
            marked_micros,
            contents,
            ranges,
            pinned_bytes,
            maker,
        }
    }

    /// The id with this time and number.
    #[must_use]
    pub fn id_of(micros: u64, number: u32) -> String {
        format!("{:014}-{number:08x}", micros / 1000)
    }

    /// `id`, with a later time if that is needed to make it greater than `earlier`.
    #[must_use]
    pub fn id_after(id: &str, earlier: &str) -> String {
        let millis = earlier.split('-').next().and_then(|it| it.parse::<u64>().ok());
        match (millis, id.split_once('-')) {
            (Some(millis), Some((_, number))) if id <= earlier => {
                format!("{:014}-{number}", millis + 1)
            }
            _ => id.to_owned(),
        }
    }

    /// Records the backup as incomplete. [`Backup::write`] completes it.
    pub async fn record(&self, archive: &Archive) -> Result<(), Error> {
        archive.store.put_shared(&self.path(BEGUN), self).await?;
        archive.store.put(&self.entry_path(None), &[]).await.map(drop)
    }

    /// [`Backup::record`] for a request, which must leave nothing behind if it fails.
    pub async fn begin(self, archive: &Archive) -> Result<Backup, Error> {
        archive.store.put_json(&self.path(BEGUN), &self).await?;
        if let Err(error) = archive.store.put(&self.entry_path(None), &[]).await {
            // If the record stays, the backup is completed like any other.
            let _ = archive.backups_of(self.table.key.cluster).delete(&self.id).await;
            return Err(error);
        }
        Ok(self)
    }

    /// Whether the text has the form of an id.
    #[must_use]
    pub fn is_id(text: &str) -> bool {
        text.len() == 23 && text.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-')
    }

    fn contents(&self) -> Option<&Snapshot> {
        self.contents.as_ref().or(self.ranges.as_ref())
    }

    pub(crate) fn stored(&self) -> Option<Stored> {
        Some(self.contents()?.stored_in(&self.folder()))
    }

    fn folder(&self) -> String {
        chunks_folder(self.table.key.cluster, &self.id)
    }

    /// Whether it has its own copy of the items.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.contents().is_some()
    }

    /// The time of its items, once it is restorable.
    #[must_use]
    pub fn time_micros(&self) -> Option<u64> {
        self.contents()
            .map(|snapshot| snapshot.name.micros)
            .or(self.pinned_bytes.and(self.marked_micros))
    }

    /// The totals of its items, once it is complete.
    #[must_use]
    pub fn totals(&self) -> Option<Totals> {
        self.contents().map(Snapshot::plain_totals)
    }

    /// Its size in the archive, once it is complete.
    #[must_use]
    pub fn stored_bytes(&self) -> Option<u64> {
        self.contents().map(|snapshot| snapshot.stored_bytes)
    }

    fn path(&self, state: &str) -> String {
        path(self.table.key.cluster, &self.id, state)
    }

    /// Makes a backup restorable as the state of a marked time (**Rule (pins)**).
    pub async fn pin(&self, archive: &Archive, recipe: &Recipe) -> Result<Backup, Error> {
        archive.pin(recipe.table.cluster, &Owner::Backup(self.id.clone()), recipe).await?;
        let path = format!("{}/recipe-{}", self.folder(), recipe.time_micros);
        archive.store.put_shared(&path, recipe).await?;
        let (marked_micros, pinned_bytes) =
            (Some(recipe.time_micros), Some(recipe.estimated_bytes()));
        Backup { marked_micros, pinned_bytes, ..self.clone() }.advance(archive, PINNED).await
    }

    /// What a pinned or complete backup's items are made of.
    pub async fn recipe(&self, archive: &Archive) -> Result<Recipe, Error> {
        match (self.contents(), self.time_micros()) {
            (Some(snapshot), _) => {
                Ok(Recipe::of_snapshot(self.table.key, snapshot, &self.folder()))
            }
            (None, Some(micros)) => {
                let recipe =
                    archive.store.get_json(&format!("{}/recipe-{micros}", self.folder())).await?;
                Ok(Recipe { held_by: Some(Owner::Backup(self.id.clone())), ..recipe })
            }
            (None, None) => Err(Error::IncompleteBackup(self.id.clone())),
        }
    }

    /// Writes the items of a marked time, with `work` by ranges, and then the manifest. After an error, call this again
    /// or delete the backup.
    pub async fn write(
        &self,
        archive: &Archive,
        recipe: &Recipe,
        work: Option<&Work>,
    ) -> Result<Backup, Error> {
        let rebuild = Box::pin(Rebuild::new(archive, recipe, work, 0.0..1.0)).await?;
        let (snapshot, _) = Box::pin(rebuild.run(Some(&self.folder()))).await?;
        let mut contents = Some(Snapshot { anchors: Vec::new(), ..snapshot });
        let (ranges, marked_micros) =
            (contents.take_if(|it| it.has_ranges), Some(recipe.time_micros));
        let complete =
            Backup { contents, ranges, marked_micros, pinned_bytes: None, ..self.clone() };
        let complete = complete.advance(&archive.patient(), COMPLETE).await?;
        if let Some(work) = work {
            // If this cleanup fails, maintenance repeats it.
            let _ = work.clear().await;
            let _ = complete.delete_abandoned_copies(archive).await;
        }
        Ok(complete)
    }

    pub(crate) async fn delete_abandoned_copies(&self, archive: &Archive) -> Result<(), Error> {
        let published = self.contents().map(|it| it.name);
        archive.store.delete_abandoned(&self.folder(), published.as_slice()).await
    }

    async fn advance(self, archive: &Archive, state: &str) -> Result<Backup, Error> {
        // A deposed leader must not change a backup that is in use.
        let stored = archive.backup(Some(self.table.key.cluster), &self.id).await?;
        if stored.is_complete() || state == PINNED && stored.pinned_bytes.is_some() {
            return Ok(stored);
        }
        archive.store.put_shared(&self.path(state), &self).await?;
        // A concurrent deletion removes this object first, and may have removed chunks since. Only the deletion's intent
        // permits deleting more than the manifest that was just written.
        if let Err(Error::Missing { .. }) = archive.store.get(&self.path(BEGUN)).await {
            archive.store.delete(&self.path(state)).await?;
            return Err(Error::UnknownBackup(self.id));
        }
        Ok(self)
    }

    /// Fails with [`Error::Missing`] if the store lacks an object that makes the backup restorable. It reads no items,
    /// and lists only a sample of a large backup's ranges.
    pub async fn check_present(&self, archive: &Archive) -> Result<(), Error> {
        let Some(stored) = self.stored() else { return self.check_pinned(archive).await };
        let ranges = stored.ranges(archive).await?;
        let sample = ranges.iter().rev().step_by(ranges.len().div_ceil(SAMPLED_RANGES).max(1));
        let check = async |range: &Chunks| {
            let listed = archive.store.list(&range.folder).await?;
            let chunks = range.numbers.clone().map(|number| format!("{number:08}"));
            let mut names = chunks.chain(range.has_list.then(|| "list".to_owned()));
            match names.find(|name| listed.binary_search_by(|it| it.name.cmp(name)).is_err()) {
                Some(name) => Err(Error::Missing { path: format!("{}/{name}", range.folder) }),
                None => Ok(()),
            }
        };
        try_join_all(sample.map(check)).await.map(drop)
    }

    async fn check_pinned(&self, archive: &Archive) -> Result<(), Error> {
        let cluster = self.table.key.cluster;
        if self.pinned_bytes.is_none() {
            return Ok(());
        }
        self.recipe(archive).await?;
        // The pin goes when the backup is complete.
        if archive.backups_of(cluster).pinned_ids().await?.contains(&self.id)
            || archive.backup(Some(cluster), &self.id).await?.is_complete()
        {
            return Ok(());
        }
        Err(Error::Missing { path: format!("{cluster}/pins/*-backup-{}", self.id) })
    }

    /// A complete backup's items. A missing or corrupt chunk fails when the stream reaches it.
    pub fn replay(&self, archive: &Archive) -> Result<Replay, Error> {
        let incomplete = || Error::IncompleteBackup(self.id.clone());
        Ok(Replay::of_snapshot(archive, self.contents().ok_or_else(incomplete)?, &self.folder()))
    }

    /// Reads all of the backup, and compares it with its manifest.
    pub async fn verify(&self, archive: &Archive) -> Result<(), Error> {
        let stored = self.stored().ok_or_else(|| Error::IncompleteBackup(self.id.clone()))?;
        stored.check(&archive.patient(), None, 0.0..1.0).await
    }
}

fn path(cluster: ClusterId, id: &str, state: &str) -> String {
    format!("{cluster}/backups/{id}.{state}")
}

fn chunks_folder(cluster: ClusterId, id: &str) -> String {
    format!("{cluster}/backup-chunks/{id}")
}

/// Ids come from users and become part of paths.
fn check_id(id: &str) -> Result<(), Error> {
    if Backup::is_id(id) { Ok(()) } else { Err(Error::UnknownBackup(id.to_owned())) }
}

/// Lists and deletes the backups of one cluster.
#[derive(Clone, Copy)]
pub struct Backups<'a> {
    archive: &'a Archive,
    store: &'a CheckedStore,
    cluster: ClusterId,
}

impl Archive {
    /// A cluster's backups.
    pub fn backups_of(&self, cluster: ClusterId) -> Backups<'_> {
        Backups { archive: self, store: &self.store, cluster }
    }

    /// Records a backup as incomplete, at once. [`Backup::write`] completes it.
    pub async fn begin_backup(
        &self,
        table: ArchivedTable,
        name: &str,
        marked_micros: Option<u64>,
    ) -> Result<Backup, Error> {
        Backup::new(&**self.runtime(), table, name, marked_micros).begin(self).await
    }

    /// The backups of one cluster or of all, oldest first. A backup without an intact manifest is logged and left out.
    pub async fn backups(&self, cluster: Option<ClusterId>) -> Result<Vec<Backup>, Error> {
        let mut backups = Vec::new();
        for cluster in self.clusters_or(cluster).await? {
            for (_, manifest) in self.backups_of(cluster).manifests(BackupFilter::default()).await?
            {
                match manifest {
                    Err(error @ Error::Corrupt { .. }) => {
                        tracing::warn!(%error, "skipping a backup")
                    }
                    manifest => backups.push(manifest?),
                }
            }
        }
        backups.sort_by_key(|backup| backup.created_micros);
        Ok(backups)
    }

    /// Finds a backup in one cluster or in all.
    pub async fn backup(&self, cluster: Option<ClusterId>, id: &str) -> Result<Backup, Error> {
        check_id(id)?;
        for cluster in self.clusters_or(cluster).await? {
            let read = async |state| self.store.find::<Backup>(&path(cluster, id, state)).await;
            if let Some(complete) = read(COMPLETE).await? {
                return Ok(complete);
            }
            if let Some(begun) = read(BEGUN).await? {
                return Ok(read(PINNED).await?.unwrap_or(begun));
            }
        }
        Err(Error::UnknownBackup(id.to_owned()))
    }
}

impl Backups<'_> {
    /// Whether a backup with an unreadable manifest is of this table, as far as its first record shows.
    pub(crate) async fn is_of(self, table: TableKey, id: &str) -> bool {
        let begun = self.store.get_json::<Backup>(&path(self.cluster, id, BEGUN)).await;
        begun.is_ok_and(|it| it.table.key == table)
    }

    /// Each [candidate](Backups::candidates) with its id, or the lasting reason why its manifest is unreadable.
    pub async fn manifests(self, filter: BackupFilter<'_>) -> Result<Manifests, Error> {
        self.read_manifests(self.candidates(filter).await?).await
    }

    async fn read_manifests(self, ids: Vec<String>) -> Result<Manifests, Error> {
        let read = async |id: String| (self.archive.backup(Some(self.cluster), &id).await, id);
        let (mut reads, mut manifests) =
            (stream::iter(ids).map(&read).buffered(TRANSFERS_MAX), Vec::new());
        while let Some((manifest, id)) = reads.next().await {
            match manifest {
                Err(Error::UnknownBackup(_)) => {}
                Err(error) if error.is_transient() => return Err(error),
                manifest => manifests.push((id, manifest)),
            }
        }
        Ok(manifests)
    }

    /// The ids of a cluster's backups, which sort by the time of creation, each with whether it is complete.
    pub async fn states(self) -> Result<BTreeMap<String, bool>, Error> {
        let entries = self.store.list(&format!("{}/backups", self.cluster)).await?;
        Ok(states_of(&Vec::from_iter(entries.into_iter().map(|it| it.name))))
    }
}

type Manifests = Vec<(String, Result<Backup, Error>)>;

fn states_of(names: &[String]) -> BTreeMap<String, bool> {
    let mut states = BTreeMap::new();
    // An earlier release leaves the pinned manifest when it deletes a backup.
    for (id, state) in names.iter().filter_map(|it| it.split_once('.')).filter(|it| it.1 != PINNED)
    {
        *states.entry(id.to_owned()).or_default() |= state == COMPLETE;
    }
    states
}
