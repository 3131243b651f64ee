//! Fixed seeds of the simulator, and proof that its checkers bite.
//!
//! Where they can, these tests use the seeds that `planted` pins, because those must run without a bug anyway.
//! `FOREBAY_SOAK=1` adds more.

mod catalog;
mod planted;
mod runs;

use std::collections::BTreeSet;

use forebay_core::testing::or_soak;
use forebay_simulator::{
    Bug, Case, FailureKind, Fault, NANOS_MIN, NodeFault, Operation, Options, Outcome, minimise, run,
};
use runs::{clean, clean_until, sum};

fn short(seed: u64, nodes: usize) -> Options {
    Options { nanos: NANOS_MIN, ..Options::new(seed, nodes) }
}

#[test]
fn a_leader_whose_clock_stops_in_a_pause_serves_no_outdated_item() {
    let stats = clean(&runs::stopping_clocks(26));
    assert!(stats.acknowledged_entries > 50, "{stats:?}");
}

#[test]
fn replicas_with_different_dictionaries_agree_through_splits_and_snapshots() {
    clean_until((1, 8), (0..12).map(runs::packing), |all| {
        all.iter().any(|it| it.items_decoded > 0 && it.splits > 0)
            && all.iter().any(|it| it.items_decoded > 0 && it.snapshots > 0)
    });
}

#[test]
fn replicas_that_lose_their_dictionaries_are_rebuilt() {
    let runs = (0..40).map(|seed| Options { damage: true, packing: true, ..runs::mixed(seed) });
    clean_until((1, 4), runs, |all| {
        all.iter().any(|it| it.dictionary_copies_corrupted > 0 && it.pages_damaged > 0)
    });
}

#[test]
fn packed_items_survive_rebuilds_and_full_disks() {
    let rebuilds = |seed| Options { rebuilds: true, ..runs::mixed(seed) };
    for kind in [rebuilds, runs::full_disks] {
        let runs = (0..8).map(|seed| Options { packing: true, ..kind(seed) });
        clean_until((1, 4), runs, |all| sum(all, |it| it.items_decoded) > 0);
    }
}

#[test]
fn drives_fail_return_and_are_replaced_without_a_lost_write() {
    clean_until((1, 4), [8, 0, 1, 5].map(runs::drives), |all| {
        all.iter().any(|it| it.drives_replaced > 0)
            && all.iter().any(|it| it.drives_failed > it.drives_replaced)
    });
}

#[test]
fn no_restore_mixes_the_histories_of_a_cluster_and_its_copies() {
    let runs = [(0, 1, 1), (2, 3, 1), (1, 1, 1), (3, 4, 2)];
    let runs = runs.map(|(seed, nodes, shards)| Options { nodes, shards, ..runs::forks(seed) });
    let all = clean_until((2, 4), runs, |all| {
        sum(all, |it| it.pinned_restores) > 0 && sum(all, |it| it.splits) > 0
    });
    assert!(all.iter().all(|it| it.put_back == 3 && it.restores > 50), "{all:?}");
}

#[test]
fn every_write_is_in_the_addressed_cluster_despite_reused_addresses_clones_and_recoveries() {
    for seed in 0..or_soak(3, 60) {
        let stats = clean(&runs::identities(seed));
        assert!(stats.acknowledged_entries > 50, "seed {seed}: {stats:?}");
        // A twin stops, or both nodes of the replaced cluster.
        assert_eq!(stats.nodes_stopped, seed % 3);
        assert!(seed % 3 > 0 || stats.foreign_connections > 0, "seed {seed}");
    }
}

#[test]
fn every_operation_ends_while_one_node_is_sick() {
    let first = Vec::from_iter((0..Case::COUNT).map(Case::of));
    assert_eq!(BTreeSet::from_iter(&first).len(), 4 * NodeFault::ALL.len(), "all cases differ");
    // Four seeds hit the system leader and another node, each drained and not.
    for seed in 0..or_soak(4, Case::COUNT) {
        let (stats, case) = (clean(&runs::sick_node(seed)), Case::of(seed));
        let skipped = u64::from(!case.is_drained);
        assert_eq!(stats.operations_ended + skipped, Operation::ALL.len() as u64, "{case:?}");
        let reads = stats.ages_checked.min(stats.retries.eventual_reads);
        assert!(stats.acknowledged_entries > 50 && reads > 20, "{case:?}: {stats:?}");
    }
}

#[test]
fn leaders_of_far_zones_never_overlap_and_settle_in_the_leading_zone() {
    // The quick seed has 200 ms.
    for seed in or_soak(2..3, 1..25) {
        let stats = clean(&runs::far_zones(seed));
        assert!(stats.leadership_changes > 2 && stats.acknowledged_entries > 50, "{stats:?}");
    }
}

#[test]
fn a_far_follower_does_not_understate_its_age_after_a_reconnection() {
    // A stopped node's connection is closed. Its support has lapsed by then, but the leader's longer one has not.
    clean(&Options { far_zones: true, ..Options::new(308_898_400_000_088, 3) });
}

#[test]
fn a_recovery_of_lost_quorums_loses_only_the_writes_that_it_reports() {
    // Seed 1 loses a zone. Only some runs refill a range from the archive.
    clean_until((2, 40), [4, 1, 0, 2, 3].into_iter().chain(5..40).map(runs::losses), |all| {
        let refilled = sum(all, |it| it.refilled_ranges);
        sum(all, |it| it.recovered_ranges) > refilled
            && refilled > 0
            && sum(all, |it| it.lost_writes) > 0
    });
}

#[test]
fn a_recovery_after_all_nodes_were_put_back_keeps_every_write_that_is_on_a_disk() {
    clean_until((1, 8), (7..100).step_by(8).map(runs::losses), |all| {
        sum(all, |it| it.put_back) > 0 && sum(all, |it| it.recovered_ranges) > 0
    });
}

#[test]
fn regions_that_are_cloned_put_back_and_recovered_end_with_the_clients_items() {
    let stats = clean(&Options { nodes: 3, ..runs::rollbacks(1) });
    assert!(stats.put_back >= 3 && stats.regions.items > 100, "{stats:?}");
}

#[test]
fn fixed_seeds_are_clean() {
    let mut compared = 0;
    let kinds =
        |seed| [(seed, 1), (seed, 3), (seed, 4)].into_iter().take(if seed < 8 { 3 } else { 2 });
    for (seed, nodes) in (0..or_soak(1, 16)).flat_map(kinds) {
        let outcome = run(&short(seed, nodes));
        assert_eq!(outcome.failure, None, "seed {seed}, nodes {nodes}");
        let (stats, operations) = (outcome.stats, outcome.stats.operations);
        assert!(stats.faults >= 1 && stats.checkpoints >= 1);
        assert!(operations.wanted >= 100 * (NANOS_MIN / 1_000_000_000 - 3), "{operations:?}");
        assert!(operations.answered > operations.wanted / 4, "{operations:?}");
        if nodes > 1 {
            assert!(stats.digests_compared > 0 && stats.entries_compared > 1_000, "{stats:?}");
            compared += stats.digests_compared;
        }
    }
    println!("{compared} digests compared");
}

#[test]
fn a_run_of_a_minute_has_what_it_is_for() {
    let stats = clean(&runs::mixed(0));
    assert!(stats.faults >= 5 && stats.checkpoints >= 3 * 5);
    assert!(stats.operations.wanted >= 100 * 57);
}

#[test]
fn seeds_that_have_found_a_fault_are_clean() {
    let seeds = [
        (163_733_491_161, "power is cut after the end of a log is lost"),
        (163_733_492_163, "a follower is read while a new leader sends what it has inherited"),
        (163_733_493_460, "entries wait for room until their leader has started again"),
        (178_200_099_563, "an order comes for a member that a snapshot is just making"),
        (179_953_570_058, "a member without a child passes a split during a checkpoint"),
        (183_757_246_154, "who is left has the slot before a tail from snapshots only"),
        (183_757_248_131, "a split makes a member that its group has removed"),
        (194_328_913_624, "a member follows a ballot, and loses power before its log has it"),
        (208_055_465_044, "a WAL that was put back has a split whose child had a member already"),
    ];
    for (seed, what) in seeds.into_iter().take(or_soak(1, usize::MAX)) {
        assert_eq!(run(&Options::new(seed, 3)).failure, None, "{what}");
    }
}

#[test]
fn seeds_that_have_found_a_fault_amid_corruption_are_clean() {
    let seeds = [
        (
            797_350_450_792,
            "both halves of a deleted table are in one corrupt page, which blocks checkpoints",
        ),
        (8087, "a rebuild waits for a checkpoint that has skipped its state"),
        (
            1_030_291_523_068,
            "the second reading of all keys begins 0.2 s before the first one's deadline",
        ),
    ];
    for (seed, what) in seeds.into_iter().take(or_soak(1, usize::MAX)) {
        assert_eq!(run(&Options { damage: true, ..Options::new(seed, 3) }).failure, None, "{what}");
    }
}

#[test]
fn a_shard_that_has_lost_its_wal_founds_the_groups_of_later_tables() {
    let keep = Some(vec![0, 1, 6]);
    let options = Options { transactions: true, keep, ..Options::new(44_001_017, 3) };
    assert_eq!(run(&options).failure, None);
}

#[test]
fn ids_that_a_leader_overwrote_just_before_its_crash_count_as_forgotten() {
    let (keep, nanos) = (Some(vec![18, 21, 23, 24, 27, 29, 30, 31]), 20_000_000_000);
    let options = Options { keep, nanos, ..Options::new(88_004_032, 3) };
    assert_eq!(run(&Options { routers: true, retries: true, ..options }).failure, None);
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn ids_that_a_leader_overwrote_just_before_a_leader_transfer_count_as_forgotten() {
    let options = Options { splits: true, ..Options::new(75_486_380_000_008, 3) };
    assert_eq!(run(&Options { routers: true, retries: true, ..options }).failure, None);
}

#[test]
fn a_demoted_replica_that_has_skipped_a_split_claims_no_state_after_a_crash() {
    let (keep, nanos) = (Some(vec![0, 1, 43, 46]), 25_000_000_000);
    let options = Options { keep, nanos, ..Options::new(88_002_003, 3) };
    let options = Options { rebuilds: true, routers: true, retries: true, ..options };
    assert_eq!(run(&options).failure, None);
}

#[test]
fn members_are_replaced_data_deleted_and_nodes_taken_in_again() {
    let (mut changes, mut snapshots, mut deletions, mut taken_in) = (0, 0, 0, 0);
    for seed in 0..or_soak(1, 3) {
        let outcome = run(&Options::new(seed, 4));
        assert_eq!(outcome.failure, None, "seed {seed}");
        changes += outcome.stats.changes;
        snapshots += outcome.stats.snapshots;
        deletions += outcome.stats.deletions;
        taken_in += outcome.stats.taken_in;
        assert!(outcome.stats.ages_checked > 100);
    }
    assert!(changes > 0 && snapshots > 0, "{changes} changes, {snapshots} snapshots");
    let runs = [0, 1, 4, 5].map(runs::mixed).into_iter().chain([Options::new(0, 4)]);
    clean_until((1, 4), runs, |all| sum(all, |it| it.hand_overs) > 0);
    assert!(deletions == 0 || taken_in > 0, "{deletions} deleted, {taken_in} taken in");
}

#[test]
fn nodes_are_emptied_whatever_happens_meanwhile() {
    // In the first of these, another node's change of zone leaves nowhere to go.
    let more =
        [228_748_702_155, 0, 1, 2, 3].map(|seed| Options { moves: true, ..Options::new(seed, 4) });
    clean_until((1, 6), [runs::moves(0)].into_iter().chain(more), |all| {
        sum(all, |it| it.moves) > or_soak(4, 20)
    });
}

#[test]
fn nodes_change_their_shard_counts_whatever_happens_meanwhile() {
    clean_until((1, 8), (0..8).map(runs::shard_moves), |all| {
        sum(all, |it| it.shard_moves) > 5 && sum(all, |it| it.resizes) > 0
    });
}

#[test]
fn replicas_are_rebuilt_from_short_logs_whatever_happens_meanwhile() {
    // Only about every second seed has a rebuild that outlasts the WAL.
    let runs = (1..20).map(|seed| {
        clean(&Options { rebuilds: true, ..Options::new(seed, if seed % 3 == 0 { 4 } else { 3 }) })
    });
    let wanted = or_soak(1, 5);
    assert_eq!(runs.filter(|it| it.long_rebuilds > 0).take(wanted).count(), wanted);
}

#[test]
fn every_shard_of_a_node_detects_a_stale_restore() {
    // Amid other faults, the cluster is rarely healthy enough for a restore.
    let runs = (0..or_soak(30, 200)).filter_map(|seed| {
        let options = Options { shards: 3, partitions: 3, ..Options::new(seed, 3) };
        let faults = options.plan().faults;
        let restore = faults.iter().position(|it| matches!(it.fault, Fault::PutBack { .. }))?;
        Some(clean(&Options { keep: Some(vec![restore]), ..options }))
    });
    let wanted = or_soak(1, 5);
    assert_eq!(
        runs.filter(|it| it.put_back == 3 && it.logs_lost == 3).take(wanted).count(),
        wanted
    );
}

#[test]
fn what_a_disk_damages_is_made_good_by_the_other_nodes() {
    // Most of what is damaged is not in use: until some of it was, about one seed in three.
    let (mut damages, mut found) = (0, 0);
    for (seed, nodes) in (0..12).flat_map(|seed| [(seed, 3), (seed, 4)]) {
        if seed >= or_soak(0, 3) && found > 0 {
            break;
        }
        let outcome = run(&Options { damage: true, ..Options::new(seed, nodes) });
        assert_eq!(outcome.failure, None, "seed {seed}, {nodes} nodes");
        damages += outcome.stats.damages;
        found += outcome.stats.pages_damaged + outcome.stats.logs_lost;
    }
    println!("{damages} times damaged, {found} pages or logs found so");
    assert!(damages > 0 && found > 0, "{damages} times, {found} found");
}

#[test]
fn one_broken_link_at_a_time_never_changes_a_leader() {
    for seed in 0..or_soak(2, 10) {
        let outcome = run(&Options { gray: true, ..short(seed, 3) });
        assert_eq!(outcome.failure, None, "seed {seed}");
        assert_eq!(outcome.stats.elections, 3, "one for each group, seed {seed}");
        assert!(outcome.stats.faults > 0);
    }
}

#[test]
fn beside_sixteen_expensive_scans_no_leader_changes_and_no_put_fails() {
    for seed in 0..or_soak(1, 20) {
        assert_eq!(clean(&runs::heavy(seed)).elections, 4, "one for each group, seed {seed}");
    }
}

#[test]
fn full_disks_are_freed_amid_crashes_an_archive_and_transactions() {
    for seed in or_soak(0..1, 0..4) {
        let options =
            Options { archive: true, transactions: true, ..runs::full_disks(2 * seed + 1) };
        let stats = clean(&options);
        assert!(stats.disks_freed > 0 && stats.restores > 0 && stats.transactions.committed > 0);
    }
}

#[test]
fn full_disks_are_freed_in_each_of_four_ways() {
    for seed in or_soak(0..1, 0..6) {
        // Only rounds that end while the disks are kept full count, and crashes can delay the fourth beyond a minute's run.
        let options = Options { nanos: or_soak(60, 80) * 1_000_000_000, ..runs::full_disks(seed) };
        assert_eq!(clean(&options).disks_freed, 4, "seed {seed}");
    }
}

#[test]
fn clients_write_on_whatever_becomes_of_one_disk() {
    for seed in or_soak(1..2, 0..6) {
        assert!(clean(&runs::disks(seed)).faults > 0);
    }
}

#[test]
fn clients_write_on_while_one_node_after_the_other_is_restarted() {
    let (seeds, mut restarts) = (or_soak(1, 6), 0);
    for seed in 0..seeds {
        let outcome = run(&Options { restarts: true, ..Options::new(seed, 3) });
        assert_eq!(outcome.failure, None, "seed {seed}");
        restarts += outcome.stats.restarts;
    }
    assert!(restarts > seeds * 5, "{restarts}");
}

#[test]
fn partitions_divide_whatever_happens_meanwhile() {
    let (mut splits, mut pages) = (0, 0);
    for seed in 0..or_soak(1, 6) {
        let stats = clean(&runs::splits(seed));
        splits += stats.splits;
        pages += stats.operations.pages;
    }
    assert!(
        splits >= or_soak(1, 6) && pages > 100,
        "{splits} splits, {pages} pages of range reads"
    );
}

#[test]
fn routers_serve_like_nodes_whatever_happens_to_them() {
    let (mut killed, mut keys, mut limited, mut throttled) = (0, 0, 0, 0);
    for seed in 0..or_soak(2, 6) {
        let stats = clean(&runs::routers(seed));
        (killed, keys) = (killed + stats.roles_killed, keys + stats.keys_routed);
        (limited, throttled) = (limited + stats.limited_units, throttled + stats.throttled);
    }
    assert!(killed > or_soak(2, 6) && keys > 3_000, "{killed} killed, {keys} keys");
    assert!(limited > 500 && throttled > 100, "{limited} units, {throttled} throttled");
}

#[test]
fn a_call_that_routers_and_the_sdk_retry_is_one_operation() {
    let mut sum = forebay_simulator::Retries::default();
    let moves = Options { moves: true, nodes: 4, ..runs::retries(2) };
    for options in (0..or_soak(2, 8)).map(runs::retries).chain([moves]) {
        sum.add(&clean(&options).retries);
    }
    assert!(sum.by_sdk > 200 && sum.by_routers > 20 && sum.eventual_reads > 200, "{sum}");
    assert!(sum.forgotten + sum.delayed < sum.by_sdk / 2, "{sum}");
}

#[test]
fn a_backup_and_all_tables_are_restored_into_a_cluster_with_faults() {
    let runs = [runs::restores(0), Options { splits: true, ..runs::restores(1) }];
    for options in runs.into_iter().take(or_soak(1, 2)) {
        let stats = clean(&options);
        assert_eq!(stats.restored_tables, 3, "{options:?}");
        assert!(stats.unlogged_bases > 0 && stats.restores_of_restored > 10, "{stats:?}");
    }
}

#[test]
fn plans_and_rollbacks_equal_the_chosen_history_in_a_cluster_with_faults() {
    let runs = (0..12).map(|seed| Options { splits: seed % 3 == 1, ..runs::plans(seed) });
    clean_until((2, 6), runs, |all| {
        sum(all, |it| it.expired_runs) > 0 && sum(all, |it| it.items_left_alone) > 0
    });
}

#[test]
fn restores_equal_the_chosen_history_whatever_happens_meanwhile() {
    let archived = |seed, nodes| Options { nodes, ..runs::archive(seed) };
    let runs = [
        archived(0, 3),
        // A backlog that exceeds its budget, and disks that fill.
        archived(4, 3),
        archived(13, 3),
        archived(1, 3),
        archived(0, 1),
        archived(2, 4),
        Options { shards: 2, ..archived(3, 3) },
        Options { splits: true, ..archived(4, 3) },
        Options { rebuilds: true, ..archived(5, 3) },
        Options { damage: true, ..archived(6, 3) },
        Options { moves: true, ..archived(7, 4) },
    ];
    // A run compares nothing unless a checkpoint follows its last snapshot, and any change of timing can shift that.
    let spares = (20..40).map(|seed| archived(seed, 3));
    clean_until((3, runs.len()), runs.into_iter().chain(spares), |all| {
        sum(all, |it| it.restores) > or_soak(15, 60)
            && sum(all, |it| it.archive_gaps) > 0
            && sum(all, |it| it.references_compared) > or_soak(0, 8)
    });
}

#[test]
fn indexes_equal_their_table_and_the_stream_has_each_change_once() {
    let indexed = |seed, nodes| Options { nodes, ..runs::indexes(seed) };
    let runs = [
        indexed(0, 3),
        runs::indexes_and_splits(0),
        indexed(0, 1),
        Options { shards: 2, ..indexed(3, 3) },
        Options { moves: true, ..indexed(5, 4) },
        indexed(1, 3),
        Options { archive: true, ..indexed(2, 3) },
        Options { splits: true, ..indexed(4, 3) },
    ];
    for options in runs.into_iter().take(or_soak(1, 8)) {
        let stats = clean(&options);
        assert!(stats.index_rows > 100 && stats.stream_records > 100, "{stats:?}");
        assert!(stats.expired_items > 0 && stats.strong_index_reads > 0, "{stats:?}");
    }
}

#[test]
fn verification_counts_a_changed_a_missing_and_an_extra_row_and_a_rebuild_removes_them() {
    let options = Options { indexes: true, keep: Some(Vec::new()), ..short(0, 3) };
    let Outcome { failure, stats, .. } = run(&options);
    assert_eq!((failure, stats.forged_rows), (None, 3));
}

#[test]
fn a_forged_item_lies_within_its_partition_so_that_a_split_keeps_it() {
    let options = Options { transactions: true, damage: true, ..Options::new(44_800_025, 3) };
    let Outcome { failure, stats, .. } = run(&options);
    assert_eq!(failure, None);
    assert!(stats.forged > 0, "{stats:?}");
}

#[test]
fn principals_share_the_receipts_of_equal_transactions_and_no_others() {
    for seed in or_soak(0..1, 0..8) {
        let stats = clean(&runs::transactions(8 * seed + 6)).transactions;
        assert!(stats.committed > 10 && stats.replayed > 0, "{stats:?}");
    }
}

#[test]
fn transactions_are_serializable_and_whole_in_every_restore() {
    let transacting = |seed, nodes| Options { nodes, ..runs::transactions(seed) };
    let runs = [
        runs::transactions(0),
        runs::transactions_and_archive(1),
        Options { nanos: 60_000_000_000, ..transacting(0, 1) },
        Options { routers: true, ..transacting(1, 3) },
        Options { archive: true, indexes: true, ..transacting(100, 3) },
        Options { shards: 2, splits: true, ..transacting(3, 3) },
    ];
    let all = clean_until((2, runs.len()), runs, |all| {
        sum(all, |it| it.transactions.replayed) > 0
            && sum(all, |it| it.transactions.abandoned) > 0
            && sum(all, |it| it.transactions.expired_receipts) > 0
    });
    for stats in all {
        assert!(stats.transactions.committed > 10 && stats.transactions.reads > 10, "{stats:?}");
    }
}

#[test]
fn a_full_disk_does_not_make_the_creation_of_an_index_flood_the_log() {
    let options = Options {
        archive: true,
        indexes: true,
        nanos: 30_000_000_000,
        ..Options::new(8_102_005, 3)
    };
    assert_eq!(run(&options).failure, None);
}

#[test]
fn only_the_reference_replica_finds_a_merge_that_is_wrong_on_all_replicas() {
    let planted = Some(Bug::MergeLosesItem);
    let catches = |seed| {
        let outcome = run(&Options { archive: true, gray: true, planted, ..Options::new(seed, 3) });
        // The replicas were compared with each other, and are equal. In some seeds, a restore shows the loss first.
        outcome.stats.comparisons > 0
            && outcome
                .failure
                .is_some_and(|it| it.message.starts_with("the reference replica differs"))
    };
    assert!(forebay_core::testing::catching_seed("MergeLosesItem", 1, 16, &catches).is_some());
}

#[test]
fn nodes_of_two_shards_are_like_others() {
    for seed in 0..or_soak(1, 4) {
        let outcome = run(&Options { shards: 2, ..short(seed, 3) });
        assert_eq!(outcome.failure, None, "seed {seed}");
        assert!(outcome.stats.entries_compared > 1_000, "{:?}", outcome.stats);
    }
}

#[test]
fn a_nodes_death_and_return_depose_no_living_leader() {
    for (nodes, shards, partitions) in
        or_soak([(3, 8, 16), (6, 3, 12)], [(3, 62, 248), (30, 8, 240)])
    {
        // The node that dies may lead nothing.
        let kills_leader = |seed| {
            let size = Options { shards, partitions, ..Options::new(seed, nodes) };
            let stats = clean(&Options { outage: true, nanos: 20_000_000_000, ..size });
            assert_eq!(stats.crashes, 1, "{stats:?}");
            stats.elections > u64::from(partitions) + 1
        };
        assert!((1..=5).any(kills_leader), "{nodes} nodes");
    }
}

#[test]
fn a_seed_repeats_its_history() {
    for (nodes, routers) in [(3, true), (1, false), (3, false)].into_iter().take(or_soak(1, 3)) {
        let options = Options {
            trace: true,
            routers,
            archive: routers,
            indexes: routers,
            transactions: routers,
            ..short(77, nodes)
        };
        let (first, second) = (run(&options), run(&options));
        assert_eq!(first.stats, second.stats);
        assert_eq!(first.trace, second.trace);
    }
}

#[test]
fn a_disk_that_lies_about_durability_is_caught_and_the_trace_is_small() {
    let mut caught = 0;
    for seed in 0..10 {
        let options = Options { planted: Some(Bug::LyingDisk), ..short(seed, 1) };
        let Some(failure) = run(&options).failure else { continue };
        caught += 1;
        if caught == 1 {
            let small = minimise(&options, failure.kind, &mut || true);
            println!("seed {seed}: {failure:?}, kept {:?}", small.kept);
            assert!(small.kept.len() <= 4, "few faults are enough: {:?}", small.kept);
            let again = small.outcome.failure.expect("it fails");
            assert_eq!(again.kind, failure.kind);
            assert!(!small.outcome.trace.is_empty());
        }
        assert_ne!(failure.kind, FailureKind::Panic, "{}", failure.message);
        if caught == or_soak(1, 10) {
            break;
        }
    }
    assert!(caught >= 1, "none of 10 seeds caught the lie");
}

#[test]
fn regions_converge() {
    let regions =
        |seed| Options { nodes: if seed % 4 == 0 { 3 } else { 1 }, ..runs::regions(seed) };
    let first = [runs::regions(0), runs::departures(0), runs::departures(1), regions(1)];
    let runs = first.into_iter().chain([0].into_iter().chain(2..12).map(regions));
    clean_until((2, 19), runs.chain((2..6).map(runs::departures)), |all| {
        sum(all, |it| it.regions.items) > or_soak(100, 1_000)
            && sum(all, |it| it.regions.verifications) > or_soak(10, 100)
            && sum(all, |it| it.regions.resyncs) > 0
            && sum(all, |it| it.regions.lost) > 0
            && sum(all, |it| it.regions.drained_writes) > or_soak(0, 50)
    });
}

#[test]
fn verification_raises_no_false_alarm_at_the_end_of_a_partition() {
    let runs = [(62_010_001, 1, 20), (61_000_038, 3, 30), (61_000_049, 3, 30)];
    for (seed, nodes, seconds) in runs.into_iter().take(or_soak(1, 3)) {
        let options =
            Options { regions: true, nanos: seconds * 1_000_000_000, ..Options::new(seed, nodes) };
        assert_eq!(run(&options).failure, None, "seed {seed}");
    }
}
