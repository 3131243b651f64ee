//! The order and the style in which each operation reports faults, and JSON of the wrong type.

use super::*;

const LONG_ENOUGH: &str = "Member must have length greater than or equal to 3";
const PATTERN: &str = "Member must satisfy regular expression pattern: [a-zA-Z0-9_.-]+";

/// The error's message for a request with a key and an item, to the table `things` unless `more` names another.
fn message(operation: &str, more: Value) -> String {
    let body = json!({ "TableName": "things", "Key": key(1), "Item": key(1) });
    Script::new(operation, &merged(body, &more)).error().2
}

/// The members at which a message locates its violations.
fn places(message: &str) -> Vec<&str> {
    message.split(" at '").skip(1).filter_map(|it| it.split('\'').next()).collect()
}

fn deep(levels: usize) -> Value {
    (0..levels).fold(json!({ "S": "" }), |inner, _| json!({ "L": [inner] }))
}

#[test]
fn single_writes_count_each_fault_of_a_request_and_reads_only_some() {
    let bad = json!({ "pk": { "N": "x" } });
    let fault = "The parameter cannot be converted to a numeric value: x";
    let counted = format!("1 validation error detected: {fault}");
    assert_eq!(message("GetItem", json!({ "Key": bad })), fault);
    assert_eq!(message("DeleteItem", json!({ "Key": bad })), counted);
    let values = json!({ "UpdateExpression": "SET a = :v", "ExpressionAttributeValues": { ":v": bad["pk"] } });
    assert_eq!(message("UpdateItem", values), counted);
    assert!(
        message("Scan", json!({ "Select": "SPECIFIC_ATTRIBUTES" })).starts_with("1 validation")
    );
    // This fault needs the table's schema.
    assert!(message("DeleteItem", json!({ "Key": {} })).starts_with("The provided key"));
}

#[test]
fn a_request_without_a_required_member_lists_its_violations_in_the_operations_order() {
    let bad = json!({
        "TableName": "", "Key": null, "Item": null, "ReturnValues": "?", "ReturnConsumedCapacity": "?",
    });
    for (operation, expected) in [
        ("PutItem", ["returnValues", "item", "returnConsumedCapacity", "tableName"]),
        ("UpdateItem", ["returnConsumedCapacity", "tableName", "returnValues", "key"]),
        ("DeleteItem", ["returnValues", "returnConsumedCapacity", "key", "tableName"]),
    ] {
        let message = message(operation, bad.clone());
        assert!(message.starts_with("4 validation errors detected: Value "), "{message}");
        assert_eq!(places(&message), expected);
    }
}

#[test]
fn a_very_deep_request_gets_the_older_wording() {
    let with = |levels| {
        let values = json!({ ":v": deep(levels) });
        message(
            "PutItem",
            json!({ "ConditionExpression": "a = :v", "ExpressionAttributeValues": values }),
        )
    };
    assert!(with(40).starts_with("1 validation error detected: Nesting Levels"));
    assert!(
        with(70).starts_with("ExpressionAttributeValues contains invalid value: Nesting Levels")
    );
}

#[test]
fn a_violated_bound_of_the_newer_framework_is_reported_alone_and_without_its_value() {
    for (operation, more, at) in [
        ("PutItem", json!({ "TableName": "" }), "TableName"),
        ("Scan", json!({ "Segment": -1 }), "Segment"),
        ("TransactGetItems", json!({ "TransactItems": [] }), "TransactItems"),
    ] {
        let message = message(operation, merged(more, &json!({ "ReturnConsumedCapacity": "?" })));
        assert!(
            message.starts_with(&format!("1 validation error detected: Value at '{at}'")),
            "{message}"
        );
    }
}

#[test]
fn a_tables_name_is_checked_last_and_each_framework_lists_its_faults_differently() {
    let rules = |operation, name: &str| {
        let message = message(operation, json!({ "TableName": name }));
        let rule = |it: &str| it.split_once("constraint: ").unwrap().1.to_owned();
        message.split("; ").map(rule).collect::<Vec<_>>()
    };
    assert_eq!(rules("GetItem", "a!"), [LONG_ENOUGH]);
    assert_eq!(rules("UpdateItem", "a!"), [PATTERN, LONG_ENOUGH]);
    assert_eq!(rules("DescribeTable", "a!"), [LONG_ENOUGH, PATTERN]);
    // Two characters, and four UTF-16 units.
    assert_eq!(rules("GetItem", "𝄞𝄞"), [LONG_ENOUGH]);
    assert_eq!(rules("DescribeTable", "𝄞𝄞"), [PATTERN]);
    let both = message("GetItem", json!({ "TableName": "a!", "ReturnConsumedCapacity": "?" }));
    assert_eq!(places(&both), ["returnConsumedCapacity"]);
}

#[test]
fn an_expressions_faults_are_reported_from_left_to_right() {
    let (text, values) = ("begins_with(a, :n) AND b = :undefined", json!({ ":n": { "N": "1" } }));
    let message =
        message("Scan", json!({ "FilterExpression": text, "ExpressionAttributeValues": values }));
    assert!(message.ends_with("begins_with, operand type: N"), "{message}");
}

#[test]
fn json_of_the_wrong_type_has_dynamodbs_messages() {
    let start = |value: Value| json!({ "ExclusiveStartKey": { "pk": value } });
    for (more, expected) in [
        (json!({ "IndexName": 1 }), "NUMBER_VALUE cannot be converted to String"),
        (json!({ "Select": 0.5 }), "DECIMAL_VALUE cannot be converted to String"),
        (json!({ "Limit": "1" }), "STRING_VALUE cannot be converted to Integer"),
        (json!({ "Limit": {} }), "Start of structure or map found where not expected"),
        (json!({ "ConsistentRead": "perhaps" }), "Unexpected token received from parser"),
        (json!({ "AttributesToGet": 1 }), "Unexpected field type"),
        (start(json!("a")), "Unexpected value type in payload"),
        (start(json!({ "N": true })), "TRUE_VALUE cannot be converted to String"),
    ] {
        assert_eq!(message("Scan", more), expected);
    }
}

#[test]
fn truth_values_may_stand_in_quotes_and_integers_may_have_a_fraction() {
    let sent = |operation, more: Value| {
        let body = merged(json!({ "TableName": "things" }), &more);
        Script::new(operation, &body).sent().payload.to_vec()
    };
    let item = |flag: Value| json!({ "Item": merged(key(1), &json!({ "v": { "BOOL": flag } })) });
    assert_eq!(sent("PutItem", item(json!("true"))), sent("PutItem", item(json!(true))));
    assert_eq!(
        sent("Scan", json!({ "ConsistentRead": "true", "Limit": 2.0 })),
        sent("Scan", json!({ "ConsistentRead": true, "Limit": 2 }))
    );
}

#[test]
fn duplicates_in_a_set_are_shown_sorted_up_to_the_first_repeated_member() {
    let message = message("GetItem", json!({ "Key": { "pk": { "SS": ["z", "m", "z", "a"] } } }));
    assert!(message.ends_with(r#"["m", "z", "z", "a"] contains duplicates."#), "{message}");
}

#[test]
fn escaped_names_and_values_are_stored_like_plain_ones() {
    let sent = |attributes: &str| {
        let body = format!(
            r#"{{"TableName":"things","Item":{{"pk":{{"S":"a"}},"sk":{{"N":"1"}},{attributes}}}}}"#
        );
        Script::of_call(Call::new(
            Request::unsigned("PutItem", body.as_bytes()),
            Options::default(),
        ))
        .sent()
        .payload
        .to_vec()
    };
    assert_eq!(
        sent(r#""nam\u0065z" : {"\u0053":"\u00e9"}, "name":{"SS":["b","\u0061"]}"#),
        sent(r#""name":{"SS":["a","b"]},"namez":{"S":"é"}"#)
    );
}
