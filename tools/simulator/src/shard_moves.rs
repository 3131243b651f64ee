//! Nodes that gain and lose shards, while groups move between shard numbers under the faults of module `moves`.
//!
//! Rebalancing runs with short delays. An operator drains some shards of a node, and then restarts it without them or
//! cancels the drain; or restarts a node with more shards, which begin with empty files. Sometimes a voter dies just
//! after a learner was added, before its leader can notice.
//!
//! **Rule (one vote per node).** No configuration may give a node two votes. A healthy voter may leave only if the
//! learner on its node has the data, and the other voters have been up since it got them.

use std::collections::HashMap;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Configuration, Member, MemberRole};
use forebay_storage::sim_disk::SimRandom;

use super::membership::{holder, leads_system};
use super::moves::place_of;
use super::node::{Down, Node};
use super::plan::FIRST_FAULT_NANOS;
use super::queue::What;
use super::world::World;
use super::{FailureKind, between, mixed};

const SECOND: u64 = 1_000_000_000;
/// Names the operator's random stream.
const PART: u64 = 0x72_6573_697a;
/// Divides the delays before rebalancing.
pub(super) const HASTE: u64 = 20;

/// The changes of shard counts in a run.
#[derive(Debug)]
pub(super) struct ShardMoves {
    random: SimRandom,
    act_at: u64,
    kill_at: u64,
    watched: HashMap<GroupId, Watched>,
}

/// A group with a learner beside a voter.
#[derive(Debug)]
struct Watched {
    slot: u64,
    old: Member,
    learner: Member,
    /// The other voters that have been down since before the learner had the data.
    absent: Vec<usize>,
    /// Whether the group was healthy when its pending change was proposed.
    was_healthy: Option<bool>,
}

impl ShardMoves {
    pub(super) fn new(seed: u64) -> ShardMoves {
        let (random, watched) = (SimRandom::new(mixed(seed, PART)), HashMap::new());
        ShardMoves { random, act_at: FIRST_FAULT_NANOS, kill_at: FIRST_FAULT_NANOS, watched }
    }
}

/// Two members on one node, the older one first.
fn neighbours(configuration: &Configuration) -> Option<(Member, Member)> {
    let members = configuration.members();
    members.iter().enumerate().find_map(|(at, old)| {
        Some((*old, *members[at + 1..].iter().find(|it| place_of(it.peer) == place_of(old.peer))?))
    })
}

/// Whether the member's shard runs, and lacks its data.
pub(super) fn lacks_data(node: &Node, member: &Member) -> bool {
    node.shard.as_ref().is_some_and(|shard| {
        let mut members = shard.store().groups.members();
        !members.any(|(_, id, role)| (id, role) == (member.id, MemberRole::Storage))
    })
}

impl World {
    /// The operator's next action, if one is due.
    pub(super) fn resize_nodes(&mut self) {
        let now = self.now;
        let is_awake = |node: &Node| node.shard.is_some() && node.shell.paused_until <= now;
        let leader = self.nodes.iter().position(|node| leads_system(node) && is_awake(node));
        let is_due = (self.shard_moves.act_at..self.healed_at).contains(&now);
        let Some(leader) = leader.filter(|_| is_due && self.who_is_unlisted().is_none()) else {
            return;
        };
        let random = &mut self.shard_moves.random;
        self.shard_moves.act_at = now + between(random, SECOND / 2, 2 * SECOND);
        let (place, cancels) = (random.below(self.options.nodes), random.chance(1, 4));
        let wanted = 1 + random.below(self.options.shards);
        let (id, shards) = (self.nodes[place].node_id(), self.nodes[place].shards);
        let Some(known) = self.nodes[place].topology.clone() else { return };
        let Some(listed) = known.place_of(&id) else { return };
        let keeps = known.nodes[listed].resize.keeps;
        let count = keeps.map_or(wanted, usize::from);
        if cancels || keeps.is_none() && wanted < shards {
            let keeps = (!cancels).then_some(wanted as u16);
            let answer =
                self.nodes[leader].shard.as_mut().expect("it leads").drain_shards(&id, keeps);
            self.trace.say(now, || format!("node {place} is to keep {keeps:?} shards: {answer:?}"));
            self.turn_soon(leader);
        } else if count != shards
            && known.check_resize(listed, count).is_ok()
            // Another leader may have recorded a cancellation, and a copy would come back with its own count.
            && self.nodes.iter().all(|it| !it.exists() || it.topology.as_ref() == Some(&known))
            && self.copies.is_empty()
            && self.beside(place).all(|one| !self.nodes[one].disk.is_unmounted())
            && self.beside(place).all(|one| is_awake(&self.nodes[one]))
        {
            self.restart_with(place, count);
        }
    }

    fn restart_with(&mut self, place: usize, count: usize) {
        self.trace.say(self.now, || format!("node {place} restarts with {count} shards"));
        self.crash(place, Down::Process);
        let Node { shards: before, life, home, .. } = self.nodes[place];
        let (topology, clock) = (self.nodes[place].topology.clone(), self.nodes[place].shell.clock);
        for (shard, one) in (place..self.nodes.len()).step_by(self.options.nodes).enumerate() {
            let node = &mut self.nodes[one];
            node.shards = count;
            if (before..count).contains(&shard) {
                (node.life, node.home, node.shell.clock) = (life, home, clock);
                node.topology.clone_from(&topology);
            } else if (count..before).contains(&shard) {
                let ended = node.delete_shard();
                self.members_end(ended);
                self.agreement.goes_back(one);
            }
        }
        self.stats.resizes += 1;
        self.starts_again(place, false);
    }

    /// Checks the groups that a shard leads, after its turn.
    pub(super) fn shard_moves_look(&mut self, number: usize) {
        let shard = self.nodes[number].shard.as_ref();
        let Some(replication) = shard.and_then(|shard| shard.replication()) else { return };
        let Some(topology) = replication.topology() else { return };
        let host = |peer: Peer| holder(&self.nodes, topology, peer);
        let (mut failure, mut victim) = (None, None);
        for status in replication.members.statuses() {
            let Some((group, _, at)) = replication.lead(status.ordinal) else { continue };
            let (slot, known, all) = (at.slot.0, &at.configuration, &mut self.shard_moves.watched);
            if all.get(&group).is_some_and(|it| it.slot < slot)
                && let Some(Watched { old, learner, was_healthy, .. }) = all.remove(&group)
                && known.find(old.id).is_none()
                && known.find(learner.id).is_some()
            {
                self.stats.shard_moves += 1;
                if was_healthy == Some(false) {
                    failure =
                        Some(format!("group {group} has removed a voter while another was down"));
                }
            }
            let Some((old, learner)) = neighbours(known) else { continue };
            if !known.is_learner(learner.id) && !known.is_learner(old.id) {
                failure =
                    Some(format!("node {} has two votes in group {group}", place_of(old.peer)));
            }
            let others = known.voters().filter(|it| it.id != old.id).filter_map(|it| host(it.peer));
            let watched = all.entry(group).or_insert_with(|| {
                victim = others.clone().map(|it| it.number).find(|it| *it != number);
                Watched { slot, old, learner, absent: Vec::new(), was_healthy: None }
            });
            if host(learner.peer).is_some_and(|node| lacks_data(node, &learner)) {
                watched.absent = others.map(|it| it.number).collect();
            }
            watched.absent.retain(|it| self.nodes[*it].shard.is_none());
            // A voter that has lost its drive is replaced, not moved.
            let is_lost =
                host(old.peer).is_some_and(|node| node.members().iter().all(|it| it.1 != old.id));
            let was_healthy = watched.was_healthy.unwrap_or(is_lost || watched.absent.is_empty());
            watched.was_healthy = status.changing.then_some(was_healthy);
        }
        if let Some(message) = failure {
            self.fail(FailureKind::Agreement, message);
        }
        let may_kill = (self.shard_moves.kill_at..self.healed_at).contains(&self.now);
        if let Some(node) = victim.filter(|it| may_kill && self.nodes[*it].shard.is_some()) {
            self.trace.say(self.now, || format!("node {node} dies during a move"));
            self.shard_moves.kill_at = self.now + 4 * SECOND;
            self.crash(node, Down::Process);
            let incarnation = self.nodes[node].shell.incarnation;
            self.queue.push(self.now + SECOND / 2, What::Restart { node, incarnation });
        }
    }

    /// Nothing, if the cluster knows all shard counts, and has finished all drains of shards.
    pub(super) fn what_is_not_resized(&self) -> Option<String> {
        let known = self.nodes[0].topology.as_ref().filter(|_| self.options.shard_moves)?;
        let mut nodes = known.nodes.iter().enumerate().filter(|(_, it)| !it.is_gone());
        let draining = nodes.find(|(_, it)| it.resize.keeps.is_some() && !it.resize.is_drained);
        let draining = draining.map(|(place, _)| format!("node {place}'s shards are not drained"));
        draining.or_else(|| self.who_is_unlisted())
    }
}
