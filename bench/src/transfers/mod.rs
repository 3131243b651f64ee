//! `transfers`: moves money between accounts in transactions, and verifies that none appears or vanishes.
//!
//! | module | job |
//! |---|---|
//! | `books` | accounts, and the checks on them |
//! | `teller` | one try of an operation, in Forebay or in etcd |
//! | `load` | the clients, their retries, and the audit |
//! | `latency` | `--latency` |

mod books;
mod latency;
mod load;
mod teller;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use forebay_core::table::{KeySchema, KeyType};
use forebay_net::client::{Client, ClientConfig, ClientError, ClientTls, ErrorCode, Table};
use hdrhistogram::Histogram;

use crate::amount::{count32, seconds};
use crate::error::BenchError;
use crate::fleet::{Member, Place, Store};
use crate::interrupt;
use crate::protocols::etcd::{Etcd, Transactions};
use crate::protocols::{Scheme, Setup, Target as _, TargetUrl};
use crate::report::plots::human_time;
use crate::runner::Runner;
use books::{Account, Books, ID};
pub(crate) use load::{Load, Shape};
pub(crate) use teller::Teller;

/// `forebay-bench transfers`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TransfersArgs {
    /// A store: the URL of a running Forebay or etcd, or forebay, forebay3 or etcd3 to start one. Repeat it to
    /// compare stores
    #[arg(long, value_name = "STORE", default_value = "forebay://127.0.0.1:4700")]
    target: Vec<Store>,
    /// The table of the accounts; nothing else may write to it
    #[arg(long, default_value = "transfers")]
    table: String,
    /// Partitions of the table, if it has to be created
    #[arg(long, default_value_t = 4, value_parser = count32(1..=256))]
    partitions: u32,
    /// Banks of four accounts each; fewer banks cause more conflicts
    #[arg(long, default_value_t = 1000, value_parser = count32(1..=1_000_000))]
    banks: u32,
    /// Concurrent clients, each with one operation at a time
    #[arg(long, default_value_t = 64, value_parser = count32(1..=4096))]
    clients: u32,
    /// The share of operations that read a whole bank and check its sum
    #[arg(long, value_name = "PERCENT", default_value_t = 10, value_parser = count32(0..=100))]
    reads: u32,
    /// How long each store runs
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = seconds(1..=24 * 3600))]
    duration: u64,
    /// Only check the sums of a table that is not being written, such as a restored one
    #[arg(long)]
    check: bool,
    /// Instead of transfers, compare transactions within and across partitions with a Put's latency
    #[arg(long, conflicts_with = "check")]
    latency: bool,
    /// Pin the stores that this command starts to this core
    #[arg(long, value_name = "CORE")]
    server_core: Option<usize>,
    /// Parent of the temporary directories of the stores that this command starts
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
}

/// `forebay-bench transfers`.
pub(crate) fn transfers(args: &TransfersArgs) -> Result<(), BenchError> {
    let runner = Runner::start(0, None)?;
    let (place, mut rates) = (Place::at(&args.data_dir, args.server_core), Vec::new());
    for store in &args.target {
        let member = Member::start(store, &store.to_string(), &place)?;
        println!("{store}");
        rates.extend(runner.block_on(run(args, &member.url))?.map(|rate| (store, rate)));
    }
    if let [(first, base), others @ ..] = &rates[..] {
        for (store, rate) in others {
            println!("{store} made {:.2} times the transfers per second of {first}", rate / base);
        }
    }
    Ok(())
}

/// Returns the transfers per second, if there were any.
async fn run(args: &TransfersArgs, url: &TargetUrl) -> Result<Option<f64>, BenchError> {
    let failed = |words| BenchError::TransfersFailed { words };
    let mut tellers = Vec::new();
    match url.scheme {
        Scheme::Forebay | Scheme::ForebayTls => {
            let table = connect(args, url).await?;
            if args.check {
                println!("  verified       {}", check(&table).await.map_err(failed)?);
                return Ok(None);
            }
            if args.latency {
                let compared = latency::compare(&table, Duration::from_secs(args.duration)).await;
                return compared.map(|()| None).map_err(failed);
            }
            tellers.resize_with(args.clients as usize, || Teller::Forebay(table.clone()));
        }
        Scheme::Etcd if !args.check && !args.latency => {
            let etcd = Etcd::setup(url, &Setup::plain(&args.table))?;
            for _ in 0..args.clients {
                let connection = Transactions::connect(&etcd).await;
                let lost = |source| BenchError::connection(etcd.addresses()[0], source);
                tellers.push(Teller::Etcd(Box::new(connection.map_err(lost)?)));
            }
        }
        _ => {
            let reason = "it needs Forebay or etcd, and --check and --latency need Forebay";
            return Err(BenchError::Unsupported { workload: "transfers".to_owned(), reason });
        }
    }
    measure(args, tellers).await.map(Some)
}

async fn connect(args: &TransfersArgs, url: &TargetUrl) -> Result<Table, BenchError> {
    let tls = url.certificates.as_deref().map(ClientTls::in_directory).transpose();
    let tls = tls.map_err(|error| BenchError::Usage(format!("{url}: {error}")))?;
    let (addresses, config) = (url.resolve_all()?, ClientConfig { tls, ..ClientConfig::default() });
    let table = async {
        let client = Client::connect(&addresses[..], config).await?;
        match args.check {
            true => client.table(&args.table).await,
            false => open(&client, &args.table, args.partitions).await,
        }
    };
    table.await.map_err(|error| BenchError::CannotBegin { words: error.to_string() })
}

/// Opens a table of accounts, and creates it if it is missing.
pub(crate) async fn open(
    client: &Client,
    name: &str,
    partitions: u32,
) -> Result<Table, ClientError> {
    match client.table(name).await {
        Err(error) if error.code() == Some(ErrorCode::UnknownTable) => {
            let schema = KeySchema::partition_only(ID, KeyType::S);
            client.create_table(name, schema).partitions(partitions).send().await
        }
        opened => opened,
    }
}

async fn check(table: &Table) -> Result<String, String> {
    let (mut books, mut items) = (Books::default(), table.scan().consistent(true).items());
    while let Some(item) = items.next().await.map_err(|error| error.to_string())? {
        let id = item.get(ID).and_then(|id| id.as_str()).unwrap_or_default();
        books.add([(id.to_owned(), Account::of_item(&item)?)]);
    }
    books.check_sums()
}

async fn measure(args: &TransfersArgs, tellers: Vec<Teller>) -> Result<f64, BenchError> {
    let failed = |words| BenchError::TransfersFailed { words };
    let shape = Shape { banks: args.banks, reads_percent: args.reads, think_time: Duration::ZERO };
    let load = Load::start(tellers, shape).await.map_err(failed)?;
    let is_interrupted = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_interrupted);
    let _ends_early = interrupt::ends_early(move || flag.store(true, Relaxed));
    for second in 1..=args.duration {
        tokio::time::sleep(Duration::from_secs(1)).await;
        eprintln!("{second:5} s  {}", load.summary());
        if load.has_failed() || is_interrupted.load(Relaxed) {
            break;
        }
    }
    let record = load.audit().await.map_err(failed)?;
    let seconds = record.elapsed.as_secs_f64();
    println!("  closed loop    {} clients, {} banks, {seconds:.1} s", args.clients, args.banks);
    for (name, counts) in [("transfers", &record.transfers), ("reads", &record.reads)] {
        let load::Counts { latency_micros, conflicts, errors } = counts;
        println!(
            "  {name:<15}{:.0}/s; {}; retries after {conflicts} conflicts and {errors} errors",
            latency_micros.len() as f64 / seconds,
            percentiles(latency_micros)
        );
    }
    println!("  verified       {}: every sum is 0, and every account is exact", record.summary());
    match is_interrupted.load(Relaxed) {
        true => {
            Err(BenchError::Interrupted { seconds: seconds.round(), planned: args.duration as f64 })
        }
        false => Ok(record.transfers.latency_micros.len() as f64 / seconds),
    }
}

pub(crate) fn percentiles(micros: &Histogram<u64>) -> String {
    let [p50, p99, max] =
        [0.5, 0.99, 1.0].map(|it| human_time(micros.value_at_quantile(it) as f64));
    format!("p50 {p50}, p99 {p99}, max {max}")
}
