//! `rollback`: has the nodes return a live table to an earlier state, or count what that would change.

use std::time::{Duration, Instant};

use forebay_archive::Definition;
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_dynamodb::backup::{BackupAction, RestorePoint};
use forebay_dynamodb::rollback::{Counts, Rollback, RollbackAction, RollbackRequest};
use forebay_server::archive::block_on;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::time;
use forebay_services::host;

use super::moment::Time;
use super::unexpected;
use crate::cli::connection::Connection;
use crate::cli::data::partition_key_of;
use crate::cli::progress::Progress;
use crate::cli::transfer::on_nodes::Calls;

const EXAMPLES: &str = "Examples:
  forebay rollback orders --time '20m ago'                  shows what would change
  forebay rollback orders --time 2026-03-01T14:30:00Z --key a-1 --key a-2 --yes
  forebay rollback orders --run daily --yes                 to the last complete run of a backup plan

Only the items that differ are written. An item that a client changes meanwhile is left alone.";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a call is repeated while the archive or a partition is unavailable.
const PATIENCE: Duration = Duration::from_secs(60);

/// Return a live table, or some partition keys, to a time or a backup
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, group = clap::ArgGroup::new("state").required(true))]
pub(crate) struct Args {
    /// The table
    table: String,
    /// To the items of this time: 2026-03-01T14:30:00Z, Unix seconds, or '10m ago'
    #[arg(long, value_parser = Time::parse, group = "state")]
    time: Option<Time>,
    /// To the items of this backup
    #[arg(long, value_name = "NAME_OR_ID", group = "state")]
    backup: Option<String>,
    /// To the items of a backup plan's run: the run's id, or the plan's name for its last complete run
    #[arg(long, value_name = "ID_OR_PLAN", group = "state")]
    run: Option<String>,
    /// Only the items with this partition key; may be repeated
    #[arg(long = "key", value_name = "VALUE", allow_hyphen_values = true)]
    keys: Vec<String>,
    /// Write the changes, instead of only counting them
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    connection: Connection,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    block_on(roll_back(args))
}

/// Sends a call, and repeats it through a short outage.
pub(crate) async fn call(calls: &Calls<'_>, action: RollbackAction) -> Result<Rollback, Failure> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match calls.call(BackupAction::Rollback(action.clone())).await {
            Err(failure) if failure.exit == Exit::Unreachable && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            reply => return reply?.rollback.map(|it| *it).ok_or_else(unexpected),
        }
    }
}

async fn roll_back(
    Args { table, time: moment, backup, run, keys, yes, connection }: &Args,
) -> Result<(), Failure> {
    let point = match (moment.and_then(Time::unix_millis), backup, run) {
        (Some(millis), ..) => RestorePoint::UnixMillis(millis),
        (_, Some(backup), _) => RestorePoint::Backup(backup.clone()),
        (.., Some(run)) => RestorePoint::Run(run.clone()),
        _ => {
            return Err(Failure::new(
                Exit::Usage,
                "name the time to return to, such as --time '10m ago'",
            ));
        }
    };
    let calls = Calls::connect(connection, table).await?;
    let missing = || {
        Failure::new(
            Exit::Usage,
            format!("there is no table {table}; `forebay restore` brings a deleted one back"),
        )
    };
    let definition = calls.cluster.definition(table).await?.ok_or_else(missing)?;
    let values =
        keys.iter().map(|it| partition_key_of(&definition.record, it)).collect::<Result<_, _>>()?;
    let request =
        RollbackRequest { token: host::runtime().random(), point, keys: values, is_preview: !yes };
    let begun = call(&calls, RollbackAction::Begin(request)).await?;
    let (target, mark) = (time(begun.target_micros), time(begun.mark_micros));
    let target_backup = begun.backup.clone();
    if let Some((run, backup)) = run.as_ref().zip(target_backup.as_ref()) {
        console::note(&format!(
            "using the backup {backup} of {run}; a run reuses an older backup of a table that has not changed"
        ));
    }
    let what = match keys.len() {
        0 => table.clone(),
        count => format!("{} of {table}", counted(count, "partition key")),
    };
    let quoted = keys.iter().map(|it| format!(" --key '{}'", it.replace('\'', r"'\''")));
    let undo = format!("forebay rollback {table} --time {mark}{}", quoted.collect::<String>());
    console::note(&match yes {
        true => format!(
            "rolling back {what} to {target}; the nodes continue if this command ends. `{undo}` would undo it, and also every later write"
        ),
        false => format!("comparing {what} with {target}"),
    });
    let counts = watch(&calls, begun, *yes).await.map_err(|mut failure| {
        failure.message +=
            if *yes { "; some items may be rolled back" } else { "; nothing was changed" };
        failure
    })?;
    let Counts { added, changed, deleted, read_bytes, .. } = counts;
    console::note(&format!("read {} of the archive", ByteSize(read_bytes)));
    if added + changed + deleted + counts.overwritten + counts.rejected == 0 {
        console::print(&format!("no item differs from {target}\n"));
        return Ok(());
    }
    let added = counted(added, "item");
    console::print(&match yes {
        true => format!("added {added}, changed {changed}, deleted {deleted}\n"),
        false => format!("would add {added}, change {changed}, delete {deleted}\n"),
    });
    notes(&definition, counts, keys.is_empty(), *yes).iter().for_each(|it| console::note(it));
    // By the next command, a relative time would have moved on, and a plan may have a newer run.
    let fixed = target_backup.map_or(format!("--time {target}"), |id| format!("--backup {id}"));
    match yes {
        true if counts.rejected > 0 => {
            Err(Failure::new(Exit::Other, "not all items were rolled back"))
        }
        true => Ok(()),
        false => Err(Failure::new(
            Exit::NotAgreed,
            format!("nothing was changed: repeat the command with {fixed} --yes"),
        )),
    }
}

async fn watch(calls: &Calls<'_>, mut rollback: Rollback, writes: bool) -> Result<Counts, Failure> {
    let (mut progress, mut noted) =
        (Progress::new(if writes { "rolling back" } else { "comparing" }, 1000), None);
    loop {
        if let Some(outcome) = rollback.outcome {
            return Ok(outcome?);
        }
        progress.update(rollback.permille, 0);
        if let Some(error) = rollback.error.filter(|it| noted.as_ref() != Some(it)) {
            progress.note(&format!("the nodes keep trying: {}", noted.insert(error)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        rollback = call(calls, RollbackAction::Describe(Some(rollback.id))).await?;
    }
}

/// What may surprise the operator.
fn notes(
    Definition { record, settings }: &Definition,
    counts: Counts,
    has_all_keys: bool,
    is_done: bool,
) -> Vec<String> {
    let (mut notes, table) = (Vec::new(), &record.name);
    if counts.overwritten > 0 {
        notes.push(format!(
            "left alone {} that clients wrote meanwhile",
            counted(counts.overwritten, "item")
        ));
    }
    if counts.rejected > 0 {
        notes.push(format!(
            "the table rejects {}, which its indexes do not allow",
            counted(counts.rejected, "item")
        ));
    }
    if counts.expired > 0 {
        let advice = if is_done {
            String::new()
        } else {
            format!("; to keep them, first run `forebay ttl {table} --off`")
        };
        notes.push(format!(
            "TTL will delete {} again{advice}",
            counted(counts.expired, "expired item")
        ));
    }
    if is_done {
        return notes;
    }
    let elsewhere = if has_all_keys { "another table" } else { "other keys or another table" };
    notes.push(format!(
        "a later transaction that also wrote to {elsewhere} would be only half rolled back"
    ));
    if let Some(replicas) =
        settings.feature_state.replicas.as_ref().filter(|it| !it.peers.is_empty())
    {
        let regions = Vec::from_iter(replicas.peers.keys().map(String::as_str)).join(", ");
        notes.push(format!(
            "the changes also reach {regions}. A write that is still on its way from there is not rolled back, and may \
             be lost if the rollback writes its item; stop the writers there first"
        ));
    }
    if settings.features.stream_view.is_some() {
        notes.push("the table's stream and triggers get each change".to_owned());
    }
    notes
}
