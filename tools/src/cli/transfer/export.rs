//! `export`: replays one moment of a table from the archive, or scans the table, into a folder. For any other format
//! the folder is temporary, and is then converted.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forebay_archive::Replay;
use forebay_core::admission::Capacity;
use forebay_core::calendar::utc;
use forebay_core::item::{Item, ItemRef};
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
use forebay_services::formats::export::Summary;

use super::definition::Definition;
use super::folder::{DataWriter, Folder, Unfinished};
use super::output::{Conversion, Format};
use super::{capacity, csv, on_nodes, settings, with_suffix};
use crate::cli::backup::moment::{Moment, reading_progress};
use crate::cli::connection::Connection;
use crate::cli::data::json::{self, Form};
use crate::cli::data::retry::Retries;
use crate::cli::data::{failed, finish, of_file};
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
    /// Folder: start another data file after this much JSON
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
    let summary = match format {
        Format::Folder if is_stdout => return usage("a folder needs a name".to_owned()),
        Format::Folder if folder.is_finished() => {
            return usage(format!("{name} already holds an export: name a new folder"));
        }
        Format::Folder => export_folder(args, &folder, true)?,
        _ if is_stdout => {
            let directory = tempfile::tempdir().map_err(of_file(&std::env::temp_dir()))?;
            export_file(args, format, directory.path())?
        }
        _ if args.to.exists() => {
            return usage(format!("{name} exists: name another file, or remove it"));
        }
        _ => export_file(args, format, &with_suffix(&args.to, ".unfinished"))?,
    };
    let Summary { start_time, end_time, .. } = &summary;
    let when = match args.scan {
        false => format!("as of {start_time}"),
        true => format!(
            "read from {start_time} to {end_time}, so writes during that time may be missing"
        ),
    };
    console::note(&format!(
        "{} of {} in {}; {when}",
        counted(summary.item_count, "item"),
        args.table,
        if is_stdout { "standard output".to_owned() } else { name.to_string() }
    ));
    Ok(())
}

fn export_folder(args: &Args, folder: &Folder, with_capacity: bool) -> Result<Summary, Failure> {
    if !args.scan {
        return block_on(export_moment(args, folder));
    }
    let (state, schema, settings) = finish(async {
        let client = args.connection.connect().await?;
        let table = client.table(&args.table).await.map_err(failed)?;
        let settings = settings::of(&table).await?;
        let state = read(&table, folder, args.file_bytes.0).await?;
        Ok((state, table.description().schema.clone(), settings))
    })?;
    let span = [state.started_unix_seconds, unix_seconds()].map(utc);
    let capacity = if with_capacity { capacity_of(args) } else { Capacity::Unmetered };
    folder.finish(&state, &Definition::new(schema, capacity, settings), span)
}

fn export_file(args: &Args, format: Format, temporary: &Path) -> Result<Summary, Failure> {
    let folder = Folder::new(temporary.to_owned());
    // An earlier command has ended during the conversion. Its folder names no cluster, backup or time.
    if folder.is_finished() {
        if !folder.summary()?.is_of(&args.table) {
            let message = format!("{} holds another table: remove it", temporary.display());
            return Err(Failure::new(Exit::Usage, message));
        }
        fs::remove_dir_all(temporary).map_err(of_file(temporary))?;
    }
    let summary = export_folder(args, &folder, false)?;
    let lossy = Conversion::new(&folder, format, &args.csv)?.write_to(&args.to)?;
    let omitted = folder.table()?.map(|it| settings::names(&it.settings)).unwrap_or_default();
    settings::note("a file has only the items; an export to a folder also keeps", &omitted);
    if !lossy.is_empty() {
        console::note(&format!(
            "CSV without types does not import back unchanged (attributes: {}); omit --no-types to keep every value",
            lossy.join(", ")
        ));
    }
    fs::remove_dir_all(temporary).map(|()| summary).map_err(of_file(temporary))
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

/// Reads the table, or what is left of it, into the folder.
async fn read(table: &Table, folder: &Folder, file_bytes: u64) -> Result<Unfinished, Failure> {
    let description = table.description();
    let state = match folder.unfinished()? {
        None => Unfinished {
            table: table.name().to_owned(),
            created_unix_millis: description.created_unix_millis,
            started_unix_seconds: unix_seconds(),
            resume: None,
            files: Vec::new(),
            source: None,
        },
        Some(state)
            if (&*state.table, state.created_unix_millis, &state.source)
                != (table.name(), description.created_unix_millis, &None) =>
        {
            return Err(of_another_table(folder));
        }
        Some(state) => state,
    };
    let mut output = Output::begin(folder, state, file_bytes)?;
    let mut scan = table.scan();
    if let Some(key) = output.resume_key()? {
        scan = scan.resume(Resume::from_bytes(&key).map_err(|_| cannot_resume(folder))?);
    }
    // The scan goes from hash to hash, which are spread evenly.
    let mut progress = Progress::new("exporting", u32::MAX.into());
    let (mut pages, mut retries) = (scan.pages(), Retries::on_throttle_or_outage());
    loop {
        let page = retries.run(async || pages.next().await).await?;
        // The client follows the name to a new table, whose keys have another order.
        if table.description().id != description.id {
            let (name, path) = (table.name(), folder.path().display());
            let message = format!("table {name} was deleted and created again: remove {path}");
            return Err(Failure::new(Exit::Other, message));
        }
        let Some(page) = page else { return output.end() };
        page.items.iter().try_for_each(|item| output.add(item))?;
        if let Some(resume) = &page.resume {
            let first: [u8; 4] = resume.as_bytes()[..4].try_into().expect("it begins with a hash");
            progress.update(u32::from_be_bytes(first).into(), output.items);
            output.reached(resume.as_bytes())?;
        }
    }
}

/// Finds the moment in the archive, or the one at which a killed export began, and opens its items.
async fn open_moment(
    Args { table, moment, connection, .. }: &Args,
    folder: &Folder,
) -> Result<(Unfinished, Definition, Replay), Failure> {
    let (access, catalog) = moment.open(connection).await?;
    let live = moment.live(&catalog, table).await?;
    // Without options, a deleted namesake or a backup must not pass for the table.
    if live.is_none() && !moment.is_given() {
        return Err(Failure::new(Exit::Usage, format!("there is no open table {table}")));
    }
    let state = match folder.unfinished()? {
        Some(state) => state,
        None => {
            let found = moment.find(&access, &catalog, table).await?;
            Unfinished {
                table: table.clone(),
                created_unix_millis: found.table.definition.record.created_unix_millis,
                started_unix_seconds: unix_seconds(),
                resume: None,
                files: Vec::new(),
                source: Some(found.source),
            }
        }
    };
    let source = match &state.source {
        Some(source) if moment.may_mean(&catalog, table, source).await? => source,
        _ => return Err(of_another_table(folder)),
    };
    // The archive gets a changed definition only after a while.
    let exported = match live.filter(|it| it.key == source.key && source.backup.is_none()) {
        Some(live) => live.definition,
        None if moment.is_given() => source.table(&catalog.archive).await?.definition,
        None => return Err(of_another_table(folder)),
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

/// Reads one moment of the table, or what is left of it, from the archive into the folder.
async fn export_moment(args: &Args, folder: &Folder) -> Result<Summary, Failure> {
    let (state, definition, replay) = match open_moment(args, folder).await {
        Err(failure) if !args.moment.is_given() => return Err(advise_scan(args, failure).await),
        opened => opened?,
    };
    let span = [state.source.as_ref().expect("it is of a moment").time_micros; 2].map(time);
    let mut output = Output::begin(folder, state, args.file_bytes.0)?;
    let mut progress = Progress::new("exporting", replay.totals().items);
    let mut items = replay.items(output.resume_key()?.as_deref()).await.map_err(of_archive)?;
    while let Some(batch) = items.next_batch().await.map_err(of_archive)? {
        for (key, item) in batch.iter() {
            let invalid =
                |error| Failure::new(Exit::Damage, format!("an archived item is invalid: {error}"));
            output.add(&Item::from(ItemRef::validate(item).map_err(invalid)?))?;
            output.reached(key)?;
        }
        progress.update(output.items, output.items);
    }
    folder.finish(&output.end()?, &definition, span)
}

/// Writes items to a folder's data files, and records after each file where a killed export resumes.
struct Output<'a> {
    folder: &'a Folder,
    state: Unfinished,
    file: Option<DataWriter>,
    file_bytes: u64,
    items: u64,
}

impl<'a> Output<'a> {
    fn begin(
        folder: &'a Folder,
        state: Unfinished,
        file_bytes: u64,
    ) -> Result<Output<'a>, Failure> {
        folder.remember(&state)?;
        let items = state.files.iter().map(|file| file.item_count).sum();
        if items > 0 {
            console::note(&format!("resuming after {}", counted(items, "item")));
        }
        Ok(Output { folder, state, file: None, file_bytes, items })
    }

    fn resume_key(&self) -> Result<Option<Vec<u8>>, Failure> {
        let decode = |text| BASE64_STANDARD.decode(text).map_err(|_| cannot_resume(self.folder));
        self.state.resume.as_ref().map(decode).transpose()
    }

    fn file(&mut self) -> Result<&mut DataWriter, Failure> {
        match &mut self.file {
            Some(file) => Ok(file),
            none => Ok(none.insert(DataWriter::create(self.folder, self.state.files.len())?)),
        }
    }

    fn add(&mut self, item: &Item) -> Result<(), Failure> {
        self.items += 1;
        self.file()?.add(&json::write(Form::DynamoDb, item))
    }

    /// All items up to this key are added. Ends the data file if it is full.
    fn reached(&mut self, key: &[u8]) -> Result<(), Failure> {
        let Some(full) = self.file.take_if(|file| file.json_bytes() >= self.file_bytes) else {
            return Ok(());
        };
        self.state.files.push(full.finish()?);
        self.state.resume = Some(BASE64_STANDARD.encode(key));
        self.folder.remember(&self.state)
    }

    fn end(mut self) -> Result<Unfinished, Failure> {
        // An empty table has one empty file.
        if self.state.files.is_empty() {
            self.file()?;
        }
        self.state.files.extend(self.file.map(DataWriter::finish).transpose()?);
        Ok(self.state)
    }
}

fn of_another_table(folder: &Folder) -> Failure {
    let path = folder.path().display();
    let message = format!(
        "{path} holds an unfinished export of another table or time: remove it, or name a new folder"
    );
    Failure::new(Exit::Usage, message)
}

fn cannot_resume(folder: &Folder) -> Failure {
    Failure::new(Exit::Damage, format!("{} cannot be resumed: remove it", folder.path().display()))
}
