//! Sends a table's definition to the system group's leader in another region.

use forebay_core::global::Greeting;
use forebay_core::message::ErrorCause::ReplicaGone;
use forebay_core::message::{CatalogRequest, ChangeRequest};
use forebay_core::table::from_json;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::runtime::catalog::Table;
use crate::runtime::client::{Client, Result};
use crate::runtime::{ClusterError, Reply, Request};

/// Returns the peer's response, or None while it creates or deletes its table. After an error, `is_gone` says whether it
/// has no replica any more.
pub(super) async fn send(
    remote: &Client,
    region: &str,
    table: &Table,
    has_contact: bool,
    is_gone: &mut bool,
) -> Result<Option<Greeting>> {
    let mut refusal = ClusterError::Stale;
    if remote.cluster.all_shards().is_empty() {
        return Err(ClusterError::failed(format!("no node of {region} has responded yet")));
    }
    let mut settings = table.settings.clone();
    // Every release responds to a table that it does not know, and takes over nothing from it.
    if let Some(it) = settings.feature_state.replicas.as_mut().filter(|_| !has_contact) {
        it.regions.table = 0;
    }
    let definition =
        settings.add_to(table.record.to_item()).to_bytes().expect("it was read from an item");
    let request =
        ChangeRequest::Catalog(CatalogRequest::Greet { to: region.to_owned(), definition });
    // Only the shard that leads the system group does more than redirect.
    let calls = remote
        .cluster
        .all_shards()
        .into_iter()
        .map(|shard| remote.call_shard(shard, Request::Change(&request)));
    let mut calls: FuturesUnordered<_> = calls.collect();
    while let Some(called) = calls.next().await {
        match called {
            Ok(Reply::Change(reply)) => {
                return Ok(reply.definitions.first().and_then(|json| from_json(json)));
            }
            Err(error) if refusal == ClusterError::Stale || error.cause == ReplicaGone => {
                *is_gone = error.cause == ReplicaGone;
                refusal = error.into();
            }
            _ => {}
        }
    }
    Err(refusal)
}
