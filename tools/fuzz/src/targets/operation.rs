//! JSON requests of the DynamoDB API. Input: the operation's place in `REQUESTS` (1 byte), then the body.

use std::sync::Arc;

use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest, ArchivedVerb};
use forebay_core::message::{ArchivedPutRequest, ArchivedUpdateRequest, Kind};
use forebay_core::table::{KeySchema, KeyType, TableRecord, TableStatus};
use forebay_dynamodb::http::Request;
use forebay_dynamodb::{Call, Completion, NativeRequest, Options, Placement, Step, Task};
use forebay_net::frame::Frame;

/// A valid request of each operation that has parameters of its own. `KEY` stands for key attributes.
const REQUESTS: [(&str, &str); 21] = [
    (
        "PutItem",
        r#"{"TableName":"abc","Item":{KEY,"m":{"M":{"z":{"L":[{"NULL":true},{"BOOL":false}]},"a":{"B":"AA=="}}},"s":{"SS":["b","\u00e9"]},"n":{"NS":["2","-1e3"]},"b":{"BS":["AQ==",""]}}}"#,
    ),
    (
        "GetItem",
        r#"{"TableName":"arn:aws:dynamodb:r:000000000000:table/abc","Key":{KEY},"AttributesToGet":["a"],"ConsistentRead":true}"#,
    ),
    (
        "DeleteItem",
        r#"{"TableName":"abc","Key":{KEY},"Expected":{"a":{"Exists":false},"b":{"Value":{"N":"1"}}},"ConditionalOperator":"OR"}"#,
    ),
    (
        "UpdateItem",
        r#"{"TableName":"abc","Key":{KEY},"AttributeUpdates":{"a":{"Action":"ADD","Value":{"L":[]}}},"ReturnValues":"ALL_NEW"}"#,
    ),
    (
        "Query",
        r#"{"TableName":"abc","KeyConditions":{"p":{"ComparisonOperator":"EQ","AttributeValueList":[{"S":"a"}]}},"ExclusiveStartKey":{KEY},"Limit":1}"#,
    ),
    (
        "Scan",
        r#"{"TableName":"abc","Segment":1,"TotalSegments":2,"ScanFilter":{"a":{"ComparisonOperator":"BETWEEN","AttributeValueList":[{"N":"1"},{"N":"2"}]}}}"#,
    ),
    (
        "BatchGetItem",
        r##"{"RequestItems":{"abc":{"Keys":[{KEY}],"ProjectionExpression":"#a","ExpressionAttributeNames":{"#a":"b"}}}}"##,
    ),
    (
        "BatchWriteItem",
        r#"{"RequestItems":{"abc":[{"PutRequest":{"Item":{KEY}}}]},"ReturnConsumedCapacity":"TOTAL"}"#,
    ),
    (
        "CreateTable",
        r#"{"TableName":"abc","KeySchema":[{"AttributeName":"p","KeyType":"HASH"}],"AttributeDefinitions":[{"AttributeName":"p","AttributeType":"S"}],"BillingMode":"PAY_PER_REQUEST","Tags":[{"Key":"k","Value":""}]}"#,
    ),
    (
        "UpdateTable",
        r#"{"TableName":"abc","ProvisionedThroughput":{"ReadCapacityUnits":1,"WriteCapacityUnits":1}}"#,
    ),
    ("ListTables", r#"{"ExclusiveStartTableName":"abc","Limit":100}"#),
    ("UntagResource", r#"{"ResourceArn":"arn:aws:dynamodb:r:1:table/abc","TagKeys":["k"]}"#),
    (
        "UpdateContinuousBackups",
        r#"{"TableName":"abc","PointInTimeRecoverySpecification":{"PointInTimeRecoveryEnabled":true,"RecoveryPeriodInDays":35}}"#,
    ),
    (
        "ListBackups",
        r#"{"TableName":"abc","Limit":1,"TimeRangeLowerBound":1.5e9,"ExclusiveStartBackupArn":"arn:aws:dynamodb:r:1:table/abc/backup/1-a"}"#,
    ),
    ("CreateBackup", r#"{"TableName":"abc","BackupName":"daily"}"#),
    (
        "RestoreTableToPointInTime",
        r#"{"SourceTableName":"abc","TargetTableName":"def","RestoreDateTime":1.5e9,"BillingModeOverride":"PAY_PER_REQUEST"}"#,
    ),
    (
        "DynamoDBStreams_20120810.GetShardIterator",
        r#"{"StreamArn":"arn:aws:dynamodb:r:1:table/abc/stream/1","ShardId":"shardId-00000001767268800000-0000000a","ShardIteratorType":"AT_SEQUENCE_NUMBER","SequenceNumber":"100001767268800000000"}"#,
    ),
    (
        "DynamoDBStreams_20120810.GetRecords",
        r#"{"ShardIterator":"eyJ0YWJsZSI6ImFiYyIsInRhYmxlX2lkcyI6WzEsMV0sInZpZXciOiJLZXlzT25seSIsInNoYXJkIjp7Im9wZW5lZF9taWNyb3MiOjEsImdyb3VwIjoxfSwiaXNzdWVkX21pY3JvcyI6MH0","Limit":1}"#,
    ),
    (
        "TransactWriteItems",
        r#"{"TransactItems":[{"Update":{"TableName":"abc","Key":{KEY},"UpdateExpression":"ADD n :n","ExpressionAttributeValues":{":n":{"N":"1"}}}},{"ConditionCheck":{"TableName":"def","Key":{"p":{"S":"b"},"r":{"N":"2"}},"ConditionExpression":"attribute_exists(p)","ReturnValuesOnConditionCheckFailure":"ALL_OLD"}},{"Put":{"TableName":"abc","Item":{"p":{"S":"c"},"r":{"N":"3"}}}}],"ClientRequestToken":"t"}"#,
    ),
    (
        "TransactGetItems",
        r#"{"TransactItems":[{"Get":{"TableName":"abc","Key":{KEY},"ProjectionExpression":"a.b"}}],"ReturnConsumedCapacity":"INDEXES"}"#,
    ),
    (
        "ExecuteTransaction",
        r#"{"TransactStatements":[{"Statement":"UPDATE abc SET n = n + ? WHERE p = 'a' AND r = 1","Parameters":[{"N":"1"}]},{"Statement":"EXISTS(SELECT * FROM abc WHERE p = 'b' AND r = 1 AND n > 0)"}]}"#,
    ),
];
pub(super) const KEY: &str = r#""p":{"S":"a"},"r":{"N":"1"}"#;

/// A request is rejected with status 400, or becomes native requests that a shard accepts.
pub fn run(data: &[u8]) {
    let Some((place, body)) = data.split_first() else { return };
    translate(REQUESTS[usize::from(*place) % REQUESTS.len()].0, body);
}

/// Runs a call up to its first native requests, and checks them. False if the request is rejected.
pub(super) fn translate(operation: &str, body: &[u8]) -> bool {
    let table = Arc::new(TableRecord {
        id: TableId(1),
        name: "abc".to_owned(),
        schema: KeySchema::partition_only("p", KeyType::S).with_sort("r", KeyType::N),
        hash_seed: [0; 16],
        status: TableStatus::Active,
        created_unix_millis: 0,
        founded: true,
        capacity: None,
    });
    let request = Request::unsigned(operation, body);
    let response = Call::new(request, Options::default()).map(|mut call| {
        let mut step = call.begin();
        loop {
            let tasks = match std::mem::replace(&mut step, Step::Wait) {
                Step::Submit(tasks) => tasks,
                Step::Respond(response) => return Some(response),
                Step::Wait => return None,
            };
            for (index, task) in tasks.iter().enumerate() {
                match task {
                    Task::Send(request) => check(request),
                    Task::FindPartition { .. } => {
                        step = call.complete(index, Completion::Partition(None));
                    }
                    Task::Locate(keys) => {
                        let partitions = vec![None; keys.len()];
                        let placement = Placement { partitions, unix_micros: 1, random: 1 };
                        step = call.complete(index, Completion::Located(placement));
                    }
                    _ => step = call.complete(index, Completion::Table(Arc::clone(&table))),
                }
            }
        }
    });
    // A batch reports invalid statements with status 200, and a SELECT may have no key to read.
    let is_valid = |status| status == 200 && operation.ends_with("Statement");
    let rejection = response.unwrap_or_else(Some).filter(|response| !is_valid(response.status));
    rejection.inspect(|response| assert_eq!(response.status, 400)).is_none()
}

fn check(request: &NativeRequest) {
    let NativeRequest { kind, version, payload, .. } = request;
    let frame = Frame {
        kind: *kind as u16,
        message_version: *version,
        correlation: 1,
        payload,
        frame_bytes: 0,
    };
    match kind {
        Kind::Put => {
            let put = frame.message::<ArchivedPutRequest<'_>>().expect("an archive");
            ItemRef::validate_new(&put.item).expect("a canonical item");
            put.condition
                .iter()
                .for_each(|condition| condition.check().expect("a valid condition"));
        }
        Kind::Update => {
            let update = frame.message::<ArchivedUpdateRequest<'_>>().expect("an archive");
            ItemRef::validate_new(&update.key).expect("a canonical key");
            update.update.check(&["p", "r"]).expect("a valid update");
        }
        Kind::Transact => {
            let request = frame.message::<ArchivedTransactRequest>().expect("an archive");
            let ArchivedStep::Decide(decide) = &request.step else { return };
            for action in decide.actions.iter().map(|numbered| &numbered.1) {
                ItemRef::validate_new(&action.item).expect("a canonical item or key");
                action.condition.iter().for_each(|it| it.check().expect("a valid condition"));
                if let ArchivedVerb::Update(update) = &action.verb {
                    update.check(&["p", "r"]).expect("a valid update");
                }
            }
        }
        _ => {}
    }
}

/// The valid requests.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let seed = |((operation, body), place): (&(&str, &str), u8)| {
        let body = body.replace("{KEY", &format!("{{{KEY}"));
        assert!(translate(operation, body.as_bytes()), "{body}");
        [&[place], body.as_bytes()].concat()
    };
    REQUESTS.iter().zip(0..).map(seed).collect()
}
