//! `jobs cancel`: ends a job by deleting what it was making. The nodes then release its pins and temporary objects.

use forebay_dynamodb::backup::BackupAction;
use forebay_dynamodb::rollback::RollbackAction;
use forebay_dynamodb::transfer::{Direction, TransferAction};
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::time;

use crate::cli::backup::rollback;
use crate::cli::connection::Connection;
use crate::cli::data::failed;
use crate::cli::transfer::on_nodes::Calls;

const EXAMPLES: &str = "Examples:
  forebay jobs cancel orders-2 restore --yes                        deletes the unfinished table
  forebay jobs cancel orders export 01772375400000-0123abcd --yes   deletes the export's files";

/// End a backup, restore, export or import, and delete what it has made; or end a rollback
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// The job's table, as `forebay jobs` shows it
    table: String,
    /// backup, restore, rollback, export or import
    job: String,
    /// The id of the backup or export, if the table has several unfinished ones
    target: Option<String>,
    /// Confirm the deletion
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(args: &Args, connection: &Connection) -> Result<(), Failure> {
    let (calls, table) = (Calls::connect(connection, &args.table).await?, &args.table);
    let advice = match &*args.job {
        "backup" => return cancel_backup(args, &calls).await,
        "rollback" => return cancel_rollback(args, &calls).await,
        "plan" => {
            "; `forebay backup plan delete` ends a plan, and `forebay backup delete --run` a run"
                .to_owned()
        }
        "export" => return cancel_export(args, &calls).await,
        "restore" | "import" => return cancel_load(args, connection, &calls).await,
        "backfill" => "; to end a backfill, delete its index".to_owned(),
        "ttl" => format!("; `forebay ttl {table} --off` ends the sweeps"),
        "copy" => {
            "; to end a copy, use `forebay replicas remove` or `forebay archive exclude`".to_owned()
        }
        _ => String::new(),
    };
    Err(Failure::new(
        Exit::Usage,
        format!("only a backup, restore, rollback, export or import can be cancelled{advice}"),
    ))
}

impl Args {
    /// The id of the one unfinished job that is meant, if the user agrees to lose `what`.
    fn choose(&self, ids: impl IntoIterator<Item = String>, what: &str) -> Result<String, Failure> {
        let Args { table, job, target, .. } = self;
        let ids =
            Vec::from_iter(ids.into_iter().filter(|id| target.as_ref().is_none_or(|it| it == id)));
        let (exit, message) = match &ids[..] {
            [id] if self.yes => return Ok(id.clone()),
            [_] => (
                Exit::NotAgreed,
                format!(
                    "this would end the {job} of {table} and delete {what}: add --yes to confirm"
                ),
            ),
            [] => (
                Exit::Usage,
                format!("table {table} has no such unfinished {job}; see `forebay jobs`"),
            ),
            _ => (
                Exit::Usage,
                format!(
                    "table {table} has several unfinished {job}s; add one of {}",
                    ids.join(", ")
                ),
            ),
        };
        Err(Failure::new(exit, message))
    }
}

async fn cancel_backup(args: &Args, calls: &Calls<'_>) -> Result<(), Failure> {
    let (mut ids, mut after) = (Vec::new(), Some(String::new()));
    while let Some(last) = after {
        let list = BackupAction::List {
            prefix: String::new(),
            after: last,
            created: 0..u64::MAX,
            limit: 100,
        };
        let page = calls.call(list).await?.backups;
        after = page.last().map(|it| it.id.clone());
        ids.extend(page.into_iter().filter(|it| it.totals.is_none()).map(|it| it.id));
    }
    let id = args.choose(ids, "the backup, which may be restorable already")?;
    calls.call(BackupAction::Delete(id.clone())).await?;
    console::note(&format!("deleted backup {id}"));
    Ok(())
}

async fn cancel_rollback(args: &Args, calls: &Calls<'_>) -> Result<(), Failure> {
    let id = rollback::call(calls, RollbackAction::Describe(args.target.clone())).await?.id;
    if !args.yes {
        let message = format!(
            "this would end the rollback of {}, and leave it partly done: add --yes to confirm",
            args.table
        );
        return Err(Failure::new(Exit::NotAgreed, message));
    }
    let ended = rollback::call(calls, RollbackAction::Cancel(id)).await?;
    if ended.outcome.is_some_and(|it| it.is_ok()) {
        return Err(Failure::new(
            Exit::Usage,
            format!("rollback {} is complete already", ended.id),
        ));
    }
    let mark = time(ended.mark_micros);
    console::note(&format!(
        "rollback {} has ended; a rollback to --time {mark} would undo its writes, and also every later one",
        ended.id
    ));
    Ok(())
}

async fn cancel_export(args: &Args, calls: &Calls<'_>) -> Result<(), Failure> {
    let ids = match &args.target {
        Some(id) => vec![id.clone()],
        None => calls.unfinished(Direction::Export).await?.into_iter().map(|it| it.id).collect(),
    };
    let id = args.choose(ids, "its files")?;
    calls.transfer(Direction::Export, TransferAction::Cancel(id.clone())).await?;
    let complete = || {
        Failure::new(Exit::Usage, format!("export {id} is complete already, and keeps its files"))
    };
    let (_, why) =
        calls.wait(Direction::Export, &id).await?.outcome.failure.ok_or_else(complete)?;
    console::note(&format!("export {id} has ended: {why}"));
    Ok(())
}

async fn cancel_load(
    args: &Args,
    connection: &Connection,
    calls: &Calls<'_>,
) -> Result<(), Failure> {
    let client = connection.connect().await?;
    let origin = calls.cluster.definition(&args.table).await?.and_then(|it| it.settings.restore);
    let unfinished =
        origin.filter(|it| it.job.is_some() && it.is_import() == (args.job == "import"));
    let id = args.choose(unfinished.map(|it| it.backup.unwrap_or_default()), "the new table")?;
    client.delete_table(&args.table).await.map_err(failed)?;
    if args.job == "import" {
        calls.wait(Direction::Import, &id).await?;
    }
    console::note(&format!("deleted the unfinished table {}", args.table));
    Ok(())
}
