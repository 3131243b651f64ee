//! `figures --only puts,gets,replicated-puts,api`: requests on a table that fits in memory, compared with other
//! stores and with the floor servers.

use crate::compare::{BenchArgs, entrants, start_all};
use crate::error::BenchError;
use crate::fleet::Store;
use crate::workload::WorkloadName;

use super::Figures;

/// Puts that are on the device before they are acknowledged.
pub(super) fn puts(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin(
        "Durable puts",
        "Every store acknowledges a write when the device has it: valkey and redis with `appendfsync always`, \
         the floor with RWF_DSYNC and nothing but a ring and a log.",
    );
    against(bench, WorkloadName::Puts, Store::FloorLog)
}

/// Gets of what is in memory.
pub(super) fn gets(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin(
        "Cached gets",
        "All records are in memory. The floor answers every frame with 48 bytes at once.",
    );
    against(bench, WorkloadName::Gets, Store::FloorEcho)
}

/// Puts that a majority of three nodes has on its devices.
pub(super) fn replicated_puts(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin("Replicated puts", "Each store's three processes share one core.");
    let stores = [Store::Etcd3, Store::Forebay3, Store::Forebay3Tls];
    compare(bench, &small(bench), "replicated ", &stores, &[(WorkloadName::Puts, 1)])
}

/// The stores that developers run in place of DynamoDB.
pub(super) fn api(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    bench.begin(
        "The DynamoDB API",
        "Plain HTTP. Both stores have their data on disk, and `forebay dev` has three replicas.",
    );
    let loads = [(WorkloadName::Puts, 1), (WorkloadName::Gets, 1)];
    compare(bench, &small(bench), "API ", &[Store::Dynoxide, Store::ForebayApi], &loads)
}

/// With fewer records, for peers that load slowly.
fn small(bench: &Figures<'_>) -> BenchArgs {
    BenchArgs { records: bench.args.bench.records.min(20_000), ..bench.args.bench.clone() }
}

fn against(
    bench: &mut Figures<'_>,
    workload: WorkloadName,
    floor: Store,
) -> Result<(), BenchError> {
    let (args, stores) = (bench.args, [Store::Valkey, Store::Redis, Store::Forebay, floor]);
    let loads = Vec::from_iter(args.depths.iter().map(|depth| (workload, *depth)));
    compare(bench, &args.bench, "", &stores, &loads)
}

/// Measures the stores under each workload at its depth. Titles begin with `prefix`.
fn compare(
    bench: &mut Figures<'_>,
    args: &BenchArgs,
    prefix: &str,
    stores: &[Store],
    loads: &[(WorkloadName, u32)],
) -> Result<(), BenchError> {
    let started = start_all(stores, &loads[0].0.into(), args, &args.place())?;
    bench.say_commands(&started.lines);
    for &(workload, depth) in loads {
        let title = format!(
            "{prefix}{}, {} connections, depth {depth}",
            workload.label(),
            args.connections
        );
        bench.say(&format!("### {title}\n"));
        let load = args.load_words(workload, depth);
        let contest = bench.hold(&title, &entrants(&started.members, &load))?;
        let rates = contest.summaries.into_iter().map(|it| (it.name, it.ops_s.median));
        bench.rank(&title, &Vec::from_iter(rates))?;
    }
    Ok(())
}
