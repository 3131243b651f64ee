//! What a scan has seen of one run. The traces of any segments add up, in any order, so nodes can share a scan.

use forebay_core::changes::feed::{ArchiveRecord, Base, Event};
use serde::{Deserialize, Serialize};

use super::recipe::Start;
use crate::format::Mark;
use crate::snapshot::{Comparable, LiveDigest};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Trace {
    /// The start and end of each stretch of records with an unbroken hash chain, by position. They may overlap.
    pub(super) spans: Vec<(Mark, Mark)>,
    /// No later record takes effect by the recipe's time (**Rule (closed time)**).
    pub(super) closed: Option<Mark>,
    /// Of the last record that does.
    pub(super) effective_position: u64,
    /// The last record at or before that time.
    pub(super) anchor: Option<Mark>,
    /// What the records up to there say about digests.
    pub(super) comparable: Option<Comparable>,
    /// The same for the next record, with its position. A later digest may include writes that the replay leaves out.
    pub(super) next: Option<(u64, Option<Comparable>)>,
    pub(super) written_slot: u64,
    /// The replay cannot reproduce earlier digests.
    pub(super) floor_slot: u64,
}

pub(super) fn is_same(a: Mark, b: Mark) -> bool {
    (a.position, a.hash) == (b.position, b.hash)
}

/// A digest is of the range at its slot, which is known only from a control record at or before that slot.
pub(super) fn comparable_of(record: ArchiveRecord<'_>) -> Option<Comparable> {
    let control = record.control().filter(|it| it.state.base == Base::Complete)?;
    let live = match control.event {
        Event::Tick(Some((slot, digest))) => Some(LiveDigest { slot: slot.0, digest }),
        _ => None,
    };
    Some(Comparable { range: control.range, from_slot: record.slot().0, live })
}

/// The newer range with its first slot, and its newest digest. Splits only narrow a range, so none returns.
pub(super) fn combine(a: Option<Comparable>, b: Option<Comparable>) -> Option<Comparable> {
    a.into_iter().chain(b).reduce(|a, b| match a.range == b.range {
        true => {
            let live = a.live.into_iter().chain(b.live).max_by_key(|it| it.slot);
            Comparable { from_slot: a.from_slot.min(b.from_slot), live, ..a }
        }
        false => std::cmp::max_by_key(a, b, |it| it.from_slot),
    })
}

impl Trace {
    pub(super) fn add(&mut self, other: Trace) {
        self.closed = self.closed.into_iter().chain(other.closed).min_by_key(|it| it.position);
        self.anchor = self.anchor.into_iter().chain(other.anchor).max_by_key(|it| it.position);
        self.next = self.next.take().into_iter().chain(other.next).min_by_key(|it| it.0);
        self.comparable = combine(self.comparable.take(), other.comparable);
        self.effective_position = self.effective_position.max(other.effective_position);
        self.written_slot = self.written_slot.max(other.written_slot);
        self.floor_slot = self.floor_slot.max(other.floor_slot);
        for (mut start, mut end) in other.spans {
            if let Some(at) = self.spans.iter().position(|it| is_same(it.1, start)) {
                start = self.spans.remove(at).0;
            }
            if let Some(at) = self.spans.iter().position(|it| is_same(it.0, end)) {
                end = self.spans.remove(at).1;
            }
            let at = self.spans.partition_point(|it| it.0.position <= start.position);
            self.spans.insert(at, (start, end));
        }
        self.spans.retain(|(start, _)| self.closed.is_none_or(|it| start.position <= it.position));
    }

    /// The last record before any hole.
    pub(super) fn reach(&self, start: &Start) -> Mark {
        self.spans.iter().fold(start.mark, |reach, (start, end)| {
            if (start.position..end.position).contains(&reach.position) { *end } else { reach }
        })
    }

    pub(super) fn is_complete(&self, start: &Start) -> bool {
        let closed_position = self.closed.map_or(u64::MAX, |it| it.position);
        self.reach(start).position >= start.end_position.min(closed_position)
    }

    /// The ends of repeated records. If each lies on a chain that goes further, all spans are parts of one history.
    pub(super) fn loose_ends(&self, start: &Start) -> impl Iterator<Item = Mark> {
        let (reach, ends) = (self.reach(start), self.spans.iter().map(|(_, end)| *end));
        ends.filter(move |end| end.position <= reach.position && !is_same(*end, reach))
    }

    /// The digests from `slot` on that a replay can reproduce.
    pub(super) fn comparable_from(&self, start: &Start, slot: u64) -> Option<Comparable> {
        let position = self.anchor.unwrap_or(start.mark).position + 1;
        let next = self.next.clone().filter(|it| it.0 == position).and_then(|it| it.1);
        let mut known = combine(start.comparable.clone(), combine(self.comparable.clone(), next))?;
        let inherited_slot = start.comparable.as_ref().map_or(0, |it| it.from_slot);
        known.from_slot = known.from_slot.max(inherited_slot).max(slot);
        known.live = known.live.filter(|it| it.slot >= known.from_slot);
        Some(known)
    }
}
