//! DynamoDB's subset of PartiQL, translated to the types that expressions compile to.
//!
//! ```text
//!   text ─► lexer ─► parser ─► Statement ─┬─► keys::item_key ─► one item, and the rest of WHERE
//!       parameters ─────┘                 └─► keys::plan ─► key ranges, or a scan
//! ```
//!
//! The parser takes a parameter as a finished value, so no parameter can change what a statement does. Which
//! attributes are keys is known only with the table's schema, so `keys` runs after the table's lookup.

mod columns;
mod condition;
mod keys;
mod lexer;
mod literal;
mod parser;
mod token;
mod update;

use forebay_core::expression::Condition;
use forebay_core::message::ReturnValues;

use crate::error::{Error, Result};
use crate::expression::{CompiledUpdate, Node};
pub(crate) use columns::Columns;
pub(crate) use keys::{KeyRange, check_order, item_key, plan};
pub(crate) use literal::parameter_error;
pub(crate) use parser::parse;
pub(crate) use token::{Fingerprint, Position};

/// DynamoDB's limit on a statement, in UTF-16 units.
pub(crate) const STATEMENT_LENGTH_MAX: usize = 8192;
/// DynamoDB's messages about a statement name no parameter.
const PARAMETER: &str = "";

/// A statement with its parameters substituted.
#[derive(Debug)]
pub(crate) struct Statement {
    pub(crate) table: String,
    pub(crate) index: Option<String>,
    pub(crate) verb: Verb,
    /// The WHERE clause.
    pub(crate) condition: Option<Node>,
    pub(crate) returning: ReturnValues,
}

/// What a statement does.
#[derive(Debug)]
pub(crate) enum Verb {
    Select {
        columns: Columns,
        order: Vec<Order>,
    },
    /// The encoded item.
    Insert(Vec<u8>),
    Update(CompiledUpdate),
    Delete,
    /// `EXISTS(SELECT …)`, the condition check of a transaction.
    Exists,
}

/// A term of ORDER BY.
#[derive(Debug)]
pub(crate) struct Order {
    attribute: String,
    is_descending: bool,
}

/// Compiles a WHERE clause or a part of it.
pub(crate) fn compile(node: Node) -> Result<Condition> {
    compile_filter(node, &mut Vec::new())
}

/// The same, and appends the top-level attributes that it reads to `attributes`.
pub(crate) fn compile_filter(node: Node, attributes: &mut Vec<String>) -> Result<Condition> {
    node.compile(PARAMETER, attributes)
}

fn malformed(problem: impl std::fmt::Display) -> Error {
    Error::validation(format!("Statement wasn't well formed, can't be processed: {problem}"))
}
