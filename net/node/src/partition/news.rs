//! When each led partition's feed last changed, so that a survey skips idle ones.
//!
//! It only makes pumps prompt: they also list all partitions once an interval.

use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

/// The times of the last changes, on the shard's clock in nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct FeedNews {
    /// By ordinal.
    changed_at: Vec<u64>,
    last_change_at: u64,
    last_loss_at: u64,
}

impl FeedNews {
    /// The group has a new record, or a new leader here.
    #[inline]
    pub(crate) fn note(&mut self, group: GroupOrdinal, now: Nanos) {
        let index = group.0 as usize;
        if self.changed_at.len() <= index {
            self.changed_at.resize(index + 1, 0);
        }
        (self.changed_at[index], self.last_change_at) = (now.0, now.0);
    }

    /// The shard no longer leads some group.
    pub(crate) fn note_loss(&mut self, now: Nanos) {
        self.last_loss_at = now.0;
    }

    /// The groups that have changed at this time or later; None if the shard has lost one.
    pub(crate) fn since(&self, since: u64) -> Option<Vec<GroupOrdinal>> {
        let times = if self.last_change_at < since { &[][..] } else { &self.changed_at[..] };
        let changed = (0..).zip(times).filter(|(_, at)| **at >= since);
        (self.last_loss_at < since).then(|| changed.map(|(index, _)| GroupOrdinal(index)).collect())
    }
}
