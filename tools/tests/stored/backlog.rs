//! What a stored directory has from format 14 on: a change log in which one index lags behind the other consumers.

use forebay_core::item::{Item, ItemRef};
use forebay_launcher::ledger::number_of;
use forebay_net::client::Client;

use super::{addresses, all_items, features};
use crate::backlogs::{TABLE, Things};
use crate::support::process::Node;

/// Creates a table whose global index is throttled, and many minutes behind.
pub(super) async fn create(node: &Node, client: &Client) -> Things {
    let mut things = Things::create(client, &addresses(node, "native")).await;
    things.stall_global_index(&[node]).await;
    things.assert_only_the_global_index_lags().await;
    things
}

/// Every consumer continues from its cursor.
pub(super) async fn check(node: &Node, client: &Client) {
    let table = client.table(TABLE).await.expect("it is there");
    let written = all_items(table.scan()).await;
    let things = Things { table, node: addresses(node, "native")[0].to_string(), written };
    assert!(things.is_indexed("local", true).await);
    things.limit_global_index(1_000).await;
    assert!(things.is_indexed("global", true).await);
    let last =
        things.written.iter().filter_map(|it| number_of(Some(it))).max().expect("it has items");
    features::wait_for_stream(node, &things.table, |records| {
        let items = records.iter().map(|it| it.new.map(|new| Item::from(ItemRef::trusted(new))));
        items.map(|it| number_of(it.as_ref()).unwrap_or(0)).eq(0..=last)
    })
    .await;
}
