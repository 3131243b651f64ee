//! `trigger`: posts a table's changes to an HTTP endpoint, as Lambda's DynamoDB events.
//!
//! ```text
//!   stream ─► one task for each leased shard: filter ─► batch ─► POST ─► checkpoint, or retry, or the failure table
//! ```
//!
//! *Invariant*: a checkpoint passes a record only once it is delivered, filtered out or in the failure table. A shard is
//! read only after its parent's end.
//!
//! | module | job |
//! |---|---|
//! | `leases`, `session` | which shards a process takes and gives up; acting on that |
//! | `queue`, `shard` | a shard's next batch, and what follows a failure; acting on that |
//! | `store` | the state table and the failure table |
//! | `filter`, `filter_check` | Lambda's patterns; finding those that no record can match |
//! | `handler`, `response` | invocations; what a response confirms |
//! | `report` | health, status and metrics |

mod filter;
mod filter_check;
mod handler;
mod leases;
mod queue;
mod report;
mod response;
mod session;
mod shard;
mod store;

use std::cell::Cell;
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
use crate::api::stream::{Stream, stream_labels};
use crate::api::{Result, usage};
use crate::common::parse_seconds;
use filter::Pattern;
use handler::Handler;
use report::Report;
use store::Store;

const EXAMPLES: &str = r#"Examples:
  forebay trigger orders --url http://127.0.0.1:9000/2015-03-31/functions/function/invocations
  forebay trigger orders --name mail --url https://mail.example.com/orders --filter '{"eventName":["INSERT"]}'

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
    /// Deliver only records that match one of these patterns of Lambda; may be repeated
    #[arg(long, value_name = "JSON", value_parser = Pattern::parse)]
    filter: Vec<Pattern>,
    /// How often a record is retried before it goes to the failure table; -1 is without end
    #[arg(long, value_name = "N", default_value_t = 10, allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i32).range(-1..=10_000))]
    retries: i32,
    /// How long the handler may take
    #[arg(long, value_name = "TIME", default_value = "15min", value_parser = seconds)]
    timeout: u32,
    /// How long a handler that does not respond even to an empty event counts as down; then its records use attempts
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = seconds)]
    outage: u32,
    /// The most invocations at once [default: 64, or 1 for Lambda's runtime emulator]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    concurrency: Option<u16>,
    /// How long this process may be silent before others take its shards
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = seconds)]
    lease: u32,
    /// The table for checkpoints and leases; it is created if necessary
    #[arg(long, value_name = "NAME", default_value = "forebay-triggers")]
    state_table: String,
    /// The table for records that were given up; it is created if necessary
    #[arg(long, value_name = "NAME", default_value = "forebay-trigger-failures")]
    failure_table: String,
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

    /// After a stream's end, moves on to the table's next one. False if there is no other.
    async fn advance(&self) -> Result<bool> {
        let described = describe(&self.store.endpoint, &self.args.table).await?;
        let (_, label) = latest_stream(&described, &self.args.table)?;
        if label == self.store.stream {
            console::note("the stream is disabled, and has no more records");
            return Ok(false);
        }
        self.report_gap(
            &self.store.stream,
            "this stream has ended or is gone; changes before the next one may be missing",
        )
        .await?;
        let labels = stream_labels(&self.store.endpoint, &self.args.table).await?;
        let next = labels.into_iter().filter(|it| *it > self.store.stream).min();
        self.store.advance(&next.unwrap_or(label)).await.map(|()| true)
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
    if [&table, &args.state_table].contains(&&args.failure_table) || table == args.state_table {
        return Err(usage("the table, --state-table and --failure-table must be three tables"));
    }
    let report = Arc::new(Report::new(&table, &name));
    let serve = |at| ControlServer::start_role(ControlConfig::at(at), report.clone());
    let control = args.http.0.map(serve).transpose()?;
    block_on(async {
        let url = args.endpoint.clone().map_or_else(default_endpoint, Ok)?;
        let (endpoint, handler) =
            (Endpoint::new(&url, "", args.profile.as_deref())?, Handler::new(&args)?);
        let described = describe(&endpoint, &table).await?;
        let (prefix, label) = latest_stream(&described, &table)?;
        let view = described["StreamSpecification"]["StreamViewType"].as_str();
        for warning in filter_check::check(&args.filter, view).map_err(usage)? {
            console::note(&format!("warning: {warning}"));
        }
        let arn = format!("{prefix}/{label}");
        let store = Store::open(endpoint, format!("{table}/{name}"), label, &args).await?;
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
            let it = Rc::get_mut(&mut trigger).expect("the shards' tasks have ended");
            let definition = session::define(&it.store, &it.arn, &it.args).await?;
            it.arn = format!("{prefix}/{}", definition.stream);
            (it.store.stream, it.start_unix_seconds) =
                (definition.stream, definition.start_unix_seconds);
            console::note(&format!("reading {} at {url}", it.arn));
            if !it.stream().list().await.is_err_and(|error| error.is_gap()) {
                session::run(&trigger, &should_stop).await?;
            }
            if should_stop() || !trigger.advance().await? {
                return Ok(());
            }
        }
    })
}

async fn describe(endpoint: &Endpoint, table: &str) -> Result<Value> {
    let described = endpoint.describe(table).await?;
    described.ok_or_else(|| usage(format!("{} has no table {table}", endpoint.url)))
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
