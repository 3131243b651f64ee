//! Runs Puts on a store until their cost is steady, and reports that cost for one replica.
//!
//! ```text
//!   windows   │ │ │ │ │ │ │ │ │ │ │ │ │
//!             └warm-up┴compared┴reported┘   thirds, which grow with the run
//! ```
//!
//! A freshly loaded store is unusually compact, and has no garbage to collect. Two neighbouring windows can agree
//! while it slowly ages, so the rule compares thirds of the whole run.

use std::path::PathBuf;
use std::time::Instant;

use serde::Serialize;

use super::Figures;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, whole};
use crate::engines::disk_bytes;
use crate::error::BenchError;
use crate::fleet::Place;
use crate::report::json::write_json;
use crate::sys;

/// Each cost of the last third is within this share of the third before it.
const CHANGE_MAX: f64 = 0.05;
/// Shorter thirds could agree by chance.
const THIRD_WINDOWS_MIN: usize = 3;
/// The Puts per record that precede the last third. Two uniform Puts leave 14 % of the records untouched.
const TURNOVER_MIN: f64 = 2.0;
/// The default of `--steady-limit`, as a multiple of `--duration`.
const LIMIT_DURATIONS: u64 = 48;
/// The names of [`Window::costs`].
const COSTS: [&str; 4] = ["written/Put", "read/Put", "space, trees", "space, files"];

/// What every store of a measurement holds.
#[derive(Clone, Copy)]
pub(super) struct Data {
    pub(super) records: u64,
    /// The keys and values of one record, with its index row if it has one.
    pub(super) record_bytes: f64,
}

impl Data {
    /// Enough records for `--times-cache` times the memory.
    pub(super) fn beyond_memory(bench: &Figures<'_>, record_bytes: f64) -> Data {
        let total_bytes = bench.args.times_cache * (bench.args.memory_mib << 20) as f64;
        Data { records: (total_bytes / record_bytes).ceil() as u64, record_bytes }
    }
}

/// The name and place of each `forebay` binary to measure: first that of `--against`, if it is given.
pub(super) fn binaries(bench: &Figures<'_>, place: Place) -> Vec<(&'static str, Place)> {
    let other = bench.args.against.as_ref().map(|it| ("forebay-other", place.of_program(it)));
    other.into_iter().chain([("forebay", place)]).collect()
}

/// What a store reports after one window of Puts. Bytes are the sum of the replicas.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) puts: u64,
    pub(super) failed_puts: u64,
    /// The wait after the last Put, for RocksDB's compactions or Forebay's index.
    pub(super) drain_seconds: f64,
    pub(super) trees_bytes: f64,
    /// Forebay's WAL, whose size does not depend on the data.
    pub(super) fixed_wal_bytes: f64,
}

/// What a store reports after one window of Gets.
#[derive(Clone, Copy, Serialize)]
pub(super) struct Gets {
    pub(super) count: f64,
    pub(super) failed: f64,
    /// Reads from the device, of all replicas.
    pub(super) reads: f64,
}

/// The Gets that follow a run's Puts.
#[derive(Clone, Copy, Serialize)]
struct GetWindow {
    #[serde(flatten)]
    gets: Gets,
    /// The sum of the replicas, of which one serves each Get.
    read_bytes: f64,
}

impl GetWindow {
    /// Reads and bytes per Get.
    fn costs(&self) -> [f64; 2] {
        [self.gets.reads, self.read_bytes].map(|it| quotient(it, self.gets.count))
    }
}

/// A stretch of load. Bytes are the mean of the replicas.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Window {
    puts: f64,
    failed_puts: f64,
    seconds: f64,
    /// The part of `seconds` that is [`Outcome::drain_seconds`].
    drain_seconds: f64,
    written_bytes: f64,
    read_bytes: f64,
    /// At the window's end, divided by the bytes of keys and values. Only Forebay has trees.
    trees_space: f64,
    /// The same ratio for the files, without `fixed_wal_bytes`.
    files_space: f64,
    fixed_wal_bytes: f64,
}

impl Window {
    /// Sums the traffic, and averages the space.
    fn joined(windows: &[Window]) -> Window {
        let sum = |value: fn(&Window) -> f64| windows.iter().map(value).sum::<f64>();
        let mean = |value| quotient(sum(value), windows.len() as f64);
        Window {
            puts: sum(|it| it.puts),
            failed_puts: sum(|it| it.failed_puts),
            seconds: sum(|it| it.seconds),
            drain_seconds: sum(|it| it.drain_seconds),
            written_bytes: sum(|it| it.written_bytes),
            read_bytes: sum(|it| it.read_bytes),
            trees_space: mean(|it| it.trees_space),
            files_space: mean(|it| it.files_space),
            fixed_wal_bytes: mean(|it| it.fixed_wal_bytes),
        }
    }

    fn rate(&self) -> f64 {
        quotient(self.puts, self.seconds)
    }

    /// A sentence to append to a line; empty if no Put failed.
    fn failures(&self) -> String {
        match self.failed_puts > 0.0 {
            true => format!(" Failed Puts: {}.", whole(self.failed_puts)),
            false => String::new(),
        }
    }

    fn costs(&self) -> [f64; 4] {
        let per_put = |bytes| quotient(bytes, self.puts);
        [per_put(self.written_bytes), per_put(self.read_bytes), self.trees_space, self.files_space]
    }
}

/// The windows before the last third, and that third.
fn split(windows: &[Window]) -> (&[Window], &[Window]) {
    windows.split_at(windows.len() - (windows.len() / 3).max(1))
}

/// Why these windows do not show a steady state; None if they do.
fn obstacle(windows: &[Window], records: u64) -> Option<String> {
    let (earlier, last) = split(windows);
    // An empty sum is -0.
    let turnover = Window::joined(earlier).puts.abs() / records as f64;
    if turnover < TURNOVER_MIN {
        return Some(format!("only {turnover:.2} Puts per record precede the last third"));
    }
    if last.len() < THIRD_WINDOWS_MIN {
        return Some(format!("fewer than {} windows have run", 3 * THIRD_WINDOWS_MIN));
    }
    let [before, after] =
        [&earlier[earlier.len() - last.len()..], last].map(|it| Window::joined(it).costs());
    COSTS.iter().zip(before).zip(after).find_map(|((name, before), after)| {
        let change = quotient(after - before, after.max(before));
        (change.abs() > CHANGE_MAX)
            .then(|| format!("\"{name}\" changed by {:+.1} % between the thirds", 100.0 * change))
    })
}

/// One store's run.
#[derive(Serialize)]
pub(super) struct Run {
    store: &'static str,
    /// None if the run reached a steady state.
    not_steady: Option<String>,
    windows: Vec<Window>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gets: Option<GetWindow>,
}

impl Run {
    /// Sends one window of Gets that warms the cache, and one that counts. `load` sends a window with the given seed.
    pub(super) fn add_gets(
        &mut self,
        replicas: &[(u32, PathBuf)],
        mut load: impl FnMut(u64) -> Result<Gets, BenchError>,
    ) -> Result<(), BenchError> {
        // With the seed of a window of Puts, the Gets would find those items in memory.
        let seed = self.windows.len() as u64 + 2;
        load(seed)?;
        let before = traffic(replicas)?.1;
        let gets = load(seed + 1)?;
        self.gets = Some(GetWindow { gets, read_bytes: (traffic(replicas)?.1 - before) as f64 });
        Ok(())
    }

    fn result(&self) -> Window {
        Window::joined(split(&self.windows).1)
    }

    /// The store's name, with a mark if the run is not steady, and its Puts per second.
    pub(super) fn rate(&self) -> (String, f64) {
        let mark = if self.not_steady.is_some() { " (not steady)" } else { "" };
        (format!("{}{mark}", self.store), self.result().rate())
    }
}

/// Runs windows until the costs are steady, or `--steady-limit` has passed.
///
/// A replica is a process and its directory. `load` sends one window's Puts with the given seed.
pub(super) fn run(
    bench: &Figures<'_>,
    store: &'static str,
    data: Data,
    replicas: &[(u32, PathBuf)],
    mut load: impl FnMut(u64) -> Result<Outcome, BenchError>,
) -> Result<Run, BenchError> {
    let count = replicas.len() as f64;
    let space = |bytes: f64| bytes / count / (data.records as f64 * data.record_bytes);
    let limit_s = bench.args.steady_limit.unwrap_or(LIMIT_DURATIONS * bench.args.bench.duration);
    let (began, mut windows) = (Instant::now(), Vec::new());
    // A window begins where the last one ended, so that no background work goes uncounted.
    let (mut from_s, mut before) = (0.0, traffic(replicas)?);
    loop {
        // With the seed of an earlier window, or the load's 1, Puts would repeat their values.
        let outcome = load(windows.len() as u64 + 2)?;
        let (to_s, after, mut files_bytes) = (began.elapsed().as_secs_f64(), traffic(replicas)?, 0);
        for (_, dir) in replicas {
            files_bytes +=
                disk_bytes(dir).map_err(|source| BenchError::File { path: dir.clone(), source })?;
        }
        let window = Window {
            puts: outcome.puts as f64,
            failed_puts: outcome.failed_puts as f64,
            seconds: to_s - from_s,
            drain_seconds: outcome.drain_seconds,
            written_bytes: (after.0 - before.0) as f64 / count,
            read_bytes: (after.1 - before.1) as f64 / count,
            trees_space: space(outcome.trees_bytes),
            files_space: space(files_bytes as f64 - outcome.fixed_wal_bytes),
            fixed_wal_bytes: outcome.fixed_wal_bytes / count,
        };
        (from_s, before) = (to_s, after);
        windows.push(window);
        let (not_steady, [written, read, _, files]) =
            (obstacle(&windows, data.records), cells(window.costs()));
        bench.runner.log(&format!(
            "{store}: {} Puts/s, {written} written, {read} read, files {files}; {}.{}",
            whole(window.rate()),
            not_steady.as_deref().unwrap_or("steady"),
            window.failures()
        ));
        if not_steady.is_none() || to_s >= limit_s as f64 {
            return Ok(Run { store, not_steady, windows, gets: None });
        }
    }
}

/// The bytes that the replicas' processes have written and read so far.
fn traffic(replicas: &[(u32, PathBuf)]) -> Result<(u64, u64), BenchError> {
    replicas.iter().try_fold((0, 0), |sum, &(pid, _)| {
        let (written, read) =
            sys::written_bytes(pid).zip(sys::read_bytes(pid)).ok_or_else(|| {
                let source = std::io::Error::other("cannot read the process's I/O counters");
                BenchError::File { path: format!("/proc/{pid}/io").into(), source }
            })?;
        Ok((sum.0 + written, sum.1 + read))
    })
}

fn cells([written, read, trees, files]: [f64; 4]) -> [String; 4] {
    [bytes(written), bytes(read), factor(trees), factor(files)]
}

/// Empty if there is no value.
fn factor(value: f64) -> String {
    if value > 0.0 { format!("{value:.2}") } else { String::new() }
}

/// Adds the results to the page, and writes every window into the JSON file `file`. Forebay's run is the last.
pub(super) fn report(
    bench: &mut Figures<'_>,
    file: &str,
    data: Data,
    runs: &[Run],
) -> Result<(), BenchError> {
    bench.say(&render(data, runs));
    let json = serde_json::json!({
        "version": super::headline::VERSION, "records": data.records, "record_bytes": data.record_bytes, "runs": runs,
    });
    bench.args.bench.report.iter().try_for_each(|dir| write_json(dir, file, &json))
}

fn render(data: Data, runs: &[Run]) -> String {
    let [written, read, trees, files] = COSTS;
    let mut table =
        Table::new(["last third, one replica", "Puts/s", written, read, trees, files, "steady"]);
    let mut notes = String::new();
    let yes_or_no = |is_steady| if is_steady { "yes" } else { "no" }.to_owned();
    for run @ Run { store, not_steady, windows, .. } in runs {
        let (result, all, (_, last)) = (run.result(), Window::joined(windows), split(windows));
        let [written, read, trees, files] = cells(result.costs());
        let steady = yes_or_no(not_steady.is_none());
        table.row([(*store).to_owned(), whole(result.rate()), written, read, trees, files, steady]);
        let spread =
            |value: fn(&Window) -> f64| Spread::of(&Vec::from_iter(last.iter().map(value)));
        let (rates, written) = (spread(Window::rate), spread(|it| it.costs()[0]));
        notes += &format!(
            "- {store}: {:.1} Puts per record in {:.0} s. The windows of the last third had {} to {} Puts/s, and \
             wrote {} to {} per Put.",
            all.puts / data.records as f64,
            all.seconds,
            whole(rates.min),
            whole(rates.max),
            bytes(written.min),
            bytes(written.max)
        );
        if all.fixed_wal_bytes > 0.0 {
            let wal = bytes(all.fixed_wal_bytes);
            notes += &format!(" Its space omits a WAL with a fixed size of {wal}.");
        }
        notes += &all.failures();
        notes.extend(
            not_steady
                .iter()
                .map(|why| format!(" **Not a steady state:** {why}. Raise `--steady-limit`.")),
        );
        notes.push('\n');
    }
    let (ours, peers) = runs.split_last().expect("Forebay has run");
    for peer in peers {
        let (own, other) = (ours.result().costs(), peer.result().costs());
        let ratios = own.into_iter().zip(other).map(|(own, other)| factor(quotient(own, other)));
        let first = [format!("{} ÷ {}", ours.store, peer.store), String::new()];
        let steady = yes_or_no(ours.not_steady.is_none() && peer.not_steady.is_none());
        table.cells(first.into_iter().chain(ratios).chain([steady]).collect());
    }
    format!("{}\n{notes}{}", table.render(), render_gets(runs).unwrap_or_default())
}

/// None if the measurement has no Gets.
fn render_gets(runs: &[Run]) -> Option<String> {
    let mut table =
        Table::new(["uniform Gets afterwards", "Gets", "failed", "reads/Get", "read/Get"]);
    for Run { store, gets, .. } in runs {
        let window @ GetWindow { gets: Gets { count, failed, .. }, .. } = (*gets)?;
        let [reads, read] = window.costs();
        let store = (*store).to_owned();
        table.row([store, whole(count), whole(failed), format!("{reads:.2}"), bytes(read)]);
    }
    Some(format!("\n{}", table.render()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A window of 100 Puts.
    fn window(written_per_put: f64, files_space: f64) -> Window {
        let written_bytes = 100.0 * written_per_put;
        Window { puts: 100.0, seconds: 1.0, written_bytes, files_space, ..Window::default() }
    }

    #[test]
    fn constant_costs_are_steady_only_after_two_puts_per_record_and_nine_windows() {
        let windows = [window(8000.0, 1.5); 9];
        assert_eq!(obstacle(&windows, 300), None);
        assert!(obstacle(&windows, 301).unwrap().contains("Puts per record"));
        assert!(obstacle(&windows[..8], 100).unwrap().contains("fewer than 9"));
        assert!(obstacle(&windows[..1], 1).is_some());
    }

    #[test]
    fn a_drift_of_one_percent_a_window_in_any_cost_is_not_steady() {
        let costs: [fn(&mut Window) -> &mut f64; 4] = [
            |it| &mut it.written_bytes,
            |it| &mut it.read_bytes,
            |it| &mut it.trees_space,
            |it| &mut it.files_space,
        ];
        for (name, cost) in COSTS.into_iter().zip(costs) {
            for step in [0.99_f64, 1.01] {
                let mut windows = [window(8000.0, 1.5); 30];
                windows.iter_mut().zip(0..).for_each(|(it, at)| *cost(it) = step.powi(at));
                assert!(obstacle(&windows, 100).unwrap().contains(name), "{name}, {step}");
            }
        }
    }

    #[test]
    fn a_cheap_warm_up_and_a_cycle_of_compactions_do_not_prevent_a_steady_state() {
        let cycle = [window(2000.0, 1.2), window(2000.0, 1.6), window(20_000.0, 1.1)];
        assert_eq!(obstacle(&[[window(1000.0, 1.0); 3], cycle, cycle].concat(), 100), None);
    }

    #[test]
    fn the_report_shows_the_last_third_and_marks_failed_puts_and_a_run_that_is_not_steady() {
        let run = |store, last| {
            let windows = [[window(8000.0, 1.5); 3], [window(8000.0, 1.5); 3], [last; 3]].concat();
            Run { store, not_steady: obstacle(&windows, 100), windows, gets: None }
        };
        let failing = Window { failed_puts: 2.0, ..window(8000.0, 1.5) };
        let runs = [run("peer", window(4000.0, 3.0)), run("forebay", failing)];
        assert_eq!(runs.each_ref().map(|it| it.rate().0), ["peer (not steady)", "forebay"]);
        let text = render(Data { records: 100, record_bytes: 1.0 }, &runs).replace(' ', "");
        assert!(text.contains("|peer|100|4.0kB|0.0kB||3.00|no|"), "{text}");
        assert!(text.contains("|forebay÷peer||2.00|||0.50|no|"), "{text}");
        assert!(text.matches("FailedPuts").count() == 1 && text.contains("Puts:6."), "{text}");
        assert_eq!(text.matches("Notasteadystate").count(), 1, "{text}");
        assert!(!text.contains("reads/Get"), "{text}");
    }

    #[test]
    fn the_report_shows_the_second_window_of_gets_whose_seed_no_puts_had() {
        let windows = vec![window(8000.0, 1.5); 3];
        let mut run = Run { store: "forebay", not_steady: None, windows, gets: None };
        run.add_gets(&[], |seed| Ok(Gets { count: 4.0, failed: 1.0, reads: seed as f64 })).unwrap();
        let text = render(Data { records: 100, record_bytes: 1.0 }, &[run]).replace(' ', "");
        assert!(text.contains("|forebay|4|1|1.50|0.0kB|"), "{text}");
    }
}
