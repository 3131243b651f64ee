//! `figures --only constant-work`: checks that the load on MemDS does not depend on the routers'
//! caches.
//!
//! ```text
//!   fixed rate of Gets ─► 2 routers ─► nodes        caches kept · emptied continually · none
//!                          └─► 2 MemDS servers: lookups, frames, CPU per Get
//!
//!   lookups per second   ──────────────┬──────────  routers: all caches are emptied, and nothing changes
//!                        ______________│╲_________  control: lookups only on a cache miss
//! ```
//!
//! The control is the same router with one setting changed ([`super::control_router`]). The share
//! of Gets that waited for MemDS shows the cost of an empty cache.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use forebay_launcher::procfs;

use super::{Figures, contest};
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, micros, whole};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::front::{Front, MEMDS, RouterKind};
use crate::report::json::write_text;
use crate::report::plots::{count_axis, seconds_axis};
use crate::report::svg::{Chart, Mark};
use crate::runner::tables::create_first;
use crate::sys::Hardware;

const TABLE: &str = "constant-work";
const CHART: &str = "constant-work.svg";
const ROUTERS: usize = 2;
/// Gets a second: a load that two cores carry with ease, clients included.
const RATE: u64 = 5000;
/// What frames and CPU of MemDS may differ by.
const AIM: f64 = 0.15;
/// Between two points of the chart.
const SAMPLE: Duration = Duration::from_millis(100);
/// Gets for each partition until next to none is missing in a cache, if they are chosen at random.
const FILLED: u64 = 5;
/// From a router's start to the first Get, at most.
const BEGINS: Duration = Duration::from_millis(500);

const CONTROL: RouterKind = RouterKind { asks_on_miss_only: true, ..RouterKind::PLAIN };

/// All are compared with each other, and the last one is the control.
const KINDS: [(&str, RouterKind); 4] = [
    ("kept", RouterKind::PLAIN),
    ("emptied each ms", RouterKind { forget_millis: Some(1), ..RouterKind::PLAIN }),
    ("none", RouterKind { forget_millis: Some(0), ..RouterKind::PLAIN }),
    ("control: lookup on a miss", CONTROL),
];

/// Everything so far.
#[derive(Clone, Copy, Debug, Default)]
struct Counted {
    questions: [f64; MEMDS],
    frames: f64,
    cpu_nanos: f64,
    /// Keys that the routers looked for.
    keys: f64,
    awaited: f64,
}

fn count(front: &Front) -> Result<Counted, BenchError> {
    let (memds, routers) = (front.memds_metrics()?, front.router_metrics()?);
    let sum = |name: &str| routers.iter().map(|one| one.of(name)).sum::<f64>();
    let awaited = sum("router_routes_awaited_total");
    Ok(Counted {
        questions: std::array::from_fn(|server| memds[server].of("memds_lookups_total")),
        frames: memds.iter().map(|one| one.of("memds_lookup_frames_total")).sum(),
        cpu_nanos: procfs::cpu_nanos(front.memds_pids(), "") as f64,
        keys: sum("router_routes_known_total") + awaited,
        awaited,
    })
}

/// What one run came to, for each Get.
#[derive(Clone, Copy, Debug)]
struct Cost {
    questions: [f64; MEMDS],
    frames: f64,
    cpu_us: f64,
    awaited: f64,
    p50_us: f64,
    errors: u64,
}

/// Questions, frames and CPU for each Get, and the line that stays flat.
pub(super) fn constant_work(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let partitions = bench.args.partitions;
    bench.begin_cluster(
        "Constant work",
        &format!(
            "Three nodes, {MEMDS} MemDS servers and {ROUTERS} routers; {RATE} eventually \
             consistent Gets per second on a table of {partitions} partitions. The control is the \
             same router, but it sends a MemDS lookup only on a cache miss."
        ),
    );
    let place = bench.cluster_place();
    let cluster = Cluster::start_of("forebay3", &place, &Layout::default())?;
    bench.runner.block_on(create_first(&cluster, TABLE, partitions))?;
    let load = format!("load --target {} {}", cluster.url()?, bench.cluster_data(TABLE));
    contest::load(&load)?;
    let mut front = Front::start(&cluster, &place)?;
    let (duration, warmup) = (bench.args.bench.duration, bench.args.bench.warmup);
    let words = format!(
        "--workload gets --distribution uniform --eventual --rate {RATE} {}",
        bench.cluster_data(TABLE)
    );
    let mut costs = KINDS.map(|_| Vec::new());
    for round in 1..=bench.args.bench.rounds {
        for ((name, kind), costs) in KINDS.iter().zip(&mut costs) {
            front.route(ROUTERS, *kind)?;
            let before = count(&front)?;
            let timed = format!("--duration {duration} --warmup {warmup}");
            let report = contest::run(&format!("run --target {} {words} {timed}", front.url()))?;
            let after = count(&front)?;
            let of = |value: fn(&Counted) -> f64| {
                quotient(value(&after) - value(&before), after.keys - before.keys)
            };
            let cost = Cost {
                questions: std::array::from_fn(|server| {
                    let asked = after.questions[server] - before.questions[server];
                    quotient(asked, after.keys - before.keys)
                }),
                frames: of(|counted| counted.frames),
                cpu_us: of(|counted| counted.cpu_nanos) / 1e3,
                awaited: of(|counted| counted.awaited),
                p50_us: report.overall.p50_us,
                errors: report.errors,
            };
            eprintln!("constant work, round {round}, caches {name}: {cost:?}");
            costs.push(cost);
        }
    }
    let run = format!("run --target {} {words} --duration {duration}", front.url());
    let shown = [contest::shown(&load), contest::shown(&run)];
    bench.say_commands(cluster.commands().iter().chain(front.commands()).chain(&shown));
    bench.say(&table(&costs));
    bench.say(&verdict(&costs[..KINDS.len() - 1]));
    chart(bench, &mut front, &words)
}

fn column(costs: &[Cost], value: impl Fn(&Cost) -> f64) -> Spread {
    Spread::of(&costs.iter().map(value).collect::<Vec<_>>())
}

fn table(costs: &[Vec<Cost>; KINDS.len()]) -> String {
    let mut table = Table::new([
        "routes in routers",
        "lookups/Get, each server",
        "frames/Get",
        "MemDS CPU, us/Get",
        "min–max",
        "waited for MemDS, %",
        "p50 us",
        "errors",
    ]);
    for ((name, _), costs) in KINDS.iter().zip(costs) {
        let servers: [f64; MEMDS] =
            std::array::from_fn(|server| column(costs, |cost| cost.questions[server]).median);
        let cpu = column(costs, |cost| cost.cpu_us);
        table.row([
            (*name).to_owned(),
            servers.map(|questions| format!("{questions:.3}")).join(" / "),
            format!("{:.3}", column(costs, |cost| cost.frames).median),
            format!("{:.2}", cpu.median),
            format!("{:.2}–{:.2}", cpu.min, cpu.max),
            format!("{:.1}", column(costs, |cost| cost.awaited).median * 100.0),
            micros(column(costs, |cost| cost.p50_us).median),
            whole(costs.iter().map(|cost| cost.errors).sum::<u64>() as f64),
        ]);
    }
    table.render()
}

/// By how much the largest of some medians is above the smallest.
fn apart(medians: impl Iterator<Item = f64>) -> f64 {
    let (low, high) = medians.fold((f64::INFINITY, 0.0_f64), |(l, h), m| (l.min(m), h.max(m)));
    quotient(high, low) - 1.0
}

fn verdict(costs: &[Vec<Cost>]) -> String {
    let of = |value: fn(&Cost) -> f64| apart(costs.iter().map(|one| column(one, value).median));
    let questions = of(|cost| cost.questions[0]).max(of(|cost| cost.questions[1]));
    let (frames, cpu) = (of(|cost| cost.frames), of(|cost| cost.cpu_us));
    let over = if frames.max(cpu) > AIM { " **Over the target.**" } else { "" };
    format!(
        "Whatever the routers cache, a Get costs the MemDS servers the same lookups (within {:.1} \
         %), frames (within {:.1} %) and CPU (within {:.1} %); the target is {:.0} %.{over}\n",
        questions * 100.0,
        frames * 100.0,
        cpu * 100.0,
        AIM * 100.0
    )
}

/// Questions a second, by seconds since all caches were emptied.
type Line = Vec<(f64, f64)>;

/// Draws the line of questions over the death of all caches, and the control's.
fn chart(bench: &mut Figures<'_>, front: &mut Front, words: &str) -> Result<(), BenchError> {
    let (half, partitions) = (bench.args.bench.duration, u64::from(bench.args.partitions));
    let lines = [KINDS[0].1, CONTROL].map(|kind| line(front, kind, words, half, partitions));
    let [routers, control] = lines;
    let (routers, control) = (routers?, control?);
    bench.say(&format!(
        "Lookups per second on both servers, in 0.1 s windows, when all caches are emptied at \
         once: routers {}; the control {}.\n",
        around(&routers),
        around(&control)
    ));
    let Some(dir) = &bench.args.bench.report else {
        bench.say(&format!("`--report DIR` draws it, as `{CHART}`.\n"));
        return Ok(());
    };
    let highest = routers.iter().chain(&control).map(|(_, rate)| *rate).fold(0.0, f64::max);
    let phase = |from: f64, to: f64, name: &str, number| Mark::Phase {
        from,
        to,
        name: name.to_owned(),
        number,
        is_shaded: number == 2,
    };
    let curve = |points: Line, colour, name: &str, is_dashed| Mark::Line {
        points,
        colour,
        name: name.to_owned(),
        is_dashed,
    };
    let half = half as f64;
    let chart = Chart {
        title: "Lookups on MemDS servers".to_owned(),
        x: seconds_axis("seconds since the caches of all routers were emptied", -half, half),
        y: count_axis("lookups per second", highest),
        marks: vec![
            phase(-half, 0.0, "caches full", 1),
            phase(0.0, half, "all caches emptied at once", 2),
            curve(routers, 0, "routers: a lookup for each request", false),
            curve(control, 1, "control: a lookup on a miss only", true),
        ],
    };
    let caption = [
        format!(
            "{RATE} Gets a second through {ROUTERS} routers, {} partitions",
            bench.args.partitions
        ),
        Hardware::here().line(),
    ];
    write_text(dir, CHART, &chart.file(&caption))?;
    let drawn = format!("Drawn: `{}`.\n", dir.join(CHART).display());
    bench.say(&drawn);
    Ok(())
}

/// The middle before, and the highest in the second after.
fn around(line: &Line) -> String {
    let part = |from: f64, to: f64| -> Vec<f64> {
        line.iter().filter(|(at, _)| (from..to).contains(at)).map(|(_, rate)| *rate).collect()
    };
    let (before, after) = (part(f64::NEG_INFINITY, 0.0), part(0.0, 1.0));
    if before.is_empty() || after.is_empty() {
        return "unknown (the run was too short)".to_owned();
    }
    format!(
        "{} before, {} at most after",
        whole(Spread::of(&before).median),
        whole(Spread::of(&after).max)
    )
}

/// Runs routers whose caches all die in the middle, `half` seconds before the end.
fn line(
    front: &mut Front,
    kind: RouterKind,
    words: &str,
    half: u64,
    partitions: u64,
) -> Result<Line, BenchError> {
    let fills = (FILLED * partitions * ROUTERS as u64).div_ceil(RATE);
    let forget = Duration::from_secs(fills + half) + BEGINS;
    let kind = RouterKind { forget_millis: Some(forget.as_millis() as u64), ..kind };
    let died_at = front.route(ROUTERS, kind)? + forget;
    let run =
        format!("run --target {} {words} --duration {} --warmup {fills}", front.url(), 2 * half);
    let (is_over, front) = (AtomicBool::new(false), &*front);
    let samples = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| sample(front, &is_over));
        let report = contest::run(&run);
        is_over.store(true, Relaxed);
        let samples = sampler.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        report.and(samples)
    })?;
    Ok(rates(&samples, died_at, half as f64))
}

/// Questions so far, again and again.
fn sample(front: &Front, is_over: &AtomicBool) -> Result<Vec<(Instant, f64)>, BenchError> {
    let (mut samples, mut next) = (Vec::new(), Instant::now());
    while !is_over.load(Relaxed) {
        let questions = |one: &forebay_launcher::metrics::Metrics| one.of("memds_lookups_total");
        let all: f64 = front.memds_metrics()?.iter().map(questions).sum();
        samples.push((Instant::now(), all));
        next += SAMPLE;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    Ok(samples)
}

/// What lies at most `half` seconds before the death of the caches, and as far behind it as the load lasts.
fn rates(samples: &[(Instant, f64)], died_at: Instant, half: f64) -> Line {
    let seconds = |at: Instant| match at.checked_duration_since(died_at) {
        Some(after) => after.as_secs_f64(),
        None => -died_at.duration_since(at).as_secs_f64(),
    };
    let rate = |pair: &[(Instant, f64)]| {
        let [(from, before), (to, after)] = [pair[0], pair[1]].map(|(at, all)| (seconds(at), all));
        (f64::midpoint(from, to), quotient(after - before, to - from))
    };
    let all = samples.windows(2).map(rate);
    all.filter(|(at, _)| (-half..half - BEGINS.as_secs_f64()).contains(at)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_cut_to_the_load_and_counts_from_the_death_of_the_caches() {
        let begun = Instant::now();
        let samples: Vec<_> = (0..100_u32)
            .map(|n| (begun + n * SAMPLE, f64::from(n) * if n > 50 { 20.0 } else { 10.0 }))
            .collect();
        let line = rates(&samples, begun + 50 * SAMPLE, 2.0);
        assert!((line[0].0 + 1.95).abs() < 1e-6 && line.last().unwrap().0 < 1.5, "{line:?}");
        assert!((line[0].1 - 100.0).abs() < 1e-6);
        assert!(around(&line).starts_with("100 before, "), "{}", around(&line));
        assert!(around(&Vec::new()).contains("too short"));
    }

    #[test]
    fn what_differs_too_much_is_named() {
        let cost = |frames| {
            vec![Cost {
                questions: [1.0; MEMDS],
                frames,
                cpu_us: 1.0,
                awaited: 0.0,
                p50_us: 1.0,
                errors: 0,
            }]
        };
        assert!(!verdict(&[cost(1.0), cost(1.1)]).contains("Over"));
        let said = verdict(&[cost(1.0), cost(1.2)]);
        assert!(
            said.contains("frames (within 20.0 %)") && said.contains("Over the target"),
            "{said}"
        );
    }
}
