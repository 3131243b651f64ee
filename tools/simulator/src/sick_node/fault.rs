//! The faults of one node. Each also hits the node's services, and lasts until the script ends it.

use forebay_storage::sim_disk::SimRandom;

use crate::node::Down;
use crate::plan::Place;
use crate::world::World;

forebay_core::listed_enum! {
    /// What is wrong with the node.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
    pub enum NodeFault {
        /// Its process is killed, or its machine loses power.
        Dead,
        /// Its process is stopped.
        Paused,
        /// Its pages files cannot grow.
        FullDisk,
        /// No operation of its disks ends.
        HungDisk,
        /// Its disks are a hundred times slower.
        SlowDisk,
        /// All packets to it are lost, or all from it.
        OneWayLoss,
        /// Large packets to it are lost, or from it, or both.
        LargePacketsLost,
    }
}

/// The situation of a run. Any [`Case::COUNT`] consecutive seeds have all cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Case {
    /// The fault.
    pub fault: NodeFault,
    /// The node leads the system group when its fault begins.
    pub hits_system_leader: bool,
    /// The operator drains the node. Otherwise the cluster has to replace its replicas by itself.
    pub is_drained: bool,
}

impl Case {
    /// The number of cases.
    pub const COUNT: u64 = 4 * NodeFault::ALL.len() as u64;

    /// The case of a seed.
    #[must_use]
    pub fn of(seed: u64) -> Case {
        // The number of faults is odd, so the remainders are independent.
        let fault = NodeFault::ALL[(seed % NodeFault::ALL.len() as u64) as usize];
        Case { fault, hits_system_leader: seed & 1 == 1, is_drained: seed & 2 == 2 }
    }
}

/// A fault that has begun.
pub(super) struct Illness {
    fault: NodeFault,
    node: usize,
    /// The places of the node and of its services.
    places: Vec<Place>,
    /// The directions that a fault of the network affects.
    directions: Vec<(Place, Place)>,
}

impl World {
    /// The roles that belong to a node's process.
    pub(super) fn services_of(&self, node: usize) -> [usize; 2] {
        [self.indexers()[node], self.pumps()[node]]
    }
}

impl Illness {
    pub(super) fn begin(
        world: &mut World,
        fault: NodeFault,
        node: usize,
        random: &mut SimRandom,
    ) -> Illness {
        let services = world.services_of(node).map(|role| world.place_of(world.nodes.len() + role));
        let places = [&[node][..], &services].concat();
        // The clients, the routers and the operator may be on another network than the nodes.
        let (nodes, first_service) = (world.options.nodes, world.nodes.len() + world.pumps()[0]);
        let inside = (0..nodes).chain(world.place_of(first_service)..world.last_place());
        let affected = match random.chance(1, 2) {
            true => Vec::from_iter(inside),
            false => Vec::from_iter(0..=world.last_place()),
        };
        let others = affected.into_iter().filter(|it| !places.contains(it));
        let outward = Vec::from_iter(others.flat_map(|to| places.iter().map(move |it| (*it, to))));
        let inward = Vec::from_iter(outward.iter().map(|(from, to)| (*to, *from)));
        let directions = match random.below(2 + usize::from(fault == NodeFault::LargePacketsLost)) {
            0 => outward,
            1 => inward,
            _ => [outward, inward].concat(),
        };
        if fault == NodeFault::Dead {
            let how = if random.chance(1, 2) { Down::Power } else { Down::Process };
            world.crash(node, how);
            world.services_of(node).into_iter().for_each(|role| world.end_role(role, how));
        }
        world.stats.faults += 1;
        let illness = Illness { fault, node, places, directions };
        illness.switch(world, true);
        illness
    }

    pub(super) fn end(self, world: &mut World) {
        self.switch(world, false);
        world.network.resume_all(world.now, &mut world.queue);
    }

    fn switch(&self, world: &mut World, is_on: bool) {
        let (shards, directions) = (world.beside(self.node), self.directions.iter().copied());
        match self.fault {
            NodeFault::Dead | NodeFault::Paused | NodeFault::HungDisk => {}
            NodeFault::FullDisk if is_on => shards.for_each(|it| world.nodes[it].fill_disk(0)),
            NodeFault::FullDisk => shards.for_each(|it| world.nodes[it].disk.set_full(false)),
            NodeFault::SlowDisk => {
                shards.for_each(|it| world.nodes[it].disk.times = if is_on { 100 } else { 1 })
            }
            NodeFault::OneWayLoss => {
                directions.for_each(|(from, to)| world.network.cut(from, to, is_on))
            }
            NodeFault::LargePacketsLost => {
                directions.for_each(|(from, to)| world.network.lose_large_packets(from, to, is_on))
            }
        }
    }

    /// Extends the faults that end by themselves.
    pub(super) fn prolong(&self, world: &mut World, until: u64) {
        if self.fault == NodeFault::Paused {
            for place in &self.places {
                world.shells_at(*place).for_each(|shell| shell.paused_until = until);
            }
        } else if self.fault == NodeFault::HungDisk {
            world.beside(self.node).for_each(|it| world.nodes[it].disk.stuck_until = until);
        }
    }
}
