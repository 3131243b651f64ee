//! The archive and a stream read the same rows, each at its own pace.

use forebay_core::changes::rows::{RowKey, feed_key, queue_key};
use forebay_core::changes::{BaseConfig, Config, IndexTarget, Limits, QueueStatus, Record};
use forebay_core::message::{ChangeReply, ChangeRequest, LogRead, PartitionRequest};
use forebay_core::table::{Index, Projected, Stream, StreamView, from_json, to_json};
use forebay_storage::store::Read;

use super::*;

impl Rig {
    fn streamed(seed: u64, budget_bytes: u64) -> Rig {
        let mut rig = Rig::new(seed);
        rig.enable_stream();
        rig.command(FeedCommand::Begin { budget_bytes });
        rig
    }

    fn enable_stream(&mut self) {
        let stream = Stream { created: 1, view: StreamView::NewImage, disabled: None };
        self.configure(Vec::new(), Some(stream));
    }

    fn configure(&mut self, indexes: Vec<IndexTarget>, stream: Option<Stream>) {
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: self.table.schema.clone(),
            hash_seed: self.table.hash_seed,
            indexes,
            ttl_attribute: None,
            stream,
            stream_table: stream.map(|_| 9),
            regions: None,
            limits: Limits { lag_micros: u64::MAX, ..Limits::default() },
        }));
        self.ask_queue(PartitionRequest::Configure(to_json(&config)));
    }

    fn ask_queue(&mut self, request: PartitionRequest) -> ChangeReply {
        match self.sim.call(self.client, &ChangeRequest::Partition(self.group, request)) {
            Reply::Change(reply) => *reply,
            other => panic!("{other:?}"),
        }
    }

    /// Applies the stream's backlog to `items`, and acknowledges it.
    fn deliver(&mut self, items: &mut Items) {
        let mut delivered = None;
        loop {
            let records = self.ask_queue(PartitionRequest::Read { delivered }).records;
            let Some(last) = records.last().map(|it| Record::trusted(it).place()) else {
                return self.rest();
            };
            for write in records.iter().filter_map(|it| Record::parse(it).unwrap().write()) {
                match write.item {
                    Some(item) => items.insert(write.key.to_vec(), item.to_vec()),
                    None => items.remove(write.key),
                };
            }
            delivered = Some((last.position, last.time_micros));
        }
    }

    /// Acknowledges the stream's records up to this one.
    fn acknowledge(&mut self, record: &[u8]) -> QueueStatus {
        let place = Record::trusted(record).place();
        let delivered = Some((place.position, place.time_micros));
        let status =
            self.ask_queue(PartitionRequest::Read { delivered }).partitions.remove(0).status;
        from_json(status.unwrap().as_bytes()).unwrap()
    }

    fn applied_slot(&self) -> u64 {
        let groups = &self.sim.hosts[0].shard.store().groups;
        groups.stats(groups.ordinal(GroupId(self.group)).unwrap()).applied_slot.0
    }

    /// Lets the shard's timers run.
    fn rest(&mut self) {
        for _ in 0..8 {
            self.sim.now.0 += 400_000_000;
            self.sim.steps(100);
        }
    }

    /// The positions that have a row.
    fn rows(&self, key: fn(GroupId, u64) -> RowKey) -> Vec<u64> {
        let (store, id) = (self.sim.hosts[0].shard.store(), GroupId(self.group));
        let group = store.groups.ordinal(id).unwrap();
        (1..2_000)
            .filter(|at| !matches!(store.get(group, &key(id, *at), &mut Vec::new()), Read::Absent))
            .collect()
    }
}

#[test]
fn a_lagging_stream_holds_the_writes_of_its_own_partition_only() {
    let mut rig = Rig::new(5);
    rig.table = rig.sim.create_table("halves", None, 2);
    rig.group = rig.table.partitions[0].group.0;
    rig.enable_stream();
    (0..100).for_each(|number| rig.write(number, Some(20)));
    rig.rest();
    let mut reply = rig.ask_queue(PartitionRequest::Read { delivered: None });
    let status: QueueStatus =
        from_json(reply.partitions.remove(0).status.unwrap().as_bytes()).unwrap();
    let place = Record::trusted(&reply.records[1]).place();
    let read = LogRead {
        group: rig.group,
        consumer: status.consumers().next().unwrap().consumer,
        delivered: Some((place.position, place.time_micros)),
        was_impeded: false,
        revision: 1,
    };
    rig.sim.call(rig.client, &ChangeRequest::Read(vec![read]));

    let sent = Vec::from_iter((100..200).map(|number| rig.send_write(number, Some(20))));
    rig.sim.steps(2_000);
    let written = rig.sim.peer(rig.client).replies.len();
    assert!((35..65).contains(&written), "{written} of 100 writes");
    rig.rest();
    sent.into_iter().for_each(|it| assert_eq!(rig.sim.wait(rig.client, it), Reply::Written(None)));
}

#[test]
fn a_change_has_one_row_until_one_record_trims_all_and_then_nothing_is_logged() {
    let mut rig = Rig::streamed(1, BUDGET_BYTES);
    (0..300).for_each(|number| rig.write(number, Some(20)));
    assert_eq!((rig.rows(feed_key).len(), rig.rows(queue_key).len()), (1, 301));
    rig.deliver(&mut Items::new());
    let held = rig.rows(queue_key);
    assert!((2..=301).all(|position| held.contains(&position)));
    assert_eq!(rig.command(FeedCommand::Advance { position: 301 }).head.position, 302);
    for _ in 0..2 {
        rig.rest();
        let left = rig.rows(queue_key);
        assert_eq!((left[0], left[left.len() - 1]), (302, held[held.len() - 1] + 1));
        assert_eq!(rig.rows(feed_key), [302]);
    }
}

#[test]
fn both_consumers_get_every_write_through_power_cuts_whichever_is_behind() {
    // With the smaller budget, the archive often holds too much to share more.
    for (seed, budget_bytes) in [(2, BUDGET_BYTES), (3, 2 << 20)] {
        let mut rig = Rig::streamed(seed, budget_bytes);
        let (mut archived, mut streamed) = (Replayed::default(), Items::new());
        for round in 1..=12 {
            rig.write_randomly(40);
            rig.command([FeedCommand::Tick, FeedCommand::Copy][round % 2]);
            rig.write_randomly(10);
            rig.restart(Sim::after_power_cut);
            rig.write_randomly(round % 2);
            if round % 3 == 0 {
                rig.deliver(&mut streamed);
                assert!(streamed == rig.items, "round {round}");
            }
            if round % 4 == 0 {
                rig.replay(&mut archived);
                assert!(archived.items == rig.items, "round {round}");
                rig.trim(archived.head.unwrap().position - 5);
            }
        }
    }
}

#[test]
fn only_the_archive_gets_the_changes_that_alter_no_index() {
    let (mut rig, mut archived) = (Rig::new(6), Replayed::default());
    let (name, schema) = ("keys".to_owned(), rig.table.schema.clone().into());
    let projected = Projected::KeysOnly;
    let index = Index { name, schema, projected, is_local: false, declared_capacity: None };
    rig.configure(vec![IndexTarget { index, table: 9, backfill: 0 }], None);
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    (0..150).for_each(|number| rig.write(number, Some(20)));
    let queued = rig.rows(queue_key);
    assert!(queued.len() >= 150, "each new item is queued");
    (0..150).for_each(|number| rig.write(number, Some(30)));
    assert_eq!(rig.rows(queue_key), queued);
    // Shared rows and the archive's own rows now alternate.
    for round in 0..6 {
        rig.write_randomly(60);
        rig.restart(Sim::after_power_cut);
        rig.replay(&mut archived);
        assert!(archived.items == rig.items, "round {round}");
        rig.trim(archived.head.unwrap().position - 5);
    }
}

#[test]
fn a_stopped_archive_keeps_its_backlog_and_holds_no_later_row() {
    let (mut rig, mut archived) = (Rig::streamed(4, 16_000), Replayed::default());
    (0..400).for_each(|number| rig.write(number, Some(20)));
    rig.deliver(&mut Items::new());
    assert!(rig.rows(queue_key).len() < 15, "{:?}", rig.rows(queue_key));
    rig.replay(&mut archived);
    assert_eq!(archived.events.last(), Some(&Event::Stop));
}

#[test]
fn after_disaster_recovery_a_new_run_follows_the_shared_rows() {
    let mut rig = Rig::streamed(5, BUDGET_BYTES);
    rig.write_randomly(100);
    rig.checkpoint();
    rig.restart(|sim| sim.after_recover(None));
    let mut archived = Replayed { head: Some(rig.status().head), ..Replayed::default() };
    rig.enable_stream();
    rig.command(FeedCommand::Begin { budget_bytes: BUDGET_BYTES });
    rig.take_base();
    rig.write_randomly(50);
    rig.deliver(&mut Items::new());
    rig.replay(&mut archived);
    assert!(archived.items == rig.items);
}

#[test]
fn a_recovered_partition_serves_with_an_unshared_backlog_larger_than_the_cache() {
    let mut rig = Rig::streamed(6, BUDGET_BYTES);
    rig.write_randomly(10);
    rig.command(FeedCommand::Stop { discard: true });
    rig.trim(0);
    rig.deliver(&mut Items::new());
    (0..2 * SimConfig::SMALL.cache_bytes / 9_000).for_each(|_| rig.write(1, Some(9_000)));
    rig.checkpoint();
    rig.restart(|sim| sim.after_recover(None));
    rig.write(1, Some(20));
}

#[test]
fn both_consumers_trim_while_the_pacer_holds_writes() {
    let mut rig = Rig::streamed(7, BUDGET_BYTES);
    (0..100).for_each(|number| rig.write(number, Some(20)));
    let records = rig.ask_queue(PartitionRequest::Read { delivered: None }).records;
    rig.sim.hosts[0].hold_pages = true;
    (100..400).for_each(|number| _ = rig.send_write(number, Some(5_000)));
    rig.sim.steps(3_000);
    rig.client = rig.sim.connect(0);
    let feed = rig.command(FeedCommand::Advance { position: 101 });
    assert!(feed.state.trimmed == 101 && feed.head.position < 400, "{feed:?}");
    assert_eq!(rig.acknowledge(&records[100]).state.trimmed.position, 101);
}

#[test]
fn on_a_full_disk_an_acknowledgement_that_frees_nothing_logs_nothing() {
    let mut rig = Rig::streamed(8, BUDGET_BYTES);
    (0..50).for_each(|number| rig.write(number, Some(20)));
    let records = rig.ask_queue(PartitionRequest::Read { delivered: None }).records;
    let disk = &mut rig.sim.hosts[0].disk;
    disk.set_bytes_max(ShardFile::Pages, disk.file_bytes(ShardFile::Pages));
    let refused = (0..100_000).find_map(|number| {
        let sent = rig.send_write(number, Some(9_000));
        rig.sim.wait(rig.client, sent).code()
    });
    assert_eq!(refused, Some(ErrorCode::DiskFull));
    let before = rig.applied_slot();
    records.iter().for_each(|record| drop(rig.acknowledge(record)));
    rig.rest();
    let logged = rig.applied_slot() - before;
    assert!((1..5).contains(&logged), "{logged} records");
}

#[test]
fn a_deleted_table_drains_its_shared_rows_across_restarts() {
    let (mut rig, mut archived) = (Rig::streamed(9, BUDGET_BYTES), Replayed::default());
    rig.write_randomly(100);
    rig.deliver(&mut Items::new());
    rig.write_randomly(100);
    let order = ShardMessage::RetirePartitions { table: rig.table.id, from: Peer(0) };
    rig.sim.hosts[0].shard.deliver(order, rig.sim.now);
    rig.rest();
    rig.restart(Sim::after_power_cut);
    rig.command(FeedCommand::Tick);
    rig.rest();
    rig.replay(&mut archived);
    assert!(archived.items == rig.items);
    assert!(rig.trim(archived.head.unwrap().position).backlog_bytes() < 1_000);
}

forebay_core::catches! {
    TrimPastArchive => both_consumers_get_every_write_through_power_cuts_whichever_is_behind,
}
