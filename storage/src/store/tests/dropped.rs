//! Dropped trees are freed in the background, completely and once.

use super::space::assert_no_leak_when_idle;
use super::*;
use crate::sim_disk::{EIO, Fault};

/// A store with a cold cache, a small group that is returned, and a just dropped group of about `leaves` leaves.
pub(super) fn dropping(seed: u64, leaves: u64) -> (Rig, u64) {
    let mut rig = Rig { version_2_from: 0, ..Rig::new(tiny(), seed) };
    let (stays, goes) = (rig.create(), rig.create());
    rig.put_patiently(stays, &key(2), 100);
    for number in 0..4 * leaves {
        let bytes = if number % 50 == 0 { 9_000 } else { 900 };
        rig.put_patiently(goes, &(u64::MAX / 2 + number).to_be_bytes(), bytes);
    }
    full::all_merged(&mut rig);
    // The tree gets patches.
    for number in (1..4 * leaves).step_by(150) {
        rig.put_patiently(goes, &(u64::MAX / 2 + number).to_be_bytes(), 900);
    }
    full::all_merged(&mut rig);
    assert!(patches::patched_pages(&mut rig, goes) > 0);
    rig.cold_start();
    rig.settle();
    rig.drop_group(goes);
    rig.settle();
    (rig, stays)
}

/// Runs a checkpoint on a disk that takes no time, and returns its reads.
pub(super) fn checkpoint_now(rig: &mut Rig) -> u64 {
    let (number, reads) = (rig.store.checkpointer.number(), rig.disk.stats().reads);
    rig.store.checkpointer.schedule.demand();
    rig.settle();
    assert!(rig.store.checkpointer.number() > number, "{}", rig.store.checkpoint_phase());
    rig.disk.stats().reads - reads
}

/// Takes only the turns that the store requests, until all is freed.
fn idle_until_freed(rig: &mut Rig) {
    let begun = rig.now;
    while rig.store.checkpointer.merger.reclaimer.is_freeing() || !rig.store.checkpointer.is_idle()
    {
        let work = rig.turn();
        if !rig.complete() && !work.run_again {
            rig.now = rig.now.max(work.wake_at.expect("the store wakes itself")) + 1;
        }
        assert!(rig.now.since(begun) < 60 * Nanos::PER_SECOND);
    }
}

#[track_caller]
fn assert_all_freed(rig: &mut Rig) {
    assert_no_leak_when_idle(rig);
    assert_eq!(rig.store.stats().pages_live_blocks, 2, "the catalog and the small group");
    assert_eq!(rig.store.checkpointer.catalog().totals().items, 1);
}

#[test]
fn a_checkpoint_waits_for_no_more_reads_if_the_dropped_tree_is_larger() {
    for leaves in [200, 2_000] {
        let (mut rig, stays) = dropping(0, leaves);
        for _ in 0..3 {
            rig.put(stays, &key(2), 100).unwrap();
            let reads = checkpoint_now(&mut rig);
            assert!(reads <= 20, "{reads} reads for {leaves} leaves");
        }
        assert!(rig.store.stats().pages_dropped_bytes > leaves * 3_600);
        let (reads, number) = (rig.disk.stats().reads, rig.store.checkpointer.number());
        idle_until_freed(&mut rig);
        let reads = rig.disk.stats().reads - reads;
        assert!(reads <= leaves * 11 / 10, "each page is read once: {reads}");
        assert!(rig.store.checkpointer.number() - number >= leaves / 128, "batches are bounded");
        assert_all_freed(&mut rig);
    }
}

#[test]
fn reads_of_a_dropped_tree_keep_to_their_rate() {
    let (mut rig, _) = dropping(0, 1_000);
    checkpoint_now(&mut rig);
    let reads = rig.disk.stats().reads;
    for _ in 0..500 {
        rig.now.0 += 100 * Nanos::PER_MICRO;
        rig.settle();
    }
    let reads = rig.disk.stats().reads - reads;
    assert!((200..450).contains(&reads), "{reads} reads in 50 ms");
}

#[test]
fn before_format_15_the_checkpoint_frees_the_whole_tree_and_lists_nothing() {
    let (mut rig, _) = dropping(0, 400);
    rig.version_2_from = u64::MAX;
    rig.cold_start();
    assert!(checkpoint_now(&mut rig) > 350);
    assert_all_freed(&mut rig);
}

#[test]
fn freeing_resumes_after_crashes_and_from_the_older_superblock() {
    let mut resumed = 0;
    for seed in 0..4 {
        let (mut rig, stays) = dropping(seed, 800);
        checkpoint_now(&mut rig);
        for round in 0.. {
            assert!(round < 200, "it makes no progress");
            for _ in 0..rig.random.below(300) {
                if rig.random.chance(1, 30) {
                    rig.put_patiently(stays, &key(2), 100);
                    rig.store.checkpointer.want();
                }
                rig.pump();
            }
            let falls_back = round == 2;
            if falls_back {
                checkpoint_now(&mut rig);
            }
            let mut disk = match rig.random.chance(1, 2) {
                true => rig.disk.after_power_cut(&mut rig.random),
                false => rig.disk.after_process_crash(&mut rig.random),
            };
            if falls_back {
                let block = rig.store.checkpointer.superblock().block();
                disk.flip_bit(ShardFile::Pages, block * BLOCK_BYTES as u64 + 43, 2);
            }
            rig = rig.after_crash(disk);
            rig.settle();
            assert_no_leak_when_idle(&mut rig);
            if !rig.store.checkpointer.merger.reclaimer.is_freeing() {
                break;
            }
            resumed += 1;
        }
        assert_all_freed(&mut rig);
    }
    assert!(resumed >= 12, "{resumed}");
}

#[test]
fn a_shutdown_does_not_wait_for_the_freeing() {
    let mut rig = dropping(0, 400).0.reopen();
    assert!(rig.store.stats().pages_live_blocks > 400);
    idle_until_freed(&mut rig);
    assert_all_freed(&mut rig);
}

#[test]
fn a_full_disk_gets_a_dropped_trees_space_without_pauses() {
    let mut rig = Rig::new(tiny(), 1);
    let (stays, goes) = (rig.create(), rig.create());
    rig.settle();
    rig.disk.set_bytes_max(ShardFile::Pages, rig.disk.file_bytes(ShardFile::Pages));
    full::fill(&mut rig, goes, 900);
    rig.settle();
    // Dropping unmerged entries would release their reservations, and the disk would no longer be full.
    checkpoint_now(&mut rig);
    let Store { checkpointer, memtable, pages, .. } = &mut rig.store;
    checkpointer.occupy_free_space(0, memtable, pages);
    assert!(matches!(rig.put(stays, &key(2), 100), Err(Refused::DiskFull { .. })));
    rig.drop_group(goes);
    // No time passes.
    rig.settle();
    assert!(!rig.store.checkpointer.merger.reclaimer.is_freeing());
    rig.put(stays, &key(2), 100).unwrap();
    full::all_merged(&mut rig);
    assert_all_freed(&mut rig);
}

#[test]
fn one_failed_read_leaks_nothing_and_a_corrupt_page_only_its_subtree() {
    for is_corrupt in [false, true] {
        let (mut rig, _) = dropping(0, 600);
        checkpoint_now(&mut rig);
        checkpoint_now(&mut rig);
        rig.cold_start();
        let root = rig.store.checkpointer.merger.reclaimer.unfreed().0[0].root;
        assert_eq!(root.page.level, 1);
        match is_corrupt {
            true => rig.disk.flip_bit(ShardFile::Pages, root.page.id * BLOCK_BYTES as u64 + 99, 0),
            false => rig.disk.inject(ShardFile::Pages, Fault::Read(EIO)),
        }
        idle_until_freed(&mut rig);
        let stats = rig.store.stats();
        assert!(stats.page_read_errors > 0);
        match is_corrupt {
            true => assert!((3..root.totals.items / 2).contains(&stats.pages_live_blocks)),
            false => assert_all_freed(&mut rig),
        }
    }
}
