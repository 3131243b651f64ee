//! Each consumer of a table's change log gets every write once, however far the others lag, also across an upgrade.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};

use forebay_core::admission::Capacity;
use forebay_core::item::Item;
use forebay_core::message::{ConfigureTableRequest, ConfigureTarget, CreateTableRequest};
use forebay_core::table::{
    Features, Index, KeySchema, KeyType, Projected, StreamView, TableSettings,
};
use forebay_launcher::metrics::Metrics;
use forebay_net::client::{Client, StreamStart, Table};
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use crate::archive::run_well;
use crate::region_faults::start;
use crate::support::nodes::{PATIENCE, wait_for};
use crate::support::process::{Node, code, forebay, stdout};
use crate::support::writers::{put_patiently, read_patiently, repeat};
use crate::support::{released, scratch};

pub(crate) const TABLE: &str = "things";
const KEYS: u64 = 10;

/// A table with a stream and two indexes, and what was written to it.
pub(crate) struct Things {
    pub(crate) table: Table,
    pub(crate) node: String,
    pub(crate) written: Vec<Item>,
}

impl Things {
    /// The client cannot declare a local index.
    pub(crate) async fn create(client: &Client, natives: &[SocketAddr]) -> Things {
        let index = |name: &str, key| Index {
            name: name.to_owned(),
            schema: KeySchema::partition_only(key, KeyType::N)
                .with_sort("number", KeyType::N)
                .into(),
            projected: Projected::All,
            is_local: key == "id",
            declared_capacity: None,
        };
        let indexes = vec![index("global", "part"), index("local", "id")];
        let features =
            Features { indexes, stream_view: Some(StreamView::NewImage), ..Features::default() };
        let settings = TableSettings { features, ..TableSettings::default() };
        let request = ConfigureTableRequest {
            table: ConfigureTarget::New(CreateTableRequest {
                name: TABLE,
                partition_key: "id",
                partition_key_type: b'N',
                sort_key: "part",
                sort_key_type: b'N',
                partitions: 1,
            }),
            settings: &settings.add_to(Item::new()).to_bytes().unwrap(),
            enforce_capacity: false,
        };
        let (mut bytes, node) = (SendBuf::new(), natives[0].to_string());
        frame::append(&mut bytes, 1, &request);
        wait_for("created", || {
            for native in natives {
                let mut connection = TcpStream::connect(native).unwrap();
                connection.write_all(&bytes).unwrap();
                connection.read_exact(&mut [0]).unwrap();
            }
            let scan = |index| code(&forebay(&["scan", TABLE, "--index", index, "--node", &node]));
            ["global", "local"].map(scan) == [0, 0]
        });
        Things { table: client.table(TABLE).await.unwrap(), node, written: Vec::new() }
    }

    pub(crate) async fn limit_global_index(&self, write_units: u64) {
        let capacity = Some(Capacity::Provisioned { read_units: 1_000, write_units });
        let configured = || {
            self.table.configure(|_, settings| {
                let global = settings.features.indexes.iter_mut().find(|it| !it.is_local);
                global.unwrap().declared_capacity = capacity;
                Ok(())
            })
        };
        repeat(configured).await.unwrap();
        run_well(&["admin", "table", "--node", &self.node, TABLE, "--on-demand"], &[]);
    }

    /// Each write moves its item's rows in both indexes.
    async fn write(&mut self, count: u64) {
        for _ in 0..count {
            let number = self.written.len() as u64;
            let item = Item::new().with("id", number % KEYS).with("part", 0).with("number", number);
            let item = item.with("body", "x".repeat(20_000));
            put_patiently(&self.table, &item).await;
            self.written.push(item);
        }
    }

    /// Gives the global index a backlog of many minutes.
    pub(crate) async fn stall_global_index(&mut self, nodes: &[&Node]) {
        self.limit_global_index(1).await;
        let has_throttled = |at: &str| {
            Metrics::read(at.parse().unwrap()).unwrap().shard("writes_throttled_total") > 0.0
        };
        while !nodes.iter().flat_map(|node| node.value("http").split(',')).any(has_throttled) {
            assert!(self.written.len() < 2_000, "the index is never throttled");
            self.write(1).await;
        }
        self.write(60).await;
    }

    fn split(&self) {
        run_well(&["admin", "split", "--node", &self.node, "--table", TABLE, "--at", "3"], &[]);
    }

    /// Whether a read of the index returns exactly the newest items.
    pub(crate) async fn is_indexed(&self, name: &str, is_consistent: bool) -> bool {
        let (index, mut found) = (self.table.index(name).await.unwrap(), Vec::new());
        let mut rows = index.scan().consistent(is_consistent).items();
        while let Some(row) = read_patiently(async || rows.next().await).await {
            found.push(row);
        }
        let newest = &self.written[self.written.len() - KEYS as usize..];
        found.len() == newest.len() && newest.iter().all(|item| found.contains(item))
    }

    pub(crate) async fn assert_only_the_global_index_lags(&self) {
        assert!(self.is_indexed("local", true).await);
        let (mut follower, mut streamed) =
            (self.table.follow(StreamStart::Oldest).await.unwrap(), Vec::new());
        while streamed.len() < self.written.len() {
            let record = read_patiently(async || follower.next().await).await;
            streamed.push(record.expect("the stream lacks a write").new.unwrap());
        }
        assert!(by_key(&streamed) == by_key(&self.written), "each write once, and in order");
        assert!(!self.is_indexed("global", false).await);
    }
}

fn by_key(items: &[Item]) -> BTreeMap<String, Vec<&Item>> {
    let mut by_key = BTreeMap::<_, Vec<_>>::new();
    items.iter().for_each(|it| by_key.entry(format!("{:?}", it.get("id"))).or_default().push(it));
    by_key
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_global_index_delays_no_local_index_and_no_stream_across_a_split() {
    let Some(dir) = scratch() else { return };
    let node = start(dir.path(), "data");
    let mut things =
        Things::create(&crate::archive::connect(node.native()).await, &[node.native()]).await;
    things.stall_global_index(&[&node]).await;
    things.split();
    things.write(KEYS).await;
    things.assert_only_the_global_index_lags().await;
    things.limit_global_index(1_000).await;
    assert!(things.is_indexed("global", true).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn the_last_release_reads_the_indexes_and_the_stream_of_a_new_table() {
    let (old, Some(dir)) = (released("forebay"), scratch()) else { return };
    let node = start(dir.path(), "data");
    let mut things =
        Things::create(&crate::archive::connect(node.native()).await, &[node.native()]).await;
    things.write(2 * KEYS).await;
    let command = |args: &[&str]| {
        let mut command = Command::new("timeout");
        command.arg(PATIENCE.as_secs().to_string()).arg(&old);
        command.args(args).args(["--node", &things.node]).stdout(Stdio::piped());
        command
    };
    for index in ["global", "local"] {
        assert!(things.is_indexed(index, true).await);
        for args in
            [&["scan", TABLE, "--index", index][..], &["query", TABLE, "0", "--index", index]]
        {
            let expected = run_well(args, &["--node", &things.node]);
            assert!(
                !expected.is_empty() && stdout(&command(args).output().unwrap()) == expected,
                "{args:?}"
            );
        }
    }
    let mut tail = command(&["tail", TABLE, "--from-start"]).spawn().unwrap();
    let lines = BufReader::new(tail.stdout.take().unwrap()).lines().take(things.written.len());
    let records =
        lines.map(|line| serde_json::from_str::<serde_json::Value>(&line.unwrap()).unwrap());
    let numbers = Vec::from_iter(records.filter_map(|it| it["new"]["number"].as_u64()));
    forebay_launcher::signal(&tail, "TERM");
    tail.wait().unwrap();
    assert_eq!(numbers, Vec::from_iter(0..2 * KEYS));
}
