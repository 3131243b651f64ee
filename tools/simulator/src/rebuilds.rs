//! Replica rebuilds that take far longer than the WALs reach back, with faults between the transfer's responses.
//!
//! ```text
//!   a node is away, or loses its data ─► it returns ─► response, response, … ─► verification ─► complete
//!                                                          └── an ambush (module `splits`) waits for one ─────┘
//! ```
//!
//! Until the last fault is over, copies are so slow that the logs are trimmed past their beginning several times.
//! Partitions split before, during and after them. Every other run has the faults of an ordinary one as well.

use std::collections::HashMap;

use forebay_core::ids::{GroupId, Slot};
use forebay_storage::sim_disk::SimRandom;
use forebay_storage::store::InstallStage;

use super::plan::{FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, Plan, Planned};
use super::splits::{DEEDS, Moment, add_calm_splits};
use super::world::World;
use super::{between, mixed};

const SECOND: u64 = 1_000_000_000;
/// Names the random stream of these plans.
const PART: u64 = 0x72_6562_7569_6c64;
/// A response has a few items, and a partition's copy takes seconds.
const BYTES_PER_SECOND: u64 = 4 << 10;
/// The smallest log that the simulator has.
pub(super) const SEGMENT_BYTES: u64 = 384 << 10;

impl Plan {
    /// One absence after the other, each followed by ambushes.
    #[must_use]
    pub fn draw_rebuilds(seed: u64, nodes: usize, nanos: u64) -> Plan {
        let mut random = SimRandom::new(mixed(seed, PART));
        let (mut at, end) = (FIRST_FAULT_NANOS, nanos - HEALED_BEFORE_END_NANOS);
        let mut faults = Vec::new();
        if seed % 2 == 1 {
            faults = Plan::draw(seed, nodes, nanos, false).faults;
        }
        while at + 6 * SECOND < end {
            let (node, away) = (random.below(nodes), between(&mut random, 4 * SECOND, 6 * SECOND));
            let fault = match random.below(4) {
                0 => Fault::Kill { place: node },
                1 => Fault::PowerCut { node },
                2 => Fault::Sever { node },
                _ => Fault::DeleteData { node },
            };
            faults.push(Planned { at, nanos: away, fault });
            let (back, next) =
                (at + away, end.min(at + between(&mut random, 14 * SECOND, 24 * SECOND)));
            for _ in 0..random.below(5) {
                let at = between(&mut random, back, next - 1);
                let moment = if random.chance(1, 4) { Moment::Verifying } else { Moment::Copied };
                let (deed, roll) = (DEEDS[random.below(DEEDS.len())], random.bits());
                let nanos = (3 * SECOND).min(end - at);
                faults.push(Planned { at, nanos, fault: Fault::Ambush { moment, deed, roll } });
            }
            at = next;
        }
        add_calm_splits(&mut faults, seed, FIRST_FAULT_NANOS, end);
        Plan { faults }
    }
}

/// The copy that each shard receives.
#[derive(Debug, Default)]
pub(super) struct Rebuilds(HashMap<usize, Copy>);

#[derive(Clone, Copy, Debug)]
struct Copy {
    group: GroupId,
    bytes: u64,
    /// The source's slot at the first response.
    first_slot: Slot,
}

impl World {
    /// Copies are slow until the last fault is over.
    pub(super) fn pace_copies(&mut self) {
        let rate = (self.now < self.healed_at).then_some(BYTES_PER_SECOND);
        let shards = self.nodes.iter_mut().filter_map(|node| node.shard.as_mut());
        shards.for_each(|shard| shard.set_snapshot_bytes_per_second(rate));
    }

    /// A shard has had its turn: how far is its copy?
    pub(super) fn rebuilds_look(&mut self, number: usize) {
        let Some(store) = self.nodes[number].shard.as_ref().map(|shard| shard.store()) else {
            return;
        };
        let progress = store.receiver.progress().filter(|progress| progress.slot > Slot(0));
        let group = progress.map(|progress| store.groups.id(progress.group));
        let ended = self.rebuilds.0.get(&number).copied().filter(|copy| Some(copy.group) != group);
        if let Some(copy) = ended {
            self.rebuilds.0.remove(&number);
            let member = store
                .groups
                .ordinal(copy.group)
                .filter(|it| store.groups.applied_slot(*it) > Slot(0));
            let outlasted =
                member.is_some_and(|it| store.groups.trimmed_slot(it) > copy.first_slot);
            self.stats.long_rebuilds += u64::from(outlasted);
        }
        let Some((progress, group)) = progress.zip(group) else { return };
        let first = Copy { group, bytes: 0, first_slot: progress.slot };
        let copy = self.rebuilds.0.entry(number).or_insert(first);
        let moment = match progress.stage {
            InstallStage::Committing => Moment::Verifying,
            _ if std::mem::replace(&mut copy.bytes, progress.bytes) < progress.bytes => {
                Moment::Copied
            }
            _ => return,
        };
        if self.spring_ambushes(moment) {
            let leads = |node: &super::node::Node| {
                let replication = node.shard.as_ref().and_then(|shard| shard.replication());
                replication.is_some_and(|it| {
                    it.members.statuses().any(|of| of.group == group && of.serves)
                })
            };
            self.moves.concerned =
                vec![number, self.nodes.iter().position(leads).unwrap_or(number)];
        }
    }
}
