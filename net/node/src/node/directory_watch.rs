//! A thread for each drive, which checks that its data directory still exists ([`DataDirectory::look_for`]), and
//! measures its free space.
//!
//! It is a separate thread because an unresponsive file system would block it. It exits when the node is dropped,
//! or the directory is gone.

use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forebay_storage::directory::{DataDirectory, DirectoryError, Presence};

use super::{NodeError, driveless};
use crate::metrics::ShardMetrics;

/// The check interval. Writes that are acknowledged between a removal and the next check may be lost.
const LOOK: Duration = Duration::from_secs(1);

/// Starts the threads. They send an error to `gone` if the node cannot continue, and write the free space and the
/// failure of a drive to its shards' metrics.
pub(super) fn watch(
    directory: &Arc<DataDirectory>,
    metrics: &[Arc<ShardMetrics>],
    gone: &Sender<DirectoryError>,
) -> Result<(), NodeError> {
    for presence in directory.presences() {
        let metrics: Vec<_> =
            metrics.iter().filter(|it| presence.shards.contains(&it.shard())).cloned().collect();
        let (directory, gone) = (Arc::downgrade(directory), gone.clone());
        std::thread::Builder::new()
            .name("directory".into())
            .spawn(move || {
                look(&directory, &presence, &metrics, &gone);
                metrics.iter().for_each(|it| it.disk_io.set_checking(None));
            })
            .map_err(NodeError::Thread)?;
    }
    Ok(())
}

/// Holds the directory only during a check, so that its lock is released with the node.
fn look(
    directory: &Weak<DataDirectory>,
    presence: &Presence,
    metrics: &[Arc<ShardMetrics>],
    gone: &Sender<DirectoryError>,
) {
    let mut saved_clock = None;
    loop {
        metrics.iter().for_each(|it| it.disk_io.set_checking(None));
        std::thread::sleep(LOOK);
        let Some(directory) = directory.upgrade() else { return };
        let now = crate::ring::now();
        metrics.iter().for_each(|it| it.disk_io.set_checking(Some(now)));
        if let Err(error) = directory.look_for(presence) {
            if directory.give_up(presence) {
                let reason = match error {
                    DirectoryError::Gone { file, .. } => format!("{} is gone", file.display()),
                    error => error.to_string(),
                };
                tracing::error!("the drive of {} has failed: {reason}", presence.path.display());
                return metrics.iter().for_each(|metrics| driveless::mark(metrics));
            }
            // The node may have been dropped meanwhile.
            let _ = gone.send(error);
            return;
        }
        // A drive that has become read-only passes the check, and its lock would keep it from being unmounted.
        if !metrics.is_empty() && metrics.iter().all(|it| driveless::is_marked(it)) {
            if !directory.give_up(presence) {
                let _ = gone.send(DirectoryError::DriveMissing { path: presence.path.clone() });
            }
            return;
        }
        super::clock_file::update(&presence.path, metrics, &mut saved_clock);
        for metrics in metrics.iter().filter(|it| !driveless::is_marked(it)) {
            // 0 means unknown, so a full disk reports 1.
            let available =
                directory.available_bytes(metrics.shard()).map_or(0, |bytes| bytes.max(1));
            metrics.disk_available_bytes.set(available);
            metrics.disk_size_bytes.set(directory.drive_bytes(metrics.shard()).unwrap_or(0));
        }
    }
}
