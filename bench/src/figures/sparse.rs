//! `figures --only sparse-puts`: small durable Puts all over a table that is larger than memory, and that table's
//! size, compared with RocksDB in a steady state.

use super::Figures;
use super::lsm::{self, Variant};
use super::steady::{self, Data, Outcome, Run};
use crate::compare::contest;
use crate::error::BenchError;
use crate::fleet::{Member, Place, Store};
use crate::generator::KEY_BYTES;

const VALUE_BYTES: usize = 100;

pub(super) fn sparse_puts(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let (args, memory_mib) = (&bench.args.bench, bench.args.memory_mib);
    let data @ Data { records, record_bytes } =
        Data::beyond_memory(bench, (KEY_BYTES + VALUE_BYTES) as f64);
    bench.begin(
        "Sparse Puts",
        &format!(
            "Uniform durable Puts by {} clients on {records} records of {record_bytes} B, with {memory_mib} MiB of \
             memory. RocksDB runs in this process on all cores. Written bytes include the WAL. Space is divided by \
             the bytes of keys and values.",
            args.connections
        ),
    );
    let mut runs = lsm::measure(bench, data, &[Variant::Plain])?;

    let place = args.place().with(["--memory", &format!("{memory_mib}MiB")]);
    for (name, place) in steady::binaries(bench, place) {
        runs.push(measure(bench, name, &place, data)?);
    }
    steady::report(bench, "sparse-puts.json", data, &runs)?;
    bench.rank("sparse puts", &Vec::from_iter(runs.iter().map(Run::rate)))
}

/// Loads a new node, and runs it to a steady state.
fn measure(
    bench: &mut Figures<'_>,
    name: &'static str,
    place: &Place,
    data: Data,
) -> Result<Run, BenchError> {
    let (args, records) = (&bench.args.bench, data.records);
    let member = Member::start(&Store::Forebay, name, place)?;
    let table = format!(
        "--target {} --records {records} --value-bytes {VALUE_BYTES}{}",
        member.url,
        bench.args.bench.pin()
    );
    let load = format!("load {table}");
    let run = format!(
        "run {table} --workload puts --distribution uniform --connections {} --duration {} --warmup 0",
        args.connections, args.duration
    );
    bench.say_commands([&member.command, &contest::shown(&load), &contest::shown(&run)]);
    bench.runner.log(&format!("{name}: loading {records} records"));
    contest::load(&load)?;
    let replica = Vec::from_iter(member.pids().zip(member.dir().map(ToOwned::to_owned)));
    steady::run(bench, name, data, &replica, |seed| {
        let (report, metrics) = (contest::run(&format!("{run} --seed {seed}"))?, member.metrics()?);
        Ok(Outcome {
            puts: report.successes(),
            failed_puts: report.errors,
            drain_seconds: 0.0,
            trees_bytes: metrics.shard("pages_live_bytes"),
            fixed_wal_bytes: metrics.shard("log_capacity_bytes"),
        })
    })
}
