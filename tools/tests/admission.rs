//! Tables' limits in a real cluster, with routers and GAC servers: they hold whichever way clients come, and operators
//! see where the load is.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use forebay_core::expression::UpdateExpression;
use forebay_core::item::Item;
use forebay_net::client::{BatchWrite, CapacityMeter, Client, ClientConfig, Table};

use crate::support::nodes::PATIENCE;
use crate::support::process::{Node, command, forebay, piped, refused, stderr, stdout};
use crate::support::scratch;
use crate::support::writers::{create, repeat};

fn addresses(node: &Node, name: &str) -> Vec<SocketAddr> {
    node.value(name).split(',').map(|at| at.parse().unwrap()).collect()
}

/// Writes one item after the other, each until it is there.
async fn write(table: Table, writer: usize, written: Arc<AtomicU64>) {
    for number in 0.. {
        let item = Item::new().with("id", format!("w{writer}-{number}"));
        if table.put(&item).send().await.is_ok() {
            written.fetch_add(1, Relaxed);
        }
    }
}

/// Whoever asks hears what an operation took, in DynamoDB's units.
async fn says_what_is_consumed(table: &Table) {
    let item = |id: usize, body: usize| {
        Item::new().with("id", format!("c{id}")).with("body", "x".repeat(body))
    };
    let key = |id: usize| Item::new().with("id", format!("c{id}"));
    for id in 0..8 {
        let put = repeat(|| table.put(&item(id, 5000)).send_with_consumed_capacity());
        let (_, consumed) = put.await.expect("it is written");
        assert_eq!((consumed.write_capacity_units, consumed.is_complete), (5.0, true));
    }
    let update = UpdateExpression::new().add("seen", 1);
    let (_, updated) =
        repeat(|| table.update(&key(0), update.clone()).send_with_consumed_capacity())
            .await
            .expect("it is there");
    let (_, strong) = table.get(&key(0)).send_with_consumed_capacity().await.expect("it is there");
    // A replica may have nothing yet, which costs half a unit.
    let eventual = loop {
        let read = table.get(&key(0)).consistent(false).send_with_consumed_capacity();
        match read.await.expect("it is answered") {
            (Some(_), consumed) => break consumed,
            (None, consumed) => assert_eq!(consumed.capacity_units, 0.5),
        }
    };
    let (page, queried) =
        table.query("c0").send_with_consumed_capacity().await.expect("it is there");
    assert_eq!(page.items.len(), 1);
    let units = [updated, strong, eventual, queried].map(|consumed| consumed.capacity_units);
    assert_eq!(units, [5.0, 2.0, 1.0, 2.0]);

    let writes: Vec<BatchWrite> = (8..16).map(|id| BatchWrite::Put(item(id, 100))).collect();
    let begun = Instant::now();
    let meter = loop {
        let meter = CapacityMeter::new();
        let written = table.metered(&meter).batch_write(&writes).await.expect("they are good");
        let Some(error) = written.into_iter().find_map(Result::err) else { break meter };
        assert!(error.outcome_unknown() && begun.elapsed() < PATIENCE, "{error}");
    };
    let metered = table.metered(&meter);
    let keys: Vec<Item> = (0..8).map(key).collect();
    assert_eq!(metered.batch_get(&keys).send().await.expect("they are there").len(), 8);
    let consumed = meter.by_table().swap_remove(0);
    assert_eq!((consumed.read_capacity_units, consumed.write_capacity_units), (16.0, 8.0));
    let mut items = metered.scan().items();
    while items.next().await.expect("it is read").is_some() {}
    assert!(meter.total() >= 24.0 + 10.0, "{meter:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tables_limit_holds_whichever_way_clients_come() {
    let Some(dir) = scratch() else { return };
    let mut command = command();
    command.args(["dev", "--data"]).arg(dir.path().join("data"));
    command.args(["--native", "127.0.0.1:0", "--http", "off"]);
    command.args(["--log", "64MiB"]);
    piped(&mut command);
    let node = Node::spawn(command);
    let (native, routers) = (addresses(&node, "native"), addresses(&node, "router"));
    let client =
        Client::connect(&native[..], ClientConfig::default()).await.expect("a node answers");
    let table = create(&client, "limited", 3).await;
    let at = native[1].to_string();
    says_what_is_consumed(&table).await;
    let asked = ["get", "limited", "c3", "--consumed-capacity", "--node", &at];
    let said = stderr(&forebay(&asked));
    assert!(said.contains("consumed 2 read units and 0 write units of table limited"), "{said}");
    let too_much = ["--read-units", "4000000", "--write-units", "1"];
    let named = ["admin", "table", "--node", &at, "limited"];
    refused(&[&named[..], &too_much].concat(), 2, &["1334 partitions", "at most 1024"]);
    // From here on it saves what is not used.
    let began = Instant::now();
    let limit = ["--read-units", "1000", "--write-units", "200"];
    let set = stdout(&forebay(&[&named[..], &limit].concat()));
    assert!(set.contains("200 write units a second"), "{set}");
    assert_eq!(stdout(&forebay(&named)), set);

    let routed =
        Client::connect(&routers[..], ClientConfig::default()).await.expect("a router answers");
    let routed = routed.table("limited").await.expect("it is there");
    says_what_is_consumed(&routed).await;
    let written = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..24)
        .map(|writer| {
            let table = if writer % 2 == 0 { table.clone() } else { routed.clone() };
            tokio::spawn(write(table, writer, Arc::clone(&written)))
        })
        .collect();
    let mut was_throttled = false;
    while written.load(Relaxed) < 1400 || !was_throttled {
        assert!(began.elapsed() < PATIENCE, "{} are written", written.load(Relaxed));
        tokio::time::sleep(Duration::from_millis(300)).await;
        let heat = stdout(&forebay(&["admin", "heat", "--node", &at, "limited", "--json"]));
        let heat: serde_json::Value = serde_json::from_str(&heat).unwrap();
        assert_eq!(heat["capacity"]["write_units"], 200);
        let partitions = heat["partitions"].as_array().unwrap();
        assert_eq!(partitions.len(), 3);
        was_throttled |= partitions.iter().any(|one| one["writes_throttled"].as_u64() > Some(0));
    }
    let top = stdout(&forebay(&["top", "--node", &at, "--once"]));
    assert!(top.contains("3 shards") && top.contains("\nlimited "), "{top}");
    let (written, seconds) = (written.load(Relaxed), began.elapsed().as_secs_f64());
    println!("{written} units in {seconds:.1} s");
    // It begins with a second's worth, and while servers begin another one may be granted twice.
    assert!(written as f64 <= 200.0 * (seconds + 2.0), "{written} units in {seconds:.1} s");
    writers.iter().for_each(|writer| writer.abort());
    assert!(
        stdout(&forebay(&["admin", "heat", "--node", &at, "limited"])).contains("the first key")
    );
    node.stop();
}
