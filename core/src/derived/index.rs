//! The keys and rows of a secondary index.
//!
//! | part of a row's key | contents |
//! |---|---|
//! | partition key | the index's partition key; a long one is cut, and ends with its hash |
//! | sort key | the index's sort key with each 00 as 00 FF, then 00 00, then a 128-bit keyed hash of the item's key |
//!
//! A sort key of several attributes has each value escaped and ended in that way, and so has such a partition key before
//! it is cut. The values of one part share that part's size limit.
//!
//! The escaping keeps the sort keys' order, and the last hash keeps items with equal index keys apart. Such a sort key
//! can exceed the limit of users' sort keys, but the entire key never exceeds the limit of encoded keys.

use std::borrow::Cow;

use siphasher::sip128::SipHasher13;

use crate::admission::Units;
use crate::expression::SortKeyCondition;
use crate::item::{ItemRef, ItemWriter, ValueRef};
use crate::key::{KeyBuf, KeyError, KeyPart};
use crate::limits::{ENCODED_KEY_BYTES_MAX, PARTITION_KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use crate::message::ErrorCause;
use crate::table::{Index, IndexSchema, KeyAttribute, KeySchema, Projected};
use crate::vector::VectorSchema;

/// A longer partition key is cut here.
const PARTITION_BYTES_MAX: usize = 896;
const HASH_BYTES: usize = 16;
const END: [u8; 2] = [0, 0];
/// Above [`END`] with any hash, and below every longer sort key.
const PAST_END: [u8; 2] = [0, 1];

const _: () = assert!(PARTITION_BYTES_MAX + 2 * SORT_KEY_BYTES_MAX + 64 < ENCODED_KEY_BYTES_MAX);

fn hash(seed: &[u8; 16], bytes: &[u8]) -> [u8; HASH_BYTES] {
    SipHasher13::new_with_key(seed).hash(bytes).as_bytes()
}

fn escaped(sort_key: &[u8], end: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(sort_key.len() + end.len() + HASH_BYTES);
    for byte in sort_key {
        bytes.push(*byte);
        bytes.extend((*byte == 0).then_some(0xff));
    }
    bytes.extend_from_slice(end);
    bytes
}

/// Several values as one, in their order.
fn joined(values: &[impl AsRef<[u8]>]) -> Vec<u8> {
    values.iter().flat_map(|value| escaped(value.as_ref(), &END)).collect()
}

/// The partition key to query the derived table with, for a value of the index's partition key in key form.
#[must_use]
pub fn partition_key<'a>(seed: &[u8; 16], value: &'a [u8]) -> Cow<'a, [u8]> {
    match value.split_at_checked(PARTITION_BYTES_MAX) {
        Some((start, [_, ..])) => [start, &hash(seed, value)].concat().into(),
        _ => value.into(),
    }
}

/// The condition to query the derived table with. The caller checks the operands, which the shard does not.
#[must_use]
pub fn sort_key_condition(condition: &SortKeyCondition) -> SortKeyCondition {
    use SortKeyCondition::{
        BeginsWith, Between, Equal, Greater, GreaterOrEqual, Less, LessOrEqual,
    };
    match condition {
        Equal(key) => BeginsWith(escaped(key, &END)),
        Less(key) => Less(escaped(key, &END)),
        LessOrEqual(key) => Less(escaped(key, &PAST_END)),
        Greater(key) => GreaterOrEqual(escaped(key, &PAST_END)),
        GreaterOrEqual(key) => GreaterOrEqual(escaped(key, &END)),
        Between(low, high) => Between(escaped(low, &END), escaped(high, &PAST_END)),
        BeginsWith(prefix) => BeginsWith(escaped(prefix, &[])),
    }
}

/// The range of the rows whose first sort attributes are `equal`, and whose next one meets `condition`.
fn sort_range(equal: &[Vec<u8>], condition: Option<&SortKeyCondition>) -> Option<SortKeyCondition> {
    use SortKeyCondition::{BeginsWith, Between, GreaterOrEqual, Less};
    let (prefix, condition) = (joined(equal), condition.map(sort_key_condition));
    let Some(values) = prefix.strip_suffix(&END) else { return condition };
    let within = |bound: &[u8]| [&prefix, bound].concat();
    // No row's key equals a bound, so it does not matter that BETWEEN includes them.
    Some(match condition {
        None => BeginsWith(prefix),
        Some(BeginsWith(start)) => BeginsWith(within(&start)),
        Some(Less(high)) => Between(within(&[]), within(&high)),
        Some(GreaterOrEqual(low)) => Between(within(&low), [values, &PAST_END].concat()),
        Some(Between(low, high)) => Between(within(&low), within(&high)),
        Some(_) => unreachable!("`sort_key_condition` returns no other"),
    })
}

fn check_size(part: KeyPart, bytes: usize) -> Result<(), KeyError> {
    let limit = if part == KeyPart::Sort { SORT_KEY_BYTES_MAX } else { PARTITION_KEY_BYTES_MAX };
    if bytes > limit { Err(KeyError::TooLong { part, bytes, limit }) } else { Ok(()) }
}

fn row_partition_key(seed: &[u8; 16], values: &[impl AsRef<[u8]>]) -> Vec<u8> {
    match values {
        [value] => partition_key(seed, value.as_ref()).into_owned(),
        _ => partition_key(seed, &joined(values)).into_owned(),
    }
}

/// The partition key and the range to query the derived table with. `equal` has the values of the index's first key
/// attributes in key form, and `condition` tests the next one. The caller checks each operand by itself.
pub fn query(
    schema: &IndexSchema,
    seed: &[u8; 16],
    equal: &[Vec<u8>],
    condition: Option<&SortKeyCondition>,
) -> Result<(Vec<u8>, Option<SortKeyCondition>), KeyError> {
    use SortKeyCondition::{
        BeginsWith, Between, Equal, Greater, GreaterOrEqual, Less, LessOrEqual,
    };
    let missing = KeyError::Missing { part: KeyPart::Partition };
    let (partition, sort) = equal.split_at_checked(schema.partition.len()).ok_or(missing)?;
    let operand_bytes = condition.map_or(0, |condition| match condition {
        Between(low, high) => low.len().max(high.len()),
        Equal(key) | Less(key) | LessOrEqual(key) | Greater(key) | GreaterOrEqual(key)
        | BeginsWith(key) => key.len(),
    });
    check_size(KeyPart::Partition, partition.iter().map(Vec::len).sum())?;
    check_size(KeyPart::Sort, sort.iter().map(Vec::len).sum::<usize>() + operand_bytes)?;
    Ok((row_partition_key(seed, partition), sort_range(sort, condition)))
}

/// The item's value of each of the index's key attributes, in key form.
fn key_values<'a>(
    schema: &IndexSchema,
    item: ItemRef<'a>,
) -> impl Iterator<Item = Result<&'a [u8], KeyError>> {
    let is_vector = schema.vector().is_some();
    let parts = [
        (&schema.partition[is_vector.into()..], KeyPart::Partition),
        (&schema.sort[..], KeyPart::Sort),
    ];
    parts.into_iter().flat_map(move |(attributes, part)| {
        let mut bytes = 0;
        attributes.iter().map(move |attribute: &KeyAttribute| {
            let value = attribute.key_bytes(part, item)?;
            // Inline filters are no part of a row's key.
            bytes += if is_vector && part == KeyPart::Sort { 0 } else { value.len() };
            check_size(part, bytes).map(|()| value)
        })
    })
}

/// Checks an item that is about to be written against an index's name and schema. The error has DynamoDB's message.
pub fn check_item(
    index: &str,
    schema: &IndexSchema,
    item: ItemRef<'_>,
) -> Result<(), (ErrorCause, String)> {
    const INVALID: &str = "One or more parameter values were invalid";
    if let Some(Err(problem)) = schema.vector().map(|it| it.packed(item)) {
        return Err((ErrorCause::Other, format!("{INVALID}. {problem} IndexName: {index}")));
    }
    for (attribute, value) in schema.keys().zip(key_values(schema, item)) {
        let key = &attribute.name;
        let is_empty = matches!(value, Err(KeyError::Empty { .. }));
        let message = match value {
            Err(KeyError::WrongType { expected, found, .. }) => format!(
                "{INVALID}: Type mismatch for Index Key {key} Expected: {expected} Actual: {found} IndexName: {index}"
            ),
            Err(KeyError::Empty { .. }) => format!(
                "One or more parameter values are not valid. A value specified for a secondary index key is not \
                 supported. The AttributeValue for a key attribute cannot contain an empty {} value. IndexName: \
                 {index}, IndexKey: {key}",
                if attribute.key_type == crate::table::KeyType::B { "binary" } else { "string" }
            ),
            Err(KeyError::TooLong { bytes, limit, .. }) => format!(
                "{INVALID}: Size limit exceeded for Index Key {key} Actual Size: {bytes} bytes Max Size: {limit} \
                 bytes IndexName: {index}"
            ),
            _ => continue,
        };
        return Err((if is_empty { ErrorCause::EmptyKey } else { ErrorCause::Other }, message));
    }
    Ok(())
}

fn vector_row_key(
    schema: VectorSchema<'_>,
    seed: &[u8; 16],
    item_key: &[u8],
    item: ItemRef<'_>,
) -> Result<Vec<u8>, KeyError> {
    let (part, item_hash, mut key) = (KeyPart::Partition, hash(seed, item_key), KeyBuf::new());
    schema.packed(item).ok().flatten().ok_or(KeyError::Missing { part })?;
    let value = schema.hash.map_or(Ok(&item_hash[..]), |it| it.key_bytes(part, item))?;
    check_size(part, value.len())?;
    key.set(seed, &partition_key(seed, value), &item_hash)?;
    Ok(key.as_bytes().to_vec())
}

impl Index {
    /// Whether this attribute can decide if an item has a row, or that row's key.
    pub(crate) fn is_keyed_by(&self, name: &str) -> bool {
        self.schema.keys().any(|key| key.name == name)
            || self.schema.vector().is_some_and(|it| it.attribute == name)
    }

    /// The encoded key of the item's row. `item_key` is its encoded key in the base table. `item` needs only the
    /// index's key attributes and vector; an error means that it is not in the index.
    pub fn row_key(
        &self,
        seed: &[u8; 16],
        item_key: &[u8],
        item: ItemRef<'_>,
    ) -> Result<Vec<u8>, KeyError> {
        if let Some(vector) = self.schema.vector() {
            return vector_row_key(vector, seed, item_key, item);
        }
        let values: Vec<_> = key_values(&self.schema, item).collect::<Result<_, _>>()?;
        let (partition, sort) = values.split_at(self.schema.partition.len());
        let mut prefix = KeyBuf::new();
        prefix.set_partition(seed, &row_partition_key(seed, partition))?;
        let sort = if sort.is_empty() { END.to_vec() } else { joined(sort) };
        Ok([prefix.as_bytes(), &sort, &hash(seed, item_key)].concat())
    }

    /// Whether the index returns this attribute. `table` is the base table's schema.
    #[must_use]
    pub fn projects(&self, table: &KeySchema, name: &str) -> bool {
        let is_key = || table.keys().any(|key| key.name == name) || self.is_keyed_by(name);
        match &self.projected {
            Projected::All => true,
            Projected::Include(names) => is_key() || names.iter().any(|it| it == name),
            Projected::KeysOnly => is_key(),
        }
    }

    /// The payload of the item's row. A local index stores whole items, and its readers project them.
    #[must_use]
    pub fn payload<'a>(&self, table: &KeySchema, item: ItemRef<'a>) -> Cow<'a, [u8]> {
        if self.is_local { item.bytes().into() } else { self.project(table, item) }
    }

    /// What DynamoDB charges the index for replacing `old` by `new`: nothing if the projection is unchanged, and a
    /// delete and a put if the index key changes.
    #[must_use]
    pub fn write_units(
        &self,
        table: &KeySchema,
        old: Option<ItemRef<'_>>,
        new: Option<ItemRef<'_>>,
    ) -> Units {
        let [old, new] = [old, new].map(|item| {
            let values: Result<Vec<_>, _> = key_values(&self.schema, item?).collect();
            Some((values.ok()?, self.project(table, item?)))
        });
        let size = |projection: &[u8]| ItemRef::trusted(projection).size_bytes();
        match (&old, &new) {
            _ if old == new => Units::ZERO,
            (Some(old), Some(new)) if old.0 == new.0 => Units::write(size(&old.1), size(&new.1)),
            _ => old.iter().chain(&new).map(|(_, it)| Units::write(0, size(it))).sum(),
        }
    }

    /// The same for a vector index: the size of the row that is written or deleted.
    pub(crate) fn vector_write_bytes(
        &self,
        table: &KeySchema,
        old: Option<ItemRef<'_>>,
        new: Option<ItemRef<'_>>,
    ) -> u64 {
        let has_row = |item: &ItemRef<'_>| self.row_key(&[0; 16], &[], *item).is_ok();
        let [old, new] = [old, new].map(|item| Some(self.project(table, item.filter(has_row)?)));
        let changed = new.as_ref().or(old.as_ref()).filter(|_| old != new);
        changed.map_or(0, |row| ItemRef::trusted(row).size_bytes() as u64)
    }

    fn project<'a>(&self, table: &KeySchema, item: ItemRef<'a>) -> Cow<'a, [u8]> {
        let vector =
            self.schema.vector().and_then(|it| Some((it.attribute, it.packed(item).ok()??)));
        if self.projected == Projected::All && vector.is_none() {
            return item.bytes().into();
        }
        let mut bytes = Vec::new();
        let mut writer = ItemWriter::new(&mut bytes);
        for (name, value) in item.iter().filter(|(name, _)| self.projects(table, name)) {
            let value =
                vector.as_ref().filter(|it| it.0 == name).map_or(value, |it| ValueRef::B(&it.1));
            writer.push(name, value).expect("a part of an item is an item");
        }
        writer.finish().expect("a part of an item is an item");
        bytes.into()
    }
}
