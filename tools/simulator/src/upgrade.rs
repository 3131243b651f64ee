//! A cluster that starts at the oldest supported version, and an operator who finishes its upgrade.
//!
//! If the binary supports several versions, one in four multi-node runs starts at the oldest. From a random time on,
//! the operator requests the newest version once a second until it succeeds; the system group's leader refuses while a
//! node has not shown that it supports it. In half of these runs, a node is killed while the new list is being
//! distributed. At the end, every node must have the newest version, and no data may be lost.

use forebay_core::version::ClusterVersion;
use forebay_storage::sim_disk::SimRandom;

use super::membership::leads_system;
use super::node::Node;
use super::queue::What;
use super::world::World;
use super::{Options, between, mixed};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
/// From the order to the end of some process.
const ENDS_NANOS: (u64, u64) = (0, 30 * MILLI);

/// What the operator is about to do.
#[derive(Debug)]
pub(super) struct Upgrade {
    random: SimRandom,
    /// Asks from then on.
    from: u64,
    /// A process ends meanwhile.
    ends_one: bool,
}

impl Upgrade {
    /// Of the run, if it has one. It has a random stream of its own: plans stay what they are.
    pub(super) fn draw(options: &Options) -> Option<Upgrade> {
        let mut random = SimRandom::new(mixed(options.seed, 300));
        let is_calm = options.gray || options.disks || options.full_disks || options.restarts;
        let begins_old = ClusterVersion::OLDEST < ClusterVersion::NEWEST
            && random.chance(1, 4)
            && options.nodes > 1
            && !is_calm
            && !options.outage
            && !options.drives
            && !options.forks
            && !options.losses
            && !options.sick_node
            && !options.far_zones
            && !options.idle
            && !options.clocks;
        let from = between(&mut random, 3 * SECOND, options.nanos);
        let ends_one = random.chance(1, 2);
        begins_old.then_some(Upgrade { random, from, ends_one })
    }
}

/// A node that does not know yet that the newest version is in force.
pub(super) fn who_is_old(nodes: &[Node]) -> Option<String> {
    nodes.iter().find_map(|node| {
        let version = node.topology.as_ref()?.version;
        let number = node.number;
        (version < ClusterVersion::NEWEST)
            .then(|| format!("node {number} believes that version {version} is in force"))
    })
}

impl World {
    /// Once a second.
    pub(super) fn finish_upgrade(&mut self) {
        if self.upgrade.as_ref().is_some_and(|it| self.now < it.from) {
            let mut stores = self.nodes.iter().filter_map(|it| Some(it.shard.as_ref()?.store()));
            let may_roll_back = stores.all(|it| it.pages.dictionaries().is_empty());
            assert!(may_roll_back, "a node packs items before the upgrade is finished");
        }
        if self.upgrade.as_ref().is_none_or(|it| self.now < it.from) {
            return;
        }
        if who_is_old(&self.nodes).is_none() {
            self.upgrade = None;
            return;
        }
        let runs = self.nodes.iter_mut().filter(|node| node.shell.paused_until <= self.now);
        let Some(leader) = runs.filter(|node| leads_system(node)).last() else { return };
        let number = leader.number;
        let answer = leader.shard.as_mut().expect("it leads").finish_upgrade();
        self.trace.say(self.now, || format!("node {number} is to finish the upgrade: {answer:?}"));
        self.turn_soon(number);
        let Some(upgrade) = self.upgrade.as_mut().filter(|_| answer.is_ok()) else { return };
        if std::mem::take(&mut upgrade.ends_one) {
            let node = upgrade.random.below(self.options.nodes);
            let at = self.now + between(&mut upgrade.random, ENDS_NANOS.0, ENDS_NANOS.1);
            self.queue.push(at, What::End { node });
        }
    }
}
