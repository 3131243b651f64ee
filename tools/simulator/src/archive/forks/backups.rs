//! Backups that stay pinned beyond the retention period, through forks and the table's deletion (**Rule (pins)**).

use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{Archive, ArchivedTable, ClusterId, Error, Owner, Runtime, micros};
use forebay_services::archiver::{begin_backup, copy_backup, secure_backup};
use forebay_services::backup::SystemClient;
use forebay_services::scheduler::JobKind;

use super::client::{History, RETENTION, TABLE, keys_of};
use crate::archive::batches;
use crate::process::Host;

const PAUSE: Duration = Duration::from_secs(1);

/// Makes one backup after the other. A restart leaves the last one pinned. Never returns.
pub(super) async fn take(
    host: &Host<History>,
    system: &SystemClient,
    archive: &Archive,
    id: ClusterId,
) {
    let cluster = system.shards(id);
    let take_one = async || {
        let (table, requested_micros) = (host.shared.borrow().table?, host.now_micros());
        let definition =
            system.definition(TABLE).await.ok()?.filter(|it| it.record.id.0 == table)?;
        let begun = begin_backup(archive, &cluster, ArchivedTable::new(id, definition), "hourly")
            .await
            .ok()?;
        let (backup, recipe) = secure_backup(archive, &cluster, &begun, 5 * PAUSE).await.ok()?;
        backup.pinned_bytes?;
        host.shared.borrow_mut().backups.push((id, backup.id.clone(), requested_micros));
        host.sleep(RETENTION * (host.random() % 3) as u32).await;
        let work = system.coordinator(JobKind::Backup, TABLE, "").work(
            archive,
            id,
            Owner::Backup(begun.id),
        );
        copy_backup(archive, &backup, &recipe, Some(&work)).await.ok()
    };
    loop {
        host.sleep(PAUSE * (1 + host.random() % 6) as u32).await;
        take_one().await;
    }
}

/// Restores every backup that the history has made or inherited. Never returns.
pub(super) async fn check(host: Rc<Host<History>>, archive: Archive) {
    loop {
        host.sleep(PAUSE).await;
        let backups = host.shared.borrow().backups.clone();
        for (folder, id, requested_micros) in backups {
            let read = async {
                let backup = archive.backup(Some(folder), &id).await?;
                let replay = archive.replay_recipe(&backup.recipe(&archive).await?).await?;
                Ok::<_, Error>((
                    keys_of(&batches(&replay).await?),
                    replay.time_micros(),
                    backup.is_complete(),
                ))
            };
            let read = read.await;
            let history = &mut *host.shared.borrow_mut();
            match read {
                Ok((keys, time_micros, is_complete)) => {
                    history.judge(&keys, time_micros);
                    if let Some(key) = history.lacking(&keys, requested_micros) {
                        history.violation = Some(format!("backup {id} lacks {key}"));
                    }
                    history.pinned_restores += u64::from(
                        !is_complete && time_micros + micros(RETENTION) < host.now_micros(),
                    );
                }
                Err(error) => {
                    history.violation = Some(format!("backup {id} is not restorable: {error}"))
                }
            }
        }
    }
}
