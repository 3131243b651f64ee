//! Tests of recording splits. The reports arrive late, twice, from some members only, in any order, and across leader
//! changes.

use forebay_core::routing::{KeyRange, Separator};
use forebay_core::split::Split;

use super::*;
use crate::cluster::SplitVerdict;
use crate::cluster::balance::Load;

/// The true state of a table's groups, according to their logs.
type Real = BTreeMap<GroupId, PartitionRecord>;

/// Splits the group in the middle of its hashes, in this slot.
fn divide(world: &mut World, real: &mut Real, group: GroupId, slot: u64) -> GroupId {
    let parent = real[&group].clone();
    let (first, last) = parent.range.hashes();
    let cut = Separator::before_hash(first + (last - first).div_ceil(2));
    let split = Split::new(parent.epoch, parent.range.clone(), parent.members, cut).unwrap();
    let child = split.child(group).unwrap();
    let half = |group, range, configuration| PartitionRecord {
        range,
        group,
        epoch: parent.epoch + 1,
        members: ConfigurationAt { slot: Slot(slot), configuration },
        ..parent.clone()
    };
    let members = parent.members.configuration;
    real.insert(group, half(group, split.lower(), members));
    real.insert(child.group, half(child.group, split.upper(), child.configuration));
    world.groups.extend(members.members().iter().map(|member| (child.group, member.peer)));
    child.group
}

impl World {
    fn real(&self, table: TableId) -> Real {
        let table = self.state.catalog.get(table).expect("it exists");
        let all = table.partitions.some(0, table.partitions.len());
        all.map(|record| (record.group, record.clone())).collect()
    }

    /// Sends the report of one shard that has a member of the group.
    fn tell(&mut self, real: &Real, group: GroupId, from: Peer) -> SplitVerdict {
        let heard = self.state.divided(real[&group].clone());
        if heard == SplitVerdict::Gone {
            self.groups.remove(&(group, from));
        }
        heard
    }

    /// Sends all reports, in random order, until the splits are recorded.
    fn tell_all(&mut self, real: &Real, mut seed: u64) {
        let mut next = |below: usize| (random::next(&mut seed) % below as u64) as usize;
        let mut open: Vec<GroupId> = real.keys().copied().collect();
        for _ in 0..10_000 {
            if open.is_empty() {
                break;
            }
            let at = next(open.len());
            if let SplitVerdict::Recorded(epoch) = self.tell(real, open[at], Peer(0)) {
                assert!(epoch >= real[&open[at]].epoch);
                open.swap_remove(at);
            }
            if next(3) == 0 {
                self.turn();
            }
        }
        assert!(open.is_empty(), "{open:?} are never written down");
        self.settle();
    }
}

/// A table whose first partition has split twice, and its child once.
fn divided(world: &mut World) -> (TableId, Real) {
    let table = world.create("table", 3);
    world.settle();
    let mut real = world.real(table);
    let parent = *real.iter().min_by_key(|(_, record)| record.range.first()).unwrap().0;
    let child = divide(world, &mut real, parent, 10);
    divide(world, &mut real, child, 20);
    divide(world, &mut real, parent, 30);
    (table, real)
}

fn same(real: &Real, found: &Real) {
    let of = |all: &Real| -> Vec<_> {
        let of = |record: &PartitionRecord| {
            (record.range.clone(), record.group, record.epoch, record.members.slot)
        };
        let mut all: Vec<_> = all.values().map(of).collect();
        all.sort_by(|a, b| a.0.first().cmp(b.0.first()));
        all
    };
    assert_eq!(of(found), of(real));
}

#[test]
fn halves_are_recorded_in_whatever_order_they_are_told() {
    for seed in 0..200 {
        let mut world = World::new();
        let (table, mut real) = divided(&mut world);
        world.tell_all(&real, seed);
        // Membership changes arrive through the leaders' reports.
        for record in real.values_mut().filter(|record| record.members.slot > Slot(0)) {
            let (at, ballot, marks) = (record.members, Ballot(1), Marks::default());
            let leader = at.configuration.members()[0].peer;
            let report = GroupReport { group: record.group, ballot, at, marks };
            assert!(world.state.reported(leader, report));
        }
        world.settle();
        same(&real, &world.real(table));
        world.check();
        world.lead_anew();
        same(&real, &world.real(table));
        world.state.delete(table);
        world.settle();
        assert!(world.items.is_empty() && world.groups.is_empty());
    }
}

#[test]
fn no_key_is_nobodys_whatever_of_a_split_is_written_when_the_lead_changes() {
    for written in 0..12 {
        let mut world = World::new();
        let (table, real) = divided(&mut world);
        for group in real.keys().rev() {
            world.state.divided(real[group].clone());
        }
        world.state.write_members();
        for _ in 0..written {
            let Some(Write { key, item, .. }) = world.state.context.next_write() else { break };
            world.items.insert(key.as_bytes().to_vec(), item.expect("a partition"));
        }
        world.lead_anew();
        let known = world.real(table);
        let mut ranges: Vec<&KeyRange> = known.values().map(|record| &record.range).collect();
        ranges.sort_by(|a, b| a.first().cmp(b.first()));
        assert!(ranges.windows(2).all(|two| two[0].end() == Some(two[1].first())), "{ranges:?}");
        world.tell_all(&real, written);
        let of = |all: &Real| all.values().map(|r| (r.group, r.range.clone())).collect::<Vec<_>>();
        assert_eq!(of(&world.real(table)), of(&real));
    }
}

#[test]
fn a_half_does_not_weigh_what_the_whole_did() {
    let mut world = World::new();
    let table = world.create("table", 1);
    world.settle();
    let mut real = world.real(table);
    let parent = *real.keys().next().unwrap();
    let weigh = |world: &mut World, units| {
        let balance = &mut world.state.placement.balance;
        balance.weigh(parent, Load { bytes: 1, units });
        balance.load(parent).units
    };
    let leader = real[&parent].members.configuration.members()[0].peer;
    let (at, ballot, marks) = (real[&parent].members, Ballot(1), Marks::default());
    assert!(world.state.reported(leader, GroupReport { group: parent, ballot, at, marks }));
    assert_eq!([6_400, 3_200].map(|units| weigh(&mut world, units)), [6_400, 6_300]);
    divide(&mut world, &mut real, parent, 9);
    world.tell_all(&real, 1);
    assert_eq!([3_200, 0].map(|units| weigh(&mut world, units)), [3_200, 3_100]);
}

#[test]
fn members_of_a_child_are_left_alone_until_it_is_recorded() {
    let mut world = World::new();
    let (table, mut real) = (world.create("table", 1), Real::new());
    world.settle();
    real.extend(world.real(table));
    let parent = *real.keys().next().unwrap();
    let child = divide(&mut world, &mut real, parent, 9);
    let (at, ballot, marks) = (real[&child].members, Ballot(1), Marks::default());
    let report = GroupReport { group: child, ballot, at, marks };
    let leader = at.configuration.members()[0].peer;
    assert!(!world.state.reported(leader, report), "nobody has told of it");
    assert_eq!(world.tell(&real, child, leader), SplitVerdict::Later);
    assert!(!world.state.reported(leader, report), "its record is not chosen");
    let stranger = MemberId(77);
    assert!(!world.state.may_drop(child, stranger, Slot(9)));
    world.turn();
    assert!(world.state.reported(leader, report));
    assert_eq!(world.tell(&real, child, leader), SplitVerdict::Recorded(2));
    assert_eq!(world.tell(&real, parent, leader), SplitVerdict::Later, "its epoch is news");
    world.turn();
    assert_eq!(world.tell(&real, parent, leader), SplitVerdict::Recorded(2));
}

#[test]
fn a_deletion_covers_groups_that_were_never_recorded_and_spares_a_new_table_of_the_name() {
    let mut world = World::new();
    let (old, real) = divided(&mut world);
    // One unrecorded group has a member on a shard where the table has no other.
    let never = *real.keys().find(|group| world.state.catalog.table_of(**group).is_none()).unwrap();
    let elsewhere = peer_of(2, ShardId(9));
    world.groups.insert((never, elsewhere));
    world.state.delete(old);
    assert_eq!(world.tell(&real, never, elsewhere), SplitVerdict::Later, "it may stay");
    world.settle();
    let new = world.create("table", 3);
    world.settle();
    let left: Vec<_> = world.groups.iter().copied().filter(|(g, _)| real.contains_key(g)).collect();
    assert!(left.contains(&(never, elsewhere)));
    for (group, from) in left {
        assert_eq!(world.tell(&real, group, from), SplitVerdict::Gone);
    }
    world.check();
    assert!(new != old && world.real(new).len() == 3);
}

#[test]
fn founders_that_were_away_are_asked_for_whatever_divides_meanwhile() {
    let mut world = World::new();
    world.away.extend([peer_of(2, ShardId(0)), peer_of(2, ShardId(1))]);
    let table = world.create("table", 100);
    (0..100).for_each(|_| world.turn());
    let mut real = world.real(table);
    let groups: Vec<GroupId> = real.keys().copied().collect();
    for (group, slot) in groups.iter().step_by(7).zip(1..) {
        let child = divide(&mut world, &mut real, *group, slot);
        world.tell(&real, child, Peer(0));
        world.turn();
    }
    world.away.clear();
    world.settle();
    world.check();
    let table = world.state.catalog.get(table).unwrap();
    assert!(table.record.founded && table.partitions.len() == 115);
}

#[test]
fn a_shard_without_its_member_of_a_child_is_never_told_to_found_one() {
    let mut world = World::new();
    let away = peer_of(2, ShardId(0));
    world.away.insert(away);
    let table = world.create("table", 30);
    (0..100).for_each(|_| world.turn());
    let mut real = world.real(table);
    let is_there = |record: &&PartitionRecord| {
        record.members.configuration.members().iter().any(|member| member.peer == away)
    };
    let parent = real.values().find(is_there).expect("half of them are").group;
    let child = divide(&mut world, &mut real, parent, 9);
    // The shard was down when the group split.
    world.groups.remove(&(child, away));
    world.tell(&real, child, Peer(0));
    world.away.clear();
    world.settle();
    assert!(world.groups.contains(&(parent, away)), "it founds what it was to found");
    assert!(!world.groups.contains(&(child, away)));
}

forebay_core::catches! {
    DropUnrecorded => members_of_a_child_are_left_alone_until_it_is_recorded,
    FoundChild => a_shard_without_its_member_of_a_child_is_never_told_to_found_one,
}
