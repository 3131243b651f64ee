//! Partitions of a cluster's tables divide, as an operator asks, and whoever uses them notices nothing: directly and
//! through routers, with the present client and with the released one.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use forebay_core::expression::ConditionExpression;
use forebay_core::item::Item;
use forebay_core::table::{KeySchema, KeyType};
use forebay_net::client::{Client, Resume, SortKey, Table};

use crate::support::front::{Front, MEMDS, ROUTERS};
use crate::support::nodes::{Nodes, wait_for};
use crate::support::process::{code, stderr, stdout};
use crate::support::writers::{Load, check, create, create_with, delete, put_patiently};
use crate::support::{scratch, steady};

/// An operator divides a partition of the table; both halves are shown. None: no keys are on one side of the cut. Each
/// table has its own order of partition keys, so a key may be the first of its partition by chance.
#[track_caller]
pub(crate) fn try_split(nodes: &Nodes, table: &str, at: &[&str]) -> Option<String> {
    let node = nodes.natives[1].to_string();
    let mut words = vec!["split", "--node", &node, "--table", table];
    words.extend(if at.is_empty() { &[][..] } else { &["--at"] });
    words.extend(at);
    let output = nodes.admin(&words);
    let (said, refused) = (stdout(&output), stderr(&output));
    if said.contains("already starts at that key") || refused.contains("no keys on one side") {
        return None;
    }
    assert_eq!((code(&output), said.lines().count()), (0, 3), "{said} {refused}");
    Some(said)
}

#[track_caller]
fn split(nodes: &Nodes, table: &str, at: &[&str]) -> String {
    try_split(nodes, table, at).expect("there are keys on both sides")
}

/// Divides before one of many partition keys: which one.
#[track_caller]
fn split_somewhere(nodes: &Nodes, table: &str, keys: impl IntoIterator<Item = String>) -> String {
    let mut keys = keys.into_iter();
    keys.find(|key| try_split(nodes, table, &[key]).is_some()).expect("one is not the first")
}

/// It ends with 2, for this reason.
#[track_caller]
fn refused(nodes: &Nodes, words: &[&str], needle: &str) {
    let output = nodes.admin(&[&["split"], words].concat());
    let said = stderr(&output);
    assert!(code(&output) != 0 && said.contains(needle), "no '{needle}' in: {said}");
}

/// What `admin routes` says of each partition of a table.
fn routes(nodes: &Nodes, table: &str) -> Vec<serde_json::Value> {
    let output = nodes.admin(&[
        "routes",
        "--node",
        &nodes.natives[0].to_string(),
        "--table",
        table,
        "--json",
    ]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    serde_json::from_str(&stdout(&output)).unwrap()
}

/// The released client uses a table of its own all the time.
pub(crate) fn released(at: &[std::net::SocketAddr], table: &str) -> Child {
    let names: Vec<String> = at.iter().map(ToString::to_string).collect();
    let mut command = Command::new(crate::support::released("steady"));
    command.args([&names.join(","), table]).stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(Stdio::piped()).spawn().expect("it starts")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn tables_divide_under_load_and_nobody_notices() {
    split_under_load(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a released binary: tools/upgrade runs it"]
async fn the_released_client_notices_no_split() {
    split_under_load(true).await;
}

async fn split_under_load(with_released_client: bool) {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let mut front = Front::start(dir.path(), &nodes);
    let (direct, routed) = (nodes.connect().await, front.connect().await);
    let table = create(&direct, "ledger", 1).await;
    let loads = [
        Load::begin_with_reads(&table, 0),
        Load::begin_with_reads(&routed.table("ledger").await.unwrap(), 4),
    ];
    let stop = Arc::new(AtomicBool::new(false));
    let steady = [(direct, "visits-direct"), (routed, "visits-routed")];
    let steady =
        steady.map(|(client, name)| (name, tokio::spawn(steady::run(client, name, stop.clone()))));
    let routers = ROUTERS.map(|place| front.node(place).native());
    let old = [(&nodes.natives[..], "old-direct"), (&routers, "old-routed")];
    let old = old.into_iter().filter(|_| with_released_client);
    let old: Vec<(&str, Child)> = old.map(|(at, name)| (name, released(at, name))).collect();
    let names = || steady.iter().map(|(name, _)| *name).chain(old.iter().map(|(name, _)| *name));
    wait_for("there", || {
        names().all(|name| {
            code(&nodes.admin(&[
                "routes",
                "--node",
                &nodes.natives[0].to_string(),
                "--table",
                name,
            ])) == 0
        })
    });
    let mut inside = 0;
    for turn in 0..3 {
        split(&nodes, "ledger", &[]);
        for name in names() {
            split(&nodes, name, &[]);
            // Inside a partition key.
            let (user, day) = (format!("user-{turn}"), (10 + turn).to_string());
            inside += usize::from(try_split(&nodes, name, &[&user, &day]).is_some());
        }
    }
    assert!(inside > names().count());

    stop.store(true, Relaxed);
    for (name, task) in steady {
        let rounds = task.await.unwrap().unwrap_or_else(|words| panic!("{name}: {words}"));
        eprintln!("{name}: {rounds} rounds");
        assert!(rounds > 3);
    }
    for (name, mut child) in old {
        drop(child.stdin.take());
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{name}: {}", stderr(&output));
        eprint!("{name}: {}", stdout(&output));
    }

    // A parent's cached route finds both halves without MemDS. The other clients have stopped, because their tables
    // were split last, and a router that has cached only one half needs MemDS for the other.
    MEMDS.into_iter().for_each(|place| front.kill(place));
    split_somewhere(&nodes, "ledger", (0..20).map(|n| format!("w0-{n}")));
    tokio::time::sleep(Duration::from_secs(1)).await;
    MEMDS.into_iter().for_each(|place| front.restart(place));

    let mut ledgers = Vec::new();
    for load in loads {
        ledgers.extend(load.end().await);
    }
    check(&table, &ledgers).await;
    let found = routes(&nodes, "ledger");
    assert_eq!(found.len(), 5, "{found:#?}");
    assert!(found.windows(2).all(|two| two[0]["end"] == two[1]["first"]), "{found:#?}");
    // Everybody who describes the table learns of it.
    wait_for("written down", || {
        routes(&nodes, "ledger").iter().all(|route| route["split"] != "recording")
    });
    let described = nodes.connect().await.describe_table("ledger").await.unwrap();
    assert_eq!(described.partitions.len(), 5);
    front.stop();
    nodes.stop();
}

const DAYS: u64 = 120;

/// One visit of many by the same user.
fn visit(day: u64) -> Item {
    let item = Item::new().with("user", "ann").with("day", day);
    if day.is_multiple_of(3) { item.with("third", true) } else { item }
}

/// A table of one partition with all of them.
async fn visits(client: &Client) -> Table {
    let schema = KeySchema::partition_only("user", KeyType::S).with_sort("day", KeyType::N);
    let table = create_with(client, "visits", schema, 1).await;
    for day in 0..DAYS {
        put_patiently(&table, &visit(day)).await;
    }
    table
}

/// How to read that user's visits.
#[derive(Clone, Copy, Debug)]
struct Walk {
    descending: bool,
    limit: u32,
    filtered: bool,
    days: (u64, u64),
}

const WALKS: [Walk; 4] = [
    Walk { descending: false, limit: 7, filtered: false, days: (0, DAYS) },
    Walk { descending: true, limit: 10, filtered: false, days: (0, DAYS) },
    Walk { descending: false, limit: 4, filtered: true, days: (20, 100) },
    Walk { descending: true, limit: 1_000, filtered: true, days: (25, 95) },
];

impl Walk {
    /// Asks for page after page, each by the kept bytes of the last one's resume key.
    async fn check(self, table: &Table) {
        let (mut found, mut kept) = (Vec::new(), None::<Vec<u8>>);
        loop {
            let days = SortKey::between(self.days.0, self.days.1);
            let mut query = table.query("ann").sort_key(days).limit(self.limit);
            if self.descending {
                query = query.descending();
            }
            if self.filtered {
                query = query.filter(ConditionExpression::exists("third"));
            }
            if let Some(kept) = &kept {
                query = query.resume(Resume::from_bytes(kept).unwrap());
            }
            let page = query.send().await.unwrap_or_else(|error| panic!("{self:?}: {error}"));
            assert!(page.scanned_count <= self.limit, "{self:?}: {}", page.scanned_count);
            found.extend(page.items);
            let Some(resume) = page.resume else { break };
            kept = Some(resume.as_bytes().to_vec());
        }
        let days = (0..DAYS).filter(|day| (self.days.0..=self.days.1).contains(day));
        let mut all: Vec<Item> =
            days.filter(|day| !self.filtered || day.is_multiple_of(3)).map(visit).collect();
        if self.descending {
            all.reverse();
        }
        assert_eq!(found, all, "{self:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_walk_over_cuts_inside_a_partition_key_in_both_directions() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect().await;
    let table = visits(&client).await;
    let stop = Arc::new(AtomicBool::new(false));
    let readers = WALKS.map(|walk| {
        let (table, stop) = (table.clone(), stop.clone());
        tokio::spawn(async move {
            while !stop.load(Relaxed) {
                walk.check(&table).await;
            }
        })
    });
    for day in ["60", "30", "90"] {
        split(&nodes, "visits", &["ann", day]);
    }
    stop.store(true, Relaxed);
    for reader in readers {
        reader.await.unwrap();
    }
    // Who knew the whole, and who has never seen it.
    let new = nodes.connect().await.table("visits").await.unwrap();
    for walk in WALKS {
        walk.check(&table).await;
        walk.check(&new).await;
    }
    assert_eq!(routes(&nodes, "visits").len(), 4);
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_largest_partition_is_found_right_after_a_split_and_one_item_is_enough() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect().await;
    visits(&client).await;
    split(&nodes, "visits", &["ann", "0"]);
    let said = split(&nodes, "visits", &[]);
    assert!(!said.contains("the first key"), "the lower half has one item: {said}");

    let single = create(&client, "single", 1).await;
    put_patiently(&single, &Item::new().with("id", "ada")).await;
    // The first split has the item written to a tree.
    for _ in 0..2 {
        split(&nodes, "single", &[]);
    }
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_impossible_split_fails_with_its_cause_and_a_deletion_removes_all_partitions() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let client = nodes.connect().await;
    let node = nodes.natives[0].to_string();
    let table = create(&client, "users", 1).await;
    for n in 0..50 {
        put_patiently(&table, &Item::new().with("id", format!("user-{n}"))).await;
    }
    refused(&nodes, &["--node", &node, "--table", "nobody"], "no table nobody");
    refused(
        &nodes,
        &["--node", &node, "--table", "users", "--at", "ada", "7"],
        "the key of table users is id",
    );
    let cut = split_somewhere(&nodes, "users", (0..20).map(|n| format!("user-{n}")));
    let output = nodes.admin(&["split", "--node", &node, "--table", "users", "--at", &cut]);
    assert!(stdout(&output).contains("already starts at that key"), "{cut}: {}", stderr(&output));
    split(&nodes, "users", &[]);
    delete(&client, "users").await;
    // The name is free when all members are gone.
    while client.list_tables().await.unwrap().contains(&"users".to_owned()) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let again = create(&client, "users", 1).await;
    put_patiently(&again, &Item::new().with("id", "ada")).await;
    nodes.wait_for("alone", |groups| (groups.len() == 2).then_some(()));
    nodes.stop();
}
