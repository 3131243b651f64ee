//! Decides with which shards this one has links and heartbeats, so that their number does not grow with the machine.
//!
//! ```text
//!     node A          node B
//!   ┌ shard 0 ═══════ shard 0 ┐     ═══ the nodes' link, with heartbeats
//!   ├ shard 1 ─────── shard 1 ┤     ─── partners, with heartbeats while they share a group
//!   └ shard 2         shard 2 ┘      │  within a node, without heartbeats
//! ```
//!
//! The links of shard 0 relay control messages, and carry the [roster](super::roster).
//!
//! Two shards can disagree on whether they are [partners](super::partners), for example while a member joins or after
//! it was lost. So the one that needs the link sends [`MeshStep::Wanted`], and both keep it until neither has needed it
//! for [`LINGER_NANOS`]. Safety does not depend on that time (**Rule (dropped peers)**).
//!
//! Before cluster version 13, all shards have links and heartbeats, because an older release counts any silent shard
//! as dead. The same holds if every node has one shard.

use std::collections::BTreeMap;

use forebay_core::ids::Lsn;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{ClockStep, MeshStep};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;
use forebay_storage::marks::Seen;
use forebay_storage::store::Store;

use super::{Replication, Topology};
use crate::cluster::node_of;
use crate::link::is_backbone;

/// How often unchanged messages are repeated.
const REPEAT_NANOS: u64 = Nanos::PER_SECOND;
/// An unneeded link outlasts two lost repetitions.
const LINGER_NANOS: u64 = 7 * REPEAT_NANOS / 2;
/// The least time between two checks for changes. They need no timer, because a shard turns ten times a second.
const CHECK_NANOS: u64 = 50 * Nanos::PER_MILLI;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct Mesh {
    /// Not all shards have links.
    pub(super) is_sparse: bool,
    /// When the heartbeats with each peer end, unless they are needed again.
    kept_until: BTreeMap<Peer, Nanos>,
    /// Received while the links were busy.
    pub(super) inbox: Vec<(Peer, MeshStep)>,
    check_at: Nanos,
    repeat_at: Nanos,
}

fn lists(topology: &Topology, peer: Peer) -> bool {
    topology.nodes.get(node_of(peer)).is_some_and(|it| usize::from(peer.shard().0) < it.peer.len())
}

impl Replication {
    /// Whether `peer` is another shard of the cluster.
    pub(super) fn is_peer(&self, peer: Peer) -> bool {
        peer != self.me.peer && self.topology.as_ref().is_some_and(|it| lists(it, peer))
    }

    pub(super) fn all_peers(&self) -> impl Iterator<Item = Peer> + '_ {
        let shards = self.topology.iter().flat_map(|topology| topology.peers());
        shards.map(|(info, _)| Peer(info.expected.peer)).filter(|peer| *peer != self.me.peer)
    }

    fn always_watches(&self, peer: Peer) -> bool {
        !self.mesh.is_sparse || (self.me.peer.is_first_shard() && peer.is_first_shard())
    }

    /// Whether this shard needs heartbeats with `peer`.
    #[must_use]
    pub fn watches(&self, peer: Peer) -> bool {
        self.always_watches(peer) || self.members.partners.contains(peer)
    }

    /// Drops the peers that the next topology does not list.
    pub(super) fn drop_unlisted(&mut self, next: &Topology, now: Nanos) {
        for peer in Vec::from_iter(self.all_peers().filter(|peer| !lists(next, *peer))) {
            self.links.remove_peer(peer, now);
            self.members.liveness.remove_peer(peer);
            self.mesh.kept_until.remove(&peer);
            self.roster.forget(peer);
        }
    }

    /// Sets up the links for a new topology.
    pub(super) fn link_listed(&mut self, topology: &Topology, now: Nanos) {
        self.mesh.is_sparse = topology.version >= ClusterVersion::SPARSE_LINKS
            && topology.nodes.iter().any(|node| node.peer.len() > 1);
        let me = self.me.peer;
        for (info, _) in topology.peers().filter(|(info, _)| info.expected.peer != me.0) {
            let peer = Peer(info.expected.peer);
            self.links.set_peer(info, now);
            self.links.expect_incarnation(peer, self.members.liveness.heard_incarnation(peer));
            self.links.set_wanted(peer, self.watches(peer) || is_backbone(me, peer), now);
            if self.always_watches(peer) {
                self.members.liveness.add_peer(peer, now);
                self.mesh.kept_until.remove(&peer);
            } else if self.watches(peer) || self.members.liveness.knows(peer) {
                self.keep(peer, now);
            }
            self.note_local_link(peer, now);
        }
        (self.mesh.check_at, self.mesh.repeat_at) = (now, now);
    }

    /// Suspends or resumes dialing, as the node's [locator](crate::locator) decides.
    pub fn hold(&mut self, is_held: bool, now: Nanos) {
        self.links.hold(is_held, now);
    }

    fn keep(&mut self, peer: Peer, now: Nanos) {
        self.mesh.kept_until.insert(peer, now + LINGER_NANOS);
        self.members.liveness.add_peer(peer, now);
    }

    /// Dials the peer, and exchanges heartbeats with it for a while. Returns false if that needs no request.
    fn want(&mut self, peer: Peer, now: Nanos) -> bool {
        let is_optional = !self.always_watches(peer) && self.is_peer(peer);
        if is_optional {
            self.keep(peer, now);
            self.links.set_wanted(peer, true, now);
            // This node may be a clone. Only shard 0 is sure to have a link to the original, and so to reject it.
            self.links.defer_first_dial(peer, self.backbone_misses(peer, now), now);
        }
        is_optional
    }

    /// Opens or keeps a link. The peer dials too, because the network may allow only that direction.
    pub(super) fn need(&mut self, peer: Peer, now: Nanos) {
        if self.want(peer, now) {
            self.links.send_routed(peer, &MeshStep::Wanted);
        }
    }

    pub(super) fn link_new_partners(&mut self, now: Nanos) {
        while let Some(peer) = self.members.partners.added.pop() {
            self.need(peer, now);
        }
    }

    /// A link came up or went down.
    pub(super) fn link_changed(&mut self, peer: Peer, now: Nanos) {
        if !self.mesh.is_sparse || !self.is_peer(peer) {
            return;
        }
        self.note_local_link(peer, now);
        if !self.links.is_up(peer) {
            return;
        }
        if is_backbone(self.me.peer, peer) {
            self.mesh.repeat_at = now;
            return;
        }
        // A new connection is no reason to dial again or to linger longer, or two shards would reopen it forever.
        if !self.mesh.kept_until.contains_key(&peer) {
            self.keep(peer, now);
        }
        if self.members.liveness.granted(peer).is_none() {
            self.links.send_pair(peer, &self.members.liveness.heartbeat_message(now));
        }
    }

    /// Handles the received steps, and sends those that are due.
    pub(super) fn run_mesh(&mut self, store: &Store, now: Nanos) {
        for (from, step) in std::mem::take(&mut self.mesh.inbox) {
            match step {
                MeshStep::Wanted => _ = self.want(from, now),
                MeshStep::AskWitnesses => {
                    if let Some(witnesses) = self.local_witnesses_of(from, now) {
                        self.links.send_routed(from, &MeshStep::Witnesses(witnesses));
                    }
                }
                MeshStep::Witnesses(witnesses) => self.add_witnesses(from, &witnesses, now),
                MeshStep::AskPosition => {
                    let Seen { incarnation, durable_lsn: Lsn(durable_lsn) } =
                        store.marks.remembered(from);
                    self.links.send_routed(from, &MeshStep::Position { incarnation, durable_lsn });
                }
                news => self.update_roster(from, news, now),
            }
        }
        self.link_new_partners(now);
        if !self.mesh.is_sparse || now < self.mesh.check_at {
            return;
        }
        self.mesh.check_at = now + CHECK_NANOS;
        let repeats = now >= self.mesh.repeat_at;
        if repeats {
            self.mesh.repeat_at = now + REPEAT_NANOS;
            self.renew_links(now);
        }
        self.send_roster(store, repeats, now);
        self.ask_missing_witnesses(repeats, now);
    }

    fn renew_links(&mut self, now: Nanos) {
        for peer in Vec::from_iter(self.members.partners.iter()) {
            self.need(peer, now);
        }
        for (peer, _) in self.mesh.kept_until.extract_if(.., |_, until| now >= *until) {
            self.members.liveness.remove_peer(peer);
            if !is_backbone(self.me.peer, peer) {
                self.links.disconnect(peer, now);
            }
        }
    }

    /// For simulations: drops a peer and adds it again. Safety must not depend on when peers are dropped.
    pub fn drop_peer_briefly(&mut self, peer: Peer, now: Nanos) {
        if self.members.liveness.knows(peer) {
            self.members.liveness.remove_peer(peer);
            self.members.liveness.add_peer(peer, now);
        }
    }

    /// The linked shards of other nodes.
    pub fn linked_elsewhere(&self) -> impl Iterator<Item = Peer> + '_ {
        self.linked().filter(|peer| node_of(*peer) != node_of(self.me.peer))
    }

    /// Reads the other nodes' clocks. Shard 0 does that for its node, so another shard asks its partners only for its
    /// first reading, or while shard 0 is absent.
    pub fn probe_clocks(&mut self, is_first_reading: bool, now: Nanos) {
        if is_first_reading || !self.links.is_up(self.me.peer.first_shard()) {
            let mut peers: Vec<Peer> = self.linked_elsewhere().collect();
            peers.dedup_by_key(|peer| node_of(*peer));
            peers.into_iter().for_each(|peer| self.send_clock(peer, ClockStep::probe(now)));
        }
    }

    /// On shard 0, passes a reading on to the node's other shards, which have the same monotonic clock.
    pub fn share_clock(&mut self, from: Peer, reading: ClockStep) {
        for peer in self.represented() {
            self.links.share_clock(from, peer, reading);
        }
    }
}
