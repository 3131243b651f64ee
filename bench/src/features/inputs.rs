//! Items and table definitions in DynamoDB's JSON. They are the same in every run.

use forebay_core::item::ItemRef;
use forebay_core::random;
use forebay_storage::testing;
use serde_json::{Value, json};

/// So many different orders are generated, and then repeated under other keys.
const ORDERS: u64 = 500;

pub(super) fn string(text: impl ToString) -> Value {
    json!({"S": text.to_string()})
}

pub(super) fn number(value: impl ToString) -> Value {
    json!({"N": value.to_string()})
}

/// A number that looks random.
pub(super) fn scramble(mut seed: u64) -> u64 {
    random::next(&mut seed)
}

/// So many hexadecimal digits.
pub(super) fn word(seed: u64, bytes: usize) -> String {
    let mut state = scramble(seed);
    let blocks = (0..bytes.div_ceil(16)).map(|_| format!("{:016x}", random::next(&mut state)));
    let mut text: String = blocks.collect();
    text.truncate(bytes);
    text
}

/// A list of numbers with up to 17 digits, as an embedding has them.
pub(super) fn floats(seed: u64, count: u64) -> Value {
    let float = |at| number(scramble(seed << 20 | at) as f64 / u64::MAX as f64 - 0.5);
    Value::from_iter((0..count).map(float))
}

/// An order without a key: about 1.3 KB of JSON, with numbers, a map and a list of maps.
pub(super) fn order(seed: u64) -> Value {
    let item = testing::order(seed).to_bytes().expect("an order is a valid item");
    let text = forebay_dynamodb::item_to_json(ItemRef::trusted(&item));
    serde_json::from_str(&text).expect("an item is formatted as JSON")
}

/// Orders as text, each with the further attributes of its number.
pub(super) fn orders(count: u64, more: impl Fn(u64) -> Value) -> impl Iterator<Item = String> {
    let pool = Vec::from_iter((0..count.min(ORDERS)).map(|seed| order(seed).to_string()));
    (0..count).map(move |at| {
        let (more, order) = (more(at).to_string(), &pool[(at % ORDERS) as usize]);
        format!("{},{}", &more[..more.len() - 1], &order[1..])
    })
}

pub(super) fn key(id: impl ToString) -> Value {
    json!({"id": string(id)})
}

/// The members of both objects.
pub(super) fn with(mut object: Value, more: Value) -> Value {
    if let (Value::Object(object), Value::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

fn schema(keys: &[&str]) -> Value {
    let element = |(name, kind)| json!({"AttributeName": name, "KeyType": kind});
    Value::from_iter(keys.iter().zip(["HASH", "RANGE"]).map(element))
}

/// A CreateTable request. `indexed` names the key attributes of its indexes.
pub(super) fn table(name: &str, keys: &[&str], indexed: &[&str]) -> Value {
    json!({
        "TableName": name,
        "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": schema(keys),
        "AttributeDefinitions": definitions(&[keys, indexed].concat()),
    })
}

pub(super) fn definitions(names: &[&str]) -> Value {
    Value::from_iter(names.iter().map(|name| json!({"AttributeName": name, "AttributeType": "S"})))
}

/// An index named `by-` and its last key.
pub(super) fn index(keys: &[&str], projection: &str) -> Value {
    let name = format!("by-{}", keys[keys.len() - 1]);
    json!({"IndexName": name, "KeySchema": schema(keys), "Projection": {"ProjectionType": projection}})
}
