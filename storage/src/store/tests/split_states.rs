//! One member through a split: every crash state, a full disk, and corruption before both halves are durable.

use forebay_core::ids::Ballot;
use forebay_core::message::peer::Differences;
use forebay_core::paxos::{ConfigurationAt, EntryKind, Handle, MemberId, MemberRole, PersistId};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::split::{Lineage, Split};
use forebay_core::testing::or_soak;

use super::member::{GROUP, Watch, founders};
use super::*;
use crate::sim_disk::CrashOptions;

/// A small shard's member with eight items, chosen and in a checkpoint.
pub(super) fn with_a_checkpoint(seed: u64) -> Watch {
    let mut watch = Watch::new(tiny(), MemberRole::Storage, seed, 0);
    watch.promise(17);
    watch.accept(17, 1, &[100, 900, 50, 2500, 30, 400, 60, 300]);
    watch.settle();
    watch.choose(8);
    watch.checkpoint();
    watch
}

/// Where the keys of [`Watch::accept`] are halved.
fn cut() -> Vec<u8> {
    let mut keys: Vec<Vec<u8>> = (1..8).map(key).collect();
    keys.sort();
    keys.swap_remove(3)
}

fn split_at_cut() -> Split {
    let members = ConfigurationAt { slot: Slot(0), configuration: founders() };
    let cut = Separator::from_bytes(&cut()).expect("a key");
    Split::new(1, KeyRange::ALL, members, cut).expect("it has two halves")
}

/// Accepts a split in the slot after `last`, under ballot 17.
pub(super) fn accept_split(watch: &mut Watch, last: u64) -> Split {
    accept(watch, last, split_at_cut())
}

fn accept(watch: &mut Watch, last: u64, split: Split) -> Split {
    let members = split.members();
    let store = &mut watch.rig.store;
    let handle = store.stage_split(watch.group, &split.to_bytes()).expect("never refused for long");
    let (slot, origin) = (Slot(last + 1), Ballot(17));
    store.persist_entries(watch.group, PersistId(1_000), origin, (slot, slot), |_| {
        let configuration = Some(&members.configuration);
        AcceptedEntry { kind: EntryKind::Split, handle, configuration, origin }
    });
    split
}

/// A put in the child's first slot.
pub(super) fn write_to_child(
    store: &mut Store,
    child: GroupOrdinal,
    slot: Slot,
    key: &[u8],
    item: &[u8],
) {
    store.persist_promise(child, PersistId(1), Ballot(33));
    let handle: Handle = store.stage(child, key, Some(item)).expect("room");
    store.persist_entries(child, PersistId(2), Ballot(33), (slot, slot), |_| AcceptedEntry {
        kind: EntryKind::Data,
        handle,
        configuration: None,
        origin: Ballot(33),
    });
    store.choose(child, slot);
}

/// The child has another member here already: so the parent's upper half will be nobody's.
fn occupy_child(store: &mut Store, split: &Split) {
    let group = split.child(GROUP).expect("it has one").group;
    let (member, role) = (MemberId(99), MemberRole::Log);
    let another = MemberDescriptor { group, member, role, configuration: None, payload: &[] };
    store.create_member(another).expect("there is room");
}

pub(super) fn halves(items: &Items) -> (Items, Items) {
    let mut lower = items.clone();
    let upper = lower.split_off(&cut());
    (lower, upper)
}

#[test]
fn every_crash_state_of_a_split_is_before_or_after_it() {
    let (mut images, mut after, mut written) = (0, 0, 0);
    for seed in 0..or_soak(2, 4) {
        let mut watch = Watch::new(smallest(), MemberRole::Storage, seed, 0);
        watch.promise(17);
        watch.accept(17, 1, &[100, 900, 0, 2500, 30, 400, 60, 300]);
        watch.settle();
        watch.choose(5);
        if seed % 2 == 0 {
            watch.checkpoint();
        }
        watch.choose(8);
        let whole = watch.items_at(Slot(8));
        let (lower, upper) = halves(&whole);
        assert!(lower.len() > 1 && upper.len() > 1);
        let split = accept_split(&mut watch, 8);
        let child = split.child(GROUP).expect("it has one").group;
        watch.rig.store.choose(watch.group, Slot(9));
        let ordinal = watch.rig.store.groups.ordinal(child).expect("it was made at once");
        let (new_key, new_item) =
            (upper.keys().next().expect("it has items").clone(), item(5, 700));
        write_to_child(&mut watch.rig.store, ordinal, Slot(10), &new_key, &new_item);
        let mut changed = upper.clone();
        changed.insert(new_key, new_item);
        let mut random = SimRandom::new(seed);
        for turn in 0..4_000 {
            watch.turn();
            if watch.rig.store.groups.is_splitting(ordinal) && random.chance(1, 2)
                || turn % 400 == 0
            {
                let options =
                    CrashOptions { images_max: 30, sector_bytes: 512, seed: random.bits() };
                let all: Vec<SimDisk> = watch.rig.disk.crash_images(options).collect();
                for mut image in all {
                    images += 1;
                    let (config, now) = (watch.rig.config, watch.rig.now);
                    let mut store = open_on(&config, &mut image, now).expect("no damage").store;
                    space::assert_no_leak(&store, &mut image);
                    let group = store.groups.ordinal(GROUP).expect("it was durable before");
                    let applied = store.groups.applied_slot(group);
                    let own = store.groups.ordinal(child).map(|child| store.recovered(child));
                    let own = own.map_or((Ballot(0), 0), |own| (own.promised, own.entries.len()));
                    let found = contents(&mut store, &mut image, now).expect("no damage");
                    if applied < Slot(9) {
                        // Without a checkpoint nobody has written down yet what was chosen.
                        assert!(applied >= Slot(5) || seed % 2 == 1, "{applied} is applied");
                        let is_alone = found.contains_key(&child.0);
                        assert!(!is_alone, "image {images}: a child, and its parent at {applied}");
                        continue;
                    }
                    after += 1;
                    assert!(found[&GROUP.0] == lower, "image {images}: the lower half");
                    let is_written = found[&child.0] == changed;
                    assert!(
                        is_written || found[&child.0] == upper,
                        "image {images}: the upper half"
                    );
                    // What the child logged stands behind the record of its birth, in order.
                    assert!(own.1 == 0 || own.0 == Ballot(33), "image {images}: {own:?}");
                    written += u64::from(is_written || own.1 == 1);
                }
            }
            watch.complete();
            if !watch.rig.store.groups.is_splitting(ordinal) && turn > 100 {
                break;
            }
        }
        watch.rig.checkpoint_if_changed();
        space::assert_no_leak_when_idle(&mut watch.rig);
        let figures = |group| watch.rig.store.groups.stats(group);
        let sum = figures(watch.group).checkpoint_digest.zip(figures(ordinal).checkpoint_digest);
        let both: Items = lower.into_iter().chain(changed).collect();
        let expected = super::three::contents_digest(&both);
        assert_eq!(
            sum.map(|(lower, upper)| lower + upper),
            Some(expected),
            "the sum of the halves"
        );
    }
    eprintln!("{images} images, {after} after the split, {written} with the child's own entry");
    assert!(images > 200 && (51..images).contains(&after) && written > 5);
}

#[test]
fn a_partition_divides_on_a_full_disk() {
    let mut watch = with_a_checkpoint(3);
    let other = watch.rig.create();
    watch.rig.settle();
    watch.rig.disk.set_bytes_max(ShardFile::Pages, watch.rig.disk.file_bytes(ShardFile::Pages));
    let full = (0..).find_map(|number| match watch.rig.put(other, &key(number), 900) {
        Ok(_) => None,
        Err(Refused::Overloaded) => {
            watch.rig.pump();
            None
        }
        Err(refused) => Some(refused),
    });
    assert!(matches!(full, Some(Refused::DiskFull { .. })));
    let (lower, upper) = halves(&watch.items_at(Slot(8)));
    let split = accept_split(&mut watch, 8);
    watch.rig.store.choose(watch.group, Slot(9));
    watch.rig.settle();
    watch.rig.checkpoint_if_changed();
    assert!(!watch.rig.store.groups.is_splitting(watch.group));
    space::assert_no_leak_when_idle(&mut watch.rig);
    watch.rig.cold_start();
    let now = watch.rig.now;
    let found = contents(&mut watch.rig.store, &mut watch.rig.disk, now).expect("no damage");
    let child = split.child(GROUP).expect("it has one").group;
    assert!(found[&GROUP.0] == lower && found[&child.0] == upper);
}

#[test]
fn damage_before_both_halves_are_durable_costs_the_child_its_items_and_nobody_else_anything() {
    let mut watch = with_a_checkpoint(4);
    let split = accept_split(&mut watch, 8);
    let store = &mut watch.rig.store;
    store.choose(watch.group, Slot(9));
    let child =
        store.groups.ordinal(split.child(GROUP).expect("it has one").group).expect("it is here");
    let page = store.groups.get(watch.group).tree.root.expect("it has items").page;
    store.repair.found_damaged(watch.group, page, &mut store.groups, &mut store.receiver);
    let mut damaged = Vec::new();
    store.repair.take_damaged(&mut damaged);
    damaged.sort();
    assert_eq!(damaged, [watch.group, child], "the pages are those of both");
    // While the child goes on with them, the parent's state is not given up.
    store.stop_state(watch.group);
    let before = store.checkpointer.number();
    watch.rig.now.0 += 2 * watch.rig.config.checkpoint_interval_nanos;
    for _ in 0..300 {
        watch.turn();
        watch.complete();
    }
    assert_eq!(watch.rig.store.checkpointer.number(), before);
    watch.rig.store.stop_state(child);
    watch.checkpoint();
    space::assert_no_leak_when_idle(&mut watch.rig);
    watch.rig.cold_start();
    let store = &mut watch.rig.store;
    let group = |id| store.groups.ordinal(id).expect("it is here");
    let (parent, child) = (group(GROUP), group(split.child(GROUP).expect("it has one").group));
    assert_eq!(
        (store.groups.applied_slot(parent), store.groups.applied_slot(child)),
        (Slot(8), Slot(0))
    );
    let recovered = store.recovered(child);
    assert_eq!((recovered.chosen, recovered.trimmed, recovered.checkpoint), {
        (Slot(9), Slot(9), Slot(0))
    });
    // Neither goes on by itself: both want a snapshot of what came after the split.
    for _ in 0..300 {
        watch.turn();
        watch.complete();
    }
    let mut lost = Vec::new();
    watch.rig.store.catch_up.take_lost_states(&mut lost);
    lost.sort();
    assert_eq!(lost, [(parent, Slot(9)), (child, Slot(9))]);
    let store = &mut watch.rig.store;
    store.stop_state(parent);
    let [old, new] = [8, 9].map(|slot| store.receiver.check_use(parent, Slot(slot), &store.groups));
    assert_eq!((old, new), (Err(InstallError::TooOld { trimmed: Slot(9) }), Ok(())));
}

#[test]
fn an_upper_half_that_is_nobodys_and_cannot_be_read_keeps_no_checkpoint_waiting() {
    let mut watch = with_a_checkpoint(6);
    let split = accept_split(&mut watch, 8);
    let (lower, _) = halves(&watch.items_at(Slot(8)));
    let store = &mut watch.rig.store;
    occupy_child(store, &split);
    store.choose(watch.group, Slot(9));
    let is_upper = |group: &GroupOrdinal| store.groups.is_orphan(*group);
    let upper = store.groups.iter().map(|(group, _)| group).find(is_upper).expect("it is here");
    let page = store.groups.get(upper).tree.root.expect("it has items").page;
    store.pages.suspect(upper, page, &store.groups);
    store.pages.failed_again(page);
    watch.checkpoint();
    let (store, disk, now) = (&mut watch.rig.store, &mut watch.rig.disk, watch.rig.now);
    assert!(!store.groups.iter().any(|(group, _)| store.groups.is_orphan(group)), "it is gone");
    assert_eq!(contents(store, disk, now).expect("no damage")[&GROUP.0], lower);
}

#[test]
fn an_orphan_or_a_dropped_group_of_one_keeps_no_rolled_back_shard_from_starting() {
    for has_orphan in [true, false] {
        let mut watch = with_a_checkpoint(6);
        if has_orphan {
            let split = accept_split(&mut watch, 8);
            occupy_child(&mut watch.rig.store, &split);
            watch.rig.store.choose(watch.group, Slot(9));
            assert!(watch.rig.store.log_chosen(watch.group, Slot(9)));
        } else {
            let store = &mut watch.rig.store;
            let descriptor = GroupDescriptor { id: GroupId(4_711), payload: &[] };
            let (group, _) = sole::create(store, descriptor).expect("there is room");
            store.drop_group(group).expect("there is room");
        }
        let rig = &mut watch.rig;
        rig.settle();
        rig.cold_start();
        assert!(rig.store.groups.iter().any(|(_, state)| !state.has_others()), "it is replayed");
        let seen = Seen { durable_lsn: Lsn(1 << 30), ..rig.store.wal.position() };
        rig.store.compare_with(Peer(2), seen);
        rig.settle();
        rig.cold_start();
        let lost = Vec::from_iter(rig.store.groups.lost_members().map(|it| it.group));
        // The other one is the member that occupies the child.
        assert_eq!((lost[0], lost.len()), (GROUP, 1 + usize::from(has_orphan)));
    }
}

#[test]
fn a_group_dropped_before_its_split_was_chosen_keeps_no_shard_from_starting() {
    let mut watch = Watch::new(tiny(), MemberRole::Storage, 7, 0);
    watch.promise(17);
    watch.accept(17, 1, &[100, 900, 50, 2500]);
    watch.settle();
    watch.choose(4);
    accept_split(&mut watch, 4);
    watch.rig.store.drop_group(watch.group).expect("there is room");
    watch.rig.settle();
    watch.rig.cold_start();
    assert_eq!(watch.rig.store.groups.ordinal(GROUP), None);
}

#[test]
fn neither_half_is_dropped_before_the_shell_has_heard_of_a_child_that_a_snapshot_makes() {
    let mut watch = with_a_checkpoint(4);
    let (split, parent) = (split_at_cut(), watch.group);
    let child = split.child(GROUP).expect("it has one").group;
    let (lower, _) = halves(&watch.items_at(Slot(8)));
    let (head, parts) = super::snapshot::snapshot_of(&lower, Slot(20));
    watch.rig.store.begin_install(parent, head).expect("it is of use");
    watch.rig.store.receiver.describe_install(Lineage::after(None, Slot(9), &split));
    watch.rig.store.install_part(&parts.concat(), true).expect("in order");
    let mut refused = 0;
    let is_installed = (0..20_000).any(|_| {
        watch.turn();
        watch.complete();
        let store = &mut watch.rig.store;
        for half in store.groups.ordinal(child).into_iter().flat_map(|child| [parent, child]) {
            assert!(matches!(store.drop_group(half), Err(Refused::Overloaded)));
            refused += 1;
        }
        store.take_installed().is_some()
    });
    assert!(is_installed && refused > 0);
    watch.rig.store.drop_group(parent).expect("its child is known");
}

#[test]
fn an_install_ends_when_its_member_passes_splits_that_a_lineage_may_have_forgotten() {
    let mut watch = with_a_checkpoint(1);
    let (head, _) = super::snapshot::snapshot_of(&watch.items_at(Slot(8)), Slot(20));
    watch.rig.store.begin_install(watch.group, head).expect("it is newer");
    let mut lineage = Lineage::new(KeyRange::ALL, 1);
    for n in 1..=9 {
        let members = ConfigurationAt { slot: Slot(0), configuration: founders() };
        let cut = Separator::before_hash(u64::MAX >> n);
        let split = Split::new(n, lineage.range().clone(), members, cut).expect("it is inside");
        lineage = Lineage::after(Some(&lineage), Slot(20 + n), &split);
    }
    watch.rig.store.pass_splits(watch.group, lineage, Slot(15));
    let too_old = InstallError::TooOld { trimmed: Slot(22) };
    assert_eq!(watch.rig.store.receiver.take_failure(), Some((watch.group, too_old)));
}

#[test]
fn a_configuration_that_waited_for_a_snapshot_is_logged_as_chosen() {
    let mut watch = with_a_checkpoint(1);
    watch.accept(17, 9, &[100]);
    accept_split(&mut watch, 9);
    watch.accept_removal(17, 11);
    let (head, parts) = super::snapshot::snapshot_of(&watch.items_at(Slot(8)), Slot(9));
    watch.rig.store.begin_install(watch.group, head).expect("it is newer");
    watch.rig.store.install_part(&parts.concat(), true).expect("in order");
    while !watch.rig.store.receiver.is_durable() {
        watch.rig.pump();
    }
    watch.rig.store.choose(watch.group, Slot(11));
    assert_eq!(watch.rig.store.groups.applied_slot(watch.group), Slot(9), "the split waits");
    watch.rig.store.take_installed().expect("it is durable");
    // The split's checkpoint records the slot too, but later.
    assert_eq!(watch.rig.store.groups.member(watch.group).noted, Slot(11));
    watch.settle();
    assert_eq!(watch.chosen_after_power_cut(), Slot(11));
}

#[test]
fn a_checkpoint_from_before_a_split_keeps_an_upper_half_that_is_nobodys() {
    let mut watch = with_a_checkpoint(8);
    // The merge will wait for its pages.
    let root = watch.rig.store.groups.get(watch.group).tree.root.expect("it has items");
    watch.rig.store.pages.cache_mut().forget(root.page.id);
    watch.accept(17, 9, &[70; 8]);
    let split = accept_split(&mut watch, 16);
    occupy_child(&mut watch.rig.store, &split);
    watch.settle();
    watch.choose(16);
    let whole = watch.items_at(Slot(16));
    watch.rig.store.checkpointer.want();
    watch.turn();
    assert!(watch.rig.store.memtable.overlay().frozen_entries() > 0);
    watch.rig.store.choose(watch.group, Slot(17));
    while !watch.rig.store.checkpointer.is_idle() {
        watch.turn();
        watch.complete();
    }
    let figures = watch.rig.store.groups.stats(watch.group);
    let digest = super::three::contents_digest(&whole);
    assert_eq!((figures.checkpoint_slot, figures.checkpoint_digest), (Slot(16), Some(digest)));
    watch.checkpoint();
    space::assert_no_leak_when_idle(&mut watch.rig);
}

#[test]
fn a_split_during_a_checkpoint_is_replayed_after_a_crash() {
    let mut watch = with_a_checkpoint(8);
    // The merge will wait for its pages.
    let root = watch.rig.store.groups.get(watch.group).tree.root.expect("it has items");
    watch.rig.store.pages.cache_mut().forget(root.page.id);
    watch.accept(17, 9, &[70; 8]);
    let child = accept_split(&mut watch, 16).child(GROUP).expect("it has one").group;
    watch.settle();
    watch.choose(16);
    watch.rig.store.checkpointer.want();
    watch.turn();
    watch.rig.store.choose(watch.group, Slot(17));
    while !watch.rig.store.checkpointer.is_idle() {
        watch.turn();
        watch.complete();
    }
    while watch.complete() {}
    assert_eq!(watch.rig.store.groups.stats(watch.group).checkpoint_slot, Slot(16));
    watch.rig.cold_start();
    let (lower, upper) = halves(&watch.items_at(Slot(16)));
    let Rig { store, disk, now, .. } = &mut watch.rig;
    let found = contents(store, disk, *now).expect("no damage");
    assert!(found[&GROUP.0] == lower && found[&child.0] == upper);
}

#[test]
fn a_member_that_is_dropped_during_a_checkpoint_is_whole_in_it() {
    let mut watch = with_a_checkpoint(9);
    watch.accept(17, 9, &[70; 8]);
    watch.settle();
    watch.choose(16);
    // The merge will wait for its pages.
    let root = watch.rig.store.groups.get(watch.group).tree.root.expect("it has items");
    watch.rig.store.pages.cache_mut().forget(root.page.id);
    watch.rig.store.checkpointer.want();
    watch.turn();
    let states = [8, 16]
        .map(|slot| (Slot(slot), super::three::contents_digest(&watch.items_at(Slot(slot)))));
    watch.rig.store.drop_group(watch.group).expect("there is room");
    watch.rig.store.group_dropped(watch.group);
    while !watch.rig.store.checkpointer.is_idle() {
        watch.turn();
        watch.complete();
    }
    let figures = watch.rig.store.groups.stats(watch.group);
    assert!(states.contains(&(figures.checkpoint_slot, figures.checkpoint_digest.unwrap())));
}

#[test]
fn a_demotion_survives_a_crash_once_the_log_has_skipped_entries() {
    for (base, role, slot) in [(8, MemberRole::Storage, 8), (20, MemberRole::Log, 0)] {
        let mut watch = with_a_checkpoint(0);
        let at = ConfigurationAt { slot: Slot(0), configuration: founders() };
        let checkpoint = watch.rig.store.checkpointer.number();
        assert!(watch.rig.store.demote(watch.group));
        watch.rig.store.persist_base(watch.group, PersistId(1_000), Slot(base), at);
        watch.settle();
        assert_eq!(watch.rig.store.checkpointer.number(), checkpoint);
        watch.rig.cold_start();
        let groups = &watch.rig.store.groups;
        let group = groups.ordinal(GROUP).expect("it is there");
        assert_eq!(groups.trimmed_slot(group), Slot(base));
        assert_eq!(groups.member(group).role, role);
        assert_eq!(groups.stats(group).checkpoint_slot, Slot(slot));
    }
}

/// The demoted member skips `split` in slot 15 and crashes, and recovery makes it a storage replica at `applied` again.
fn skip_split_and_crash(watch: &mut Watch, split: &Split, applied: Slot) {
    let store = &mut watch.rig.store;
    let lineage = Lineage::after(store.groups.lineage(watch.group), Slot(15), split);
    let at = ConfigurationAt { slot: Slot(15), configuration: founders() };
    store.pass_splits(watch.group, lineage, Slot(20));
    store.persist_base(watch.group, PersistId(1_001), Slot(20), at);
    // Only the WAL reaches the disk, so that no checkpoint records the demotion.
    for _ in 0..10 {
        let Rig { store, disk, ops, now, .. } = &mut watch.rig;
        store.turn(*now, ops);
        ops.drain(..).filter(|op| op.file() != ShardFile::Pages).for_each(|op| disk.submit(op));
        while watch.complete() {}
    }
    watch.rig.cold_start();
    watch.group = watch.rig.store.groups.ordinal(GROUP).expect("it is there");
    watch.checkpoint();
    watch.settle();

    let (store, group) = (&mut watch.rig.store, watch.group);
    let recovered = store.recovered(group);
    assert_eq!((recovered.applied, recovered.chosen), (applied, Slot(20)));
    assert_eq!(recovered.promised, Ballot(17));
    assert!(!store.groups.member(group).tells_of_state());
    assert!(matches!(store.pin_snapshot(group, Slot(1), watch.rig.now), Err(NotPinned::NoState)));
    let mut lost = Vec::new();
    store.catch_up.take_lost_states(&mut lost);
    assert!(lost.contains(&(group, Slot(20))), "{lost:?}");
    assert!(store.demote(group));
    watch.checkpoint();
}

#[test]
fn a_demotion_that_wal_corruption_undoes_leaves_a_replica_that_is_no_source_and_is_rebuilt() {
    let mut watch = with_a_checkpoint(0);
    let oldest = watch.rig.store.groups.member(watch.group).oldest_needed().expect("eight entries");
    watch.rig.disk.flip_bit(ShardFile::Log, watch.rig.config.log.offset_bytes(oldest) + 100, 2);
    assert!(watch.rig.store.demote(watch.group));
    skip_split_and_crash(&mut watch, &split_at_cut(), Slot(8));
}

#[test]
fn a_demotion_that_a_replayed_split_undoes_leaves_neither_half_as_a_source() {
    let mut watch = with_a_checkpoint(0);
    assert!(watch.rig.store.demote(watch.group));
    let first = accept_split(&mut watch, 8);
    watch.settle();
    watch.rig.store.choose(watch.group, Slot(9));
    let (lower, _) = halves(&watch.items_at(Slot(8)));
    let cut = Separator::from_bytes(lower.keys().nth(1).expect("three keys")).expect("a key");
    let members = ConfigurationAt { slot: Slot(9), configuration: founders() };
    let second = Split::new(2, first.lower(), members, cut).expect("it has two halves");
    skip_split_and_crash(&mut watch, &second, Slot(9));
    // The child's birth record says that it has no items.
    let groups = &watch.rig.store.groups;
    let child = groups.ordinal(first.child(GROUP).expect("it has one").group).expect("it is there");
    assert!(groups.is_behind(child) && !groups.member(child).tells_of_state());
    assert_eq!(groups.stats(child).checkpoint_slot, Slot(0));
}

#[test]
fn a_rebuild_removes_items_below_the_partition() {
    let mut watch = with_a_checkpoint(0);
    let lowest = (1..8).map(key).min().expect("there are keys");
    let first = Separator::before_hash(forebay_core::key::hash_hint(&lowest) + 1);
    let (whole, range) = (split_at_cut(), KeyRange::new(first, None).expect("it has no end"));
    let cut = Separator::from_bytes(&cut()).expect("a key");
    accept(&mut watch, 8, Split::new(1, range, *whole.members(), cut).expect("it has two halves"));
    watch.rig.store.choose(watch.group, Slot(9));
    watch.checkpoint();
    let group = watch.group;
    assert!(watch.rig.store.demote(group));
    watch.rig.store.begin_rebuild(group, RebuildPurpose::Repair).expect("it is free");
    let failure = (0..100).find_map(|_| {
        watch.settle();
        let store = &mut watch.rig.store;
        if let RebuildNeed::Ranges(..) = store.rebuild_need(1 << 20) {
            let (slot, entries) = (Slot(9), &[]);
            let equal =
                Differences { slot, items_total: 0, bytes_total: 0, covered: 1, equal: 1, entries };
            store.receiver.receive_ranges(&equal).expect("it fits");
        }
        store.receiver.take_failure()
    });
    assert_eq!(failure, Some((group, InstallError::ForeignItems)));
    assert_eq!(watch.rig.store.groups.get(group).tree.totals().items, 0);
}

forebay_core::catches! {
    BirthProvesNothing => every_crash_state_of_a_split_is_before_or_after_it,
    RangeOfNow => a_split_during_a_checkpoint_is_replayed_after_a_crash,
}
