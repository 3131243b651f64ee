//! What a shard tells MemDS servers: what it leads, then what changes.

use std::collections::BTreeMap;

use forebay_core::ids::TableId;
use forebay_core::item::ItemRef;
use forebay_core::message::{DeleteTableRequest, ErrorCode, RoutesRequest, entry_digest};
use forebay_core::routing::{PartitionRecord, Separator};
use forebay_core::table::{TableRecord, TableStatus};
use forebay_core::time::Nanos;

use crate::shell::{Client, Reply, Routes, Sim, SimConfig};

/// Somebody who follows a list.
struct Follower {
    client: Client,
    request: RoutesRequest,
    known: BTreeMap<u64, Vec<u8>>,
}

impl Follower {
    fn new(sim: &mut Sim, tables: bool) -> Follower {
        let request = RoutesRequest { list: 0, after: 0, nodes: 0, tables };
        Follower { client: sim.connect(0), request, known: BTreeMap::new() }
    }

    /// Asks once. What is said of the whole list fits what was told of it.
    fn ask(&mut self, sim: &mut Sim) -> Routes {
        let Reply::Routes(routes) = sim.call(self.client, &self.request) else {
            panic!("it is a list");
        };
        if routes.after == 0 {
            self.known.clear();
        }
        (self.request.list, self.request.after) = (routes.list, routes.upto);
        for (id, record) in &routes.changes {
            match record.is_empty() {
                true => _ = self.known.remove(id),
                false => _ = self.known.insert(*id, record.clone()),
            }
        }
        if routes.is_all {
            let digests = self.known.iter().map(|(id, record)| entry_digest(*id, record));
            assert_eq!(digests.fold(0, u64::wrapping_add), routes.digest);
            assert_eq!(self.known.len() as u64, routes.count);
        }
        routes
    }

    /// Asks until nothing is new.
    fn catch_up(&mut self, sim: &mut Sim) {
        while !(self.ask(sim).is_all && self.ask(sim).changes.is_empty()) {}
    }

    /// The first keys and the ends of a table's partitions, in order.
    fn ranges(&self, table: TableId) -> Vec<(Separator, Option<Separator>)> {
        let records = self.known.values().map(|bytes| PartitionRecord::from_bare_bytes(bytes));
        let records = records.map(|record| record.expect("a good record"));
        let records = records.filter(|record| record.table == table);
        let ranges =
            records.map(|record| (record.range.first().clone(), record.range.end().cloned()));
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort();
        ranges
    }

    fn tables(&self) -> Vec<(String, TableStatus)> {
        let read = |bytes: &Vec<u8>| TableRecord::from_item(ItemRef::validate(bytes).unwrap());
        let records = self.known.values().map(|bytes| read(bytes).expect("a good record"));
        records.map(|record| (record.name, record.status)).collect()
    }
}

#[test]
fn a_memds_server_hears_of_everything_that_is_led_and_of_each_change() {
    let mut sim = Sim::new(SimConfig::SMALL, 1);
    // More than one answer holds.
    let many = sim.create_table("many", None, 300).id;
    let mut partitions = Follower::new(&mut sim, false);
    let mut tables = Follower::new(&mut sim, true);
    let first = partitions.ask(&mut sim);
    assert!(!first.is_all && first.after == 0 && first.shards == 1);
    partitions.catch_up(&mut sim);
    let ranges = partitions.ranges(many);
    assert_eq!((ranges.len(), &ranges[0].0, &ranges[299].1), (300, &Separator::START, &None));
    assert!(ranges.windows(2).all(|pair| pair[0].1.as_ref() == Some(&pair[1].0)));
    // The system group is there, too, as table 0.
    assert_eq!(partitions.ranges(TableId(0)), [(Separator::START, None)]);
    tables.catch_up(&mut sim);
    assert_eq!(tables.tables(), [("many".to_owned(), TableStatus::Active)]);

    let few = sim.create_table("few", None, 2).id;
    partitions.catch_up(&mut sim);
    tables.catch_up(&mut sim);
    assert_eq!((partitions.ranges(few).len(), tables.tables().len()), (2, 2));
    let client = sim.connect(0);
    sim.call(client, &DeleteTableRequest { name: "many" });
    while partitions.known.len() > 3 || tables.known.len() > 1 {
        partitions.ask(&mut sim);
        tables.ask(&mut sim);
    }
    assert_eq!(tables.tables(), [("few".to_owned(), TableStatus::Active)]);
}

#[test]
fn a_question_without_news_is_answered_after_a_second() {
    let mut sim = Sim::new(SimConfig::SMALL, 2);
    let mut partitions = Follower::new(&mut sim, false);
    partitions.catch_up(&mut sim);
    let asked_at = sim.now;
    let routes = partitions.ask(&mut sim);
    assert!(routes.changes.is_empty() && routes.is_all);
    let waited = sim.now.since(asked_at);
    assert!((Nanos::PER_SECOND..2 * Nanos::PER_SECOND).contains(&waited), "{waited} ns");
    // Whoever knows of another list, or has another one under this name, gets all of it.
    partitions.request.list ^= 2;
    let routes = partitions.ask(&mut sim);
    assert_eq!((routes.after, routes.changes.len()), (0, 1));
}

#[test]
fn only_one_question_of_a_connection_waits_and_only_one_shard_lists_tables() {
    let mut sim = Sim::new(SimConfig { shards: 2, ..SimConfig::SMALL }, 3);
    let mut partitions = Follower::new(&mut sim, false);
    partitions.catch_up(&mut sim);
    let waits = sim.ask(partitions.client, &partitions.request);
    let second = sim.call(partitions.client, &partitions.request);
    assert_eq!(second.code(), Some(ErrorCode::Overloaded));
    assert!(matches!(sim.wait(partitions.client, waits), Reply::Routes(_)));
    let other = sim.connect(1);
    let request = RoutesRequest { list: 0, after: 0, nodes: 0, tables: true };
    assert_eq!(sim.call(other, &request).code(), Some(ErrorCode::NotLeader));
}
