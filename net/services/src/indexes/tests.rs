//! Deliveries and floors, against a model of one shard in virtual time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{LocalBoxFuture, Runtime};
use forebay_core::changes::{
    BaseConfig, Change, Config, Consumer, IndexTarget, Limits, Place, Queue, Record, State,
};
use forebay_core::derived::Row;
use forebay_core::entry::Write;
use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    ChangeReply, ChangeRequest, ErrorCode, LogRead, PartitionQueue, PartitionRequest, ReadOutcome,
};
use forebay_core::table::{Index, KeySchema, KeyType, Projected, to_json};
use futures_util::future::{join_all, select};

use super::delivery::Deliveries;
use super::floors::{self, Plan};
use crate::archiver::tests::world::World;
use crate::runtime::client::Client;
use crate::runtime::cluster::Partition;
use crate::runtime::led::Led;
use crate::{CallError, Reply, Request, Transport};

pub(super) const SHARD: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1));
const SEED: [u8; 16] = [7; 16];
/// The ids of two indexes' tables, and of their only groups.
const INDEXES: [u64; 2] = [1_000, 2_000];
const SECOND: u64 = 1_000_000;

fn queue(group: u64) -> Queue {
    let target = |table: u64| {
        let (name, schema) =
            (table.to_string(), KeySchema::partition_only("id", KeyType::N).into());
        let index = Index {
            name,
            schema,
            projected: Projected::All,
            is_local: false,
            declared_capacity: None,
        };
        IndexTarget { index, table, backfill: 0 }
    };
    let config = BaseConfig {
        revision: 1,
        schema: KeySchema::partition_only("id", KeyType::N),
        hash_seed: SEED,
        indexes: INDEXES.map(target).into(),
        ttl_attribute: None,
        stream: None,
        stream_table: None,
        regions: None,
        limits: Limits::default(),
    };
    let mut queue =
        Queue::new(group, Place::default(), State::default(), Config::Base(config.into()));
    queue.upgrade();
    queue
}

pub(super) fn located(table: u64, group: u64) -> PartitionQueue {
    let (table_name, first, end, status, is_heir) = Default::default();
    PartitionQueue { table, table_name, group, first, end, status, is_heir }
}

pub(super) fn base(group: u64) -> Partition {
    Partition { status: Some(queue(group).status(0)), ..Partition::new(SHARD, located(1, group)) }
}

/// A partition's queue, and its records.
type Log = (Queue, Vec<Vec<u8>>);

#[derive(Default)]
struct Shard {
    world: Rc<World>,
    /// By group.
    logs: RefCell<BTreeMap<u64, Log>>,
    /// By index and key.
    versions: RefCell<BTreeMap<(u64, Vec<u8>), u64>>,
    throttled: Cell<Option<u64>>,
    requests: Cell<u64>,
    throttles: Cell<u64>,
    lists: Cell<u64>,
    /// Acknowledgements that excuse the lag, by index.
    impeded: RefCell<BTreeMap<Consumer, u64>>,
    /// How long each request keeps the others waiting.
    cost: Cell<Duration>,
    busy_until: Cell<Duration>,
}

impl Shard {
    fn put(&self, deliveries: &Deliveries<'_>, group: u64, id: u64, time_micros: u64) {
        let (mut key, mut bytes) = (KeyBuf::new(), Vec::new());
        key.set(&SEED, &id.to_be_bytes(), &[]).unwrap();
        let item = Item::new().with("id", id).to_bytes().unwrap();
        let write = Write { key: key.as_bytes(), item: Some(&item) };
        let change = Change {
            write,
            old: None,
            is_expiry: false,
            is_remote: false,
            stream: None,
            archived: None,
            changed_indexes: None,
        };
        let mut logs = self.logs.borrow_mut();
        let (queue, records) = logs.entry(group).or_insert_with(|| (queue(group), Vec::new()));
        let record = queue.change(queue.with_stream(change), None, time_micros, &mut bytes);
        queue.proposed(record, time_micros);
        records.push(bytes);
        queue.behind().for_each(|consumer| deliveries.wake(&base(group), consumer));
    }

    fn rows(&self) -> [usize; 2] {
        INDEXES.map(|index| self.versions.borrow().keys().filter(|it| it.0 == index).count())
    }

    fn read(&self, read: &LogRead, to: &mut Vec<Vec<u8>>) -> ReadOutcome {
        let mut logs = self.logs.borrow_mut();
        let (queue, records) = logs.get_mut(&read.group).unwrap();
        if let Some((position, _)) = read.delivered {
            *self.impeded.borrow_mut().entry(read.consumer).or_default() +=
                u64::from(read.was_impeded);
            queue.note_delivered(
                read.consumer,
                Record::trusted(&records[position as usize - 1]).place(),
                0,
            );
        }
        let unread = &records[queue.cursor(read.consumer).unwrap().position as usize..];
        to.extend_from_slice(unread);
        ReadOutcome::All(unread.len())
    }

    fn respond(&self, request: &ChangeRequest) -> Result<ChangeReply, CallError> {
        let mut reply = ChangeReply::default();
        self.requests.update(|it| it + 1);
        match request {
            ChangeRequest::ListFrom { tables, .. } => {
                self.lists.update(|it| it + 1);
                reply.partitions.push(located(tables[0], tables[0]));
            }
            ChangeRequest::Read(reads) => {
                let outcomes =
                    Vec::from_iter(reads.iter().map(|it| self.read(it, &mut reply.records)));
                reply.definitions.push(to_json(&outcomes).into_bytes());
            }
            ChangeRequest::Partition(index, _) if self.throttled.get() == Some(*index) => {
                self.throttles.update(|it| it + 1);
                let retry_after = Some(Duration::from_millis(200));
                return Err(CallError { retry_after, ..CallError::new(ErrorCode::Overloaded, "") });
            }
            ChangeRequest::Partition(index, PartitionRequest::Apply { rows }) => {
                let mut versions = self.versions.borrow_mut();
                for (key, row) in rows {
                    let version = versions.entry((*index, key.clone())).or_default();
                    *version = Row::parse(row).unwrap().version.max(*version);
                }
                (reply.count, reply.partitions) =
                    (rows.len() as u64, vec![located(*index, *index)]);
            }
            other => panic!("{other:?}"),
        }
        Ok(reply)
    }
}

impl Transport for Shard {
    fn own_shards(&self) -> Vec<SocketAddr> {
        vec![SHARD]
    }

    fn all_shards(&self) -> Vec<SocketAddr> {
        vec![SHARD]
    }

    fn call<'a>(
        &'a self,
        _: SocketAddr,
        request: Request<'a>,
    ) -> LocalBoxFuture<'a, Result<Reply, CallError>> {
        Box::pin(async move {
            let Request::Change(request) = request else { panic!("{request:?}") };
            let now = self.world.elapsed();
            self.busy_until.update(|it| it.max(now) + self.cost.get());
            self.world.sleep(self.busy_until.get() - now + Duration::from_micros(500)).await;
            self.respond(request).map(Reply::Change)
        })
    }
}

/// Runs `script` beside the deliveries of a table with so many partitions.
fn run(partitions: u64, script: impl AsyncFn(&Shard, &Deliveries<'_>)) {
    run_with_linger(partitions, Duration::ZERO, script);
}

fn run_with_linger(
    partitions: u64,
    linger: Duration,
    script: impl AsyncFn(&Shard, &Deliveries<'_>),
) {
    let (shard, led, tally) = (Rc::<Shard>::default(), Led::default(), RefCell::default());
    (0..partitions).for_each(|group| led.insert(base(group)));
    let client = Client::new(shard.clone(), shard.world.clone());
    let deliveries = Deliveries::new(&client, &led, &tally, linger);
    shard.world.block_on(select(pin!(deliveries.run()), pin!(script(&shard, &deliveries))));
}

#[test]
fn rows_of_many_partitions_share_requests_and_an_idle_table_causes_none() {
    run(256, async |shard, deliveries| {
        for id in 0..2_000 {
            shard.put(deliveries, id % 256, id, 1);
            shard.world.sleep(Duration::from_micros(500)).await;
        }
        shard.world.sleep(Duration::from_secs(1)).await;
        assert_eq!(shard.rows(), [2_000; 2]);
        assert!(shard.logs.borrow().values().all(|(queue, _)| queue.behind().next().is_none()));
        let requests = shard.requests.get();
        // The first records travel in short rounds, until the lanes have seen the load.
        assert!(requests < 130, "{requests}");
        shard.world.sleep(Duration::from_secs(600)).await;
        assert_eq!(shard.requests.get(), requests);
    });
}

#[test]
fn a_throttled_index_delays_no_other_and_gets_one_request_for_each_retry_delay() {
    run(64, async |shard, deliveries| {
        shard.throttled.set(Some(INDEXES[0]));
        for id in 0..1_000 {
            shard.put(deliveries, id % 64, id, 1);
            shard.world.sleep(Duration::from_millis(20)).await;
            assert_eq!(shard.rows(), [0, id as usize + 1]);
        }
        assert!(shard.throttles.get() <= 20 * 5, "{}", shard.throttles.get());
        shard.throttled.set(None);
        shard.world.sleep(Duration::from_secs(2)).await;
        assert_eq!((shard.rows(), shard.lists.get()), ([1_000; 2], 2));
    });
}

#[test]
fn one_partitions_rows_linger_together_but_the_first_leaves_at_once() {
    run_with_linger(1, Duration::from_millis(50), async |shard, deliveries| {
        for id in 0..200 {
            shard.put(deliveries, 0, id, 1);
            shard.world.sleep(Duration::from_millis(5)).await;
            assert!(shard.rows().iter().all(|rows| *rows > id.saturating_sub(11) as usize));
        }
        let before = shard.requests.get();
        for id in 200..400 {
            shard.put(deliveries, 0, id, 1);
            shard.world.sleep(Duration::from_millis(5)).await;
        }
        assert!(shard.requests.get() - before <= 2 * 2 * 22, "{}", shard.requests.get() - before);
    });
}

#[test]
fn the_rows_of_a_lone_clients_few_writes_do_not_linger() {
    run_with_linger(1, Duration::from_millis(60), async |shard, deliveries| {
        for id in 0..90 {
            shard.put(deliveries, 0, id, 1);
            shard.world.sleep(Duration::from_millis(5)).await;
            assert_eq!(shard.rows(), [id as usize + 1; 2]);
            if id % 3 == 2 {
                shard.world.sleep(Duration::from_millis(500)).await;
            }
        }
    });
}

#[test]
fn only_a_pumps_first_delivery_and_a_throttled_one_excuse_an_indexs_lag() {
    run_with_linger(1, Duration::from_millis(50), async |shard, deliveries| {
        for id in 0..300 {
            // The lanes rest between their rounds until they linger.
            if id == 100 {
                assert!(shard.impeded.take().into_values().all(|count| count > 0));
            }
            shard.throttled.set(Some(INDEXES[0]).filter(|_| (150..170).contains(&id)));
            shard.put(deliveries, 0, id, 1);
            shard.world.sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(Vec::from_iter(shard.impeded.take().into_values()), [1, 0]);
    });
}

#[test]
fn requests_outlast_their_timeout_only_in_a_queue_that_moves() {
    let shard = Rc::<Shard>::default();
    let client = Client::new(shard.clone(), shard.world.clone());
    let successes = |count: u64, cost| {
        shard.cost.set(cost);
        let lists = join_all((0..count).map(|_| client.list(SHARD, vec![1])));
        shard.world.block_on(lists).iter().flatten().count()
    };
    assert_eq!(successes(200, Duration::from_millis(30)), 200);
    assert_eq!(successes(1, Duration::from_secs(3)), 0);
}

/// A new leader of a split's parent repeats changes of keys that the child has changed since.
#[test]
fn the_newest_row_of_a_key_wins_in_a_batch_from_two_partitions() {
    run(2, async |shard, deliveries| {
        shard.put(deliveries, 0, 1, 9);
        shard.put(deliveries, 1, 1, 5);
        shard.world.sleep(Duration::from_secs(1)).await;
        assert!(shard.versions.borrow().values().eq(&[9, 9]));
    });
}

#[test]
fn late_reports_neither_hide_a_partition_nor_bring_one_back() {
    let (led, other) = (Led::default(), SocketAddr::from(([127, 0, 0, 1], 2)));
    led.insert(base(1).numbered(5));
    led.update(base(1).numbered(4));
    led.insert(Partition { shard: other, ..base(1) });
    led.remove(other, 1);
    assert_eq!(led.get(1).map(|it| (it.shard, it.serial)), Ok((SHARD, 5)));
    led.remove(SHARD, 1);
    led.update(base(1).numbered(6));
    assert!(led.get(1).is_err());
}

#[test]
fn a_floor_follows_its_own_index_soon_if_tombstones_wait_and_rests_with_its_table() {
    // At second 110, with the floor at 100. The other index has received nothing.
    let plan = |tombstones, changed: u64, delivered: u64, end| {
        let (mut table, mut index) = (Partition { end, ..base(1) }, base(2));
        let status = table.status.as_mut().unwrap();
        status.changed_micros = changed * SECOND;
        status.by_consumer[0].delivered.time_micros = delivered * SECOND;
        let status = index.status.as_mut().unwrap();
        (status.config, status.tombstones) =
            (Config::Index { floor: 100 * SECOND, oldest: 0 }, tombstones);
        let time = (110 * SECOND, Duration::from_secs(300));
        let Plan { floor, ticks, pause } =
            floors::plan(Consumer::Index(INDEXES[0]), &[&table], &[&index], time);
        (floor / SECOND, ticks.len(), pause.map(|it| it.as_secs()))
    };
    assert_eq!(plan(Some(100), 109, 109, None), (109, 0, Some(0)));
    assert_eq!(plan(Some(100), 109, 109, Some(vec![5])).0, 100, "a partition is missing");
    assert_eq!(plan(Some(100), 100, 100, None), (100, 1, Some(0)), "a tick passes the last change");
    assert_eq!(plan(None, 109, 109, None), (100, 0, Some(290)));
    assert_eq!(plan(None, 99, 100, None), (100, 0, None));
}
