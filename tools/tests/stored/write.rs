//! Writes the directories: run by hand once for each format, with the release that the variable
//! `FOREBAY_RELEASED` names, into the directory that `FOREBAY_STORED` names (README.md has the command).

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use forebay_core::item::{Item, Map, Value};
use forebay_core::table::{KeySchema, KeyType};
use forebay_core::version::ClusterVersion;
use forebay_net::client::{Client, Table};

use super::expected::{Expected, Key, State, digest, key_of};
use super::placement::{Placement, call_on_table};
use super::security::KEY_FILE;
use super::{
    CLUSTER_CLOSED, CLUSTER_KILLED, Case, LONE_CLOSED, LONE_KILLED, addresses, archive, backlog,
    connect, features, games, notes, sparse, stored, transactions, trees,
};
use crate::support::process::{Node, stderr};
use crate::support::writers::{put_patiently, repeat};
use crate::support::{self, http, text};

/// Maps and lists in each other, in the deepest item.
const NESTED: usize = 31;
/// Writers that a kill interrupts.
const WRITERS: usize = 12;
/// Between two writes of one of them, so that the log stays small.
const PAUSE: Duration = Duration::from_millis(25);

/// A table, and what its keys hold.
struct Book {
    table: Table,
    schema: KeySchema,
    items: BTreeMap<Key, Vec<State>>,
}

impl Book {
    fn of(table: Table, items: impl IntoIterator<Item = Item>) -> Book {
        let schema = table.description().schema.clone();
        let items =
            items.into_iter().map(|it| (key_of(&schema, &it), vec![Some(digest(&it))])).collect();
        Book { table, schema, items }
    }

    async fn create(client: &Client, name: &str, schema: KeySchema, partitions: u32) -> Book {
        let create = client.create_table(name, schema.clone()).partitions(partitions);
        let table = create.send().await.expect("it is created");
        Book { table, schema, items: BTreeMap::new() }
    }

    async fn put(&mut self, item: &Item) {
        put_patiently(&self.table, item).await;
        self.items.insert(key_of(&self.schema, item), vec![Some(digest(item))]);
    }

    async fn delete(&mut self, key: &Item) {
        repeat(|| self.table.delete(key).send()).await.expect("it is deleted");
        self.items.insert(key_of(&self.schema, key), vec![None]);
    }
}

/// Text that compresses well, and says whose it is.
fn long(what: &str, bytes: usize) -> String {
    what.chars().chain([' ']).cycle().take(bytes).collect()
}

/// A value of each type in turn.
fn value(number: u64) -> Value {
    let words = |from: u64| (from..from + 3).map(|word| format!("word-{word}"));
    match number % 10 {
        0 => Value::S(long(&format!("text-{number}"), 200)),
        1 => Value::N(format!("-{number}.25E-3").parse().expect("a number")),
        2 => Value::B(vec![number as u8; 60]),
        3 => Value::Bool(number % 20 == 3),
        4 => Value::Null,
        5 => Value::M(Map::from([("inner".to_owned(), value(number + 1)), ("z".into(), value(0))])),
        6 => Value::L((0..4).map(value).collect()),
        7 => Value::Ss(words(number).collect()),
        8 => Value::Ns((number..number + 3).map(|it| it.to_string().parse().unwrap()).collect()),
        _ => Value::Bs(words(number).map(String::into_bytes).collect()),
    }
}

/// Lists and maps in turn, in each other.
fn nested(levels: usize) -> Value {
    match levels {
        0 => Value::Null,
        _ if levels.is_multiple_of(2) => Value::L(vec![nested(levels - 1)]),
        _ => Value::M(Map::from([("in".to_owned(), nested(levels - 1))])),
    }
}

/// The binary that writes the directories.
pub(super) fn program() -> Command {
    Command::new(support::released("forebay"))
}

/// Runs `forebay admin COMMAND ADDRESS ARGUMENTS` with that binary.
fn admin(node: &Node, command: &str, arguments: &str) {
    let address = addresses(node, "native")[0].to_string();
    let mut program = program();
    program.arg("admin").args(command.split(' ')).arg(address).args(arguments.split_whitespace());
    let output = program.output().unwrap();
    assert!(output.status.success(), "{command} {arguments}: {}", stderr(&output));
}

/// Splits two tables, one of them inside a partition key, and sets a limit, an access key and rights. In a cluster it
/// also tags a table, drains the first node and announces its maintenance.
fn rearrange(case: Case, node: &Node) {
    admin(node, "split", "--table mixed");
    admin(node, "split", "--table visits --at grace 3");
    admin(node, "table", "visits --read-units 2000 --write-units 500");
    admin(node, "keys create app --read * --write v* --node", "");
    admin(node, "rights restrict client.shop --read v* --node", "");
    admin(node, "rights revoke client.old --yes --node", "");
    if case.nodes > 1 {
        let tags = serde_json::json!({"Tags": [{"Key": "owner", "Value": "ada"}]});
        let is_tagged = || call_on_table(node, "TagResource", "blobs", tags.clone()).is_some();
        support::nodes::wait_for("tagged", is_tagged);
        admin(node, "drain", "");
        admin(node, "maintenance", "--for 15min");
    }
}

/// Writes everything once, rearranges it, waits for a checkpoint of every shard, and changes some of it.
async fn fill(case: Case, node: &Node, client: &Client) -> Vec<Book> {
    let by = |name, key_type| KeySchema::partition_only(name, key_type);
    let mut mixed = Book::create(client, "mixed", by("id", KeyType::S), 4).await;
    let schema = by("user", KeyType::S).with_sort("day", KeyType::N);
    let mut visits = Book::create(client, "visits", schema, 2).await;
    let mut blobs = Book::create(client, "blobs", by("hash", KeyType::B), 1).await;
    let mut gone = Book::create(client, "gone", by("id", KeyType::N), 2).await;
    let mut bank = Book::create(client, transactions::BANK, by("id", KeyType::S), 4).await;
    transactions::open_accounts(client, &bank.table, &mixed.table).await;
    let accounts = transactions::recovered_accounts();
    bank.items.extend(accounts.map(|it| (key_of(&bank.schema, &it), vec![Some(digest(&it))])));
    features::declare(&mixed.table).await;
    mixed.put(&features::lasting_item()).await;
    let orders = if case.nodes > 1 { Some(fill_orders(node, client).await) } else { None };
    let games = if case.nodes > 1 { Some(fill_games(node, client).await) } else { None };
    let things = fill_things(node, client).await;
    let before = checkpoints(node);
    for round in 0..2 {
        let again = |number: u64| round == 0 || number.is_multiple_of(3);
        for number in (0..100).filter(|&number| again(number)) {
            let item = Item::new().with("id", format!("mixed-{number}")).with("round", round);
            let item = item.with("number", number + round);
            mixed.put(&item.with("value", value(number))).await;
        }
        for number in (0..90).filter(|&number| again(number)) {
            let user = ["ada", "grace", "mary"][number as usize % 3];
            let item = Item::new().with("user", user).with("day", number as i64 - 40);
            visits.put(&item.with("pages", long(&format!("page-{number}-{round}"), 90))).await;
        }
        // The last sizes make leaves of several blocks.
        let sizes = [3_000, 5_000, 20_000, 100_000, 390_000].into_iter();
        for (number, bytes) in sizes.chain([2_100; 8]).chain([4_200; 8]).enumerate() {
            let item = Item::new().with("hash", vec![number as u8, 255]).with("round", round);
            if again(number as u64) {
                blobs.put(&item.with("body", long(&format!("blob-{number}"), bytes))).await;
            }
        }
        if round == 0 {
            gone.put(&Item::new().with("id", 1)).await;
            mixed.put(&Item::new().with("id", "deepest").with("nested", nested(NESTED))).await;
            rearrange(case, node);
            let is_later = || checkpoints(node).iter().zip(&before).all(|(now, then)| now > then);
            support::nodes::wait_for("in a checkpoint", is_later);
        }
    }
    for number in (0..100).step_by(7) {
        mixed.delete(&Item::new().with("id", format!("mixed-{number}"))).await;
        let day = number as i64 - 40;
        visits.delete(&Item::new().with("user", "ada").with("day", day)).await;
    }
    blobs.delete(&Item::new().with("hash", vec![1, 255])).await;
    client.delete_table("gone").await.expect("it is deleted");
    [mixed, bank, visits, blobs, things].into_iter().chain(orders).chain(games).collect()
}

async fn fill_things(node: &Node, client: &Client) -> Book {
    let things = backlog::create(node, client).await;
    Book::of(things.table, things.written)
}

async fn fill_games(node: &Node, client: &Client) -> Book {
    games::create(node);
    let table = client.table(games::TABLE).await.expect("it is there");
    let schema = table.description().schema.clone();
    let mut book = Book { table, schema, items: BTreeMap::new() };
    for item in games::items() {
        book.put(&item).await;
    }
    games::check(node);
    book
}

/// Fills the table with a local index. Some items move in the index, and some leave it.
async fn fill_orders(node: &Node, client: &Client) -> Book {
    features::create_orders(node);
    let table = client.table(features::ORDERS).await.expect("it is there");
    table.wait_for_index("by-price", |_| {}).await.expect("it is ready");
    let schema = table.description().schema.clone();
    let mut orders = Book { table, schema, items: BTreeMap::new() };
    for write in 0..30_u64 {
        let item = Item::new().with("user", "ada").with("number", write % 20).with("note", write);
        orders.put(&if write % 7 == 0 { item } else { item.with("price", 100 - write) }).await;
    }
    orders
}

/// Puts and deletes until the node is gone; a write that it left open may be there.
async fn write_until_killed(
    table: Table,
    writer: usize,
    over: Arc<AtomicBool>,
) -> Vec<(Item, Vec<State>)> {
    let mut keys = vec![vec![None]; 5];
    let key = |at: usize| Item::new().with("id", format!("writer-{writer}-{at}"));
    for number in 0.. {
        let at = number % keys.len();
        let item = key(at).with("number", number as u64);
        let (written, state) = match number % 4 {
            3 => (table.delete(&key(at)).send().await, None),
            _ => (table.put(&item).send().await, Some(digest(&item))),
        };
        match written {
            Ok(_) => keys[at] = vec![state],
            Err(error) => {
                assert!(over.load(Relaxed), "{error}");
                if error.outcome_unknown() {
                    keys[at].push(state);
                }
                break;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    keys.into_iter().enumerate().map(|(at, states)| (key(at), states)).collect()
}

/// The number of each shard's last checkpoint.
fn checkpoints(node: &Node) -> Vec<u64> {
    let status = addresses(node, "http").into_iter().map(|at| http::get(at, "/status").body);
    let status = status.map(|body| serde_json::from_str::<serde_json::Value>(&body).unwrap());
    let number = |shard: &serde_json::Value| shard["checkpoint"]["number"].as_u64().unwrap();
    let of = |status: serde_json::Value| -> Vec<u64> {
        status["shards"].as_array().unwrap().iter().map(number).collect()
    };
    status.flat_map(of).collect()
}

async fn write(case: Case) {
    let format = stored().join(std::env::var_os("FOREBAY_STORED").expect("the directory's name"));
    std::fs::create_dir_all(&format).unwrap();
    let dir = support::scratch().expect("io_uring and O_DIRECT");
    let mut packed = vec!["data", "archive"];
    if [LONE_CLOSED.name, CLUSTER_KILLED.name].contains(&case.name) {
        std::fs::write(dir.path().join(KEY_FILE), "01".repeat(32)).unwrap();
        packed.push(KEY_FILE);
    }
    let mut node = case.start(program(), dir.path());
    let mut client = connect(&node).await;
    let mut books = fill(case, &node, &client).await;
    trees::create_dropped(&client).await;
    books.push(Book::of(notes::create(dir.path(), &client).await, notes::items()));
    books.push(Book::of(sparse::create(dir.path(), &client).await, sparse::items()));
    if !case.killed {
        // Only the shutdown's checkpoint may follow the last deletion: a second one would free its trees.
        node.stop();
        node = case.start_with(program(), dir.path(), "600");
        client = connect(&node).await;
    }
    let mut backup = program();
    backup.current_dir(dir.path()).args(["backup", "create"]).args(archive::BACKUP);
    let output =
        backup.args(["--node", &addresses(&node, "native")[0].to_string()]).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    support::nodes::wait_for("idle", || archive::relies_on_heartbeat(dir.path()));
    let names: Vec<String> = books.iter().map(|book| book.table.name().to_owned()).collect();
    let observe = |node: &Node| {
        let mut found = None;
        let drained = if case.nodes > 1 { vec![0] } else { vec![] };
        support::nodes::wait_for("led everywhere, and drained", || {
            found = Placement::observe(node, &names);
            found.as_ref().is_some_and(|found| found.drained == drained)
        });
        found.expect("the wait has ended")
    };
    let placement;
    if case.killed {
        let over = Arc::new(AtomicBool::new(false));
        // No longer than the kill takes: nobody answers afterwards.
        let table = books[0].table.with_request_timeout(Duration::from_secs(2));
        let begin =
            |writer| tokio::spawn(write_until_killed(table.clone(), writer, Arc::clone(&over)));
        let writers: Vec<_> = (0..WRITERS).map(begin).collect();
        tokio::time::sleep(Duration::from_millis(500)).await;
        // The kill comes soon after a split.
        admin(&node, "split", "--table mixed");
        placement = observe(&node);
        client.delete_table(trees::DROPPED).await.expect("it is deleted");
        support::nodes::wait_for("dropped", || !trees::dropped(dir.path()).is_empty());
        // The writers add to the WAL. The next checkpoint, a second later, would free the tree.
        tokio::time::sleep(Duration::from_millis(200)).await;
        transactions::abandon(&node, &books[1].table);
        over.store(true, Relaxed);
        node.kill();
        drop(node.end());
        for writer in writers {
            for (key, states) in writer.await.expect("a writer does not panic") {
                let book = &mut books[0];
                book.items.insert(key_of(&book.schema, &key), states);
            }
        }
    } else {
        placement = observe(&node);
        client.delete_table(trees::DROPPED).await.expect("it is deleted");
        transactions::abandon(&node, &books[1].table);
        node.stop();
    }
    trees::check(dir.path(), ClusterVersion::NEWEST);
    let json = serde_json::to_string(&placement).unwrap() + "\n";
    std::fs::write(format.join(case.name).with_extension("json"), json).unwrap();
    let tables = books.into_iter();
    let tables = tables.map(|book| (book.table.name().to_owned(), (book.schema, book.items)));
    let expected = Expected(tables.collect());
    std::fs::write(format.join(case.name).with_extension("items"), expected.to_text()).unwrap();
    pack(dir.path(), &packed, &format.join(case.name).with_extension("tar.xz"));
}

pub(super) fn pack(dir: &std::path::Path, folders: &[&str], tarball: &std::path::Path) {
    // The logs are written with zeros before they are used: those blocks are left out, and are holes in
    // what is unpacked.
    let holes = dir.join("holes");
    std::fs::create_dir(&holes).unwrap();
    let mut copy = Command::new("cp");
    copy.current_dir(dir).args(["-r", "--sparse=always"]).args(folders).arg(&holes);
    assert!(copy.status().expect("cp is there").success());
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "--owner=0", "--group=0", "--numeric-owner"]);
    // A node would take that file's age for a jump of the clock.
    tar.arg("--exclude=clock");
    tar.arg("-C").arg(holes).args(["-I", "xz -3", "-cf", text(tarball)]).args(folders);
    assert!(tar.status().expect("tar is there").success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes the stored directories anew, with the release that FOREBAY_RELEASED names"]
async fn write_the_directories() {
    for case in [LONE_CLOSED, LONE_KILLED, CLUSTER_CLOSED, CLUSTER_KILLED] {
        if std::env::var("FOREBAY_CASE").ok().is_none_or(|it| it == case.name) {
            write(case).await;
        }
    }
}
