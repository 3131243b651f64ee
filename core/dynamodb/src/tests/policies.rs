//! What each operation asks of policies.

use forebay_core::message::{AdminReply, Kind};
use forebay_core::table::{Index, Projected};

use super::*;
use crate::auth::{
    AccessAnswer, AccessKey, Change, Directory, Document, Entry, Grants, NamedPolicy, Owner,
    Resource, ResourcePolicy, Rights,
};

pub(super) const THINGS: &str = "arn:aws:dynamodb:us-west-2:000000000000:table/things";

pub(super) fn document(statements: Value) -> Document {
    let text = json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    Document {
        has_deny: text.contains("Deny"),
        text,
        principals: [("user/app".into(), app(&[]).info.id)].into(),
    }
}

pub(super) fn policy(statements: Value) -> Entry {
    Entry::Policy(NamedPolicy { id: 1, name: "p".to_owned(), document: document(statements) })
}

pub(super) fn attached() -> Grants {
    Grants { policies: vec!["p".to_owned()], tags: [("Tenant".into(), "a".into())].into() }
}

/// A key with the right to read these tables.
pub(super) fn app(tables: &[&str]) -> AccessKey {
    let rights =
        Rights { read: tables.iter().map(|it| it.to_string()).collect(), ..Rights::default() };
    AccessKey::generate("app".to_owned(), rights, 0, || 1)
}

pub(super) fn change(revision: u64, entry: Entry) -> Change {
    Change { name: entry.name(), revision, entry: Some(Arc::new(entry)) }
}

pub(super) fn on_things(statements: Value) -> Entry {
    let resource = Resource { table: "things".to_owned(), is_stream: false };
    Entry::Resource(ResourcePolicy {
        resource,
        owner: Owner::Table(1),
        document: document(statements),
        revision_id: 1,
    })
}

pub(super) fn directory(entries: impl IntoIterator<Item = Entry>) -> Directory {
    let mut directory = Directory::default();
    directory.apply(Vec::from_iter(entries.into_iter().map(|it| change(0, it))).iter());
    directory
}

pub(super) fn allowing(condition: Value) -> Directory {
    let resources = [THINGS.to_owned(), format!("{THINGS}/*")];
    let statement = json!({ "Effect": "Allow", "Action": "dynamodb:*", "Resource": resources, "Condition": condition });
    directory([policy(statement), Entry::Key(app(&[]), attached())])
}

pub(super) fn begin(
    directory: &Directory,
    operation: &str,
    body: &Value,
    found: Option<TableRecord>,
) -> Script {
    let request = Request::unsigned(operation, body.to_string().as_bytes());
    let (step, call) =
        match Call::signed(request, Options::default(), directory.key("app").unwrap()) {
            Ok(mut call) => (call.begin(), Some(call)),
            Err(response) => (Step::Respond(response), None),
        };
    let index = Index { projected: Projected::All, ..indexes::index(false) };
    let derived = Derived { table: 1, created: 1, index: Some(index), is_ready: true };
    let mut script =
        Script { call, step, tables: [found.clone(), found], derived: Some((table(9), derived)) };
    script.resolve();
    script
}

/// The denial's message. None if the call sends its requests.
#[track_caller]
pub(super) fn denial(directory: &Directory, operation: &str, body: &Value) -> Option<String> {
    let script = begin(directory, operation, body, Some(table(1)));
    matches!(script.step, Step::Respond(_)).then(|| {
        let Step::Respond(response) = &script.step else { unreachable!() };
        assert!(response.denial.is_some(), "the audit log misses {operation} {body}");
        let (_, json) = script.response();
        let of_statement = [&json["Responses"][0]["Error"], &json["CancellationReasons"][0]];
        if let Some(error) = of_statement.iter().find(|it| it["Code"] == "AccessDenied") {
            return error["Message"].to_string();
        }
        let (_, name, message) = script.error();
        assert_eq!(name, "AccessDeniedException", "{operation} {body}: {message}");
        message
    })
}

/// Every way to name a partition key and an attribute. No request returns an attribute that it does not name.
fn requests(pk: &str, name: &str) -> Vec<(&'static str, Value)> {
    let key = json!({ "pk": { "S": pk }, "sk": { "N": "1" } });
    let (own, one) = (super::key(2), json!({ "N": "1" }));
    let with = |more: Value| merged(json!({ "TableName": "things" }), &more);
    let keyed = |more: Value| merged(with(json!({ "Key": key })), &more);
    let item = merged(key.clone(), &json!({ name: one }));
    let exists = format!("attribute_exists({name}.deep)");
    let by_key = |more: Value| {
        merged(
            with(
                json!({ "KeyConditionExpression": "pk = :k", "ExpressionAttributeValues": { ":k": { "S": pk } } }),
            ),
            &more,
        )
    };
    let legacy_key =
        json!({ "pk": { "ComparisonOperator": "EQ", "AttributeValueList": [{ "S": pk }] } });
    let mut all = vec![
        (
            "GetItem",
            keyed(
                json!({ "ProjectionExpression": "#n[0]", "ExpressionAttributeNames": { "#n": name } }),
            ),
        ),
        ("GetItem", keyed(json!({ "AttributesToGet": [name] }))),
        ("PutItem", with(json!({ "Item": item }))),
        ("PutItem", with(json!({ "Item": key, "Expected": { name: { "Exists": false } } }))),
        ("DeleteItem", keyed(json!({ "ConditionExpression": exists }))),
        (
            "UpdateItem",
            keyed(
                json!({ "UpdateExpression": format!("REMOVE {name}"), "ReturnValues": "UPDATED_OLD" }),
            ),
        ),
        ("UpdateItem", keyed(json!({ "UpdateExpression": format!("SET age = {name}") }))),
        (
            "UpdateItem",
            keyed(
                json!({ "UpdateExpression": format!("SET age = age + if_not_exists({name}, age)") }),
            ),
        ),
        ("UpdateItem", keyed(json!({ "AttributeUpdates": { name: { "Action": "DELETE" } } }))),
        ("Query", by_key(json!({ "ProjectionExpression": name }))),
        (
            "Query",
            by_key(json!({ "Select": "COUNT", "FilterExpression": format!("size({name}) > age") })),
        ),
        (
            "Query",
            with(
                json!({ "KeyConditions": legacy_key, "Select": "COUNT", "QueryFilter": { name: { "ComparisonOperator": "NULL" } } }),
            ),
        ),
        (
            "Query",
            by_key(
                json!({ "IndexName": "by-age", "KeyConditionExpression": "team = :k", "ProjectionExpression": name }),
            ),
        ),
        (
            "BatchGetItem",
            json!({ "RequestItems": { "things": { "Keys": [own, key], "ProjectionExpression": name } } }),
        ),
        (
            "BatchWriteItem",
            json!({ "RequestItems": { "things": [{ "DeleteRequest": { "Key": own } }, { "PutRequest": { "Item": item } }] } }),
        ),
        (
            "TransactGetItems",
            json!({ "TransactItems": [{ "Get": keyed(json!({ "ProjectionExpression": name })) }] }),
        ),
    ];
    for member in [
        json!({ "ConditionCheck": keyed(json!({ "ConditionExpression": exists })) }),
        json!({ "Delete": keyed(json!({ "ConditionExpression": exists })) }),
        json!({ "Update": keyed(json!({ "UpdateExpression": format!("SET age = {name}") })) }),
        json!({ "Put": with(json!({ "Item": item })) }),
    ] {
        all.push((
            "TransactWriteItems",
            json!({ "TransactItems": [{ "Delete": with(json!({ "Key": own })) }, member] }),
        ));
    }
    let one_item = format!("WHERE pk = '{pk}' AND sk = 1");
    for text in [
        format!("SELECT {name} FROM things {one_item}"),
        format!("INSERT INTO things VALUE {{'pk': '{pk}', 'sk': 1, '{name}': 1}}"),
        format!("UPDATE things SET age = {name} {one_item}"),
        format!("UPDATE things REMOVE {name} {one_item}"),
        format!("DELETE FROM things {one_item} AND {name} = 1"),
    ] {
        let statement = json!({ "Statement": text });
        all.push(("BatchExecuteStatement", json!({ "Statements": [statement] })));
        all.push(("ExecuteTransaction", json!({ "TransactStatements": [statement] })));
        all.push(("ExecuteStatement", statement));
    }
    let check = format!("EXISTS(SELECT * FROM things {one_item} AND {name} = 1)");
    all.push(("ExecuteTransaction", json!({ "TransactStatements": [{ "Statement": check }] })));
    for text in [
        format!("SELECT age FROM things WHERE pk IN ['a', '{pk}'] AND {name} = 1"),
        format!("SELECT {name} FROM things WHERE pk = 'a' AND sk = 5 OR pk = '{pk}'"),
        format!("SELECT {name} FROM things.\"by-age\" WHERE team = '{pk}'"),
    ] {
        all.push(("ExecuteStatement", json!({ "Statement": text })));
    }
    all
}

fn own_keys() -> Value {
    json!({ "ForAllValues:StringEquals": { "dynamodb:LeadingKeys": "${aws:PrincipalTag/tenant}" } })
}

fn some_attributes() -> Value {
    json!({ "ForAllValues:StringEquals": { "dynamodb:Attributes": ["pk", "sk", "team", "age", "shown"] } })
}

#[test]
fn conditions_hold_for_every_way_to_name_a_key_or_an_attribute() {
    let (by_key, by_attribute) = (allowing(own_keys()), allowing(some_attributes()));
    for (pk, name) in [("a", "shown"), ("b", "shown"), ("a", "secret")] {
        for (operation, body) in requests(pk, name) {
            assert_eq!(
                denial(&by_key, operation, &body).is_none(),
                pk == "a",
                "{operation} {body}"
            );
            assert_eq!(
                denial(&by_attribute, operation, &body).is_none(),
                name == "shown",
                "{operation} {body}"
            );
        }
    }
}

#[test]
fn conditions_hold_for_what_a_request_returns_without_naming_it() {
    let with = |more: Value| merged(json!({ "TableName": "things" }), &more);
    let statement = |text: &str| ("ExecuteStatement", json!({ "Statement": text }));
    let on_failure = with(
        json!({ "Key": key(1), "ConditionExpression": "age = shown", "ReturnValuesOnConditionCheckFailure": "ALL_OLD" }),
    );
    let query = with(
        json!({ "KeyConditionExpression": "pk = :k", "ExpressionAttributeValues": { ":k": { "S": "a" } } }),
    );
    // AWS's examples confine what is returned with these two keys.
    let by_parameters = json!({ "StringEqualsIfExists": { "dynamodb:Select": "SPECIFIC_ATTRIBUTES", "dynamodb:ReturnValues": ["NONE", "UPDATED_NEW"] } });
    for (operation, body) in [
        ("GetItem", with(json!({ "Key": key(1) }))),
        ("BatchGetItem", json!({ "RequestItems": { "things": { "Keys": [key(1)] } } })),
        (
            "TransactGetItems",
            json!({ "TransactItems": [{ "Get": with(json!({ "Key": key(1) })) }] }),
        ),
        (
            "Query",
            merged(
                query.clone(),
                &json!({ "IndexName": "by-age", "KeyConditionExpression": "team = :k" }),
            ),
        ),
        ("Query", query),
        ("DeleteItem", with(json!({ "Key": key(1), "ReturnValues": "ALL_OLD" }))),
        ("UpdateItem", with(json!({ "Key": key(1), "ReturnValues": "ALL_NEW" }))),
        ("UpdateItem", merged(on_failure.clone(), &json!({ "ReturnValues": "UPDATED_NEW" }))),
        ("TransactWriteItems", json!({ "TransactItems": [{ "ConditionCheck": on_failure }] })),
        statement("SELECT * FROM things WHERE pk = 'a'"),
        statement("SELECT * FROM things WHERE pk = 'a' AND sk = 1"),
        statement("DELETE FROM things WHERE pk = 'a' AND sk = 1 RETURNING ALL OLD *"),
    ] {
        assert_eq!(denial(&allowing(own_keys()), operation, &body), None);
        for condition in [some_attributes(), by_parameters.clone()] {
            assert!(denial(&allowing(condition), operation, &body).is_some(), "{operation} {body}");
        }
    }
    let stream = format!("{THINGS}/stream/2026-01-01T00:00:00.000");
    for (operation, body) in [
        ("Scan", with(json!({}))),
        statement("SELECT age FROM things WHERE pk = 'a' OR age = 1"),
        statement("SELECT age FROM things WHERE begins_with(pk, 'a')"),
        ("ExportTableToPointInTime", json!({ "TableArn": THINGS, "S3Bucket": "bucket" })),
        (
            "DynamoDBStreams_20120810.GetShardIterator",
            json!({ "StreamArn": stream, "ShardId": "s".repeat(30), "ShardIteratorType": "LATEST" }),
        ),
    ] {
        assert_eq!(denial(&allowing(json!({})), operation, &body), None);
        assert!(denial(&allowing(own_keys()), operation, &body).is_some(), "{operation} {body}");
    }
}

#[test]
fn members_have_their_own_actions_and_their_enclosing_operation() {
    let put = json!({ "TableName": "things", "Item": key(1) });
    let only_enclosed = allowing(
        json!({ "ForAnyValue:StringEquals": { "dynamodb:EnclosingOperation": ["TransactWriteItems"] } }),
    );
    let transaction = json!({ "TransactItems": [{ "Put": put }] });
    assert_eq!(denial(&only_enclosed, "TransactWriteItems", &transaction), None);
    let expected = "User: arn:aws:iam::000000000000:user/app is not authorized to perform: dynamodb:PutItem on resource: \
        arn:aws:dynamodb:us-east-1:000000000000:table/things because no identity-based policy allows the dynamodb:PutItem action";
    assert_eq!(denial(&only_enclosed, "PutItem", &put).unwrap(), expected);
    assert_eq!(
        denial(
            &allowing(json!({ "Null": { "dynamodb:EnclosingOperation": true } })),
            "TransactWriteItems",
            &transaction
        )
        .unwrap(),
        expected
    );
    let without_scans = allowing(json!({ "Bool": { "dynamodb:FullTableScan": false } }));
    for (text, is_allowed) in
        [("", false), ("WHERE pk = 'b'", true), ("WHERE pk = 'b' AND sk = 1", true)]
    {
        let body = json!({ "Statement": format!("SELECT * FROM things {text}") });
        assert_eq!(
            denial(&without_scans, "ExecuteStatement", &body).is_none(),
            is_allowed,
            "{text}"
        );
    }
}

#[test]
fn rights_identity_policies_and_resource_policies_combine() {
    let statement = |effect: &str| json!({ "Effect": effect, "Action": "dynamodb:GetItem", "Resource": THINGS });
    let of_table = |effect, principal: Value| {
        on_things(merged(statement(effect), &json!({ "Principal": { "AWS": principal } })))
    };
    let (own, plain) = (json!("arn:aws:iam::000000000000:user/app"), |tables| {
        Entry::Key(app(tables), Grants::default())
    });
    for (entries, expected) in [
        (
            vec![plain(&["things"]), of_table("Deny", json!("*"))],
            Some("explicit deny in a resource-based policy"),
        ),
        (vec![plain(&[]), of_table("Allow", own.clone())], None),
        (
            vec![plain(&[]), of_table("Allow", json!("000000000000"))],
            Some("no identity-based policy"),
        ),
        (vec![plain(&["things"]), of_table("Allow", json!("000000000000"))], None),
        (
            vec![
                Entry::Key(app(&["things"]), attached()),
                policy(statement("Deny")),
                of_table("Allow", own),
            ],
            Some("explicit deny in an identity-based"),
        ),
        // The key's policy is missing.
        (vec![Entry::Key(app(&["things"]), attached())], Some("explicit deny")),
    ] {
        let found = denial(
            &directory(entries),
            "GetItem",
            &json!({ "TableName": "things", "Key": key(1) }),
        );
        assert!(
            found
                .as_ref()
                .zip(expected)
                .map_or(found.is_some() == expected.is_some(), |(it, words)| it.contains(words)),
            "{found:?}"
        );
    }
}

#[test]
fn only_a_caller_who_could_be_allowed_learns_of_a_missing_table_or_a_wrong_key() {
    let tenant = allowing(own_keys());
    for (name, key, found, expected) in [
        ("things", key(1), None, "ResourceNotFoundException"),
        ("things", json!({ "other": { "S": "a" } }), Some(table(1)), "ValidationException"),
        ("others", key(1), None, "AccessDeniedException"),
        ("others", json!({ "other": { "S": "a" } }), Some(table(1)), "AccessDeniedException"),
    ] {
        assert_eq!(
            begin(&tenant, "GetItem", &json!({ "TableName": name, "Key": key }), found).error().1,
            expected
        );
    }
}

#[test]
fn a_resource_policy_needs_all_rights_and_must_not_lock_its_author_out() {
    let text = |effect: &str| {
        let principal = json!({ "AWS": if effect == "Allow" { "000000000000" } else { "*" } });
        document(
            json!({ "Effect": effect, "Principal": principal, "Action": "*", "Resource": "*" }),
        )
        .text
    };
    let with_rights = |[read, write, admin]: [&str; 3]| {
        let mut key = app(&[read]);
        (key.info.rights.write, key.info.rights.admin) =
            (vec![write.to_owned()], vec![admin.to_owned()]);
        directory([Entry::Key(key, Grants::default())])
    };
    let (put, all) =
        (|effect| json!({ "ResourceArn": THINGS, "Policy": text(effect) }), with_rights(["*"; 3]));
    let create = json!({
        "TableName": "things", "BillingMode": "PAY_PER_REQUEST", "ResourcePolicy": text("Allow"),
        "KeySchema": [{ "AttributeName": "k", "KeyType": "HASH" }], "AttributeDefinitions": [{ "AttributeName": "k", "AttributeType": "S" }],
    });
    for (operation, body) in [
        ("PutResourcePolicy", put("Allow")),
        ("DeleteResourcePolicy", json!({ "ResourceArn": THINGS })),
        ("CreateTable", create),
    ] {
        assert_eq!(denial(&all, operation, &body), None);
        assert_eq!(denial(&allowing(json!({})), operation, &body), None);
        for rights in [["x", "*", "*"], ["*", "x", "*"], ["*", "*", "x"]] {
            assert!(
                denial(&with_rights(rights), operation, &body).is_some(),
                "{operation} {rights:?}"
            );
        }
    }
    assert!(
        denial(&all, "PutResourcePolicy", &put("Deny"))
            .unwrap()
            .contains("ConfirmRemoveSelfResourceAccess")
    );
    assert_eq!(
        denial(
            &all,
            "PutResourcePolicy",
            &merged(put("Deny"), &json!({ "ConfirmRemoveSelfResourceAccess": true }))
        ),
        None
    );
}

#[test]
fn a_new_table_is_created_a_second_after_its_policy_is_stored() {
    let policy =
        document(json!({ "Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*" }))
            .text;
    let create = json!({
        "TableName": "things", "BillingMode": "PAY_PER_REQUEST", "ResourcePolicy": policy,
        "KeySchema": [{ "AttributeName": "k", "KeyType": "HASH" }],
        "AttributeDefinitions": [{ "AttributeName": "k", "AttributeType": "S" }],
    });
    let after = |answer: AccessAnswer| {
        let mut script = Script::new("CreateTable", &create);
        assert_eq!(script.sent().kind, Kind::Admin);
        let answer = json!({ "access": answer }).to_string();
        script.reply(0, reply(&AdminReply { answer: answer.as_bytes() }));
        script
    };
    assert_eq!(after(AccessAnswer::TableExists).error().1, "ResourceInUseException");
    let mut script = after(AccessAnswer::ResourcePolicy(Some((policy.clone(), 1))));
    assert!(
        matches!(&script.step, Step::Submit(it) if matches!(it[..], [Task::Sleep(1_000_000_000)]))
    );
    assert_eq!(script.complete(0, Completion::Slept).sent().kind, Kind::ConfigureTable);
}

#[test]
fn a_key_without_rights_lists_tables_only_with_an_allow() {
    let listing = json!({ "Effect": "Allow", "Action": "dynamodb:ListTables", "Resource": "*" });
    let plain = |tables| directory([Entry::Key(app(tables), Grants::default())]);
    for (directory, lists_tables, lists_streams) in [
        (plain(&["others"]), true, true),
        (plain(&[]), false, false),
        (allowing(json!({})), false, false),
        (directory([policy(listing), Entry::Key(app(&[]), attached())]), true, false),
    ] {
        let allows = |operation| denial(&directory, operation, &json!({})).is_none();
        assert_eq!(allows("ListTables"), lists_tables);
        assert_eq!(allows("DynamoDBStreams_20120810.ListStreams"), lists_streams);
    }
}

#[test]
fn the_work_of_matching_is_bounded_for_a_whole_request() {
    let put = |sort, bytes| {
        let item = merged(key(sort), &json!({ "a".repeat(bytes): { "N": "1" } }));
        json!({ "Put": { "TableName": "things", "Item": item } })
    };
    let mut patterns = vec!["*b"; 200];
    patterns.push("*");
    let costly =
        allowing(json!({ "ForAllValues:StringLike": { "dynamodb:Attributes": patterns } }));
    for (directory, members, bytes, is_allowed) in [
        (&costly, 1, 1000, true),
        (&costly, 100, 1000, false),
        (&costly, 1, 60_000, false),
        (
            &allowing(
                json!({ "ForAllValues:StringLike": { "dynamodb:Attributes": ["?k", "a*"] } }),
            ),
            50,
            60_000,
            true,
        ),
    ] {
        let body =
            json!({ "TransactItems": Vec::from_iter((0..members).map(|it| put(it, bytes))) });
        let found = denial(directory, "TransactWriteItems", &body);
        assert_eq!(
            found.map(|it| it.contains("too many attributes")),
            (!is_allowed).then_some(true)
        );
    }
}

#[test]
fn a_right_that_outweighs_a_policys_condition_gets_a_warning() {
    for (right, table, action, condition, warns) in [
        ("things", "things", "GetItem", own_keys(), true),
        ("th*", "things/index/*", "Query", own_keys(), true),
        ("things", "*", "*", own_keys(), true),
        ("t*s", "th${aws:username}", "Get*", own_keys(), true),
        ("others", "things", "GetItem", own_keys(), false),
        ("o*", "th*", "GetItem", own_keys(), false),
        ("things", "things", "PutItem", own_keys(), false),
        ("things", "things", "GetItem", json!({}), false),
    ] {
        let (action, resource) = (format!("dynamodb:{action}"), THINGS.replace("things", table));
        let statement = json!({ "Effect": "Allow", "Action": action, "Resource": resource, "Condition": condition });
        let directory = directory([policy(statement), Entry::Key(app(&[right]), attached())]);
        let warnings = directory.key("app").unwrap().warnings();
        assert_eq!(warnings.len(), usize::from(warns), "{right}, {table}: {warnings:?}");
    }
}

#[test]
fn a_denied_statement_fails_alone_in_a_batch_and_cancels_a_transaction() {
    let both = ["b", "a"].map(
        |pk| json!({ "Statement": format!("DELETE FROM things WHERE pk = '{pk}' AND sk = 1") }),
    );
    let begin = |operation, body| begin(&allowing(own_keys()), operation, &body, Some(table(1)));
    let mut batch = begin("BatchExecuteStatement", json!({ "Statements": both }));
    assert_eq!(batch.sent().kind, Kind::Delete);
    batch.reply(0, reply(&forebay_core::message::WriteReply { attributes: None }));
    let responses = &batch.response().1["Responses"];
    assert_eq!(responses[0]["Error"]["Code"], "AccessDenied");
    assert_eq!(responses[1], json!({ "TableName": "things" }));
    let (_, name, message) =
        begin("ExecuteTransaction", json!({ "TransactStatements": both })).error();
    assert_eq!(name, "TransactionCanceledException");
    assert!(message.ends_with("[AccessDenied, None]"), "{message}");
}

#[test]
fn restores_and_listings_of_backups_need_dynamodbs_permissions() {
    let statement = |effect: &str, actions: &str, path: &str| {
        let actions = Vec::from_iter(actions.split(' ').map(|it| format!("dynamodb:{it}")));
        json!({ "Effect": effect, "Action": actions, "Resource": THINGS.replace("things", path) })
    };
    let allow = |actions, path| statement("Allow", actions, path);
    let all_but = |actions, path| json!([allow("*", "*"), statement("Deny", actions, path)]);
    let items = allow("Scan Query GetItem PutItem UpdateItem DeleteItem BatchWriteItem", "copy");
    let (restore, list) = ("RestoreTableFromBackup", "ListBackups");
    for (operation, statements, is_allowed) in [
        (restore, json!([allow(restore, "things/backup/*"), items]), true),
        (restore, allow(restore, "*"), false),
        (restore, items, false),
        (restore, all_but("PutItem", "copy"), false),
        (restore, all_but(restore, "copy"), false),
        (list, allow(list, "things/backup/*"), true),
        (list, all_but(list, "things/backup/*"), false),
        (list, all_but(list, "things"), false),
    ] {
        let body = match operation == list {
            true => json!({ "TableName": "things" }),
            false => {
                json!({ "BackupArn": format!("{THINGS}/backup/123"), "TargetTableName": "copy" })
            }
        };
        let directory = directory([policy(statements.clone()), Entry::Key(app(&[]), attached())]);
        assert_eq!(denial(&directory, operation, &body).is_none(), is_allowed, "{statements}");
    }
}

#[test]
fn a_stored_policy_with_an_invalid_arn_keeps_its_other_resources() {
    let resources = [THINGS, "arn:aws:dynamodb:us-east-1:table/acme-*"];
    let allow = policy(json!({ "Effect": "Allow", "Action": "*", "Resource": resources }));
    let directory = directory([allow, Entry::Key(app(&[]), attached())]);
    let allows =
        |name| denial(&directory, "DescribeTable", &json!({ "TableName": name })).is_none();
    assert_eq!(["things", "payroll"].map(allows), [true, false]);
}

#[test]
fn a_bucket_owner_that_cannot_be_checked_is_rejected() {
    let export = |owner: &str| {
        let body = json!({ "TableArn": THINGS, "S3Bucket": "bucket", "S3BucketOwner": owner });
        Script::new("ExportTableToPointInTime", &body)
    };
    assert_eq!(export("000000000000").sent().kind, Kind::Admin);
    assert!(export("123456789012").error().2.contains("Omit S3BucketOwner"));
}
