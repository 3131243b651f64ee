//! The names of derived tables, and the keys and rows of indexes and streams.

use proptest::prelude::*;

use super::stream::{Entry, Event, Record};
use super::*;
use crate::expression::{ArchivedSortKeyCondition, SortKeyCondition};
use crate::item::{Item, ItemRef};
use crate::key::{KeyError, KeyRef};
use crate::table::{Index, IndexSchema, KeyAttribute, Projected, validate_table_name};

const SEED: [u8; 16] = [7; 16];

fn by_bytes() -> Index {
    let schema = KeySchema::partition_only("p", KeyType::B).with_sort("s", KeyType::B);
    let (name, projected) = ("index".to_owned(), Projected::Include(vec!["kept".to_owned()]));
    Index { name, schema: schema.into(), projected, is_local: false, declared_capacity: None }
}

fn row_key(partition: &[u8], sort: &[u8], item_key: &[u8]) -> Vec<u8> {
    let item =
        Item::new().with("p", partition.to_vec()).with("s", sort.to_vec()).to_bytes().unwrap();
    by_bytes().row_key(&SEED, item_key, ItemRef::trusted(&item)).unwrap()
}

fn matches(condition: &SortKeyCondition, sort_key: &[u8]) -> bool {
    let archive = rkyv::to_bytes::<rkyv::rancor::Failure>(condition).unwrap();
    rkyv::access::<ArchivedSortKeyCondition, rkyv::rancor::Failure>(&archive)
        .unwrap()
        .matches(sort_key)
}

#[test]
fn names_are_valid_distinct_and_recognised() {
    let long = "n".repeat(255);
    let names = [
        index_table_name("a.b", "c"),
        index_table_name("a", "b.c"),
        index_table_name(&long, &long),
    ];
    assert_ne!(names[0], names[1]);
    for name in names {
        assert_eq!((validate_table_name(&name), kind_of(&name)), (Ok(()), Some(Kind::Index)));
    }
    assert_eq!(kind_of(&stream_table_name("orders")), Some(Kind::Stream));
    assert_eq!(kind_of("forebay.index.orders"), None);
}

#[test]
fn the_longest_index_keys_are_valid_and_stay_apart() {
    let mut other = [0; 2048];
    other[2047] = 1;
    let keys = [row_key(&[0; 2048], &[0; 1024], b"a"), row_key(&other, &[0; 1024], b"a")];
    let [first, second] = keys.each_ref().map(|key| KeyRef::validate(key).unwrap());
    assert_ne!(first.partition_key(), second.partition_key());
    assert_ne!(keys[0], row_key(&[0; 2048], &[0; 1024], b"b"));
}

#[test]
fn a_row_has_the_keys_and_the_projected_attributes() {
    let kept =
        Item::new().with("id", "a").with("kept", 1).with("p", vec![1u8]).with("s", vec![2u8]);
    let item = kept.clone().with("other", 2).to_bytes().unwrap();
    let payload =
        by_bytes().payload(&KeySchema::partition_only("id", KeyType::S), ItemRef::trusted(&item));
    assert_eq!(payload, kept.to_bytes().unwrap());
}

#[test]
fn a_write_costs_an_index_up_to_two_writes_of_its_projection() {
    let item = |sort: u8, kept_bytes: usize, other: i64| {
        let keys = Item::new().with("id", "a").with("p", vec![1u8]).with("s", vec![sort]);
        Some(
            keys.with("kept", vec![0u8; kept_bytes])
                .with("other", other)
                .with("large", vec![0u8; 9000]),
        )
    };
    let sparse = Some(Item::new().with("id", "a").with("p", vec![1u8]));
    let cases = [
        (None, sparse.clone(), 0),
        (item(1, 1, 1), item(1, 1, 2), 0),
        (None, item(1, 1, 1), 1),
        (item(1, 1500, 1), sparse, 2),
        (item(1, 2500, 1), item(1, 1, 1), 3),
        (item(1, 2500, 1), item(2, 1, 1), 4),
    ];
    let table = KeySchema::partition_only("id", KeyType::S);
    for (old, new, units) in cases {
        let bytes = [old, new].map(|item| item.map(|item| item.to_bytes().unwrap()));
        let [old, new] = bytes.each_ref().map(|item| item.as_deref().map(ItemRef::trusted));
        for is_local in [false, true] {
            let index = Index { is_local, ..by_bytes() };
            assert_eq!(index.write_units(&table, old, new).halves, 2 * units);
        }
    }
}

#[test]
fn a_present_index_key_is_checked_even_if_the_other_is_missing() {
    let check = |item: Item| {
        index::check_item("index", &by_bytes().schema, ItemRef::trusted(&item.to_bytes().unwrap()))
            .map_err(|(_, message)| message)
    };
    assert_eq!(check(Item::new().with("s", vec![1u8])), Ok(()));
    assert!(
        check(Item::new().with("s", "text")).unwrap_err().contains("Type mismatch for Index Key s")
    );
    assert!(
        check(Item::new().with("s", vec![1u8; 1025])).unwrap_err().contains("Size limit exceeded")
    );
}

#[test]
fn the_layouts_of_rows_are_fixed() {
    let record =
        Record { event: Event::Modify, time_micros: 3, key: b"k", old: None, new: Some(b"n") };
    let golden = b"\x02\x03\0\0\0\0\0\0\0\x01\0\0\0k\0\0\0\0n";
    assert_eq!(Entry::Record(record).to_bytes(), golden);
    assert_eq!(Entry::parse(golden), Some(Entry::Record(record)));
    assert_eq!(Entry::parse(&Entry::End.to_bytes()), Some(Entry::End));
    assert_eq!(Row { version: 5, payload: b"p" }.to_bytes(), b"p\x05\0\0\0\0\0\0\0");
}

/// Two partition attributes, and four sort attributes.
fn by_six() -> Index {
    let attributes =
        |names: &str| names.chars().map(|it| KeyAttribute::new(it, KeyType::B)).collect();
    Index {
        schema: IndexSchema { partition: attributes("ab"), sort: attributes("cdef") },
        ..by_bytes()
    }
}

fn row_of_six(values: &[Vec<u8>]) -> Result<Vec<u8>, KeyError> {
    let item =
        ('a'..).zip(values).fold(Item::new(), |item, (name, it)| item.with(name, it.clone()));
    by_six().row_key(&SEED, b"item", ItemRef::trusted(&item.to_bytes().unwrap()))
}

#[test]
fn a_key_of_several_attributes_has_a_fixed_layout_and_shared_limits() {
    let values = [1, 0, 3, 0, 5, 6].map(|byte| vec![byte]);
    let row = row_of_six(&values).unwrap();
    assert_eq!(KeyRef::trusted(&row).partition_key(), [1, 0, 0, 0, 255, 0, 0]);
    assert_eq!(KeyRef::trusted(&row).sort_key()[..13], [3, 0, 0, 0, 255, 0, 0, 5, 0, 0, 6, 0, 0]);
    assert!(matches!(row_of_six(&values[..5]), Err(KeyError::Missing { .. })));
    let longest = [1024, 1024, 256, 256, 256, 256].map(|bytes| vec![0; bytes]);
    KeyRef::validate(&row_of_six(&longest).unwrap()).unwrap();
    for at in 0..6 {
        let mut values = longest.clone();
        values[at].push(0);
        assert!(matches!(row_of_six(&values), Err(KeyError::TooLong { .. })));
        assert!(index::query(&by_six().schema, &SEED, &values, None).is_err());
    }
}

#[test]
fn a_condition_on_a_later_sort_attribute_stays_within_the_earlier_ones_value() {
    use SortKeyCondition::{
        BeginsWith, Between, Equal, Greater, GreaterOrEqual, Less, LessOrEqual,
    };
    let values = [vec![0], vec![0, 0], vec![0, 1], vec![0, 255], vec![1], vec![255]];
    let pairs = || values.iter().flat_map(|first| values.iter().map(move |second| (first, second)));
    let rows = pairs()
        .map(|(c, d)| row_of_six(&[&values[0], &values[0], c, d, d, c].map(Vec::clone)).unwrap());
    let rows = Vec::from_iter(rows);
    assert!(rows.is_sorted());
    for (equal, operand) in pairs() {
        let tests = [Equal, Less, LessOrEqual, Greater, GreaterOrEqual, BeginsWith]
            .map(|it| Some(it(operand.clone())));
        for test in tests.into_iter().chain([Some(Between(operand.clone(), vec![1])), None]) {
            let given = [vec![0], vec![0], equal.clone()];
            let (_, range) = index::query(&by_six().schema, &SEED, &given, test.as_ref()).unwrap();
            for (row, (c, d)) in rows.iter().zip(pairs()) {
                let expected = c == equal && test.as_ref().is_none_or(|test| matches(test, d));
                assert_eq!(
                    matches(range.as_ref().unwrap(), KeyRef::trusted(row).sort_key()),
                    expected
                );
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(43), ..ProptestConfig::default() })]

    #[test]
    fn rows_sort_and_match_as_their_sort_keys_do(
        [key, a, b] in prop::array::uniform3(prop::collection::vec(prop::sample::select(vec![0u8, 1, 255]), 1..4)),
    ) {
        use SortKeyCondition::{BeginsWith, Between, Equal, Greater, GreaterOrEqual, Less, LessOrEqual};
        let row = row_key(b"p", &key, &b);
        if key != a {
            prop_assert_eq!(row.cmp(&row_key(b"p", &a, &key)), key.cmp(&a));
        }
        let conditions = [Equal, Less, LessOrEqual, Greater, GreaterOrEqual, BeginsWith].map(|make| make(a.clone()));
        for condition in conditions.into_iter().chain([Between(a.clone(), b)]) {
            let translated = index::sort_key_condition(&condition);
            prop_assert_eq!(matches(&translated, KeyRef::trusted(&row).sort_key()), matches(&condition, &key));
        }
    }
}

#[test]
fn a_derived_tables_name_gives_its_base_table_whatever_periods_the_names_have() {
    use super::{base_names, index_table_name, stream_table_name};
    assert_eq!(base_names(&index_table_name("shop.eu", "by.day")), ["shop.eu"]);
    assert_eq!(base_names(&index_table_name("shop", "eu.by.day")), ["shop"]);
    assert_eq!(base_names(&stream_table_name("shop.eu")), ["shop.eu"]);
    let long = "x".repeat(120);
    assert_eq!(base_names(&index_table_name("shop.eu", &long)), ["shop.eu"]);
    assert_eq!(base_names(&stream_table_name(&long)), [format!("{}*", &long[..100])]);
    assert!(
        base_names("shop").is_empty() && base_names("forebay.index.0123456789abcdef").is_empty()
    );
}

#[test]
fn an_index_is_found_only_under_its_own_table_although_names_may_have_dots() {
    let derived = super::index_table_name("shop.orders", "by.day");
    let found =
        ["shop.orders", "shop", "shop.orders.by"].map(|it| super::index_name_in(&derived, it));
    assert_eq!(found, [Some("by.day"), None, None]);
}
