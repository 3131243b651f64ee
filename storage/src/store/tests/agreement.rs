//! The three stores of [`super::three`] through crashes, and with a node that is away for long.

use forebay_core::paxos::MemberRole;
use forebay_core::testing::or_soak;

use super::three::{BUSY, NODES, Three};
use super::*;

#[test]
fn two_storage_replicas_and_a_log_replica_agree_whatever_crashes() {
    let (mut slots, mut crashes) = (0, 0);
    for seed in 100..104 {
        let roles = [MemberRole::Storage, MemberRole::Storage, MemberRole::Log];
        let mut three = Three::new(seed, roles);
        three.run(3000, true);
        three.converge();
        slots += three.truth.len();
        crashes += three.crashes;
    }
    eprintln!("{slots} slots chosen, {crashes} crashes");
    assert!(slots > 1_000 && crashes > 20);
}

#[test]
fn three_replicas_over_three_stores_agree_whatever_crashes() {
    let (mut slots, mut crashes, mut leaders, mut trims) = (0, 0, 0, 0);
    for seed in 0..or_soak(3, 12) {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]);
        three.run(3000, true);
        three.converge();
        slots += three.truth.len();
        crashes += three.crashes;
        leaders += three.leaders;
        trims += three.trims;
    }
    eprintln!("{slots} slots chosen, {crashes} crashes, {leaders} leaders, {trims} trims");
    assert!(slots > 1_000 && crashes > 20 && trims > 10);
}

#[test]
fn a_node_that_is_down_for_long_does_not_pin_the_logs_of_the_others() {
    let mut three = Three::new(7, [MemberRole::Storage; NODES]);
    for node in &mut three.nodes {
        let descriptor = GroupDescriptor { id: BUSY, payload: b"busy" };
        sole::create(&mut node.store, descriptor).expect("room");
    }
    three.run(1000, false);
    three.writes_one_in = 80;
    three.crash(2);
    let back_at = three.now + 8 * Nanos::PER_SECOND;
    three.nodes[2].down_until = Some(back_at);
    let (behind, before) = (three.nodes[2].noted, three.truth.len());
    let ends = [0, 1].map(|index: usize| three.nodes[index].store.wal.log().end_lsn().0);
    for _ in 0..7000 {
        three.write_elsewhere();
        three.run(1, false);
    }
    let lap = three.config.log.capacity_bytes();
    for (index, end) in ends.into_iter().enumerate() {
        let node = &three.nodes[index];
        let stats = node.store.stats();
        let laps = (stats.next_lsn.0 - end) / lap;
        eprintln!(
            "node {index}: {laps} laps, {} records appended again, {} bytes of history",
            stats.log_copied_records, stats.log_history_bytes
        );
        assert!(laps >= 5 && stats.log_copied_records > 50 && stats.log_read_errors == 0);
        // What the absent one lacks is all there.
        assert!(node.store.may_keep(node.group));
        assert!(node.replica.figures().trimmed_slot <= behind);
    }
    assert!(three.truth.len() > before + 20, "{}", three.describe());
    // The live ones crash, too: what they keep is found again.
    three.crash(0);
    three.run(1500, false);
    assert!(three.nodes.iter().all(|node| node.down_until.is_none()));
    three.writes_one_in = 1;
    three.converge();
}
