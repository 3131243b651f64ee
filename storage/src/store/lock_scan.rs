//! Compares the space that is reserved for commits with the locks that the groups store.
//!
//! Staging a lock's row reserves the space, and staging its deletion releases it. The reservations are only in memory,
//! and miss restarts, discarded entries and dropped groups. So the store reads each group's locks once after it opens,
//! and periodically while the group has reservations.

use std::collections::BTreeMap;
use std::ops::Bound;

use forebay_core::changes::rows::{self, RowKey, TransactionRow};
use forebay_core::ids::GroupId;
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::{GroupOrdinal, Groups, Memtable, PageStore, SnapshotReceiver, Visit, Work};
use crate::tree::PageRef;
use crate::tree::walk::{Cursor, Direction};

/// Between two rounds.
const PAUSE_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// The progress of a scan of the groups' locks.
#[derive(Default)]
pub(super) struct LockScan {
    /// Of this round.
    groups: Vec<GroupId>,
    /// None before the first round.
    due_at: Option<Nanos>,
}

/// The key, if it is a lock's.
#[inline]
pub(super) fn lock_key(key: &[u8]) -> Option<RowKey> {
    let is_lock = matches!(rows::transaction_row(key), Some(TransactionRow::Attempt(_)));
    key.try_into().ok().filter(|_| is_lock)
}

/// Reads one group's locks, if that is due.
pub(super) fn step(
    now: Nanos,
    work: &mut Work,
    groups: &Groups,
    memtable: &Memtable,
    pages: &mut PageStore,
    receiver: &SnapshotReceiver,
    disk: &mut DiskQueue,
) {
    let LockScan { groups: left, due_at } = &pages.lock_scan;
    if left.is_empty() {
        let groups = match *due_at {
            None => {
                let all = groups.iter().filter(|(_, it)| it.has_reserved);
                all.map(|(_, it)| it.id).collect()
            }
            Some(_) if pages.space().commit_blocks() == 0 => return,
            Some(due_at) if now < due_at => return work.wake_by(due_at),
            Some(_) => pages.space().locking_groups(),
        };
        pages.lock_scan = LockScan { groups, due_at: Some(now + PAUSE_NANOS) };
    }
    let Some(&id) = pages.lock_scan.groups.last() else { return };
    let has_rows = |it: &GroupOrdinal| {
        groups.get(*it).member.as_ref().is_none_or(|it| it.keeps_state())
            || receiver.is_rebuilding(*it)
    };
    match groups
        .ordinal(id)
        .filter(has_rows)
        .map(|it| lock_sizes(it, groups, memtable, pages))
        .transpose()
    {
        Ok(stored) => pages.space_mut().follow_locks(id, &stored.unwrap_or_default()),
        Err(page) if pages.is_unreadable(page) => {}
        Err(page) => {
            pages.fetch(page, disk);
            return;
        }
    }
    pages.lock_scan.groups.pop();
    work.run_again = true;
}

/// The bytes of each applied lock. It reads no large values.
fn lock_sizes(
    group: GroupOrdinal,
    groups: &Groups,
    memtable: &Memtable,
    pages: &PageStore,
) -> Result<BTreeMap<RowKey, usize>, PageRef> {
    let ((first, end), mut sizes) = (rows::lock_bounds(groups.id(group)), BTreeMap::new());
    memtable.walk_range::<false>(
        groups.tree(group),
        pages.cache(),
        (Bound::Included(&first[..]), Bound::Excluded(&end[..])),
        false,
        &mut Cursor::new(&first, Some(&end[..]), Direction::Forward),
        |key, value, _| {
            let bytes = value.item_bytes() as usize;
            sizes.extend(lock_key(key).map(|key| (key, bytes)));
            Ok(Visit::Continue)
        },
    )?;
    Ok(sizes)
}
