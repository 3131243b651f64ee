//! Schedules placement's checks of groups, so that the work of one step does not grow with the number of groups.

use std::collections::BTreeSet;

use forebay_core::ids::GroupId;

use super::GroupTable;

/// The most groups that one step of placement checks. Checking that many takes a few hundred microseconds.
const GROUPS_A_STEP: usize = 512;

/// The groups that the next steps must check. A group stays listed until a check finds nothing to do for it.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    unchecked: BTreeSet<GroupId>,
    /// Where the next batch begins.
    next: GroupId,
    /// If set, all groups from this id on need checking too, in addition to `unchecked`.
    all_from: Option<GroupId>,
}

impl Agenda {
    pub(super) fn add(&mut self, group: GroupId) {
        self.unchecked.insert(group);
    }

    pub(super) fn add_all(&mut self) {
        self.all_from = Some(GroupId(0));
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.unchecked.remove(&group);
    }

    /// Lists the next groups of a check of all groups, if one is in progress.
    pub(super) fn refill(&mut self, groups: &GroupTable) {
        if let Some(from) = self.all_from.take() {
            let mut all = groups.ids_from(from);
            self.unchecked.extend(all.by_ref().take(GROUPS_A_STEP));
            self.all_from = all.next();
        }
    }

    /// The groups for one step, in round-robin order, and whether other groups need checking too.
    pub(super) fn next_batch(&mut self) -> (Vec<GroupId>, bool) {
        let unchecked = self.unchecked.range(self.next..).chain(self.unchecked.range(..self.next));
        let batch: Vec<GroupId> = unchecked.take(GROUPS_A_STEP).copied().collect();
        let is_all = batch.len() == self.unchecked.len();
        let last = batch.last().filter(|_| !is_all);
        self.next = last.map_or(GroupId(0), |last| GroupId(last.0.wrapping_add(1)));
        (batch, self.all_from.is_some() || !is_all)
    }

    /// Frees the memory of up to `count` entries. Returns whether more remain.
    pub(super) fn free_some(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| _ = self.unchecked.pop_last());
        !self.unchecked.is_empty()
    }
}
