//! The input of a merge: a sorted stream of puts and deletes.

use forebay_core::digest::Digest;

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// The item becomes this.
    Put(&'a [u8]),
    /// There is no item afterwards.
    Delete,
}

/// A sorted stream of changes, one for each key.
pub trait MergeInput {
    /// The next change, without taking it.
    fn peek(&self) -> Option<(&[u8], Change<'_>)>;

    /// Takes the change that `peek` shows. `gone` is the digest of what the key had in the old tree, and
    /// `put` of what it has in the new one.
    fn advance(&mut self, gone: Digest, put: Digest);

    /// Called before [`MergeInput::advance`] if the change replaces an item of `old_bytes`.
    fn replaces(&mut self, _old_bytes: u64) {}

    /// The first key not below `bound` among those not yet taken, for read-ahead: one seek.
    fn first_key_from(&self, bound: &[u8]) -> Option<&[u8]>;

    /// Whether changes may still arrive after those that are here. Only a merge into an empty tree
    /// waits for them.
    fn is_unfinished(&self) -> bool {
        false
    }
}
