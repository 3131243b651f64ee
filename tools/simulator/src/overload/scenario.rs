//! A scenario as data, its run and its report.
//!
//! ```text
//!   load the tables ─► slow everything down ─► find the peak ─► calm ─► phases, each with a load and a disturbance
//! ```
//!
//! The main application loads the busy table. A light neighbour reads and writes another table all the time.

use std::fmt;
use std::mem::take;

use super::bench::{Bench, OTHER, Site, Slowdowns, TABLE};
use super::clients::Sdk;
use super::load::{Operation, Pace, Stream, Tally};

const OTHER_ITEMS: u64 = 200;
const NEIGHBOUR_GETS_PER_SECOND: u64 = 50;
const NEIGHBOUR_PUTS_PER_SECOND: u64 = 20;
const CALM_PERCENT: u64 = 40;
/// Long enough for several checkpoints, which decide the calm p99.
const CALM_SECONDS: u64 = 12;
const PEAK_SECONDS: u64 = 8;
const PEAK_IN_FLIGHT: u64 = 256;

/// A cluster, its limits and its main application.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub(super) site: Site,
    pub(super) slowdowns: Slowdowns,
    /// What the main application does, and to how many items.
    pub(super) operation: Operation,
    pub(super) items: u64,
    pub(super) has_index: bool,
    /// The rate that is taken as the peak. None: a closed loop measures it.
    pub(super) peak: Option<u64>,
}

impl Scenario {
    /// Puts to a table with a global index, through three routers. A Put costs about ten times its measured CPU
    /// time, so that a run needs few requests. The shards' CPUs are the limit.
    pub(super) const PRODUCTION: Scenario = Scenario {
        site: Site { routers: 3, is_https: true, sdk: Sdk::STANDARD, shared_cores: None },
        slowdowns: Slowdowns {
            devices: [1; 3],
            shards: [25; 3],
            indexers: 10,
            index_rows: 1,
            routers: 10,
            others: 10,
        },
        operation: Operation::Put,
        items: 5_000,
        has_index: true,
        peak: None,
    };
}

/// What happens at the start of a phase.
#[derive(Clone, Copy, Debug)]
pub(super) enum Disturbance {
    Nothing,
    /// All servers stand still for so many seconds.
    Stall(u64),
    /// The first router is down for a second.
    RouterRestart,
    /// So many other clients connect at once, and read one item each.
    Connections(u64),
}

/// What a phase has shown.
#[derive(Debug)]
pub(super) struct Report {
    /// The main application's successes, as a share of the peak.
    pub(super) goodput: f64,
    /// The same in each second.
    by_second: Vec<f64>,
    /// From the disturbance's end until the successes stay above 90 % of the offered rate, in every two seconds.
    pub(super) recovery_seconds: Option<usize>,
    pub(super) lag_millis_max: u64,
    pub(super) main: Tally,
    pub(super) neighbour_gets: Tally,
    pub(super) neighbour_puts: Tally,
    pub(super) crowd: Tally,
    /// The cores that the shards, the routers, the indexers, MemDS with GAC, and the main application have used.
    cores: [f64; 5],
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { attempts, throttles, errors, timeouts, connections_lost, .. } = self.main;
        let p99 = |tally: &Tally| match tally.p99_micros() {
            micros if micros >= u64::MAX / 1_000 => "failed".to_owned(),
            micros => format!("{:.1} ms", micros as f64 / 1e3),
        };
        writeln!(
            f,
            "goodput {:.2}, index lag {} ms, recovery {:?} s",
            self.goodput, self.lag_millis_max, self.recovery_seconds
        )?;
        writeln!(
            f,
            "    {attempts} attempts: {throttles} throttles, {errors} errors ({timeouts} timeouts, {connections_lost} connections lost)"
        )?;
        writeln!(
            f,
            "    p99 {}; the neighbour's Gets {}, Puts {}",
            p99(&self.main),
            p99(&self.neighbour_gets),
            p99(&self.neighbour_puts)
        )?;
        if self.crowd.attempts > 0 {
            writeln!(
                f,
                "    the crowd: {} successes in {} attempts",
                self.crowd.successes, self.crowd.attempts
            )?;
        }
        writeln!(f, "    cores of shards, routers, indexers, MemDS, client: {:.2?}", self.cores)?;
        write!(f, "    by second: {:.2?}", self.by_second)
    }
}

/// A scenario's cluster, ready for phases.
pub(super) struct Run {
    pub(super) bench: Bench,
    scenario: Scenario,
    /// The main application's peak rate.
    pub(super) peak: u64,
}

/// The seed of the gate, or the one in `FOREBAY_OVERLOAD_SEED`.
pub(super) fn seed() -> u64 {
    std::env::var("FOREBAY_OVERLOAD_SEED").map_or(1, |it| it.parse().expect("a seed is a number"))
}

impl Run {
    pub(super) fn start(scenario: Scenario, seed: u64) -> Run {
        let mut bench = Bench::start(seed, scenario.site);
        if scenario.has_index {
            bench.desk.borrow_mut().wants_index = true;
            bench.wait("the index", |it| {
                it.desk
                    .borrow()
                    .statuses
                    .iter()
                    .flatten()
                    .filter(|it| it.state.backfilled > 0)
                    .count()
                    == 3
            });
        }
        bench.load_items(OTHER, OTHER_ITEMS);
        bench.load_items(TABLE, scenario.items);
        let mut run = Run { bench, scenario, peak: 0 };
        run.await_index();
        run.bench.slow_down(scenario.slowdowns);
        for (name, operation, rate) in [
            ("gets", Operation::Get, NEIGHBOUR_GETS_PER_SECOND),
            ("puts", Operation::Put, NEIGHBOUR_PUTS_PER_SECOND),
        ] {
            let stream =
                Stream { table: OTHER, operation, keys: OTHER_ITEMS, pace: Pace::PerSecond(rate) };
            run.bench.neighbour.borrow_mut().start(name, stream);
        }
        run.peak = scenario.peak.unwrap_or_else(|| run.measure_peak(PEAK_SECONDS));
        run
    }

    /// Returns the seconds that it has waited.
    fn await_index(&mut self) -> f64 {
        self.bench.wait("the index", |it| it.lag_micros() < 500_000)
    }

    fn offer(&mut self, pace: Pace) {
        let Scenario { operation, items: keys, .. } = self.scenario;
        self.bench.load.borrow_mut().start("main", Stream { table: TABLE, operation, keys, pace });
    }

    /// The rate of a closed loop, once it has filled the buffers. A growth of the index's lag counts as time.
    pub(super) fn measure_peak(&mut self, seconds: u64) -> u64 {
        self.offer(Pace::InFlight(PEAK_IN_FLIGHT));
        self.bench.pass(seconds / 2);
        take(self.bench.load.borrow_mut().tally("main"));
        let (busy_before, lag_before) = (self.bench.busy_nanos(), self.bench.lag_micros());
        self.bench.pass(seconds);
        let growth_seconds = (self.bench.lag_micros() as f64 - lag_before as f64) / 1e6;
        let Tally { successes, attempts, .. } = take(self.bench.load.borrow_mut().tally("main"));
        let peak = successes as f64 / (seconds as f64 + growth_seconds.max(0.0));
        let busy = self.bench.busy_nanos();
        let micros =
            [0, 1, 2, 3, 4].map(|at| (busy[at] - busy_before[at]) / 1_000 / successes.max(1));
        println!(
            "peak: {peak:.0} a second, {} failed attempts, µs for each {micros:?}",
            attempts - successes
        );
        self.bench.load.borrow_mut().stop("main");
        self.await_index();
        peak as u64
    }

    /// A phase of light load, for comparison.
    pub(super) fn calm(&mut self) -> Report {
        self.settle(CALM_PERCENT, 2);
        self.phase(CALM_PERCENT, CALM_SECONDS, Disturbance::Nothing)
    }

    /// Offers so many percent of the peak, and measures nothing.
    pub(super) fn settle(&mut self, percent: u64, seconds: u64) {
        self.offer(Pace::PerSecond(self.peak * percent / 100));
        self.bench.pass(seconds);
    }

    /// Offers so many percent of the peak, and prints the report. `seconds` begin at the disturbance's end.
    pub(super) fn phase(&mut self, percent: u64, seconds: u64, disturbance: Disturbance) -> Report {
        self.offer(Pace::PerSecond(self.peak * percent / 100));
        let (peak, bench) = (self.peak as f64, &mut self.bench);
        let tallies = |it: &Bench| {
            [
                (&it.load, "main"),
                (&it.neighbour, "gets"),
                (&it.neighbour, "puts"),
                (&it.crowd, "crowd"),
            ]
            .map(|(load, name)| take(load.borrow_mut().tally(name)))
        };
        tallies(bench);
        bench.lag_micros_max = 0;
        match disturbance {
            Disturbance::Nothing => {}
            Disturbance::Stall(seconds) => {
                bench.stall(seconds);
                bench.pass(seconds);
            }
            Disturbance::RouterRestart => {
                bench.kill_router(0);
                bench.pass(1);
                bench.start_router(0);
            }
            Disturbance::Connections(count) => {
                let (operation, pace) = (Operation::Get, Pace::Burst(count));
                bench
                    .crowd
                    .borrow_mut()
                    .start("crowd", Stream { table: OTHER, operation, keys: OTHER_ITEMS, pace });
            }
        }
        let busy_before = bench.busy_nanos();
        let successes = |it: &Bench| it.load.borrow_mut().tally("main").successes;
        let by_second = Vec::from_iter((0..seconds).map(|_| {
            let before = successes(bench);
            bench.pass(1);
            (successes(bench) - before) as f64 / peak
        }));
        let is_low = |pair: &[f64]| (pair[0] + pair[1]) / 2.0 < 0.9 * percent as f64 / 100.0;
        let recovered_at = by_second.windows(2).rposition(is_low).map_or(0, |at| at + 1);
        let busy = bench.busy_nanos();
        let [main, neighbour_gets, neighbour_puts, crowd] = tallies(bench);
        let report = Report {
            goodput: by_second.iter().sum::<f64>() / seconds as f64,
            recovery_seconds: Some(recovered_at).filter(|at| at + 1 < by_second.len()),
            by_second,
            lag_millis_max: bench.lag_micros_max / 1_000,
            main,
            neighbour_gets,
            neighbour_puts,
            crowd,
            cores: [0, 1, 2, 3, 4]
                .map(|at| (busy[at] - busy_before[at]) as f64 / 1e9 / seconds as f64),
        };
        println!("{percent} % of the peak, {disturbance:?}: {report}");
        report
    }
}
