//! How many voters of a group one zone may hold, and the disk space that replicas in a shared zone may use.

use std::collections::BTreeSet;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::VOTERS_PER_AZ_MAX;

use super::{Balance, node_of};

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
    /// Whether two voters of a group may share a zone when fewer than three zones are usable (the setting
    /// `share_zones`).
    pub(crate) may_share: bool,
    /// The indexes of the nodes that have been unusable for longer than the delay before their replicas are rebuilt
    /// (`rebuild_after_seconds`).
    pub(crate) lost_nodes: BTreeSet<usize>,
}

impl Balance {
    pub(crate) fn set_zone_facts(&mut self, facts: ZoneFacts) {
        let before = self.layout.zone_rule();
        self.layout.set_zone_facts(facts);
        self.update_crowded(before, false);
    }

    /// Recomputes which groups have two members in one zone, if a change of the layout can have affected that.
    /// `before` is the zone rule before the change.
    pub(super) fn update_crowded(&mut self, before: ZoneRule, has_new_zones: bool) {
        let rule = self.layout.zone_rule();
        if has_new_zones || (before == ZoneRule::Any) != (rule == ZoneRule::Any) {
            let crowded = self.groups.iter().filter(|(_, it)| self.beside_another(it).is_some());
            self.crowded = crowded.map(|(id, _)| *id).collect();
        }
    }

    /// The number of groups with two members in one zone, once the moves in progress are done.
    pub fn groups_sharing_zone(&self) -> usize {
        self.crowded.len()
    }

    /// Returns a function that tells whether a shard of the node with the index `place` can take a replica of the group
    /// without filling its disk beyond [`FILL_PERCENT_MAX`]. Replicas that have yet to be copied to the disk count as
    /// already stored. A disk of unknown size sets no limit.
    pub(crate) fn space_within_limit(&self, place: usize, id: GroupId) -> impl Fn(Peer) -> bool {
        self.disks.space_for(place, self.load(id).bytes)
    }

    /// Whether the move respects `FILL_PERCENT_MAX`. That limit applies only if the new member would share a zone with
    /// another member of its group.
    pub(super) fn may_fill(&self, id: GroupId, from: Peer, to: Peer) -> bool {
        self.layout.zone_rule() != ZoneRule::Pairs
            || self.layout.members_near(self.groups[&id].places(), Some(from), node_of(to)) == 0
            || self.space_within_limit(node_of(to), id)(to)
    }
}
