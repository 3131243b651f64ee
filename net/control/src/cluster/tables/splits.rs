//! Records the results of partition splits in the system group. A split shortens the key range of a partition (the
//! *parent*), and creates a new partition (the *child*). After a split, every shard with a member of the parent or the
//! child keeps reporting that member's partition, until the system group has recorded it. A partition's *epoch* is a
//! version number that rises whenever its key range changes.
//!
//! ```text
//!   every member's shard ── table, range, epoch, members ─► Later     not yet: report again
//!                        ◄─ recorded in this epoch ────────┤ Recorded  the table now lists it
//!                        ◄─ drop the member ───────────────┘ Gone      the table was deleted
//! ```
//!
//! **Rule (unknown groups).** A split creates a group that the system group does not know yet, so a group must never be
//! dropped merely because it is unknown. A reported group is recorded if its table exists, whichever shard reports it,
//! and in whatever order the reports arrive. While the table is being deleted, the reporting shards are told to wait.
//! Once the table is gone, they are told to drop their members. In this way, a table's deletion also removes the groups
//! that were never recorded.
//!
//! **Every key always has a partition.** A split gives the upper part of the parent's range to the child, so a
//! partition ends where the next one begins. The child's record is written before the parent's shortened record. A
//! reader between the two writes finds an overlap, in which the partition with the higher first key wins.

use forebay_core::planted::{self, Bug};
use forebay_core::routing::PartitionRecord;
use forebay_core::table::TableStatus;

use crate::cluster::{Chosen, SystemState};

/// The response to a shard's report of a split partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitVerdict {
    /// The partition is not recorded yet, so the shard repeats its report.
    Later,
    /// The system group's record of the partition is chosen. The value is the recorded epoch, the version number of the
    /// partition's key range.
    Recorded(u64),
    /// The table was deleted, so the shard drops its member of the partition's group.
    Gone,
}

impl SystemState {
    /// Handles a shard's report of a partition that has split, or that a split has created.
    pub fn divided(&mut self, reported: PartitionRecord) -> SplitVerdict {
        let (group, epoch) = (reported.group, reported.epoch);
        let is_new = self.catalog.table_of(group).is_none();
        let Some(table) = self.catalog.get_mut(reported.table) else {
            let begins =
                self.creations.queue.iter().any(|creation| creation.record.id == reported.table);
            return if begins { SplitVerdict::Later } else { SplitVerdict::Gone };
        };
        // The shard must report again later if the table is not active.
        if table.record.status != TableStatus::Active || epoch == 0 {
            return SplitVerdict::Later;
        }
        if is_new && planted::has(Bug::DropUnrecorded) {
            return SplitVerdict::Gone;
        }
        if is_new {
            let rival = table.partitions.beginning_like(&reported.range);
            if rival.is_some_and(|at| table.partitions.get(at).epoch > epoch) {
                // `forebay admin recover` has replaced the reported group by a newer one. Respond `Recorded`, so that
                // the shard stops reporting. Only then does the shard ask the system group whether it may drop its
                // member of the replaced group.
                return SplitVerdict::Recorded(epoch);
            }
            let Some(place) = table.partitions.insert(reported.clone()) else {
                return SplitVerdict::Later;
            };
            let parent = table.partitions.get(place - 1).clone();
            let child = table.partitions.get(place).clone();
            self.catalog.know(&child);
            self.placement.balance.divided(parent.group);
            self.changes.make_place(reported.table, place);
            for record in [child, parent] {
                let then = Chosen::Members(record.group, record.members.slot, record.epoch);
                self.context.write_partition(&record, Some(then));
            }
            return SplitVerdict::Later;
        }
        if self.catalog.raise(group, epoch) {
            self.catalog.dirty.insert(group);
        }
        let Some((table, index)) = self.catalog.find(group) else { return SplitVerdict::Later };
        let known = table.partitions.get(index);
        // After the response `Recorded`, the shard may tell clients to fetch the table's description again. That
        // description must then list both the parent and the child. So respond `Recorded` only when the catalog has the
        // reported key range, or a later one.
        let is_range_recorded = known.epoch > epoch || known.range == reported.range;
        let recorded = self.catalog.recorded(group);
        if is_range_recorded && recorded >= epoch {
            SplitVerdict::Recorded(recorded)
        } else {
            SplitVerdict::Later
        }
    }
}
