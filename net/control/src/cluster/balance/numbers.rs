//! Shard numbers on nodes with different shard counts: which shards are aligned with each other (see the parent
//! module), and which shard of a node is the best for a new member.
//!
//! ```text
//!   the group's number    0 1 2 3 4 5
//!   on 2 shards           0 1 0 1 0 1      the smallest node has one shard in each column
//!   on 4 shards           0 1 2 3 0 1
//!   on 6 shards           0 1 2 3 4 5
//! ```

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;

use super::choose::{BYTES, UNITS, UNITS_MIN, has_space, weight};
use super::{Balance, MEMBER_BYTES, node_of, shard_of};

impl Balance {
    pub(crate) fn size(&self, place: usize) -> u16 {
        self.nodes.get(place).map_or(0, |node| node.size)
    }

    fn column_count(&self) -> u16 {
        self.columns.len().max(1) as u16
    }

    pub(super) fn kept_shards(&self, place: usize) -> impl Iterator<Item = Peer> + use<> {
        (0..self.size(place)).map(move |number| shard_of(place, number))
    }

    /// Whether the shard exists, and is not one of the shards that are being drained to reduce its node's shard count.
    pub(crate) fn is_kept(&self, peer: Peer) -> bool {
        peer.shard().0 < self.size(node_of(peer))
    }

    /// Whether a healthy member may move to the shard. It may unless the shard or its node is being drained, or the
    /// shard's disk is full.
    pub(crate) fn takes_members(&self, peer: Peer) -> bool {
        self.is_kept(peer) && !self.drains(node_of(peer)) && !self.is_full(peer)
    }

    pub(super) fn has_space_for(&self, peer: Peer, id: GroupId) -> bool {
        let free_bytes = self.shard(peer).and_then(|shard| shard.free_bytes);
        free_bytes.is_none_or(|bytes| has_space(bytes, self.load(id).bytes))
    }

    /// Maps a group's shard number to a shard of the node with the index `place`. If the node has too few shards for
    /// that number, the number wraps around, as in the module's diagram. The result stays in the same column, which
    /// means that it equals `number` modulo the smallest node's shard count.
    pub fn fold(&self, place: usize, number: u16) -> Peer {
        let (columns, column) = (self.column_count(), number % self.column_count());
        let rows = self.size(place).saturating_sub(column).div_ceil(columns).max(1);
        shard_of(place, column + columns * (number / columns % rows))
    }

    pub(super) fn are_in_one_column(&self, one: Peer, other: Peer) -> bool {
        one.shard().0.abs_diff(other.shard().0).is_multiple_of(self.column_count())
    }

    pub(super) fn are_aligned(&self, one: Peer, other: Peer) -> bool {
        one.shard() == other.shard()
            || self.size(node_of(one)) != self.size(node_of(other))
                && self.are_in_one_column(one, other)
    }

    /// The number of shards in `beside` that are not aligned with `peer`. `beside` lists the shards of a group's other
    /// members. The parent module defines alignment.
    pub(crate) fn misfits(&self, peer: Peer, beside: &[Peer]) -> usize {
        let fits = |other: Peer| match self.is_kept(other) {
            true => self.are_aligned(peer, other),
            // The other member's shard is being drained, so that member is about to move to another shard of its
            // column. Only the column must match.
            false => self.are_in_one_column(peer, other),
        };
        beside.iter().filter(|other| !fits(**other)).count()
    }

    pub(super) fn is_aligned(&self, places: &[Peer]) -> bool {
        places.iter().all(|place| self.misfits(*place, places) == 0)
    }

    /// The mean load of all shards in the cluster, as `[bytes, capacity units]`. Dividing a shard's bytes and capacity
    /// units by these means makes the two kinds of load comparable.
    pub(crate) fn means(&self) -> [u64; 2] {
        let count: u64 = self.nodes.iter().map(|node| u64::from(node.size)).sum();
        let shards = self.nodes.iter().flat_map(|node| &node.shards);
        let sums = shards.fold([0; 2], |sum, it| [sum[BYTES] + it.bytes, sum[UNITS] + it.units]);
        let [bytes, units] = sums.map(|sum| sum / count.max(1));
        [bytes.max(MEMBER_BYTES), units.max(UNITS_MIN)]
    }

    /// A shard's load as one number: the sum of its bytes and its capacity units, each relative to its mean. The system
    /// group's member is left out. Both loads are rounded down first, so that differences too small for clients to
    /// notice do not count.
    pub(crate) fn pressure(&self, peer: Peer, means: [u64; 2]) -> u64 {
        let Some(shard) = self.shard(peer) else { return 0 };
        let system = shard.members.get(&GroupId::SYSTEM).copied().map_or([0; 2], weight);
        let part = |load: u64, of: usize, step: u64| {
            (((load - system[of]) / step) << 20) / (means[of] / step)
        };
        part(shard.bytes, BYTES, MEMBER_BYTES) + part(shard.units, UNITS, UNITS_MIN)
    }

    /// Chooses the shard of the node with the index `place` for a new member of a group whose other members are on the
    /// shards `beside`. Shards that are not full are preferred, then aligned shards, and then those with the lowest
    /// load. None if no shard is usable.
    pub(crate) fn best_shard(
        &self,
        place: usize,
        beside: &[Peer],
        means: [u64; 2],
        is_usable: impl Fn(Peer) -> bool,
    ) -> Option<Peer> {
        let aligned = self.kept_shards(place).filter(|it| self.misfits(*it, beside) == 0);
        let aligned = aligned.filter(|it| is_usable(*it) && !self.is_full(*it));
        let rank =
            |it: &Peer| (self.is_full(*it), self.misfits(*it, beside), self.pressure(*it, means));
        let any = || self.kept_shards(place).filter(|it| is_usable(*it)).min_by_key(rank);
        aligned.min_by_key(rank).or_else(any)
    }
}
