//! JSON as applications, the AWS CLI and NoSQL Workbench write it.

use forebay_core::table::Projected;

use super::super::RECORD_BYTES_MAX;
use super::*;

const PLAIN: [&str; 2] = [r#"{"id":"é","n":1}"#, r#"{"id":"b","Items":[{"id":"x"}]}"#];
const TYPED: [&str; 2] = [
    r#"{"id":{"S":"é"},"n":{"N":"1"}}"#,
    r#"{"Items":{"L":[{"M":{"id":{"S":"x"}}}]},"id":{"S":"b"}}"#,
];

fn pretty(json: &str) -> String {
    serde_json::to_string_pretty(&serde_json::from_str::<serde_json::Value>(json).unwrap()).unwrap()
}

fn model(tables: &[(&str, &str)]) -> String {
    let key = r#"{"PartitionKey":{"AttributeName":"id","AttributeType":"S"}}"#;
    let table = |(name, data): &(&str, &str)| {
        format!(r#"{{"TableName":"{name}","KeyAttributes":{key},{data}}}"#)
    };
    let tables: Vec<String> = tables.iter().map(table).collect();
    format!(r#"{{"ModelName":"m","DataModel":[{}]}}"#, tables.join(","))
}

#[test]
fn every_json_layout_gives_the_same_items() {
    let ([a, b], [typed_a, typed_b]) = (PLAIN, TYPED);
    let lines = format!("{a}\n{b}\n");
    let scan = format!(r#"{{"Items":[{typed_a},{typed_b}],"Count":2,"ConsumedCapacity":null}}"#);
    let pages = format!(
        r#"{{"Count":1,"Items":[{typed_a}],"LastEvaluatedKey":{{"id":{{"S":"é"}}}}}} {{"Items":[{b}]}}"#
    );
    let put = |item| format!(r#"{{"PutRequest":{{"Item":{item}}}}}"#);
    let batch = format!(r#"{{"Other":[{},{}]}}"#, put(typed_a), put(typed_b));
    let data =
        format!(r#""TableData":[{typed_a}],"TableFacets":[{{"TableData":[{typed_b}]}},{{}}]"#);
    let files: Vec<Vec<u8>> = vec![
        lines.clone().into(),
        format!("\u{feff}{a}\r\n\r\n\u{feff}{b}").into(),
        utf16(&format!("\u{feff}{lines}"), u16::to_le_bytes),
        [gzip(a), gzip(b)].concat(),
        format!("{typed_a}\n{typed_b}\n").into(),
        format!("{{\"Item\":{typed_a}}}\n{{\"Item\":{b}}}\n").into(),
        format!("{}\n{}", pretty(a), pretty(typed_b)).into(),
        pretty(&format!("[{a},{b}]")).into(),
        format!("[{{\"Item\":{typed_a}}}][][{typed_b}]").into(),
        pretty(&scan).into(),
        pages.into(),
        format!("{{\"RequestItems\":{batch}}}").into(),
        batch.into(),
        pretty(&model(&[("Other", &data)])).into(),
        model(&[("Other", r#""TableData":[{}]"#), ("Shop", &data)]).into(),
    ];
    for file in files {
        let expected = Imported { items: items(&PLAIN), replaced: 0, notes: String::new() };
        assert_eq!(import(&file, ""), Ok(expected), "{}", String::from_utf8_lossy(&file));
    }
}

#[test]
fn a_workbench_model_has_the_key_and_the_indexes() {
    let indexes = r#""GlobalSecondaryIndexes":[{"IndexName":"by-town","KeyAttributes":{
        "PartitionKey":{"AttributeName":"town","AttributeType":"S"},
        "SortKey":{"AttributeName":"age","AttributeType":"N"}},
        "Projection":{"ProjectionType":"INCLUDE","NonKeyAttributes":["name"]}}]"#;
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(model(&[("Other", indexes)]).as_bytes()).unwrap();
    let source = Source::open(file.path(), "shop", None, &ReadOptions::default()).unwrap();
    let definition = source.definition().unwrap().unwrap();
    assert_eq!(definition.schema, by_id());
    let index = definition.settings.features.index("by-town").unwrap();
    let key = KeySchema::partition_only("town", KeyType::S).with_sort("age", KeyType::N);
    assert_eq!(index.schema, key.into());
    assert_eq!(index.projected, Projected::Include(vec!["name".to_owned()]));
    let unknown = model(&[("Other", &indexes.replace("INCLUDE", "SOME"))]);
    assert_rejected(import(unknown, ""), "SOME is not a projection type");
}

#[test]
fn invalid_json_is_rejected_with_its_line() {
    let a = PLAIN[0];
    let bad_model = pretty(&model(&[("Shop", r#""TableData":[{"id":{"S":"a"},"n":{"N":"x"}}]"#)]));
    for (file, expected) in [
        (String::new(), "is empty"),
        (format!("{a}\n{{\"id\":\"b\",\"n\":\n{a}\n"), "line 2: the file is truncated"),
        (
            format!("{a}\r{{\"id\":\"b\"\r{a}\r"),
            "line 2: invalid JSON: expected `,` or `}` on line 3",
        ),
        (format!("{a}\n{{\"id\":\"b\n{a}\n"), "line 2: invalid JSON"),
        (
            format!("{a}\n\n{{\"ID\":\"b\"}}"),
            "line 3: invalid key: the partition key attribute id is",
        ),
        (format!("{a}\n{{\"id\":1}}"), "line 2: invalid key: id: "),
        (format!("{a}\n{{\"id\":\"b\",\"n\":1,\"n\":2}}"), "the name n appears twice"),
        (format!("{a}\nid,n\n"), "line 2: expected an item"),
        (format!("[{a},\n1]"), "line 2: expected an item"),
        (format!("[{a}\n"), "line 2: the file is truncated"),
        (format!("{a}\n{}\n", TYPED[0]), "line 2: the key is that of line 1"),
        (format!("[{a},{a}]"), "items 1 and 2 have the same key"),
        (format!("{{\"Items\":[{a}],\"Count\":2}}"), "Count is 2, but Items has 1"),
        (format!("{{\"order\":1,\"Items\":[{a}]}}"), "attribute id is missing"),
        (format!("{{\"order\":1,\"Item\":{a}}}"), "inside Item"),
        (format!("{{\"id\":\"a\",\"s\":\"{}\"}}", "x".repeat(500_000)), "line 1: invalid item"),
        (model(&[("A", r#""TableData":[]"#), ("B", r#""TableData":[]"#)]), "has the tables A, B"),
        (bad_model, "line 11: n: invalid DynamoDB JSON"),
    ] {
        assert_rejected(import(file, ""), expected);
    }
    assert_rejected(
        import([a.as_bytes(), b"\n{\"id\":\"\xe9\"}"].concat(), ""),
        "line 2: this is not",
    );
}

#[test]
fn a_document_or_gzip_file_that_is_cut_anywhere_is_rejected() {
    let [a, b] = TYPED;
    let whole = [
        format!("[{a},{b}]").into(),
        format!("{{\"Items\":[{a}]}}").into(),
        gzip("id,n\na,1\nb,2\n"),
    ];
    for file in whole {
        assert!(import(&file, "").is_ok());
        for length in 0..file.len() {
            assert!(import(&file[..length], "").is_err(), "{:?}", &file[..length]);
        }
    }
}

#[test]
fn items_and_errors_beyond_the_first_buffer_keep_their_values_and_lines() {
    let item = |it: usize| Item::new().with("id", it.to_string()).with("s", "é".repeat(it * 1_500));
    let line =
        |it: usize| format!("{{\"id\":\"{it}\",\r\n\"s\":\"{}\"}}\r\n", "é".repeat(it * 1_500));
    let file = String::from_iter((0..30).map(line));
    assert!(import(&file, "").unwrap().items == Vec::from_iter((0..30).map(item)));
    let broken = file.clone() + &line(50).replace("\"}", "\",}");
    assert_rejected(import(broken, ""), "line 61: invalid JSON: trailing comma on line 62");
    let twice = format!("{file}{{\"Item\":{},\"Item\":{}}}", PLAIN[0], PLAIN[1]);
    assert_rejected(import(twice, ""), "line 61: invalid JSON: the name Item appears twice");
}

#[test]
fn a_partial_scan_is_pointed_out() {
    let file = format!(r#"{{"Items":[{}],"Count":9,"NextToken":"x"}}"#, TYPED[0]);
    assert!(import(file, "").unwrap().notes.contains("only part of a scan"));
}

#[test]
fn scan_output_longer_than_the_buffer_is_streamed() {
    let padding = " ".repeat(RECORD_BYTES_MAX + (1 << 17));
    let file = format!("{{\"Items\":[{},{padding}{}],\"Count\":2}}", TYPED[0], TYPED[1]);
    let mut temporary = tempfile::NamedTempFile::new().unwrap();
    temporary.write_all(file.as_bytes()).unwrap();
    let source = Source::open(temporary.path(), "shop", None, &ReadOptions::default()).unwrap();
    assert_eq!(source.check(&by_id(), false, None, &[]).unwrap().spool.items(), 2);
}

#[test]
fn the_lower_case_types_of_data_pipeline_are_read() {
    let line =
        r#"{"id":{"s":"a"},"s":{"m":{"n":{"l":[{"nS":["1"]},{"bOOL":true},{"nULLValue":true}]}}}}"#;
    let usual =
        r#"{"id":{"S":"a"},"s":{"M":{"n":{"L":[{"NS":["1"]},{"BOOL":true},{"NULL":true}]}}}}"#;
    assert_eq!(import(line, "").unwrap().items, items(&[usual]));
}
