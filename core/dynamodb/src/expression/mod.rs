//! DynamoDB's expression grammars: condition, filter, key condition, update and projection.
//!
//! ```text
//!   text ─► lexer ─► parser ─► Node ─┬─► forebay_core::expression::Condition
//!                      │    legacy ─►┘└─► KeyCondition
//!                      └─► Update, Projection
//! ```
//!
//! The parser substitutes placeholders as it goes. The core crate's builder checks operand types and paths.

mod key_condition;
mod lexer;
mod parser;
mod placeholders;
mod reserved;
mod tree;
mod update;

pub(crate) use key_condition::{KeyCondition, key_bytes, mirrored};
pub(crate) use parser::{parse_condition, parse_projection};
pub(crate) use placeholders::Placeholders;
pub(crate) use tree::{Node, attribute_of, check_bounds, compile_error, shown, shown_path};
pub(crate) use update::{Assigned, CompiledUpdate, Given, parse_update};

/// The index of a list's element, if DynamoDB accepts it.
pub(crate) fn list_index(digits: &str) -> Option<u32> {
    digits.parse().ok().filter(|index| i32::try_from(*index).is_ok())
}
