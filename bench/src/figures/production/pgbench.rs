//! The production workload for PostgreSQL, which pgbench sends.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use hdrhistogram::Histogram;

use super::{Bench, Measured, Round, VALUE_BYTES};
use crate::compare::statistics::quotient;
use crate::error::BenchError;
use crate::fleet::postgres::Postgres;

/// The attributes besides the table's key `id` and the index's key `field1`.
const OTHERS: [&str; 8] =
    ["v", "field2", "field3", "field4", "field5", "field6", "field7", "field8"];

const DIFFERENCES: &str = "pgbench sends prepared SQL over TLS straight to the primary: PostgreSQL has no HTTP, JSON, \
    signatures, router or archive, and it updates its index within the write. Each server has a node's memory as \
    `shared_buffers`; its connections' memory and its cached WAL come on top. Its table and indexes are evicted from the \
    kernel's cache every 100 ms. Its costs include a checkpoint after each round, but not the kernel's writeback threads.";

/// Starts the servers, and loads the table. `tls` are the files of a certificate and its key.
pub(super) fn load(
    bench: &mut Bench<'_>,
    programs: &Path,
    records: u64,
    tls: [PathBuf; 2],
) -> Result<Postgres, BenchError> {
    // From PostgreSQL's minimum to its default, so that a round completes two checkpoints.
    let checkpoint_seconds = (super::put_seconds(bench) / 3).clamp(30, 300);
    let limits = (bench.args.memory_mib, bench.args.bench.connections, checkpoint_seconds);
    let postgres = Postgres::start(programs, &bench.cluster_place(), limits, tls)?;
    let each = |form: &str| OTHERS.map(|name| form.replace('@', name)).join(", ");
    let key = |number: &str| format!("'user' || lpad(cast({number} as text), 20, '0')");
    // PostgreSQL compresses no values of this size, so the padding does not help it.
    let text = |number: &str| format!("rpad(md5(cast({number} as text)), {VALUE_BYTES}, 'x')");
    let statements = [
        format!("create table usertable (id text primary key, field1 text, {})", each("@ text")),
        format!(
            "insert into usertable select {}, t, {} from generate_series(1, {records}) n, {} t",
            key("n"),
            each("t"),
            text("n")
        ),
        format!("create index by_field1 on usertable (field1) include (id, {})", each("@")),
        "vacuum analyze usertable".to_owned(),
    ];
    let choose = format!("\\set n random(1, {records})");
    let get = format!("{choose}\nselect * from usertable where id = {} \\gset found_", key(":n"));
    let put = format!(
        "{choose}\n\\set new random(1, 1000000000000000)\ninsert into usertable values ({}, {}, {})\n    \
         on conflict (id) do update set field1 = excluded.field1, {};",
        key(":n"),
        text(":new"),
        each(":value"),
        each("@ = excluded.@")
    );
    postgres.append("get.sql", &get)?;
    postgres.append("put.sql", &put)?;
    bench.say(&format!("PostgreSQL {}. {DIFFERENCES}\n", postgres.sql("show server_version")?));
    let scripts = [format!("\n-- get.sql\n{get}"), format!("\n-- put.sql\n{put}")];
    bench.say_commands([&postgres.settings].into_iter().chain(&statements).chain(&scripts));
    statements.iter().try_for_each(|it| postgres.sql(it).map(drop))?;
    postgres.settle()?;
    Ok(postgres)
}

/// Any error ends pgbench, and so does a read that finds no item.
pub(super) fn measure(postgres: &Postgres, round: Round<'_>) -> Result<Measured, BenchError> {
    let Round { args, workload, seed, seconds, rate } = round;
    let scripts = match workload {
        "gets" => &["get.sql"][..],
        "puts" => &["put.sql"],
        _ => &["get.sql", "put.sql"],
    };
    let rate = rate.map(|rate| format!(" --rate={rate}")).unwrap_or_default();
    let shown = format!(
        "--no-vacuum --protocol=prepared --client={} --time={seconds}{rate} --log",
        args.connections
    );
    let mut options = Vec::from_iter(shown.split(' ').map(str::to_owned));
    options.extend(scripts.iter().map(|it| format!("--file={}", postgres.path(it))));
    options.extend([
        format!("--random-seed={seed}"),
        format!("--define=value={seed:x<0$}", VALUE_BYTES as usize),
        format!("--log-prefix={}", postgres.path("latencies")),
    ]);
    let (before, checkpoints_before) = (postgres.costs(), postgres.checkpoints());
    let (output, checkpoints) = postgres.without_kernel_cache(|| {
        let output = postgres.pgbench(&options, args.client_core)?;
        let checkpoints = postgres.checkpoints() - checkpoints_before;
        postgres.settle().map(|()| (output, checkpoints as f64))
    })??;
    let after = postgres.costs();
    let (rate, latencies) = read_results(&output, postgres.path("").as_ref())
        .map_err(|source| BenchError::Io { what: "reading pgbench's results", source })?;
    let [cpu_micros, read_bytes, written_bytes] = std::array::from_fn(|at| {
        quotient(after[at].saturating_sub(before[at]) as f64, latencies.len() as f64)
    });
    Ok(Measured {
        command: format!("pgbench {shown} --define=value=TEXT --file={}", scripts.join(" --file=")),
        rate,
        p50_micros: latencies.value_at_quantile(0.5) as f64,
        p99_micros: latencies.value_at_quantile(0.99) as f64,
        cpu_micros,
        read_bytes,
        written_bytes,
        checkpoints,
        ..Measured::default()
    })
}

/// The rate, and the latencies in pgbench's log, which it removes. With `--rate`, they count from the scheduled start.
fn read_results(output: &str, directory: &Path) -> io::Result<(f64, Histogram<u64>)> {
    let unexpected = |text: &str| io::Error::other(format!("unexpected text: {text}"));
    let rate =
        output.lines().find_map(|it| it.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    let mut latencies = Histogram::new(3).expect("a valid precision");
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.file_stem().is_some_and(|it| it == "latencies") {
            for line in BufReader::new(File::open(&path)?).lines() {
                let line = line?;
                let micros = line.split(' ').nth(2).and_then(|it| it.parse().ok());
                micros.and_then(|it| latencies.record(it).ok()).ok_or_else(|| unexpected(&line))?;
            }
            fs::remove_file(path)?;
        }
    }
    Ok((rate.ok_or_else(|| unexpected(output))?, latencies))
}
