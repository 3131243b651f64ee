//! The page store: the shard's pages file, with its cache and its space map.
//!
//! It reads pages into the cache, grows the file and punches holes into it. It does not decide which pages are
//! written: the [checkpointer](super::checkpoint) does.
//!
//! Invariants:
//! * [`PageStore::take_loaded`] reports every fetched page, whether its read succeeded or failed;
//! * a page whose read failed counts as unreadable for [`READ_RETRY_NANOS`];
//! * a page is reported as corrupt only after a second read has failed too;
//! * at most one growth or one hole punch is in flight.

use std::cell::RefCell;
use std::collections::HashMap;

use forebay_core::ids::ShardId;
use forebay_core::space::Claim;
use forebay_core::time::Nanos;

use super::bulk_reads::BulkReads;
use super::disk_queue::DiskQueue;
use super::groups::MemberState;
use super::packing::{Packing, UNDECODABLE};
use super::{GroupOrdinal, Groups, PageId, Read, Refused, ReplicaDictionaries, StoreStats, Work};
use crate::block::{BLOCK_BYTES, DiskDone, DiskError, DiskOp, OpId, ShardFile};
use crate::cache::{PageCache, ReadError, ReadStart};
use crate::space::{Runs, SpaceMap};
use crate::tree::merge::{Merge, MergeInput, MergeStep};
use crate::tree::pack::Dictionaries;
use crate::tree::page::PageVersion;
use crate::tree::walk::{self, Lookup};
use crate::tree::{PageRef, Value};

/// See [`PageStore::count_wide_leaves`].
const RECOUNT_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// The pause before a page whose read failed is read again.
const READ_RETRY_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The pause before the file is grown again after the file system refused.
pub(super) const GROW_RETRY_NANOS: u64 = Nanos::PER_SECOND;
/// See [`PageStore::put_requests_first`].
const REQUESTS_FIRST_NANOS: u64 = Nanos::PER_SECOND;
/// Pages that wait for their second read, at most.
const SUSPECTS_MAX: usize = 64;

/// A page whose read failed, in a group that can repair it.
#[derive(Clone, Copy, Debug)]
struct Suspect {
    group: GroupOrdinal,
    page: PageRef,
    /// It failed again.
    confirmed: bool,
}

/// A shard's pages file, page cache and space map.
pub struct PageStore {
    shard: ShardId,
    cache: PageCache,
    space: SpaceMap,
    /// Pages whose reads have ended since the last [`PageStore::take_loaded`].
    loaded: Vec<PageId>,
    /// Pages to read as soon as a cache frame is free.
    unread: Vec<PageRef>,
    pub(super) requests_first_until: Option<Nanos>,
    pub(super) bulk_reads: BulkReads,
    /// Unreadable pages, and when each may be read again.
    damaged: HashMap<PageRef, Nanos>,
    /// In a cell, because readers have only shared access.
    suspects: RefCell<Vec<Suspect>>,
    page_read_errors: u64,
    wrong_pages: u64,
    /// The growth in flight.
    grow: Option<OpId>,
    grow_refused_at: Option<Nanos>,
    /// The longest run of blocks that a write did not find since the last growth ended.
    run_wanted: u64,
    /// A write did not find its run since the last checkpoint began. The next checkpoint may free one.
    run_refused: bool,
    /// The hole punch in flight.
    punch: Option<OpId>,
    /// While a file that lacked its reserves when it was opened has not regained them: the most free blocks that it
    /// has had. It is 0 until they are first counted.
    pub(super) scarce_blocks: Option<u64>,
    /// The checkpoint whose wide leaves were counted, and when.
    wide_leaves_counted: Option<(u64, Nanos)>,
    pub(super) lock_scan: super::lock_scan::LockScan,
    pub(super) packing: Packing,
}

impl PageStore {
    pub(super) fn new(shard: ShardId, cache: PageCache, space: SpaceMap) -> PageStore {
        PageStore {
            shard,
            cache,
            space,
            loaded: Vec::new(),
            unread: Vec::new(),
            requests_first_until: None,
            bulk_reads: BulkReads::default(),
            damaged: HashMap::new(),
            suspects: RefCell::default(),
            page_read_errors: 0,
            wrong_pages: 0,
            grow: None,
            grow_refused_at: None,
            run_wanted: 0,
            run_refused: false,
            punch: None,
            scarce_blocks: Some(0),
            wide_leaves_counted: None,
            lock_scan: Default::default(),
            packing: Packing::default(),
        }
    }

    /// Writes the current version of pages from now on.
    pub fn allow_version_2(&mut self) {
        self.cache.raise_page_version(PageVersion::V2);
    }

    /// The same for version 3.
    pub fn allow_version_3(&mut self) {
        self.cache.raise_page_version(PageVersion::V3);
    }

    /// The same for version 4.
    pub fn allow_version_4(&mut self) {
        self.cache.raise_page_version(PageVersion::V4);
    }

    /// The same for version 5, which has packed items.
    pub fn allow_version_5(&mut self) {
        self.cache.raise_page_version(PageVersion::V5);
    }

    /// Lets a new merge pack the items of a replica of `replica_bytes`, if that is allowed.
    pub(super) fn begin_packing(
        &self,
        merge: &mut Merge,
        replica: &ReplicaDictionaries,
        replica_bytes: u64,
    ) {
        if self.cache.page_version() >= PageVersion::V5 {
            self.packing.begin(&mut merge.packer, replica, replica_bytes, self.is_disk_full());
        }
    }

    /// The dictionaries of all the shard's replicas.
    #[must_use]
    pub fn dictionaries(&self) -> &Dictionaries {
        &self.packing.dictionaries
    }

    /// An entry's plain item: in its page, or decoded into `buffer`. The error is an absent extent, or [`UNDECODABLE`].
    #[inline]
    pub(super) fn item<'a>(
        &'a self,
        key: &[u8],
        value: Value<'a>,
        buffer: &'a mut Vec<u8>,
    ) -> Result<&'a [u8], PageRef> {
        let stored = value.stored(|extent| self.cache.get(extent))?;
        self.dictionaries().plain(key, stored, buffer).map_err(|_| UNDECODABLE)
    }

    /// Updates the space map's count of wide leaves after each checkpoint, and during writes for installed snapshots.
    pub(super) fn count_wide_leaves(
        &mut self,
        checkpoint: u64,
        now: Nanos,
        groups: &Groups,
        memtable: &super::Memtable,
    ) {
        let is_recent = |(number, at)| {
            number == checkpoint && (!self.space.has_wide_writes() || now.since(at) < RECOUNT_NANOS)
        };
        if self.cache.page_version() > PageVersion::V1
            && !self.wide_leaves_counted.is_some_and(is_recent)
        {
            self.wide_leaves_counted = Some((checkpoint, now));
            let counts = groups.iter().map(|(_, group)| group.tree.wide_leaves_max());
            let entries = memtable.overlay().active_entries() + memtable.unapplied_entries();
            self.space.set_wide_leaves(counts, entries as u64);
        }
    }

    /// Call it when a request that does not itself wait for the merge reads a page. A submitted read cannot be
    /// overtaken, so merges keep few reads in flight for a while.
    pub fn put_requests_first(&mut self, now: Nanos) {
        self.requests_first_until = Some(now + REQUESTS_FIRST_NANOS);
    }

    /// Advances a merge by up to `budget` units of work.
    pub(super) fn step_merge(
        &mut self,
        merge: &mut Merge,
        input: &mut impl MergeInput,
        budget: usize,
    ) -> MergeStep {
        merge.yield_to_requests(self.requests_first_until.is_some());
        merge.step(input, &mut self.cache, &mut self.space, budget)
    }

    /// Releases the pages of an unfinished merge.
    pub(super) fn abandon_merge(&mut self, merge: &mut Merge) {
        merge.abandon(&mut self.cache, &mut self.space);
    }

    pub(super) fn forget_suspects(&mut self, group: GroupOrdinal) {
        self.suspects.get_mut().retain(|suspect| suspect.group != group);
    }

    pub(super) fn clear_run_refused(&mut self) {
        self.run_refused = false;
    }

    pub(super) fn is_growing(&self) -> bool {
        self.grow.is_some()
    }

    pub(super) fn owns_growth(&self, op: OpId) -> bool {
        self.grow == Some(op)
    }

    pub(super) fn is_punching(&self) -> bool {
        self.punch.is_some()
    }

    /// Ends the hole punch if `op` is that operation, and returns whether it is.
    pub(super) fn finish_punch(&mut self, op: OpId) -> bool {
        self.punch.take_if(|punch| *punch == op).is_some()
    }

    /// Takes the page cache's memory from the system now, before the service begins.
    pub fn populate_memory(&mut self) {
        self.cache.populate();
    }

    /// See [`Store::fetch`](crate::store::Store::fetch).
    pub(super) fn fetch(&mut self, page: PageRef, disk: &mut DiskQueue) -> PageId {
        let op = disk.next_op();
        match self.cache.begin_read(&page, op) {
            ReadStart::Started(op) => disk.push(op),
            ReadStart::InFlight(op) => self.bulk_reads.expedite(op, disk),
            ReadStart::Cached => self.loaded.push(PageId(page.id)),
            ReadStart::Full => self.unread.push(page),
        }
        PageId(page.id)
    }

    /// See [`LongReads::fetch_in_bulk`](crate::store::LongReads::fetch_in_bulk).
    pub(super) fn fetch_in_bulk(&mut self, page: PageRef, disk: &mut DiskQueue) -> PageId {
        self.prefetch_in_bulk(page, disk);
        match self.cache.expects(&page) && !self.cache.contains(&page) {
            true => PageId(page.id),
            false => self.fetch(page, disk),
        }
    }

    /// Like [`PageStore::prefetch`], as a [bulk read](super::bulk_reads).
    pub(super) fn prefetch_in_bulk(&mut self, page: PageRef, disk: &mut DiskQueue) {
        if self.is_unreadable(page) {
            return;
        }
        let op = disk.next_op();
        if let ReadStart::Started(read) = self.cache.begin_read(&page, op) {
            self.bulk_reads.hold(op, read);
        }
    }

    /// Starts to read a page if a cache frame is free and the page is not unreadable.
    pub(super) fn prefetch(&mut self, page: PageRef, disk: &mut DiskQueue) {
        if self.is_unreadable(page) {
            return;
        }
        let op = disk.next_op();
        if let ReadStart::Started(op) = self.cache.begin_read(&page, op) {
            disk.push(op);
        }
    }

    /// Starts the reads that found no free frame earlier.
    pub(super) fn fetch_deferred(&mut self, disk: &mut DiskQueue) {
        for page in std::mem::take(&mut self.unread) {
            self.fetch(page, disk);
        }
    }

    pub(super) fn read_done(&mut self, done: DiskDone, now: Nanos) {
        let page = self.cache.page_of_read(done.op);
        self.bulk_reads.read_done(done.op);
        if let Err(error) = self.cache.finish_read(done) {
            self.page_read_errors += 1;
            self.wrong_pages += u64::from(!matches!(error, ReadError::Disk { .. }));
            tracing::warn!("shard {}: {error}", self.shard);
            self.damaged.insert(page, now + READ_RETRY_NANOS);
            self.failed_again(page);
        }
        self.loaded.push(PageId(page.id));
    }

    /// Appends the pages whose reads have succeeded or failed to `pages`.
    #[inline]
    pub fn take_loaded(&mut self, pages: &mut Vec<PageId>) {
        super::move_all(&mut self.loaded, pages);
    }

    /// The item that a lookup of `key` has found. A packed one is decoded into `buffer`.
    #[inline]
    pub(super) fn resolve<'s>(
        &'s self,
        (group, key): (GroupOrdinal, &[u8]),
        lookup: Lookup<'s>,
        buffer: &'s mut Vec<u8>,
        groups: &Groups,
    ) -> Read<'s> {
        let item = match lookup {
            Lookup::Found(item) => return Read::Item(item),
            Lookup::Absent => return Read::Absent,
            Lookup::FoundPacked(packed) => self.item(key, Value::Packed(packed), buffer),
            Lookup::FoundOverflow(extent) => self.item(key, Value::Overflow(extent), buffer),
            Lookup::Missing(page) => Err(page),
        };
        item.map_or_else(|page| self.without_page(group, page, groups), Read::Item)
    }

    /// The result of a read that lacks a page.
    pub(super) fn without_page(
        &self,
        group: GroupOrdinal,
        missing: PageRef,
        groups: &Groups,
    ) -> Read<'static> {
        if self.is_unreadable(missing) {
            self.suspect(group, missing, groups);
            return Read::Damaged;
        }
        Read::Wait(missing)
    }

    /// The extent in which the group's tree stores the key's value, and that value, if it is cached.
    #[must_use]
    pub fn cached_extent<'a>(
        &'a self,
        group: GroupOrdinal,
        key: &[u8],
        buffer: &'a mut Vec<u8>,
        groups: &Groups,
    ) -> Option<(PageRef, &'a [u8])> {
        let Lookup::FoundOverflow(extent) = walk::lookup(&self.cache, &groups.get(group).tree, key)
        else {
            return None;
        };
        Some((extent.page, self.item(key, Value::Overflow(extent), buffer).ok()?))
    }

    /// The keys that a write of `key` probably rewrites anyway, and whose values in the group's tree are `wanted`. The
    /// overlay may have newer values.
    pub fn keys_near(
        &self,
        group: GroupOrdinal,
        key: &[u8],
        groups: &Groups,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<Vec<u8>> {
        let mut keys = walk::keys_near(&self.cache, &groups.get(group).tree, key, wanted);
        // The leaf may also have reserved rows, and after a split the other half's items.
        let (first, end) = groups.borders(group);
        keys.retain(|key| first <= &key[..] && end.is_none_or(|end| &key[..] < end));
        keys
    }

    /// Reads that succeeded but returned other bytes than the requested page.
    #[must_use]
    pub fn wrong_pages(&self) -> u64 {
        self.wrong_pages
    }

    /// Whether the page's last read failed, and its retry is not due yet.
    pub(super) fn is_unreadable(&self, page: PageRef) -> bool {
        page == UNDECODABLE || self.retry_at(page).is_some()
    }

    /// When an unreadable page may be read again.
    pub(super) fn retry_at(&self, page: PageRef) -> Option<Nanos> {
        if self.damaged.is_empty() { None } else { self.damaged.get(&page).copied() }
    }

    /// Allows retries of the unreadable pages whose pause has ended.
    pub(super) fn expire_failures(&mut self, now: Nanos) {
        if !self.damaged.is_empty() {
            self.damaged.retain(|_, until| now < *until);
        }
    }

    /// Schedules a second read of a group's unreadable page, if the result could lead to a repair.
    pub(super) fn suspect(&self, group: GroupOrdinal, page: PageRef, groups: &Groups) {
        let state = groups.get(group);
        let member = state.member.as_deref();
        let is_told =
            |m: &MemberState| !(state.dropped || m.stopped) && (!m.is_sole() || m.is_unneeded);
        if !member.is_some_and(is_told) && !groups.is_orphan(group) {
            return;
        }
        let mut suspects = self.suspects.borrow_mut();
        let known = suspects.iter().any(|known| (known.group, known.page) == (group, page));
        if !known && suspects.len() < SUSPECTS_MAX {
            // A second read would give the same bytes.
            suspects.push(Suspect { group, page, confirmed: page == UNDECODABLE });
        }
    }

    /// Confirms the page as corrupt if it was a suspect already.
    pub(super) fn failed_again(&mut self, page: PageRef) {
        let suspects = self.suspects.get_mut().iter_mut();
        suspects.filter(|suspect| suspect.page == page).for_each(|s| s.confirmed = true);
    }

    /// Reads the suspect pages again, and returns those that have failed twice.
    pub(super) fn recheck_suspects(
        &mut self,
        work: &mut Work,
        disk: &mut DiskQueue,
    ) -> Vec<(GroupOrdinal, PageRef)> {
        let mut corrupt = Vec::new();
        if self.suspects.get_mut().is_empty() {
            return corrupt;
        }
        let mut suspects = std::mem::take(self.suspects.get_mut());
        suspects.retain(|suspect| {
            let Suspect { group, page, confirmed } = *suspect;
            if confirmed {
                corrupt.push((group, page));
                return false;
            }
            if let Some(until) = self.retry_at(page) {
                work.wake_by(until);
                return true;
            }
            let missing = !self.cache.contains(&page);
            if missing {
                self.fetch(page, disk);
            }
            missing
        });
        self.suspects.get_mut().append(&mut suspects);
        corrupt
    }

    /// Reserves the contiguous blocks that an admitted entry's merge needs. If there is no such run, the file
    /// grows by one. On a full disk Puts are rejected, and a checkpoint may free a run.
    pub(super) fn set_aside(&mut self, runs: Runs, claim: Claim) -> Result<(), Refused> {
        if runs.is_none() || self.space.set_aside_for(runs, claim) {
            return Ok(());
        }
        Err(self.lack_run(runs.longest(), claim))
    }

    /// The claim of a write of this key. A follower recognizes a commit by its lock.
    #[inline]
    pub(super) fn claim_for(
        &self,
        group: GroupOrdinal,
        key: &[u8],
        claim: Claim,
        groups: &Groups,
    ) -> Claim {
        let is_commit = claim == Claim::Replication
            && self.is_disk_full()
            && self.space.may_be_locked(groups.id(group), key);
        if is_commit { Claim::Commit } else { claim }
    }

    /// Has the file grow by a run that an entry needs, and returns the entry's error.
    pub(super) fn lack_run(&mut self, blocks: u64, claim: Claim) -> Refused {
        self.run_wanted = self.run_wanted.max(blocks);
        self.run_refused = true;
        self.no_space(claim, claim > Claim::Growth && self.space.may_regain_runs())
    }

    /// For simulations: [occupies](SpaceMap::occupy) blocks as if the file had been opened so. Returns the blocks that
    /// are occupied in all.
    pub fn occupy(&mut self, count: u64, stride: u64) -> u64 {
        if count > 0 {
            self.space.occupy(count, stride);
            self.scarce_blocks = Some(0);
        }
        self.space.borrowed_blocks()
    }

    /// Changes when an entry uses the reserve of contiguous blocks.
    #[must_use]
    pub fn long_run_blocks(&self) -> u64 {
        self.space.long_run_blocks()
    }

    /// See [`SpaceMap::run_blocks_max`]. If there is a limit, the file tries to grow.
    pub fn measure_runs(&mut self) -> Option<u16> {
        let blocks_max = self.space.run_blocks_max()?;
        self.run_wanted = self.run_wanted.max(u64::from(blocks_max) + 1);
        Some(blocks_max)
    }

    /// The entry waits if the file may still grow, or if it `will_fit` after checkpoints.
    pub(super) fn no_space(&self, claim: Claim, will_fit: bool) -> Refused {
        if self.is_disk_full() && claim < Claim::Release && !will_fit {
            let free_bytes = self.space.free_blocks() * BLOCK_BYTES as u64;
            Refused::DiskFull { free_bytes }
        } else {
            Refused::Overloaded
        }
    }

    /// Whether the file system refused to let the pages file grow.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.grow_refused_at.is_some()
    }

    /// Whether the file still tries to grow, and cannot. Small entries may fit nevertheless.
    #[must_use]
    pub fn is_short_of_space(&self, now: Nanos) -> bool {
        self.grow_refused_at.is_some_and(|at| now.since(at) < 3 * GROW_RETRY_NANOS)
    }

    /// Grows the file by at least `run` contiguous blocks, and by `blocks` if possible.
    pub(super) fn grow(
        &mut self,
        run: u64,
        blocks: u64,
        now: Nanos,
        work: &mut Work,
        disk: &mut DiskQueue,
    ) {
        if let Some(refused_at) = self.grow_refused_at {
            let again_at = refused_at + GROW_RETRY_NANOS;
            if now < again_at {
                return work.wake_by(again_at);
            }
        }
        if self.grow.is_none() && !self.is_punching() {
            let op = disk.next_op();
            if let Some(grow) = self.space.grow(run, blocks, op) {
                self.grow = Some(op);
                disk.push(grow);
            }
        }
    }

    /// Takes the result of a growth. A refused growth is retried in smaller steps in later turns.
    pub(super) fn growth_done(&mut self, result: Result<(), DiskError>, now: Nanos) {
        self.grow = None;
        match self.space.grown(result) {
            Ok(false) => return,
            Ok(true) => self.grow_refused_at = None,
            Err(_) => self.grow_refused_at = Some(now),
        }
        self.run_wanted = 0;
    }

    /// Starts to punch the next hole. Returns false if none is left.
    pub(super) fn start_punch(&mut self, disk: &mut DiskQueue) -> bool {
        let Some(blocks) = self.space.take_unpunched() else { return false };
        let (op, offset_bytes) = (disk.next_op(), blocks.start * BLOCK_BYTES as u64);
        let bytes = (blocks.count() * BLOCK_BYTES) as u32;
        self.punch = Some(op);
        disk.push(DiskOp::Punch { op, file: ShardFile::Pages, offset_bytes, bytes });
        true
    }

    /// Fills in its part of the statistics.
    pub(super) fn add_stats(&self, stats: &mut StoreStats) {
        stats.cache = self.cache.stats();
        stats.page_bytes = BLOCK_BYTES as u64;
        stats.pages_file_bytes = self.space.file_blocks() * BLOCK_BYTES as u64;
        stats.pages_returned_bytes = self.space.hole_blocks() * BLOCK_BYTES as u64;
        stats.pages_free_blocks = self.space.free_blocks();
        stats.pages_live_blocks = self.space.live_blocks();
        stats.page_read_errors = self.page_read_errors;
    }

    pub(super) fn cache(&self) -> &PageCache {
        &self.cache
    }

    pub(super) fn cache_mut(&mut self) -> &mut PageCache {
        &mut self.cache
    }

    pub(super) fn space(&self) -> &SpaceMap {
        &self.space
    }

    pub(super) fn space_mut(&mut self) -> &mut SpaceMap {
        &mut self.space
    }

    pub(super) fn run_wanted(&self) -> u64 {
        self.run_wanted
    }

    pub(super) fn run_refused(&self) -> bool {
        self.run_refused
    }
}
