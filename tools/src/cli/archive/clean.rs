//! `archive clean`: deletes the objects of backups that have no manifest (**Rule (deletion intent)**).

use forebay_archive::{Archive, ClusterId};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::Source;

/// The folders that the cluster maintains, or without a cluster all folders.
async fn folders(source: &Source, archive: &Archive) -> Result<Vec<ClusterId>, Failure> {
    let Some(live) = &source.live else { return Ok(archive.clusters().await?) };
    let adopted = live.archive.ancestors.iter().filter(|it| it.is_adopted);
    Ok(adopted.map(|it| ClusterId(it.cluster_id)).chain([live.shards.id()]).collect())
}

/// The folders and ids of the backups that have only unexplained objects.
pub(super) async fn unexplained(source: &Source) -> Result<Vec<(ClusterId, String)>, Failure> {
    let (archive, mut found) = (source.open()?, Vec::new());
    for folder in folders(source, &archive).await? {
        found.extend(
            archive.backups_of(folder).unexplained().await?.into_iter().map(|id| (folder, id)),
        );
    }
    Ok(found)
}

pub(super) async fn run(source: Source, only: Option<&str>, yes: bool) -> Result<(), Failure> {
    let (archive, mut found) = (source.open()?, unexplained(&source).await?);
    found.retain(|(_, id)| only.is_none_or(|it| it == id));
    if let (Some(id), []) = (only, &found[..]) {
        let message =
            format!("backup {id} has no unexplained objects; see `forebay archive status`");
        return Err(Failure::new(Exit::Usage, message));
    }
    if found.is_empty() {
        console::print("the archive has no unexplained objects\n");
    } else if !yes {
        let ids = Vec::from_iter(found.iter().map(|(_, id)| id.as_str())).join(", ");
        let message = format!(
            "this would delete the objects of these backups, which have no manifest: {ids}. If no one is putting them \
             back, confirm with --yes"
        );
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    for (folder, id) in &found {
        archive.backups_of(*folder).delete_unexplained(id).await?;
        console::print(&match archive.backup(Some(*folder), id).await {
            Ok(_) => format!("stopped deleting backup {id}, because it has a manifest again\n"),
            Err(_) => format!("deleted the objects of backup {id}\n"),
        });
    }
    // Without a cluster, nothing else finishes an interrupted `backup delete`.
    if yes && only.is_none() && source.live.is_none() {
        for folder in folders(&source, &archive).await? {
            archive.backups_of(folder).finish_deletions().await?;
        }
    }
    Ok(())
}
