//! Authentication by AWS Signature Version 4, and authorization by the rights of access keys.
//!
//! ```text
//!   Request ─► Verifier: key id, scope, time, signature ─► KeyInfo ─► Call::signed: rights for each table
//! ```
//!
//! The verifier holds all keys, so no request causes a lookup, whether it is valid or not.

mod keys;
mod request;
mod signature;
#[cfg(test)]
mod tests;
mod verifier;

pub use keys::{
    AccessKey, KeyInfo, RetryIds, Right, Rights, Secret, check_key_name, check_pattern,
};
pub use request::{Signer, SigningCache, signed_request};
pub use verifier::Verifier;

/// What the audit log records of a request without a valid signature, or without a right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The name of the key whose signature is valid.
    pub key: Option<String>,
    /// The id that a request without a valid signature names. Other text is never recorded: it may be a misplaced secret.
    pub unverified_id: Option<String>,
    /// The operation.
    pub action: String,
    /// The table for which a right is missing, or empty.
    pub table: String,
    /// The exception's name.
    pub reason: String,
}
