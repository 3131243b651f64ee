//! DynamoDB's rule for an item's size, which limits and capacity units are based on.
//!
//! An item's size is the UTF-8 length of its names plus the size of its values:
//!
//! | type | bytes |
//! |------|-------|
//! | `S`, `B` | their length |
//! | `N` | 1 + one for each two digits (+ 1 if negative) |
//! | `BOOL`, `NULL` | 1 |
//! | `M` | 3, and for each entry 1 + name + value |
//! | `L` | 3, and for each element 1 + value |
//! | `SS`, `NS`, `BS` | the sum of their members |
//!
//! DynamoDB's manual gives "one for each two digits" only as an approximation. Forebay counts pairs
//! as they are stored, on each side of the decimal point (1.5 has two). That is exactly the length
//! of [`Number::as_bytes`](super::Number::as_bytes), so the size needs no decoding.

use super::format::{TAG_B, TAG_BS, TAG_L, TAG_M, TAG_N, TAG_NS, TAG_S, TAG_SS};
use super::value::{Map, Value};
use super::view::{EncodedElements, Members, RawValue, ValueRef, split_entry};

/// Overhead of a map or list.
pub(crate) const CONTAINER_BYTES: usize = 3;
/// Overhead of each entry of a map and each element of a list.
pub(crate) const ELEMENT_BYTES: usize = 1;
/// Size of a truth value and of null.
pub(crate) const SCALAR_BYTES: usize = 1;

/// Size of the attributes of an item.
#[must_use]
pub fn item_size_bytes(attributes: &Map) -> usize {
    attributes.iter().map(|(name, value)| name.len() + value_size_bytes(value)).sum()
}

/// Size of an owned value.
#[must_use]
pub fn value_size_bytes(value: &Value) -> usize {
    match value {
        Value::S(text) => text.len(),
        Value::N(number) => number.as_bytes().len(),
        Value::B(bytes) => bytes.len(),
        Value::Bool(_) | Value::Null => SCALAR_BYTES,
        Value::M(map) => CONTAINER_BYTES + map.len() * ELEMENT_BYTES + item_size_bytes(map),
        Value::L(list) => {
            CONTAINER_BYTES
                + list.iter().map(|value| ELEMENT_BYTES + value_size_bytes(value)).sum::<usize>()
        }
        Value::Ss(set) => set.iter().map(String::len).sum(),
        Value::Ns(set) => set.iter().map(|number| number.as_bytes().len()).sum(),
        Value::Bs(set) => set.iter().map(Vec::len).sum(),
    }
}

impl ValueRef<'_> {
    /// Size by DynamoDB's rule; walks nested values.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.raw().measure().size
    }
}

/// What the limits of an item apply to.
#[derive(Clone, Copy)]
pub(crate) struct Measure {
    /// By DynamoDB's rule.
    pub(crate) size: usize,
    /// Maps and lists around the innermost value, the value itself included.
    pub(crate) nesting: usize,
}

impl RawValue<'_> {
    /// Walks nested values, and reads only their heads.
    #[inline(always)]
    pub(crate) fn measure(self) -> Measure {
        match self.tag {
            TAG_S | TAG_N | TAG_B => Measure { size: self.payload.len(), nesting: 0 },
            _ => self.measure_other(),
        }
    }

    fn measure_other(self) -> Measure {
        let (mut size, mut deepest, mut rest) = (CONTAINER_BYTES, 0, self.payload);
        let mut add = |name: &[u8], value: &[u8]| {
            let inner = RawValue::new(value).measure();
            size += ELEMENT_BYTES + name.len() + inner.size;
            deepest = inner.nesting.max(deepest);
        };
        match self.tag {
            TAG_M => {
                while !rest.is_empty() {
                    let (name, value, after) = split_entry(rest);
                    add(name, value);
                    rest = after;
                }
            }
            TAG_L => EncodedElements { rest }.for_each(|value| add(&[], value)),
            TAG_SS | TAG_NS | TAG_BS => {
                return Measure { size: Members { rest }.map(<[u8]>::len).sum(), nesting: 0 };
            }
            _ => return Measure { size: SCALAR_BYTES, nesting: 0 },
        }
        Measure { size, nesting: deepest + 1 }
    }
}

/// The size of a valid value by DynamoDB's rule.
#[inline(always)]
pub(crate) fn size_of_encoded(value: &[u8]) -> usize {
    RawValue::new(value).measure().size
}
