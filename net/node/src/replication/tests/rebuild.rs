//! A replica is rebuilt in place while it follows the log.

use forebay_storage::store::InstallStage;

use super::super::state_transfer::{CopyBudget, Want};
use super::*;

/// The copy of the 1.2 MB that a world holds takes about four seconds, and its logs reach back a fraction of one.
const SLOW: u64 = 300 << 10;

impl World {
    /// A follower returns that has missed a change of every key, and is demoted.
    fn with_returning_node(seed: u64) -> (World, usize) {
        let mut world = World::new([MemberRole::Storage; NODES], seed);
        world.deletes = true;
        world.set_rate(SLOW);
        let away = world.leave_behind();
        world.nodes[away].away = true;
        world.run(200, true);
        world.nodes[away].away = false;
        world.write_one_in = 4;
        world.run_until(true, |world| world.status(away).role == MemberRole::Log);
        (world, away)
    }

    #[track_caller]
    fn run_until(&mut self, writes: bool, mut is_done: impl FnMut(&mut World) -> bool) {
        for _ in 0..30_000 {
            if is_done(self) {
                return;
            }
            self.run(1, writes);
        }
        panic!("in vain: {:?}", [0, 1, 2].map(|index| (self.status(index), self.copy(index))));
    }

    fn copy(&self, index: usize) -> Option<CopyStatus> {
        self.nodes[index].replication.copy_status(self.nodes[index].group)
    }

    fn received_bytes(&self, index: usize) -> u64 {
        self.copy(index).map_or(0, |copy| copy.bytes_received)
    }

    fn stored_bytes(&self) -> u64 {
        self.items.iter().map(|(key, item)| (key.len() + item.len()) as u64).sum()
    }

    /// Runs until the node's replica is complete, and returns the last status of its copy.
    #[track_caller]
    fn finish_rebuild(&mut self, index: usize, writes: bool) -> CopyStatus {
        let mut last = CopyStatus::default();
        self.run_until(writes, |world| {
            last = world.copy(index).unwrap_or(last.clone());
            let status = world.status(index);
            status.role == MemberRole::Storage && !status.needs_snapshot
        });
        assert_eq!(self.nodes[index].store.stats().rebuilds_different, 0);
        self.assert_equal();
        last
    }
}

#[test]
fn a_replica_is_rebuilt_from_a_log_that_is_far_shorter_than_the_copy() {
    let (mut world, away) = World::with_returning_node(1);
    world.run_until(true, |world| world.received_bytes(away) > 0);
    let leader = world.leader().expect("somebody leads");
    let begun_at = world.status(leader).figures.chosen_slot;
    let mut trimmed = Slot(0);
    world.run_until(true, |world| {
        let (now, node) = (world.now, &mut world.nodes[away]);
        let is_complete = node.replication.copy_status(node.group).is_none();
        // **Rule (incomplete replicas).**
        if !is_complete {
            assert_eq!(node.replication.lag(node.group, now), None);
            assert!(node.store.pin_snapshot(node.group, Slot(1), now).is_err());
            let led = &world.nodes[leader];
            let seen = led.replication.members.get(led.group).replica.progress_of(member(away));
            assert_eq!(seen.map(|seen| (seen.applied, seen.checkpoint)), Some((Slot(0), Slot(0))));
            trimmed = world.status(leader).figures.trimmed_slot;
        }
        is_complete
    });
    let kept_slots = world.status(leader).figures.chosen_slot.0 - trimmed.0;
    assert!(trimmed.0 > begun_at.0 + 4 * kept_slots, "{begun_at} {trimmed} {kept_slots}");
    world.finish_rebuild(away, true);
}

#[test]
fn a_source_that_waits_for_its_nodes_budget_is_not_given_up() {
    let (mut world, away) = World::with_returning_node(1);
    world.run_until(true, |world| world.received_bytes(away) > 0);
    world.run(200, false);
    let (begun, before) = (world.now, world.copy(away).expect("it has begun").interruption);
    for index in 0..NODES {
        let mut budget = CopyBudget::new(Some(1 << 20), 62);
        world.nodes[index].replication.transfers.set_copy_budget(&budget);
        if index != away {
            // The responses of the node's other shards.
            budget.spend(61 << 17, world.now);
        }
    }
    assert_eq!(world.finish_rebuild(away, false).interruption, before);
    assert!(world.now.since(begun) > 7 * Nanos::PER_SECOND);
}

#[test]
fn an_incomplete_replica_votes_and_never_leads() {
    let (mut world, away) = World::with_returning_node(2);
    world.run_until(true, |world| world.received_bytes(away) > 0);
    let leader = world.leader().expect("somebody leads");
    let third = NODES - leader - away;
    world.nodes[third].away = true;
    let before = world.status(leader).figures.chosen_slot;
    world.run(100, true);
    world.run(100, false);
    assert!(world.status(leader).figures.chosen_slot.0 > before.0 + 20);
    // It alone has those entries now, and the third one needs its promise.
    (world.nodes[leader].away, world.nodes[third].away) = (true, false);
    world.run_until(false, |world| world.leader().is_some());
    assert_eq!(world.leader(), Some(third));
    world.nodes[leader].away = false;
    world.finish_rebuild(away, false);
}

#[test]
fn ranges_that_are_equal_do_not_travel() {
    let mut world = World::new([MemberRole::Storage; NODES], 3);
    world.run(2_000, true);
    world.run(500, false);
    world.keys = 5;
    let away = world.leave_behind();
    world.run_until(false, |world| world.copy(away).is_some());
    let copy = world.finish_rebuild(away, false);
    assert!(copy.bytes_received > 0 && copy.bytes_received < world.stored_bytes() / 10, "{copy:?}");
}

#[test]
fn each_response_may_come_from_another_source() {
    let (mut world, away) = World::with_returning_node(4);
    let (mut responses, mut received) = (0, 0);
    world.run_until(true, |world| {
        let served = (0..NODES).map(|node| world.served_bytes(node)).sum();
        let is_new = world.received_bytes(away) > 0;
        let node = &mut world.nodes[away];
        let stage = node.store.receiver.progress().map(|progress| progress.stage);
        if is_new && stage == Some(InstallStage::Loading) {
            (responses, received) = (responses + 1, served);
            let from = Some(member((away + 1 + responses % 2) % NODES));
            node.replication.transfers.forget(node.group);
            node.replication.members.satisfied(node.group);
            node.replication.members.wants(node.group, Want { from, at_least: Slot(1) });
        }
        stage == Some(InstallStage::Committing)
    });
    world.finish_rebuild(away, true);
    let served = [1, 2].map(|other| world.served_bytes((away + other) % NODES));
    assert!(responses > 10 && served.iter().all(|bytes| *bytes > received / 4), "{served:?}");
    assert!(received < 2 * world.stored_bytes(), "nothing is copied twice: {received}");
}

#[test]
fn a_rebuild_survives_a_power_cut_after_any_response_and_keeps_what_it_has_copied() {
    let (mut world, away) = World::with_returning_node(5);
    world.set_rate(4 * SLOW);
    world.write_one_in = 64;
    let mut cuts = 0;
    while world.status(away).role == MemberRole::Log {
        // Each start gets a little farther than the one before.
        let bytes = cuts * (16 << 10);
        world.run_until(true, |world| {
            let is_verifying = world.copy(away).is_some_and(|copy| copy.stage == "verifying");
            world.received_bytes(away) > bytes || is_verifying || world.copy(away).is_none()
        });
        let millis = world.random.below(400) as u64;
        world.run(millis / (1 + cuts % 8 * 10), true);
        world.cut_power(away);
        world.run(1, true);
        // A cut before the demotion is durable brings back the old storage replica, which is demoted again.
        let chosen = (0..NODES).map(|node| world.status(node).figures.chosen_slot).max();
        world.run_until(true, |world| {
            let status = world.status(away);
            status.role == MemberRole::Log || Some(status.figures.applied_slot) >= chosen
        });
        cuts += 1;
        assert!(cuts < 60, "it never ends");
    }
    world.finish_rebuild(away, true);
    let served: u64 = (0..NODES).map(|node| world.served_bytes(node)).sum();
    assert!(
        cuts > 3 && served < cuts * world.stored_bytes() * 2 / 3,
        "{cuts} cuts, {served} bytes"
    );
}

#[test]
fn a_gap_in_the_log_begins_a_new_pass_and_is_reported() {
    let (mut world, away) = World::with_returning_node(6);
    // Without writes, because they replace every item through the log and leave the pass nothing to copy.
    world.run_until(false, |world| world.received_bytes(away) > SLOW / 2);
    let (leader, last) = (world.leader().expect("it leads"), world.status(away).figures.last_slot);
    world.nodes[away].away = true;
    world.run_until(true, |world| world.status(leader).figures.trimmed_slot.0 > last.0 + 100);
    world.nodes[away].away = false;
    let copy = world.finish_rebuild(away, false);
    assert!(copy.restarts > 0 && copy.to_string().contains("fell behind"), "{copy:?}");
}

#[test]
fn a_replica_is_complete_only_with_its_sources_digest() {
    let (mut world, away) = World::with_returning_node(7);
    world.run_until(false, |world| world.received_bytes(away) > SLOW);
    // Behind the pass, which has begun at the leader.
    let leader = world.leader().expect("somebody leads");
    let node = &mut world.nodes[leader];
    assert!(node.store.forge(node.group, b"a", b"nobody has written this"));
    world.run_until(false, |world| world.copy(away).is_none());
    assert_eq!(world.nodes[away].store.stats().rebuilds_different, 1);
    assert!(world.contents(away) == world.items, "the second attempt has used the other source");
}

#[test]
fn one_corrupt_page_costs_little_also_in_an_idle_group() {
    // Large items are in extents, small ones in the leaves.
    for (item_bytes, keys) in [(2_000..6_000, 300), (500..1_200, 3_000)] {
        let mut world = World::new([MemberRole::Storage; NODES], 8);
        (world.item_bytes, world.keys) = (item_bytes, keys);
        world.run(3_000, true);
        world.run(1_000, false);
        let hit = (world.leader().expect("somebody leads") + 1) % NODES;
        world.damage(hit);
        let key = world.hit.clone().expect("just damaged");
        world.run_until(false, |world| {
            let node = &mut world.nodes[hit];
            if let Read::Wait(page) = node.store.get(node.group, &key, &mut Vec::new()) {
                node.store.fetch(page);
            }
            world.status(hit).damaged
        });
        let copy = world.finish_rebuild(hit, false);
        let stats = world.nodes[hit].store.stats();
        assert_eq!(
            (stats.damaged_pages, stats.repaired_pages, stats.members_damaged),
            (1, 1, 0),
            "{keys}"
        );
        assert!(copy.bytes_received < world.stored_bytes() / 4, "{copy:?}");
    }
}

#[test]
fn a_state_that_the_group_may_need_stays_until_a_snapshot_replaces_it() {
    // No log is trimmed past the returning member: it is one of two storage replicas.
    let mut world = World::new([MemberRole::Storage, MemberRole::Storage, MemberRole::Log], 9);
    let away = 1 - world.await_leader(true);
    world.miss_what_the_leader_cannot_read(away);
    world.run_until(false, |world| {
        assert_eq!(world.status(away).role, MemberRole::Storage);
        world.nodes[away].store.stats().snapshots_installed == 1
    });
}

#[test]
fn a_log_replica_that_cannot_follow_the_log_gets_a_snapshot() {
    let mut world = World::new([MemberRole::Storage, MemberRole::Storage, MemberRole::Log], 10);
    let leader = world.await_leader(true);
    world.miss_what_the_leader_cannot_read(2);
    // Its checkpoints would let the log replica skip what cannot be read.
    world.nodes[1 - leader].disk_ops = 0;
    world.run_until(false, |world| {
        let (now, node) = (world.now, &mut world.nodes[leader]);
        node.replication.begin_promotion(node.group, member(2), now).expect("it leads");
        node.replication.members.promotion(node.group, member(2)) == Promotion::Ready
    });
    assert_eq!(world.nodes[2].store.stats().snapshots_given_up, 0);
    assert!(world.contents(2) == world.items);
}

#[test]
fn a_new_member_frees_its_items_on_a_full_disk_and_is_rebuilt_when_there_is_room() {
    let mut world = World::new([MemberRole::Storage, MemberRole::Storage, MemberRole::Log], 11);
    world.keys = 3_000;
    world.run(2_500, true);
    let bytes = world.nodes[2].disk.file_bytes(ShardFile::Pages);
    assert!(bytes < world.stored_bytes());
    world.nodes[2].disk.set_bytes_max(ShardFile::Pages, bytes);
    let (leader, now) = (world.leader().expect("somebody leads"), world.now);
    let node = &mut world.nodes[leader];
    node.replication.begin_promotion(node.group, member(2), now).expect("it leads");
    world.run_until(false, |world| world.nodes[2].store.stats().snapshots_given_up > 0);
    world.run(1_000, false);
    assert!(world.nodes[2].store.stats().pages_live_blocks < 8);
    assert_eq!(world.copy(2).and_then(|copy| copy.interruption), Some("the disk is full".into()));
    world.nodes[2].disk.set_bytes_max(ShardFile::Pages, u64::MAX);
    world.finish_rebuild(2, false);
}

#[test]
fn a_rebuild_ends_although_writes_alone_would_saturate_the_device() {
    let mut world = World::new([MemberRole::Storage; NODES], 12);
    world.keys = 3_000;
    world.run(1_500, true);
    let away = world.leave_behind();
    world.nodes[away].away = true;
    world.run(1_000, true);
    world.nodes[away].away = false;
    world.nodes.iter_mut().for_each(|node| node.disk_ops = 1);
    world.run_until(true, |world| world.copy(away).is_some_and(|copy| copy.has_begun()));
    let before = world.status(away).figures.chosen_slot;
    world.finish_rebuild(away, true);
    assert!(world.status(away).figures.chosen_slot.0 > before.0 + 500, "writes go on");
}

#[test]
fn a_rebuild_ends_although_checkpoints_take_longer_than_the_timeout_for_a_digest() {
    let (mut world, away) = World::with_returning_node(13);
    world.run_until(true, |world| world.copy(away).is_some_and(|copy| copy.stage == "verifying"));
    let impatient = SnapshotSettings { bytes_per_second: None, silent_nanos: 1_000 };
    world.nodes[away].replication.transfers.set_settings(impatient);
    world.write_one_in = 1;
    let last = world.finish_rebuild(away, true);
    assert!(last.interruption.is_some(), "{last}");
}

#[test]
fn a_rebuild_is_verified_against_another_source_if_the_first_ones_disk_hangs() {
    let (mut world, away) = World::with_returning_node(14);
    world.run_until(true, |world| world.copy(away).is_some_and(|copy| copy.stage == "verifying"));
    let source = (0..NODES).max_by_key(|node| world.served_bytes(*node)).expect("it has nodes");
    world.nodes[source].disk_ops = 0;
    let began = world.now;
    world.run_until(false, |world| world.copy(away).is_none());
    let waited_nanos = world.now.since(began);
    assert!((1..10).contains(&(waited_nanos / Nanos::PER_SECOND)), "{waited_nanos}");
}

forebay_core::catches! {
    IgnoreGap => a_gap_in_the_log_begins_a_new_pass_and_is_reported,
    SkipVerification => a_replica_is_complete_only_with_its_sources_digest,
    DropNeededState => a_state_that_the_group_may_need_stays_until_a_snapshot_replaces_it,
}
