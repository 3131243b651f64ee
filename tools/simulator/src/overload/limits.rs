//! Scenarios in which a device, a shard's CPU, a follower or an index is the limit.
//!
//! The gate runs one seed of each, at five times its peak. The soak runs five seeds with all phases, and judges the
//! median of each figure.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use forebay_core::overload::Bottleneck;
use forebay_core::testing::or_soak;

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::scenario::{Disturbance, Run, Scenario, seed};

const SHARD_CPU: Scenario = Scenario::PRODUCTION;
const DEVICE: Scenario = slowed(Slowdowns { devices: [20; 3], shards: [5; 3], ..SHARD_CPU.slowdowns });
const FOLLOWER: Scenario = slowed(Slowdowns { devices: [10, 10, 28], shards: [5; 3], ..SHARD_CPU.slowdowns });
const INDEX: Scenario = slowed(Slowdowns { shards: [5; 3], indexers: 120, ..SHARD_CPU.slowdowns });
/// Everything on two cores, as in a benchmark on one small machine.
const SHARED_CORES: Scenario = Scenario {
    site: Site {
        routers: 1,
        is_https: false,
        shared_cores: Some(2),
        sdk: Sdk { pool: 3_000, ..Sdk::RELENTLESS },
    },
    ..slowed(Slowdowns { devices: [1; 3], shards: [10; 3], indexers: 4, routers: 4, others: 4 })
};

const fn slowed(slowdowns: Slowdowns) -> Scenario {
    Scenario { slowdowns, ..Scenario::PRODUCTION }
}

/// Each figure's allowed range, and its value in each seed.
#[derive(Default)]
struct Figures(BTreeMap<String, (RangeInclusive<f64>, Vec<f64>)>);

impl Figures {
    fn add(&mut self, name: String, value: f64, allowed: RangeInclusive<f64>) {
        self.0.entry(name).or_insert((allowed, Vec::new())).1.push(value);
    }

    /// Returns the figures whose medians are out of range.
    fn misses(self) -> Vec<String> {
        let judge = |(name, (allowed, mut values)): (String, (RangeInclusive<f64>, Vec<f64>))| {
            values.sort_by(f64::total_cmp);
            let line = format!("{name}: {values:.2?}, allowed {allowed:?}");
            println!("{line}");
            (!allowed.contains(&values[values.len() / 2])).then_some(line)
        };
        self.0.into_iter().filter_map(judge).collect()
    }
}

fn refusals(run: &Run) -> [u64; 5] {
    Bottleneck::ALL.map(|it| run.bench.count(|metrics| metrics.bottlenecks[it as usize].get()))
}

fn require_isolation(#[allow(unused_mut)] mut scenario: Scenario, bottlenecks: &[Bottleneck]) {
    let mut figures = Figures::default();
    if let Ok(it) = std::env::var("SLOW") { //TEMP
        let n = Vec::from_iter(it.split(',').map(|it| it.parse::<u64>().unwrap())); //TEMP
        scenario.slowdowns.devices = [n[0], n[1], n[2]]; scenario.slowdowns.shards = [n[3], n[3], n[4]]; scenario.slowdowns.indexers = n[5]; scenario.items = n[6]; scenario.peak = n.get(7).copied(); //TEMP
    } //TEMP
    for seed in (seed()..).take(std::env::var("SEEDS").map_or(or_soak(1, 5), |it| it.parse().unwrap())) {
        let mut run = Run::start(scenario, seed);
        let calm = run.calm();
        let main = run.phase(80, or_soak(4, 8), Disturbance::Nothing).main;
        figures.add("80 %: failed attempts".into(), (main.throttles + main.errors) as f64, 0.0..=0.0);
        for &percent in or_soak(&[500][..], &[200, 500]) {
            run.settle(percent, 3);
            let before = refusals(&run);
            let report = run.phase(percent, or_soak(8, 12), Disturbance::Nothing);
            let after = refusals(&run);
            let refused = |it: &Bottleneck| (after[*it as usize] - before[*it as usize]) as f64;
            println!("    refusals by {:?}: {:?}", Bottleneck::NAMES, Bottleneck::ALL.map(|it| refused(&it)));
            assert!(report.goodput >= 0.8, "seed {seed}: a goodput of {:.2}", report.goodput);
            let mut add = |name, value, allowed| figures.add(format!("{percent} %: {name}"), value, allowed);
            add("goodput", report.goodput, 0.9..=f64::INFINITY);
            add("index lag in seconds", report.lag_millis_max as f64 / 1e3, 0.0..=5.0);
            let named = bottlenecks.iter().map(refused).sum::<f64>() / Bottleneck::ALL.iter().map(refused).sum::<f64>();
            add("share of refusals that name the limit", named, 0.5..=1.0);
            for (name, tally, calm) in [
                ("the neighbour's Gets, p99 to calm", report.neighbour_gets, &calm.neighbour_gets),
                ("the neighbour's Puts, p99 to calm", report.neighbour_puts, &calm.neighbour_puts),
            ] {
                add(name, tally.p99_micros() as f64 / calm.p99_micros() as f64, 0.0..=3.0);
            }
        }
        let disturbances = [Disturbance::Stall(2), Disturbance::RouterRestart, Disturbance::Connections(5_000)];
        for disturbance in disturbances.into_iter().take(or_soak(0, 3)) {
            run.settle(80, 5);
            let seconds = run.phase(80, 13, disturbance).recovery_seconds;
            let name = format!("{disturbance:?}: seconds until the rate is back");
            figures.add(name, seconds.map_or(f64::INFINITY, |it| it as f64), 0.0..=10.0);
        }
    }
    assert_eq!(figures.misses(), [""; 0]);
}

/// A shard that lacks CPU time is also a slow follower of the others, and stores their index rows late.
#[test]
fn goodput_and_neighbours_hold_when_the_shards_cpus_are_the_limit() {
    require_isolation(SHARD_CPU, &[Bottleneck::Cpu, Bottleneck::Follower, Bottleneck::Index]);
}

#[test]
fn goodput_and_neighbours_hold_when_the_devices_are_the_limit() {
    require_isolation(DEVICE, &[Bottleneck::Checkpoint, Bottleneck::PageReads]);
}

#[test]
fn goodput_and_neighbours_hold_when_a_follower_is_the_limit() {
    require_isolation(FOLLOWER, &[Bottleneck::Follower]);
}

#[test]
fn goodput_and_neighbours_hold_when_an_index_is_the_limit() {
    require_isolation(INDEX, &[Bottleneck::Index]);
}

#[test]
#[ignore = "measures, and requires nothing"]
fn report_on_shared_cores() {
    let mut run = Run::start(SHARED_CORES, seed());
    run.calm();
    for percent in [200, 500] {
        run.settle(percent, 3);
        run.phase(percent, 8, Disturbance::Nothing);
    }
}
