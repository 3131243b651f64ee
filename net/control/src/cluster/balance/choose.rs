//! Chooses the next moves within one *column* of shards. Each node numbers its shards from 0. A column consists of the
//! shards, on all nodes, whose numbers are equal modulo the shard count of the node with the fewest shards. Moves are
//! chosen in this order: leader transfers, replicas on draining nodes, replicas that share a zone with another replica
//! of their group, and other replicas for balance.
//!
//! ```text
//!   most ─┐  ┌─ a fifth more than the least, and by more than its largest member?
//!         ▼  ▼       no: good enough
//!   a ██████████     yes: of its members that may stand on t, the one that
//!   b ██████             in bytes    is just large enough, or the largest
//!   t ██                 in units    moves the fewest bytes for what it relieves
//! ```
//!
//! A move for balance must reduce the difference between the loads of its source shard and its target shard, in bytes
//! and capacity units combined. So the sum of the squares of all shards' loads falls with every such move. That sum
//! cannot fall forever, so rebalancing terminates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::Az;
use forebay_core::time::Nanos;

use super::{Balance, FULL_BYTES, LEAD_UNITS, Load, MEMBER_BYTES, ZoneRule, shard_of};
use crate::cluster::placement::MEMBERS_WANTED;

/// The most leader transfers that one balancing pass begins.
const LEADS_AT_ONCE: usize = 8;
/// The divisor that defines a busy leader. A shard's *leader load* is the traffic of all groups that it leads. Once a
/// balancing pass has moved a leader with more than 1/`LEAD_PART` of that load, no further leader leaves the shard in
/// the same pass. The reason is throttling: each shard has a share of a table's provisioned throughput, and the shares
/// take up to a second to adapt to the traffic. A shard that lost most of its traffic at once would keep a share that
/// it cannot use.
const LEAD_PART: u64 = 10;
/// The interval between the balancing passes that move leaders. The interval is long enough for each leader transfer of
/// the previous pass to fail, or to be reported to the system group's leader.
const LEADS_NANOS: u64 = Nanos::PER_SECOND;
/// How long the balancer waits after requesting a group's leader transfer before it requests another one for that
/// group. If the leader's node is draining, the wait is only twice `LEADS_NANOS`.
const LEAD_REST_NANOS: u64 = 60 * Nanos::PER_SECOND;
/// The pause before the balancer examines a column of shards again, after it found nothing to move there. (A *column*
/// is a set of shards with corresponding numbers on all nodes.) A finished snapshot transfer ends the pause early.
const REST_NANOS: u64 = Nanos::PER_SECOND;
/// The most member moves that one balancing pass begins.
pub(super) const MEMBERS_AT_ONCE: usize = 16;
/// How many of the most loaded shards, and how many of the least loaded shards, the balancer considers when it looks
/// for a move.
pub(super) const COMPARED: usize = 4;
/// The most groups that one search for a move examines, which bounds the time of a balancing pass. The search for a
/// leader transfer continues beyond this limit until it has found a suitable group.
pub(super) const EXAMINED_MAX: usize = 128;
/// How long after moving a group off a shard the balancer refuses to move the group back to that shard.
pub(super) const LEFT_NANOS: u64 = 1800 * Nanos::PER_SECOND;
/// The traffic, in capacity units per second, below which a shard counts as idle.
pub(super) const UNITS_MIN: u64 = 1000;
/// The divisor that defines which members have too little traffic to be worth moving. When the balancer evens out
/// traffic, it takes the smaller of two amounts: the capacity units that should leave the shard, and the units of the
/// shard's busiest member. A member with less than 1/`WORTH_PART` of that amount is not moved.
const WORTH_PART: u64 = 16;

/// A move that the balancer has chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Move {
    /// Transfers a group's leadership.
    Lead {
        group: GroupId,
        /// The current leader's shard.
        from: Peer,
        /// The new leader's shard.
        to: Peer,
    },
    /// Moves a member of `group`: adds a new member on the shard `to`, and removes the member on the shard `from` once
    /// the new member has the group's data.
    Member { group: GroupId, from: Peer, to: Peer },
}

/// The inputs of one *balancing pass*, which is one call of `Balance::next`.
pub(crate) struct PassInput<'a> {
    /// Whether a shard is alive.
    pub(crate) is_alive: &'a dyn Fn(Peer) -> bool,
    /// A function that tells whether the balancer may transfer a group's leadership from the first zone to the second.
    /// The answer depends on the zones that the operator has set as preferred for leaders.
    pub(crate) may_lead: &'a dyn Fn(GroupId, Az, Az) -> bool,
    /// Whether members and leaders are rebalanced. True if automatic rebalancing is enabled, no replica is lost, and
    /// the cluster has not changed for a while. Drains proceed even if this is false.
    pub balances: bool,
    /// Whether a member that shares its zone with another member of its group may move to a zone where the group has no
    /// member. Always true if `balances` is true.
    pub(crate) spreads: bool,
}

/// A shard's load, including the moves that the current balancing pass has chosen so far.
#[derive(Clone, Copy, Debug)]
struct ShardView {
    peer: Peer,
    az: Az,
    drains: bool,
    /// Whether the shard is already receiving a snapshot.
    busy: bool,
    free_bytes: u64,
    /// Bytes and capacity units, indexed by [`BYTES`] and [`UNITS`].
    load: [u64; 2],
    lead_units: u64,
    /// Whether the shard must keep its remaining leaders for the rest of this balancing pass, because a leader with
    /// much traffic has just left it: see [`LEAD_PART`].
    keeps_leads: bool,
}

/// A member move: the group, and the indexes of the source shard and the target shard in the list of `ShardView`s.
type Found = (GroupId, usize, usize);

pub(super) const BYTES: usize = 0;
pub(super) const UNITS: usize = 1;

/// Whether `most` exceeds `least` by more than a fifth.
pub(super) fn exceeds(most: u64, least: u64) -> bool {
    most.saturating_mul(5) > least.saturating_mul(6)
}

/// Whether moving the load `weight` from a shard with the load `from` to a shard with the load `to` clearly improves
/// the balance. The difference between the two shards' loads must be at least 1.25 times `weight`. Without that margin,
/// one of several groups with equal loads would move back and forth forever.
fn pays(from: u64, to: u64, weight: u64) -> bool {
    from >= to + weight + weight / 4
}

pub(super) fn weight(load: Load) -> [u64; 2] {
    [load.bytes + MEMBER_BYTES, load.units]
}

/// The improvement in balance if the load `weight` moves between shards with the loads `from` and `to`. The result is
/// half the decrease in the sum of the squared loads, divided by the square of `mean`. It is negative if the balance
/// gets worse.
pub(super) fn gain(from: u64, to: u64, weight: u64, mean: u64) -> f64 {
    let (from, to, weight, mean) = (from as f64, to as f64, weight as f64, mean.max(1) as f64);
    weight * (from - to - weight) / (mean * mean)
}

impl Balance {
    /// Runs one balancing pass, and appends the chosen moves to `moves`. The pass first plans the moves that take
    /// members to shards with another shard number. If it begins no such move, it balances one column of shards (see
    /// the parent module): the column whose examination is the most overdue.
    pub(crate) fn next(&mut self, now: Nanos, input: &PassInput<'_>, moves: &mut Vec<Move>) {
        self.begun.clear();
        self.renumber(
            now,
            &PassInput { balances: input.balances && self.is_spread(), ..*input },
            moves,
        );
        if !self.begun.is_empty() {
            // The shards' loads do not include the moves just chosen, so further moves wait for the next pass.
            return;
        }
        let due = (0..self.columns.len()).filter(|at| now >= self.columns[*at].members_at);
        let Some(column) = due.min_by_key(|at| self.columns[*at].members_at) else { return };
        self.asked.retain(|_, (at, _)| now.since(*at) < LEAD_REST_NANOS);
        self.left.retain(|_, until| now < *until);
        let mut views = self.views(column, input);
        if now >= self.columns[column].leads_at {
            self.columns[column].leads_at = now + LEADS_NANOS;
            for _ in 0..LEADS_AT_ONCE {
                let Some((group, from, to)) = self.next_lead(&mut views, input, now) else {
                    break;
                };
                self.asked.insert(group, (now, true));
                moves.push(Move::Lead { group, from, to });
            }
        }
        while self.begun.len() < MEMBERS_AT_ONCE
            && let Some(found) = self.next_drained(&views)
        {
            moves.push(self.begin(&mut views, found));
        }
        let open_zones = BTreeSet::from_iter(views.iter().filter(|it| !it.drains).map(|it| it.az));
        let spreads = input.spreads && open_zones.len() >= MEMBERS_WANTED;
        let can_spread = spreads && self.next_crowded(&views, |_| true).is_some();
        self.columns[column].is_spread = input.spreads && !can_spread;
        while can_spread
            && self.begun.len() < MEMBERS_AT_ONCE
            && let Some(found) = self.next_crowded(&views, |to| !to.busy)
        {
            moves.push(self.begin(&mut views, found));
        }
        let zones =
            if input.balances && self.is_spread() { self.zones_apart(&views) } else { Vec::new() };
        for zone in zones {
            while self.begun.len() < MEMBERS_AT_ONCE
                && let Some(found) = self.next_balanced(&views, zone)
            {
                self.left.insert((found.0, views[found.1].peer), now + LEFT_NANOS);
                moves.push(self.begin(&mut views, found));
            }
        }
        self.columns[column].members_at =
            if self.begun.is_empty() { now + REST_NANOS } else { now };
    }

    /// Whether no member is waiting to move out of a zone that it shares with another member of its group. Members that
    /// cannot move to another zone are ignored. Moves that only even out load wait until this is true.
    fn is_spread(&self) -> bool {
        self.crowded.is_empty() || self.columns.iter().all(|column| column.is_spread)
    }

    /// Builds the member move that was found, and shifts the group's load from the source shard's view to the target
    /// shard's view.
    fn begin(&mut self, views: &mut [ShardView], (group, from, to): Found) -> Move {
        self.begun.insert(group);
        for (of, weight) in weight(self.load(group)).into_iter().enumerate() {
            views[from].load[of] -= weight;
            views[to].load[of] += weight;
        }
        views[to].busy = true;
        Move::Member { group, from: views[from].peer, to: views[to].peer }
    }

    /// The loads of the live shards in a column (see the parent module), sorted by `Peer`.
    fn views(&self, column: usize, input: &PassInput<'_>) -> Vec<ShardView> {
        let nodes = self.layout.nodes().iter().enumerate().filter(|(_, node)| node.exists);
        let shards = nodes.flat_map(|(place, node)| {
            (column..usize::from(node.size))
                .step_by(self.columns.len())
                .map(move |number| (place, node, number))
        });
        let view = |(place, node, number): (usize, &super::layout::Node, usize)| {
            let peer = shard_of(place, number as u16);
            let shard = self.loads.shard(peer);
            (input.is_alive)(peer).then(|| ShardView {
                peer,
                az: node.az,
                drains: node.drains,
                busy: shard.incoming > 0,
                free_bytes: self.disks.of(peer).free_bytes.unwrap_or(u64::MAX),
                load: [shard.bytes, shard.units],
                lead_units: shard.lead_units,
                keeps_leads: false,
            })
        };
        shards.filter_map(view).collect()
    }

    /// The zones whose shards are balanced separately. With exactly three zones, each group has one member in each
    /// zone, so members never change their zone, and the result lists each zone. With any other number of zones, the
    /// result is a single None, which stands for all zones together.
    fn zones_apart(&self, views: &[ShardView]) -> Vec<Option<Az>> {
        if self.layout.zone_count() != MEMBERS_WANTED {
            return vec![None];
        }
        let mut zones: Vec<Option<Az>> = views.iter().map(|view| Some(view.az)).collect();
        zones.sort_unstable();
        zones.dedup();
        zones
    }

    /// Chooses the next leader transfer, as (group, old leader's shard, new leader's shard). Leaders leave draining
    /// nodes first, and then the shards with the highest leader load.
    fn next_lead(
        &self,
        views: &mut [ShardView],
        input: &PassInput<'_>,
        now: Nanos,
    ) -> Option<(GroupId, Peer, Peer)> {
        let least = views.iter().filter(|view| !view.drains).map(|view| view.lead_units).min()?;
        let leads = |at: &usize| {
            let view = &views[*at];
            !view.keeps_leads && exceeds(view.lead_units, if view.drains { 0 } else { least })
        };
        let mut order: Vec<usize> = (0..views.len()).filter(leads).collect();
        order.sort_unstable_by_key(|at| Reverse((views[*at].drains, views[*at].lead_units)));
        let drained = order.iter().filter(|at| views[**at].drains).count();
        let compared = drained + if input.balances { COMPARED } else { 0 };
        let mut order = order.into_iter().take(compared);
        let (from, (group, to)) =
            order.find_map(|at| Some((at, self.lead_from(views, at, least, input, now)?)))?;
        let units = self.load(group).units + LEAD_UNITS;
        views[from].keeps_leads = !views[from].drains && units > views[from].lead_units / LEAD_PART;
        views[from].lead_units -= units;
        views[to].lead_units += units;
        Some((group, views[from].peer, views[to].peer))
    }

    /// Chooses a group whose leadership should leave the shard with the index `at`. Returns the group, and the index of
    /// the new leader's shard. `least` is the lowest leader load (the traffic of the groups that a shard leads) of any
    /// shard.
    fn lead_from(
        &self,
        views: &[ShardView],
        at: usize,
        least: u64,
        input: &PassInput<'_>,
        now: Nanos,
    ) -> Option<(GroupId, usize)> {
        let from = views[at];
        let mut best: Option<(f64, GroupId, usize)> = None;
        let mut examined = 0;
        for (id, load) in self.loads.members_of(from.peer) {
            let units = load.units + LEAD_UNITS;
            if !from.drains && !pays(from.lead_units, least, units) {
                continue;
            }
            examined += 1;
            if examined > EXAMINED_MAX && best.is_some() {
                break;
            }
            let group = &self.groups[&id];
            // The system group's leadership moves only if its node is being drained. The balancer runs on the system
            // group's leader, so a new leader would have to rebuild the balancer's state.
            let stays = id == GroupId::SYSTEM && !from.drains;
            let rests = |(at, _): &(Nanos, bool)| !from.drains || now.since(*at) < 2 * LEADS_NANOS;
            if stays || group.leader != Some(from.peer) || self.asked.get(&id).is_some_and(rests) {
                continue;
            }
            for place in group.places().iter().filter(|place| Some(**place) != group.incoming) {
                let Ok(to) = views.binary_search_by_key(place, |view| view.peer) else { continue };
                if to == at || views[to].drains || views[to].free_bytes < FULL_BYTES {
                    continue;
                }
                let gain = gain(from.lead_units, views[to].lead_units, units, 1);
                let is_better = best.is_none_or(|(most, ..)| gain > most);
                let is_due = exceeds(from.lead_units, views[to].lead_units)
                    && pays(from.lead_units, views[to].lead_units, units)
                    && (input.may_lead)(id, from.az, views[to].az);
                if is_better && (from.drains || is_due) {
                    best = Some((gain, id, to));
                }
            }
        }
        best.map(|(_, group, to)| (group, to))
    }

    /// Chooses the next member to move off a draining node. The target is the shard with the fewest bytes that may take
    /// the member. None if no member can move now.
    fn next_drained(&self, views: &[ShardView]) -> Option<Found> {
        let drained: Vec<usize> = (0..views.len()).filter(|at| views[*at].drains).collect();
        let is_free = |at: &usize| !views[*at].drains && !views[*at].busy;
        let mut free: Vec<usize> = (0..views.len()).filter(is_free).collect();
        free.sort_unstable_by_key(|at| (views[*at].load[BYTES], views[*at].peer));
        for to in free {
            for &from in &drained {
                let (here, there) = (views[from].peer, &views[to]);
                // With three zones, a member normally stays in its zone. It may leave the zone only if it shares the
                // zone with another member of its group, or if `ZoneRule::Pairs` allows two voters of a group in one
                // zone. Skip a target in another zone if neither case can apply.
                let is_abroad =
                    self.layout.zone_count() == MEMBERS_WANTED && views[from].az != there.az;
                if is_abroad
                    && self.crowded.is_empty()
                    && self.layout.zone_rule() != ZoneRule::Pairs
                {
                    continue;
                }
                let mut members = self.loads.members_of(here);
                let found = members.find(|(id, _)| self.may_move(*id, here, there));
                if let Some((group, _)) = found {
                    return Some((group, from, to));
                }
            }
        }
        None
    }

    /// Chooses the next member to move out of a zone that it shares with another member of its group. The target is the
    /// shard with the fewest bytes among those that may take the member and pass `is_ready`. None if no such member can
    /// move.
    fn next_crowded(&self, views: &[ShardView], is_ready: fn(&ShardView) -> bool) -> Option<Found> {
        let waits = self.crowded.iter().filter(|id| !self.begun.contains(*id));
        let here = waits.filter_map(|id| {
            let group = &self.groups[id];
            let place = self.beside_another(group)?;
            let from = views.binary_search_by_key(&place, |view| view.peer).ok()?;
            Some((*id, from))
        });
        here.take(EXAMINED_MAX).find_map(|(id, from)| {
            let free = |at: &usize| {
                let to = &views[*at];
                !to.drains && is_ready(to) && self.may_move(id, views[from].peer, to)
            };
            let free = (0..views.len()).filter(free);
            Some((id, from, free.min_by_key(|at| (views[*at].load[BYTES], views[*at].peer))?))
        })
    }

    /// Whether the group's member on `from` may move to the shard `to`. The group must be healthy and have no other
    /// move in progress, `to` must have the disk space, and the placement rules must allow the move.
    fn may_move(&self, id: GroupId, from: Peer, to: &ShardView) -> bool {
        let group = &self.groups[&id];
        let has_space = has_space(to.free_bytes, group.load.bytes);
        self.is_settled(id) && has_space && self.fits(id, group, from, to.peer)
    }

    /// The next member to move from an overloaded shard to a lightly loaded one. The balancing pass calls this function
    /// after it has chosen its leader transfers and its moves for drains.
    fn next_balanced(&self, views: &[ShardView], zone: Option<Az>) -> Option<Found> {
        let is_in = |view: &ShardView| !view.drains && zone.is_none_or(|zone| zone == view.az);
        let all: Vec<usize> = (0..views.len()).filter(|at| is_in(&views[*at])).collect();
        let mean = |of: usize| {
            all.iter().map(|at| views[*at].load[of]).sum::<u64>() / (all.len() as u64).max(1)
        };
        let means = [mean(BYTES), mean(UNITS).max(UNITS_MIN)];
        for of in [BYTES, UNITS] {
            let mut order = all.clone();
            order.sort_unstable_by_key(|at| (views[*at].load[of], views[*at].peer));
            // Only shards at or below the mean load are targets. While those are busy receiving snapshots, the move
            // waits instead of going to a fuller shard.
            let takes = |view: &ShardView| {
                !view.busy && view.load[of] <= means[of] && has_space(view.free_bytes, 0)
            };
            let free = order.iter().copied().filter(|at| takes(&views[*at]));
            for to in free.take(COMPARED).collect::<Vec<_>>() {
                for from in order.iter().rev().copied().take(COMPARED) {
                    let least = if of == UNITS { UNITS_MIN } else { 0 };
                    if !exceeds(views[from].load[of], views[to].load[of].max(least)) {
                        break;
                    }
                    let (here, there) = (&views[from], &views[to]);
                    let may_move = |id| self.may_move(id, here.peer, there);
                    let pair = [here, there].map(|view| (view.peer, view.load));
                    if let Some(group) = self.member_for(pair, of, means, may_move) {
                        return Some((group, from, to));
                    }
                }
            }
        }
        None
    }

    /// Chooses the best member to move from the overloaded shard `from` to the shard `to`, and returns its group. `of`
    /// selects the kind of load to even out: [`BYTES`] or [`UNITS`]. None if no member is worth moving.
    pub(super) fn member_for(
        &self,
        [(from, from_load), (to, to_load)]: [(Peer, [u64; 2]); 2],
        of: usize,
        means: [u64; 2],
        may_move: impl Fn(GroupId) -> bool,
    ) -> Option<GroupId> {
        let (most, least) = (from_load[of], to_load[of]);
        let members = || self.loads.members_of(from);
        let largest = members().map(|(_, load)| weight(load)[of]).max()?;
        // No member moves if the difference between the two shards is at most the load of the source's largest member.
        let beyond = most.saturating_sub(largest).checked_sub(least).filter(|more| *more > 0)?;
        let wanted = ((5 * most - 6 * least) / 11).min(beyond.div_ceil(2)).max(1);
        // Do not fill the target shard beyond the mean load. Otherwise a later move would have to take the member off
        // that shard again.
        let wanted = match means[of].checked_sub(least) {
            Some(room) if room > 0 => wanted.min(room),
            _ => wanted,
        };
        let worth = wanted.min(largest).div_ceil(WORTH_PART).max(1);
        let mut best: Option<(u64, GroupId)> = None;
        for (id, load) in members() {
            let weight @ [bytes, units] = weight(load);
            let cost = match of {
                BYTES if bytes < wanted => u64::MAX - bytes,
                BYTES => bytes,
                _ if units < worth => continue,
                _ => (bytes << 20) / units.min(wanted),
            };
            let gain = |of: usize| gain(from_load[of], to_load[of], weight[of], means[of]);
            if best.is_none_or(|(lowest, _)| cost < lowest)
                && pays(most, least, weight[of])
                && gain(BYTES) + gain(UNITS) > 0.0
                && !self.left.contains_key(&(id, to))
                && may_move(id)
            {
                best = Some((cost, id));
            }
        }
        best.map(|(_, id)| id)
    }
}

/// Whether a disk with `free_bytes` of free space can take a replica of the size `bytes`. The free space must be at
/// least twice the replica's size, which a snapshot transfer needs. It must also be at least twice `FULL_BYTES`, so
/// that the transfer does not leave the disk full.
pub(super) fn has_space(free_bytes: u64, bytes: u64) -> bool {
    free_bytes / 2 >= bytes.max(FULL_BYTES)
}
