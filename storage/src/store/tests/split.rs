//! Splits of the group of [`super::three`], whatever crashes. Nobody drives the children: they keep what they
//! began with, so that every restart and the end can tell whether it is all there, once, on each side.

use forebay_core::paxos::{At, MemberRole, SplitEntry, SplitTerms};
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::split::Split;
use forebay_core::testing::or_soak;

use super::three::{GROUP, KEYS, NODES, Node, Three, Wire};
use super::*;
use crate::store::groups::TreeSharing;

impl Node {
    /// Whether its group has the key, and this member may write to it if it leads.
    pub(super) fn serves(&self, key: &[u8]) -> bool {
        let lineage = self.store.groups.lineage(self.group);
        !self.replica.is_fenced(key) && lineage.is_none_or(|lineage| lineage.range().contains(key))
    }

    /// Proposes a split before this key, if it leads and now is the time.
    fn split(&mut self, cut: &[u8], now: Nanos) -> bool {
        let at = At { now, liveness: &self.liveness, random: 0 };
        let lineage = self.store.groups.lineage(self.group);
        let divided_at = lineage.map_or(Slot(0), |lineage| lineage.divided_at());
        let terms = SplitTerms { divided_at, passed: Slot(0), storage_replicas: 2, stalled: None };
        let Ok(members) = self.replica.may_split(terms, at) else { return false };
        let (range, epoch) = match lineage {
            Some(lineage) => (lineage.range().clone(), lineage.epoch()),
            None => (KeyRange::ALL, 1),
        };
        let cut = Separator::from_bytes(cut).expect("a key");
        let Some(split) = Split::new(epoch, range, members, cut) else { return false };
        let staged = split.to_bytes();
        let Ok(handle) = self.store.stage_split(self.group, &staged) else { return false };
        let (bytes, cut) = (staged.len() as u32, split.cut().as_bytes());
        let entry = SplitEntry { handle, bytes, members: &members, cut };
        self.replica.split(entry, terms, at, &mut self.effects).expect("it may");
        true
    }
}

impl Three {
    pub(super) fn split_sometimes(&mut self) {
        let Some(one_in) = self.splits_one_in else { return };
        if !self.random.chance(1, one_in) {
            return;
        }
        // The client goes on with the lowest keys.
        let mut keys: Vec<Vec<u8>> = (0..KEYS).map(self.keys()).collect();
        keys.sort();
        let cut = keys.swap_remove(KEYS / 4 + self.random.below(KEYS - KEYS / 4));
        for index in 0..NODES {
            if self.nodes[index].down_until.is_none() && self.nodes[index].split(&cut, self.now) {
                self.carry_out(index);
            }
        }
    }

    /// The splits that were chosen up to `slot`.
    pub(super) fn splits_upto(&self, slot: Slot) -> impl Iterator<Item = (Slot, &Split)> {
        let chosen = self.truth[..slot.0 as usize].iter().zip(1..);
        chosen.filter_map(|((_, wire), slot)| match wire {
            Wire::Split(split) => Some((Slot(slot), &**split)),
            _ => None,
        })
    }

    /// The children on a shard whose member of the group is at `applied` are those of all splits up to there, and
    /// have what they began with.
    pub(super) fn check_children(&self, store: &Store, found: &Contents, applied: Slot) {
        let mut expected = 1;
        for (slot, split) in self.splits_upto(applied) {
            let child = split.child(GROUP).expect("it has one").group;
            let items = found.get(&child.0).unwrap_or_else(|| panic!("no child of slot {slot}"));
            expected += 1;
            let ordinal = store.groups.ordinal(child).expect("just found");
            if store.groups.applied_slot(ordinal) < slot {
                assert!(self.snapshots.is_some() && items.is_empty(), "a child without its items");
                continue;
            }
            let mut upper = self.items_at(Slot(slot.0 - 1));
            upper.retain(|key, _| split.upper().contains(key));
            assert!(*items == upper, "{} of {} items, slot {slot}", items.len(), upper.len());
        }
        let groups = store
            .groups
            .members()
            .filter(|(group, ..)| store.groups.id(*group) != super::three::BUSY)
            .count();
        assert_eq!(groups, expected, "a child of a split that was not applied: {applied}");
    }
}

#[test]
fn both_halves_are_there_once_whatever_crashes() {
    let (mut splits, mut crashes) = (0, 0);
    for seed in 300..310 {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]);
        three.splits_one_in = Some(60);
        three.run(2500, true);
        three.converge();
        splits += three.splits_upto(Slot(three.truth.len() as u64)).count();
        crashes += three.crashes;
    }
    eprintln!("{splits} splits, {crashes} crashes");
    assert!(splits > 20 && crashes > 20);
}

#[test]
fn a_log_replica_has_the_childs_log_replica_beside_it() {
    let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
    let mut three = Three::new(311, roles);
    three.splits_one_in = Some(60);
    three.run(2500, true);
    three.converge();
    let last = Slot(three.truth.len() as u64);
    let splits = three.splits_upto(last).count();
    assert!(splits > 1);
    let members: Vec<_> = three.nodes[2].store.groups.members().collect();
    assert_eq!(members.len(), 1 + splits);
    assert!(members.iter().all(|(_, _, role)| *role == MemberRole::Log));
}

#[test]
fn a_log_replica_makes_the_children_of_splits_that_have_left_the_logs() {
    let (mut splits, mut missed) = (0, 0);
    for seed in 340..346 {
        let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
        let mut three = Three::new(seed, roles).with_snapshots();
        three.splits_one_in = Some(80);
        for _ in 0..3 {
            three.run(400, seed % 2 == 0);
            if three.nodes[2].down_until.is_none() {
                three.crash(2);
            }
            three.nodes[2].down_until = Some(three.now + 1500 * Nanos::PER_MILLI);
            three.run(2500, seed % 3 == 0);
        }
        three.converge();
        let last = Slot(three.truth.len() as u64);
        let (node, found) = (&three.nodes[2], three.splits_upto(last).count());
        let members: Vec<_> = node.store.groups.members().collect();
        assert_eq!(members.len(), 1 + found, "seed {seed}");
        assert!(members.iter().all(|(_, _, role)| *role == MemberRole::Log));
        assert_eq!(
            node.store.groups.lineage(node.group),
            three.nodes[0].store.groups.lineage(three.nodes[0].group)
        );
        splits += found;
        missed += node.missed_births;
    }
    eprintln!("{splits} splits, {missed} of them had left the logs");
    assert!(splits > 5 && missed > 2);
}

#[test]
fn who_was_away_gets_a_snapshot_and_makes_the_children_that_it_missed() {
    let (mut splits, mut without) = (0, 0);
    for seed in 320..or_soak(322, 326) {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]).with_snapshots();
        three.splits_one_in = Some(80);
        for _ in 0..4 {
            let away = three.random.below(NODES);
            three.run(400, seed % 2 == 0);
            if three.nodes[away].down_until.is_none() {
                three.crash(away);
            }
            three.nodes[away].down_until = Some(three.now + 1500 * Nanos::PER_MILLI);
            three.run(2500, false);
        }
        three.converge();
        let last = Slot(three.truth.len() as u64);
        splits += three.splits_upto(last).count();
        for node in &three.nodes {
            let empty = |group: &GroupOrdinal| node.store.groups.applied_slot(*group) == Slot(0);
            without += node.store.groups.members().filter(|(group, _, _)| empty(group)).count();
        }
    }
    eprintln!("{splits} splits, {without} children without items");
    assert!(splits > 5 && without > 0);
}

#[test]
fn a_divided_state_is_dropped_when_a_checkpoint_has_both_halves() {
    let mut three = Three::new(330, [MemberRole::Storage; NODES]);
    three.run(1500, false);
    three.splits_one_in = Some(1);
    while three.nodes[0].store.groups.lineage(three.nodes[0].group).is_none() {
        three.run(1, false);
    }
    three.splits_one_in = None;
    let node = &mut three.nodes[0];
    assert!(node.store.groups.is_splitting(node.group));
    let refused = node.store.drop_group(node.group);
    assert_eq!(refused.unwrap_err(), Refused::Overloaded);
    let states = node.store.groups.iter().filter(|(_, s)| s.sharing != TreeSharing::None);
    assert_eq!(states.count(), 2);
    assert!(!node.store.groups.may_stop(node.group), "the child has the same tree");
    three.run(1500, false);
    let node = &mut three.nodes[0];
    assert!(!node.store.groups.is_splitting(node.group) && node.store.groups.may_stop(node.group));
    assert_eq!(node.store.groups.vouched_slot(node.group), Slot(u64::MAX));
    // Without the child's root here the log is kept for it, until others are known to have theirs.
    let lineage = node.store.groups.lineage(node.group).expect("it was divided");
    let (slot, child) = lineage.children(GROUP).next().expect("once");
    let child = node.store.groups.ordinal(child).expect("it is here");
    node.store.drop_group(child).expect("room");
    three.run(1500, false);
    let node = &mut three.nodes[0];
    let kept = node.store.groups.trimmed_slot(node.group) < slot;
    let vouched = node.store.groups.vouched_slot(node.group);
    assert_eq!(vouched, if kept { Slot(slot.0 - 1) } else { Slot(u64::MAX) });
    node.store.groups.settle_split(GROUP, slot);
    assert_eq!(node.store.groups.vouched_slot(node.group), Slot(u64::MAX));
    node.store.drop_group(node.group).expect("room");
}

/// A log replica's member of a child is dropped, and then the shard forgets that it had passed the split: it does not
/// make the member again, empty.
#[test]
fn a_childs_member_that_is_gone_stays_gone_after_a_crash() {
    let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
    for seed in 350..358 {
        let mut three = Three::new(seed, roles);
        three.run(800, false);
        three.splits_one_in = Some(1);
        while three.nodes[2].store.groups.lineage(three.nodes[2].group).is_none() {
            three.run(1, false);
        }
        // Nothing is written that would have the log say what is chosen.
        (three.splits_one_in, three.writes_one_in) = (None, 1_000_000);
        let node = &mut three.nodes[2];
        let lineage = node.store.groups.lineage(node.group).expect("just looked");
        let (_, child) = lineage.children(GROUP).next().expect("once");
        let ordinal = node.store.groups.ordinal(child).expect("it was made at once");
        node.store.drop_group(ordinal).expect("there is room");
        three.run(100, false);
        // It hears nobody until a checkpoint has removed the last trace.
        three.loss_percent = 100;
        three.crash(2);
        three.run(3_000, false);
        assert!(three.nodes[2].store.groups.find(child).is_none(), "seed {seed}");
        three.loss_percent = 0;
        three.run(1_500, false);
        assert!(three.nodes[2].store.groups.ordinal(child).is_none(), "seed {seed}: it is back");
    }
}

/// It was proposed by an earlier leader, which still holds it behind the split.
#[test]
fn what_was_never_chosen_of_the_parent_is_not_in_flight_in_the_child() {
    let mut three = Three::new(360, [MemberRole::Storage; NODES]);
    three.run(1500, false);
    let highest = (0..KEYS).map(key).max().expect("there are keys");
    let node = &mut three.nodes[0];
    let never = node.store.stage(node.group, &highest, Some(b"never chosen")).expect("room");
    node.store.memtable.propose(never, Slot(1 << 40));
    let current = |node: &mut Node, group| node.store.current(group, &highest, &mut Vec::new());
    assert!(matches!(current(node, node.group), Current::Item { in_flight: true }));
    three.splits_one_in = Some(1);
    while three.nodes[0].store.groups.lineage(three.nodes[0].group).is_none() {
        three.run(1, false);
    }
    let node = &mut three.nodes[0];
    let lineage = node.store.groups.lineage(node.group).expect("just looked");
    let (_, child) = lineage.children(GROUP).next().expect("once");
    let child = node.store.groups.ordinal(child).expect("it was made at once");
    let found = current(node, child);
    assert!(!matches!(found, Current::Item { in_flight: true }), "{found:?}");
}

forebay_core::catches! {
    PassWithoutChild => who_was_away_gets_a_snapshot_and_makes_the_children_that_it_missed,
    SplitWithoutDictionaries => both_halves_keep_their_packed_items,
    DropHalf => a_divided_state_is_dropped_when_a_checkpoint_has_both_halves,
}

packed::with_packing! {
    both_halves_are_there_once_whatever_crashes,
    who_was_away_gets_a_snapshot_and_makes_the_children_that_it_missed,
}

#[test]
fn both_halves_keep_their_packed_items() {
    packed::run(both_halves_are_there_once_whatever_crashes);
}
