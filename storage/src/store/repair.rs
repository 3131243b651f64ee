//! Tracks corruption of members' states, from its detection until the repair.
//!
//! ```text
//!   a page fails its checksum ─► suspect ─ second read fails ─► corrupt ─► take_damaged
//!      (a read, a merge,                                                      │ the shell transfers leadership
//!       a snapshot's source)                                                  ▼
//!    rebuild from another member  ◄── other groups' checkpoints continue ◄── stop_state
//!         └─► the state is intact again
//!
//!   a WAL batch below durable_lsn is bad ─┬─ before the checkpoint ─► unknown slots ─► fetched from peers
//!                                         └─ after it ─► members lost ─► recreated with new ids
//! ```
//!
//! A group of one has no other replica. There, a corrupt page stays an error for its readers, and a WAL that is
//! corrupt in a needed range does not open.
//!
//! # Pages
//! The [page store](super::page_store) reads a failed page again after a pause, because the error may be
//! transient. After a second failure the member's state counts as corrupt. The shell moves leadership away
//! ([`Repair::take_damaged`]) and stops the state ([`Store::stop_state`](crate::store::Store::stop_state)). The member still votes and logs,
//! like a log replica, until a rebuild or a snapshot replaces the state ([`super::state_transfer`]).
//!
//! Checkpoints skip a stopped member. A leader that finds no successor is not stopped, and serves what it can
//! read. Its shard's checkpoint then blocks, and eventually so do its writes.
//!
//! Blocks below a corrupt interior page are leaked.
//!
//! # WAL
//! **Rule (torn tail)**, **Rule (identity)**. Before the checkpoint's point, recovery needs only entries.
//! Corrupt slots there become unknown, never empty, and peers send them again. After that point the WAL also
//! holds promises of all the shard's groups, and a corrupt batch may have held any of them. So no member of the
//! shard takes part again under its old id. The WAL restarts beyond every old position, and a
//! checkpoint records all this before the shard serves. The same happens to a WAL that was rolled back.
//!
//! **Rule (whole disk).** The other members may be lost too, so a lost member keeps what the WAL has up to the
//! corrupt batch. That checkpoint merges the entries that are known to be chosen. The later ones may have been
//! acknowledged as well, and are copied to the new WAL. Only a recovery applies them
//! ([`Store::apply_unchosen`](crate::store::Store::apply_unchosen)).
//!
//! The shell reports each lost member ([`Groups::lost_members`]) to its group, which removes it. A replacement
//! on this shard takes over the state ([`Store::create_member`](crate::store::Store::create_member)) as if it had installed a snapshot, and fetches
//! only the later entries. If the replacement is elsewhere, the old state stays until the group has three
//! storage replicas again (**Rule (trimming)**), and is then dropped ([`Store::drop_lost`](crate::store::Store::drop_lost)).
//!
//! Members that only the unreadable part recorded leave no trace. Their leaders learn that they are absent on the next
//! message. The shard may also have founded groups in the lost part, so it never founds a group again
//! ([`Repair::logs_lost`]).
//!
//! If a sealed segment turns out corrupt while the shard runs ([`Store::note_log_damage`](crate::store::Store::note_log_damage)), the next checkpoint
//! makes it unnecessary for recovery, also in a group of one.
//!
//! A corrupt catalog, space map or pair of superblocks is not repaired. The shard does not open, and the node
//! must rejoin with an empty directory.

use forebay_core::ids::ShardId;
use forebay_core::planted::{self, Bug};

use super::packing::UNDECODABLE;
use super::{Checkpointer, GroupOrdinal, Groups, PageStore, SnapshotReceiver, StoreStats};
use crate::tree::PageRef;

/// The corruption that a shard has found, and its repairs.
#[derive(Debug)]
pub struct Repair {
    shard: ShardId,

    /// Members whose state is damaged, since the shell last asked.
    damaged: Vec<GroupOrdinal>,
    logs_lost: u64,
    /// Of the log, since the start.
    log_ranges: u64,
    /// Since the start, of members' states: found, and replaced or dropped with their member.
    damaged_pages: u64,
    repaired_pages: u64,
    /// States that others contradicted, since the start.
    different: u64,
}

impl Repair {
    pub(super) fn new(shard: ShardId, logs_lost: u64, log_ranges: u64) -> Repair {
        Repair {
            shard,
            damaged: Vec::new(),
            logs_lost,
            log_ranges,
            damaged_pages: 0,
            repaired_pages: 0,
            different: 0,
        }
    }

    /// Reports a corrupt state again, for the member that has taken it over.
    pub(super) fn report_again(&mut self, group: GroupOrdinal) {
        self.damaged.push(group);
    }

    /// Counts a corrupt range of the WAL.
    pub(super) fn count_log_range(&mut self) {
        self.log_ranges += 1;
    }

    /// Records a page that has failed two reads, for the group and for the groups that share its tree.
    pub(super) fn found_damaged(
        &mut self,
        group: GroupOrdinal,
        page: PageRef,
        groups: &mut Groups,
        receiver: &mut SnapshotReceiver,
    ) {
        let (shard, id) = (self.shard, groups.id(group));
        if groups.is_orphan(group) {
            return groups.leak_tree(group);
        }
        let state = groups.get_mut(group);
        state.dictionaries.is_corrupt |= page == UNDECODABLE;
        let Some(member) = state.member.as_deref_mut().filter(|member| !member.stopped) else {
            return;
        };
        if member.damaged_pages.contains(&page.id) {
            return;
        }
        member.damaged_pages.push(page.id);
        if !member.keeps_state() {
            receiver.note_corrupt_page(group, groups);
        } else if member.lost {
            // It has no replica that would stop it, and a checkpoint may wait for the page.
            member.stopped = true;
        } else if member.damaged_pages.len() == 1 && !member.differs {
            self.damaged.push(group);
            let then = match member.is_unneeded {
                true => "its table is being deleted",
                false => "the replica will be rebuilt from another member",
            };
            let what = match page {
                UNDECODABLE => "a packed item or its dictionary".to_owned(),
                _ => format!("page {}", page.id),
            };
            tracing::warn!(group = id.0, "shard {shard}: {what} of group {id} is corrupt; {then}");
        }
        self.damaged_pages += 1;
        groups.note_fault();
        for other in groups.damaged_with(group) {
            self.found_damaged(other, page, groups, receiver);
        }
    }

    /// Takes the storage replicas whose state was found corrupt. The shell moves leadership away, stops the
    /// state ([`Store::stop_state`](crate::store::Store::stop_state)), and gets a replacement of at least the applied slot.
    pub fn take_damaged(&mut self, damaged: &mut Vec<GroupOrdinal>) {
        damaged.append(&mut self.damaged);
    }

    /// See [`Store::found_different`](crate::store::Store::found_different).
    pub(super) fn found_different(&mut self, group: GroupOrdinal, groups: &mut Groups) -> bool {
        let state = groups.get_mut(group);
        let member = state.member.as_deref_mut().filter(|member| member.tells_of_state());
        let Some(member) = member.filter(|member| !member.differs) else { return false };
        if planted::has(Bug::KeepDifferentState) {
            return false;
        }
        if !member.is_damaged() {
            self.damaged.push(group);
        }
        member.differs = true;
        groups.note_fault();
        self.different += 1;
        true
    }

    /// Notes that the member's corrupt state was replaced.
    pub(super) fn repaired(&mut self, group: GroupOrdinal, groups: &mut Groups) {
        let (shard, id) = (self.shard, groups.id(group));
        self.count_repaired(group, groups);
        tracing::info!(group = id.0, "shard {shard}: the replica of group {id} is repaired");
    }

    /// Counts the corrupt pages of a state that was replaced or dropped as repaired.
    pub(super) fn count_repaired(&mut self, group: GroupOrdinal, groups: &mut Groups) {
        self.repaired_pages += groups.take_damaged_pages(group);
    }

    /// Forgets the corruption of a group whose state leaves this shard or is replaced.
    pub(super) fn forget(&mut self, group: GroupOrdinal, pages: &mut PageStore) {
        pages.forget_suspects(group);
        self.damaged.retain(|damaged| *damaged != group);
    }

    /// How often this shard has abandoned a corrupt WAL. If it ever has, it founds no more groups.
    #[must_use]
    pub fn logs_lost(&self) -> u64 {
        self.logs_lost
    }

    /// See [`Store::note_log_damage`](crate::store::Store::note_log_damage).
    pub(super) fn note_log_damage(&mut self, checkpointer: &mut Checkpointer) {
        self.log_ranges += 1;
        checkpointer.want();
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.damaged_pages = self.damaged_pages;
        stats.repaired_pages = self.repaired_pages;
        stats.members_different = self.different;
        stats.log_damaged_ranges = self.log_ranges;
    }
}
