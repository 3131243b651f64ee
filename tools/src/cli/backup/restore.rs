//! `restore`: loads a table's past state from the archive into a new table.

use std::cell::RefCell;

use forebay_archive::Definition;
use forebay_core::plural::counted;
use forebay_core::table::validate_table_name;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_server::archive::block_on;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::restore::{
    Delegated, Job, Occupant, Reader, Step, complete, create_closed, delegate, withdraw,
};
use forebay_services::backup::{SystemClient, time};

use super::moment::{Moment, reading_progress};
use crate::cli::connection::Connection;
use crate::cli::progress::Progress;

const EXAMPLES: &str = "Examples:
  forebay restore orders --to orders-2                     with every write acknowledged so far
  forebay restore orders --to orders-2 --time '10m ago'
  forebay restore orders --to orders-2 --backup monday
  forebay restore orders --to orders --archive s3://bucket/prefix    from another cluster
  forebay restore --all --archive s3://bucket/prefix       every table of a lost cluster, at one time
  forebay restore --all --run daily --prefix old-          every table of a backup plan's last run

The new table is closed to clients until it is complete and verified. To resume a killed restore, repeat the command.";

/// Restore a table's past state, or a backup, into a new table
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The archived table; it may have been deleted
    #[arg(required_unless_present = "all")]
    table: Option<String>,
    /// The new table's name
    #[arg(long, value_name = "NEW", required_unless_present = "all", value_parser = |name: &str| validate_table_name(name).map(|()| name.to_owned()))]
    to: Option<String>,
    /// Restore every table of a lost cluster, or with --run of that run, under its own name and to one time
    #[arg(long, conflicts_with_all = ["table", "to", "backup", "table_id"])]
    all: bool,
    /// With --all, leave this table out; may be repeated
    #[arg(long, value_name = "TABLE", conflicts_with = "table")]
    skip: Vec<String>,
    /// With --all and --run, put this before each table's name, and restore no access keys
    #[arg(long, value_name = "TEXT", requires = "run", conflicts_with = "table")]
    prefix: Option<String>,
    /// With --all, leave out the access keys and the rights of certificates
    #[arg(long, conflicts_with = "table")]
    skip_keys: bool,
    /// Load the items in this process, which only reads the archive, even if the nodes could
    #[arg(long)]
    here: bool,
    #[command(flatten)]
    moment: Moment,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) fn run(
    Args { table, to, skip, prefix, skip_keys, here, moment, connection, .. }: &Args,
) -> Result<(), Failure> {
    // After a recovery, the archive can hold two conflicting histories, and the operator picks one with `--history`.
    // The nodes do not know that choice, so this process must then run the restore itself.
    let here = &(*here || moment.history.choice().is_some());
    match table.as_ref().zip(to.as_ref()) {
        Some((table, to)) => block_on(restore(table, to, *here, moment, connection)),
        None => block_on(super::restore_all::run(
            skip,
            prefix.as_deref().unwrap_or_default(),
            *skip_keys,
            *here,
            moment,
            connection,
        )),
    }
}

async fn restore(
    table: &str,
    to: &str,
    is_here: bool,
    moment: &Moment,
    connection: &Connection,
) -> Result<(), Failure> {
    let cluster = connection.connect_as_operator().await?;
    let (access, catalog) = moment.open(connection).await?;
    let (source, found) = match unfinished_job(&cluster, to).await? {
        Some(Job { source, loaded, failure, .. }) => {
            if !moment.may_mean(&catalog, table, &source).await? {
                let message = format!(
                    "table {to} is an unfinished restore of {source}; resume it with `forebay restore {} --to {to}`, \
                     or delete it with `forebay tables delete {to} --yes`",
                    source.name
                );
                return Err(Failure::new(Exit::Usage, message));
            }
            let failure = failure.map(|why| format!("; it had failed: {why}")).unwrap_or_default();
            let after = Some(loaded.items)
                .filter(|it| *it > 0)
                .map(|it| format!(" after {}", counted(it, "item")));
            console::note(&format!(
                "resuming the restore of {source}{}{failure}",
                after.unwrap_or_default()
            ));
            // Print a note if the source table has a TTL setting. Take the setting from the live source table if
            // possible, because the archived definition may be older.
            let live = catalog
                .live(table)
                .await?
                .filter(|it| it.key == source.key && source.backup.is_none());
            if let Some(table) = live.or(source.table(&catalog.archive).await.ok()) {
                note_ttl(&table.definition, to);
            }
            (source, None)
        }
        None => {
            let found = moment.find(&access, &catalog, table).await?;
            console::note(&format!("restoring {} to {to}", found.source));
            note_ttl(&found.table.definition, to);
            (found.source.clone(), Some(found))
        }
    };
    let verdict = match source.is_unmarked(&catalog.archive).await? {
        true => "; they equal the backup, which is not proved complete",
        false => " and verified",
    };
    let advise = |mut error: BackupError| {
        // `TableInUse` means that another process has taken over the restore, and may have completed it. So do not add
        // the advice to resume the restore.
        if error.fault == BackupFault::TableInUse {
            return error;
        }
        error.message += &format!(
            "; the restore of {to} is not complete. Repeat the command to resume it, or run `forebay tables delete \
             {to} --yes`"
        );
        error
    };
    let mut progress = None;
    let show = move |permille| {
        let new = || {
            console::note("the nodes restore the table, and continue if this command ends");
            Progress::new("restoring", 1000)
        };
        progress.get_or_insert_with(new).update(permille, 0);
    };
    let delegated = match (is_here, &found) {
        (false, found) => {
            delegate(&cluster, &access, to, (&source, found.as_ref()), show, console::note).await
        }
        (true, None) => withdraw(&cluster, to, &source).await.map(|()| Delegated::Declined),
        (true, Some(_)) => Ok(Delegated::Declined),
    };
    if let Delegated::Restored(items) = delegated.map_err(advise)? {
        let items = items.map_or("all".to_owned(), |it| it.to_string());
        console::note(&format!("{} of {source} restored to {to}{verdict}", counted(items, "item")));
        return Ok(());
    }
    // Open the archive's reader before creating the table. If the archive lacks an object, the restore then fails at
    // this point, and leaves no table behind.
    let reader = Reader::open(&access, source.clone(), reading_progress()).await?;
    let totals = reader.totals;
    if let Some(mut found) = found {
        found.estimated_bytes = totals.bytes;
        create_closed(&cluster, found, to, false).await?;
    }
    let progress = RefCell::new((Step::Loading, Progress::new("loading", totals.items)));
    let show = |step, items| {
        let mut progress = progress.borrow_mut();
        if progress.0 != step {
            *progress = (step, Progress::new("verifying", totals.items));
        }
        progress.1.update(items, items);
    };
    let completed = complete(&cluster, to, &source, async { Ok(reader) }, show).await;
    drop(progress);
    completed.map_err(advise)?;
    console::note(&format!(
        "{} of {source} restored to {to}{verdict}",
        counted(totals.items, "item")
    ));
    Ok(())
}

/// The job of the unfinished restore into table `name`. None if no table has that name. Any other table with that name
/// is an error.
async fn unfinished_job(cluster: &SystemClient, name: &str) -> Result<Option<Job>, Failure> {
    let origin = match cluster.occupant(name).await? {
        Occupant::None => return Ok(None),
        Occupant::Unfinished(job) if job.source.name.is_empty() => {
            " (an unfinished import)".to_owned()
        }
        Occupant::Unfinished(job) => return Ok(Some(job)),
        Occupant::Restored(it) if it.is_import() => " (an import)".to_owned(),
        Occupant::Restored(it) => format!(
            " (a complete restore of {} at {})",
            it.source_table,
            time(it.unix_millis * 1000)
        ),
        Occupant::Other => String::new(),
    };
    Err(Failure::new(Exit::Usage, format!("table {name} exists{origin}; choose another name")))
}

/// If the restored table's source has a TTL setting, prints how to enable the same TTL on the new table `to`.
pub(super) fn note_ttl(source: &Definition, to: &str) {
    if let Some(attribute) = &source.settings.features.ttl_attribute {
        console::note(&format!(
            "TTL is off in {to}, so that no restored item expires; after the restore, turn it on with \
             `forebay ttl {to} '{}'`",
            attribute.replace('\'', r"'\''")
        ));
    }
}
