//! Tests of the state machine alone. A map stands for the system group's items, and simulated shards respond always or
//! only sometimes.

mod access;
mod archive;
mod audit;
mod deletions;
mod drains;
mod encryption;
mod features;
mod founders;
mod homes;
mod keys;
mod maintenance;
mod restores;
mod settings;
mod splits;

use forebay_core::version::ClusterVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Instant;

use forebay_core::ids::{ShardId, Slot};
use forebay_core::message::peer::{GroupReport, Marks};
use forebay_core::paxos::{Az, Change as MemberChange, ConfigurationAt, MemberId};
use forebay_core::routing::PartitionRecord;
use forebay_core::table::{KeySchema, KeyType, TableSettings, TableStatus};
use forebay_core::testing::or_soak;

use super::*;

const NODES: u16 = 3;

fn topology() -> Arc<Topology> {
    let address = |port: u16| vec![SocketAddr::from(([127, 0, 0, 1], port)); 2];
    let node = |place: u16| TopologyNode {
        node_id: [place as u8; 16],
        az: place,
        certified: None,
        native: address(1000 + place),
        peer: address(2000 + place),
        struck_out: None,
        first_az: None,
        location: Default::default(),
        resize: Default::default(),
        moves: 0,
    };
    Arc::new(Topology {
        cluster_id: [7; 16],
        version: ClusterVersion::NEWEST,
        secured: false,
        leadership: Default::default(),
        settings: Default::default(),
        lineage: Default::default(),
        nodes: (0..NODES).map(node).collect(),
    })
}

struct World {
    items: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Groups with a member on a shard.
    groups: BTreeSet<(GroupId, Peer)>,
    state: SystemState,
    now: Nanos,
    leads: u64,
    answers: Vec<Answer>,
    /// Shards that ignore all orders.
    away: BTreeSet<Peer>,
    /// Shards that have lost their WAL, and decline to found groups.
    declining: BTreeSet<Peer>,
    /// The most items and orders in one turn.
    most: usize,
    /// How long each piece of work took.
    nanos: Vec<u64>,
}

impl World {
    fn new() -> World {
        let mut world = World {
            items: BTreeMap::new(),
            groups: BTreeSet::new(),
            state: begin(1),
            now: Nanos(1),
            leads: 1,
            answers: Vec::new(),
            away: BTreeSet::new(),
            declining: BTreeSet::new(),
            most: 0,
            nanos: Vec::new(),
        };
        world.load();
        world
    }

    /// Changes the system group's leader. The new one loads the stored items.
    fn lead_anew(&mut self) {
        self.leads += 1;
        self.state = begin(self.leads);
        self.load();
    }

    fn load(&mut self) {
        let items = std::mem::take(&mut self.items);
        for items in items.iter().collect::<Vec<_>>().chunks(32) {
            self.measure(|world| {
                for (key, item) in items {
                    world.state.load(key, item).expect("a valid item");
                }
            });
        }
        self.items = items;
        while self.state.is_loading() {
            self.measure(|world| _ = world.state.join_loaded(world.now).expect("whole tables"));
        }
    }

    fn measure<T>(&mut self, work: impl FnOnce(&mut World) -> T) -> T {
        let started = Instant::now();
        let done = work(self);
        self.nanos.push(started.elapsed().as_nanos() as u64);
        done
    }

    /// One turn, in which all items are logged and chosen, and all orders are carried out.
    fn turn(&mut self) {
        self.now = self.now + Nanos::PER_MILLI;
        let (writes, orders) = self.measure(|world| {
            world.state.work(world.now);
            let writes: Vec<Write> =
                std::iter::from_fn(|| world.state.context.next_write()).collect();
            (writes, world.state.context.take_orders())
        });
        self.most = self.most.max(writes.len() + orders.len());
        for Write { key, item, then, .. } in writes {
            match item {
                Some(item) => _ = self.items.insert(key.as_bytes().to_vec(), item),
                None => _ = self.items.remove(key.as_bytes()),
            }
            if let Some(then) = then {
                self.measure(|world| world.state.chosen(then, world.now));
            }
        }
        for order in orders {
            self.carry_out(order);
        }
        self.answers.extend(self.state.changes.take_answers());
    }

    fn carry_out(&mut self, order: Order) {
        match order {
            Order::Found { to, part } if !self.away.contains(&to) => {
                let own = || part.partitions.iter().filter(|range| !range.is_of_nobody());
                let declines = self.declining.contains(&to);
                for partition in own().filter(|_| !declines) {
                    if partition.founders().any(|founder| founder.peer == to) {
                        self.groups.insert((partition.group, to));
                    }
                }
                let is_part = own().count() < part.partitions.len();
                let first = own().next().map(|range| range.group).filter(|_| is_part);
                if declines {
                    return self.state.declined(part.id, first, to);
                }
                self.measure(|world| world.state.answered(part.id, first, to, false));
            }
            Order::Drop { to, table } if !self.away.contains(&to) => {
                let of_table: BTreeSet<GroupId> = self.groups_of(table).collect();
                self.groups.retain(|(group, peer)| *peer != to || !of_table.contains(group));
                self.measure(|world| world.state.answered(table, None, to, true));
            }
            Order::Retire { to, table } if !self.away.contains(&to) => {
                self.state.partitions_retired(table, to, self.now)
            }
            Order::Retire { .. } | Order::Open { .. } => {}
            Order::Found { .. } | Order::Drop { .. } | Order::Capacity { .. } => {}
        }
    }

    fn groups_of(&self, table: TableId) -> impl Iterator<Item = GroupId> {
        let table = self.state.catalog.get(table).into_iter();
        table.flat_map(|t| t.partitions.some(0, t.partitions.len())).map(|record| record.group)
    }

    fn settle(&mut self) {
        for _ in 0..1_000_000 {
            self.turn();
            let writes = !self.state.context.writes.is_empty();
            if !(writes || self.state.is_busy()) && self.state.changes.by_table.is_empty() {
                return;
            }
        }
        panic!("it never comes to an end");
    }

    fn create(&mut self, name: &str, partitions: u32) -> TableId {
        let schema = KeySchema::partition_only("id", KeyType::S);
        let name = name.to_owned();
        self.state.creations.create(
            &mut self.state.context,
            NewTable { name, schema, partitions, created_unix_millis: 1 },
        )
    }

    /// Checks that every table is complete and active, that each group has all members, and that nothing else is left.
    fn check(&self) {
        let (mut partitions, mut groups) = (0, BTreeSet::new());
        for table in self.state.catalog.names().values() {
            let table = self.state.catalog.get(*table).expect("it has a name");
            assert_eq!(table.record.status, TableStatus::Active);
            assert_eq!(table.describe().validate(), Ok(()));
            partitions += table.partitions.len();
            for record in table.partitions.some(0, table.partitions.len()) {
                let members = record.members.configuration.members().iter();
                groups.extend(members.map(|member| (record.group, member.peer)));
            }
        }
        let is_empty_list = |(key, item): &(&Vec<u8>, &Vec<u8>)| match read(key, item) {
            Some(Known::Drains(nodes)) => nodes.is_empty(),
            Some(Known::Maintenance(nodes)) => nodes.is_empty(),
            _ => false,
        };
        let items = self.items.len() - self.items.iter().filter(is_empty_list).count();
        assert_eq!(items, partitions + self.state.catalog.names().len());
        assert!(self.groups == groups, "{} of {} members", self.groups.len(), groups.len());
    }
}

fn begin(random_seed: u64) -> SystemState {
    SystemState::new(Begin {
        ballot: Ballot(random_seed),
        random_seed,
        shards: 1,
        topology: Some(topology()),
        replace_after_nanos: DEAD_AFTER_NANOS,
        balances: false,
        unix_millis_at_zero: 1_000_000,
    })
}

#[test]
fn a_table_of_very_many_partitions_is_made_read_and_deleted_in_slices() {
    let count = or_soak(20_000, 100_000);
    let mut world = World::new();
    let told = |world: &mut World, what: &str| {
        let mut nanos = std::mem::take(&mut world.nanos);
        nanos.sort_unstable();
        let micros = |part: f64| nanos[((nanos.len() - 1) as f64 * part) as usize] / 1000;
        // The longest times come from preemption by other processes.
        let [half, most, nearly_all] = [0.5, 0.99, 0.999].map(micros);
        println!("{what}: µs a piece of work: median {half}, p99 {most}, p99.9 {nearly_all}");
        assert!(world.most <= 4 * SLICE, "{what}: {} items and orders in a turn", world.most);
        world.most = 0;
    };
    let table = world.create("large", count);
    world.settle();
    told(&mut world, "created");
    world.check();
    assert_eq!(world.items.len(), 1 + count as usize);
    let [answer] = &world.answers[..] else { panic!("one answer") };
    assert_eq!((answer.table, answer.description.validate()), (table, Ok(())));
    world.lead_anew();
    told(&mut world, "read");
    world.settle();
    world.check();
    world.state.delete(table);
    world.settle();
    told(&mut world, "deleted");
    assert!(world.items.is_empty() && world.groups.is_empty());
    while world.measure(|world| world.state.free_some()) {}
    told(&mut world, "given up");
}

#[test]
fn tables_come_to_the_same_end_wherever_the_lead_changes() {
    for turns in 0..40 {
        let mut world = World::new();
        let old = world.create("old", 100);
        world.settle();
        world.create("new", 100);
        world.state.delete(old);
        for _ in 0..turns {
            world.turn();
        }
        world.lead_anew();
        world.settle();
        world.check();
        let names = world.state.catalog.names();
        assert!(!names.contains_key("old") || turns == 0, "{turns} turns");
        let answered = |name: &str| world.answers.iter().any(|a| a.description.name == name);
        assert!(names.contains_key("new") || !answered("new"));
    }
}

/// Reports, as the group's leader, that a member was added.
fn grow(world: &mut World, group: GroupId, slot: u64) {
    let (table, index) = world.state.catalog.find(group).expect("it exists");
    let record = table.partitions.get(index);
    let (shard, leader) = (record.shard(), record.members.configuration.members()[0].peer);
    let add = MemberChange::AddLogReplica {
        id: MemberId(slot),
        peer: peer_of(10 + slot as usize, shard),
        az: Az(10 + slot as u16),
    };
    let configuration = record.members.configuration.changed(add, 3).expect("it has room");
    let at = ConfigurationAt { slot: Slot(slot), configuration };
    let report = GroupReport { group, ballot: Ballot(slot), at, marks: Marks::default() };
    assert!(world.state.reported(leader, report));
}

#[test]
fn tables_of_the_old_format_are_migrated_wherever_the_lead_changes() {
    let mut world = World::new();
    let tables = [world.create("small", 2), world.create("large", 300)];
    world.settle();
    let migrated = world.items.clone();
    let old_item = |id: TableId| {
        let table = world.state.catalog.get(id).expect("it exists");
        let mut key = KeyBuf::new();
        system_key(&table.record.name, &mut key);
        (key.as_bytes().to_vec(), table.describe().to_item().to_bytes().unwrap())
    };
    let old = BTreeMap::from(tables.map(old_item));
    for writes in [0, 1, 2, 3, 150, 302, 303] {
        world.items = old.clone();
        world.lead_anew();
        world.state.context.writes.truncate(writes);
        world.turn();
        world.lead_anew();
        world.settle();
        world.check();
        assert!(world.items == migrated, "the first leader has made {writes} writes");
    }
}

#[test]
fn a_table_is_active_with_majorities_and_founded_with_all() {
    let mut world = World::new();
    world.away.extend([peer_of(2, ShardId(0)), peer_of(2, ShardId(1))]);
    world.create("table", 100);
    (0..100).for_each(|_| world.turn());
    assert_eq!(world.answers.len(), 1);
    // The next leader goes on sending the orders.
    world.lead_anew();
    world.away.clear();
    world.settle();
    world.check();
    world.lead_anew();
    assert!(world.state.changes.unfounded.is_empty(), "nobody is asked again");
}

#[test]
fn a_creation_that_finds_no_room_is_given_up_and_leaves_nothing() {
    let mut world = World::new();
    let table = world.create("table", 50);
    world.turn();
    world.state.work(world.now);
    let write = world.state.context.next_write().expect("more partitions");
    assert_eq!(world.state.no_room(write), Some(table));
    world.settle();
    assert!(world.items.is_empty() && world.state.catalog.names_after("").next().is_none());
}

#[test]
fn nobody_lets_go_of_a_member_before_all_is_read() {
    let mut world = World::new();
    world.create("table", 1);
    world.settle();
    let (group, _) = *world.groups.first().expect("a member");
    world.state = begin(9);
    assert!(!world.state.may_drop(group, MemberId(77), Slot(0)));
    world.load();
    assert!(!world.state.may_drop(group, MemberId(77), Slot(0)), "its leader has not reported");
    assert!(world.state.may_drop(GroupId(77), MemberId(77), Slot(0)), "there is no such group");
}

#[test]
fn a_node_is_struck_out_when_nobody_hears_it_and_it_holds_nothing() {
    let mut world = World::new();
    let known = topology();
    let gone = peer_of(2, ShardId(0))..=peer_of(2, ShardId(1));
    let missed = std::cell::Cell::new(0);
    let heard_by = std::cell::Cell::new(&[][..]);
    let see = |peer: Peer| match gone.contains(&peer) {
        true => Seen { missed_nanos: missed.get(), stall: None, reaches: &[], unreached: None },
        false => Seen { missed_nanos: 0, stall: None, reaches: heard_by.get(), unreached: None },
    };
    let strike = |world: &World, place: u8| {
        world.state.without_node(&known, &[place; 16], Some(0), see).map_err(|it| {
            let words = it.message;
            assert_eq!(it.is_temporary, words.contains("try again"), "{words}");
            assert!(words.contains(&format!("index {place}")), "{words}");
            words
        })
    };
    assert!(strike(&world, 0).unwrap_err().contains("it leads"));
    assert!(strike(&world, 2).unwrap_err().contains("still running"));
    missed.set(DEAD_AFTER_NANOS);
    let shard = [peer_of(2, ShardId(0))];
    heard_by.set(&shard);
    assert!(strike(&world, 2).unwrap_err().contains("still running"));
    heard_by.set(&[]);
    let table = world.create("table", 1);
    world.settle();
    assert!(strike(&world, 2).unwrap_err().contains("may hold members"));
    world.state.delete(table);
    world.settle();
    let list = strike(&world, 2).expect("nobody needs it").expect("another list");
    assert!(list.nodes[2].is_gone() && !list.nodes[1].is_gone());
}

#[test]
fn the_next_version_waits_for_each_node_by_name() {
    let version = ClusterVersion(ClusterVersion::NEWEST.0 - 1);
    let known = Topology { version, ..Topology::clone(&topology()) };
    let shown = |place| (place != 1).then_some(ClusterVersion::NEWEST);
    let words = with_newest_version(&known, shown, |_| 0).unwrap_err();
    assert!(words.contains("index 1") && !words.contains("index 0"), "{words}");
    let all = with_newest_version(&known, |_| Some(ClusterVersion::NEWEST), |_| 0);
    assert_eq!(all.unwrap().unwrap().version, ClusterVersion::NEWEST);
}

#[test]
fn settings_follow_their_revisions_and_outlive_a_leader() {
    let revision = |revision| TableSettings {
        revision,
        deletion_protection: true,
        ..TableSettings::default()
    };
    let mut world = World::new();
    let table = world.create("table", 2);
    world.settle();
    assert_eq!(world.state.store_settings(table, revision(2), None, 1), Err(NotStored::Conflict));
    assert_eq!(world.state.store_settings(table, revision(1), None, 1), Ok(true));
    world.settle();
    world.lead_anew();
    world.settle();
    assert_eq!(world.state.store_settings(table, revision(1), None, 1), Ok(false));
    let rival = TableSettings { infrequent_access: true, ..revision(1) };
    assert_eq!(world.state.store_settings(table, rival, None, 1), Err(NotStored::Conflict));
}
