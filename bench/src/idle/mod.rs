//! `idle`: measures the cost of replication groups that get no requests.
//!
//! ```text
//!   three node processes ── tables of many partitions ──► many groups, three members each
//!        │ every group has a leader, and no client sends requests
//!        └── link and process counters, before and after a few seconds
//! ```
//!
//! Leases and heartbeats are per pair of shards, so ten thousand idle groups should add no
//! messages. The control is the same cluster with only the system group. With `--kill` and
//! `--pause`, [`disturb`] measures how long re-election takes.

mod disturb;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;
use serde::Serialize;

use crate::amount::{count32, mib, seconds};
use crate::compare::table::{Table, whole};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Layout};
use crate::runner::observe::{ELECTIONS_MAX, until_led};
use crate::runner::{Host, Runner, tables};
use disturb::Recovery;

/// Partitions of one table. Each table is made when the groups of those before it have leaders: what is
/// measured are idle groups, not the making of many.
const PARTITIONS_PER_TABLE: u32 = 100;
/// Groups between two lines of progress.
const SAID_EVERY: u32 = 1000;
/// After the last group has a leader: what is left of the making ends.
const CALM: Duration = Duration::from_secs(3);
/// It takes no longer than this, or belongs to what idle groups cost.
const CALM_MAX: Duration = Duration::from_secs(60);
/// Three nodes that say no more than this beside their heartbeats have nothing left to do.
const CALM_MESSAGES_S: f64 = 300.0;
/// Counters are published a few times a second.
const PUBLISHED_AFTER: Duration = Duration::from_millis(600);

/// `forebay-bench idle`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IdleArgs {
    /// Groups, each with a member on each of the three nodes
    #[arg(long, default_value_t = 10_000, value_parser = count32(1..=1_000_000))]
    pub(crate) groups: u32,
    /// Seconds to measure
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
          value_parser = seconds(1..=3600))]
    pub(crate) duration: u64,
    /// Memory of each node
    #[arg(long, value_name = "MIB", default_value_t = 1024,
          value_parser = mib(32..=1 << 20))]
    pub(crate) memory_mib: u64,
    /// Then kill a node with SIGKILL, and restart it once the other nodes lead all groups
    #[arg(long)]
    pub(crate) kill: bool,
    /// Then pause all three nodes with SIGSTOP for two seconds
    #[arg(long)]
    pub(crate) pause: bool,
    /// Parent of the nodes' temporary data directories
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub(crate) data_dir: PathBuf,
    /// Write idle.md and idle.json into DIR
    #[arg(long, value_name = "DIR")]
    pub(crate) report: Option<PathBuf>,
}

/// What some seconds brought, over all three nodes.
#[derive(Clone, Copy, Debug, Serialize)]
struct Counted {
    groups: u64,
    /// Of each pair of nodes, both directions together.
    messages_per_pair_s: f64,
    bytes_per_pair_s: f64,
    /// Of a core, each node's.
    cpu_percent: f64,
    /// The most that each node ever had in use.
    resident_mib: f64,
    /// Leads won and lost meanwhile: none is to be.
    leads_changed: f64,
}

#[derive(Debug, Serialize)]
struct IdleResults {
    #[serde(flatten)]
    host: Host,
    commands: Vec<String>,
    seconds: u64,
    made_in_s: f64,
    counted: Vec<Counted>,
    disturbed: Vec<Recovery>,
}

/// `forebay-bench idle`.
pub(crate) fn idle(args: &IdleArgs) -> Result<(), BenchError> {
    let runner = Runner::start(1, args.report.as_deref())?;
    let place = Place::at(&args.data_dir, None);
    let shape = Layout { memory_mib: args.memory_mib, ..Layout::default() };
    let mut cluster = Cluster::start_of("forebay3", &place, &shape)?;
    std::thread::sleep(CALM);
    let none = count(&cluster, args.duration)?;
    let began = Instant::now();
    runner.block_on(make(&cluster, args.groups))?;
    let made_in_s = began.elapsed().as_secs_f64();
    calm(&cluster)?;
    let many = count(&cluster, args.duration)?;
    let disturbed = disturb::all(args, &mut cluster)?;
    let results = IdleResults {
        host: Host::here(&args.data_dir),
        commands: cluster.commands().to_vec(),
        seconds: args.duration,
        made_in_s,
        counted: vec![none, many],
        disturbed,
    };
    runner.report("idle", &markdown(&results), &results)
}

/// Makes tables until there are so many groups, and waits until each has a leader.
async fn make(cluster: &Cluster, groups: u32) -> Result<(), BenchError> {
    let client = tables::connect(cluster).await?.with_request_timeout(ELECTIONS_MAX);
    let (mut made, began) = (0, Instant::now());
    while made < groups {
        let partitions = (groups - made).min(PARTITIONS_PER_TABLE);
        tables::create_patiently(&client, &format!("idle{made}"), partitions).await?;
        made += partitions;
        if made.is_multiple_of(SAID_EVERY) || made == groups {
            eprintln!(
                "{made} of {groups} groups created in {:.0} s",
                began.elapsed().as_secs_f64()
            );
        }
        // The system group is one more.
        until_led(cluster, made + 1)?;
    }
    Ok(())
}

/// Waits until what is left of the making has ended: reports to the system group's leader, and what
/// each member tells its leader of its first checkpoint.
fn calm(cluster: &Cluster) -> Result<(), BenchError> {
    let began = Instant::now();
    std::thread::sleep(CALM);
    let mut before = sent(cluster)?;
    while began.elapsed() < CALM_MAX {
        std::thread::sleep(CALM);
        let after = sent(cluster)?;
        if after - before <= CALM_MESSAGES_S * CALM.as_secs_f64() {
            break;
        }
        before = after;
    }
    Ok(())
}

/// Messages between nodes so far.
fn sent(cluster: &Cluster) -> Result<f64, BenchError> {
    Ok(total(&cluster.metrics()?, "link_sent_messages_total"))
}

fn count(cluster: &Cluster, seconds: u64) -> Result<Counted, BenchError> {
    std::thread::sleep(PUBLISHED_AFTER);
    let (before, cpu_before, began) = (cluster.metrics()?, cluster.cpu_micros(), Instant::now());
    std::thread::sleep(Duration::from_secs(seconds));
    let (after, cpu_after) = (cluster.metrics()?, cluster.cpu_micros());
    let elapsed = began.elapsed().as_secs_f64();
    let grown = |name| total(&after, name) - total(&before, name);
    let nodes = after.len() as f64;
    let pairs = nodes * (nodes - 1.0) / 2.0;
    Ok(Counted {
        groups: total(&after, "groups_leased") as u64,
        messages_per_pair_s: grown("link_sent_messages_total") / pairs / elapsed,
        bytes_per_pair_s: grown("link_sent_bytes_total") / pairs / elapsed,
        cpu_percent: (cpu_after - cpu_before) as f64 / 1e4 / nodes / elapsed,
        resident_mib: cluster.resident_peak_bytes() as f64 / nodes / f64::from(1 << 20),
        leads_changed: grown("leads_won_total") + grown("leads_lost_total"),
    })
}

fn markdown(results: &IdleResults) -> String {
    let mut table = Table::new([
        "groups with a leader and a lease",
        "messages/s of a pair of nodes",
        "bytes/s of a pair",
        "CPU of a node, %",
        "memory of a node, MiB at most",
        "leaderships won or lost",
    ]);
    for one in &results.counted {
        table.row([
            whole(one.groups as f64),
            format!("{:.1}", one.messages_per_pair_s),
            whole(one.bytes_per_pair_s),
            format!("{:.1}", one.cpu_percent),
            whole(one.resident_mib),
            whole(one.leads_changed),
        ]);
    }
    format!(
        "# Idle groups\n\n{}  \nthree nodes, {} s each; messages count both directions: heartbeats and their responses, ten per second each way; the groups were created in {:.0} s\n\n```\n{}\n```\n\n{}\nIdle groups should add no messages, and no leader should change.\n{}",
        results.host.line(),
        results.seconds,
        results.made_in_s,
        results.commands.join("\n"),
        table.render(),
        disturb::markdown(&results.disturbed)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_shows_both_numbers_of_groups() {
        let counted = |groups| Counted {
            groups,
            messages_per_pair_s: 40.0,
            bytes_per_pair_s: 4321.0,
            cpu_percent: 1.5,
            resident_mib: 77.0,
            leads_changed: 0.0,
        };
        let results = IdleResults {
            host: Host::default(),
            commands: vec!["forebay node".to_owned()],
            seconds: 10,
            made_in_s: 25.0,
            counted: vec![counted(1), counted(10_001)],
            disturbed: Vec::new(),
        };
        let page = markdown(&results);
        for words in ["| 1 ", "| 10,001 ", "40.0", "4,321", "1.5", "77"] {
            assert!(page.contains(words), "{words} in\n{page}");
        }
    }
}
