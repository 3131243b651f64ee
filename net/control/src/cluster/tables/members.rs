//! Records each partition's members in the system group, as the groups' leaders report them.
//!
//! Each group's own log is the authority on its membership. The system group keeps a record of that membership, and
//! replaces the record when a leader reports a membership from a later slot. A shard may delete the data of a removed
//! member only when the system group's record is at least as new as the membership change that removed the member.
//! Otherwise the record could still list the group's initial members, and the system group could order a removed one to
//! be created again.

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

/// The names of the two attributes that hold a partition's exact boundaries in a member's *description*: the item,
/// stored by each new member, that describes its table and partition. The rest of the description gives the key range
/// only as hashes of partition keys. A hash cannot express a boundary between two items that have the same partition
/// key.
const BOUNDARIES: [&str; 2] = ["first_key", "end_key"];

/// Adds the exact boundaries of `range` to `description`, the item in which a member stores its table and partition. A
/// boundary is added only if it lies between two items with the same partition key, because the description's key
/// hashes cannot express such a boundary.
pub fn with_boundaries(mut description: Item, range: &KeyRange) -> Item {
    for (name, boundary) in BOUNDARIES.into_iter().zip([Some(range.first()), range.end()]) {
        if let Some(boundary) = boundary.filter(|it| it.divides_hash()) {
            description = description.with(name, boundary.as_bytes().to_vec());
        }
    }
    description
}

/// Encodes the description of a table and one of its partitions. The description is sent with the order to create a new
/// member of the partition's group, and the member stores it. `is_closed` is true if the member must start closed to
/// clients, because the table is being restored.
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
    /// If `order` is a `Create` order, sets its payload to the description of the new member's table and partition.
    /// Returns false if the partition no longer exists, so that the order must not be sent.
    fn fill_in(&self, order: &mut MemberStep) -> bool {
        let MemberStep::Create { group, payload, .. } = order else { return true };
        if *group == GroupId::SYSTEM {
            return true;
        }
        let Some((table, index)) = self.find(*group) else { return false };
        let is_closed = self.is_closed(table.record.id);
        *payload = member_payload(&table.record, table.partitions.get(index), is_closed);
        true
    }
}

impl Placement {
    /// Runs one step of placement, which decides on which shards each group should have its members. Returns the orders
    /// for membership changes that are due, each with the shard that must receive it. The returned flag is true if more
    /// groups need checking soon.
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
        orders.retain_mut(|(_, order)| catalog.fill_in(order));
        (orders, goes_on)
    }
}

impl SystemState {
    /// Handles a report in which a group's leader lists the group's members. Returns false if the report was ignored,
    /// for example because the table is being created or dropped. The group's leader then reports again.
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
        // **Rule (unknown groups).** The system group learns of a split's new group (the child) only after the split.
        // The child's members must not change before the system group's record of the child is chosen. So ignore the
        // report of a group whose partition record is not stored yet.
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
    pub(crate) fn write_members(&mut self) {
        for _ in 0..SLICE {
            let Some(group) = self.catalog.dirty.pop_first() else { break };
            let Some((table, index)) = self.catalog.find(group) else { continue };
            let record = table.partitions.get(index).clone();
            let then = Chosen::Members(group, record.members.slot, record.epoch);
            self.context.write_partition(&record, Some(then));
        }
    }

    /// Whether a shard may delete the data of its `member` of the group. `slot` is the log slot of the group's newest
    /// membership change that the shard knows.
    pub fn may_drop(&self, group: GroupId, member: MemberId, slot: Slot) -> bool {
        if self.catalog.table_of(group).is_some() && self.catalog.recorded(group) == 0 {
            // A split has created the group, and the system group's first record of it is not chosen yet.
            return false;
        }
        let report = self.placement.groups.report(group);
        // `written` is the slot of the group's membership as the catalog has stored it. The system group's own
        // membership is stored only in that group's log, not in the catalog. So for the system group, the reported
        // membership counts as stored.
        let written = match group {
            GroupId::SYSTEM => report.map(|report| report.at.slot),
            _ => self.catalog.written(group),
        };
        let newer = report.is_none_or(|report| report.at.slot >= slot);
        let is_known = !self.is_loading();
        is_known
            && newer
            && self.placement.groups.may_drop(group, member, written.unwrap_or_default())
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
