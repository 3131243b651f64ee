//! Conditions, updates and projections in compiled form, evaluated on the shard that stores the item.
//!
//! ```text
//!   text (HTTP API) ---parser---.
//!                                +--> builder --> flat program --rkyv--> frame
//!   Rust client ----------------'                                          |
//!                                  check() once, when the frame arrives <--'
//!                                  evaluate() / apply() in place, per request
//! ```
//!
//! A compiled expression consists of a few flat tables, and has no recursive type. So no request can make the server
//! recurse, and the server evaluates the expression in place, without rebuilding it on the heap.
//!
//! - [`Condition`]: a program of tests and jumps. All jumps go forward, so the program always ends.
//! - [`Update`]: a list of actions, sorted by the path that they change. Every operand is read from the item as it was
//!   before the update.
//! - [`Projection`]: a list of paths, sorted so that one walk over the item finds them all.
//! - [`SortKeyCondition`]: a range of sort keys, for Query.
//!
//! The semantics are DynamoDB's, taken from its developer guide ("Expressions" and "Comparison
//! operator and function reference") and, where the guide is silent, from the behaviour that
//! clients see of the service. Two decisions worth knowing:
//!
//! - `size` of a string is its length in UTF-16 code units, as in DynamoDB ("é𝄞" has 3). The sizes of items, keys and
//!   attribute names are measured in UTF-8 bytes instead.
//! - `size` of a number, a Boolean or a null is undefined, and counts as a missing operand. Every comparison with a
//!   missing operand is false, except `<>`.
//!
//! The text grammar, with its `#name` and `:value` placeholders and its 4 KB limit, is in `forebay-dynamodb`. Its
//! parser calls the same [`builder`] as Rust clients do.

pub mod builder;
mod condition;
mod error;
mod new_value;
mod path;
mod projection;
mod sort_key;
mod source;
mod update;
mod values;
pub mod work;

pub use builder::{ConditionExpression, Operand, SetValue, UpdateExpression, UpdateOperand};
pub use condition::{ArchivedCondition, Comparison, Condition};
pub use error::{ExpressionError, Operator, ValueType};
pub use path::{ArchivedPath, Path, Step};
pub use projection::{ArchivedProjection, Projection};
pub use sort_key::{ArchivedSortKeyCondition, SortKeyCondition, UpperEdge};
pub use update::{ArchivedUpdate, Update};

use crate::limits;

/// The most entries in each operand table of one expression (paths, values, choices of IN). DynamoDB limits an
/// expression's text to 4 KB, which holds about this many operands of the short form `:v0,`. Every operand is used
/// once, so this limit also bounds the lookups that one expression makes in an item.
pub const OPERANDS_MAX: usize = 2 * limits::EXPRESSION_NODES_MAX;
/// The most values in one IN.
pub const IN_CHOICES_MAX: usize = 100;
/// The most elements in a document path. DynamoDB allows 31 dereferences after the first name.
pub const PATH_STEPS_MAX: usize = 32;

// A compiled expression stores table indices and jump targets as u16. The two highest jump targets are reserved for a
// condition's outcomes, `ACCEPT` and `REJECT`.
const _: () = assert!(OPERANDS_MAX < u16::MAX as usize);
const _: () = assert!(limits::EXPRESSION_NODES_MAX < condition::REJECT as usize);
const _: () = assert!(limits::EXPRESSION_VALUE_BYTES_MAX < u32::MAX as usize);
const _: () = assert!(PATH_STEPS_MAX <= limits::NESTING_DEPTH_MAX + 1);

#[cfg(test)]
mod tests;
