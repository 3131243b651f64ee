//! The results of a game day: the content of `gameday.json`, and the summary on standard output.

use forebay_core::plural::counted;
use serde::Serialize;

use super::GamedayArgs;
use super::schedule::Kind;
use super::traffic::{Record, Sample, TIMEOUT};
use super::verify::Check;
use crate::compare::table::Table;
use crate::fleet::site::ZONES;
use crate::report::plots::human_time;
use crate::sys::Hardware;

/// A fault, with its times since the traffic's start.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Injected {
    pub(super) kind: Kind,
    pub(super) name: String,
    pub(super) start_s: f64,
    /// When its nodes ran again, or its links were repaired.
    pub(super) end_s: f64,
    /// Unflushed bytes that the drives have lost.
    pub(super) lost_bytes: u64,
}

/// The reads or the writes that were due in some period. Latencies are of successes.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Service {
    pub(super) operations: usize,
    pub(super) failed: usize,
    pub(super) p50_us: Option<u32>,
    pub(super) p99_us: Option<u32>,
    pub(super) max_us: Option<u32>,
}

impl Service {
    /// Of the reads, and of the writes.
    fn of(samples: &[Sample]) -> [Service; 2] {
        [false, true].map(|is_write| {
            let samples = samples.iter().filter(|sample| sample.is_write == is_write);
            let mut micros: Vec<u32> = samples.clone().filter_map(|it| it.latency_micros).collect();
            micros.sort_unstable();
            let at = |percent: usize| micros.get(micros.len() * percent / 100).copied();
            let (operations, max_us) = (samples.count(), micros.last().copied());
            let failed = operations - micros.len();
            Service { operations, failed, p50_us: at(50), p99_us: at(99), max_us }
        })
    }

    /// The share that succeeded. None without operations.
    pub(super) fn percent(&self) -> Option<f64> {
        let succeeded = (self.operations - self.failed) as f64;
        (self.operations > 0).then(|| 100.0 * succeeded / self.operations as f64)
    }

    /// Rounded down, so that a failure never shows as 100 %.
    pub(super) fn availability(&self) -> String {
        self.percent()
            .map_or("–".to_owned(), |it| format!("{:.2} %", (it * 100.0).floor() / 100.0))
    }
}

pub(super) fn latency(micros: Option<u32>) -> String {
    micros.map_or("–".to_owned(), |micros| human_time(micros.into()))
}

/// The faults, traffic and checks of one game day.
#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) passed: bool,
    pub(super) seed: u64,
    /// What a reader needs to repeat the run.
    pub(super) setup: Vec<(&'static str, String)>,
    pub(super) duration_s: f64,
    pub(super) checks: Vec<Check>,
    pub(super) power_offs: usize,
    pub(super) faults: Vec<Injected>,
    pub(super) acknowledged_writes: u64,
    pub(super) unknown_writes: u64,
    pub(super) reads: Service,
    pub(super) writes: Service,
    /// In the order of their intended starts.
    #[serde(skip)]
    samples: Vec<Sample>,
}

impl Results {
    /// The columns of [`Results::fault_rows`].
    pub(super) const FAULT_COLUMNS: [&str; 7] = [
        "fault",
        "start",
        "length",
        "unflushed data lost",
        "failed reads",
        "failed writes",
        "slowest success",
    ];

    pub(super) fn new(
        args: &GamedayArgs,
        seed: u64,
        has_routers: bool,
        faults: Vec<Injected>,
        record: Record,
        checks: Vec<Check>,
    ) -> Results {
        let Record { ledger, mut samples, .. } = record;
        samples.sort_unstable_by_key(|sample| sample.at_millis);
        let [reads, writes] = Service::of(&samples);
        let mut command: Vec<_> = std::env::args_os().skip(1).collect();
        command.extend(args.seed.is_none().then(|| format!("--seed {seed}").into()));
        let command = command.join(" ".as_ref());
        let path = if has_routers { "half of them through routers" } else { "without routers" };
        let flushes = if args.skip_flushes { "; all flushes left out (the control)" } else { "" };
        let setup = vec![
            ("command", format!("forebay-bench {}", command.display())),
            ("cluster", format!("{} nodes in {ZONES} zones, on one machine", args.nodes())),
            ("disks", format!("ext4 on simulated drives with a volatile write cache{flushes}")),
            (
                "traffic",
                format!(
                    "{} operations per second on a fixed schedule, {path}; each fails after {TIMEOUT:?}",
                    args.rate
                ),
            ),
            ("machine", Hardware::here().line()),
        ];
        Results {
            passed: checks.iter().all(|check| check.passed),
            seed,
            setup,
            duration_s: samples.last().map_or(0.0, |last| f64::from(last.at_millis) / 1e3),
            checks,
            power_offs: faults.iter().filter(|fault| fault.kind.is_power_off()).count(),
            faults,
            acknowledged_writes: ledger.acknowledged_writes,
            unknown_writes: ledger.unknown_writes,
            reads,
            writes,
            samples,
        }
    }

    /// The reads and the writes that were due between these times.
    pub(super) fn between(&self, from_s: f64, to_s: f64) -> [Service; 2] {
        let at = |s: f64| self.samples.partition_point(|it| f64::from(it.at_millis) < s * 1e3);
        Service::of(&self.samples[at(from_s)..at(to_s)])
    }

    /// Each fault with its effects, which count until the next fault starts.
    pub(super) fn fault_rows(&self) -> impl Iterator<Item = [String; 7]> {
        self.faults.iter().enumerate().map(|(index, fault)| {
            let next_s = self.faults.get(index + 1).map_or(f64::INFINITY, |next| next.start_s);
            let [reads, writes] = self.between(fault.start_s, next_s);
            let lost = fault.kind.is_power_off().then(|| format!("{} KiB", fault.lost_bytes >> 10));
            [
                format!("{}. {}", index + 1, fault.name),
                format!("{:.1} s", fault.start_s),
                format!("{:.1} s", fault.end_s - fault.start_s),
                lost.unwrap_or_default(),
                format!("{} of {}", reads.failed, reads.operations),
                format!("{} of {}", writes.failed, writes.operations),
                latency(reads.max_us.max(writes.max_us)),
            ]
        })
    }

    pub(super) fn headline(&self) -> String {
        let verdict = if self.passed { "passed" } else { "FAILED" };
        let faults = counted(self.faults.len(), "fault");
        let power_offs = counted(self.power_offs, "power-off");
        format!("Game day {verdict}: {faults}, {power_offs}, {:.0} s", self.duration_s)
    }

    pub(super) fn text(&self) -> String {
        let mut table = Table::new(Results::FAULT_COLUMNS);
        self.fault_rows().for_each(|row| table.row(row));
        let mut lines = vec![table.render()];
        lines.extend(self.setup.iter().map(|(name, value)| format!("{name:<13}{value}")));
        for (name, service) in [("reads", self.reads), ("writes", self.writes)] {
            let [p50, p99] = [service.p50_us, service.p99_us].map(latency);
            let (share, count) = (service.availability(), service.operations);
            lines.push(format!("{name:<13}{share} of {count} succeeded; p50 {p50}, p99 {p99}"));
        }
        lines.push(String::new());
        lines.extend(self.checks.iter().map(Check::line));
        lines.push(format!("\n{}", self.headline()));
        lines.join("\n")
    }
}
