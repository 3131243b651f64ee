//! Items: DynamoDB's ten attribute types, and their flat binary encoding.
//!
//! An item stays in one encoding from the client to the disk and back. The same bytes travel in the
//! frame, are validated once, go into the WAL, are stored in the B-tree's leaf, and are read in
//! place. [`Item`] and [`Value`] are the owned form, for clients and tests. [`ItemRef`] and
//! [`ValueRef`] are views into the buffer, which the hot path uses. A [`Span`] reads bytes that
//! have not been validated.
//!
//! # Layout
//!
//! Integers are little-endian. There is no padding.
//!
//! ```text
//! item       offset  bytes  field
//!            0       1      version, 1
//!            1       3      total bytes of the encoding, this header included
//!            4       3      size of the item by DynamoDB's rule (module `size`)
//!            7       ..     entries, to the end
//!
//! entry      0       2      n, bytes of the name, 1..=65535
//!            2       n      name, UTF-8
//!            2+n     ..     value
//!
//! value      0       1      tag
//!            1       3      p, bytes of the payload
//!            4       p      payload
//! ```
//!
//! | tag | type | payload |
//! |-----|------|---------|
//! | 1 | `S` | UTF-8 |
//! | 2 | `N` | the order-preserving form of module [`number`], 1..=22 bytes |
//! | 3 | `B` | the bytes |
//! | 4, 5 | `BOOL` false, true | nothing |
//! | 6 | `NULL` | nothing |
//! | 7 | `M` | entries |
//! | 8 | `L` | values |
//! | 9, 10, 11 | `SS`, `NS`, `BS` | members, each `u24` length, then its bytes |
//!
//! Every value has its length before its payload, so a reader skips a map of any size with one
//! addition. Following a path such as `a.b[3]` reads only headers.
//!
//! # Canonical form
//!
//! The names in a map or an item ascend strictly by their bytes, as do the members of a set, and each number has one
//! encoding. So *equal items have equal bytes*. Equality is a `memcmp`, the hash by which replicas are compared needs
//! no normalisation, and the same write always produces the same log entry. [`ItemRef::validate_new`] accepts exactly
//! what [`Item::to_bytes`] produces.
//!
//! # Limits
//!
//! An item has at most 400 KB by DynamoDB's size rule, and at most 32 levels of nesting (31 maps and lists, plus the
//! innermost value). Stored items may have one more level, which earlier releases accepted. The length fields have 24
//! bits. The encoding can be much larger than the size that DynamoDB's rule counts. The worst case is a list of sets
//! that each hold one empty string: 8 bytes are stored for each byte that the rule counts. Even then, the encoding
//! stays under [`ENCODED_ITEM_BYTES_MAX`](crate::limits::ENCODED_ITEM_BYTES_MAX).
//!
//! # Omissions
//!
//! The header has no attribute index, because items have few attributes and skipping one takes a
//! few nanoseconds. Containers store no element count, so `size()` of a list walks its elements.

pub mod number;
pub mod size;

mod access;
mod container;
mod error;
pub(crate) mod format;
mod span;
mod validate;
mod value;
mod view;
mod writer;

#[cfg(test)]
mod tests;

pub use container::{Container, ContainerWriter};
pub use error::ItemError;
pub use number::{Number, NumberError, NumberRef};
pub use span::{Span, Tag};
pub use value::{Item, Map, Value};
pub use view::{
    Attributes, Elements, EncodedAttributes, EncodedElements, ItemRef, ListRef, MapRef, Members,
    SetRef, ValueRef,
};
pub use writer::ItemWriter;

pub(crate) use container::write_sorted_set;
pub(crate) use format::{TAG_B, TAG_N, TAG_S};
pub(crate) use view::RawValue;
