//! Partition splits, with faults at each of their steps.
//!
//! ```text
//!   ordered ─► proposed ─► chosen ─► applied by the leader ─► the child is led ─► both halves are durable
//!      └──────────┴──────────┴─────────────┴─────────────────────────┴────────────────────┘
//!                    an ambush waits for one of these moments: a node dies, stops, hands over …
//! ```
//!
//! An operator requests a split at a random key, or just before a hot key. The request is repeated until the leader
//! has done it, and once more long afterwards. Keys then change their group, and nothing else may change for
//! clients, so all checks continue. In addition, two members never serve one key at the same time, and at the end
//! the partitions cover each key exactly once.
//!
//! An *ambush* is a fault that waits for one of these steps. Like a scenario, it is undone when it ends.

use forebay_core::ids::GroupId;
use forebay_core::item::ItemRef;
use forebay_core::key::partition_hash;
use forebay_core::routing::{KeyRange, Separator};
use forebay_core::table::TableDescription;
use forebay_storage::sim_disk::SimRandom;
use forebay_storage::store::{GroupOrdinal, Store};

use super::disk::Strike;
use super::items::register_name;
use super::membership::leads_system;
use super::node::{Down, Node};
use super::plan::{Fault, HEALED_BEFORE_END_NANOS, NANOS_MIN, Plan, Planned};
use super::queue::What;
use super::scenarios::Harm;
use super::workload::{REGISTERS, Workload};
use super::world::World;
use super::{FailureKind, between, indexes, mixed};

const MICRO: u64 = 1_000;
const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// Names the random stream of these plans.
const PART: u64 = 0x73_706c_6974;
/// An order stands for so long.
const ORDER_NANOS: (u64, u64) = (3 * SECOND, 14 * SECOND);
/// Before the operator says it again, where it was refused, and where it was not.
const AGAIN_NANOS: (u64, u64) = (30 * MILLI, 1_500 * MILLI);

/// How far a split is, a move, or a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Moment {
    /// An operator wants it.
    Ordered,
    /// The leader has proposed it.
    Proposed,
    /// A member has applied it.
    Chosen,
    /// The leader that proposed it has.
    Applied,
    /// Somebody leads the upper half.
    Led,
    /// That leader has a checkpoint with both halves.
    Durable,
    /// A member was made for a group that does not list it yet.
    Created,
    /// A group has a learner.
    Learning,
    /// A group has four storage replicas.
    Promoted,
    /// A member has heard that it is one no more.
    Removed,
    /// A member has received a part of its copy.
    Copied,
    /// It has all of it, and is about to count as a storage replica.
    Verifying,
}

const MOMENTS: [Moment; 6] = [
    Moment::Ordered,
    Moment::Proposed,
    Moment::Chosen,
    Moment::Applied,
    Moment::Led,
    Moment::Durable,
];

/// What an ambush does to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deed {
    /// Its process is killed.
    Kill,
    /// It loses power.
    PowerCut,
    /// All nodes do.
    Blackout,
    /// It loses power inside its next checkpoint.
    Tear,
    /// It handles nothing.
    Pause,
    /// No other node hears it, nor it them.
    Sever,
    /// All leaders hand over.
    HandOver,
    /// Its log stands still.
    StopLog,
    /// Its pages stand still.
    StopPages,
    /// Its pages file cannot grow.
    Fill,
    /// All nodes of its zone lose power.
    LoseZone,
}

pub(super) const DEEDS: [Deed; 10] = [
    Deed::Kill,
    Deed::PowerCut,
    Deed::Blackout,
    Deed::Tear,
    Deed::Pause,
    Deed::Sever,
    Deed::HandOver,
    Deed::StopLog,
    Deed::StopPages,
    Deed::Fill,
];

/// Whether members of children are replaced like others, so that a run may have splits and lose members.
pub(super) const CHILDREN_HEAL: bool = true;

/// Faults that cost a group a member for good.
fn costs_members(planned: &Planned) -> bool {
    matches!(
        planned.fault,
        Fault::DeleteData { .. }
            | Fault::LoseLogEnd { .. }
            | Fault::PutBack { .. }
            | Fault::Forge { .. }
            | Fault::FlipBit { .. }
            | Fault::LoseWrite { .. }
            | Fault::MisdirectWrite { .. }
            | Fault::BadSectors { .. }
    )
}

/// Splits of a run, and what waits for their moments. Drawn apart: other faults are what they are without.
pub(super) fn add_splits(faults: &mut Vec<Planned>, seed: u64, from: u64, end: u64) {
    let mut random = SimRandom::new(mixed(seed, PART));
    if !CHILDREN_HEAL && faults.iter().any(costs_members) {
        return;
    }
    for _ in 0..between(&mut random, 1, 3) {
        let at = between(&mut random, from, end - SECOND);
        let nanos = between(&mut random, ORDER_NANOS.0, ORDER_NANOS.1).min(end - at);
        let ambushes = random.below(3);
        add_split(&mut random, (at, nanos), ambushes, faults);
    }
}

fn add_split(
    random: &mut SimRandom,
    (at, nanos): (u64, u64),
    ambushes: usize,
    faults: &mut Vec<Planned>,
) {
    // Before the order, where they are of the same moment.
    for _ in 0..ambushes {
        let moment = MOMENTS[random.below(MOMENTS.len())];
        let deed = DEEDS[random.below(DEEDS.len())];
        let fault = Fault::Ambush { moment, deed, roll: random.bits() };
        faults.push(Planned { at, nanos, fault });
    }
    let fault = Fault::Split { place: random.bits() };
    faults.push(Planned { at, nanos, fault });
}

impl Plan {
    /// One split after the other, each with ambushes, and nothing else.
    #[must_use]
    pub fn draw_splits(seed: u64, nanos: u64) -> Plan {
        assert!(nanos >= NANOS_MIN);
        let mut random = SimRandom::new(mixed(seed, PART + 1));
        let (mut at, end) = (3 * SECOND, nanos - HEALED_BEFORE_END_NANOS);
        let mut faults = Vec::new();
        while at + SECOND < end {
            let nanos = between(&mut random, SECOND, 6 * SECOND).min(end - at);
            let ambushes = 1 + random.below(2);
            add_split(&mut random, (at, nanos), ambushes, &mut faults);
            at += between(&mut random, SECOND, 5 * SECOND);
        }
        Plan { faults }
    }
}

/// Splits that nobody disturbs on purpose, beside a calm run's faults.
pub(super) fn add_calm_splits(faults: &mut Vec<Planned>, seed: u64, from: u64, end: u64) {
    let mut splits = Vec::new();
    add_splits(&mut splits, seed, from, end);
    faults.extend(splits.into_iter().filter(|one| matches!(one.fault, Fault::Split { .. })));
    faults.sort_by_key(|planned| planned.at);
}

/// An operator's order.
#[derive(Debug)]
struct Order {
    fault: usize,
    cut: Separator,
    until: u64,
    begun: Option<Begun>,
    /// What the leader answered last.
    answer: String,
}

/// A split on its way.
#[derive(Clone, Copy, Debug)]
struct Begun {
    parent: GroupId,
    leader: usize,
    reached: Moment,
}

/// It waits for a moment, or has come.
#[derive(Debug)]
struct Ambush {
    fault: usize,
    moment: Moment,
    deed: Deed,
    /// It is over by then.
    until: u64,
    random: SimRandom,
    /// The moment has come.
    sprung: bool,
    /// The node that it is done to, once it is.
    victim: Option<usize>,
    harm: Harm,
}

/// What a run's operators and ambushes are at.
#[derive(Debug, Default)]
pub(super) struct Divisions {
    orders: Vec<Order>,
    ambushes: Vec<Ambush>,
}

impl Divisions {
    /// Whether a node's turns are to be looked at.
    pub(super) fn is_watching(&self) -> bool {
        self.orders.iter().any(|order| order.begun.is_some())
    }
}

/// The keys of a table's partition, as the state of a member says, or what its group was founded with.
fn range_of(table: &TableDescription, store: &Store, group: GroupOrdinal) -> Option<KeyRange> {
    let id = store.groups.id(group);
    let founded = table.partitions.iter().find(|partition| partition.group == id);
    if let Some(lineage) = store.groups.lineage(group) {
        // A child describes its table as its parent did.
        let is_ours = || {
            let (_, known) = store.groups.list().find(|(other, _)| *other == group)?;
            let known = TableDescription::from_item(ItemRef::validate(known.payload).ok()?).ok()?;
            (known.id == table.id).then_some(())
        };
        founded.map(|_| ()).or_else(is_ours)?;
        return Some(lineage.range().clone());
    }
    founded.map(|founded| KeyRange::of_hashes(founded.hash_first, founded.hash_last))
}

/// A member that leads, under its lease, and what it serves.
struct Server<'a> {
    node: &'a Node,
    ordinal: GroupOrdinal,
    group: GroupId,
    range: KeyRange,
}

impl Server<'_> {
    fn serves(&self, key: &Separator) -> bool {
        let replication = self.node.shard.as_ref().and_then(|shard| shard.replication());
        let fence = replication.and_then(|replication| replication.fence(self.ordinal));
        self.range.contains(key.as_bytes()) && fence.is_none_or(|cut| key.as_bytes() < cut)
    }
}

/// Those that serve the table at this moment, in key order.
fn servers<'a>(nodes: &'a [Node], table: &TableDescription, now: u64) -> Vec<Server<'a>> {
    let mut servers = Vec::new();
    for node in nodes {
        let Some(shard) = &node.shard else { continue };
        let Some(replication) = shard.replication() else { continue };
        let local = node.shell.clock.local(now);
        for status in replication.members.statuses().filter(|status| status.serves) {
            let (ordinal, group) = (status.ordinal, status.group);
            if let Some(range) = range_of(table, shard.store(), ordinal)
                && replication.holds_lease(ordinal, local)
            {
                servers.push(Server { node, ordinal, group, range });
            }
        }
    }
    servers.sort_by(|a, b| a.range.first().cmp(b.range.first()));
    servers
}

/// A key that two members would serve now.
pub(super) fn served_twice(nodes: &[Node], table: &TableDescription, now: u64) -> Option<String> {
    let mut servers = servers(nodes, table, now);
    servers.retain(|it| !it.node.clock_may_stop());
    servers.iter().enumerate().find_map(|(at, one)| {
        // Of what two ranges share, the first key is the last one to be given away.
        let key = one.range.first();
        let other = servers[..at].iter().find(|other| one.serves(key) && other.serves(key))?;
        Some(format!(
            "node {} as the leader of group {} and node {} as that of group {} serve the keys from \
             {key:?} on at the same moment",
            other.node.number, other.group, one.node.number, one.group
        ))
    })
}

/// Nothing, if the partitions that are served hold each key once.
pub(super) fn what_is_unserved(
    nodes: &[Node],
    table: &TableDescription,
    now: u64,
) -> Option<String> {
    let (mut next, mut is_whole) = (Some(Separator::START), true);
    for server in servers(nodes, table, now) {
        is_whole &= next.as_ref() == Some(server.range.first());
        next = server.range.end().cloned();
    }
    let words = || "the partitions that are served do not hold each key once".to_owned();
    (!is_whole || next.is_some()).then(words)
}

/// A group on some node that is of no table that there is.
pub(super) fn what_is_nobodys(nodes: &[Node], work: &Workload) -> Option<String> {
    nodes.iter().find_map(|node| {
        let members = node.members();
        let is_needed = |group| work.has_group(group) || indexes::is_auxiliary(node, group);
        let (group, _) = members.iter().find(|(group, _)| !is_needed(*group))?;
        Some(format!("node {} has a member of group {group}, whose table is gone", node.number))
    })
}

/// Whether a member here may answer strong reads of the encoded key at this moment: of the group that has it, or
/// of the one that has just given it away.
pub(super) fn may_answer(node: &Node, table: &TableDescription, key: &[u8], at: u64) -> bool {
    let Some(shard) = &node.shard else { return false };
    let (store, local) = (shard.store(), node.shell.clock.local(at));
    let has = |group: GroupOrdinal| {
        let gave = store.groups.lineage(group).into_iter().flat_map(|lineage| lineage.splits());
        let mut given = gave.map(|(_, split)| split.range().clone());
        range_of(table, store, group).is_some_and(|range| range.contains(key))
            || given.any(|range| range.contains(key))
    };
    let Some(replication) = shard.replication() else { return false };
    let mut members = replication.members.statuses().map(|status| status.ordinal);
    members.any(|group| has(group) && replication.holds_lease(group, local))
}

impl World {
    /// An operator wants a partition divided.
    pub(super) fn begin_split(&mut self, fault: usize, place: u64, nanos: u64) {
        let Some(table) = &self.work.table else { return };
        // As often as not right before a key that is written all the time.
        let key = register_name((place >> 8) as usize % REGISTERS);
        let hash =
            if place & 1 == 0 { partition_hash(&table.hash_seed, key.as_bytes()) } else { place };
        let cut = Separator::before_hash(hash.max(1));
        let (until, answer) = (self.now + nanos, String::new());
        self.divisions.orders.push(Order { fault, cut, until, begun: None, answer });
        self.moment_comes(Moment::Ordered);
        self.order_split(fault);
    }

    /// The operator says it, again or for the first time.
    pub(super) fn order_split(&mut self, fault: usize) {
        let now = self.now;
        let Some(at) = self.divisions.orders.iter().position(|order| order.fault == fault) else {
            return;
        };
        let order = &self.divisions.orders[at];
        if now >= order.until {
            return;
        }
        let (cut, table) = (order.cut.clone(), self.work.table.as_ref().expect("it was ordered"));
        let awake = |server: &&Server<'_>| server.node.shell.paused_until <= now;
        let servers = servers(&self.nodes, table, now);
        let leader = servers.iter().filter(awake).find(|one| one.range.contains(cut.as_bytes()));
        let leader = leader.map(|server| (server.node.number, server.group));
        let mut again = AGAIN_NANOS.0;
        if let Some((number, group)) = leader {
            let node = &mut self.nodes[number];
            let local = node.shell.clock.local(now);
            let shard = node.shard.as_mut().expect("it leads");
            let answer = shard.split(group, cut.clone(), local);
            self.turn_soon(number);
            let words = answer.as_ref().map_or_else(ToString::to_string, |_| "yes".to_owned());
            let order = &mut self.divisions.orders[at];
            if order.answer != words {
                self.trace.say(now, || {
                    format!("node {number} is to divide group {group} before {cut:?}: {words}")
                });
                order.answer = words;
            }
            if answer.is_ok() {
                let reached = Moment::Proposed;
                order.begun = Some(Begun { parent: group, leader: number, reached });
                self.moment_comes(Moment::Proposed);
            }
        }
        if self.divisions.orders[at].begun.is_some() {
            again = AGAIN_NANOS.1;
        }
        self.queue.push(now + again, What::Split { fault });
    }

    /// Its time is up.
    pub(super) fn end_split(&mut self, fault: usize) {
        self.divisions.orders.retain(|order| order.fault != fault);
    }

    /// A node has had its turn: how far are the splits?
    pub(super) fn splits_look(&mut self, number: usize) {
        let mut reached = Vec::new();
        for order in &mut self.divisions.orders {
            let (Some(begun), Some(shard)) = (&mut order.begun, &self.nodes[number].shard) else {
                continue;
            };
            let (store, replication) = (shard.store(), shard.replication());
            let Some(parent) = store.groups.ordinal(begun.parent) else { continue };
            let mut splits =
                store.groups.lineage(parent).into_iter().flat_map(|known| known.splits());
            let Some((_, split)) = splits.find(|(_, split)| *split.cut() == order.cut) else {
                continue;
            };
            let child =
                split.child(begun.parent).and_then(|child| store.groups.ordinal(child.group));
            // The store has the child before the replication has its member.
            let is_led = child.zip(replication).is_some_and(|(child, replication)| {
                replication.has_member(child) && replication.leads(child)
            });
            let now = if is_led {
                Moment::Led
            } else if number != begun.leader {
                Moment::Chosen
            } else if store.groups.is_splitting(parent) {
                Moment::Applied
            } else {
                Moment::Durable
            };
            if now > begun.reached {
                let before = std::mem::replace(&mut begun.reached, now);
                reached.extend(MOMENTS.into_iter().filter(|one| *one > before && *one <= now));
            }
        }
        for moment in reached {
            self.moment_comes(moment);
        }
    }

    fn moment_comes(&mut self, moment: Moment) {
        self.trace.say(self.now, || format!("a split is {moment:?}"));
        if moment >= Moment::Chosen {
            self.note_splits();
            self.look_who_serves();
        }
        self.spring_ambushes(moment);
    }

    /// Whether one has waited for this moment.
    pub(super) fn spring_ambushes(&mut self, moment: Moment) -> bool {
        let mut any = false;
        for ambush in &mut self.divisions.ambushes {
            if ambush.moment == moment && !std::mem::replace(&mut ambush.sprung, true) {
                any = true;
                let most = [200 * MICRO, 5 * MILLI, 60 * MILLI, 400 * MILLI];
                let most = most[ambush.random.below(most.len())];
                let at = self.now + between(&mut ambush.random, 0, most);
                self.queue.push(at, What::Ambush { fault: ambush.fault });
            }
        }
        any
    }

    /// At no moment do two members serve one key.
    pub(super) fn look_who_serves(&mut self) {
        let Some(table) = &self.work.table else { return };
        if let Some(message) = served_twice(&self.nodes, table, self.now) {
            self.fail(FailureKind::Lease, message);
        }
    }

    /// Takes in which partitions there are.
    pub(super) fn note_splits(&mut self) {
        for store in self.nodes.iter().filter_map(|node| Some(node.shard.as_ref()?.store())) {
            for (group, _, _) in store.groups.members() {
                let Some(lineage) = store.groups.lineage(group) else { continue };
                let id = store.groups.id(group);
                for (_, split) in lineage.splits() {
                    let is_new = self.work.divide(id, split);
                    self.stats.splits += u64::from(is_new);
                    // Operators only have the other table divided.
                    let is_limited = self.work.spending.partitions.iter().any(|one| one.is_of(id));
                    self.stats.hot_splits += u64::from(is_new && is_limited);
                }
            }
        }
    }

    /// The table that comes and goes is divided now and then.
    pub(super) fn split_passing(&mut self) {
        let Some(table) = self.work.passing.table.as_ref().filter(|_| CHILDREN_HEAL) else {
            return;
        };
        let mut random = SimRandom::new(mixed(self.options.seed, self.now));
        // A leader transfer follows a split, which an outage's check would take for an election.
        if !random.chance(1, 4) || self.options.outage {
            return;
        }
        let led = servers(&self.nodes, table, self.now);
        let awake = led.iter().find(|server| server.node.shell.paused_until <= self.now);
        let Some((number, group)) = awake.map(|server| (server.node.number, server.group)) else {
            return;
        };
        let node = &mut self.nodes[number];
        let local = node.shell.clock.local(self.now);
        let cut = Separator::before_hash(random.bits().max(1));
        let answer = node.shard.as_mut().expect("it leads").split(group, cut, local);
        if answer.is_ok() {
            self.trace.say(self.now, || format!("node {number} divides group {group}, too"));
            self.turn_soon(number);
        }
    }

    pub(super) fn begin_ambush(
        &mut self,
        (fault, nanos): (usize, u64),
        (moment, deed): (Moment, Deed),
        roll: u64,
    ) {
        self.divisions.ambushes.push(Ambush {
            fault,
            moment,
            deed,
            until: self.now + nanos,
            random: SimRandom::new(roll),
            sprung: false,
            victim: None,
            harm: Harm::default(),
        });
    }

    /// The ambush strikes, or lets go.
    pub(super) fn ambush_goes_on(&mut self, fault: usize) {
        let found = self.divisions.ambushes.iter().position(|ambush| ambush.fault == fault);
        let Some(at) = found else { return };
        let mut ambush = self.divisions.ambushes.swap_remove(at);
        match ambush.victim {
            None => self.strike(&mut ambush),
            // It waited for a checkpoint.
            Some(victim) if ambush.deed == Deed::Tear && ambush.harm.is_undone() => {
                self.harm_fells(&mut ambush.harm, victim, Down::Power);
                let lasts = between(&mut ambush.random, MILLI, 500 * MILLI);
                self.queue.push(self.now + lasts, What::Ambush { fault });
            }
            Some(_) => self.let_go(&mut ambush),
        }
        self.divisions.ambushes.push(ambush);
    }

    fn strike(&mut self, ambush: &mut Ambush) {
        let (now, nodes, fault) = (self.now, self.options.nodes, ambush.fault);
        let mut leads = self.divisions.orders.iter().filter_map(|order| order.begun);
        let leader = leads.next_back().map(|begun| begun.leader);
        let any = ambush.random.below(nodes);
        let victim = match ambush.random.below(4) {
            0 => any,
            1 => self.nodes.iter().position(leads_system).unwrap_or(any),
            roll if ambush.moment >= Moment::Created => self.moves.concerned[roll % 2],
            _ => leader.unwrap_or(any),
        };
        ambush.victim = Some(victim);
        // Some last until the ambush is over.
        let most = [20 * MILLI, 700 * MILLI, 2_500 * MILLI, 30 * SECOND];
        let most = most[ambush.random.below(most.len())];
        let lasts = between(&mut ambush.random, MILLI, most);
        let until = (now + lasts.min(4 * SECOND)).min(ambush.until);
        self.trace.say(now, || format!("ambush {fault} strikes node {victim}: {:?}", ambush.deed));
        match ambush.deed {
            Deed::Kill => self.harm_fells(&mut ambush.harm, victim, Down::Process),
            Deed::PowerCut => self.harm_fells(&mut ambush.harm, victim, Down::Power),
            Deed::Blackout => {
                (0..nodes).for_each(|node| self.harm_fells(&mut ambush.harm, node, Down::Power));
            }
            Deed::LoseZone => {
                let az = self.nodes[victim].listed().az;
                for node in 0..nodes {
                    if self.nodes[node].listed().az == az {
                        self.harm_fells(&mut ambush.harm, node, Down::Power);
                    }
                }
            }
            Deed::Tear => {
                let left = between(&mut ambush.random, 1, 12);
                let (superblocks, done) = (ambush.random.chance(1, 3), ambush.random.chance(1, 2));
                let left = if superblocks { 1 } else { left };
                self.nodes[victim].disk.strike = Some(Strike { fault, left, superblocks, done });
                self.plot_wants_checkpoint(victim);
                return;
            }
            Deed::Pause => {
                for shell in self.shells_at(self.nodes[victim].place()) {
                    shell.paused_until = shell.paused_until.max(until);
                }
            }
            Deed::Sever => {
                let place = self.nodes[victim].place();
                for other in (0..nodes).filter(|other| *other != place) {
                    self.harm_cuts(&mut ambush.harm, victim, other, true);
                }
            }
            Deed::HandOver => self.hand_over(ambush.random.bits()),
            Deed::StopLog => {
                let stuck = &mut self.nodes[victim].disk.log_stuck_until;
                *stuck = (*stuck).max(until);
            }
            Deed::StopPages => {
                let stuck = &mut self.nodes[victim].disk.pages_stuck_until;
                *stuck = (*stuck).max(until);
            }
            Deed::Fill => self.nodes[victim].fill_disk(0),
        }
        self.queue.push(now + lasts, What::Ambush { fault });
    }

    fn let_go(&mut self, ambush: &mut Ambush) {
        if let Some(victim) = ambush.victim.filter(|_| ambush.deed == Deed::Fill) {
            self.nodes[victim].disk.set_full(false);
        }
        self.harm_heals(&mut ambush.harm);
        self.harm_raises(&mut ambush.harm);
    }

    /// Undoes everything.
    pub(super) fn end_ambush(&mut self, fault: usize) {
        for node in &mut self.nodes {
            node.disk.strike.take_if(|strike| strike.fault == fault);
        }
        let found = self.divisions.ambushes.iter().position(|ambush| ambush.fault == fault);
        if let Some(at) = found {
            let mut ambush = self.divisions.ambushes.swap_remove(at);
            self.let_go(&mut ambush);
        }
    }
}
