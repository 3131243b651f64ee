//! Salvage of replicas killed at any moment and of a standalone node, with corrupt WALs and pages, and with a
//! crash at every operation.

use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, MemberId, MemberRole, Recovered};
use forebay_core::routing::KeyRange;
use forebay_core::testing::or_soak;

use super::three::{BUSY, GROUP, Three};
use super::*;
use crate::tree::{PageRef, verify};

const NEW: u128 = 0xbeef;
const NOW: Nanos = Nanos(100 * Nanos::PER_SECOND);

fn member(group: GroupId) -> MemberId {
    MemberId(group.0 + 5000)
}

const IDENTITY: NewIdentity<'static> =
    NewIdentity { node_id: NEW, log_id: 77, peer: Peer(0), az: Az(2), member: &member };

fn copy(disk: &SimDisk) -> SimDisk {
    SimDisk::from_image(&disk.image(ShardFile::Log), &disk.image(ShardFile::Pages))
}

fn read(config: &StoreConfig, disk: &mut SimDisk) -> Salvage {
    let before = [ShardFile::Log, ShardFile::Pages].map(|file| disk.image(file));
    let mut salvage = Salvage::read(*config, NODE, disk, &mut |_| {}).unwrap();
    salvage.check_pages(&|_| true, disk, &mut |_| {});
    assert!(before == [ShardFile::Log, ShardFile::Pages].map(|file| disk.image(file)));
    salvage
}

/// Opens the shard as the new node does.
fn open_new(config: &StoreConfig, disk: &mut SimDisk) -> Store {
    let mut config = *config;
    config.log.log_id = IDENTITY.log_id;
    let opened = open(config, NEW, buffers(&config), disk, NOW, 1, &mut |_| {});
    let Opened { store, warning } = opened.unwrap();
    assert_eq!(warning, None);
    store
}

#[test]
fn a_salvaged_shard_keeps_its_list_of_dropped_trees() {
    let (mut rig, _) = dropped::dropping(0, 300);
    dropped::checkpoint_now(&mut rig);
    let mut disk = copy(&rig.disk);
    read(&rig.config, &mut disk).refound(&IDENTITY, &mut disk, NOW).unwrap();
    let store = open_new(&rig.config, &mut disk);
    assert!(store.checkpointer.merger.reclaimer.is_freeing());
    space::assert_no_leak(&store, &mut disk);
}

#[test]
fn the_last_of_three_keeps_all_that_it_accepted_and_becomes_the_only_member() {
    let (mut in_doubt, mut behind) = (0, 0);
    for seed in 0..6 {
        let mut three = Three::new(seed, [MemberRole::Storage; 3]);
        three.has_sequences = seed % 2 == 1;
        three.run(400 + 300 * seed, true);
        let config = three.config;
        for index in 0..3 {
            // Killed at this moment, whatever it was doing.
            let mut disk = three.nodes[index].disk.after_process_crash(&mut SimRandom::new(seed));
            let salvage = read(&config, &mut disk);
            let found = salvage.groups().find(|found| found.group == GROUP).unwrap();
            assert_eq!((found.missing, found.log_only_after), (0, None));
            let last = Slot(found.chosen_slot.0 + found.in_doubt);
            in_doubt += found.in_doubt;
            behind += u64::from(last.0 < three.truth.len() as u64);
            let items: Items = salvage.items(GROUP, &mut disk).into_iter().collect();
            if found.in_doubt == 0 {
                assert_eq!(items, three.items_at(found.chosen_slot));
            }
            salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();

            let mut store = open_new(&config, &mut disk);
            let now = contents(&mut store, &mut disk, NOW).unwrap().remove(&GROUP.0).unwrap();
            assert_eq!(now, items);
            let group = store.groups.ordinal(GROUP).unwrap();
            let Recovered { configurations, chosen, applied, entries, .. } = store.recovered(group);
            let members = configurations[0].configuration.members().to_vec();
            assert_eq!((members.len(), members[0].id, members[0].az), (1, member(GROUP), Az(2)));
            assert!(chosen == applied && applied > last && entries.is_empty());
        }
    }
    eprintln!("{in_doubt} entries in doubt, {behind} shards behind");
    assert!(in_doubt > 0 && behind > 0);
}

/// A shard that stands alone, with items in its tree, and newer ones in the log only.
fn alone(config: StoreConfig, seed: u64) -> Rig {
    let mut rig = Rig::new(config, seed);
    let group = rig.create();
    for number in 0..60 {
        rig.put_patiently(group, &key(number % 40), 300);
        rig.pump();
        if number == 30 {
            rig.checkpoint();
        }
    }
    while !rig.model.pending.is_empty() {
        rig.pump();
    }
    rig
}

/// Every operation is a place to crash at, before and after it.
pub(super) struct Crashing<'a> {
    pub(super) disk: &'a mut SimDisk,
    pub(super) images: Vec<SimDisk>,
}

impl BlockingDisk for Crashing<'_> {
    fn carry_out(&mut self, op: DiskOp) -> DiskDone {
        let reads = matches!(op, DiskOp::Read { .. });
        self.disk.submit(op);
        let mut random = SimRandom::new(self.images.len() as u64);
        if !reads {
            self.images.push(self.disk.after_process_crash(&mut random));
        }
        let op = self.disk.in_flight().last().expect("just submitted");
        let done = self.disk.complete(op).expect("in flight");
        if !reads {
            self.images.push(self.disk.after_process_crash(&mut random));
        }
        done
    }
}

#[test]
fn a_crash_at_any_write_leaves_the_old_shard_or_the_new_one_whole() {
    let config = smallest();
    let rig = alone(config, 5);
    let mut disk = copy(&rig.disk);
    let salvage = read(&config, &mut disk);
    let log = disk.image(ShardFile::Log);
    let mut crashing = Crashing { disk: &mut disk, images: Vec::new() };
    salvage.refound(&IDENTITY, &mut crashing, NOW).unwrap();
    let images = crashing.images;
    assert!(disk.image(ShardFile::Log) == log, "the log is not written to");
    let (mut old, mut new) = (0, 0);
    for mut crashed in images {
        let found = match open_on(&config, &mut crashed, NOW) {
            Ok(mut opened) => {
                old += 1;
                contents(&mut opened.store, &mut crashed, NOW)
            }
            Err(OpenError::Foreign { found: NEW, .. }) => {
                new += 1;
                contents(&mut open_new(&config, &mut crashed), &mut crashed, NOW)
            }
            Err(error) => panic!("{error}"),
        };
        assert_eq!(found.unwrap(), rig.model.chosen);
    }
    eprintln!("{old} times the old one, {new} times the new one");
    assert!(old > 3 && new > 0);
}

#[test]
fn the_old_shard_is_back_when_its_superblocks_are() {
    let config = smallest();
    let rig = alone(config, 8);
    let mut disk = copy(&rig.disk);
    let before = disk.image(ShardFile::Pages)[..2 * BLOCK_BYTES].to_vec();
    read(&config, &mut disk).refound(&IDENTITY, &mut disk, NOW).unwrap();
    let mut pages = disk.image(ShardFile::Pages);
    pages[..2 * BLOCK_BYTES].copy_from_slice(&before);
    let mut disk = SimDisk::from_image(&disk.image(ShardFile::Log), &pages);
    let mut opened = open_on(&config, &mut disk, NOW).unwrap();
    assert_eq!(contents(&mut opened.store, &mut disk, NOW).unwrap(), rig.model.chosen);
}

#[test]
fn what_lies_around_a_damaged_part_of_the_log_is_kept_and_the_rest_is_counted() {
    let config = tiny();
    let (mut damaged, mut partly) = (0, 0);
    for seed in 0..or_soak(8, 40) {
        let rig = alone(config, seed);
        let mut disk = copy(&rig.disk);
        let mut random = SimRandom::new(seed);
        // One batch behind the checkpoint.
        let (start, end) =
            (rig.store.checkpointer.superblock().log_start.lsn, rig.store.wal.log().durable_lsn());
        let blocks = ((end.0 - start.0) / BLOCK_BYTES as u64) as usize;
        let at = start.after((random.below(blocks) * BLOCK_BYTES) as u64);
        disk.flip_bit(ShardFile::Log, config.log.offset_bytes(at) + 20, 3);
        if open_on(&config, &mut copy(&disk), NOW).is_ok() {
            continue;
        }
        damaged += 1;
        let salvage = read(&config, &mut disk);
        assert!(salvage.log_damage().is_some());
        let found = salvage.groups().next().unwrap();
        partly += u64::from((1..10).contains(&found.missing));
        salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
        let mut store = open_new(&config, &mut disk);
        let items = contents(&mut store, &mut disk, NOW).unwrap().remove(&1).unwrap();
        let all = &rig.model.chosen[&1];
        let lost = all.iter().filter(|(key, item)| items.get(*key) != Some(item)).count() as u64;
        assert!(lost <= found.missing, "{lost} items differ, {} writes are missing", found.missing);
        // It takes writes.
        let group = store.groups.ordinal(GroupId(1)).unwrap();
        sole::write(&mut store, group, &key(1), Some(&item(1, 100))).unwrap();
    }
    eprintln!("{damaged} logs damaged, of {partly} few writes are missing");
    assert!(damaged > 5 && partly > 5);
}

#[test]
fn groups_without_a_member_are_founded_anew_whole() {
    let rig = super::upgrade::lone(1);
    let mut disk = copy(&rig.disk);
    read(&rig.config, &mut disk).refound(&IDENTITY, &mut disk, NOW).unwrap();
    let found = contents(&mut open_new(&rig.config, &mut disk), &mut disk, NOW).unwrap();
    assert!(found == rig.model.chosen, "{}", rig.model.explain(&found));
}

#[test]
fn items_on_damaged_pages_are_counted_and_the_others_get_a_tree_of_their_own() {
    let config = tiny();
    let mut rig = Rig::new(config, 3);
    let group = rig.create();
    for number in 0..300 {
        rig.put_patiently(group, &key(number), if number % 30 == 0 { 9_000 } else { 200 });
        rig.pump();
    }
    rig.close();
    let mut disk = copy(&rig.disk);
    let tree = rig.store.groups.get(rig.ordinal(group)).tree;
    let (bytes, mut leaves) = (disk.image(ShardFile::Pages), Vec::new());
    let mut read_page = |page: &PageRef| {
        let (at, mut buf) = (page.id as usize * BLOCK_BYTES, BlockBuf::zeroed(page.blocks.into()));
        let len = buf.len();
        buf.copy_from_slice(&bytes[at..at + len]);
        Ok::<_, DiskError>(buf)
    };
    verify::verify(config.log.shard, &tree, &mut read_page, &mut |page| {
        leaves.extend((page.level == 0).then_some(*page));
    });
    assert!(leaves.len() > 5);
    for leaf in [leaves[0], leaves[leaves.len() / 2]] {
        disk.flip_bit(ShardFile::Pages, leaf.id * BLOCK_BYTES as u64 + 100, 1);
    }
    let salvage = read(&config, &mut disk);
    let found = salvage.groups().next().unwrap();
    assert_eq!(found.damaged_pages, 2);
    salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
    let mut store = open_new(&config, &mut disk);
    let items = contents(&mut store, &mut disk, NOW).unwrap().remove(&group).unwrap();
    let all = &rig.model.chosen[&group];
    assert!(found.damaged_items > 0);
    assert_eq!(items.len() as u64, all.len() as u64 - found.damaged_items);
    assert!(items.iter().all(|(key, item)| all.get(key) == Some(item)));
}

#[test]
fn a_salvage_sees_patches() {
    salvage_without_last_leaf(patches::patched(1));
}

#[test]
fn a_salvage_revives_no_dead_entry() {
    salvage_without_last_leaf(dead_entries::marked(1));
}

fn salvage_without_last_leaf((mut rig, group): (Rig, u64)) {
    rig.close();
    let (mut disk, leaf) = (copy(&rig.disk), scrub::pages(&rig.store, &rig.disk).pop().unwrap());
    disk.flip_bit(ShardFile::Pages, leaf.id * BLOCK_BYTES as u64 + 100, 1);
    let salvage = read(&rig.config, &mut disk);
    let found = salvage.groups().next().unwrap();
    assert_eq!(found.damaged_pages, 1);
    salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
    let mut store = open_new(&rig.config, &mut disk);
    let items = contents(&mut store, &mut disk, NOW).unwrap().remove(&group).unwrap();
    let all = &rig.model.chosen[&group];
    assert!(items.iter().eq(all.iter().take(all.len() - found.damaged_items as usize)));
    space::assert_no_leak(&store, &mut disk);
}

#[test]
fn a_group_that_was_not_here_begins_with_what_is_written_to_it() {
    let config = smallest();
    let mut disk = copy(&alone(config, 1).disk);
    let mut salvage = read(&config, &mut disk);
    salvage.create(GroupId::SYSTEM, b"system");
    salvage.write(GroupId::SYSTEM, &key(1), Some(b"a")).unwrap();
    salvage.write(GroupId::SYSTEM, &key(2), Some(b"b")).unwrap();
    salvage.write(GroupId::SYSTEM, &key(1), None).unwrap();
    salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
    let mut store = open_new(&config, &mut disk);
    let payload =
        store.groups.list().find(|(_, group)| group.id == GroupId::SYSTEM).unwrap().1.payload;
    assert_eq!(payload, b"system");
    let items = contents(&mut store, &mut disk, NOW).unwrap();
    assert_eq!(items[&GroupId::SYSTEM.0], Items::from([(key(2), b"b".to_vec())]));
}

/// All items of all groups.
fn all_items(salvage: &Salvage, disk: &mut SimDisk) -> Contents {
    let items = |found: SalvagedGroup| {
        let items = salvage.items(found.group, disk);
        (found.group.0, items.into_iter().collect())
    };
    salvage.groups().map(items).collect()
}

#[test]
fn a_group_that_was_divided_gives_back_both_halves() {
    let (mut halves, mut undivided) = (0, 0);
    for seed in 0..10 {
        let mut three = Three::new(400 + seed, [MemberRole::Storage; 3]);
        three.run(600, false);
        three.splits_one_in = Some(30);
        // Some soon after a split, some when a checkpoint has both halves.
        while three.nodes[0].store.groups.lineage(three.nodes[0].group).is_none() {
            three.run(1, false);
        }
        three.run(3 + 150 * (seed % 3), seed % 2 == 1);
        let config = three.config;
        for index in 0..3 {
            let node = &three.nodes[index];
            undivided += usize::from(node.store.groups.is_splitting(node.group));
            let mut disk = node.disk.after_process_crash(&mut SimRandom::new(seed));
            let salvage = read(&config, &mut disk);
            assert!(salvage.groups().all(|found| found.missing == 0) && salvage.strays() == 0);
            let own = salvage.groups().find(|found| found.group == GROUP).unwrap();
            let items = all_items(&salvage, &mut disk);
            if own.in_doubt == 0 {
                assert!(items[&GROUP.0] == three.items_at(own.chosen_slot));
                for (slot, split) in three.splits_upto(own.chosen_slot) {
                    let mut upper = three.items_at(Slot(slot.0 - 1));
                    upper.retain(|key, _| split.upper().contains(key));
                    let child = split.child(GROUP).unwrap().group;
                    assert!(items[&child.0] == upper, "seed {seed}, node {index}, slot {slot}");
                }
            }
            let held: Vec<_> = salvage.groups().map(|found| (found.group, found.holds)).collect();
            halves += held.len() - 1;
            salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();

            let mut store = open_new(&config, &mut disk);
            assert!(contents(&mut store, &mut disk, NOW).unwrap() == items);
            for (group, holds) in held {
                let ordinal = store.groups.ordinal(group).unwrap();
                let found = store.groups.lineage(ordinal).map(|l| (l.range().clone(), l.epoch()));
                assert_eq!(found, holds);
                assert_eq!(
                    store.recovered(ordinal).configurations[0].configuration.members()[0].id,
                    { member(group) }
                );
            }
            space::assert_no_leak(&store, &mut disk);
        }
    }
    eprintln!("{halves} halves, {undivided} shards whose checkpoints did not have them");
    assert!(halves > 30 && undivided > 5);
}

#[test]
fn a_split_that_cannot_be_read_is_known_by_the_childs_birth() {
    let (mut damaged, mut known, mut missing) = (0, 0, 0);
    for seed in 0..or_soak(16, 60) {
        let mut three = Three::new(500 + seed, [MemberRole::Storage; 3]);
        three.run(500, false);
        three.splits_one_in = Some(5);
        while three.nodes[0].store.groups.lineage(three.nodes[0].group).is_none() {
            three.run(1, false);
        }
        three.splits_one_in = None;
        three.run(2, false);
        let (config, node) = (three.config, &three.nodes[0]);
        let mut random = SimRandom::new(seed);
        let mut disk = node.disk.after_process_crash(&mut random);
        let (start, end) = (
            node.store.checkpointer.superblock().log_start.lsn,
            node.store.wal.log().durable_lsn(),
        );
        let blocks = (end.0 - start.0) / BLOCK_BYTES as u64;
        // Near the end, where the split is.
        let back = random.below(blocks.min(6) as usize) as u64 + 1;
        let at = start.after((blocks - back) * BLOCK_BYTES as u64);
        disk.flip_bit(ShardFile::Log, config.log.offset_bytes(at) + 20, 3);
        let salvage = read(&config, &mut disk);
        damaged += usize::from(salvage.log_damage().is_some());
        missing += salvage.groups().map(|found| found.missing).sum::<u64>();
        let items = all_items(&salvage, &mut disk);
        // Nothing is in two groups, and nothing outside of the keys that its group holds.
        for found in salvage.groups().filter(|found| found.group != BUSY) {
            known += usize::from(found.holds.is_some() && found.group != GROUP);
            let held = found.holds.map_or(KeyRange::ALL, |(range, _)| range);
            assert!(items[&found.group.0].keys().all(|key| held.contains(key)), "seed {seed}");
        }
        salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
        let mut store = open_new(&config, &mut disk);
        assert!(contents(&mut store, &mut disk, NOW).unwrap() == items, "seed {seed}");
    }
    eprintln!("{damaged} damaged, {known} children known, {missing} writes missing");
    assert!(damaged > 10 && known > 10 && missing > 0);
}

#[test]
fn a_salvage_counts_the_items_of_a_lost_dictionary_and_keeps_the_others() {
    packed::run(|| {
        let (mut rig, [group, other]) = packed::two_groups();
        rig.close();
        let ordinal = rig.ordinal(group);
        packed::corrupt_dictionary(&mut rig, ordinal, &[0, 1]);
        let mut disk = copy(&rig.disk);
        let salvage = read(&rig.config, &mut disk);
        let lost = Vec::from_iter(salvage.groups().map(|it| it.damaged_items as usize));
        assert!(lost[0] > 0 && lost[1] == 0, "{lost:?}");
        salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
        let mut store = open_new(&rig.config, &mut disk);
        let (found, all) = (contents(&mut store, &mut disk, NOW).unwrap(), &rig.model.chosen);
        assert!(found[&other] == all[&other]);
        assert_eq!(found[&group].len(), all[&group].len() - lost[0]);
        assert!(found[&group].iter().all(|(key, item)| all[&group].get(key) == Some(item)));
        space::assert_no_leak(&store, &mut disk);
    });
}

#[test]
fn a_salvage_forgets_a_lost_dictionary_that_no_item_needs() {
    packed::run(|| {
        let (mut rig, [group, _]) = packed::two_groups();
        rig.close();
        packed::open_with(&mut rig, None);
        packed::fill(&mut rig, group, 0..120);
        rig.close();
        let ordinal = rig.ordinal(group);
        packed::corrupt_dictionary(&mut rig, ordinal, &[0, 1]);
        let mut disk = copy(&rig.disk);
        let salvage = read(&rig.config, &mut disk);
        assert!(salvage.groups().all(|it| it.damaged_items == 0));
        salvage.refound(&IDENTITY, &mut disk, NOW).unwrap();
        let mut store = open_new(&rig.config, &mut disk);
        assert!(store.groups.iter().all(|(_, state)| !state.dictionaries.is_corrupt));
        assert!(contents(&mut store, &mut disk, NOW).as_ref() == Ok(&rig.model.chosen));
    });
}

packed::with_packing! {
    the_last_of_three_keeps_all_that_it_accepted_and_becomes_the_only_member,
    a_group_that_was_divided_gives_back_both_halves,
}
