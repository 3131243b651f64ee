//! `gameday --lost-zone`: five nodes with `share_zones` lose zone 3 for good, and one more node after the rebuild. No
//! command repairs anything.
//!
//! It passes if every group gets three replicas in the remaining two zones after each loss, `forebay admin moves` warns
//! of that, and the responses, the replicas and the archive agree with the ledger.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use forebay_core::liveness::SHARDS_PER_NODE;
use forebay_net::admin::MovesStatus;
use forebay_net::replication::MEMBERS_WANTED;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use tokio::runtime::Runtime;

use super::traffic::Traffic;
use super::verify::{self, Check, until};
use super::{RECOVERY_WRITES, open_tables, wait_for_writes};
use crate::error::BenchError;
use crate::fleet::site::{Region, Site, ZONES};

/// In the zones 1, 2, 3, 1 and 2.
const NODES: usize = 5;
/// The only node of zone 3.
const ALONE: usize = 2;
const REBUILD_AFTER_SECONDS: u64 = 7;
const OPERATIONS_PER_SECOND: u64 = 300;

pub(super) fn run(runtime: &Runtime, data_dir: &Path, seed: u64) -> Result<(), BenchError> {
    eprintln!("seed {seed}: starting {NODES} nodes in {ZONES} zones");
    let region = Region {
        rebuild_after_seconds: Some(REBUILD_AFTER_SECONDS),
        shares_zones: true,
        ..Region::default()
    };
    let mut site = Site::start(data_dir, NODES, None, region)?;
    let tables = open_tables(runtime, &site)?;
    let traffic = Traffic::start(runtime, &tables, OPERATIONS_PER_SECOND, seed);
    let played = play(&mut site, &traffic, &mut SmallRng::seed_from_u64(seed));
    let ledger = traffic.stop(runtime).ledger;
    let checks = match played {
        Ok(mut checks) => {
            let (table, items) = verify::table(runtime, &tables[0], &ledger);
            checks.extend([verify::responses(&ledger), table, verify::replicas(&site, ZONES - 1)]);
            checks.push(verify::archive(&site, items, Duration::ZERO));
            checks
        }
        Err(error) => vec![Check::of("The cluster healed itself", Err(error.to_string()))],
    };
    verify::report(&checks, &[site], seed)?;
    println!("\nGame day passed");
    Ok(())
}

fn play(site: &mut Site, traffic: &Traffic, rng: &mut SmallRng) -> Result<Vec<Check>, BenchError> {
    let others = Vec::from_iter((0..NODES).filter(|node| *node != ALONE));
    let second = *others.choose(rng).expect("there are four");
    let (mut checks, mut lost) = (Vec::new(), BTreeSet::new());
    for (node, name) in [(ALONE, "The lost zone is rebuilt"), (second, "A further node is rebuilt")]
    {
        wait_for_writes(traffic, 10 * RECOVERY_WRITES)?;
        eprintln!("{:7.1} s  node {} off for good", traffic.elapsed().as_secs_f64(), node + 1);
        site.power_off(&[node], rng)?;
        lost.insert(node);
        let began = Instant::now();
        let groups = until("waiting for three replicas", || complete_groups(site, &lost))?;
        let seconds = began.elapsed().as_secs_f64();
        let detail = format!(
            "{groups} groups have three replicas {seconds:.1} s after the loss of node {}",
            node + 1
        );
        checks.push(Check::of(name, Ok(detail)));
    }
    wait_for_writes(traffic, RECOVERY_WRITES)?;
    let warnings = until("waiting for the warning", || shared_zone_warnings(site))?;
    checks.push(Check::of("The cluster warns of the shared zones", Ok(warnings)));
    Ok(checks)
}

/// The number of groups, if each has exactly three storage replicas in two zones, and none on a lost node.
fn complete_groups(site: &Site, lost: &BTreeSet<usize>) -> Result<usize, String> {
    let leaders = verify::leaders(site)?;
    for leader in &leaders {
        let members = &leader.members;
        let is_complete = members.iter().all(|(shard, _, keeps)| {
            keeps == "storage" && !lost.contains(&((shard / SHARDS_PER_NODE) as usize))
        });
        let zones = BTreeSet::from_iter(members.iter().map(|(_, zone, _)| zone));
        if !is_complete || members.len() != MEMBERS_WANTED || zones.len() != ZONES - 1 {
            return Err(format!("group {} has the members {members:?}", leader.group));
        }
    }
    Ok(leaders.len())
}

fn shared_zone_warnings(site: &Site) -> Result<String, String> {
    let json = site.forebay("admin moves --node NODE --json").map_err(|it| it.to_string())?;
    let moves: MovesStatus = serde_json::from_str(&json).map_err(|it| it.to_string())?;
    match moves.lost_zones == [3] && moves.groups_sharing_zone > 0 {
        true => Ok(moves.warnings().join(" ")),
        false => Err(json),
    }
}
