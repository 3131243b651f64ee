//! Connects to a cluster, and creates and finds its tables.

use std::sync::Arc;
use std::time::Duration;

use forebay_core::table::{KeySchema, KeyType};
use forebay_net::admin::RouteDescription;
use forebay_net::client::{Client, ClientConfig, ClientError, ClientTls, Table};

use super::observe::until_led;
use crate::error::BenchError;
use crate::fleet::cluster::Cluster;
use crate::protocols::Setup;
use crate::protocols::forebay::Forebay;

/// The timeout for creating a table of many partitions.
pub(crate) const CREATE_MAX: Duration = Duration::from_secs(120);
const CREATION_ATTEMPTS_MAX: u32 = 20;

/// Converts a client's error.
pub(crate) fn refused(what: &'static str) -> impl FnOnce(ClientError) -> BenchError {
    move |error| BenchError::Refused { what, words: error.to_string() }
}

/// A client of all nodes, with default settings.
pub(crate) async fn connect(cluster: &Cluster) -> Result<Client, BenchError> {
    let tls = cluster.certificates().map(ClientTls::in_directory).transpose();
    let tls = tls.map_err(|error| BenchError::Usage(error.to_string()))?;
    let addresses = cluster.natives();
    let client = Client::connect(&addresses[..], ClientConfig { tls, ..ClientConfig::default() });
    client.await.map_err(refused("connecting"))
}

/// Opens an existing table.
pub(crate) async fn open(cluster: &Cluster, name: &str) -> Result<Table, BenchError> {
    connect(cluster).await?.table(name).await.map_err(refused("finding the table"))
}

/// Creates a table with the load generator's key schema.
pub(crate) async fn create(
    client: &Client,
    name: &str,
    partitions: u32,
) -> Result<Table, BenchError> {
    let schema = KeySchema::partition_only("id", KeyType::S);
    let made = client.create_table(name, schema).partitions(partitions).send().await;
    made.map_err(refused("creating a table"))
}

/// The same with retries, because many creations can stall a node until the client gives up. The table may then exist.
pub(crate) async fn create_patiently(
    client: &Client,
    name: &str,
    partitions: u32,
) -> Result<(), BenchError> {
    for _ in 1..CREATION_ATTEMPTS_MAX {
        if create(client, name, partitions).await.is_ok() || client.table(name).await.is_ok() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    create(client, name, partitions).await.map(drop)
}

/// Creates a cluster's first table, and waits until each partition has a leader.
pub(crate) async fn create_first(
    cluster: &Cluster,
    name: &str,
    partitions: u32,
) -> Result<Table, BenchError> {
    let client = connect(cluster).await?.with_request_timeout(CREATE_MAX);
    let table = create(&client, name, partitions).await?;
    // The system group is one more.
    until_led(cluster, partitions + 1)?;
    Ok(table)
}

/// The partitions of a table, in the order of their keys, according to their leaders.
pub(crate) fn routes(cluster: &Cluster, table: &str) -> Result<Vec<RouteDescription>, BenchError> {
    let node = cluster.natives()[0].to_string();
    let text = cluster.admin(["routes", "--node", &node, "--table", table, "--json"])?;
    serde_json::from_str(&text)
        .map_err(|error| BenchError::Refused { what: "its partitions", words: error.to_string() })
}

/// The load generator's target for a table, which is created with one partition if it is missing.
pub(crate) fn target(cluster: &Cluster, table: &str) -> Result<Arc<Forebay>, BenchError> {
    let url = cluster.url()?;
    Forebay::setup(&url, &Setup::plain(table)).map(Arc::new).map_err(|error| error.of(&url))
}
