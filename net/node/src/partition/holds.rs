//! Keeps other writes off an item while a long condition on it is evaluated, or a large step locks, in slices.
//!
//! A result from an earlier turn counts only while the item is unchanged, so a busy item could starve the condition.
//! A hold affects only progress, never a result. It lasts from one slice to the next, and a request that meets another's
//! hold stalls without any of its own, so there is no deadlock. Only a step that has some of its locks keeps its hold
//! in every wait, and two of those never share a key.

use std::sync::{Arc, Weak};

/// Encoded keys. The waiting request owns it, so it ends however that request does.
pub(crate) type Hold = Arc<Vec<Vec<u8>>>;

/// The holds on a shard's keys.
#[derive(Debug, Default)]
pub(crate) struct Holds(Vec<Weak<Vec<Vec<u8>>>>);

impl Holds {
    pub(crate) fn take(&mut self, keys: Vec<Vec<u8>>) -> Hold {
        let hold = Arc::new(keys);
        self.0.push(Arc::downgrade(&hold));
        hold
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        self.0.iter().filter_map(Weak::upgrade).any(|keys| keys.iter().any(|it| it == key))
    }

    /// Forgets the holds that have ended. Returns whether stalled writes need another turn. A remaining holder gets
    /// one anyway, and a stalled one, which renews its hold in each turn, must not keep the shard busy.
    pub(crate) fn forget_ended(&mut self) -> bool {
        self.0.extract_if(.., |hold| hold.strong_count() == 0).count() > 0 && self.0.is_empty()
    }
}
