//! What DynamoDB accepts, rejects and describes in the operations that manage tables.

use forebay_core::admission::Capacity;
use forebay_core::derived::stream::label;
use forebay_core::message::AdminReply;
use forebay_core::table::{Index, StreamView, TableSettings};

use super::indexes::{change, create, index, pending, ready, stored, units, with_index};
use super::replies::{settings, totals};
use super::*;

const ARN: &str = "arn:aws:dynamodb:us-east-1:000000000000:table/things";

fn described(current: &TableSettings) -> Value {
    let mut script = change("DescribeTable", current, &json!({}));
    script.reply(0, totals(0, 0, None, None)).response().1["Table"].take()
}

/// A call whose ARN has been checked against the table's replicas.
fn by_arn(operation: &str, body: &Value) -> Script {
    let mut script = Script::new(operation, body);
    script.reply(0, settings(&TableSettings::default()));
    script
}

fn admin(answer: &Value) -> NativeReply {
    reply(&AdminReply { answer: answer.to_string().as_bytes() })
}

fn policy_is(policy: &Value) -> NativeReply {
    admin(&json!({ "access": { "resource_policy": policy } }))
}

#[test]
fn a_table_that_was_never_on_demand_has_no_summaries_of_its_billing_mode() {
    let capacity = Capacity::Provisioned { read_units: 5, write_units: 5 };
    let provisioned =
        TableSettings { declared_capacity: Some(capacity), ..TableSettings::default() };
    assert_eq!(described(&provisioned).get("BillingModeSummary"), None);
    let on_demand = TableSettings::default();
    assert_eq!(
        described(&on_demand)["TableThroughputModeSummary"]["TableThroughputMode"],
        "PAY_PER_REQUEST"
    );
}

#[test]
fn the_older_name_of_the_billing_mode_is_accepted() {
    let script = create(&json!({ "BillingMode": null, "TableThroughputMode": "PAY_PER_REQUEST" }));
    assert_eq!(stored(&script).declared_capacity, Some(Capacity::OnDemand));
}

#[test]
fn requests_that_contradict_or_repeat_themselves_are_invalid() {
    let tag = json!({ "Key": "team", "Value": "a" });
    let attribute = json!({ "AttributeName": "a", "AttributeType": "S" });
    let disabling = json!({ "PointInTimeRecoveryEnabled": false, "RecoveryPeriodInDays": 3 });
    for (operation, request, words) in [
        (
            "TagResource",
            json!({ "ResourceArn": ARN, "Tags": [tag, tag] }),
            "Duplicate Tag Key found team",
        ),
        (
            "UpdateTable",
            json!({ "TableName": "things", "AttributeDefinitions": [attribute, attribute] }),
            "Attribute Name is duplicated: a",
        ),
        (
            "UpdateContinuousBackups",
            json!({ "TableName": "things", "PointInTimeRecoverySpecification": disabling }),
            "RecoveryPeriodInDays",
        ),
        (
            "ListBackups",
            json!({ "TimeRangeLowerBound": 9, "TimeRangeUpperBound": 8 }),
            "TimeRangeLowerBound",
        ),
        ("DynamoDBStreams_20120810.ListStreams", json!({ "TableName": ARN }), "TableName must be"),
    ] {
        Script::new(operation, &request).assert_invalid(words);
    }
}

#[test]
fn absurd_units_are_invalid_and_an_indexes_current_units_are_no_change() {
    let provision =
        |count| create(&json!({ "BillingMode": null, "ProvisionedThroughput": units(count) }));
    assert_eq!(provision(1_000_000_000_000).error().1, "LimitExceededException");
    provision(1_000_000_000_001).assert_invalid("out of bounds");
    let declared_capacity = Some(Capacity::Provisioned { read_units: 5, write_units: 5 });
    let current = TableSettings {
        declared_capacity,
        ..with_index(Index { declared_capacity, ..index(false) })
    };
    let update = json!({ "Update": { "IndexName": "by-age", "ProvisionedThroughput": units(5) } });
    change("UpdateTable", &current, &json!({ "GlobalSecondaryIndexUpdates": [update] }))
        .assert_invalid("for the index by-age will not change");
}

#[test]
fn a_stream_has_tags_of_its_own() {
    let mut current = TableSettings::default();
    current.features.stream_view = Some(StreamView::KeysOnly);
    let mut current = ready(pending(current));
    let stream = format!("{ARN}/stream/{}", label(current.feature_state.streams[0].created));
    let call = |current: &TableSettings, operation, arn: &str, more: Value| {
        let mut script = by_arn(operation, &merged(json!({ "ResourceArn": arn }), &more));
        script.reply(0, settings(current));
        script
    };
    for arn in [ARN, &stream] {
        let tags = json!({ "Tags": [{ "Key": "of", "Value": arn }] });
        current.tags = stored(&call(&current, "TagResource", arn, tags)).tags;
    }
    let tags = |current: &TableSettings, arn| {
        call(current, "ListTagsOfResource", arn, json!({})).response().1
    };
    for arn in [ARN, &stream] {
        assert_eq!(tags(&current, arn), json!({ "Tags": [{ "Key": "of", "Value": arn }] }));
    }
    current.tags =
        stored(&call(&current, "UntagResource", &stream, json!({ "TagKeys": ["of"] }))).tags;
    assert_eq!(Vec::from_iter(current.tags.values()), [ARN]);
    let unknown = format!("{ARN}/stream/2001-01-01T00:00:00.000");
    assert_eq!(
        call(&current, "ListTagsOfResource", &unknown, json!({})).error().1,
        "ResourceNotFoundException"
    );
}

#[test]
fn a_new_policy_is_not_public_and_has_only_actions_of_its_resource() {
    let put = |arn: &str, more: Value| {
        let statement = json!({ "Effect": "Allow", "Principal": { "AWS": "000000000000" }, "Action": "*", "Resource": "*" });
        let policy = json!({ "Statement": merged(statement, &more) }).to_string();
        Script::new("PutResourcePolicy", &json!({ "ResourceArn": arn, "Policy": policy }))
    };
    let anyone_if = |operator: &str| json!({ "Principal": "*", "Condition": { operator: { "aws:username": "ada" } } });
    let stream = format!("{ARN}/stream/2001-01-01T00:00:00.000");
    put(ARN, json!({ "Principal": { "AWS": ["*"] } })).assert_invalid("unbounded access");
    put(ARN, anyone_if("StringNotEquals")).assert_invalid("unbounded access");
    put(ARN, json!({ "Action": "s3:GetObject" }))
        .assert_invalid("s3:GetObject does not apply to a table");
    put(&stream, json!({ "Action": "dynamodb:Query" }))
        .assert_invalid("does not apply to a stream");
    put(ARN, anyone_if("StringEquals")).sent();
    put(ARN, json!({ "Principal": "*", "Effect": "Deny", "Action": "dynamodb:Scan" })).sent();
    put(&stream, json!({ "Action": "dynamodb:GetRecords" })).sent();
}

#[test]
fn a_stored_policy_is_returned_in_a_normal_form_even_if_it_would_now_be_refused() {
    let text = r#"{ "Statement": {"Resource": ["*"], "Action": ["dynamodb:Scan", "s3:*"], "Principal": "*", "Effect": "Allow"} }"#;
    let mut script = by_arn("GetResourcePolicy", &json!({ "ResourceArn": ARN }));
    assert_eq!(
        script.reply(0, policy_is(&json!([text, 7]))).response().1["Policy"],
        r#"{"Version":"2008-10-17","Statement":[{"Effect":"Allow","Principal":"*","Action":["dynamodb:Scan","s3:*"],"Resource":"*"}]}"#
    );
}

#[test]
fn deleting_a_policy_that_is_expected_to_be_absent_succeeds_only_if_it_is() {
    let delete = || {
        by_arn(
            "DeleteResourcePolicy",
            &json!({ "ResourceArn": ARN, "ExpectedRevisionId": "NO_POLICY" }),
        )
    };
    assert_eq!(delete().reply(0, policy_is(&json!(null))).response(), (200, json!({})));
    let (_, name, message) = delete().reply(0, policy_is(&json!(["{}", 7]))).error();
    assert!(
        name == "PolicyNotFoundException" && message.ends_with("has revision id 7."),
        "{message}"
    );
}

#[test]
fn a_restore_onto_a_taken_name_says_whether_that_table_is_complete_and_names_no_node() {
    let request = json!({ "SourceTableName": "source", "TargetTableName": "things", "UseLatestRestorableTime": true });
    let error = json!({ "fault": "table_exists", "message": "10.0.0.1:4700 rejected the request" });
    let restore = forebay_core::table::Restore {
        source_table: "source".to_owned(),
        backup: None,
        unix_millis: 1,
        job: Some("{}".to_owned()),
    };
    for (restore, exception, message) in [
        (None, "TableAlreadyExistsException", "Table already exists: things"),
        (Some(restore), "TableInUseException", "Table is in the process of being created: things"),
    ] {
        let mut script = Script::new("RestoreTableToPointInTime", &request);
        script.reply(0, admin(&json!({ "backup": { "Err": error } })));
        script.reply(0, settings(&TableSettings { restore, ..TableSettings::default() }));
        assert_eq!(script.error(), (400, exception.to_owned(), message.to_owned()));
    }
}
