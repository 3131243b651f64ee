//! A rolling restart by a script that does not check the nodes' health.
//!
//! ```text
//!   node 0   SIGTERM ─ goes ─ away ─ starts
//!   node 1                           SIGTERM ─ serves on until node 0 has caught up ─ goes ─ away ─ starts
//!   node 2                                                                                         SIGTERM …
//! ```
//!
//! A node that is told to stop waits until the others can do without it, so clients write on. In some runs each
//! comes back at other addresses and in another zone, and has the leader of the system group list it there, as
//! `forebay node` does once a second.
//!
//! In runs of nothing else ([`super::Options::restarts`]) every partition takes writes all the time. In others the
//! script goes on beside whatever happens.

use forebay_net::metrics::LeaveNote;
use forebay_net::shard::ShardMessage;
use forebay_storage::sim_disk::SimRandom;

use super::membership::leads_system;
use super::node::{Down, Node, home_of};
use super::plan::{Fault, HEALED_BEFORE_END_NANOS, NANOS_MIN, Plan, Planned};
use super::queue::What;
use super::splits::add_calm_splits;
use super::world::World;
use super::{between, mixed};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// Names the random stream of these plans.
const PART: u64 = 0x72_6573_7461_7274;
/// The table is made before.
const FIRST_NANOS: u64 = 3 * SECOND;
/// The script runs for so long.
const SCRIPT_NANOS: (u64, u64) = (3 * SECOND, 15 * SECOND);
/// Between two looks whether a node is gone, or back.
const LOOK_NANOS: u64 = 10 * MILLI;
/// From the end of a process to its next start.
const AWAY_NANOS: (u64, u64) = (20 * MILLI, 3_000 * MILLI);

fn draw(random: &mut SimRandom, at: u64, end: u64) -> Planned {
    let nanos = between(random, SCRIPT_NANOS.0, SCRIPT_NANOS.1).min(end - at);
    Planned {
        at,
        nanos,
        fault: Fault::Restarts { moves: random.chance(1, 2), roll: random.bits() },
    }
}

impl Plan {
    /// The script runs again and again, with pauses.
    #[must_use]
    pub fn draw_restarts(seed: u64, nodes: usize, nanos: u64) -> Plan {
        assert!(nodes >= 3 && nanos >= NANOS_MIN);
        let mut random = SimRandom::new(mixed(seed, PART));
        let (mut at, end) = (FIRST_NANOS, nanos - HEALED_BEFORE_END_NANOS);
        let mut faults = Vec::new();
        while at + SCRIPT_NANOS.0 < end {
            let planned = draw(&mut random, at, end);
            at += planned.nanos + between(&mut random, 0, 2 * SECOND);
            faults.push(planned);
        }
        add_calm_splits(&mut faults, seed, FIRST_NANOS, end);
        Plan { faults }
    }

    /// The script beside a plan's other faults, in one run of three. Drawn apart: these are the same without it.
    pub(super) fn add_restarts(faults: &mut Vec<Planned>, seed: u64, end: u64) {
        let mut random = SimRandom::new(mixed(seed, PART + 1));
        if random.chance(1, 3) {
            let at = between(&mut random, FIRST_NANOS, end - SECOND / 2);
            faults.push(draw(&mut random, at, end));
        }
    }
}

/// What the script waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The node runs: it is told to stop.
    Runs,
    /// The others can do without it.
    Leaves,
    /// Its process has ended.
    Stops,
    /// It runs again.
    Away,
}

/// A script that runs.
#[derive(Debug)]
pub(super) struct Script {
    fault: usize,
    moves: bool,
    random: SimRandom,
    node: usize,
    phase: Phase,
}

impl World {
    pub(super) fn begin_restarts(&mut self, fault: usize, moves: bool, roll: u64) {
        if self.script.is_some() {
            return;
        }
        let mut random = SimRandom::new(roll);
        let node = random.below(self.options.nodes);
        self.script = Some(Script { fault, moves, random, node, phase: Phase::Runs });
        self.script_goes_on(fault);
    }

    /// Somebody ends the script; a node that was told to stop is told again.
    pub(super) fn end_restarts(&mut self, fault: usize) {
        let Some(script) = self.script.take_if(|script| script.fault == fault) else { return };
        let leaves = matches!(script.phase, Phase::Leaves | Phase::Stops);
        if leaves && self.beside(script.node).any(|one| self.nodes[one].shard.is_some()) {
            self.restart_soon(script.node);
        }
    }

    /// The script looks how far the node is.
    pub(super) fn script_goes_on(&mut self, fault: usize) {
        let Some(script) = self.script.as_ref().filter(|script| script.fault == fault) else {
            return;
        };
        let (now, number, phase) = (self.now, script.node, script.phase);
        self.queue.push(now + LOOK_NANOS, What::Script { fault });
        let runs = |one: &usize| self.nodes[*one].shard.is_some();
        let running: Vec<usize> = self.beside(number).filter(runs).collect();
        if running.is_empty() {
            // By the script, or by something else.
            return self.script_is_at(number, Phase::Away);
        }
        let is_free = |one: &usize| self.nodes[*one].metrics.leave() == LeaveNote::Free;
        let is_free = running.iter().all(is_free);
        let next = match phase {
            Phase::Runs => Phase::Leaves,
            Phase::Leaves if is_free => Phase::Stops,
            Phase::Away => Phase::Runs,
            Phase::Leaves | Phase::Stops => return,
        };
        for one in running {
            let node = &mut self.nodes[one];
            let local = node.shell.clock.local(now);
            let shard = node.shard.as_mut().expect("it runs");
            match next {
                Phase::Leaves => {
                    node.metrics.publish_leave(LeaveNote::Unknown);
                    shard.deliver(ShardMessage::Leave, local);
                }
                Phase::Stops => shard.stop(),
                Phase::Runs | Phase::Away => {}
            }
        }
        self.trace.say(now, || format!("the script is at node {number}: {next:?}"));
        let node = if next == Phase::Runs { (number + 1) % self.options.nodes } else { number };
        self.script_is_at(node, next);
        self.beside(number).for_each(|one| self.turn_soon(one));
    }

    fn script_is_at(&mut self, node: usize, phase: Phase) {
        let script = self.script.as_mut().expect("it runs");
        (script.node, script.phase) = (node, phase);
    }

    /// A node has stopped in order, or one of its shards; whether it was told to.
    pub(super) fn has_stopped(&mut self, number: usize) -> bool {
        let place = self.nodes[number].place();
        let is_told = |script: &Script| script.node == place && script.phase == Phase::Stops;
        if !self.script.as_ref().is_some_and(is_told) {
            return false;
        }
        if self.beside(number).any(|one| one != number && self.nodes[one].shard.is_some()) {
            self.end_shard(number, Down::Process);
            return true;
        }
        let script = self.script.as_mut().expect("just seen");
        script.phase = Phase::Away;
        let (moves, away) = (script.moves, between(&mut script.random, AWAY_NANOS.0, AWAY_NANOS.1));
        self.crash(number, Down::Process);
        self.stats.restarts += 1;
        // While one is looked for at its old address, no other one moves.
        if moves && self.who_is_unlisted().is_none() {
            self.beside(number).for_each(|one| self.nodes[one].home += 1);
            self.trace.say(self.now, || format!("node {place} comes back at another address"));
        }
        let incarnation = self.nodes[number].shell.incarnation;
        self.queue.push(self.now + away, What::Restart { node: number, incarnation });
        true
    }

    /// A node that another one would look for where it is not.
    pub(super) fn who_is_unlisted(&self) -> Option<String> {
        let lists = |known: &Node, other: &Node| {
            let topology = known.topology.as_ref()?;
            let place = topology.place_of(&other.node_id())?;
            let native = &topology.nodes[place].native;
            Some(home_of(*native.first()?) == other.home && native.len() == other.shards)
        };
        self.nodes.iter().find_map(|known| {
            let other = self
                .nodes
                .iter()
                .find(|other| other.exists() && lists(known, other) == Some(false))?;
            Some(format!("node {} does not know where node {} is", known.number, other.number))
        })
    }

    /// Nodes that are not where the cluster's list says have the leader of the system group correct it.
    pub(super) fn tell_moves(&mut self) {
        if self.who_is_unlisted().is_none() {
            return;
        }
        for number in 0..self.options.nodes {
            let listed = self.nodes[number].listed();
            let known = self.nodes[number].topology.as_ref();
            let place = known.and_then(|known| known.place_of(&listed.node_id));
            let is_there = known.zip(place).is_none_or(|(known, place)| {
                known.nodes[place].is_gone() || known.nodes[place].is_where(&listed)
            });
            let leader = self.nodes.iter().position(leads_system);
            let Some(leader) = leader.filter(|leader| {
                let is_here = self.nodes[*leader].place() == number;
                !is_there && (is_here || self.reaches(number, *leader))
            }) else {
                continue;
            };
            let shard = self.nodes[leader].shard.as_mut().expect("it leads");
            let answer = shard.grow(listed, None);
            self.trace.say(self.now, || {
                format!("node {leader} is to list node {number} where it is: {answer:?}")
            });
            self.turn_soon(leader);
        }
    }
}
