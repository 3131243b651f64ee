//! After a split, the child serves the upper half within moments, and writes continue in both halves.

use forebay_core::paxos::{NotProposed as Unready, NotSplit};
use forebay_core::routing::{KeyRange, Separator};

use super::*;

const CUT: &[u8] = b"key-00150";

fn order() -> SplitOrder {
    let cut = Separator::from_bytes(CUT).expect("a key");
    SplitOrder {
        cut,
        founded: KeyRange::ALL,
        epoch: 1,
        storage_replicas: NODES,
        feed: None,
        queue: None,
        transactions: None,
        recovered_micros: 0,
        is_dry_run: false,
    }
}

impl World {
    fn split(&mut self, leader: usize) -> Result<Slot, NotDivided> {
        let (now, node) = (self.now, &mut self.nodes[leader]);
        node.replication.split(&mut node.store, node.group, order(), now)
    }

    /// Members that have no checkpoint of their own yet are waited for, so long at most.
    fn split_within(&mut self, leader: usize, millis: u64) -> Slot {
        for _ in 0..millis / 10 {
            match self.split(leader) {
                Ok(slot) => return slot,
                Err(NotDivided::NotNow(NotSplit::NotDurable { .. } | NotSplit::NotProposed(_))) => {
                }
                Err(other) => panic!("{other}"),
            }
            self.run(10, true);
        }
        panic!("they have no checkpoints");
    }

    /// Does something with another group of the nodes than the one that they began with.
    fn with<T>(&mut self, group: GroupId, run: impl FnOnce(&mut World) -> T) -> T {
        let others: Vec<GroupOrdinal> = self.nodes.iter().map(|node| node.group).collect();
        for node in &mut self.nodes {
            node.group = node.store.groups.ordinal(group).expect("it is here");
        }
        let done = run(self);
        self.nodes.iter_mut().zip(others).for_each(|(node, group)| node.group = group);
        done
    }
}

#[test]
fn another_group_serves_the_upper_half_within_moments() {
    let mut world = World::new([MemberRole::Storage; NODES], 11);
    let leader = world.await_leader(true);
    let begun = world.split_within(leader, 2_000);
    let refused = NotDivided::NotNow(NotSplit::NotProposed(Unready::Dividing));
    assert_eq!(world.split(leader), Err(refused), "an order that comes twice");
    assert!(!world.turn(leader, Some((b"key-00299", Some(b"fenced")))));
    assert!(world.turn(leader, Some((b"key-00001", Some(b"served throughout")))));
    world.items.insert(b"key-00001".to_vec(), b"served throughout".to_vec());
    let begun_at = world.now;
    let child = loop {
        world.run(1, true);
        assert!(world.now.since(begun_at) < 100 * Nanos::PER_MILLI, "nobody serves the upper half");
        let node = &world.nodes[leader];
        let lineage = node.store.groups.lineage(node.group);
        let child = lineage.and_then(|lineage| lineage.children(GROUP).next());
        let Some((slot, child)) = child else { continue };
        assert_eq!(slot, begun);
        let led = |node: &Node| {
            node.store.groups.ordinal(child).is_some_and(|g| node.replication.leads(g))
        };
        if world.nodes.iter().any(led) {
            break child;
        }
    };
    world.run(50, true);
    let lower = |key: &Vec<u8>| key.as_slice() < CUT;
    world.with(child, |world| {
        let leader = world.leader().expect("it was led a moment ago");
        assert!(world.turn(leader, Some((b"key-00299", Some(b"elsewhere")))));
        world.items.insert(b"key-00299".to_vec(), b"elsewhere".to_vec());
        let whole = world.items.clone();
        world.items.retain(|key, _| !lower(key));
        assert!(world.items.len() > 50);
        world.assert_equal();
        world.items = whole;
    });
    world.items.retain(|key, _| lower(key));
    assert!(world.items.len() > 50);
    world.assert_equal();
    // The same order once more, when it could be carried out.
    let leader = world.leader().expect("it goes on");
    assert_eq!(world.split(leader), Err(NotDivided::Outside), "an order that comes late");
}

#[test]
fn no_checkpoint_stands_before_the_first_leader_of_the_upper_half() {
    let interval = 600 * Nanos::PER_SECOND;
    let config = StoreConfig { checkpoint_interval_nanos: interval, ..store_config() };
    let mut world = World::with_stores([MemberRole::Storage; NODES], 17, config);
    let leader = world.await_leader(false);
    world.split_within(leader, 1_000);
    // A checkpoint has more to write than these do at once.
    world.nodes.iter_mut().for_each(|node| node.disk_ops = 1);
    let begun_at = world.now;
    let is_led = |world: &World| {
        let node = &world.nodes[leader];
        let lineage = node.store.groups.lineage(node.group);
        let child = lineage.and_then(|lineage| lineage.children(GROUP).next());
        let child = child.and_then(|(_, child)| node.store.groups.ordinal(child));
        child.is_some_and(|child| node.replication.leads(child))
    };
    while !is_led(&world) {
        world.run(1, false);
        assert!(world.now.since(begun_at) < 4 * Nanos::PER_MILLI, "it waits behind pages");
    }
    world.nodes.iter_mut().for_each(|node| node.disk_ops = 8);
    world.run(1_000, false);
    let is_cut = |node: &Node| !node.store.groups.is_splitting(node.group);
    assert!(world.nodes.iter().all(is_cut), "the halves have trees of their own soon");
}

#[test]
fn nobody_stands_against_the_first_leader_of_the_upper_half_unless_it_does_not_come() {
    for (stalled_millis, is_waited_for) in [(100, true), (300, false)] {
        let mut world = World::new([MemberRole::Storage; NODES], 19);
        let leader = world.await_leader(false);
        world.split_within(leader, 2_000);
        // The others choose the split, and its own promise does not become durable.
        world.nodes[leader].disk_ops = 0;
        world.run(stalled_millis, false);
        let other = &world.nodes[(leader + 1) % NODES];
        let lineage = other.store.groups.lineage(other.group).expect("it has passed the split");
        let (_, child) = lineage.children(GROUP).next().expect("there is one");
        let leads = |node: &Node| {
            node.store.groups.ordinal(child).is_some_and(|g| node.replication.leads(g))
        };
        assert_eq!(world.nodes.iter().any(leads), !is_waited_for, "after {stalled_millis} ms");
        world.nodes[leader].disk_ops = 8;
        world.run(10, false);
        assert_eq!(leads(&world.nodes[leader]), is_waited_for);
    }
}

#[test]
fn whoever_wants_a_group_divided_has_its_replicas_write_checkpoints_at_once() {
    let interval = 600 * Nanos::PER_SECOND;
    let config = StoreConfig { checkpoint_interval_nanos: interval, ..store_config() };
    let mut world = World::with_stores([MemberRole::Storage; NODES], 15, config);
    let leader = world.await_leader(false);
    let asked_at = world.now;
    let mut refused = 0;
    while let Err(error) = world.split(leader) {
        assert!(
            matches!(error, NotDivided::NotNow(NotSplit::NotDurable { .. })),
            "{error}: nothing else is in the way"
        );
        refused += 1;
        assert!(world.now.since(asked_at) < Nanos::PER_SECOND, "{error}");
        world.run(10, false);
    }
    assert!(refused > 0, "they had none");
    let checkpoints = |node: &Node| node.store.stats().checkpoint_number;
    assert!(world.nodes.iter().all(|node| checkpoints(node) < 5), "one each");
    assert!(world.nodes.iter().all(|node| node.store.stats().snapshots_installed == 0));
}

impl World {
    /// Divides the group while a member is away, until its logs reach back to that no more.
    fn split_without_one(&mut self) -> usize {
        let leader = self.await_leader(true);
        let away = (leader + 1) % NODES;
        (self.nodes[away].away, self.write_one_in) = (true, 4);
        self.nodes[away].inbox.clear();
        // Its shard is not heard any more, so nobody waits for its checkpoint.
        let begun = (0..400).find_map(|_| {
            self.run(10, true);
            let leader = self.leader()?;
            self.split(leader).ok()
        });
        let begun = begun.expect("the others have checkpoints");
        let trims = |world: &World| {
            world.leader().is_some_and(|l| world.status(l).figures.trimmed_slot >= begun)
        };
        (0..400).find(|_| {
            self.run(50, true);
            trims(self)
        });
        assert!(trims(self), "two have durable roots of both halves");
        away
    }

    /// The child, and the id that a node's member of it has.
    fn child(&self, of: usize) -> (GroupId, MemberId) {
        let node = &self.nodes[self.leader().expect("somebody leads")];
        let lineage = node.store.groups.lineage(node.group).expect("it was divided");
        let (_, split) = lineage.splits().last().expect("it was");
        let child = split.child(GROUP).expect("it has one").group;
        (child, split.member(GROUP, member(of)).expect("it was listed"))
    }

    /// Ten writes a second to a group that need not be everywhere.
    fn write_to(&mut self, group: GroupId, millis: u64) {
        for _ in 0..millis / 100 {
            for Node { replication, store, .. } in &mut self.nodes {
                if let Some(group) =
                    store.groups.ordinal(group).filter(|group| replication.leads(*group))
                {
                    replication
                        .propose(
                            store,
                            group,
                            Proposal::Write(Write { key: b"key-00299", item: Some(b"again") }),
                        )
                        .expect("room");
                }
            }
            self.run(100, false);
        }
    }

    /// Whether the child's leader takes this member of it for lost.
    fn is_lost(&self, (child, id): (GroupId, MemberId)) -> bool {
        let mut leads = self.nodes.iter().filter_map(|node| {
            let group =
                node.store.groups.ordinal(child).filter(|group| node.replication.leads(*group))?;
            Some(node.replication.members.get(group).watched.is_lost(id, self.now))
        });
        leads.next().expect("the child is led")
    }
}

#[test]
fn who_has_yet_to_pass_a_split_is_not_lost_to_the_child() {
    let mut world = World::new([MemberRole::Storage; NODES], 13);
    // A rebuild passes the split at once.
    world.use_snapshots_only();
    let away = world.split_without_one();
    let child = world.child(away);
    world.set_rate(60_000);
    world.nodes[away].away = false;
    let returned_at = world.now;
    while world.nodes[away].store.groups.ordinal(child.0).is_none() {
        world.run(100, false);
        assert!(!world.is_lost(child));
        assert!(world.now.since(returned_at) < 60 * Nanos::PER_SECOND, "{:?}", world.status(away));
    }
    let took = world.now.since(returned_at);
    assert!(took > crate::replication::DEAD_AFTER_NANOS + Nanos::PER_SECOND, "{took} ns");
    assert!(world.nodes[away].replication.members.ignored.misdirected() > 0, "nobody asked for it");
    world.set_rate(64 << 20);
    world.run(3_000, false);
    assert!(!world.is_lost(child));
}

#[test]
fn a_member_that_its_shard_will_never_make_is_lost_to_the_child() {
    let mut world = World::new([MemberRole::Storage; NODES], 14);
    let leader = world.await_leader(true);
    world.run(10, true);
    world.split_within(leader, 2_000);
    world.run(2_000, true);
    let gone = (leader + 1) % NODES;
    let child = world.child(gone);
    let node = &mut world.nodes[gone];
    let group = node.store.groups.ordinal(child.0).expect("it was there");
    node.store.drop_group(group).expect("both halves are durable");
    node.replication.remove(group);
    world.write_to(child.0, 4_000);
    assert!(!world.is_lost(child), "it may come back");
    world.write_to(child.0, 4_000);
    assert!(world.is_lost(child));
}

#[test]
fn who_was_away_makes_the_childs_member_and_gets_the_state_of_both_halves() {
    for is_by_snapshots in [true, false] {
        let mut world = World::new([MemberRole::Storage; NODES], 12);
        if is_by_snapshots {
            world.use_snapshots_only();
        }
        world.run(1_500, true);
        let away = world.split_without_one();
        let (child, _) = world.child(away);
        world.nodes[away].away = false;
        world.run(6_000, true);
        let lower = |key: &Vec<u8>| key.as_slice() < CUT;
        let whole = world.items.clone();
        world.items.retain(|key, _| !lower(key));
        world.with(child, World::assert_equal);
        world.items = whole;
        world.items.retain(|key, _| lower(key));
        world.assert_equal();
        let node = &world.nodes[away];
        assert!(node.store.stats().snapshots_installed >= 2);
        // The parent's tree has kept nothing of the upper half.
        assert_eq!(node.store.groups.stats(node.group).items, world.items.len() as u64);
        assert_eq!(node.store.stats().rebuilds_different, 0);
    }
}

#[test]
fn nobody_vouches_for_a_split_before_the_child_has_a_checkpoint() {
    let mut world = World::new([MemberRole::Storage; NODES], 16);
    let leader = world.await_leader(true);
    world.run(10, true);
    let begun = world.split_within(leader, 2_000);
    let mut passed = 0;
    for _ in 0..2_000 {
        world.run(1, true);
        let divided =
            world.nodes.iter().filter(|node| node.store.groups.lineage(node.group).is_some());
        let divided: Vec<&Node> = divided.collect();
        // From the first durable one on, others may be enough.
        if divided.iter().any(|node| !node.store.groups.is_splitting(node.group)) {
            break;
        }
        passed = passed.max(divided.len());
        assert!(divided.iter().all(|node| node.store.groups.vouched_slot(node.group) < begun));
    }
    assert!(passed > 0, "somebody has passed it");
}

forebay_core::catches! {
    SplitAnyTime => whoever_wants_a_group_divided_has_its_replicas_write_checkpoints_at_once,
    VouchForHalf => nobody_vouches_for_a_split_before_the_child_has_a_checkpoint,
}
