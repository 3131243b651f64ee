//! What must be found in a stored directory, as a text of one line for each table and key.
//!
//! ```text
//!   table visits user:S day:N
//!   item visits ada 3 5bf0…            this item, by its digest
//!   item visits ada 4 5bf0…,91c2…,-    one of these, or none: a write was under way at the end
//! ```

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use forebay_core::item::{Item, Value};
use forebay_core::table::{KeyAttribute, KeySchema, KeyType};
use forebay_net::client::Client;
use xxhash_rust::xxh3::Xxh3;

use crate::support::nodes::PATIENCE;
use crate::support::writers::read_patiently;

/// What a key may hold: the digest of an item, or nothing.
pub(crate) type State = Option<u128>;

/// A key's values as text.
pub(crate) type Key = Vec<String>;

/// Tables by name: what their keys are, and what each key may hold.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Expected(pub(crate) BTreeMap<String, (KeySchema, BTreeMap<Key, Vec<State>>)>);

/// A digest that does not depend on how programs encode items.
pub(crate) fn digest(item: &Item) -> u128 {
    let mut hash = Xxh3::new();
    add(&mut hash, &Value::M(item.0.clone()));
    hash.digest128()
}

fn add(hash: &mut Xxh3, value: &Value) {
    add_part(hash, value.type_name().as_bytes());
    match value {
        Value::S(text) => add_part(hash, text.as_bytes()),
        Value::N(number) => add_part(hash, number.to_string().as_bytes()),
        Value::B(bytes) => add_part(hash, bytes),
        Value::Bool(truth) => add_part(hash, &[u8::from(*truth)]),
        Value::Null => {}
        Value::Ss(set) => set.iter().for_each(|member| add_part(hash, member.as_bytes())),
        Value::Ns(set) => {
            set.iter().for_each(|member| add_part(hash, member.to_string().as_bytes()))
        }
        Value::Bs(set) => set.iter().for_each(|member| add_part(hash, member)),
        Value::M(map) => map.iter().for_each(|(name, value)| {
            add_part(hash, name.as_bytes());
            add(hash, value);
        }),
        Value::L(list) => list.iter().for_each(|value| add(hash, value)),
    }
    // Where what is nested ends.
    add_part(hash, b"");
}

fn add_part(hash: &mut Xxh3, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}

fn attributes(schema: &KeySchema) -> impl Iterator<Item = &KeyAttribute> {
    [Some(&schema.partition), schema.sort.as_ref()].into_iter().flatten()
}

/// The key of an item, as text without spaces.
pub(crate) fn key_of(schema: &KeySchema, item: &Item) -> Key {
    let spell = |attribute: &KeyAttribute| match &item.0[&attribute.name] {
        Value::S(text) => text.clone(),
        Value::N(number) => number.to_string(),
        Value::B(bytes) => {
            bytes.iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}"))
        }
        other => panic!("no key: {other:?}"),
    };
    attributes(schema).map(spell).collect()
}

fn item_of(schema: &KeySchema, key: &Key) -> Item {
    let value = |(attribute, text): (&KeyAttribute, &String)| {
        let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("two digits");
        let value = match attribute.key_type {
            KeyType::S => Value::S(text.clone()),
            KeyType::N => Value::N(text.parse().expect("a number")),
            KeyType::B => Value::B((0..text.len()).step_by(2).map(byte).collect()),
        };
        (attribute.name.clone(), value)
    };
    Item(attributes(schema).zip(key).map(value).collect())
}

impl Expected {
    pub(crate) fn parse(text: &str) -> Expected {
        let mut expected = Expected::default();
        for line in text.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["table", name, ref keys @ ..] => {
                    let attribute = |word: &&str| {
                        let (name, kind) = word.split_once(':').expect("NAME:TYPE");
                        KeyAttribute::new(name, KeyType::from_name(kind).expect("S, N or B"))
                    };
                    let mut keys = keys.iter().map(attribute);
                    let partition = keys.next().expect("a partition key");
                    let schema = KeySchema { partition, sort: keys.next() };
                    expected.0.insert(name.to_owned(), (schema, BTreeMap::new()));
                }
                ["item", table, ref key @ .., states] => {
                    let state = |word: &str| match word {
                        "-" => None,
                        digits => Some(u128::from_str_radix(digits, 16).expect("a digest")),
                    };
                    let items = &mut expected.0.get_mut(table).expect("a table above").1;
                    let key = key.iter().map(|&word| word.to_owned()).collect();
                    items.insert(key, states.split(',').map(state).collect());
                }
                _ => panic!("neither a table nor an item: {line}"),
            }
        }
        expected
    }

    pub(crate) fn to_text(&self) -> String {
        let mut text = String::new();
        for (name, (schema, items)) in &self.0 {
            write!(text, "table {name}").unwrap();
            for attribute in attributes(schema) {
                write!(text, " {}:{}", attribute.name, attribute.key_type.name()).unwrap();
            }
            text.push('\n');
            for (key, states) in items {
                let state = |state: &State| state.map_or("-".to_owned(), |it| format!("{it:032x}"));
                let states: Vec<String> = states.iter().map(state).collect();
                writeln!(text, "item {name} {} {}", key.join(" "), states.join(",")).unwrap();
            }
        }
        text
    }

    fn tables(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    /// The cluster has these tables with these items, whole, and nothing else.
    pub(crate) async fn check(&self, client: &Client) {
        let begun = Instant::now();
        while client.list_tables().await.expect("tables are listed") != self.tables() {
            // A deleted table is listed until its last partition is gone.
            assert!(begun.elapsed() < PATIENCE, "not {:?}", self.tables());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for (name, (schema, items)) in &self.0 {
            let table = client.table(name).await.expect("it is there");
            assert_eq!(table.description().schema, *schema, "{name}");
            let mut scanned = BTreeMap::new();
            let mut pages = table.scan().consistent(true).items();
            while let Some(item) = read_patiently(async || pages.next().await).await {
                let key = key_of(schema, &item);
                assert!(items.contains_key(&key), "{name} {key:?} was never written");
                scanned.insert(key, digest(&item));
            }
            for (key, states) in items {
                let get = async || table.get(&item_of(schema, key)).consistent(true).send().await;
                let found = read_patiently(get).await;
                let found = found.as_ref().map(digest);
                assert!(
                    states.contains(&found),
                    "{name} {key:?}: {found:032x?}, not {states:032x?}"
                );
                assert_eq!(scanned.get(key).copied(), found, "{name} {key:?} in a scan");
            }
        }
    }
}

#[test]
fn what_is_expected_is_read_as_it_was_written() {
    let text = "table blobs hash:B\nitem blobs 00ff 000000000000000000000000000000a1,-\n\
                table visits user:S day:N\nitem visits ada 3 -\n";
    let expected = Expected::parse(text);
    assert_eq!(expected.to_text(), text);
    let (schema, items) = &expected.0["blobs"];
    let key = items.keys().next().unwrap();
    let item = item_of(schema, key);
    assert_eq!(item, Item::new().with("hash", vec![0, 255]));
    assert_eq!(key_of(schema, &item), *key);
    let nested = |inner: i32| Item::new().with("l", vec![Value::L(vec![1.into()]), inner.into()]);
    assert_ne!(digest(&nested(2)), digest(&nested(3)));
}
