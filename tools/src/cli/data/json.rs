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
//! 38 digits. [`JsonText`](forebay_dynamodb::JsonText) reads both notations.

use forebay_core::item::{Item, ItemRef, Value, ValueRef};
use forebay_dynamodb::{write_item, write_plain_value};

pub(crate) use forebay_services::formats::without_position;

/// The two JSON notations of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Plain,
    DynamoDb,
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
    use forebay_dynamodb::{ItemSyntax, JsonText};
    use forebay_services::formats::cells::number;

    use super::*;

    fn item(form: Form, text: &str) -> Result<Item, String> {
        let syntax = if form == Form::Plain { ItemSyntax::Plain } else { ItemSyntax::DynamoDb };
        let bytes = JsonText::new(text)?.root().object()?.to_item_bytes(syntax)?;
        Ok(ItemRef::trusted(&bytes).into())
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
