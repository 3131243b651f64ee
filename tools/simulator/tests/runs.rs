//! The kinds of runs that several tests use, and a cache that lets them share a run without a bug.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};

use forebay_core::testing::or_soak;
use forebay_simulator::{Options, Outcome, Stats, run};

/// The statistics of a run that must not fail. Equal options run only once.
#[track_caller]
pub(crate) fn clean(options: &Options) -> Stats {
    static RUNS: Mutex<BTreeMap<String, Arc<OnceLock<Outcome>>>> = Mutex::new(BTreeMap::new());
    let shared = Arc::clone(RUNS.lock().unwrap().entry(format!("{options:?}")).or_default());
    let outcome = shared.get_or_init(|| run(options));
    assert_eq!(outcome.failure, None, "{options:?}");
    outcome.stats
}

/// Runs clusters without a bug until their statistics show that the tested situations have occurred. At least `few`
/// of them run, and in the soak `many`.
#[track_caller]
pub(crate) fn clean_until(
    (few, many): (usize, usize),
    runs: impl IntoIterator<Item = Options>,
    have_occurred: impl Fn(&[Stats]) -> bool,
) -> Vec<Stats> {
    let mut all = Vec::new();
    for options in runs {
        all.push(clean(&options));
        if all.len() >= or_soak(few, many) && have_occurred(&all) {
            return all;
        }
    }
    panic!("these runs lack a situation that the test needs: {all:?}");
}

/// One statistic, summed over runs.
pub(crate) fn sum(all: &[Stats], statistic: fn(&Stats) -> u64) -> u64 {
    all.iter().map(statistic).sum()
}

fn half_minute(seed: u64) -> Options {
    Options { nanos: 30_000_000_000, ..mixed(seed) }
}

/// Three nodes and all kinds of faults, for a minute.
pub(crate) fn mixed(seed: u64) -> Options {
    Options::new(seed, 3)
}

pub(crate) fn heavy(seed: u64) -> Options {
    Options { gray: true, heavy: true, ..half_minute(seed) }
}

pub(crate) fn disks(seed: u64) -> Options {
    Options { disks: true, ..mixed(seed) }
}

pub(crate) fn drives(seed: u64) -> Options {
    Options { drives: true, shards: 2, nodes: 3 + seed as usize % 2, ..half_minute(seed) }
}

pub(crate) fn far_zones(seed: u64) -> Options {
    let (routers, transactions) = (!seed.is_multiple_of(4), seed % 4 == 3);
    let retries = seed % 4 == 2;
    Options { far_zones: true, routers, retries, transactions, ..Options::new(seed, 3) }
}

pub(crate) fn sick_node(seed: u64) -> Options {
    Options { sick_node: true, ..Options::new(seed, 5) }
}

pub(crate) fn losses(seed: u64) -> Options {
    Options { losses: true, shards: 2, ..Options::new(seed, 6) }
}

pub(crate) fn full_disks(seed: u64) -> Options {
    Options { full_disks: true, ..mixed(seed) }
}

pub(crate) fn splits(seed: u64) -> Options {
    Options { splits: true, ..half_minute(seed) }
}

pub(crate) fn routers(seed: u64) -> Options {
    Options { routers: true, ..half_minute(seed) }
}

pub(crate) fn retries(seed: u64) -> Options {
    Options { retries: true, nanos: 20_000_000_000, ..routers(seed) }
}

pub(crate) fn moves(seed: u64) -> Options {
    Options { moves: true, nodes: 4, ..half_minute(seed) }
}

pub(crate) fn shard_moves(seed: u64) -> Options {
    let sizes = Options { shards: 3, shard_counts: vec![3, 2, 3], ..half_minute(seed) };
    Options { moves: true, shard_moves: true, partitions: 6, ..sizes }
}

pub(crate) fn archive(seed: u64) -> Options {
    Options { archive: true, ..half_minute(seed) }
}

pub(crate) fn idle(seed: u64) -> Options {
    Options { idle: true, ..archive(seed) }
}

pub(crate) fn clocks(seed: u64) -> Options {
    Options { clocks: true, indexes: true, transactions: true, ..archive(seed) }
}

pub(crate) fn forks(seed: u64) -> Options {
    Options { forks: true, nodes: 1, ..half_minute(seed) }
}

pub(crate) fn identities(seed: u64) -> Options {
    Options { identities: true, ..mixed(seed) }
}

pub(crate) fn rollbacks(seed: u64) -> Options {
    Options { regions: true, nanos: 20_000_000_000, ..forks(seed) }
}

pub(crate) fn stopping_clocks(seed: u64) -> Options {
    Options { stopping_clocks: true, ..mixed(seed) }
}

/// A standalone node's clock steps.
pub(crate) fn clock_jumps(seed: u64) -> Options {
    Options { nodes: 1, transactions: false, ..clocks(seed) }
}

pub(crate) fn indexes(seed: u64) -> Options {
    Options { indexes: true, ..half_minute(seed) }
}

pub(crate) fn transactions(seed: u64) -> Options {
    Options { transactions: true, ..half_minute(seed) }
}

pub(crate) fn regions(seed: u64) -> Options {
    Options { regions: true, nodes: 1, ..half_minute(seed) }
}

/// Most of these remove a lagging region, and change the table's definition.
pub(crate) fn departures(seed: u64) -> Options {
    regions(2 * seed + 3)
}

pub(crate) fn packing(seed: u64) -> Options {
    Options { packing: true, ..splits(seed) }
}

pub(crate) fn page_moves(seed: u64) -> Options {
    Options { page_moves: true, ..half_minute(seed) }
}

pub(crate) fn backlogs(seed: u64) -> Options {
    Options { backlogs: true, archive: true, ..indexes_and_splits(seed) }
}

pub(crate) fn indexes_and_splits(seed: u64) -> Options {
    Options { splits: true, ..indexes(seed) }
}

pub(crate) fn plans(seed: u64) -> Options {
    Options { plans: true, ..restores(seed) }
}

/// A minute, with one of the seeds that rest a table until a run has reused its backup.
pub(crate) fn plans_with_reuse(seed: u64) -> Options {
    Options { nanos: 60_000_000_000, ..plans(3 * seed) }
}

pub(crate) fn restores(seed: u64) -> Options {
    Options { restores: true, ..transactions_and_archive(seed) }
}

pub(crate) fn transactions_and_archive(seed: u64) -> Options {
    Options { archive: true, ..transactions(seed) }
}
