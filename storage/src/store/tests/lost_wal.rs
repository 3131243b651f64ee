//! A shard that abandons its WAL keeps the writes in it for a recovery (**Rule (whole disk)**).

use forebay_core::ids::Ballot;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{MemberId, MemberRole};

use super::member::{GROUP, Watch};
use super::salvage::Crashing;
use super::split_states::{accept_split, halves, with_a_checkpoint, write_to_child};
use super::*;
use crate::marks::Seen;

/// A peer reveals that the WAL was rolled back, so the next start abandons it.
fn reveal_rollback(rig: &mut Rig) {
    rig.settle();
    let position = rig.store.wal.position();
    let seen = Seen { durable_lsn: position.durable_lsn.after(1 << 30), ..position };
    rig.store.compare_with(Peer(2), seen);
    rig.settle();
}

/// A member with 14 entries, of which the WAL records 11 as chosen. Returns its items after these 11 and after all.
fn put_back(has_checkpoint: bool) -> (Rig, Items, Items) {
    let mut watch = Watch::new(tiny(), MemberRole::Storage, 1, 0);
    watch.accept(17, 1, &[100, 900, 50, 2500, 30, 400, 60, 300]);
    watch.settle();
    watch.choose(8);
    if has_checkpoint {
        watch.checkpoint();
    }
    watch.accept(17, 9, &[200, 0, 700]);
    watch.settle();
    watch.choose(11);
    watch.accept(17, 12, &[9_000, 0, 9_000]);
    watch.settle();
    watch.choose(14);
    reveal_rollback(&mut watch.rig);
    let (chosen, all) = (watch.items_at(Slot(11)), watch.items_at(Slot(14)));
    (watch.rig, chosen, all)
}

fn lost(rig: &Rig, id: GroupId) -> GroupOrdinal {
    let mut lost = rig.store.groups.lost().map(|(group, _)| group);
    lost.find(|group| rig.store.groups.id(*group) == id).expect("the member is kept as lost")
}

fn items(rig: &mut Rig, group: GroupOrdinal) -> Items {
    loop {
        let (mut items, all) = (Items::new(), Bound::Unbounded);
        let end = rig.store.range(group, all, all, false, &mut |key, item| {
            items.insert(key.to_vec(), item.to_vec());
            Visit::Continue
        });
        match end {
            RangeEnd::Wait(page) => load(&mut rig.store, &mut rig.disk, page, rig.now),
            RangeEnd::Exhausted => return items,
            _ => panic!("no page is corrupt"),
        }
    }
}

/// The items that a recovery copies from the lost member.
fn recovered_items(rig: &mut Rig, id: GroupId) -> Items {
    let group = lost(rig, id);
    assert!(rig.store.apply_unchosen(group));
    items(rig, group)
}

fn create_successor(rig: &mut Rig) -> GroupOrdinal {
    let (member, role) = (MemberId(77), MemberRole::Log);
    let successor =
        MemberDescriptor { group: GROUP, member, role, configuration: None, payload: &[] };
    let (group, _) = rig.store.create_member(successor).expect("there is room");
    rig.settle();
    group
}

#[test]
fn a_recovery_gets_every_entry_of_a_rolled_back_wal_with_or_without_a_checkpoint() {
    for has_checkpoint in [false, true] {
        let (mut rig, chosen, all) = put_back(has_checkpoint);
        rig.cold_start();
        // The entries outlast restarts and a second rollback.
        rig.cold_start();
        reveal_rollback(&mut rig);
        rig.cold_start();
        rig.cold_start();
        assert_eq!(rig.store.repair.logs_lost(), 2);
        let group = lost(&rig, GROUP);
        assert_eq!(items(&mut rig, group), chosen);
        assert_eq!(recovered_items(&mut rig, GROUP), all);
        rig.checkpoint();
        rig.cold_start();
        let group = lost(&rig, GROUP);
        assert_eq!(items(&mut rig, group), all);
        space::assert_no_leak_when_idle(&mut rig);
    }
}

#[test]
fn a_crash_while_the_wal_is_abandoned_loses_no_entry() {
    let (mut rig, _, all) = put_back(true);
    let mut disk = rig.disk.after_process_crash(&mut rig.random);
    let mut crashing = Crashing { disk: &mut disk, images: Vec::new() };
    open(rig.config, NODE, buffers(&rig.config), &mut crashing, rig.now, 1, &mut |_| {}).unwrap();
    assert!(crashing.images.len() > 10);
    for image in crashing.images {
        rig.disk = image;
        rig.cold_start();
        assert_eq!(recovered_items(&mut rig, GROUP), all);
    }
}

#[test]
fn a_salvage_gets_every_entry_before_and_after_the_wal_is_abandoned() {
    let (mut rig, _, all) = put_back(false);
    for _ in 0..2 {
        let salvage = Salvage::read(rig.config, NODE, &mut rig.disk, &mut |_| {}).unwrap();
        assert_eq!(Items::from_iter(salvage.items(GROUP, &mut rig.disk)), all);
        rig.cold_start();
    }
}

#[test]
fn a_new_member_continues_only_from_entries_that_are_known_to_be_chosen() {
    let (mut rig, chosen, _) = put_back(false);
    rig.cold_start();
    let group = create_successor(&mut rig);
    for _ in 0..2 {
        let recovered = rig.store.recovered(group);
        assert_eq!((recovered.applied, recovered.entries.len()), (Slot(11), 0));
        assert_eq!(items(&mut rig, group), chosen);
        rig.cold_start();
    }

    let (mut rig, ..) = put_back(false);
    rig.cold_start();
    recovered_items(&mut rig, GROUP);
    rig.checkpoint();
    rig.cold_start();
    let group = create_successor(&mut rig);
    assert!(!rig.store.has_rows(group), "the state has entries that may not be chosen");
}

#[test]
fn both_halves_of_a_split_that_only_the_wal_has_are_kept() {
    let mut watch = with_a_checkpoint(2);
    let (lower, mut upper) = halves(&watch.items_at(Slot(8)));
    let child = accept_split(&mut watch, 8).child(GROUP).expect("it has one").group;
    let rig = &mut watch.rig;
    rig.store.choose(watch.group, Slot(9));
    let ordinal = rig.store.groups.ordinal(child).expect("the split has created it");
    let (key, item) = (upper.keys().next().expect("it has items").clone(), item(5, 700));
    write_to_child(&mut rig.store, ordinal, Slot(10), &key, &item);
    upper.insert(key, item);
    reveal_rollback(rig);
    assert!(rig.store.groups.is_splitting(ordinal), "no checkpoint has the split");
    rig.cold_start();
    rig.cold_start();
    assert_eq!((recovered_items(rig, GROUP), recovered_items(rig, child)), (lower, upper));
    space::assert_no_leak_when_idle(rig);
}

#[test]
fn a_split_that_is_not_known_to_be_chosen_leaves_all_items_in_the_parent() {
    let mut watch = with_a_checkpoint(3);
    accept_split(&mut watch, 8);
    reveal_rollback(&mut watch.rig);
    watch.rig.cold_start();
    assert_eq!(recovered_items(&mut watch.rig, GROUP), watch.items_at(Slot(8)));
    assert_eq!(watch.rig.store.groups.iter().count(), 1);
}

#[test]
fn a_deposed_leaders_entries_behind_its_successors_are_not_applied() {
    let mut watch = with_a_checkpoint(4);
    watch.accept(17, 9, &[10, 20, 30]);
    watch.settle();
    watch.accept(33, 9, &[40]);
    reveal_rollback(&mut watch.rig);
    watch.choose(9);
    watch.rig.cold_start();
    let (group, store) = (lost(&watch.rig, GROUP), &watch.rig.store);
    assert_eq!(store.groups.log_end(group, &store.memtable), (Ballot(33), Slot(9)));
    assert_eq!(recovered_items(&mut watch.rig, GROUP), watch.items_at(Slot(9)));
}

#[test]
fn a_corrupt_page_of_a_lost_member_does_not_keep_the_shard_from_starting() {
    let (mut rig, ..) = put_back(true);
    let group = rig.store.groups.ordinal(GROUP).expect("it is not lost yet");
    let root = rig.store.groups.get(group).tree.root.expect("it has a checkpoint").page;
    rig.disk.flip_bit(ShardFile::Pages, root.id * BLOCK_BYTES as u64 + 100, 1);
    rig.cold_start();
    assert!(rig.store.groups.is_stopped(lost(&rig, GROUP)));
    let group = create_successor(&mut rig);
    assert!(!rig.store.has_rows(group));
}

forebay_core::catches! {
    KeepOnlyCheckpoint => both_halves_of_a_split_that_only_the_wal_has_are_kept,
    SkipUnchosenEntries => a_recovery_gets_every_entry_of_a_rolled_back_wal_with_or_without_a_checkpoint,
}
