//! Expressions of the DynamoDB API. Input: the grammar (1 byte), then the text.

use super::operation::{KEY, translate};

const VALUES: [(&str, &str); 4] = [
    (":n", r#"{"N":"1"}"#),
    (":s", r#"{"S":"S"}"#),
    (":l", r#"{"L":[]}"#),
    (":t", r#"{"SS":["a"]}"#),
];

/// An expression is rejected with status 400, or compiles to a program that a shard accepts.
pub fn run(data: &[u8]) {
    compiles(data);
}

fn compiles(data: &[u8]) -> bool {
    let Some((grammar, text)) = data.split_first() else { return false };
    let text = String::from_utf8_lossy(text);
    let (operation, parameter, mut members) = match grammar % 4 {
        0 => ("PutItem", "Condition", format!(r#","Item":{{{KEY}}}"#)),
        1 => ("UpdateItem", "Update", format!(r#","Key":{{{KEY}}}"#)),
        2 => ("Query", "KeyCondition", String::new()),
        _ => ("Scan", "Projection", String::new()),
    };
    // Unused placeholders would be an error of their own.
    let values = VALUES.iter().filter(|(key, _)| text.contains(key));
    let values: Vec<String> = values.map(|(key, value)| format!(r#""{key}":{value}"#)).collect();
    if !values.is_empty() {
        members += &format!(r#","ExpressionAttributeValues":{{{}}}"#, values.join(","));
    }
    if text.contains("#a") {
        members += r##","ExpressionAttributeNames":{"#a":"name"}"##;
    }
    let escaped: String = text.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
    let body = format!(r#"{{"TableName":"abc","{parameter}Expression":"{escaped}"{members}}}"#);
    translate(operation, body.as_bytes())
}

/// Every production of each grammar.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seeds: [&[u8]; 6] = [
        b"\x00NOT (a.b[1] <> :n OR (#a) BETWEEN :n AND c) AND size(d) IN (:n, e)",
        b"\x00attribute_exists(a) AND attribute_not_exists(b) OR attribute_type(c, :s) OR begins_with(d, :s) OR contains(e, :n)",
        b"\x01SET a = (b + :n), c[0] = if_not_exists(c[0], :n) - d, #a = list_append(:l, e) REMOVE f.g ADD h :n DELETE i :t",
        b"\x02p = :s AND r BETWEEN :n AND :n",
        b"\x02(:n <= r) and :s = p",
        b"\x03a, b.c[10].d, #a[0]",
    ];
    seeds.iter().for_each(|seed| assert!(compiles(seed), "{}", seed.escape_ascii()));
    seeds.map(<[u8]>::to_vec).into()
}
