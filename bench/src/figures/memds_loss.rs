//! `figures --only memds-loss`: kills all MemDS servers, and measures what keeps working and how
//! fast the service recovers.
//!
//! ```text
//!   writers ─► 2 routers ─► nodes       a table with cached routes       a table without
//!   start      SIGKILL of both servers  continues                        a specific error
//!   halfway    a partition splits       continues: shards redirect
//!   end        both servers restart     continues                        served again
//! ```
//!
//! The writers keep a ledger ([`crate::runner::load`]), and every key is read back at the end.

use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_launcher::ledger::Verdict;
use forebay_net::client::{Client, ClientConfig};

use super::Figures;
use crate::compare::statistics::Spread;
use crate::compare::table::{Table as Rows, whole};
use crate::error::BenchError;
use crate::fleet::cluster::{Cluster, Layout};
use crate::fleet::front::{Front, RouterKind};
use crate::runner;
use crate::runner::load::{LedgerLoad, WriteLog};
use crate::runner::tables::{connect, create, refused};

const ROUTERS: usize = 2;
/// Puts a second.
const RATE: u64 = 1000;
const KEYS: u32 = 2000;
const VALUE_BYTES: u32 = 100;
/// Load before the loss, and after all is well again.
const CALM: Duration = Duration::from_millis(500);
/// A key whose way is not known is asked for with so much patience.
const UNKNOWN_MAX: Duration = Duration::from_secs(2);
/// Until it is served after the servers' return, at most.
const SERVED_MAX: Duration = Duration::from_secs(60);
/// The aim: until all is known again.
const AIM: Duration = Duration::from_secs(5);

/// What one loss came to.
struct Outage {
    log: WriteLog,
    /// The longest time without a success, before and from the loss on.
    calm_ms: f64,
    gap_ms: f64,
    /// What a client reads that asks for what no router knows.
    named: String,
    complete_s: f64,
    served_s: f64,
    verdict: Verdict,
}

/// Losses of all MemDS servers under load.
pub(super) fn memds_loss(bench: &mut Figures<'_>) -> Result<(), BenchError> {
    let away = bench.duration();
    bench.begin_cluster(
        "All MemDS servers lost",
        &format!(
            "Three nodes, two MemDS servers and {ROUTERS} routers; {RATE} Puts per second through \
             the routers, on a table whose routes they have cached. Both servers are killed, the \
             table's partition is split halfway through the outage, and both servers restart {} s \
             after the kill.",
            away.as_secs()
        ),
    );
    let place = bench.cluster_place();
    let cluster = Cluster::start_of("forebay3", &place, &Layout::default())?;
    let mut front = Front::start(&cluster, &place)?;
    front.route(ROUTERS, RouterKind::PLAIN)?;
    bench.say_commands(cluster.commands().iter().chain(front.commands()));
    let mut losses = Vec::new();
    for round in 1..=bench.args.bench.rounds {
        let loss = bench.runner.block_on(lose(&cluster, &mut front, round, away))?;
        eprintln!(
            "loss {round}: {} Puts acknowledged, gap {:.1} ms, complete {:.2} s after the return",
            loss.log.successes.len(),
            loss.gap_ms,
            loss.complete_s
        );
        losses.push(loss);
    }
    bench.say(&page(&losses));
    let mut all = Verdict::default();
    losses.iter().for_each(|loss| all.take(&loss.verdict));
    runner::require_no_loss(&all)
}

async fn lose(
    cluster: &Cluster,
    front: &mut Front,
    round: u32,
    away: Duration,
) -> Result<Outage, BenchError> {
    let direct = connect(cluster).await?;
    let routers = front.natives();
    let routed = Client::connect(&routers[..], ClientConfig::default());
    let routed = routed.await.map_err(refused("connecting to the routers"))?;
    let name = format!("known-{round}");
    let known = create(&routed, &name, 1).await?;
    let item = Item::new().with("id", "ada");
    // Every router learns the way.
    for router in routers {
        let one = Client::connect(router, ClientConfig::default()).await;
        let table = one.map_err(refused("connecting to a router"))?.table(&name).await;
        let table = table.map_err(refused("describing a table"))?;
        table.put(&item).send().await.map_err(refused("a first item"))?;
    }
    // Made behind the routers' back.
    let hidden = format!("unknown-{round}");
    let made = create(&direct, &hidden, 1).await?;
    made.put(&item).send().await.map_err(refused("a first item"))?;
    let load = LedgerLoad::new(KEYS, VALUE_BYTES);
    let running = load.begin(&known, RATE);
    tokio::time::sleep(CALM).await;

    let lost_at = Instant::now();
    front.kill_memds();
    tokio::time::sleep(away / 2).await;
    cluster.admin(["split", "--node", &cluster.natives()[0].to_string(), "--table", &name])?;
    let unknown = routed.table(&hidden).await.map_err(refused("describing a table"))?;
    let named = match unknown.get(&item).timeout(UNKNOWN_MAX).send().await {
        Ok(_) => "**none: it was served**".to_owned(),
        Err(error) => error.to_string(),
    };
    tokio::time::sleep((lost_at + away).saturating_duration_since(Instant::now())).await;

    let back_at = Instant::now();
    let complete_s = front.run_memds()?.as_secs_f64();
    while let Err(error) = unknown.get(&item).timeout(UNKNOWN_MAX).send().await {
        if back_at.elapsed() > SERVED_MAX {
            return Err(BenchError::NotInTime {
                what: "waiting for MemDS",
                words: error.to_string(),
            });
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let served_s = back_at.elapsed().as_secs_f64();
    tokio::time::sleep(CALM).await;
    let log = running.end().await;
    let [calm_ms, gap_ms] = log.gaps_around(CALM, lost_at, log.ended_at);
    Ok(Outage {
        calm_ms,
        gap_ms,
        log,
        named,
        complete_s,
        served_s,
        verdict: load.verify(&known).await,
    })
}

fn page(losses: &[Outage]) -> String {
    let mut rows = Rows::new([
        "loss",
        "Puts",
        "failed",
        "gap before, ms",
        "longest gap, ms",
        "complete again, s",
        "unknown served, s",
        "lost",
    ]);
    for (loss, number) in losses.iter().zip(1..) {
        rows.row([
            format!("{number}"),
            whole(loss.log.successes.len() as f64),
            (loss.log.writes.refused + loss.log.writes.unknown).to_string(),
            format!("{:.1}", loss.calm_ms),
            format!("{:.1}", loss.gap_ms),
            format!("{:.2}", loss.complete_s),
            format!("{:.2}", loss.served_s),
            loss.verdict.violations().to_string(),
        ]);
    }
    let complete: Vec<f64> = losses.iter().map(|loss| loss.complete_s.max(loss.served_s)).collect();
    let complete = Spread::of(&complete);
    let verdict = if complete.max <= AIM.as_secs_f64() { "reached" } else { "**missed**" };
    let mut page = format!(
        "{}\nAll routes were known and served again after {:.2} s at the median, and {:.2} s at \
         most; the target is {} s: {verdict}.\n",
        rows.render(),
        complete.median,
        complete.max,
        AIM.as_secs()
    );
    if let Some(first) = losses.iter().find_map(|loss| loss.log.writes.first_refusal.as_ref()) {
        page.push_str(&format!("\n**Writes on known routes failed**, the first with: {first}\n"));
    }
    page.push_str("\nThe error that a client gets for a key whose route no router has cached:\n\n");
    let mut named: Vec<&str> = losses.iter().map(|loss| loss.named.as_str()).collect();
    named.sort_unstable();
    named.dedup();
    named.iter().for_each(|words| page.push_str(&format!("> {words}\n")));
    page
}
