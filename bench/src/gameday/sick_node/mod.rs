//! `gameday --sick-node`: one of four nodes is half broken for good, and no command repairs anything.
//!
//! ```text
//!   boto3 ─► HAProxy ─► the routers of ─┬─ three healthy nodes ◄─ the native client, with a ledger
//!                                       └─ a sick one
//! ```
//!
//! boto3 has its default retries and timeouts, and HAProxy the manual's configuration. Each kind of fault gets a new
//! cluster. It passes if:
//! * no call of boto3 fails from 10 s after the fault on, and at most 1 % of its eventually consistent Gets are then
//!   over 2 s old;
//! * within 30 s, `forebay status` names the node and the cause, and then the first line of `forebay health` does;
//! * every group gets three storage replicas on the other nodes;
//! * the responses and the table agree with the ledger.

mod application;
mod ballast;

use std::path::Path;
use std::time::Duration;

use clap::ValueEnum as _;
use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_net::admin::GroupDescription;
use forebay_net::replication::MEMBERS_WANTED;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::runtime::Runtime;

use super::open_tables;
use super::traffic::Traffic;
use super::verify::{self, Check, until};
use crate::error::BenchError;
use crate::fleet::site::{Region, Sickness, Site};
use application::{Application, now_s};
use ballast::Ballast;

const NODES: usize = 4;
const REBUILD_AFTER_SECONDS: u64 = 10;
const OPERATIONS_PER_SECOND: u64 = 100;
/// The traffic before the fault.
const CALM_S: f64 = 5.0;
/// Calls may fail for so long after the fault's start.
const GRACE_S: f64 = 10.0;
/// `status` must name the cause within this time. The fault lasts at least as long.
const REPORT_S: f64 = 30.0;
const STATUS_PAUSE: Duration = Duration::from_secs(1);

pub(super) fn run(
    runtime: &Runtime,
    data_dir: &Path,
    python: &str,
    kinds: &[Sickness],
    seed: u64,
) -> Result<(), BenchError> {
    let chosen = Sickness::value_variants()
        .iter()
        .zip(0..)
        .filter(|(it, _)| kinds.is_empty() || kinds.contains(it));
    for (&sickness, number) in chosen {
        // A seed repeats each kind's day, whichever others run.
        let mut rng = SmallRng::seed_from_u64(seed.wrapping_add(number as u64));
        let node = rng.random_range(0..NODES);
        let name = sickness.to_possible_value().expect("all kinds have names");
        eprintln!(
            "seed {seed}: starting {NODES} nodes; node {} will be {}",
            node + 1,
            name.get_name()
        );
        let region = Region {
            nodes_before: number * NODES,
            is_generated: true,
            rebuild_after_seconds: Some(REBUILD_AFTER_SECONDS),
            // The sick node can be alone in its zone.
            shares_zones: true,
            ..Region::default()
        };
        let mut site = Site::start(data_dir, NODES, None, region)?;
        let tables = open_tables(runtime, &site)?;
        let traffic = Traffic::start(runtime, &tables, OPERATIONS_PER_SECOND, seed);
        let played = play(runtime, &mut site, python, (node, sickness), &mut rng);
        let ledger = traffic.stop(runtime).ledger;
        let mut checks = played
            .unwrap_or_else(|error| vec![Check::of("The cluster serves", Err(error.to_string()))]);
        checks.extend([verify::responses(&ledger), verify::table(runtime, &tables[0], &ledger).0]);
        verify::report(&checks, &[site], seed)?;
    }
    println!("\nGame day passed");
    Ok(())
}

fn play(
    runtime: &Runtime,
    site: &mut Site,
    python: &str,
    (node, sickness): (usize, Sickness),
    rng: &mut SmallRng,
) -> Result<Vec<Check>, BenchError> {
    let ballast =
        (sickness == Sickness::Full).then(|| Ballast::create(runtime, site)).transpose()?;
    let application = Application::start(site, python)?;
    let calls_since =
        |since_s| until("waiting for boto3", || application.calls_until_all_began(since_s));
    calls_since(0.0)?;
    calls_since(now_s() + CALM_S)?;
    let fault_s = now_s();
    site.sicken(node, sickness, rng)?;
    ballast.into_iter().for_each(|it| it.start(runtime));
    let reported = Check::of("Status names the cause", await_cause(site, node, sickness, fault_s));
    let cause = match sickness {
        Sickness::Dead => "is down",
        Sickness::Paused => "did not respond",
        _ => status_words(sickness),
    };
    let diagnosed = Check::of(verify::HEALTH_CHECK, verify::diagnosis(site, &[node], cause));
    let healed = until("waiting for three current replicas", || current_groups(site, node));
    let healed = healed.map(|groups| {
        format!("{groups} groups have three on the other nodes after {:.0} s", now_s() - fault_s)
    });
    let healed = Check::of("Replicas are replaced", healed.map_err(|it| it.to_string()));
    // A call on a connection to a dead node ends only at boto3's timeout, and must succeed then.
    let calls = calls_since(now_s().max(fault_s + REPORT_S))?;
    Ok(application::judge(&calls, fault_s, GRACE_S)
        .into_iter()
        .chain([reported, diagnosed, healed])
        .collect())
}

fn status_words(sickness: Sickness) -> &'static str {
    match sickness {
        Sickness::Dead | Sickness::Paused => "UNREACHABLE",
        Sickness::Full => "disk is full",
        Sickness::Hung => "disk hangs",
        Sickness::LargeOut | Sickness::LargeIn => "loses large packets",
    }
}

/// Waits until another node's status has a line with the sick node and the cause. A node must also know of its own hang,
/// and its own word for a full disk suffices.
fn await_cause(
    site: &Site,
    node: usize,
    sickness: Sickness,
    fault_s: f64,
) -> Result<String, String> {
    let cause = status_words(sickness);
    let name = &site.names()[node];
    loop {
        let line_of = |node: usize, subject: &str| {
            let status = site.status(node).ok()?;
            // "Its disk is full or hangs" names no cause.
            let mut lines = status.lines().filter(|it| !it.contains("full or hangs"));
            lines.find(|it| it.contains(subject) && it.contains(cause)).map(str::to_owned)
        };
        let line = (0..NODES).filter(|it| *it != node).find_map(|other| line_of(other, name));
        let line = match sickness {
            Sickness::Hung => line.filter(|_| line_of(node, "the disk hangs").is_some()),
            // The other nodes find it stalled only when it has also used up its reserve for their entries.
            Sickness::Full => line.or_else(|| line_of(node, "the disk is full")),
            _ => line,
        };
        let seconds = now_s() - fault_s;
        match line {
            _ if seconds > REPORT_S => {
                return Err(format!("no status has \"{cause}\" for {name} within {REPORT_S} s"));
            }
            Some(line) => return Ok(format!("after {seconds:.0} s: {}", line.trim())),
            None => std::thread::sleep(STATUS_PAUSE),
        }
    }
}

/// The number of groups, if each has three storage replicas that its leader reaches, and none on the sick node.
fn current_groups(site: &Site, sick: usize) -> Result<usize, String> {
    let leaders = verify::leaders(site)?;
    for GroupDescription { group, members, learners, unreached, .. } in &leaders {
        let is_current = |(shard, _, keeps): &(u32, u16, String)| {
            keeps == "storage"
                && (shard / SHARDS_PER_NODE) as usize != sick
                && !learners.iter().flatten().chain(unreached).any(|it| it == shard)
        };
        if members.len() != MEMBERS_WANTED || !members.iter().all(is_current) {
            return Err(format!("group {group} has the members {members:?}"));
        }
    }
    Ok(leaders.len())
}
