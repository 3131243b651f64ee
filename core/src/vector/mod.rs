//! Vector indexes, and their exact search.
//!
//! ```text
//!   item, with a list of numbers ─► pump ─► row, with packed f32 ─► each partition's nearest rows ─► the router's
//! ```
//!
//! A vector index is an [`Index`](crate::table::Index) whose schema is a [`VectorSchema`], so it is backfilled, verified,
//! split and restored like a global one. A row's payload is the projected item, with the vector as a binary value of
//! little-endian f32. Its sort key is a 128-bit keyed hash of the item's key. Its partition key is the index's hash
//! attribute, or else that hash too.

mod distance;
mod schema;
mod search;
#[cfg(test)]
mod tests;

pub use distance::Distance;
pub use schema::{VectorSchema, pack, unpack};
pub use search::{Nearest, Probe, Search};

/// Vector indexes of one table.
pub const VECTOR_INDEXES_MAX: usize = 5;
/// Numbers in a vector.
pub const DIMENSIONS_MAX: usize = 4096;
/// Inline filter attributes of one index.
pub const FILTERS_MAX: usize = 18;
/// Results of one search.
pub const TOP_K_MAX: usize = 100;
