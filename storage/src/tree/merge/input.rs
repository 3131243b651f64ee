//! The input of a merge: a sorted stream of puts, deletes and trims.

use forebay_core::digest::Digest;

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// The item becomes this.
    Put(&'a [u8]),
    /// There is no item afterwards.
    Delete,
    /// There is no item from this key on and before `end`.
    Trim {
        /// No other change has a key in the range.
        end: &'a [u8],
        /// The input needs the digest of the deleted items. Otherwise it gets the empty one.
        sums_digests: bool,
    },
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

    /// Takes the part before `key` of the trim that `peek` shows.
    fn trim_to(&mut self, _key: &[u8], _gone: Digest) {
        unreachable!("this input has no trims")
    }

    /// The input's own work since the last call, in units of the merge's budget.
    fn take_cost(&mut self) -> usize {
        0
    }

    /// The first key not below `bound` among those not yet taken, for read-ahead: one seek.
    fn first_key_from<'k>(&'k self, bound: &'k [u8]) -> Option<&'k [u8]>;

    /// Whether changes may still arrive after those that are here. Only a merge into an empty tree
    /// waits for them.
    fn is_unfinished(&self) -> bool {
        false
    }
}
