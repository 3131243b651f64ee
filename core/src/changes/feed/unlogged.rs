//! An *unlogged base*: a run's base that the leader hands to the pump, instead of proposing it.
//!
//! ```text
//!   the run, in the group's log    Begin   Writes   Tick   Writes   BaseStored(4)   Writes …
//!   the base, only in the archive      Begin   Copy   Copy   Copy ───┘
//! ```
//!
//! The base has the format of a run, with positions and a hash chain of its own. So the archive stores, verifies and
//! expires it like any other records.
//!
//! **Rule (unlogged base).** The leader reads the items only after the run's first record is applied, and a replay
//! applies all of the run's writes after the base. So it does not matter which of those writes a slice already has. The
//! run's base counts as complete only after the pump has stored and verified every slice.
//!
//! The progress is only in the memory of the leader and the pump. If either loses it, the pump falls back to the copy
//! sweep, whose progress is in the log.

use super::{Base, Feed, FeedStatus, Head, RecordStamp, RunUpdate, Times, push_record};
use crate::entry::Write;
use crate::ids::Slot;
use crate::routing::KeyRange;

/// How far a leader has read an unlogged base.
#[derive(Clone, Debug)]
pub struct UnloggedBase(Feed);

impl UnloggedBase {
    /// Begins a base for this run, and appends its first record to the list of [records](super::Records) in `to`.
    #[must_use]
    pub fn begin(run: &FeedStatus, range: KeyRange, to: &mut Vec<u8>) -> UnloggedBase {
        let mut base = UnloggedBase(Feed::default());
        let begin = base.0.begin(range, run.state.incarnation, 0).expect("the feed is new");
        base.append(run, &begin, [], to);
        base
    }

    /// The key after which the next slice begins. None unless this is the base of `run`, is incomplete, and its last
    /// record has this hash.
    #[must_use]
    pub fn copied_key(&self, run: &FeedStatus, hash: u64) -> Option<Vec<u8>> {
        match self.status_at(run, hash)?.state.base {
            Base::Copying(after) => Some(after),
            Base::Complete => None,
        }
    }

    /// Appends the record of the next slice to `to`. `reached` is how far the base is with these items.
    pub fn copy<'w>(
        &mut self,
        run: &FeedStatus,
        range: KeyRange,
        (items, reached): (impl IntoIterator<Item = Write<'w>>, Base),
        to: &mut Vec<u8>,
    ) {
        let copy = self.0.copy(range, reached);
        self.append(run, &copy, items, to);
    }

    /// The base's last record. None unless this is the base of `run`, is complete, and that record has this hash.
    #[must_use]
    pub fn end(&self, run: &FeedStatus, hash: u64) -> Option<Head> {
        self.status_at(run, hash).filter(|it| it.state.base == Base::Complete).map(|it| it.head)
    }

    fn status_at(&self, run: &FeedStatus, hash: u64) -> Option<FeedStatus> {
        let status = self.0.status()?;
        (status.state.incarnation == run.state.incarnation && status.head.hash == hash)
            .then_some(status)
    }

    fn append<'w>(
        &mut self,
        run: &FeedStatus,
        control: &RunUpdate,
        items: impl IntoIterator<Item = Write<'w>>,
        to: &mut Vec<u8>,
    ) {
        // The base is later than the run's first record, so retention cannot delete it while that record is needed.
        let now_micros = run.head.time_micros + 1;
        let stamp = RecordStamp { slot: Slot(0), now_micros, times: Times::default() };
        let mut bytes = Vec::new();
        let record = self.0.control(stamp, control, items, &mut bytes);
        self.0.proposed(record);
        push_record(record.bytes(), to);
    }
}
