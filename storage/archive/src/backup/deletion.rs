//! Deletes backups (**Rule (deletion intent)**).
//!
//! ```text
//!   store the intent ─► delete the manifests ─► the pass: delete chunks, pins and work ─► delete the intent
//!                                            └─ the deletion is acknowledged, and any leader can finish it
//! ```
//!
//! A pass needs an intent, and stops at a manifest. Objects that have neither are *unexplained*: an operator may be
//! putting them back, so only a command deletes them. Intents sort after all other objects of a backup, so a copy in
//! key order that includes an old intent has brought the manifests back before it.

use std::collections::BTreeSet;

use forebay_core::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use super::{BEGUN, Backups, COMPLETE, PINNED, check_id, chunks_folder, path};
use crate::error::{Error, time};
use crate::layout::ClusterId;
use crate::objects::DELETIONS_MAX;
use crate::owner::Owner;

/// After this time, a cancelled backup's tasks have stopped writing, and a deletion has removed the manifests or failed.
const SETTLED_MICROS: u64 = 60_000_000;

/// The record that an operator or an application has asked for a backup's deletion.
#[derive(Serialize, Deserialize)]
struct Intent {
    requested_micros: u64,
    /// The backup was incomplete, so the pass lasts until its tasks have stopped.
    has_writers: bool,
}

fn intent_path(cluster: ClusterId, id: &str) -> String {
    format!("{cluster}/deletions/{id}")
}

impl Backups<'_> {
    /// Deletes a backup in any state. It succeeds if there is none, and may be repeated after an error.
    pub async fn delete(self, id: &str) -> Result<(), Error> {
        self.forget(id).await?;
        self.finish_deletion(id).await
    }

    /// Records the intent, and deletes the manifests and the pin. It leaves the chunks to [`Backups::finish_deletion`].
    pub async fn forget(self, id: &str) -> Result<(), Error> {
        let backup = self.archive.backup(Some(self.cluster), id).await;
        let has_writers = backup.as_ref().is_ok_and(|it| !it.is_complete());
        self.put_intent(id, has_writers).await?;
        for state in [BEGUN, PINNED, COMPLETE] {
            self.store.delete(&path(self.cluster, id, state)).await?;
        }
        if let Ok(backup) = backup {
            // Maintenance deletes the entries that stay.
            let _ = self
                .store
                .delete_all(vec![backup.entry_path(None), backup.entry_path(backup.stored_bytes())])
                .await;
        }
        self.archive.folder(self.cluster).unpin(&Owner::Backup(id.to_owned())).await
    }

    /// Deletes the [unexplained](Backups::unexplained) objects of a backup, at an operator's request.
    pub async fn delete_unexplained(self, id: &str) -> Result<(), Error> {
        self.put_intent(id, false).await?;
        self.finish_deletion(id).await
    }

    async fn put_intent(self, id: &str, has_writers: bool) -> Result<(), Error> {
        check_id(id)?;
        self.store.admit(&path(self.cluster, id, BEGUN)).await?;
        let intent = Intent { requested_micros: self.archive.runtime().now_micros(), has_writers };
        self.store.put_shared(&intent_path(self.cluster, id), &intent).await
    }

    async fn intent(self, id: &str) -> Result<Option<Intent>, Error> {
        self.store.find(&intent_path(self.cluster, id)).await
    }

    async fn has_manifest(self, id: &str) -> Result<bool, Error> {
        match self.archive.backup(Some(self.cluster), id).await {
            Err(Error::UnknownBackup(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// A pass checks this before each step, because another pass may have ended the intent meanwhile.
    async fn may_delete(self, id: &str) -> Result<bool, Error> {
        Ok(self.intent(id).await?.is_some() && !self.has_manifest(id).await?)
    }

    /// Finishes all deletions that have timed out or were interrupted. If one fails, the others still run.
    pub async fn finish_deletions(self) -> Result<(), Error> {
        if planted::has(Bug::DeleteWithoutIntent) {
            for id in self.unexplained().await? {
                self.store.clear_tree(&chunks_folder(self.cluster, &id)).await?;
            }
        }
        let mut result = Ok(());
        for id in self.ids_in("deletions").await? {
            result = result.and(self.finish_deletion(&id).await);
        }
        result
    }

    /// Deletes the rest of a backup that has an intent and no manifest, and then the intent.
    pub async fn finish_deletion(self, id: &str) -> Result<(), Error> {
        let Some(intent) = self.intent(id).await? else { return Ok(()) };
        let requested = time(intent.requested_micros / 1_000_000 * 1_000_000);
        let is_settled =
            self.archive.runtime().now_micros().abs_diff(intent.requested_micros) >= SETTLED_MICROS;
        self.store.admit(&path(self.cluster, id, BEGUN)).await?;
        if self.has_manifest(id).await? {
            if is_settled {
                tracing::info!("backup {id} stays, although its deletion began at {requested}");
                self.store.delete(&intent_path(self.cluster, id)).await?;
            }
            return Ok(());
        }
        tracing::info!("deleting the objects of backup {id}, as requested at {requested}");
        if self.delete_objects(id).await? && (is_settled || !intent.has_writers) {
            self.store.delete(&intent_path(self.cluster, id)).await?;
            tracing::info!("the deletion of backup {id} has ended");
        }
        Ok(())
    }

    /// Deletes a backup's chunks, pins and work. Returns false if the intent has ended or a manifest has returned.
    async fn delete_objects(self, id: &str) -> Result<bool, Error> {
        let root = chunks_folder(self.cluster, id);
        for name in self.store.names(&root).await? {
            let mut ranges = self.store.list(&format!("{root}/{name}")).await?;
            ranges.retain(|it| it.bytes == 0);
            for some in ranges.chunks(4 * DELETIONS_MAX) {
                if !self.may_delete(id).await? {
                    return Ok(false);
                }
                let folders = some.iter().map(|it| format!("{root}/{name}/{}", it.name));
                self.store.clear_trees(folders.collect()).await?;
            }
        }
        if !self.may_delete(id).await? {
            return Ok(false);
        }
        self.store.clear_tree(&root).await?;
        self.store.delete(&path(self.cluster, id, PINNED)).await?;
        self.archive.folder(self.cluster).end_work(&Owner::Backup(id.to_owned())).await?;
        Ok(true)
    }

    /// False once a backup is complete, or its deletion is recorded. Without a manifest, a pin that exists stays.
    pub async fn needs_pin(self, id: &str) -> Result<bool, Error> {
        match self.archive.backup(Some(self.cluster), id).await {
            Err(Error::UnknownBackup(_)) => {
                Ok(self.pinned_ids().await?.contains(id) && self.intent(id).await?.is_none())
            }
            backup => Ok(!backup?.is_complete()),
        }
    }

    /// The ids of the backups that have chunks or a pin, but neither a manifest nor an intent.
    pub async fn unexplained(self) -> Result<Vec<String>, Error> {
        // Listed first, because a backup is recorded before its first chunk.
        let mut ids = self.ids_in("backup-chunks").await?;
        ids.extend(self.pinned_ids().await?);
        if !ids.is_empty() {
            self.states().await?.keys().for_each(|id| _ = ids.remove(id));
        }
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        // Listed again, because a deletion may have ended meanwhile.
        let intended = self.ids_in("deletions").await?;
        ids.retain(|id| !intended.contains(id));
        let (parent, pinned) =
            (format!("{}/backup-chunks/", self.cluster), self.pinned_ids().await?);
        let with_chunks = self.store.holding_objects(&parent, &ids).await?;
        Ok(ids
            .iter()
            .filter(|id| with_chunks.contains(id) || pinned.contains(*id))
            .cloned()
            .collect())
    }

    async fn ids_in(self, folder: &str) -> Result<BTreeSet<String>, Error> {
        let entries = self.store.list(&format!("{}/{folder}", self.cluster)).await?;
        Ok(entries.into_iter().map(|it| it.name).filter(|it| check_id(it).is_ok()).collect())
    }

    /// The ids of the backups that have a pin.
    pub(super) async fn pinned_ids(self) -> Result<BTreeSet<String>, Error> {
        let pins = self.archive.folder(self.cluster).pins().await?;
        let id = |owner| if let Owner::Backup(id) = owner { Some(id) } else { None };
        Ok(pins.into_iter().filter_map(|(_, pin)| id(pin?.owner)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_intent_is_read_and_sorts_after_its_backups_objects() {
        let golden = r#"{"requested_micros":5,"has_writers":true}"#;
        let intent: Intent = serde_json::from_str(golden).unwrap();
        assert_eq!(serde_json::to_string(&intent).unwrap(), golden);
        let cluster = ClusterId([1; 16]);
        assert!(path(cluster, "1", PINNED) < intent_path(cluster, "1"));
    }
}
