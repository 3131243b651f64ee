//! Recovery: opens a shard's storage from its superblock, space map, catalog and WAL.
//!
//! ```text
//!   superblocks ─► newest valid ─► space map ─► catalog: every group with its tree's root
//!                      │
//!                      └► checkpoint_lsn ─► WAL scan ─► entries into the overlay ─► LogWriter
//! ```
//!
//! Recovery reads no trees, so one pass over the WAL bounds its duration. It applies the entries that the WAL
//! records as chosen, and all entries of groups without a member (before format 4). It skips slots that a tree
//! already contains.
//!
//! If a needed range of the WAL is corrupt, a shard with a single-member group does not open. A shard whose
//! groups all have peers keeps what it has replayed, and abandons the WAL and its members, which are then
//! replaced ([`super::repair`]).
//!
//! Recovery runs before the shard serves, with blocking I/O through [`BlockingDisk`].

mod error;
mod members;
mod migrate;
mod salvage;
mod startup;

use std::collections::VecDeque;

use forebay_core::entry::{Entry, Write};
use forebay_core::ids::Lsn;
use forebay_core::planted::{self, Bug};
use forebay_core::plural::counted;
use forebay_core::retry::RecentWrites;
use forebay_core::time::Nanos;

use super::catalog::{CatalogEntry, catalog_group, dictionary_row, dropped_subtree};
use super::checkpoint::{RESERVE_BLOCKS, compound_blocks};
use super::disk_queue::{DiskQueue, ops};
use super::groups::GroupState;
use super::mark_writer::forgotten;
use super::memtable::StagedEntries;
use super::packing::{Packing, UNDECODABLE};
use super::{
    CatchUp, Checkpointer, Compactor, Groups, HolePuncher, MarkWriter, Memtable, PageStore, Repair,
    Reports, Scrubber, SnapshotReceiver, SnapshotSender, Store, StoreConfig, StoredDictionaries,
    Wal, WalReader,
};
use crate::block::{BLOCK_BYTES, BlockBuf, DiskDone, DiskError, DiskOp, OpId, ShardFile};
use crate::cache::{PageCache, ReadStart};
use crate::log::{
    KnownBy, LogPoint, LogRecord, LogScan, LogWriter, RecordKind, RecoveredLog, ScanError,
    ScanStart, ScanStep,
};
use crate::marks::{FileIds, Marks, Seen};
use crate::overlay::{Overlay, OverlayConfig};
use crate::space::{Runs, SpaceMap, SpaceRoot};
use crate::superblock::{self, Chosen, LogGeometry, Superblock, SuperblockError};
use crate::tree::pack::Stored;
use crate::tree::walk::{Cursor, Direction, Step};
use crate::tree::{Subtree, TreeRef};

pub use error::OpenError;
pub use salvage::{NewIdentity, PagesProgress, Salvage, SalvagedGroup};

/// A disk that executes one operation at a time.
pub trait BlockingDisk {
    /// Executes `op` and returns its completion.
    fn carry_out(&mut self, op: DiskOp) -> DiskDone;

    /// Identifies the shard's files. The default is "unknown".
    fn file_ids(&self) -> FileIds {
        FileIds::default()
    }
}

/// One item may take this part of the page cache, because its extent, its path and a merge's pages must fit
/// together.
const CACHE_SHARE: usize = 4;

/// How far recovery is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecoveryProgress {
    /// Log bytes read.
    pub done_bytes: u64,
    /// Log bytes to read.
    pub total_bytes: u64,
    /// Entries applied.
    pub entries: u64,
}

/// A store that is ready to serve.
#[derive(Debug)]
pub struct Opened {
    /// The store.
    pub store: Store,
    /// Something that the operator should know.
    pub warning: Option<String>,
}

/// A recovery raises the WAL's incarnation by a random step up to this, so that peers can distinguish starts
/// from copies of one directory.
pub const INCARNATION_STEP_MAX: u64 = 1 << 36;

/// What a node with several drives knows of a shard, whatever has happened to the shard's own drive.
#[derive(Clone, Copy, Debug, Default)]
pub struct Past {
    /// The shard's latest incarnation; 0 if it has never run.
    pub incarnation: u64,
    /// See [`Store::is_driveless`].
    pub is_driveless: bool,
}

/// Opens the storage of the shard that `config.log` names, and formats it if it is new. `buffers` are the
/// WAL's, in the configured number and size. The shell draws `incarnation_step` from 1 to
/// [`INCARNATION_STEP_MAX`].
///
/// # Errors
/// See [`OpenError`]; nothing that was acknowledged was changed.
pub fn open(
    config: StoreConfig,
    node_id: u128,
    buffers: Vec<BlockBuf>,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
    incarnation_step: u64,
    progress: &mut dyn FnMut(RecoveryProgress),
) -> Result<Opened, OpenError> {
    open_after(config, (node_id, Past::default()), buffers, disk, now, incarnation_step, progress)
}

/// Like [`open`]. If the shard has a past, blank files mean that it has lost its members (**Rule (identity)**).
///
/// # Errors
/// See [`OpenError`].
pub fn open_after(
    config: StoreConfig,
    (node_id, past): (u128, Past),
    buffers: Vec<BlockBuf>,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
    incarnation_step: u64,
    progress: &mut dyn FnMut(RecoveryProgress),
) -> Result<Opened, OpenError> {
    assert!((1..=INCARNATION_STEP_MAX).contains(&incarnation_step));
    let blocks = [read_block(disk, 0)?, read_block(disk, 1)?];
    let chosen = match superblock::choose([&blocks[0], &blocks[1]], config.log.shard) {
        Ok(chosen) => Some(chosen),
        Err(SuperblockError::Blank { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    // After a process crash, these blocks may be only in the device's volatile cache. Recovery builds on them,
    // so flush them.
    disk.carry_out(DiskOp::Flush { op: OpId(0), file: ShardFile::Pages }).result?;
    let mark_writer = MarkWriter::read(&config.log, config.log_has_reach, disk);
    let marked = (mark_writer.seen(), mark_writer.marks().reach);
    let mut opening = Opening::new(config, node_id, chosen.as_ref(), disk)?;
    let Marks { peers, forgotten: told, .. } = mark_writer.marks();
    opening.has_heard_others = !peers.is_empty() || told.is_some();
    let mut lost = None;
    let replayed = match (opening.replay(marked, disk, progress), mark_writer.marks().forgotten) {
        (Ok(recovered), Some(seen)) if opening.has_members() => {
            Err(ScanError::from(forgotten(&recovered, seen)).into())
        }
        (replayed, _) => replayed,
    };
    let mut recovered = match replayed {
        Err(OpenError::Log(ScanError::Damage(damage))) if opening.has_peers() => {
            if planted::has(Bug::KeepOnlyCheckpoint) {
                opening = Opening::new(config, node_id, chosen.as_ref(), disk)?;
            }
            lost = Some(damage);
            opening.lose_log(&damage)
        }
        Err(OpenError::Log(ScanError::Damage(damage)))
            if damage.known_by != KnownBy::Log && !opening.has_members() =>
        {
            return Err(OpenError::EndLost { shard: config.log.shard, damage });
        }
        other => other?,
    };
    // A driveless shard takes the least step, so that a start from its drive passes it even without knowing of it.
    let step = if past.is_driveless { 1 } else { incarnation_step };
    recovered.point.incarnation = recovered.point.incarnation.max(past.incarnation + 1) + step - 1;
    let is_emptied = chosen.is_none() && (past.incarnation > 0 || past.is_driveless);
    opening.superblock.logs_lost += u64::from(is_emptied);
    if chosen.is_none() && (recovered.chain_bytes > 0 || recovered.cut.is_some()) {
        return Err(OpenError::SuperblocksLost { log_bytes: recovered.chain_bytes });
    }
    let mut warning = chosen.as_ref().and_then(|chosen| chosen.damage).map(|damage| {
        format!(
            "{damage}; recovery uses the other superblock; this is expected after a crash during a \
         checkpoint"
        )
    });
    // Batches that an earlier recovery cut may still be there, and need no warning.
    if let Some(cut) = recovered.cut.filter(|cut| cut.batches > cut.stale_batches) {
        let words = format!(
            "cut {} beyond the log's end ({})",
            counted(cut.batches - cut.stale_batches, "unacknowledged batch"),
            cut.bad
        );
        warning = Some(warning.map_or(words.clone(), |first| format!("{first}; {words}")));
    }
    if opening.history_lost {
        let words = "WAL batches before the checkpoint are corrupt: members of replicated groups fetch those entries \
         from their peers";
        warning = Some(warning.map_or(words.to_owned(), |first| format!("{first}; {words}")));
    }
    if let Some(damage) = lost {
        let words = format!(
            "{damage}; Paxos promises may be lost, so this shard replaces its {} with new \
             members, which keep the readable data and fetch the rest. Check the device",
            counted(opening.members, "member")
        );
        warning = Some(warning.map_or(words.clone(), |first| format!("{first}; {words}")));
    }
    opening.set_aside(disk);
    let mut store = opening.into_store(&recovered, mark_writer, buffers, now);
    store.catch_up.list_behind(&store.groups);
    store.is_new = chosen.is_none() && !is_emptied;
    store.is_driveless = past.is_driveless;
    if lost.is_some() {
        // The old members are gone, so it no longer matters whether the directory is a copy.
        store.marks.accept_files();
    }
    let begun = store.marks.begin_incarnation(&recovered, disk, now, &store.groups, &mut store.wal);
    begun.map_err(OpenError::Marks)?;
    if chosen.is_none() {
        store.format(disk, now)?;
    } else {
        if lost.is_some() {
            startup::checkpoint_log_loss(&mut store, disk, now)?;
        }
        store.mark_opening(disk)?;
    }
    store.log_births();
    Ok(Opened { store, warning })
}

fn read_block(disk: &mut dyn BlockingDisk, block: u64) -> Result<BlockBuf, DiskError> {
    let done = disk.carry_out(DiskOp::Read {
        op: OpId(0),
        file: ShardFile::Pages,
        offset_bytes: block * BLOCK_BYTES as u64,
        buf: BlockBuf::zeroed(1),
    });
    done.result?;
    Ok(done.buf.expect("a read brings its buffer back"))
}

fn root_of(superblock: &Superblock) -> SpaceRoot {
    SpaceRoot {
        checkpoint: superblock.checkpoint,
        file_blocks: superblock.file_blocks,
        digest: superblock.space_digest,
    }
}

/// The state that recovery builds up, which becomes the [`Store`].
struct Opening {
    config: StoreConfig,
    node_id: u128,
    superblock: Superblock,
    trim_lsn: Lsn,
    groups: Groups,
    /// What the catalog lists of dropped trees.
    dropped: Vec<Subtree>,
    members: usize,
    members_without_entries: u64,
    staged: StagedEntries,
    recent: RecentWrites,
    /// Damaged batches before the checkpoint's point.
    history_lost: bool,
    /// The marks remember other shards of a cluster.
    has_heard_others: bool,
    cache: PageCache,
    space: SpaceMap,
    packing: Packing,
    overlay: Overlay,
    /// The contiguous blocks that the replayed entries need for their merge.
    runs: Vec<Runs>,
}

impl Opening {
    fn new(
        config: StoreConfig,
        node_id: u128,
        chosen: Option<&Chosen>,
        disk: &mut dyn BlockingDisk,
    ) -> Result<Opening, OpenError> {
        let shard = config.log.shard;
        let cache = PageCache::new(shard, config.cache_bytes).map_err(OpenError::Cache)?;
        let overlay = Overlay::new(OverlayConfig::new(config.overlay_generation_bytes));
        let mut opening = Opening {
            config,
            node_id,
            superblock: blank(&config, node_id),
            trim_lsn: Lsn(0),
            groups: Groups::default(),
            dropped: Vec::new(),
            members: 0,
            members_without_entries: 0,
            staged: StagedEntries::default(),
            // By default, that is a 64th of the shard's memory.
            recent: RecentWrites::new(config.overlay_generation_bytes / 8),
            history_lost: false,
            has_heard_others: false,
            cache,
            space: SpaceMap::new(shard),
            packing: Packing::default(),
            overlay,
            runs: Vec::new(),
        };
        let Some(Chosen { superblock, older, .. }) = chosen else {
            opening.space.keep_reserve(RESERVE_BLOCKS);
            return Ok(opening);
        };
        check(&config, node_id, superblock)?;
        // Check the file's length before allocating a space map for it.
        let file_blocks = superblock.file_blocks;
        if let Some(last) = file_blocks.checked_sub(1) {
            let read = read_block(disk, last);
            read.map_err(|error| OpenError::PagesLength { file_blocks, error })?;
        }
        let older_root = older.as_ref().map(root_of);
        opening.space =
            SpaceMap::load(shard, &root_of(superblock), older_root.as_ref(), |block| {
                read_block(disk, block).ok()
            })?;
        // The older superblock does not count if its WAL was abandoned, or was another node's.
        let older = older.filter(|older| {
            (older.logs_lost, older.node) == (superblock.logs_lost, superblock.node)
        });
        opening.trim_lsn = older.unwrap_or(*superblock).history_start();
        opening.superblock = *superblock;
        opening.load_catalog(disk)?;
        Ok(opening)
    }

    fn load_catalog(&mut self, disk: &mut dyn BlockingDisk) -> Result<(), OpenError> {
        let catalog = self.superblock.catalog;
        let mut cursor = Cursor::new(&[], None, Direction::Forward);
        let (mut dictionaries, mut unreadable) = (StoredDictionaries::default(), None);
        loop {
            let (key, value) = match cursor.next(&self.cache, &catalog) {
                Step::End => break,
                Step::Missing(page) => {
                    read_page(&mut self.cache, page, disk)?;
                    continue;
                }
                Step::Entry { key, value, .. } => (key, value),
            };
            let value = match value.stored(|extent| self.cache.get(extent)) {
                Ok(Stored::Plain(value)) => value,
                Ok(Stored::Packed(_)) => return Err(OpenError::CatalogEntry),
                Err(extent) if unreadable == Some(extent) => &[],
                Err(extent) => {
                    let key = key.to_vec();
                    match read_page(&mut self.cache, extent, disk) {
                        Err(error) if dictionary_row(&key).is_some() => {
                            let shard = self.config.log.shard;
                            tracing::warn!(
                                "shard {shard}: a copy of a dictionary is corrupt: {error}"
                            );
                            unreadable = Some(extent);
                        }
                        read => read?,
                    }
                    cursor.set(&key, None, Direction::Forward);
                    continue;
                }
            };
            if let Some(root) = dropped_subtree(key, value) {
                self.dropped.push(root);
            } else if !dictionaries.add(key, value) {
                let entry = catalog_group(key).zip(CatalogEntry::decode(value));
                let (group, entry) = entry.ok_or(OpenError::CatalogEntry)?;
                self.groups.insert(group, GroupState::from_catalog(group, entry));
            }
        }
        for (_, state) in self.groups.iter_mut() {
            if let Some(own) = dictionaries.of(state.id) {
                state.dictionaries = own.resume(state.tree.totals().bytes);
            }
        }
        self.packing = dictionaries.into_packing();
        for (_, state) in self.groups.iter_mut() {
            state.changed |= self.packing.lacks_copy(&state.dictionaries);
        }
        Ok(())
    }

    fn replay(
        &mut self,
        (marked, reach): (Seen, Option<Lsn>),
        disk: &mut dyn BlockingDisk,
        progress: &mut dyn FnMut(RecoveryProgress),
    ) -> Result<RecoveredLog, OpenError> {
        let start = ScanStart {
            point: self.superblock.log_start,
            durable_lsn: self.superblock.durable_lsn,
            marked,
            reach,
        };
        let config = self.config.log;
        let mut scan = LogScan::new(config, start, ops::LOG);
        // The replay must fit what was in memory before the crash: both generations and the entries in flight.
        self.overlay.set_generation_bytes_max(2 * config.capacity_bytes() as usize);
        self.replay_history(disk)?;
        let mut queue: VecDeque<DiskOp> = VecDeque::new();
        let mut begun = Vec::new();
        let mut applied = 0;
        let mut failed = None;
        loop {
            let step = scan.advance(&mut begun, |batch, record| {
                if failed.is_none() {
                    match self.replay_record(&record, batch) {
                        Ok(true) => applied += 1,
                        Ok(false) => {}
                        Err(error) => failed = Some(error),
                    }
                }
            })?;
            if let Some(error) = failed {
                return Err(error);
            }
            let at = scan.progress();
            progress(RecoveryProgress {
                done_bytes: at.bytes_scanned,
                total_bytes: at.bytes_total,
                entries: applied,
            });
            match step {
                ScanStep::Finished(recovered) => {
                    self.finish_members()?;
                    self.overlay.set_generation_bytes_max(self.config.overlay_generation_bytes);
                    return Ok(recovered);
                }
                ScanStep::Waiting => {
                    queue.extend(begun.drain(..));
                    let op = queue.pop_front().expect("a waiting scan has operations in flight");
                    scan.done(disk.carry_out(op));
                }
            }
        }
    }

    /// Applies a record that the checkpoint does not contain; false if there was nothing to apply.
    fn replay_record(&mut self, record: &LogRecord<'_>, batch: Lsn) -> Result<bool, OpenError> {
        let header = record.header;
        let known = self.groups.find(header.group);
        if known.is_some_and(|group| self.groups.get(group).member.is_some())
            && header.kind != RecordKind::GROUP_DROP
        {
            return self.replay_member(record, batch);
        }
        match header.kind {
            RecordKind::GROUP_CREATE | RecordKind::PUT | RecordKind::DELETE => {
                return self.replay_memberless(record);
            }
            RecordKind::GROUP_DROP => {
                let Some(group) = known else { return Ok(false) };
                self.groups.drop_entries(group, &mut self.overlay);
                self.drop_replayed(group);
                let state = self.groups.get_mut(group);
                state.dropped = true;
                state.drop_chosen = true;
                state.changed = true;
            }
            RecordKind::DIGEST_MARK => return Ok(false),
            RecordKind::NO_OP
            | RecordKind::CONFIGURATION
            | RecordKind::PROMISE
            | RecordKind::BASE
            | RecordKind::CHOSEN
            | RecordKind::SPLIT
            | RecordKind::COMPOUND
            | RecordKind::QUEUED
            | RecordKind::WITH_RETRY_RECORD
            | RecordKind::BIRTH
            | RecordKind::MEMBER_CREATE => return self.replay_member(record, batch),
            _ => return Err(undecodable(record)),
        }
        Ok(true)
    }

    /// Reserves the replayed entries' runs again, longest first. The file may have grown since the superblock,
    /// in which case growing costs no space. The merge allocates any run that is not available now.
    fn set_aside(&mut self, disk: &mut dyn BlockingDisk) {
        self.runs.sort_unstable();
        let mut refused = u64::MAX;
        while let Some(runs) = self.runs.pop() {
            while !self.space.set_aside(runs, true) && runs.longest() < refused {
                let grow = self.space.grow(runs.longest(), runs.blocks(), OpId(0));
                let grow = grow.expect("one growth at a time");
                if self.space.grown(disk.carry_out(grow).result).is_err() {
                    refused = runs.longest();
                }
            }
        }
        self.set_aside_staged();
        self.space.keep_reserve(RESERVE_BLOCKS);
    }

    fn into_store(
        mut self,
        recovered: &RecoveredLog,
        marks: MarkWriter,
        buffers: Vec<BlockBuf>,
        now: Nanos,
    ) -> Store {
        let entry_bytes_max = (self.config.log.record_bytes_max as usize - 2)
            .min(OverlayConfig::new(self.config.overlay_generation_bytes).entry_bytes_max())
            .min(self.cache.blocks() / CACHE_SHARE * BLOCK_BYTES);
        self.space.keep_long_run(compound_blocks(entry_bytes_max) as u16);
        let (config, mut groups) = (self.config, self.groups);
        let (shard, generation_bytes) = (config.log.shard, config.overlay_generation_bytes);
        groups.finish_recovery(self.members, self.members_without_entries);
        let log = LogWriter::new(self.config.log, recovered, self.trim_lsn, ops::LOG, buffers);
        let mut pages = PageStore::new(shard, self.cache, self.space);
        pages.packing = self.packing;
        pages.packing.configure(config.pack_from_bytes, config.cache_bytes);
        for (group, state) in groups.iter().filter(|(_, state)| state.dictionaries.is_corrupt) {
            let id = state.id;
            tracing::error!(
                group = id.0,
                "shard {shard}: both copies of a dictionary of group {id} are corrupt, so its packed items \
                 cannot be read here"
            );
            pages.suspect(group, UNDECODABLE, &groups);
        }
        Store {
            groups,
            scrubber: Scrubber::new(shard, log.incarnation()),
            wal: Wal::new(log, config.marker_nanos, now),
            memtable: Memtable::new(
                self.overlay,
                self.staged,
                self.recent,
                generation_bytes,
                entry_bytes_max,
            ),
            pages,
            checkpointer: Checkpointer::new(
                config,
                self.node_id,
                self.superblock,
                self.dropped,
                now,
            ),
            sender: SnapshotSender::default(),
            receiver: SnapshotReceiver::default(),
            catch_up: CatchUp::default(),
            compactor: Compactor::new(config.log),
            wal_reader: WalReader::new(config.log),
            marks,
            holes: HolePuncher::new(shard, generation_bytes),
            repair: Repair::new(shard, self.superblock.logs_lost, u64::from(self.history_lost)),
            reports: Reports::default(),
            disk: DiskQueue::default(),
            config,
            is_new: false,
            is_driveless: false,
        }
    }
}

/// Key and item of a Put's or a Delete's payload, if it is one.
fn entry_of<'a>(record: &LogRecord<'a>) -> Option<(&'a [u8], Option<&'a [u8]>)> {
    match Entry::decode(record.header.kind.0, record.payload)? {
        Entry::Write(Write { key, item }) => Some((key, item)),
        _ => None,
    }
}

fn undecodable(record: &LogRecord<'_>) -> OpenError {
    let LogRecord { lsn, header, payload } = record;
    OpenError::Record {
        lsn: *lsn,
        group: header.group,
        slot: header.slot,
        kind: header.kind.0,
        payload_bytes: payload.len(),
    }
}

/// The superblock that stands in for a shard without a checkpoint.
fn blank(config: &StoreConfig, node_id: u128) -> Superblock {
    Superblock {
        node: node_id,
        shard: config.log.shard,
        checkpoint: 0,
        log_start: LogPoint::default(),
        history_bytes: 0,
        durable_lsn: Lsn(0),
        log: LogGeometry::of(&config.log),
        catalog: TreeRef::EMPTY,
        file_blocks: 0,
        space_digest: 0,
        logs_lost: 0,
    }
}

fn check(config: &StoreConfig, node_id: u128, superblock: &Superblock) -> Result<(), OpenError> {
    if superblock.node != node_id {
        return Err(OpenError::Foreign { expected: node_id, found: superblock.node });
    }
    let made = superblock.log;
    if made != LogGeometry::of(&config.log) {
        return Err(OpenError::Geometry {
            segments: made.segments,
            segment_bytes: made.segment_bytes,
        });
    }
    Ok(())
}

fn read_page(
    cache: &mut PageCache,
    page: crate::tree::PageRef,
    disk: &mut dyn BlockingDisk,
) -> Result<(), OpenError> {
    match cache.begin_read(&page, OpId(ops::OTHER)) {
        ReadStart::Started(op) => {
            cache.finish_read(disk.carry_out(op))?;
        }
        ReadStart::Cached => {}
        ReadStart::InFlight(_) | ReadStart::Full => {
            unreachable!("one read at a time, and nothing is dirty")
        }
    }
    Ok(())
}
