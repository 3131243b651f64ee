//! The cluster's layout: its nodes with their zones and shard counts, and the rules that follow from those alone. The
//! rules say how many voters of a group a zone may hold, and which shards are aligned (see the parent module). On nodes
//! with different shard counts, a group's shard number wraps around:
//!
//! ```text
//!   the group's number    0 1 2 3 4 5
//!   on 2 shards           0 1 0 1 0 1      the smallest node has one shard in each column
//!   on 4 shards           0 1 2 3 0 1
//!   on 6 shards           0 1 2 3 4 5
//! ```

use std::collections::BTreeSet;

use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, Configuration, Member, VOTERS_PER_AZ_MAX};

use super::{ZoneFacts, ZoneRule, node_of, shard_of};
use crate::cluster::placement::MEMBERS_WANTED;

#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) az: Az,
    /// False once the node is permanently removed.
    pub(super) exists: bool,
    /// Whether the node is being drained.
    pub(super) drains: bool,
    /// The number of shards that the node keeps. Shards with this number or a higher one are being drained, so their
    /// members must leave.
    pub(super) size: u16,
}

/// The nodes and their zones. `columns` and `zones` always follow from `nodes`, and `zone_rule` follows from `nodes`
/// and `zone_facts`.
#[derive(Debug, Default)]
pub struct Layout {
    /// In the order of the node list.
    nodes: Vec<Node>,
    /// The shard count of the smallest node.
    columns: u16,
    /// The number of zones that have a node.
    zones: usize,
    zone_facts: ZoneFacts,
    zone_rule: ZoneRule,
}

/// What a new node list has changed.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) has_new_sizes: bool,
    pub(super) has_new_zones: bool,
}

impl Layout {
    pub(super) fn set_nodes(&mut self, nodes: impl Iterator<Item = (Az, u16)>) -> Changes {
        let mut changes = Changes::default();
        for (place, (az, shards)) in nodes.enumerate() {
            if place == self.nodes.len() {
                self.nodes.push(Node::default());
            }
            let node = &mut self.nodes[place];
            changes.has_new_sizes |= node.size != shards;
            changes.has_new_zones |= node.az != az;
            (node.az, node.exists, node.size) = (az, shards > 0, shards);
        }
        let nodes = self.nodes.iter().filter(|node| node.exists);
        self.columns = nodes.clone().map(|node| node.size).min().unwrap_or(0);
        self.zones = nodes.map(|node| node.az).collect::<BTreeSet<Az>>().len();
        self.zone_rule = self.zone_rule_without(&[]);
        changes
    }

    pub(super) fn set_drains(&mut self, places: &BTreeSet<usize>) {
        for (place, node) in self.nodes.iter_mut().enumerate() {
            node.drains = places.contains(&place);
        }
        self.zone_rule = self.zone_rule_without(&[]);
    }

    pub(super) fn set_zone_facts(&mut self, facts: ZoneFacts) {
        self.zone_facts = facts;
        self.zone_rule = self.zone_rule_without(&[]);
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub(super) fn columns(&self) -> usize {
        self.columns.into()
    }

    pub(super) fn zone_count(&self) -> usize {
        self.zones
    }

    /// Whether the node with this index is being drained.
    pub(crate) fn drains(&self, place: usize) -> bool {
        self.nodes.get(place).is_some_and(|node| node.drains)
    }

    pub(super) fn az(&self, peer: Peer) -> Az {
        self.nodes.get(node_of(peer)).map(|node| node.az).unwrap_or_default()
    }

    /// The number of shards that the node with the index `place` keeps.
    pub(crate) fn size(&self, place: usize) -> u16 {
        self.nodes.get(place).map_or(0, |node| node.size)
    }

    fn column_count(&self) -> u16 {
        self.columns.max(1)
    }

    pub(super) fn kept_shards(&self, place: usize) -> impl Iterator<Item = Peer> + use<> {
        (0..self.size(place)).map(move |number| shard_of(place, number))
    }

    /// Whether the shard exists, and is not one of the shards that are being drained to reduce its node's shard count.
    pub(crate) fn is_kept(&self, peer: Peer) -> bool {
        peer.shard().0 < self.size(node_of(peer))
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

    pub(crate) fn zone_rule(&self) -> ZoneRule {
        self.zone_rule
    }

    /// The zone rule that would apply if the nodes with the indexes in `excluded` were unusable too.
    pub(crate) fn zone_rule_without(&self, excluded: &[usize]) -> ZoneRule {
        if self.zones < MEMBERS_WANTED && !self.zone_facts.spreads {
            ZoneRule::Any
        } else if self.zone_facts.may_share && self.usable_zones(excluded).len() < MEMBERS_WANTED {
            ZoneRule::Pairs
        } else {
            ZoneRule::Distinct
        }
    }

    fn usable_zones(&self, excluded: &[usize]) -> BTreeSet<Az> {
        let usable = self.nodes.iter().enumerate().filter(|(place, node)| {
            let is_lost = self.zone_facts.lost_nodes.contains(place);
            node.exists && !node.drains && !excluded.contains(place) && !is_lost
        });
        usable.map(|(_, node)| node.az).collect()
    }

    /// The zones in which every node is draining, or has been unusable for longer than the delay before its replicas
    /// are rebuilt (`rebuild_after_seconds`).
    pub fn lost_zones(&self) -> BTreeSet<Az> {
        let usable = self.usable_zones(&[]);
        let listed = self.nodes.iter().filter(|node| node.exists).map(|node| node.az);
        listed.filter(|az| !usable.contains(az)).collect()
    }

    /// How many of a group's `members`, apart from the one on `except`, are in the zone of the node with the index
    /// `place`.
    pub(super) fn members_near(
        &self,
        members: &[Peer],
        except: Option<Peer>,
        place: usize,
    ) -> usize {
        let members = members.iter().filter(|it| Some(**it) != except);
        members.filter(|it| self.az(**it) == self.nodes[place].az).count()
    }

    /// Whether the group's member on the shard `from` may be replaced by a member on the node with the index `to`. That
    /// node must have no member of the group, and the current `ZoneRule` must allow another voter in the node's zone.
    pub(super) fn fits_node(&self, members: &[Peer], from: Peer, to: usize) -> bool {
        self.fits_node_under(self.zone_rule, members, (from, true), to)
    }

    /// Like `fits_node`, but under the given zone rule. `is_running` says whether the member on `from` is up. A running
    /// member keeps its vote until its replacement has a vote.
    pub(super) fn fits_node_under(
        &self,
        rule: ZoneRule,
        members: &[Peer],
        (from, is_running): (Peer, bool),
        to: usize,
    ) -> bool {
        // A zone must not hold three voters, even during the move. So under `Pairs`, a running member that is about to
        // leave still counts for its zone.
        let ignored = Some(from).filter(|_| !is_running || rule != ZoneRule::Pairs);
        members.iter().all(|place| node_of(*place) != to)
            && self.members_near(members, ignored, to) < rule.voters_max()
    }

    /// Whether giving this learner a vote would give the group a third voter in the learner's zone. Three voters in one
    /// zone are forbidden even as a brief intermediate state, in which another member is about to leave.
    pub(crate) fn would_be_third_in_zone(
        &self,
        configuration: &Configuration,
        learner: &Member,
    ) -> bool {
        self.zone_rule != ZoneRule::Any
            && configuration.displaced_by(learner.id).is_none()
            && configuration.voters().filter(|it| it.az == learner.az).count() >= VOTERS_PER_AZ_MAX
    }
}
