//! The results of `disturb`, as JSON and as the tables that the text and the page share.

use std::collections::BTreeMap;

use forebay_core::time::Nanos;
use serde::Serialize;

use super::DisturbArgs;
use super::cluster::{NODES, Subject};
use super::light::Series;
use super::overload::{Overload, PeakTrial, WORST_SECONDS};
use super::pauses::Overslept;
use super::phases::Phase;
use crate::compare::table::{Table, whole};
use crate::error::BenchError;
use crate::report::plots::human_time;
use crate::report::{LatencySummary, build};
use crate::runner::Host;
use crate::runner::production::ITEM_BYTES;

/// Everything. Times count from the light client's start.
#[derive(Debug, Serialize)]
pub(super) struct DisturbResults {
    pub(super) command: Vec<String>,
    pub(super) server_version: String,
    #[serde(flatten)]
    pub(super) host: Host,
    pub(super) settings: DisturbArgs,
    /// The disturbed table's items, divided by a node's page cache.
    pub(super) times_cache: f64,
    pub(super) peak_trials: Vec<PeakTrial>,
    pub(super) windows: Vec<WindowResult>,
    pub(super) overload: Option<Overload>,
    pub(super) series: Vec<Series>,
    /// If not, the pauses include the sleeper's waits for a busy core.
    pub(super) is_sleeper_realtime: bool,
    pub(super) pauses: Vec<Pause>,
    /// By window, until [`DisturbResults::complete`].
    #[serde(skip)]
    pub(super) took_s: BTreeMap<&'static str, f64>,
    /// When the base load began.
    pub(super) overload_from_s: Option<f64>,
    /// The share of the shards' requests that went to the node of `node-death`, just before it was killed.
    pub(super) killed_node_share: Option<f64>,
}

/// A pause of the whole machine.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Pause {
    pub(super) t_s: f64,
    pub(super) ms: f64,
}

/// The light client and the machine in one window.
#[derive(Clone, Debug, Serialize)]
pub(super) struct WindowResult {
    pub(super) name: &'static str,
    pub(super) from_s: f64,
    pub(super) to_s: f64,
    /// The disturbance's own duration; None if the flags set it, or if it failed.
    pub(super) took_s: Option<f64>,
    /// In the order of [`DisturbResults::series`].
    pub(super) latencies: Vec<Latency>,
    pub(super) paused_share: f64,
    pub(super) pause_ms_max: f64,
}

/// One series in one window.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Latency {
    pub(super) table: &'static str,
    pub(super) operation: &'static str,
    /// With the operations that timed out. None if there is no operation to count.
    pub(super) successes: Option<LatencySummary>,
    pub(super) p99_to_calm: Option<f64>,
    pub(super) errors: u64,
}

impl Latency {
    pub(super) fn of(series: &Series, window: &str) -> Latency {
        let successes = |window| {
            let (summary, _) = series.windows.get(window)?;
            (summary.count > 0).then(|| summary.clone())
        };
        let (own, calm) = (successes(window), successes(Phase::Calm.name()));
        Latency {
            table: series.table,
            operation: series.operation,
            p99_to_calm: own.as_ref().zip(calm).map(|(own, calm)| own.p99_us / calm.p99_us),
            successes: own,
            errors: series.windows.get(window).map_or(0, |(_, errors)| *errors),
        }
    }
}

/// The share of a stretch of time in which the machine was paused, and the longest pause that touches it.
pub(super) fn paused(pauses: &[Pause], from_s: f64, to_s: f64) -> (f64, f64) {
    let overlap_s = |pause: &Pause| (pause.t_s + pause.ms / 1e3).min(to_s) - pause.t_s.max(from_s);
    let within = pauses.iter().filter(|pause| overlap_s(pause) > 0.0);
    let (sum_s, ms_max) =
        within.fold((0.0, 0.0), |(sum, max), it| (sum + overlap_s(it), it.ms.max(max)));
    (sum_s / (to_s - from_s), ms_max)
}

impl DisturbResults {
    /// The setup, before anything is measured.
    pub(super) fn of(subject: &Subject<'_>) -> Result<DisturbResults, BenchError> {
        let version = subject.cluster.forebay(&["--version".to_owned()])?;
        Ok(DisturbResults {
            command: build::command(),
            server_version: version.lines().next().unwrap_or_default().to_owned(),
            host: Host::here(&subject.args.data_dir),
            settings: subject.args.clone(),
            times_cache: subject.args.records as f64 * ITEM_BYTES / subject.cache_bytes,
            peak_trials: Vec::new(),
            windows: Vec::new(),
            overload: None,
            series: Vec::new(),
            is_sleeper_realtime: false,
            pauses: Vec::new(),
            took_s: BTreeMap::new(),
            overload_from_s: None,
            killed_node_share: None,
        })
    }

    /// Adds what the light client and the sleeper have recorded, and divides it into the windows.
    pub(super) fn complete(
        &mut self,
        began: Nanos,
        spans: &[(&'static str, Nanos, Nanos)],
        series: Vec<Series>,
        overslept: Overslept,
    ) {
        let t_s = |at: Nanos| at.since(began) as f64 / 1e9;
        let pause = |(from, to): &(Nanos, Nanos)| Pause {
            t_s: t_s(*from),
            ms: to.since(*from) as f64 / 1e6,
        };
        self.pauses = overslept.spans.iter().map(pause).collect();
        self.is_sleeper_realtime = overslept.is_realtime;
        self.overload_from_s = self.overload.as_ref().map(|overload| t_s(overload.began));
        for &(name, from, to) in spans {
            let (from_s, to_s, took_s) = (t_s(from), t_s(to), self.took_s.get(name).copied());
            let (paused_share, pause_ms_max) = paused(&self.pauses, from_s, to_s);
            let latencies = series.iter().map(|series| Latency::of(series, name)).collect();
            self.windows.push(WindowResult {
                name,
                from_s,
                to_s,
                took_s,
                latencies,
                paused_share,
                pause_ms_max,
            });
        }
        self.series = series;
    }

    pub(super) fn markdown(&self) -> String {
        let mut text = format!("# Disturb\n\n{}\n", self.setup().join("  \n"));
        for (title, table) in self.tables() {
            text += &format!("\n## {title}\n\n{}", table.render());
        }
        text.extend(self.warnings().iter().map(|warning| format!("\nWARNING: {warning}\n")));
        text
    }

    /// What was measured, and where.
    pub(super) fn setup(&self) -> [String; 4] {
        let DisturbArgs { records, indexes, memory_mib, rate, tls, .. } = self.settings;
        let indexes = match indexes {
            1 => "a global index".to_owned(),
            _ => format!("{indexes} global indexes"),
        };
        [
            self.command.join(" "),
            self.host.line(),
            format!(
                "server: {}; {NODES} nodes of {memory_mib} MiB with an archive; {} items of 1 KB with {indexes}, \
                 {:.1} times a node's page cache",
                self.server_version,
                whole(records as f64),
                self.times_cache
            ),
            format!(
                "light client: {rate} Puts and {rate} consistent Gets per second on each table, over {}, without \
                 retries; latency counts from the intended start",
                if tls { "HTTPS" } else { "HTTP" }
            ),
        ]
    }

    /// Each table with its title.
    pub(super) fn tables(&self) -> Vec<(&'static str, Table)> {
        let mut tables =
            vec![("The light client's p99, and its ratio to calm", self.window_table())];
        tables.extend(
            self.overload.as_ref().map(|it| ("The overloading client", self.overload_table(it))),
        );
        tables
    }

    fn window_table(&self) -> Table {
        let series = self.series.iter().map(|it| format!("{} {}", it.table, it.operation));
        let first = ["window", "seconds", "took, s"].map(str::to_owned);
        let last = ["errors", "machine paused", "longest pause"].map(str::to_owned);
        let mut table = Table::of(first.into_iter().chain(series).chain(last).collect());
        for window in &self.windows {
            let took = window.took_s.map_or_else(String::new, |took_s| format!("{took_s:.1}"));
            let mut cells =
                vec![window.name.to_owned(), format!("{:.1}", window.to_s - window.from_s), took];
            cells.extend(window.latencies.iter().map(|it| match (&it.successes, it.p99_to_calm) {
                (Some(own), Some(ratio)) => format!("{} ({ratio:.1}×)", human_time(own.p99_us)),
                (Some(own), None) => human_time(own.p99_us),
                (None, _) => "no success".to_owned(),
            }));
            cells.extend([
                whole(window.latencies.iter().map(|it| it.errors as f64).sum()),
                format!("{:.1} %", window.paused_share * 100.0),
                format!("{:.0} ms", window.pause_ms_max),
            ]);
            table.cells(cells);
        }
        table
    }

    fn overload_table(&self, overload: &Overload) -> Table {
        let Overload { attempts, cores, .. } = overload;
        let length_s = self.settings.overload_duration_s;
        let mut table = Table::new(["Puts with a timeout of 1 s and three attempts", "result"]);
        let mut row = |label: &str, value: String| table.row([label.to_owned(), value]);
        let count = |count: u64| whole(count as f64);
        let with_share = |it, share: f64| format!("{} ({:.2} %)", count(it), share * 100.0);
        let source = if self.settings.peak.is_some() { "given" } else { "measured" };
        row(&format!("peak, {source}"), format!("{}/s", count(overload.peak_ops_s)));
        row(&format!("offered for {length_s} s"), format!("{}/s", count(overload.offered_ops_s)));
        let worst = format!("worst {} s of goodput ÷ peak", length_s.min(WORST_SECONDS as u64));
        row(&worst, format!("{:.2}", overload.worst_goodput_to_peak));
        row("mean goodput ÷ peak", format!("{:.2}", overload.mean_goodput_to_peak));
        row(
            "cores used by the clients / the routers / the rest of the nodes",
            format!("{:.2} / {:.2} / {:.2}", cores.clients, cores.routers, cores.rest_of_nodes),
        );
        row(
            "the clients' and routers' share of that",
            format!("{:.0} %", 100.0 * cores.front_share()),
        );
        row("attempts", count(attempts.sent()));
        let protocol = if self.settings.tls { "HTTPS" } else { "HTTP" };
        row(&format!("new {protocol} connections"), count(overload.connects));
        let failed = attempts.timed_out + attempts.server_errors;
        row("timed out, or got a 5xx", with_share(failed, overload.timed_out_or_5xx_share));
        row("throttled", with_share(attempts.throttled, overload.throttled_share));
        row(
            "lost their connection, or were rejected",
            count(attempts.connections_lost + attempts.rejected),
        );
        let lag = overload.index_lag_ms_max.map(|millis| human_time(millis * 1e3));
        row("highest index lag", lag.unwrap_or_else(|| "unknown".to_owned()));
        let normal = match (overload.normal_p99_us, overload.normal_after_s) {
            (Some(us), Some(seconds)) => {
                format!("after {seconds} s (p99 within {})", human_time(us))
            }
            (Some(us), None) => format!("not in {length_s} s (p99 within {})", human_time(us)),
            (None, _) => "unknown: the base load failed".to_owned(),
        };
        row("latency is normal again", normal);
        table
    }

    /// What limits the results' meaning, and the first errors.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if cfg!(unoptimised) {
            warnings.push(
                "this forebay-bench was compiled without optimisation: build it with --release"
                    .to_owned(),
            );
        }
        if self.times_cache < 1.0 {
            warnings.push("the table fits in the page cache; raise --records".to_owned());
        }
        // One of the busy table's three partitions gets a sixth of the light client's requests.
        if self.killed_node_share.is_some_and(|share| share < 0.1) {
            warnings.push(
                "the killed node received few requests, so its death may have caused no failover"
                    .to_owned(),
            );
        }
        if !self.is_sleeper_realtime {
            warnings.push(
                "the machine's pauses include waits for a busy core; run as root to exclude them"
                    .to_owned(),
            );
        }
        for Series { table, operation, first_error, intervals, .. } in &self.series {
            let errors: u64 = intervals.iter().map(|row| row.errors).sum();
            warnings.extend(first_error.as_ref().map(|error| {
                format!(
                    "{errors} of the light client's {operation}s on {table} failed, in or between the windows, and \
                     are in no p99; the first: {error}"
                )
            }));
        }
        let Some(Overload { attempts, late_calls, first_error, .. }) = &self.overload else {
            return warnings;
        };
        if attempts.without_connection > 0 {
            warnings.push(format!(
                "{} calls of the overload failed in the client, because all its connections were busy; raise \
                 --connections to offer them",
                attempts.without_connection
            ));
        }
        if *late_calls > 0 {
            warnings.push(format!(
                "the client started {late_calls} calls of the overload over 100 ms late; use an optimised build on an \
                 idle machine, or lower --times-peak"
            ));
        }
        warnings.extend(
            first_error.as_ref().map(|it| format!("the overloading client's first error: {it}")),
        );
        warnings
    }
}
