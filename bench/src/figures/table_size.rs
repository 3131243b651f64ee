//! Saturated uniform Puts on tables larger than memory, where merges limit throughput.
//!
//! `large-table` measures one table, and `table-size` draws the curve over many sizes. With
//! `--against`, another binary alternates with this one. The p99 of the median second measures
//! evenness: a single slow second does not affect it, but a store that stalls in every second does.

use std::path::{Path, PathBuf};

use super::{Figures, published};
use crate::compare::contest;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, micros, whole};
use crate::error::BenchError;
use crate::fleet::{Member, Place, Store};
use crate::report::json::write_text;
use crate::report::plots::log_axis;
use crate::report::svg::{Chart, Mark};
use crate::sys::{self, Hardware};

const VALUE_BYTES: u64 = 900;
const KEY_BYTES: u64 = 24;
/// Table sizes of the curve, as multiples of the node's memory.
const TIMES_MEMORY: [f64; 6] = [0.1, 0.3, 1.0, 3.0, 10.0, 20.0];
const CHART: &str = "table-size.svg";

/// A node with a loaded table, and its rounds so far.
struct Loaded {
    member: Member,
    records_per_second: f64,
    rounds: Vec<Round>,
}

/// One measurement.
struct Round {
    puts_per_second: f64,
    mean_us: f64,
    median_second_p99_us: f64,
    max_us: f64,
    pauses_over_10_ms: f64,
    /// From and to the device, for each Put.
    read_bytes: f64,
    written_bytes: f64,
}

impl Loaded {
    fn each(&self, value: fn(&Round) -> f64) -> Vec<f64> {
        self.rounds.iter().map(value).collect()
    }

    fn median(&self, value: fn(&Round) -> f64) -> f64 {
        Spread::of(&self.each(value)).median
    }
}

/// One table of `--table-records`, on a node with the default memory.
pub(super) fn large_table(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (records, args) = (bench.args.table_records, &bench.args.bench);
    bench.begin(
        "Saturated Puts on a large table",
        &format!(
            "One node with its defaults, {records} records of {VALUE_BYTES} B, uniform Puts on {} connections. \
             Medians of {} rounds of {} s.",
            args.connections, args.rounds, args.duration
        ),
    );
    let nodes = measure(bench, &args.place(), records, bench.args.keep_data.as_deref())?;
    let mut table = table("binary");
    nodes.iter().for_each(|node| add_row(&mut table, node.member.name.clone(), node));
    bench.say(&table.render());
    if let [other, this] = &nodes[..] {
        let ratio = |value| {
            let Spread { median, min, max } = Spread::ratio(&this.each(value), &other.each(value));
            format!("{median:.3} ({min:.3} to {max:.3})")
        };
        bench.say(&format!(
            "Relative to the other binary: Puts a second {}; the median second's p99 {}; the load {:.2}.\n",
            ratio(|round| round.puts_per_second),
            ratio(|round| round.median_second_p99_us),
            this.records_per_second / other.records_per_second
        ));
    }
    Ok(())
}

/// A fresh node with `--memory-mib` for each table size.
pub(super) fn table_size(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (memory_mib, args) = (bench.args.memory_mib, &bench.args.bench);
    let setting = format!(
        "One node with {memory_mib} MiB, records of {VALUE_BYTES} B, uniform Puts on {} connections",
        args.connections
    );
    bench.begin("Saturated Puts against table size", &format!("{setting}."));
    let place = args.place().with(["--memory", &format!("{memory_mib}MiB")]);
    let (mut table, mut curves) = (table("times memory"), Vec::new());
    for times in TIMES_MEMORY {
        let records = (times * (memory_mib << 20) as f64) as u64 / (KEY_BYTES + VALUE_BYTES);
        let nodes = measure(bench, &place, records, None)?;
        curves.resize(nodes.len(), [Vec::new(), Vec::new()]);
        for (node, [rates, tails]) in nodes.iter().rev().zip(&mut curves) {
            add_row(&mut table, format!("{times}, {}", node.member.name), node);
            rates.push((times, node.median(|round| round.puts_per_second)));
            tails.push((times, node.median(|round| round.median_second_p99_us)));
        }
    }
    bench.say(&table.render());
    match &args.report {
        Some(dir) => {
            write_text(dir, CHART, &chart(curves).file(&[setting, Hardware::here().line()]))?
        }
        None => bench.say(&format!("`--report DIR` draws it, as `{CHART}`.\n")),
    }
    Ok(())
}

/// Loads a node of each binary, the other one first, and measures them in turns.
fn measure(
    bench: &mut Figures<'_>,
    place: &Place,
    records: u64,
    keep: Option<&Path>,
) -> Result<Vec<Loaded>, BenchError> {
    let args = &bench.args.bench;
    let data = format!("--records {records} --value-bytes {VALUE_BYTES}{}", bench.args.bench.pin());
    let other = bench.args.against.clone().map(|path| Store::Other(Box::new(Store::Forebay), path));
    let (mut nodes, mut commands) = (Vec::new(), Vec::new());
    for store in other.into_iter().chain([Store::Forebay]) {
        let kept = keep.map(|dir| dir.join(format!("{store}-{records}")));
        let place = Place { kept_data: kept.clone(), ..place.clone() };
        let member = Member::start(&store, &store.to_string(), &place)?;
        let words = format!("load --target {} {data}", member.url);
        let records_per_second = load_once(&words, kept)?;
        commands.extend([member.command.clone(), contest::shown(&words)]);
        member.pause();
        nodes.push(Loaded { member, records_per_second, rounds: Vec::new() });
    }
    for _ in 0..args.rounds {
        for Loaded { member, rounds, .. } in &mut nodes {
            let words = format!(
                "run --target {} --workload puts --distribution uniform {data} --connections {} \
                 --depth 1 --duration {} --warmup {}",
                member.url, args.connections, args.duration, args.warmup
            );
            member.resume();
            rounds.push(round(member, &words)?);
            member.pause();
            commands.push(contest::shown(&words));
        }
    }
    bench.say_commands(&commands);
    Ok(nodes)
}

/// Loads the table, unless a kept directory already has it. Returns the load's records a second.
fn load_once(words: &str, kept: Option<PathBuf>) -> Result<f64, BenchError> {
    let note = kept.map(|dir| dir.with_extension("loaded"));
    let noted = note.as_ref().and_then(|note| std::fs::read_to_string(note).ok()?.parse().ok());
    if let Some(rate) = noted {
        return Ok(rate);
    }
    let loaded = contest::load(words)?;
    let rate = loaded.records as f64 / loaded.seconds;
    if let Some(path) = note {
        std::fs::write(&path, rate.to_string())
            .map_err(|source| BenchError::File { path, source })?;
    }
    Ok(rate)
}

fn round(member: &Member, words: &str) -> Result<Round, BenchError> {
    let device =
        |count: fn(u32) -> Option<u64>| member.pids().filter_map(count).sum::<u64>() as f64;
    let device = || [device(sys::read_bytes), device(sys::written_bytes)];
    let (before, [read, written]) = (published(member)?, device());
    let report = contest::run(words)?;
    let [read_after, written_after] = device();
    let puts = published(member)?.grown(&before, "requests_total");
    let seconds = report.intervals.iter().filter(|row| row.is_measured && !row.draining);
    // A second without a reply has a p99 of at least a second.
    let p99s: Vec<f64> = seconds.map(|row| if row.ops == 0 { 1e6 } else { row.p99_us }).collect();
    Ok(Round {
        puts_per_second: report.achieved_ops_s,
        mean_us: report.overall.mean_us,
        median_second_p99_us: Spread::of(&p99s).median,
        max_us: report.overall.max_us,
        pauses_over_10_ms: report.pauses_over_10_ms as f64,
        read_bytes: quotient(read_after - read, puts),
        written_bytes: quotient(written_after - written, puts),
    })
}

fn table(first: &str) -> Table {
    Table::new([
        first,
        "load/s",
        "Puts/s",
        "mean us",
        "median second's p99 us",
        "max us",
        "pauses over 10 ms",
        "read/Put",
        "written/Put",
    ])
}

fn add_row(table: &mut Table, first: String, node: &Loaded) {
    table.row([
        first,
        whole(node.records_per_second),
        whole(node.median(|round| round.puts_per_second)),
        micros(node.median(|round| round.mean_us)),
        micros(node.median(|round| round.median_second_p99_us)),
        micros(node.median(|round| round.max_us)),
        whole(node.median(|round| round.pauses_over_10_ms)),
        bytes(node.median(|round| round.read_bytes)),
        bytes(node.median(|round| round.written_bytes)),
    ]);
}

/// `curves` has the rates and the p99s of this binary, then those of the other one.
fn chart(curves: Vec<[Vec<(f64, f64)>; 2]>) -> Chart {
    let values = curves.iter().flatten().flatten().map(|(_, value)| *value);
    let y = log_axis("Puts a second, and the median second's p99 in µs", values);
    let mut marks = Vec::new();
    for (curve, is_dashed) in curves.into_iter().zip([false, true]) {
        for (colour, (points, name)) in curve.into_iter().zip(["Puts/s", "p99"]).enumerate() {
            let name = if is_dashed { format!("{name}, other binary") } else { name.to_owned() };
            marks.push(Mark::Line { points, colour, name, is_dashed });
        }
    }
    let x = log_axis("table size, times the node's memory", TIMES_MEMORY.into_iter());
    Chart { title: "Saturated Puts against table size".to_owned(), x, y, marks }
}
