//! Executes the moves of healthy replicas that [`balance`](crate::cluster::balance) chooses.
//!
//! ```text
//!     {A B C}  a move  ─► Create d ─► Learn d ─► {A B C} d ─► Promote d ─► {A B C D} ─► Remove A ─► {B C D}
//!                                                                           └ HandOver, if A leads
//! ```
//!
//! Capitals are voters, and `d` is the new member before it votes. `Learn` adds `d` as a *learner*, which is a member
//! without a vote. `Promote` gives the learner the data, and then a vote. `HandOver` transfers leadership.
//!
//! Placement stores no plan for a move. It derives the next step from the last report of the group's leader: a learner
//! gets the data and then a vote, and the surplus member is removed. So a move survives a change of the system group's
//! leader, and a restart of any node that takes part. The exception is a new member that was created but not added to
//! its group yet. That member is forgotten when the system group's leader steps down, and the member's shard then drops
//! it.
//!
//! In a move between two shards of one node, the group's leader responds to `Promote` by removing the old voter first,
//! so that the node never has two votes.
//!
//! No move starts or continues while a member of the group is unreachable. Four voters with one unreachable would need
//! all three others for a quorum, which is worse than waiting.

use std::collections::BTreeMap;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupLoad, GroupReport, MemberStep};
use forebay_core::paxos::{Member, MemberId, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{Group, GroupTable, MEMBERS_WANTED, Next, Placement, RETRY_NANOS, Spare};
use crate::cluster::balance::{Balance, Disk, Load, Move, PassInput, Seat, ZoneRule};
use crate::cluster::nodes::topology::node_of;

/// How long nodes and links must be stable before members and leaders are rebalanced.
const CALM_NANOS: u64 = 10 * Nanos::PER_SECOND;
/// How long a new leader of the system group waits before it rebalances. By then the groups have reported their loads.
const FIRST_NANOS: u64 = 30 * Nanos::PER_SECOND;

/// A member move in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnderWay {
    /// The shard that the member leaves. None if this leader of the system group did not plan the move, and only
    /// learned of it from a report.
    pub from: Option<Peer>,
    /// The shard that receives the new member.
    pub to: Peer,
    /// When the move began, or when this leader learned of it.
    pub since: Nanos,
}

/// Counts the moves that have completed since this shard became the system group's leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moved {
    pub members: u64,
    pub bytes: u64,
    /// The completed leader transfers that rebalancing had requested.
    pub leads: u64,
}

/// The state of replica moves.
#[derive(Debug, Default)]
pub struct Moving {
    /// False on a standalone node.
    pub(super) is_possible: bool,
    /// Whether automatic rebalancing is enabled.
    balances: bool,
    /// The factor by which simulations shorten the delays before rebalancing.
    haste: u64,
    /// The time of placement's first step. `now` is the time of its latest step.
    began_at: Option<Nanos>,
    now: Nanos,
    /// When a node or a link last failed or recovered, or the node list changed. None means that the change is more
    /// recent than the latest step, and the next step fills in the time.
    pub(super) changed_at: Option<Nanos>,
    under_way: BTreeMap<GroupId, UnderWay>,
    moved: Moved,
}

impl Moving {
    /// Lets members move between nodes, and sets whether they are rebalanced automatically.
    pub(crate) fn enable(&mut self, balances: bool) {
        (self.is_possible, self.balances) = (true, balances);
    }

    /// The member moves in progress.
    pub fn under_way(&self) -> impl Iterator<Item = (GroupId, UnderWay)> {
        self.under_way.iter().map(|(id, under_way)| (*id, *under_way))
    }

    /// Divides the delays before rebalancing by `factor`, for simulations.
    pub fn hasten(&mut self, factor: u64) {
        self.haste = factor;
    }

    /// The factor by which the delays before rebalancing are divided, as set by [`Moving::hasten`].
    pub(super) fn haste(&self) -> u64 {
        self.haste.max(1)
    }

    /// The counts of the moves that have completed since this shard became the system group's leader.
    pub fn moved(&self) -> Moved {
        self.moved
    }

    /// Updates the group's move in progress from its newest report.
    pub(super) fn note_report(&mut self, id: GroupId, groups: &mut GroupTable, balance: &Balance) {
        let Some(group) = groups.get_mut(&id) else { return };
        let Some((_, report)) = &group.report else { return };
        let configuration = &report.at.configuration;
        let members = configuration.members();
        let newest = members.iter().max_by_key(|member| member.number);
        let is_moving = members.len() > MEMBERS_WANTED;
        // A voter without the data is part of a repair, not of a move: it replaces a lost member, or votes in place of
        // one in maintenance.
        let is_healing = configuration.voters().any(|member| member.role == MemberRole::Log);
        if let Some(newest) = newest.filter(|_| is_moving && !is_healing) {
            let (from, to, since) = (group.leaves, newest.peer, self.now);
            self.under_way.entry(id).or_insert(UnderWay { from, to, since });
        } else if group.spare.is_none() {
            group.leaves = None;
            let moved = self.under_way.remove(&id);
            if moved.is_some_and(|moved| members.iter().any(|member| member.peer == moved.to)) {
                self.moved.members += 1;
                self.moved.bytes += balance.load(id).bytes;
            }
        }
    }

    /// Forgets the move of a group that no longer exists.
    pub(super) fn forget(&mut self, id: GroupId) {
        self.under_way.remove(&id);
    }
}

/// Whether the group's leader reaches all members, and no member's shard has reported that it lacks its member.
fn is_healthy(report: &GroupReport) -> bool {
    let mut places = 0..report.at.configuration.members().len();
    places.all(|place| !report.marks.is_unreached(place) && !report.marks.is_lost(place))
}

impl Placement {
    /// Whether the node with the index `place` can give up its shards whose numbers are `number` or higher. There are
    /// three conditions. First, those shards hold no member. Second, it is known for every group whether it has a
    /// member on the node. That is unknown while a group's membership is unreported or changing. Third, every group has
    /// three members with the data, on working shards. Groups that are being deleted are exempt from the last two
    /// conditions.
    pub fn is_drained(
        &self,
        place: usize,
        number: u16,
        is_being_deleted: impl Fn(GroupId) -> bool,
    ) -> bool {
        self.groups.members_from(place, number) == 0
            // **Rule (trimming).** A removed replica's files must stay until three members of its group have the data
            // again. The shards that are being given up may still hold such files, so wait until no group lacks a
            // replica.
            && self.groups.rebuilding(&self.health).all(&is_being_deleted)
            && self.groups.held_by(place).all(|(id, is_known)| is_known || is_being_deleted(id))
    }

    /// Returns how many members the node with the index `place` has on its shards whose numbers are `number` or higher,
    /// and the size of their data in bytes.
    pub fn left_on(&self, place: usize, number: u16) -> (u64, u64) {
        let members = self.groups.members_from(place, number);
        let (_, stay) = self.balance.loads.held_by(place, number);
        let is_here = |from: Peer| node_of(from) == place && from.shard().0 >= number;
        let leaves = |moved: &&UnderWay| moved.from.is_some_and(is_here);
        let under_way = self.moving.under_way.iter().filter(|(_, moved)| leaves(moved));
        let leave: u64 = under_way.map(|(id, _)| self.balance.load(*id).bytes).sum();
        (members.into(), stay + leave)
    }

    /// Whether the group's rebuild cannot proceed now: the group has no leader or no quorum, or no shard can take the
    /// new replica. The result can also be true briefly during an election or a repair, so a single true result does
    /// not show that the rebuild is stuck.
    #[must_use]
    pub fn is_rebuild_blocked(&self, id: GroupId) -> bool {
        let Some(Group { report: Some((_, report)), spare, .. }) = self.groups.get(&id) else {
            return true;
        };
        let configuration = &report.at.configuration;
        let is_alive = |it: &Member| self.health.is_working(it.peer);
        let alive = Vec::from_iter(configuration.voters().copied().filter(is_alive));
        let has_destination = spare.is_some()
            || self.awaits_sizes(id)
            || alive.iter().any(|it| it.role == MemberRole::Log)
            || self.choose(id, None, &alive).is_some();
        !configuration.has_quorum(is_alive)
            || !has_destination
            || self.zones.short_of_space.contains(&id)
    }

    /// Records a shard's report of its drive's free space, and of the data size and traffic of some groups. The
    /// balancer chooses its moves from these reports.
    pub fn weigh(
        &mut self,
        from: Peer,
        (drive, free_bytes, drive_bytes): (u16, Option<u64>, Option<u64>),
        loads: &[GroupLoad],
    ) {
        self.balance.disks.set(from, Disk { drive, free_bytes, drive_bytes });
        for GroupLoad { group, bytes, units } in loads {
            self.balance.weigh(*group, Load { bytes: *bytes, units: *units });
        }
    }

    /// Tells the balancer which shards will hold the group's members once its moves are done.
    pub(super) fn settle(&mut self, id: GroupId) {
        let Some(group) = self.groups.get(&id) else { return };
        let Some((leader, report)) = &group.report else {
            self.balance.hold(id, &group.peers, None, None, false);
            return;
        };
        let configuration = &report.at.configuration;
        let members = configuration.members();
        let seat = |member: &Member| Seat { peer: member.peer, number: member.number.0 };
        let mut seats: Vec<Seat> = members.iter().map(seat).collect();
        let mut logs = members.iter().filter(|member| member.role == MemberRole::Log);
        // Find the member that will receive the data, so that the balancer reserves disk space for it. Two members can
        // have the role `Log`, which means that they do not count as having the data. One is an absent member, which is
        // listed first. The other is the log replica that votes in its place. Choose the voting log replica if it
        // shares its zone with another voter, or replaces a member whose disk is full or hangs. In those cases its
        // rebuild may fill the disk only up to `FILL_PERCENT_MAX`. Otherwise choose the first member with that role.
        let reserves = |it: &&Member| {
            let near = configuration.voters().filter(|other| other.az == it.az);
            let shares_zone = self.balance.layout.zone_rule() != ZoneRule::Any && near.count() > 1;
            !configuration.is_learner(it.id) && (shares_zone || self.replaces_stalled(id, None))
        };
        let copies = logs.clone().find(reserves).or_else(|| logs.next());
        let mut incoming = copies.map(|member| member.peer);
        if let Some(spare) = group.spare.filter(|spare| seats.iter().all(|s| s.peer != spare.peer))
        {
            seats.push(Seat { peer: spare.peer, number: u32::MAX });
            incoming = incoming.or(Some(spare.peer));
        }
        let is_intact =
            members.len() == MEMBERS_WANTED && is_healthy(report) && !report.marks.is_changing();
        let marks = &report.marks;
        let mut places = members.iter().enumerate();
        let lost = places.find(|(at, _)| marks.is_unreached(*at) || marks.is_lost(*at));
        let planned = lost.map(|(_, member)| member.peer).or(group.leaves);
        while seats.len() > MEMBERS_WANTED {
            let is_planned = |seat: &Seat| Some(seat.peer) == planned;
            let leaver = match seats.iter().any(is_planned) {
                true => planned,
                false => self.balance.leaver(id, &seats),
            };
            seats.retain(|seat| Some(seat.peer) != leaver);
        }
        let places: Vec<Peer> = seats.iter().map(|seat| seat.peer).collect();
        let has_moved = self.balance.hold(id, &places, incoming, Some(*leader), is_intact);
        self.moving.moved.leads += u64::from(has_moved);
        let is_learner = |it: &Member| configuration.is_learner(it.id);
        let has_stand_in =
            copies.is_some_and(|it| !is_learner(it)) && members.iter().any(is_learner);
        self.balance.set_stand_in(id, has_stand_in);
    }

    /// Asks the balancer for the next moves of members and leaders, and starts them.
    pub(super) fn move_next(
        &mut self,
        now: Nanos,
        random: &mut impl FnMut() -> u64,
        orders: &mut Vec<(Peer, MemberStep)>,
    ) {
        let began_at = *self.moving.began_at.get_or_insert(now);
        self.moving.now = now;
        if !self.moving.is_possible {
            return;
        }
        let changed_at = *self.moving.changed_at.get_or_insert(now);
        let since = |at: Nanos| now.since(at) * self.moving.haste();
        let is_calm = since(changed_at) >= CALM_NANOS && since(began_at) >= FIRST_NANOS;
        let responsive = &self.health.responsive;
        let is_settled = is_calm && self.groups.lacking().is_empty();
        let balances = is_settled && self.moving.balances;
        // A group with two voters in one zone is spread again even if automatic rebalancing is off.
        let spreads = is_settled;
        let (groups, leading_zones) = (&self.groups, &self.leading_zones);
        let may_lead = &|id, from, to| {
            leading_zones.may_balance(groups.get(&id).and_then(|it| it.table), from, to)
        };
        let input =
            PassInput { is_alive: &|peer| responsive.contains(&peer), may_lead, balances, spreads };
        let mut moves = Vec::new();
        self.balance.next(now, &input, &mut moves);
        for next in moves {
            match next {
                Move::Lead { group: id, from, to } => {
                    let report = self.groups.get(&id).and_then(|group| group.report.as_ref());
                    let slot = report.map(|(_, report)| report.at.slot);
                    let order = |slot| MemberStep::HandOver { group: id, slot, to };
                    orders.extend(slot.map(|slot| (from, order(slot))));
                }
                Move::Member { group: id, from, to } => {
                    let is_occupied = self.is_occupied(id, to);
                    let az = self.health.nodes[node_of(to)].az;
                    let Some(group) = self.groups.get_mut(&id).filter(|_| !is_occupied) else {
                        continue;
                    };
                    group.leaves = Some(from);
                    let member = MemberId(random() | 1);
                    let spare = Spare { member, peer: to, az, created: false, moves: true };
                    self.set_spare(id, Some(spare));
                    let under_way = UnderWay { from: Some(from), to, since: now };
                    self.moving.under_way.insert(id, under_way);
                    self.agenda.add(id);
                }
            }
        }
    }

    /// The next action for a group that lacks no voter. It gives the data to a voter that has only the log, or else
    /// takes the next step of a replica move, if one is planned or in progress.
    pub(super) fn next_of_complete(&mut self, id: GroupId, voters: &[Member]) -> Next {
        let group = &self.groups[&id];
        let (leader, report) = group.report.expect("only a reported group gets orders");
        let (slot, configuration) = (report.at.slot, &report.at.configuration);
        let is_responsive = |member: &&Member| self.health.responsive.contains(&member.peer);
        let log =
            voters.iter().find(|member| member.role == MemberRole::Log && is_responsive(member));
        if let Some(log) = log {
            self.set_spare(id, None);
            return Next::Promote(log.id, log.peer);
        }
        let learner = configuration.members().iter().find(|m| configuration.is_learner(m.id));
        if let Some(learner) = learner {
            self.set_spare(id, None);
            if !self.balance.takes_members(learner.peer)
                || self.balance.layout.would_be_third_in_zone(configuration, learner)
            {
                let order = MemberStep::Remove { group: id, slot, member: learner.id };
                return Next::Order(leader, order, RETRY_NANOS);
            }
            if planted::has(Bug::RemoveNeeded) {
                return self.next_leaver(id, voters);
            }
            let goes_on = is_healthy(&report) && self.health.responsive.contains(&learner.peer);
            return if goes_on { Next::Promote(learner.id, learner.peer) } else { Next::Nothing };
        }
        if voters.len() > MEMBERS_WANTED {
            self.set_spare(id, None);
            return self.next_leaver(id, voters);
        }
        let spare = group.spare.filter(|spare| {
            let mut staying = voters.iter().filter(|member| Some(member.peer) != group.leaves);
            let is_there = staying.any(|member| node_of(member.peer) == node_of(spare.peer));
            let goes = !self.balance.takes_members(spare.peer);
            let is_free = self.health.responsive.contains(&spare.peer) && !is_there && !goes;
            spare.moves && is_free && is_healthy(&report)
        });
        self.set_spare(id, spare);
        let Some(Spare { member, peer, az, created, .. }) = spare else {
            self.moving.under_way.remove(&id);
            return Next::Nothing;
        };
        if created {
            let order = MemberStep::Learn { group: id, slot, member, peer, az };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        let order = MemberStep::Create { group: id, member, payload: Vec::new() };
        Next::Order(peer, order, RETRY_NANOS)
    }

    /// The next action for a group that has one voter too many, when all voters have the data. It removes the surplus
    /// voter, or first transfers the leadership if that voter leads.
    fn next_leaver(&mut self, id: GroupId, voters: &[Member]) -> Next {
        let group = &self.groups[&id];
        let (leader, report) = group.report.expect("only a reported group gets orders");
        let seat = |member: &Member| Seat { peer: member.peer, number: member.number.0 };
        let seats: Vec<Seat> = voters.iter().map(seat).collect();
        let planned = group.leaves.filter(|peer| seats.iter().any(|seat| seat.peer == *peer));
        let leaver = planned.or_else(|| self.balance.leaver(id, &seats));
        let leaver = voters.iter().find(|member| Some(member.peer) == leaver);
        let Some(leaver) = leaver.filter(|_| is_healthy(&report)) else { return Next::Nothing };
        let slot = report.at.slot;
        if leaver.peer != leader {
            let order = MemberStep::Remove { group: id, slot, member: leaver.id };
            return Next::Order(leader, order, RETRY_NANOS);
        }
        let leads = |member: &&Member| {
            let leads = self.groups.led_by(member.peer);
            let rank = self.leader_rank(id, member.peer);
            (self.balance.layout.drains(node_of(member.peer)), rank, leads, member.peer)
        };
        let heirs = voters.iter().filter(|member| member.peer != leader);
        let heir = heirs.min_by_key(leads).expect("the group has four voters");
        // Remember that the current leader is the member to remove. Otherwise the member to remove would be chosen
        // again after the leader transfer. Other groups' moves change the shards' loads meanwhile, so that choice could
        // fall on the new leader, and need another transfer.
        self.groups.get_mut(&id).expect("it was read above").leaves = Some(leader);
        let order = MemberStep::HandOver { group: id, slot, to: heir.peer };
        Next::Order(leader, order, RETRY_NANOS)
    }
}
