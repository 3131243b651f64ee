//! Records each partition's members in the system group, as the groups' leaders report them.
//!
//! Each group's own log is the authority on its membership, and a report from a later slot replaces the system group's
//! record. A shard may drop a removed member only when that record is at least as new as the configuration that
//! excludes the member. Otherwise, the outdated record could cause a replaced initial member to be created again.

use forebay_core::ids::{GroupId, Slot};
use forebay_core::item::{Item, ItemRef, ValueRef};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::MemberId;
use forebay_core::random;
use forebay_core::routing::{KeyRange, PartitionRecord, Separator};
use forebay_core::table::{TableRecord, TableStatus};
use forebay_core::time::Nanos;

use crate::cluster::{Catalog, Chosen, Context, Placement, SLICE, Seen, SystemState, mark_closed};

/// The names of the attributes that add a partition's exact boundaries to the description that a new member stores. The
/// rest of the description gives the range only as hashes, which cannot express a boundary between two items of one
/// partition key. Older releases ignore these attributes.
const BOUNDARIES: [&str; 2] = ["first_key", "end_key"];

/// Adds to a member's description those boundaries of `range` that hashes cannot express, because they lie between
/// items of one partition key.
pub fn with_boundaries(mut description: Item, range: &KeyRange) -> Item {
    for (name, boundary) in BOUNDARIES.into_iter().zip([Some(range.first()), range.end()]) {
        if let Some(boundary) = boundary.filter(|it| it.divides_hash()) {
            description = description.with(name, boundary.as_bytes().to_vec());
        }
    }
    description
}

/// Encodes the description of the table and the partition that is sent with the order to create a new member. The
/// member stores this description.
pub fn member_payload(
    table: &TableRecord,
    partition: &PartitionRecord,
    is_closed: bool,
) -> Vec<u8> {
    let description = table.describe_some([partition].into_iter());
    let item = mark_closed(with_boundaries(description.to_item(), &partition.range), is_closed);
    item.to_bytes().expect("a description of three ranges is a valid item")
}

/// Returns a member's exact key range. `hashes` is the range that the member's `description` gives as key hashes. That
/// range is narrowed to the exact boundaries in the description, if it has any. None if the result is empty.
pub fn exact_range(description: ItemRef<'_>, hashes: &KeyRange) -> Option<KeyRange> {
    let [first, end] = BOUNDARIES.map(|name| match description.as_map().get(name) {
        Some(ValueRef::B(bytes)) => Separator::from_bytes(bytes),
        _ => None,
    });
    KeyRange::new(
        first.unwrap_or_else(|| hashes.first().clone()),
        end.or_else(|| hashes.end().cloned()),
    )
}

impl Catalog {
    /// Adds the table and partition description to a `Create` order. Returns false if the partition no longer
    /// exists.
    fn fill_in(&self, context: &Context, order: &mut MemberStep) -> bool {
        let MemberStep::Create { group, payload, .. } = order else { return true };
        if *group == GroupId::SYSTEM {
            return true;
        }
        let Some((table, index)) = self.find(*group) else { return false };
        let is_closed = self.closes_members(context, table.record.id);
        *payload = member_payload(&table.record, table.partitions.get(index), is_closed);
        true
    }
}

impl Placement {
    /// Runs one step of placement. Returns the membership orders that are due, each with its recipient, and whether
    /// more groups need checking soon.
    pub fn heal<'a>(
        &mut self,
        context: &mut Context,
        catalog: &Catalog,
        now: Nanos,
        see: impl Fn(Peer) -> Seen<'a>,
    ) -> (Vec<(Peer, MemberStep)>, bool) {
        let mut orders = Vec::new();
        let random_state = &mut context.random_state;
        let goes_on = self.step(now, see, || random::next(random_state), &mut orders);
        orders.retain_mut(|(_, order)| catalog.fill_in(context, order));
        (orders, goes_on)
    }
}

impl SystemState {
    /// Handles a leader's report of its group's members. Returns false if it was ignored, as for a table that is
    /// being created or dropped; the leader then reports again.
    pub fn reported(&mut self, from: Peer, report: GroupReport) -> bool {
        let group = report.group;
        if group == GroupId::SYSTEM {
            self.placement.reported(from, report);
            return true;
        }
        let table = self.catalog.table_of(group).and_then(|table| self.catalog.get(table));
        let is_kept = table.is_some_and(|it| {
            it.record.status == TableStatus::Active
                || self.lingering.contains(&self.catalog, it.record.id)
        });
        // **Rule (unknown groups).** Ignore the report if the system group has not stored the group's partition record
        // yet. The members of a split's child must not change before that record is chosen.
        if !is_kept || self.catalog.recorded(group) == 0 {
            return false;
        }
        self.placement.reported(from, report);
        self.notices.repeat_for(&self.catalog, group);
        if self.catalog.learn(group, report.ballot, &report.at) {
            self.catalog.dirty.insert(group);
            self.founders_replaced(group);
        }
        true
    }

    /// Queues the writes for up to `SLICE` partition records whose memberships have changed.
    pub(crate) fn write_members(&mut self, now: Nanos) {
        for _ in 0..SLICE {
            let Some(group) = self.catalog.dirty.pop_first() else { break };
            let Some((table, index)) = self.catalog.find(group) else { continue };
            if table.is_inline && !self.context.writes_partitions() {
                self.catalog.inline.dirty.insert(table.record.id);
                continue;
            }
            let record = table.partitions.get(index).clone();
            let then = Chosen::Members(group, record.members.slot, record.epoch);
            self.context.write_partition(&record, Some(then));
        }
        self.write_inline(now);
    }

    /// Whether a shard may delete its `member` of the group. `slot` is the slot of the group's newest configuration
    /// that the shard knows.
    pub fn may_drop(&self, group: GroupId, member: MemberId, slot: Slot) -> bool {
        if self.catalog.table_of(group).is_some() && self.catalog.recorded(group) == 0 {
            // The group comes from a split, and its first record is not chosen yet.
            return false;
        }
        let report = self.placement.report(group);
        // The catalog has no record of the system group's own membership, which is stored only in that group's log. So
        // its reported membership counts as stored.
        let written = match group {
            GroupId::SYSTEM => report.map(|report| report.at.slot),
            _ => self.catalog.written(group),
        };
        let newer = report.is_none_or(|report| report.at.slot >= slot);
        let is_known = !self.is_loading();
        is_known && newer && self.placement.may_drop(group, member, written.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_learns_boundaries_within_a_partition_key() {
        let key = |day: u8| vec![0, 0, 0, 0, 0, 0, 0, 7, day];
        let at = |day| Separator::from_bytes(&key(day));
        let range = |first: Option<Separator>, end| KeyRange::new(first.unwrap(), end).unwrap();
        for (range, stored) in [
            (KeyRange::of_hashes(7, 9), Item::new()),
            (range(at(1), None), Item::new().with("first_key", key(1))),
            (range(at(1), at(2)), Item::new().with("first_key", key(1)).with("end_key", key(2))),
        ] {
            assert_eq!(with_boundaries(Item::new(), &range), stored);
            let ((first, last), bytes) = (range.hashes(), stored.to_bytes().unwrap());
            let hashes = KeyRange::of_hashes(first, last);
            assert_eq!(exact_range(ItemRef::trusted(&bytes), &hashes), Some(range));
        }
    }
}
