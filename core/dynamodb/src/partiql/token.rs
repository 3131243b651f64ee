//! `NextToken`, in Base64:
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | the fingerprint of the statement and its parameters |
//! | 8 | 1 | the key range to continue in |
//! | 9 | rest | the attributes of the last key read in that range, in the item encoding; or nothing |
//!
//! A token is not signed. It names no table, and its key is checked like an `ExclusiveStartKey`, so a forged token
//! can only move the position within the statement's own results.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use forebay_core::item::ItemRef;
use ring::digest::{Context, SHA256};

use crate::error::{Error, Result};

/// Detects a token of another statement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprint([u8; 8]);

impl Fingerprint {
    /// `parameters` are in the item encoding.
    pub(crate) fn new(text: &str, parameters: &[Vec<u8>]) -> Fingerprint {
        let mut hash = Context::new(&SHA256);
        for part in parameters.iter().map(Vec::as_slice).chain([text.as_bytes()]) {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        Fingerprint(*hash.finish().as_ref().first_chunk().expect("a digest has 32 bytes"))
    }
}

/// Where a SELECT continues. The default is its beginning.
#[derive(Clone, Debug, Default)]
pub(crate) struct Position {
    pub(crate) range: u8,
    pub(crate) last_key: Option<Vec<u8>>,
}

impl Position {
    pub(crate) fn to_token(&self, fingerprint: Fingerprint) -> String {
        let key = self.last_key.as_deref().unwrap_or_default();
        BASE64_STANDARD.encode([&fingerprint.0[..], &[self.range], key].concat())
    }

    pub(crate) fn from_token(token: &str, fingerprint: Fingerprint) -> Result<Position> {
        let bytes = BASE64_STANDARD.decode(token).map_err(|_| Position::invalid())?;
        let Some((found, [range, key @ ..])) = bytes.split_first_chunk() else {
            return Err(Position::invalid());
        };
        if !key.is_empty() && ItemRef::validate_new(key).is_err() {
            return Err(Position::invalid());
        }
        if Fingerprint(*found) != fingerprint {
            return Err(Error::validation(
                "The NextToken belongs to another statement or other parameters",
            ));
        }
        Ok(Position { range: *range, last_key: (!key.is_empty()).then(|| key.to_vec()) })
    }

    pub(crate) fn invalid() -> Error {
        Error::validation("The NextToken is malformed")
    }
}
