//! `replicas`: the regions of a global table.

use std::time::{Duration, SystemTime};

use forebay_core::calendar;
use forebay_core::message::{ErrorCode, ReplicaAction};
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;
use forebay_core::table::TableStatus;
use forebay_net::client::{ReplicaDescription, Table};
use forebay_server::availability::printable;
use forebay_server::console;
use forebay_server::exit::{Exit, Failure};

use super::retry::Retries;
use super::{failed, finish};
use crate::cli::connection::Connection;

const EXAMPLES: &str = "Examples:
  forebay replicas add users us       make the table global, with a replica in the region `us`
  forebay replicas list users
  forebay replicas verify users       compare it with all other replicas now
  forebay replicas repair users       make replicas that differ equal
  forebay replicas remove users us --yes
  forebay replicas release users      in `us`: let the removed replica take writes again

`forebay admin regions` pairs the clusters first. `forebay top` shows each region's lag.";

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a wait says what it is waiting for.
const NOTE_POLLS: u32 = 25;
/// How often that note includes a hint.
const HINT_POLLS: u32 = 6 * NOTE_POLLS;

/// Add, list, verify, repair, remove and release a table's replicas in other regions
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
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Compare the table with its other replicas now; the exit code is 17 if one differs
    Verify {
        /// The table
        table: String,
    },
    /// Give every replica the newest version of each of its items, and verify them
    ///
    /// An item that only some replicas have was either deleted or lost in the others. It stays a difference, with exit
    /// code 17, until you choose one of the two options.
    Repair {
        /// The table
        table: String,
        /// Restore such an item if this region has it, and otherwise delete it
        #[arg(long, value_name = "REGION")]
        trust: Option<String>,
        /// Restore every such item, even if it was deleted
        #[arg(long, conflicts_with = "trust")]
        restore_missing: bool,
    },
    /// Give all replicas this region's TTL, indexes, stream and capacity mode, and replicate later changes
    ShareSettings {
        /// The table
        table: String,
        /// Confirm that the other regions' settings are replaced
        #[arg(long)]
        yes: bool,
    },
    /// Stop replicating with a region, which by default keeps its items
    ///
    /// The command waits until the replica's writes have arrived in the other regions, also if a region is unreachable.
    /// The removal continues if you interrupt it. The replica rejects writes until you release it.
    Remove {
        /// The table
        table: String,
        /// The region
        region: String,
        /// The region is lost: give up the writes that it has not sent, if it is unreachable for 20 seconds
        #[arg(long)]
        lost: bool,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
    },
    /// Make this region's removed replica an ordinary table, which takes writes again
    Release {
        /// The table
        table: String,
    },
}

pub(crate) fn run(Args { connection, command }: &Args) -> Result<(), Failure> {
    let (Command::Add { table, .. }
    | Command::List { table, .. }
    | Command::Verify { table }
    | Command::Repair { table, .. }
    | Command::ShareSettings { table, .. }
    | Command::Remove { table, .. }
    | Command::Release { table }) = command;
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
            Command::List { json: true, .. } => {
                let replicas = table.replicas().await.map_err(failed)?;
                console::print_json(&Vec::from_iter(replicas.iter().map(to_json)));
            }
            Command::List { .. } => {
                show(&table, &table.replicas().await.map_err(failed)?);
                note_pending_release(&table).await?;
            }
            Command::Verify { .. } => {
                // A request would join such a comparison, which may have read the table before the latest writes.
                wait_for(&table, "finishing an earlier comparison with", is_comparing).await?;
                verify(&table, &format!("run `forebay replicas repair {}`", table.name())).await?
            }
            Command::Repair { trust, restore_missing, .. } => {
                let trusted =
                    trust.as_deref().or(restore_missing.then_some(ReplicaAction::ANY_REGION));
                wait_for(&table, "resynchronizing", |it| it.is_resynchronizing).await?;
                table.repair_replicas(trusted).await.map_err(failed)?;
                wait_for(&table, "resynchronizing", |it| it.is_resynchronizing).await?;
                let advice = "an item that only some regions have was either deleted or lost in the others. Repeat the \
                              repair with --trust and a region that is intact, or with --restore-missing";
                verify(&table, advice).await?;
            }
            Command::ShareSettings { yes: true, .. } => {
                table.share_settings().await.map_err(failed)?;
                let doing = "waiting for equal settings in";
                show(
                    &table,
                    &wait_for(&table, doing, |it| !it.differing_settings.is_empty()).await?,
                );
            }
            Command::ShareSettings { .. } => {
                show(&table, &table.replicas().await.map_err(failed)?);
                let message = "the other regions would get this one's TTL, and lose the indexes and the \
                               stream that it lacks: add --yes to confirm";
                return Err(Failure::new(Exit::NotAgreed, message));
            }
            Command::Remove { region, lost, yes: true, .. } => {
                let begun = match lost {
                    true => table.begin_lost_replica_removal(region).await,
                    false => table.begin_replica_removal(region).await,
                };
                begun.map_err(failed)?;
                let removal = async {
                    wait_for(&table, "draining", |it| it.region == *region && it.is_leaving)
                        .await?;
                    while table
                        .settings()
                        .await
                        .map_err(failed)?
                        .1
                        .feature_state
                        .replicas
                        .is_some_and(|it| it.awaits_deletion())
                    {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    note_pending_release(&table).await?;
                    table.replica_loss(region).await.map_err(failed)
                };
                let loss = removal.await;
                if loss.is_err() && is_deleted(&table).await {
                    console::note(&format!("table {} was deleted in this region", table.name()));
                } else if let Some(time) = loss? {
                    let since = if time > SystemTime::UNIX_EPOCH {
                        format!(" after {}", utc(time))
                    } else {
                        String::new()
                    };
                    console::note(&format!(
                        "{region} was not drained: the other regions may lack writes that it took{since}"
                    ));
                }
            }
            Command::Remove { region, lost, .. } => {
                let loss = if *lost { ", and those that it has not sent may be lost" } else { "" };
                let message = format!(
                    "the replica in {region} would take no more writes{loss}: add --yes to confirm"
                );
                return Err(Failure::new(Exit::NotAgreed, message));
            }
            Command::Release { .. } => table.release_replica().await.map_err(failed)?,
        }
        Ok(())
    })
}

async fn note_pending_release(table: &Table) -> Result<(), Failure> {
    if table.awaits_release().await.map_err(failed)? {
        console::note(&format!(
            "this replica was removed, and rejects writes; delete the table, or run `forebay replicas release {}`",
            table.name()
        ));
    }
    Ok(())
}

async fn is_deleted(table: &Table) -> bool {
    match table.settings().await {
        Ok((record, _)) => record.status == TableStatus::Deleting,
        Err(error) => error.code() == Some(ErrorCode::UnknownTable),
    }
}

fn is_comparing(replica: &ReplicaDescription) -> bool {
    !replica.is_local && replica.verified_at.is_none()
}

async fn verify(table: &Table, advice: &str) -> Result<(), Failure> {
    for peer in table.replicas().await.map_err(failed)?.iter().filter(|it| !it.is_local) {
        table.verify_replica(&peer.region).await.map_err(failed)?;
    }
    let replicas = wait_for(table, "comparing with", is_comparing).await?;
    show(table, &replicas);
    if replicas.iter().any(|it| it.differences > 0) {
        return Err(Failure::new(Exit::Damage, format!("the replicas differ; {advice}")));
    }
    Ok(())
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
            // Any replica can be the reason for the wait.
            let others = replicas.iter().filter(|it| !it.is_ready || it.problem.is_some());
            let mut details: Vec<_> =
                others.map(|it| format!("; {} is {}", it.region, status(it))).collect();
            let bytes: u64 = replicas.iter().map(|it| it.backlog_bytes).sum();
            if pending.is_leaving && bytes > 0 {
                details.push(format!("; backlog {}", ByteSize(bytes)));
            }
            if polls % HINT_POLLS == NOTE_POLLS && state(pending) == "filling" {
                let third =
                    replicas.iter().filter(|it| !it.is_local && it.region != pending.region);
                let third_regions = Vec::from_iter(third.map(|it| it.region.as_str()));
                details.extend(pairing_hint(table.name(), &pending.region, &third_regions));
            }
            if polls % HINT_POLLS == NOTE_POLLS && pending.is_leaving {
                details.push(format!(
                    "\nthe removal waits for unreachable regions; if one is lost for good, give up its unsent \
                     writes with `forebay replicas remove {} REGION --lost --yes`",
                    table.name()
                ));
            }
            let details = details.concat();
            console::note(&format!(
                "{doing} {}, for {} s{details}",
                pending.region,
                (POLL_INTERVAL * polls).as_secs()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Where to look if the replica in `new` stays unfilled. It opens only when it has reached the table's `third_regions`
/// too, and this region cannot see their pairings.
fn pairing_hint(table: &str, new: &str, third_regions: &[&str]) -> Option<String> {
    let regions = third_regions.join(", ");
    (!third_regions.is_empty()).then(|| {
        format!(
            "\n{new} must also be paired with {regions}, in both directions, or the copy never finishes; \
             `forebay replicas list {table}` in {regions} shows a missing pairing"
        )
    })
}

fn show(table: &Table, replicas: &[ReplicaDescription]) {
    if replicas.is_empty() {
        console::note(&format!("table {} has no replicas in other regions", table.name()));
    }
    for it in replicas {
        console::print(&format!("{}\t{}\t{}\n", it.region, status(it), verification(it)));
        if !it.differing_settings.is_empty() {
            console::note(&format!(
                "{} differs in {}; see `forebay replicas share-settings --help`",
                it.region,
                printable(&it.differing_settings.join(", "))
            ));
        }
    }
}

fn to_json(replica: &ReplicaDescription) -> serde_json::Value {
    serde_json::json!({
        "region": replica.region,
        "local": replica.is_local,
        "status": state(replica),
        "problem": replica.problem,
        "verified_at": replica.verified_at.map(utc),
        "verified_up_to": replica.verified_up_to.map(utc),
        "differences": replica.differences,
        "first_difference": replica.first_difference,
        "pending_keys": replica.pending_keys,
        "backlog_bytes": replica.backlog_bytes,
        "differing_settings": replica.differing_settings,
    })
}

fn state(replica: &ReplicaDescription) -> &'static str {
    match replica {
        ReplicaDescription { is_ready: true, .. } => "ready",
        ReplicaDescription { is_leaving: true, .. } => "deleting",
        ReplicaDescription { is_resynchronizing: true, .. } => "resynchronizing",
        _ => "filling",
    }
}

fn status(replica: &ReplicaDescription) -> String {
    let state = state(replica);
    // Another region has worded the problem.
    replica.problem.as_ref().map_or(state.to_owned(), |it| format!("{state}; {}", printable(it)))
}

fn verification(replica: &ReplicaDescription) -> String {
    let at = replica.verified_at;
    let result = match (at.map(utc), &replica.first_difference, replica.pending_keys) {
        _ if replica.is_local => return "this region".to_owned(),
        (None, ..) => return "not verified yet".to_owned(),
        (Some(at), Some(first), _) => {
            format!("{} at {at}, first {first}", counted(replica.differences, "difference"))
        }
        (Some(at), None, 0) => format!("equal at {at}"),
        (Some(at), None, keys) => {
            format!("{} in transit at {at}; no difference", counted(keys, "key"))
        }
    };
    match replica.verified_up_to.map(utc) {
        Some(up_to) => format!(
            "{result} in the writes up to {up_to}; backlog {}",
            ByteSize(replica.backlog_bytes)
        ),
        None => format!("{result} in the writes that had arrived"),
    }
}

fn utc(time: SystemTime) -> String {
    calendar::utc(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_a_third_replica_names_the_pairings_that_this_region_cannot_check() {
        assert_eq!(pairing_hint("users", "us", &[]), None);
        let hint = pairing_hint("users", "ap", &["us"]).unwrap();
        assert!(hint.contains("ap must also be paired with us"), "{hint}");
        assert!(hint.contains("`forebay replicas list users` in us"), "{hint}");
    }
}
