//! What sweeps read and delete, and what a Query pays for dead rows.

use forebay_core::changes::{self, BaseConfig, Config, Limits, QueueStatus};
use forebay_core::derived::stream::{
    Entry, Event, Record, STORED_MICROS, ShardId, records_key, shards_key,
};
use forebay_core::derived::{Row, index_table_name, stream_table_name};
use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    BatchOperation, ChangeReply, ChangeRequest, ConfigureTableRequest, ConfigureTarget,
    DescribeTableRequest, Kind, PartitionRequest, QueryRequest,
};
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, Stream, StreamView, TableDescription,
    TableSettings, from_json, to_json,
};
use forebay_core::time::Nanos;
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use super::cluster::Cluster;
use super::requests::{batch, bytes, item, put, query};
use super::shell::{Client, Reply, Sim, SimConfig, create_table};

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// A table with one partition.
pub(crate) struct Partition {
    sim: Sim,
    client: Client,
    table: TableDescription,
}

impl Partition {
    /// A table with a TTL, a stream, and items of 1 KB.
    pub(crate) fn with_items(count: usize, expires: i64) -> Partition {
        Partition::base(SimConfig { cache_bytes: 16 << 20, ..SimConfig::SMALL }, count, expires)
    }

    fn base(config: SimConfig, count: usize, expires: i64) -> Partition {
        let mut sim = Sim::new(config, 1);
        let (table, client) = (sim.create_table("items", None, 1), sim.connect(0));
        let item =
            |number: usize| item(&number.to_string(), "x".repeat(1_000)).with("expires", expires);
        for items in Vec::from_iter((0..count).map(|number| bytes(&item(number)))).chunks(25) {
            let puts = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
            sim.call(client, &batch(table.id.0, puts));
        }
        let config = Config::Base(Box::new(BaseConfig {
            revision: 1,
            schema: table.schema.clone(),
            hash_seed: table.hash_seed,
            indexes: Vec::new(),
            ttl_attribute: Some("expires".to_owned()),
            stream: Some(Stream { created: 1, view: StreamView::OldImage, disabled: None }),
            stream_table: Some(9),
            regions: None,
            limits: Limits::default(),
        }));
        let mut partition = Partition { sim, client, table };
        partition.configure(&config);
        partition
    }

    fn derived(name: &str, config: &Config) -> Partition {
        Partition::derived_in(SimConfig::SMALL, name, config)
    }

    fn derived_in(sim: SimConfig, name: &str, config: &Config) -> Partition {
        let mut sim = Sim::new(sim, 1);
        let client = sim.connect(0);
        let settings = &base_settings();
        let table = ConfigureTarget::New(create_table("base", b'S', None, 1));
        sim.call(client, &ConfigureTableRequest { table, settings, enforce_capacity: false });
        sim.steps(2_000);
        let table = sim.call(client, &DescribeTableRequest { name }).table();
        assert_eq!(table.partitions.len(), 1);
        let mut partition = Partition { sim, client, table };
        partition.configure(config);
        partition
    }

    /// Lets `nanos` pass, which start a checkpoint. Returns what that writes.
    fn checkpoint_after(&mut self, nanos: u64) -> u64 {
        let before = self.sim.hosts[0].shard.store().stats();
        self.sim.now.0 += nanos;
        for _ in 0..100_000 {
            self.sim.step();
            let after = self.sim.hosts[0].shard.store().stats();
            if after.checkpoint_number > before.checkpoint_number {
                return after.checkpoint_written_bytes - before.checkpoint_written_bytes;
            }
        }
        panic!("no checkpoint");
    }

    /// Empties the overlay and the cache.
    pub(crate) fn restart(&mut self) {
        self.sim.stop();
        self.sim = self.sim.after_kill();
        self.client = self.sim.connect(0);
    }

    pub(crate) fn ask(&mut self, request: PartitionRequest) -> ChangeReply {
        let request = ChangeRequest::Partition(self.table.partitions[0].group.0, request);
        match self.sim.call(self.client, &request) {
            Reply::Change(reply) => *reply,
            other => panic!("{other:?}"),
        }
    }

    fn configure(&mut self, config: &Config) {
        self.ask(PartitionRequest::Configure(to_json(config)));
    }

    fn apply(&mut self, mut rows: &[(Vec<u8>, Vec<u8>)]) {
        while !rows.is_empty() {
            let request = PartitionRequest::Apply { rows: rows[..rows.len().min(200)].to_vec() };
            rows = &rows[self.ask(request).count as usize..];
        }
    }

    /// Writes an index's rows under one partition key.
    fn write(&mut self, numbers: impl Iterator<Item = u64>, version: u64, is_live: bool) {
        let row = |number| {
            let payload = if is_live { bytes(&item("job", number)) } else { Vec::new() };
            keyed(&self.table, b"pending", number, Row { version, payload: &payload })
        };
        let rows: Rows = numbers.map(row).collect();
        self.apply(&rows);
    }

    fn slices(&mut self) -> Vec<Rows> {
        let (mut slices, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(after) = next {
            let reply = self.ask(PartitionRequest::Slice { after });
            slices.push(reply.rows);
            next = reply.next;
        }
        slices
    }

    fn step(&mut self) -> ChangeReply {
        self.ask(PartitionRequest::Sweep { after: Vec::new(), now_micros: u64::MAX })
    }

    /// Returns the items that it has expired, and the bytes that it has read.
    fn pass(&mut self) -> (u64, u64) {
        let reply = self.step();
        let (items, bytes) = if reply.next.is_some() { self.pass() } else { (0, 0) };
        (items + reply.count, bytes + reply.version)
    }

    fn is_due(&mut self) -> bool {
        let reported = self.ask(PartitionRequest::Fetch { keys: Vec::new() }).partitions.remove(0);
        from_json::<QueueStatus>(reported.status.unwrap().as_bytes()).unwrap().sweep.is_some()
    }

    /// Checks the first row of a Query. Returns the steps that it has cost.
    fn query(&mut self, descending: bool, expected: u64) -> u64 {
        let before = self.sim.hosts[0].shard.work_steps();
        let request = QueryRequest { limit: 1, descending, ..query(self.table.id.0, b"pending") };
        let Reply::Page(page) = self.sim.call(self.client, &request) else { panic!("no page") };
        assert_eq!(page.items, [item("job", expected)]);
        self.sim.hosts[0].shard.work_steps() - before
    }
}

fn base_settings() -> Vec<u8> {
    let index = Index {
        name: "by-value".to_owned(),
        schema: KeySchema::partition_only("value", KeyType::S).into(),
        projected: Projected::All,
        is_local: false,
        declared_capacity: None,
    };
    let features = Features {
        indexes: vec![index],
        stream_view: Some(StreamView::NewImage),
        ttl_attribute: None,
    };
    bytes(&TableSettings { features, ..Default::default() }.add_to(Item::new()))
}

fn keyed(
    table: &TableDescription,
    partition_key: &[u8],
    number: u64,
    row: Row<'_>,
) -> (Vec<u8>, Vec<u8>) {
    let mut key = KeyBuf::new();
    key.set(&table.hash_seed, partition_key, &number.to_be_bytes()).unwrap();
    (key.as_bytes().to_vec(), row.to_bytes())
}

fn index() -> Partition {
    Partition::derived(
        &index_table_name("base", "by-value"),
        &Config::Index { floor: 1, oldest: 1 },
    )
}

#[test]
fn uncached_slices_are_as_long_as_cached_ones_and_a_sweep_reports_their_bytes() {
    let mut partition = Partition::with_items(1_000, 1_600_000_000);
    let cached = partition.slices();
    partition.restart();
    assert_eq!(partition.slices().len(), cached.len());
    partition.restart();
    let bytes: usize = cached.iter().flatten().map(|(key, item)| key.len() + item.len()).sum();
    assert_eq!(partition.pass(), (1_000, bytes as u64));
}

#[test]
fn one_cache_miss_in_a_backlog_requests_a_whole_batch() {
    let mut partition = Partition::with_items(1_000, 1_600_000_000);
    partition.pass();
    let read = |partition: &mut Partition| {
        partition.sim.steps(500);
        partition.ask(PartitionRequest::Read { delivered: None }).records.len()
    };
    let cached = read(&mut partition);
    partition.restart();
    // The first reads may miss an interior page.
    assert!(cached > 100 && (0..3).any(|_| read(&mut partition) == cached));
}

#[test]
fn a_partition_is_due_again_only_when_something_has_expired() {
    let mut partition = Partition::with_items(1_000, 9_000_000_000);
    assert!(partition.pass().1 > 1_000_000);
    for (expires, is_due) in [(9_000_000_000_i64, false), (7, false), (1_600_000_000, true)] {
        let item = bytes(&item("new", 1).with("expires", expires));
        partition.sim.call(partition.client, &put(partition.table.id.0, &item));
        assert_eq!(partition.is_due(), is_due);
    }
    assert!(matches!(partition.pass(), (1, ..300_000)));
    assert!(!partition.is_due());
}

#[test]
fn a_sweep_continues_after_a_restart() {
    let mut partition = Partition::with_items(5_000, 9_000_000_000);
    let cursors: Vec<_> = (0..18).map(|_| partition.step().next.unwrap()).collect();
    partition.restart();
    assert!(partition.step().next.unwrap() > cursors[15]);
    assert!(partition.pass().1 < 1_000_000);
    assert!(partition.pass().1 > 4_000_000, "the new leader has not read the first items");
}

#[test]
fn a_purge_reads_only_the_tombstones_below_the_floor() {
    let mut partition = index();
    partition.write(0..3_000, 5, true);
    partition.pass();
    partition.write((0..3_000).step_by(300), 6, false);
    partition.write(1..2, 7, false);
    partition.write(300..301, 7, true);
    assert!(!partition.is_due());
    partition.configure(&Config::Index { floor: 7, oldest: 1 });
    assert!(partition.is_due() && partition.pass().1 < 2_000);
    assert_eq!(partition.slices().concat().len(), 3_000 - 9);
}

#[test]
fn a_busy_index_purges_beside_its_writes_and_the_rest_once_it_is_idle() {
    let mut partition = index();
    partition.write(0..3_000, 5, true);
    partition.pass();
    partition.write((0..3_000).step_by(100), 6, false);
    partition.configure(&Config::Index { floor: 7, oldest: 1 });
    let rows_after = |partition: &mut Partition, seconds: u64| {
        partition.sim.now.0 += seconds * 1_000_000_000;
        partition.sim.steps(2_000);
        partition.pass();
        partition.slices().concat().len()
    };
    assert_eq!(rows_after(&mut partition, 10), 3_000 - 15);
    partition.write(2_499..2_500, 7, true);
    assert_eq!(rows_after(&mut partition, 0), 3_000 - 16);
    assert_eq!(rows_after(&mut partition, 30), 3_000 - 30);
}

#[test]
fn writes_purge_the_expired_tombstones_that_no_checkpoint_has_frozen() {
    const INTERVAL: u64 = 10_000_000_000;
    let sim = SimConfig { checkpoint_interval_nanos: INTERVAL, segments: 64, ..SimConfig::SMALL };
    let name = index_table_name("base", "by-value");
    let mut partition = Partition::derived_in(sim, &name, &Config::Index { floor: 1, oldest: 1 });
    partition.write(0..300, 5, true);
    partition.pass();
    partition.write(1_000..1_100, 6, false);
    partition.checkpoint_after(INTERVAL);
    partition.write(2_000..3_000, 7, false);
    partition.write(2_000..2_001, 8, true);
    partition.write(2_001..2_002, 8, false);
    partition.configure(&Config::Index { floor: 8, oldest: 1 });
    partition.write(0..140, 8, true);
    let bytes = partition.checkpoint_after(INTERVAL);
    println!("the checkpoint wrote {bytes} bytes");
    // The frozen tombstones stay, as do the renewed row and the tombstone at the floor.
    assert_eq!(partition.slices().concat().len(), 300 + 100 + 2);
    assert!(bytes < 40_000, "{bytes}");
}

#[test]
fn delivered_rows_are_trimmed_before_a_checkpoint_and_the_others_are_in_it() {
    const INTERVAL: u64 = 500_000_000;
    let sim = SimConfig { checkpoint_interval_nanos: INTERVAL, ..SimConfig::SMALL };
    let mut partition = Partition::base(sim, 0, 0);
    partition.checkpoint_after(4 * INTERVAL);
    let put_often = |partition: &mut Partition, count: usize| {
        for number in 0..count {
            let item = bytes(&item("key", format!("{number:900}")));
            partition.sim.call(partition.client, &put(partition.table.id.0, &item));
        }
    };
    put_often(&mut partition, 50);
    let records = partition.ask(PartitionRequest::Read { delivered: None }).records;
    let last = changes::Record::trusted(records.last().unwrap()).place();
    partition.ask(PartitionRequest::Read { delivered: Some((last.position, last.time_micros)) });
    put_often(&mut partition, 3);
    let bytes = partition.checkpoint_after(INTERVAL);
    println!("the checkpoint wrote {bytes} bytes");
    assert!(bytes < 40_000, "{bytes}");
    partition.restart();
    // The first reads may miss a page.
    assert!((0..4).any(|_| {
        partition.sim.steps(500);
        let records = partition.ask(PartitionRequest::Read { delivered: None }).records;
        records.iter().filter(|it| changes::Record::trusted(it).write().is_some()).count() == 3
    }));
}

#[test]
fn a_query_skips_a_run_of_tombstones_but_no_row_that_is_put_into_it() {
    let mut partition = index();
    partition.write(0..3_000, 5, false);
    partition.write(1_500..1_501, 6, true);
    for (descending, number) in [(false, 700), (true, 2_300)] {
        assert!(partition.query(descending, 1_500) > 1_000);
        partition.sim.steps(2_000);
        assert!(partition.query(descending, 1_500) < 20);
        for (version, is_live, first) in [(7, true, number), (8, false, 1_500)] {
            partition.write(number..=number, version, is_live);
            assert!(partition.query(descending, first) < 40);
        }
    }
}

const HOUR: u64 = 3_600_000_000;
const STREAM: Config = Config::Stream { retention_micros: HOUR, revision: None };

fn shard(group: u64) -> Vec<u8> {
    records_key(ShardId { opened_micros: 2, group })
}

/// A stream table's rows before and after a sweep. Shard 1 is closed, and half of shard 2 has expired.
fn stream_rows(table: &TableDescription, now: u64) -> (Rows, Rows) {
    let row = |group, version, entry: Entry<'_>| {
        keyed(table, &shard(group), version, Row { version, payload: &entry.to_bytes() })
    };
    let record = |time_micros| Record {
        event: Event::Insert,
        time_micros,
        key: b"key",
        old: None,
        new: Some(&[7; 200]),
    };
    // More than one slice.
    let records = |group, end: u64| {
        Vec::from_iter((end - 600..end).map(|it| row(group, it, Entry::Record(record(it)))))
    };
    let stub = |group, end: u64| row(group, end - 1, Entry::Record(record(end - 1).stub()));
    let listed = |version| keyed(table, &shards_key(1), version, Row { version, payload: b"{}" });
    let (closed, expired) = (now - STORED_MICROS - HOUR, now - 2 * HOUR);
    let mut kept = [records(2, now), vec![row(1, closed, Entry::End), listed(expired)]].concat();
    let all =
        [records(1, closed), records(2, expired), vec![listed(closed)], kept.clone()].concat();
    kept.extend([stub(1, closed), stub(2, expired)]);
    kept.sort();
    (all, kept)
}

#[test]
fn a_stream_is_trimmed_unread_and_keeps_a_stub_of_each_shards_last_deleted_record() {
    let mut partition = Partition::derived(&stream_table_name("base"), &STREAM);
    let now = partition.step().now_micros;
    let (all, kept) = stream_rows(&partition.table, now);
    partition.apply(&all);
    partition.sim.steps(2_000);
    assert!(partition.pass().1 < 2_000);
    assert!(partition.slices().concat() == kept);
    assert_eq!(partition.pass(), (0, 0));
}

const FILL_ROWS: u64 = 250;

/// A cluster in which a follower of an index has a hanging WAL. Returns it with the index's leader, and with a
/// backfill's request that exceeds the slack.
fn lagging_index() -> (Cluster, usize, SendBuf) {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 3);
    let (table, settings) =
        (ConfigureTarget::New(create_table("base", b'S', None, 1)), &base_settings());
    cluster.ask_all(
        &ConfigureTableRequest { table, settings, enforce_capacity: false },
        Kind::TableReply,
    );
    let name = &index_table_name("base", "by-value");
    let table = cluster.ask_for_table(&DescribeTableRequest { name });
    let group = table.partitions[0].group.0;
    let configure = PartitionRequest::Configure(to_json(&Config::Index { floor: 1, oldest: 1 }));
    cluster.ask_all(&ChangeRequest::Partition(group, configure), Kind::ChangeReply);
    let leads = cluster.members().into_iter().find(|(_, it)| it.lease && it.group == group);
    let (leader, _) = leads.unwrap();
    cluster.nodes[(leader + 1) % 3].log_hangs = true;
    let payload = &bytes(&item("job", "x".repeat(1_000)));
    let row = |number| keyed(&table, b"pending", number, Row { version: 1, payload });
    let (rows, mut fill) = ((0..FILL_ROWS).map(row).collect(), SendBuf::new());
    frame::append(&mut fill, 1, &ChangeRequest::Partition(group, PartitionRequest::Fill { rows }));
    (cluster, leader, fill)
}

#[test]
fn a_backfill_without_slack_reports_its_progress_once_it_is_overdue() {
    let (mut cluster, leader, fill) = lagging_index();
    let began = cluster.now;
    let (kind, payload) = cluster.send(leader, &fill).expect("it reports in time");
    assert_eq!(kind, Kind::ChangeReply);
    let mut aligned = SendBuf::new();
    aligned.extend_from_slice(&payload);
    let count = rkyv::from_bytes::<ChangeReply, rkyv::rancor::Failure>(&aligned).unwrap().count;
    let millis = cluster.now.since(began) / Nanos::PER_MILLI;
    assert!((1..FILL_ROWS).contains(&count), "{count} rows");
    assert!((500..1_000).contains(&millis), "{millis} ms");
}

#[test]
fn a_shard_sets_a_timer_while_a_backfill_waits_for_slack() {
    let (mut cluster, leader, fill) = lagging_index();
    cluster.connect_and_send(leader, &fill);
    cluster.millis(50);
    for _ in 0..50 {
        cluster.step();
        let nanos = cluster.nodes[leader].wake_at.map(|it| it.since(cluster.now));
        assert!(nanos.is_some_and(|it| it <= 2 * Nanos::PER_MILLI), "{nanos:?}");
    }
}

#[test]
fn a_sweep_yields_to_a_lagging_follower_only_until_it_is_overdue() {
    let mut cluster = Cluster::new(1, &[0, 1, 2], 3);
    let table = cluster.create_table("items", 1);
    // The keys are long, so that their deletes exceed the slack.
    let item = |number| bytes(&item(&format!("{number:1500}"), 0).with("expires", 1_699_999_000));
    for items in Vec::from_iter((0..150).map(item)).chunks(10) {
        let puts = items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
        cluster.ask_all(&batch(table.id.0, puts), Kind::BatchWriteReply);
    }
    let config = Config::Base(Box::new(BaseConfig {
        revision: 1,
        schema: table.schema.clone(),
        hash_seed: table.hash_seed,
        indexes: Vec::new(),
        ttl_attribute: Some("expires".to_owned()),
        stream: None,
        stream_table: None,
        regions: None,
        limits: Limits::default(),
    }));
    let change = |request| ChangeRequest::Partition(table.partitions[0].group.0, request);
    cluster.ask_all(&change(PartitionRequest::Configure(to_json(&config))), Kind::ChangeReply);
    let leader = cluster.leader_of_last();
    cluster.nodes[(leader + 1) % 3].log_hangs = true;
    let sweep = change(PartitionRequest::Sweep { after: Vec::new(), now_micros: u64::MAX });
    let step = |_| {
        let began = cluster.now;
        assert_eq!(cluster.ask(leader, &sweep).map(|it| it.0), Some(Kind::ChangeReply));
        cluster.now.since(began) / Nanos::PER_MILLI
    };
    let millis = (0..150).map(step).find(|it| *it >= 500);
    assert!(millis.is_some_and(|it| it < 1_000), "{millis:?} ms");
}

forebay_core::catches! {
    TrimWithoutStub => a_stream_is_trimmed_unread_and_keeps_a_stub_of_each_shards_last_deleted_record,
    KeepDeadRun => a_query_skips_a_run_of_tombstones_but_no_row_that_is_put_into_it,
    SweepMissesWrites => a_partition_is_due_again_only_when_something_has_expired,
}
