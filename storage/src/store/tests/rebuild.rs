//! A store whose items differ from another's in any way is rebuilt from it, while both apply the same entries.

use forebay_core::digest::Digest;
use forebay_core::message::peer::Differences;
use forebay_core::message::peer::snapshot::push_entry;
use forebay_core::paxos::MemberRole;
use forebay_core::planted::{self, Bug};

use super::member::{GROUP, Watch};
use super::*;
use crate::sim_disk::CrashOptions;
use crate::tree::verify::verify;

/// The keys that [`Watch::accept`] writes are among the first ones.
const ENTRY_SIZES: [usize; 7] = [0, 40, 900, 0, 2_500, 60, 300];

struct Pair {
    source: Watch,
    receiver: Watch,
    random: SimRandom,
    /// Entries that both are still to get.
    entries_left: u64,
    /// Both trim a part of each response while it is on its way.
    trims: bool,
}

impl Pair {
    /// Of `count` keys, one in `differ_one_in` has another item on the receiver, or is on one side only.
    fn new(config: StoreConfig, seed: u64, count: usize, differ_one_in: usize) -> Pair {
        let watch = || Watch::new(config, MemberRole::Storage, seed, 0);
        let random = SimRandom::new(seed);
        let mut pair =
            Pair { source: watch(), receiver: watch(), random, entries_left: 8, trims: false };
        pair.write();
        for number in 0..count {
            let bytes = [20, 60, 300, 900, 5_000][pair.random.below(5)];
            let version = |version: u64| Some(item((version << 20) + number as u64, bytes));
            let items = match pair.random.below(3 * differ_one_in) {
                0 => [version(1), None],
                1 => [None, version(1)],
                2 => [version(1), version(2)],
                _ => [version(1), version(1)],
            };
            for (watch, item) in [&mut pair.source, &mut pair.receiver].into_iter().zip(items) {
                let Some(item) = item else { continue };
                while !watch.rig.store.forge(watch.group, &key(number), &item) {
                    watch.rig.now.0 += Nanos::PER_MILLI;
                    watch.settle();
                }
            }
        }
        pair.receiver.checkpoint();
        pair
    }

    /// Both apply the next entries.
    fn write(&mut self) {
        for watch in [&mut self.source, &mut self.receiver] {
            let first = watch.last() + 1;
            while !watch.accept_if_room(17, first, &ENTRY_SIZES) {
                watch.rig.now.0 += Nanos::PER_MILLI;
                watch.settle();
            }
            watch.settle();
            watch.choose(watch.last());
        }
    }

    /// Flips a bit in some pages of the receiver's tree, of any level. It knows of the first.
    fn corrupt(&mut self, count: usize) {
        let Watch { rig: Rig { store, disk, .. }, group, .. } = &mut self.receiver;
        let mut pages = Vec::new();
        let tree = store.groups.get(*group).tree;
        verify(ShardId(3), &tree, &mut |page| space::read(disk, page), &mut |page| {
            pages.push(*page)
        });
        for number in 0..count.min(pages.len()) {
            let is_interior =
                |page: &&PageRef| (1..crate::tree::LEVEL_OVERFLOW).contains(&page.level);
            let interior = pages.iter().filter(is_interior).nth(self.random.below(12)).copied();
            let page = interior.filter(|_| number == 1);
            let page = page.unwrap_or(pages[self.random.below(pages.len())]);
            pages.retain(|other| *other != page);
            disk.flip_bit(ShardFile::Pages, page.id * BLOCK_BYTES as u64 + 50, 1);
            store.pages.cache_mut().forget(page.id);
            if number == 0 {
                store.repair.found_damaged(*group, page, &mut store.groups, &mut store.receiver);
            }
        }
    }

    /// Runs the rebuild to its end, and calls `look` after each of the receiver's disk operations.
    fn rebuild(&mut self, look: impl FnMut(&mut Pair)) {
        assert!(self.receiver.rig.store.demote(self.receiver.group));
        assert_eq!(self.attempt(look), Ok(()));
    }

    /// One attempt to rebuild the demoted receiver.
    fn attempt(&mut self, mut look: impl FnMut(&mut Pair)) -> Result<(), InstallError> {
        let group = self.receiver.group;
        self.receiver.rig.store.begin_rebuild(group, RebuildPurpose::Repair).expect("it is free");
        for _ in 0..200_000 {
            self.receiver.rig.now.0 += Nanos::PER_MILLI;
            self.receiver.turn();
            if self.receiver.complete() {
                look(self);
            }
            let store = &mut self.receiver.rig.store;
            if let Some((_, error)) = store.receiver.take_failure() {
                return Err(error);
            }
            if store.take_installed().is_some() {
                let [source, receiver] = [&mut self.source, &mut self.receiver].map(items_of);
                assert!(source == receiver);
                return Ok(());
            }
            match store.rebuild_need(1 + self.random.below(20_000) as u64) {
                RebuildNeed::Nothing => {}
                RebuildNeed::Ranges(_, ranges) => {
                    let reader = RangeReader::new(&ranges, &self.source.rig.store);
                    self.respond(reader);
                }
                RebuildNeed::Digest(_) => self.tell_digest(),
            }
        }
        panic!("it never ends: {:?}", self.receiver.rig.store.receiver);
    }

    fn respond(&mut self, mut reader: RangeReader) {
        loop {
            match reader.step(&mut self.source.rig.store, self.source.group) {
                RangeRead::Done(found) => {
                    // The response is on its way while newer entries are applied.
                    let has_hot_key = (1..=7).map(key).any(|hot| {
                        let mut sent =
                            forebay_core::message::peer::snapshot::entries(found.entries);
                        sent.any(|(key, _)| key == hot)
                    });
                    if self.entries_left > 0 && has_hot_key {
                        self.entries_left -= 1;
                        self.write();
                    }
                    let sent = forebay_core::message::peer::snapshot::entries(found.entries);
                    if let Some((end, _)) = sent.take(3).last().filter(|_| self.trims) {
                        for watch in [&mut self.source, &mut self.receiver] {
                            while !watch.accept_writes(
                                17,
                                watch.last() + 1,
                                vec![(trim::trim_key(end), None)],
                            ) {
                                watch.rig.now.0 += Nanos::PER_MILLI;
                                watch.settle();
                            }
                            watch.settle();
                            watch.choose(watch.last());
                        }
                        self.trims = self.random.chance(3, 4);
                    }
                    self.receiver.rig.store.receiver.receive_ranges(&found).expect("it fits");
                    return;
                }
                RangeRead::NotYet { .. } => self.source.settle(),
                refusal => panic!("{refusal:?}"),
            }
        }
    }

    fn tell_digest(&mut self) {
        let slot = self.receiver.rig.store.verify_rebuild(0).expect("it has caught up");
        let items = items_of(&mut self.source);
        let digests = items.iter().map(|(key, item)| Digest::of(key, item));
        self.receiver
            .rig
            .store
            .receiver
            .confirm_rebuild(slot, digests.fold(Digest::EMPTY, |a, b| a + b));
    }
}

fn items_of(watch: &mut Watch) -> Items {
    watch.settle();
    let Rig { store, disk, now, .. } = &mut watch.rig;
    contents(store, disk, *now).expect("no damage").remove(&GROUP.0).expect("it is there")
}

#[test]
fn a_rebuild_sees_no_dead_entries_on_either_side() {
    let mut pair = Pair::new(tiny(), 1, 400, 40);
    for (side, watch) in [&mut pair.source, &mut pair.receiver].into_iter().enumerate() {
        watch.rig.store.pages.allow_version_4();
        // A leaf that splits keeps the entries of its other half as dead ones.
        for numbers in [(0..180).step_by(2), (1 + 2 * side as u8..180).step_by(18)] {
            for number in numbers {
                let key = [0x80, 0, 0, 0, 0, 0, 0, number];
                while !watch.rig.store.forge(watch.group, &key, &item(1, 1_100)) {
                    watch.rig.now.0 += Nanos::PER_MILLI;
                    watch.settle();
                }
            }
            watch.checkpoint();
        }
        assert!(dead_entries::dead_entries(&mut watch.rig, GROUP.0) > 5);
    }
    pair.rebuild(|_| {});
    let Rig { store, disk, .. } = &mut pair.receiver.rig;
    space::assert_no_leak(store, disk);
}

#[test]
fn a_rebuild_arrives_at_the_sources_items_whatever_differs() {
    for seed in 0..12 {
        let (count, one_in) = ([0, 9, 400][seed as usize % 3], [1, 3, 40, 1][seed as usize % 4]);
        let mut pair = Pair::new(tiny(), seed, count, one_in);
        pair.rebuild(|_| {});
        let Rig { store, disk, .. } = &mut pair.receiver.rig;
        space::assert_no_leak(store, disk);
    }
}

#[test]
fn a_rebuild_restores_no_row_that_is_trimmed_meanwhile() {
    for seed in 0..6 {
        let mut pair = Pair::new(tiny(), seed, 0, 1);
        (pair.entries_left, pair.trims) = (0, true);
        // The receiver has missed a trim, and the newest rows.
        for (watch, numbers) in [(&mut pair.source, 30..200), (&mut pair.receiver, 0..90)] {
            for key in numbers.map(trim::sequence_key) {
                while !watch.rig.store.forge(watch.group, &key, &item(1, 300)) {
                    watch.rig.now.0 += Nanos::PER_MILLI;
                    watch.settle();
                }
            }
        }
        pair.rebuild(|_| {});
    }
}

#[test]
fn a_rebuild_whose_digest_keeps_differing_falls_back_to_a_full_copy() {
    let mut pair = Pair::new(tiny(), 1, 200, 3);
    // No pass removes the receiver's extra items.
    planted::plant(Some(Bug::KeepDeleted));
    assert!(pair.receiver.rig.store.demote(pair.receiver.group));
    for _ in 0..2 {
        assert!(matches!(pair.attempt(|_| {}), Err(InstallError::Digest { .. })));
    }
    assert_eq!(pair.attempt(|_| {}), Ok(()));
    planted::plant(None);
    let Rig { store, disk, .. } = &mut pair.receiver.rig;
    space::assert_no_leak(store, disk);
}

#[test]
fn a_rebuild_on_a_full_disk_reaches_the_deletes_that_free_its_space() {
    let mut pair = Pair::new(tiny(), 1, 0, 1);
    pair.entries_left = 0;
    // The new items precede the deleted ones.
    for (watch, prefix, count) in [(&mut pair.source, 1, 20), (&mut pair.receiver, 2, 200)] {
        for number in 0..count {
            let key = [&[prefix][..], &key(11 * number + 2)].concat();
            while !watch.rig.store.forge(watch.group, &key, &item(1, 3_000)) {
                watch.rig.now.0 += Nanos::PER_MILLI;
                watch.settle();
            }
        }
    }
    pair.receiver.checkpoint();
    let Watch { rig: Rig { store, disk, .. }, group, .. } = &mut pair.receiver;
    disk.set_bytes_max(ShardFile::Pages, disk.file_bytes(ShardFile::Pages));
    store.checkpointer.occupy_free_space(0, &store.memtable, &mut store.pages);
    assert!(store.demote(*group));
    assert_eq!(pair.attempt(|_| {}), Err(InstallError::DiskFull));
    assert!((0..20).any(|_| pair.attempt(|_| {}).is_ok()));
}

#[test]
fn corrupt_pages_of_any_level_are_replaced() {
    for seed in 0..24 {
        let mut pair = Pair::new(tiny(), seed, [3, 60, 500][seed as usize % 3], 30);
        pair.entries_left = 0;
        pair.corrupt(1 + seed as usize % 5);
        pair.rebuild(|_| {});
        let Watch { rig: Rig { store, disk, .. }, group, .. } = &mut pair.receiver;
        let tree = store.groups.get(*group).tree;
        let report = packed::report(store, disk, *group);
        assert_eq!((report.damages, report.totals), (vec![], tree.totals()), "seed {seed}");
        let stats = store.stats();
        assert_eq!((stats.damaged_pages, stats.members_damaged), (stats.repaired_pages, 0));
    }
}

#[test]
fn every_crash_state_is_the_old_replica_a_log_replica_or_the_new_one() {
    let mut pair = Pair::new(smallest(), 3, 60, 2);
    pair.entries_left = 0;
    let [new, old] = [&mut pair.source, &mut pair.receiver].map(items_of);
    let (mut olds, mut logs, mut news) = (0, 0, 0);
    pair.rebuild(|pair| {
        let Rig { disk, config, now, .. } = &pair.receiver.rig;
        let options = CrashOptions { images_max: 6, sector_bytes: 512, seed: pair.random.bits() };
        for mut image in disk.crash_images(options) {
            let mut store = open_on(config, &mut image, *now).expect("it opens").store;
            let (group, _, role) = store.groups.members().next().expect("it is there");
            assert!(store.recovered(group).promised.0 >= 17, "a promise was lost");
            space::assert_no_leak(&store, &mut image);
            let found = &contents(&mut store, &mut image, *now).expect("no damage")[&GROUP.0];
            if role == MemberRole::Storage {
                assert!(*found == old || *found == new);
                *(if *found == old { &mut olds } else { &mut news }) += 1;
                continue;
            }
            // What `forebay recover` would find: no item is older than it was, and none is missing.
            for key in old.keys().chain(new.keys()).chain(found.keys()) {
                assert!([old.get(key), new.get(key)].contains(&found.get(key)));
            }
            logs += 1;
        }
    });
    assert!(olds > 0 && logs > 0 && news > 0, "{olds} {logs} {news}");
}

#[test]
fn a_response_that_does_not_fit_the_request_changes_nothing() {
    let mut pair = Pair::new(tiny(), 1, 200, 1);
    let Watch { rig, group, .. } = &mut pair.receiver;
    assert!(rig.store.demote(*group));
    rig.store.begin_rebuild(*group, RebuildPurpose::Repair).expect("it is free");
    rig.settle();
    let RebuildNeed::Ranges(_, ranges) = rig.store.rebuild_need(1) else { panic!("no request") };
    let (slot, last) = (ranges.at_least, ranges.iter().last().and_then(|(last, _)| last));
    let (last, count) = (last.expect("there are more keys").to_vec(), ranges.iter().count() as u8);
    let entries = |keys: &[&[u8]]| {
        let mut entries = Vec::new();
        keys.iter().for_each(|key| push_entry(key, b"item", &mut entries));
        entries
    };
    let beyond = [&last[..], b"+"].concat();
    for (what, slot, covered, equal, entries) in [
        ("too old", Slot(slot.0 - 1), 1, 1, entries(&[])),
        ("no progress", slot, 0, 0, entries(&[])),
        ("too many ranges", slot, count + 1, 0, entries(&[])),
        ("items of an equal range", slot, 1, 1, entries(&[&[0]])),
        ("out of order", slot, 1, 0, entries(&[&[0, 0], &[0]])),
        ("beyond the request", slot, count, 0, entries(&[&beyond])),
    ] {
        let (items_total, bytes_total, entries) = (0, 0, &entries[..]);
        let found = Differences { slot, items_total, bytes_total, covered, equal, entries };
        assert_eq!(rig.store.receiver.receive_ranges(&found), Err(InstallError::Order), "{what}");
    }
    assert!(matches!(rig.store.rebuild_need(1), RebuildNeed::Ranges(..)));
}

forebay_core::catches! {
    OverwriteNewer => a_rebuild_arrives_at_the_sources_items_whatever_differs,
    RestoreTrimmed => a_rebuild_restores_no_row_that_is_trimmed_meanwhile,
    KeepUndecodableItems => a_replica_that_has_lost_a_dictionary_is_rebuilt_from_nothing,
    KeepDeleted => a_rebuild_arrives_at_the_sources_items_whatever_differs,
}

#[test]
fn a_replica_that_has_lost_a_dictionary_is_rebuilt_from_nothing() {
    packed::run(|| {
        let mut pair = Pair::new(tiny(), 1, 400, 40);
        let Watch { rig, group, .. } = &mut pair.receiver;
        packed::corrupt_dictionary(rig, *group, &[0, 1]);
        rig.cold_start();
        rig.turn();
        let mut damaged = Vec::new();
        rig.store.repair.take_damaged(&mut damaged);
        assert_eq!(damaged, [*group]);
        assert!(rig.store.demote(*group));
        assert_eq!(pair.attempt(|_| {}), Err(InstallError::Undecodable));
        assert_eq!(pair.attempt(|_| {}), Ok(()));
        let Watch { rig, group, .. } = &mut pair.receiver;
        rig.cold_start();
        rig.turn();
        assert!(!rig.store.groups.is_state_damaged(*group));
    });
}

packed::with_packing! {
    a_rebuild_arrives_at_the_sources_items_whatever_differs,
    corrupt_pages_of_any_level_are_replaced,
}
