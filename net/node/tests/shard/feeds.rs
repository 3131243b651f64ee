//! A partition's change feed, replayed from nothing, gives the partition's items.

mod shared;
mod surveys;

use std::collections::BTreeMap;

use forebay_core::changes::feed::{Base, Event, FeedStatus, Head, Records, Stop, StopReason};
use forebay_core::digest::Digest;
use forebay_core::ids::GroupId;
use forebay_core::key::KeyBuf;
use forebay_core::liveness::Peer;
use forebay_core::message::{
    AdminRequest, DeleteTableRequest, ErrorCode, FeedCommand, FeedReply, FeedRequest,
};
use forebay_core::routing::Separator;
use forebay_core::table::TableDescription;
use forebay_net::admin::{AdminCommand, ArchiveCommand, ArchiveSettings, retired_name};
use forebay_net::shard::ShardMessage;
use forebay_storage::block::ShardFile;

use super::requests::*;
use super::shell::{Client, Reply, Sim, SimConfig};

const RUN: u64 = 77;
const BUDGET_BYTES: u64 = 1 << 30;

type Items = BTreeMap<Vec<u8>, Vec<u8>>;

/// What a consumer has made of a run's records.
#[derive(Debug, Default)]
struct Replayed {
    items: Items,
    head: Option<Head>,
    events: Vec<Event>,
}

struct Rig {
    sim: Sim,
    client: Client,
    table: TableDescription,
    group: u64,
    /// What was written.
    items: Items,
}

impl Rig {
    fn new(seed: u64) -> Rig {
        let mut sim = Sim::new(SimConfig::SMALL, seed);
        let table = sim.create_table("fed", None, 1);
        let (client, group) = (sim.connect(0), table.partitions[0].group.0);
        Rig { sim, client, table, group, items: Items::new() }
    }

    fn restart(&mut self, how: fn(&mut Sim) -> Sim) {
        self.sim = how(&mut self.sim);
        self.client = self.sim.connect(0);
    }

    /// Sends a put of so many bytes, or a delete.
    fn send_write(&mut self, number: usize, value_bytes: Option<usize>) -> u64 {
        let (name, table) = (format!("key-{number}"), self.table.id.0);
        let mut encoded = KeyBuf::new();
        encoded.set(&self.table.hash_seed, name.as_bytes(), &[]).unwrap();
        let Some(value_bytes) = value_bytes else {
            self.items.remove(encoded.as_bytes());
            return self.sim.ask(self.client, &delete(table, &key(&name)));
        };
        let item = bytes(&item(&name, format!("{:value_bytes$}", self.sim.random.bits())));
        self.items.insert(encoded.as_bytes().to_vec(), item.clone());
        self.sim.ask(self.client, &put(table, &item))
    }

    fn write(&mut self, number: usize, value_bytes: Option<usize>) {
        let sent = self.send_write(number, value_bytes);
        assert_eq!(self.sim.wait(self.client, sent), Reply::Written(None));
    }

    fn write_randomly(&mut self, count: usize) {
        for _ in 0..count {
            let value_bytes =
                [None, Some(20), Some(20), Some(900), Some(9_000)][self.sim.random.below(5)];
            let number = self.sim.random.below(150);
            self.write(number, value_bytes);
        }
    }

    fn call(&mut self, request: FeedRequest) -> FeedReply {
        match self.sim.call(self.client, &request) {
            Reply::Feed(reply) => *reply,
            other => panic!("{request:?} gets {other:?}"),
        }
    }

    fn request(&self, command: FeedCommand) -> FeedRequest {
        FeedRequest::Command { group: self.group, incarnation: RUN, command }
    }

    fn command(&mut self, command: FeedCommand) -> FeedStatus {
        self.call(self.request(command)).partitions.remove(0).feed.unwrap()
    }

    fn status(&mut self) -> FeedStatus {
        for _ in 0..1_000 {
            let partitions = self.call(FeedRequest::List).partitions;
            if let Some(partition) = partitions.into_iter().find(|it| it.group == self.group) {
                return partition.feed.expect("it has a feed");
            }
        }
        panic!("the partition is never listed");
    }

    fn take_base(&mut self) {
        while self.command(FeedCommand::Copy).state.base != Base::Complete {}
    }

    fn replay(&mut self, replayed: &mut Replayed) {
        loop {
            let position = replayed.head.map_or(1, |head| head.position + 1);
            let reply =
                self.call(FeedRequest::Read { group: self.group, position, bytes_max: 30_000 });
            if reply.records.is_empty() {
                return;
            }
            for record in Records(&reply.records).map(Option::unwrap) {
                let before = replayed.head.replace(record.head()).unwrap_or_default();
                assert_eq!(
                    (record.position(), record.previous_hash()),
                    (before.position + 1, before.hash)
                );
                assert!(record.time_micros() > before.time_micros);
                replayed.events.extend(record.control().map(|control| control.event));
                for write in record.writes() {
                    match write.item {
                        Some(item) => replayed.items.insert(write.key.to_vec(), item.to_vec()),
                        None => replayed.items.remove(write.key),
                    };
                }
            }
        }
    }

    fn trim(&mut self, position: u64) -> FeedStatus {
        loop {
            let status = self.command(FeedCommand::Advance { position });
            if !status.is_trim_due() {
                return status;
            }
        }
    }

    fn checkpoint(&mut self) {
        let number = |sim: &Sim| sim.hosts[0].shard.store().stats().checkpoint_number;
        let before = number(&self.sim);
        while number(&self.sim) < before + 2 {
            self.write(0, Some(20));
        }
    }

    fn stored_items(&self) -> u64 {
        let groups = &self.sim.hosts[0].shard.store().groups;
        groups.stats(groups.ordinal(GroupId(self.group)).unwrap()).items
    }
}

#[test]
fn a_run_gives_the_items_through_power_cuts_and_trimming() {
    for seed in 0..3 {
        let (mut rig, mut replayed) = (Rig::new(seed), Replayed::default());
        rig.write_randomly(300);
        rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
        for round in 0..12 {
            rig.command(FeedCommand::Copy);
            rig.write_randomly(40);
            rig.restart(Sim::after_power_cut);
            rig.write_randomly(5);
            if round % 3 == 0 {
                rig.replay(&mut replayed);
                rig.trim(replayed.head.unwrap().position);
            }
        }
        rig.take_base();
        rig.checkpoint();
        assert_eq!(rig.stored_items(), rig.items.len() as u64, "records are not items");
        rig.replay(&mut replayed);
        assert!(replayed.items == rig.items, "seed {seed}");
        assert!(rig.trim(replayed.head.unwrap().position).backlog_bytes() < 1_000);
    }
}

#[test]
fn an_unlogged_base_gives_the_items_and_completes_only_after_its_last_slice() {
    let (mut rig, mut replayed) = (Rig::new(3), Replayed::default());
    rig.write_randomly(300);
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    let is_refused = |rig: &mut Rig, command| {
        let reply = rig.sim.call(rig.client, &rig.request(command));
        reply.code() == Some(ErrorCode::ConditionFailed)
    };
    let mut end = Head::default();
    loop {
        let reply = rig.call(rig.request(FeedCommand::ReadBase { hash: end.hash }));
        let record = Records(&reply.records).next().unwrap().unwrap();
        replayed
            .items
            .extend(record.writes().map(|it| (it.key.to_vec(), it.item.unwrap().to_vec())));
        let previous = std::mem::replace(&mut end, record.head());
        if record.control().unwrap().state.base == Base::Complete {
            assert!(is_refused(&mut rig, FeedCommand::CompleteBase { hash: previous.hash }));
            break;
        }
        assert!(is_refused(&mut rig, FeedCommand::CompleteBase { hash: end.hash }));
        assert!(is_refused(&mut rig, FeedCommand::ReadBase { hash: end.hash ^ 1 }));
        rig.write_randomly(20);
    }
    let status = rig.command(FeedCommand::CompleteBase { hash: end.hash });
    assert!(end.position > 3 && status.head.time_micros > end.time_micros);
    rig.restart(Sim::after_power_cut);
    assert_eq!(rig.status().state.base, Base::Complete);
    rig.replay(&mut replayed);
    assert_eq!(replayed.events, [Event::Begin(None), Event::BaseStored(end.position)]);
    assert!(replayed.items == rig.items);
}

#[test]
fn a_tick_logs_the_digest_of_the_items_alone() {
    let (mut rig, mut replayed) = (Rig::new(1), Replayed::default());
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.write_randomly(200);
    rig.sim.stop();
    rig.restart(Sim::after_kill);
    rig.command(FeedCommand::Tick);
    rig.replay(&mut replayed);
    let expected =
        rig.items.iter().fold(Digest::EMPTY, |sum, (key, item)| sum + Digest::of(key, item));
    assert!(
        matches!(replayed.events[..], [_, Event::Tick(Some((_, digest)))] if digest == expected)
    );
}

#[test]
fn neither_a_copy_nor_a_reader_gets_ahead_of_a_write_in_flight() {
    let (mut rig, mut replayed) = (Rig::new(2), Replayed::default());
    rig.write(1, Some(20));
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.sim.hosts[0].hold_log = true;
    rig.send_write(1, Some(30));
    let copy = rig.sim.ask(rig.client, &rig.request(FeedCommand::Copy));
    rig.replay(&mut replayed);
    assert_eq!(replayed.head.unwrap().position, 1);
    rig.sim.hosts[0].hold_log = false;
    rig.sim.wait(rig.client, copy);
    rig.replay(&mut replayed);
    assert_eq!(replayed.items, rig.items);
}

#[test]
fn timestamps_rise_across_the_split_of_a_stopped_feed() {
    let (mut rig, begin) = (Rig::new(3), FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    let time_micros = rig.command(begin).head.time_micros + 86_400_000_000;
    rig.command(FeedCommand::Raise { time_micros });
    let stopped = rig.command(FeedCommand::Stop { discard: true }).head;
    rig.checkpoint();
    let now = rig.sim.now;
    rig.sim.hosts[0].shard.split(GroupId(rig.group), Separator::before_hash(1 << 63), now).unwrap();
    rig.write_randomly(20);
    let listed = rig.call(FeedRequest::List).partitions;
    rig.group = listed.iter().map(|it| it.group).find(|it| *it != rig.group).unwrap();
    assert!(rig.command(begin).head.time_micros > stopped.time_micros);
}

#[test]
fn the_child_of_a_split_continues_where_its_parent_ended() {
    let (mut rig, mut parent) = (Rig::new(3), Replayed::default());
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.take_base();
    rig.write_randomly(200);
    let mut groups = vec![rig.group];
    // The second split is of a partition that is not the first, and that has a backlog in its tree.
    for hash in [1 << 62, 1 << 63] {
        rig.checkpoint();
        let (at_split, now) = (rig.status().head, rig.sim.now);
        rig.sim.hosts[0]
            .shard
            .split(GroupId(rig.group), Separator::before_hash(hash), now)
            .unwrap();
        rig.write_randomly(100);
        rig.restart(Sim::after_power_cut);
        rig.write_randomly(100);
        let listed = rig.call(FeedRequest::List).partitions;
        let child = listed.iter().map(|it| it.group).find(|it| !groups.contains(it)).unwrap();
        let split = std::mem::replace(&mut rig.group, child);
        groups.push(child);
        let mut replayed = Replayed::default();
        rig.replay(&mut replayed);
        let Event::Begin(Some((named, inherited))) = replayed.events[0] else {
            panic!("{replayed:?}")
        };
        assert_eq!((named.0, inherited.position), (split, at_split.position));
        rig.take_base();
    }
    rig.checkpoint();
    rig.restart(Sim::after_power_cut);
    let ends = [Some(1 << 62), Some(1 << 63), None].map(|hash| hash.map(Separator::before_hash));
    let mut all = Items::new();
    for (group, end) in groups.into_iter().zip(ends) {
        rig.group = group;
        rig.replay(&mut parent);
        let items = std::mem::take(&mut parent).items.into_iter();
        all.extend(
            items.filter(|(key, _)| end.as_ref().is_none_or(|end| &key[..] < end.as_bytes())),
        );
    }
    assert!(all == rig.items);
}

#[test]
fn a_feed_stops_at_its_budget_and_writes_go_on() {
    let (mut rig, mut replayed) = (Rig::new(4), Replayed::default());
    rig.command(FeedCommand::Begin { budget_bytes: 50_000 });
    rig.write_randomly(200);
    let status = rig.status();
    assert!(matches!(status.state.stop, Stop::Stopped { reason: StopReason::Budget, .. }));
    assert!(status.backlog_bytes() < 60_000 && !status.is_finished());
    let command = FeedCommand::Begin { budget_bytes: BUDGET_BYTES };
    let next = FeedRequest::Command { group: rig.group, incarnation: RUN + 1, command };
    assert_eq!(rig.sim.call(rig.client, &next).code(), Some(ErrorCode::ConditionFailed));
    rig.replay(&mut replayed);
    assert_eq!(replayed.events.last(), Some(&Event::Stop));
    rig.trim(status.end());
    rig.call(next);
    let late = rig.request(FeedCommand::Advance { position: u64::MAX });
    assert_eq!(rig.sim.call(rig.client, &late).code(), Some(ErrorCode::ConditionFailed));
}

#[test]
fn a_backlog_gives_way_on_a_full_disk() {
    let mut rig = Rig::new(5);
    rig.command(FeedCommand::Begin { budget_bytes: 32 << 20 });
    (0..1_000).for_each(|_| rig.write(1, Some(3_000)));
    let disk = &mut rig.sim.hosts[0].disk;
    disk.set_bytes_max(ShardFile::Pages, disk.file_bytes(ShardFile::Pages));
    let refused = (0..100_000).find_map(|_| {
        let sent = rig.send_write(1, Some(3_000));
        rig.sim.wait(rig.client, sent).code()
    });
    assert_eq!(refused, Some(ErrorCode::DiskFull));
    let status = rig.status();
    assert!(matches!(status.state.stop, Stop::Stopped { reason: StopReason::DiskFull, .. }));
    assert!(rig.trim(0).backlog_bytes() < 1_000);
    rig.sim.steps(20_000);
    (2..300).for_each(|number| rig.write(number, Some(3_000)));
}

#[test]
fn disaster_recovery_ends_the_run_and_its_rows_are_trimmed() {
    let mut rig = Rig::new(6);
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.write_randomly(100);
    rig.checkpoint();
    rig.write_randomly(5);
    rig.restart(|sim| sim.after_recover(None));
    let page = rig.sim.call(rig.client, &scan(rig.table.id.0)).page();
    assert!(page.items.iter().map(bytes).eq(rig.items.values().cloned()));
    let status = rig.status();
    assert!(matches!(status.state.stop, Stop::Stopped { reason: StopReason::Recovered, .. }));
    let running = rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    assert!(
        running.backlog_bytes() > 10_000 && rig.trim(running.head.position).backlog_bytes() < 1_000
    );
}

#[test]
fn a_retired_table_serves_only_its_feed_also_after_a_restart() {
    let mut rig = Rig::new(9);
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.write_randomly(20);
    let order = ShardMessage::RetirePartitions { table: rig.table.id, from: Peer(0) };
    rig.sim.hosts[0].shard.deliver(order, rig.sim.now);
    for _ in 0..2 {
        let (table, late) = (rig.table.id.0, bytes(&item("late", "write")));
        assert_eq!(
            rig.sim.call(rig.client, &put(table, &late)).code(),
            Some(ErrorCode::UnknownTable)
        );
        assert_eq!(rig.sim.call(rig.client, &scan(table)).code(), Some(ErrorCode::UnknownTable));
        rig.take_base();
        let mut replayed = Replayed::default();
        rig.replay(&mut replayed);
        assert_eq!(replayed.items, rig.items);
        rig.restart(Sim::after_power_cut);
    }
}

#[test]
fn a_retired_table_gives_way_to_a_full_disk_or_a_second_deletion() {
    let mut rig = Rig::new(10);
    let start = ArchiveCommand::Start { settings: ArchiveSettings::default(), node_id: [1; 16] };
    rig.sim.call(
        rig.client,
        &AdminRequest { command: &AdminCommand::Archive(Box::new(start)).to_json() },
    );
    let [first, _] = [(); 2].map(|()| {
        let table = rig.sim.create_table("passing", None, 1);
        rig.sim.call(rig.client, &DeleteTableRequest { name: "passing" }).table();
        retired_name(table.id.0)
    });
    let partitions = |rig: &mut Rig| {
        rig.sim.steps(30_000);
        rig.call(FeedRequest::List).partitions.len()
    };
    assert_eq!(partitions(&mut rig), 3);
    rig.sim.call(rig.client, &DeleteTableRequest { name: &first }).table();
    assert_eq!(partitions(&mut rig), 2);
    let disk = &mut rig.sim.hosts[0].disk;
    disk.set_bytes_max(ShardFile::Pages, disk.file_bytes(ShardFile::Pages));
    let refused = (0..100_000).find_map(|number| {
        let sent = rig.send_write(number, Some(9_000));
        rig.sim.wait(rig.client, sent).code()
    });
    assert_eq!((refused, partitions(&mut rig)), (Some(ErrorCode::DiskFull), 2));
    for _ in 0..70 {
        rig.sim.hosts[0].shard.occupy_free_space(0);
        rig.sim.now.0 += 500_000_000;
        rig.sim.steps(100);
    }
    assert_eq!(partitions(&mut rig), 1, "the archive has had its time");
}

#[test]
fn a_second_deletion_needs_no_retirement_and_spares_a_live_table() {
    let mut rig = Rig::new(11);
    let start = ArchiveCommand::Start { settings: ArchiveSettings::default(), node_id: [1; 16] };
    let command = &AdminCommand::Archive(Box::new(start)).to_json();
    rig.sim.call(rig.client, &AdminRequest { command });
    let name = &retired_name(rig.sim.create_table("passing", None, 1).id.0);
    let again = DeleteTableRequest { name };
    assert_eq!(rig.sim.call(rig.client, &again).code(), Some(ErrorCode::UnknownTable));
    let first = rig.sim.ask(rig.client, &DeleteTableRequest { name: "passing" });
    rig.sim.steps(100);
    rig.sim.call(rig.client, &again).table();
    rig.sim.wait(rig.client, first).table();
    assert_eq!(rig.call(FeedRequest::List).partitions.len(), 1);
}

forebay_core::catches! {
    ForgetRetirement => a_retired_table_serves_only_its_feed_also_after_a_restart,
    ExportInFlight => neither_a_copy_nor_a_reader_gets_ahead_of_a_write_in_flight,
    CopyStale => neither_a_copy_nor_a_reader_gets_ahead_of_a_write_in_flight,
    ReplayWithoutRecord => a_run_gives_the_items_through_power_cuts_and_trimming,
    ForgetFeedState => a_run_gives_the_items_through_power_cuts_and_trimming,
    RejectCursorWhenFull => a_backlog_gives_way_on_a_full_disk,
    KeepFeedAfterRecover => disaster_recovery_ends_the_run_and_its_rows_are_trimmed,
}
