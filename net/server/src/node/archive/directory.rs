//! Makes sure that an archive in a directory is the same one on all nodes.
//!
//! The node that starts the archive leaves a file with its id there. A node that does not find the file has a
//! directory of its own, or an empty mount point. It must not write: the cluster would trim records that no restore finds.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use forebay_archive::Waits;
use forebay_net::admin::{ArchiveSettings, ClusterArchive};
use forebay_services::backup::location;

use crate::exit::{Exit, Failure};

/// How long a poll waits for the result of a check.
const CHECK_WAIT: Duration = Duration::from_secs(1);

fn marker_name(node_id: [u8; 16]) -> String {
    format!("started-by-{:032x}", u128::from_be_bytes(node_id))
}

/// None if the archive is not a directory.
fn marker(settings: &ArchiveSettings, node_id: [u8; 16]) -> Option<PathBuf> {
    location(settings).directory().map(|directory| Path::new(directory).join(marker_name(node_id)))
}

/// The marker that each request looks for too, because a directory can be unmounted between two checks.
pub(super) fn required_marker(archive: &ClusterArchive) -> Option<String> {
    location(&archive.settings).directory().map(|_| marker_name(archive.started_by))
}

/// Creates the directory and the node's marker, durably.
pub(super) fn mark(settings: &ArchiveSettings, node_id: [u8; 16]) -> Result<(), Failure> {
    let Some(marker) = marker(settings, node_id) else { return Ok(()) };
    let directory = &settings.url;
    let create = || {
        fs::create_dir_all(directory)?;
        File::create(&marker)?.sync_all()?;
        File::open(directory)?.sync_all()
    };
    create().map_err(|error| {
        Failure::new(Exit::Usage, format!("cannot create the archive {directory}: {error}"))
    })
}

/// Another node was first.
pub(super) fn unmark(settings: &ArchiveSettings, node_id: [u8; 16]) {
    let _ = marker(settings, node_id).map(fs::remove_file);
}

/// Looks for the marker on a thread of its own. A dead NFS server blocks that thread, and the node must still report to
/// its cluster.
pub(super) struct Checker {
    markers: Sender<PathBuf>,
    results: Receiver<(PathBuf, Result<(), String>)>,
    is_checking: bool,
}

impl Checker {
    /// The thread ends with the checker.
    pub(super) fn start(waits: Waits) -> std::io::Result<Checker> {
        let ((markers, asked), (answers, results)) = (channel::<PathBuf>(), channel());
        std::thread::Builder::new().name("archive-mount".into()).spawn(move || {
            for marker in asked {
                let result = waits.watch_blocking("the check of its directory", || check(&marker));
                let _ = answers.send((marker, result));
            }
        })?;
        Ok(Checker { markers, results, is_checking: false })
    }

    /// None while the result is not known.
    pub(super) fn check(&mut self, archive: &ClusterArchive) -> Option<Result<(), String>> {
        let Some(marker) = marker(&archive.settings, archive.started_by) else {
            return Some(Ok(()));
        };
        if !std::mem::replace(&mut self.is_checking, true) {
            self.markers.send(marker.clone()).expect("the thread outlives the checker");
        }
        let (checked, result) = match self.results.recv_timeout(CHECK_WAIT) {
            Err(RecvTimeoutError::Timeout) => return None,
            received => received.expect("the thread outlives the checker"),
        };
        self.is_checking = false;
        (checked == marker).then_some(result)
    }
}

fn check(marker: &Path) -> Result<(), String> {
    fs::metadata(marker).map(drop).map_err(|error| {
        format!(
            "this node does not see the cluster's archive ({}: {error}); mount the same file system there on all \
             nodes. If the archive is lost, run `forebay archive stop`, and restart a node to begin a new one",
            marker.display()
        )
    })
}
