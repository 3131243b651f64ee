//! `figures --only growth`: checks that load throughput stays steady while a table splits from one
//! partition into many.
//!
//! ```text
//!   control   inserts in a closed loop   one partition                 gives the speed and the final size
//!   growth    the same                   1 ─► 2 ─► 4 ─► … ─► 64        splits at a 64th of that size
//! ```
//!
//! A dip is how far one second's throughput lies below the median of its neighbours. Checkpoints
//! and the disk also cause dips, and the control shows their depth. The load goes through a router,
//! which follows every split.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;

use super::{Figures, contest};
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, whole};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::front::{Front, RouterKind};
use crate::generator::KEY_BYTES;
use crate::report::json::{Report, write_text};
use crate::report::plots::{count_axis, seconds_axis};
use crate::report::svg::{Chart, Mark};
use crate::runner::tables::create_first;
use crate::sys::Hardware;

const TABLE: &str = "growth";
const CHART: &str = "growth.svg";
const PARTITIONS: u64 = 64;
/// Of `--duration`: six generations of partitions, each of which waits for checkpoints.
const TIMES: u64 = 6;
/// No partition that divides by itself is smaller.
const SPLIT_BYTES_MIN: u64 = 64 << 10;
/// More records than any run writes: each is new.
const RECORDS: u64 = 10_000_000_000;
/// Seconds on each side of the one that is compared with them.
const AROUND: usize = 5;
/// How far a second may lie below them.
const AIM: f64 = 0.2;
/// Between two looks at how many partitions there are.
const LOOK: Duration = Duration::from_millis(500);

/// Throughput by second, and how many partitions there were.
struct Grown {
    report: Report,
    /// Since the load began, in seconds.
    partitions: Vec<(f64, u64)>,
}

impl Grown {
    /// Seconds and successes a second.
    fn rates(&self) -> Vec<(f64, f64)> {
        let rows = self.report.intervals.iter().filter(|row| row.is_measured && !row.draining);
        rows.map(|row| (row.t_s, row.ops as f64 / row.seconds)).collect()
    }

    fn last(&self) -> u64 {
        self.partitions.last().map_or(1, |(_, count)| *count)
    }
}

/// Throughput while a table divides, beside one that does not.
pub(super) fn growth(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let args = &bench.args.bench;
    let (seconds, record) = (TIMES * args.duration, KEY_BYTES as u64 + args.value_bytes);
    bench.begin_cluster(
        "A table that grows",
        &format!(
            "Inserts for {seconds} s, {} connections in a closed loop, through a router to three \
             nodes. The control is a table of one partition that never splits. The other table \
             also starts with one partition, and splits any partition larger than 1/{PARTITIONS} \
             of the control's final size.",
            args.connections
        ),
    );
    let words = format!(
        "--table {TABLE} --workload puts --distribution sequential --records {RECORDS} --value-bytes {} \
         --connections {} --duration {seconds} --warmup 0{}",
        args.value_bytes,
        args.connections,
        args.client_core.map(|core| format!(" --core {core}")).unwrap_or_default()
    );
    let control = grow(bench, "", &words)?;
    let held = control.report.achieved_ops_s * control.report.duration_s * record as f64;
    let split_bytes = (held as u64 / PARTITIONS).max(SPLIT_BYTES_MIN);
    let growing = grow(bench, &format!("split_bytes = \"{}KiB\"\n", split_bytes >> 10), &words)?;
    bench.say(&page(&control, &growing, split_bytes));
    let Some(dir) = &args.report else {
        bench.say(&format!("`--report DIR` draws it, as `{CHART}`.\n"));
        return Ok(());
    };
    let caption = [
        format!("three nodes, {} connections, values of {} B", args.connections, args.value_bytes),
        Hardware::here().line(),
    ];
    write_text(dir, CHART, &chart(&control, &growing, seconds as f64).file(&caption))?;
    let drawn = format!("Drawn: `{}`.\n", dir.join(CHART).display());
    bench.say(&drawn);
    Ok(())
}

/// Loads a new table on new nodes with these lines in their configurations.
fn grow(bench: &mut Figures<'_>, lines: &str, words: &str) -> Result<Grown, BenchError> {
    // Sizes are known from checkpoints.
    let lines = format!("checkpoint_seconds = 1\n{lines}");
    let shape = Layout { lines: lines.clone(), ..Layout::default() };
    let cluster = Cluster::start_of("forebay3", &bench.cluster_place(), &shape)?;
    bench.runner.block_on(create_first(&cluster, TABLE, 1))?;
    let mut front = Front::start(&cluster, &bench.cluster_place())?;
    front.route(1, RouterKind::PLAIN)?;
    let run = format!("run --target {} {words}", front.url());
    let remark = format!("# nodes: {}", lines.trim_end().replace('\n', ", "));
    let commands = cluster.commands().iter().chain(front.commands());
    bench.say_commands(commands.chain([&remark, &contest::shown(&run)]));
    let is_over = AtomicBool::new(false);
    let (report, partitions) = std::thread::scope(|scope| {
        let counting = scope.spawn(|| count(&cluster, &is_over));
        let report = contest::run(&run);
        is_over.store(true, Relaxed);
        let counted = counting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok::<_, BenchError>((report?, counted?))
    })?;
    Ok(Grown { report, partitions })
}

/// How many partitions there are, again and again.
fn count(cluster: &Cluster, is_over: &AtomicBool) -> Result<Vec<(f64, u64)>, BenchError> {
    let (began, mut counted) = (Instant::now(), Vec::new());
    while !is_over.load(Relaxed) {
        let divided = total(&cluster.metrics()?, "partitions_divided_total");
        counted.push((began.elapsed().as_secs_f64(), 1 + divided as u64));
        std::thread::sleep(LOOK);
    }
    Ok(counted)
}

/// The deepest dip below the running median: when, and how far.
fn deepest(rates: &[(f64, f64)]) -> (f64, f64) {
    let dip = |(place, (at, rate)): (usize, &(f64, f64))| {
        let around = &rates[place.saturating_sub(AROUND)..rates.len().min(place + AROUND + 1)];
        let median = Spread::of(&around.iter().map(|(_, rate)| *rate).collect::<Vec<_>>()).median;
        (*at, 1.0 - quotient(*rate, median))
    };
    let dips = rates.iter().enumerate().map(dip);
    dips.max_by(|a, b| a.1.total_cmp(&b.1)).unwrap_or((0.0, 0.0))
}

fn page(control: &Grown, growing: &Grown, split_bytes: u64) -> String {
    let mut table = Table::new([
        "table",
        "partitions at the end",
        "Puts/s",
        "deepest dip, %",
        "in second",
        "longest gap, ms",
        "errors",
    ]);
    for (name, grown) in [("control: one partition", control), ("grows", growing)] {
        let (at, dip) = deepest(&grown.rates());
        table.row([
            name.to_owned(),
            grown.last().to_string(),
            whole(grown.report.achieved_ops_s),
            format!("{:.1}", dip * 100.0),
            format!("{at:.0}"),
            format!("{:.1}", grown.report.longest_gap_without_success_ms),
            whole(grown.report.errors as f64),
        ]);
    }
    let (_, dip) = deepest(&growing.rates());
    let reached = growing.partitions.iter().find(|(_, count)| *count >= PARTITIONS);
    let reached = match reached {
        Some((at, _)) => format!("The table reached {PARTITIONS} partitions after {at:.0} s"),
        None => format!(
            "**The table reached only {} of {PARTITIONS} partitions**: use a longer --duration",
            growing.last()
        ),
    };
    format!(
        "{}\nPartitions split above {}. {reached}. The target is no second more than {:.0} % \
         below the median of the {} around it: {}.\n",
        table.render(),
        bytes(split_bytes as f64),
        AIM * 100.0,
        2 * AROUND + 1,
        if dip <= AIM { "reached" } else { "**missed**" }
    )
}

fn chart(control: &Grown, growing: &Grown, seconds: f64) -> Chart {
    let (grows, stays) = (growing.rates(), control.rates());
    let highest = grows.iter().chain(&stays).map(|(_, rate)| *rate).fold(0.0, f64::max);
    let line = |points, colour, name: &str, is_dashed| Mark::Line {
        points,
        colour,
        name: name.to_owned(),
        is_dashed,
    };
    let mut marks = generations(&growing.partitions, seconds);
    marks.push(line(grows, 0, "a table that splits", false));
    marks.push(line(stays, 1, "control: one partition", true));
    Chart {
        title: "Puts while a table grows".to_owned(),
        x: seconds_axis("seconds since the load began; above the plot: partitions", 0.0, seconds),
        y: count_axis("Puts a second", highest),
        marks,
    }
}

/// A stretch for each doubling of the partitions.
fn generations(partitions: &[(f64, u64)], seconds: f64) -> Vec<Mark> {
    let mut begins: Vec<(f64, u64)> = Vec::new();
    for (at, count) in partitions {
        let generation = 1 << count.ilog2();
        if begins.last().is_none_or(|(_, last)| *last < generation) {
            begins.push((*at, generation));
        }
    }
    let ends = begins.iter().skip(1).map(|(at, _)| *at).chain([seconds]);
    let phase = |(((from, count), to), number): ((&(f64, u64), f64), usize)| Mark::Phase {
        from: *from,
        to,
        name: count.to_string(),
        number: *count as usize,
        is_shaded: number % 2 == 1,
    };
    begins.iter().zip(ends).zip(0..).map(phase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dip_is_found_on_a_slope_and_a_slope_is_none() {
        let slope = |second: u32| (f64::from(second), 1000.0 - 10.0 * f64::from(second));
        let mut rates: Vec<(f64, f64)> = (0..30).map(slope).collect();
        assert!(deepest(&rates).1 < 0.08, "{:?}", deepest(&rates));
        rates[12].1 *= 0.5;
        let (at, dip) = deepest(&rates);
        assert!(at == 12.0 && (dip - 0.5).abs() < 0.02, "{at} {dip}");
    }

    #[test]
    fn generations_follow_each_other_to_the_end() {
        let counted = [(0.0, 1), (1.0, 1), (2.0, 2), (3.0, 3), (4.0, 5), (5.0, 64)];
        let marks = generations(&counted, 9.0);
        let stretches: Vec<(f64, f64, &str)> = marks
            .iter()
            .map(|mark| match mark {
                Mark::Phase { from, to, name, .. } => (*from, *to, name.as_str()),
                other => panic!("{other:?}"),
            })
            .collect();
        let expected = [(0.0, 2.0, "1"), (2.0, 4.0, "2"), (4.0, 5.0, "4"), (5.0, 9.0, "64")];
        assert_eq!(stretches, expected);
    }
}
