//! Authentication by AWS Signature Version 4, and authorization by rights and policies.
//!
//! ```text
//!   AccessList ─► Directory ─┐
//!   Request ─────────────────┴─► Verifier: key or session, time, signature ─► Caller ─► Call::signed ─► decision
//! ```
//!
//! | module | job |
//! |---|---|
//! | `keys`, `entries` | what the system group stores |
//! | `list`, `commands` | how that is changed, and copied to routers |
//! | `directory` | the same, with its policies parsed |
//! | `signature`, `verifier`, `request` | signatures |
//! | `session` | the tokens of temporary credentials |
//! | `decision`, `explain` | how rights and policies combine |
//! | `dev` | the callers of `forebay dev` |
//!
//! The verifier holds all keys and policies, so no request causes a lookup, whether it is valid or not.

mod commands;
mod decision;
mod dev;
mod directory;
mod entries;
mod explain;
mod keys;
mod list;
mod request;
mod session;
mod signature;
mod signing_key;
#[cfg(test)]
mod tests;
mod verifier;

pub use commands::{AccessAnswer, AccessCommand};
pub use decision::Caller;
pub(crate) use decision::{Authority, Origin, Principal, Reason, source_of_failures};
pub use directory::Directory;
pub(crate) use directory::{StreamId, Tags};
pub use entries::{
    DeletedStreams, Document, Entry, Grants, Issuer, KeySource, NamedPolicy, Owner, Resource,
    ResourcePolicy, Role, SESSION_SECONDS_MAX, SessionKeys, TableTags,
};
pub use explain::Explanation;
pub use forebay_policy::{ACCOUNT, Kind as PolicyKind, Policy};
pub(crate) use keys::is_key_id;
pub use keys::{
    AccessKey, KeyInfo, RetryIds, Right, Rights, Secret, check_key_name, check_name, check_pattern,
    check_tag, matches as pattern_matches, patterns_overlap,
};
pub use list::{AccessList, AccessPage, Change, Follower, TOMBSTONES_MAX};
pub use request::{Signer, SigningCache, signed_request};
pub(crate) use session::{Claims, Source};
pub use verifier::Verifier;

pub use crate::sts::IssuerKeys;

/// What the audit log records of a request without a valid signature, or without a right.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The [name](Caller::name) of the key or session whose signature is valid.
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
