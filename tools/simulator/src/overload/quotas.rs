//! Ten tables share one quota of units.

use std::mem::take;

use forebay_core::admission::Quota;
use forebay_net::admin::AdminCommand;
use forebay_net::quotas::QuotaCommand;

use super::bench::{Bench, OTHER, Site};
use super::load::{Operation, Pace, Stream};

const TABLES: [&str; 10] = [
    "shop-0", "shop-1", "shop-2", "shop-3", "shop-4", "shop-5", "shop-6", "shop-7", "shop-8",
    "shop-9",
];
/// Units a second. A Put costs one, and an eventually consistent Get a half.
const QUOTA: u64 = 200;
const SECONDS: u64 = 10;
/// Units a second to each table, about twice the quota in all.
const EVEN: [u64; 10] = [40; 10];
const SKEWED: [u64; 10] = [360, 20, 10, 4, 1, 1, 1, 1, 1, 1];

fn stream(table: &'static str, operation: Operation, pace: Pace) -> Stream {
    Stream { table, operation, keys: 1_000, pace }
}

/// The units a second that succeed under this load.
fn served(bench: &mut Bench, operation: Operation, rates: [u64; 10]) -> u64 {
    let per_unit = if operation == Operation::Get { 2 } else { 1 };
    for (table, rate) in TABLES.into_iter().zip(rates) {
        bench
            .load
            .borrow_mut()
            .start(table, stream(table, operation, Pace::PerSecond(per_unit * rate)));
    }
    let mut successes = |seconds| {
        bench.pass(seconds);
        TABLES.iter().map(|it| take(bench.load.borrow_mut().tally(it)).successes).sum::<u64>()
    };
    successes(3);
    successes(SECONDS) / SECONDS / per_unit
}

#[test]
fn ten_tables_get_their_quota_of_units_with_any_skew_and_one_gac_server_dead() {
    // Either server may be the one that has the quota.
    for dead in [0, 1] {
        let mut bench = Bench::start(3, Site::FREE);
        for table in TABLES {
            bench
                .load
                .borrow_mut()
                .start(table, stream(table, Operation::Create(1_000), Pace::Burst(1)));
            bench.wait(table, |it| it.load.borrow_mut().tally(table).successes == 1);
        }
        let quota = Quota {
            pattern: "shop-*".to_owned(),
            read_units: Some(QUOTA),
            write_units: Some(QUOTA),
            ..Quota::default()
        };
        bench.desk.borrow_mut().command = Some(AdminCommand::Quotas(QuotaCommand::Set(quota)));
        bench.wait("the quota", |it| it.desk.borrow().command.is_none());
        bench.pass(2);
        bench
            .neighbour
            .borrow_mut()
            .start(OTHER, stream(OTHER, Operation::Put, Pace::PerSecond(20)));
        let mut rates = Vec::new();
        let operation = [Operation::Put, Operation::Get][dead];
        rates.extend([EVEN, SKEWED].map(|it| served(&mut bench, operation, it)));
        bench.kill_gac_server(dead);
        rates.extend([EVEN, SKEWED].map(|it| served(&mut bench, operation, it)));
        println!(
            "{operation:?}, even and skewed, at last without GAC server {dead}: {rates:?} of {QUOTA} a second"
        );
        assert!(rates.iter().all(|it| it.abs_diff(QUOTA) <= QUOTA / 10));
        let other = take(bench.neighbour.borrow_mut().tally(OTHER));
        assert!(other.successes > 0 && other.throttles + other.errors == 0, "{other:?}");
    }
}
