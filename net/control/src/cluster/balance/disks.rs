//! The space on each shard's disk: what the shard has reported, and what new replicas have yet to copy there.

use std::collections::BTreeMap;

use forebay_core::liveness::Peer;

use super::{FILL_PERCENT_MAX, FULL_BYTES, node_of, shard_of};

/// A shard's report of its disk.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Disk {
    /// The disk's number within its node. Shards that share a disk report the same number.
    pub(crate) drive: u16,
    pub(crate) free_bytes: Option<u64>,
    pub(crate) drive_bytes: Option<u64>,
}

impl Disk {
    /// The bytes that must stay free when [`FILL_PERCENT_MAX`] applies to a new replica.
    pub(super) fn reserve_bytes(self) -> u64 {
        self.drive_bytes.unwrap_or(0) / 100 * (100 - FILL_PERCENT_MAX)
    }
}

/// The disks of all shards. A disk whose free space is unknown counts as having enough.
#[derive(Debug, Default)]
pub(crate) struct Disks {
    reports: BTreeMap<Peer, Disk>,
    /// For each shard, the total size of the groups whose member there has yet to receive its data.
    queued_bytes: BTreeMap<Peer, u64>,
}

impl Disks {
    pub(crate) fn set(&mut self, peer: Peer, disk: Disk) {
        self.reports.insert(peer, disk);
    }

    #[cfg(test)]
    pub(super) fn set_free_bytes(&mut self, peer: Peer, free_bytes: Option<u64>) {
        self.set(peer, Disk { free_bytes, ..self.of(peer) });
    }

    pub(super) fn of(&self, peer: Peer) -> Disk {
        self.reports.get(&peer).copied().unwrap_or_default()
    }

    pub(super) fn enqueue(&mut self, peer: Peer, bytes: u64) {
        *self.queued_bytes.entry(peer).or_default() += bytes;
    }

    pub(super) fn dequeue(&mut self, peer: Peer, bytes: u64) {
        *self.queued_bytes.entry(peer).or_default() -= bytes;
    }

    /// Whether the shard's disk is too full for another replica.
    pub(crate) fn is_full(&self, peer: Peer) -> bool {
        self.of(peer).free_bytes.is_some_and(|bytes| bytes < FULL_BYTES)
    }

    /// Whether the shard's disk stays within [`FILL_PERCENT_MAX`] when all replicas that have yet to be copied to it
    /// have arrived.
    pub(crate) fn has_space_for_queue(&self, peer: Peer) -> bool {
        self.space_for(node_of(peer), 0)(peer)
    }

    /// Returns a function that tells whether a shard of the node with the index `place` can take `bytes` more without
    /// filling its disk beyond [`FILL_PERCENT_MAX`]. Replicas that have yet to be copied to the disk count as stored.
    pub(super) fn space_for(&self, place: usize, bytes: u64) -> impl Fn(Peer) -> bool {
        let mut by_drive = BTreeMap::<u16, u64>::new();
        for (peer, queued) in self.queued_bytes.range(shard_of(place, 0)..shard_of(place + 1, 0)) {
            *by_drive.entry(self.of(*peer).drive).or_default() += queued;
        }
        move |peer| {
            let disk = self.of(peer);
            let queued = by_drive.get(&disk.drive).copied().unwrap_or(0);
            disk.free_bytes.is_none_or(|free| free >= queued + bytes + disk.reserve_bytes())
        }
    }
}
