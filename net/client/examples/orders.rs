//! An application of its own structs, as `tools/docs/start/install.md` shows it. Its cluster speaks TLS.

use forebay_client::{Client, ClientConfig, ClientTls, Item, from_item, to_item};

#[derive(Debug, serde::Serialize, serde::Deserialize)]
struct Order {
    id: String,
    total: f64,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let tls = Some(ClientTls::in_directory("certificates".as_ref())?);
    let nodes = "10.0.0.1:4700,10.0.0.2:4700,10.0.0.3:4700";
    let client = Client::connect(nodes, ClientConfig { tls, ..ClientConfig::default() }).await?;
    let orders = client.table("app-orders").await?;

    let order = Order { id: "a-1".to_owned(), total: 12.5 };
    orders.put(&to_item(&order)?).send().await?;
    let found = orders.get(&Item::new().with("id", "a-1")).send().await?.expect("it was stored");
    println!("{:?}", found.get("total").and_then(|total| total.as_f64()));
    println!("{:?}", from_item::<Order>(found)?);
    Ok(())
}
