//! Whatever `export` writes, `import` reads back equal; whatever `import` is given, it does not panic.

use std::collections::BTreeMap;
use std::fs;

use forebay_core::item::{Number, Value};
use forebay_core::table::KeyAttribute;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use super::super::csv::WriteOptions;
use super::super::file::{FileTarget, FileWriter};
use super::super::key_attributes;
use super::super::output::Format;
use super::*;

/// Fragments that mean something to CSV, to a spreadsheet or to `import`.
#[rustfmt::skip]
const FRAGMENTS: [&str; 37] = [
    "id", "ID", "a", "Total", "null", "true", "007", "1", "1e5", "=", "+", "-", "@", "'", "' ", "\"",
    ",", ";", ":", "|", "_", " ", "\t", "\r", "\n", ":N", "Item", "Items", "Count", "S", "{", "[",
    "sep=", "\u{feff}", "\x1a", "é", r#"{"a":{"S":"x"}}"#,
];

fn name() -> impl Strategy<Value = String> {
    vec(select(&FRAGMENTS[..]), 1..3).prop_map(|fragments| fragments.concat())
}

fn text() -> impl Strategy<Value = String> {
    let fragments = vec(select(&FRAGMENTS[..]), 0..4).prop_map(|fragments| fragments.concat());
    prop_oneof![4 => fragments, 1 => any::<String>()]
}

fn number() -> impl Strategy<Value = Number> {
    let any = (any::<bool>(), 0..10u128.pow(38), -120..80i32);
    // 1.234 means 1234 in some countries.
    let grouped = (Just(false), 1000..1300u128, Just(-3));
    prop_oneof![any, (Just(false), 0..4u128, Just(0)), grouped].prop_map(
        |(negative, digits, exponent)| {
            Number::from_parts(negative, digits, exponent).unwrap_or(Number::ZERO)
        },
    )
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    // 0xf8 begins with `+` in base64; the others are `null` and `0123`.
    let special = select(vec![vec![], vec![0xf8], vec![0x9e, 0xe9, 0x65], vec![0xd3, 0x5d, 0xb7]]);
    prop_oneof![special, vec(any::<u8>(), 1..8)]
}

fn value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        4 => text().prop_map(Value::S),
        1 => number().prop_map(Value::N),
        1 => bytes().prop_map(Value::B),
        1 => any::<bool>().prop_map(Value::Bool),
        1 => Just(Value::Null),
        1 => btree_set(text(), 1..3).prop_map(Value::Ss),
        1 => btree_set(number(), 1..3).prop_map(Value::Ns),
        1 => btree_set(bytes(), 1..3).prop_map(Value::Bs),
    ]
    .boxed();
    let nested = leaf.clone().prop_recursive(3, 10, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::L),
            btree_map(name(), inner, 0..3).prop_map(Value::M),
        ]
    });
    prop_oneof![leaf, nested]
}

fn key_value(key_type: KeyType) -> BoxedStrategy<Value> {
    match key_type {
        KeyType::S => name().prop_map(Value::S).boxed(),
        KeyType::N => number().prop_map(Value::N).boxed(),
        KeyType::B => vec(any::<u8>(), 1..4).prop_map(Value::B).boxed(),
    }
}

/// A schema, and items with distinct keys that share a few attribute names.
fn table() -> impl Strategy<Value = (KeySchema, Vec<Item>)> {
    let key = || {
        let key_type = select(vec![KeyType::S, KeyType::S, KeyType::N, KeyType::B]);
        (name(), key_type).prop_map(|(name, key_type)| KeyAttribute::new(&name, key_type))
    };
    (key(), prop::option::of(key()), vec(name(), 1..5)).prop_flat_map(|(partition, sort, names)| {
        let sort = sort.filter(|sort| sort.name != partition.name);
        let sort_type = sort.as_ref().map_or(KeyType::S, |sort| sort.key_type);
        let keys = (key_value(partition.key_type), key_value(sort_type));
        let schema = KeySchema { partition, sort };
        vec((keys, btree_map(select(names), value(), 0..4)), 0..8).prop_map(move |rows| {
            let mut items = BTreeMap::new();
            for ((partition, sort), mut attributes) in rows {
                let keys: Vec<_> = key_attributes(&schema).zip([partition, sort]).collect();
                attributes
                    .extend(keys.iter().map(|(key, value)| (key.name.clone(), value.clone())));
                items.insert(format!("{keys:?}"), Item(attributes));
            }
            (schema.clone(), items.into_values().collect())
        })
    })
}

fn capacity() -> impl Strategy<Value = Capacity> {
    let provisioned = (1..u64::MAX, 1..u64::MAX)
        .prop_map(|(read_units, write_units)| Capacity::Provisioned { read_units, write_units });
    prop_oneof![Just(Capacity::Unmetered), Just(Capacity::OnDemand), provisioned]
}

/// Exports to a file, and returns it with the attributes that are reported as lossy.
fn exported(
    schema: &KeySchema,
    items: &[Item],
    name: &str,
    csv: WriteOptions,
) -> (Vec<u8>, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    let target = FileTarget { format: Format::of(&path, "shop").unwrap(), path: path.clone(), csv };
    let mut writer = FileWriter::begin(target, schema, None).unwrap();
    for item in items {
        writer.add(ItemRef::trusted(&item.to_bytes().unwrap())).unwrap();
    }
    let lossy = writer.finish().unwrap();
    (fs::read(path).unwrap(), lossy)
}

fn config(cases: u32) -> ProptestConfig {
    let rng_seed = RngSeed::Fixed(39);
    ProptestConfig { cases, rng_seed, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config(150))]

    #[test]
    fn every_format_reads_back_equal(
        (schema, items) in table(),
        cut in any::<Index>(),
        capacity in capacity(),
        separator in prop::option::of(select(&b",;\t|:_-='{.+"[..])),
        bom in any::<bool>(),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let (first, second) = items.split_at(cut.index(items.len() + 1));
        let folder = export(dir.path(), &schema, capacity, &[first, second]);
        prop_assert_eq!(folder.table().unwrap().map(|it| (it.schema, it.capacity)), Some((schema.clone(), capacity)));
        prop_assert_eq!(&import_path(dir.path(), &schema, "").unwrap().items, &items);

        let plain = WriteOptions { separator, bom, ..WriteOptions::default() };
        for (name, options) in [
            ("t.json", plain),
            ("t.jsonl.gz", plain),
            ("t.csv", plain),
            ("t.tsv", WriteOptions { spreadsheet: true, ..plain }),
        ] {
            let (file, lossy) = exported(&schema, &items, name, options);
            let expected = Imported { items: items.clone(), replaced: 0, notes: String::new() };
            let shown = String::from_utf8_lossy(&file);
            prop_assert_eq!(import_as(&schema, &file, ""), Ok(expected), "{}: {:?}", name, shown);
            prop_assert!(lossy.is_empty());
        }

        // Without types, exactly the attributes that `export` names are different.
        let (file, lossy) = exported(&schema, &items, "plain.csv", WriteOptions { no_types: true, ..plain });
        let shown = String::from_utf8_lossy(&file);
        match import_as(&schema, &file, "") {
            Ok(imported) => {
                prop_assert_eq!(imported.items.len(), items.len());
                let mut different = std::collections::BTreeSet::new();
                for (a, b) in items.iter().zip(&imported.items) {
                    let names = a.0.keys().chain(b.0.keys());
                    different.extend(names.filter(|name| a.0.get(*name) != b.0.get(*name)).cloned());
                }
                prop_assert_eq!(Vec::from_iter(different), lossy, "{:?}", shown);
            }
            // A map of maps can look like DynamoDB JSON.
            Err(message) => {
                prop_assert!(!lossy.is_empty() && message.contains("console"), "{}: {:?}", message, shown);
            }
        }
    }

    #[test]
    fn no_input_causes_a_panic(
        start in select(vec!["id,a:L,b\nx,", "{\"id\":\"x\",\"a\":", "{\"Items\":[{\"id\":", "[{", ""]),
        rest in vec(prop_oneof![select(&FRAGMENTS[..]), select(vec!["}", "]", "\\", "\0"])], 0..12),
        damage in prop::option::of((any::<Index>(), any::<u8>())),
    ) {
        let mut file = format!("{start}{}\n", rest.concat()).into_bytes();
        if let Some((index, byte)) = damage {
            *index.get_mut(&mut file) = byte;
        }
        let _ = import(file, "");
    }
}

#[test]
fn texts_stay_text_in_a_spreadsheet() {
    let item = r#"{"id":"=1+1","+a":"@SUM(A1)","b":" -2","c":"'=x","n":-5,"long":1234567890123,"zip":"01234"}"#;
    let written = |options| {
        String::from_utf8(exported(&by_id(), &items(&[item]), "t.csv", options).0).unwrap()
    };
    assert_eq!(
        written(WriteOptions { no_types: true, ..WriteOptions::default() }),
        "id,' +a,b,c,long,n,zip\n' =1+1,' @SUM(A1),'  -2,'=x,1234567890123,-5,01234\n"
    );
    assert_eq!(
        written(WriteOptions { spreadsheet: true, ..WriteOptions::default() }),
        "\u{feff}id:S,' +a:S,b:S,c:S,long:N,n:N,zip:S\n\
         ' =1+1,' @SUM(A1),'  -2,'=x,' 1234567890123,-5,' 01234\n"
    );
}

#[test]
fn a_last_item_that_resembles_a_total_or_a_header_comes_back() {
    let full = ["a", "b", "c"].map(|id| format!(r#"{{"id":"{id}","n":"1","x":"y"}}"#));
    for last in [r#"{"id":"z"}"#, r#"{"id":"Total","n":"3","x":"4"}"#, r#"{"id":"id","n":"n"}"#] {
        let items = items(&[&full[0], &full[1], &full[2], last]);
        for no_types in [false, true] {
            let (file, _) = exported(
                &by_id(),
                &items,
                "t.csv",
                WriteOptions { no_types, ..Default::default() },
            );
            assert_eq!(import(file, "").unwrap().items, items);
        }
    }
}

#[test]
fn the_name_of_an_export_gives_its_format() {
    for (name, format) in [
        ("out.CSV", Some(Format::Csv)),
        ("x.csv.gz", Some(Format::Csv)),
        ("out.tsv", Some(Format::Tsv)),
        ("out.json", Some(Format::Json)),
        ("out.ndjson.gz", Some(Format::Jsonl)),
        ("-", Some(Format::Jsonl)),
        ("copies/2026.01.02", Some(Format::Folder)),
        ("out.json/", Some(Format::Folder)),
        ("copies/users.json", Some(Format::Folder)),
        ("out.xlsx", None),
        ("out.tar.gz", None),
    ] {
        assert_eq!(Format::of(Path::new(name), "users.json").ok(), format, "{name}");
    }
}
