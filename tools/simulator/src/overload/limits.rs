//! Scenarios in which a device, a shard's CPU, a follower or an index is the limit.

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::scenario::{Disturbance, Run, Scenario, seed};

const SHARD_CPU: Scenario = Scenario::PRODUCTION;
const DEVICE: Scenario =
    slowed(Slowdowns { devices: [50; 3], shards: [5; 3], ..SHARD_CPU.slowdowns });
const FOLLOWER: Scenario =
    slowed(Slowdowns { devices: [1, 1, 50], shards: [5; 3], ..SHARD_CPU.slowdowns });
const INDEX: Scenario = slowed(Slowdowns { shards: [5; 3], indexers: 150, ..SHARD_CPU.slowdowns });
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

/// Prints the reports of the scenarios that `FOREBAY_OVERLOAD_LIMIT` names, or of all.
#[test]
#[ignore = "measures, and requires nothing"]
fn report() {
    let wanted = std::env::var("FOREBAY_OVERLOAD_LIMIT").ok();
    for (name, scenario) in [
        ("cpu", SHARD_CPU),
        ("device", DEVICE),
        ("follower", FOLLOWER),
        ("index", INDEX),
        ("shared", SHARED_CORES),
    ] {
        if wanted.as_ref().is_none_or(|it| it.contains(name)) {
            println!("== {name}");
            let mut run = Run::start(scenario, seed());
            run.calm();
            run.phase(80, 6, Disturbance::Nothing);
            for percent in [200, 500] {
                run.settle(percent, 3);
                run.phase(percent, 8, Disturbance::Nothing);
            }
        }
    }
}
