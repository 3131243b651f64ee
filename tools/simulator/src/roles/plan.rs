//! The additional faults for routers, MemDS and GAC servers.
//!
//! In half of the runs everything else goes wrong as in runs without routers; in the others partitions divide, with
//! things that go wrong meanwhile or in peace, and in peace a table has a limit. To that come faults of the servers without data; how often each is
//! drawn, in twenty, and its longest time:
//!
//! | fault | drawn | lasts |
//! |---|---|---|
//! | one of them is killed | 5 | 8 s |
//! | all MemDS servers are killed, and a partition is divided meanwhile | 3 | 8 s |
//! | one is stopped | 2 | 4 s |
//! | a clock jumps, by up to an hour | 2 | |
//! | a clock drifts | 1 | 8 s |
//! | nothing passes between one of them and a node, the clients or another, in one direction or both | 3 | 8 s |
//! | the connections between two such places break, once or again and again | 2 | 8 s |
//! | everything is up to 300 ms late there | 2 | 8 s |

use forebay_storage::sim_disk::SimRandom;

use super::super::node::Limited;
use super::super::plan::{
    FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, NANOS_MIN, Plan, Planned,
};
use super::super::splits::add_calm_splits;
use super::super::{between, mixed};
use super::{DUTIES, Duty, MILLI, SECOND};

/// Names the random stream of these plans.
const PART: u64 = 0x72_6f75_7465_7273;
/// Faults of a run.
const COUNT: (u64, u64) = (4, 12);

/// What goes wrong with nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Nodes {
    Everything,
    Splits,
    Nothing,
}

impl Nodes {
    fn of(seed: u64) -> Nodes {
        match mixed(seed, PART) % 4 {
            0 | 1 => Nodes::Everything,
            2 => Nodes::Splits,
            _ => Nodes::Nothing,
        }
    }
}

/// Whether a table has a limit in a run with routers; then whether partitions divide for their load.
pub(in super::super) fn limits(seed: u64) -> Option<Limited> {
    let splits_by_load = mixed(seed, PART + 2).is_multiple_of(2);
    (Nodes::of(seed) == Nodes::Nothing).then_some(Limited { splits_by_load })
}

impl Plan {
    /// The plan of a run with routers.
    #[must_use]
    pub fn draw_routers(seed: u64, nodes: usize, nanos: u64) -> Plan {
        assert!(nodes >= 3 && nanos >= NANOS_MIN);
        let mut random = SimRandom::new(mixed(seed, PART + 1));
        let end = nanos - HEALED_BEFORE_END_NANOS;
        let mut plan = match Nodes::of(seed) {
            Nodes::Everything => Plan::draw(seed, nodes, nanos, false),
            Nodes::Splits => Plan::draw_splits(seed, nanos),
            Nodes::Nothing => {
                let mut faults = Vec::new();
                add_calm_splits(&mut faults, seed, FIRST_FAULT_NANOS, end);
                Plan { faults }
            }
        };
        for _ in 0..between(&mut random, COUNT.0, COUNT.1) {
            let at = between(&mut random, FIRST_FAULT_NANOS, end - SECOND);
            let fault = draw(&mut random, nodes);
            let longest = match fault {
                Fault::Pause { .. } => 4 * SECOND,
                _ => 8 * SECOND,
            };
            // Short ones as often as long ones.
            let longest = [20 * MILLI, SECOND, longest][random.below(3)].min(end - at);
            let nanos = between(&mut random, MILLI, longest);
            if fault == Fault::KillMemds {
                let at = at + between(&mut random, 0, nanos / 2);
                let nanos = (nanos + SECOND).min(end - at);
                let fault = Fault::Split { place: random.bits() };
                plan.faults.push(Planned { at, nanos, fault });
            }
            plan.faults.push(Planned { at, nanos, fault });
        }
        plan.faults.sort_by_key(|planned| planned.at);
        plan
    }
}

fn draw(random: &mut SimRandom, nodes: usize) -> Fault {
    let first = nodes + 1;
    let place = first + random.below(DUTIES.len());
    // Another one, with which it may have to do.
    let other = match DUTIES[place - first] {
        Duty::Router => random.below(first + DUTIES.len()),
        Duty::Memds
        | Duty::Gac
        | Duty::Heavy
        | Duty::Sdk
        | Duty::Scripted
        | Duty::Pump(_)
        | Duty::Indexer(_)
        | Duty::Auditor
        | Duty::Clients(_)
        | Duty::Recovery(_) => random.below(nodes),
    };
    let other = if other == place { nodes } else { other };
    let router = first + random.below(2);
    let (from, to) = if random.chance(1, 2) { (place, other) } else { (other, place) };
    match random.below(20) {
        0..5 => Fault::Kill { place },
        5..8 => Fault::KillMemds,
        8..10 => Fault::Pause { place, inside: false, long: false },
        10 | 11 => {
            let most = [SECOND, 60 * SECOND, 3_600 * SECOND][random.below(3)];
            Fault::JumpClock { place: router, nanos: between(random, MILLI, most) }
        }
        12 => Fault::Drift { place, ppm: between(random, 0, 9_000) as i64 - 4_500 },
        13 => Fault::Cut { from, to },
        14 | 15 => Fault::CutBothWays { a: place, b: other },
        16 => Fault::Reset { a: place, b: other },
        17 => Fault::Flaky { a: place, b: other, one_in: 1 + random.below(200) },
        _ => Fault::SlowLink { from, to, nanos: between(random, MILLI, 300 * MILLI) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_plan_ends_in_time_and_has_faults_of_servers_without_data() {
        for seed in 0..1_000 {
            for (nodes, nanos) in [(3, 60 * SECOND), (4, NANOS_MIN)] {
                let plan = Plan::draw_routers(seed, nodes, nanos);
                assert!(plan.healed_at() <= nanos - HEALED_BEFORE_END_NANOS, "seed {seed}");
                assert_eq!(plan, Plan::draw_routers(seed, nodes, nanos));
                assert!(plan.faults.len() as u64 >= COUNT.0);
            }
        }
    }
}
