//! Checks whether a node can be drained: there must be enough other nodes, in enough zones, with enough free space.
//!
//! When an operator requests the drain, the check finds a destination for every member, trying the nodes with the most
//! free space first. The check runs again if a member later has no destination, because nodes may have failed or filled
//! up since the request.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::Az;
use forebay_core::plural::counted;
use forebay_core::size::ByteSize;

use super::choose::has_space;
use super::{Balance, FILL_PERCENT_MAX, ZoneRule, shard_of};
use crate::cluster::placement::MEMBERS_WANTED;

/// Why a node cannot be drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DrainRefusal {
    /// Too few other nodes would remain.
    #[error(
        "only {} would be left, and a group needs three: add a node first (`forebay admin join`)",
        counted(left, "other node")
    )]
    Nodes {
        /// The number of other nodes that are up and not draining.
        left: usize,
    },
    /// The nodes that could take the replicas are down.
    #[error(
        "its replicas need other nodes that are down: start those (`forebay admin nodes` shows which), or replace \
         them (`forebay admin join`)"
    )]
    Down,
    /// No other node is up in the zone of the node to drain, and the other zones cannot take its members.
    #[error(
        "no other node is up in AZ {az}, and a group's members must be in different AZs: add a node there first \
         (`forebay admin join`)"
    )]
    Zone {
        /// The zone of the node to drain.
        az: u16,
    },
    /// The placement rules allow no other node to take one of the drained node's members.
    #[error(
        "no other node can take its member of group {group}: add a node (`forebay admin join`)"
    )]
    Place {
        /// The group of the member that cannot move.
        group: GroupId,
    },
    /// A member could only move to a zone that already has two of its group's voters.
    #[error(
        "its member of group {group} could only move to an AZ that has two of the group's voters: add a node in \
         another AZ (`forebay admin join`)"
    )]
    Crowded {
        /// The group of the member that cannot move.
        group: GroupId,
    },
    /// A member would have to share a zone with another member of its group, and would fill a disk in that zone beyond
    /// `FILL_PERCENT_MAX`.
    #[error(
        "its member of group {group} would have to share an AZ, and would fill a disk there beyond \
         {FILL_PERCENT_MAX} %: free up disk space, or add a node (`forebay admin join`)"
    )]
    SharedRoom {
        /// The group of the member that cannot move.
        group: GroupId,
    },
    /// Some of a node's shards are to be drained, but none of the node's remaining shards can take one of their
    /// members.
    #[error(
        "none of the remaining shards is up and has the free space for a second copy of group {group} ({bytes}): \
         start the node, free up disk space, or drain the whole node"
    )]
    Shard {
        /// The group of the member that cannot move.
        group: GroupId,
        /// The size of the group's data.
        bytes: ByteSize,
    },
    /// No other node has enough free space for one of the members.
    #[error(
        "no other node has enough free space for its member of group {group} ({bytes}): free up disk space, or \
         add a node (`forebay admin join`)"
    )]
    Room {
        /// The group of the member that cannot move.
        group: GroupId,
        /// The size of the group's data.
        bytes: ByteSize,
    },
}

impl Balance {
    /// Checks whether the node with this index can be drained, as far as the leader knows.
    pub fn check_drain(
        &self,
        place: usize,
        is_alive: &dyn Fn(Peer) -> bool,
    ) -> Result<(), DrainRefusal> {
        // If the check fails, repeat it as if all nodes were up. If it then passes, the nodes that are down are the
        // cause, and the error is `Down`. Otherwise the second check's error is reported.
        self.check_drain_among(place, is_alive).map_err(|_| {
            self.check_drain_among(place, &|_| true).err().unwrap_or(DrainRefusal::Down)
        })
    }

    /// Checks that the remaining shards of the node with the index `place` can take the members of its draining shards.
    /// The check passes if a live remaining shard has space for the largest of those members.
    pub fn check_shard_drain(
        &self,
        place: usize,
        is_alive: &dyn Fn(Peer) -> bool,
    ) -> Result<(), DrainRefusal> {
        let leaving = self
            .loads
            .of_node(place)
            .iter()
            .skip(self.layout.size(place).into())
            .flat_map(|shard| &shard.members);
        let Some((id, load)) = leaving.max_by_key(|(_, load)| load.bytes) else { return Ok(()) };
        match self.layout.kept_shards(place).any(|it| is_alive(it) && self.has_space_for(it, *id)) {
            true => Ok(()),
            false => Err(DrainRefusal::Shard { group: *id, bytes: ByteSize(load.bytes) }),
        }
    }

    fn check_drain_among(
        &self,
        place: usize,
        is_alive: &dyn Fn(Peer) -> bool,
    ) -> Result<(), DrainRefusal> {
        let lives = |at: usize| self.layout.kept_shards(at).any(is_alive);
        let stays = |(at, node): &(usize, &super::layout::Node)| {
            *at != place && node.exists && !node.drains && lives(*at)
        };
        let others: Vec<usize> =
            self.layout.nodes().iter().enumerate().filter(stays).map(|(at, _)| at).collect();
        if others.len() < MEMBERS_WANTED {
            return Err(DrainRefusal::Nodes { left: others.len() });
        }
        let rule = self.layout.zone_rule_without(&[place]);
        let zones: BTreeSet<Az> = others.iter().map(|at| self.layout.nodes()[*at].az).collect();
        let own = self.layout.nodes()[place].az;
        if zones.len().saturating_mul(rule.voters_max()) < MEMBERS_WANTED && !zones.contains(&own) {
            return Err(DrainRefusal::Zone { az: own.0 });
        }
        let (mut drives, mut reserves) = (BTreeMap::new(), BTreeMap::new());
        for at in others {
            for disk in
                self.layout.kept_shards(at).filter(|it| is_alive(*it)).map(|it| self.disks.of(it))
            {
                let room = drives.entry((at, disk.drive)).or_insert(u64::MAX);
                *room = disk.free_bytes.unwrap_or(u64::MAX).min(*room);
                reserves.insert((at, disk.drive), disk.reserve_bytes());
            }
        }
        let mut rooms = BTreeSet::from_iter(drives.into_iter().map(|(at, room)| (room, at)));
        for (number, shard) in self.loads.of_node(place).iter().enumerate() {
            let here = shard_of(place, number as u16);
            for id in shard.members.keys() {
                let group = &self.groups[id];
                // Skip a group that already has a replacement for a member. Such a group lists both the old member and
                // the replacement, until the group's leader has reported the new membership.
                if group.places().len() > MEMBERS_WANTED {
                    continue;
                }
                let bytes = group.load.bytes;
                let fits = |(_, (at, _)): &&(u64, (usize, u16))| {
                    self.layout.fits_node_under(rule, group.places(), (here, is_alive(here)), *at)
                };
                let is_within_limit = |(room, at): &&(u64, (usize, u16))| {
                    rule != ZoneRule::Pairs
                        || self.layout.members_near(group.places(), Some(here), at.0) == 0
                        || *room >= bytes + reserves[at]
                };
                let mut candidates = rooms.iter().rev().filter(fits);
                let Some((room, at)) = candidates.clone().find(is_within_limit).copied() else {
                    return Err(match (candidates.next(), rule) {
                        (Some(_), _) => DrainRefusal::SharedRoom { group: *id },
                        (None, ZoneRule::Pairs) => DrainRefusal::Crowded { group: *id },
                        (None, _) => DrainRefusal::Place { group: *id },
                    });
                };
                if !has_space(room, bytes) {
                    return Err(DrainRefusal::Room { group: *id, bytes: ByteSize(bytes) });
                }
                if room < u64::MAX {
                    rooms.remove(&(room, at));
                    rooms.insert((room - bytes, at));
                }
            }
        }
        Ok(())
    }
}
