//! How many voters of a group one zone may hold, and the disk space that replicas in a shared zone may use.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, VOTERS_PER_AZ_MAX};

use super::{Balance, Group, node_of};
use crate::cluster::placement::MEMBERS_WANTED;

/// The percentage up to which a new replica may fill a disk, in two cases. Either the replica shares a zone with
/// another member of its group, or it replaces a *stalled* replica, which runs but cannot follow its leader. The rest
/// of the disk is left for clients' writes.
pub(crate) const FILL_PERCENT_MAX: u64 = 80;

/// The zones in which a group's new voter may be placed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ZoneRule {
    /// Any zone: the cluster has too few zones to restrict placement.
    #[default]
    Any,
    /// A zone without another voter of the group.
    Distinct,
    /// A zone with at most one other voter of the group. This rule applies while fewer than three zones are usable, if
    /// the cluster allows voters to share a zone.
    Pairs,
}

impl ZoneRule {
    /// The most voters of one group in a zone.
    pub(crate) fn voters_max(self) -> usize {
        match self {
            ZoneRule::Any => usize::MAX,
            ZoneRule::Distinct => 1,
            ZoneRule::Pairs => VOTERS_PER_AZ_MAX,
        }
    }
}

/// The facts from which the [`ZoneRule`] is computed, apart from the list of nodes and which of them are draining.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ZoneFacts {
    /// Whether a group's voters must be spread over the zones even if the node list has fewer than three zones. True in
    /// a cluster that once had three zones.
    pub(crate) spreads: bool,
    /// Whether two voters of a group may share a zone when fewer than three zones are usable. Both the setting
    /// `share_zones` must allow that.
    pub(crate) may_share: bool,
    /// The indexes of the nodes that have been unusable for longer than the delay before their replicas are rebuilt
    /// (`rebuild_after_seconds`).
    pub(crate) lost_nodes: BTreeSet<usize>,
}

/// The bytes that must stay free on a disk of this size after a replica is placed there, if the replica shares a zone
/// with another member of its group.
pub(super) fn reserve_bytes(drive_bytes: Option<u64>) -> u64 {
    drive_bytes.unwrap_or(0) / 100 * (100 - FILL_PERCENT_MAX)
}

impl Balance {
    pub(crate) fn zone_rule(&self) -> ZoneRule {
        self.zone_rule
    }

    pub(crate) fn set_zone_facts(&mut self, facts: ZoneFacts) {
        if self.zone_facts != facts {
            self.zone_facts = facts;
            self.update_zone_rule(false);
        }
    }

    pub(super) fn update_zone_rule(&mut self, has_new_zones: bool) {
        let rule = self.zone_rule_without(&[]);
        let before = std::mem::replace(&mut self.zone_rule, rule);
        if has_new_zones || (before == ZoneRule::Any) != (rule == ZoneRule::Any) {
            let crowded = self.groups.iter().filter(|(_, it)| self.beside_another(it).is_some());
            self.crowded = crowded.map(|(id, _)| *id).collect();
        }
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

    /// The number of groups with two members in one zone, once the moves in progress are done.
    pub fn groups_sharing_zone(&self) -> usize {
        self.crowded.len()
    }

    /// How many of the group's members, apart from the one on `except`, are in the zone of the node with the index
    /// `place`.
    pub(super) fn members_near(&self, group: &Group, except: Option<Peer>, place: usize) -> usize {
        let members = group.places().iter().filter(|it| Some(**it) != except);
        members.filter(|it| self.az(**it) == Some(self.nodes[place].az)).count()
    }

    /// Returns a function that tells whether a shard of the node with the index `place` can take a replica of the group
    /// without filling its disk beyond [`FILL_PERCENT_MAX`]. Replicas that have yet to be copied to the disk count as
    /// already stored. A disk of unknown size sets no limit.
    pub(crate) fn space_within_limit(&self, place: usize, id: GroupId) -> impl Fn(Peer) -> bool {
        self.space_for(place, self.load(id).bytes)
    }

    /// Whether the shard's disk stays within [`FILL_PERCENT_MAX`] when all replicas that have yet to be copied to it
    /// have arrived.
    pub(crate) fn has_space_for_queue(&self, peer: Peer) -> bool {
        self.space_for(node_of(peer), 0)(peer)
    }

    fn space_for(&self, place: usize, bytes: u64) -> impl Fn(Peer) -> bool {
        let mut queued = BTreeMap::<u16, u64>::new();
        for shard in &self.nodes[place].shards {
            *queued.entry(shard.drive).or_default() += shard.incoming_bytes;
        }
        move |peer| {
            self.shard(peer).is_none_or(|shard| {
                let needed = queued[&shard.drive] + bytes + reserve_bytes(shard.drive_bytes);
                shard.free_bytes.is_none_or(|room| room >= needed)
            })
        }
    }

    /// Whether the move respects `FILL_PERCENT_MAX`. That limit applies only if the new member would share a zone with
    /// another member of its group.
    pub(super) fn may_fill(&self, id: GroupId, from: Peer, to: Peer) -> bool {
        self.zone_rule != ZoneRule::Pairs
            || self.members_near(&self.groups[&id], Some(from), node_of(to)) == 0
            || self.space_within_limit(node_of(to), id)(to)
    }
}
