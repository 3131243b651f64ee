//! A vector index's definition, and the items that it accepts.
//!
//! | part of its [`IndexSchema`] | attributes |
//! |---|---|
//! | `partition` | the *marker*, and then the hash attribute, if there is one |
//! | `sort` | the inline filters |
//!
//! The marker's name is `vector DISTANCE DIMENSIONS`, padded with spaces to 256 bytes, and then the vector attribute's
//! name. Released clients rewrite it unchanged, and released nodes reject so long a name.

use super::{DIMENSIONS_MAX, Distance, FILTERS_MAX};
use crate::item::{ItemRef, Value, ValueRef};
use crate::limits::{ITEM_BYTES_MAX, KEY_ATTRIBUTE_NAME_BYTES_MAX};
use crate::table::{IndexSchema, KeyAttribute, KeyType};

const MARKER_BYTES: usize = KEY_ATTRIBUTE_NAME_BYTES_MAX + 1;

/// What defines a vector index, besides its name and projection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VectorSchema<'a> {
    /// The attribute with the vector. Items that lack it are not in the index.
    pub attribute: &'a str,
    /// The numbers in each vector.
    pub dimensions: usize,
    /// How vectors are compared.
    pub distance: Distance,
    /// A search reads the items with one value of it. Items that lack it are not in the index.
    pub hash: Option<&'a KeyAttribute>,
    /// The other attributes that a search may test.
    pub filters: &'a [KeyAttribute],
}

impl IndexSchema {
    /// None unless this is a vector index.
    #[doc(hidden)]
    #[must_use]
    pub fn vector(&self) -> Option<VectorSchema<'_>> {
        let ([marker] | [marker, _]) = &self.partition[..] else { return None };
        let (words, attribute) = marker.name.split_at_checked(MARKER_BYTES)?;
        let mut words = words.strip_prefix("vector ")?.split(' ');
        let (distance, dimensions) =
            (Distance::from_name(words.next()?)?, words.next()?.parse().ok()?);
        Some(VectorSchema {
            attribute,
            dimensions,
            distance,
            hash: self.partition.get(1),
            filters: &self.sort,
        })
    }
}

impl<'a> VectorSchema<'a> {
    /// Its stored form.
    #[must_use]
    pub fn to_schema(self) -> IndexSchema {
        let words = format!("vector {} {}", self.distance.name(), self.dimensions);
        let marker =
            KeyAttribute::new(format!("{words:MARKER_BYTES$}{}", self.attribute), KeyType::B);
        IndexSchema {
            partition: [marker].into_iter().chain(self.hash.cloned()).collect(),
            sort: self.filters.to_vec(),
        }
    }

    /// DynamoDB's `SearchSchema`.
    pub fn roles(self) -> impl Iterator<Item = (&'a KeyAttribute, &'static str)> {
        let filters = self.filters.iter().map(|it| (it, "INLINE_FILTER"));
        self.hash.map(|it| (it, "HASH")).into_iter().chain(filters)
    }

    /// The error is a message for the user.
    pub(crate) fn validate(self) -> Result<(), String> {
        if !(1..=DIMENSIONS_MAX).contains(&self.dimensions) {
            Err(format!("a vector has 1 to {DIMENSIONS_MAX} dimensions"))
        } else if !(1..=KEY_ATTRIBUTE_NAME_BYTES_MAX).contains(&self.attribute.len()) {
            Err("the vector attribute's name has 1 to 255 bytes".to_owned())
        } else if self.filters.len() > FILTERS_MAX {
            Err(format!("a vector index has at most {FILTERS_MAX} inline filters"))
        } else {
            Ok(())
        }
    }

    /// The item's packed vector, if it has the attribute. The error is DynamoDB's message.
    pub(crate) fn packed(self, item: ItemRef<'_>) -> Result<Option<Vec<u8>>, String> {
        let VectorSchema { attribute, dimensions, .. } = self;
        let Some(value) = item.get(attribute) else { return Ok(None) };
        let ValueRef::L(list) = value else {
            return Err(format!(
                "Invalid type for parameter {attribute}, Expected: 32-bit floating point number list"
            ));
        };
        let packed = pack(list.iter().take(dimensions + 1)).map_err(|(at, found)| {
            format!("Invalid type for parameter {attribute}[{at}], Expected: 32-bit floating point number, Actual: {found}.")
        })?;
        if packed.len() != 4 * dimensions {
            return Err(format!(
                "Invalid size for parameter {attribute}, Expected: {dimensions}, Actual: {}",
                list.len()
            ));
        }
        // Small integers grow when they are packed, and a row is an item too.
        let excess_bytes = (item.size_bytes() + packed.len()).saturating_sub(ITEM_BYTES_MAX);
        if excess_bytes > 0 && excess_bytes > value.size_bytes() {
            return Err(format!(
                "Item size has exceeded the maximum allowed size, with 4 bytes for each number of {attribute}."
            ));
        }
        Ok(Some(packed))
    }
}

/// Rounds numbers to f32. The error has the position and type of a value that is no such number.
pub fn pack<'a>(
    values: impl Iterator<Item = ValueRef<'a>>,
) -> Result<Vec<u8>, (usize, &'static str)> {
    let mut packed = Vec::new();
    for (at, value) in values.enumerate() {
        match value {
            ValueRef::N(number) if let Some(it) = number.to_f32() => {
                packed.extend(it.to_le_bytes())
            }
            _ => return Err((at, value.type_name())),
        }
    }
    Ok(packed)
}

/// A list of the shortest numbers that [`pack`] to these bytes. None if one is not finite.
#[must_use]
pub fn unpack(packed: &[u8]) -> Option<Value> {
    let number =
        |bytes: &[u8; 4]| format!("{:e}", f32::from_le_bytes(*bytes)).parse().ok().map(Value::N);
    packed.as_chunks().0.iter().map(number).collect::<Option<_>>().map(Value::L)
}
