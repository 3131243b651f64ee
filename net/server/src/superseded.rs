//! The file `superseded`, which keeps a node from starting after `forebay recover --replace` has replaced its cluster.
//!
//! Every data directory of the node has a copy. The file names the replaced cluster, so a recovery of this directory
//! makes it void, and `--undo` makes it count again.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use forebay_core::identity::ClusterId;
use forebay_storage::directory::replace_file;
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};

const FILE: &str = "superseded";

/// The file's contents, as JSON.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Superseded {
    pub(crate) cluster: ClusterId,
    pub(crate) by: ClusterId,
}

impl Superseded {
    /// Writes the file, and returns the failure that the node exits with.
    pub(crate) fn record(self, directories: &[PathBuf]) -> Failure {
        let json = serde_json::to_vec(&self).expect("plain data serializes");
        // The mount point of a missing drive must stay empty.
        for directory in directories.iter().filter(|it| it.join("node.toml").exists()) {
            if let Err(error) = replace_file(directory, "superseded.new", FILE, &json) {
                tracing::error!("cannot record that this node must stay stopped: {error}");
            }
        }
        self.failure(directories)
    }

    fn failure(self, directories: &[PathBuf]) -> Failure {
        let Superseded { cluster, by } = self;
        let shown = Vec::from_iter(directories.iter().map(|it| it.display().to_string())).join(" ");
        let message = format!(
            "`forebay recover --replace` has replaced this node's cluster {cluster} with {by}, so this node does not \
             serve. Its data is kept. To use the server in the new cluster, empty its data directory and run `forebay \
             admin join`. To return to the old cluster, stop the new one, and run `forebay recover --reinstate {shown}`"
        );
        Failure::new(Exit::Usage, message)
    }
}

/// Fails if a directory records that `cluster` was replaced, or has such a record that is unreadable.
pub(crate) fn check(directories: &[PathBuf], cluster: ClusterId) -> Result<(), Failure> {
    // The node reports an unreadable drive when it opens it.
    for path in directories.iter().map(|it| it.join(FILE)).filter(|it| it.exists()) {
        let found = fs::read(&path)
            .and_then(|json| Ok(serde_json::from_slice::<Superseded>(&json)?))
            .map_err(|error| Failure::new(Exit::Damage, format!("{}: {error}", path.display())))?;
        if found.cluster == cluster {
            return Err(found.failure(directories));
        }
    }
    Ok(())
}

/// Removes the file, and returns whether there was one.
pub fn lift(directory: &Path) -> io::Result<bool> {
    match fs::remove_file(directory.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.and_then(|()| File::open(directory)?.sync_all()).map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_record_keeps_the_node_stopped_and_a_missing_drive_does_not() {
        let (dir, cluster) = (tempfile::tempdir().unwrap(), ClusterId([1; 16]));
        let directories = [dir.path().join("missing"), dir.path().to_owned()];
        assert!(check(&directories, cluster).is_ok());
        // Not even root can read a directory as a file.
        fs::create_dir(dir.path().join(FILE)).unwrap();
        assert!(check(&directories, cluster).is_err_and(|it| it.message.contains(FILE)));
    }
}
