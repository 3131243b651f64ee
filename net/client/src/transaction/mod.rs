//! Transactions: several writes that commit together, and several reads as of one instant.
//!
//! [`forebay_core::transaction`] decides each step. This module builds its input, and module `driver` sends the steps.

mod driver;
mod error;
mod get;
mod write;

pub use error::{CancellationReason, TransactionError};
pub use get::TransactGet;
pub use write::{Action, Committed, ConditionCheck, TransactWrite};
