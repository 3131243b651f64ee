//! Trims a stream shard before cluster version 14, which has no entry that deletes a range.

use std::ops::Bound;

use forebay_core::sweep::Due;
use forebay_storage::store::Visit;

use super::{NotLogged, STALLED, Step, entry_key, slice_up_to, stub_of};
use crate::partition::completed;

impl Step<'_> {
    /// Like [`Step::trim_shard`], for one slice of records.
    pub(super) fn trim_row_by_row(
        &mut self,
        shard: &[u8],
        first_micros: u64,
        cutoff_micros: u64,
    ) -> Result<(Vec<u8>, Due), NotLogged> {
        let (group, mut stub, mut older) = (self.group, None, Vec::new());
        let times = [first_micros.saturating_sub(1), first_micros, cutoff_micros - 1];
        let [after, first, last] = times.map(|micros| entry_key(shard, micros));
        // The stub of the last slice.
        let (from, to) = (Bound::Included(shard), Bound::Excluded(&first[..]));
        completed(self.groups.store.range(group, from, to, true, &mut |key, _| {
            older.push(key.to_vec());
            Visit::Stop
        }))?;
        slice_up_to(self.groups, self.caller, group, (&after, Some(&last)), |key, value| {
            let before = stub_of(key, value).and_then(|it| stub.replace(it));
            older.extend(before.map(|it| entry_key(shard, it.time_micros)));
            self.reply.version += (key.len() + value.len()) as u64;
            Visit::Continue
        })?;
        let kept = self.store_stub(shard, stub)?;
        for key in older {
            if !self.groups.store.is_in_flight(group, &key) {
                self.groups.propose_row(group, &key, None)?.ok_or(STALLED)?;
            }
        }
        Ok(kept)
    }
}
