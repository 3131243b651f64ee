//! Keeps every quorum in two zones, and places replicas after the loss of a zone.
//!
//! **Rule (two zones).** By default, placement orders no change after which the voters of one zone are a quorum. So
//! every acknowledged write is durable in two zones, and a group runs on two replicas while its third zone is lost.
//! Two voters share a zone only while the group has four, as at the end of a move within a zone. If a voter of another
//! zone is lost at that moment, one of the two gives up its vote before the lost one is removed:
//!
//! ```text
//!   {A A' B C}  C is lost ─► Demote A' ─► {A B C} a' ─► C is replaced ─► {A B D} a' ─► the move continues
//! ```
//!
//! Responses could instead wait for a replica outside a shared zone. But that replica would have to hold the data,
//! because a log replica trims what the shared zone has checkpointed. And the system group could not wait, because
//! adding the node that ends the wait is one of its writes.
//!
//! **The setting `share_zones`** gives up that rule: three replicas of a group then take priority over three zones.
//!
//! ```text
//!   zones 1 2 3      zone 3 has no usable node         zone 3 returns
//!                    for the rebuild delay
//!   {A B C}   ─────► {A B A'}   ─────────────────────► {A B A'} c ─► {A B A' C} ─► {A B C}
//! ```
//!
//! A node is *lost* when all its shards have been unusable for the *rebuild delay*, the time for which groups wait for
//! an absent member. A shard is unusable if it is unreachable, has a full or hung disk, or has no drive. A node in
//! announced maintenance is never lost. A zone is *usable* if it has a node that is neither lost nor being drained.
//! While fewer than three zones are usable, a new voter may share its zone with one other voter of its group
//! ([`ZoneRule::Pairs`]). In the diagram, A' is such a voter in the zone of A. Replacements, drains and new tables all
//! follow that rule. When a third zone is usable again, [`balance`](crate::cluster::balance) spreads the groups over
//! three zones. A single group can have fewer usable zones than the cluster: see [`Zones::rule_of`].
//!
//! The system group does not store which nodes are lost, or how long they have been absent. Instead, every shard
//! measures how long its peers have been absent. So the system group's next leader continues a running delay from its
//! own measurements. A leader that has just restarted has observed less of the absence, and so waits longer. Any
//! contact with a node restarts that node's delay.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::{Change, MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{MEMBERS_WANTED, Placement, Seen, Topology, node_of, peer_of};
use crate::cluster::balance::{FILL_PERCENT_MAX, Layout, ZoneFacts, ZoneRule};
use crate::cluster::nodes::zones::Shortage;

/// How long a new leader of the system group needs to receive reports of all disks and of all groups' sizes. Until
/// then, a group of unknown size counts as empty.
const SIZES_KNOWN_NANOS: u64 = 15 * Nanos::PER_SECOND;
/// The interval at which placement tries again to find disk space for the groups whose new replica fitted on no disk.
/// The interval grows by [`RETRY_GROUP_NANOS`] for each such group.
const RETRY_SPACE_NANOS: u64 = 10 * Nanos::PER_SECOND;
const RETRY_GROUP_NANOS: u64 = Nanos::PER_MILLI;

/// Placement's settings and observations about zones.
#[derive(Debug, Default)]
pub(super) struct Zones {
    /// The setting `share_zones`: whether the operator allows two voters of a group to share a zone while too few zones
    /// are usable.
    is_sharing_enabled: bool,
    /// Whether zones restrict where a group's voters may be. See [`Topology::spreads_over_zones`].
    pub(super) spreads: bool,
    lost_nodes: BTreeSet<usize>,
    /// For each node that the system group's leader cannot reach, by node index: the last time at which some other node
    /// was seen to reach it.
    reached_at: BTreeMap<usize, Nanos>,
    first_check_at: Option<Nanos>,
    /// How long this leader of the system group has observed the cluster: the time from its first liveness check to its
    /// latest one.
    observed_nanos: u64,
    /// Groups that lack their third replica only because it would fill a disk beyond `FILL_PERCENT_MAX`.
    pub(super) short_of_space: BTreeSet<GroupId>,
    retry_at: Nanos,
    /// For each group with fewer than three storage replicas, the shards that have declined to create a member of it.
    pub(super) declined: BTreeSet<(GroupId, Peer)>,
}

/// Why lost replicas are not being rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Too few nodes are up.
    Nodes(Shortage),
    /// A zone is down, and groups still wait for it to return before they rebuild their replicas in the other zones.
    /// Either the configured delay has not passed yet, or the zone's nodes are in maintenance.
    Delay,
    /// Disks lack space. The value is the number of groups whose new replica fits on no disk without filling it beyond
    /// [`FILL_PERCENT_MAX`].
    Space(usize),
}

impl Obstacle {
    pub fn nodes_to_add(self) -> usize {
        if let Obstacle::Nodes(shortage) = self { shortage.nodes } else { 0 }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Nodes(shortage) => write!(f, "too few nodes can take a replica; {shortage}"),
            Obstacle::Delay => f.write_str(
                "a zone has no running node; the other zones take its replicas when it has been down for \
                 rebuild_after_seconds and its nodes are not in maintenance",
            ),
            Obstacle::Space(groups) => write!(
                f,
                "the third replica of {groups} {} would fill a disk beyond \
                 {FILL_PERCENT_MAX} %; add a node or disk space",
                if *groups == 1 { "group" } else { "groups" }
            ),
        }
    }
}

impl Zones {
    /// The zone rule for the group's next voter. A shard keeps a removed member's data until the group has three
    /// storage replicas again, and declines a new member meanwhile. A group with fewer would wait for that shard
    /// forever, so the shard's node counts as unusable for that group.
    pub(super) fn rule_of(&self, group: GroupId, layout: &Layout) -> ZoneRule {
        let declined = self.declined.range((group, Peer(0))..=(group, Peer(u32::MAX)));
        let nodes = Vec::from_iter(declined.map(|(_, peer)| node_of(*peer)));
        if nodes.is_empty() {
            return layout.zone_rule();
        }
        layout.zone_rule_without(&nodes)
    }

    /// **Rule (two zones).** The order that must precede the removal of the member `lost`, if the remaining voters
    /// would have a quorum in one zone. It takes the vote from one of the two voters in that zone. A storage replica
    /// stays as a learner, because the group needs its data until `lost` is replaced.
    pub(super) fn keep_two_zones(
        &self,
        rule: ZoneRule,
        leader: Peer,
        report: &GroupReport,
        lost: MemberId,
    ) -> Option<MemberStep> {
        let (group, slot, configuration) = (report.group, report.at.slot, &report.at.configuration);
        let is_safe_without = |id| {
            let left = configuration.changed(Change::Remove { id }, 0);
            left.is_ok_and(|it| !it.has_quorum_in_one_zone())
        };
        if self.is_sharing_enabled
            || rule == ZoneRule::Any
            || configuration.votes() <= MEMBERS_WANTED
            || is_safe_without(lost)
            || planted::has(Bug::LeaveQuorumInZone)
        {
            return None;
        }
        let surplus =
            configuration.voters().filter(|it| it.peer != leader && is_safe_without(it.id));
        let surplus = surplus.max_by_key(|it| (it.role == MemberRole::Log, it.number))?;
        Some(match surplus.role {
            MemberRole::Storage => MemberStep::Demote { group, slot, member: surplus.id },
            MemberRole::Log => MemberStep::Remove { group, slot, member: surplus.id },
        })
    }
}

impl Placement {
    /// Sets whether two voters of a group may share a zone while too few zones are usable (the setting `share_zones`).
    pub fn set_shares_zones(&mut self, shares_zones: bool) {
        let shares_zones = shares_zones || planted::has(Bug::ShareZoneUnasked);
        if std::mem::replace(&mut self.zones.is_sharing_enabled, shares_zones) != shares_zones {
            self.apply_zone_facts();
        }
    }

    pub(super) fn apply_zone_facts(&mut self) {
        let (zones, before) = (&self.zones, self.balance.layout.zone_rule());
        self.balance.set_zone_facts(ZoneFacts {
            spreads: zones.spreads,
            may_share: zones.is_sharing_enabled,
            lost_nodes: zones.lost_nodes.clone(),
        });
        if self.balance.layout.zone_rule() != before {
            self.agenda.add_all();
        }
    }

    /// Determines which nodes are *lost*: all their shards have been unusable for the entire time for which groups wait
    /// for an absent member. Also periodically schedules another check of the groups whose new replica has fitted on no
    /// disk.
    pub(super) fn check_zones<'a>(&mut self, now: Nanos, see: &impl Fn(Peer) -> Seen<'a>) {
        self.zones.observed_nanos = now.since(*self.zones.first_check_at.get_or_insert(now));
        let delay_nanos =
            self.absences.rebuild_after_nanos.unwrap_or(0).max(self.health.dead_after_nanos);
        let delay_nanos = delay_nanos >> u32::from(planted::has(Bug::ShareZoneEarly));
        let listed = || self.health.nodes.iter().enumerate().filter(|(_, node)| node.shards > 0);
        let mut lost_nodes = BTreeSet::new();
        for (place, node) in listed() {
            let first = peer_of(place, ShardId(0));
            // If this shard cannot reach the node, perhaps only that one link is broken. So check whether any other
            // node reaches it.
            let reaches = |other| see(peer_of(other, ShardId(0))).reaches.contains(&first);
            if see(first).missed_nanos > 0 && listed().any(|(other, _)| reaches(other)) {
                self.zones.reached_at.insert(place, now);
            }
            let is_unusable = |peer| {
                see(peer).unusable_nanos().max(self.absences.driveless_nanos(peer)) >= delay_nanos
            };
            if (0..node.shards).all(|number| is_unusable(peer_of(place, ShardId(number))))
                && self.zones.reached_at.get(&place).is_none_or(|at| now.since(*at) >= delay_nanos)
                && !self.maintenance.covers(first, &self.balance.layout)
            {
                lost_nodes.insert(place);
            }
        }
        self.zones.lost_nodes = lost_nodes;
        self.apply_zone_facts();
        if now >= self.zones.retry_at {
            let groups = self.zones.short_of_space.len() as u64;
            self.zones.retry_at = now + (RETRY_SPACE_NANOS + groups * RETRY_GROUP_NANOS);
            self.zones.short_of_space.iter().for_each(|id| self.agenda.add(*id));
        }
    }

    /// Whether the limit [`FILL_PERCENT_MAX`] on how full a rebuild may make a disk can apply to the group's new
    /// member. It applies while two voters of the group may share a zone. It also applies while some shard's disk is
    /// full or hangs.
    pub(super) fn limits_space(&self, group: GroupId) -> bool {
        self.zones.rule_of(group, &self.balance.layout) == ZoneRule::Pairs
            || !self.health.stalled.is_empty()
    }

    /// Whether the group's rebuild must wait for the limit on how full a disk may get, because the system group's
    /// leader is new, and may not have all reports yet. Checking the limit needs each disk's free space, and the sizes
    /// of the groups that are waiting to be copied to that disk.
    pub(super) fn awaits_sizes(&self, group: GroupId) -> bool {
        self.zones.observed_nanos < SIZES_KNOWN_NANOS && self.limits_space(group)
    }

    /// The reason why lost replicas are not being rebuilt, or None if nothing is known to prevent that. `is_alive`
    /// returns whether a shard has been reachable lately.
    pub fn obstacle(
        &self,
        topology: &Topology,
        is_alive: impl Fn(Peer) -> bool,
    ) -> Option<Obstacle> {
        let is_up =
            |place| topology.peers_of(place).any(|it| is_alive(it) && !self.health.is_down(it));
        if let Some(shortage) = topology.shortage(self.zones.is_sharing_enabled, is_up) {
            return Some(Obstacle::Nodes(shortage));
        }
        let is_distinct = self.balance.layout.zone_rule() == ZoneRule::Distinct;
        if is_distinct && topology.shortage(false, is_up).is_some() {
            return Some(Obstacle::Delay);
        }
        Some(self.zones.short_of_space.len()).filter(|groups| *groups > 0).map(Obstacle::Space)
    }
}
