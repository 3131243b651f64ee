//! The scenarios, and what they require.

use std::mem::take;

use forebay_core::testing::or_soak;
use forebay_net::metrics::{ShardMetrics, Stage};
use forebay_net::shard::METRIC_NAMES;

use super::bench::{Bench, OTHER, Site, TABLE};
use super::load::{Operation, Pace, Stream, Tally};

const ITEMS: u64 = 20_000;
const OTHER_ITEMS: u64 = 500;
/// Latency must be normal so long after an overload.
const RECOVERY_SECONDS: u64 = 5;

fn puts(pace: Pace) -> Stream {
    Stream { table: TABLE, operation: Operation::Put, keys: ITEMS, pace }
}

/// The clients' requests that have waited for the pacer or an index.
fn stalls(metrics: &ShardMetrics) -> u64 {
    metrics.timings.of(Stage::Pacer).snapshot().len()
}

/// The unmet requirements. One run has many, because its setup is slow.
#[derive(Default)]
struct Findings(Vec<String>);

impl Findings {
    fn require(&mut self, holds: bool, measurement: String) {
        println!("{} {measurement}", if holds { "ok    " } else { "FAILED" });
        self.0.extend((!holds).then_some(measurement));
    }
}

/// What a period of load has shown.
struct Period {
    heavy: Tally,
    other_gets: Tally,
    other_puts: Tally,
    stalls: u64,
    wal_batches: u64,
    lag_micros_max: u64,
}

impl Bench {
    /// Loads both tables, and starts a light client of the other one.
    fn populate(&mut self) {
        self.load_items(OTHER, OTHER_ITEMS);
        self.load_items(TABLE, ITEMS);
        self.pass(2);
        // With fewer Gets, their p99 would be one of the five slowest.
        for (name, operation, rate) in [("gets", Operation::Get, 200), ("puts", Operation::Put, 40)]
        {
            let stream =
                Stream { table: OTHER, operation, keys: OTHER_ITEMS, pace: Pace::PerSecond(rate) };
            self.load.borrow_mut().start(name, stream);
        }
    }

    /// Offers Puts to the table while `during` runs.
    fn offer(&mut self, pace: Pace, during: impl FnOnce(&mut Bench)) -> Period {
        let tallies = |it: &Bench| {
            ["heavy", "gets", "puts"].map(|name| take(it.load.borrow_mut().tally(name)))
        };
        let counts = |it: &Bench| [it.count(stalls), it.count(|it| it.log_batches.get())];
        self.load.borrow_mut().start("heavy", puts(pace));
        tallies(self);
        let before = counts(self);
        self.lag_micros_max = 0;
        during(self);
        self.load.borrow_mut().stop("heavy");
        let ([heavy, other_gets, other_puts], after) = (tallies(self), counts(self));
        let (stalls, wal_batches) = (after[0] - before[0], after[1] - before[1]);
        let lag_micros_max = self.lag_micros_max;
        Period { heavy, other_gets, other_puts, stalls, wal_batches, lag_micros_max }
    }

    fn offer_for(&mut self, seconds: u64, per_second: u64) -> Period {
        self.offer(Pace::PerSecond(per_second), |it| it.pass(seconds))
    }

    fn backfill(&mut self, findings: &mut Findings) {
        let is_filled = |it: &Bench| {
            let desk = it.desk.borrow();
            desk.statuses.iter().flatten().filter(|it| it.state.backfilled > 0).count() == 3
        };
        self.desk.borrow_mut().wants_index = true;
        let mut seconds = 0.0;
        let Period { heavy, stalls, .. } =
            self.offer(Pace::PerSecond(100), |it| seconds = it.wait("the backfill", is_filled));
        let p99_micros = heavy.p99_micros();
        // In most seeds, some Puts wait briefly at a pacer whose allowance replicated rows of the backfill have used.
        findings.require(
            2 * stalls < heavy.successes && p99_micros < 100_000,
            format!(
                "a backfill of {seconds} s: {stalls} of {} Puts stall, a p99 of {p99_micros} µs",
                heavy.successes
            ),
        );
    }

    /// The rate of a closed loop, with the time that the index needs to catch up.
    fn peak(&mut self, findings: &mut Findings) -> u64 {
        const SECONDS: u64 = 6;
        self.offer(Pace::InFlight(256), |it| it.pass(2));
        self.wait("the index", |it| it.lag_micros() < 200_000);
        let heavy = self.offer(Pace::InFlight(256), |it| it.pass(SECONDS)).heavy;
        let seconds = SECONDS as f64 + self.wait("the index", |it| it.lag_micros() < 200_000);
        let peak = (heavy.successes as f64 / seconds) as u64;
        let failures = heavy.attempts - heavy.successes;
        findings.require(failures == 0, format!("a peak of {peak} a second: {failures} failures"));
        peak
    }

    fn overload(&mut self, times: u64, peak: u64, calm: &Period, findings: &mut Findings) {
        let seconds = if times == 2 { 10 } else { 6 };
        let over = self.offer_for(seconds, times * peak);
        let goodput = over.heavy.successes as f64 / (seconds * peak) as f64;
        let Tally { errors, attempts, .. } = over.heavy;
        findings.require(goodput > 0.85, format!("{times} × peak: a goodput of {goodput:.2}"));
        findings.require(
            errors * 1_000 <= attempts,
            format!("{times} × peak: {errors} of {attempts} attempts time out or fail"),
        );
        let lag_millis = over.lag_micros_max / 1_000;
        findings.require(lag_millis < 5_000, format!("{times} × peak: a lag of {lag_millis} ms"));
        self.offer_for(RECOVERY_SECONDS, peak * 2 / 5);
        let after = self.offer_for(3, peak * 2 / 5);
        for (what, tally, calm) in [
            ("the other table's Gets", &over.other_gets, &calm.other_gets),
            ("the other table's Puts", &over.other_puts, &calm.other_puts),
            ("Puts 5 s later", &after.heavy, &calm.heavy),
        ] {
            let (micros, calm_micros) = (tally.p99_micros(), calm.p99_micros());
            findings.require(
                micros <= 3 * calm_micros,
                format!("{times} × peak: {what} have a p99 of {micros} µs, calm {calm_micros}"),
            );
        }
    }
}

#[test]
fn latency_stays_flat_through_a_backfill_and_overload() {
    let seed = std::env::var("FOREBAY_OVERLOAD_SEED").map_or(1, |it| it.parse().unwrap());
    let (mut bench, mut findings) = (Bench::start(seed, Site::FREE), Findings::default());
    bench.populate();
    bench.backfill(&mut findings);
    // The gate has the same figures from `limits`, whose slower machines need far fewer requests.
    if or_soak(true, false) {
        return assert_eq!(findings.0, [""; 0]);
    }
    let peak = bench.peak(&mut findings);

    // The closed loop was an overload too: writes are paced until the slowest follower has caught up.
    bench.offer_for(RECOVERY_SECONDS, peak * 4 / 5);
    let Period { heavy, stalls, .. } = bench.offer_for(4, peak * 4 / 5);
    findings.require(
        stalls * 50 <= heavy.successes,
        format!(
            "80 % of the peak: {stalls} of {} Puts stall, a p99 of {} µs",
            heavy.successes,
            heavy.p99_micros()
        ),
    );

    let Period { heavy, other_puts, wal_batches, .. } = bench.offer_for(4, peak / 4);
    let batches = wal_batches as f64 / (heavy.successes + other_puts.successes) as f64;
    println!("       25 % of the peak: {batches:.1} WAL batches for each Put");

    let calm = bench.offer_for(6, peak * 2 / 5);
    for times in [2, 5] {
        bench.overload(times, peak, &calm, &mut findings);
    }
    assert_eq!(findings.0, [""; 0]);
}

#[test]
fn routers_keep_most_of_a_throttled_tables_requests_from_the_shards() {
    const LIMIT: u64 = 200;
    const SECONDS: u64 = 5;
    let mut bench = Bench::start(2, Site::FREE);
    let limited = |operation, pace| Stream { table: "limited", operation, keys: ITEMS, pace };
    bench.load.borrow_mut().start("create", limited(Operation::Create(1), Pace::Burst(1)));
    bench.wait("the table", |it| it.load.borrow_mut().tally("create").successes == 1);
    // A table begins with a burst of its first capacity, so this one has almost none.
    bench.pass(1);
    bench.load.borrow_mut().start("raise", limited(Operation::Provision(LIMIT), Pace::Burst(1)));
    bench.wait("the limit", |it| it.load.borrow_mut().tally("raise").successes == 1);
    bench.load.borrow_mut().start("puts", limited(Operation::Put, Pace::PerSecond(10 * LIMIT)));
    bench.pass(3);
    // A lookup of a retry's id counts as a Put.
    let puts = |it: &ShardMetrics| {
        it.requests[METRIC_NAMES.requests.iter().position(|name| *name == "put").unwrap()].get()
    };
    let counts = |it: &Bench| [it.load.borrow_mut().tally("puts").successes, it.count(puts)];
    let before = counts(&bench);
    bench.pass(SECONDS);
    let [accepted, arrived] = [0, 1].map(|at| (counts(&bench)[at] - before[at]) / SECONDS);
    println!("the shards accept {accepted} of {arrived} requests a second");
    assert!(accepted.abs_diff(LIMIT) <= LIMIT / 20, "{accepted} a second");
    assert!((LIMIT * 3 / 2..=3 * LIMIT).contains(&arrived), "{arrived} a second");
}
