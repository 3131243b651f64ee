//! Chooses which shard of a node is the best for a new member.

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;

use super::choose::has_space;
use super::{Balance, node_of};

impl Balance {
    /// Whether a healthy member may move to the shard. It may unless the shard or its node is being drained, or the
    /// shard's disk is full.
    pub(crate) fn takes_members(&self, peer: Peer) -> bool {
        self.layout.is_kept(peer) && !self.layout.drains(node_of(peer)) && !self.disks.is_full(peer)
    }

    pub(super) fn has_space_for(&self, peer: Peer, id: GroupId) -> bool {
        let free_bytes = self.disks.of(peer).free_bytes;
        free_bytes.is_none_or(|bytes| has_space(bytes, self.load(id).bytes))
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
        let aligned =
            self.layout.kept_shards(place).filter(|it| self.layout.misfits(*it, beside) == 0);
        let aligned = aligned.filter(|it| is_usable(*it) && !self.disks.is_full(*it));
        let rank = |it: &Peer| {
            (
                self.disks.is_full(*it),
                self.layout.misfits(*it, beside),
                self.loads.pressure(*it, means),
            )
        };
        let any = || self.layout.kept_shards(place).filter(|it| is_usable(*it)).min_by_key(rank);
        aligned.min_by_key(rank).or_else(any)
    }
}
