//! The parts of the file formats that `forebay export` and `import` share with the DynamoDB API's exports and imports.
//!
//! | module | job |
//! |---|---|
//! | `folder` | an export's data files and manifests |
//! | `definition` | a table's key, capacity and settings in a folder |
//! | `input` | gzip, encodings and line numbers |
//! | `rows` | splits CSV into rows and cells |

pub(crate) mod definition;
pub(crate) mod folder;
pub(crate) mod input;
pub(crate) mod rows;

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::common::exit::{Failure, of_file};

/// The longest CSV row or JSON item. An item of 400 KB can take 18 MB as text, if it is all numbers like 1e-130.
pub(crate) const RECORD_BYTES_MAX: usize = 32 << 20;

/// A parser's message without its position, which is relative to a fragment of the input.
pub(crate) fn without_position(error: impl fmt::Display) -> String {
    let message = error.to_string();
    message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause).to_owned()
}

pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Replaces a small file atomically.
pub(crate) fn write_whole(path: &Path, text: &str) -> Result<(), Failure> {
    let new = with_suffix(path, ".new");
    let write = || -> io::Result<()> {
        let mut file = File::create(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(of_file(path))
}
