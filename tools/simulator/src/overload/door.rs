//! Scenarios of a router's connections and CPU time. Each names the mechanisms without which it fails.

use super::bench::{Site, Slowdowns};
use super::clients::Sdk;
use super::load::Operation;
use super::scenario::{Disturbance, Run, Scenario, seed};

/// Gets through one router, on CPUs of the measured speed. Gets are cheap to simulate.
const READS: Scenario = Scenario {
    site: Site { routers: 1, ..Scenario::PRODUCTION.site },
    slowdowns: Slowdowns {
        devices: [1; 3],
        shards: [1; 3],
        indexers: 1,
        index_rows: 1,
        routers: 1,
        others: 1,
    },
    operation: Operation::Get,
    items: 200,
    has_index: false,
    peak: Some(1_400),
};
const IMPATIENT: Sdk = Sdk { pool: 3_000, ..Sdk::RELENTLESS };

fn start(scenario: Scenario, sdk: Sdk) -> Run {
    Run::start(Scenario { site: Site { sdk, ..scenario.site }, ..scenario }, seed())
}

/// The lobby has enough seats, and ends no handshake while it has free ones.
#[test]
fn a_client_with_slow_handshakes_loses_no_connection_after_a_stall() {
    let sdk = Sdk {
        pool: 1_500,
        timeout_millis: 30_000,
        attempts: 1,
        handshake_micros: 4_500,
        ..Sdk::STANDARD
    };
    let mut run = start(READS, sdk);
    run.settle(50, 1);
    let report = run.phase(50, 12, Disturbance::Stall(1));
    assert_eq!(report.main.errors, 0);
    assert!(report.recovery_seconds.is_some_and(|it| it <= 10));
}

/// The newest handshake goes first.
#[test]
fn thousands_of_new_connections_are_served_and_do_not_delay_established_clients() {
    let slowdowns = Slowdowns { routers: 10, ..READS.slowdowns };
    let mut run = start(
        Scenario { site: Site { routers: 2, ..READS.site }, slowdowns, ..READS },
        Sdk::STANDARD,
    );
    run.settle(50, 1);
    let report = run.phase(50, 4, Disturbance::Connections(5_000));
    assert_eq!(
        (report.crowd.successes, report.crowd.attempts, report.main.errors),
        (5_000, 5_000, 0)
    );
    assert!(report.neighbour_gets.p99_micros() < 50_000);
    let report = run.phase(50, 4, Disturbance::RouterRestart);
    assert!(report.recovery_seconds.is_some_and(|it| it <= 2));
}

/// Handshakes wait while the router has a backlog of new connections. Tables and strangers have their shares.
#[test]
fn a_router_without_enough_cpu_time_keeps_serving_clients_that_time_out() {
    let slowdowns = Slowdowns { routers: 30, ..READS.slowdowns };
    let mut run = start(Scenario { slowdowns, peak: Some(880), ..READS }, IMPATIENT);
    run.settle(150, 3);
    assert!(run.phase(150, 5, Disturbance::Nothing).goodput > 0.4);
    let after = run.phase(50, 8, Disturbance::Nothing);
    assert!(after.recovery_seconds.is_some_and(|it| it <= 5));
    assert!(after.neighbour_gets.p99_micros() < 1_000_000);
}

/// A queue sheds, and serves its newest requests meanwhile. Otherwise every response would come just after its timeout.
#[test]
fn a_busy_router_recovers_from_a_stall_in_which_all_plain_http_clients_time_out() {
    let slowdowns = Slowdowns { routers: 30, ..READS.slowdowns };
    let site = Site { is_https: false, ..READS.site };
    let mut run = start(Scenario { site, slowdowns, peak: Some(880), ..READS }, IMPATIENT);
    run.settle(80, 1);
    assert!(run.phase(80, 4, Disturbance::Stall(2)).goodput > 0.6);
}

/// Thousands of connections retry their throttled writes without a limit. The router has token buckets, and remembers
/// the calls that it has throttled.
#[test]
fn a_router_with_a_backlog_keeps_its_overloaded_shards_supplied() {
    let slowdowns = Slowdowns { shards: [50; 3], routers: 5, ..READS.slowdowns };
    let (site, operation) = (Site { is_https: false, ..READS.site }, Operation::Put);
    let writes = Scenario { site, slowdowns, operation, items: 1_000, peak: Some(400), ..READS };
    let mut run = start(writes, IMPATIENT);
    run.settle(300, 1);
    run.settle(400, 2);
    assert!(run.phase(400, 5, Disturbance::Nothing).goodput > 0.8);
}
