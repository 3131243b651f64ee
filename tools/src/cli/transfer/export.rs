//! `export`: replays one moment of a table from the archive, or scans the table, and passes each encoded item to the
//! [`Output`].

use std::path::{Path, PathBuf};

use forebay_archive::Replay;
use forebay_core::admission::Capacity;
use forebay_core::calendar::utc;
use forebay_core::message::ErrorCode;
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_dynamodb::transfer::TransferRequest;
use forebay_net::client::availability::unix_seconds;
use forebay_net::client::{Resume, Table};
use forebay_server::archive::block_on;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::{of_archive, time};

use super::definition::Definition;
use super::file::FileTarget;
use super::folder::{Folder, Unfinished};
use super::output::{Format, Output, Target};
use super::{capacity, csv, on_nodes, settings};
use crate::cli::backup::moment::{Moment, reading_progress};
use crate::cli::connection::Connection;
use crate::cli::data::retry::Retries;
use crate::cli::data::{failed, finish};
use crate::cli::progress::Progress;

const EXAMPLES: &str = "Examples:
  forebay export users users-monday               a folder, as DynamoDB exports to S3; also has the key and settings
  forebay export users users.jsonl.gz             one item a line, in DynamoDB JSON
  forebay export users users.json                 one document, as `aws dynamodb scan` prints
  forebay export users users.csv                  CSV with types in the header, such as total:N
  forebay export users users.csv --spreadsheet    CSV to edit in a spreadsheet and import again
  forebay export users - | jq .Item               JSON lines on standard output
  forebay export users users.csv --time '1h ago'  an earlier moment; see also --backup
  forebay export users users.csv --scan           without an archive
  forebay export users s3://my-exports/users      written by all nodes to an allowed bucket

An export reads one moment from the archive: by default, the one with every write acknowledged so far.
`forebay import` reads all of these back unchanged. To resume a killed export, repeat the command.";

/// Write a whole table to a folder, CSV or JSON
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The table
    table: String,
    /// A new folder; a new .csv, .tsv, .json or .jsonl file, optionally with .gz; s3://BUCKET/PREFIX; or - for standard output
    #[arg(value_name = "FOLDER|FILE|-")]
    to: PathBuf,
    /// The format [default: by the file's extension]
    #[arg(long, ignore_case = true)]
    format: Option<Format>,
    #[command(flatten)]
    csv: csv::WriteOptions,
    /// Record a checkpoint for resuming after this much data; a folder then starts another data file
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    file_bytes: ByteSize,
    /// Read the live table instead of the archive; writes during the scan may be missing, also parts of a transaction
    #[arg(long, conflicts_with_all = ["time", "backup", "table_id", "cluster_id", "history", "archive"])]
    scan: bool,
    #[command(flatten)]
    moment: Moment,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let format = args.format.map_or_else(|| Format::of(&args.to, &args.table), Ok)?;
    let (is_stdout, name) = (args.to == Path::new("-"), args.to.display());
    let usage = |message: String| Err(Failure::new(Exit::Usage, message));
    if !format.is_csv() && (args.csv.no_types || args.csv.bom || args.csv.spreadsheet) {
        return usage("--no-types, --bom and --spreadsheet apply only to CSV and TSV".to_owned());
    }
    if let Some(request) = on_nodes::request_for(&args.to) {
        let Some((unix_millis, backup)) =
            args.moment.of_own_cluster().filter(|_| format == Format::Folder && !args.scan)
        else {
            return usage("the nodes write only folders, of their own cluster's tables: omit the file's extension, --format, \
                 --scan, --time latest, --archive, --cluster-id, --table-id and --history".to_owned());
        };
        let request = TransferRequest { unix_millis, backup, ..request };
        return block_on(on_nodes::export(&args.connection, &args.table, request));
    }
    let folder = Folder::new(args.to.clone());
    let target = match format {
        Format::Folder if is_stdout => return usage("a folder needs a name".to_owned()),
        Format::Folder if folder.is_finished() => {
            return usage(format!("{name} already holds an export: name a new folder"));
        }
        Format::Folder => Target::Folder(folder),
        _ if !is_stdout && args.to.exists() => {
            return usage(format!("{name} exists: name another file, or remove it"));
        }
        _ => Target::File(FileTarget { path: args.to.clone(), format, csv: args.csv }),
    };
    let Read { output, definition, span } = match args.scan {
        true => read_live(args, &target)?,
        false => block_on(read_moment(args, &target))?,
    };
    let (items, [start, end]) = (output.items(), &span);
    let when = match args.scan {
        false => format!("as of {start}"),
        true => format!("read from {start} to {end}, so writes during that time may be missing"),
    };
    output.finish(&definition, span)?;
    console::note(&format!(
        "{} of {} in {}; {when}",
        counted(items, "item"),
        args.table,
        if is_stdout { "standard output".to_owned() } else { name.to_string() }
    ));
    Ok(())
}

/// An export that has read all of its items.
struct Read<'a> {
    output: Output<'a>,
    definition: Definition,
    /// The first and the last moment of which something was read.
    span: [String; 2],
}

/// Scans the table, or what is left of it.
fn read_live<'a>(args: &Args, target: &'a Target) -> Result<Read<'a>, Failure> {
    let (output, started, schema, settings) = finish(async {
        let client = args.connection.connect().await?;
        let table = client.table(&args.table).await.map_err(failed)?;
        let (description, settings) = (table.description(), settings::of(&table).await?);
        let (name, created) = (table.name(), description.created_unix_millis);
        let state = target.unfinished()?.unwrap_or_else(|| Unfinished::new(name, created, None));
        if (&*state.table, state.created_unix_millis, &state.source) != (name, created, &None) {
            return Err(target.of_another_table());
        }
        let started = state.started_unix_seconds;
        let mut output = Output::begin(target, state, &description.schema, args.file_bytes.0)?;
        scan(&table, target, &mut output).await?;
        Ok((output, started, description.schema.clone(), settings))
    })?;
    let span = [started, unix_seconds()].map(utc);
    let capacity = match target {
        Target::Folder(_) => capacity_of(args),
        Target::File(_) => Capacity::Unmetered,
    };
    Ok(Read { output, definition: Definition::new(schema, capacity, settings), span })
}

/// How much of the table may be used, if this command may know.
fn capacity_of(args: &Args) -> Capacity {
    capacity::of(&args.connection, &args.table, None).unwrap_or_else(|failure| {
        console::note(&format!(
            "the export has all items, but not the table's capacity, which needs operator access: \
             {}",
            failure.message
        ));
        Capacity::Unmetered
    })
}

async fn scan(table: &Table, target: &Target, output: &mut Output<'_>) -> Result<(), Failure> {
    let (id, mut scan) = (table.description().id, table.scan());
    if let Some(key) = output.resume_key()? {
        scan = scan.resume(Resume::from_bytes(&key).map_err(|_| target.cannot_resume())?);
    }
    // The scan goes from hash to hash, which are spread evenly.
    let mut progress = Progress::new("exporting", u32::MAX.into());
    let mut retries = Retries::on_throttle_or_outage();
    loop {
        let page = retries.run(async || scan.clone().send_encoded().await).await?;
        // The client follows the name to a new table, whose keys have another order.
        if table.description().id != id {
            return Err(target.of_recreated_table(table.name()));
        }
        page.items.iter().try_for_each(|item| output.add(item))?;
        let Some(resume) = page.resume else { return Ok(()) };
        let first: [u8; 4] = resume.as_bytes()[..4].try_into().expect("it begins with a hash");
        progress.update(u32::from_be_bytes(first).into(), output.items());
        output.reached(resume.as_bytes())?;
        scan = scan.resume(resume);
    }
}

/// Finds the moment in the archive, or the one at which a killed export began, and opens its items.
async fn open_moment(
    Args { table, moment, connection, .. }: &Args,
    target: &Target,
) -> Result<(Unfinished, Definition, Replay), Failure> {
    let (access, catalog) = moment.open(connection).await?;
    let live = moment.live(&catalog, table).await?;
    // Without options, a deleted namesake or a backup must not pass for the table.
    if live.is_none() && !moment.is_given() {
        return Err(Failure::new(Exit::Usage, format!("there is no open table {table}")));
    }
    let state = match target.unfinished()? {
        Some(state) => state,
        None => {
            let found = moment.find(&access, &catalog, table).await?;
            let created_unix_millis = found.table.definition.record.created_unix_millis;
            let state = Unfinished::new(table, created_unix_millis, Some(found.source));
            Unfinished { selection: moment.selection(), ..state }
        }
    };
    let source = match &state.source {
        Some(source)
            if state.selection == moment.selection()
                && moment.may_mean(&catalog, table, source).await? =>
        {
            source
        }
        _ => return Err(target.of_another_table()),
    };
    // The archive gets a changed definition only after a while.
    let exported = match live.filter(|it| it.key == source.key && source.backup.is_none()) {
        Some(live) => live.definition,
        None if moment.is_given() => source.table(&catalog.archive).await?.definition,
        None => return Err(target.of_another_table()),
    };
    let capacity = exported.record.capacity.unwrap_or_default();
    let definition = Definition::new(exported.record.schema, capacity, exported.settings);
    let replay = source.replay(&catalog.archive, reading_progress()).await?;
    Ok((state, definition, replay))
}

/// Adds the advice to scan to a failure of the archive, if a scan can find the table.
async fn advise_scan(args: &Args, mut failure: Failure) -> Failure {
    let Ok(client) = args.connection.connect().await else { return failure };
    match client.table(&args.table).await {
        Ok(_) => {
            failure.message = format!(
                "cannot export the present state of {} from the archive: {}. Add --scan to read the live table \
                 instead, which can miss writes that are made meanwhile, also parts of a transaction",
                args.table, failure.message
            );
            failure
        }
        Err(error) if error.code() == Some(ErrorCode::UnknownTable) => failed(error),
        Err(_) => failure,
    }
}

/// Reads one moment of the table, or what is left of it, from the archive.
async fn read_moment<'a>(args: &Args, target: &'a Target) -> Result<Read<'a>, Failure> {
    let (state, definition, replay) = match open_moment(args, target).await {
        // A scan could not resume this export either.
        Err(failure) if !args.moment.is_given() && target.unfinished()?.is_none() => {
            return Err(advise_scan(args, failure).await);
        }
        opened => opened?,
    };
    let span = [state.source.as_ref().expect("it is of a moment").time_micros; 2].map(time);
    let mut output = Output::begin(target, state, &definition.schema, args.file_bytes.0)?;
    let mut progress = Progress::new("exporting", replay.totals().items);
    let mut items = replay.items(output.resume_key()?.as_deref()).await.map_err(of_archive)?;
    while let Some(batch) = items.next_batch().await.map_err(of_archive)? {
        for (key, item) in batch.iter() {
            output.add(item)?;
            output.reached(key)?;
        }
        progress.update(output.items(), output.items());
    }
    Ok(Read { output, definition, span })
}
