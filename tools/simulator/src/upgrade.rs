//! A cluster that starts at version 1, and an operator who finishes its upgrade.
//!
//! One in four multi-node runs starts with cluster version 1. From a random time on, the operator requests the
//! newest version once a second until it succeeds; the system group's leader refuses while a node has not shown
//! that it supports it. In half of these runs, a node is killed while the new list is being distributed. At the
//! end, every node must have the newest version, and no data may be lost.
//!
//! With [`Options::backlogs`] or [`Options::page_moves`], the cluster starts with a version that has indexes, and the indexers stand still from
//! shortly before the upgrade until all nodes know of it.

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
const STALL_NANOS: u64 = 3 * SECOND;

/// What the operator is about to do.
#[derive(Debug)]
pub(super) struct Upgrade {
    random: SimRandom,
    /// Asks from then on.
    from: u64,
    /// A process ends meanwhile.
    ends_one: bool,
    /// The cluster's first.
    pub(super) version: ClusterVersion,
}

impl Upgrade {
    /// Of the run, if it has one. It has a random stream of its own: plans stay what they are.
    pub(super) fn draw(options: &Options) -> Option<Upgrade> {
        let mut random = SimRandom::new(mixed(options.seed, 300));
        let is_calm = options.gray || options.disks || options.full_disks || options.restarts;
        let begins_old = random.chance(1, 4)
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
        // Transactions and global tables need a recent version.
        let latest =
            if options.transactions || options.regions { options.nanos / 3 } else { options.nanos };
        let from = between(&mut random, 3 * SECOND, latest);
        let ends_one = random.chance(1, 2);
        if (options.backlogs || options.page_moves) && options.nodes > 1 {
            let versions = [
                ClusterVersion::GLOBAL_TABLES,
                ClusterVersion::COMPLETENESS,
                ClusterVersion::PAGES_V2,
            ];
            let version = versions[random.below(if options.backlogs { 2 } else { 3 })];
            return Some(Upgrade { random, from: options.nanos / 2, ends_one, version });
        }
        if options.retries {
            let (from, version) = (from / 2, ClusterVersion(ClusterVersion::WRITE_IDS.0 - 1));
            return begins_old.then_some(Upgrade { random, from, ends_one, version });
        }
        begins_old.then_some(Upgrade { random, from, ends_one, version: ClusterVersion::FIRST })
    }

    /// Whether the indexers stand still now.
    pub(super) fn stalls_indexers(&self, now: u64) -> bool {
        !self.version.is_first() && now + STALL_NANOS >= self.from
    }
}

/// Whether the run begins with transactions and global tables, but without claims of tokens and shared settings.
pub(super) fn starts_at_version_12(options: &Options) -> bool {
    Upgrade::draw(options).is_some_and(|it| it.version == ClusterVersion::GLOBAL_TABLES)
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
        let Some(upgrade) = &self.upgrade else { return };
        // Version 1 cannot list a node's new address, so that fault lasts until the operator does what its error says.
        let is_needed = upgrade.version.is_first()
            && self.now >= self.healed_at
            && self.who_is_unlisted().is_some();
        if self.now < upgrade.from && !is_needed {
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
