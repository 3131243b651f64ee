//! Access keys, the cluster key, the rights of certificates, and the audit log.

pub(super) mod audit;
pub mod encryption;
pub(super) mod keys;
pub(super) mod rights;
