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

pub use keys::{AccessKey, KeyInfo, Right, Rights, Secret, check_key_name, check_pattern};
pub use request::{Signer, signed_request};
pub use verifier::Verifier;
