//! `gameday --losses`: five nodes with two drives each lose a quorum for good, and `forebay admin recover` runs once.
//!
//! Each kind of loss gets a new cluster. Its table has an index, a stream and the archive.
//!
//! It passes if:
//! * the report names only ranges without a quorum, from at most two archive intervals before the loss;
//! * those ranges take writes again, no lock remains, and no write is missing outside the reported ranges and times;
//! * the index, all replicas and the archive equal the table, and the stream's consumer sees the break.

mod ledger;
mod writers;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_core::table::{KeySchema, KeyType, Projected, StreamView};
use forebay_net::client::{ClientError, Follower, Item, Scan, StreamStart, Table, Value};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use tokio::runtime::Runtime;

use super::verify::{self, Check, until};
use super::{TABLE, open_tables};
use crate::error::BenchError;
use crate::fleet::site::{LOSSES_ARCHIVE_INTERVAL, Region, Site, ZONES};
use ledger::{Report, now_micros};
use writers::Writers;

const NODES: usize = 5;
const INDEX: &str = "by-value";
/// The traffic before the loss, before the command, and after it.
const PHASE: Duration = Duration::from_secs(4);

/// What is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Kind {
    /// The drives with two replicas of a partition
    Drives,
    /// The nodes with two replicas of the system group
    Nodes,
    /// The drives with all three replicas of a partition
    Partition,
}

pub(super) fn run(
    runtime: &Runtime,
    data_dir: &Path,
    kinds: &[Kind],
    seed: u64,
) -> Result<(), BenchError> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let chosen = Kind::value_variants().iter().filter(|it| kinds.is_empty() || kinds.contains(it));
    for (at, kind) in chosen.enumerate() {
        eprintln!("seed {seed}: starting {NODES} nodes with two drives each");
        let region = Region { nodes_before: at * NODES, has_losses: true, ..Region::default() };
        let mut site = Site::start(data_dir, NODES, None, region)?;
        let checks = play(runtime, &mut site, *kind, &mut rng).unwrap_or_else(|error| {
            vec![Check::of("The cluster recovered", Err(error.to_string()))]
        });
        verify::report(&checks, &[site], seed)?;
    }
    println!("\nGame day passed");
    Ok(())
}

/// Repeats a client's request until it succeeds.
fn retry<T>(
    runtime: &Runtime,
    what: &'static str,
    mut request: impl AsyncFnMut() -> Result<T, ClientError>,
) -> Result<T, BenchError> {
    until(what, || {
        let reply = runtime.block_on(async { tokio::time::timeout(PHASE, request()).await });
        reply.map_err(|it| it.to_string())?.map_err(|it| it.to_string())
    })
}

fn play(
    runtime: &Runtime,
    site: &mut Site,
    kind: Kind,
    rng: &mut SmallRng,
) -> Result<Vec<Check>, BenchError> {
    let tables = open_tables(runtime, site)?;
    let table = &tables[0];
    let mut follower =
        retry(runtime, "adding an index and a stream", async || add_features(table).await)?;
    let writers = Writers::start(runtime, &tables);
    until("waiting for a transaction", || {
        writers.has_committed().then_some(()).ok_or("none has committed".to_owned())
    })?;
    until("waiting for the archive", || {
        site.read_archive("verify", TABLE).map_err(|it| it.to_string())
    })?;
    std::thread::sleep(PHASE);
    let lost = lose(site, kind, rng)?;
    let lost_micros = now_micros();
    println!("\nlost         {lost}");
    std::thread::sleep(PHASE);
    let (began, began_micros) = (Instant::now(), now_micros());
    let json = site.forebay(&format!("admin recover --node NODE --yes --json --lost {lost}"))?;
    let seconds = began.elapsed().as_secs_f64();
    let report = Report::parse(&json, lost_micros..began_micros, now_micros())?;
    until("waiting for writes in all ranges", || report.resumed_micros(&writers.ledger()))?;
    std::thread::sleep(PHASE);
    let ledger = writers.stop(runtime);
    let resumed = report.resumed_micros(&ledger).map(|micros| {
        format!(
            "it took {seconds:.1} s; every range had a new write after {:.1} s",
            micros as f64 / 1e6
        )
    });
    // A transactional read fails while its item is locked.
    for write in ledger.iter().filter(|it| it.acknowledged_micros.is_none() && it.keys.len() > 1) {
        let keys =
            Vec::from_iter(write.keys.iter().map(|it| Item::new().with("id", it.id.as_str())));
        let read = || {
            keys.iter()
                .fold(table.client().transact_get(), |all, key| all.get(table.get(key)))
                .send()
        };
        until("waiting for locks to be released", || {
            runtime.block_on(read()).map_err(|it| it.to_string())
        })?;
    }
    let items = retry(runtime, "scanning", async || ids(table.scan().consistent(true)).await)?;
    let shown = |outcome: Result<String, BenchError>| outcome.map_err(|it| it.to_string());
    Ok(vec![
        Check::of("One command restores writes", resumed),
        Check::of("The report is exact", report.check_bounds(&ledger, 2 * LOSSES_ARCHIVE_INTERVAL)),
        Check::of("Only reported writes are missing", report.check_items(&ledger, &items)),
        Check::of("The index equals its table", shown(check_index(runtime, table, &items))),
        Check::of("The stream shows the break", shown(check_stream(runtime, table, &mut follower))),
        verify::replicas(site, ZONES),
        verify::archive(site, items.len() as u64, Duration::ZERO),
    ])
}

async fn add_features(table: &Table) -> Result<Follower, ClientError> {
    if table.indexes().await?.is_empty() {
        table
            .add_index(INDEX, KeySchema::partition_only("value", KeyType::N), Projected::KeysOnly)
            .await?;
    }
    table.set_stream_view(Some(StreamView::KeysOnly)).await?;
    table.wait_for_index(INDEX, drop).await?;
    table.follow(StreamStart::Oldest).await
}

/// Returns the values of `--lost`. At least one partition of the table loses its quorum.
fn lose(site: &mut Site, kind: Kind, rng: &mut SmallRng) -> Result<String, BenchError> {
    let place = |member: &(u32, u16, String)| {
        ((member.0 / SHARDS_PER_NODE) as usize, (member.0 % SHARDS_PER_NODE) as usize)
    };
    let victims = until("choosing the replicas to lose", || {
        let mut leaders = verify::leaders(site)?;
        leaders.shuffle(rng);
        let system = Vec::from_iter(
            leaders.iter().filter(|it| it.group == 0).flat_map(|it| &it.members).map(place),
        );
        let partitions =
            leaders.iter().filter(|it| it.table.as_deref() == Some(TABLE) && it.members.len() == 3);
        let mut choices = partitions.map(|it| Vec::from_iter(it.members.iter().map(place)));
        let fits = |mut members: Vec<(usize, usize)>| {
            members.retain(|it| kind != Kind::Nodes || system.contains(&(it.0, 0)));
            members.shuffle(rng);
            let lost = members.get(..if kind == Kind::Partition { 3 } else { 2 })?;
            // The system group needs three first shards to become complete again.
            (lost.iter().filter(|it| it.1 == 0).count() < 3).then(|| lost.to_vec())
        };
        choices.find_map(fits).ok_or("no partition fits".to_owned())
    })?;
    if kind == Kind::Nodes {
        site.power_off(&Vec::from_iter(victims.iter().map(|it| it.0)), rng)?;
    }
    let names = victims.iter().map(|&(node, drive)| match kind {
        Kind::Nodes => site.names().swap_remove(node),
        _ => format!("{}:{}", site.names()[node], site.break_drive(node, drive).display()),
    });
    Ok(Vec::from_iter(names).join(" "))
}

async fn ids(scan: Scan<'_>) -> Result<BTreeSet<String>, ClientError> {
    let (mut items, mut ids) = (scan.items(), BTreeSet::new());
    while let Some(item) = items.next().await? {
        ids.extend(item.get("id").and_then(Value::as_str).map(str::to_owned));
    }
    Ok(ids)
}

fn check_index(
    runtime: &Runtime,
    table: &Table,
    items: &BTreeSet<String>,
) -> Result<String, BenchError> {
    until("waiting for the index", || {
        let rows = runtime
            .block_on(async { ids(table.index(INDEX).await?.scan()).await })
            .map_err(|it| it.to_string())?;
        let differing = rows.symmetric_difference(items).next();
        differing
            .map_or(Ok(format!("{} items", rows.len())), |id| Err(format!("it differs in {id}")))
    })
}

/// The consumer from before the loss must not continue as if nothing had happened.
fn check_stream(
    runtime: &Runtime,
    table: &Table,
    old: &mut Follower,
) -> Result<String, BenchError> {
    retry(runtime, "waiting for the old stream's end", async || {
        while old.next().await?.is_some() {}
        Ok(())
    })?;
    retry(runtime, "reading the new stream", async || {
        table.follow(StreamStart::Oldest).await?.next().await
    })?;
    Ok("the old one has ended, and a new one has records".to_owned())
}
