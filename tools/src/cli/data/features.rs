//! `index`, `ttl` and `tail`: a table's secondary indexes, its TTL and its stream.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use forebay_core::table::{IndexSchema, KeyAttribute};
use forebay_net::client::{
    IndexDescription, Projected, StreamRecord, StreamStart, StreamView, Table,
};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use serde_json::json;

use super::retry::Retries;
use super::{Notation, attribute, failed, finish, of_file, show};
use crate::cli::connection::Connection;

const INDEX_EXAMPLES: &str = "Examples:
  forebay index create users by-city --key city:S --sort age:N
  forebay index list users
  forebay query users London --index by-city
  forebay index drop users by-city --yes";

/// Create, list and drop secondary indexes
#[derive(Debug, clap::Args)]
#[command(after_help = INDEX_EXAMPLES)]
pub(crate) struct IndexArgs {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    command: IndexCommand,
}

#[derive(Debug, clap::Subcommand)]
enum IndexCommand {
    /// Add a global index, and wait for its backfill, which continues if you interrupt the command
    #[command(after_help = INDEX_EXAMPLES)]
    Create {
        /// The table
        table: String,
        /// The index's name: 3 to 255 letters, digits, underscores, hyphens and periods
        name: String,
        /// The index's partition key attribute, up to four times; types are S (text), N (number) and B (binary)
        #[arg(long, value_name = "NAME:TYPE", value_parser = attribute, required = true)]
        key: Vec<KeyAttribute>,
        /// The index's sort key attribute, up to four times
        #[arg(long, value_name = "NAME:TYPE", value_parser = attribute)]
        sort: Vec<KeyAttribute>,
        /// Store only the keys and these attributes [default: all attributes]
        #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
        include: Vec<String>,
        /// Store only the keys of the table and of the index
        #[arg(long, conflicts_with = "include")]
        keys_only: bool,
    },
    /// List a table's indexes: name, kind, key, attributes and status, separated by tabs
    List {
        /// The table
        table: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Drop a global index
    Drop {
        /// The table
        table: String,
        /// The index
        name: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
}

const TTL_EXAMPLES: &str = "Examples:
  forebay ttl sessions expires    delete each item once its `expires` has passed
  forebay ttl sessions            print the TTL attribute, if there is one
  forebay ttl sessions --off";

/// Show, set or clear the attribute by which a table's items expire
#[derive(Debug, clap::Args)]
#[command(after_help = TTL_EXAMPLES)]
pub(crate) struct TtlArgs {
    /// The table
    table: String,
    /// The attribute that holds an item's expiry time, as a number of seconds since 1970
    attribute: Option<String>,
    /// Stop deleting expired items
    #[arg(long, conflicts_with = "attribute")]
    off: bool,
    #[command(flatten)]
    connection: Connection,
}

const TAIL_EXAMPLES: &str = "Examples:
  forebay tail orders --enable                  enable the stream if necessary, and follow it
  forebay tail orders --from-start | jq .new    start with the last 24 hours
  forebay tail orders --set-retention 1h        keep records for an hour
  forebay tail orders --disable

Each line has the event (INSERT, MODIFY, REMOVE or EXPIRE), time_micros, the key, and the old and new item.";

/// Print a table's changes as they happen, one line of JSON each
#[derive(Debug, clap::Args)]
#[command(after_help = TAIL_EXAMPLES)]
pub(crate) struct TailArgs {
    /// The table
    table: String,
    /// Start at the stream's oldest record
    #[arg(long)]
    from_start: bool,
    /// If the table has no stream, enable one with old and new items; it stays enabled afterwards
    #[arg(long)]
    enable: bool,
    /// Disable the stream for all its consumers, and exit
    #[arg(long, conflicts_with_all = ["enable", "from_start"])]
    disable: bool,
    /// Keep records for this long, from 10s to the default of 24h, and exit; older ones are deleted
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    #[arg(conflicts_with_all = ["enable", "from_start", "disable"])]
    set_retention: Option<Duration>,
    #[command(flatten)]
    written: Notation,
    #[command(flatten)]
    connection: Connection,
}

async fn open(connection: &Connection, table: &str) -> Result<Table, Failure> {
    connection.connect().await?.table(table).await.map_err(failed)
}

pub(crate) fn index(IndexArgs { connection, command }: &IndexArgs) -> Result<(), Failure> {
    finish(async {
        match command {
            IndexCommand::Create { table, name, key, sort, include, keys_only } => {
                let projected = match (keys_only, include.is_empty()) {
                    (true, _) => Projected::KeysOnly,
                    (false, true) => Projected::All,
                    (false, false) => Projected::Include(include.clone()),
                };
                let schema = IndexSchema { partition: key.clone(), sort: sort.clone() };
                let table = open(connection, table).await?;
                let mut before = table.indexes().await.map_err(failed)?.into_iter();
                let replaced = before
                    .find(|it| it.name == *name && (it.key != schema || it.projected != projected));
                table.add_index_with_key(name, schema, projected).await.map_err(failed)?;
                if let Some(old) = replaced {
                    let old = index_line(&old).replace('\t', " ");
                    console::note(&format!("replacing the imported index: {}", old.trim_end()));
                }
                let report = |percent| console::note(&format!("backfilling {name}: {percent} %"));
                let wait = async || table.wait_for_index(name, report).await;
                Retries::on_throttle_or_outage().run(wait).await
            }
            IndexCommand::List { table, json } => {
                let indexes = open(connection, table).await?.indexes().await.map_err(failed)?;
                match json {
                    true => console::print_json(&Vec::from_iter(indexes.iter().map(index_json))),
                    false => console::print(&indexes.iter().map(index_line).collect::<String>()),
                }
                Ok(())
            }
            IndexCommand::Drop { table, name, yes: true } => {
                open(connection, table).await?.drop_index(name).await.map_err(failed)
            }
            IndexCommand::Drop { name, .. } => Err(Failure::new(
                Exit::NotAgreed,
                format!("this would delete index {name}: add --yes to confirm"),
            )),
        }
    })
}

fn index_kind(index: &IndexDescription) -> &'static str {
    match index.is_local {
        _ if index.is_vector() => "vector",
        true => "local",
        false => "global",
    }
}

fn index_json(index: &IndexDescription) -> serde_json::Value {
    let vector = index.key.vector().map(|it| {
        let search_key = Vec::from_iter(index.key.keys().map(show));
        json!({
            "attribute": it.attribute, "dimensions": it.dimensions, "distance": it.distance.name(), "search_key": search_key,
        })
    });
    let [key, sort_key] = [&index.key.partition, &index.key.sort]
        .map(|part| Vec::from_iter(part.iter().filter(|_| vector.is_none()).map(show)));
    let included = if let Projected::Include(names) = &index.projected { &names[..] } else { &[] };
    json!({
        "name": index.name, "kind": index_kind(index), "key": key, "sort_key": sort_key, "vector": vector,
        "projection": index.projected.name(), "included": included,
        "ready": index.is_ready, "backfill_percent": index.backfill_percent,
    })
}

fn index_line(index: &IndexDescription) -> String {
    let kind = index_kind(index);
    let parts = [&index.key.partition, &index.key.sort].into_iter().filter(|it| !it.is_empty());
    let parts = parts.map(|part| part.iter().map(show).collect::<Vec<_>>().join("+"));
    let key = parts.collect::<Vec<_>>().join(",");
    let key = index.key.vector().map_or(key, |it| {
        let search: String = index.key.keys().map(|key| format!(",{}", show(key))).collect();
        format!("{}:{}:{}{search}", it.attribute, it.dimensions, it.distance.name())
    });
    let attributes = match &index.projected {
        Projected::KeysOnly => "keys".to_owned(),
        Projected::Include(names) => format!("keys,{}", names.join(",")),
        other => other.name().to_lowercase(),
    };
    let status = match index.is_ready {
        true => "ready".to_owned(),
        false => format!("backfilling {} %", index.backfill_percent),
    };
    format!("{}\t{kind}\t{key}\t{attributes}\t{status}\n", index.name)
}

pub(crate) fn ttl(args: &TtlArgs) -> Result<(), Failure> {
    finish(async {
        let table = open(&args.connection, &args.table).await?;
        if args.off || args.attribute.is_some() {
            return table.set_ttl(args.attribute.as_deref()).await.map_err(failed);
        }
        match table.ttl().await.map_err(failed)? {
            Some(attribute) => console::print(&(attribute + "\n")),
            None => console::note(&format!("table {} has no TTL", args.table)),
        }
        Ok(())
    })
}

pub(crate) fn tail(args: &TailArgs) -> Result<(), Failure> {
    finish(async {
        let (name, table) = (&args.table, open(&args.connection, &args.table).await?);
        if let Some(retention) = args.set_retention {
            return table.set_stream_retention(retention).await.map_err(failed);
        }
        if args.disable {
            return table.set_stream_view(None).await.map_err(failed);
        }
        if table.stream_view().await.map_err(failed)?.is_none() {
            if !args.enable {
                let message = format!("table {name} has no stream: add --enable to start one");
                return Err(Failure::new(Exit::Other, message));
            }
            table.set_stream_view(Some(StreamView::NewAndOldImages)).await.map_err(failed)?;
        }
        let start = if args.from_start { StreamStart::Oldest } else { StreamStart::Latest };
        let mut retries = Retries::on_throttle_or_outage();
        let mut follower = retries.run(async || table.follow(start).await).await?;
        console::note(&format!("following the stream of table {name}"));
        while let Some(record) = retries.run(async || follower.next().await).await? {
            match io::stdout().write_all(record_line(&record, args.written).as_bytes()) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written.map_err(of_file(Path::new("standard output")))?,
            }
        }
        console::note("the stream was disabled");
        Ok(())
    })
}

fn record_line(record: &StreamRecord, written: Notation) -> String {
    let event = record.event.name();
    let mut line = format!(r#"{{"event":"{event}","time_micros":{}"#, record.time_micros);
    let items =
        [("key", Some(&record.key)), ("old", record.old.as_ref()), ("new", record.new.as_ref())];
    for (name, item) in items {
        line.extend(item.map(|item| format!(r#","{name}":{}"#, written.line(item).trim_end())));
    }
    line + "}\n"
}
