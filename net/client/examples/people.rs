//! The program on the first screen of the README.

use forebay_client::{Client, ClientConfig, Item, KeySchema, KeyType};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect("127.0.0.1:4700", ClientConfig::default()).await?;
    let key = KeySchema::partition_only("name", KeyType::S);
    // The first time. Afterwards: client.table("people").await?
    let people = client.create_table("people", key).send().await?;
    people.put(&Item::new().with("name", "ada").with("city", "London")).send().await?;
    println!("{:?}", people.get(&Item::new().with("name", "ada")).send().await?);
    Ok(())
}
