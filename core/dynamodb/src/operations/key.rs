//! Checks keys against a table's schema, with DynamoDB's messages.

use std::collections::BTreeSet;

use forebay_core::item::{ItemRef, ItemWriter};
use forebay_core::key::{KeyBuf, KeyError, KeyPart};
use forebay_core::limits::{PARTITION_KEY_BYTES_MAX, SORT_KEY_BYTES_MAX};
use forebay_core::message::ErrorCause;
use forebay_core::table::{KeyAttribute, KeySchema, KeyType, TableRecord};

use crate::error::{Error, Result};

/// The encoded key of an item that is to be stored.
pub(super) fn key_of_item(table: &TableRecord, item: &[u8]) -> Result<KeyBuf> {
    let mut key = KeyBuf::new();
    match table.schema.extract_from_item(&table.hash_seed, ItemRef::trusted(item), &mut key) {
        Ok(()) => Ok(key),
        Err(KeyError::Missing { part }) => Err(Error::invalid_parameter(format_args!(
            "Missing the key {} in the item",
            attribute(&table.schema, part).name
        ))),
        Err(KeyError::WrongType { part, expected, found }) => {
            Err(Error::invalid_parameter(format_args!(
                "Type mismatch for key {} expected: {expected} actual: {found}",
                attribute(&table.schema, part).name
            )))
        }
        Err(error) => Err(value_error(&table.schema, error)),
    }
}

/// The same in a batch, where DynamoDB does not say which attribute is missing or has the wrong type.
pub(super) fn key_of_batch_item(table: &TableRecord, item: &[u8]) -> Result<KeyBuf> {
    key_of_part(&table.schema, &table.hash_seed, ItemRef::trusted(item))
}

/// The encoded key that a `Key` parameter names.
pub(crate) fn key_of_key(table: &TableRecord, attributes: &[u8]) -> Result<KeyBuf> {
    let mut key = KeyBuf::new();
    let extracted =
        table.schema.extract_from_key(&table.hash_seed, ItemRef::trusted(attributes), &mut key);
    extracted.map(|()| key).map_err(|error| value_error(&table.schema, error))
}

/// The encoded key that some of these attributes make up.
pub(super) fn key_of_part(
    schema: &KeySchema,
    seed: &[u8; 16],
    attributes: ItemRef<'_>,
) -> Result<KeyBuf> {
    let mut key = KeyBuf::new();
    let extracted = schema.extract_from_item(seed, attributes, &mut key);
    extracted.map(|()| key).map_err(|error| value_error(schema, error))
}

/// An item of only these attributes; None if `item` lacks one.
pub(super) fn key_attributes<'k>(
    keys: impl Iterator<Item = &'k KeyAttribute>,
    item: ItemRef<'_>,
) -> Option<Vec<u8>> {
    let mut key = Vec::new();
    let mut writer = ItemWriter::new(&mut key);
    for name in BTreeSet::from_iter(keys.map(|key| &key.name)) {
        writer.push_encoded(name, item.get_encoded(name)?).ok()?;
    }
    writer.finish().ok()?;
    Some(key)
}

/// Checks the length of a key condition's operand.
pub(crate) fn check_key_bytes(key: &KeyAttribute, part: KeyPart, bytes: &[u8]) -> Result<()> {
    let limit = if part == KeyPart::Sort { SORT_KEY_BYTES_MAX } else { PARTITION_KEY_BYTES_MAX };
    match bytes.len() {
        0 => Err(empty(key)),
        length if length > limit => Err(too_long(part)),
        _ => Ok(()),
    }
}

/// The first of `names` that is a key attribute.
pub(super) fn find_key_attribute<'n>(
    schema: &KeySchema,
    names: &'n [String],
) -> Option<&'n String> {
    names.iter().find(|name| schema.keys().any(|key| key.name == **name))
}

/// Fails if two of a batch's keys in one table are equal.
pub(super) fn check_distinct<T: Ord>(mut keys: Vec<T>) -> Result<()> {
    keys.sort_unstable();
    match keys.windows(2).any(|pair| pair[0] == pair[1]) {
        true => Err(Error::validation("Provided list of item keys contains duplicates")),
        false => Ok(()),
    }
}

fn attribute(schema: &KeySchema, part: KeyPart) -> &KeyAttribute {
    schema.sort.as_ref().filter(|_| part == KeyPart::Sort).unwrap_or(&schema.partition)
}

fn value_error(schema: &KeySchema, error: KeyError) -> Error {
    match error {
        KeyError::Empty { part } => empty(attribute(schema, part)),
        KeyError::TooLong { part, .. } => too_long(part),
        _ => key_mismatch(),
    }
}

/// The error for the values of an index's key.
pub(super) fn index_key_error(error: KeyError) -> Error {
    if let KeyError::TooLong { part, .. } = error { too_long(part) } else { key_mismatch() }
}

pub(super) fn key_mismatch() -> Error {
    Error::validation("The provided key element does not match the schema")
}

fn empty(key: &KeyAttribute) -> Error {
    let kind = if key.key_type == KeyType::B { "binary" } else { "string" };
    let message = format!(
        "One or more parameter values are not valid. The AttributeValue for a key attribute cannot contain an \
         empty {kind} value. Key: {}",
        key.name
    );
    Error { cause: ErrorCause::EmptyKey, ..Error::validation(message) }
}

fn too_long(part: KeyPart) -> Error {
    // The missing space is DynamoDB's.
    Error::invalid_parameter(match part {
        KeyPart::Partition => "Size of hashkey has exceeded the maximum size limit of2048 bytes",
        KeyPart::Sort => {
            "Aggregated size of all range keys has exceeded the size limit of 1024 bytes"
        }
    })
}
