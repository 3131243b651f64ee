//! `figures --only put-cost`: the device traffic and the space of the production Put, for one replica in a steady
//! state, compared with RocksDB.

use forebay_launcher::metrics::total;

use super::store::{Round, Servers as _};
use super::{Figures, forebay};
use crate::compare::BenchArgs;
use crate::error::BenchError;
use crate::figures::lsm::{self, Variant};
use crate::figures::steady::{self, Data, Outcome};
use crate::runner::production::ITEM_BYTES;

pub(in crate::figures) fn put_cost(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    // The index row is as large as its item.
    let data = Data::beyond_memory(bench, 2.0 * ITEM_BYTES);
    // The first two thirds of the run are its warm-up, so a window needs none.
    let args = &BenchArgs { warmup: 0, ..bench.args.bench.clone() };
    bench.begin_cluster(
        "The cost of the production Put",
        &format!(
            "Uniform durable Puts by {} clients on {} items of 1 KB, with {} MiB of memory for each replica. A Put \
             reads the old item, writes the new one, and moves its index row, which has all attributes. Forebay's \
             bytes are the mean of three nodes. They include the archive's log segments, but not its verifications \
             and snapshots, which are postponed. A Forebay node uses up to 84 MiB more than that memory. RocksDB is \
             one replica in this process, so the rates are not comparable. Space is divided by the bytes of items \
             and index rows.",
            args.connections, data.records, bench.args.memory_mib
        ),
    );
    let mut runs = lsm::measure(bench, data, &[Variant::Indexed, Variant::IndexedBlobs])?;

    let (seconds, connections) = (args.duration, args.connections);
    let round = Round { args, workload: "puts", seconds, connections, offered_ops_s: None };
    for (name, place) in steady::binaries(bench, bench.cluster_place()) {
        let loaded = forebay::load(bench, name, &place, 3, &mut Some(data.records))?;
        let (cluster, mut command) = (&loaded.cluster, String::new());
        let replicas = Vec::from_iter(cluster.pids().zip(cluster.node_dirs()));
        runs.push(steady::run(bench, name, data, &replicas, |seed| {
            let (measured, nodes) = (loaded.run(round, seed)?, cluster.metrics()?);
            command = measured.command;
            Ok(Outcome {
                puts: measured.operations,
                failed_puts: measured.errors as u64,
                drain_seconds: measured.index_wait_s,
                trees_bytes: total(&nodes, "pages_live_bytes"),
                fixed_wal_bytes: total(&nodes, "log_capacity_bytes"),
            })
        })?);
        bench.say_commands([&command]);
    }
    steady::report(bench, "put-cost.json", data, &runs)
}
