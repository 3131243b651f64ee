//! `figures --only sparse-puts`: small durable Puts all over a table that is larger than memory, and that table's
//! size, compared with RocksDB.

use std::path::Path;
use std::time::Instant;

use forebay_peers::Fault;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngCore as _, SeedableRng as _};

use super::librocksdb::Database;
use super::{Bench, settled};
use crate::compare::contest;
use crate::compare::statistics::{Spread, quotient};
use crate::compare::table::{Table, bytes, whole};
use crate::engines::disk_bytes;
use crate::error::BenchError;
use crate::fleet::process::OwnedDir;
use crate::fleet::{Member, Store};
use crate::sys;

const VALUE_BYTES: usize = 100;
const RECORD_BYTES: f64 = 24.0 + VALUE_BYTES as f64;

/// Puts per second, and bytes written to the device per Put.
type Round = [f64; 2];

pub(super) fn sparse_puts(bench: &mut Bench<'_>) -> Result<(), BenchError> {
    let (args, memory_mib) = (&bench.args.bench, bench.args.memory_mib);
    let records = (bench.args.times_cache * (memory_mib << 20) as f64 / RECORD_BYTES).ceil() as u64;
    bench.begin(
        "Sparse Puts",
        &format!(
            "Uniform durable Puts by {} clients on {records} records of {RECORD_BYTES} B, with {memory_mib} MiB of \
             memory. RocksDB runs in this process on all cores, and is loaded in key order. Written bytes include \
             the WAL, and the checkpoint or flush after each round. Space is measured after the load, and divided \
             by the bytes of keys and values; Forebay's files include its WAL.",
            args.connections
        ),
    );
    let space = |bytes: f64| format!("{:.2}", bytes / (records as f64 * RECORD_BYTES));
    let files = |dir: &Path| match disk_bytes(dir) {
        Ok(bytes) => Ok(space(bytes as f64)),
        Err(source) => Err(BenchError::File { path: dir.to_owned(), source }),
    };
    let failed = |source| BenchError::Engine { engine: "rocksdb", source };
    let dir = OwnedDir::create(&args.data_dir, "rocksdb")?;
    let rocksdb = load_rocksdb(bench, dir.path(), records).map_err(failed)?;
    let their_space = [String::new(), files(dir.path())?];

    let (memory, seconds) = (format!("{memory_mib}MiB"), args.duration.min(30).to_string());
    let place = args.place().with(["--memory", &memory, "--checkpoint-seconds", &seconds]);
    let member = Member::start(&Store::Forebay, "forebay", &place)?;
    let data = format!(
        "--target {} --records {records} --value-bytes {VALUE_BYTES}{}",
        member.url,
        bench.pin()
    );
    let load = format!("load {data}");
    let run = format!(
        "run {data} --workload puts --distribution uniform --connections {} --duration {} --warmup 0",
        args.connections, args.duration
    );
    bench.say_commands([&member.command, &contest::shown(&load), &contest::shown(&run)]);
    contest::load(&load)?;
    let loaded = settled(&member)?;
    let our_space =
        [space(loaded.shard("pages_live_bytes")), files(member.dir().expect("it was started"))?];

    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let written = || member.pids().filter_map(sys::written_bytes).sum::<u64>() as f64;
    for seed in 1..=args.rounds {
        if let Some(database) = &rocksdb {
            member.pause();
            theirs.push(rocksdb_round(bench, database, records, seed).map_err(failed)?);
            member.resume();
        }
        let before = written();
        let report = contest::run(&format!("{run} --seed {seed}"))?;
        settled(&member)?;
        let rate = report.achieved_ops_s;
        ours.push([rate, quotient(written() - before, rate * report.duration_s)]);
    }

    let mut table =
        Table::new(["median of rounds", "Puts/s", "written/Put", "space, tree", "space, files"]);
    let mut rates = Vec::new();
    for (name, rounds, [tree, files]) in
        [("rocksdb", theirs, their_space), ("forebay", ours, our_space)]
    {
        if !rounds.is_empty() {
            let median =
                |at: usize| Spread::of(&Vec::from_iter(rounds.iter().map(|it| it[at]))).median;
            table.row([name.to_owned(), whole(median(0)), bytes(median(1)), tree, files]);
            rates.push((name.to_owned(), median(0)));
        }
    }
    bench.say(&table.render());
    let last = member.metrics()?;
    let [pages, puts] =
        ["checkpoint_written_bytes_total", "requests_total"].map(|it| last.grown(&loaded, it));
    bench.say(&format!("Forebay wrote {} of pages per Put.\n", bytes(quotient(pages, puts))));
    bench.rank("sparse puts", &rates)
}

fn load_rocksdb(
    bench: &mut Bench<'_>,
    dir: &Path,
    records: u64,
) -> Result<Option<Database>, Fault> {
    let Some(library) = bench.args.rocksdb.clone() else {
        bench.say("RocksDB is skipped: pass its library with `--rocksdb`.\n");
        return Ok(None);
    };
    // Two memtables and the cache share the memory.
    let quarter_mib = bench.args.memory_mib / 4;
    let options = format!(
        "create_if_missing=true;compression=kNoCompression;use_direct_reads=true;\
         use_direct_io_for_flush_and_compaction=true;write_buffer_size={quarter_mib}M;\
         block_based_table_factory={{block_cache={}M;filter_policy=bloomfilter:10}}",
        2 * quarter_mib
    );
    let name = library.file_name().unwrap_or_default().display();
    bench.say(&format!("RocksDB is `{name}`, with `{options}`.\n"));
    let (database, mut random) =
        (Database::open(&library, dir, &options)?, SmallRng::seed_from_u64(0));
    (0..records).try_for_each(|record| put(&database, record, &mut random, false))?;
    database.settle()?;
    Ok(Some(database))
}

fn put(database: &Database, record: u64, random: &mut SmallRng, sync: bool) -> Result<(), Fault> {
    let mut value = [0; VALUE_BYTES];
    random.fill_bytes(&mut value);
    database.put(format!("user{record:020}").as_bytes(), &value, sync)
}

/// Each client is a thread, and RocksDB commits their writes in groups.
fn rocksdb_round(
    bench: &Bench<'_>,
    database: &Database,
    records: u64,
    seed: u32,
) -> Result<Round, Fault> {
    let written = || sys::written_bytes(std::process::id()).unwrap_or(0) as f64;
    let (before, began, duration) = (written(), Instant::now(), bench.duration());
    let client = |number: u32| -> Result<f64, Fault> {
        let mut random = SmallRng::seed_from_u64(u64::from(seed) << 32 | u64::from(number));
        let mut puts = 0.0;
        while began.elapsed() < duration {
            put(database, random.random_range(0..records), &mut random, true)?;
            puts += 1.0;
        }
        Ok(puts)
    };
    let puts = std::thread::scope(|scope| {
        let numbers = 0..bench.args.bench.connections;
        let threads = Vec::from_iter(numbers.map(|number| scope.spawn(move || client(number))));
        threads
            .into_iter()
            .map(|it| it.join().expect("no client panics"))
            .sum::<Result<f64, Fault>>()
    })?;
    let rate = puts / began.elapsed().as_secs_f64();
    database.settle()?;
    Ok([rate, quotient(written() - before, puts)])
}
