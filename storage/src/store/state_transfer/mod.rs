//! State transfer: how a member gets another member's state, by a rebuild or by a snapshot.
//!
//! | | [`rebuild`] | snapshot (below) |
//! |---|---|---|
//! | what travels | the key ranges that differ | all items, as of one slot |
//! | the old state | is updated in place | stays complete until the new one is durable |
//! | the logs | need to keep nothing | must keep everything after the snapshot's slot |
//! | used | normally | while the group may need the old state |
//!
//! While the group may need a member's old state, no log is trimmed past it, so trimming cannot overtake a
//! snapshot.
//!
//! # Snapshots
//!
//! ```text
//!   SnapshotSender                                SnapshotReceiver
//!   pin the durable checkpoint's tree ─► head      begin_install(head)
//!   read_snapshot(after)  ─► part ─────────────►   install_part ─► pages, borrowed, written as they come
//!   read_snapshot(after)  ─► part ─────────────►   …
//!   release                                        complete, and the digest matches ─► old tree listed
//!                                                      │ the next checkpoint:
//!                                                      ▼ new pages adopted, old ones freed, catalog
//!                                                  superblock durable ─► take_installed ─► the member's state
//! ```
//!
//! A group's tree in a durable checkpoint is immutable, and is the group's state at a known slot. A snapshot is
//! that tree, pinned ([`crate::space::SpaceMap::hold`]) and read in key order, one part at a time ([`sender`]).
//!
//! **Atomicity.** The receiver builds a new tree from pages that are free on disk
//! ([`crate::space::SpaceMap::borrow`]). One checkpoint adopts them, frees the old tree, and puts the new root
//! into the catalog ([`commit`]). Until its superblock is durable, the member keeps its old state. After that,
//! a recovery finds the snapshot, and memory switches to it in [`Store::take_installed`](crate::store::Store::take_installed). No checkpoint begins
//! in between. Both trees stay intact meanwhile (**Rule (page lifetime)**), and the frozen generation stays
//! until the superblock is durable.
//!
//! **The new state** is the tree at the snapshot's slot S, plus the entries above S.
//! * A storage replica behind S drops its overlay entries. If it has passed S meanwhile, its overlay is newer
//!   than the tree, and stays.
//! * A log replica becomes a storage replica at S, and [catch-up](super::catch_up) applies the chosen entries
//!   above S from its WAL. Until then it trims no further than S ([`SnapshotReceiver::trim_limit`]).
//! * Slots up to S that are not known to be chosen leave the log, because they may hold an old leader's
//!   entries.
//!
//! **Disk space.** The receiver borrows only pages that admitted writes do not need. On a full disk it abandons
//! the install, and the sender releases its pins.
//!
//! **Verification.** The new tree must have the source's item count, size and content digest. Otherwise the
//! install is abandoned and counted, and the shell tries another source.

mod commit;
mod install;
mod pass;
mod ranges;
mod rebuild;
mod scan;
mod sender;

use forebay_core::digest::Digest;
use forebay_core::ids::Slot;
use forebay_core::message::peer::SnapshotHead;
use forebay_core::split::Lineage;

use super::catalog::CatalogMember;
use super::{GroupOrdinal, Groups, ReplicaDictionaries, StoreStats};
use crate::tree::merge::Merge;
use crate::tree::{Subtree, TreeRef};
use rebuild::Rebuild;

pub use install::{InstallError, InstallProgress, InstallStage, Installed};
pub use ranges::{RangeRead, RangeReader};
pub use rebuild::{NewPass, RebuildNeed, RebuildPurpose};
pub use sender::{NotPinned, SnapshotPin, SnapshotRead, SnapshotSender};

#[derive(Debug)]
enum InstallPhase {
    Loading,
    Listing { stack: Vec<Subtree> },
    Ready,
    Committing { adopted: usize, freed: usize },
    Durable,
}

/// A snapshot that is being installed; see [`install`].
#[derive(Debug)]
struct Install {
    group: GroupOrdinal,
    head: SnapshotHead,
    stage: InstallPhase,
    merge: Merge,
    /// Entries that arrived; those before `at` are in the tree.
    input: Vec<u8>,
    at: usize,
    last_key: Vec<u8>,
    /// The last part is here.
    complete: bool,
    has_reserved: bool,
    items: u64,
    bytes: u64,
    tree: TreeRef,
    /// A snapshot has plain items. The new tree packs them with dictionaries of its own.
    dictionaries: ReplicaDictionaries,
    pages: Vec<(u64, u16)>,
    /// Of the tree that it replaces.
    old_pages: Vec<(u64, u16)>,
    old: TreeRef,
    /// As the checkpoint began: what the catalog says.
    catalog: Option<CatalogMember>,
    /// What the group holds then, and its newest splits, if it ever was divided.
    lineage: Option<Box<Lineage>>,
    /// Members of splits that the member passes with it.
    children: Vec<GroupOrdinal>,
    chosen: Slot,
    /// On a full disk: the checkpoint by which everything that was freed before can be used.
    clears_until: Option<u64>,
}

/// The receiving side of snapshots and rebuilds.
///
/// Invariants:
/// * at most one install or one rebuild is under way on a shard;
/// * a member's state is replaced only by a checkpoint, and only after its digest was verified.
#[derive(Debug, Default)]
pub struct SnapshotReceiver {
    install: Option<Box<Install>>,
    rebuild: Option<Box<Rebuild>>,
    /// See [`SnapshotReceiver::take_failure`].
    failed: Option<(GroupOrdinal, InstallError)>,
    /// An install was refused or given up because the disk was full.
    wants_space: bool,
    installed: u64,
    given_up: u64,
    /// Rebuilds whose digest was not the source's.
    failed_verifications: u64,
    /// The groups whose last verification has failed.
    differing: std::collections::BTreeSet<forebay_core::ids::GroupId>,
}

impl SnapshotReceiver {
    /// The slot at which the checkpoint under way makes a rebuilt member a storage replica.
    pub(super) fn rebuilt_slot(&self, group: GroupOrdinal) -> Option<Slot> {
        self.rebuild.as_ref()?.committed_slot(group)
    }

    /// A checkpoint's superblock is durable.
    pub(super) fn superblock_durable(&mut self) {
        self.rebuild.iter_mut().for_each(|rebuild| rebuild.superblock_durable());
    }

    /// Whether a snapshot at `slot` is of use to the member.
    pub(super) fn check_use(
        &self,
        group: GroupOrdinal,
        slot: Slot,
        groups: &Groups,
    ) -> Result<(), InstallError> {
        let state = groups.get(group);
        let member = state.member.as_deref().filter(|_| !state.dropped);
        let member = member.ok_or(InstallError::Closed)?;
        let (applied, trimmed) = (member.applied(), member.trimmed);
        // A state whose log begins after it is of no use itself, nor is a damaged one.
        if member.keeps_state() && !member.stopped && slot <= applied && applied >= trimmed {
            return Err(InstallError::Overtaken { applied });
        }
        // Storage replicas cannot have trimmed what their state lacks, unless it was lost. A member that has
        // passed a split needs what was left after it.
        let divided = state.lineage.as_ref().map_or(Slot(0), |lineage| lineage.divided_at());
        let least = trimmed.max(applied).max(divided);
        if slot < least {
            return Err(InstallError::TooOld { trimmed: least });
        }
        Ok(())
    }

    /// How far the install or the rebuild is, if one is under way.
    #[must_use]
    pub fn progress(&self) -> Option<InstallProgress> {
        let Some(install) = self.install.as_deref() else {
            return self.rebuild.as_deref().map(Rebuild::progress);
        };
        let stage = match install.stage {
            InstallPhase::Loading => InstallStage::Loading,
            _ => InstallStage::Committing,
        };
        Some(InstallProgress {
            group: install.group,
            slot: install.head.slot,
            stage,
            items: install.items,
            items_total: install.head.items,
            bytes: install.bytes,
            bytes_total: install.head.bytes,
            contended_bytes: 0,
        })
    }

    /// Why the last install was given up, if the caller has not heard yet.
    pub fn take_failure(&mut self) -> Option<(GroupOrdinal, InstallError)> {
        self.failed.take()
    }

    /// A log replica trims no further while it is to become a storage replica.
    #[must_use]
    pub fn trim_limit(&self, group: GroupOrdinal, groups: &Groups) -> Option<Slot> {
        let Some(install) = self.install_of(group) else {
            return self.rebuild.as_deref()?.trim_limit(group);
        };
        let is_log = !groups.member(group).keeps_state();
        is_log.then_some(install.head.slot)
    }

    /// Whether the shell has yet to take an install: no checkpoint begins before.
    pub(super) fn is_durable(&self) -> bool {
        let durable = |install: &Install| matches!(install.stage, InstallPhase::Durable);
        self.install.as_deref().is_some_and(durable)
            || self.rebuild.as_deref().is_some_and(Rebuild::is_durable)
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.snapshots_installed = self.installed;
        stats.snapshots_given_up = self.given_up;
        stats.rebuilds_different = self.failed_verifications;
        stats.snapshot_arrived_bytes = self.progress().map_or(0, |progress| progress.bytes);
    }
}

/// The digest of a tree's totals.
fn digest_of(totals: &crate::tree::Totals) -> Digest {
    Digest(totals.digest)
}
