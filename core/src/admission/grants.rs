//! The algorithm of a GAC (global admission control) server, which distributes each table's
//! capacity among shards.
//!
//! ```text
//!   every 100 ms   shard ── demand, burst capacity ──────► reports ─┐
//!                                                                   ├─► one round over all shards
//!                  shard ◄─ share, burst capacity to move ─ grants ◄┘
//! ```
//!
//! **Shares** are always proportional to demand. A table below its capacity has the same headroom
//! on every shard, and one above it has the same shortfall. The shares of each round add up to the
//! full capacity, so clocks need not agree and delivery times do not matter: if one shard briefly
//! overspends while its smaller share is in transit, another underspends.
//!
//! **Burst capacity** also belongs to the table. The shards hold it, and it moves to where the
//! traffic is. A shard with clearly more than its share gets a lower rate for a while, even a
//! negative one, and the other shards get the difference. The transfers add up to zero.
//!
//! Throttled requests count as their shard's debt. When leadership moves, shares take a second to
//! follow, and clients that wait for the new leader send nothing to the old one. The old leader
//! would save up what the table lacks, so the table would get too little at first and too much
//! afterwards. With the debt counted, the old leader gives up capacity before its own queue has
//! drained.
//!
//! **The server keeps no state** that the next reports would not restore. If it does not know some
//! shard's demand, it grants nothing, and the shards keep their last shares for the moment.

use std::collections::BTreeMap;

use super::share::WHOLE;
use super::{BURST_SECONDS, Operation};
use crate::liveness::Peer;
use crate::planted::{self, Bug};
use crate::time::Nanos;

/// A shard that is silent for this long is ignored, because other shards lead its groups by then.
const MISSING_NANOS: u64 = Nanos::PER_SECOND;
/// Bounds on the time in which burst capacity moves to where it is needed. Within them, it moves
/// as fast as the table is used. Any slower, and a table is throttled despite its burst capacity;
/// any faster, and a late grant creates or loses too much. The minimum is more than twice the time
/// that a report needs to take effect, which prevents oscillation.
pub(super) const MOVED_MILLIS_MIN: i128 = 350;
pub(super) const MOVED_MILLIS_MAX: i128 = 30_000;
/// A surplus below this much of a shard's demand is not moved, because noise would move it back
/// and forth.
const KEPT_MILLIS: i128 = 30;
/// This part of a table's capacity is distributed evenly, for shards without recent requests. If
/// there is almost no demand, all of it is: each shard counts as wanting at least this many
/// thousandths of a unit a second.
const EVEN_PARTS: u64 = 16;
const WANTED_MIN: u64 = 10_000;
/// A smaller demand, in thousandths of a unit a second, is the remainder of a moving average.
pub(super) const WANTED_IDLE: u64 = 100;
/// An upper bound on a shard's demand and burst capacity, in thousandths of a unit, that keeps
/// sums and products from overflowing.
const MOST: u64 = 1 << 50;

/// A shard's demand for a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Report {
    /// The id of the table, or of a [quota](super::QuotaId).
    pub table: u64,
    /// Reads or writes.
    pub operation: Operation,
    /// Recent demand, in thousandths of a unit a second.
    pub wanted: u64,
    /// Burst capacity, in thousandths of a unit. Negative for a debt, which includes throttled
    /// requests.
    pub saved: i64,
}

/// What a shard may spend of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The id of the table, or of a [quota](super::QuotaId).
    pub table: u64,
    /// Reads or writes.
    pub operation: Operation,
    /// The shard's share of the table's capacity, as a fraction of 2^32.
    pub part: u64,
    /// The rate at which burst capacity moves to the shard, or away if negative, in thousandths of
    /// a unit a second.
    pub moved: i64,
}

#[derive(Debug, Default)]
struct Shard {
    heard_at: Nanos,
    has_reported: bool,
    /// The shard has no throughput to spare for bursts.
    is_crowded: bool,
    reports: Vec<Report>,
    grants: Vec<Grant>,
}

/// Of one table's reads, or its writes.
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    shards: u64,
    wanted: u64,
    saved: i128,
    /// The total surplus and the total shortfall of burst capacity.
    spare: i128,
    lacking: i128,
}

impl Sum {
    /// The minimum demand assumed for each shard.
    fn least(&self) -> u64 {
        (self.wanted / EVEN_PARTS / self.shards).max(WANTED_MIN)
    }

    fn part(&self, report: &Report) -> u64 {
        let all = u128::from(self.wanted) + u128::from(self.least()) * u128::from(self.shards);
        let own = u128::from(report.wanted) + u128::from(self.least());
        (u128::from(WHOLE) * own / all) as u64
    }

    /// A shard's surplus and shortfall of burst capacity.
    fn spare_of(&self, report: &Report) -> (i128, i128) {
        let due = self.saved * i128::from(self.part(report)) / i128::from(WHOLE);
        let more = i128::from(report.saved) - due;
        let kept = (i128::from(report.wanted) + i128::from(self.least())) * KEPT_MILLIS / 1000;
        ((more - kept).max(0), (-more).max(0))
    }

    fn grant(&self, report: &Report) -> Grant {
        let (spare, lacking) = self.spare_of(report);
        // A transfer is limited by both the total surplus and the total shortfall.
        let all = self.spare.min(self.lacking);
        let quickly = (all * 1000 / MOVED_MILLIS_MIN).min(self.wanted.into());
        let rate = quickly.max(all * 1000 / MOVED_MILLIS_MAX);
        let moved = lacking * rate / self.lacking.max(1) - spare * rate / self.spare.max(1);
        let (table, operation) = (report.table, report.operation);
        let times = if planted::has(Bug::GrantTwice) { 2 } else { 1 };
        Grant { table, operation, part: times * self.part(report), moved: moved as i64 }
    }
}

/// The shards' reported demand for each table, from which a GAC server computes their grants.
#[derive(Debug, Default)]
pub struct GrantServer {
    /// When a shard last reported demand, a debt or saturation, or the list of shards changed.
    busy_at: Nanos,
    shards: BTreeMap<Peer, Shard>,
}

impl GrantServer {
    /// Sets the cluster's shards.
    pub fn set_shards(&mut self, shards: impl Iterator<Item = Peer>, now: Nanos) {
        let mut before = std::mem::take(&mut self.shards);
        let known = |peer: Peer| {
            let new = || Shard { heard_at: now, ..Shard::default() };
            (peer, before.remove(&peer).unwrap_or_else(new))
        };
        (self.shards, self.busy_at) = (shards.map(known).collect(), now);
    }

    /// Records a shard's reports, which replace its earlier ones.
    pub fn report(
        &mut self,
        from: Peer,
        has_room: bool,
        reports: impl Iterator<Item = Report>,
        now: Nanos,
    ) {
        let Some(shard) = self.shards.get_mut(&from) else { return };
        (shard.heard_at, shard.has_reported) = (now, true);
        shard.is_crowded = !has_room;
        shard.reports.clear();
        shard.reports.extend(reports.map(|report| Report {
            wanted: report.wanted.min(MOST),
            saved: report.saved.clamp(-(MOST as i64), MOST as i64),
            ..report
        }));
        if !has_room || shard.reports.iter().any(|it| it.wanted >= WANTED_IDLE || it.saved < 0) {
            self.busy_at = now;
        }
    }

    /// Whether the next round of grants may be up to a second late. Without demand, the shards have even shares. After
    /// a second for each shard, every shard has therefore saved a second of each table's full capacity, and can serve
    /// all of its demand from that until the grants follow.
    #[must_use]
    pub fn is_idle(&self, now: Nanos) -> bool {
        let seconds = now.since(self.busy_at) / Nanos::PER_SECOND;
        seconds.min(BURST_SECONDS as u64) > self.shards.len() as u64
    }

    /// Recomputes all grants. Returns false, and grants nothing, if a shard has yet to report.
    pub fn distribute(&mut self, now: Nanos) -> bool {
        let mut is_whole = !self.shards.is_empty();
        for shard in self.shards.values_mut() {
            shard.grants.clear();
            if now.since(shard.heard_at) >= MISSING_NANOS {
                shard.reports.clear();
                shard.has_reported = false;
            } else {
                is_whole &= shard.has_reported;
            }
        }
        if !is_whole {
            return false;
        }
        let mut sums: BTreeMap<(u64, Operation), Sum> = BTreeMap::new();
        for report in self.shards.values().flat_map(|shard| &shard.reports) {
            let sum = sums.entry((report.table, report.operation)).or_default();
            sum.shards += 1;
            sum.wanted = sum.wanted.saturating_add(report.wanted);
            sum.saved += i128::from(report.saved);
        }
        for report in self.shards.values().flat_map(|shard| &shard.reports) {
            let sum = sums.get_mut(&(report.table, report.operation)).expect("it was added");
            let (spare, lacking) = sum.spare_of(report);
            sum.spare += spare;
            sum.lacking += lacking;
        }
        for Shard { reports, grants, .. } in self.shards.values_mut() {
            let grant = |report: &Report| sums[&(report.table, report.operation)].grant(report);
            grants.extend(reports.iter().map(grant));
        }
        true
    }

    /// The grants for one shard.
    pub fn grants(&self, to: Peer) -> &[Grant] {
        self.shards.get(&to).map_or(&[], |shard| &shard.grants)
    }

    /// The shards whose last report said that they are saturated. Silent shards do not count.
    pub fn saturated(&self) -> impl Iterator<Item = Peer> {
        let saturated =
            self.shards.iter().filter(|(_, shard)| shard.has_reported && shard.is_crowded);
        saturated.map(|(peer, _)| *peer)
    }

    /// Tables of which some shard reports.
    #[must_use]
    pub fn tables(&self) -> usize {
        let reports = self.shards.values().flat_map(|shard| &shard.reports);
        let tables: std::collections::BTreeSet<u64> = reports.map(|report| report.table).collect();
        tables.len()
    }
}
