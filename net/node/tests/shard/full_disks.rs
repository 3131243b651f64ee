//! What frees space has space: deletes with records, expiry and DeleteTable, alone and behind full followers.

use forebay_core::changes::{BaseConfig, Config, IndexTarget, Limits, Record};
use forebay_core::global::{Content, ReplicaChange, Version, Versioned};
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    AdminRequest, ChangeReply, ChangeRequest, DeleteTableRequest, ErrorCode, FeedCommand,
    FeedRequest, GlobalRequest, Kind, PartitionRequest,
};
use forebay_core::table::{
    FeatureState, Index, Projected, Stream, StreamView, TableDescription, to_json,
};
use forebay_net::admin::{AdminAnswer, AdminCommand, ArchiveCommand, ArchiveSettings};
use forebay_net::frame::{self, SendBuf};
use forebay_storage::block::ShardFile;

use super::cluster::Cluster;
use super::requests::{bytes, delete, get, item, key, put};
use super::shell::{Client, Reply, Sim, SimConfig, create_table};
use super::unable::code_of;

/// The table's id in another region.
const PEER: u64 = 11;

/// An item whose TTL has passed.
fn filler(number: usize, value_bytes: usize) -> Vec<u8> {
    bytes(&item(&number.to_string(), "x".repeat(value_bytes)).with("expires", 1_600_000_000))
}

/// Stops the pages file's growth, and puts items until checkpoints make space for no more. Returns their number.
pub(crate) fn fill(sim: &mut Sim, client: Client, table: u64, value_bytes: usize) -> usize {
    let disk = &mut sim.hosts[0].disk;
    disk.set_bytes_max(ShardFile::Pages, disk.file_bytes(ShardFile::Pages));
    sim.hosts[0].shard.occupy_free_space(50 * value_bytes);
    let (mut count, mut was_rejected) = (0, false);
    loop {
        match sim.call(client, &put(table, &filler(count, value_bytes))).code() {
            None => (count, was_rejected) = (count + 1, false),
            Some(ErrorCode::DiskFull) if was_rejected => return count,
            Some(ErrorCode::DiskFull) => {
                was_rejected = true;
                sim.steps(1_500);
            }
            Some(other) => panic!("{other:?}"),
        }
    }
}

/// Has a stream and a TTL.
fn base_config(table: &TableDescription, is_global: bool, view: StreamView) -> BaseConfig {
    let add = ReplicaChange::Add { own: "here".into(), region: "there".into() };
    let mut state = FeatureState::default();
    state.change_replicas(table.id.0, &add, 1).unwrap();
    BaseConfig {
        revision: 1,
        schema: table.schema.clone(),
        hash_seed: table.hash_seed,
        indexes: Vec::new(),
        ttl_attribute: Some("expires".to_owned()),
        stream: Some(Stream { created: 1, view, disabled: None }),
        stream_table: Some(9),
        regions: is_global.then_some(state.replicas.unwrap().regions),
        limits: Limits::default(),
    }
}

fn configure(config: BaseConfig) -> PartitionRequest {
    PartitionRequest::Configure(to_json(&Config::Base(Box::new(config))))
}

/// A standalone node whose disk one table has filled.
struct Full {
    sim: Sim,
    client: Client,
    table: TableDescription,
    count: usize,
}

impl Full {
    fn new(value_bytes: usize) -> Full {
        let mut sim = Sim::new(SimConfig::SMALL, 8);
        let (table, client) = (sim.create_table("full", None, 1), sim.connect(0));
        let rest = sim.create_table("rest", None, 1).id.0;
        let count = fill(&mut sim, client, table.id.0, value_bytes);
        fill(&mut sim, client, rest, 100);
        Full { sim, client, table, count }
    }

    fn ask_queue(&mut self, request: PartitionRequest) -> ChangeReply {
        let request = ChangeRequest::Partition(self.table.partitions[0].group.0, request);
        match self.sim.call(self.client, &request) {
            Reply::Change(reply) => *reply,
            other => panic!("{request:?} gets {other:?}"),
        }
    }

    fn configure(&mut self, is_global: bool) {
        let request = configure(base_config(&self.table, is_global, StreamView::OldImage));
        self.ask_queue(request);
    }

    /// Acknowledges all records, as a pump does. Returns how many were changes.
    fn deliver(&mut self) -> usize {
        let (mut delivered, mut changes) = (None, 0);
        self.sim.steps(100);
        loop {
            let records = self.ask_queue(PartitionRequest::Read { delivered }).records;
            let Some(last) = records.last().map(|it| Record::trusted(it).place()) else {
                return changes;
            };
            changes += records.iter().filter_map(|it| Record::trusted(it).write()).count();
            delivered = Some((last.position, last.time_micros));
        }
    }

    fn delete(&mut self, number: usize) -> Option<ErrorCode> {
        self.sim.call(self.client, &delete(self.table.id.0, &key(&number.to_string()))).code()
    }

    fn replicate_delete(&mut self, number: usize) -> Option<ErrorCode> {
        let (mut key, mut value) = (KeyBuf::new(), Vec::new());
        key.set(&self.table.hash_seed, number.to_string().as_bytes(), b"").unwrap();
        let version = Version { time_micros: 1, origin: PEER };
        Versioned { version, content: Content::Tombstone { deleted_micros: 1 } }.encode(&mut value);
        let rows = vec![(key.as_bytes().to_vec(), value)];
        let request =
            PartitionRequest::Global(Box::new(GlobalRequest::Replicate { peer: PEER, rows }));
        let request = ChangeRequest::Partition(self.table.partitions[0].group.0, request);
        self.sim.call(self.client, &request).code()
    }

    fn assert_has_space(&mut self) {
        self.sim.steps(3_000);
        let table = self.sim.create_table("next", None, 1).id.0;
        assert!(fill(&mut self.sim, self.client, table, 40_000) > 20);
    }
}

#[test]
fn deletes_with_old_images_free_a_full_disk() {
    for is_global in [false, true] {
        let mut full = Full::new(40_000);
        full.configure(is_global);
        (0..full.count).for_each(|number| assert_eq!(full.delete(number), None, "{number}"));
        assert_eq!(full.deliver(), full.count);
        full.assert_has_space();
    }
}

#[test]
fn on_a_full_disk_large_records_are_delivered_one_at_a_time() {
    let mut full = Full::new(40_000);
    full.configure(false);
    full.deliver();
    (0..3).for_each(|number| assert_eq!(full.delete(number), None));
    for _ in 0..3 {
        let records = full.ask_queue(PartitionRequest::Read { delivered: None }).records;
        assert_eq!(records.iter().filter_map(|it| Record::trusted(it).write()).count(), 1);
        full.sim.steps(100);
    }
}

#[test]
fn on_a_full_disk_deletes_wait_for_an_index_if_the_stream_copies_their_items() {
    let throttled = Some(ErrorCode::Overloaded);
    for (view, later) in [(StreamView::OldImage, throttled), (StreamView::KeysOnly, None)] {
        let mut full = Full::new(40_000);
        let index = Index {
            name: "copy".to_owned(),
            schema: full.table.schema.clone().into(),
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        let indexes = vec![IndexTarget { index, table: 10, backfill: 0 }];
        let mut config = BaseConfig { indexes, ..base_config(&full.table, true, view) };
        config.regions.as_mut().unwrap().members.get_mut("there").unwrap().table = Some(PEER);
        full.ask_queue(configure(config));
        let codes = [full.delete(0), full.delete(1), full.replicate_delete(3)];
        assert_eq!(codes, [None, later, later], "{view:?}");
        full.deliver();
        assert_eq!(full.delete(2), None, "the index has caught up");
    }
}

#[test]
fn on_a_full_disk_ticks_do_not_pile_up_behind_a_consumer() {
    let mut full = Full::new(40_000);
    full.configure(false);
    full.deliver();
    let [none, one, more] = [0, 1, 5].map(|ticks| {
        (0..ticks).for_each(|_| _ = full.ask_queue(PartitionRequest::Tick));
        full.sim.steps(100);
        full.ask_queue(PartitionRequest::Read { delivered: None }).records.len()
    });
    assert!(none < one && one == more, "{none}, {one}, {more}");
}

#[test]
fn expiry_frees_a_full_disk() {
    let mut full = Full::new(40_000);
    full.configure(false);
    let sweep = |_| {
        full.ask_queue(PartitionRequest::Sweep { after: Vec::new(), now_micros: u64::MAX });
        full.deliver()
    };
    assert_eq!((0..200).map(sweep).sum::<usize>(), full.count);
    full.assert_has_space();
}

#[test]
fn a_feed_whose_records_of_deletes_use_up_their_reserve_gives_way() {
    let mut full = Full::new(40_000);
    let (group, command) =
        (full.table.partitions[0].group.0, FeedCommand::Begin { budget_bytes: 1 << 30 });
    full.sim.call(full.client, &FeedRequest::Command { group, incarnation: 7, command });
    // Deletes of absent items free nothing.
    let absent = key(&"k".repeat(1_000));
    let rejected = (0..5_000)
        .find_map(|_| full.sim.call(full.client, &delete(full.table.id.0, &absent)).code());
    assert_eq!(rejected, Some(ErrorCode::DiskFull));
    (0..full.count).for_each(|number| assert_eq!(full.delete(number), None));
    full.assert_has_space();
}

#[test]
fn a_table_is_deleted_when_undelivered_records_have_used_up_their_reserve() {
    let mut full = Full::new(40_000);
    full.configure(true);
    // In a global table, the delete of an absent item leaves a tombstone.
    assert_eq!(
        (full.count..10_000).find_map(|number| full.delete(number)),
        Some(ErrorCode::DiskFull)
    );
    let created = full.sim.call(full.client, &create_table("next", b'S', None, 1));
    assert_eq!(created.code(), Some(ErrorCode::DiskFull));
    assert_eq!(full.sim.call(full.client, &DeleteTableRequest { name: "full" }).code(), None);
    full.assert_has_space();
}

#[test]
fn a_delete_whose_reserve_is_used_up_says_what_else_frees_space() {
    for (view, cause) in
        [(StreamView::KeysOnly, "earlier changes still wait"), (StreamView::OldImage, "old images")]
    {
        let mut full = Full::new(40_000);
        let (request, table) = (configure(base_config(&full.table, true, view)), full.table.id.0);
        full.ask_queue(request);
        let rejected = (full.count..10_000)
            .map(|number| full.sim.call(full.client, &delete(table, &key(&number.to_string()))))
            .find(|reply| reply.code().is_some());
        let Some(Reply::Error(error)) = rejected else { panic!("no delete is rejected") };
        let words = error.message;
        assert!(words.contains(cause) && words.contains("disable the stream"), "{words}");
    }
}

#[test]
fn a_feed_ticks_when_undelivered_records_have_used_up_their_reserve() {
    let mut full = Full::new(40_000);
    let group = full.table.partitions[0].group.0;
    let ask = |full: &mut Full, command: FeedCommand| {
        full.sim.call(full.client, &FeedRequest::Command { group, incarnation: 7, command }).code()
    };
    assert_eq!(ask(&mut full, FeedCommand::Begin { budget_bytes: 1 << 30 }), None);
    full.configure(true);
    let rejected = (full.count..10_000).find_map(|number| full.delete(number));
    assert_eq!(rejected, Some(ErrorCode::DiskFull));
    (0..300).for_each(|number| assert_eq!(ask(&mut full, FeedCommand::Tick), None, "{number}"));
}

#[test]
fn puts_for_which_no_majority_has_space_do_not_block_the_deletes_behind_them() {
    let mut cluster = Cluster::new(75, &[0, 1, 2], 3);
    let table = cluster.create_table("full", 1).id.0;
    let leader = cluster.leader_of_last();
    (0..3).for_each(|place| cluster.fill_disk(place, place != leader));
    let (mut count, mut rejections) = (0, 0);
    while rejections < 20 {
        match cluster.ask(leader, &put(table, &filler(count, 40_000))).expect("a response") {
            (Kind::WriteReply, _) => count += 1,
            (_, error) => {
                assert_eq!(code_of(&error), ErrorCode::DiskFull);
                rejections += 1;
                cluster.millis(200);
            }
        }
    }
    for number in 0..count {
        let deleted = cluster.ask(leader, &delete(table, &key(&number.to_string())));
        assert_eq!(deleted.expect("a response").0, Kind::WriteReply);
    }
    cluster.ask_all(&put(table, &filler(0, 40_000)), Kind::WriteReply);
}

#[test]
fn a_partition_asks_disabled_streams_to_give_way_only_when_its_majority_is_full() {
    for first in 0..2 {
        let mut cluster = Cluster::new(75, &[0, 1, 2], 3);
        let table = cluster.create_table("full", 1);
        let leader = cluster.leader_of_last();
        let request = ChangeRequest::Partition(
            table.partitions[0].group.0,
            configure(base_config(&table, false, StreamView::KeysOnly)),
        );
        cluster.ask_all(&request, Kind::ChangeReply);
        if first == 0 {
            // A brief absence changes nothing.
            cluster.kill((leader + 1) % 3);
        }
        for (offset, is_majority) in [(first, false), (2, true)] {
            let place = (leader + offset) % 3;
            cluster.fill_disk(place, true);
            // Checkpoints free what their entries had reserved. Small items still fit, so no claim is rejected.
            for _ in 0..4 {
                cluster.nodes[place].shard.as_mut().unwrap().occupy_free_space(10_000);
                cluster.millis(500);
            }
            let reply = cluster.ask_all(&request, Kind::ChangeReply);
            let is_full = String::from_utf8_lossy(&reply).contains(r#""is_disk_full":true"#);
            assert_eq!(is_full, is_majority, "node {place}, led by {leader}");
        }
    }
}

#[test]
fn a_leader_without_its_reserve_yields_to_a_full_follower_that_has_it() {
    let mut cluster = Cluster::new(75, &[0, 1, 2], 3);
    let table = cluster.create_table("full", 1);
    let (id, leader) = (table.id.0, cluster.leader_of_last());
    let request = configure(base_config(&table, false, StreamView::KeysOnly));
    cluster.ask_all(
        &ChangeRequest::Partition(table.partitions[0].group.0, request),
        Kind::ChangeReply,
    );
    cluster.ask_all(&put(id, &filler(0, 100)), Kind::WriteReply);
    for place in (0..3).cycle().take(12) {
        cluster.fill_disk(place, true);
        cluster.nodes[place].shard.as_mut().unwrap().occupy_free_space(0);
        cluster.millis(200);
    }
    let shard = cluster.nodes[leader].shard.as_mut().unwrap();
    shard.occupy_blocks(shard.store().stats().pages_free_blocks - 100, 1);
    cluster.millis(500);
    let (_, error) = cluster.ask(leader, &put(id, &filler(1, 100))).expect("a response");
    assert_eq!(code_of(&error), ErrorCode::DiskFull);
    cluster.ask_all(&delete(id, &key("0")), Kind::WriteReply);
    assert_ne!(cluster.leader_of_last(), leader);
}

#[test]
fn a_file_that_an_earlier_release_has_filled_regains_its_reserves() {
    let mut full = Full::new(40_000);
    full.configure(false);
    full.sim.steps(3_000);
    // Commit 9d1ece1 keeps 256 blocks for deletes.
    let shard = &mut full.sim.hosts[0].shard;
    let free_blocks = shard.store().stats().pages_free_blocks;
    shard.occupy_blocks(free_blocks - 260, 1);
    full.sim.steps(10);
    for number in 0..full.count {
        assert_eq!(full.delete(number), None, "{number}");
        assert_eq!(full.deliver(), 1);
    }
    full.assert_has_space();
}

/// A cluster, its table, the leader, and the followers, whose disks are full and fragmented.
fn fragmented_followers() -> (Cluster, u64, usize, [usize; 2]) {
    let mut cluster = Cluster::new(75, &[0, 1, 2], 3);
    let table = cluster.create_table("full", 1).id.0;
    let leader = cluster.leader_of_last();
    let followers = [1, 2].map(|offset| (leader + offset) % 3);
    for place in followers {
        cluster.fill_disk(place, true);
        cluster.nodes[place].shard.as_mut().unwrap().occupy_blocks(u64::MAX, 5);
    }
    (cluster, table, leader, followers)
}

#[test]
fn a_leader_withdraws_a_burst_of_puts_that_blocks_its_followers() {
    let (mut cluster, table, leader, _) = fragmented_followers();
    let mut burst = SendBuf::new();
    for number in 0..12 {
        frame::append(&mut burst, number as u64, &put(table, &filler(number, 55_000)));
    }
    assert_eq!(cluster.send(leader, &burst).expect("a response").0, Kind::WriteReply);
    cluster.millis(500);
    assert!(
        cluster.ask(leader, &put(table, &filler(99, 1))).is_none_or(|it| it.0 != Kind::WriteReply)
    );
    cluster.millis(5_000);
    let successor = cluster.leader_of_last();
    let (_, first) = cluster.ask(successor, &get(table, &key("0"))).expect("a response");
    assert!(first.len() > 55_000, "the acknowledged put stays");
    for number in 0..12 {
        let deleted = cluster.ask(successor, &delete(table, &key(&number.to_string())));
        assert_eq!(deleted.expect("a response").0, Kind::WriteReply);
    }
}

#[test]
fn large_puts_for_which_fragmented_followers_have_no_run_do_not_block_the_log() {
    let (mut cluster, table, leader, followers) = fragmented_followers();
    let mut rejections = 0;
    for number in 0..30 {
        let large = cluster.ask(leader, &put(table, &filler(number, 40_000))).expect("a response");
        if large.0 != Kind::WriteReply {
            assert_eq!(code_of(&large.1), ErrorCode::DiskFull);
            rejections += 1;
        }
        let small = cluster.ask(leader, &put(table, &filler(100 + number, 100)));
        assert_eq!(small.expect("a response").0, Kind::WriteReply);
        cluster.millis(100);
    }
    assert!(rejections > 20, "{rejections}");
    followers.into_iter().for_each(|place| cluster.fill_disk(place, false));
    cluster.ask_all(&put(table, &filler(0, 40_000)), Kind::WriteReply);
}

fn archive_command(command: ArchiveCommand) -> Vec<u8> {
    AdminCommand::Archive(Box::new(command)).to_json()
}

fn start_archive() -> Vec<u8> {
    archive_command(ArchiveCommand::Start {
        settings: ArchiveSettings::default(),
        node_id: [1; 16],
    })
}

#[test]
fn the_archive_claims_its_folder_on_a_full_disk() {
    let mut full = Full::new(40_000);
    full.sim.call(full.client, &AdminRequest { command: &start_archive() });
    let claim =
        archive_command(ArchiveCommand::Claim { cluster_id: [1; 16], checked: Default::default() });
    let reply = full.sim.call(full.client, &AdminRequest { command: &claim });
    let Reply::Admin(json) = reply else { panic!("{reply:?}") };
    let AdminAnswer::Archive(state) = serde_json::from_slice(&json).unwrap() else {
        panic!("no state")
    };
    assert_eq!(state.claims.unwrap().last.number, 1);
}

#[test]
fn a_deleted_tables_unarchived_writes_outlast_a_full_disk_and_an_absence_but_not_two_full_disks() {
    let mut cluster = Cluster::new(75, &[0, 1, 2], 3);
    let group = cluster.create_table("full", 1).partitions[0].group.0;
    let leader = cluster.leader_of_last();
    cluster.ask_all(&AdminRequest { command: &start_archive() }, Kind::AdminReply);
    (0..3).for_each(|place| _ = cluster.ask(place, &DeleteTableRequest { name: "full" }));
    cluster.millis(4_000);
    cluster.kill((leader + 2) % 3);
    for (place, is_kept) in [(leader, true), ((leader + 1) % 3, false)] {
        cluster.fill_disk(place, true);
        for _ in 0..40 {
            cluster.nodes[place].shard.as_mut().unwrap().occupy_free_space(0);
            cluster.millis(1_000);
        }
        assert_eq!(cluster.members().iter().any(|(_, it)| it.group == group), is_kept);
    }
}

forebay_core::catches! {
    IgnoreFullFollowers => puts_for_which_no_majority_has_space_do_not_block_the_deletes_behind_them,
}
