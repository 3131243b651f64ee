//! Makes a backup: marks a time, waits until the archive has reached it, pins that time, and writes its items.

use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Backup, Error, Recipe, Request, Timeline, Work, micros, timeout,
};
use forebay_core::ids::TableId;

use super::time::{ClusterTime, REQUEST_TIMEOUT};
use super::wait::{POLL_INTERVAL, wait_marked};
use super::{Shards, mark};

/// The least time between two marks for one backup.
const MARK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the request for a backup waits for its marks. It outlasts an election.
const BEGIN_PATIENCE: Duration = Duration::from_secs(4);
/// How long each later attempt waits.
const MARK_PATIENCE: Duration = Duration::from_secs(15);

/// Records a backup of the table as it is now. If its partitions can log marks at once, the backup has no write that
/// begins after this call.
pub async fn begin_backup(
    archive: &Archive,
    cluster: &Shards,
    table: ArchivedTable,
    name: &str,
) -> Result<Backup, Error> {
    let mut archive = archive.clone();
    ClusterTime::install(&mut archive).synchronize(cluster).await?;
    let marked_micros = match table.definition.settings.is_archived() {
        true => mark(cluster, &*archive.runtime, table.key.id, BEGIN_PATIENCE).await.ok(),
        false => None,
    };
    archive.begin_backup(table, name, marked_micros).await
}

/// [`secure_backup`] and [`copy_backup`], without other nodes.
pub async fn finish_backup(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<Backup, Error> {
    let (backup, recipe) = secure_backup(archive, cluster, backup, patience).await?;
    copy_backup(archive, &backup, &recipe, None).await
}

/// Completes a backup that [`secure_backup`] has returned. After an error, call both again or delete the backup.
pub async fn copy_backup(
    archive: &Archive,
    backup: &Backup,
    recipe: &Recipe,
    work: Option<&Work>,
) -> Result<Backup, Error> {
    if backup.is_complete() {
        return Ok(backup.clone());
    }
    let copied = Box::pin(archive.write_backup(backup, recipe, work)).await;
    // If verification has ruled out a corrupt snapshot, an older one may give the same items.
    if copied.as_ref().is_err_and(|it| !it.is_transient() && !matches!(it, Error::UnknownBackup(_)))
        && backup.pinned_bytes.is_some()
        && let Ok(timeline) = archive.timeline(backup.table.key).await
        && let Ok(other) = timeline.recipe(recipe.time_micros())
        && other.start_micros() != recipe.start_micros()
    {
        Box::pin(archive.pin_backup(backup, &other)).await?;
    }
    copied
}

/// Waits up to `patience` for the archive to reach a marked time. If the table has opted out, the pumps archive it
/// meanwhile. A large table's backup is then pinned, and so restorable.
pub async fn secure_backup(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<(Backup, Recipe), Error> {
    let mut backup = backup.clone();
    if backup.time_micros().is_none() {
        let recipe = Box::pin(reach(archive, cluster, &backup, patience)).await?;
        if recipe.estimated_bytes() <= archive.limits.small_bytes()
            || !cluster.shares_tasks().await?
        {
            return Ok((backup, recipe));
        }
        backup = Box::pin(archive.patient().pin_backup(&backup, &recipe)).await?;
    }
    archive.backup_recipe(&backup).await.map(|recipe| (backup, recipe))
}

async fn reach(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<Recipe, Error> {
    let (mut archive, table) = (archive.clone(), backup.table.key);
    ClusterTime::install(&mut archive).synchronize(cluster).await?;
    let until_micros = archive.runtime.now_micros().saturating_add(micros(patience));
    let request =
        Request::Temporary { table: table.id, until_micros, author: archive.runtime.random() };
    archive.put_request(table.cluster, request).await?;
    let restorable = wait_for_marks(&archive, cluster, backup, patience).await;
    // If this fails, the request expires.
    let _ = archive.delete_request(table.cluster, request).await;
    let (timeline, time_micros) = restorable?;
    archive.recipe(&timeline, time_micros).await
}

/// **Rule (completeness).** Waits until a marked time is restorable. The first one never is if it precedes a base
/// or lies in a gap.
async fn wait_for_marks(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<(Timeline, u64), Error> {
    let (table, deadline) = (backup.table.key, archive.runtime.elapsed().saturating_add(patience));
    let (mut marks, mut mark_at) = (Vec::from_iter(backup.marked_micros), Duration::ZERO);
    let mut index = archive.stored_index(table).await?;
    loop {
        let mut obstacle = match archive.logged_timeline(table, &mut index).await {
            Ok(timeline) => match marks.iter().find(|it| timeline.first_from(**it) == Some(**it)) {
                Some(time_micros) => return Ok((timeline, *time_micros)),
                None => marks.last().and_then(|it| timeline.check(*it).err()),
            },
            Err(error) if error.is_transient() => Some(error),
            Err(error) => return Err(error),
        };
        let is_coming = obstacle.as_ref().is_some_and(Error::is_transient);
        if !is_coming && archive.runtime.elapsed() >= mark_at {
            let (runtime, name) = (&*archive.runtime, backup.table.name());
            let lookup = timeout(runtime, REQUEST_TIMEOUT, cluster.table(name, TableId(table.id)));
            if let Some(Ok(None)) = lookup.await {
                let too_soon = || Error::Behind("the table was deleted too soon".into());
                // Any later time has the marked writes too.
                return wait_marked(archive, table, *marks.first().ok_or_else(too_soon)?, patience)
                    .await;
            }
            match mark(cluster, runtime, table.id, MARK_PATIENCE.min(patience)).await {
                Ok(time_micros) => marks.push(time_micros),
                Err(error) => obstacle = Some(error),
            }
            mark_at = archive.runtime.elapsed() + MARK_INTERVAL;
        }
        if let Some(error) = obstacle.filter(|_| archive.runtime.elapsed() >= deadline) {
            return Err(error);
        }
        archive.runtime.sleep(POLL_INTERVAL).await;
    }
}
