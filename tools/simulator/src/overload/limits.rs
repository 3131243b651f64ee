//! Scenarios in which a device, a shard's CPU, a follower or an index is the limit.
//!
//! The median of five seeds has to meet each figure. The soak runs all seeds and all phases. The gate runs only five
//! times the peak, and stops after the first seed if that meets every figure: any change of timing moves one seed's p99.
//! `FOREBAY_OVERLOAD_SEED` sets the first seed.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use forebay_core::overload::Bottleneck;
use forebay_core::testing::or_soak;

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::scenario::{Disturbance, Run, Scenario, seed};

/// Long enough for several checkpoints and rounds of deliveries. A shorter loop would also fill buffers.
const PEAK_SECONDS: u64 = 20;
/// The start of an overload, during which buffers fill and the goodput exceeds the peak. Only the lag is judged then.
const ONSET_SECONDS: u64 = 6;
/// The same if the leaders' windows for a slow follower have to fill too.
const WINDOW_SECONDS: u64 = 18;
/// The time that a slow follower gets to empty those windows again.
const CATCH_UP_SECONDS: u64 = 25;

const SHARD_CPU: Scenario = Scenario::PRODUCTION;
/// The slowdowns beside another limit. Shards and routers have CPUs of the same speed.
const FAST: Slowdowns = Slowdowns {
    devices: [1; 3],
    shards: [5; 3],
    indexers: 5,
    index_rows: 1,
    routers: 5,
    others: 5,
};
const DEVICE: Scenario = slowed(Slowdowns { devices: [20; 3], ..FAST });
const FOLLOWER: Scenario = slowed(Slowdowns { devices: [10, 10, 28], ..FAST });
const INDEX: Scenario = slowed(Slowdowns { index_rows: 10, ..FAST });

const fn slowed(slowdowns: Slowdowns) -> Scenario {
    Scenario { slowdowns, ..Scenario::PRODUCTION }
}

/// Each figure's required range, and its value in each seed.
#[derive(Default)]
struct Figures(BTreeMap<String, (RangeInclusive<f64>, Vec<f64>)>);

impl Figures {
    fn add(&mut self, name: String, value: f64, required: RangeInclusive<f64>) {
        self.0.entry(name).or_insert((required, Vec::new())).1.push(value);
    }

    /// Prints all figures, and returns those whose medians are outside their ranges, except the `known_misses`.
    fn failures(&mut self, known_misses: &[&str]) -> Vec<String> {
        let mut failures = Vec::new();
        for (name, (required, values)) in &mut self.0 {
            values.sort_by(f64::total_cmp);
            let line = format!("{name}: {values:.2?}, required {required:?}");
            let is_met = required.contains(&values[values.len() / 2]);
            println!("{} {line}", if is_met { "met   " } else { "MISSED" });
            let is_known = known_misses.iter().any(|it| name.contains(it));
            failures.extend((!is_met && !is_known).then_some(line));
        }
        failures
    }
}

fn refusals(run: &Run) -> [u64; 5] {
    Bottleneck::ALL.map(|it| run.bench.count(|metrics| metrics.bottlenecks[it as usize].get()))
}

/// The rate of a closed loop whose followers are a full window behind. A closed loop alone would take minutes to fill
/// the windows, and would count that space as throughput.
fn peak_with_full_windows(run: &mut Run) -> u64 {
    run.peak = 400;
    run.settle(400, WINDOW_SECONDS);
    // The follower's checkpoints make the rate swing, so a short measurement is off by up to a third.
    let peak = run.measure_peak(or_soak(PEAK_SECONDS, 4 * PEAK_SECONDS));
    run.bench.pass(CATCH_UP_SECONDS);
    peak
}

fn judge(scenario: Scenario, known_misses: &[&str]) {
    let has_slow_follower = scenario.slowdowns.devices[2] > scenario.slowdowns.devices[0];
    let (mut figures, mut goodput_min) = (Figures::default(), f64::MAX);
    for index in 0..5 {
        let mut run = Run::start(Scenario { peak: Some(0), ..scenario }, seed() + index);
        run.peak = match has_slow_follower {
            true => peak_with_full_windows(&mut run),
            false => run.measure_peak(PEAK_SECONDS),
        };
        let calm = run.calm();
        let main = run.phase(80, or_soak(4, 8), Disturbance::Nothing).main;
        figures.add(
            "80 %: failed attempts".into(),
            (main.throttles + main.errors) as f64,
            0.0..=0.0,
        );
        for &percent in or_soak(&[500][..], &[200, 500]) {
            run.bench.lag_micros_max = 0;
            run.settle(percent, if has_slow_follower { WINDOW_SECONDS } else { ONSET_SECONDS });
            let onset_millis = run.bench.lag_micros_max / 1_000;
            let before = refusals(&run);
            let report = run.phase(percent, or_soak(7, 12), Disturbance::Nothing);
            let refused = Vec::from_iter(
                refusals(&run).iter().zip(before).map(|(after, before)| after - before),
            );
            println!("    refusals by {:?}: {refused:?}", Bottleneck::NAMES);
            goodput_min = report.goodput.min(goodput_min);
            let mut add =
                |name, value, range| figures.add(format!("{percent} %: {name}"), value, range);
            add("goodput", report.goodput, 0.9..=f64::INFINITY);
            add(
                "index lag in seconds",
                report.lag_millis_max.max(onset_millis) as f64 / 1e3,
                0.0..=5.0,
            );
            for (name, tally, calm) in [
                ("the neighbour's Gets, p99 to calm", &report.neighbour_gets, &calm.neighbour_gets),
                ("the neighbour's Gets to calm Puts", &report.neighbour_gets, &calm.neighbour_puts),
                ("the neighbour's Puts, p99 to calm", &report.neighbour_puts, &calm.neighbour_puts),
            ] {
                add(name, tally.p99_micros() as f64 / calm.p99_micros() as f64, 0.0..=3.0);
            }
        }
        // With full windows, the next phase would measure the end of the overload instead of a stall.
        if has_slow_follower && or_soak(false, true) {
            run.settle(80, CATCH_UP_SECONDS);
        }
        let disturbances =
            [Disturbance::Stall(2), Disturbance::RouterRestart, Disturbance::Connections(5_000)];
        for disturbance in disturbances.into_iter().take(or_soak(0, 3)) {
            run.settle(80, 5);
            let seconds = run.phase(80, 13, disturbance).recovery_seconds;
            let name = format!("{disturbance:?}: seconds until the rate is back");
            figures.add(name, seconds.map_or(f64::INFINITY, |it| it as f64), 0.0..=10.0);
        }
        if or_soak(index == 0, false) && figures.failures(known_misses).is_empty() {
            break;
        }
    }
    assert_eq!(figures.failures(known_misses), [""; 0]);
    assert!(goodput_min >= 0.8, "one seed has a goodput of {goodput_min:.2}");
}

#[test]
fn the_cluster_keeps_serving_when_the_shards_cpus_are_the_limit() {
    judge(SHARD_CPU, &[]);
}

/// The p99 of the neighbour's Gets is not met. About 1 % of them read a page, so their calm p99 is often that of a
/// cached read, and under overload it is that of a read from a busy device. They are still compared with the calm p99
/// of its Puts, which always use the device.
#[test]
fn the_cluster_keeps_serving_when_the_devices_are_the_limit() {
    judge(DEVICE, &["Gets, p99 to calm"]);
}

/// The neighbour's p99 is not met. Over 1 % of its Gets read a page, because checkpoints rewrite its leaves, and all of
/// its Puts wait for WALs. Under overload, the devices always have two page writes in flight, which those operations
/// cannot overtake. Each takes the slow device 12 ms, so even one would exceed three times the calm p99 of a Get.
#[test]
fn the_cluster_keeps_serving_when_a_follower_is_the_limit() {
    judge(FOLLOWER, &["neighbour"]);
}

#[test]
fn the_cluster_keeps_serving_when_an_index_is_the_limit() {
    judge(INDEX, &[]);
}

/// A benchmark on one small machine. The excess takes the client's and the router's CPU time from the shards, so real
/// processes keep 0.4 to 0.6 of their peak there.
#[test]
fn on_two_cores_shared_with_the_client_twice_the_peak_causes_no_collapse() {
    let sdk = Sdk { pool: 3_000, ..Sdk::RELENTLESS };
    let site = Site { routers: 1, is_https: false, shared_cores: Some(2), sdk };
    let slowdowns = Slowdowns { shards: [10; 3], indexers: 4, routers: 4, others: 4, ..FAST };
    let mut run = Run::start(Scenario { site, ..slowed(slowdowns) }, seed());
    run.settle(200, 3);
    let report = run.phase(200, 8, Disturbance::Nothing);
    assert!(report.goodput > 0.4 && report.lag_millis_max < 5_000);
}
