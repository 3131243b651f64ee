//! Retention: deletes what no restore within the retention period needs.
//!
//! **Rule (retention).** Objects are deleted only if they are older than a snapshot that is itself no newer than the
//! period's start, and that was just read in full. A snapshot has all keys, so it replaces them for every descendant. A
//! table that is no longer archived expires entirely once its last segment and heartbeat have left the period. A
//! mismatch suspends both, and a pin moves the period's start back (**Rule (pins)**).

use std::time::Duration;

use forebay_archive::{Archive, ArchivedTable, ClusterId, Error, Owner, Timeline, Work, micros};
use forebay_core::planted::{self, Bug};

/// Whether the table is no longer archived, and has no time from `start_micros` on.
fn has_ended(table: &ArchivedTable, timeline: &Timeline, start_micros: u64) -> bool {
    (table.deleted_micros.is_some() || table.definition.settings.archive_disabled)
        && timeline.newest_object_micros() < Some(start_micros)
}

/// Whether [`expire`] has anything new to delete if the retention period starts at this time.
pub(super) fn has_expired(table: &ArchivedTable, timeline: &Timeline, start_micros: u64) -> bool {
    let is_forgotten = table.deleted_micros.is_some_and(|it| it < start_micros);
    timeline.has_replaced(start_micros)
        || has_ended(table, timeline, start_micros)
            && (is_forgotten || timeline.newest_object_micros().is_some())
}

/// Deletes what restores of the last `retention` do not need. It may be interrupted, and run twice at once.
pub(super) async fn expire(
    archive: &Archive,
    table: &ArchivedTable,
    retention: Duration,
    work: Option<&Work>,
) -> Result<(), Error> {
    let timeline = archive.timeline(table.key).await?;
    if timeline.may_mismatch() {
        return Ok(());
    }
    let start_micros = archive.runtime().now_micros().saturating_sub(micros(retention));
    let start_micros = start_micros.min(archive.table_folder(table.key).pinned_micros().await?);
    let has_ended = has_ended(table, &timeline, start_micros);
    let before_micros = if has_ended || planted::has(Bug::ExpireNeeded) {
        start_micros
    } else {
        archive.replaced_micros(&timeline, start_micros, work).await?
    };
    if let Some(work) = work {
        work.clear().await?;
    }
    // Reading the snapshot may have taken hours.
    if archive.table_folder(table.key).pinned_micros().await? < before_micros {
        return Ok(());
    }
    archive.expire_before(&timeline, before_micros).await?;
    if has_ended && table.deleted_micros.is_some_and(|deleted| deleted < start_micros) {
        archive.table_folder(table.key).delete().await?;
    }
    Ok(())
}

/// Deletes the tables of a folder that no cluster has claimed within `retention`. Its backups stay, with their pins.
pub(super) async fn expire_folder(
    archive: &Archive,
    cluster: ClusterId,
    retention: Duration,
) -> Result<(), Error> {
    let start_micros = archive.runtime().now_micros().saturating_sub(micros(retention));
    let is_claimed = async || {
        let claims = archive.folder(cluster).claims().await?;
        Ok::<_, Error>(claims.last().is_some_and(|it| it.micros >= start_micros))
    };
    if is_claimed().await? {
        return Ok(());
    }
    for owner in archive.folder(cluster).owners().await? {
        let is_needed = match &owner {
            Owner::Backup(id) => archive.backups_of(cluster).needs_pin(id).await?,
            _ => false,
        };
        if !is_needed {
            archive.folder(cluster).end_work(&owner).await?;
        }
    }
    archive.backups_of(cluster).finish_deletions().await?;
    let tables = archive.tables(Some(cluster)).await?;
    if tables.is_empty() {
        archive.folder(cluster).clear_heartbeats().await?;
        archive.folder(cluster).update_table_names(&[]).await?;
    }
    for table in tables {
        if is_claimed().await? {
            break;
        }
        // Expiry up to a pin would first read a whole snapshot, without the other nodes.
        let pinned_micros = archive.table_folder(table.key).pinned_micros().await?;
        if pinned_micros < u64::MAX
            && Some(pinned_micros) <= archive.timeline(table.key).await?.newest_object_micros()
        {
            continue;
        }
        expire(archive, &ArchivedTable { deleted_micros: Some(0), ..table }, retention, None)
            .await?;
    }
    Ok(())
}
