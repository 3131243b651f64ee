//! A node writes no page that the release of the active cluster version could not read.

use forebay_core::version::ClusterVersion;
use forebay_storage::block::{BLOCK_BYTES, ShardFile};
use forebay_storage::tree::page::{PageVersion, self_reference};

use super::cluster::Cluster;

#[test]
fn pages_of_version_4_need_cluster_version_17() {
    for (active, newest) in [(16, PageVersion::V3), (17, PageVersion::V4)] {
        let mut cluster = Cluster::of_version(ClusterVersion(active), 1, &[0, 1, 2], 3);
        cluster.create_table("items", 1);
        cluster.millis(300);
        for node in &cluster.nodes {
            let file = node.disk.image(ShardFile::Pages);
            let pages = file.chunks(BLOCK_BYTES).filter(|block| self_reference(block).is_some());
            assert_eq!(pages.map(PageVersion::of).max(), Some(newest));
        }
    }
}
