//! `backup`, `restore` and `rollback`.
//!
//! `backup` sends the same calls as the DynamoDB API, so the nodes do the work and the command needs no access to the
//! archive. With `--archive` it serves the calls itself. `restore` finds its source in the archive, and leaves a
//! large one to the nodes.

mod access_keys;
pub(crate) mod moment;
mod plans;
pub(crate) mod restore;
mod restore_all;
pub(crate) mod rollback;

use std::time::{Duration, Instant};

use forebay_core::item::ItemRef;
use forebay_core::plural::counted;
use forebay_core::size::{ByteSize, duration};
use forebay_core::table::{TableRecord, validate_table_name};
use forebay_dynamodb::backup::{BackupAction, BackupCall, BackupDefect, BackupInfo, BackupReply};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::archive::{access, block_on};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::{Catalog, SystemClient, UNMARKED, time};

use crate::cli::connection::Connection;
use crate::common::ArchiveArgs;

const PAGE_BACKUPS: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a call waits before it looks for the cause.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const WAITING_LINE_INTERVAL: Duration = Duration::from_secs(15);

const EXAMPLES: &str = "Examples:
  forebay backup plan put daily --tables '*' --every 1d --keep 30d
  forebay backup runs
  forebay backup create orders monday
  forebay backup list
  forebay backup list --archive s3://bucket/prefix    without a cluster
  forebay backup delete orders monday --yes
  forebay restore orders --backup monday --to orders-2";

/// Schedule, create, list and delete backups
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    connection: Connection,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Back up a table as it is now, and print the backup's id
    Create {
        /// The table
        table: String,
        /// The backup's name: 3 to 255 letters, digits, underscores, hyphens and periods
        #[arg(value_parser = backup_name)]
        name: String,
        /// End as soon as the backup is restorable; the nodes then copy its items
        #[arg(long)]
        no_wait: bool,
    },
    /// List backups, oldest first
    List {
        /// Only this table's
        table: Option<String>,
        #[command(flatten)]
        archive: ArchiveArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Have the cluster back up tables by itself, on a schedule
    #[command(subcommand)]
    Plan(plans::Command),
    /// List the runs of backup plans, oldest first
    Runs {
        /// Only this plan's
        plan: Option<String>,
        #[command(flatten)]
        archive: ArchiveArgs,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a backup, or a run of a backup plan
    Delete {
        /// The table that was backed up
        #[arg(required_unless_present = "run")]
        table: Option<String>,
        /// The backup's name or id
        #[arg(required_unless_present = "run")]
        backup: Option<String>,
        /// Delete this run instead, and the backups that no other run needs
        #[arg(long, value_name = "ID", conflicts_with = "table")]
        run: Option<String>,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        archive: ArchiveArgs,
    },
}

fn backup_name(name: &str) -> Result<String, &'static str> {
    let rule = "a name has 3 to 255 letters, digits, underscores, hyphens and periods";
    validate_table_name(name).map(|()| name.to_owned()).map_err(|_| rule)
}

/// Who serves the calls.
enum Server {
    Nodes(SystemClient),
    Here(Box<Catalog>),
}

impl Server {
    async fn new(
        connection: &Connection,
        archive: Option<&ArchiveArgs>,
    ) -> Result<Server, Failure> {
        Ok(match archive.and_then(ArchiveArgs::settings).zip(archive) {
            Some((settings, archive)) => Server::Here(Box::new(Catalog {
                archive: access(settings, archive.keys()?).open()?,
                own: None,
                only: None,
            })),
            None => Server::Nodes(connection.connect_as_operator().await?),
        })
    }

    async fn call(&self, table: &str, action: BackupAction) -> Result<Vec<BackupInfo>, Failure> {
        Ok(self.reply(table, action).await?.backups)
    }

    async fn reply(&self, table: &str, action: BackupAction) -> Result<BackupReply, Failure> {
        let call = BackupCall::of_operator(table, action);
        let reply = match self {
            Server::Here(catalog) => catalog.serve(call).await,
            Server::Nodes(cluster) => {
                let command = AdminCommand::Backup(Box::new(call));
                let answer = tokio::select! {
                    answer = ask_leader(cluster, &command) => answer?,
                    failure = explain_silence(cluster) => return Err(failure),
                };
                match answer {
                    AdminAnswer::Backup(result) => result,
                    _ => return Err(unexpected()),
                }
            }
        };
        Ok(reply?)
    }

    async fn call_for_one(&self, table: &str, action: BackupAction) -> Result<BackupInfo, Failure> {
        self.call(table, action).await?.pop().ok_or_else(unexpected)
    }

    /// All backups of a table, or of all tables if its name is empty.
    async fn list(&self, table: &str) -> Result<Vec<BackupInfo>, Failure> {
        let mut backups: Vec<BackupInfo> = Vec::new();
        loop {
            let after = backups.last().map(|last| last.id.clone()).unwrap_or_default();
            let page = self
                .call(
                    table,
                    BackupAction::List {
                        prefix: String::new(),
                        after,
                        created: 0..u64::MAX,
                        limit: PAGE_BACKUPS,
                    },
                )
                .await?;
            let is_last = page.len() < PAGE_BACKUPS;
            backups.extend(page);
            if is_last {
                return Ok(backups);
            }
        }
    }
}

/// Prints what keeps the nodes from responding. It ends only if none of them can open the archive.
async fn explain_silence(cluster: &SystemClient) -> Failure {
    let mut is_noted = false;
    loop {
        tokio::time::sleep(SILENCE_MAX).await;
        let reports = cluster.archive_state().await.unwrap_or_default().reports;
        let Some(problem) = reports.iter().find_map(|it| it.problems.first()) else { continue };
        if !std::mem::replace(&mut is_noted, true) {
            console::note(&format!("waiting for the nodes, one of which reports: {problem}"));
        } else if reports.iter().all(|it| !it.verifies && !it.problems.is_empty()) {
            return Failure::new(
                Exit::Unreachable,
                format!("no node can use the archive: {problem}"),
            );
        }
    }
}

pub(super) fn unexpected() -> Failure {
    Failure::new(Exit::Other, "a node sent an unexpected response")
}

pub(crate) fn run(Args { connection, command }: &Args) -> Result<(), Failure> {
    block_on(async {
        match command {
            Command::Create { table, name, no_wait } => {
                create(&Server::new(connection, None).await?, table, name, !no_wait).await
            }
            Command::List { table, archive, json } => {
                let server = Server::new(connection, Some(archive)).await?;
                let backups = server.list(table.as_deref().unwrap_or_default()).await?;
                if backups.is_empty() && matches!(server, Server::Nodes(_)) {
                    console::note(
                        "`forebay backup list --archive URL` also lists other clusters' backups",
                    );
                }
                if *json { print_json(&backups) } else { print(&backups) }
            }
            Command::Plan(command) => plans::run(command, connection).await,
            Command::Runs { plan, archive, json } => {
                plans::list_runs(
                    &Server::new(connection, Some(archive)).await?,
                    plan.as_deref(),
                    *json,
                )
                .await
            }
            Command::Delete { table, backup, run, yes, archive } => {
                let (table, backup) =
                    (table.clone().unwrap_or_default(), backup.clone().unwrap_or_default());
                let (what, action) = match run {
                    Some(run) => (format!("run {run}"), BackupAction::DeleteRun(run.clone())),
                    None => {
                        (format!("backup {backup} of table {table}"), BackupAction::Delete(backup))
                    }
                };
                if !yes {
                    let message = format!("this would delete {what}: add --yes to confirm");
                    return Err(Failure::new(Exit::NotAgreed, message));
                }
                Server::new(connection, Some(archive)).await?.call(&table, action).await.map(drop)
            }
        }
    })
}

/// Begins a backup, or finds the one that a killed command has begun, and waits until it is restorable or complete.
async fn create(
    server: &Server,
    table: &str,
    name: &str,
    awaits_copy: bool,
) -> Result<(), Failure> {
    let backups = match server.list(table).await {
        // Without an archive, the next call makes `dev` start one, or fails likewise.
        Err(failure) if failure.exit == Exit::Usage => Vec::new(),
        listed => listed?,
    };
    let mut backup = match backups.into_iter().rfind(|backup| backup.name == name) {
        None => server.call_for_one(table, BackupAction::Create(name.to_owned())).await?,
        Some(begun) if begun.totals.is_none() => begun,
        Some(BackupInfo { unix_millis, .. }) => {
            let message = format!(
                "table {table} has a backup named {name}, of {}; choose another name",
                time(unix_millis * 1000)
            );
            return Err(Failure::new(Exit::Usage, message));
        }
    };
    let moment = time(backup.unix_millis * 1000);
    console::note(&format!(
        "backing up {table} at {moment}; the nodes continue if this command ends"
    ));
    let (started, mut next_line) = (Instant::now(), WAITING_LINE_INTERVAL);
    let mut is_pinned = false;
    let (items, bytes) = loop {
        if let Some((defect, error)) = backup.defect.zip(backup.error.as_ref()) {
            let exit = if defect == BackupDefect::Failed { Exit::Other } else { Exit::Damage };
            let message = format!(
                "backup {name} is not restorable: {error}. To use its name again, run `forebay backup delete {table} \
                 {} --yes`",
                backup.id
            );
            return Err(Failure::new(exit, message));
        }
        if let Some(totals) = backup.totals {
            break totals;
        }
        if backup.pinned_bytes.is_some() && !std::mem::replace(&mut is_pinned, true) {
            console::note(&format!("backup {name} is restorable; the nodes now copy its items"));
            if !awaits_copy {
                console::print(&format!("{}\n", backup.id));
                return Ok(());
            }
        }
        if let Some(error) = &backup.error {
            let message = format!(
                "backup {name} is not complete: {error}. The nodes keep trying until it is deleted with `forebay \
                 backup delete {table} {name} --yes`"
            );
            return Err(Failure::new(Exit::Other, message));
        }
        if started.elapsed() >= next_line {
            console::note(&format!("still backing up after {}", duration(next_line.as_secs_f64())));
            next_line += WAITING_LINE_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        backup = server.call_for_one(table, BackupAction::Describe(backup.id)).await?;
    };
    let verdict =
        if backup.is_marked { ", as of its request".to_owned() } else { format!("; {UNMARKED}") };
    console::note(&format!(
        "backup {name} of {table} has {}, {}{verdict}",
        counted(items, "item"),
        ByteSize(bytes)
    ));
    console::print(&format!("{}\n", backup.id));
    Ok(())
}

fn table_name(backup: &BackupInfo) -> Result<String, Failure> {
    let item = ItemRef::validate(&backup.table).map_err(|_| unexpected())?;
    Ok(TableRecord::from_item(item).map_err(|_| unexpected())?.name)
}

fn status(backup: &BackupInfo) -> &'static str {
    match (backup.defect, backup.totals) {
        (Some(BackupDefect::Failed), _) => "failed",
        (Some(BackupDefect::MissingObjects), _) => "corrupt",
        (None, Some(_)) => "complete",
        (None, None) if backup.pinned_bytes.is_some() => "pinned",
        (None, None) => "incomplete",
    }
}

fn print_json(backups: &[BackupInfo]) -> Result<(), Failure> {
    let to_json = |backup: &BackupInfo| {
        let (items, bytes) = backup.totals.unzip();
        Ok(serde_json::json!({
            "table": table_name(backup)?,
            "name": backup.name,
            "id": backup.id,
            "created": time(backup.unix_millis * 1000),
            "status": status(backup),
            "items": items,
            "bytes": bytes,
            "error": backup.error,
        }))
    };
    backups.iter().map(to_json).collect::<Result<Vec<_>, _>>().map(|it| console::print_json(&it))
}

fn print(backups: &[BackupInfo]) -> Result<(), Failure> {
    let mut rows = vec![["table", "name", "id", "created", "items", "size"].map(str::to_owned)];
    for backup in backups {
        let (items, size) = match backup.totals.filter(|_| backup.defect.is_none()) {
            Some((items, bytes)) => (items.to_string(), ByteSize(bytes).to_string()),
            None => ("-".to_owned(), status(backup).to_owned()),
        };
        let created = time(backup.unix_millis / 1000 * 1_000_000);
        rows.push([
            table_name(backup)?,
            backup.name.clone(),
            backup.id.clone(),
            created,
            items,
            size,
        ]);
    }
    let [table_width, name_width] =
        [0, 1].map(|at| rows.iter().fold(0, |max, row| row[at].len().max(max)));
    for [table, name, id, created, items, size] in rows {
        console::print(&format!(
            "{table:<table_width$}  {name:<name_width$}  {id:<23}  {created:<20}  {items:>11}  {size:>10}\n"
        ));
    }
    for backup in backups.iter().filter(|it| it.totals.is_none() || it.defect.is_some()) {
        if let Some(error) = &backup.error {
            console::note(&format!("{} is not complete: {error}", backup.id));
        }
    }
    for backup in backups.iter().filter(|it| it.totals.is_some() && !it.is_marked) {
        console::note(&format!("{}: {UNMARKED}", backup.id));
    }
    Ok(())
}
