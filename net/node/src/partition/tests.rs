//! A partition on a group of one member and a simulated disk, without a shard.

use forebay_core::changes::feed::{Stop, StopReason};
use forebay_core::changes::rows::{TransactionRow, feed_key, seal_key};
use forebay_core::changes::{BaseConfig, Body, Cause, Config, Consumer, IndexTarget, Limits};
use forebay_core::derived::Row;
use forebay_core::entry::Write;
use forebay_core::ids::ShardId;
use forebay_core::item::{Item, Value};
use forebay_core::message::ErrorCode;
use forebay_core::routing::KeyRange;
use forebay_core::table::{Index, KeySchema, KeyType, Projected, Stream, StreamView};
use forebay_storage::block::BLOCK_BYTES;
use forebay_storage::sim_disk::SimDisk;
use forebay_storage::store::{BlockingDisk, GroupOrdinal, Store, Visit};

use super::*;
use crate::machine::Effects;
use crate::replication::tests::{open, store_config};
use crate::replication::{Proposal, Replication, ReplicationIdentity};

const ID: GroupId = GroupId(7);
const KEY: &[u8] = b"hashhash\x00\x01k";
const INDEX: Consumer = Consumer::Index(8);

impl LocalTables for KeyRange {
    fn range_and_epoch(&self, _: GroupOrdinal) -> Option<(&KeyRange, u64)> {
        Some((self, 1))
    }

    fn is_retired(&self, _: GroupOrdinal) -> bool {
        false
    }
}

/// Runs a test on a partition with a global index on `city`, and a stream of this view.
fn with_partition(view: StreamView, test: impl FnOnce(&mut Partition, &mut Log<'_>, &mut SimDisk)) {
    let index = Index {
        name: "by-city".to_owned(),
        schema: KeySchema::partition_only("city", KeyType::S).into(),
        projected: Projected::All,
        is_local: false,
        declared_capacity: None,
    };
    let config = Config::Base(Box::new(BaseConfig {
        revision: 1,
        schema: KeySchema::partition_only("id", KeyType::S),
        hash_seed: [0; 16],
        indexes: vec![IndexTarget { index, table: 8, backfill: 0 }],
        ttl_attribute: None,
        stream: Some(Stream { created: 1, view, disabled: None }),
        stream_table: Some(9),
        regions: None,
        limits: Limits { backlog_bytes: 50_000, ..Limits::default() },
    }));
    with_config(&config, test);
}

fn with_config(config: &Config, test: impl FnOnce(&mut Partition, &mut Log<'_>, &mut SimDisk)) {
    let now = Nanos(Nanos::PER_SECOND);
    let disk = &mut SimDisk::new(store_config().log.capacity_bytes(), 2 * BLOCK_BYTES as u64);
    let store: &mut Store = &mut open(0, store_config(), disk, now);
    store.groups.set_standalone();
    let me = ReplicationIdentity::alone([1; 16], ShardId(0));
    let ((member, configuration), replication) =
        (me.sole_member(ID), &mut Replication::new(me, store, 1, now));
    let log = &mut Log {
        group: replication.create(store, ID, member, configuration, &[]).unwrap().0,
        term: Term::default(),
        store,
        replication,
        tables: &KeyRange::of_hashes(0, u64::MAX),
        agenda: &mut Agenda::default(),
        now,
        unix_micros: 1_000,
        expiry_micros: 1_000,
        is_trimming: false,
    };
    next_leader(log, disk).configure(log, config).unwrap();
    test(&mut next_leader(log, disk), log, disk);
}

/// Lets the group choose and apply all entries.
fn apply(log: &mut Log<'_>, disk: &mut SimDisk) {
    for _ in 0..20 {
        let (now, mut fx) = (log.now + Nanos::PER_MILLI / 10, Effects::default());
        log.now = now;
        log.replication.begin_turn(log.store, now, &mut fx);
        log.replication.propose_all(log.store, now);
        log.store.turn(now, &mut fx.disk);
        log.replication.end_turn(now, &mut fx);
        fx.disk.into_iter().for_each(|op| log.store.disk_done(disk.carry_out(op), now));
    }
}

/// The partition as it is loaded from the applied rows.
fn next_leader(log: &mut Log<'_>, disk: &mut SimDisk) -> Partition {
    apply(log, disk);
    let mut partition = Partition::load(log).unwrap();
    partition.load_queue(log).unwrap();
    partition
}

fn item(city: impl Into<Value>) -> Vec<u8> {
    Item::new().with("id", "k").with("city", city).to_bytes().unwrap()
}

/// Returns the write units that the index is charged.
fn put(partition: &mut Partition, log: &mut Log<'_>, item: &[u8]) -> Result<u64, ErrorCode> {
    let write =
        ItemWrite { wants_index_units: true, ..ItemWrite::new(KEY, Some(item), Cause::Client) };
    let proposed = partition.propose(log, write).map_err(|it| it.may_wait().unwrap_err().code)?;
    Ok(proposed.index_units.iter().map(|it| it.halves / 2).sum())
}

/// The old image of each change that the log still stores.
fn old_images(log: &mut Log<'_>, disk: &mut SimDisk) -> Vec<Option<Vec<u8>>> {
    apply(log, disk);
    let mut images = Vec::new();
    let end = log.rows().queued(0, false, &mut |record| {
        if let Body::Change(change) = record.body() {
            images.push(change.old.map(<[u8]>::to_vec));
        }
        Visit::Continue
    });
    completed(end).map(|()| images).unwrap()
}

fn acknowledge_all(partition: &mut Partition, log: &mut Log<'_>, consumer: Consumer) {
    let last = log.rows().tail().unwrap().place;
    partition.acknowledge(log, consumer, (last.position, last.time_micros)).unwrap();
}

#[test]
fn a_write_records_the_old_item_in_flight_and_returns_its_cost() {
    with_partition(StreamView::OldImage, |partition, log, disk| {
        assert_eq!(put(partition, log, &item("Oslo")), Ok(1));
        apply(log, disk);
        let costs = ["Rome", "Bern", "Bern"].map(|city| put(partition, log, &item(city)));
        assert_eq!(costs, [Ok(2), Ok(2), Ok(0)]);
        assert_eq!(put(partition, log, &item(true)), Err(ErrorCode::InvalidItem));
        assert_eq!(old_images(log, disk), [None, Some(item("Oslo")), Some(item("Rome"))]);
    });
}

#[test]
fn an_item_and_its_local_entry_share_400_kb_unless_the_old_item_was_as_large() {
    let schema = KeySchema::partition_only("id", KeyType::S);
    let local = |name: &str, projected| Index {
        name: name.to_owned(),
        schema: schema.clone().with_sort(name, KeyType::S).into(),
        projected,
        is_local: true,
        declared_capacity: None,
    };
    let indexes = [(local("all", Projected::All), 8), (local("keys", Projected::KeysOnly), 9)];
    let config = Config::Base(Box::new(BaseConfig {
        revision: 1,
        schema: schema.clone(),
        hash_seed: [0; 16],
        indexes: indexes.map(|(index, table)| IndexTarget { index, table, backfill: 0 }).into(),
        ttl_attribute: None,
        stream: None,
        stream_table: None,
        regions: None,
        limits: Limits::default(),
    }));
    with_config(&config, |partition, _, _| {
        let item = |(index, bytes): (&str, usize)| {
            let padding = "x".repeat(bytes - "idk".len() - index.len() - "vpad".len());
            Item::new()
                .with("id", "k")
                .with(index, "v")
                .with("pad", padding.as_str())
                .to_bytes()
                .unwrap()
        };
        for (old, new, fits) in [
            (None, ("all", 204_800), true),
            (None, ("all", 204_801), false),
            (None, ("keys", 409_592), true),
            (None, ("keys", 409_593), false),
            (None, ("neither", 409_600), true),
            (Some(("all", 300_000)), ("all", 300_000), true),
            (Some(("all", 300_000)), ("all", 300_001), false),
            (Some(("neither", 300_000)), ("all", 300_000), false),
        ] {
            let checked = partition.check_local_entries(old.map(item).as_deref(), &item(new), "");
            assert_eq!(checked.is_ok(), fits, "{old:?} {new:?}");
        }
    });
}

#[test]
fn without_a_stream_of_old_images_a_change_keeps_only_the_old_index_key() {
    with_partition(StreamView::NewImage, |partition, log, disk| {
        let key = |city| Item::new().with("city", city);
        let large = key("Oslo").with("id", "k").with("text", "x".repeat(2_500)).to_bytes().unwrap();
        assert_eq!([large, item("Rome")].map(|it| put(partition, log, &it)), [Ok(3), Ok(4)]);
        assert_eq!(old_images(log, disk), [None, key("Oslo").to_bytes().ok()]);
    });
}

#[test]
fn a_new_leader_loads_a_lock_that_admits_only_the_commit() {
    with_partition(StreamView::NewImage, |_, log, disk| {
        // A head of zeros, the locked key, and the effect of a check.
        let lock = [&[0; 44][..], &(KEY.len() as u32).to_le_bytes(), KEY, &[0]].concat();
        let key = &TransactionRow::Attempt(0).key(ID);
        log.append(Proposal::Write(Write { key, item: Some(&lock) })).unwrap();
        let (partition, oslo) = (&mut next_leader(log, disk), item("Oslo"));
        for cause in [Cause::Client, Cause::Expiry, Cause::Remote, Cause::Commit(5)] {
            let proposed = partition.propose(log, ItemWrite::new(KEY, Some(&oslo), cause));
            assert_eq!(proposed.is_ok(), cause == Cause::Commit(5), "{cause:?}");
        }
        log.append(Proposal::Write(Write { key, item: None })).unwrap();
        assert_eq!(put(&mut next_leader(log, disk), log, &item("Rome")), Ok(2));
    });
}

#[test]
fn a_recovered_partition_counts_as_archived_until_its_floor_although_its_clock_is_behind() {
    with_partition(StreamView::NewImage, |_, log, disk| {
        let seal = br#"{"source": "archive", "is_estimate": false, "floor_micros": 90000000000}"#;
        log.append(Proposal::Write(Write { key: &seal_key(ID), item: Some(seal) })).unwrap();
        let partition = next_leader(log, disk);
        assert_eq!(partition.archived_micros(89_999_750_000), 90_000_000_000);
        assert_eq!(partition.archived_micros(1_000), 0, "a day ahead is a wrong clock");
    });
}

#[test]
fn rows_are_trimmed_only_behind_the_last_consumer_whichever_it_is() {
    for first in 0..3 {
        with_partition(StreamView::NewImage, |partition, log, disk| {
            partition
                .log_run(log, 0, [], |feed, keys| feed.begin(keys, 1, 1 << 30).unwrap())
                .unwrap();
            (0..100).for_each(|city| _ = put(partition, log, &item(city.to_string())));
            for turn in first..first + 3 {
                assert_eq!(old_images(log, disk).len(), 100, "before turn {turn}");
                assert_eq!(log.replica().row(|id| feed_key(id, 50)).unwrap(), None, "stored twice");
                let partition = &mut next_leader(log, disk);
                match [INDEX, Consumer::Stream].get(turn % 3) {
                    Some(consumer) => acknowledge_all(partition, log, *consumer),
                    None => _ = partition.advance_archive(log, 101).unwrap(),
                }
                partition.on_tidy_timer(log);
            }
            assert_eq!(old_images(log, disk), []);
        });
    }
}

#[test]
fn at_its_budget_the_archive_stops_but_an_index_rejects_writes() {
    with_partition(StreamView::NewImage, |partition, log, disk| {
        partition.log_run(log, 0, [], |feed, keys| feed.begin(keys, 1, 500).unwrap()).unwrap();
        let error = (0..999).find_map(|city| put(partition, log, &item(city.to_string())).err());
        assert_eq!(error, Some(ErrorCode::Overloaded));
        let stop = partition.changes.feed.status().unwrap().state.stop;
        assert!(matches!(stop, Stop::Stopped { reason: StopReason::Budget, position: ..10 }));
        apply(log, disk);
        acknowledge_all(partition, log, Consumer::Stream);
        assert_eq!(put(partition, log, &item("Oslo")), Err(ErrorCode::Overloaded));
        acknowledge_all(partition, log, INDEX);
        assert_eq!(put(partition, log, &item("Oslo")), Ok(2));
    });
}

#[test]
fn a_busy_index_purges_only_current_tombstones_below_its_floor_beside_a_write() {
    with_config(&Config::Index { floor: 1, oldest: 0 }, |partition, log, disk| {
        let key = |number: u8| [KEY, &[number]].concat();
        let write =
            |partition: &mut Partition, log: &mut Log<'_>, number, version, payload: &[u8]| {
                let row = Row { version, payload }.to_bytes();
                partition
                    .propose(log, ItemWrite::new(&key(number), Some(&row), Cause::Client))
                    .unwrap();
            };
        partition.update_sweeper(log);
        (1..=20).for_each(|number| write(partition, log, number, number.into(), b""));
        write(partition, log, 0, 1, b"live");
        // This reserved row looks like a tombstone.
        let reserved = forebay_core::changes::rows::sweep_key(ID);
        log.append(Proposal::Write(Write { key: &reserved, item: Some(&[0; 8]) })).unwrap();
        apply(log, disk);
        log.store.checkpointer.want();
        apply(log, disk);
        partition.configure(log, &Config::Index { floor: 19, oldest: 0 }).unwrap();
        write(partition, log, 3, 30, b"applied");
        write(partition, log, 4, 30, b"");
        apply(log, disk);
        write(partition, log, 5, 30, b"in flight");
        // Each write looks at the four expired tombstones before it.
        for number in [21, 15, 11, 7, 3] {
            partition.purge_beside(log, &key(number), 0);
        }
        apply(log, disk);
        let has = |key: &[u8]| {
            matches!(
                log.store.get(log.group, key, &mut Vec::new()),
                forebay_storage::store::Read::Item(_)
            )
        };
        assert_eq!(Vec::from_iter((0..=20).filter(|it| has(&key(*it)))), [0, 3, 4, 5, 19, 20]);
        assert!(has(&reserved));
    });
}

forebay_core::catches! {
    OldImageStale => a_write_records_the_old_item_in_flight_and_returns_its_cost,
    ForgetLocks => a_new_leader_loads_a_lock_that_admits_only_the_commit,
    WriteThroughLock => a_new_leader_loads_a_lock_that_admits_only_the_commit,
    TrimByFastest => rows_are_trimmed_only_behind_the_last_consumer_whichever_it_is,
    TrimPastArchive => rows_are_trimmed_only_behind_the_last_consumer_whichever_it_is,
}
