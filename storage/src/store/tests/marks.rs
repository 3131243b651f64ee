//! The marks detect a WAL whose durable end the device has lost.

use super::three::{GROUP, NODES, Node, Three, member};
use super::*;
use crate::log::{KnownBy, LogDamage, ScanError};
use crate::marks::{FILE_BYTES, FileId, FileIds, Marks, SLOT_BYTES, Seen};
use crate::sim_disk::{EIO, Fault};
use forebay_core::liveness::Peer;
use forebay_core::paxos::MemberRole;

/// A group of one whose log has gone into its second segment, and no checkpoint.
fn rig() -> (Rig, u64) {
    rig_with(true)
}

fn rig_with(log_has_reach: bool) -> (Rig, u64) {
    let (checkpoints_off, overlay_generation_bytes) = (true, 1 << 20);
    let config = StoreConfig { checkpoints_off, overlay_generation_bytes, log_has_reach, ..tiny() };
    let mut rig = Rig::new(config, 4);
    let group = rig.create();
    rig.settle();
    for number in 0..14 {
        rig.put(group, &key(number), 9_000).expect("room");
        rig.settle();
    }
    (rig, group)
}

fn marked(rig: &Rig) -> Lsn {
    rig.store.marks.marks().durable_lsn
}

/// Everything from this position on is zeros, up to where the ring comes round to what is needed.
fn lose_end(disk: &mut SimDisk, log: &LogWriter, from: Lsn) {
    let config = log.config();
    let end = log.trim_lsn().after(config.capacity_bytes());
    for lsn in (from.0..end.0).step_by(BLOCK_BYTES) {
        disk.erase(ShardFile::Log, config.offset_bytes(Lsn(lsn)), BLOCK_BYTES as u64);
    }
}

#[test]
fn a_lost_segment_is_noticed_and_the_operator_told_how_to_go_on() {
    let (mut rig, group) = rig();
    let segment = Lsn(rig.config.log.segment_bytes);
    assert!(marked(&rig) > segment && rig.store.wal.log().durable_lsn() > marked(&rig));
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    lose_end(&mut disk, rig.store.wal.log(), segment);
    let before = disk.image(ShardFile::Log);
    let refused = open_on(&rig.config, &mut disk, rig.now).expect_err("writes are missing");
    let OpenError::EndLost { damage, .. } = refused else { panic!("{refused}") };
    assert_eq!((damage.lsn, damage.durable_lsn), (segment, marked(&rig)));
    assert!(refused.to_string().contains("delete shard-3/marks"), "{refused}");
    assert_eq!(disk.image(ShardFile::Log), before);
    // As told, without the marks: what is left is whole, and marked anew.
    disk.erase(ShardFile::Marks, 0, FILE_BYTES);
    let mut store = open_on(&rig.config, &mut disk, rig.now).expect("told to go on").store;
    assert_eq!(store.marks.marks().lives.len(), 1);
    let found = contents(&mut store, &mut disk, rig.now).expect("no page is damaged");
    let (left, all) = (found[&group].len(), rig.model.chosen[&group].len());
    assert!(left > 0 && left < all, "{left} of {all}");
}

#[test]
fn an_idle_log_is_vouched_for_to_its_end_and_so_is_a_closed_one() {
    for closes in [false, true] {
        let (mut rig, _) = rig();
        if closes {
            rig.close();
        } else {
            for _ in 0..10 {
                rig.now.0 += 100 * Nanos::PER_MILLI;
                rig.settle();
            }
        }
        let end = rig.store.wal.log().durable_lsn();
        assert_eq!(marked(&rig), end);
        let mut disk = rig.disk.after_process_crash(&mut rig.random);
        lose_end(&mut disk, rig.store.wal.log(), Lsn(end.0 - BLOCK_BYTES as u64));
        let refused = open_on(&rig.config, &mut disk, rig.now);
        let refused = refused.expect_err("a batch is missing");
        assert!(matches!(refused, OpenError::EndLost { .. }), "{closes}: {refused}");
    }
}

/// A disk whose files were created at the given time.
struct Born<'a>(&'a mut SimDisk, u64);

impl BlockingDisk for Born<'_> {
    fn carry_out(&mut self, op: DiskOp) -> DiskDone {
        self.0.carry_out(op)
    }

    fn file_ids(&self) -> FileIds {
        FileIds([FileId { inode: 1, born_at: self.1 }; 3])
    }
}

#[test]
fn an_accepted_copy_is_not_doubted_again_after_a_kill_although_its_wal_was_idle() {
    let (mut rig, _) = rig();
    let restart = |rig: &mut Rig, born_at| {
        rig.disk = rig.disk.after_process_crash(&mut rig.random);
        let (buffers, disk) = (buffers(&rig.config), &mut Born(&mut rig.disk, born_at));
        rig.store = open(rig.config, NODE, buffers, disk, rig.now, 1, &mut |_| {}).unwrap().store;
        rig.settle();
        rig.store.marks.is_copy()
    };
    assert_eq!([1, 2, 2].map(|born_at| restart(&mut rig, born_at)), [false, true, true]);
    rig.store.marks.accept_files();
    rig.settle();
    assert!(!restart(&mut rig, 2));
}

#[test]
fn marks_that_are_torn_or_cannot_be_written_keep_nobody_from_serving() {
    let (mut rig, group) = rig_with(false);
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    let newest = rig.store.marks.marks().slot();
    disk.flip_bit(ShardFile::Marks, newest * FILE_BYTES / 2 + 50, 1);
    let store = open_on(&rig.config, &mut disk, rig.now).expect("the other one counts").store;
    assert!(store.marks.marks().lives.len() > 1);
    crate::notice::overheard();
    rig.disk.inject(ShardFile::Marks, Fault::Write(EIO));
    for number in 20..60 {
        rig.now.0 += 100 * Nanos::PER_MILLI;
        rig.put_patiently(group, &key(number), 100);
        rig.settle();
    }
    let said = crate::notice::overheard();
    crate::notice::printed_again();
    assert!(said.len() == 1 && said[0].contains("writing the marks file failed"), "{said:?}");
    rig.reopen();
}

#[test]
fn a_log_that_cannot_say_how_far_it_reaches_ends_its_shard() {
    let (mut rig, group) = rig();
    rig.disk.inject(ShardFile::Marks, Fault::Write(EIO));
    let mut refused = None;
    for number in 20..60 {
        rig.now.0 += 100 * Nanos::PER_MILLI;
        refused = refused.or(rig.put(group, &key(number), 100).err());
        rig.settle();
    }
    assert_eq!(refused, Some(Refused::Failed));
    let failure = rig.store.failure().expect("it cannot be written");
    assert!(matches!(failure, StoreFailure::Marks(_)), "{failure}");
    // The next start cannot write them either, and says how to go on.
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    disk.inject(ShardFile::Marks, Fault::Write(EIO));
    let refused = open_on(&rig.config, &mut disk, rig.now).expect_err("it would be without reach");
    assert!(refused.to_string().contains("delete the shard's file `marks`"), "{refused}");
    open_on(&rig.config, &mut disk, rig.now).expect("the device can write again");
}

#[test]
fn a_recovery_reads_only_as_much_log_as_there_is() {
    let mut config = StoreConfig { checkpoints_off: true, ..tiny() };
    config.log.segments = 256;
    config.overlay_generation_bytes = 1 << 20;
    let mut rig = Rig::new(config, 4);
    let group = rig.create();
    let read_by_the_next = |rig: &mut Rig| {
        let mut read = 0;
        let mut disk = rig.disk.after_process_crash(&mut rig.random);
        let mut progress = |at: RecoveryProgress| {
            assert!(at.done_bytes <= at.total_bytes);
            read = at.done_bytes;
        };
        let (buffers, disk) = (buffers(&config), &mut disk);
        open(config, NODE, buffers, disk, rig.now, 1, &mut progress).expect("whole");
        read
    };
    let capacity = config.log.capacity_bytes();
    let first = read_by_the_next(&mut rig);
    assert!(first < capacity / 3, "{first} of {capacity} bytes");
    for number in 0..200 {
        rig.put_patiently(group, &key(number), 9_000);
        rig.settle();
    }
    let written = rig.store.wal.log().end_lsn().0;
    assert!(written > capacity / 20);
    let later = read_by_the_next(&mut rig);
    assert!((written..written + capacity / 3).contains(&later), "{later}, {written} written");
}

#[test]
fn an_opening_without_reach_leaves_none_of_before() {
    let (mut rig, _) = rig();
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    let config = StoreConfig { log_has_reach: false, ..rig.config };
    drop(open_on(&config, &mut disk, rig.now).expect("it is whole"));
    let (image, log) = (disk.image(ShardFile::Marks), config.log);
    for (slot, bytes) in (0..).zip(image.chunks(SLOT_BYTES)) {
        let marks = Marks::decode(bytes, slot, log.shard, log.log_id).expect("both were written");
        assert_eq!(marks.reach, None, "slot {slot}");
    }
}

#[test]
fn members_whose_log_has_lost_its_end_are_lost_with_it() {
    let mut three = Three::new(21, [MemberRole::Storage; NODES]);
    three.run(2_300, false);
    // The loss takes complete batches below a new mark, which no checkpoint has passed yet.
    let mark = |three: &Three| three.nodes[1].store.marks.marks().durable_lsn;
    let (config, earlier) = (three.config, mark(&three));
    let is_marked = (0..5_000).any(|_| {
        three.run(1, false);
        // The crash could lose a mark that is still being written.
        mark(&three) > earlier && three.nodes[1].disk.in_flight().len() == 0
    });
    assert!(is_marked);
    let node = &three.nodes[1];
    let mut disk = node.disk.after_process_crash(&mut SimRandom::new(0));
    lose_end(&mut disk, node.store.wal.log(), earlier);
    let Opened { store, warning } = open_on(&config, &mut disk, three.now).expect("others have it");
    let warning = warning.expect("the operator is told");
    assert!(warning.contains("has lost its end"), "{warning}");
    let lost: Vec<_> = store.groups.lost_members().map(|lost| (lost.group, lost.member)).collect();
    assert_eq!((lost, store.repair.logs_lost()), (vec![(GROUP, member(1))], 1));
    // Once is enough.
    let mut again = disk.after_power_cut(&mut SimRandom::new(1));
    assert_eq!(
        open_on(&config, &mut again, three.now).expect("a new log").store.repair.logs_lost(),
        1
    );
}

#[test]
fn a_program_that_knows_no_marks_may_have_run_in_between() {
    let (mut rig, _) = rig();
    let old = rig.disk.image(ShardFile::Marks);
    // Two lives that the marks miss.
    rig.cold_start();
    rig.cold_start();
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    disk.put_back(ShardFile::Marks, &old);
    let store = open_on(&rig.config, &mut disk, rig.now).expect("they are only older").store;
    let Marks { lives, .. } = store.marks.marks();
    assert_eq!((lives.len(), lives[0].incarnation), (1, store.wal.incarnation()));
}

#[test]
fn damage_inside_the_log_is_still_called_that() {
    let (mut rig, _) = rig();
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    disk.flip_bit(ShardFile::Log, 3 * BLOCK_BYTES as u64 + 100, 1);
    let refused = open_on(&rig.config, &mut disk, rig.now);
    let Err(OpenError::Log(ScanError::Damage(LogDamage { known_by, .. }))) = refused else {
        panic!("acknowledged writes are unreadable")
    };
    assert_eq!(known_by, KnownBy::Log);
}

#[test]
fn a_log_that_others_remember_better_ends_and_its_members_are_replaced_once() {
    let mut three = Three::new(23, [MemberRole::Storage; NODES]);
    three.run(2_300, false);
    let (config, by) = (three.config, Peer(2));
    let mut old = three.nodes[1].disk.after_process_crash(&mut SimRandom::new(0));
    three.run(300, false);
    let seen = three.nodes[1].store.wal.position();
    let mut store = open_on(&config, &mut old, three.now).expect("it looks whole").store;
    store.compare_with(by, store.wal.position());
    assert_eq!(store.failure(), None);
    store.compare_with(by, seen);
    assert_eq!(store.failure(), Some(StoreFailure::Forgotten { by, seen }));
    assert!(!store.has_ended(), "what it has forgotten is not written down yet");
    let mut ops = Vec::new();
    store.turn(three.now, &mut ops);
    for op in ops {
        old.submit(op);
        store.disk_done(old.complete_next().expect("just submitted"), three.now);
    }
    assert!(store.has_ended());
    drop(store);
    let mut disk = old.after_power_cut(&mut SimRandom::new(1));
    for starts in 0..2 {
        let Opened { mut store, warning } =
            open_on(&config, &mut disk, three.now).expect("others have it");
        let told = warning.is_some_and(|words| words.contains("another shard of the cluster"));
        assert_eq!((told, store.repair.logs_lost()), (starts == 0, 1));
        let lost: Vec<_> =
            store.groups.lost_members().map(|lost| (lost.group, lost.member)).collect();
        assert_eq!(lost, [(GROUP, member(1))]);
        assert!(store.wal.incarnation() > seen.incarnation, "peers take it for the newest");
        store.compare_with(by, seen);
        assert_eq!(store.failure(), None, "that was another life");
        disk = disk.after_process_crash(&mut SimRandom::new(2));
    }
}

#[test]
fn the_start_of_another_shard_is_written_down_at_once_though_nothing_else_is() {
    let mut three = Three::new(24, [MemberRole::Storage; NODES]);
    three.run(300, false);
    let (config, now) = (three.config, three.now);
    let (by, seen) = (Peer(9), Seen { incarnation: 77, durable_lsn: Lsn(4096) });
    let node = &mut three.nodes[1];
    let settle = |node: &mut Node| {
        let mut ops = Vec::new();
        node.store.turn(now, &mut ops);
        for op in ops {
            node.disk.submit(op);
        }
        while let Some(done) = node.disk.complete_next() {
            node.store.disk_done(done, now);
        }
    };
    (0..8).for_each(|_| settle(node));
    node.store.marks.remember(by, seen);
    settle(node);
    let mut disk = node.disk.after_process_crash(&mut SimRandom::new(0));
    let store = open_on(&config, &mut disk, now).expect("it is whole").store;
    assert_eq!(store.marks.remembered(by), seen);
}

forebay_core::catches! {
    IgnoreMarks => a_lost_segment_is_noticed_and_the_operator_told_how_to_go_on,
    IgnoreObservers => a_log_that_others_remember_better_ends_and_its_members_are_replaced_once,
}
