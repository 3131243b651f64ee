//! Membership changes: deletes nodes' data, lets nodes rejoin, and checks that every group returns to three
//! replicas.
//!
//! ```text
//!   away for long ──► production replaces its members on the fourth node ──► back: it drops them
//!   data deleted ──► another node at the same addresses ──► taken in ──► production gives it members
//! ```
//!
//! **What may be lost.** The rules let a group lose one member's data at a time. So the simulator deletes data only
//! while every group has three storage replicas with their data: earlier losses are then repaired, and each chosen
//! entry exists elsewhere. All other nodes must also reach each other, because an unreachable member may be about
//! to be removed, and the remaining two then need each other. Any fault may hit them afterwards: a leader that has
//! lost one member and cannot reach another has no lease to remove it with.
//!
//! The end of a log is lost under the same rules, because its members are lost with it: some part of what
//! the node's marks vouch for, at the end of its process or in a power cut that hits everybody.
//!
//! An older backup is restored only if the peers have recorded a later WAL position since it was made.
//!
//! **Rejoining** works as in `forebay node`: once a second, the system group's leader probes the addresses of
//! missing nodes, and a node there that has no cluster replaces the old one. If the node has also moved, an
//! operator adds it and removes its old entry.
//!
//! In the end every group must have three storage replicas in three places, each with a checkpoint of
//! everything; and nobody may keep members that the groups do not list.

use std::collections::HashMap;

use forebay_core::ids::GroupId;
use forebay_core::liveness::{Peer, SHARDS_PER_NODE};
use forebay_core::paxos::{Member, MemberId, MemberRole};
use forebay_net::replication::{MEMBERS_WANTED, Topology};
use forebay_storage::marks::Seen;

use super::between;
use super::node::{Down, Node, listener_of};
use super::queue::What;
use super::world::World;
use super::{repair, upgrade};

const MILLI: u64 = 1_000_000;
/// Between two looks for a moment at which data may be deleted.
const DELETE_AGAIN_NANOS: u64 = 100 * MILLI;
/// A group that nobody has led for so long is not between two leaders: elections and hand-overs take less.
const UNLED_NANOS: u64 = 2_000 * MILLI;
/// Between the end of the data and the next start of their node.
const START_NANOS: (u64, u64) = (MILLI, 3_000 * MILLI);

/// What a node may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Everything.
    All,
    /// The end of its log, from a place on that is given in millionths of what its marks vouch for.
    LogEnd { at: u64, everywhere: bool },
    /// Everything since the copy that this fault has taken.
    Since { fault: usize },
}

/// What a group's leader says of its members, and where it runs.
struct Led<'a> {
    node: &'a Node,
    members: Vec<Member>,
    changing: bool,
}

/// The group as the member that holds its lease knows it.
fn led(nodes: &[Node], group: GroupId, now: u64) -> Option<Led<'_>> {
    nodes.iter().filter(|node| !node.is_lost).find_map(|node| {
        let shard = node.shard.as_ref().filter(|it| it.store().groups.ordinal(group).is_some())?;
        let replication = shard.replication()?;
        let local = node.shell.clock.local(now);
        let mut statuses = replication.members.statuses();
        let leads = statuses.find(|status| {
            status.group == group && status.serves && replication.holds_lease(status.ordinal, local)
        })?;
        let members = replication.members_of(leads.ordinal).copied().collect();
        Some(Led { node, members, changing: leads.changing })
    })
}

/// The machine whose data a member was made of, if they are still there.
pub(super) fn holder<'a>(nodes: &'a [Node], topology: &Topology, peer: Peer) -> Option<&'a Node> {
    let place = topology.nodes.get((peer.0 / SHARDS_PER_NODE) as usize)?;
    let part = peer.0 % SHARDS_PER_NODE;
    let holders = nodes.iter().filter(|node| {
        node.exists() && node.node_id() == place.node_id && u32::from(node.part.0) == part
    });
    // A node and its clone have the same id.
    holders.min_by_key(|node| node.shard.is_none())
}

/// Whether the node leads the system group.
pub(super) fn leads_system(node: &Node) -> bool {
    let replication = node.shard.as_ref().and_then(|shard| shard.replication());
    replication.is_some_and(|replication| {
        replication.members.statuses().any(|one| one.group == GroupId::SYSTEM && one.serves)
    })
}

/// Every group that some node has a member of.
pub(super) fn groups(nodes: &[Node]) -> Vec<GroupId> {
    let nodes = nodes.iter().filter(|node| !node.is_lost);
    let shards = nodes.filter_map(|node| node.shard.as_ref()?.replication());
    let mut groups: Vec<GroupId> =
        shards.flat_map(|shard| shard.members.statuses().map(|status| status.group)).collect();
    groups.sort_unstable();
    groups.dedup();
    groups
}

/// Since when groups have nobody who leads them, as they were looked at last.
#[derive(Debug, Default)]
pub(super) struct Unled(HashMap<GroupId, u64>);

impl Unled {
    fn note(&mut self, group: GroupId, is_led: bool, now: u64) {
        match is_led {
            true => _ = self.0.remove(&group),
            false => _ = self.0.entry(group).or_insert(now),
        }
    }

    /// Whether it had a leader a moment ago: one may be handing over, or be elected.
    pub(super) fn is_between_leads(&self, group: GroupId, now: u64) -> bool {
        self.0.get(&group).is_none_or(|since| now < since + UNLED_NANOS)
    }
}

/// Nothing, if three storage replicas of every group have their data at this moment.
pub(super) fn what_is_missing(nodes: &[Node], now: u64) -> Option<String> {
    what_stays_missing(nodes, now, |_| false)
}

/// The same, but for groups that nobody leads for the moment.
pub(super) fn what_stays_missing(
    nodes: &[Node],
    now: u64,
    is_between_leads: impl Fn(GroupId) -> bool,
) -> Option<String> {
    let groups = groups(nodes);
    if groups.len() < 2 {
        return Some("there is no table yet".to_owned());
    }
    groups.into_iter().find_map(|group| {
        let Some(Led { node, members, changing }) = led(nodes, group, now) else {
            return (!is_between_leads(group)).then(|| format!("nobody leads group {group}"));
        };
        if changing || members.len() != MEMBERS_WANTED {
            return Some(format!("group {group} has {} members, or is changing", members.len()));
        }
        let topology = node.topology.as_ref().expect("a leader knows its cluster");
        members.iter().find_map(|member| {
            let Member { id, peer, role, .. } = *member;
            let Some(holder) = holder(nodes, topology, peer) else {
                return Some(format!("member {} of group {group} has lost its data", id.0));
            };
            let has = holder.shard.as_ref().is_none_or(|shard| {
                // A node that has just started does not know its cluster yet.
                shard.store().groups.members().any(|(ordinal, here, role)| {
                    here == id && role == MemberRole::Storage && {
                        shard.store().groups.id(ordinal) == group
                    }
                })
            });
            let keeps = role == MemberRole::Storage && has;
            (!keeps).then(|| format!("member {} of group {group} keeps no state yet", id.0))
        })
    })
}

/// Nothing, if all replicas hold everything in a checkpoint, so that their digests were compared, and
/// nobody keeps what no group needs.
pub(super) fn what_is_left(nodes: &[Node], now: u64) -> Option<String> {
    if nodes.len() == 1 {
        return None;
    }
    if let Some(node) = nodes.iter().find(|node| node.exists() && node.shard.is_none()) {
        return Some(format!("node {} does not run", node.number));
    }
    let old = || upgrade::who_is_old(nodes);
    what_is_missing(nodes, now).or_else(old).or_else(|| repair::what_is_damaged(nodes)).or_else(
        || {
            nodes.iter().find_map(|node| {
                let store = node.shard.as_ref()?.store();
                store
                    .groups
                    .members()
                    .find_map(|(ordinal, id, _)| behind(nodes, node, store, (ordinal, id), now))
            })
        },
    )
}

/// What a member here lacks.
fn behind(
    nodes: &[Node],
    node: &Node,
    store: &forebay_storage::store::Store,
    (ordinal, id): (forebay_storage::store::GroupOrdinal, MemberId),
    now: u64,
) -> Option<String> {
    let figures = store.groups.stats(ordinal);
    let (group, number) = (figures.id, node.number);
    let led = led(nodes, group, now)?;
    if led.members.iter().all(|member| member.id != id) {
        return Some(format!("node {number} keeps member {} of group {group} for nobody", id.0));
    }
    let leader = led.node.shard.as_ref()?.store();
    let of_leader = leader.groups.stats(leader.groups.ordinal(group)?);
    let chosen = of_leader.chosen_slot;
    if figures.checkpoint_slot == of_leader.checkpoint_slot
        && let Some((here, there)) = figures.checkpoint_digest.zip(of_leader.checkpoint_digest)
        && here != there
    {
        return Some(format!("node {number} has another content of group {group} than its leader"));
    }
    (figures.chosen_slot != chosen || figures.checkpoint_slot != chosen).then(|| {
        format!(
            "node {number} knows slots of group {group} up to {}, its checkpoint has {}, and {chosen} \
             are chosen",
            figures.chosen_slot, figures.checkpoint_slot
        )
    })
}

impl World {
    /// A node is to lose something, at the first moment until `until` at which the rules allow it.
    pub(super) fn lose_data(&mut self, number: usize, loss: Loss, until: u64) {
        let now = self.now;
        let missing = self.drives.obstacle().or_else(|| what_is_missing(&self.nodes, now));
        let missing = missing.or_else(|| self.who_has_lost_unnoticed(number));
        let missing = missing.or_else(|| self.who_is_missed(number));
        // One that nobody finds cannot be taken in again.
        let missing = missing.or_else(|| self.who_is_unlisted());
        if let Some(reason) = missing.or_else(|| self.what_is_not_marked(number, loss)) {
            let at = now + DELETE_AGAIN_NANOS;
            if at < until {
                self.queue.push(at, What::Lose { node: number, until, loss });
            } else {
                self.trace.say(now, || format!("node {number} keeps its data: {reason}"));
            }
            return;
        }
        match loss {
            Loss::All => {
                self.trace.say(now, || format!("node {number}'s data are deleted"));
                self.stats.deletions += 1;
                self.delete_data(number);
            }
            Loss::LogEnd { at, everywhere } => self.lose_log_end(number, at, everywhere),
            Loss::Since { fault } => self.put_back(number, fault),
        }
    }

    /// A node's data are copied; whoever does that takes time to put them back.
    pub(super) fn copy_data(&mut self, fault: usize, number: usize, runs: bool, nanos: u64) {
        // A copy would have to cover the layout of the drives.
        if self.options.drives {
            return;
        }
        let was_running = self.nodes[number].shard.is_some();
        if !runs && was_running {
            self.crash(number, Down::Process);
        }
        let shards: Vec<usize> = self.beside(number).collect();
        let copies = shards.iter().map(|one| self.nodes[*one].copy(runs, &mut self.random));
        let copies = copies.collect();
        self.copies.insert(fault, copies);
        if !runs && was_running {
            self.starts_again(number, false);
        }
        let (node, loss) = (number, Loss::Since { fault });
        let until = self.now + nanos;
        self.queue.push(self.now + nanos / 2, What::Lose { node, until, loss });
    }

    /// Whether a node that runs remembers a later past of this one.
    fn is_remembered_later(&self, number: usize, seen: Seen) -> bool {
        let node = &self.nodes[number];
        let place = node.topology.as_ref().and_then(|known| known.place_of(&node.node_id()));
        let Some(place) = place else { return false };
        let peer = Peer(place as u32 * SHARDS_PER_NODE + u32::from(node.part.0));
        let shards = self.nodes.iter().filter_map(|other| other.shard.as_ref());
        let mut remembered = shards.map(|shard| shard.store().marks.remembered(peer));
        remembered
            .any(|last| (last.incarnation, last.durable_lsn) > (seen.incarnation, seen.durable_lsn))
    }

    fn put_back(&mut self, number: usize, fault: usize) {
        let copies = self.copies.remove(&fault).expect("it is put back once");
        if self.nodes[number].shard.is_some() {
            self.crash(number, Down::Process);
        }
        for (number, copy) in self.beside(number).zip(copies) {
            let is_older = self.is_remembered_later(number, copy.seen);
            // Where all others have lost their data since, nobody is left whom the copy knows.
            let place = self.nodes[number].place();
            let others = self.nodes.iter().filter(|other| other.exists() && other.place() != place);
            let knows_others = others.map(Node::node_id).any(|id| copy.knows(&id));
            let is_back = knows_others && self.nodes[number].put_back(copy);
            self.trace.say(self.now, || match is_back {
                true => format!("node {number}'s data are those of an older copy"),
                false => format!("node {number} keeps its data: the copy is of another life"),
            });
            if is_back {
                // If nobody has heard of what was lost, nobody relies on it.
                self.nodes[number].is_older = is_older;
                self.stats.put_back += 1;
                self.agreement.goes_back(number);
                self.is_due_again();
            }
        }
        self.starts_again(number, false);
    }

    /// Why something may not be lost yet: of the end of a log, the node must have a checkpoint that names its
    /// members, or it has nothing to go on from; and somebody must notice that a copy is older.
    fn what_is_not_marked(&self, number: usize, loss: Loss) -> Option<String> {
        if let Loss::Since { fault } = loss
            && let Some(copies) = self.copies.get(&fault)
            && self
                .beside(number)
                .zip(copies)
                .any(|(one, copy)| !copy.is_observed() && !self.is_remembered_later(one, copy.seen))
        {
            return Some(format!("nobody remembers more of node {number} than its copy has"));
        }
        let has_members = |one: usize| self.nodes[one].had_checkpointed_members();
        let nothing = loss != Loss::All && !self.beside(number).all(has_members);
        nothing.then(|| format!("node {number} has no checkpoint of its members"))
    }

    /// The device of a node has lost what it had called durable.
    fn lose_log_end(&mut self, number: usize, at: u64, everywhere: bool) {
        if everywhere {
            self.power_goes();
        } else if self.nodes[number].shard.is_some() {
            self.crash(number, Down::Process);
        }
        let lost = self.nodes[number].lose_log_end(at);
        self.stats.log_ends_lost += u64::from(lost.is_some());
        self.trace.say(self.now, || match lost {
            Some((from, end)) => format!("node {number} has lost its log from {from} to {end}"),
            None => format!("nothing of node {number}'s log is vouched for"),
        });
        if everywhere {
            (0..self.options.nodes).for_each(|node| self.starts_again(node, true));
        } else {
            self.starts_again(number, false);
        }
    }

    /// A node other than this one whose members are lost, though nobody has noticed yet.
    fn who_has_lost_unnoticed(&self, number: usize) -> Option<String> {
        let mut others = self.nodes.iter().filter(|node| node.place() != number);
        let lost = others.find(|node| node.is_older || node.forgets)?;
        Some(format!("node {} is yet to notice what it has lost", lost.number))
    }

    /// A node other than this one that another one does not hear.
    pub(super) fn who_is_missed(&self, number: usize) -> Option<String> {
        let own = self.nodes[number].node_id();
        self.nodes.iter().filter(|node| node.exists() && node.place() != number).find_map(|node| {
            let replication = node.shard.as_ref().and_then(|shard| shard.replication());
            let (Some(replication), Some(topology)) = (replication, &node.topology) else {
                return Some(format!("node {} does not run", node.number));
            };
            let local = node.shell.clock.local(self.now);
            let mut others = topology.peers().map(|(info, _)| info.expected);
            let missed = others.find(|other| {
                other.node_id != own && replication.missed_nanos(Peer(other.peer), local) > 0
            })?;
            Some(format!("node {} misses peer {}", node.number, missed.peer))
        })
    }

    /// Its process ends, its data go, and another node starts there after a while.
    pub(super) fn delete_data(&mut self, number: usize) {
        if self.nodes[number].shard.is_some() {
            self.crash(number, Down::Process);
        }
        for one in self.beside(number) {
            let ended = self.nodes[one].delete_data();
            self.members_end(ended);
        }
        let node = &mut self.nodes[number];
        if node.down == Some(Down::Process) {
            let incarnation = node.shell.incarnation;
            let at = self.now + between(&mut self.random, START_NANOS.0, START_NANOS.1);
            self.queue.push(at, What::Restart { node: number, incarnation });
        }
    }

    /// Nodes that lead the system group look for nodes that have lost their data.
    pub(super) fn take_in(&mut self) {
        if self.nodes.iter().all(|node| node.topology.is_some() || node.shard.is_none()) {
            return;
        }
        for number in 0..self.nodes.len() {
            for address in self.missed_by(number) {
                let (other, _) = listener_of(address);
                if self.reaches(number, other) {
                    self.offer(number, other);
                }
            }
        }
    }

    /// Where nodes listen that this one misses, if it leads the system group.
    fn missed_by(&self, number: usize) -> Vec<std::net::SocketAddr> {
        let node = &self.nodes[number];
        let replication = node.shard.as_ref().and_then(|shard| shard.replication());
        let (Some(replication), Some(topology)) = (replication, &node.topology) else {
            return Vec::new();
        };
        if !leads_system(node) {
            return Vec::new();
        }
        let local = node.shell.clock.local(self.now);
        let peers = topology.peers().map(|(info, _)| Peer(info.expected.peer));
        let missed = peers.filter(|peer| replication.missed_nanos(*peer, local) > 0);
        missed.filter_map(|peer| topology.native(peer)).collect()
    }

    /// Whether both run, and hear each other.
    pub(super) fn reaches(&self, a: usize, b: usize) -> bool {
        let runs = |number: usize| {
            let node = &self.nodes[number];
            node.shard.is_some() && node.shell.paused_until <= self.now
        };
        let places = (self.nodes[a].place(), self.nodes[b].place());
        let passes = |from, to| from != to && self.network.passes(from, to);
        runs(a) && runs(b) && passes(places.0, places.1) && passes(places.1, places.0)
    }

    /// Who is in no cluster becomes a node of this one's, or is told that it is.
    fn offer(&mut self, number: usize, other: usize) {
        if self.nodes[other].topology.is_some() {
            return;
        }
        let now = self.now;
        let known = self.nodes[number].topology.clone().expect("it is in a cluster");
        let new = self.nodes[other].listed();
        if known.place_of(&new.node_id).is_some() {
            self.trace.say(now, || format!("node {other} is told that it is in the cluster"));
            self.stats.taken_in += 1;
            return self.learn(other, &known);
        }
        let old = known.nodes.iter().find(|old| old.native == new.native).map(|old| old.node_id);
        let shard = self.nodes[number].shard.as_mut().expect("it runs");
        let answer = shard.grow(new, old);
        self.trace.say(now, || format!("node {number} takes node {other} in: {answer:?}"));
        self.turn_soon(number);
    }

    /// Nodes that came back as others, and not in the old ones' stead, are what they were no more: an operator
    /// has the leader of the system group strike that out.
    pub(super) fn strike_out(&mut self) {
        let Some(leader) = self.nodes.iter().position(leads_system) else { return };
        let Some(known) = self.nodes[leader].topology.clone() else { return };
        let lost = known.nodes.iter().filter(|listed| !listed.is_gone()).find(|listed| {
            let machine = listed.native.first().map(|address| listener_of(*address).0);
            let now = machine.map(|number| self.nodes[number].node_id());
            now.is_some_and(|now| now != listed.node_id && known.place_of(&now).is_some())
        });
        let Some(lost) = lost else { return };
        let shard = self.nodes[leader].shard.as_mut().expect("it leads");
        let answer = shard.strike_out(&lost.node_id);
        self.trace.say(self.now, || {
            let place = known.place_of(&lost.node_id).expect("it is listed");
            format!("node {leader} is to strike out place {place}: {answer:?}")
        });
        self.turn_soon(leader);
    }

    /// The cluster has grown, as a node has learned in its last turn.
    pub(super) fn note_growth(&mut self, number: usize) {
        let now = self.now;
        let shard = self.nodes[number].shard.as_mut();
        let Some(joined) = shard.and_then(|shard| shard.take_joined()) else { return };
        let places = joined.topology.nodes.len();
        self.trace.say(now, || format!("node {number} knows {places} places of the cluster"));
        self.learn(number, &joined.topology);
    }

    /// A node writes down who is in the cluster, and tells its shards.
    fn learn(&mut self, number: usize, topology: &Topology) {
        for one in self.beside(number) {
            self.nodes[one].learn(topology.clone(), self.now);
            self.turn_soon(one);
        }
    }

    /// Counts what became of the groups' members.
    pub(super) fn note_members(&mut self) {
        if self.nodes.len() == 1 {
            return;
        }
        for group in groups(&self.nodes) {
            let led = led(&self.nodes, group, self.now);
            self.unled.note(group, led.is_some(), self.now);
            let Some(Led { members, .. }) = led else { continue };
            let members: Vec<_> = members.iter().map(|member| (member.id, member.role)).collect();
            if !self.members.contains_key(&group) {
                self.note_new_group(group);
            }
            let known = self.members.entry(group).or_insert_with(|| members.clone());
            if *known != members {
                let (now, counts) = (self.now, members.len());
                let keep = members.iter().filter(|(_, role)| *role == MemberRole::Storage).count();
                self.trace.say(now, || {
                    format!("group {group} has {counts} members now, {keep} of them keep its state")
                });
                *known = members;
                self.stats.changes += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_between_leads_for_a_while_and_then_lacks_a_leader() {
        let (mut unled, group) = (Unled::default(), GroupId(5));
        let mut look = |is_led, millis| {
            unled.note(group, is_led, millis * MILLI);
            unled.is_between_leads(group, millis * MILLI)
        };
        assert!(look(false, 1_000) && look(false, 2_800), "it hands over");
        assert!(!look(false, 3_000));
        assert!(look(true, 3_200) && look(false, 3_400), "it has had a leader since");
        assert!(!look(false, 5_400));
    }
}
