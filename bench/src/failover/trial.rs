//! One failover trial under fixed-rate Puts.

use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;

use super::report::Trial;
use super::{FailoverArgs, How, gray};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Layout};
use crate::runner::gap::{self, Gaps};
use crate::runner::load::LedgerLoad;
use crate::runner::tables::{connect, create};
use crate::runner::testbed::{RECOVERY_MAX, Testbed};
use crate::runner::{Runner, observe};

/// The table's name.
const TABLE: &str = "failover";
/// Load before the fault: long enough to see what gaps there are without one.
const BEFORE: Duration = Duration::from_millis(1000);
/// Load after the first success behind the fault, or behind the node's return.
const AFTER: Duration = Duration::from_millis(1000);
/// Of it, what a hand-over answers for: it takes milliseconds, and disks have slow moments of their own.
const HANDED_OVER: Duration = Duration::from_millis(250);
/// From one node's return to the next one's stop, when all are started anew.
const BETWEEN_STOPS: Duration = Duration::from_secs(3);
/// A node's own disk has room for its log, and for what a growing load writes meanwhile. It is sparse.
const DISK_BYTES: u64 = 3 << 30;

/// Three nodes and a table, whose only partition all trials write to.
pub(super) fn start(
    args: &FailoverArgs,
    place: &Place,
    runner: &Runner,
) -> Result<Testbed, BenchError> {
    let hows = args.hows();
    // Relay and disks are there only where they are what is measured.
    let shape = Layout {
        tls: args.tls,
        relayed: hows.contains(&How::Gray),
        disk_bytes: hows.iter().any(|how| how.ails_disk()).then_some(DISK_BYTES),
        ..Layout::default()
    };
    let cluster = Cluster::start_of(name_in(place), place, &shape)?;
    let table = runner.block_on(async { create(&connect(&cluster).await?, TABLE, 1).await })?;
    Ok(Testbed::new(cluster, table, LedgerLoad::new(args.keys, args.value_bytes())))
}

/// How often a member of any group has become leader, on all nodes.
fn count_elections(testbed: &Testbed) -> Result<f64, BenchError> {
    Ok(total(&testbed.cluster.metrics()?, "leads_won_total"))
}

pub(super) async fn run(
    args: &FailoverArgs,
    testbed: &mut Testbed,
    how: How,
    number: usize,
) -> Result<Trial, BenchError> {
    let nodes = testbed.cluster.natives().len();
    // Start from equal replicas, so that any two of them make the same majority.
    testbed.until_equal()?;
    let leader = testbed.leader()?;
    let cut = gray::Cut::of_trial(number);
    let elected = match how {
        How::Gray => Some(count_elections(testbed)?),
        _ => None,
    };
    // Overwrites would succeed on a full disk.
    testbed.load.grow(how == How::Full);
    let load = testbed.load.begin(&testbed.table, args.rate());
    tokio::time::sleep(BEFORE).await;
    let fault_at = Instant::now();
    let mut fault = None;
    match how {
        How::Nothing => {}
        How::Kill => testbed.cluster.kill(leader),
        How::Stop => testbed.cluster.pause(leader),
        How::HandOver => {
            let to = (leader + 1) % nodes;
            observe::hand_over(&testbed.cluster, testbed.group, to)?;
        }
        How::Gray => {
            cut.begin(testbed.cluster.relay().expect("gray trials have one"), leader);
            tokio::time::sleep(gray::BROKEN).await;
        }
        How::Full | How::Freeze => {
            let disk = testbed.cluster.disk(leader).expect("trials of disks have them");
            let begun = if how == How::Full { disk.fill() } else { disk.try_freeze() };
            fault = Some(begun.map_err(BenchError::NoSmallDisk)?);
            tokio::time::sleep(Duration::from_secs(args.hold)).await;
        }
        How::Restart => {
            for node in 0..nodes {
                testbed.cluster.end(node)?;
                testbed.cluster.run(node)?;
                tokio::time::sleep(BETWEEN_STOPS).await;
            }
        }
    }
    let recovered = load.until_success_after(Instant::now(), RECOVERY_MAX).await;
    let recovered_at = Instant::now();
    tokio::time::sleep(AFTER).await;
    let back_at = Instant::now();
    match how {
        How::Kill => {
            testbed.cluster.run(leader)?;
        }
        How::Stop => testbed.cluster.resume(leader),
        How::Gray => testbed.cluster.relay().expect("gray trials have one").heal(),
        How::Full | How::Freeze => drop(fault.take()),
        How::Nothing | How::HandOver | How::Restart => {}
    }
    let stayed = match how.ails_disk() {
        true => testbed.leader()? == leader,
        false => false,
    };
    let caught_up = match how {
        How::Nothing | How::HandOver => Ok(Duration::ZERO),
        How::Gray => {
            // The disconnected node has been a follower all along.
            let cut_off = (leader + 1) % nodes;
            testbed.until_caught_up(cut_off)
        }
        _ => testbed.until_caught_up(leader),
    };
    if how.has_return() {
        tokio::time::sleep(AFTER).await;
    }
    let log = load.end().await;
    let caught_up = caught_up?;
    let elections = match elected {
        Some(before) => Some((count_elections(testbed)? - before) as u64),
        None => None,
    };
    let gaps = Gaps::of(&log.successes);
    let over_at = match how {
        How::HandOver => recovered_at + HANDED_OVER,
        _ => back_at,
    };
    let [calm_ms, gap_ms] = log.gaps_around(BEFORE, fault_at, over_at);
    let [back, end] = [back_at, log.ended_at].map(|at| log.nanos_at(at));
    Ok(Trial {
        how,
        other: false,
        node: leader + 1,
        after_percent: None,
        broken: (how == How::Gray).then_some(cut.name()),
        elections,
        stayed,
        recovered,
        calm_ms,
        gap_ms,
        return_gap_ms: how.has_return().then(|| gap::millis(gaps.longest(back, end))),
        caught_up_ms: caught_up.as_secs_f64() * 1e3,
        writes: log.writes,
    })
}

/// What the cluster is called in messages, and in the names of its directories.
pub(super) fn name_in(place: &Place) -> &'static str {
    if place.program.is_some() { "forebay3-other" } else { "forebay3" }
}
