//! `figures --only cores`: the throughput of a standalone node on 1, 2, 4 … cores of this machine.
//!
//! All of the node's threads run on one hyperthread of each of its cores. The load generator gets the other cores.

use forebay_core::plural::counted;
use forebay_net::client::{Client, ClientConfig};
use forebay_net::node::hardware::Hardware;
use forebay_net::ring::{confine_to_cores, cores_allowed};

use super::Figures;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, whole};
use crate::compare::{BenchArgs, contest};
use crate::error::BenchError;
use crate::fleet::{Member, Store};
use crate::report::json::write_text;
use crate::report::plots::count_axis;
use crate::report::svg::{Chart, Mark};
use crate::runner::tables::{create, refused};

const WORKLOADS: [&str; 2] = ["gets", "puts"];
/// Requests in flight for each connection and shard.
const DEPTH: usize = 4;
const SHARD_MIB: usize = 256;

pub(super) fn cores(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (args, hardware) = (&bench.args.bench, Hardware::here(&[], &[]));
    bench.begin(
        "Throughput against cores",
        &format!(
            "A standalone node with a shard for each core; {} records and {} requests in flight per shard. \
             The load generator runs on the other cores. Medians of {}.", args.records, args.connections as usize * DEPTH, counted(args.rounds, "round")),
    );
    let mut table =
        Table::new(["cores", "gets/s", "of linear", "puts/s", "of linear", "generator's cores"]);
    let (mut commands, mut rows) = (Vec::new(), Vec::new());
    for count in steps(&hardware, bench.args.shards) {
        let rates = measure(bench, &hardware, count, &mut commands)?;
        eprintln!(
            "{}: {} gets/s, {} puts/s",
            counted(count, "core"),
            whole(rates[0]),
            whole(rates[1])
        );
        rows.push((count as f64, rates));
        let linear =
            |at: usize| format!("{:.2}", quotient(rates[at], rows[0].1[at] * count as f64));
        let generator = match usable_cores(&hardware) - count {
            0 => "shared with the node".to_owned(),
            left => left.to_string(),
        };
        table.row([
            count.to_string(),
            whole(rates[0]),
            linear(0),
            whole(rates[1]),
            linear(1),
            generator,
        ]);
    }
    bench.say_commands(&commands);
    bench.say(&table.render());
    match &args.report {
        Some(dir) => {
            write_text(
                dir,
                "cores.svg",
                &chart(&rows).file(&[crate::sys::Hardware::here().line()]),
            )?;
            bench.say("![Throughput against cores](cores.svg)\n");
        }
        None => eprintln!("--report DIR draws the chart"),
    }
    Ok(())
}

fn usable_cores(hardware: &Hardware) -> usize {
    hardware.cores.len().min(hardware.quota_cpus.unwrap_or(usize::MAX))
}

/// Powers of two, and the most.
fn steps(hardware: &Hardware, wanted: Option<u16>) -> Vec<usize> {
    let cores = usable_cores(hardware);
    let by_memory = (hardware.memory_bytes >> 20) as usize / (2 * SHARD_MIB);
    let most = wanted.map_or((2 * cores).div_ceil(3), usize::from).min(cores).min(by_memory);
    (0..8)
        .map(|power| 1 << power)
        .filter(|count| *count < most)
        .chain([most.clamp(1, 256)])
        .collect()
}

/// Runs `work`, and the threads and processes that it starts, on these CPUs; on all if there are none.
fn on_cpus<T>(
    cpus: &[usize],
    work: impl FnOnce() -> Result<T, BenchError>,
) -> Result<T, BenchError> {
    let confine = |cpus: &[usize]| {
        let source =
            |error| BenchError::Io { what: "choosing cores", source: std::io::Error::other(error) };
        confine_to_cores(cpus).map_err(source)
    };
    let all = cores_allowed();
    confine(if cpus.is_empty() { &all } else { cpus })?;
    let result = work();
    confine(&all).and(result)
}

/// Operations a second of each workload.
fn measure(
    bench: &Figures<'_>,
    hardware: &Hardware,
    count: usize,
    commands: &mut Vec<String>,
) -> Result<[f64; 2], BenchError> {
    let args = &bench.args.bench;
    let (own, others) = hardware.cores.split_at(count);
    let own: Vec<usize> = own.iter().map(|core| core.cpus[0]).collect();
    let others: Vec<usize> = others.iter().flat_map(|core| core.cpus.clone()).collect();
    let (shards, memory) = (count.to_string(), format!("{}MiB", count * SHARD_MIB));
    let place = args.place().unpinned().with(["--shards", &shards, "--memory", &memory]);
    let node = on_cpus(&own, || Member::start(&Store::Forebay, "forebay", &place))?;
    let list: Vec<String> = own.iter().map(usize::to_string).collect();
    commands.push(format!("taskset -c {} {}", list.join(","), node.command));
    bench.runner.block_on(async {
        let client = Client::connect(node.native(), ClientConfig::default()).await;
        create(&client.map_err(refused("connecting"))?, "usertable", count as u32).await.map(drop)
    })?;
    let BenchArgs { value_bytes, connections, duration, warmup, .. } = *args;
    let threads = others.len().clamp(1, count).min(connections as usize);
    let load = format!(
        "--target {} --records {} --value-bytes {value_bytes} --threads {threads} --connections {connections} --depth {}",
        node.url,
        args.records.saturating_mul(count as u64),
        count * DEPTH
    );
    on_cpus(&others, || {
        contest::load(&format!("load {load}"))?;
        let mut rates = [0.0; 2];
        for (rate, workload) in rates.iter_mut().zip(WORKLOADS) {
            let words =
                format!("run {load} --workload {workload} --duration {duration} --warmup {warmup}");
            commands.push(contest::shown(&words));
            let rounds = (0..args.rounds).map(|_| contest::run(&words).map(|it| it.achieved_ops_s));
            *rate = Spread::of(&rounds.collect::<Result<Vec<_>, _>>()?).median;
        }
        Ok(rates)
    })
}

fn chart(rows: &[(f64, [f64; 2])]) -> Chart {
    let (most, mut highest, mut marks) = (rows[rows.len() - 1].0, 0.0, Vec::new());
    for (colour, workload) in WORKLOADS.into_iter().enumerate() {
        let measured: Vec<_> = rows.iter().map(|(cores, rates)| (*cores, rates[colour])).collect();
        let linear = vec![(0.0, 0.0), (most, most * measured[0].1)];
        for (points, suffix, is_dashed) in [(measured, "", false), (linear, ", if linear", true)] {
            highest = points.iter().map(|point| point.1).fold(highest, f64::max);
            marks.push(Mark::Line {
                points,
                colour,
                name: format!("{workload}{suffix}"),
                is_dashed,
            });
        }
    }
    let (mut x, y) = (count_axis("cores", most), count_axis("operations a second", highest));
    x.ticks.retain(|(cores, _)| cores.fract() == 0.0);
    Chart { title: "Throughput against cores".to_owned(), x, y, marks }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_suit_the_machine() {
        let large = Hardware::typical(64, 2, 1);
        assert_eq!(steps(&large, None), [1, 2, 4, 8, 16, 32, 43]);
        assert_eq!(steps(&Hardware { quota_cpus: Some(4), ..large }, None), [1, 2, 3]);
        assert_eq!(steps(&Hardware::typical(1, 1, 1), Some(8)), [1]);
    }
}
