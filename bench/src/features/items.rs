//! Put, Get and Update of single items of many shapes. A shape's floor is plain text of about its size.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use super::inputs::{floats, key, number, order, scramble, string, table, with, word};
use super::lab::{KEYS, Lab, feature};
use crate::error::BenchError;

const TEXTS: [(&str, usize); 4] = [
    ("100 B", 100),
    ("1 KB of text", 1000),
    ("10 KB of text", 10_000),
    ("300 KB of text", 300_000),
];

pub(super) fn measure(lab: &mut Lab) -> Result<(), BenchError> {
    lab.api.create(table("items", &["id"], &[]))?;
    for (name, item) in shapes() {
        let bytes = item.to_string().len();
        let like =
            TEXTS.iter().find(|(_, text_bytes)| bytes < 5 * text_bytes).unwrap_or(&TEXTS[3]).0;
        let of = |verb| feature(format!("{verb} {name}")).floor(format!("{verb} {like}"));
        let item = with(item, json!({"id": string("@K"), "u": string("@U")}));
        lab.requests(of("Put"), "PutItem", json!({"TableName": "items", "Item": item}))?;
        lab.requests(of("Get"), "GetItem", json!({"TableName": "items", "Key": key("@K")}))?;
    }
    let (item, condition) = (with(text(100), key("@U")), "attribute_not_exists(id)");
    let put = json!({"TableName": "items", "Item": item, "ConditionExpression": condition});
    lab.requests(feature("Put 100 B, conditional").floor("Put 100 B"), "PutItem", put)?;
    let delete = json!({"TableName": "items", "Key": key("@U")});
    lab.requests(feature("Delete").floor("Put 100 B"), "DeleteItem", delete)?;
    updates(lab)
}

fn text(bytes: usize) -> Value {
    json!({"v": string(word(0, bytes))})
}

fn shapes() -> Vec<(&'static str, Value)> {
    let attribute =
        |at| (word(at, 10), if at % 2 == 0 { string(word(at, 16)) } else { number(at) });
    let attributes = |count| Value::from_iter((0..count).map(attribute));
    let set = |count: u64| {
        let members = (0..count).map(|at| (at * 100_000 + scramble(at) % 100_000).to_string());
        json!({"v": {"NS": Value::from_iter(members)}})
    };
    let nested = (0..30).fold(string("x"), |inner, at| json!({"M": {"a": inner, "b": number(at)}}));
    let others = [
        ("an order", order(0)),
        ("10 KB of JSON in a string", json!({"v": string(Value::from_iter((0..7).map(order)))})),
        ("10 KB of binary", json!({"v": {"B": BASE64_STANDARD.encode(word(0, 7500))}})),
        ("30 levels", json!({"v": nested})),
        ("200 attributes", attributes(200)),
        ("2,000 attributes", attributes(2000)),
        ("a set of 1,000 numbers", set(1000)),
        ("a set of 10,000 numbers", set(10_000)),
        ("a list of 1,024 numbers", json!({"v": {"L": floats(0, 1024)}})),
    ];
    TEXTS.map(|(name, bytes)| (name, text(bytes))).into_iter().chain(others).collect()
}

fn updates(lab: &mut Lab) -> Result<(), BenchError> {
    let mut update = |name: String, floor: String, item: &Value, expression: &str, value: Value| {
        lab.api.load("items", (0..KEYS).map(|at| with(item.clone(), key(at)).to_string()))?;
        let request = json!({
            "TableName": "items",
            "Key": key("@K"),
            "UpdateExpression": expression,
            "ExpressionAttributeValues": {":v": value},
        });
        lab.requests(feature(name).floor(floor), "UpdateItem", request)
    };
    for (name, bytes) in TEXTS {
        let (name, floor) = (format!("Update a counter in {name}"), format!("Put {name}"));
        update(name, floor, &text(bytes), "ADD n :v", number(1))?;
    }
    let event = |at| {
        let (time, who) = (number(scramble(at) >> 34), string(word(at, 12)));
        json!({"M": {"t": time, "who": who, "what": string(word(!at, 40))}})
    };
    for count in [100, 1000] {
        let list = json!({"v": {"L": Value::from_iter((0..count).map(event))}});
        let map = Value::from_iter((0..count).map(|at| (format!("k{at}"), event(at))));
        let set = json!({"v": {"SS": Value::from_iter((0..count * 5).map(|at| word(at, 16)))}});
        let counter = format!("Update a counter beside {count} maps");
        let floor = "Update a counter in 10 KB of text".to_owned();
        update(counter.clone(), floor, &list, "ADD n :v", number(1))?;
        let (name, appended) = (format!("list_append to {count} maps"), json!({"L": [event(0)]}));
        update(name, counter.clone(), &list, "SET v = list_append(v, :v)", appended)?;
        let name = format!("SET in one of {count} maps");
        update(
            name,
            counter.clone(),
            &json!({"v": {"M": map}}),
            "SET v.k7.who = :v",
            string("@U"),
        )?;
        let name = format!("ADD to a set of {}", count * 5);
        update(name, counter, &set, "ADD v :v", json!({"SS": ["@U"]}))?;
    }
    Ok(())
}
