//! The production workload for PostgreSQL, which pgbench sends.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use hdrhistogram::Histogram;

use super::Figures;
use super::store::{Measured, Round, Servers, Store};
use crate::compare::statistics::quotient;
use crate::error::BenchError;
use crate::fleet::postgres::Postgres;
use crate::runner::production::VALUE_BYTES;

/// The attributes besides the table's key `id` and the index's key `field1`.
const OTHERS: [&str; 8] =
    ["v", "field2", "field3", "field4", "field5", "field6", "field7", "field8"];

const DIFFERENCES: &str = "pgbench sends prepared SQL over TLS straight to the primary: PostgreSQL has no HTTP, JSON, \
    signatures, router or archive, and it updates its index within the write. Its rate does not wait for the standbys' \
    replay or for autovacuum. Its costs include both, but not the kernel's writeback threads. The server \
    computes each row's random values, which Forebay gets from its client.";
/// A server gets at most one connection for this much of its memory limit, because each is a process. With 4,
/// the kernel killed the primary.
const MIB_PER_CONNECTION: u64 = 6;
/// The search halves the number of connections down to this.
const CONNECTIONS_MIN: u32 = 4;
/// A round without any transaction is repeated at twice the length, unless it was this long.
const EMPTY_SECONDS_MAX: u64 = 60;

/// Starts the servers, and loads the table. `tls` are the files of a certificate and its key.
pub(super) fn load(
    bench: &mut Figures<'_>,
    (name, servers): (&'static str, usize),
    programs: &Path,
    records: u64,
    tls: &[PathBuf; 2],
) -> Result<Store, BenchError> {
    let args = bench.args;
    bench.runner.log(&format!("{name}: loading {records} rows, and building the index"));
    // PostgreSQL's manual advises a quarter of the memory.
    let buffers_mib = args.memory_limit_mib.map_or(args.memory_mib, |mib| mib / 4);
    let fitting = args.memory_limit_mib.map_or(u32::MAX, |mib| (mib / MIB_PER_CONNECTION) as u32);
    let most = args.bench.connections.min(fitting);
    let halve = |it: &u32| Some(it / 2).filter(|half| *half >= CONNECTIONS_MIN);
    let connections = std::iter::successors(Some(most), halve).collect();
    let postgres =
        Postgres::start(programs, &bench.cluster_place(), (servers, buffers_mib, most), tls)?;
    let each = |form: &str| OTHERS.map(|name| form.replace('@', name)).join(", ");
    let key = |number: &str| format!("'user' || lpad(cast({number} as text), 20, '0')");
    // Each attribute is different random text, as Forebay's are. Padding would vanish in the compressed WAL.
    let texts = |number: &str| {
        let hash = |at| format!("sha512(int8send(cast({number} as bigint) * 10 + {at}))");
        let text = |at| format!("substr(encode({}, 'hex'), 1, {VALUE_BYTES})", hash(at));
        Vec::from_iter((0..=OTHERS.len()).map(text)).join(", ")
    };
    let statements = [
        format!("create table usertable (id text primary key, field1 text, {})", each("@ text")),
        format!(
            "insert into usertable select {}, {} from generate_series(1, {records}) n",
            key("n"),
            texts("n")
        ),
        format!("create index by_field1 on usertable (field1) include (id, {})", each("@")),
        "vacuum analyze usertable".to_owned(),
        "checkpoint".to_owned(),
    ];
    let choose = format!("\\set n random(1, {records})");
    let get = format!("{choose}\nselect * from usertable where id = {} \\gset found_", key(":n"));
    let put = format!(
        "{choose}\n\\set new random(1, 1000000000000000)\ninsert into usertable values ({}, {})\n    \
         on conflict (id) do update set field1 = excluded.field1, {};",
        key(":n"),
        texts(":new"),
        each("@ = excluded.@")
    );
    postgres.append("get.sql", &get)?;
    postgres.append("put.sql", &put)?;
    bench.say(&format!("PostgreSQL {}. {DIFFERENCES}\n", postgres.sql("show server_version")?));
    let scripts = [format!("\n-- get.sql\n{get}"), format!("\n-- put.sql\n{put}")];
    bench.say_commands([&postgres.settings].into_iter().chain(&statements).chain(&scripts));
    statements.iter().try_for_each(|it| postgres.sql(it).map(drop))?;
    postgres.settle()?;
    Ok(Store { name, connections, servers: Box::new(postgres) })
}

impl Servers for Postgres {
    /// Any error ends pgbench, and so does a read that finds no item.
    fn run(&self, round: Round<'_>, seed: u64) -> Result<Measured, BenchError> {
        let Round { args, workload, seconds, connections, offered_ops_s } = round;
        let weights = [("get.sql", workload != "puts"), ("put.sql", workload != "gets")];
        let scripts = weights.map(|(file, is_used)| format!("{file}@{}", u8::from(is_used)));
        let rate = offered_ops_s.map(|rate| format!(" --rate={rate}")).unwrap_or_default();
        let shown = format!(
            "--no-vacuum --protocol=prepared --client={connections} --time={}{rate} --log",
            args.warmup + seconds
        );
        let mut options = Vec::from_iter(shown.split(' ').map(str::to_owned));
        options.extend(scripts.iter().map(|it| format!("--file={}", self.path(it))));
        options.push(format!("--random-seed={seed}"));
        options.push(format!("--log-prefix={}", self.path("latencies")));
        let checkpoints_before = self.checkpoints();
        self.pgbench(&options, args.client_core)?;
        let failed = |source| BenchError::Io { what: "reading pgbench's results", source };
        let log = take_log(self.path("").as_ref()).map_err(failed)?;
        match read_log(BufReader::new(log), args.warmup).map_err(failed)? {
            Some(measured) => Ok(Measured {
                command: format!("pgbench {shown} --file={}", scripts.join(" --file=")),
                checkpoints: (self.checkpoints() - checkpoints_before) as f64,
                ..measured
            }),
            // pgbench's time includes opening the connections, which can take all of it on a busy machine.
            None if seconds < EMPTY_SECONDS_MAX => {
                self.run(Round { seconds: 2 * seconds, ..round }, seed)
            }
            None => Err(failed(io::Error::other("no transaction completed"))),
        }
    }

    fn settle(&self) -> Result<(), BenchError> {
        self.wait_until_idle()
    }

    fn costs(&self) -> Result<Vec<f64>, BenchError> {
        let [cpu_micros, read_bytes, written_bytes] = self.counters().map(|it| it as f64);
        Ok(vec![cpu_micros, 0.0, read_bytes, written_bytes])
    }
}

/// Opens and unlinks pgbench's log, whose name ends with a process id.
fn take_log(directory: &Path) -> io::Result<File> {
    let mut paths = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    let path = paths.find(|it| it.file_stem().is_some_and(|stem| stem == "latencies"));
    let path = path.ok_or(io::ErrorKind::NotFound)?;
    File::open(&path).and_then(|file| fs::remove_file(path).map(|()| file))
}

/// None if no transaction began after the warm-up. With `--rate`, latencies count from the scheduled start.
fn read_log(log: impl BufRead, warmup_s: u64) -> io::Result<Option<Measured>> {
    let mut by_script = [(); 2].map(|()| Histogram::<u64>::new(3).expect("a valid precision"));
    let (mut operations, mut from_us, mut to_us) = (0, None, 0);
    for line in log.lines() {
        let line = line?;
        let fields = Vec::from_iter(line.split(' ').map_while(|it| it.parse::<u64>().ok()));
        let [_, _, latency_us, script @ 0..2, end_s, end_us, ..] = fields[..] else {
            return Err(io::Error::other(format!("unexpected text: {line}")));
        };
        (operations, to_us) = (operations + 1, end_s * 1_000_000 + end_us);
        let began_us = to_us - latency_us;
        if began_us >= *from_us.get_or_insert(began_us + warmup_s * 1_000_000) {
            by_script[script as usize].record(latency_us).map_err(io::Error::other)?;
        }
    }
    let all = by_script[0].clone() + &by_script[1];
    let [get_p50_p99_us, put_p50_p99_us] =
        by_script.map(|it| [0.5, 0.99].map(|quantile| it.value_at_quantile(quantile) as f64));
    Ok(from_us.filter(|_| !all.is_empty()).map(|from_us| Measured {
        operations,
        ops_s: quotient(all.len() as f64, to_us.saturating_sub(from_us) as f64 / 1e6),
        p99_us: all.value_at_quantile(0.99) as f64,
        get_p50_p99_us,
        put_p50_p99_us,
        ..Measured::default()
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warm_up_counts_in_neither_the_rate_nor_the_latencies() {
        let log = b"0 1 900 0 50 900\n0 2 100 0 51 200\n1 1 700 1 51 500000 3\n";
        let it = read_log(&log[..], 1).unwrap().unwrap();
        assert_eq!((it.operations, it.ops_s), (3, 4.0));
        assert_eq!((it.get_p50_p99_us, it.put_p50_p99_us), ([100.0; 2], [700.0; 2]));
        assert!(read_log(&log[..], 2).unwrap().is_none());
        assert!(read_log(&b""[..], 0).unwrap().is_none());
    }
}
