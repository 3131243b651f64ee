//! Rounding, distances, and the stored and sent forms.

use proptest::prelude::*;

use super::*;
use crate::item::{Item, ItemRef, Number, Value};
use crate::limits::ITEM_BYTES_MAX;
use crate::table::{IndexSchema, KeyAttribute, KeySchema, KeyType, from_json, to_json};

const PLAIN: VectorSchema<'_> = VectorSchema {
    attribute: "v",
    dimensions: 99,
    distance: Distance::Cosine,
    hash: None,
    filters: &[],
};

proptest! {
    #[test]
    fn every_f32_survives_its_decimal_form(bits: u32) {
        let value = f32::from_bits(bits);
        if let Some(Value::L(list)) = unpack(&bits.to_le_bytes()) {
            let long: Number = format!("{value:.30e}").parse().unwrap();
            for number in [list[0].as_number().unwrap(), &long] {
                prop_assert_eq!(number.as_ref().to_f32(), Some(value));
            }
        } else {
            prop_assert!(!value.is_finite());
        }
    }
}

#[test]
fn numbers_beyond_f32_are_rejected_or_become_zero() {
    let of = |text: &str| text.parse::<Number>().unwrap().as_ref().to_f32();
    assert_eq!(["3.5e38", "-9e125", "3.4028235e38"].map(of), [None, None, Some(f32::MAX)]);
    assert_eq!(["0", "1.2345678901234567890123e-130"].map(of), [Some(0.0); 2]);
}

#[test]
fn distances_hold_at_both_ends_of_the_range() {
    for unit in [1e-40_f32, 1e-22, 1.0, 1e20, 3e38] {
        let [query, row] = [unit, -unit].map(|it| it.to_le_bytes().repeat(100));
        let (unit, square) = (f64::from(unit), distance::dot(&query, &query));
        for (it, expected) in
            Distance::ALL.into_iter().zip([2.0, -100.0 * unit * unit, 20.0 * unit])
        {
            let score = it.score(it.rank(&query, square, &row));
            assert!((score / expected - 1.0).abs() < 1e-6, "{it:?} of {unit}: {score}");
        }
        assert_eq!(Distance::Cosine.rank(&query, square, &[0; 400]), 1.0);
    }
}

#[test]
fn released_clients_keep_a_vector_schema_and_released_nodes_reject_it() {
    let keys = ["a", "b", "c"].map(|name| KeyAttribute::new(name, KeyType::S));
    assert_eq!(PLAIN.to_schema().partition[0].name, format!("{:256}v", "vector COSINE 99"));
    for (hash, count) in [(None, 0), (None, 1), (None, 2), (keys.last(), 0), (keys.last(), 2)] {
        let schema = VectorSchema { hash, filters: &keys[..count], ..PLAIN };
        let released: KeySchema = from_json(to_json(&schema.to_schema()).as_bytes()).unwrap();
        assert!(released.validate().is_err());
        assert_eq!(IndexSchema::from(released).vector(), Some(schema));
    }
}

#[test]
fn an_item_whose_row_would_be_too_large_is_rejected() {
    let fits = |padding: usize| {
        let item = Item::new().with("v", vec![Value::from(0); 99]).with("x", "x".repeat(padding));
        PLAIN.packed(ItemRef::trusted(&item.to_bytes().unwrap())).is_ok()
    };
    assert_eq!([398, 397].map(|it| fits(ITEM_BYTES_MAX - it)), [true, false]);
}

#[test]
fn a_probe_has_its_golden_bytes() {
    let (attribute, vector) = ("v".to_owned(), vec![1, 2, 3, 4]);
    let probe =
        Probe { attribute, vector, distance: Distance::Euclidean, top_k: 7, rank_bound: 2.0 };
    let golden = [0, 0, 0, 0, 0, 0, 0, 64, 4, 0, 2, 7, 1, b'v', 1, 2, 3, 4];
    assert_eq!(probe.to_bytes(), [&golden[..], &[0; 14]].concat());
    assert_eq!(Probe::parse(&golden), Some(probe));
    assert!((0..golden.len()).all(|end| Probe::parse(&golden[..end]).is_none()));
}
