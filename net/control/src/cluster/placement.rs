//! Placement: the system group's leader decides which members each group should have, and replaces lost replicas step
//! by step. A member is a replica that takes part in its group's Paxos. A *storage replica* is a member with the
//! group's log and its data. A *log replica* has only the recent log: it votes, but never leads. A *learner* is a
//! member without a vote.
//!
//! ```text
//!     reports of the groups' leaders ─┐                 ┌─► Create ─► a spare shard
//!     which shards reach which others ┼─► Placement ────┼─► Remove, Add, Promote ─► the group's leader
//!     spare shards' responses ────────┘   step(now)
//!
//!     {A B C}  C dead ─► Create d ─► Remove C ─► {A B} ─► Add d ─► {A B d} ─► Promote d ─► {A B D}
//! ```
//!
//! Placement is a state machine without I/O, and it **stores no plan**. It derives each next step from the membership
//! that a group's leader reported last. So the system group's next leader continues where the previous one stopped. The
//! new leader lacks only the ids of members that were created but never added to their groups. The shard that holds
//! such a member asks the system group's leader whether it may drop the member ([`MemberStep::Holds`]). The leader
//! permits that once the member's group has three storage replicas.
//!
//! **When a member is lost.** A member is lost if its group's leader does not reach it, and no other storage replica of
//! the group has reached it for [`DEAD_AFTER_NANOS`] (configurable). That holds even if shards outside the group reach
//! it, because a member that no possible leader reaches is useless to its group. A member is also lost if its shard is
//! up and reports that it has no such member. Each shard's heartbeats list the peers that it reaches
//! ([`Liveness::reached_by`](forebay_core::liveness::Liveness::reached_by)), so the system group's leader knows the
//! state of other shards' links. A single broken link therefore never causes a replacement. Instead, the group
//! continues with two replicas until leadership moves to a member that reaches all others ([`successor`]). Such a
//! leader transfer copies no data. Nor is data copied for a shard that restarts within the timeout.
//!
//! **The spare** is the new member that replaces a dead one. In the diagram, C is the dead member, and `d` is the spare
//! before it has the data. Placement first creates the spare, then removes the dead member, and only then adds the
//! spare to the group. The removal comes before the addition because of the quorum. With C dead, {A B} needs the same
//! two votes as {A B C}, whereas {A B C d} would need the votes of all three live members. Also, with three AZs, each
//! voter needs an AZ of its own, so a spare in C's AZ could not be added while C is a member. The spare goes into the
//! dead member's AZ if possible, and onto the shard with the fewest members. It goes into another member's AZ only if
//! the operator allows that, and fewer than three AZs are usable (module `zones`). Module `selection` chooses the
//! shard.
//!
//! **Healthy members** also move, to rebalance load or to *drain* a node, which means to move all replicas off it
//! (module `moving`). [`balance`](super::balance) chooses those moves, after all lost replicas are replaced.
//!
//! **Leaders** go to the zones that an operator prefers (module `leading_zones`).
//!
//! **Members on an absent node**, which is silent but may return, are rebuilt elsewhere only after a delay: see module
//! `absence`. The delay also applies to members on a *stalled* shard, which responds but cannot follow its leaders
//! because its disk is full or hangs: see module `stalls`.
//!
//! | part | state |
//! |---|---|
//! | `Health` | the shards and links that have failed, and since when |
//! | `GroupTable` | each group's latest report and spare, and each shard's counts of members and leaders |
//! | `Agenda` | the groups that the next steps must check |
//! | `Maintenance`, `Absences` | the nodes and members for whose return groups wait |
//! | `Zones`, `LeadingZones`, `Failures` | lost nodes, the zones preferred for leaders, and shards unfit to lead yet |
//! | `Moving`, `SplitTransfers` | the moves of healthy members, and leader transfers after splits |
//!
//! Placement keeps three invariants. First, an order to a group's leader names the log slot of the membership from
//! which the order was derived. Second, a voter is removed only if it is dead or stalled, or if its group has four
//! members. Third, no group is left with only log replicas, because none of those has the data.

mod absence;
mod after_split;
mod agenda;
mod groups;
mod leading_zones;
mod liveness;
mod maintenance;
mod moving;
mod selection;
mod stalls;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::{GroupId, ShardId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{DiskFault, GroupReport, MemberStep};
use forebay_core::paxos::{Az, Member, MemberId, MemberRole};
use forebay_core::time::Nanos;

use super::balance::{Balance, ZoneRule};
use crate::cluster::nodes::topology::{Topology, TopologyNode, node_of, peer_of};
use after_split::SplitTransfers;
use agenda::Agenda;
use groups::GroupTable;
pub(crate) use leading_zones::LeadingZones;
use liveness::Health;
use maintenance::Maintenance;
use moving::Moving;
pub use moving::UnderWay;

/// How long a shard must be unreachable before its members are replaced. A shard counts as unreachable from [400
/// ms](forebay_core::liveness::LivenessSettings) after its last heartbeat. The timeout is longer than a restart takes,
/// so a restart causes no replacement. It is still short, because the shard's groups run with only two replicas
/// meanwhile.
pub const DEAD_AFTER_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// How long a leader must fail to reach a member before it transfers leadership to a replica that reaches that member.
/// The time is longer than a link needs to recover by itself. The time is not configurable, because an unnecessary
/// transfer costs little: it copies no data.
pub const APART_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The number of members that a group should have.
pub const MEMBERS_WANTED: usize = 3;
/// How long placement waits for an order's effect to appear in a report from the group's leader, before it repeats the
/// order.
const RETRY_NANOS: u64 = 200 * Nanos::PER_MILLI;
/// The interval at which an order to promote a member is repeated. A promotion may have to wait a long time for the
/// member to receive the group's data.
const PROMOTE_RETRY_NANOS: u64 = 500 * Nanos::PER_MILLI;
/// How long placement avoids a shard for a group's new member, after the shard has declined to create that member. A
/// shard declines while it still keeps an earlier member of the same group.
const OCCUPIED_NANOS: u64 = 2 * Nanos::PER_SECOND;
/// The most groups in which members are being replaced at the same time. Each replacement takes a few round trips.
const REPLACED_AT_ONCE: usize = 64;
/// The minimum interval between liveness checks of all shards.
const CHECK_NANOS: u64 = 100 * Nanos::PER_MILLI;

/// A *spare*: a new member that is being created on a shard, and that its group has not added yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spare {
    /// The new member's id.
    pub member: MemberId,
    /// The shard that holds the new member.
    pub peer: Peer,
    az: Az,
    /// Whether the shard has confirmed the creation.
    pub(crate) created: bool,
    /// Whether the spare is the target of a move of a healthy member, rather than the replacement for a lost one.
    moves: bool,
}

#[derive(Clone, Debug)]
pub struct Group {
    shard: ShardId,
    /// The group's table. None for the system group.
    table: Option<TableId>,
    /// The shards of the group's members, as the system group has stored them. Placement uses this list only until the
    /// group's leader sends its first report.
    peers: Vec<Peer>,
    /// The shard that leads the group, and its latest report of the group's members. None until a leader has reported.
    report: Option<(Peer, GroupReport)>,
    spare: Option<Spare>,
    /// The shard whose member leaves the group in a planned move. That member is removed once the new, fourth member
    /// has the data. None if no move is planned.
    leaves: Option<Peer>,
    retry_at: Nanos,
}

#[derive(Clone, Copy, Debug)]
struct Node {
    az: Az,
    /// The shard count. 0 if the node was removed or replaced.
    shards: u16,
}

/// The next action for a group. Few values of this type exist at a time, so the size of its variants does not matter.
#[allow(clippy::large_enum_variant)]
enum Next {
    /// Do nothing until the group's leader reports again, or the liveness of a shard or link changes.
    Nothing,
    /// Check again in the next step.
    Wait,
    /// Send the order to the given shard, and repeat it after the given number of nanoseconds.
    Order(Peer, MemberStep, u64),
    /// Order the group's leader to copy the data to the given member, which so far has only the log. The `Peer` is that
    /// member's shard.
    Promote(MemberId, Peer),
}

/// The placement state machine. Its parts keep what is known of shards and groups, and it derives the orders from them.
#[derive(Debug)]
pub struct Placement {
    pub health: Health,
    pub groups: GroupTable,
    agenda: Agenda,
    pub maintenance: Maintenance,
    /// For each shard that is receiving a group's data for a new replica, the id of that group. A shard receives the
    /// data of one group at a time.
    filling: BTreeMap<Peer, GroupId>,
    /// The shards that have declined a new member of a group, each with the time until which the group avoids it.
    occupied: Vec<(GroupId, Peer, Nanos)>,
    pub absences: absence::Absences,
    pub(crate) split_transfers: SplitTransfers,
    pub balance: Balance,
    pub moving: Moving,
    zones: zones::Zones,
    leading_zones: LeadingZones,
    failures: leading_zones::Failures,
}

/// The liveness of a shard, as the system group's leader currently sees it.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// How long the shard has been unreachable; 0 if it is reachable.
    pub missed_nanos: u64,
    /// The fault of the shard's disk (full or hung), and for how many nanoseconds that fault has kept the shard from
    /// following its leaders. None if the shard has no such fault.
    pub stall: Option<(DiskFault, u64)>,
    /// The peers that the shard reaches.
    pub reaches: &'a [Peer],
    /// The shards that share a group with this shard and that it does not reach, each with the time at which the link
    /// broke. None if every shard exchanges heartbeats with every other. Broken links are then derived from `reaches`,
    /// which only in that case lists every peer that the shard can reach.
    pub unreached: Option<&'a [(Peer, Nanos)]>,
}

/// Returns the members that could take over from the leader on shard `me`, which has long been unable to reach some
/// members of its group. The candidates are the other members that have the data and reach all members. With such a
/// candidate as the leader, the members that `me` cannot reach are in contact with their leader again, and need not be
/// replaced. The caller must check that shard `me` reaches the candidate that it picks.
pub fn successor(
    members: &[Member],
    me: Peer,
    reaches: impl Fn(Peer, Peer) -> bool,
) -> impl Iterator<Item = Member> {
    let reaches_all = move |member: &Member| {
        let others = members.iter().filter(|other| other.peer != member.peer);
        others.map(|other| other.peer).all(|other| reaches(member.peer, other))
    };
    let able = |member: &&Member| member.role == MemberRole::Storage;
    let others = members.iter().filter(move |member| member.peer != me);
    others.filter(able).copied().filter(reaches_all)
}

impl Group {
    /// The shards that hold the group's members.
    fn holders(&self) -> impl Iterator<Item = Peer> {
        let reported = self.report.iter().flat_map(|(_, report)| report.at.configuration.members());
        let known = self.peers.iter().filter(|_| self.report.is_none());
        reported.map(|member| member.peer).chain(known.copied())
    }
}

impl Placement {
    /// Creates an empty state, with the timeout after which a shard counts as dead.
    #[must_use]
    pub fn new(dead_after_nanos: u64) -> Placement {
        Placement {
            health: Health::new(dead_after_nanos),
            groups: GroupTable::default(),
            agenda: Agenda::default(),
            filling: BTreeMap::new(),
            occupied: Vec::new(),
            maintenance: Maintenance::default(),
            absences: absence::Absences::default(),
            split_transfers: SplitTransfers::default(),
            balance: Balance::default(),
            moving: Moving::default(),
            zones: zones::Zones::default(),
            leading_zones: LeadingZones::default(),
            failures: Default::default(),
        }
    }

    /// Applies a new node list, and schedules a check of all groups.
    pub fn set_nodes(&mut self, topology: &Topology) {
        let node = |node: &TopologyNode| Node { az: Az(node.az), shards: node.peer.len() as u16 };
        self.health.nodes = topology.nodes.iter().map(node).collect();
        self.balance.set_nodes(topology.nodes.iter().map(|it| (Az(it.az), it.kept_shards())));
        self.zones.spreads = topology.spreads_over_zones();
        self.apply_zone_facts();
        self.agenda.add_all();
        self.moving.changed_at = None;
    }

    /// Sets the nodes that are being drained, by their indexes in the list.
    pub(crate) fn set_drains(&mut self, places: &BTreeSet<usize>) {
        self.balance.set_drains(places);
        self.agenda.add_all();
    }

    /// Starts to track a group whose members are on the shards `peers`. Returns false if the group was already tracked.
    pub fn know(
        &mut self,
        group: GroupId,
        shard: ShardId,
        peers: impl Iterator<Item = Peer>,
    ) -> bool {
        if !self.groups.insert(group, shard, peers) {
            return false;
        }
        self.settle(group);
        true
    }

    /// Removes a deleted group from every part.
    pub fn forget(&mut self, group: GroupId) {
        self.set_spare(group, None);
        self.groups.remove(group);
        self.agenda.remove(group);
        self.filling.retain(|_, filled| *filled != group);
        self.balance.forget(group);
        self.moving.forget(group);
        self.absences.forget(group);
        self.zones.short_of_space.remove(&group);
    }

    fn set_spare(&mut self, id: GroupId, spare: Option<Spare>) {
        if self.groups.set_spare(id, spare) {
            self.settle(id);
        }
    }

    /// Frees the memory of up to `count` groups, so that a large `Placement` can be dropped over several turns of the
    /// event loop. Returns whether more groups remain.
    pub fn free_some(&mut self, count: usize) -> bool {
        let remains = [
            self.groups.free_some(count),
            self.agenda.free_some(count),
            self.balance.free_some(count),
        ];
        remains.contains(&true)
    }

    /// Records a report from a group's leader, unless a newer one is known.
    pub fn reported(&mut self, from: Peer, report: GroupReport) {
        let (id, before) = (report.group, self.groups.leader(report.group));
        if !self.groups.record(from, report) {
            return;
        }
        let listed = |spare: Spare| report.at.configuration.find(spare.member).is_some();
        if self.groups[&id].spare.is_some_and(listed) {
            self.set_spare(id, None);
        }
        self.agenda.add(id);
        if let Some(leader) = before {
            self.note_new_leader(id, leader, from);
        }
        self.moving.note_report(id, &mut self.groups, &self.balance);
        self.settle(id);
    }

    /// Records that the shard `from` has created `member`, the group's new member that is not added yet (its *spare*).
    pub fn created(&mut self, id: GroupId, member: MemberId, from: Peer) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let Some(spare) = &mut group.spare else { return };
        if (spare.member, spare.peer) == (member, from) {
            spare.created = true;
            self.zones.declined.retain(|(group, at)| (*group, node_of(*at)) != (id, node_of(from)));
            group.retry_at = Nanos(0);
            self.agenda.add(id);
        }
    }

    /// Records that the shard `from` has declined to create a new member of the group, because it must keep an earlier
    /// member of that group. Placement then avoids the shard for this group for `OCCUPIED_NANOS`.
    pub fn occupied(&mut self, group: GroupId, from: Peer, now: Nanos) {
        self.occupied.retain(|(id, peer, _)| (*id, *peer) != (group, from));
        self.occupied.push((group, from, now + OCCUPIED_NANOS));
        self.zones.declined.insert((group, from));
        self.balance.postpone(group, now + OCCUPIED_NANOS);
        let Some(known) = self.groups.get(&group) else { return };
        let spare = known.spare.filter(|spare| spare.peer != from);
        self.set_spare(group, spare);
        self.agenda.add(group);
    }

    /// Runs one step of placement, and appends the orders that are due to `orders`, each with the shard that receives
    /// it. `see` returns a shard's current liveness. A [`MemberStep::Create`] order has an empty payload, which the
    /// caller must fill in. Returns true if more groups need checking soon.
    pub fn step<'a>(
        &mut self,
        now: Nanos,
        see: impl Fn(Peer) -> Seen<'a>,
        mut random: impl FnMut() -> u64,
        orders: &mut Vec<(Peer, MemberStep)>,
    ) -> bool {
        for id in self.absences.advance(now, |peer| see(peer).unusable_nanos()) {
            if self.groups.get(&id).is_some() {
                self.agenda.add(id);
            }
        }
        self.check_liveness(now, see);
        if self.maintenance.expire(now) {
            self.agenda.add_all();
        }
        self.occupied.retain(|(_, _, until)| now < *until);
        // A shard without a drive declines too, but its zone counts as lost only after the rebuild delay.
        self.zones.declined.retain(|(group, peer)| {
            self.groups.lacking().contains(group) && !self.absences.is_driveless(*peer)
        });
        self.agenda.refill(&self.groups);
        self.transfer_after_split(now, orders);
        self.move_next(now, &mut random, orders);
        let (batch, has_more) = self.agenda.next_batch();
        for id in batch {
            self.zones.short_of_space.remove(&id);
            let next = match self.next(id, &mut random) {
                idle @ (Next::Nothing | Next::Wait) => self.next_leader(id).unwrap_or(idle),
                next => next,
            };
            self.filling.retain(|_, filled| *filled != id);
            let group = self.groups.get_mut(&id).expect("the agenda lists only known groups");
            let due = now >= group.retry_at;
            match next {
                Next::Nothing => self.agenda.remove(id),
                Next::Wait => {}
                Next::Order(to, order, pause) => {
                    if due {
                        orders.push((to, order));
                        group.retry_at = now + pause;
                    }
                }
                Next::Promote(member, holder) => {
                    // A shard rebuilds one replica at a time.
                    if *self.filling.entry(holder).or_insert(id) == id && due {
                        let (leader, report) =
                            group.report.as_ref().expect("only a reported group gets orders");
                        let slot = report.at.slot;
                        orders.push((*leader, MemberStep::Promote { group: id, slot, member }));
                        // A learner (a member without a vote) is promoted as part of a replica move, and the shard's
                        // next move waits until this move ends. To keep that wait short, a learner's promotion is
                        // retried sooner than other promotions.
                        let learns = report.at.configuration.is_learner(member);
                        group.retry_at =
                            now + if learns { CHECK_NANOS } else { PROMOTE_RETRY_NANOS };
                    }
                }
            }
        }
        has_more
    }

    fn next(&mut self, id: GroupId, random: &mut impl FnMut() -> u64) -> Next {
        let group = &self.groups[&id];
        let Some((leader, report)) = group.report else { return Next::Nothing };
        if self.health.is_dead(leader) {
            // The group's last known leader is dead. Wait for the report of the next leader.
            return Next::Nothing;
        }
        if report.marks.is_changing() {
            return Next::Wait;
        }
        let configuration = &report.at.configuration;
        let (slot, members) = (report.at.slot, configuration.members());
        // First correct the recorded zone of a member whose node has changed its zone, because every other decision
        // depends on the members' zones.
        if self.moving.is_possible
            && let Some((member, az)) = self.health.in_another_zone(members)
        {
            let order = MemberStep::SetAz { group: id, slot, member, az };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        let gone = |(place, member): &(usize, &Member)| {
            let unreached = report.marks.is_unreached(*place);
            let silent = unreached
                && (self.health.is_gone(member.peer) || self.health.is_lost_to(members, member));
            let silent = silent && !self.is_awaited(configuration, member);
            member.peer != leader && (report.marks.is_lost(*place) || silent)
        };
        let dead = members.iter().enumerate().find(gone).map(|(_, member)| *member);
        let learner = members.iter().find(|member| configuration.is_learner(member.id)).copied();
        // If three of the group's members have the data, a learner (a member without a vote) is the target of a replica
        // move. If that learner is unreachable and a voter is dead, remove the learner first. If the voter were removed
        // first, the group would be left with two voters and a silent learner. Placement would mistake that learner for
        // an absent voter whose vote was taken away (module `absence`), and would wait for its return.
        let silent_target = learner.filter(|learner| {
            !self.groups.lacking().contains(&id)
                && absence::misses(&report, |it| it.id == learner.id)
        });
        let dead = dead.map(|dead| silent_target.unwrap_or(dead));
        if let Some(lost) = learner.filter(|learner| dead.is_some_and(|d| d.id == learner.id)) {
            // After an interrupted move between two shards of one node, the learner holds the group's third copy of the
            // data. If the learner were removed, its shard would keep that data until the group had three copies again.
            // Meanwhile that shard would decline any new member of the group, so the group might have nowhere to put
            // one. So the learner stays until another shard can take a new member.
            let voters = Vec::from_iter(configuration.voters().copied());
            if voters.len() < MEMBERS_WANTED
                && self.balance.layout.is_kept(lost.peer)
                && !self.health.responsive.contains(&lost.peer)
                && self.choose(id, None, &voters).is_none()
            {
                return self.health.copy_without_spare(&voters).unwrap_or(Next::Wait);
            }
            // A learner has no vote, so removing it does not affect the quorum.
            let order = MemberStep::Remove { group: id, slot, member: lost.id };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        if let Some(order) = dead.and_then(|dead| {
            self.zones.keep_two_zones(self.balance.layout.zone_rule(), leader, &report, dead.id)
        }) {
            return Next::Order(leader, order, RETRY_NANOS);
        }
        let left = configuration.voters();
        let left = left.filter(|member| dead.is_none_or(|dead| dead.id != member.id));
        let left: Vec<Member> = left.copied().collect();
        if left.iter().all(|member| member.role == MemberRole::Log) {
            // The dead member has the only copy of the data, so it must not be removed.
            return Next::Nothing;
        }
        let nodes = self.health.nodes.iter().filter(|node| node.shards > 0).count();
        if dead.is_none() && (left.len() >= MEMBERS_WANTED || nodes < MEMBERS_WANTED) {
            let after_demotion =
                self.next_after_demotion(id, &left).or_else(|| self.await_space(id, &left));
            return after_demotion.unwrap_or_else(|| self.next_of_complete(id, &left));
        }
        let rule = self.zones.rule_of(id, &self.balance.layout);
        // If a group with a single voter already has a learner, do not add another one. Give the learner a vote, or
        // remove it if its shard is dead or breaks the rules for nodes and zones.
        if let Some(Member { id: member, peer, az, .. }) = learner
            && configuration.votes() == 1
        {
            self.set_spare(id, None);
            let order =
                match self.health.fits_beside(peer, &left, rule) && !self.health.is_dead(peer) {
                    true => MemberStep::Add { group: id, slot, member, peer, az },
                    false => MemberStep::Remove { group: id, slot, member },
                };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        // If the group has a reachable learner on a suitable node and in a suitable zone, use that learner as the
        // replacement, instead of creating a new member.
        let learner = learner.filter(|learner| !absence::misses(&report, |it| it.id == learner.id));
        let learner = learner.filter(|learner| self.is_free(id, learner.peer, &left, rule));
        if let Some(Member { id: member, peer, az, .. }) = learner
            && left.len() < MEMBERS_WANTED
        {
            self.set_spare(id, None);
            let order = match dead {
                Some(dead) => MemberStep::Remove { group: id, slot, member: dead.id },
                None => MemberStep::Add { group: id, slot, member, peer, az },
            };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        if left.len() < MEMBERS_WANTED {
            let spare = group.spare.filter(|spare| self.is_free(id, spare.peer, &left, rule));
            let spare = spare.map(|spare| Spare { moves: false, ..spare });
            let may_begin = self.groups.spare_count() < REPLACED_AT_ONCE || group.spare.is_some();
            let spare = spare.or_else(|| {
                let (peer, az) = may_begin.then(|| self.choose(id, dead, &left)).flatten()?;
                let member = MemberId(random() | 1);
                Some(Spare { member, peer, az, created: false, moves: false })
            });
            self.set_spare(id, spare);
            let Some(Spare { member, peer, az, created, .. }) = spare else {
                let is_postponed = !may_begin || self.awaits_sizes(id);
                if !is_postponed && self.lacks_only_space(id, dead, &left) {
                    self.zones.short_of_space.insert(id);
                }
                let waits = is_postponed || self.occupied.iter().any(|(group, _, _)| *group == id);
                let otherwise = if waits { Next::Wait } else { Next::Nothing };
                return self.health.copy_without_spare(&left).unwrap_or(otherwise);
            };
            if !created {
                let order = MemberStep::Create { group: id, member, payload: Vec::new() };
                return Next::Order(peer, order, RETRY_NANOS);
            }
            if dead.is_none() {
                // In a group with one voter, add the new member as a learner, without a vote. As a second voter, it
                // would be needed for every quorum, and the group would have to wait until it had caught up.
                let order = match left.len() == 1 {
                    true => MemberStep::Learn { group: id, slot, member, peer, az },
                    false => MemberStep::Add { group: id, slot, member, peer, az },
                };
                return Next::Order(leader, order, RETRY_NANOS);
            }
        }
        let dead = dead.expect("the group has enough members, or one to remove");
        let order = match self.is_to_be_demoted(&report, &dead) {
            true => MemberStep::Demote { group: id, slot, member: dead.id },
            false => MemberStep::Remove { group: id, slot, member: dead.id },
        };
        Next::Order(leader, order, RETRY_NANOS)
    }

    /// Whether the shard `peer` can take a new member of the group. `left` has the voters that remain in the group.
    fn is_free(&self, group: GroupId, peer: Peer, left: &[Member], rule: ZoneRule) -> bool {
        self.health.is_working(peer)
            && !self.is_occupied(group, peer)
            && self.health.fits_beside(peer, left, rule)
    }

    fn is_occupied(&self, group: GroupId, peer: Peer) -> bool {
        self.occupied.iter().any(|(id, at, _)| (*id, *at) == (group, peer))
    }
}

#[cfg(test)]
mod tests;
