//! Scenarios of a router's connections and CPU time.

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::load::Operation;
use super::scenario::{Disturbance, Run, Scenario, seed};

/// Gets through one router, on CPUs of the measured speed. Gets are cheap to simulate.
const READS: Scenario = Scenario {
    site: Site { routers: 1, ..Scenario::PRODUCTION.site },
    slowdowns: Slowdowns { devices: [1; 3], shards: [1; 3], indexers: 1, routers: 1, others: 1 },
    operation: Operation::Get,
    items: 200,
    has_index: false,
    peak: Some(1_400),
};

fn with_sdk(scenario: Scenario, sdk: Sdk) -> Run {
    Run::start(Scenario { site: Site { sdk, ..scenario.site }, ..scenario }, seed())
}

#[test]
#[ignore = "measures, and requires nothing"]
fn storm() {
    let sdk = Sdk {
        pool: 1_500,
        timeout_millis: 30_000,
        attempts: 1,
        handshake_micros: 4_500,
        ..Sdk::STANDARD
    };
    let mut run = with_sdk(READS, sdk);
    run.settle(50, 1);
    run.phase(50, 14, Disturbance::Stall(1));
}

#[test]
#[ignore = "measures, and requires nothing"]
fn crowd() {
    let mut run = Run::start(Scenario { site: Scenario::PRODUCTION.site, ..READS }, seed());
    run.settle(50, 1);
    run.phase(50, 4, Disturbance::Connections(5_000));
    run.phase(50, 4, Disturbance::RouterRestart);
}

#[test]
#[ignore = "measures, and requires nothing"]
fn slow_router() {
    let slowdowns = Slowdowns { routers: 30, ..READS.slowdowns };
    let mut run = with_sdk(
        Scenario { slowdowns, peak: None, ..READS },
        Sdk { pool: 3_000, ..Sdk::RELENTLESS },
    );
    run.settle(150, 3);
    run.phase(150, 5, Disturbance::Nothing);
    run.phase(50, 6, Disturbance::Nothing);
}

#[test]
#[ignore = "measures, and requires nothing"]
fn throttled_writes() {
    let scenario = Scenario {
        site: READS.site,
        items: 1_000,
        has_index: false,
        peak: Some(400),
        ..Scenario::PRODUCTION
    };
    let slowdowns = Slowdowns { shards: [50; 3], routers: 5, ..scenario.slowdowns };
    let mut run =
        with_sdk(Scenario { slowdowns, ..scenario }, Sdk { pool: 3_000, ..Sdk::RELENTLESS });
    run.settle(500, 3);
    run.phase(500, 5, Disturbance::Nothing);
}
