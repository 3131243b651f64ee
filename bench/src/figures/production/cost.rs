//! `figures --only put-cost`: the device traffic and the space of indexed Puts of orders, and the reads of a Get,
//! for one replica in a steady state, compared with RocksDB.

use forebay_launcher::metrics::total;
use forebay_storage::block::BLOCK_BYTES;
use forebay_storage::testing::ORDER_BYTES;

use super::Figures;
use super::forebay::{self, Contents};
use super::store::{Round, Servers as _};
use crate::compare::BenchArgs;
use crate::error::BenchError;
use crate::figures::lsm::{self, Variant};
use crate::figures::steady::{self, Data, Gets, Outcome};
use crate::generator::KEY_BYTES;

/// By DynamoDB's rule.
const ITEM_BYTES: usize = ORDER_BYTES + "id".len() + KEY_BYTES;

pub(in crate::figures) fn put_cost(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    // The index row is as large as its item.
    let data = Data::beyond_memory(bench, (2 * ITEM_BYTES) as f64);
    // The first two thirds of the run are its warm-up, so a window needs none.
    let args = &BenchArgs { warmup: 0, ..bench.args.bench.clone() };
    bench.begin_cluster(
        "The cost of the production Put",
        &format!(
            "Uniform durable Puts by {} clients on {} orders of {ITEM_BYTES} B, \
             with {} MiB of memory for each replica. A Put \
             reads the old item, writes the new one, and moves its index row, which has all attributes. Forebay's \
             bytes are the mean of three nodes. They include the archive's log segments, but not its verifications \
             and snapshots, which are postponed. A Forebay node uses up to 84 MiB more than that memory. RocksDB is \
             one replica in this process, so the rates are not comparable. Space is divided by the size of items \
             and index rows, as DynamoDB counts it. Uniform Gets follow the Puts.",
            args.connections, data.records, bench.args.memory_mib
        ),
    );
    let mut runs = lsm::measure(bench, data, &[Variant::Indexed, Variant::IndexedBlobs])?;

    let (seconds, connections) = (args.duration, args.connections);
    let round = Round { args, workload: "puts", seconds, connections, offered_ops_s: None };
    for (name, place) in steady::binaries(bench, bench.cluster_place()) {
        let loaded =
            forebay::load(bench, name, &place, (3, Contents::Orders), &mut Some(data.records))?;
        let (cluster, mut command) = (&loaded.cluster, String::new());
        let replicas = Vec::from_iter(cluster.pids().zip(cluster.node_dirs()));
        let mut run = steady::run(bench, name, data, &replicas, |seed| {
            let (measured, nodes) = (loaded.run(round, seed)?, cluster.metrics()?);
            command = measured.command;
            Ok(Outcome {
                puts: measured.operations,
                failed_puts: measured.errors as u64,
                drain_seconds: measured.index_wait_s,
                trees_bytes: total(&nodes, "pages_live_bytes"),
                fixed_wal_bytes: total(&nodes, "log_capacity_bytes"),
            })
        })?;
        bench.say_commands([&command]);
        let blocks_read = || {
            let nodes = cluster.metrics()?;
            let bytes = |kind| total(&nodes, &format!("pages_{kind}_read_bytes_total"));
            let bytes: f64 = ["leaf", "interior", "extent"].map(bytes).iter().sum();
            Ok::<_, BenchError>(bytes / BLOCK_BYTES as f64)
        };
        run.add_gets(&replicas, |seed| {
            let before = blocks_read()?;
            let measured = loaded.run(Round { workload: "gets", ..round }, seed)?;
            command = measured.command;
            let (count, failed) = (measured.operations as f64, measured.errors);
            Ok(Gets { count, failed, reads: blocks_read()? - before })
        })?;
        bench.say_commands([&command]);
        runs.push(run);
    }
    steady::report(bench, "put-cost.json", data, &runs)
}
