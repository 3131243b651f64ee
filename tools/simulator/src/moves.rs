//! Node drains, with faults during the replica moves.
//!
//! ```text
//!   created ─► learning ─► promoted ─► the other one is removed
//!      └──────────┴───────────┴───────────────┘   an ambush (module `splits`) waits for one of these
//! ```
//!
//! An operator drains one node after another, and cancels each drain whether it has finished or not. The last drain
//! stays, and that node must be empty at the end. Meanwhile partitions split, tables are deleted, and shards
//! release disk space. Every second run also has the usual faults. In the others, no group may drop a replica that
//! it needs and whose node was healthy.

use std::collections::{HashMap, HashSet};

use forebay_core::ids::GroupId;
use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::paxos::{Member, MemberRole};
use forebay_net::replication::{MEMBERS_WANTED, MemberState};
use forebay_storage::sim_disk::SimRandom;

use super::membership::{holder, leads_system};
use super::plan::{FIRST_FAULT_NANOS, Fault, HEALED_BEFORE_END_NANOS, Plan, Planned};
use super::shard_moves::lacks_data;
use super::splits::{DEEDS, Deed, Moment, add_calm_splits};
use super::world::World;
use super::{FailureKind, between, mixed};

const SECOND: u64 = 1_000_000_000;
/// Names the random stream of these plans.
const PART: u64 = 0x6d_6f76_6573;
/// Room that was not needed for so long goes back.
pub(super) const GIVE_BACK_NANOS: u64 = 3 * SECOND;
/// A node may be taken for lost for so long after somebody has missed it.
const SUSPECT_NANOS: u64 = 10 * SECOND;
const MAINTENANCE_NANOS: u64 = 12 * SECOND;
const MOMENTS: [Moment; 4] = [Moment::Created, Moment::Learning, Moment::Promoted, Moment::Removed];

fn has_all_faults(seed: u64) -> bool {
    seed % 2 == 1
}

/// Each new drain comes with announced maintenance for all nodes, so absent members are demoted, not removed.
fn has_maintenance(seed: u64) -> bool {
    seed % 4 == 3
}

impl Plan {
    /// One drain after the other, each with ambushes.
    #[must_use]
    pub fn draw_moves(seed: u64, nodes: usize, nanos: u64) -> Plan {
        let mut random = SimRandom::new(mixed(seed, PART));
        let (mut at, end) = (FIRST_FAULT_NANOS, nanos - HEALED_BEFORE_END_NANOS);
        let mut faults = Vec::new();
        if has_all_faults(seed) {
            faults = Plan::draw(seed, nodes, nanos, false).faults;
        }
        while at < end {
            let nanos = between(&mut random, SECOND / 2, 9 * SECOND).min(end - at);
            for _ in 0..random.below(3) {
                let moment = MOMENTS[random.below(MOMENTS.len())];
                let deed = *DEEDS.get(random.below(DEEDS.len() + 1)).unwrap_or(&Deed::LoseZone);
                let fault = Fault::Ambush { moment, deed, roll: random.bits() };
                faults.push(Planned { at, nanos, fault });
            }
            let fault = Fault::Drain { node: random.below(nodes), stands: at + nanos == end };
            faults.push(Planned { at, nanos, fault });
            at += nanos;
        }
        add_calm_splits(&mut faults, seed, FIRST_FAULT_NANOS, end);
        Plan { faults }
    }
}

/// What the operator wants, and what has come of it.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The node that is to be emptied.
    pub(super) wanted: Option<usize>,
    /// The one that the cluster has last agreed to empty.
    agreed: Option<usize>,
    /// The shards that the last moment was about.
    pub(super) concerned: Vec<usize>,
    /// When each node was last missed.
    missed_at: HashMap<usize, u64>,
    /// Each group's storage replicas, as its leader said last.
    copies: HashMap<GroupId, (u64, Vec<Peer>)>,
}

pub(super) fn place_of(peer: Peer) -> usize {
    (peer.0 / SHARDS_PER_NODE) as usize
}

impl World {
    /// The operator says again what is to be, and nodes look at their disks and at each other.
    pub(super) fn order_drains(&mut self) {
        let now = self.now;
        for node in &self.nodes {
            node.tell_room();
            let Some(replication) = node.shard.as_ref().and_then(|shard| shard.replication())
            else {
                continue;
            };
            let peers = node.topology.iter().flat_map(|known| known.peers());
            let peers = peers.map(|(info, _)| Peer(info.expected.peer));
            let local = node.shell.clock.local(now);
            let missed = peers.filter(|peer| replication.missed_nanos(*peer, local) > 0);
            self.moves.missed_at.extend(missed.map(|peer| (place_of(peer), now)));
        }
        let leader =
            self.nodes.iter().position(|node| leads_system(node) && node.shell.paused_until <= now);
        let Some(leader) = leader else { return };
        let mut agreed = None;
        for place in 0..self.options.nodes {
            let (id, is_wanted) = (self.nodes[place].node_id(), self.moves.wanted == Some(place));
            let shard = self.nodes[leader].shard.as_mut().expect("it leads");
            if shard.drain(&id, !is_wanted).is_ok() && is_wanted {
                agreed = Some(place);
            }
        }
        if std::mem::replace(&mut self.moves.agreed, agreed) != agreed {
            self.trace.say(now, || format!("node {leader} has {agreed:?} emptied"));
            for place in (0..self.options.nodes).filter(|_| has_maintenance(self.options.seed)) {
                let id = self.nodes[place].node_id();
                let shard = self.nodes[leader].shard.as_mut().expect("it leads");
                let _ = shard.announce_maintenance(&id, MAINTENANCE_NANOS);
            }
        }
        self.turn_soon(leader);
    }

    /// A shard has had its turn: how far are the moves?
    pub(super) fn moves_look(&mut self, number: usize) {
        let shard = self.nodes[number].shard.as_ref();
        let Some(replication) = shard.and_then(|shard| shard.replication()) else { return };
        let (mut moments, mut failure) = (Vec::new(), None);
        for status in replication.members.statuses() {
            match replication.member(status.ordinal).1 {
                MemberState::Joining => moments.push((Moment::Created, number)),
                MemberState::Removed => moments.push((Moment::Removed, number)),
                _ => {}
            }
            let Some((group, _, at)) = replication.lead(status.ordinal) else { continue };
            let (slot, before) = self.moves.copies.entry(group).or_default();
            if at.slot.0 <= *slot && !before.is_empty() {
                continue;
            }
            let members = at.configuration.members();
            let stores = |member: &&Member| member.role == MemberRole::Storage;
            let copies: Vec<Peer> =
                members.iter().filter(stores).map(|member| member.peer).collect();
            if let [_, _, _, newest] = members {
                let moment = if stores(&newest) { Moment::Promoted } else { Moment::Learning };
                moments.push((moment, place_of(newest.peer) % self.options.nodes));
            }
            if self.options.shard_moves && at.configuration.votes() < MEMBERS_WANTED {
                moments.push((Moment::Promoted, place_of(members[0].peer) % self.options.nodes));
            }
            self.stats.moves +=
                u64::from(before.len() > MEMBERS_WANTED && copies.len() == MEMBERS_WANTED);
            let was_well = |peer: &&Peer| {
                let missed_at = self.moves.missed_at.get(&place_of(**peer));
                missed_at.is_none_or(|at| at + SUSPECT_NANOS < self.now)
            };
            if copies.len() < MEMBERS_WANTED
                && !has_all_faults(self.options.seed)
                && !self.options.drives
            {
                let has_data = |member: &Member| {
                    let node =
                        replication.topology().and_then(|it| holder(&self.nodes, it, member.peer));
                    node.is_some_and(|node| !lacks_data(node, member))
                };
                // Within a node, the old voter leaves before the learner is promoted.
                let has_successor = |peer: Peer| {
                    let mut beside =
                        members.iter().filter(|it| place_of(it.peer) == place_of(peer));
                    beside.any(|it| it.peer != peer && has_data(it))
                };
                let gone = before
                    .iter()
                    .filter(was_well)
                    .find(|peer| !copies.contains(peer) && !has_successor(**peer));
                failure = failure.or(gone.map(|peer| (group, place_of(*peer))));
            }
            (*slot, *before) = (at.slot.0, copies);
        }
        if let Some((group, place)) = failure {
            let message =
                format!("group {group} has let its third copy go, and node {place} was well");
            return self.fail(FailureKind::Agreement, message);
        }
        for (moment, other) in moments {
            if self.spring_ambushes(moment) {
                self.moves.concerned = vec![number, other];
            }
        }
    }

    /// Whether no other node can take this one's members. Nodes may have changed their zones since the order.
    fn is_last_of_its_zone(&self, place: usize) -> bool {
        let zone = |node: usize| self.nodes[node].listed().az;
        let others = (0..self.options.nodes).filter(|other| *other != place);
        let zones: HashSet<u16> = others.map(zone).collect();
        zones.len() == MEMBERS_WANTED - 1 && !zones.contains(&zone(place))
    }

    /// Nothing, if the node that is to be emptied is empty.
    pub(super) fn what_has_not_moved(&self) -> Option<String> {
        let place = self.moves.agreed.filter(|place| !self.is_last_of_its_zone(*place))?;
        let (group, _) = self.beside(place).find_map(|one| self.nodes[one].members().pop())?;
        Some(format!("node {place} is to be emptied, and has a member of group {group}"))
    }
}
