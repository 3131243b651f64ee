//! Scenarios in which a device, a shard's CPU, a follower or an index is the limit.
//!
//! The gate runs one seed of each, at five times its peak. The soak runs five seeds with all phases, and takes the
//! median of each figure.
//!
//! A figure has a *goal*, and a wider *bound* that rules out a collapse. A test fails beyond a bound, and prints each
//! goal that it misses. Time passes more slowly here for everything but the controllers, so one delivery to an index
//! takes seconds, and one seed's figures vary widely.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use forebay_core::overload::Bottleneck;
use forebay_core::testing::or_soak;

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::scenario::{Disturbance, Run, Scenario, seed};

/// Long enough for several checkpoints and rounds of deliveries. A shorter loop would also fill buffers.
const PEAK_SECONDS: u64 = 20;

const SHARD_CPU: Scenario = Scenario::PRODUCTION;
const DEVICE: Scenario =
    slowed(Slowdowns { devices: [20; 3], shards: [5; 3], ..SHARD_CPU.slowdowns });
const FOLLOWER: Scenario =
    slowed(Slowdowns { devices: [10, 10, 28], shards: [5; 3], ..SHARD_CPU.slowdowns });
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

type Range = RangeInclusive<f64>;

/// Each figure's goal, its bound, and its value in each seed.
#[derive(Default)]
struct Figures(BTreeMap<String, ([Range; 2], Vec<f64>)>);

impl Figures {
    fn add(&mut self, name: String, value: f64, goal_and_bound: [Range; 2]) {
        self.0.entry(name).or_insert((goal_and_bound, Vec::new())).1.push(value);
    }

    /// Prints all figures, and returns those whose medians are beyond their bounds.
    fn failures(self) -> Vec<String> {
        let mut failures = Vec::new();
        for (name, ([goal, bound], mut values)) in self.0 {
            values.sort_by(f64::total_cmp);
            let median = values[values.len() / 2];
            let verdict = if goal.contains(&median) { "met   " } else { "MISSED" };
            println!("{verdict} {name}: {values:.2?}, goal {goal:?}");
            failures.extend(
                (!bound.contains(&median))
                    .then(|| format!("{name}: {values:.2?}, bound {bound:?}")),
            );
        }
        failures
    }
}

fn refusals(run: &Run) -> [u64; 5] {
    Bottleneck::ALL.map(|it| run.bench.count(|metrics| metrics.bottlenecks[it as usize].get()))
}

fn judge(scenario: Scenario) {
    let (mut figures, mut goodput_min) = (Figures::default(), f64::MAX);
    let at_least = |values: [f64; 2]| values.map(|it| it..=f64::INFINITY);
    let at_most = |values: [f64; 2]| values.map(|it| 0.0..=it);
    for seed in (seed()..).take(or_soak(1, 5)) {
        let mut run = Run::start(Scenario { peak: Some(0), ..scenario }, seed);
        run.peak = run.measure_peak(PEAK_SECONDS);
        let calm = run.calm();
        let main = run.phase(80, or_soak(4, 8), Disturbance::Nothing).main;
        figures.add(
            "80 %: failed attempts".into(),
            (main.throttles + main.errors) as f64,
            at_most([0.0; 2]),
        );
        for &percent in or_soak(&[500][..], &[200, 500]) {
            run.settle(percent, 3);
            let before = refusals(&run);
            let report = run.phase(percent, 12, Disturbance::Nothing);
            let refused = Vec::from_iter(
                refusals(&run).iter().zip(before).map(|(after, before)| after - before),
            );
            println!("    refusals by {:?}: {refused:?}", Bottleneck::NAMES);
            goodput_min = report.goodput.min(goodput_min);
            let mut add =
                |name, value, ranges| figures.add(format!("{percent} %: {name}"), value, ranges);
            add("goodput", report.goodput, at_least([0.9, 0.7]));
            add("index lag in seconds", report.lag_millis_max as f64 / 1e3, at_most([5.0, 10.0]));
            for (name, tally, calm) in [
                ("the neighbour's Gets, p99 to calm", report.neighbour_gets, &calm.neighbour_gets),
                ("the neighbour's Puts, p99 to calm", report.neighbour_puts, &calm.neighbour_puts),
            ] {
                add(
                    name,
                    tally.p99_micros() as f64 / calm.p99_micros() as f64,
                    at_most([3.0, 15.0]),
                );
            }
        }
        let disturbances =
            [Disturbance::Stall(2), Disturbance::RouterRestart, Disturbance::Connections(5_000)];
        for disturbance in disturbances.into_iter().take(or_soak(0, 3)) {
            run.settle(80, 5);
            let seconds = run.phase(80, 13, disturbance).recovery_seconds;
            let name = format!("{disturbance:?}: seconds until the rate is back");
            figures.add(name, seconds.map_or(f64::INFINITY, |it| it as f64), at_most([10.0; 2]));
        }
    }
    figures.add("the lowest goodput".into(), goodput_min, at_least([0.8, 0.6]));
    assert_eq!(figures.failures(), [""; 0]);
}

#[test]
fn the_cluster_keeps_serving_when_the_shards_cpus_are_the_limit() {
    judge(SHARD_CPU);
}

#[test]
fn the_cluster_keeps_serving_when_the_devices_are_the_limit() {
    judge(DEVICE);
}

#[test]
fn the_cluster_keeps_serving_when_a_follower_is_the_limit() {
    judge(FOLLOWER);
}

#[test]
fn the_cluster_keeps_serving_when_an_index_is_the_limit() {
    judge(INDEX);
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
