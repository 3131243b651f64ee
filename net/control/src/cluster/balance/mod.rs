//! Rebalancing: the system group's leader decides where to move healthy replicas and leaders.
//!
//! ```text
//!   nodes: zones, which are draining ┐                    ┌─► Lead: transfer leadership to that shard
//!   groups: members, bytes, units    ├─► Balance ─ next ──┼─► Member: move a replica to that shard
//!   shards: liveness, free space     ┘                    └─► DrainRefusal: why a node cannot be drained
//! ```
//!
//! The balancer is a state machine without I/O. [`super::placement`] executes the moves, and tells the balancer where
//! each group's members will be after the moves in progress. The balancer chooses the next moves from those locations.
//! It keeps no plan of later moves, except for groups that are moving to another shard number.
//!
//! **Alignment.** Each node numbers its shards from 0. A *column* consists of the shards, on all nodes, whose numbers
//! are equal modulo the shard count of the node with the fewest shards. If all nodes have equally many shards, column 3
//! is thus shard 3 of every node. A group is *aligned* if its members are in one column, and have the same shard number
//! on nodes with the same shard count. The balancer keeps groups aligned, so that each shard replicates with only a few
//! other shards.
//!
//! **What is balanced.** A shard is compared with the other shards of its column, to move one member between nodes. It
//! is also compared with the other shards of its node, to move a whole group to another shard number. In a cluster with
//! three zones, a shard is compared only within its zone. Load is measured in bytes, in capacity units and in leaders.
//! A shard is overloaded if it has a fifth more load than another shard, and the difference exceeds the load of its
//! largest member. Only overloaded shards give up members. A move must reduce the difference between the two shards. A
//! group does not soon return to a shard that it left.
//!
//! **Order.** Lost replicas are replaced before any rebalancing. Leaders move before replicas, because a leader
//! transfer copies no data. A shard receives one replica at a time. With three zones, a group that has two members in
//! one zone moves one of them to the third zone before any replica moves for balance. Two members can be in one zone
//! because a zone was lost, because the cluster had fewer zones, or because the group lost a member during a move.
//!
//! | file | contents |
//! |---|---|
//! | `layout` | `Layout`: nodes, zones and shard counts, and which shards are aligned |
//! | `loads` | `ShardLoads`: each shard's members, bytes and traffic |
//! | `disks` | `Disks`: free space, and the copies that each disk awaits |
//! | `choose` | the next moves of members and leaders between the shards of one column |
//! | `numbers` | which of a node's shards should get a new member |
//! | `renumber` | the next moves that take members to shards with another shard number |
//! | `refusals` | whether a node can be drained, and the reasons why not |
//! | `zones` | when two members of a group may share a zone, and how full their disks may then get |

mod choose;
mod disks;
mod layout;
mod loads;
mod numbers;
mod refusals;
mod renumber;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::{GroupId, ShardId};
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Az, MEMBERS_MAX};
use forebay_core::time::Nanos;

use crate::cluster::nodes::topology::{node_of, peer_of};
pub(crate) use choose::{Move, PassInput};
pub(crate) use disks::Disk;
use disks::Disks;
pub(crate) use layout::Layout;
use loads::ShardLoads;
pub(crate) use zones::{FILL_PERCENT_MAX, ZoneFacts, ZoneRule};

/// The bytes that each member adds to its shard's load on top of its real size, so that empty members are spread over
/// the shards too.
const MEMBER_BYTES: u64 = 1 << 20;
/// The free space below which a disk counts as full.
const FULL_BYTES: u64 = 64 << 20;
/// The capacity units that each leader adds to its shard's load on top of its group's real traffic, when leaders are
/// balanced. The addition makes the balancer spread idle leaders over the shards too.
const LEAD_UNITS: u64 = 100;

/// The smoothing factor of a group's average traffic: each load report moves the average by 1/`REPORTS_AVERAGED` of the
/// difference. Leaders report at different moments. With less smoothing, traffic that rises equally everywhere would
/// look uneven, because some leaders would already have reported the rise.
const REPORTS_AVERAGED: u64 = 32;
/// The cap on a reported load, so that sums cannot overflow whatever a peer reports.
const LOAD_MAX: u64 = 1 << 42;

/// A group's size and traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The size of the group's data, in bytes.
    pub bytes: u64,
    /// Capacity units consumed in a second. A write unit counts as three read units.
    pub units: u64,
}

/// A member that could be removed from a group that has one member too many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seat {
    pub peer: Peer,
    /// The member's sequence number in its group. Newer members have higher numbers.
    pub number: u32,
}

/// The balancer's view of a group: its load, its leader, and where its members will be once the moves in progress are
/// done.
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    places: [Peer; MEMBERS_MAX],
    len: u8,
    /// The shard of the new member that has yet to receive the group's data, if there is one.
    incoming: Option<Peer>,
    /// Whether the member on `incoming` is a *stand-in*: a member that stores only the log, and votes in place of an
    /// absent member. A stand-in gets the group's data only if the absent member stays away. Disk space is reserved for
    /// a stand-in, although it may get no data for a long time.
    has_stand_in: bool,
    /// Whether all members of the group exist and are reachable. The balancer moves a member of the group only if this
    /// is true.
    is_intact: bool,
    leader: Option<Peer>,
    load: Load,
    /// Whether `load.units` comes from a report about the group's current key range. False before the first report, and
    /// after a split until the next report.
    is_weighed: bool,
}

impl Group {
    fn places(&self) -> &[Peer] {
        &self.places[..usize::from(self.len)]
    }
}

/// The balancer's timers and state for one column of shards (see the module's documentation).
#[derive(Clone, Copy, Debug, Default)]
struct Column {
    members_at: Nanos,
    /// The earliest time for the column's next leader transfers. The delay lets the new leaders of the previous
    /// transfers report to the system group's leader first.
    leads_at: Nanos,
    /// True if no member in this column is waiting to move out of a zone that it shares with another member of its
    /// group, according to the column's last balancing pass. Members that cannot move to another zone are ignored.
    is_spread: bool,
}

/// The balancer. It tracks the sizes and the traffic of groups and shards, and chooses the moves of members and leaders
/// from them.
#[derive(Debug, Default)]
pub struct Balance {
    pub layout: Layout,
    pub(crate) loads: ShardLoads,
    pub(crate) disks: Disks,
    /// `loads`, `crowded`, `misaligned` and the queues in `disks` follow from the groups. So a group's members and load
    /// change only between [`Balance::leave`] and [`Balance::enter`].
    groups: BTreeMap<GroupId, Group>,
    /// The groups with two members in one zone. Empty under [`ZoneRule::Any`], because zones then do not restrict
    /// placement.
    crowded: BTreeSet<GroupId>,
    /// The state of each column of shards (see the module's documentation). There are as many columns as the smallest
    /// node has shards.
    columns: Vec<Column>,
    /// The groups for which the balancer has recently requested a leader transfer. Each value is the time of the
    /// request, and whether the transfer is still pending.
    asked: BTreeMap<GroupId, (Nanos, bool)>,
    /// The groups for which the current balancing pass has begun a member move.
    begun: BTreeSet<GroupId>,
    /// The moves that the balancer must not undo yet. Each key is a group, and a shard that rebalancing has moved the
    /// group's member away from. The value is the time until which the group may not return to that shard.
    left: BTreeMap<(GroupId, Peer), Nanos>,
    misaligned: BTreeSet<GroupId>,
    renumbering: renumber::Renumbering,
}

impl Balance {
    /// Sets the nodes. `nodes` yields, in the order of the node list, each node's zone and its number of shards that
    /// are not being drained. That number is 0 for a removed node.
    pub fn set_nodes(&mut self, nodes: impl Iterator<Item = (Az, u16)>) {
        let before = self.layout.zone_rule();
        let changes = self.layout.set_nodes(nodes);
        self.columns = vec![Column::default(); self.layout.columns()];
        self.update_crowded(before, changes.has_new_zones);
        if changes.has_new_sizes {
            let misaligned =
                self.groups.iter().filter(|(_, it)| !self.layout.is_aligned(it.places()));
            self.misaligned = misaligned.map(|(id, _)| *id).collect();
        }
    }

    /// Sets the draining nodes, by their indexes in the node list.
    pub(crate) fn set_drains(&mut self, places: &BTreeSet<usize>) {
        let before = self.layout.zone_rule();
        self.layout.set_drains(places);
        self.columns.fill(Column::default());
        self.update_crowded(before, false);
    }

    /// Records the shards (`places`) on which a group's members will be once its moves are done. `incoming` is the
    /// shard of a member that has yet to receive the data. `is_intact` says whether all members exist and are
    /// reachable; the balancer moves members only if they do. Returns whether a leader transfer that the balancer
    /// requested has now completed.
    pub fn hold(
        &mut self,
        id: GroupId,
        places: &[Peer],
        incoming: Option<Peer>,
        leader: Option<Peer>,
        is_intact: bool,
    ) -> bool {
        let mut group = self.leave(id).unwrap_or_default();
        group.len = places.len() as u8;
        group.places[..places.len()].copy_from_slice(places);
        let is_led_anew = std::mem::replace(&mut group.leader, leader) != leader;
        if let Some(free) = group.incoming.filter(|_| incoming.is_none())
            && let Some(column) = number_of(free).checked_rem(self.columns.len())
        {
            self.columns[column].members_at = Nanos(0);
        }
        (group.incoming, group.is_intact) = (incoming, is_intact);
        self.enter(id, group);
        is_led_anew && self.asked.get_mut(&id).is_some_and(|(_, is_open)| std::mem::take(is_open))
    }

    /// Records whether the group's incoming member is a *stand-in*: a member that stores only the log, and votes in
    /// place of an absent member. A stand-in receives no snapshot yet. So its shard does not count as busy with a
    /// snapshot transfer, and can receive other members meanwhile.
    pub(crate) fn set_stand_in(&mut self, id: GroupId, has_stand_in: bool) {
        if self.groups.get(&id).is_some_and(|it| it.has_stand_in != has_stand_in)
            && let Some(group) = self.leave(id)
        {
            self.enter(id, Group { has_stand_in, ..group });
        }
    }

    /// Records the load that a group's leader has reported. The capacity units enter a moving average, so that a short
    /// burst of traffic causes no move.
    pub fn weigh(&mut self, id: GroupId, load: Load) {
        let Some(mut group) = self.leave(id) else { return };
        let load = Load { bytes: load.bytes.min(LOAD_MAX), units: load.units.min(LOAD_MAX) };
        let before = if group.is_weighed { group.load.units } else { load.units };
        let step = before.abs_diff(load.units).div_ceil(REPORTS_AVERAGED);
        let units = if load.units > before { before + step } else { before - step };
        (group.load, group.is_weighed) = (Load { units, ..load }, true);
        self.enter(id, group);
    }

    /// Restarts a group's load average after a split, so that the next report replaces the average. Otherwise the group
    /// would seem to carry the traffic of both halves for half a minute. The balancer would then move leaders off a
    /// shard that only seems overloaded, and move them back later.
    pub fn divided(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.is_weighed = false;
        }
    }

    /// The group's load according to its reports.
    pub fn load(&self, id: GroupId) -> Load {
        self.groups.get(&id).map_or(Load::default(), |group| group.load)
    }

    pub fn forget(&mut self, id: GroupId) {
        self.leave(id);
        self.asked.remove(&id);
    }

    /// Frees the memory of up to `count` groups, so that a large balancer can be dropped in small steps. Returns
    /// whether more remains to be freed.
    pub fn free_some(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| _ = self.groups.pop_last());
        self.loads.free_some(count) || !self.groups.is_empty()
    }

    /// Chooses the member to remove from a group that has one too many. If some members share a node, or exceed the
    /// number of voters allowed in their zone, only those are candidates. Among the candidates, a member on a draining
    /// node is preferred, then any member but the newest, and then the member on the fuller shard.
    pub(crate) fn leaver(&self, id: GroupId, seats: &[Seat]) -> Option<Peer> {
        let shares = |seat: &Seat| {
            let others = || seats.iter().filter(|other| other.peer != seat.peer);
            let near =
                others().filter(|other| self.layout.az(other.peer) == self.layout.az(seat.peer));
            others().any(|other| node_of(other.peer) == node_of(seat.peer))
                || near.count() >= self.layout.zone_rule().voters_max()
        };
        let is_crowded = seats.iter().any(shares);
        let newest = seats.iter().map(|seat| seat.number).max();
        let may_go = seats.iter().filter(|seat| !is_crowded || shares(seat));
        let rank = |seat: &&Seat| {
            // Compare the shards without this group's own size. The balancer has counted that size only on the shards
            // that an earlier call of this function chose to keep. Including the size would make those shards look
            // fuller, and reverse the earlier choice.
            let shard = self.loads.shard(seat.peer);
            let bytes =
                shard.bytes - shard.members.get(&id).map_or(0, |own| own.bytes + MEMBER_BYTES);
            let drains = self.layout.drains(node_of(seat.peer));
            (drains, Some(seat.number) != newest, bytes, seat.peer)
        };
        may_go.max_by_key(rank).map(|seat| seat.peer)
    }

    /// Of the group's members that share a zone with another member, the one on the fullest shard. None if no members
    /// share a zone, or if zones do not restrict placement.
    fn beside_another(&self, group: &Group) -> Option<Peer> {
        let shares = |place: &Peer| {
            let mut others = group.places().iter().filter(|other| *other != place);
            others.any(|other| self.layout.az(*other) == self.layout.az(*place))
        };
        let bytes = |place: &Peer| self.loads.shard(*place).bytes;
        let places =
            group.places().iter().copied().filter(|_| self.layout.zone_rule() != ZoneRule::Any);
        places.filter(shares).max_by_key(bytes)
    }

    /// Whether the placement rules allow the group's member on the shard `from` to be replaced by a member on the shard
    /// `to`. The rules concern shard numbers, nodes, zones, and how full the disk in a shared zone may get.
    fn fits(&self, id: GroupId, group: &Group, from: Peer, to: Peer) -> bool {
        let stay = group.places().iter().filter(|place| **place != from);
        let has_right_number = if id == GroupId::SYSTEM {
            to.is_first_shard()
        } else {
            self.misaligned.contains(&id) || stay.clone().all(|it| self.layout.are_aligned(*it, to))
        };
        has_right_number
            && self.layout.fits_node(group.places(), from, node_of(to))
            && self.may_fill(id, from, to)
    }

    fn enter(&mut self, id: GroupId, group: Group) {
        self.loads.add(id, &group);
        if let Some(incoming) = group.incoming {
            self.disks.enqueue(incoming, group.load.bytes);
        }
        if self.beside_another(&group).is_some() {
            self.crowded.insert(id);
        }
        if !self.layout.is_aligned(group.places()) {
            self.misaligned.insert(id);
        }
        self.groups.insert(id, group);
    }

    /// Removes a group, and subtracts its load from its shards.
    fn leave(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.remove(&id)?;
        self.crowded.remove(&id);
        self.misaligned.remove(&id);
        self.loads.subtract(id, &group);
        if let Some(incoming) = group.incoming {
            self.disks.dequeue(incoming, group.load.bytes);
        }
        Some(group)
    }
}

fn number_of(peer: Peer) -> usize {
    peer.shard().0.into()
}

/// The shard with this number on the node with the index `place`.
fn shard_of(place: usize, number: u16) -> Peer {
    peer_of(place, ShardId(number))
}
