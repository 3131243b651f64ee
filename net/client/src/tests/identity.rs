//! A client among the nodes of several clusters.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forebay_core::identity::ClusterIdentity;

use super::fake::FakeNode;
use crate::{Client, ClientConfig, ClientError, ClusterId, Item, Table};

fn cluster(number: u8, predecessors: &[u8]) -> ClusterIdentity {
    let predecessors = predecessors.iter().map(|it| ClusterId([*it; 16])).collect();
    ClusterIdentity { id: ClusterId([number; 16]), alias: None, predecessors, is_upgraded: true }
}

/// A node that accepts all writes, and their count.
async fn leader(identity: ClusterIdentity) -> (FakeNode, impl Fn() -> usize) {
    let writes = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&writes);
    let node = FakeNode::start(1, move |asked| {
        counted.fetch_add(1, Ordering::Relaxed);
        asked.written()
    });
    let node = node.await;
    node.belong_to(identity);
    (node, move || writes.load(Ordering::Relaxed))
}

/// A node of cluster 1 that redirects to `leader`, and a client of it.
async fn follower_of(leader: &FakeNode) -> (FakeNode, Table) {
    let leader = leader.addr();
    let node = FakeNode::start(1, move |asked| asked.not_leader(Some(leader))).await;
    node.belong_to(cluster(1, &[]));
    let table = node.table(ClientConfig::default()).await;
    (node, table)
}

async fn put(table: &Table) -> Result<(), ClientError> {
    table.put(&Item::new().with("id", 1)).send().await.map(drop)
}

#[tokio::test]
async fn a_redirect_to_another_clusters_node_is_not_followed() {
    let (stranger, writes) = leader(cluster(2, &[])).await;
    let (_node, table) = follower_of(&stranger).await;
    while stranger.connections() < 2 {
        put(&table.with_request_timeout(Duration::from_millis(200))).await.unwrap_err();
    }
    assert_eq!((writes(), table.client().cluster_id()), (0, Some(ClusterId([1; 16]))));
}

#[tokio::test]
async fn a_successor_gets_the_next_write_but_not_one_that_the_old_cluster_has_seen() {
    let (successor, writes) = leader(cluster(2, &[1])).await;
    let (_node, table) = follower_of(&successor).await;
    let error = put(&table).await.unwrap_err();
    assert!(error.to_string().contains("replaced") && !error.outcome_unknown(), "{error}");
    assert_eq!(writes(), 0);
    put(&table).await.unwrap();
    assert_eq!(writes(), 1);
}

#[tokio::test]
async fn only_a_client_without_an_id_follows_a_new_cluster_at_all_its_addresses() {
    let ((mut node, writes), id) = (leader(cluster(1, &[])).await, ClusterId([1; 16]));
    let addr = node.addr();
    let connect = || Client::connect_to_cluster(id, addr, ClientConfig::default());
    let bound = connect().await.unwrap().table("tab").await.unwrap();
    let free = node.table(ClientConfig::default()).await;
    node.kill().await;
    for table in [&bound, &free] {
        put(&table.with_request_timeout(Duration::from_millis(50))).await.unwrap_err();
    }
    node.belong_to(cluster(2, &[]));
    node.restart().await;
    put(&free).await.unwrap();
    put(&bound.with_request_timeout(Duration::from_secs(1))).await.unwrap_err();
    assert_eq!(writes(), 1);
    let error = connect().await.unwrap_err().to_string();
    assert!(error.contains("belongs to another cluster: 0202"), "{error}");
}
