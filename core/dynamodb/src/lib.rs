//! The DynamoDB API, translated to Forebay's native protocol. No I/O, no clock, no randomness: a router thread
//! owns the sockets and drives these state machines.
//!
//! ```text
//!   bytes ─► http::Decoder ─► http::Request ─► Call ─► Step::Submit ─► table names, native requests
//!                                               ▲ │
//!                                  Completion ──┘ └──► Step::Respond ─► http::Response ─► bytes
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`http`] | HTTP/1.1 framing |
//! | [`auth`] | signatures, access keys, sessions, and the decision by rights and policies |
//! | `sts` | the calls that issue temporary credentials |
//! | [`backup`] | the calls that a node serves from the archive |
//! | [`restore`] | the commands with which it fetches those calls, and restores tables |
//! | [`rollback`] | the calls that roll a table back in place |
//! | [`transfer`] | the calls about exports and imports |
//! | `index_choice` | the indexes that a restore keeps |
//! | `namespace` | separate tables for each access key, in `dev` |
//! | `faults` | injected errors and latency, in `dev` |
//! | `json` | request parameters, and attribute values to and from the item encoding |
//! | `expression` | the five expression grammars |
//! | `legacy` | the parameters that expressions replaced |
//! | `partiql` | the grammar of PartiQL, and the keys that a statement names |
//! | `operations` | one state machine for each operation |
//! | `call` | table name resolution around an operation |
//! | `native` | native requests and replies |
//! | `error` | DynamoDB's exceptions |
//!
//! A request is checked in DynamoDB's order: JSON types, member constraints (all violations in one message),
//! values and expressions, the table's existence, and last its key schema. A setting that Forebay lacks is an
//! error, and a member that DynamoDB does not know is ignored.
#![forbid(unsafe_code)]

pub mod auth;
pub mod backup;
mod call;
mod error;
mod expression;
mod faults;
pub mod http;
mod index_choice;
mod json;
mod legacy;
mod namespace;
mod native;
mod operations;
mod partiql;
pub mod restore;
pub mod rollback;
mod sts;
#[cfg(test)]
mod tests;
pub mod transfer;

pub use call::{Call, Completion, Options, Placement, Step, Task};
pub use faults::Faults;
pub use json::{ItemSyntax, JsonObject, JsonText, JsonValue, item_from_json, item_to_json};
pub use json::{is_plain_value, write_item, write_plain_value, write_value};
pub use native::{NativeReply, NativeRequest};
pub use operations::table_from_json;
