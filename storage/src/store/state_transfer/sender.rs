//! Serves snapshots: pins one group's tree in a durable checkpoint, and reads it in parts.
//!
//! ```text
//!   pin ─► hold(checkpoint n) ─► read ─► read ─► … ─► release
//!                                 └─ idle for PIN_NANOS_MAX, disk full, or group dropped:
//!                                    released by force, and the next read reports it
//! ```
//!
//! A read names the key after which its part begins, so the pin is the only state between parts. A partial part
//! is kept while a page is being read. One call handles at most [`SLICE_ENTRIES`] or [`SLICE_BYTES`], which
//! keeps the shard's turns short.

use forebay_core::ids::Slot;
use forebay_core::message::peer::SnapshotHead;
use forebay_core::message::peer::snapshot::{PART_BYTES, push_entry};
use forebay_core::time::Nanos;

use super::digest_of;
use crate::store::disk_queue::DiskQueue;
use crate::store::{
    Checkpointer, GroupOrdinal, Groups, PageStore, ReplicaDictionaries, StoreStats, Work,
};
use crate::tree::walk::{Cursor, Direction, Step};
use crate::tree::{PageRef, TreeRef};

/// Pins at a time: each keeps pages from reuse.
const PINS_MAX: usize = 4;
/// A pin is released after this time without a read.
const PIN_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;
/// Entries gathered in one call.
const SLICE_ENTRIES: usize = 512;
/// Bytes gathered in one call, about.
const SLICE_BYTES: usize = 64 << 10;
/// Pages fetched ahead: a part.
const READ_AHEAD_PAGES: usize = PART_BYTES / crate::block::BLOCK_BYTES;

/// Names a pinned snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SnapshotPin(u64);

/// Why nothing was pinned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotPinned {
    /// The durable checkpoint is not that far yet; one was asked for. Ask again in a while.
    #[error("the durable checkpoint contains slot {checkpoint_slot}")]
    Behind {
        /// What it contains.
        checkpoint_slot: Slot,
    },
    /// This member keeps no state. Ask another.
    #[error("a log replica has no snapshots")]
    NoState,
    /// Enough are pinned, or the disk is full. Ask again in a while.
    #[error("no further snapshot can be pinned now")]
    Busy,
}

/// What a read came to.
#[derive(Debug)]
pub enum SnapshotRead<'a> {
    /// The part: entries as [`forebay_core::message::peer::snapshot`] describes them.
    Part {
        /// Its entries, ascending.
        entries: &'a [u8],
        /// Nothing comes after it.
        last: bool,
    },
    /// Pages are on their way, or the slice is used up: ask again in the next turn.
    NotYet {
        /// There is something to do without waiting.
        run_again: bool,
    },
    /// A page is damaged here. Ask another source.
    Damaged,
    /// The pin was released. Start again.
    Gone,
}

#[derive(Debug)]
struct Building {
    after: Vec<u8>,
    cursor: Cursor,
    entries: Vec<u8>,
    done: Option<bool>,
}

#[derive(Debug)]
struct Pin {
    id: SnapshotPin,
    group: GroupOrdinal,
    checkpoint: u64,
    tree: TreeRef,
    /// They must outlive an install that replaces the tree.
    _dictionaries: ReplicaDictionaries,
    read_at: Nanos,
    building: Option<Building>,
}

/// The sending side of snapshots.
///
/// Invariant: each pin holds its checkpoint in the space map from its creation to its release.
#[derive(Debug, Default)]
pub struct SnapshotSender {
    pins: Vec<Pin>,
    pins_issued: u64,
    /// Bytes read for other members, of snapshots and of rebuilds.
    served_bytes: u64,
}

impl SnapshotSender {
    pub(super) fn count_served(&mut self, bytes: usize) {
        self.served_bytes += bytes as u64;
    }

    /// See [`Store::pin_snapshot`](crate::store::Store::pin_snapshot).
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(in crate::store) fn pin(
        &mut self,
        group: GroupOrdinal,
        at_least: Slot,
        now: Nanos,
        groups: &Groups,
        pages: &mut PageStore,
        checkpointer: &mut Checkpointer,
        disk: &DiskQueue,
    ) -> Result<(SnapshotPin, SnapshotHead), NotPinned> {
        let state = groups.get(group);
        let member = state.member.as_deref().filter(|member| member.keeps_state());
        // A corrupt state must not be a source.
        let member = member.filter(|member| !state.dropped && !member.stopped);
        let member = member.ok_or(NotPinned::NoState)?;
        let slot = state.checkpoint_slot;
        if disk.has_failed() || disk.is_closing() {
            return Err(NotPinned::Busy);
        }
        // A checkpoint that is told to the shell only now may be of another tree.
        if slot < at_least.max(Slot(1)) || slot > member.applied() {
            checkpointer.want();
            return Err(NotPinned::Behind { checkpoint_slot: slot });
        }
        if self.pins.len() >= PINS_MAX || pages.is_disk_full() {
            return Err(NotPinned::Busy);
        }
        let Some(configuration) = member.configuration_after(slot) else {
            return Err(NotPinned::NoState);
        };
        let (tree, checkpoint) = (state.checkpoint_tree, checkpointer.superblock().checkpoint);
        let totals = tree.totals();
        let head = SnapshotHead {
            slot,
            origin: state.checkpoint_origin.plain(),
            configuration,
            items: totals.items,
            bytes: totals.bytes,
            digest: digest_of(&totals),
        };
        pages.space_mut().hold(checkpoint);
        self.pins_issued += 1;
        let id = SnapshotPin(self.pins_issued);
        let _dictionaries = state.dictionaries.clone();
        let pin = Pin { id, group, checkpoint, tree, _dictionaries, read_at: now, building: None };
        self.pins.push(pin);
        Ok((id, head))
    }

    /// See [`Store::release_snapshot`](crate::store::Store::release_snapshot).
    pub(in crate::store) fn release(&mut self, id: SnapshotPin, pages: &mut PageStore) {
        let at = self.pins.iter().position(|pin| pin.id == id);
        if let Some(at) = at {
            let pin = self.pins.swap_remove(at);
            pages.space_mut().release(pin.checkpoint);
        }
    }

    /// Releases every pin of the group.
    pub(in crate::store) fn release_pins_of(&mut self, group: GroupOrdinal, pages: &mut PageStore) {
        let pins = self.pins.iter().filter(|pin| pin.group == group);
        let ids: Vec<SnapshotPin> = pins.map(|pin| pin.id).collect();
        ids.into_iter().for_each(|id| self.release(id, pages));
    }

    /// Whether a snapshot of the group is being read here.
    pub(in crate::store) fn is_pinned(&self, group: GroupOrdinal) -> bool {
        self.pins.iter().any(|pin| pin.group == group)
    }

    /// See [`Store::read_snapshot`](crate::store::Store::read_snapshot).
    pub(in crate::store) fn read(
        &mut self,
        id: SnapshotPin,
        after: &[u8],
        now: Nanos,
        groups: &Groups,
        pages: &mut PageStore,
        disk: &mut DiskQueue,
    ) -> SnapshotRead<'_> {
        let Some(at) = self.pins.iter().position(|pin| pin.id == id) else {
            return SnapshotRead::Gone;
        };
        let pin = &mut self.pins[at];
        pin.read_at = now;
        let tree = pin.tree;
        let mut building =
            pin.building.take().filter(|building| building.after == after).unwrap_or_else(|| {
                let mut lower = after.to_vec();
                if !after.is_empty() {
                    // The smallest key after it.
                    lower.push(0);
                }
                Building {
                    after: after.to_vec(),
                    cursor: Cursor::new(&lower, None, Direction::Forward),
                    entries: Vec::with_capacity(PART_BYTES + (8 << 10)),
                    done: None,
                }
            });
        let mut ahead = Vec::new();
        let missing = self.gather(&tree, &mut building, &mut ahead, pages);
        let (ready, damaged) = match missing {
            Ok(ready) => (ready, false),
            Err(page) if pages.is_unreadable(page) => {
                pages.suspect(self.pins[at].group, page, groups);
                (false, true)
            }
            Err(page) => {
                pages.fetch(page, disk);
                ahead.into_iter().for_each(|page| pages.prefetch(page, disk));
                let pin = &mut self.pins[at];
                pin.building = Some(building);
                return SnapshotRead::NotYet { run_again: false };
            }
        };
        if damaged {
            return SnapshotRead::Damaged;
        }
        if ready {
            self.served_bytes += building.entries.len() as u64;
        }
        let building = self.pins[at].building.insert(building);
        match building.done {
            Some(last) => SnapshotRead::Part { entries: &building.entries, last },
            None => SnapshotRead::NotYet { run_again: true },
        }
    }

    /// Gathers a slice; whether the part became complete, or the page that is missing, with the next ones in `ahead`.
    fn gather(
        &self,
        tree: &TreeRef,
        building: &mut Building,
        ahead: &mut Vec<PageRef>,
        pages: &PageStore,
    ) -> Result<bool, PageRef> {
        if building.done.is_some() {
            return Ok(false);
        }
        let (begin, mut buffer) = (building.entries.len(), Vec::new());
        for _ in 0..SLICE_ENTRIES {
            if building.entries.len() >= PART_BYTES {
                building.done = Some(false);
                return Ok(true);
            }
            if building.entries.len() - begin >= SLICE_BYTES {
                return Ok(false);
            }
            let (key, value) = match building.cursor.next(pages.cache(), tree) {
                Step::Missing(page) => {
                    building.cursor.read_ahead(pages.cache(), READ_AHEAD_PAGES, ahead);
                    return Err(page);
                }
                Step::End => {
                    building.done = Some(true);
                    return Ok(true);
                }
                Step::Entry { key, value, .. } => (key, value),
            };
            match pages.item(key, value, &mut buffer) {
                Ok(item) => push_entry(key, item, &mut building.entries),
                Err(page) => {
                    // The cursor is past the key: it comes back to it.
                    let key = key.to_vec();
                    building.cursor.read_ahead(pages.cache(), READ_AHEAD_PAGES, ahead);
                    building.cursor.set(&key, None, Direction::Forward);
                    return Err(page);
                }
            }
        }
        Ok(false)
    }

    /// Releases idle pins, and all pins on a full disk or at shutdown.
    pub(in crate::store) fn expire_pins(
        &mut self,
        now: Nanos,
        work: &mut Work,
        pages: &mut PageStore,
        disk: &DiskQueue,
    ) {
        if self.pins.is_empty() {
            return;
        }
        let by_force = pages.is_disk_full() || disk.is_closing();
        let over = self
            .pins
            .iter()
            .filter(|pin| by_force || now >= pin.read_at + PIN_NANOS_MAX)
            .map(|pin| pin.id)
            .collect::<Vec<_>>();
        over.into_iter().for_each(|id| self.release(id, pages));
        let due = self.pins.iter().map(|pin| pin.read_at + PIN_NANOS_MAX).min();
        if let Some(due) = due {
            work.wake_by(due);
        }
    }

    /// Fills in its part of the statistics.
    pub(in crate::store) fn add_stats(&self, stats: &mut StoreStats) {
        stats.snapshot_served_bytes = self.served_bytes;
    }
}
