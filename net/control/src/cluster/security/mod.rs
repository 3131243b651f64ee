//! Access keys and policies, the cluster key, the rights of certificates, and the audit log.

pub mod access;
pub(super) mod audit;
pub mod encryption;
pub(super) mod key_uses;
pub(super) mod keys;
pub(super) mod rights;
