//! Makes a backup: marks a time, waits until the archive has reached it, pins that time, and writes its items.

use std::cell::RefCell;
use std::pin::pin;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, Backup, Error, GapCause, Recipe, Request, TableKey, Timeline, Work,
    micros,
};
use futures_util::future::{Either, select};

use super::time::ClusterTime;
use super::wait::{POLL_INTERVAL, wait_marked};
use super::{Shards, mark};

/// The least time between two marks for one backup.
const MARK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the request for a backup waits for its marks. It outlasts an election.
const BEGIN_PATIENCE: Duration = Duration::from_secs(4);
/// How long each later attempt waits.
const MARK_PATIENCE: Duration = Duration::from_secs(15);
/// How long the last uploads of a dropped table may take.
const DROPPED_PATIENCE: Duration = Duration::from_secs(5);
/// An unfinished backup without a hold may take a new mark only within this time of its request.
const UNHELD_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Whether an unfinished backup without a hold may be completed. An operator who puts a deleted backup back may have
/// copied only its first manifest so far. A new mark would then store today's items under that backup's name and date.
pub async fn may_resume_backup(archive: &Archive, backup: &Backup) -> Result<bool, Error> {
    if archive.runtime().now_micros().saturating_sub(backup.created_micros) < micros(UNHELD_AGE_MAX)
    {
        return Ok(true);
    }
    let Some(marked_micros) = backup.marked_micros else { return Ok(false) };
    match archive.timeline(backup.table.key).await {
        Err(error) if error.is_transient() => Err(error),
        timeline => Ok(timeline.is_ok_and(|it| it.check(marked_micros).is_ok())),
    }
}

/// Records a backup of the table as it is now. If its partitions can log marks at once, the backup has no write that
/// begins after this call.
pub async fn begin_backup(
    archive: &Archive,
    cluster: &Shards,
    table: ArchivedTable,
    name: &str,
) -> Result<Backup, Error> {
    new_backup(archive, cluster, table, name).await?.begin(archive).await
}

/// The same, without recording it yet.
pub(crate) async fn new_backup(
    archive: &Archive,
    cluster: &Shards,
    table: ArchivedTable,
    name: &str,
) -> Result<Backup, Error> {
    let mut archive = archive.clone();
    ClusterTime::install(&mut archive).synchronize(cluster).await?;
    let marked_micros = match table.definition.settings.is_archived() {
        true => mark(cluster, &**archive.runtime(), table.key.id, BEGIN_PATIENCE).await.ok(),
        false => None,
    };
    Ok(Backup::new(&**archive.runtime(), table, name, marked_micros))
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
    let copied = Box::pin(backup.write(archive, recipe, work)).await;
    // If verification has ruled out a corrupt snapshot, an older one may give the same items.
    if copied.as_ref().is_err_and(|it| !it.is_transient() && !matches!(it, Error::UnknownBackup(_)))
        && backup.pinned_bytes.is_some()
        && let Ok(timeline) = archive.timeline(backup.table.key).await
        && let Ok(other) = timeline.recipe(recipe.time_micros())
        && other.start_micros() != recipe.start_micros()
    {
        Box::pin(backup.pin(archive, &other)).await?;
    }
    copied
}

/// Waits up to `patience` for the archive to reach a marked time. If the table has opted out, the pumps archive it
/// meanwhile. A large table's backup is then pinned, and so restorable.
///
/// [`Error::UnknownTable`] is final: the table is gone, and the archive has no time that the backup can take.
pub async fn secure_backup(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<(Backup, Recipe), Error> {
    let mut backup = backup.clone();
    if backup.time_micros().is_none() {
        let recipe = Box::pin(reach(archive, cluster, &backup, patience)).await?;
        if recipe.estimated_bytes() <= archive.limits.small_bytes() {
            return Ok((backup, recipe));
        }
        backup = Box::pin(backup.pin(&archive.patient(), &recipe)).await?;
    }
    backup.recipe(archive).await.map(|recipe| (backup, recipe))
}

async fn reach(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<Recipe, Error> {
    let (mut archive, table) = (archive.clone(), backup.table.key);
    ClusterTime::install(&mut archive).synchronize(cluster).await?;
    let until_micros = archive.runtime().now_micros().saturating_add(micros(patience));
    let request =
        Request::Temporary { table: table.id, until_micros, author: archive.runtime().random() };
    archive.folder(table.cluster).put_request(request).await?;
    let restorable = wait_for_time(&archive, cluster, backup, patience).await;
    // If this fails, the request expires.
    let _ = archive.folder(table.cluster).delete_request(request).await;
    let (timeline, time_micros) = restorable?;
    let recipe = archive.recipe(&timeline, time_micros).await?;
    cluster.secure(table.id, Some(&backup.id), time_micros).await.map(|()| recipe)
}

/// Waits for a restorable time with all writes that were acknowledged before the backup's request.
async fn wait_for_time(
    archive: &Archive,
    cluster: &Shards,
    backup: &Backup,
    patience: Duration,
) -> Result<(Timeline, u64), Error> {
    let (table, name) = (backup.table.key, backup.table.name());
    let secured_micros = cluster.secured_micros(&backup.id).await?;
    let marks = RefCell::new(backup.marked_micros.into_iter().chain(secured_micros).collect());
    {
        let marked = pin!(wait_for_marks(archive, cluster, table, &marks, patience));
        if let Either::Left((reached, _)) =
            select(marked, pin!(cluster.until_dropped(name, table.id))).await
            && (reached.is_ok() || !cluster.is_dropped(name, table.id).await)
        {
            return reached;
        }
    }
    // A mark that follows the table's last flush is never archived. Any later time has the marked writes too.
    let marks = marks.into_inner().into_iter().chain(cluster.secured_micros(&backup.id).await?);
    let first_micros = marks.min().ok_or(Error::UnknownTable(table.id))?;
    match wait_marked(archive, table, first_micros, DROPPED_PATIENCE).await {
        Err(Error::NotRestorable { cause, .. })
            if !matches!(cause, GapCause::Lost | GapCause::Conflict) =>
        {
            Err(Error::UnknownTable(table.id))
        }
        reached => reached,
    }
}

/// **Rule (completeness).** Waits until a marked time is restorable. The first one never is if it precedes a base
/// or lies in a gap.
async fn wait_for_marks(
    archive: &Archive,
    cluster: &Shards,
    table: TableKey,
    marks: &RefCell<Vec<u64>>,
    patience: Duration,
) -> Result<(Timeline, u64), Error> {
    let (deadline, mut mark_at) =
        (archive.runtime().elapsed().saturating_add(patience), Duration::ZERO);
    let mut index = archive.stored_index(table).await?;
    loop {
        let mut obstacle = match archive.logged_timeline(table, &mut index).await {
            Ok(timeline) => {
                let marks = marks.borrow();
                match marks.iter().find(|it| timeline.first_from(**it) == Some(**it)) {
                    Some(time_micros) => return Ok((timeline, *time_micros)),
                    None => marks.last().and_then(|it| timeline.check(*it).err()),
                }
            }
            Err(error) if error.is_transient() => Some(error),
            Err(error) => return Err(error),
        };
        let is_coming = obstacle.as_ref().is_some_and(Error::is_transient);
        if !is_coming && archive.runtime().elapsed() >= mark_at {
            match mark(cluster, &**archive.runtime(), table.id, MARK_PATIENCE.min(patience)).await {
                Ok(time_micros) => marks.borrow_mut().push(time_micros),
                Err(error) => obstacle = Some(error),
            }
            mark_at = archive.runtime().elapsed() + MARK_INTERVAL;
        }
        if let Some(error) = obstacle.filter(|_| archive.runtime().elapsed() >= deadline) {
            return Err(error);
        }
        archive.runtime().sleep(POLL_INTERVAL).await;
    }
}
