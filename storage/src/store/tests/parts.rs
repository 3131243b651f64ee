//! The store's parts, each without a [`Store`](crate::store::Store) around it.

use forebay_core::ids::Ballot;

use super::*;
use crate::block::DiskError;
use crate::cache::PageCache;
use crate::log::RecoveredLog;
use crate::overlay::{KeyHash, Overlay, OverlayConfig};
use crate::space::{Runs, SpaceMap};
use crate::store::groups::GroupState;
use crate::store::memtable::StagedEntries;

const IO_ERROR: DiskError = DiskError { errno: libc::EIO };

fn page_store() -> PageStore {
    let StoreConfig { log, cache_bytes, .. } = tiny();
    let cache = PageCache::new(log.shard, cache_bytes).unwrap();
    PageStore::new(log.shard, cache, SpaceMap::new(log.shard))
}

/// Fails the only operation in the queue, which is a page read.
fn fail_read(pages: &mut PageStore, queue: &mut DiskQueue, now: Nanos) {
    assert_eq!(queue.ops_mut().len(), 1);
    let Some(DiskOp::Read { op, buf, .. }) = queue.ops_mut().pop() else { panic!("not a read") };
    pages.read_done(DiskDone { op, buf: Some(buf), result: Err(IO_ERROR) }, now);
}

#[test]
fn the_disk_queue_keeps_its_first_failure_and_drops_its_operations() {
    let mut queue = DiskQueue::default();
    let op = queue.next_op();
    queue.push(DiskOp::Flush { op, file: ShardFile::Pages });
    queue.fail(StoreFailure::Marks(IO_ERROR));
    queue.fail(StoreFailure::Checkpoint(IO_ERROR));
    assert_eq!(queue.failure(), Some(StoreFailure::Marks(IO_ERROR)));
    assert!(queue.ops_mut().is_empty());
}

#[test]
fn the_page_store_reports_corruption_only_after_a_second_failed_read() {
    let (mut pages, mut queue, mut work) = (page_store(), DiskQueue::default(), Work::default());
    let mut groups = Groups::default();
    let orphan = GroupState { dropped: true, ..GroupState::new(GroupId(1), Vec::new()) };
    let group = groups.insert(GroupId(1), orphan);
    let page = PageRef { id: 9, crc: 0, blocks: 1, level: 0 };

    pages.fetch(page, &mut queue);
    fail_read(&mut pages, &mut queue, Nanos(0));
    pages.suspect(group, page, &groups);
    assert_eq!(pages.recheck_suspects(&mut work, &mut queue), []);
    assert!(pages.is_unreadable(page) && queue.ops_mut().is_empty(), "the retry waits");

    let retry_at = work.wake_at.expect("the retry is scheduled");
    pages.expire_failures(retry_at);
    assert_eq!(pages.recheck_suspects(&mut work, &mut queue), []);
    fail_read(&mut pages, &mut queue, retry_at);
    assert_eq!(pages.recheck_suspects(&mut work, &mut queue), [(group, page)]);
}

#[test]
fn the_memtable_shows_an_entry_to_conditions_from_its_proposal_until_it_is_discarded() {
    let bytes = tiny().overlay_generation_bytes;
    let overlay = Overlay::new(OverlayConfig::new(bytes));
    let mut memtable = Memtable::new(
        overlay,
        StagedEntries::default(),
        forebay_core::retry::RecentWrites::new(0),
        bytes,
        1024,
    );
    let mut groups = Groups::default();
    let group = groups.insert(GroupId(1), GroupState::new(GroupId(1), Vec::new()));
    let number = groups.in_overlay(group);
    let is_visible = |memtable: &mut Memtable| {
        memtable.latest_in_flight(number, b"key", KeyHash::of(number, b"key")).is_some()
    };

    let handle = memtable.stage(group, b"key", Some(b"item"), Runs::default(), 0, &groups).unwrap();
    assert!(!is_visible(&mut memtable));
    memtable.propose(handle, Slot(1));
    assert!(is_visible(&mut memtable));
    memtable.discard(handle, &mut page_store());
    assert!(!is_visible(&mut memtable));
    assert_eq!(memtable.unapplied_entries(), 0);
}

#[test]
fn the_wal_releases_a_pending_record_only_when_it_is_durable() {
    let config = tiny();
    let recovered = RecoveredLog::brand_new();
    let log = LogWriter::new(config.log, &recovered, Lsn(0), ops::LOG, buffers(&config));
    let (mut wal, mut queue) = (Wal::new(log, config.marker_nanos, Nanos(0)), DiskQueue::default());
    let (kind, none) = (RecordKind::GROUP_DROP, Ballot(0));
    let header =
        RecordHeader { kind, group: GroupId(1), slot: Slot(0), ballot: none, origin: none };
    let position = wal.log_mut().append(&header, &[]).unwrap();
    let ticket = wal.enqueue(position, GroupOrdinal(0), PendingEntry::GroupDrop);

    wal.seal(Nanos(0), &mut Work::default(), &mut queue);
    assert!(wal.pop_durable().is_none() && wal.durable_ticket() < ticket);
    let mut disk = device(&config);
    for op in queue.ops_mut().drain(..) {
        wal.write_done(disk.carry_out(op), Nanos(0)).unwrap();
    }
    assert!(wal.pop_durable().is_some() && wal.durable_ticket() == ticket);
}
