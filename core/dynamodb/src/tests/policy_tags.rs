//! Conditions on the tags of tables, requests and principals.

use forebay_core::message::{Kind, SettingsReply};
use forebay_core::table::TableSettings;

use super::policies::{THINGS, allowing, app, attached, begin, denial, directory, policy};
use super::*;
use crate::auth::{Change, Directory, Entry, TableTags};

type Tags<'a> = &'a [(&'a str, &'a str)];

fn owned(tags: Tags<'_>) -> std::collections::BTreeMap<String, String> {
    tags.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
}

/// The key may use its tenant's tables: by an Allow, or by a right and a Deny of all others.
fn guards(listed: Option<(u64, Tags<'_>)>) -> [Directory; 2] {
    [("Allow", "StringEquals", &[][..]), ("Deny", "StringNotEquals", &["*"])].map(
        |(effect, operator, rights)| {
            let condition =
                json!({ operator: { "aws:ResourceTag/owner": "${aws:PrincipalTag/tenant}" } });
            let statement =
                json!({ "Effect": effect, "Action": "*", "Resource": "*", "Condition": condition });
            let tags = listed.map(|(id, tags)| {
                Entry::Tags(TableTags {
                    table: "things".to_owned(),
                    id,
                    tags: owned(tags),
                    deleted: None,
                })
            });
            directory(
                [policy(statement), Entry::Key(app(rights), attached())].into_iter().chain(tags),
            )
        },
    )
}

fn get() -> Value {
    json!({ "TableName": "things", "Key": key(1) })
}

#[test]
fn a_tables_tags_cover_its_items_indexes_and_streams() {
    let query = json!({
        "TableName": "things", "IndexName": "by-age", "KeyConditionExpression": "team = :k",
        "ExpressionAttributeValues": { ":k": { "S": "a" } },
    });
    let stream = json!({ "StreamArn": format!("{THINGS}/stream/2026-01-01T00:00:00.000") });
    let requests = [
        ("GetItem", get()),
        ("Query", query),
        ("TransactGetItems", json!({ "TransactItems": [{ "Get": get() }] })),
        ("DescribeTable", json!({ "TableName": "things" })),
        ("DynamoDBStreams_20120810.DescribeStream", stream),
    ];
    for (tags, is_allowed) in [
        (&[("Owner", "a")][..], true),
        (&[("owner", "b")], false),
        (&[], false),
        (&[("owner", "a"), ("OWNER", "b")], false),
    ] {
        for (guard, (operation, body)) in
            guards(Some((1, tags))).iter().flat_map(|it| std::iter::repeat(it).zip(&requests))
        {
            assert_eq!(
                denial(guard, operation, body).is_none(),
                is_allowed,
                "{operation} {tags:?}"
            );
        }
    }
}

#[test]
fn no_item_is_served_while_its_tables_tags_are_unknown() {
    let own: Tags<'_> = &[("owner", "a")];
    let mut withdrawn = guards(Some((1, own)));
    let deletion = [Change { name: "tags/things".to_owned(), revision: 1, entry: None }];
    withdrawn.iter_mut().for_each(|it| it.apply(deletion.iter()));
    for guard in [guards(None), guards(Some((2, own))), withdrawn].iter().flatten() {
        assert_eq!(begin(guard, "GetItem", &get(), Some(table(1))).error().1, "ServiceUnavailable");
        assert_eq!(begin(guard, "GetItem", &get(), None).error().1, "ResourceNotFoundException");
    }
    // The router's cache has the deleted table of that name.
    let [guard, _] = guards(Some((2, own)));
    let request = Request::unsigned("GetItem", get().to_string().as_bytes());
    let call = Call::signed(request, Options::default(), guard.key("app").unwrap());
    assert_eq!(Script::begin(call, [Some(table(1)), Some(table(2))]).sent().kind, Kind::Get);
}

#[test]
fn an_operation_on_a_table_asks_the_system_group_for_unknown_tags() {
    let described = |owner| {
        let settings =
            TableSettings { tags: owned(&[("owner", owner)]), ..TableSettings::default() };
        let table = settings.add_to(table(1).to_item()).to_bytes().unwrap();
        reply(&SettingsReply { table: &table })
    };
    let [guard, _] = guards(None);
    let delete = |description| {
        let mut script = begin(&guard, "DeleteTable", &json!({ "TableName": "things" }), None);
        assert_eq!(script.sent().kind, Kind::DescribeSettings);
        script.reply(0, description);
        script
    };
    assert!(matches!(delete(described("a")).step, Step::Submit(_)));
    assert_eq!(delete(described("b")).error().1, "AccessDeniedException");
    assert_eq!(delete(error(ErrorCode::UnknownTable, "")).error().1, "AccessDeniedException");
    assert!(delete(error(ErrorCode::NotLeader, "")).error().0 >= 500);
}

#[test]
fn a_call_that_tags_have_allowed_names_its_table_by_id() {
    let backup = json!({ "BackupArn": format!("{THINGS}/backup/01700000000000-0a1b2c3d") });
    let [guard, _] = guards(Some((7, &[("owner", "a")])));
    let names_id =
        |it: &Script| String::from_utf8_lossy(&it.sent().payload).contains(r#""table_id":7"#);
    assert!(names_id(&begin(&guard, "DeleteBackup", &backup, None)));
    let condition = json!({ "StringEqualsIfExists": { "aws:ResourceTag/owner": "a" } });
    let statement =
        json!({ "Effect": "Allow", "Action": "*", "Resource": "*", "Condition": condition });
    let tags = TableTags {
        table: "things".to_owned(),
        id: 7,
        tags: owned(&[("owner", "a")]),
        deleted: None,
    };
    let guard = directory([policy(statement), Entry::Key(app(&[]), attached()), Entry::Tags(tags)]);
    let restore = json!({ "SourceTableName": "things", "TargetTableName": "copy", "UseLatestRestorableTime": true });
    let mut script = begin(&guard, "RestoreTableToPointInTime", &restore, None);
    script.reply(0, error(ErrorCode::UnknownTable, ""));
    assert!(names_id(&script));
}

#[test]
fn a_deny_by_tag_holds_for_the_backups_of_a_deleted_table() {
    let condition = json!({ "StringEquals": { "aws:ResourceTag/env": "prod" } });
    let statements = json!([
        { "Effect": "Allow", "Action": "*", "Resource": "*" },
        { "Effect": "Deny", "Action": "*", "Resource": "*", "Condition": condition },
    ]);
    let guard = directory([policy(statements), Entry::Key(app(&[]), attached())]);
    let backup = json!({ "BackupArn": format!("{THINGS}/backup/01700000000000-0a1b2c3d") });
    let mut script = begin(&guard, "DeleteBackup", &backup, None);
    script.reply(0, error(ErrorCode::UnknownTable, ""));
    assert_eq!(script.error().1, "AccessDeniedException");
}

#[test]
fn conditions_see_the_tags_of_a_request() {
    let guard = allowing(json!({
        "StringEqualsIfExists": { "aws:RequestTag/owner": "${aws:PrincipalTag/tenant}" },
        "ForAllValues:StringEquals": { "aws:TagKeys": ["owner", "Owner"] },
    }));
    for (tags, may_tag, may_untag) in [
        (&[("owner", "a")][..], true, true),
        (&[("Owner", "b")], false, true),
        (&[("owner", "a"), ("Owner", "b")], false, true),
        (&[("owner", "a"), ("stage", "a")], false, false),
    ] {
        let keys = Vec::from_iter(tags.iter().map(|it| it.0));
        let tags = Vec::from_iter(tags.iter().map(|it| json!({ "Key": it.0, "Value": it.1 })));
        let create = json!({
            "TableName": "things", "BillingMode": "PAY_PER_REQUEST", "Tags": tags,
            "KeySchema": [{ "AttributeName": "k", "KeyType": "HASH" }],
            "AttributeDefinitions": [{ "AttributeName": "k", "AttributeType": "S" }],
        });
        for (operation, body, is_allowed) in [
            ("CreateTable", create, may_tag),
            ("TagResource", json!({ "ResourceArn": THINGS, "Tags": tags }), may_tag),
            ("UntagResource", json!({ "ResourceArn": THINGS, "TagKeys": keys }), may_untag),
        ] {
            assert_eq!(denial(&guard, operation, &body).is_none(), is_allowed, "{body}");
        }
    }
}
