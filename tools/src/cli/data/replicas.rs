//! `replicas`: the regions of a global table.

use std::time::{Duration, SystemTime};

use forebay_core::calendar;
use forebay_net::client::{ReplicaDescription, Table};

use super::retry::Retries;
use super::{Connection, failed, finish};
use crate::common::availability::printable;
use crate::common::console;
use crate::common::exit::{Exit, Failure};

const EXAMPLES: &str = "Examples:
  forebay replicas add users us       make the table global, with a replica in the region `us`
  forebay replicas list users
  forebay replicas verify users       compare it with all other replicas now
  forebay replicas remove users us --yes

`forebay admin regions` pairs the clusters first. `forebay top` shows each region's lag.";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a wait says what it is waiting for.
const NOTE_POLLS: u32 = 25;

/// Add, list, verify and remove a table's replicas in other regions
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
    /// Create a replica, and wait for its copy, which continues if you interrupt the command
    Add {
        /// The table
        table: String,
        /// A region that this cluster is paired with
        region: String,
    },
    /// List the replicas: region, status and last verification, separated by tabs
    List {
        /// The table
        table: String,
    },
    /// Compare the table with its other replicas now; the exit code is 17 if one differs
    Verify {
        /// The table
        table: String,
    },
    /// Stop replicating with a region, which keeps its items as an ordinary table
    Remove {
        /// The table
        table: String,
        /// The region, which may be lost
        region: String,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) fn run(Args { connection, command }: &Args) -> Result<(), Failure> {
    let (Command::Add { table, .. }
    | Command::List { table }
    | Command::Verify { table }
    | Command::Remove { table, .. }) = command;
    finish(async {
        let table = connection.connect().await?.table(table).await.map_err(failed)?;
        match command {
            Command::Add { region, .. } => {
                table.add_replica(region).await.map_err(failed)?;
                let replicas =
                    wait_for(&table, "copying to", |it| it.region == *region && !it.is_ready)
                        .await?;
                show(&table, &replicas);
            }
            Command::List { .. } => show(&table, &table.replicas().await.map_err(failed)?),
            Command::Verify { .. } => {
                for peer in table.replicas().await.map_err(failed)?.iter().filter(|it| !it.is_local)
                {
                    table.verify_replica(&peer.region).await.map_err(failed)?;
                }
                let replicas = wait_for(&table, "comparing with", |it| {
                    !it.is_local && it.verified_at.is_none()
                })
                .await?;
                show(&table, &replicas);
                if replicas.iter().any(|it| it.differences > 0) {
                    let message = "the replicas differ; write the right items again, in any region";
                    return Err(Failure::new(Exit::Damage, message));
                }
            }
            Command::Remove { region, yes: true, .. } => {
                table.remove_replica(region).await.map_err(failed)?
            }
            Command::Remove { region, .. } => {
                let message = format!(
                    "writes that {region} has not sent yet would stay there: add --yes to confirm"
                );
                return Err(Failure::new(Exit::NotAgreed, message));
            }
        }
        Ok(())
    })
}

/// Waits until no replica `is_pending`, and returns them all.
async fn wait_for(
    table: &Table,
    doing: &str,
    is_pending: impl Fn(&ReplicaDescription) -> bool,
) -> Result<Vec<ReplicaDescription>, Failure> {
    let (mut retries, mut polls) = (Retries::on_throttle_or_outage(), 0_u32);
    loop {
        let replicas = retries.run(async || table.replicas().await).await?;
        let Some(pending) = replicas.iter().find(|it| is_pending(it)) else { return Ok(replicas) };
        polls += 1;
        if polls.is_multiple_of(NOTE_POLLS) {
            let problem =
                pending.problem.as_ref().map_or(String::new(), |it| format!(": {}", printable(it)));
            console::note(&format!(
                "{doing} {}, for {} s{problem}",
                pending.region,
                (POLL_INTERVAL * polls).as_secs()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn show(table: &Table, replicas: &[ReplicaDescription]) {
    if replicas.is_empty() {
        console::note(&format!("table {} has no replicas in other regions", table.name()));
    }
    for replica in replicas {
        let state = if replica.is_ready { "ready" } else { "filling" };
        // Another region has worded the problem.
        let status = replica
            .problem
            .as_ref()
            .map_or(state.to_owned(), |it| format!("{state}; {}", printable(it)));
        let at = replica.verified_at.and_then(|it| it.duration_since(SystemTime::UNIX_EPOCH).ok());
        let verification =
            match (at.map(|it| calendar::utc(it.as_secs())), &replica.first_difference) {
                _ if replica.is_local => "this region".to_owned(),
                (None, _) => "not verified yet".to_owned(),
                (Some(at), None) => format!("equal at {at}"),
                (Some(at), Some(first)) => {
                    format!("{} difference(s) at {at}, first {first}", replica.differences)
                }
            };
        console::print(&format!("{}\t{status}\t{verification}\n", replica.region));
    }
}
