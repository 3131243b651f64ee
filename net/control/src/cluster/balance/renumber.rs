//! Chooses the moves that take members to shards with another shard number, which is a shard's index within its node.
//! Moves are chosen in this order: groups that have begun to change their number, members of draining shards, groups
//! that are not aligned (see the parent module), and groups on a node's overloaded shards.
//!
//! ```text
//!   A0 B0 C0 ─► A0 B3 C0 ─► A0 B3 C3 ─► A3 B3 C3      one member at a time, the leader last
//! ```
//!
//! A group's target shard number is kept only in memory. If the system group's leader changes during the moves, the
//! next leader finds a misaligned group, and aligns it on the shard number that needs the fewest moves. If one of those
//! moves would go to a dead shard, the group waits instead of choosing another number. Without that wait, one failed
//! drive would make all groups of its shards change their number, which would empty the shards with the same numbers on
//! all other nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use super::choose::{
    BYTES, COMPARED, EXAMINED_MAX, LEFT_NANOS, MEMBERS_AT_ONCE, UNITS, UNITS_MIN, exceeds, gain,
    weight,
};
use super::{Balance, Move, PassInput, node_of, shard_of};

/// The interval between two planning passes for moves between shard numbers. Each pass compares the loads of the shards
/// of one node.
const PLAN_NANOS: u64 = 150 * Nanos::PER_MILLI;
/// The most groups that may be moving to another shard number at a time.
const TARGETS_MAX: usize = 256;

/// The balancer's state for moving whole groups to another shard number, such as from shard 0 to shard 3 on each of the
/// group's nodes.
#[derive(Debug, Default)]
pub(super) struct Renumbering {
    /// The shard number to which each group is moving.
    targets: BTreeMap<GroupId, u16>,
    /// The groups that may not move to another shard number yet, each with the time until which it must wait.
    postponed: BTreeMap<GroupId, Nanos>,
    plan_at: Nanos,
    next_node: usize,
    next_misaligned: GroupId,
}

/// A forecast of the shards' loads, as they will be when all planned moves between shard numbers are done.
struct Outlook<'a> {
    is_alive: &'a dyn Fn(Peer) -> bool,
    means: [u64; 2],
    /// The expected bytes and capacity units of the shards that gain or lose members.
    loads: BTreeMap<Peer, [u64; 2]>,
    /// The shards that a planned move gives a new member. No further move is planned to these shards.
    reserved: BTreeSet<Peer>,
}

impl Balance {
    /// Cancels a group's move to another shard number, and prevents a new attempt before `until`. Called when a shard
    /// has declined to create the group's new member.
    pub(crate) fn postpone(&mut self, id: GroupId, until: Nanos) {
        self.renumbering.targets.remove(&id);
        self.renumbering.postponed.insert(id, until);
    }

    /// Whether the group is healthy, and no member is moving.
    fn is_calm(&self, id: GroupId) -> bool {
        let group = &self.groups[&id];
        group.is_intact && group.incoming.is_none() && !self.begun.contains(&id)
    }

    /// Whether the group is healthy, and no member is moving or about to move.
    pub(super) fn is_settled(&self, id: GroupId) -> bool {
        self.is_calm(id) && !self.renumbering.targets.contains_key(&id)
    }

    fn may_renumber(&self, id: GroupId) -> bool {
        id != GroupId::SYSTEM
            && self.is_settled(id)
            && !self.renumbering.postponed.contains_key(&id)
    }

    /// Plans the next moves that take members to shards with another shard number, and appends them to `moves`.
    pub(super) fn renumber(&mut self, now: Nanos, input: &PassInput<'_>, moves: &mut Vec<Move>) {
        if now < self.renumbering.plan_at {
            return;
        }
        self.renumbering.plan_at = now + PLAN_NANOS;
        self.renumbering.postponed.retain(|_, until| now < *until);
        let (loads, reserved) = Default::default();
        let outlook = &mut Outlook {
            is_alive: input.is_alive,
            means: self.loads.means(&self.layout),
            loads,
            reserved,
        };
        for (id, number) in std::mem::take(&mut self.renumbering.targets) {
            if self.groups.contains_key(&id) && self.can_reach(outlook, id, number) {
                self.aim(outlook, id, number);
            }
        }
        self.evacuate(outlook, moves);
        if input.balances {
            self.align(outlook);
            self.spread(outlook, now);
        }
        for (&group, &number) in &self.renumbering.targets {
            let is_leader = |(from, _): &(Peer, Peer)| self.groups[&group].leader == Some(*from);
            let next = self.steps(group, number).min_by_key(is_leader);
            if let Some((from, to)) =
                next.filter(|it| self.is_calm(group) && !self.loads.is_busy(it.1))
            {
                moves.push(Move::Member { group, from, to });
                self.begun.insert(group);
            }
        }
    }

    /// The member moves, each as (source shard, target shard), that bring all members of the group to the shard number
    /// `number`.
    fn steps(&self, id: GroupId, number: u16) -> impl Iterator<Item = (Peer, Peer)> {
        let places = self.groups[&id].places().iter();
        places
            .map(move |from| (*from, self.layout.fold(node_of(*from), number)))
            .filter(|it| it.0 != it.1)
    }

    fn can_take(&self, outlook: &Outlook<'_>, peer: Peer, id: GroupId) -> bool {
        (outlook.is_alive)(peer) && self.takes_members(peer) && self.has_space_for(peer, id)
    }

    /// Whether the balancer may plan to move the group's members to the shard number `number` on their nodes. That
    /// requires all of the following:
    /// - Fewer than `TARGETS_MAX` groups have such a plan.
    /// - The members' current shards are alive, and are not being drained to reduce their nodes' shard counts.
    /// - At least one member would have to move.
    /// - Each destination shard can take the member, and is not reserved for another planned move.
    fn can_reach(&self, outlook: &Outlook<'_>, id: GroupId, number: u16) -> bool {
        let is_free = |to: Peer| self.can_take(outlook, to, id) && !outlook.reserved.contains(&to);
        let mut places = self.groups[&id].places().iter();
        self.renumbering.targets.len() < TARGETS_MAX
            && places.all(|it| (outlook.is_alive)(*it) && self.layout.is_kept(*it))
            && self.steps(id, number).next().is_some()
            && self.steps(id, number).all(|(_, to)| is_free(to))
    }

    fn expected(&self, outlook: &Outlook<'_>, peer: Peer) -> [u64; 2] {
        let present = || [self.loads.shard(peer).bytes, self.loads.shard(peer).units];
        outlook.loads.get(&peer).copied().unwrap_or_else(present)
    }

    fn expect(&self, outlook: &mut Outlook<'_>, id: GroupId, (from, to): (Peer, Peer)) {
        let weight = weight(self.load(id));
        let [less, more] = [from, to].map(|peer| self.expected(outlook, peer));
        outlook.loads.insert(from, [BYTES, UNITS].map(|of| less[of] - weight[of]));
        outlook.loads.insert(to, [BYTES, UNITS].map(|of| more[of] + weight[of]));
        outlook.reserved.insert(to);
    }

    fn aim(&mut self, outlook: &mut Outlook<'_>, id: GroupId, number: u16) {
        self.steps(id, number).for_each(|step| self.expect(outlook, id, step));
        self.renumbering.targets.insert(id, number);
    }

    /// The gain in balance, summed over the group's nodes, if the group moved to this shard number.
    fn gain_of(&self, outlook: &Outlook<'_>, id: GroupId, number: u16) -> f64 {
        let weight = weight(self.load(id));
        let gains = self.steps(id, number).flat_map(|(from, to)| {
            let [from, to] = [from, to].map(|peer| self.expected(outlook, peer));
            [BYTES, UNITS].map(|of| gain(from[of], to[of], weight[of], outlook.means[of]))
        });
        gains.sum()
    }

    /// Chooses a move for one member of each draining shard. If a whole node is draining, this function skips each
    /// member that can move to another node within its column of shards (see the parent module). The `choose` module
    /// moves the skipped members.
    fn evacuate(&mut self, outlook: &mut Outlook<'_>, moves: &mut Vec<Move>) {
        for place in 0..self.layout.nodes().len() {
            let node = &self.layout.nodes()[place];
            let first = if node.drains { 0 } else { node.size };
            for from in (first..self.loads.of_node(place).len() as u16)
                .map(|number| shard_of(place, number))
            {
                let movable = self.loads.members_of(from).filter(|(id, _)| self.may_renumber(*id));
                let found = movable
                    .take(COMPARED)
                    .find_map(|(id, _)| Some((id, self.refuge(outlook, id, from)?)));
                let is_free = |to: Peer| !self.loads.is_busy(to) && !outlook.reserved.contains(&to);
                if let Some((group, to)) = found.filter(|(_, to)| is_free(*to)) {
                    self.expect(outlook, group, (from, to));
                    self.begun.insert(group);
                    moves.push(Move::Member { group, from, to });
                }
            }
        }
    }

    /// Chooses the shard to which [`Balance::evacuate`] moves the group's member on the draining shard `from`. None if
    /// no shard can take the member, or if the `choose` module will move it.
    fn refuge(&self, outlook: &Outlook<'_>, id: GroupId, from: Peer) -> Option<Peer> {
        let group = &self.groups[&id];
        let beside = Vec::from_iter(group.places().iter().copied().filter(|it| *it != from));
        let can_take = |peer: Peer| self.can_take(outlook, peer, id);
        let best = |place: usize| self.best_shard(place, &beside, outlook.means, can_take);
        if !self.layout.drains(node_of(from)) {
            return best(node_of(from));
        }
        let nodes = (0..self.layout.nodes().len())
            .filter(|place| self.layout.fits_node(group.places(), from, *place));
        let is_in_column = |to| {
            self.layout.are_in_one_column(from, to)
                && can_take(to)
                && self.fits(id, group, from, to)
        };
        if self.layout.is_kept(from)
            && nodes.clone().flat_map(|it| self.layout.kept_shards(it)).any(is_in_column)
        {
            return None;
        }
        let rank = |to: &Peer| {
            (self.layout.misfits(*to, &beside), self.loads.pressure(*to, outlook.means))
        };
        nodes.filter_map(best).filter(|to| self.may_fill(id, from, *to)).min_by_key(rank)
    }

    /// Chooses a target shard number for some of the groups whose members are not aligned (see the parent module). The
    /// target is always a shard number that one of the group's members already has.
    fn align(&mut self, outlook: &mut Outlook<'_>) {
        let mut rest = self.misaligned.range(self.renumbering.next_misaligned..).copied();
        let some = Vec::from_iter(rest.by_ref().take(EXAMINED_MAX));
        self.renumbering.next_misaligned = rest.next().unwrap_or_default();
        for id in some {
            let rank = |number| {
                (Reverse(self.steps(id, number).count()), self.gain_of(outlook, id, number))
            };
            let numbers = self.groups[&id].places().iter().map(|place| place.shard().0);
            let best = numbers.reduce(|best, it| if rank(it) > rank(best) { it } else { best });
            if let Some(number) = best
                && self.may_renumber(id)
                && self.can_reach(outlook, id, number)
            {
                self.aim(outlook, id, number);
            }
        }
    }

    /// Picks the next node in round-robin order, and assigns new shard numbers to groups on that node's overloaded
    /// shards.
    fn spread(&mut self, outlook: &mut Outlook<'_>, now: Nanos) {
        let count = self.layout.nodes().len();
        let mut in_turn = (0..count).map(|step| (self.renumbering.next_node + step) % count);
        let Some(place) = in_turn.find(|place| self.layout.nodes()[*place].size > 1) else {
            return;
        };
        self.renumbering.next_node = place + 1;
        for _ in 0..MEMBERS_AT_ONCE {
            let next = |of: usize| self.next_spread(outlook, place, of);
            let Some((id, number)) = next(BYTES).or_else(|| next(UNITS)) else { return };
            let left = Vec::from_iter(self.steps(id, number).map(|(from, _)| (id, from)));
            self.left.extend(left.into_iter().map(|key| (key, now + LEFT_NANOS)));
            self.aim(outlook, id, number);
        }
    }

    fn next_spread(
        &self,
        outlook: &Outlook<'_>,
        place: usize,
        of: usize,
    ) -> Option<(GroupId, u16)> {
        let live = self.layout.kept_shards(place).filter(|it| (outlook.is_alive)(*it));
        let mut shards = Vec::from_iter(live.map(|peer| (peer, self.expected(outlook, peer))));
        shards.sort_unstable_by_key(|(peer, load)| (load[of], *peer));
        let mean =
            |of: usize| shards.iter().map(|it| it.1[of]).sum::<u64>() / shards.len().max(1) as u64;
        let means = [mean(BYTES), mean(UNITS).max(UNITS_MIN)];
        let is_free = |(peer, load): &&(Peer, [u64; 2])| {
            load[of] <= means[of] && self.takes_members(*peer) && !outlook.reserved.contains(peer)
        };
        // Skip a shard whose excess load comes from a single large or busy member. Moving that member would only
        // overload another shard.
        let can_give = |(peer, load): &&(Peer, [u64; 2])| {
            let rest = |(_, member)| load[of].saturating_sub(weight(member)[of]);
            self.loads.members_of(*peer).map(rest).all(|rest| rest > shards[0].1[of])
        };
        let least = if of == UNITS { UNITS_MIN } else { 0 };
        let has_more = |from: &(Peer, [u64; 2]), to: &(Peer, [u64; 2])| {
            exceeds(from.1[of], to.1[of].max(least))
        };
        let fullest = shards.iter().rev().take_while(|it| has_more(it, &shards[0]));
        fullest.filter(can_give).take(COMPARED).find_map(|from| {
            let emptiest = shards.iter().filter(is_free).take(COMPARED);
            emptiest.take_while(|to| has_more(from, to)).find_map(|to| {
                let number = to.0.shard().0;
                let may_move = |id| {
                    self.may_renumber(id)
                        && self.can_reach(outlook, id, number)
                        && self.gain_of(outlook, id, number) > 0.0
                };
                Some((self.member_for([*from, *to], of, means, may_move)?, number))
            })
        })
    }
}
