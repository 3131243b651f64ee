//! `trigger`: posts a table's changes to an HTTP endpoint, as Lambda's DynamoDB events.
//!
//! ```text
//!   stream ─► one task for each leased shard: filter ─► lanes ─► POST ─► checkpoint, or retry, or the failure table
//! ```
//!
//! *Invariant*: a checkpoint passes a record only once it is delivered, filtered out or in the failure table. A shard is
//! read only after its parent's end.
//!
//! | module | job |
//! |---|---|
//! | `leases`, `session` | which shards a process takes and gives up; acting on that |
//! | `lanes`, `queue` | which of a shard's records go in parallel; a lane's next batch, and what follows a failure |
//! | `shard` | reads and delivers a shard, as those two decide |
//! | `succession` | moves on to the table's next stream |
//! | `redeliver` | delivers the failure table again |
//! | `store` | the state table and the failure table |
//! | `filter`, `filter_check` | Lambda's patterns; finding those that no record can match |
//! | `handler`, `headers`, `response` | invocations; their headers; what a response confirms |
//! | `report` | health, status and metrics |

mod filter;
mod filter_check;
mod handler;
mod headers;
mod lanes;
mod leases;
mod queue;
mod redeliver;
mod report;
mod response;
mod session;
mod shard;
mod store;
mod succession;

use std::cell::Cell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use forebay_net::operator::{ControlConfig, ControlServer};
use forebay_server::archive::block_on;
use forebay_server::config::HttpAt;
use forebay_server::console;
use forebay_server::signals::listen_for_signals;
use reqwest::Url;
use serde_json::{Value, json};

use crate::api::endpoint::{self, Endpoint};
use crate::api::stream::{POLL_INTERVAL, Stream};
use crate::api::{Result, usage};
use crate::common::parse_seconds;
use filter::Pattern;
use handler::Handler;
use report::Report;
use store::Store;

const EXAMPLES: &str = r#"Examples:
  forebay trigger orders --url http://127.0.0.1:9000/2015-03-31/functions/function/invocations
  forebay trigger orders --name mail --url https://mail.example.com/orders --filter '{"eventName":["INSERT"]}'
  forebay trigger orders --name mail --url https://mail.example.com/orders --redeliver

Run the same command on several machines, and they share the stream's shards. Credentials come from --profile, or
from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."#;

/// Post a table's changes to an HTTP handler, as Lambda's DynamoDB events
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The table; it needs a stream
    table: String,
    /// The handler
    #[arg(long, value_name = "URL", value_parser = handler::parse_url)]
    url: Url,
    /// A header for the handler; may be repeated
    #[arg(long, value_name = "NAME: VALUE", value_parser = headers::parse)]
    header: Vec<headers::Header>,
    /// A file with one such header on each line, for secrets; it is read again for each invocation
    #[arg(long, value_name = "FILE")]
    header_file: Option<PathBuf>,
    /// Tells the table's triggers apart; processes with one name share the work [default: default]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The DynamoDB API [default: $AWS_ENDPOINT_URL_DYNAMODB, $AWS_ENDPOINT_URL, or 127.0.0.1:8000]
    #[arg(long, value_name = "URL", value_parser = endpoint::parse_url)]
    endpoint: Option<Url>,
    /// The AWS profile
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Begin a new trigger at the present, instead of at the stream's oldest record
    #[arg(long)]
    latest: bool,
    /// The most records in one event
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=10_000))]
    batch_size: u16,
    /// How long a record may wait for its batch to fill [default: not at all]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    batch_window: Option<u32>,
    /// The most invocations at once for one shard; each item's changes stay in order
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=100))]
    parallelization_factor: u8,
    /// Deliver only records that match one of these patterns of Lambda; may be repeated
    #[arg(long, value_name = "JSON", value_parser = Pattern::parse)]
    filter: Vec<Pattern>,
    /// How often a record is retried before it goes to the failure table, and its item's later changes overtake it; -1
    /// retries until the record expires
    #[arg(long, value_name = "N", default_value_t = -1, allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i32).range(-1..=10_000))]
    retries: i32,
    /// How long the handler may take; Lambda's emulator gets at least 16min
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = seconds)]
    timeout: u32,
    /// How long the handler may give no response at all before that counts as a failure of the batch
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    outage: u32,
    /// The most invocations at once in this process; always 1 for Lambda's emulator [default: 64]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: Option<u16>,
    /// How long this process may be silent before others take its shards
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = seconds)]
    lease: u32,
    /// How long to wait for a deleted table to be created again; if given, also for a missing one at the start
    /// [default: 1min]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    wait_for_table: Option<u32>,
    /// Post this trigger's records in the failure table again, remove those that succeed, and exit
    #[arg(long)]
    redeliver: bool,
    /// The table for checkpoints and leases; it is created if necessary [default: TABLE.trigger-state]
    #[arg(long, value_name = "NAME")]
    state_table: Option<String>,
    /// The table for records that were given up; it is created if necessary [default: TABLE.trigger-failures]
    #[arg(long, value_name = "NAME")]
    failure_table: Option<String>,
    /// The address for health, metrics and status
    #[arg(long, value_name = "ADDR", default_value = "off")]
    http: HttpAt,
}

fn seconds(text: &str) -> std::result::Result<u32, String> {
    parse_seconds(text, 86_400)
}

/// What all tasks of a process share.
struct Trigger {
    args: Args,
    store: Store,
    arn: String,
    /// Earlier records are skipped.
    start_unix_seconds: u64,
    handler: Handler,
    report: Arc<Report>,
}

impl Trigger {
    fn stream(&self) -> Stream<'_> {
        Stream { endpoint: &self.store.endpoint, arn: &self.arn }
    }

    /// Records that the handler may miss changes.
    async fn report_gap(&self, place: &str, cause: &str) -> Result<()> {
        console::note(&format!("{place}: {cause}"));
        self.store.add_failure(&format!("{place}/gap"), json!({ "error": cause })).await?;
        self.report.stats().gaps += 1;
        Ok(())
    }
}

fn default_endpoint() -> Result<Url> {
    let variable = |name| std::env::var(name).ok().filter(|it| !it.is_empty());
    let named = variable("AWS_ENDPOINT_URL_DYNAMODB").or_else(|| variable("AWS_ENDPOINT_URL"));
    let text = named.as_deref().unwrap_or("http://127.0.0.1:8000");
    endpoint::parse_url(text).map_err(|problem| usage(format!("the endpoint {text}: {problem}")))
}

/// Runs until a signal, or until a disabled stream is delivered.
pub(crate) fn run(args: Args) -> Result<()> {
    let (table, name) =
        (args.table.clone(), args.name.clone().unwrap_or_else(|| "default".to_owned()));
    let own_tables = store::own_tables(&args)?;
    let report = Arc::new(Report::new(&table, &name));
    let serve = |at| ControlServer::start_role(ControlConfig::at(at), report.clone());
    let control = args.http.0.filter(|_| !args.redeliver).map(serve).transpose()?;
    block_on(async {
        let url = args.endpoint.clone().map_or_else(default_endpoint, Ok)?;
        let (endpoint, handler) =
            (Endpoint::new(&url, "", args.profile.as_deref())?, Handler::new(&args)?);
        let id = format!("{table}/{name}");
        if args.redeliver {
            let store = Store::open(endpoint, id, String::new(), own_tables, &args).await?;
            let definition = session::stored_definition(&store, &args).await?;
            definition
                .ok_or_else(|| usage(format!("table {table} has no trigger named {name}")))?;
            return redeliver::run(&store, &handler).await;
        }
        let (mut endpoint, mut described) = (endpoint, None);
        // A trigger whose table was deleted meanwhile still has the last changes to deliver.
        if let Some(arn) = succession::stream_of_deleted(&endpoint, &table).await? {
            let store =
                Store::open(endpoint, id.clone(), String::new(), own_tables.clone(), &args).await?;
            described = store.definition().await?.map(|_| json!({ "LatestStreamArn": arn }));
            endpoint = store.endpoint;
        }
        if described.is_none() {
            if args.wait_for_table.is_some() {
                succession::await_table(&endpoint, &args, &|| false).await?;
            }
            described = endpoint.describe(&table).await?;
        }
        let described = described.ok_or_else(|| usage(format!("{url} has no table {table}")))?;
        let (prefix, label) = latest_stream(&described, &table)?;
        let view = described["StreamSpecification"]["StreamViewType"].as_str();
        for warning in filter_check::check(&args.filter, view).map_err(usage)? {
            console::note(&format!("warning: {warning}"));
        }
        let arn = format!("{prefix}/{label}");
        let store = Store::open(endpoint, id, label, own_tables, &args).await?;
        session::define(&store, &arn, &args).await?;
        let (signals, is_stopping) = (listen_for_signals()?, Cell::new(false));
        let should_stop = || {
            is_stopping.update(|it| it || signals.try_iter().any(|name| name != "SIGHUP"));
            is_stopping.get()
        };
        let http =
            control.as_ref().map(|it| format!(" http={}", it.local_addr())).unwrap_or_default();
        console::print(&format!("started trigger={}{http}\n", store.id));
        let mut trigger =
            Rc::new(Trigger { args, store, arn, start_unix_seconds: 0, handler, report });
        loop {
            // Invocations for a deleted table may still be running.
            let Some(it) = Rc::get_mut(&mut trigger) else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            let definition = session::define(&it.store, &it.arn, &it.args).await?;
            it.arn = format!("{prefix}/{}", definition.stream);
            (it.store.stream, it.start_unix_seconds) =
                (definition.stream, definition.start_unix_seconds);
            console::note(&format!("reading {} at {url}", it.arn));
            let has_next = succession::deliver_stream(&trigger, &should_stop).await;
            if !matches!(has_next, Ok(true)) {
                trigger.handler.close().await;
                return has_next.map(drop);
            }
        }
    })
}

/// The parts of its ARN before and after the last slash.
fn latest_stream(described: &Value, table: &str) -> Result<(String, String)> {
    match described["LatestStreamArn"].as_str().and_then(|it| it.rsplit_once('/')) {
        Some((prefix, label)) => Ok((prefix.to_owned(), label.to_owned())),
        None => Err(usage(format!(
            "table {table} has no stream: enable one with UpdateTable or `forebay tail --enable`"
        ))),
    }
}
