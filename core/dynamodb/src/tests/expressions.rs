//! What expressions and legacy conditions mean, and how they fail.

use forebay_core::item::{Item, ItemRef, Value as Attribute};
use forebay_core::message::ArchivedScanRequest;

use super::*;
use crate::native::access;

/// A request with those of the usual placeholders that `text` mentions.
fn request(parameter: &str, text: &str) -> Value {
    let mut request = json!({ "TableName": "things", parameter: text });
    let values = [
        (":one", json!({ "N": "1" })),
        (":two", json!({ "N": "2" })),
        (":s", json!({ "S": "S" })),
        (":empty", json!({ "S": "" })),
        (":list", json!({ "L": [] })),
    ];
    for (key, value) in values.into_iter().filter(|(key, _)| text.contains(key)) {
        request["ExpressionAttributeValues"][key] = value;
    }
    if text.contains("#dotted") {
        request["ExpressionAttributeNames"]["#dotted"] = json!("a.b");
    }
    request
}

fn passes(request: &Value) -> bool {
    let item = Item::new()
        .with("n", 1)
        .with("s", "Some")
        .with("a.b", 2)
        .with("l", vec![Attribute::from(2)]);
    let script = Script::new("Scan", &merged(json!({ "ConsistentRead": true }), request));
    let scan = access::<ArchivedScanRequest<'_>>(&script.sent().payload).unwrap();
    scan.filter
        .as_ref()
        .unwrap()
        .evaluate(Some(ItemRef::trusted(&item.to_bytes().unwrap())))
        .unwrap()
}

#[test]
fn conditions_follow_dynamodbs_precedence() {
    for (text, expected) in [
        ("n = :one OR n = :two AND n = :two", true),
        ("(n = :one OR n = :two) AND n = :two", false),
        ("NOT n = :two AND n = :two", false),
        ("not (n = :two and n = :two)", true),
        ("n BETWEEN :one AND :two AND n <> :two", true),
        ("(n) < (:two) AND :two >= n AND n<=:one AND l[0]>n", true),
        ("#dotted = :two AND attribute_not_exists(a.b)", true),
        ("size(l) IN (:two, :one) AND size (s) > size(l)", true),
        ("begins_with(s, :s) AND contains(l, :two) AND attribute_type(s, :s)", true),
        ("size(:s) = :one AND size(:list) < n", true),
        ("absent <> :one AND NOT absent < :one", true),
    ] {
        assert_eq!(passes(&request("FilterExpression", text)), expected, "{text}");
    }
}

#[test]
fn legacy_operators_mean_what_the_documentation_says() {
    let (one, two, some) = (json!({ "N": "1" }), json!({ "N": "2" }), json!({ "S": "So" }));
    for (attribute, operator, operands, expected) in [
        ("n", "EQ", vec![&one], true),
        ("absent", "NE", vec![&one], true),
        ("n", "LT", vec![&one], false),
        ("n", "LE", vec![&one], true),
        ("a.b", "GT", vec![&one], true),
        ("n", "GE", vec![&two], false),
        ("n", "NULL", vec![], false),
        ("n", "IN", [vec![&two; 1023], vec![&one]].concat(), true),
        ("n", "IN", vec![&two; 101], false),
        ("n", "NOT_NULL", vec![], true),
        ("s", "BEGINS_WITH", vec![&some], true),
        ("l", "CONTAINS", vec![&two], true),
        ("l", "NOT_CONTAINS", vec![&one], true),
        ("absent", "NOT_CONTAINS", vec![&one], false),
        ("n", "IN", vec![&two, &one], true),
        ("n", "BETWEEN", vec![&one, &two], true),
    ] {
        let filter = json!({ attribute: { "ComparisonOperator": operator, "AttributeValueList": operands } });
        assert_eq!(
            passes(&json!({ "TableName": "things", "ScanFilter": filter })),
            expected,
            "{filter}"
        );
    }
}

#[test]
fn invalid_conditions_have_dynamodbs_messages() {
    for (text, words) in [
        ("", "Invalid FilterExpression: The expression can not be empty;"),
        ("n = = :one", "Syntax error; token: \"=\", near: \"= = :one\""),
        ("n =", "Syntax error; token: \"<EOF>\", near: \"=\""),
        ("_n = :one", "Syntax error; token: \"_\", near: \"_n\""),
        ("status = :undefined AND é", "Syntax error; token: \"é\""),
        ("a.Status = :one", "Attribute name is a reserved keyword; reserved keyword: Status"),
        ("#x = :one", "name used in the document path is not defined; attribute name: #x"),
        ("n = :x", "value used in expression is not defined; attribute value: :x"),
        ("((n = :one))", "The expression has redundant parentheses;"),
        ("((n BETWEEN :two AND :one))", "The expression has redundant parentheses;"),
        ("n = n", "operator: =, first operand: [n]"),
        ("EXISTS_(n)", "Invalid function name; function: EXISTS_"),
        ("size(:one) = n", "function: size, operand type: N"),
        ("size(n)", "not allowed to be used this way in an expression; function: size"),
        (
            "contains(s, :s) = :one",
            "not allowed to be used this way in an expression; function: contains",
        ),
        (
            "if_not_exists(n, :one) = :one",
            "not allowed in a condition expression; function: if_not_exists",
        ),
        ("begins_with(s)", "operator or function: begins_with, number of operands: 1"),
        (
            "attribute_exists(:one)",
            "requires a document path; operator or function: attribute_exists",
        ),
        ("attribute_type(n, :empty)", "Invalid attribute type name found"),
        (
            "begins_with(s, :one)",
            "Incorrect operand type for operator or function; operator or function: begins_with, operand type: N",
        ),
        (
            "n BETWEEN :two AND :one",
            "lower bound operand: AttributeValue: {N:2}, upper bound operand: AttributeValue: {N:1}",
        ),
        ("l[4294967295] = :one", "List index is not within the allowable range"),
    ] {
        Script::new("Scan", &request("FilterExpression", text)).assert_invalid(words);
    }
}

#[test]
fn size_depth_and_substitution_are_bounded() {
    let filter = |text: String| Script::new("Scan", &request("FilterExpression", &text));
    filter(format!("{:4096}", "n = :one")).sent();
    filter(format!("{:4097}", "n = :one")).assert_invalid("Expression size has exceeded");
    filter("(".repeat(4096)).assert_invalid("nested too deeply");
    filter("NOT ".repeat(1024)).assert_invalid("nested too deeply");
    filter("size(".repeat(800)).assert_invalid("nested too deeply");
    filter(format!("{}n = :one", "NOT ".repeat(299))).sent();
    filter(vec!["a=b"; 151].join(" OR ")).assert_invalid("operator count: 301");
    filter(format!("n IN ({})", vec![":one"; 101].join(",")))
        .assert_invalid("number of operands: 101");
    let mut large = request("FilterExpression", &format!("n IN ({})", vec![":s"; 100].join(",")));
    large["ExpressionAttributeValues"][":s"]["S"] = json!("x".repeat(400_000));
    Script::new("Scan", &large).assert_invalid("exceed 2 MB");
}

#[test]
fn set_values_may_stand_in_parentheses() {
    let update = |text| {
        let update = merged(request("UpdateExpression", text), &json!({ "Key": key(1) }));
        Script::new("UpdateItem", &update).sent().payload.to_vec()
    };
    assert_eq!(update("SET a = ((b) + (c)), d = (b) - c"), update("SET a = b + c, d = b - c"));
    assert_eq!(update("SET a = (list_append((b), c))"), update("SET a = list_append(b, c)"));
}

#[test]
fn invalid_updates_and_projections_have_dynamodbs_messages() {
    const MISPLACED_APPEND: &str =
        "not allowed to be used this way in an expression; function: list_append";
    for (text, words) in [
        ("a = :one", "Invalid UpdateExpression: Syntax error; token: \"a\", near: \"a =\""),
        ("SET a = b + c + d", "Syntax error; token: \"+\""),
        ("ADD a b", "Syntax error; token: \"b\""),
        (
            "SET a = :one SET b = :one",
            "The \"SET\" section can only be used once in an update expression;",
        ),
        ("SET a.b = :one REMOVE a", "Two document paths overlap with each other"),
        ("SET a = size(b)", "The function is not allowed in an update expression; function: size"),
        (
            "SET a = if_not_exists(:one, b)",
            "requires a document path; operator or function: if_not_exists",
        ),
        ("SET a = b + :s", "operator or function: +, operand type: S"),
        ("ADD a :s", "operator: ADD, operand type: STRING"),
        ("SET a = list_append(list_append(a, :list), :list)", MISPLACED_APPEND),
        ("SET a = if_not_exists(a, list_append(b, :list))", MISPLACED_APPEND),
        ("SET a = list_append(a, :list) + b", MISPLACED_APPEND),
        ("SET a = b + (c - d)", "Syntax error; token: \"-\", near: \"c - d\""),
        ("SET a = if_not_exists(a, (b + c))", "Syntax error; token: \"+\""),
        ("REMOVE a[1] SET a = b", "path one: [a, [1]], path two: [a]"),
        ("REMOVE a[1], a.b", "path one: [a, [1]], path two: [a, b]"),
        ("REMOVE sk", "Cannot update attribute sk. This attribute is part of the key"),
    ] {
        let update = merged(request("UpdateExpression", text), &json!({ "Key": key(1) }));
        Script::new("UpdateItem", &update).assert_invalid(words);
    }
    for (text, words) in [
        ("a, a[0]", "path one: [a], path two: [a, [0]]"),
        ("a[0], b, a", "path one: [a, [0]], path two: [a]"),
        ("a,", "token: \"<EOF>\""),
    ] {
        Script::new("Scan", &request("ProjectionExpression", text)).assert_invalid(words);
    }
}

#[test]
fn key_conditions_must_fit_the_key_schema() {
    for (text, words) in [
        ("pk = :s OR sk = :one", "Invalid operator used in KeyConditionExpression: OR"),
        ("pk = :s AND sk <> :one", "Invalid operator used in KeyConditionExpression: <>"),
        ("sk = :one", "Query condition missed key schema element: pk"),
        ("pk = :s AND n = :one", "Query condition missed key schema element: sk"),
        ("pk > :s", "Query key condition not supported"),
        ("pk = :one", "Condition parameter type does not match schema type"),
        ("pk = :empty", "cannot contain an empty string value. Key: pk"),
        (
            "pk = :s AND sk > :one AND sk < :two",
            "Invalid KeyConditionExpression: KeyConditionExpressions must only contain one condition per key",
        ),
        ("pk.a = :s", "cannot have conditions on nested attributes"),
        ("pk = :s AND begins_with(sk, :one)", "operator or function: begins_with, operand type: N"),
        ("pk = :s AND :list <= sk", "operator or function: <=, operand type: L"),
        ("pk = :s AND sk BETWEEN :one AND :list", "operator or function: BETWEEN, operand type: L"),
    ] {
        Script::new("Query", &request("KeyConditionExpression", text)).assert_invalid(words);
    }
    let query = |text: &str, more: Value| {
        Script::new("Query", &merged(request("KeyConditionExpression", text), &more))
    };
    assert_eq!(
        query(":one < sk AND (:s = pk)", json!({})).sent().payload[..],
        query("pk = :s AND sk > :one", json!({})).sent().payload[..]
    );
    query("pk = :s", json!({ "FilterExpression": "size(sk) = n" }))
        .assert_invalid("Primary key attribute: sk");
    query("pk = :s", json!({ "ExclusiveStartKey": key(1) }))
        .assert_invalid("outside query boundaries");
    query("pk = :s AND sk > :one", json!({ "ExclusiveStartKey": key(2) }))
        .assert_invalid("does not match the range key predicate");
    let start = json!({ "ExclusiveStartKey": { "pk": { "S": "S" }, "sk": { "N": "1" } } });
    query("pk = :s AND sk > :one", start).assert_invalid("does not match the range key predicate");
}
