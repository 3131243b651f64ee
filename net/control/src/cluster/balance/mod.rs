//! Rebalancing: the system group's leader decides where to move healthy replicas and leaders.
//!
//! ```text
//!   nodes: zones, which are draining ┐                    ┌─► Lead: transfer leadership to that shard
//!   groups: members, bytes, units    ├─► Balance ─ next ──┼─► Member: move a replica to that shard
//!   shards: liveness, free space     ┘                    └─► Refusal: why a node cannot be drained
//! ```
//!
//! This is a state machine without I/O, and it keeps no plan. [`super::placement`], which executes the moves, tells
//! it where each group's members will be after the moves in progress, and the next moves follow from that.
//!
//! **Alignment.** Shard numbers that are equal modulo the smallest node's count form a *column*. A group is *aligned*
//! if its members are in one column, and have the same number on nodes of the same size. That bounds a shard's peers.
//!
//! **What is balanced.** A shard is compared with the other shards of its column, to move one member between nodes,
//! and with the other shards of its node, to move a group to another number. In a cluster with three zones, a shard
//! is compared only within its zone. A shard is overloaded, in bytes, capacity units or leaders, if it has a fifth
//! more than another and the difference exceeds its largest member. Only overloaded shards give up members, a move
//! must bring both shards closer, and a group does not soon return to a shard that it left.
//!
//! **Order.** Lost replicas are replaced before any rebalancing. Leaders move before replicas, because that copies
//! no data. A shard receives one replica at a time. With three zones, groups that have two members in one zone are
//! spread before any replica moves for balance. Members share a zone after a zone was lost, if the cluster had fewer
//! zones, or if the group lost a member during a move.
//!
//! | file | contents |
//! |---|---|
//! | `choose` | the next moves within a column |
//! | `numbers` | alignment, and the best shard of a node |
//! | `renumber` | the next moves between shard numbers |
//! | `refusals` | whether a node can be drained |
//! | `zones` | when two members may share a zone, and the disk space for that |

mod choose;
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
pub(crate) use choose::{Move, Sight};
pub(crate) use zones::{FILL_PERCENT_MAX, ZoneFacts, ZoneRule};

/// What a member costs its shard beside its bytes: so that empty ones are spread, too.
const MEMBER_BYTES: u64 = 1 << 20;
/// With less room a disk is as good as full.
const FULL_BYTES: u64 = 64 << 20;
/// What a lead costs beside the units that are used of it.
const LEAD_UNITS: u64 = 100;

/// Leaders tell at different moments: with fewer, a load that only begins looks uneven.
const REPORTS_AVERAGED: u64 = 32;
/// No group weighs more, whatever a peer says: sums stay within their numbers.
const LOAD_MAX: u64 = 1 << 42;

/// What a group weighs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Of its state.
    pub bytes: u64,
    /// Used of it in a second: read units, and three for each write unit.
    pub units: u64,
}

/// A member, for the question who is one too many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seat {
    pub peer: Peer,
    /// Later members have higher ones.
    pub number: u32,
}

/// Where a group's members are, or will be when what is under way is done.
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    places: [Peer; MEMBERS_MAX],
    len: u8,
    /// The member that is yet to get the state.
    incoming: Option<Peer>,
    /// All members are there and are reached: they may move.
    is_whole: bool,
    leader: Option<Peer>,
    load: Load,
    /// Its units were told for the keys that it has now.
    is_weighed: bool,
}

impl Group {
    fn places(&self) -> &[Peer] {
        &self.places[..usize::from(self.len)]
    }
}

#[derive(Debug, Default)]
struct Shard {
    /// With their loads, so that choosing among thousands looks few of them up.
    members: BTreeMap<GroupId, Load>,
    bytes: u64,
    units: u64,
    /// Of the groups that it leads.
    lead_units: u64,
    /// Members that get the state.
    incoming: u32,
    /// The sizes of their groups.
    incoming_bytes: u64,
    /// Equal for the shards of a node that share a disk.
    drive: u16,
    /// On its disk, if that is known.
    room_bytes: Option<u64>,
    /// The size of its disk, if that is known.
    drive_bytes: Option<u64>,
}

#[derive(Debug, Default)]
struct Node {
    az: Az,
    /// Not gone for good.
    exists: bool,
    /// It is to be emptied.
    drains: bool,
    /// The shards that it keeps. Members on further ones must leave.
    size: u16,
    shards: Vec<Shard>,
}

/// When a column is looked at again.
#[derive(Clone, Copy, Debug, Default)]
struct Column {
    members_at: Nanos,
    /// When the last moves of leads will have been reported.
    leads_at: Nanos,
    /// The last look found no member that could leave a shared zone.
    is_spread: bool,
}

/// The sizes and loads of groups and shards, from which moves are chosen.
#[derive(Debug, Default)]
pub struct Balance {
    /// By place.
    nodes: Vec<Node>,
    /// Of the cluster, as the rules for a group's members count them.
    zones: usize,
    zone_facts: ZoneFacts,
    zone_rule: ZoneRule,
    groups: BTreeMap<GroupId, Group>,
    /// Those with two members in a zone, unless the rule is [`ZoneRule::Any`].
    crowded: BTreeSet<GroupId>,
    /// As many as the smallest node has shards.
    columns: Vec<Column>,
    /// Groups whose leaders were asked to hand over: when, and whether that is yet to show.
    asked: BTreeMap<GroupId, (Nanos, bool)>,
    /// Whose members begin to move in the present look.
    begun: BTreeSet<GroupId>,
    /// Shards that a group has left for balance, and until when it does not come back for that.
    left: BTreeMap<(GroupId, Peer), Nanos>,
    /// The cluster version lets groups change their shard numbers.
    pub(crate) changes_numbers: bool,
    misaligned: BTreeSet<GroupId>,
    renumbering: renumber::Renumbering,
}

impl Balance {
    /// Learns the cluster's nodes, by place: the zone of each, and how many shards it keeps; none if it is gone.
    pub fn set_nodes(&mut self, nodes: impl Iterator<Item = (Az, u16)>) {
        let (mut is_resized, mut has_new_zones) = (false, false);
        for (place, (az, shards)) in nodes.enumerate() {
            let node = self.node_mut(place);
            is_resized |= node.size != shards;
            has_new_zones |= node.az != az;
            (node.az, node.exists, node.size) = (az, shards > 0, shards);
            if node.shards.len() < usize::from(shards) {
                node.shards.resize_with(shards.into(), Shard::default);
            }
        }
        let nodes = self.nodes.iter().filter(|node| node.exists);
        let columns = nodes.clone().map(|node| usize::from(node.size)).min().unwrap_or(0);
        self.columns = vec![Column::default(); columns];
        self.zones = nodes.map(|node| node.az).collect::<BTreeSet<Az>>().len();
        self.update_zone_rule(has_new_zones);
        if is_resized {
            let misaligned = self.groups.iter().filter(|(_, it)| !self.is_aligned(it.places()));
            self.misaligned = misaligned.map(|(id, _)| *id).collect();
        }
    }

    /// The nodes in these places, and no others, are to be emptied.
    pub(crate) fn set_drains(&mut self, places: &BTreeSet<usize>) {
        for (place, node) in self.nodes.iter_mut().enumerate() {
            node.drains = places.contains(&place);
        }
        self.columns.fill(Column::default());
        self.update_zone_rule(false);
    }

    /// Whether the node in this place is to be emptied.
    pub(crate) fn drains(&self, place: usize) -> bool {
        self.nodes.get(place).is_some_and(|node| node.drains)
    }

    /// A group's members are there, or will be when what is under way is done; `incoming` is yet to get the state.
    /// Those of a group that is not whole stay where they are. Whether its lead has moved, as it was asked to.
    pub fn hold(
        &mut self,
        id: GroupId,
        places: &[Peer],
        incoming: Option<Peer>,
        leader: Option<Peer>,
        is_whole: bool,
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
        (group.incoming, group.is_whole) = (incoming, is_whole);
        self.enter(id, group);
        is_led_anew && self.asked.get_mut(&id).is_some_and(|(_, is_open)| std::mem::take(is_open))
    }

    /// What the group weighs. Units are averaged: what lasts for moments moves nobody.
    pub fn weigh(&mut self, id: GroupId, load: Load) {
        let Some(mut group) = self.leave(id) else { return };
        let load = Load { bytes: load.bytes.min(LOAD_MAX), units: load.units.min(LOAD_MAX) };
        let before = if group.is_weighed { group.load.units } else { load.units };
        let step = before.abs_diff(load.units).div_ceil(REPORTS_AVERAGED);
        let units = if load.units > before { before + step } else { before - step };
        (group.load, group.is_weighed) = (Load { units, ..load }, true);
        self.enter(id, group);
    }

    /// The group has given away half of its keys. Its average begins anew, as the other half's does: else it would
    /// weigh as much as both for half a minute, and leads would move for that, and back.
    pub fn divided(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.is_weighed = false;
        }
    }

    /// What it weighs, as far as was told.
    pub fn load(&self, id: GroupId) -> Load {
        self.groups.get(&id).map_or(Load::default(), |group| group.load)
    }

    pub(crate) fn set_drive_bytes(&mut self, peer: Peer, bytes: Option<u64>) {
        self.shard_mut(peer).drive_bytes = bytes;
    }

    pub(crate) fn set_drive(&mut self, peer: Peer, drive: u16) {
        self.shard_mut(peer).drive = drive;
    }

    /// So much room is left on the disk of that shard.
    pub(crate) fn set_room(&mut self, peer: Peer, bytes: Option<u64>) {
        self.shard_mut(peer).room_bytes = bytes;
    }

    /// Whether the disk of that shard takes no copy any more.
    pub fn is_full(&self, peer: Peer) -> bool {
        let room = self.shard(peer).and_then(|shard| shard.room_bytes);
        room.is_some_and(|bytes| bytes < FULL_BYTES)
    }

    /// The group exists no more.
    pub fn forget(&mut self, id: GroupId) {
        self.leave(id);
        self.asked.remove(&id);
    }

    /// Forgets some groups; true while there are more.
    pub fn shed(&mut self, count: usize) -> bool {
        (0..count).for_each(|_| _ = self.groups.pop_last());
        let mut shards = self.nodes.iter_mut().flat_map(|node| &mut node.shards);
        let shard = shards.find(|shard| !shard.members.is_empty());
        let has_members = shard.is_some();
        let members = shard.into_iter().map(|shard| &mut shard.members);
        members.for_each(|members| (0..count).for_each(|_| _ = members.pop_last()));
        has_members || !self.groups.is_empty()
    }

    /// Who goes where a group has one member more than it needs: one that shares its node, or breaks the zone rule;
    /// of those, one whose node is to be emptied; then who is not the newest, and then the one of the fuller shard.
    pub(crate) fn leaver(&self, id: GroupId, seats: &[Seat]) -> Option<Peer> {
        let shares = |seat: &Seat| {
            let others = || seats.iter().filter(|other| other.peer != seat.peer);
            let near = others().filter(|other| self.az(other.peer) == self.az(seat.peer));
            others().any(|other| node_of(other.peer) == node_of(seat.peer))
                || near.count() >= self.zone_rule.voters_max()
        };
        let is_crowded = seats.iter().any(shares);
        let newest = seats.iter().map(|seat| seat.number).max();
        let may_go = seats.iter().filter(|seat| !is_crowded || shares(seat));
        let rank = |seat: &&Seat| {
            // The group's own weight lies where the last choice has put it, and would reverse that choice.
            let bytes = self.shard(seat.peer).map_or(0, |shard| {
                shard.bytes - shard.members.get(&id).map_or(0, |own| own.bytes + MEMBER_BYTES)
            });
            let drains = self.drains(node_of(seat.peer));
            (drains, Some(seat.number) != newest, bytes, seat.peer)
        };
        may_go.max_by_key(rank).map(|seat| seat.peer)
    }

    /// Members on a node's shards from this number on when what is under way is done, and their bytes.
    pub(crate) fn held_by(&self, place: usize, number: u16) -> (u64, u64) {
        let shards = self.nodes.get(place).into_iter().flat_map(|node| &node.shards);
        let held = shards.skip(number.into()).map(|shard| {
            let members = shard.members.len() as u64;
            (members, shard.bytes - members * MEMBER_BYTES)
        });
        held.fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1))
    }

    fn node_mut(&mut self, place: usize) -> &mut Node {
        if self.nodes.len() <= place {
            self.nodes.resize_with(place + 1, Node::default);
        }
        &mut self.nodes[place]
    }

    fn shard(&self, peer: Peer) -> Option<&Shard> {
        self.nodes.get(node_of(peer))?.shards.get(number_of(peer))
    }

    fn shard_mut(&mut self, peer: Peer) -> &mut Shard {
        let shards = &mut self.node_mut(node_of(peer)).shards;
        if shards.len() <= number_of(peer) {
            shards.resize_with(number_of(peer) + 1, Shard::default);
        }
        &mut shards[number_of(peer)]
    }

    fn az(&self, peer: Peer) -> Option<Az> {
        self.nodes.get(node_of(peer)).map(|node| node.az)
    }

    /// Of two members that share a zone, where zones matter, the one on the fuller shard.
    fn beside_another(&self, group: &Group) -> Option<Peer> {
        let shares = |place: &Peer| {
            let mut others = group.places().iter().filter(|other| *other != place);
            others.any(|other| self.az(*other) == self.az(*place))
        };
        let bytes = |place: &Peer| self.shard(*place).map_or(0, |shard| shard.bytes);
        let places = group.places().iter().copied().filter(|_| self.zone_rule != ZoneRule::Any);
        places.filter(shares).max_by_key(bytes)
    }

    /// Whether a new member of the group may stand on `to`, if the one on `from` goes.
    fn fits(&self, id: GroupId, group: &Group, from: Peer, to: Peer) -> bool {
        let stay = group.places().iter().filter(|place| **place != from);
        let has_right_number = if id == GroupId::SYSTEM {
            to.is_first_shard()
        } else if self.changes_numbers {
            self.misaligned.contains(&id) || stay.clone().all(|it| self.are_aligned(*it, to))
        } else {
            // Older releases do not redirect between shards, so only one member may have another number.
            let number = group.places().iter().map(|it| it.shard()).min().unwrap_or(to.shard());
            to.shard() == number
                || to.shard() > number && stay.clone().all(|it| it.shard() == number)
        };
        has_right_number && self.fits_node(group, from, node_of(to)) && self.may_fill(id, from, to)
    }

    /// The same for any shard of the node in this place.
    fn fits_node(&self, group: &Group, from: Peer, to: usize) -> bool {
        self.fits_node_under(self.zone_rule, group, (from, true), to)
    }

    /// The same under another rule. A member that `is_running` keeps its vote until its successor has one.
    fn fits_node_under(
        &self,
        rule: ZoneRule,
        group: &Group,
        (from, is_running): (Peer, bool),
        to: usize,
    ) -> bool {
        // Not even for that moment does a zone hold three voters.
        let ignored = Some(from).filter(|_| !is_running || rule != ZoneRule::Pairs);
        group.places().iter().all(|place| node_of(*place) != to)
            && self.members_near(group, ignored, to) < rule.voters_max()
    }

    fn enter(&mut self, id: GroupId, group: Group) {
        let Load { bytes, units } = group.load;
        for place in group.places() {
            let shard = self.shard_mut(*place);
            shard.members.insert(id, group.load);
            shard.bytes += bytes + MEMBER_BYTES;
            shard.units += units;
        }
        if let Some(incoming) = group.incoming {
            let shard = self.shard_mut(incoming);
            shard.incoming += 1;
            shard.incoming_bytes += bytes;
        }
        if let Some(leader) = group.leader {
            self.shard_mut(leader).lead_units += units + LEAD_UNITS;
        }
        if self.beside_another(&group).is_some() {
            self.crowded.insert(id);
        }
        if !self.is_aligned(group.places()) {
            self.misaligned.insert(id);
        }
        self.groups.insert(id, group);
    }

    /// Takes the group out of the sums that it was entered into.
    fn leave(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.remove(&id)?;
        self.crowded.remove(&id);
        self.misaligned.remove(&id);
        let Load { bytes, units } = group.load;
        for place in group.places() {
            let shard = self.shard_mut(*place);
            shard.members.remove(&id);
            shard.bytes -= bytes + MEMBER_BYTES;
            shard.units -= units;
        }
        if let Some(incoming) = group.incoming {
            let shard = self.shard_mut(incoming);
            shard.incoming -= 1;
            shard.incoming_bytes -= bytes;
        }
        if let Some(leader) = group.leader {
            self.shard_mut(leader).lead_units -= units + LEAD_UNITS;
        }
        Some(group)
    }
}

fn number_of(peer: Peer) -> usize {
    peer.shard().0.into()
}

/// The shard of this number on the node in that place.
fn shard_of(place: usize, number: u16) -> Peer {
    peer_of(place, ShardId(number))
}
