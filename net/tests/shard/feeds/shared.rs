//! The archive and a stream read the same rows, each at its own pace.

use forebay_core::changes::{BaseConfig, Config, Limits, Record};
use forebay_core::feed::rows::{RowKey, feed_key, queue_key};
use forebay_core::message::{ChangeReply, ChangeRequest, PartitionRequest};
use forebay_core::table::{Stream, StreamView, to_json};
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
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: self.table.schema.clone(),
            hash_seed: self.table.hash_seed,
            indexes: Vec::new(),
            ttl_attribute: None,
            stream: Some(Stream { created: 1, view: StreamView::NewImage, disabled: None }),
            stream_table: Some(9),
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
        (1..2_000).filter(|at| !matches!(store.get(group, &key(id, *at)), Read::Absent)).collect()
    }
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

forebay_core::catches! {
    TrimPastArchive => both_consumers_get_every_write_through_power_cuts_whichever_is_behind,
}
