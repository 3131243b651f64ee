//! Deletes the work folders and pins of jobs that have ended, and the chunks of deleted backups.

use std::collections::BTreeMap;

use forebay_archive::{Error, JobRecords, Owner};
use forebay_core::archive::BoardCall;
use futures_util::future::try_join_all;

use super::Maintenance;

/// A job without a record has ended when it has offered no task in so many rounds.
const SILENT_ROUNDS_MAX: u32 = 30;

impl Maintenance {
    /// `silent` counts those rounds. A job's record precedes its folder and is read after it, so a deposed leader too
    /// sees only jobs as ended that have (**Rule (pins)**).
    pub(super) async fn delete_leftovers(
        &self,
        silent: &mut BTreeMap<Owner, u32>,
    ) -> Result<(), Error> {
        let (archive, cluster) = (&self.archive, self.cluster.id());
        let mut result = archive.backups_of(cluster).finish_deletions().await;
        let folder = archive.folder(cluster);
        let owners = folder.owners().await?;
        let pins = if owners.is_empty() { Ok(Vec::new()) } else { folder.pin_statuses().await };
        result = result.and(pins.map(|it| *self.pins.borrow_mut() = it));
        silent.retain(|owner, _| owners.contains(owner));
        for owner in owners {
            result = result.and(
                match self.has_ended(&owner, silent.entry(owner.clone()).or_default()).await {
                    Ok(true) => folder.end_work(&owner).await,
                    other => other.map(drop),
                },
            );
        }
        result
    }

    async fn has_ended(&self, owner: &Owner, silent_rounds: &mut u32) -> Result<bool, Error> {
        let (archive, cluster) = (&self.archive, self.cluster.id());
        let records = |kind| JobRecords::new(archive, cluster, kind);
        Ok(match owner {
            Owner::Backup(id) => {
                let folders = self.adopted.iter().chain([&cluster]);
                !try_join_all(folders.map(|it| archive.backups_of(*it).needs_pin(id)))
                    .await?
                    .contains(&true)
            }
            Owner::Restore(table) => {
                self.cluster.closed_tables().await.is_some_and(|it| !it.contains(table))
            }
            Owner::Export(id) => !records("export").is_unfinished(id).await?,
            Owner::Import(id) => !records("import").is_unfinished(id).await?,
            Owner::Rollback(id) => !records("rollback").is_unfinished(id).await?,
            Owner::Verification(table) if self.delegated.borrow().contains(table) => false,
            Owner::Verification(_) | Owner::Expiry(_) | Owner::Command(_) => {
                let (board, folder) =
                    (self.cluster.board(BoardCall::List).await, owner.folder(cluster) + "/");
                let is_silent =
                    board.is_some_and(|it| !it.folders.iter().any(|it| it.starts_with(&folder)));
                *silent_rounds = if is_silent { *silent_rounds + 1 } else { 0 };
                *silent_rounds > SILENT_ROUNDS_MAX
            }
        })
    }
}
