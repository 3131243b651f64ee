//! Moves: the source and the rate of the copy, and the demotion of a fourth voter.

use forebay_core::message::peer::snapshot::PART_BYTES;

use super::super::state_transfer::Want;
use super::*;

const NEW: MemberId = MemberId(999);

impl World {
    /// A group of two after some writes: its leader, its follower, and the node that has no member.
    fn of_two(seed: u64) -> (World, [usize; 3]) {
        let mut config = store_config();
        config.log.segments = 32;
        let mut world = World::with_stores([MemberRole::Storage; NODES], seed, config);
        // More than the log holds, from which a new member gets the newest items.
        world.keys = 3_000;
        let leader = world.await_leader(true);
        let (follower, free) = ((leader + 1) % NODES, (leader + 2) % NODES);
        world.remove(leader, free);
        world.run(1_000, true);
        world.run(1_000, false);
        let node = &mut world.nodes[free];
        node.store.drop_group(node.group).expect("it is no member");
        node.replication.remove(node.group);
        // Not by `run`, which expects a member on each node.
        for _ in 0..1_000 {
            world.now = world.now + Nanos::PER_MILLI;
            (0..NODES).for_each(|node| _ = world.turn(node, None));
        }
        (world, [leader, follower, free])
    }

    /// A new member on that node joins by `change`, and is offered a copy at once.
    fn join(&mut self, leader: usize, new: usize, change: Change) {
        let node = &mut self.nodes[new];
        let created = node.replication.members.create_joining(&mut node.store, GROUP, NEW, b"");
        node.group = created.expect("there is room").0;
        self.run(20, false);
        let known = |world: &World| {
            let node = &world.nodes[leader];
            node.replication.members.get(node.group).replica.configuration().expect("it leads").slot
        };
        let (slot, now, node) = (known(self), self.now, &mut self.nodes[leader]);
        node.replication.change(&mut node.store, node.group, slot, change, now).expect("it fits");
        while known(self) == slot {
            self.run(1, false);
        }
        let (now, node) = (self.now, &mut self.nodes[leader]);
        node.replication.begin_promotion(node.group, NEW, now).expect("it leads");
    }

    fn finish(&mut self) {
        self.set_rate(64 << 20);
        self.nodes.iter_mut().for_each(|node| node.disk_ops = 8);
        self.run(4_000, false);
        self.assert_equal();
    }
}

#[test]
fn a_learner_copies_from_its_own_zone_before_it_knows_what_it_is() {
    let (mut world, [leader, follower, new]) = World::of_two(1);
    // A history, which the learner reads before the entry that names it.
    world.run(50, true);
    let (peer, az) = (peer_of(new, ShardId(0)), Az(follower as u16));
    world.join(leader, new, Change::AddLearner { id: NEW, peer, az });
    world.run(2_000, false);
    assert_eq!(world.nodes[new].store.stats().snapshots_installed, 1);
    assert_eq!(world.served_bytes(leader), 0);
    world.assert_equal();
}

#[test]
fn a_copy_for_a_move_gives_way_to_pressed_writes_and_one_for_a_lost_member_does_not() {
    // What the leader serves in 400 ms, in which more is written than its disk takes, or nothing.
    let served = |is_move: bool, writes: bool| {
        let (mut world, [leader, _, new]) = World::of_two(2);
        world.set_rate(2 << 20);
        let (id, peer, az) = (NEW, peer_of(new, ShardId(0)), Az(new as u16));
        let change = match is_move {
            true => Change::AddLearner { id, peer, az },
            false => Change::AddLogReplica { id, peer, az },
        };
        world.join(leader, new, change);
        world.nodes[leader].disk_ops = 1;
        world.run(400, writes);
        let served = world.served_bytes(leader);
        world.finish();
        served
    };
    let [pressed, calm, healing] = [(true, true), (true, false), (false, true)]
        .map(|(is_move, writes)| served(is_move, writes));
    assert!(pressed > 0 && 3 * pressed < 2 * calm.min(healing), "{pressed} {calm} {healing}");
}

#[test]
fn the_next_part_is_gathered_before_it_is_asked_for() {
    let (mut world, [leader, _, new]) = World::of_two(3);
    world.use_snapshots_only();
    world.set_rate(1 << 20);
    let (peer, az) = (peer_of(new, ShardId(0)), Az(new as u16));
    world.join(leader, new, Change::AddLearner { id: NEW, peer, az });
    // Between two asks, which are 125 ms apart.
    world.run(310, false);
    let arrived = world.nodes[new].store.receiver.progress().expect("it is under way").bytes;
    let ahead = world.served_bytes(leader) - arrived;
    assert_eq!(ahead / PART_BYTES as u64, 1, "{arrived} {ahead}");
    world.finish();
}

#[test]
fn a_move_is_put_off_once_for_a_member_that_lacks_its_state() {
    let (mut world, [leader, _, new]) = World::of_two(4);
    world.set_rate(1 << 20);
    let (peer, az) = (peer_of(new, ShardId(0)), Az(new as u16));
    world.join(leader, new, Change::AddLearner { id: NEW, peer, az });
    world.run(300, false);
    let node = &mut world.nodes[new];
    assert!(node.store.receiver.progress().is_some());
    // It will never find a source.
    let created = node.replication.members.create_joining(&mut node.store, GroupId(8), NEW, b"");
    let want = Want { from: None, at_least: Slot(1) };
    node.replication.members.wants(created.expect("there is room").0, want);
    world.run(1, false);
    assert_eq!(world.nodes[new].store.receiver.progress(), None);
    world.finish();
}

#[test]
fn a_healthy_voter_is_demoted_only_if_it_is_one_of_four_and_shares_its_zone() {
    let mut world = World::new([MemberRole::Storage; NODES], 5);
    let leader = world.await_leader(true);
    let (near, far) = (member((leader + 1) % NODES), member((leader + 2) % NODES));
    let mut is_accepted = |change| {
        world.run(100, false);
        let (now, node) = (world.now, &mut world.nodes[leader]);
        let slot = node.replication.lead(node.group).expect("it leads").2.slot;
        node.replication.change(&mut node.store, node.group, slot, change, now).is_ok()
    };
    assert!(is_accepted(Change::SetAz { id: near, az: Az(leader as u16) }));
    assert!(!is_accepted(Change::Demote { id: near }));
    // The fourth voter never responds.
    let peer = peer_of(NODES, ShardId(0));
    assert!(is_accepted(Change::AddLogReplica { id: NEW, peer, az: Az(9) }));
    assert!(!is_accepted(Change::Demote { id: far }));
    assert!(!is_accepted(Change::Remove { id: near }), "the group needs its data");
    assert!(is_accepted(Change::Demote { id: near }));
}
