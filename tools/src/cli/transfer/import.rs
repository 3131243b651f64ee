//! `import`: checks a source, creates the table if necessary, stores the items, and restores a new table's settings.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use encoding_rs::Encoding;
use forebay_core::admission::Capacity;
use forebay_core::ids::TableId;
use forebay_core::message::ErrorCode;
use forebay_core::plural::counted;
use forebay_core::table::{KeyAttribute, KeySchema, TableSettings};
use forebay_net::client::{Client, Table};
use forebay_server::archive::block_on;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use tokio::runtime::Runtime;

use super::definition::Definition;
use super::folder::Folder;
use super::source::Source;
use super::store::{Checkpoint, store};
use super::{capacity, csv, increment, key_attributes, on_nodes, settings, with_suffix};
use crate::cli::connection::Connection;
use crate::cli::data::{attribute, failed, runtime, show};

const EXAMPLES: &str = "Examples:
  forebay import users users-monday               a folder from `forebay export`, or DynamoDB's export to S3
  forebay import users users.csv --key name:S     creates the table if it does not exist
  forebay import orders orders.csv --types total:N,paid:BOOL
  forebay scan users --dynamodb | forebay import copies - --key name:S
  forebay import users s3://my-exports/users      a new table, loaded by all nodes from an allowed bucket

JSON can be lines or an array of items, plain or in DynamoDB JSON, the output of `aws dynamodb scan`, or a NoSQL
Workbench model. A CSV header must name the table's key; columns are text unless --types or the header (total:N)
gives a type. The format, Amazon Ion, gzip, zstd and the separator are detected.

A local input is checked first: an invalid or ambiguous line is reported, and nothing is stored. An imported item
replaces the item with its key; other items stay.
An incremental export's folder is applied to an existing table: its changes store and delete items.
To resume a killed import, repeat the command.";

/// Long, because a timeout leaves it unknown whose table exists, and such a table is never deleted.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Store items from an export, CSV or JSON
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The table
    table: String,
    /// An export's folder, a CSV, JSON or Ion file, s3://BUCKET/PREFIX, or - for standard input
    #[arg(value_name = "FOLDER|FILE|-")]
    from: PathBuf,
    /// The partition key, if the table must be created; types are S (text), N (number) and B (binary)
    #[arg(long, value_name = "NAME:TYPE", value_parser = attribute)]
    key: Option<KeyAttribute>,
    /// The sort key, if the table must be created
    #[arg(long, value_name = "NAME:TYPE", value_parser = attribute, requires = "key")]
    sort: Option<KeyAttribute>,
    /// The encoding of a file without a byte-order mark, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// Of several items with the same key, keep the last
    #[arg(long)]
    keep_last: bool,
    /// Give a new table only the key and capacity of the folder or model: no indexes, TTL, stream or tags
    #[arg(long)]
    no_settings: bool,
    #[command(flatten)]
    csv: csv::ReadOptions,
    #[command(flatten)]
    connection: Connection,
}

fn encoding(name: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or_else(|| "unknown encoding; windows-1252 and shift_jis are examples".to_owned())
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    if let Some(request) = on_nodes::request_for(&args.from) {
        if args.encoding.is_some() || args.keep_last || args.csv != csv::ReadOptions::default() {
            let message = "the nodes read a bucket by ImportTable's rules; download the files to use --encoding, \
                           --keep-last or the CSV options";
            return Err(Failure::new(Exit::Usage, message));
        }
        let key = args.key.clone().map(|key| KeySchema { partition: key, sort: args.sort.clone() });
        return block_on(on_nodes::import(
            &args.connection,
            &args.table,
            request,
            key,
            !args.no_settings,
        ));
    }
    let nothing_stored = |failure| with_outcome(failure, "nothing was stored");
    if args.from.is_dir() {
        let folder = Folder::find(&args.from).map_err(nothing_stored)?;
        let summary = folder.summary().map_err(nothing_stored)?;
        if summary.is_incremental() {
            if args.key.is_some()
                || args.keep_last
                || args.no_settings
                || args.encoding.is_some()
                || args.csv != csv::ReadOptions::default()
            {
                return Err(Failure::new(
                    Exit::Usage,
                    "an incremental export is applied to an existing table, and takes no options",
                ));
            }
            console::note(&format!(
                "applying the changes from {} to {}",
                summary.export_from_time, summary.export_to_time
            ));
            return increment::apply(&folder, &args.table, &args.connection);
        }
    }
    let source = Source::open(&args.from, &args.table, args.encoding, &args.csv);
    let source = source.map_err(nothing_stored)?;
    if !source.is_csv() && args.csv != csv::ReadOptions::default() {
        console::note("the input is JSON, so the CSV options have no effect");
    }
    let runtime = runtime()?;
    let (existing, own_settings) =
        runtime.block_on(async { find(&args.connection.connect().await?, args).await })?.unzip();
    let schema = schema(args, existing.as_ref(), &source)?;
    let exists = existing.is_some();

    let mut definition = match source.definition() {
        // An item can resemble a model. The check below knows the key, so it reports only a real model's errors.
        Err(_) if !source.is_folder() => None,
        definition => definition?,
    };
    if args.no_settings {
        definition =
            definition.map(|it| Definition::new(it.schema, it.capacity, TableSettings::default()));
    }
    let own_settings = own_settings.unwrap_or_default();
    let own_ttl = own_settings.features.ttl_attribute.as_deref();
    let ttl = own_ttl
        .or(definition.as_ref().and_then(|it| it.settings.features.ttl_attribute.as_deref()));

    let fingerprint = source.fingerprint()?;
    let checked = source.check(&schema, args.keep_last, ttl, &[]).map_err(nothing_stored)?;
    checked.notes.iter().for_each(|note| console::note(note));
    if own_ttl.is_some() && checked.expired > 0 {
        let (count, table) = (checked.expired, &args.table);
        console::note(&format!(
            "the TTL of table {table} will delete {}; to keep them, run \
             `forebay ttl {table} --off` and import again",
            counted(count, "expired item")
        ));
    }

    // A new connection, because the check can take hours.
    let client = runtime.block_on(args.connection.connect())?;
    if !exists {
        runtime.block_on(create(&client, args, &schema))?;
    }
    let table = runtime.block_on(client.table(&args.table)).map_err(failed)?;
    if table.description().schema != schema {
        let message = format!("table {} was created again with another key", args.table);
        return Err(nothing_stored(Failure::new(Exit::Other, message)));
    }
    let created = (!exists).then(|| table.description());
    let path = fs::canonicalize(&args.from).ok().filter(|_| !source.is_pipe());
    let path = path.map(|path| with_suffix(&path, &format!(".import-{}", args.table)));
    let mut checkpoint = Checkpoint::load(path, &table, fingerprint, !exists);
    if checkpoint.stored_items() > 0 {
        console::note(&format!("resuming after {}", counted(checkpoint.stored_items(), "item")));
    }
    if let Err(failure) = store(&runtime, &table, &source, &checked.spool, &mut checkpoint) {
        let outcome = match created {
            Some(created) if runtime.block_on(delete(&client, &args.table, created.id)) => {
                checkpoint.remove();
                format!("the new table {} was deleted again", args.table)
            }
            _ => format!(
                "stored at least {} in {}; repeat the command to store the rest",
                counted(checkpoint.stored_items(), "item"),
                args.table
            ),
        };
        return Err(with_outcome(failure, &outcome));
    }

    if checked.replaced > 0 {
        console::note(&format!(
            "{} replaced by a later one with their key",
            counted(checked.replaced, "item")
        ));
    }
    console::note(&format!(
        "{} stored in {}",
        counted(checked.spool.items() - checked.replaced, "item"),
        args.table
    ));
    let mut restored = Ok(());
    match definition {
        Some(mut definition) if checkpoint.made_table => {
            settings::fit(&mut definition, &args.table, &schema, checked.expired);
            restore_settings(&runtime, &table, &definition)?;
            // Last, so that the capacity throttles neither the import nor the backfills.
            restored = restore_capacity(args, &runtime, &table, &definition);
        }
        Some(definition) => {
            let (own, mut missing) =
                (settings::names(&own_settings), settings::names(&definition.settings));
            missing.retain(|name| !own.contains(name));
            settings::note(
                "the existing table keeps its own settings, without the export's",
                &missing,
            );
        }
        None => {}
    }
    checkpoint.remove();
    restored
}

fn restore_settings(
    runtime: &Runtime,
    table: &Table,
    definition: &Definition,
) -> Result<(), Failure> {
    let outcome = "all items are stored; repeat the command to restore the table's settings, or add --no-settings";
    runtime
        .block_on(settings::restore(table, &definition.settings))
        .map_err(|it| with_outcome(it, outcome))?;
    settings::note("restored the settings", &settings::names(&definition.settings));
    definition.omissions.iter().for_each(|it| console::note(&format!("not restored: {it}")));
    Ok(())
}

pub(super) fn with_outcome(failure: Failure, outcome: &str) -> Failure {
    Failure::new(failure.exit, format!("{}; {outcome}", failure.message))
}

/// The table's key and settings, if the table exists.
async fn find(client: &Client, args: &Args) -> Result<Option<(KeySchema, TableSettings)>, Failure> {
    match client.table(&args.table).await {
        Ok(table) => Ok(Some((table.description().schema.clone(), settings::of(&table).await?))),
        Err(error) if error.code() == Some(ErrorCode::UnknownTable) => Ok(None),
        Err(error) => Err(failed(error)),
    }
}

/// The key that the table has, or will get.
fn schema(
    args: &Args,
    existing: Option<&KeySchema>,
    source: &Source,
) -> Result<KeySchema, Failure> {
    let named = args.key.clone().map(|key| KeySchema { partition: key, sort: args.sort.clone() });
    let usage = |message: String| Failure::new(Exit::Usage, message);
    match (existing, named) {
        (Some(existing), Some(named)) if named != *existing => {
            Err(usage(format!("table {} has the key {}", args.table, key_names(existing))))
        }
        (Some(existing), _) => Ok(existing.clone()),
        (None, Some(named)) => Ok(named),
        (None, None) => source.definition()?.map(|it| it.schema).ok_or_else(|| {
            let table = &args.table;
            usage(format!(
                "there is no table {table}: name its key, such as --key id:S, to create it"
            ))
        }),
    }
}

fn key_names(schema: &KeySchema) -> String {
    key_attributes(schema).map(show).collect::<Vec<_>>().join(" and ")
}

async fn create(client: &Client, args: &Args, schema: &KeySchema) -> Result<(), Failure> {
    let client = client.with_request_timeout(CREATE_TIMEOUT);
    client.create_table(&args.table, schema.clone()).send().await.map_err(failed)?;
    console::note(&format!("created the table {} with the key {}", args.table, key_names(schema)));
    Ok(())
}

/// Deletes the table that this import created, unless another one has taken its name. Returns whether it did.
pub(super) async fn delete(client: &Client, name: &str, created: TableId) -> bool {
    client.describe_table(name).await.is_ok_and(|table| table.id == created)
        && client.delete_table(name).await.is_ok()
}

/// Gives the table that this import created the capacity of the exported one.
fn restore_capacity(
    args: &Args,
    runtime: &Runtime,
    table: &Table,
    definition: &Definition,
) -> Result<(), Failure> {
    let wanted = definition.capacity;
    if wanted == Capacity::Unmetered {
        return Ok(());
    }
    // A declared capacity must not become an operator's limit, which UpdateTable could not change.
    let restored = match definition.settings.declared_capacity == Some(wanted) {
        true => runtime.block_on(settings::enforce_declared(table)),
        false => capacity::of(&args.connection, &args.table, Some(wanted)).map(drop),
    };
    restored.map_err(|failure| {
        let message = format!(
            "all items are stored, but setting the capacity of table {} failed ({}). It was \
             {wanted}; to restore it, run `{}`",
            args.table,
            failure.message,
            capacity::by_hand(&args.connection, &args.table, wanted)
        );
        Failure::new(failure.exit, message)
    })?;
    console::note(&format!("restored the capacity of table {}: {wanted}", args.table));
    Ok(())
}
