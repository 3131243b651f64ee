//! `backup plan` and `backup runs`.

use std::time::Duration;

use forebay_core::archive::{
    ArchiveCommand, ArchiveState, BackupPlan, PlanCommand, RunState, RunSummary,
};
use forebay_core::plural::counted;
use forebay_dynamodb::backup::{BackupAction, plan_covers};
use forebay_net::admin::{AdminAnswer, AdminCommand};
use forebay_server::admin_client::transport::ask_leader;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};
use forebay_services::backup::{SystemClient, time};
use serde_json::json;

use super::moment::Time;
use super::{Server, unexpected};
use crate::cli::connection::Connection;
use crate::cli::status::block;

const EXAMPLES: &str = "Examples:
  forebay backup plan put daily --tables '*' --every 1d --keep 30d
  forebay backup plan put shop --tables 'orders,shop-*' --every 7d --keep 1y --start 2026-03-01T02:00:00Z

Each run backs up all of the plan's tables as of one time. A plan's last complete run never expires.";

#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Create a plan, or replace the one of this name
    #[command(after_help = EXAMPLES)]
    Put {
        /// The plan's name
        name: String,
        /// The tables, also future ones, as patterns in which * stands for any characters
        #[arg(long, value_name = "PATTERN,...", value_delimiter = ',', required = true)]
        tables: Vec<String>,
        /// The time between two runs, such as 6h or 1d
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        every: Duration,
        /// How long each run is kept, such as 30d or 1y; it also applies to the plan's earlier runs
        #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
        keep: Duration,
        /// The time of one run, from which the others follow [default: now, or that of the replaced plan]
        #[arg(long, value_name = "TIME", value_parser = Time::parse)]
        start: Option<Time>,
        /// Confirm a shorter retention, if it ends that of existing runs
        #[arg(long)]
        yes: bool,
    },
    /// List the plans, with their last and next runs
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a plan; its runs no longer expire
    Delete {
        /// The plan's name
        name: String,
    },
}

async fn ask(cluster: &SystemClient, command: PlanCommand) -> Result<ArchiveState, Failure> {
    match ask_leader(cluster, &AdminCommand::Archive(Box::new(ArchiveCommand::Plans(command))))
        .await?
    {
        AdminAnswer::Archive(state) => Ok(*state),
        AdminAnswer::Refused(reason) => Err(Failure::new(Exit::Usage, reason.to_string())),
        _ => Err(unexpected()),
    }
}

fn second(micros: u64) -> String {
    time(micros / 1_000_000 * 1_000_000)
}

fn period(seconds: u64) -> String {
    match seconds % 86_400 {
        0 => counted(seconds / 86_400, "day"),
        _ => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    }
}

pub(super) async fn run(command: &Command, connection: &Connection) -> Result<(), Failure> {
    let cluster = connection.connect_as_operator().await?;
    let ArchiveState { archive, plans, expiry_micros, .. } =
        ask(&cluster, PlanCommand::List).await?;
    let is_archiving = archive.is_some_and(|it| it.is_on);
    let unsure =
        || Failure::new(Exit::Unreachable, "the nodes are still comparing their clocks; try again");
    let server = Server::Nodes(cluster.clone());
    match command {
        Command::Put { .. } if !is_archiving => {
            let message = "this cluster has no archive; add an [archive] section to the nodes' configuration, or \
                           start `forebay dev` with --archive";
            Err(Failure::new(Exit::Usage, message))
        }
        Command::Put { name, tables, every, keep, start, yes } => {
            let (old, now_micros) =
                (plans.iter().find(|it| it.name == *name), expiry_micros.ok_or_else(unsure)?);
            let start_micros = start.and_then(Time::unix_millis).map(|it| it * 1000);
            let mut plan = BackupPlan {
                name: name.clone(),
                tables: tables.clone(),
                start_micros: start_micros.or(old.map(|it| it.start_micros)).unwrap_or(now_micros),
                interval_seconds: every.as_secs(),
                retention_seconds: keep.as_secs(),
            };
            // The runs that this schedule would have had so far are not missed.
            if old != Some(&plan) {
                plan.start_micros = plan.due_micros(now_micros).unwrap_or(plan.start_micros);
            }
            let (runs, new) = (runs(&server, Some(name)).await?, std::slice::from_ref(&plan));
            let last = RunSummary::last_complete(&runs, name);
            let is_over = |run: &RunSummary, plans: &[BackupPlan]| {
                run.expiry_micros(plans).is_some_and(|it| it <= now_micros)
            };
            let is_lost = |it: &&RunSummary| is_over(it, new) && !is_over(it, &plans);
            let lost = runs.iter().filter(is_lost).filter(|it| Some(*it) != last).count();
            if lost > 0 && !yes {
                let message = format!(
                    "this retention would delete {} now: add --yes to confirm",
                    counted(lost, "run")
                );
                return Err(Failure::new(Exit::NotAgreed, message));
            }
            ask(&cluster, PlanCommand::Put(plan.clone())).await?;
            let (every, keep) = (period(plan.interval_seconds), period(plan.retention_seconds));
            console::note(&format!(
                "plan {name} backs up {} every {every} from {} on, and keeps each run for {keep}",
                tables.join(","),
                second(plan.start_micros)
            ));
            let all = cluster.definitions().await?;
            for pattern in tables {
                let one = BackupPlan { tables: vec![pattern.clone()], ..plan.clone() };
                if !all.iter().any(|it| plan_covers(&one, &it.record.name)) {
                    console::note(&format!("warning: no table matches {pattern} yet"));
                }
            }
            if last.is_some_and(|it| it.begun_micros >= plan.start_micros) {
                console::note(&format!(
                    "its next run is due at {}",
                    second(plan.next_micros(now_micros))
                ));
            }
            Ok(())
        }
        Command::List { json } => {
            let runs = if is_archiving { runs(&server, None).await? } else { Vec::new() };
            list(&plans, &runs, expiry_micros.ok_or_else(unsure)?, *json);
            Ok(())
        }
        Command::Delete { name } if plans.iter().all(|it| it.name != *name) => Err(Failure::new(
            Exit::Usage,
            format!("there is no plan {name}; see `forebay backup plan list`"),
        )),
        Command::Delete { name } => {
            ask(&cluster, PlanCommand::Delete(name.clone())).await?;
            console::note(&format!(
                "deleted the plan {name}; each of its runs stays until you run `forebay backup delete --run ID`"
            ));
            Ok(())
        }
    }
}

fn list(plans: &[BackupPlan], runs: &[RunSummary], now_micros: u64, is_json: bool) {
    let last = |plan: &BackupPlan| {
        RunSummary::last_complete(runs, &plan.name).map(|it| second(it.time_micros))
    };
    let next = |plan: &BackupPlan| second(plan.next_micros(now_micros));
    let to_json = |it: &BackupPlan| {
        json!({
            "name": it.name,
            "tables": it.tables,
            "every_seconds": it.interval_seconds,
            "keep_seconds": it.retention_seconds,
            "last_complete_run": last(it),
            "next_run": next(it),
        })
    };
    let row = |it: &BackupPlan| {
        let (every, keep) = (period(it.interval_seconds), period(it.retention_seconds));
        vec![
            it.name.clone(),
            it.tables.join(","),
            every,
            keep,
            last(it).unwrap_or("-".to_owned()),
            next(it),
        ]
    };
    let columns = ["plan", "tables", "every", "keep", "last complete run", "next run"];
    let all = json!(Vec::from_iter(plans.iter().map(to_json)));
    console::print_listing(is_json, &all, || {
        table("plans", &columns, plans.iter().map(row).collect())
    });
}

fn table(title: &str, columns: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut text = if rows.is_empty() { format!("no {title}\n") } else { String::new() };
    block(&mut text, title, columns, rows);
    text.trim_start().to_owned()
}

/// The runs of one plan, or of all.
async fn runs(server: &Server, plan: Option<&str>) -> Result<Vec<RunSummary>, Failure> {
    let mut runs: Vec<RunSummary> = Vec::new();
    loop {
        let after = runs.last().map(|it| it.id.clone()).unwrap_or_default();
        let page = server.reply("", BackupAction::ListRuns { after }).await?.runs;
        if page.is_empty() {
            runs.retain(|it| plan.is_none_or(|plan| it.plan == plan));
            return Ok(runs);
        }
        runs.extend(page);
    }
}

pub(super) async fn list_runs(
    server: &Server,
    plan: Option<&str>,
    is_json: bool,
) -> Result<(), Failure> {
    let (runs, plans) = match server {
        Server::Nodes(cluster) => {
            (runs(server, plan).await?, ask(cluster, PlanCommand::List).await?.plans)
        }
        Server::Here(_) => (runs(server, plan).await?, Vec::new()),
    };
    let expiry = |run: &RunSummary| {
        let is_last = RunSummary::last_complete(&runs, &run.plan).is_some_and(|it| it.id == run.id);
        run.expiry_micros(&plans).filter(|_| !is_last).map(second)
    };
    let state = |run: &RunSummary| match run.state {
        RunState::Running => "running",
        RunState::Complete => "complete",
        RunState::Partial => "partial",
    };
    let to_json = |it: &RunSummary| {
        json!({
            "plan": it.plan,
            "id": it.id,
            "cluster_id": it.cluster,
            "time": time(it.time_micros),
            "state": state(it),
            "tables": it.tables,
            "unchanged": it.reused,
            "missing": it.missing,
            "expires": expiry(it),
            "error": it.failure,
        })
    };
    let row = |it: &RunSummary| {
        let (time, expires) = (second(it.time_micros), expiry(it).unwrap_or("-".to_owned()));
        let (tables, reused) = ((it.tables - it.missing).to_string(), it.reused.to_string());
        vec![it.plan.clone(), it.id.clone(), time, state(it).to_owned(), tables, reused, expires]
    };
    let columns = ["plan", "run", "time", "state", "tables", "unchanged", "expires"];
    let all = json!(Vec::from_iter(runs.iter().map(to_json)));
    console::print_listing(is_json, &all, || {
        table("runs", &columns, runs.iter().map(row).collect())
    });
    for (run, why) in runs.iter().filter_map(|it| Some((it, it.failure.as_ref()?))) {
        console::note(&format!(
            "run {} lacks {}, such as {why}",
            run.id,
            counted(run.missing, "table")
        ));
    }
    Ok(())
}
