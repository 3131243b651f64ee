//! Export folders that are incomplete, corrupt or imported with the wrong key.

use std::fs;

use forebay_core::table::{Features, Index, Projected, StreamView, from_json, to_json};
use forebay_server::exit::Exit;

use super::super::definition::Described;
use super::*;

fn orders() -> Vec<Item> {
    items(&[r#"{"id":"a","n":1}"#, r#"{"id":"b","n":1}"#, r#"{"id":"a","n":2}"#])
}

fn by_id_and_n() -> KeySchema {
    by_id().with_sort("n", KeyType::N)
}

#[test]
fn an_incomplete_or_corrupt_export_is_rejected() {
    type Change = fn(String) -> String;
    let first_line: Change = |text| text.lines().next().unwrap().to_owned();
    let swap_counts: Change =
        |text| text.replace(":2,", ":x,").replace(":1,", ":2,").replace(":x,", ":1,");
    let cases: [(&str, Change, bool, &str); 7] = [
        ("manifest-files.json", first_line, true, "checksum differs"),
        ("manifest-files.json", first_line, false, "lists 2 items, but"),
        ("manifest-files.json", |_| String::new(), false, "lists 0 items, but"),
        ("manifest-files.json", |text| text[..text.len() - 9].to_owned(), false, "line 2"),
        ("manifest-files.json", swap_counts, false, "has 2 items, but the manifest says 1"),
        ("manifest-summary.json", |text| text.replace(": 3", ": 2"), true, "checksum differs"),
        ("data/00001.json.gz", |_| String::new(), false, "checksum differs"),
    ];
    for (file, change, has_checksums, expected) in cases {
        let (dir, orders) = (tempfile::tempdir().unwrap(), orders());
        export(dir.path(), &by_id_and_n(), Capacity::Unmetered, &[&orders[..2], &orders[2..]]);
        if !has_checksums {
            fs::remove_file(dir.path().join("manifest-files.md5")).unwrap();
            fs::remove_file(dir.path().join("manifest-summary.md5")).unwrap();
        }
        assert_eq!(import_path(dir.path(), &by_id_and_n(), "").unwrap().items, orders);
        let path = dir.path().join(file);
        fs::write(&path, change(fs::read_to_string(&path).unwrap_or_default())).unwrap();
        let failure = import_path(dir.path(), &by_id_and_n(), "").unwrap_err();
        assert!(failure.message.contains(expected), "{expected}: {}", failure.message);
        assert_eq!(failure.exit, Exit::Damage);
    }
}

#[test]
fn a_key_that_would_merge_items_is_rejected() {
    let (dir, orders) = (tempfile::tempdir().unwrap(), orders());
    export(dir.path(), &by_id_and_n(), Capacity::Unmetered, &[&orders[..2], &orders[2..]]);
    let message = import_path(dir.path(), &by_id(), "").unwrap_err().message;
    assert!(message.contains("00001.json.gz, line 1: the key is that of"), "{message}");
    assert!(message.contains("00000.json.gz, line 1, and 1 item"), "{message}");
    assert_eq!(import_path(dir.path(), &by_id(), "--keep-last").unwrap().replaced, 1);
}

#[test]
fn a_table_that_dynamodb_describes_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let table = |rest: &str| {
        let text = format!(
            r#"{{"Table":{{"TableName":"users","TableStatus":"ACTIVE","ItemCount":3,
            "AttributeDefinitions":[{{"AttributeName":"id","AttributeType":"S"}}],
            "KeySchema":[{{"AttributeName":"id","KeyType":"HASH"}}]{rest}}}}}"#
        );
        std::fs::write(dir.path().join("table.json"), text).unwrap();
        Folder::new(dir.path().to_owned()).table().unwrap().expect("it has a key").capacity
    };
    let throughput = |read: u64, write: u64| {
        format!(
            r#","ProvisionedThroughput":{{"NumberOfDecreasesToday":0,"ReadCapacityUnits":{read},
            "WriteCapacityUnits":{write}}}"#
        )
    };
    let billing = r#","BillingModeSummary":{"BillingMode":"PAY_PER_REQUEST"}"#;
    assert_eq!(table(&(billing.to_owned() + &throughput(0, 0))), Capacity::OnDemand);
    let provisioned = Capacity::Provisioned { read_units: 5, write_units: 7 };
    assert_eq!(table(&throughput(5, 7)), provisioned);
    assert_eq!(table(""), Capacity::Unmetered);
}

#[test]
fn every_declared_setting_is_read_back_and_what_does_not_fit_is_named() {
    let units = Capacity::Provisioned { read_units: 5, write_units: 7 };
    let index = |name: &str, projected, declared_capacity: Option<_>| {
        let (schema, is_local) = (by_id().with_sort(name, KeyType::B), declared_capacity.is_none());
        Index {
            name: name.to_owned(),
            schema: schema.into(),
            projected,
            is_local,
            declared_capacity,
        }
    };
    let indexes = vec![
        index("local", Projected::KeysOnly, None),
        index("some", Projected::Include(vec!["a".to_owned()]), Some(units)),
        index("all", Projected::All, Some(Capacity::OnDemand)),
    ];
    let settings = TableSettings {
        features: Features {
            indexes,
            ttl_attribute: Some("ends".to_owned()),
            stream_view: Some(StreamView::OldImage),
        },
        tags: [("team".to_owned(), String::new())].into(),
        declared_capacity: Some(units),
        extended: Some(Default::default()),
        deletion_protection: true,
        infrequent_access: true,
        archive_disabled: true,
        ..TableSettings::default()
    };
    let mut definition = Definition::new(by_id_and_n(), Capacity::OnDemand, settings);
    let text = to_json(&Described::new("shop", &definition));
    let read = |text: &str| from_json::<Described>(text.as_bytes()).unwrap().definition().unwrap();
    assert_eq!(read(&text), definition);
    let two_partition_keys =
        text.replace(r#""all","KeyType":"RANGE""#, r#""all","KeyType":"HASH""#);
    let two = read(&two_partition_keys);
    assert_eq!(two.settings.features.indexes[2].schema.partition.len(), 2);
    assert_eq!(to_json(&Described::new("shop", &two)), two_partition_keys);
    let no_role = text.replace(r#""all","KeyType":"RANGE""#, r#""all","KeyType":"OTHER""#);
    assert!(read(&no_role).omissions[0].starts_with("index all"));

    super::super::settings::fit(&mut definition, "shop", &by_id(), 3);
    assert!(!definition.settings.deletion_protection && !definition.settings.archive_disabled);
    assert_eq!(definition.omissions.len(), 4);
    let Definition { settings: TableSettings { features, .. }, omissions, .. } = definition;
    assert_eq!((features.indexes.len(), features.ttl_attribute), (2, None));
    assert!(
        omissions[0].starts_with("index local") && omissions[1].contains("forebay ttl shop ends")
    );
}
