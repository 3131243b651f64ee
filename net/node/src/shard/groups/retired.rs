//! Closes the partitions of a deleted table to clients, while the archive or unfinished commits still need them.
//!
//! A new table may have the name by then, so a client with the old id must get `UnknownTable`. Each partition logs a
//! row, which a new leader reads before its first write or strong read (**Rule (name reuse)**).

use forebay_core::changes::rows::retired_key;
use forebay_core::ids::TableId;
use forebay_core::planted::{self, Bug};
use forebay_core::space::Claim;
use forebay_core::transaction::HOME_TABLE;
use forebay_storage::store::{GroupOrdinal, Read};

use super::Groups;
use crate::partition::LocalTables;
use crate::refusal::Refusal;

/// Rows that one order proposes or fetches. The order is repeated.
const ROWS_AT_ONCE: usize = 64;

impl Groups {
    /// Stops serving the table. Returns whether all its storage replicas here have applied their rows.
    pub(in crate::shard) fn retire(&mut self, table: TableId) -> bool {
        self.tables.retire(table);
        let held = self.tables.get(table.0).into_iter().flat_map(|table| table.partitions());
        let held = held.map(|(group, _)| group).filter(|group| self.store.has_rows(*group));
        let mut open =
            Vec::from_iter(held.filter(|it| !matches!(self.retired_row(*it), Read::Item(_))));
        open.sort_by_key(|group| !self.leads(*group));
        for &group in open.iter().take(ROWS_AT_ONCE) {
            let key = retired_key(self.store.groups.id(group));
            if let Read::Wait(page) = self.retired_row(group) {
                self.store.fetch(page);
            } else if self.leads(group) && !self.store.is_in_flight(group, &key) {
                let _ = self.claiming(Claim::Release, |it| it.propose_row(group, &key, Some(&[1])));
            }
        }
        open.is_empty()
    }

    /// Whether full disks alone keep a partition of the table that is led here from taking writes. No later copy makes
    /// up for its backlog, so that never gives way to an absent replica.
    pub(in crate::shard) fn table_lacks_space(&self, table: TableId) -> bool {
        let mut held = self.tables.get(table.0).into_iter().flat_map(|table| table.partitions());
        held.any(|(group, _)| self.replica(group).lacks_space(u64::MAX))
    }

    /// Whether the group is of the table of homes, and takes no new decisions.
    pub(in crate::shard) fn is_draining_home(&self, group: GroupOrdinal) -> bool {
        self.tables.is_retired(group) && self.tables.name_of(group) == Some(HOME_TABLE)
    }

    /// The table's partitions that are led here, and that no transaction can need as its home any more.
    pub(in crate::shard) fn drained_homes(&mut self, table: TableId) -> Vec<GroupOrdinal> {
        let held = self.tables.get(table.0).into_iter().flat_map(|table| table.partitions());
        let mut homes = Vec::from_iter(
            held.map(|(group, _)| group).take_while(|it| self.is_draining_home(*it)),
        );
        homes.retain(|&group| {
            self.readable(group).is_ok()
                && matches!(self.retired_row(group), Read::Item(_))
                && self.load(group).is_ok_and(|(it, _)| !it.locks.has_attempts())
        });
        homes
    }

    fn retired_row(&self, group: GroupOrdinal) -> Read<'_> {
        self.store.get_reserved(group, &retired_key(self.store.groups.id(group)))
    }

    /// Makes a request wait until the group's leader has read the row. A loaded partition has read it.
    #[inline(always)]
    pub(super) fn check_retirement_is_known(&mut self, group: GroupOrdinal) -> Result<(), Refusal> {
        let is_known = !self.store.may_have_records(group)
            || self.partition(group).is_some()
            || planted::has(Bug::ReadBeforeRetirement)
            || self.load_retirement(group);
        if is_known {
            Ok(())
        } else {
            Err(Refusal { is_temporary: true, ..Refusal::not_leader(None) })
        }
    }

    /// Reads the row for a new leader. False if its request has to run again: a page is missing, or the row is news.
    pub(super) fn load_retirement(&mut self, group: GroupOrdinal) -> bool {
        if !self.replica(group).may_have_row(retired_key) || planted::has(Bug::ForgetRetirement) {
            return true;
        }
        match self.retired_row(group) {
            Read::Wait(page) => {
                self.store.fetch(page);
                false
            }
            Read::Item(_) => !self.tables.table_of(group).is_some_and(|id| self.tables.retire(id)),
            Read::Absent | Read::Damaged => true,
        }
    }
}
