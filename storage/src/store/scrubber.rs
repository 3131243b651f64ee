//! The scrubber: reads and verifies every page of the durable checkpoint's trees once per period.
//!
//! ```text
//!   pass:   group 0 ─► group 1 ─► …         slice:  pin the durable checkpoint ─► root ─► … ─► the position
//!            └─ position: a key                       ─► leaf, extents ─► leaf ─► …  ─► release, wait
//!   a page fails ─► a second read fails ─► its member's state is corrupt (module `repair`)
//! ```
//!
//! Disks corrupt data silently, and most pages of a large store are not read for weeks. Corruption can be
//! repaired only while other replicas are intact.
//!
//! **Rate.** The rate follows from the period (two weeks by default) and the number of pages, up to
//! [`BYTES_PER_SECOND_MAX`]. One read is in flight at a time, into a private buffer, so scrubbing evicts
//! nothing from the cache. A slice reads the pages due in [`SLICE_NANOS`], and at least [`SLICE_BLOCKS_MIN`],
//! so an idle shard wakes rarely.
//!
//! **Slices.** A slice pins its checkpoint, so that its pages are not reused during the reads. The next slice
//! finds its position by key in the checkpoint that is durable then. The next pass reads the pages that changed
//! behind the position.
//!
//! **Failures.** If a newer checkpoint has become durable, a failed page may be obsolete, and the scrubber
//! revisits the position. Otherwise it reads the page once more. After a second failure the group's state is
//! corrupt, and the cache drops the page. In a group of one the cache keeps it, and the scrubber logs and
//! counts the page.
//!
//! **Packed items** are decoded, which also checks their digests. After each pass, their dictionaries are
//! [stored again](super::packing).
//!
//! Invariant: a slice pins its checkpoint exactly from its start to its end.
//!
//! Not verified: the digests and counts that parents keep of their children (`forebay inspect tree` checks
//! them), and the pages of the catalog and the space map, which every recovery reads. After a restart, a pass
//! begins at an arbitrary position.

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::time::Nanos;

use super::disk_queue::DiskQueue;
use super::groups::MemberState;
use super::packing::UNDECODABLE;
use super::{Checkpointer, GroupOrdinal, Groups, PageStore, SnapshotReceiver, Work};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskOp, OpId, ShardFile};
use crate::tree::pack::{Dictionaries, Stored};
use crate::tree::page::{self, PageView};
use crate::tree::{LEVEL_OVERFLOW, OverflowRef, PageRef, Value};

/// However much there is, and however short the period.
const BYTES_PER_SECOND_MAX: u64 = 64 << 20;
/// What a slice reads: the pages of this time.
const SLICE_NANOS: u64 = Nanos::PER_SECOND;
/// At least so many blocks.
const SLICE_BLOCKS_MIN: u64 = 16;
/// A slice ends after this in any case: it keeps pages from reuse.
const SLICE_NANOS_MAX: u64 = 10 * Nanos::PER_SECOND;

/// What it has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScrubStats {
    /// Pages read and found whole, ever.
    pub pages: u64,
    /// Pages found damaged, ever.
    pub damaged: u64,
    /// Passes over all that the shard has, ever.
    pub passes: u64,
    /// When the last one ended; 0 before there was one.
    pub passed_at: Nanos,
}

/// An interior page on the way to the position.
#[derive(Debug)]
struct Level {
    buf: BlockBuf,
    patch: Vec<u8>,
    next: usize,
}

impl Level {
    /// The patch for the child that was taken last.
    fn last_patch(&self) -> &[u8] {
        PageView::new(&self.buf, &self.patch).patch_of(self.next - 1)
    }
}

#[derive(Debug)]
struct Slice {
    group: GroupOrdinal,
    id: GroupId,
    checkpoint: u64,
    blocks_left: u64,
    blocks_read: u64,
    ends_at: Nanos,
    /// From the root on; empty until the root is read.
    path: Vec<Level>,
    /// Of the last leaf, with their keys. The last one stays until it has been read.
    extents: Vec<(OverflowRef, Vec<u8>)>,
    is_reading_extent: bool,
    begun: bool,
    leaf_read: bool,
}

impl Slice {
    /// Decodes the packed items of a validated page, and lists a leaf's extents. Returns whether all were intact.
    fn check_items(&mut self, page: PageRef, bytes: &[u8], dictionaries: &Dictionaries) -> bool {
        let mut buffer = Vec::new();
        let mut decodes =
            |key: &[u8], stored: Stored<'_>| dictionaries.plain(key, stored, &mut buffer).is_ok();
        if page.level > 0 {
            let extent = self.extents.last().filter(|_| page.level == LEVEL_OVERFLOW);
            return extent.is_none_or(|(extent, key)| decodes(key, extent.stored(bytes)));
        }
        let view = PageView::new(bytes, self.path.last().map_or(&[], Level::last_patch));
        self.extents.clear();
        (0..view.count()).all(|entry| match view.value(entry) {
            Value::Inline(_) => true,
            Value::Packed(item) => view.with_key(entry, |key| decodes(key, Stored::Packed(item))),
            Value::Overflow(extent) => {
                self.extents.push((extent, view.with_key(entry, <[u8]>::to_vec)));
                true
            }
        })
    }
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    op: OpId,
    page: PageRef,
    /// It failed before.
    again: bool,
}

/// Verifies the durable trees in the background.
#[derive(Debug, Default)]
pub struct Scrubber {
    shard: ShardId,
    /// Of the WAL: with the time, it chooses where the first pass begins.
    incarnation: u64,
    /// None: nothing is read.
    period_nanos: Option<u64>,
    next_at: Nanos,
    started: bool,
    /// None while the first one is under way, which is a part.
    pass_begun_at: Option<Nanos>,
    /// Where the next slice begins: the group, and the key.
    group: GroupOrdinal,
    key: Vec<u8>,
    slice: Option<Slice>,
    reading: Option<Reading>,
    /// A page to be read once more.
    failed: Option<PageRef>,
    /// For pages of a block.
    spare: Option<BlockBuf>,
    stats: ScrubStats,
}

impl Scrubber {
    pub(super) fn new(shard: ShardId, incarnation: u64) -> Scrubber {
        Scrubber { shard, incarnation, ..Scrubber::default() }
    }

    /// Where the first pass begins, which is none of the whole: wherever nodes begin that are started again
    /// and again, all is read in the end.
    fn begin_anywhere(&mut self, ordinals: usize, seed: u64) {
        self.started = true;
        let drawn = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.group = GroupOrdinal((drawn as u32) % ordinals.max(1) as u32);
        self.key.extend_from_slice(&drawn.rotate_left(32).to_be_bytes());
    }

    pub(super) fn owns(&self, op: OpId) -> bool {
        self.reading.is_some_and(|reading| reading.op == op)
    }

    /// Reads every page once in so long, from now on; None: not at all, as at the beginning.
    pub fn set_period(&mut self, nanos: Option<u64>) {
        self.period_nanos = nanos.map(|nanos| nanos.max(1));
    }

    /// What has been read in the background.
    #[must_use]
    pub fn stats(&self) -> ScrubStats {
        self.stats
    }

    /// A turn's worth.
    #[expect(clippy::too_many_arguments, reason = "names each part that it uses")]
    pub(super) fn step(
        &mut self,
        now: Nanos,
        work: &mut Work,
        groups: &Groups,
        pages: &mut PageStore,
        checkpointer: &Checkpointer,
        receiver: &SnapshotReceiver,
        disk: &mut DiskQueue,
    ) {
        let Some(period) = self.period_nanos else { return };
        if self.slice.is_none() {
            if self.is_paused(pages, receiver, disk) {
                return work.wake_by(now + SLICE_NANOS);
            }
            if self.reading.is_some() {
                // Of a slice that ended by force. Its end brings the next turn.
                return;
            }
            if now < self.next_at {
                return work.wake_by(self.next_at);
            }
            self.begin_slice(now, period, groups, pages, checkpointer);
        }
        let Some(slice) = &self.slice else { return work.wake_by(self.next_at) };
        if self.is_paused(pages, receiver, disk)
            || now >= slice.ends_at
            || !self.is_scrubbed(slice.group, slice.id, groups)
        {
            return self.end_slice(now, period, work, pages);
        }
        if self.reading.is_some() {
            return work.wake_by(slice.ends_at);
        }
        let again = self.failed.take();
        match again.or_else(|| self.next_page(groups)) {
            Some(page) => self.read_page(page, again.is_some(), disk),
            None => self.end_slice(now, period, work, pages),
        }
    }

    /// Whether pages of the durable checkpoint cannot be told from others, or must not be held.
    fn is_paused(&self, pages: &PageStore, receiver: &SnapshotReceiver, disk: &DiskQueue) -> bool {
        disk.is_closing() || pages.is_disk_full() || receiver.is_durable()
    }

    /// Whether the group has a state that is in use.
    fn is_scrubbed(&self, group: GroupOrdinal, id: GroupId, groups: &Groups) -> bool {
        if groups.find(id) != Some(group) {
            return false;
        }
        let state = groups.get(group);
        let keeps = |member: &MemberState| member.keeps_state() && !member.stopped && !member.lost;
        !state.dropped
            && state.checkpoint_tree.root.is_some()
            && state.member.as_deref().is_none_or(keeps)
    }

    /// What a block costs of the time.
    fn nanos_per_block(&self, period: u64, pages: &PageStore) -> u64 {
        let fastest = Nanos::PER_SECOND * BLOCK_BYTES as u64 / BYTES_PER_SECOND_MAX;
        (period / pages.space().live_blocks().max(1)).max(fastest)
    }

    fn begin_slice(
        &mut self,
        now: Nanos,
        period: u64,
        groups: &Groups,
        pages: &mut PageStore,
        checkpointer: &Checkpointer,
    ) {
        if !self.started {
            let ordinals = groups.iter().count();
            self.begin_anywhere(ordinals, self.incarnation ^ now.0);
        }
        let (from, begun) = (self.group, !self.key.is_empty());
        let next = groups
            .iter()
            .map(|(group, state)| (group, state.id))
            .find(|(group, id)| *group >= from && self.is_scrubbed(*group, *id, groups));
        let Some((group, id)) = next else {
            pages.packing.begin_refresh();
            return self.end_pass(now, period);
        };
        if group != from || !begun {
            self.group = group;
            self.key.clear();
        }
        let blocks = (SLICE_NANOS / self.nanos_per_block(period, pages)).max(SLICE_BLOCKS_MIN);
        let checkpoint = checkpointer.superblock().checkpoint;
        pages.space_mut().hold(checkpoint);
        self.failed = None;
        self.slice = Some(Slice {
            group,
            id,
            checkpoint,
            blocks_left: blocks,
            blocks_read: 0,
            ends_at: now + SLICE_NANOS_MAX,
            path: Vec::new(),
            extents: Vec::new(),
            is_reading_extent: false,
            begun: false,
            leaf_read: false,
        });
    }

    /// Everything was read.
    fn end_pass(&mut self, now: Nanos, period: u64) {
        let begun = self.pass_begun_at;
        // What was faster than it had to be, because there is little, waits for the rest of the period.
        self.next_at = begun.map_or(now, |begun| now.max(begun + period));
        self.stats.passes += u64::from(begun.is_some());
        self.stats.passed_at = begun.map_or(self.stats.passed_at, |_| now);
        self.pass_begun_at = Some(self.next_at);
        self.group = GroupOrdinal(0);
        self.key.clear();
    }

    fn end_slice(&mut self, now: Nanos, period: u64, work: &mut Work, pages: &mut PageStore) {
        let cost = self.nanos_per_block(period, pages);
        let slice = self.slice.take().expect("a slice is under way");
        pages.space_mut().release(slice.checkpoint);
        self.next_at = now + cost * slice.blocks_read;
        work.wake_by(self.next_at);
    }

    /// The next page of the slice; None at its end, or at the group's.
    fn next_page(&mut self, groups: &Groups) -> Option<PageRef> {
        let Scrubber { slice, key, group, .. } = self;
        let slice = slice.as_mut().expect("a slice is under way");
        slice.extents.pop_if(|_| slice.is_reading_extent);
        slice.is_reading_extent = !slice.extents.is_empty();
        if let Some((extent, _)) = slice.extents.last() {
            return Some(extent.page);
        }
        if !slice.begun {
            slice.begun = true;
            let tree = &groups.get(slice.group).checkpoint_tree;
            return tree.root.map(|root| root.page);
        }
        loop {
            let Some(level) = slice.path.last_mut() else {
                // The group has no more.
                group.0 += 1;
                key.clear();
                return None;
            };
            let view = PageView::new(&level.buf, &level.patch);
            if level.next == view.count() {
                slice.path.pop();
                continue;
            }
            let child = view.child_page(level.next);
            if view.compare(level.next, key).is_gt() {
                key.clear();
                view.key_into(level.next, key);
            }
            // The position moves with every slice.
            if child.level == 0 && slice.blocks_left == 0 && slice.leaf_read {
                return None;
            }
            slice.leaf_read |= child.level == 0;
            level.next += 1;
            return Some(child);
        }
    }

    fn read_page(&mut self, page: PageRef, again: bool, disk: &mut DiskQueue) {
        let op = disk.next_op();
        let blocks = usize::from(page.blocks);
        let spare = self.spare.take().filter(|_| blocks == 1);
        let buf = spare.unwrap_or_else(|| BlockBuf::zeroed(blocks));
        self.reading = Some(Reading { op, page, again });
        let offset_bytes = page.id * BLOCK_BYTES as u64;
        disk.push(DiskOp::Read { op, file: ShardFile::Pages, offset_bytes, buf });
    }

    /// Takes the completion of a read. Returns the page if it is corrupt and the group has other replicas.
    pub(super) fn read_done(
        &mut self,
        done: DiskDone,
        groups: &Groups,
        pages: &mut PageStore,
        checkpointer: &Checkpointer,
    ) -> Option<(GroupOrdinal, PageRef)> {
        let Reading { page, again, .. } = self.reading.take().expect("it owns the operation");
        let buf = done.buf.expect("a read brings its buffer back");
        let shard = self.shard;
        let whole = done.result.is_ok() && page::validate(&buf, &page, shard).is_ok();
        // A dropped group's dictionaries may be gone.
        let is_scrubbed =
            self.slice.as_ref().is_some_and(|it| self.is_scrubbed(it.group, it.id, groups));
        let Some(slice) = self.slice.as_mut().filter(|_| is_scrubbed) else {
            self.keep_spare(buf);
            return None;
        };
        slice.blocks_read += u64::from(page.blocks);
        slice.blocks_left = slice.blocks_left.saturating_sub(u64::from(page.blocks));
        if !whole || !slice.check_items(page, &buf, pages.dictionaries()) {
            self.keep_spare(buf);
            let corrupt = self.page_failed(page, (again, whole), groups, pages, checkpointer);
            return corrupt.map(|(group, page)| (group, if whole { UNDECODABLE } else { page }));
        }
        self.stats.pages += 1;
        if (1..LEVEL_OVERFLOW).contains(&page.level) {
            // The position lies in it, or before all of it.
            let patch = slice.path.last().map_or(&[][..], Level::last_patch).to_vec();
            let next = PageView::new(&buf, &patch).child_index(&self.key);
            slice.path.push(Level { buf, patch, next });
            return None;
        }
        self.keep_spare(buf);
        None
    }

    fn keep_spare(&mut self, buf: BlockBuf) {
        if buf.blocks() == 1 {
            self.spare = Some(buf);
        }
    }

    /// A page is not what the checkpoint says.
    fn page_failed(
        &mut self,
        page: PageRef,
        (again, has_valid_checksum): (bool, bool),
        groups: &Groups,
        pages: &mut PageStore,
        checkpointer: &Checkpointer,
    ) -> Option<(GroupOrdinal, PageRef)> {
        let slice = self.slice.as_mut().expect("it is of a slice");
        if checkpointer.superblock().checkpoint != slice.checkpoint {
            // The page may be obsolete: the next slice revisits the position in the new checkpoint.
            slice.ends_at = Nanos(0);
            return None;
        }
        if !again {
            self.failed = Some(page);
            return None;
        }
        let (group, id) = (slice.group, slice.id);
        self.stats.damaged += 1;
        let shard = self.shard;
        if groups.get(group).has_others() {
            tracing::warn!(
                group = id.0,
                "shard {shard}: the scrubber found page {} of group {id} corrupt on disk; no request has \
                 read the corrupt page",
                page.id
            );
            pages.cache_mut().forget(page.id);

            // All of the state is replaced.
            self.group.0 = group.0 + 1;
            self.key.clear();
            self.slice.as_mut().expect("just there").ends_at = Nanos(0);
            Some((group, page))
        } else if has_valid_checksum && groups.get(group).dictionaries.is_corrupt {
            // The lost dictionary has been logged, and most leaves have one of its items.
            None
        } else {
            tracing::error!(
                group = id.0,
                "shard {shard}: page {} of group {id} is corrupt on disk, and a standalone node has no \
                 other replica: requests for its items fail. Back up the data directory first, and then \
                 check the device",
                page.id
            );
            None
        }
    }
}
