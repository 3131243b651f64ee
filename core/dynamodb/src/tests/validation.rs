//! Invalid requests: which error each gets, and which error comes first.

use super::*;

fn put(value: &str) -> Script {
    let body = format!(
        r#"{{"TableName":"things","Item":{{"pk":{{"S":"a"}},"sk":{{"N":"1"}},"v":{value}}}}}"#
    );
    Script::with_tables("PutItem", body.as_bytes(), [Some(table(1)), Some(table(1))])
}

#[test]
fn malformed_json_is_a_serialization_error() {
    let bodies: [&[u8]; 8] = [
        b"",
        b"[]",
        b"{} {}",
        b"{\"TableName\":\"\xff\"}",
        br#"{"TableName":1}"#,
        br#"{"Limit":1,"Limit":1}"#,
        br#"{"TableName":"things","Limit":"1"}"#,
        br#"{"TableName":"\ud800"}"#,
    ];
    let scans = bodies.map(|body| Script::with_tables("Scan", body, [None, None]));
    let values = [
        r#""text""#,
        r#"{"S":1}"#,
        r#"{"N":1}"#,
        r#"{"B":"A"}"#,
        r#"{"L":{}}"#,
        r#"{"M":[]}"#,
        r#"{"SS":[1]}"#,
        r#"{"M":{"a":{"S":""},"a":{"S":""}}}"#,
    ];
    for (index, script) in scans.into_iter().chain(values.map(put)).enumerate() {
        assert_eq!(script.error().1, "SerializationException", "case {index}");
    }
}

#[test]
fn invalid_values_have_dynamodbs_messages() {
    for (value, words) in [
        ("{}", "Supplied AttributeValue is empty"),
        ("null", "Supplied AttributeValue is empty"),
        (r#"{"S":null,"X":1}"#, "Supplied AttributeValue is empty"),
        (r#"{"S":"a","N":"1"}"#, "more than one datatypes set"),
        (r#"{"NULL":false}"#, "must have the value of true"),
        (r#"{"N":"1x"}"#, "cannot be converted to a numeric value: 1x"),
        (r#"{"N":"1e126"}"#, "Number overflow."),
        (r#"{"N":"1e-131"}"#, "Number underflow."),
        (r#"{"N":"100000000000000000000000000000000000001"}"#, "more than 38 significant digits"),
        (r#"{"SS":[]}"#, "An string set  may not be empty"),
        (r#"{"NS":["1","2","1.0"]}"#, "Input collection contains duplicates."),
        (r#"{"M":{"":{"S":""}}}"#, "Empty attribute name"),
    ] {
        put(value).assert_invalid(words);
    }
    put(r#"{"S":"a","N":null,"L":null}"#).sent();
    let nested =
        |levels| format!(r#"{}{{"S":""}}{}"#, r#"{"L":["#.repeat(levels), "]}".repeat(levels));
    put(&nested(31)).sent();
    put(&nested(32)).assert_invalid("Nesting Levels have exceeded");
    put(&nested(100_000)).assert_invalid("Nesting Levels have exceeded");
    put(&format!(r#"{{"L":[{}]}}"#, vec![r#"{"L":[]}"#; 1_500_000].join(",")))
        .assert_invalid("Item size");
}

#[test]
fn these_errors_come_before_a_missing_table() {
    let value = json!({ ":v": { "S": "" } });
    let exists = json!({ "a": { "ComparisonOperator": "NOT_NULL" } });
    for (more, words) in [
        (json!({ "Limit": 0 }), "Value at 'Limit' failed to satisfy constraint"),
        (
            json!({ "ExpressionAttributeValues": value }),
            "can only be specified when using expressions",
        ),
        (
            json!({ "FilterExpression": "a = b", "ExpressionAttributeValues": value }),
            "unused in expressions: keys: {:v}",
        ),
        (
            json!({ "FilterExpression": "a = b", "ExpressionAttributeNames": {} }),
            "must not be empty",
        ),
        (
            json!({ "FilterExpression": "a = b", "ExpressionAttributeNames": { "a": "a" } }),
            "invalid key: Syntax error; key: \"a\"",
        ),
        (
            json!({ "ProjectionExpression": "a", "ScanFilter": exists }),
            "Non-expression parameters: {ScanFilter} Expression parameters: {ProjectionExpression}",
        ),
        (json!({ "ScanFilter": exists, "ConditionalOperator": "OR" }), "two or more elements"),
        (
            json!({ "ScanFilter": { "a": { "ComparisonOperator": "EQ" } } }),
            "Invalid number of argument(s) for the EQ",
        ),
        (json!({ "ScanFilter": { "a": null } }), "ScanFilter is null for Attribute: a"),
        (json!({ "AttributesToGet": [""] }), "invalid: Empty attribute name"),
        (json!({ "ScanFilter": { "": exists["a"] } }), "invalid: Empty attribute name"),
        (json!({ "AttributesToGet": ["a", "a"] }), "Duplicate value in attribute name: a"),
        (
            json!({ "Select": "COUNT", "ProjectionExpression": "a" }),
            "when choosing to get only the Count",
        ),
        (json!({ "Segment": 1 }), "The TotalSegments parameter is required"),
        (json!({ "Segment": 2, "TotalSegments": 2 }), "must be less than parameter TotalSegments"),
    ] {
        let body = merged(json!({ "TableName": "things" }), &more).to_string();
        Script::with_tables("Scan", body.as_bytes(), [None, None]).assert_invalid(words);
    }
    let bad_key =
        Script::with_tables("GetItem", br#"{"TableName":"things","Key":{}}"#, [None, None]);
    assert_eq!(bad_key.error().1, "ResourceNotFoundException");
}

#[test]
fn keys_must_fit_the_schema() {
    let with = |pk: Value| merged(key(1), &json!({ "pk": pk }));
    for (operation, parameter, attributes, words) in [
        ("PutItem", "Item", json!({ "pk": { "S": "a" } }), "Missing the key sk in the item"),
        (
            "PutItem",
            "Item",
            with(json!({ "N": "1" })),
            "Type mismatch for key pk expected: S actual: N",
        ),
        ("PutItem", "Item", with(json!({ "S": "x".repeat(2049) })), "Size of hashkey has exceeded"),
        (
            "GetItem",
            "Key",
            with(json!({ "S": "" })),
            "cannot contain an empty string value. Key: pk",
        ),
        (
            "DeleteItem",
            "Key",
            merged(key(1), &json!({ "v": { "S": "" } })),
            "does not match the schema",
        ),
    ] {
        Script::new(operation, &json!({ "TableName": "things", parameter: attributes }))
            .assert_invalid(words);
    }
}

#[test]
fn batch_limits_span_all_tables() {
    let puts = |count| {
        (0..count).map(|sort| json!({ "PutRequest": { "Item": key(sort) } })).collect::<Value>()
    };
    let gets = |count| json!({ "Keys": (0..count).map(key).collect::<Value>() });
    let projected = json!({ "Keys": [key(1)], "ProjectionExpression": "a" });
    let legacy = json!({ "Keys": [key(2)], "AttributesToGet": ["a"] });
    let arn = "arn:aws:dynamodb:eu-west-1:000000000000:table/things";
    for (operation, tables, words) in [
        ("BatchWriteItem", json!({}), "Value at 'RequestItems' failed to satisfy constraint"),
        ("BatchWriteItem", json!({ "things": [] }), "Value at 'RequestItems.things.member'"),
        ("BatchWriteItem", json!({ "!": puts(25) }), "...]}' at 'requestItems'"),
        (
            "BatchGetItem",
            json!({ "things": gets(0) }),
            "Value at 'RequestItems.things.member.Keys'",
        ),
        ("BatchWriteItem", json!({ "things": puts(26) }), "length less than or equal to 25"),
        (
            "BatchWriteItem",
            json!({ "things": puts(13), "others": puts(13) }),
            "Too many items requested",
        ),
        ("BatchWriteItem", json!({ "things": puts(1), arn: puts(1) }), "contains duplicates"),
        (
            "BatchWriteItem",
            json!({ "things": [{}] }),
            "exactly one of PutRequest and DeleteRequest",
        ),
        (
            "BatchWriteItem",
            json!({ "things": [{ "PutRequest": { "Item": {} } }] }),
            "The provided key element does not match the schema",
        ),
        ("BatchGetItem", json!({ "things": { "Keys": [{}, {}] } }), "contains duplicates"),
        ("BatchGetItem", json!({ "things": gets(1), arn: gets(1) }), "contains duplicates"),
        (
            "BatchGetItem",
            json!({ "things": projected, "others": legacy }),
            "Can not use both expression and non-expression parameters",
        ),
        ("BatchGetItem", json!({ "things": gets(101) }), "length less than or equal to 100"),
        (
            "BatchGetItem",
            json!({ "things": gets(51), "others": gets(50) }),
            "Too many items requested",
        ),
    ] {
        Script::new(operation, &json!({ "RequestItems": tables })).assert_invalid(words);
    }
}

#[test]
fn create_table_names_what_is_wrong_or_missing() {
    let element = |name: &str, role: &str| json!({ "AttributeName": name, "KeyType": role });
    let valid = json!({
        "TableName": "things",
        "KeySchema": [element("pk", "HASH")],
        "AttributeDefinitions": [{ "AttributeName": "pk", "AttributeType": "S" }],
        "BillingMode": "PAY_PER_REQUEST",
        "StreamSpecification": { "StreamEnabled": false },
    });
    Script::new("CreateTable", &valid).sent();
    let provisioned = |units: Value| {
        let units = json!({ "ReadCapacityUnits": units, "WriteCapacityUnits": 1 });
        let more = json!({ "BillingMode": null, "ProvisionedThroughput": units });
        Script::new("CreateTable", &merged(valid.clone(), &more))
    };
    assert_eq!(
        provisioned(json!("3")).sent().payload[..],
        provisioned(json!(3)).sent().payload[..]
    );
    assert_eq!(provisioned(json!("three")).error().1, "SerializationException");
    for (more, words) in [
        (json!({ "TableName": null }), "The parameter 'TableName' is required"),
        (json!({ "KeySchema": [] }), "at 'keySchema' failed to satisfy constraint"),
        (json!({ "KeySchema": [element("pk", "X")] }), "at 'keySchema.1.member.keyType'"),
        (
            json!({ "KeySchema": [element("pk", "RANGE")] }),
            "The first KeySchemaElement is not a HASH key type",
        ),
        (
            json!({ "KeySchema": [element("pk", "HASH"), element("sk", "RANGE")] }),
            "Some index key attribute have no definition",
        ),
        (json!({ "KeySchema": [element("id", "HASH")] }), "Keys: [id], AttributeDefinitions: [pk]"),
        (
            json!({ "KeySchema": vec![element("pk", "HASH"); 3] }),
            "KeySchemaElement(attributeName=pk, keyType=HASH)]' at",
        ),
        (
            json!({ "AttributeDefinitions": vec![&valid["AttributeDefinitions"][0]; 2] }),
            "Attribute Name is duplicated",
        ),
        (json!({ "ResourcePolicy": "{}" }), "Invalid policy document: line 1, column 1"),
        (json!({ "WarmThroughput": { "WriteUnitsPerSecond": 3999 } }), "The minimum is 4000"),
        (json!({ "SSESpecification": { "Enabled": true } }), "does not support encryption"),
        (json!({ "BillingMode": null }), "must both be specified when BillingMode is PROVISIONED"),
        (
            json!({ "GlobalSecondaryIndexes": [{}] }),
            "at 'globalSecondaryIndexes.1.member.indexName'",
        ),
        (
            json!({ "StreamSpecification": { "StreamEnabled": true } }),
            "StreamViewType must be specified",
        ),
        (
            json!({ "StreamSpecification": { "StreamEnabled": false, "StreamViewType": "KEYS_ONLY" } }),
            "with a stream disabled, UpdateViewType should not be specified",
        ),
        (
            json!({ "OnDemandThroughput": { "MaxReadRequestUnits": 0 } }),
            "MaxReadRequestUnits for OnDemandThroughput for table is outside of valid range",
        ),
        (
            json!({ "Tags": (0..51).map(|n| json!({ "Key": n.to_string(), "Value": "" })).collect::<Value>() }),
            "Number of Tags exceed",
        ),
    ] {
        Script::new("CreateTable", &merged(valid.clone(), &more)).assert_invalid(words);
    }
    let (status, name, message) = Script::new("CreateGlobalTable", &json!({})).error();
    assert_eq!((status, &*name), (400, "UnknownOperationException"));
    assert_eq!(message, "Forebay does not support the operation CreateGlobalTable");
}

#[test]
fn null_and_wrong_types_anywhere_in_a_request_are_handled() {
    fn variants(value: &Value) -> Vec<Value> {
        let mut all = vec![json!(null), json!([]), json!({}), json!(""), json!(-1), json!([null])];
        let mut vary = |child: &Value, set: &dyn Fn(&mut Value, Value)| {
            for variant in variants(child) {
                all.push(value.clone());
                set(all.last_mut().unwrap(), variant);
            }
        };
        for (name, child) in value.as_object().into_iter().flatten() {
            vary(child, &|parent, variant| parent[name] = variant);
        }
        for (index, child) in value.as_array().into_iter().flatten().enumerate() {
            vary(child, &|parent, variant| parent[index] = variant);
        }
        all
    }
    let test =
        json!({ "pk": { "ComparisonOperator": "EQ", "AttributeValueList": [{ "S": "a" }] } });
    let read = json!({ "Keys": [key(1)], "ProjectionExpression": "#a", "ExpressionAttributeNames": { "#a": "a" } });
    let update =
        json!({ "a": { "Action": "PUT", "Value": { "M": { "b": { "L": [{ "SS": ["c"] }] } } } } });
    let keys = json!([{ "AttributeName": "pk", "KeyType": "HASH" }]);
    let types = json!([{ "AttributeName": "pk", "AttributeType": "S" }]);
    let units = json!({ "ReadCapacityUnits": 1, "WriteCapacityUnits": 1 });
    let projection = json!({ "ProjectionType": "INCLUDE", "NonKeyAttributes": ["a"] });
    let index = json!({ "IndexName": "index", "KeySchema": keys, "Projection": projection, "ProvisionedThroughput": units });
    let stream = json!({ "StreamEnabled": true, "StreamViewType": "KEYS_ONLY" });
    for (operation, valid) in [
        (
            "UpdateTable",
            json!({ "TableName": "things", "GlobalSecondaryIndexUpdates": [{ "Create": index }], "StreamSpecification": stream }),
        ),
        ("BatchGetItem", json!({ "RequestItems": { "things": read } })),
        (
            "BatchWriteItem",
            json!({ "RequestItems": { "things": [{ "DeleteRequest": { "Key": key(1) } }] } }),
        ),
        (
            "UpdateItem",
            json!({ "TableName": "things", "Key": key(1), "AttributeUpdates": update, "Expected": test }),
        ),
        (
            "Query",
            json!({ "TableName": "things", "KeyConditions": test, "ExclusiveStartKey": key(1), "AttributesToGet": ["a"] }),
        ),
        ("Scan", json!({ "TableName": "things", "Segment": 0, "TotalSegments": 1, "Limit": 1 })),
        (
            "CreateTable",
            json!({ "TableName": "things", "KeySchema": keys, "AttributeDefinitions": types, "ProvisionedThroughput": units, "GlobalSecondaryIndexes": [index], "Tags": [{ "Key": "a", "Value": "b" }] }),
        ),
    ] {
        assert!(matches!(Script::new(operation, &valid).step, Step::Submit(_)), "{valid}");
        for variant in variants(&valid) {
            if let Step::Respond(response) = Script::new(operation, &variant).step {
                assert_eq!(response.status, 400, "{variant}");
            }
        }
    }
}

#[test]
fn an_expectation_without_operands_names_its_attribute() {
    let delete = |operator: &str| {
        let expected = json!({ "a": { "ComparisonOperator": operator } });
        Script::new(
            "DeleteItem",
            &json!({ "TableName": "things", "Key": key(1), "Expected": expected }),
        )
    };
    delete("GE").assert_invalid("must be used with ComparisonOperator: GE for Attribute: a");
    delete("NOT_NULL").sent();
}

#[test]
fn legacy_attribute_names_are_bounded() {
    let names = (0..40).map(|number| format!("{number:060000}")).collect::<Value>();
    Script::new("Scan", &json!({ "TableName": "things", "AttributesToGet": names }))
        .assert_invalid("exceed 2 MB");
}

#[test]
fn unknown_members_are_ignored_and_named_but_settings_never() {
    let read = json!({ "Keys": [key(1)], "Inner": 1 });
    let script =
        Script::new("BatchGetItem", &json!({ "RequestItems": { "things": read }, "Outer": [] }));
    script.sent();
    assert_eq!(script.call.unwrap().ignored_members(), ["Inner", "Outer"]);
    let replica =
        json!({ "TableName": "things", "ReplicaUpdates": [{ "Create": { "RegionName": "b" } }] });
    let strong = merged(replica.clone(), &json!({ "MultiRegionConsistency": "STRONG" }));
    Script::new("UpdateTable", &strong).assert_invalid("far-zones.md");
    Script::new("UpdateTable", &merged(replica, &json!({ "BillingMode": "PROVISIONED" })))
        .assert_invalid("the only operation");
}

#[test]
fn a_value_of_the_wrong_json_type_comes_before_violated_constraints() {
    let wrong = json!({ "L": [{}, { "S": 1 }] });
    let item = json!({ "a": { "SS": [] }, "b": wrong });
    let statements = json!([{ "Statement": "?", "Parameters": [wrong] }]);
    for (operation, body) in [
        ("PutItem", json!({ "Item": item })),
        ("BatchGetItem", json!({ "RequestItems": { "!": { "Keys": [item] } } })),
        (
            "BatchWriteItem",
            json!({ "RequestItems": { "!": [{ "PutRequest": { "Item": item } }] } }),
        ),
        ("TransactWriteItems", json!({ "TransactItems": [{ "Delete": { "Key": item } }] })),
        ("UpdateItem", json!({ "AttributeUpdates": { "a": { "Value": wrong } } })),
        ("Scan", json!({ "ScanFilter": { "a": { "AttributeValueList": [wrong] } } })),
        ("Scan", json!({ "ExpressionAttributeNames": { "#a": 1 } })),
        ("BatchExecuteStatement", json!({ "Statements": statements })),
    ] {
        assert_eq!(Script::new(operation, &body).error().1, "SerializationException", "{body}");
    }
}

#[test]
fn no_path_leads_into_a_key_attribute() {
    let read =
        json!({ "TableName": "things", "Key": key(1), "ProjectionExpression": "a.pk, sk[0]" });
    let batch = json!({ "Keys": [key(1)], "ProjectionExpression": "sk.a" });
    for (operation, body) in [
        ("GetItem", read.clone()),
        ("BatchGetItem", json!({ "RequestItems": { "things": batch } })),
        ("TransactGetItems", json!({ "TransactItems": [{ "Get": read }] })),
        ("Scan", json!({ "TableName": "things", "FilterExpression": "sk.a = b" })),
        (
            "UpdateItem",
            json!({ "TableName": "things", "Key": key(1), "UpdateExpression": "SET a = sk.a" }),
        ),
    ] {
        let (_, response) = Script::new(operation, &body).response();
        assert!(response.to_string().contains("are not allowed: Key: sk"), "{response}");
    }
}

#[test]
fn a_query_needs_a_positive_limit_and_tagging_a_tag() {
    Script::new("Query", &json!({ "TableName": "things", "Limit": 0 }))
        .assert_invalid("Value at 'Limit' failed");
    let arn = "arn:aws:dynamodb:eu-west-1:000000000000:table/things";
    Script::new("TagResource", &json!({ "ResourceArn": arn, "Tags": [] }))
        .assert_invalid("at least one tag");
}

#[test]
fn zero_is_rejected_with_an_exponent_that_no_other_number_may_have() {
    let is_valid = |text| crate::json::number(text).is_ok();
    assert_eq!(["0", "0e125", "-0.0E-130", "10e-131"].map(is_valid), [true; 4]);
    assert_eq!(["0e1000", "0E-131"].map(is_valid), [false; 2]);
}
