//! The upgrade to format 4 gives standalone groups their members, with a crash at any point.

use forebay_core::ids::Ballot;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, MemberId};

use super::*;

const PEER: Peer = Peer(4);

/// Carries out so many writes. The next one is on its way when the power goes.
struct Cut<'a> {
    disk: &'a mut SimDisk,
    writes: usize,
}

impl BlockingDisk for Cut<'_> {
    fn carry_out(&mut self, op: DiskOp) -> DiskDone {
        if let DiskOp::Write { op: id, buf, .. } = &op {
            let (op_id, blocks) = (*id, buf.len() / BLOCK_BYTES);
            let Some(left) = self.writes.checked_sub(1) else {
                self.disk.submit(op);
                let (buf, result) = (Some(BlockBuf::zeroed(blocks)), Err(DiskError { errno: 5 }));
                return DiskDone { op: op_id, buf, result };
            };
            self.writes = left;
        }
        self.disk.carry_out(op)
    }
}

fn member_of(group: GroupId) -> MemberId {
    MemberId(group.0 + 100)
}

fn begin(
    store: &mut Store,
    az: u16,
    disk: &mut dyn BlockingDisk,
    now: Nanos,
) -> Result<(), OpenError> {
    store.add_first_members(&member_of, (PEER, Az(az)), disk, now)
}

impl Rig {
    /// Logs a change as those programs did. The store knows of it after its next start.
    pub(super) fn log_lone(&mut self, next: &Change, slot: u64) {
        let write = |key, item| {
            Entry::Write(Write { key, item })
                .encode(|kind, parts| (RecordKind(kind), parts.concat()))
        };
        let (group, (kind, payload)) = match next {
            Change::Create(group) => (group, (RecordKind::GROUP_CREATE, item(*group, 50))),
            Change::Drop(group) => (group, (RecordKind::GROUP_DROP, Vec::new())),
            Change::Put(group, key, item) => (group, write(key, Some(&item[..]))),
            Change::Delete(group, key) => (group, write(key, None)),
        };
        let (group, slot, ballot) = (GroupId(*group), Slot(slot), Ballot(1));
        let header = RecordHeader { kind, group, slot, ballot, origin: ballot };
        self.store.wal.log_mut().append(&header, &[&payload]).expect("room");
        change(&mut self.model.chosen, next);
    }

    /// Starts again with all that was logged.
    pub(super) fn replay(&mut self) {
        self.settle();
        self.cold_start();
    }
}

/// Groups with items in trees and log, one of them dropped.
pub(super) fn lone(seed: u64) -> Rig {
    let mut rig = Rig::new(tiny(), seed);
    (1..=3).for_each(|group| rig.log_lone(&Change::Create(group), 0));
    for count in 0..36 {
        let (group, key) = (1 + count % 3, key((count % 12 + count / 12) as usize));
        let change = match count % 7 {
            6 => Change::Delete(group, key),
            _ => Change::Put(group, key, item(count, 200)),
        };
        rig.log_lone(&change, 1 + count / 3);
        if count == 23 {
            rig.replay();
            rig.checkpoint();
        }
    }
    rig.log_lone(&Change::Drop(3), 0);
    rig.settle();
    rig
}

/// Every group has its member in this zone, and what it had.
#[track_caller]
fn check(store: &mut Store, disk: &mut SimDisk, rig: &Rig, az: u16) {
    assert_eq!(store.groups.without_member().count(), 0);
    let members: Vec<_> = store.groups.members().collect();
    assert_eq!(members.len(), 2);
    for (group, id, _) in members {
        assert_eq!(id, member_of(store.groups.id(group)));
        let recovered = store.recovered(group);
        let known = recovered.configurations.last().expect("it knows itself");
        let [member] = known.configuration.members() else { panic!("{known:?}") };
        assert_eq!((member.id, member.peer, member.az), (id, PEER, Az(az)));
        assert!(known.slot <= recovered.chosen && recovered.entries.is_empty());
    }
    let found = contents(store, disk, rig.now).expect("no damage");
    assert!(found == rig.model.chosen, "{}", rig.model.explain(&found));
}

#[test]
fn every_group_gets_its_member_whatever_write_is_the_last_before_a_power_cut() {
    let (mut cut_short, mut done) = (0, 0);
    for seed in 0..40 {
        let mut rig = lone(seed);
        let mut disk = rig.disk.after_power_cut(&mut rig.random);
        let mut store = open_on(&rig.config, &mut disk, rig.now).expect("no damage").store;
        assert_eq!(store.groups.without_member().count(), 2);
        let writes = seed as usize % 4;
        match begin(&mut store, 1, &mut Cut { disk: &mut disk, writes }, rig.now) {
            Ok(()) => done += 1,
            Err(_) => cut_short += 1,
        }
        drop(store);
        let mut disk = disk.after_power_cut(&mut rig.random);
        let mut store =
            open_on(&rig.config, &mut disk, rig.now).expect("a crash is no damage").store;
        begin(&mut store, 1, &mut disk, rig.now).expect("there is room");
        check(&mut store, &mut disk, &rig, 1);
        drop(store);
        // It is so for good, also where the zone turns out to be another.
        let mut disk = disk.after_power_cut(&mut rig.random);
        let mut store = open_on(&rig.config, &mut disk, rig.now).expect("no damage").store;
        check(&mut store, &mut disk, &rig, 1);
        begin(&mut store, 7, &mut disk, rig.now).expect("there is room");
        drop(store);
        let mut disk = disk.after_power_cut(&mut rig.random);
        let mut store = open_on(&rig.config, &mut disk, rig.now).expect("no damage").store;
        check(&mut store, &mut disk, &rig, 7);
    }
    assert!(cut_short > 0 && done > 0, "{cut_short} cut short, {done} done");
}

#[test]
fn the_older_superblock_leads_to_the_same_members() {
    for seed in 0..8 {
        let mut rig = lone(seed);
        let mut disk = rig.disk.after_power_cut(&mut rig.random);
        let mut store = open_on(&rig.config, &mut disk, rig.now).expect("no damage").store;
        begin(&mut store, 1, &mut disk, rig.now).expect("there is room");
        let before = store.checkpointer.number();
        store.checkpointer.schedule.demand();
        let mut now = rig.now;
        while store.checkpointer.number() == before {
            now.0 += Nanos::PER_MILLI;
            store.turn_blocking(&mut disk, now).expect("there is room");
        }
        let block = store.checkpointer.superblock().block();
        drop(store);
        let mut disk = disk.after_power_cut(&mut rig.random);
        disk.flip_bit(ShardFile::Pages, block * BLOCK_BYTES as u64 + 43, 2);
        let opened = open_on(&rig.config, &mut disk, now).expect("the older one is valid");
        assert!(opened.warning.expect("it is reported").contains("superblock"));
        let mut store = opened.store;
        check(&mut store, &mut disk, &rig, 1);
    }
}
