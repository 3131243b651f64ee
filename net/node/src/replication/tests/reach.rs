//! A live follower stays within the range of both other WALs at any write rate.

use forebay_core::testing::or_soak;

use super::*;

#[test]
fn a_follower_whose_disk_pauses_needs_no_snapshot_from_either_of_the_others() {
    // A log of some thirty windows, as nodes have by default.
    let mut config = store_config();
    config.log.segments = 32;
    for seed in 0..or_soak(1, 4) {
        let mut world = World::with_stores([MemberRole::Storage; NODES], seed, config);
        let leader = world.await_leader(true);
        let (slow, third) = ((leader + 1) % NODES, (leader + 2) % NODES);
        world.run(300, true);
        world.nodes[slow].disk_ops = 0;
        let before = world.status(third).figures.applied_slot;
        for _ in 0..200 {
            world.run(10, true);
            let has = world.status(slow).figures.last_slot;
            for other in [leader, third] {
                let trimmed = world.status(other).figures.trimmed_slot;
                assert!(
                    trimmed <= has,
                    "seed {seed}: node {other} let go of {trimmed}, past {has}"
                );
            }
        }
        assert!(world.status(third).figures.applied_slot.0 > before.0 + 40, "writes go on");
        world.run(100, false);
        world.nodes[leader].away = true;
        world.nodes[slow].disk_ops = 8;
        world.await_leader(false);
        assert_eq!(world.nodes[slow].store.stats().snapshots_installed, 0, "seed {seed}");
        world.nodes[leader].away = false;
        world.assert_equal();
    }
}
