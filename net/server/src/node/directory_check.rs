//! Prevents a cluster's data directory from serving as a standalone node. A standalone node's
//! directory may start a cluster.
//!
//! | evidence of a cluster | for directories |
//! |---|---|
//! | `cluster` in DIR/node.toml | from version 2 on |
//! | DIR/cluster.json, or DIR/../cluster.toml of `dev` | of version 1 (commit 3cbff81), or after an interrupted start |
//! | replicas in the shards' stores, checked when they open | of version 1 that were moved elsewhere |

use forebay_net::node::config::NodeConfig;
use forebay_storage::directory::{DataDirectory, DirectoryError};

use crate::dev_cluster_file;
use crate::exit::Failure;
use crate::node::cluster_node;

/// Rejects a directory of the wrong kind before anything is written.
pub(crate) fn check(config: &NodeConfig, directory: &DataDirectory) -> Result<(), Failure> {
    let is_clustered = config.cluster.is_some();
    directory.check_use(is_clustered)?;
    if is_clustered {
        return Ok(());
    }
    let path = directory.path();
    let above = || dev_cluster_file::cluster_of(path.parent()?, directory.node_id());
    match cluster_node::cluster_of(path)?.or_else(above) {
        Some(id) => {
            let (path, cluster) = (path.to_owned(), Some(id));
            Err(DirectoryError::OfCluster { path, cluster }.into())
        }
        None => Ok(()),
    }
}
