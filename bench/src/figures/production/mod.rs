//! `figures --only production`: the DynamoDB API as applications use it, with every cost of a production cluster.
//!
//! ```text
//!   load each store once ─► peak rates of three workloads ─► latency at shares of the slower store's peak
//! ```

pub(super) mod cost;
mod forebay;
mod pgbench;
mod store;

use serde::Serialize;

use super::Figures;
use crate::compare::statistics::Spread;
use crate::compare::table::{Table, bytes, micros, whole};
use crate::error::BenchError;
use crate::fleet::cgroup;
use crate::report::json::write_json;
use crate::sys;
use forebay::CAUSES;
use store::{Measured, Round, Store};

/// The latency curve uses the last one, which measures both operations at once.
const WORKLOADS: [(&str, &str); 3] = [("gets", "GetItem"), ("puts", "PutItem"), ("a", "half each")];
/// The curve's offered rates, as shares of the slower store's peak.
const CURVE_SHARES: [f64; 3] = [0.25, 0.5, 0.75];
/// The binary of `--against`, of which only the peaks are measured.
const CONTROL: &str = "forebay-other";
/// Ends the name of a store with one server, of which only the curve is measured.
const ALONE: &str = " alone";
/// With less data, relative to the memory limit, caches serve much of the load.
const TIMES_LIMIT_MIN: f64 = 5.0;
/// A round of writes with fewer checkpoints does not show a store's steady state.
const CHECKPOINTS_MIN: f64 = 2.0;

/// One store's rounds under one load: a row of a table, and of `production.json`.
#[derive(Serialize)]
struct Row<'a> {
    store: &'static str,
    #[serde(flatten)]
    load: Round<'a>,
    rounds: Vec<Measured>,
}

impl Row<'_> {
    fn median(&self, value: impl Fn(&Measured) -> f64) -> f64 {
        Spread::of(&Vec::from_iter(self.rounds.iter().map(value))).median
    }

    /// A table's last cells, under [`CONDITIONS`].
    fn conditions(&self) -> [String; 4] {
        [
            format!("{:.1}", self.median(|it| it.index_wait_s)),
            whole(self.rounds.iter().map(|it| it.errors).sum()),
            format!("{:.1} %", 100.0 * self.median(|it| it.paused_share)),
            format!("{:.2}", self.median(|it| it.idle_stores_cores)),
        ]
    }
}

const CONDITIONS: &str = "index wait, s|errors, all rounds|machine paused|idle stores, cores";

fn table(headers: &str) -> Table {
    Table::of(headers.split('|').map(str::to_owned).collect())
}

pub(super) fn production(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (args, times) = (bench.args, bench.args.times_cache);
    let memory = match args.memory_limit_mib {
        Some(mib) => format!(
            "Each server is limited to {mib} MiB, the kernel's cache included; the items total {times} times that."
        ),
        None => format!("Memory has no limit; the items total {times} times a node's page cache."),
    };
    bench.begin_cluster(
        "The production workload",
        &format!(
            "Signed HTTPS to one router of three nodes with TLS, a `memory` of {} MiB, and an archive in a directory. \
             Items have 1 KB and ten attributes. {memory} Keys are uniform, and reads are consistent. One global \
             index has all attributes, and every PutItem changes its key. Rates count the time until the index has \
             caught up. CPU and device bytes are those of all servers per operation.",
            args.memory_mib
        ),
    );
    if args.postgres.is_some() && (args.memory_limit_mib.is_none() || times < TIMES_LIMIT_MIN) {
        bench.say(&format!(
            "**Not a comparison beyond memory:** that needs `--memory-limit-mib`, and a `--times-cache` of at least \
             {TIMES_LIMIT_MIN}.\n"
        ));
    }
    match args.memory_limit_mib {
        Some(mib) => cgroup::with_limit(mib, || measure_all(bench, &memory)),
        None => measure_all(bench, &memory),
    }
}

fn measure_all(bench: &mut Figures<'_>, memory: &str) -> Result<(), BenchError> {
    let mut stores = load_all(bench)?;
    let peaks = measure_peaks(bench, &stores)?;
    let (report, version) = (&bench.args.bench.report, super::headline::VERSION);
    let save = |curve: &[Row<'_>]| {
        let all = serde_json::json!({ "version": version, "memory": memory, "peaks": peaks, "curve": curve });
        report.iter().try_for_each(|dir| write_json(dir, "production.json", &all))
    };
    // A failure in the curve must not lose the peaks.
    save(&[])?;
    stores.retain(|it| it.name != CONTROL);
    save(&measure_curve(bench, &stores, &peaks)?)
}

fn load_all(bench: &mut Figures<'_>) -> Result<Vec<Store>, BenchError> {
    let (args, place) = (bench.args, bench.cluster_place());
    let sizes = |name: &'static str, alone| {
        [(name, 3)].into_iter().chain(args.alone.iter().any(|it| it == name).then_some((alone, 1)))
    };
    let ours = sizes("forebay", "forebay alone").map(|size| (size, place.clone()));
    let control = args.against.as_ref().map(|it| ((CONTROL, 3), place.of_program(it)));
    let (mut stores, mut records, mut tls) = (Vec::new(), None, None);
    for ((name, nodes), place) in control.into_iter().chain(ours) {
        let shape = (nodes, forebay::Contents::TenAttributes);
        let loaded = forebay::load(bench, name, &place, shape, &mut records)?;
        // pgbench encrypts, but does not verify the server's certificate.
        tls = loaded.cluster.certificates().map(|dir| ["n1.pem", "n1.key"].map(|it| dir.join(it)));
        let connections = vec![args.bench.connections];
        stores.push(Store { name, connections, servers: Box::new(loaded) });
    }
    if let (Some(programs), Some(records), Some(tls)) = (&args.postgres, records, tls) {
        for size in sizes("postgres", "postgres alone") {
            stores.push(pgbench::load(bench, size, programs, records, &tls)?);
        }
    }
    Ok(stores)
}

/// Measures each row once in every round, so that all meet the same changes of the machine's speed.
fn alternate(
    bench: &Figures<'_>,
    title: &str,
    stores: &[Store],
    rows: &mut [Row<'_>],
) -> Result<(), BenchError> {
    let rounds = bench.args.bench.rounds;
    for number in 1..=rounds {
        bench.runner.log(&format!("{title}: round {number} of {rounds}"));
        for row in &mut *rows {
            let store = stores.iter().find(|it| it.name == row.store).expect("it is loaded");
            row.rounds.push(store.measure(row.load, stores)?);
        }
    }
    Ok(())
}

fn measure_peaks<'a>(
    bench: &mut Figures<'a>,
    stores: &[Store],
) -> Result<Vec<Row<'a>>, BenchError> {
    let (args, mut all, mut warnings) = (&bench.args.bench, Vec::new(), String::new());
    let mut peaks = table(&format!(
        "median of rounds|ops/s|p99 us|CPU us|router us|read|written|checkpoints|connections|{CONDITIONS}"
    ));
    let mut causes = table(&format!("written / read|{}", CAUSES.map(|it| it.0).join("|")));
    for (workload, title) in WORKLOADS {
        let (seconds, connections, mut rows) = (args.duration, args.connections, Vec::new());
        let trial = Round { args, workload, seconds, connections, offered_ops_s: None };
        let seconds = bench.args.put_duration.filter(|_| workload == "puts").unwrap_or(seconds);
        bench.runner.log(&format!("{title}: choosing the number of connections"));
        for store in stores.iter().filter(|it| !it.name.ends_with(ALONE)) {
            let load = Round { seconds, connections: store.best_connections(trial)?, ..trial };
            if store.connections.len() > 1 && load.connections == store.connections[0] {
                warnings += &format!(
                    "\n\"{title}, {}\" was fastest with the most connections that `--connections` and its memory allow.\n",
                    store.name
                );
            }
            rows.push(Row { store: store.name, load, rounds: Vec::new() });
        }
        alternate(bench, title, stores, &mut rows)?;
        for row in &rows {
            let label = format!("{title}, {}", row.store);
            let places = 0..row.rounds[0].costs.len();
            let costs = Vec::from_iter(places.map(|at| row.median(|it| it.costs[at])));
            let ([cpu, router, read, written], by_cause) =
                costs.split_first_chunk().expect("every store has these costs");
            let cells = [
                label.clone(),
                whole(row.median(|it| it.ops_s)),
                micros(row.median(|it| it.p99_us)),
                micros(*cpu),
                micros(*router),
                bytes(*read),
                bytes(*written),
                whole(row.median(|it| it.checkpoints)),
                row.load.connections.to_string(),
            ];
            peaks.cells([&cells[..], &row.conditions()].concat());
            if workload != "gets" && row.rounds.iter().any(|it| it.checkpoints < CHECKPOINTS_MIN) {
                warnings += &format!(
                    "\n**Not a steady state:** a round of \"{label}\" had fewer than {CHECKPOINTS_MIN} checkpoints. \
                     Raise `--duration`.\n"
                );
            }
            if by_cause.is_empty() {
                continue;
            }
            let cells = by_cause.chunks(2).map(|it| format!("{} / {}", bytes(it[0]), bytes(it[1])));
            causes.cells([label].into_iter().chain(cells).collect());
        }
        let rates = rows.iter().map(|row| (row.store.to_owned(), row.median(|it| it.ops_s)));
        bench.rank(&format!("production, {title}"), &Vec::from_iter(rates))?;
        all.extend(rows);
    }
    bench.say_commands(all.iter().map(|row| &row.rounds[0].command));
    bench.say(&(peaks.render() + &warnings));
    bench.say("The WAL's writes include its compaction. A binary that lacks a metric shows 0.\n");
    bench.say(&causes.render());
    Ok(all)
}

fn measure_curve<'a>(
    bench: &mut Figures<'_>,
    stores: &[Store],
    peaks: &[Row<'a>],
) -> Result<Vec<Row<'a>>, BenchError> {
    let [.., (workload, title)] = WORKLOADS;
    let peaks = || peaks.iter().filter(|it| it.load.workload == workload && it.store != CONTROL);
    let lowest = peaks().map(|row| row.median(|it| it.ops_s)).fold(f64::INFINITY, f64::min);
    let seconds = bench.args.curve_duration.unwrap_or(bench.args.bench.duration);
    let mut rows = Vec::new();
    for share in CURVE_SHARES {
        // At a lower rate, random arrivals could leave a short round empty.
        let offered_ops_s = Some(((lowest * share) as u64).max(20));
        for Store { name, .. } in stores {
            let peak = peaks().find(|it| it.store == name.trim_end_matches(ALONE));
            let load = Round { seconds, offered_ops_s, ..peak.expect("it was measured").load };
            rows.push(Row { store: name, load, rounds: Vec::new() });
        }
    }
    alternate(bench, "latency curve", stores, &mut rows)?;
    let mut curve = table(&format!(
        "open loop, {title}|offered/s|ops/s|Get p50 us|Get p99 us|Put p50 us|Put p99 us|{CONDITIONS}"
    ));
    for row in &rows {
        let rates = [row.load.offered_ops_s.unwrap_or(0) as f64, row.median(|it| it.ops_s)];
        let gets = [0, 1].map(|at| micros(row.median(|it| it.get_p50_p99_us[at])));
        let puts = [0, 1].map(|at| micros(row.median(|it| it.put_p50_p99_us[at])));
        let store = [row.store.to_owned()];
        curve.cells([&store[..], &rates.map(whole), &gets, &puts, &row.conditions()].concat());
    }
    bench.say_commands(rows.iter().map(|row| &row.rounds[0].command));
    bench.say(&curve.render());
    if !sys::may_run_first() {
        bench.say("The pauses include waits for a busy core; run as root to exclude them.\n");
    }
    Ok(rows)
}
