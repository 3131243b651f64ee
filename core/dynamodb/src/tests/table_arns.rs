//! Tables that a request names by their ARNs.

use forebay_core::global::Replicas;
use forebay_core::message::{Kind, WriteReply};
use forebay_core::table::TableSettings;

use super::replies::settings;
use super::*;

const HERE: &str = "arn:aws:dynamodb:north:123456789012:table/things";
const THERE: &str = "arn:aws:dynamodb:south:123456789012:table/things";

/// A call that is signed for the region `north`.
fn in_north(operation: &str, body: &Value) -> Script {
    let unsigned = Request::unsigned(operation, body.to_string().as_bytes());
    let request = Request { region: Some("north".to_owned()), ..unsigned };
    Script::of_call(Call::new(request, Options::default()))
}

fn put(table: &str) -> Value {
    json!({ "TableName": table, "Item": key(1), "ReturnConsumedCapacity": "TOTAL" })
}

#[test]
fn an_arn_of_another_region_is_refused_whether_or_not_the_table_exists() {
    let batch = json!({ "RequestItems": { THERE: [{ "DeleteRequest": { "Key": key(1) } }] } });
    let writes = json!([{ "Put": put(HERE) }, { "Put": put(THERE) }]);
    for (operation, body, words) in [
        ("PutItem", put(THERE), "constraint: Invalid AWS region"),
        ("BatchWriteItem", batch, "Valid resource name or resource arn must be given"),
        ("TransactWriteItems", json!({ "TransactItems": writes }), "2.member.put.tableName"),
        ("DeleteTable", json!({ "TableName": THERE }), "Invalid AWS region in 'arn:"),
        ("ListTagsOfResource", json!({ "ResourceArn": THERE }), "Invalid AWS region"),
    ] {
        for described in [settings(&TableSettings::default()), error(ErrorCode::UnknownTable, "")] {
            let mut script = in_north(operation, &body);
            assert_eq!(script.sent().kind, Kind::DescribeSettings);
            script.reply(0, described).assert_invalid(words);
        }
    }
}

#[test]
fn a_global_table_takes_the_arn_of_a_replica_but_of_no_other_region() {
    let with_replica = |region| {
        let mut global = TableSettings::default();
        global.feature_state.replicas = Some(Replicas::first(1, region, 1));
        let mut script = in_north("PutItem", &put(THERE));
        script.reply(0, settings(&global));
        script
    };
    assert_eq!(with_replica("south").sent().kind, Kind::Put);
    with_replica("east").assert_invalid("Invalid AWS region");
}

#[test]
fn consumed_capacity_repeats_the_arn() {
    let mut script = in_north("PutItem", &put(HERE));
    let (_, body) = script.reply(0, reply(&WriteReply { attributes: None })).response();
    assert_eq!(body["ConsumedCapacity"]["TableName"], HERE);
}

#[test]
fn the_error_for_a_malformed_arn_names_its_field() {
    for (valid, invalid, words) in [
        (":aws:", ":aws-cn:", "Invalid AWS partition"),
        ("dynamodb", "sqs", "Invalid vendor code"),
        ("123456789012", "1", "Invalid subscriber ID"),
        ("table/", "view/", "Invalid resource type"),
        ("things", "things/index/by-age", "Valid ARN format is"),
        ("things", "t", "Table name of ARN must have length greater"),
    ] {
        in_north("PutItem", &put(&HERE.replace(valid, invalid))).assert_invalid(words);
    }
    Script::new("PutItem", &put("arn:aws-cn:dynamodb:cn-north-1:123456789012:table/things")).sent();
}
