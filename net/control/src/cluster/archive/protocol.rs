//! The admin commands that the system group's state machine serves for the archive and for restores.

pub use forebay_core::archive::*;
pub use forebay_dynamodb::restore::{RestoreCommand, RestoreState, StoredJob};
