//! Three zones that are far apart, whose operator changes the lease and the leading zones during faults.
//!
//! ```text
//!   setup ─► faults; the lease and the zones change ─► leaders reach their zone ─► calm: no election ─► audit
//! ```
//!
//! The usual checkers apply throughout, among them those of linearizability and of two leaseholders. The clients are in
//! zone 0, and the routers, MemDS and GAC servers in the zones in turn.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::ids::{Ballot, GroupId};
use forebay_net::metrics::ZonesStatus;
use forebay_net::replication::{LeadershipChange, MemberState, Topology};
use forebay_storage::sim_disk::SimRandom;

use super::membership::leads_system;
use super::plan::{Fault, Plan, Planned};
use super::world::World;
use super::{FailureKind, Options, between, mixed};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
const ZONES: usize = 3;
/// The longest round trip of a run, by its seed.
const ROUND_TRIPS_NANOS: [u64; 3] = [2 * MILLI, 70 * MILLI, 200 * MILLI];
/// The tables must exist by then, and the first fault is no earlier.
pub(super) const SETUP_NANOS: u64 = 9 * SECOND;
/// The faults end this long before the clients stop.
const QUIET_NANOS: u64 = 22 * SECOND;
/// After the last fault, the groups elect leaders and get their members back within this time.
const HEALING_NANOS: u64 = 8 * SECOND;
/// No election may happen for at least this long.
const CALM_NANOS: u64 = 8 * SECOND;
const LEASE_MILLIS_MAX: u64 = 3_000;

/// The distances of a run, its operator, and the checks of where leaders are.
#[derive(Debug)]
pub(super) struct FarZones {
    random: SimRandom,
    /// The delays in one direction, by the zone that the link does not touch.
    delays_nanos: [u64; ZONES],
    lease_millis_min: u32,
    /// The zones that the operator wants in the end.
    zones: Vec<u16>,
    faults_end_at: u64,
    /// Since when all leaders have been in their zone, and each group's ballot then.
    calm: Option<(u64, BTreeMap<GroupId, Ballot>)>,
}

fn draw_zones(random: &mut SimRandom) -> Vec<u16> {
    let (first, step) = (random.below(ZONES), 1 + random.below(ZONES - 1));
    Vec::from_iter((0..1 + random.below(2)).map(|it| ((first + it * step) % ZONES) as u16))
}

impl FarZones {
    pub(super) fn draw(options: &Options) -> FarZones {
        let mut random = SimRandom::new(mixed(options.seed, 790));
        let longest_nanos = FarZones::round_trip_nanos(options);
        let mut delays_nanos = [(); ZONES].map(|()| match random.below(4) {
            0 => MILLI,
            _ => between(&mut random, longest_nanos / 4, longest_nanos / 2),
        });
        delays_nanos[random.below(ZONES)] = longest_nanos / 2;
        FarZones {
            delays_nanos,
            lease_millis_min: ZonesStatus::suitable_lease_millis(longest_nanos),
            zones: draw_zones(&mut random),
            faults_end_at: faults_end_at(options),
            calm: None,
            random,
        }
    }

    /// The longest round trip of the run, without jitter.
    pub(super) fn round_trip_nanos(options: &Options) -> u64 {
        ROUND_TRIPS_NANOS[(options.seed % ROUND_TRIPS_NANOS.len() as u64) as usize]
    }

    /// The list as `forebay admin init --lease` makes it.
    pub(super) fn with_lease(&self, topology: Arc<Topology>) -> Arc<Topology> {
        let changed = topology.with_leadership(&LeadershipChange::Lease(self.lease_millis_min));
        changed.expect("the lease is valid").map_or(topology, Arc::new)
    }

    /// The delay from one zone to another.
    pub(super) fn delay_nanos(&self, from: usize, to: usize) -> u64 {
        let (from, to) = (from % ZONES, to % ZONES);
        if from == to { 0 } else { self.delays_nanos[ZONES - from - to] }
    }

    fn next_change(&mut self, now: u64) -> Option<LeadershipChange> {
        if now >= self.faults_end_at || now < SETUP_NANOS {
            return Some(LeadershipChange::Zones(self.zones.clone()));
        }
        let lease_millis = match self.random.below(16) {
            0 => return Some(LeadershipChange::Zones(draw_zones(&mut self.random))),
            1 => self.lease_millis_min.into(),
            2 => between(&mut self.random, self.lease_millis_min.into(), LEASE_MILLIS_MAX),
            _ => return None,
        };
        Some(LeadershipChange::Lease(lease_millis as u32))
    }

    /// Why the run is not over yet.
    pub(super) fn what_is_left(&self, now: u64) -> Option<String> {
        let is_done = self.calm.as_ref().is_some_and(|(since, _)| now >= since + CALM_NANOS);
        (!is_done).then(|| format!("not all leaders have stayed in zone {}", self.zones[0]))
    }
}

fn faults_end_at(options: &Options) -> u64 {
    options.nanos.saturating_sub(QUIET_NANOS).max(SETUP_NANOS)
}

impl Plan {
    /// Faults around the leases: nodes that are cut off, stopped or restarted, also several at once.
    pub(super) fn draw_far_zones(options: &Options) -> Plan {
        let (random, nodes) = (&mut SimRandom::new(mixed(options.seed, 791)), options.nodes);
        let (mut at, end, mut faults) = (SETUP_NANOS, faults_end_at(options), Vec::new());
        loop {
            let (node, nanos) = (random.below(nodes), between(random, 100 * MILLI, 4 * SECOND));
            at += between(random, 100 * MILLI, 4 * SECOND);
            if at + nanos >= end {
                return Plan { faults };
            }
            let mut add = |nanos, fault| faults.push(Planned { at, nanos, fault });
            match random.below(7) {
                0 => add(nanos, Fault::Kill { place: node }),
                1 => add(nanos, Fault::PowerCut { node }),
                2 => add(nanos, Fault::Pause { place: node, inside: true, long: false }),
                3 => add(nanos, Fault::Cut { from: node, to: (node + 1) % nodes }),
                4 => add(nanos, Fault::Sever { node }),
                // The node goes on serving reads, while its supporters forget their support.
                _ => {
                    add(nanos, Fault::Sever { node });
                    let others = (0..nodes).filter(|other| *other != node);
                    others.for_each(|place| add(50 * MILLI, Fault::Kill { place }));
                }
            }
            at += nanos;
        }
    }
}

impl World {
    /// Gives the network its delays, and the clients the patience for them.
    pub(super) fn spread_over_zones(&mut self) {
        let Some(far) = &self.far_zones else { return };
        let nodes = self.options.nodes;
        let roles = self.roles.iter().enumerate().map(|(number, it)| it.node().unwrap_or(number));
        let zones = Vec::from_iter((0..nodes).chain([0]).chain(roles));
        for (from, from_zone) in zones.iter().enumerate() {
            for (to, to_zone) in zones.iter().enumerate() {
                self.network.set_distance(from, to, far.delay_nanos(*from_zone, *to_zone));
            }
        }
        let round_trip_nanos = FarZones::round_trip_nanos(&self.options);
        self.clients.iter_mut().for_each(|it| it.extend_patience(4 * round_trip_nanos));
    }

    /// Makes the operator's next change, and checks where the leaders are. It runs five times a second.
    pub(super) fn look_at_far_zones(&mut self) {
        let (Some(far), now) = (&mut self.far_zones, self.now) else { return };
        let leader =
            self.nodes.iter().position(|it| leads_system(it) && it.shell.paused_until <= now);
        if let Some((leader, change)) = leader.zip(far.next_change(now)) {
            let shard = self.nodes[leader].shard.as_mut().expect("it leads");
            let known = shard.replication().and_then(|it| it.topology());
            if known.is_some_and(|it| !it.leadership.has(&change)) {
                let result = shard.change_leadership(&change);
                self.stats.leadership_changes += u64::from(result.is_ok());
                self.trace
                    .say(now, || format!("node {leader} is asked for {change:?}: {result:?}"));
                self.turn_soon(leader);
            }
        }
        if let Some(problem) = self.check_calm() {
            self.fail(FailureKind::Election, problem);
        }
    }

    /// Begins the calm once all leaders are in the leading zone. Returns an election that has happened since.
    fn check_calm(&mut self) -> Option<String> {
        let now = self.now;
        let far = self.far_zones.as_mut().filter(|it| now >= it.faults_end_at + HEALING_NANOS)?;
        let (mut ballots, mut are_in_zone) = (BTreeMap::new(), true);
        for node in &self.nodes {
            let Some(replication) = node.shard.as_ref().and_then(|it| it.replication()) else {
                continue;
            };
            for status in
                replication.members.statuses().filter(|it| it.state != MemberState::Removed)
            {
                let newest = ballots.entry(status.group).or_insert(status.figures.promised);
                *newest = status.figures.promised.max(*newest);
                let is_placed = status.leader.is_some_and(|it| {
                    crate::moves::place_of(it) % ZONES == usize::from(far.zones[0])
                });
                are_in_zone &= status.group == GroupId::SYSTEM || is_placed;
            }
        }
        let Some((_, before)) = &far.calm else {
            far.calm = are_in_zone.then_some((now, ballots));
            return None;
        };
        let (group, _) =
            before.iter().find(|(id, old)| ballots.get(id).is_some_and(|it| it > old))?;
        Some(format!("group {group} has held an election in a calm cluster"))
    }
}
