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
//! All shards have links if every node has one shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use forebay_core::ids::TableId;
use forebay_core::liveness::{Liveness, Peer};
use forebay_core::message::peer::{ClockStep, MemberStep, MeshStep, StepKind, TableStep};
use forebay_core::time::Nanos;
use forebay_core::version::ClusterVersion;

use super::Topology;
use super::member::Members;
use super::roster::Roster;
use crate::cluster::node_of;
use crate::link::{Links, NOBODY, is_backbone};
use crate::machine::ConnId;

/// How often unchanged messages are repeated.
const REPEAT_NANOS: u64 = Nanos::PER_SECOND;
/// An unneeded link outlasts two lost repetitions.
const LINGER_NANOS: u64 = 7 * REPEAT_NANOS / 2;
/// The least time between two checks for changes. They need no timer, because a shard turns with each heartbeat.
const CHECK_NANOS: u64 = 50 * Nanos::PER_MILLI;

/// A shard's view of the cluster, and its links to other shards.
#[derive(Debug)]
pub struct Mesh {
    pub(super) me: Peer,
    pub(super) topology: Option<Arc<Topology>>,
    /// The connections.
    pub links: Links,
    /// What is known of the shards without a link.
    pub roster: Roster,
    /// Peers whose links came up.
    pub(super) greeted: Vec<Peer>,
    scratch: Vec<u8>,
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

impl Mesh {
    pub(super) fn new(me: Peer, links: Links) -> Mesh {
        Mesh {
            me,
            topology: None,
            links,
            roster: Roster::new(me),
            greeted: Vec::new(),
            scratch: Vec::new(),
            is_sparse: false,
            kept_until: BTreeMap::new(),
            inbox: Vec::new(),
            check_at: Nanos(0),
            repeat_at: Nanos(0),
        }
    }

    pub(super) fn set_topology(
        &mut self,
        members: &mut Members,
        topology: Arc<Topology>,
        now: Nanos,
    ) {
        self.drop_unlisted(members, &topology, now);
        self.links.set_version(topology.version, now);
        self.links.set_former(topology.former().map(|node| node.node_id).collect());
        self.links.set_unnamed(topology.unnamed().collect(), now);
        if topology.secured {
            self.links.end_plain_text(now);
        }
        self.link_listed(members, &topology, now);
        if self.me.is_first_shard() {
            self.roster.represented = topology.peers_of(node_of(self.me)).skip(1).collect();
        }
        self.topology = Some(topology);
    }

    /// Renews the links when that is due. Returns None between two checks, and otherwise whether unchanged messages
    /// are to be repeated.
    pub(super) fn check(&mut self, members: &mut Members, now: Nanos) -> Option<bool> {
        self.link_new_partners(members, now);
        if !self.is_sparse || now < self.check_at {
            return None;
        }
        self.check_at = now + CHECK_NANOS;
        let repeats = now >= self.repeat_at;
        if repeats {
            self.repeat_at = now + REPEAT_NANOS;
            self.renew_links(members, now);
        }
        Some(repeats)
    }

    pub(super) fn version(&self) -> ClusterVersion {
        self.topology.as_ref().map_or(ClusterVersion::NEWEST, |topology| topology.version)
    }

    /// The number of availability zones.
    pub(super) fn azs(&self) -> u16 {
        self.topology.as_ref().map_or(1, |topology| topology.azs())
    }

    /// Whether `peer` is another shard of the cluster.
    pub(super) fn is_peer(&self, peer: Peer) -> bool {
        peer != self.me && self.topology.as_ref().is_some_and(|it| lists(it, peer))
    }

    pub(super) fn all_peers(&self) -> impl Iterator<Item = Peer> + '_ {
        let shards = self.topology.iter().flat_map(|topology| topology.peers());
        shards.map(|(info, _)| Peer(info.expected.peer)).filter(|peer| *peer != self.me)
    }

    fn always_watches(&self, peer: Peer) -> bool {
        !self.is_sparse || (self.me.is_first_shard() && peer.is_first_shard())
    }

    /// Whether this shard needs heartbeats with `peer`.
    pub(super) fn watches(&self, members: &Members, peer: Peer) -> bool {
        self.always_watches(peer) || members.partners.contains(peer)
    }

    /// Drops the peers that the next topology does not list.
    fn drop_unlisted(&mut self, members: &mut Members, next: &Topology, now: Nanos) {
        for peer in Vec::from_iter(self.all_peers().filter(|peer| !lists(next, *peer))) {
            self.links.remove_peer(peer, now);
            members.liveness.remove_peer(peer);
            members.caught_up_at.remove(&peer);
            members.late_ack_at.remove(&peer);
            self.kept_until.remove(&peer);
            self.roster.forget(peer);
        }
    }

    /// Sets up the links for a new topology.
    fn link_listed(&mut self, members: &mut Members, topology: &Topology, now: Nanos) {
        self.is_sparse = topology.nodes.iter().any(|node| node.peer.len() > 1);
        let me = self.me;
        for (info, _) in topology.peers().filter(|(info, _)| info.expected.peer != me.0) {
            let peer = Peer(info.expected.peer);
            self.links.set_peer(info, now);
            self.links.expect_incarnation(peer, members.liveness.heard_incarnation(peer));
            self.links.set_wanted(peer, self.watches(members, peer) || is_backbone(me, peer), now);
            if self.always_watches(peer) {
                members.liveness.add_peer(peer, now);
                self.kept_until.remove(&peer);
            } else if self.watches(members, peer) || members.liveness.knows(peer) {
                self.keep(members, peer, now);
            }
            self.roster.note_local_link(&self.links, &members.liveness, peer, now);
        }
        (self.check_at, self.repeat_at) = (now, now);
    }

    fn keep(&mut self, members: &mut Members, peer: Peer, now: Nanos) {
        self.kept_until.insert(peer, now + LINGER_NANOS);
        members.liveness.add_peer(peer, now);
    }

    /// Dials the peer, and exchanges heartbeats with it for a while. Returns false if that needs no request.
    pub(super) fn want(&mut self, members: &mut Members, peer: Peer, now: Nanos) -> bool {
        let is_optional = !self.always_watches(peer) && self.is_peer(peer);
        if is_optional {
            self.keep(members, peer, now);
            self.links.set_wanted(peer, true, now);
            // This node may be a clone. Only shard 0 is sure to have a link to the original, and so to reject it.
            self.links.defer_first_dial(
                peer,
                self.roster.backbone_misses(&self.links, &members.liveness, peer, now),
                now,
            );
        }
        is_optional
    }

    /// Opens or keeps a link. The peer dials too, because the network may allow only that direction.
    pub(super) fn need(&mut self, members: &mut Members, peer: Peer, now: Nanos) {
        if self.want(members, peer, now) {
            self.links.send_routed(peer, &MeshStep::Wanted);
        }
    }

    pub(super) fn link_new_partners(&mut self, members: &mut Members, now: Nanos) {
        while let Some(peer) = members.partners.added.pop() {
            self.need(members, peer, now);
        }
    }

    /// A link came up or went down.
    pub(super) fn link_changed(&mut self, members: &mut Members, peer: Peer, now: Nanos) {
        if !self.is_sparse || !self.is_peer(peer) {
            return;
        }
        self.roster.note_local_link(&self.links, &members.liveness, peer, now);
        if !self.links.is_up(peer) {
            return;
        }
        if is_backbone(self.me, peer) {
            self.repeat_at = now;
            return;
        }
        // A new connection is no reason to dial again or to linger longer, or two shards would reopen it forever.
        if !self.kept_until.contains_key(&peer) {
            self.keep(members, peer, now);
        }
        if members.liveness.granted(peer).is_none() {
            self.links.send_pair(peer, &members.liveness.heartbeat_message(now));
        }
    }

    fn renew_links(&mut self, members: &mut Members, now: Nanos) {
        for peer in Vec::from_iter(members.partners.iter()) {
            self.need(members, peer, now);
        }
        for (peer, _) in self.kept_until.extract_if(.., |_, until| now >= *until) {
            members.liveness.remove_peer(peer);
            if !is_backbone(self.me, peer) {
                self.links.disconnect(peer, now);
            }
        }
    }

    /// On shard 0, passes a reading on to the node's other shards, which have the same monotonic clock.
    pub fn share_clock(&mut self, from: Peer, reading: ClockStep) {
        for &peer in &self.roster.represented {
            self.links.share_clock(from, peer, reading);
        }
    }
    /// How long a shard has been missed; 0 while it is heard. This one always is.
    #[must_use]
    pub fn missed_nanos(&self, members: &Members, peer: Peer, now: Nanos) -> u64 {
        let liveness = &members.liveness;
        let direct =
            |peer| if self.watches(members, peer) { liveness.missed_nanos(peer, now) } else { 0 };
        if !self.is_sparse || !self.is_peer(peer) || liveness.supports(peer, now).is_some() {
            return direct(peer);
        }
        let missed = |peer| direct(peer).max(self.roster.absent_nanos(peer, now));
        missed(peer).max(missed(peer.first_shard()))
    }

    /// How long ago this shard last heard most nodes, counting its own. 0 while it hears them.
    pub(super) fn majority_silence_nanos(&self, members: &Members, now: Nanos) -> u64 {
        let Some(topology) = &self.topology else { return 0 };
        let places = || (0..topology.nodes.len()).filter(|it| !topology.nodes[*it].is_gone());
        let missed = |place| topology.peers_of(place).map(|it| self.missed_nanos(members, it, now));
        // The other shards of a node may run without its first one.
        let is_heard =
            |place: &usize| *place == node_of(self.me) || missed(*place).any(|it| it == 0);
        let lacking = (places().count() / 2 + 1).saturating_sub(places().filter(is_heard).count());
        let Some(nth) = lacking.checked_sub(1) else { return 0 };
        let silent = places().filter(|it| !is_heard(it));
        let mut silences = Vec::from_iter(silent.filter_map(|it| missed(it).min()));
        silences.sort_unstable();
        // A shard counts as missed only a lease after its last heartbeat.
        silences.get(nth).map_or(0, |it| it + members.liveness.settings().lease_nanos)
    }

    /// Whether shard 0 knows of a node that is not shutting down.
    pub(super) fn other_nodes_stay(&self) -> bool {
        self.is_sparse && !self.roster.all_leave && self.links.is_up(self.me.first_shard())
    }

    /// The newest version that the node at `place` announced in its last handshakes. None if it
    /// has not connected since this shard started.
    #[must_use]
    pub fn shown(&self, place: usize) -> Option<ClusterVersion> {
        if place == node_of(self.me) {
            return Some(ClusterVersion::NEWEST);
        }
        let mut shards = self.topology.as_ref()?.peers_of(place);
        if self.is_sparse {
            // Only shard 0 has a link to every node, but every node supports the active version.
            let least = (!self.me.is_first_shard()).then(|| self.version());
            return self.links.shown(shards.next()?).max(least);
        }
        shards.map(|peer| self.links.shown(peer)).min().flatten()
    }

    /// A connection is open: accepted on the peers' listener, or dialed by a link.
    ///
    /// `name` is the peer's in its certificate, if it has shown one. If no node has that name, the
    /// handshake is rejected.
    pub fn connected(&mut self, conn: ConnId, token: Option<u64>, name: Option<&str>, now: Nanos) {
        let topology = self.topology.as_deref();
        let certified = name.map(|name| {
            let node = topology.and_then(|topology| topology.certified(name));
            node.map_or(NOBODY, |node| node.node_id)
        });
        self.links.connected(conn, token, certified, now);
    }

    /// Sends a step of a table's creation or deletion; it may be lost.
    pub fn send_table(&mut self, to: Peer, step: StepKind, table: TableId, description: &[u8]) {
        let step = TableStep { step: step as u8, table: table.0, description };
        match self.is_sparse {
            true => self.links.send_routed(to, &step),
            false => _ = self.links.send_large(to, &step),
        }
    }

    /// Sends a probe of a node's clock, or the response to one; it may be lost.
    pub fn send_clock(&mut self, to: Peer, step: ClockStep) {
        self.links.send_urgent(to, &step);
    }

    /// Sends a membership message; it may be lost.
    pub fn send_member(&mut self, to: Peer, step: &MemberStep) {
        let frame = step.frame(&mut self.scratch);
        match self.is_sparse {
            true => self.links.send_routed(to, &frame),
            false => _ = self.links.send_large(to, &frame),
        }
    }

    /// Peers whose links came up since the last call.
    pub fn take_greeted(&mut self) -> Vec<Peer> {
        std::mem::take(&mut self.greeted)
    }

    /// Whether a shard of the node in this place is linked in plain text.
    #[must_use]
    pub fn speaks_plain_text(&self, place: usize) -> bool {
        let mut shards = self.topology.iter().flat_map(|list| list.peers_of(place));
        shards.any(|peer| self.links.is_plain(peer))
    }
    /// A shard's name for operators: its client address.
    #[must_use]
    pub fn name_of(&self, peer: Peer) -> String {
        let name = self.topology.as_ref().and_then(|known| known.name(peer));
        name.unwrap_or_else(|| format!("shard {}", peer.0))
    }

    /// Sends a membership message to every connected shard with heartbeats.
    pub(super) fn broadcast(&mut self, liveness: &Liveness, step: &MemberStep) {
        for peer in liveness.peers() {
            if self.links.is_up(peer) {
                self.send_member(peer, step);
            }
        }
    }
}
