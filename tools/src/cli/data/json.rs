//! Items as plain JSON or as DynamoDB JSON, whose codec is that of the DynamoDB API.
//!
//! | value | plain | DynamoDB JSON |
//! |---|---|---|
//! | text, number, Boolean, null | `"ada"`, `1.5`, `true`, `null` | `{"S":"ada"}`, `{"N":"1.5"}`, `{"BOOL":true}`, `{"NULL":true}` |
//! | map, list | `{"a":1}`, `[1]` | `{"M":{"a":{"N":"1"}}}`, `{"L":[{"N":"1"}]}` |
//! | binary | `"AAE="`, base64 | `{"B":"AAE="}` |
//! | sets | `["a","b"]` | `{"SS":["a","b"]}`, `{"NS":["1"]}`, `{"BS":["AAE="]}` |
//!
//! Plain JSON reads binaries back as text and sets as lists. Numbers never pass through a float, so they keep all
//! 38 digits.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_core::item::{Item, ItemError, ItemRef, Map, Number, Value, ValueRef};
use forebay_core::limits::NESTING_DEPTH_MAX;
use forebay_dynamodb::{value_from_json, write_item, write_plain_value};
use serde::de::{self, Deserializer as _, MapAccess};
use serde_json::value::RawValue;

pub(crate) use forebay_services::formats::without_position;

/// The members of a JSON object, with their values unparsed.
pub(crate) type Members<'t> = BTreeMap<String, &'t RawValue>;

/// The two JSON notations of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    DynamoDb,
}

impl Form {
    /// The form of an item, or None if the object lacks the partition key. A key is a scalar, so only DynamoDB JSON
    /// writes it as an object.
    pub(crate) fn of(item: &Members<'_>, partition_key: &str) -> Option<Form> {
        let key = item.get(partition_key)?.get();
        if !key.starts_with('{') {
            return Some(Form::Plain);
        }
        let typed = members(key).ok()?;
        let is_typed = typed.len() == 1 && typed.values().all(|it| !it.get().starts_with('{'));
        is_typed.then_some(Form::DynamoDb)
    }
}

/// Splits an object into its members. A repeated name is an error, because one value would be lost.
pub(crate) fn members(text: &str) -> serde_json::Result<Members<'_>> {
    struct Visitor;

    impl<'t> de::Visitor<'t> for Visitor {
        type Value = Members<'t>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object, such as {\"id\":\"a\"}")
        }

        fn visit_map<A: MapAccess<'t>>(self, mut map: A) -> Result<Members<'t>, A::Error> {
            let mut members = Members::new();
            while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
                if members.contains_key(&name) {
                    return Err(de::Error::custom(format_args!("the name {name} appears twice")));
                }
                members.insert(name, value);
            }
            Ok(members)
        }
    }

    let mut reader = serde_json::Deserializer::from_str(text);
    let members = reader.deserialize_map(Visitor)?;
    reader.end().map(|()| members)
}

/// Parses an item.
pub(crate) fn read(form: Form, item: Members<'_>) -> Result<Item, String> {
    match form {
        Form::Plain => read_map(item, |value| read_plain(value, NESTING_DEPTH_MAX)),
        Form::DynamoDb => read_map(item, read_typed),
    }
    .map(Item)
}

/// Parses one value.
pub(crate) fn read_value(form: Form, text: &str) -> Result<Value, String> {
    let json = serde_json::from_str(text)
        .map_err(|error| format!("invalid JSON: {}", without_position(error)))?;
    match form {
        Form::Plain => read_plain(json, NESTING_DEPTH_MAX),
        Form::DynamoDb => read_typed(json),
    }
}

fn read_map(
    members: Members<'_>,
    read: impl Fn(&RawValue) -> Result<Value, String>,
) -> Result<Map, String> {
    let read = |(name, json)| match read(json) {
        Ok(value) => Ok((name, value)),
        Err(error) => Err(format!("{name}: {error}")),
    };
    members.into_iter().map(read).collect()
}

fn read_typed(json: &RawValue) -> Result<Value, String> {
    let in_capitals = || {
        let value = with_usual_types(serde_json::from_str(json.get()).ok()?);
        value_from_json(&serde_json::value::to_raw_value(&value).ok()?).ok()
    };
    value_from_json(json)
        .or_else(|error| in_capitals().ok_or(error))
        .map_err(|error| format!("invalid DynamoDB JSON: {}", without_position(error)))
}

/// Converts the types of AWS Data Pipeline's exports, such as `s`, `nS` and `nULLValue`.
fn with_usual_types(value: serde_json::Value) -> serde_json::Value {
    use serde_json::Value::{Array, Object};
    let Object(typed) = value else { return value };
    let convert = |(name, content): (String, _)| {
        let content = match content {
            Object(map) => map.into_iter().map(|(name, it)| (name, with_usual_types(it))).collect(),
            Array(list) => list.into_iter().map(with_usual_types).collect(),
            scalar => scalar,
        };
        (name.trim_end_matches("Value").to_ascii_uppercase(), content)
    };
    typed.into_iter().map(convert).collect()
}

/// `levels` is the number of maps and lists that may still be opened.
fn read_plain(json: &RawValue, levels: usize) -> Result<Value, String> {
    let text = json.get();
    let child = |json: &RawValue| read_plain(json, levels - 1);
    Ok(match text.as_bytes().first() {
        Some(b'{' | b'[') if levels == 0 => return Err(ItemError::TooDeep.to_string()),
        Some(b'{') => Value::M(read_map(members(text).map_err(without_position)?, child)?),
        Some(b'[') => {
            let values: Vec<&RawValue> = serde_json::from_str(text).map_err(without_position)?;
            Value::L(values.into_iter().map(child).collect::<Result<_, _>>()?)
        }
        Some(b'"') => Value::S(serde_json::from_str(text).map_err(without_position)?),
        Some(b't' | b'f') => Value::Bool(text == "true"),
        Some(b'n') => Value::Null,
        _ => Value::N(number(text)?),
    })
}

pub(crate) fn number(text: &str) -> Result<Number, String> {
    text.parse().map_err(|error| format!("{text}: {error}"))
}

pub(crate) fn bytes(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|error| format!("{text} is not base64: {error}"))
}

/// Formats an item as one line.
pub(crate) fn write(form: Form, item: &Item) -> String {
    let (mut encoded, mut json) = (Vec::new(), Vec::new());
    item.encode(&mut encoded);
    let item = ItemRef::trusted(&encoded);
    match form {
        Form::Plain => write_plain_value(ValueRef::M(item.as_map()), &mut json),
        Form::DynamoDb => write_item(item, &mut json),
    }
    String::from_utf8(json).expect("JSON is UTF-8")
}

/// Whether plain JSON reads back as the same value: it contains no binary and no set.
pub(crate) fn is_plain(value: &Value) -> bool {
    match value {
        Value::B(_) | Value::Ss(_) | Value::Ns(_) | Value::Bs(_) => false,
        Value::M(map) => map.values().all(is_plain),
        Value::L(values) => values.iter().all(is_plain),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(form: Form, text: &str) -> Result<Item, String> {
        read(form, members(text).map_err(without_position)?)
    }

    #[test]
    fn dynamodb_json_keeps_every_type() {
        let text = concat!(
            r#"{"b":{"B":"AAE="},"bs":{"BS":["AA==","AQ=="]},"l":{"L":[{"N":"1"},{"NULL":true}]},"#,
            r#""m":{"M":{"deep":{"BOOL":false}}},"n":{"N":"-12345678901234567890123456789012345678"},"#,
            r#""ns":{"NS":["1","2.5"]},"s":{"S":"a \"quoted\" ß"},"ss":{"SS":["x","y"]}}"#
        );
        let read = item(Form::DynamoDb, text).unwrap();
        assert_eq!(write(Form::DynamoDb, &read), text);
        assert_eq!(
            read.0["n"],
            Value::N(number("-12345678901234567890123456789012345678").unwrap())
        );
    }

    #[test]
    fn plain_json_keeps_all_but_binaries_and_sets() {
        let text =
            r#"{"deep":{"list":[1,"a",null,true]},"n":0.00000000000000000000000000000000000001}"#;
        let plain = item(Form::Plain, text).unwrap();
        assert_eq!(write(Form::Plain, &plain), text);
        assert!(plain.0.values().all(is_plain));
        let typed = r#"{"b":{"L":[{"B":"AAE="}]},"s":{"NS":["1","2"]}}"#;
        let typed = item(Form::DynamoDb, typed).unwrap();
        assert_eq!(write(Form::Plain, &typed), r#"{"b":["AAE="],"s":[1,2]}"#);
        assert!(!typed.0.values().any(is_plain));
        assert_eq!(read_value(Form::Plain, "15e-1"), number("1.5").map(Value::N));
    }

    #[test]
    fn an_invalid_item_is_reported_with_its_attribute() {
        let deep = format!("{{\"l\":{}{}}}", "[".repeat(50_000), "]".repeat(50_000));
        for (form, text, expected) in [
            (Form::Plain, "[1]", "expected an object"),
            (Form::Plain, r#"{"n":1e999}"#, "n: "),
            (Form::Plain, r#"{"m":{"a":1,"a":2}}"#, "m: the name a appears twice"),
            (Form::Plain, &deep, "l: "),
            (Form::DynamoDb, r#"{"id":"a"}"#, "id: invalid DynamoDB JSON"),
            (Form::DynamoDb, r#"{"id":{"S":"a","N":"1"}}"#, "more than one datatype"),
            (Form::DynamoDb, r#"{"id":{"X":"a"}}"#, "id: invalid DynamoDB JSON"),
            (Form::DynamoDb, r#"{"id":{"N":1}}"#, "id: invalid DynamoDB JSON"),
            (Form::DynamoDb, r#"{"id":{"B":"?"}}"#, "base64"),
            (Form::DynamoDb, r#"{"m":{"M":{"s":{"SS":[]}}}}"#, "may not be empty"),
        ] {
            let error = item(form, text).unwrap_err();
            assert!(error.contains(expected), "{text:.60}: {error}");
        }
    }
}
