//! Reading tables and their items from files.

use forebay_core::admission::Capacity;
use forebay_core::table::{KeyType, StreamView};

use super::*;

const TEMPLATE: &str = r#"
Parameters:
  Stage: {Type: String, Default: dev}
  Units: {Type: Number, Default: 7}
Mappings:
  Views: {dev: {View: KEYS_ONLY}, live: {View: NEW_IMAGE}}
Conditions:
  IsLive: !Equals [!Ref Stage, live]
  IsTrial: !Not [!Condition IsLive]
Resources:
  Handler:
    Type: AWS::Lambda::Function
    Properties: {Role: !GetAtt Role.Arn}
  Audit:
    Type: AWS::Serverless::SimpleTable
    Condition: IsLive
  Orders:
    Type: AWS::DynamoDB::Table
    Properties:
      TableName: !Join [-, [!Sub "${Stage}-orders", 1.10]]
      AttributeDefinitions:
        - {AttributeName: id, AttributeType: N}
      KeySchema: [{AttributeName: id, KeyType: HASH}]
      ProvisionedThroughput:
        <<: &units {ReadCapacityUnits: !Ref Units, WriteCapacityUnits: 1}
        WriteCapacityUnits: "2"
      StreamSpecification:
        StreamViewType: !FindInMap [Views, !Ref Stage, View]
      TimeToLiveSpecification: !If [IsTrial, {AttributeName: ends, Enabled: True}, !Ref AWS::NoValue]
      SSESpecification: {SSEEnabled: true, KMSMasterKeyId: !Ref Key}
"#;

/// The tables of a directory with these files, and the notes.
fn read_all(
    files: &[(&str, &str)],
    parameters: &[&str],
) -> Result<(Vec<(Blueprint, usize)>, String), String> {
    let (directory, mut notes) = (tempfile::tempdir().unwrap(), String::new());
    files.iter().for_each(|(name, text)| fs::write(directory.path().join(name), text).unwrap());
    let parameters = Vec::from_iter(parameters.iter().map(|it| parameter(it).unwrap()));
    let tables = read(&[directory.path().to_owned()], &parameters, &mut |it| notes += it);
    let counted = |table: Declared| {
        let items = table.items().unwrap().len();
        (table.blueprint, items)
    };
    Ok((tables.map_err(|it| it.message)?.into_iter().map(counted).collect(), notes))
}

#[test]
fn a_templates_parameters_conditions_and_mappings_decide_its_tables() {
    let (tables, notes) = read_all(&[("t.yaml", TEMPLATE)], &[]).unwrap();
    let [(Blueprint { name, schema, settings }, 0)] = &tables[..] else { panic!("{tables:?}") };
    assert_eq!(
        (&**name, schema),
        ("dev-orders-1.10", &KeySchema::partition_only("id", KeyType::N))
    );
    assert_eq!(
        settings.declared_capacity,
        Some(Capacity::Provisioned { read_units: 7, write_units: 2 })
    );
    assert_eq!(settings.features.stream_view, Some(StreamView::KeysOnly));
    assert_eq!(settings.features.ttl_attribute.as_deref(), Some("ends"));
    assert_eq!(notes, "table dev-orders-1.10 is created without its SSESpecification");

    let (tables, _) = read_all(&[("t.yaml", TEMPLATE)], &["Stage=live"]).unwrap();
    assert_eq!(Vec::from_iter(tables.iter().map(|it| &*it.0.name)), ["Audit", "live-orders-1.10"]);
    assert_eq!(tables[1].0.settings.features.ttl_attribute, None);
}

#[test]
fn a_value_that_needs_a_deployed_stack_is_an_error_that_names_it() {
    for (value, named) in [
        ("!Sub '${AWS::StackName}-a'", "--parameter AWS::StackName=VALUE"),
        ("!GetAtt Shared.Outputs.Name", "--parameter Shared.Outputs.Name=VALUE"),
        ("!ImportValue base-name", "--parameter base-name=VALUE"),
        ("!Ref Stored", "--parameter Stored=VALUE"),
        ("'{{resolve:ssm:name}}'", "{{resolve:ssm:name}} needs a deployed stack"),
        ("!Base64 a", "Fn::Base64 needs a deployed stack"),
        ("!If [Loop, a, b]", "Loop depends on itself"),
    ] {
        let template = format!(
            "Parameters: {{Stored: {{Type: 'AWS::SSM::Parameter::Value<String>', Default: key}}}}\n\
             Conditions: {{Loop: !Not [!Condition Loop]}}\n\
             Resources:\n  Users:\n    Type: AWS::Serverless::SimpleTable\n    Properties:\n      TableName: {value}"
        );
        let error = read_all(&[("t.yml", &template)], &[]).unwrap_err();
        assert!(
            error.contains("t.yml: resource Users: TableName: ") && error.contains(named),
            "{error}"
        );
    }
}

#[test]
fn templates_are_read_with_the_marks_and_line_ends_of_windows() {
    let saved = format!("\u{feff}{}", TEMPLATE.replace('\n', "\r\n"));
    assert_eq!(read_all(&[("t.YAML", &saved)], &[]).unwrap().0[0].0.name, "dev-orders-1.10");
}

#[test]
fn items_come_from_files_with_the_tables_name_or_id_and_a_broken_file_is_never_skipped() {
    let mut files = vec![
        ("t.yaml", TEMPLATE),
        ("Orders.csv", "id\n1\n2\n"),
        ("dev-orders-1.10.items.json", "{\"id\":3}\n{\"id\":4}"),
        ("order.csv", "id\n5\n"),
    ];
    let (tables, notes) = read_all(&files, &[]).unwrap();
    assert_eq!(tables[0].1, 4);
    assert!(notes.contains("order.csv is ignored"), "{notes}");
    for (file, cause) in [
        (
            ("users.json", "{\"TableName\": \"users\",\n}"),
            "users.json: invalid JSON: trailing comma at line 2",
        ),
        (("u.yaml", "a: 1\na: 2"), "a appears twice"),
        (("u.yaml", TEMPLATE), "declared twice"),
        (("u.yaml", &TEMPLATE.replace("StreamSpec", "StreamsSpec")), "StreamsSpecification"),
        (("Orders.jsonl", "{\"id\":\"text\"}"), "Orders.jsonl, line 1"),
    ] {
        let error = read_all(&[&files[..], &[file]].concat(), &[]).unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
    files.remove(0);
    assert!(read_all(&files, &[]).unwrap_err().ends_with("declares no table"));
}

#[test]
fn an_item_that_does_not_fit_an_index_is_rejected_with_its_line() {
    let key = |name| serde_json::json!({ "PartitionKey": { "AttributeName": name, "AttributeType": "S" } });
    let model = serde_json::json!({ "ModelName": "m", "DataModel": [{
        "TableName": "users",
        "KeyAttributes": key("id"),
        "GlobalSecondaryIndexes": [{ "IndexName": "by-town", "KeyAttributes": key("town"), "Projection": { "ProjectionType": "ALL" } }],
    }] });
    let files = [("m.json", &*model.to_string()), ("users.csv", "id,town:N\na,\nb,7\n")];
    let error = read_all(&files, &[]).unwrap_err();
    assert!(error.contains("users.csv, line 3") && error.contains("Index Key town"), "{error}");
}
