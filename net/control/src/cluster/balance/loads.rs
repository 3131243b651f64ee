//! Each shard's load: the sums over the groups that will have a member there once the moves in progress are done.

use std::collections::BTreeMap;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;

use super::choose::{BYTES, UNITS, UNITS_MIN, weight};
use super::{Group, LEAD_UNITS, Layout, Load, MEMBER_BYTES, node_of, number_of};

#[derive(Debug, Default)]
pub(super) struct Shard {
    /// The groups that have a member on the shard. Each group's load is copied here, so that choosing among thousands
    /// of members needs few lookups in `Balance::groups`.
    pub(super) members: BTreeMap<GroupId, Load>,
    pub(super) bytes: u64,
    pub(super) units: u64,
    /// The shard's leader load: the capacity units of the groups that it leads, plus `LEAD_UNITS` for each of them.
    pub(super) lead_units: u64,
    /// The number of members on this shard that are receiving a snapshot.
    pub(super) incoming: u32,
}

static EMPTY: Shard =
    Shard { members: BTreeMap::new(), bytes: 0, units: 0, lead_units: 0, incoming: 0 };

/// The shards' loads, by node index and shard number. A group must be subtracted exactly as it was added.
#[derive(Debug, Default)]
pub(crate) struct ShardLoads(Vec<Vec<Shard>>);

impl ShardLoads {
    pub(super) fn add(&mut self, id: GroupId, group: &Group) {
        let Load { bytes, units } = group.load;
        for place in group.places() {
            let shard = self.shard_mut(*place);
            shard.members.insert(id, group.load);
            shard.bytes += bytes + MEMBER_BYTES;
            shard.units += units;
        }
        if let Some(incoming) = group.incoming {
            self.shard_mut(incoming).incoming += u32::from(!group.has_stand_in);
        }
        if let Some(leader) = group.leader {
            self.shard_mut(leader).lead_units += units + LEAD_UNITS;
        }
    }

    pub(super) fn subtract(&mut self, id: GroupId, group: &Group) {
        let Load { bytes, units } = group.load;
        for place in group.places() {
            let shard = self.shard_mut(*place);
            shard.members.remove(&id);
            shard.bytes -= bytes + MEMBER_BYTES;
            shard.units -= units;
        }
        if let Some(incoming) = group.incoming {
            self.shard_mut(incoming).incoming -= u32::from(!group.has_stand_in);
        }
        if let Some(leader) = group.leader {
            self.shard_mut(leader).lead_units -= units + LEAD_UNITS;
        }
    }

    /// Frees the memory of up to `count` members of one shard. Returns false if no shard had a member.
    pub(super) fn free_some(&mut self, count: usize) -> bool {
        let shard = self.0.iter_mut().flatten().find(|shard| !shard.members.is_empty());
        let Some(shard) = shard else { return false };
        (0..count).for_each(|_| _ = shard.members.pop_last());
        true
    }

    /// The node's shards, up to the last one that has ever had a member.
    pub(super) fn of_node(&self, place: usize) -> &[Shard] {
        self.0.get(place).map_or(&[], Vec::as_slice)
    }

    pub(super) fn shard(&self, peer: Peer) -> &Shard {
        self.of_node(node_of(peer)).get(number_of(peer)).unwrap_or(&EMPTY)
    }

    fn shard_mut(&mut self, peer: Peer) -> &mut Shard {
        if self.0.len() <= node_of(peer) {
            self.0.resize_with(node_of(peer) + 1, Vec::new);
        }
        let shards = &mut self.0[node_of(peer)];
        if shards.len() <= number_of(peer) {
            shards.resize_with(number_of(peer) + 1, Shard::default);
        }
        &mut shards[number_of(peer)]
    }

    /// Whether the shard is receiving a snapshot.
    pub(super) fn is_busy(&self, peer: Peer) -> bool {
        self.shard(peer).incoming > 0
    }

    /// The mean load of all shards in the cluster, as `[bytes, capacity units]`. Dividing a shard's bytes and capacity
    /// units by these means makes the two kinds of load comparable.
    pub(crate) fn means(&self, layout: &Layout) -> [u64; 2] {
        let count: u64 = layout.nodes().iter().map(|node| u64::from(node.size)).sum();
        let shards = self.0.iter().flatten();
        let sums = shards.fold([0; 2], |sum, it| [sum[BYTES] + it.bytes, sum[UNITS] + it.units]);
        let [bytes, units] = sums.map(|sum| sum / count.max(1));
        [bytes.max(MEMBER_BYTES), units.max(UNITS_MIN)]
    }

    /// Returns the count and the total bytes of the members that the node with the index `place` will have once the
    /// moves in progress are done. Only the shards from the shard number `number` on are counted.
    pub(crate) fn held_by(&self, place: usize, number: u16) -> (u64, u64) {
        let shards = self.of_node(place).iter();
        let held = shards.skip(number.into()).map(|shard| {
            let members = shard.members.len() as u64;
            (members, shard.bytes - members * MEMBER_BYTES)
        });
        held.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
    }

    /// The groups that have a member on the shard `peer`, each with its load.
    pub(super) fn members_of(&self, peer: Peer) -> impl Iterator<Item = (GroupId, Load)> {
        self.shard(peer).members.iter().map(|(id, load)| (*id, *load))
    }

    /// A shard's load as one number: the sum of its bytes and its capacity units, each relative to its mean. The system
    /// group's member is left out. Both loads are rounded down first, so that differences too small for clients to
    /// notice do not count.
    pub(crate) fn pressure(&self, peer: Peer, means: [u64; 2]) -> u64 {
        let shard = self.shard(peer);
        let system = shard.members.get(&GroupId::SYSTEM).copied().map_or([0; 2], weight);
        let part = |load: u64, of: usize, step: u64| {
            (((load - system[of]) / step) << 20) / (means[of] / step)
        };
        part(shard.bytes, BYTES, MEMBER_BYTES) + part(shard.units, UNITS, UNITS_MIN)
    }
}
