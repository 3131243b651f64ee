//! What sweeps read and delete, and what a Query pays for dead rows.

use forebay_core::changes::{BaseConfig, Config, Limits, QueueStatus};
use forebay_core::derived::stream::{Entry, Event, Record, STORED_MICROS, ShardId, records_key};
use forebay_core::derived::{Row, index_table_name, stream_table_name};
use forebay_core::item::Item;
use forebay_core::key::KeyBuf;
use forebay_core::message::{
    BatchOperation, ChangeReply, ChangeRequest, ConfigureTableRequest, ConfigureTarget,
    DescribeTableRequest, PartitionRequest, QueryRequest,
};
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, Stream, StreamView, TableDescription,
    TableSettings, from_json, to_json,
};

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
        let mut sim = Sim::new(SimConfig { cache_bytes: 16 << 20, ..SimConfig::SMALL }, 1);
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
        let mut sim = Sim::new(SimConfig::SMALL, 1);
        let client = sim.connect(0);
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
        let settings =
            &bytes(&TableSettings { features, ..Default::default() }.add_to(Item::new()));
        let table = ConfigureTarget::New(create_table("base", b'S', None, 1));
        sim.call(client, &ConfigureTableRequest { table, settings, enforce_capacity: false });
        sim.steps(2_000);
        let table = sim.call(client, &DescribeTableRequest { name }).table();
        assert_eq!(table.partitions.len(), 1);
        let mut partition = Partition { sim, client, table };
        partition.configure(config);
        partition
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

    fn row(&self, partition_key: &[u8], number: u64, row: Row<'_>) -> (Vec<u8>, Vec<u8>) {
        let mut key = KeyBuf::new();
        key.set(&self.table.hash_seed, partition_key, &number.to_be_bytes()).unwrap();
        (key.as_bytes().to_vec(), row.to_bytes())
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
            self.row(b"pending", number, Row { version, payload: &payload })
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
    partition.write((0..3_000).step_by(100), 6, false);
    partition.write(1..2, 7, false);
    partition.write(100..101, 7, true);
    assert!(!partition.is_due());
    partition.configure(&Config::Index { floor: 7, oldest: 1 });
    assert!(partition.is_due() && partition.pass().1 < 2_000);
    assert_eq!(partition.slices().concat().len(), 3_000 - 29);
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

#[test]
fn a_stream_is_trimmed_unread_and_keeps_each_shards_last_expired_record() {
    const HOUR: u64 = 3_600_000_000;
    let mut partition =
        Partition::derived(&stream_table_name("base"), &Config::Stream { retention_micros: HOUR });
    let now = partition.step().now_micros;
    let row = |group, version, entry: Entry<'_>| {
        let shard = records_key(ShardId { opened_micros: 2, group });
        partition.row(&shard, version, Row { version, payload: &entry.to_bytes() })
    };
    let record = |time_micros| Record {
        event: Event::Insert,
        time_micros,
        key: b"key",
        old: None,
        new: Some(&[7; 200]),
    };
    let records = |group, first: u64| {
        Vec::from_iter((first..first + 500).map(|it| row(group, it, Entry::Record(record(it)))))
    };
    let closed = now - STORED_MICROS - HOUR;
    let (old, expired, fresh) =
        (records(1, closed - 500), records(2, now - 2 * HOUR), records(2, now - 500));
    let (stub, end) =
        (row(1, closed - 1, Entry::Record(record(closed - 1).stub())), row(1, closed, Entry::End));
    let mut kept = [&[stub, end.clone()][..], &expired[499..], &fresh[..]].concat();
    kept.sort();
    partition.apply(&[old, vec![end], expired, fresh].concat());
    partition.sim.steps(2_000);
    assert!(partition.pass().1 < 2_000);
    assert!(partition.slices().concat() == kept);
    assert_eq!(partition.pass(), (0, 0));
}

forebay_core::catches! {
    KeepDeadRun => a_query_skips_a_run_of_tombstones_but_no_row_that_is_put_into_it,
    SweepMissesWrites => a_partition_is_due_again_only_when_something_has_expired,
}
