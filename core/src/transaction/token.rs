//! The names of a token's receipts and claims (**Rule (tokens)**).
//!
//! | coordinator | receipt | claim |
//! |---|---|---|
//! | without a principal | the token's hash | the token's hash |
//! | with a principal | the token's hash, varied by the actions' digest | the token's hash, varied by the principal |
//!
//! So the principals share the receipt of an equal request, and only a principal's own claim rejects a different one.
//! Native clients have no principal.

/// The low bits of a name, which [`varied`] changes. The other bits keep a token's rows on one page, and tell a lock of
/// the same token from a conflict.
const VARIED_BITS: u32 = 40;

/// Another name of the same token. Varying twice by one hash restores the name, so each name of a receipt leads to the
/// other.
pub(super) fn varied(name: u64, hash: u64) -> u64 {
    name ^ (hash & ((1 << VARIED_BITS) - 1))
}

/// Whether two names are of one token. Unrelated names pass once in 16 million times, which only turns a conflict
/// into another error that clients retry.
pub(super) fn is_same(name: u64, other: u64) -> bool {
    (name ^ other) >> VARIED_BITS == 0
}
