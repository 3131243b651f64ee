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

use super::{BEGUN, COMPLETE, PINNED, check_id, chunks_folder, path};
use crate::archive::{Archive, DELETIONS_MAX};
use crate::error::{Error, time};
use crate::layout::ClusterId;
use crate::owner::Owner;

/// By then, a cancelled backup's tasks have stopped writing, and a deletion has removed the manifests or failed.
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

impl Archive {
    /// Deletes a backup in any state. It succeeds if there is none, and may be repeated after an error.
    pub async fn delete_backup(&self, cluster: ClusterId, id: &str) -> Result<(), Error> {
        self.forget_backup(cluster, id).await?;
        self.finish_deletion(cluster, id).await
    }

    /// The quick part of that, which leaves the chunks to [`Archive::finish_deletion`].
    pub async fn forget_backup(&self, cluster: ClusterId, id: &str) -> Result<(), Error> {
        let has_writers = self.backup(Some(cluster), id).await.is_ok_and(|it| !it.is_complete());
        self.put_intent(cluster, id, has_writers).await?;
        for state in [BEGUN, PINNED, COMPLETE] {
            self.delete(&path(cluster, id, state)).await?;
        }
        self.unpin(cluster, &Owner::Backup(id.to_owned())).await
    }

    /// Deletes the [unexplained](Archive::unexplained_backups) objects of a backup, at an operator's request.
    pub async fn delete_unexplained(&self, cluster: ClusterId, id: &str) -> Result<(), Error> {
        self.put_intent(cluster, id, false).await?;
        self.finish_deletion(cluster, id).await
    }

    async fn put_intent(
        &self,
        cluster: ClusterId,
        id: &str,
        has_writers: bool,
    ) -> Result<(), Error> {
        check_id(id)?;
        self.admit(&path(cluster, id, BEGUN)).await?;
        let intent = Intent { requested_micros: self.runtime.now_micros(), has_writers };
        self.put_shared(&intent_path(cluster, id), &intent).await
    }

    async fn intent(&self, cluster: ClusterId, id: &str) -> Result<Option<Intent>, Error> {
        match self.get_json(&intent_path(cluster, id)).await {
            Err(Error::Missing { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    async fn has_manifest(&self, cluster: ClusterId, id: &str) -> Result<bool, Error> {
        match self.backup(Some(cluster), id).await {
            Err(Error::UnknownBackup(_)) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// A pass asks this before each step, because another pass may have ended the intent meanwhile.
    async fn may_delete(&self, cluster: ClusterId, id: &str) -> Result<bool, Error> {
        Ok(self.intent(cluster, id).await?.is_some() && !self.has_manifest(cluster, id).await?)
    }

    /// Finishes the deletions that were too long for their calls, or were interrupted. One's failure stops no other.
    pub async fn finish_deletions(&self, cluster: ClusterId) -> Result<(), Error> {
        if planted::has(Bug::DeleteWithoutIntent) {
            for id in self.unexplained_backups(cluster).await? {
                self.clear_tree(&chunks_folder(cluster, &id)).await?;
            }
        }
        let mut result = Ok(());
        for id in self.backup_ids_in(&format!("{cluster}/deletions")).await? {
            result = result.and(self.finish_deletion(cluster, &id).await);
        }
        result
    }

    /// Deletes the rest of a backup that has an intent and no manifest, and then the intent.
    pub async fn finish_deletion(&self, cluster: ClusterId, id: &str) -> Result<(), Error> {
        let Some(intent) = self.intent(cluster, id).await? else { return Ok(()) };
        let requested = time(intent.requested_micros / 1_000_000 * 1_000_000);
        let is_settled =
            self.runtime.now_micros().abs_diff(intent.requested_micros) >= SETTLED_MICROS;
        self.admit(&path(cluster, id, BEGUN)).await?;
        if self.has_manifest(cluster, id).await? {
            if is_settled {
                tracing::info!("backup {id} stays, although its deletion began at {requested}");
                self.delete(&intent_path(cluster, id)).await?;
            }
            return Ok(());
        }
        tracing::info!("deleting the objects of backup {id}, as requested at {requested}");
        if self.delete_objects(cluster, id).await? && (is_settled || !intent.has_writers) {
            self.delete(&intent_path(cluster, id)).await?;
            tracing::info!("the deletion of backup {id} has ended");
        }
        Ok(())
    }

    /// False if it has stopped early.
    async fn delete_objects(&self, cluster: ClusterId, id: &str) -> Result<bool, Error> {
        let root = chunks_folder(cluster, id);
        for name in self.names(&root).await? {
            let mut ranges = self.list(&format!("{root}/{name}")).await?;
            ranges.retain(|it| it.bytes == 0);
            for some in ranges.chunks(4 * DELETIONS_MAX) {
                if !self.may_delete(cluster, id).await? {
                    return Ok(false);
                }
                self.clear_trees(
                    some.iter().map(|it| format!("{root}/{name}/{}", it.name)).collect(),
                )
                .await?;
            }
        }
        if !self.may_delete(cluster, id).await? {
            return Ok(false);
        }
        self.clear_tree(&root).await?;
        self.delete(&path(cluster, id, PINNED)).await?;
        self.end_work(cluster, &Owner::Backup(id.to_owned())).await.map(|()| true)
    }

    /// False once a backup is complete, or its deletion is recorded. Without a manifest, a pin that exists stays.
    pub async fn needs_pin(&self, cluster: ClusterId, id: &str) -> Result<bool, Error> {
        match self.backup(Some(cluster), id).await {
            Err(Error::UnknownBackup(_)) => Ok(self.pinning_backups(cluster).await?.contains(id)
                && self.intent(cluster, id).await?.is_none()),
            backup => Ok(!backup?.is_complete()),
        }
    }

    /// The ids of the backups that have chunks or a pin, but neither a manifest nor an intent.
    pub async fn unexplained_backups(&self, cluster: ClusterId) -> Result<Vec<String>, Error> {
        let with_objects = async || {
            let mut ids = self.backup_ids_in(&format!("{cluster}/backup-chunks")).await?;
            ids.extend(self.pinning_backups(cluster).await?);
            Ok::<_, Error>(ids)
        };
        // Listed first, because a backup is recorded before its first chunk.
        let mut ids = with_objects().await?;
        if !ids.is_empty() {
            self.backup_ids(cluster).await?.iter().for_each(|id| _ = ids.remove(id));
        }
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        // Listed again, because a deletion may have ended meanwhile.
        let intended = self.backup_ids_in(&format!("{cluster}/deletions")).await?;
        let remaining = with_objects().await?;
        Ok(ids.into_iter().filter(|id| remaining.contains(id) && !intended.contains(id)).collect())
    }

    async fn backup_ids_in(&self, folder: &str) -> Result<BTreeSet<String>, Error> {
        let names = self.list(folder).await?.into_iter().map(|it| it.name);
        Ok(names.filter(|it| check_id(it).is_ok()).collect())
    }

    /// The ids of the backups that have a pin.
    pub(super) async fn pinning_backups(
        &self,
        cluster: ClusterId,
    ) -> Result<BTreeSet<String>, Error> {
        let owners = self.pins(cluster).await?.into_iter().filter_map(|(_, pin)| Some(pin?.owner));
        Ok(owners
            .filter_map(|it| if let Owner::Backup(id) = it { Some(id) } else { None })
            .collect())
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
