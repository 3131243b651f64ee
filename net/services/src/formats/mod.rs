//! The parts of the file formats that `forebay export` and `import` share with the DynamoDB API's exports and imports.
//!
//! | module | job |
//! |---|---|
//! | `export` | an export's data files and manifests |
//! | `definition` | a table's key, capacity and settings in a folder |
//! | `text` | compression, encodings and line numbers |
//! | `zstd` | reads all frames of a zstd file |
//! | `ion` | items in Amazon Ion's text form |
//! | `rows` | splits CSV into rows and cells |
//! | `cells` | encodes a row's cells as an item |

pub mod cells;
pub mod definition;
pub mod export;
pub mod ion;
pub mod rows;
pub mod text;
mod zstd;

use std::fmt;

/// The longest CSV row or JSON item. An item of 400 KB can take 18 MB as text, if it is all numbers like 1e-130.
pub const RECORD_BYTES_MAX: usize = 32 << 20;

/// A parser's message without its position, which is relative to a fragment of the input.
pub fn without_position(error: impl fmt::Display) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}
