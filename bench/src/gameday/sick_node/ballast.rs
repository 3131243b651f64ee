//! New data for a cluster with a full disk. A shard stays current for as long as its pages file has unused blocks,
//! which the other traffic would take minutes to fill.

use std::time::Duration;

use forebay_core::table::{KeySchema, KeyType};
use forebay_net::client::{Client, ClientError, Item, Table};
use tokio::runtime::Runtime;

use super::super::verify::until;
use crate::error::BenchError;
use crate::fleet::site::Site;

const TABLE: &str = "ballast";
const ITEM_BYTES: usize = 100_000;
/// For each shard of the cluster: 0.5 MB a second, for 16 s. With three replicas, each shard stores 24 MB.
const PAUSE: Duration = Duration::from_millis(200);
const ITEMS: u32 = 80;

/// A table with a partition for each shard.
pub(super) struct Ballast {
    table: Table,
    shards: u32,
}

impl Ballast {
    pub(super) fn create(runtime: &Runtime, site: &Site) -> Result<Ballast, BenchError> {
        let (shards, config) = (site.shards().count() as u32, site.client_config()?);
        let open = async || -> Result<Table, ClientError> {
            let client = Client::connect(site.names(), config.clone()).await?;
            let create = client.create_table(TABLE, KeySchema::partition_only("id", KeyType::S));
            match client.table(TABLE).await {
                Err(_) => create.partitions(shards).send().await,
                opened => opened,
            }
        };
        let attempt = || runtime.block_on(open()).map_err(|it| it.to_string());
        Ok(Ballast { table: until("creating the ballast's table", attempt)?, shards })
    }

    /// Writes in the background. No check reads these items, so a write may fail.
    pub(super) fn start(self, runtime: &Runtime) {
        for writer in 0..self.shards {
            let table = self.table.clone();
            runtime.spawn(async move {
                let mut ticks = tokio::time::interval(PAUSE);
                for number in 0..ITEMS {
                    ticks.tick().await;
                    let item = Item::new().with("id", format!("{writer}-{number}"));
                    let _ = table.put(&item.with("padding", "x".repeat(ITEM_BYTES))).send().await;
                }
            });
        }
    }
}
