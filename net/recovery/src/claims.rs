//! Keeps a recovery from writing to an archive folder that another cluster uses (**Rule (fork)**).
//!
//! A copy of a cluster, such as one for a rehearsal, has the original's folder in its catalog. If the copy recorded its
//! recovery there, readers would ignore the original's partitions. So a recovery claims the folder before it writes, as
//! the nodes do.
//!
//! A cluster gets no claim if it runs on copied files, or if another cluster has claimed the folder since. If the lost
//! system group has left unknown claims, the command first watches the folder for two upload intervals, to see whether
//! a running cluster adds more.

use std::time::Duration;

use forebay_archive::{Archive, ClusterId};
use forebay_core::archive::{ArchiveCommand, ClusterArchive};
use forebay_core::ids::GroupId;

use crate::nodes::Nodes;
use crate::view::View;
use crate::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Allows for a slow store, and for an election in the other cluster.
const UPLOAD_MARGIN: Duration = Duration::from_secs(3);

/// Adds the claims that only the system group's lost entries had. Otherwise the cluster would take them for a copy's,
/// and leave its folder.
///
/// Unknown claims may instead be those of a cluster that is running, which makes a new one in each upload interval. They
/// then stay unknown, so that the recovered cluster moves to a new folder.
pub(crate) async fn adopt_lost(archive: &Archive, stored: &mut ClusterArchive) -> Result<()> {
    let (folder, runtime) = (archive.folder(ClusterId(stored.cluster_id)), archive.runtime());
    let listed = folder.claims().await?;
    if stored.claims.foreign(&listed).next().is_some() {
        let interval = Duration::from_millis(stored.settings.interval_millis);
        let until = runtime.elapsed() + 2 * interval + UPLOAD_MARGIN;
        while runtime.elapsed() < until {
            runtime.sleep(POLL_INTERVAL).await;
            if folder.claims().await?.iter().max() > listed.iter().max() {
                return Ok(());
            }
        }
    }
    stored.claims.adopt(&listed);
    Ok(())
}

/// Claims the folder for the recovered cluster. Returns false if the cluster has left the folder, or will leave it
/// because another cluster has claimed it. A cluster on copied files leaves it before it gets a claim.
pub(crate) async fn claim(
    nodes: &Nodes,
    view: &View,
    archive: &Archive,
    id: ClusterId,
) -> Result<bool> {
    let system = view.groups.get(&GroupId::SYSTEM).ok_or(Error::Changed)?;
    // The cluster logs a claim before it stores it, so the later response knows all listed claims that are its own.
    let listed = archive.folder(id).claims().await?;
    let own_claims = async |command| {
        let state = nodes.ask_archive(&system.replicas, command).await?;
        let is_same = state.archive.is_some_and(|it| it.cluster_id == id.0);
        Result::Ok(state.claims.filter(|it| is_same && it.foreign(&listed).next().is_none()))
    };
    // A copy that looks first leaves no claim behind, which would drive the original out of the folder.
    let Some(own) = own_claims(ArchiveCommand::Describe).await? else { return Ok(false) };
    let command = ArchiveCommand::Claim { cluster_id: id.0, checked: own.checked };
    let Some(own) = own_claims(command).await? else { return Ok(false) };
    archive.folder(id).put_claim(own.last).await?;
    Ok(true)
}
