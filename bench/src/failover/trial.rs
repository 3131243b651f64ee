//! One failover trial under fixed-rate Puts.

use std::time::{Duration, Instant};

use forebay_launcher::metrics::total;
use forebay_net::client::Table;
use tokio::runtime::Runtime;

use super::report::Trial;
use super::{CATCH_UP_MAX, FailoverArgs, How, RECOVERY_MAX, gray};
use crate::error::BenchError;
use crate::fleet::Place;
use crate::fleet::cluster::{Cluster, Shape};
use crate::runner::gap::{self, Gaps};
use crate::runner::load::Load;
use crate::runner::observe;
use crate::runner::tables::{connect, create};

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

/// What trials work on.
pub(super) struct Bench<'a> {
    args: &'a FailoverArgs,
    pub(super) cluster: Cluster,
    pub(super) table: Table,
    group: u64,
    pub(super) load: Load,
}

impl Bench<'_> {
    /// Three nodes and a table, whose only partition all trials write to.
    pub(super) fn start<'a>(
        args: &'a FailoverArgs,
        place: &Place,
        runtime: &Runtime,
    ) -> Result<Bench<'a>, BenchError> {
        let hows = args.hows();
        // Relay and disks are there only where they are what is measured.
        let shape = Shape {
            tls: args.tls,
            relayed: hows.contains(&How::Gray),
            disk_bytes: hows.iter().any(|how| how.ails_disk()).then_some(DISK_BYTES),
            ..Shape::default()
        };
        let cluster = Cluster::start_of(name_in(place), place, &shape)?;
        let table =
            runtime.block_on(async { create(&connect(&cluster).await?, TABLE, 1).await })?;
        let group = table.description().partitions[0].group.0;
        let load = Load::new(args.keys, args.value_bytes());
        Ok(Bench { args, cluster, table, group, load })
    }

    fn nodes(&self) -> usize {
        self.cluster.natives().len()
    }

    /// How often a member of any group has become leader, on all nodes.
    fn elections(&self) -> Result<f64, BenchError> {
        Ok(total(&self.cluster.metrics()?, "leads_won_total"))
    }

    pub(super) async fn trial(&mut self, how: How, number: usize) -> Result<Trial, BenchError> {
        // Start from equal replicas, so that any two of them make the same majority.
        observe::until_equal(&self.cluster, self.group, CATCH_UP_MAX).await?;
        let leader = observe::leader(&self.cluster, self.group, RECOVERY_MAX).await?;
        let cut = gray::Cut::of_trial(number);
        let elected = match how {
            How::Gray => Some(self.elections()?),
            _ => None,
        };
        // Overwrites would succeed on a full disk.
        self.load.grow(how == How::Full);
        let load = self.load.begin(&self.table, self.args.rate());
        tokio::time::sleep(BEFORE).await;
        let fault_at = Instant::now();
        let mut fault = None;
        match how {
            How::Nothing => {}
            How::Kill => self.cluster.kill(leader),
            How::Stop => self.cluster.pause(leader),
            How::HandOver => {
                let to = (leader + 1) % self.nodes();
                observe::hand_over(&self.cluster, self.group, to)?;
            }
            How::Gray => {
                cut.begin(self.cluster.relay().expect("gray trials have one"), leader);
                tokio::time::sleep(gray::BROKEN).await;
            }
            How::Full | How::Freeze => {
                let disk = self.cluster.disk(leader).expect("trials of disks have them");
                let begun = if how == How::Full { disk.fill() } else { disk.try_freeze() };
                fault = Some(begun.map_err(BenchError::NoSmallDisk)?);
                tokio::time::sleep(Duration::from_secs(self.args.hold)).await;
            }
            How::Restart => {
                for node in 0..self.nodes() {
                    self.cluster.end(node)?;
                    self.cluster.run(node)?;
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
                self.cluster.run(leader)?;
            }
            How::Stop => self.cluster.resume(leader),
            How::Gray => self.cluster.relay().expect("gray trials have one").heal(),
            How::Full | How::Freeze => drop(fault.take()),
            How::Nothing | How::HandOver | How::Restart => {}
        }
        let stayed = match how.ails_disk() {
            true => observe::leader(&self.cluster, self.group, RECOVERY_MAX).await? == leader,
            false => false,
        };
        let caught_up = match how {
            How::Nothing | How::HandOver => Ok(Duration::ZERO),
            How::Gray => {
                // The disconnected node has been a follower all along.
                let cut_off = (leader + 1) % self.nodes();
                observe::until_caught_up(&self.cluster, self.group, cut_off, CATCH_UP_MAX).await
            }
            _ => observe::until_caught_up(&self.cluster, self.group, leader, CATCH_UP_MAX).await,
        };
        if how.has_return() {
            tokio::time::sleep(AFTER).await;
        }
        let log = load.end().await;
        let caught_up = caught_up?;
        let elections = match elected {
            Some(before) => Some((self.elections()? - before) as u64),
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
            asked: log.asked,
            acknowledged: log.successes.len() as u64,
            unknown: log.unknown,
            refused: log.refused,
            not_asked: log.not_asked,
            first_refusal: log.first_refusal,
        })
    }
}

/// What the cluster is called in messages, and in the names of its directories.
pub(super) fn name_in(place: &Place) -> &'static str {
    if place.program.is_some() { "forebay3-other" } else { "forebay3" }
}
