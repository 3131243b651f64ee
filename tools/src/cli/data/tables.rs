//! `tables`: lists, creates, describes and deletes tables.

use std::path::PathBuf;
use std::time::Duration;

use forebay_core::admission::Quota;
use forebay_core::calendar::utc;
use forebay_core::size::ByteSize;
use forebay_core::table::{DeletedBase, KeyAttribute, KeySchema, KeyType, TableDescription};
use forebay_core::transaction::HOME_TABLE;
use forebay_net::client::{Client, ClientError};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{failed, finish};
use crate::cli::admin::standalone_partitions;
use crate::cli::connection::Connection;
use crate::cli::transfer::declared;

/// Tables that are counted at once, and how long each of their partitions may take.
const COUNTED_AT_ONCE: usize = 32;
const COUNT_TIMEOUT: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "Examples:
  forebay tables                                        list the tables with their items and bytes
  forebay tables create users --key name:S
  forebay tables create visits --key user:S --sort day:N
  forebay tables create --from template.yaml            with indexes, streams, TTL and items
  forebay tables describe visits
  forebay tables delete visits --yes                    delete the table and all its items";

/// List, create, describe and delete tables
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List only the names of all tables
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create a table
    #[command(after_help = EXAMPLES)]
    Create {
        /// The name: 3 to 255 letters, digits, underscores, hyphens and periods
        #[arg(required_unless_present = "from")]
        name: Option<String>,
        /// The partition key attribute; types are S (text), N (number) and B (binary)
        #[arg(long, value_name = "NAME:TYPE", value_parser = attribute, required_unless_present = "from")]
        key: Option<KeyAttribute>,
        /// The sort key attribute, which orders the items of one partition key
        #[arg(long, value_name = "NAME:TYPE", value_parser = attribute)]
        sort: Option<KeyAttribute>,
        /// The initial number of partitions [default: one for each shard of a node]
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        partitions: u32,
        /// Create the tables of a CloudFormation or SAM template, a create-table file, a Workbench model, or a
        /// directory of those, with the items of files such as TABLE.csv beside them
        #[arg(long, value_name = "PATH", conflicts_with_all = ["name", "key", "sort", "partitions"])]
        from: Vec<PathBuf>,
        /// The value of a template's parameter, or of a name such as AWS::StackName
        #[arg(long, value_name = "NAME=VALUE", value_parser = declared::parameter, requires = "from")]
        parameter: Vec<(String, String)>,
    },
    /// Show a table's key, status, partition count, creation time and quota
    Describe {
        /// The table
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a table and all its items
    Delete {
        /// The table
        name: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) fn attribute(text: &str) -> Result<KeyAttribute, String> {
    let found = text.rsplit_once(':').and_then(|(name, letter)| {
        let key_type = KeyType::from_name(&letter.to_ascii_uppercase())?;
        (!name.is_empty()).then(|| KeyAttribute::new(name, key_type))
    });
    found.ok_or_else(|| {
        "write NAME:TYPE with one of the types S, N and B, such as user:S".to_owned()
    })
}

/// As it is named on the command line.
pub(crate) fn show(attribute: &KeyAttribute) -> String {
    format!("{}:{}", attribute.name, attribute.key_type.name())
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if let Some(Command::Delete { name, yes: false }) = &args.command {
        let effect = match name.as_str() {
            HOME_TABLE => "reject transactions for over ten minutes (`admin recover` does not)",
            _ => "all its items",
        };
        let message = format!("this would delete table {name} and {effect}: add --yes to confirm");
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    if let Some(Command::Create { name: None, from, parameter, .. }) = &args.command {
        return declared::create(&args.connection, from, parameter);
    }
    finish(async {
        let client = args.connection.connect().await?;
        match &args.command {
            None => list_with_totals(&client, args.json).await?,
            Some(Command::List { json: false }) if !args.json => {
                let names = client.list_tables().await.map_err(failed)?;
                console::print(&names.into_iter().map(|name| name + "\n").collect::<String>());
            }
            Some(Command::List { .. }) => {
                let names = client.list_tables().await.map_err(failed)?;
                console::print_json(&Value::from_iter(
                    names.iter().map(|it| json!({ "name": it })),
                ));
            }
            Some(Command::Create { name, key, sort, partitions, .. }) => {
                let (name, key) = name.as_ref().zip(key.as_ref()).expect("clap requires them");
                let schema = KeySchema { partition: key.clone(), sort: sort.clone() };
                let create = client.create_table(name, schema).partitions(*partitions);
                create.send().await.map_err(failed)?;
            }
            Some(Command::Describe { name, json }) => {
                let table = client.describe_table(name).await.map_err(failed)?;
                let split = split_partitions(&args.connection, name).unwrap_or(0);
                let quota = client.quota(name).await.map_err(failed)?;
                describe(
                    name,
                    &table,
                    table.partitions.len().max(split),
                    quota,
                    *json || args.json,
                );
            }
            Some(Command::Delete { name, .. }) => {
                let id = client.describe_table(name).await.map(|it| it.id.0);
                client.delete_table(name).await.map_err(failed)?;
                if let Ok(stream) = id.map(DeletedBase::stream_table_name)
                    && client.describe_table(&stream).await.is_ok()
                {
                    console::print(&format!(
                        "The table's stream stays readable until its records have expired. To free its space now, \
                         run `forebay tables delete {stream} --yes`.\n"
                    ));
                }
                if name == HOME_TABLE {
                    console::print(
                        "The cluster is replacing the table, and rejects the transactions that need it for at least \
                         ten minutes.\n`forebay tables describe` with its name shows what it waits for.\n",
                    );
                }
            }
        }
        Ok(())
    })
}

/// Lists the tables with their items and bytes. One that cannot be read is listed without them.
async fn list_with_totals(client: &Client, json: bool) -> Result<(), Failure> {
    let names = client.list_tables().await.map_err(failed)?;
    let count = async |name: &String| -> Result<_, ClientError> {
        client.table(name).await?.with_request_timeout(COUNT_TIMEOUT).totals().await
    };
    let totals: Vec<_> = stream::iter(&names).map(&count).buffered(COUNTED_AT_ONCE).collect().await;
    let rows = || names.iter().zip(totals.iter().map(|it| it.as_ref().ok()));
    let objects = rows().map(|(name, it)| json!({ "name": name, "items": it.map(|it| it.0), "bytes": it.map(|it| it.1) }));
    console::print_listing(json, &Value::from_iter(objects), || {
        let Some(width) = names.iter().map(|it| it.len().max("name".len())).max() else {
            return String::new();
        };
        let line = |name: &str, items: &str, bytes: &str| {
            format!("{name:width$}  {items:>13}  {bytes:>10}\n")
        };
        let lines = rows().map(|(name, totals)| match totals {
            Some((items, bytes)) => line(name, &items.to_string(), &ByteSize(*bytes).to_string()),
            None => line(name, "?", "?"),
        });
        line("name", "items", "bytes") + &String::from_iter(lines)
    });
    if let Some((name, error)) =
        names.iter().zip(&totals).find_map(|(name, it)| Some((name, it.as_ref().err()?)))
    {
        console::note(&format!("table {name} was not counted: {error}"));
    }
    Ok(())
}

fn describe(
    name: &str,
    table: &TableDescription,
    partitions: usize,
    quota: Option<Quota>,
    json: bool,
) {
    let (key, sort) = (show(&table.schema.partition), table.schema.sort.as_ref().map(show));
    let (status, created) = (table.status.name(), utc(table.created_unix_millis / 1000));
    if json {
        return console::print_json(&json!({
            "name": name, "key": key, "sort_key": sort, "status": status, "partitions": partitions, "created": created,
            "quota": quota,
        }));
    }
    console::print(&format!(
        "key         {key}\nsort key    {}\nstatus      {status}\npartitions  {partitions}\ncreated     {created}\n",
        sort.as_deref().unwrap_or("-"),
    ));
    quota.into_iter().for_each(|it| console::print(&format!("quota       {it}\n")));
}

/// See [`standalone_partitions`]. With TLS, this needs the operator's certificate.
fn split_partitions(connection: &Connection, table: &str) -> Option<usize> {
    connection.use_operator_certificate().ok()?;
    standalone_partitions(connection.nodes().next()?, table)
}
