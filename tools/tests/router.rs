//! Routers and MemDS servers as processes of their own, in front of real nodes: clients see no difference, and what
//! was acknowledged stays, whichever process is killed.

use std::fmt::Debug;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use forebay_core::expression::{ConditionExpression, UpdateExpression};
use forebay_core::item::Item;
use forebay_core::message::ErrorCode;
use forebay_core::table::{KeySchema, KeyType};
use forebay_net::admin::{AdminCommand, KeyCommand};
use forebay_net::client::{BatchWrite, Client, ClientConfig, ClientError, Table};
use forebay_net::tls::{ClientTls, TlsFiles};

use crate::support;
use crate::support::front::{Front, MEMDS, ROUTERS};
use crate::support::http;
use crate::support::nodes::{Layout, Nodes, PATIENCE, ask_on, client_secured};
use crate::support::process::{Node, code, command, refused, stderr, stdout};
use crate::support::writers::{Load, check, create, create_with, put_patiently};
use crate::support::{scratch, text};

fn user(id: &str, n: u64) -> Item {
    Item::new().with("id", id).with("n", n)
}

/// What became of an operation, in words that name neither addresses nor tables.
fn said<T: Debug>(result: Result<T, ClientError>) -> String {
    format!("{result:?}")
}

/// The same of an operation that must fail, with a message that names its table.
fn code_of<T>(result: Result<T, ClientError>) -> String {
    match result.map(drop) {
        Err(error) if !error.outcome_unknown() => format!("{:?}", error.code()),
        other => said(other),
    }
}

async fn all_of(table: &Table, segments: u64) -> Vec<String> {
    let mut found = Vec::new();
    for segment in 0..segments {
        let mut items = table.scan().segment(segment, segments).limit(7).items();
        while let Some(item) = items.next().await.expect("a page") {
            found.push(format!("{item:?}"));
        }
    }
    found.sort();
    found
}

/// Every operation that a client has, good ones and bad ones; what each came to.
async fn everything(client: &Client, name: &str) -> Vec<String> {
    let schema = KeySchema::partition_only("id", KeyType::S).with_sort("n", KeyType::N);
    let table = create_with(client, name, schema, 5).await;
    let mut seen = Vec::new();
    for n in 0..40 {
        let item = user(&format!("user-{}", n % 4), n).with("text", "x".repeat(n as usize));
        seen.push(said(table.put(&item).send().await));
    }
    let exists = || ConditionExpression::exists("id");
    seen.push(said(table.put(&user("ada", 1)).condition(exists()).send().await));
    seen.push(said(table.put(&user("user-1", 1)).condition(exists()).return_old().send().await));
    seen.push(said(table.put(&Item::new().with("id", "no sort key")).send().await));
    seen.push(said(table.get(&user("user-2", 2)).send().await));
    seen.push(said(table.get(&user("user-2", 2)).projection(["text"]).send().await));
    seen.push(said(table.get(&user("user-2", 3)).consistent(true).send().await));
    seen.push(said(table.get(&Item::new().with("id", 7)).send().await));
    let raise = UpdateExpression::new().add("count", 1);
    seen.push(said(table.update(&user("user-3", 3), raise).send().await));
    seen.push(said(table.delete(&user("user-3", 7)).send().await));
    seen.push(said(table.delete(&user("nobody", 7)).send().await));
    for descending in [false, true] {
        let query = table.query("user-3").limit(3);
        let query = if descending { query.descending() } else { query };
        let mut items = query.items();
        while let Some(item) = items.next().await.expect("a page") {
            seen.push(format!("{item:?}"));
        }
    }
    seen.push(said(table.query("nobody").send().await.map(|page| (page.items, page.resume))));
    seen.extend(all_of(&table, 1).await);
    seen.extend(all_of(&table, 3).await);
    let writes: Vec<BatchWrite> = (0..30)
        .map(|n| match n % 3 {
            0 => BatchWrite::Delete(user(&format!("user-{}", n % 4), n)),
            _ => BatchWrite::Put(user(&format!("batch-{n}"), n)),
        })
        .collect();
    seen.push(said(table.batch_write(&writes).await));
    let keys: Vec<Item> = (0..60).map(|n| user(&format!("batch-{n}"), n)).collect();
    seen.push(said(table.batch_get(&keys).send().await));
    seen.push(said(table.batch_get(&keys).projection(["n"]).send().await));
    seen.extend(all_of(&table, 1).await);
    seen.push(said(client.list_tables().await.map(|names| names.contains(&name.to_owned()))));
    let described = client.describe_table(name).await.expect("it is there");
    seen.push(format!("{:?} {}", described.schema, described.partitions.len()));
    let again = client.create_table(name, KeySchema::partition_only("id", KeyType::S)).send().await;
    seen.push(code_of(again));
    seen.push(said(client.delete_table(name).await));
    seen.push(code_of(table.put(&user("user-2", 2)).send().await));
    seen
}

/// The same in a run without unknown outcomes, which an election on a busy machine causes.
async fn everything_known(client: &Client, prefix: &str) -> Vec<String> {
    for attempt in 0..3 {
        let seen = everything(client, &format!("{prefix}-{attempt}")).await;
        let Some(unknown) = seen.iter().find(|it| it.contains("Unknown {")) else { return seen };
        eprintln!("{unknown}");
    }
    panic!("each run had an unknown outcome");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_sees_the_same_through_a_router() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let front = Front::start(dir.path(), &nodes);
    let direct = everything_known(&nodes.connect().await, "direct").await;
    let routed = everything_known(&front.connect().await, "routed").await;
    assert_eq!(direct[direct.len() - 3..], ["Some(TableExists)", "Ok(())", "Some(UnknownTable)"]);
    assert_eq!(direct.len(), routed.len());
    for (direct, routed) in direct.iter().zip(&routed) {
        assert_eq!(direct, routed);
    }
    let health = http::get(front.node(ROUTERS[0]).http(), "/health");
    assert!(health.body.contains("\"ready\": true"), "{}", health.body);
    let text = http::get(front.node(ROUTERS[0]).http(), "/metrics").body;
    assert!(text.contains("forebay_router_lookups_total{thread=\"0\"}"), "{text}");
    assert_eq!(front.node(ROUTERS[0]).status()["role"], "router");
    front.stop();
    nodes.stop();
}

/// `tools/upgrade` builds the example of the released client, which does every operation.
#[test]
#[ignore = "needs a released binary: tools/upgrade runs it"]
fn the_released_client_does_through_routers_what_it_does_without() {
    let program = crate::support::released("quickstart");
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let front = Front::start(dir.path(), &nodes);
    let routers = ROUTERS.map(|place| front.node(place).native());
    let said = |at: &[SocketAddr]| {
        let names: Vec<String> = at.iter().map(SocketAddr::to_string).collect();
        let output = std::process::Command::new(&program).arg(names.join(",")).output().unwrap();
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        // The first line names the addresses. In which half of a table a user is, its hash seed decides.
        let line = |line: &str| line.replace("scan             0 + 40", "scan             40 + 0");
        stdout(&output).lines().skip(1).map(line).collect::<Vec<_>>()
    };
    let (direct, routed) = (said(&nodes.natives), said(&routers));
    assert!(direct.len() > 10, "{direct:?}");
    assert_eq!(direct, routed);
    front.stop();
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn nothing_acknowledged_is_lost_whichever_process_is_killed() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let mut front = Front::start(dir.path(), &nodes);
    let table = create(&front.connect().await, "ledger", 3).await;
    let load = Load::begin(&table, 0);
    let pause = || tokio::time::sleep(Duration::from_millis(1500));
    pause().await;
    let leader = nodes.leader("ledger");
    nodes.kill(leader);
    pause().await;
    nodes.restart(leader);
    nodes.wait_until_equal();
    for place in [MEMDS[0], ROUTERS[0], MEMDS[1], ROUTERS[1]] {
        front.kill(place);
        pause().await;
        front.restart(place);
        pause().await;
    }
    let ledgers = load.end_whatever().await;
    check(&table, &ledgers).await;
    check(&nodes.connect().await.table("ledger").await.unwrap(), &ledgers).await;
    front.stop();
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_any_memds_server_known_keys_are_served_and_others_refused_by_name() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let mut front = Front::start(dir.path(), &nodes);
    let client = front.connect().await;
    let known = create(&client, "known", 1).await;
    let item = Item::new().with("id", "ada");
    // Both routers learn the way.
    for place in ROUTERS {
        let client = Client::connect(front.node(place).native(), ClientConfig::default()).await;
        put_patiently(&client.unwrap().table("known").await.unwrap(), &item).await;
    }
    let other = create(&nodes.connect().await, "other", 1).await;
    put_patiently(&other, &item).await;
    MEMDS.into_iter().for_each(|place| front.kill(place));
    for _ in 0..50 {
        assert_eq!(known.get(&item).send().await.unwrap(), Some(item.clone()));
        put_patiently(&known, &item).await;
    }
    let unknown = client.table("other").await.expect("the system group's leader is known");
    let error = unknown.get(&item).send().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::Overloaded), "{error}");
    assert!(error.to_string().contains("MemDS"), "{error}");
    MEMDS.into_iter().for_each(|place| front.restart(place));
    let began = Instant::now();
    while unknown.get(&item).send().await.ok() != Some(Some(item.clone())) {
        assert!(began.elapsed() < PATIENCE, "the way is not found again");
    }
    front.stop();
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn with_certificates_everybody_speaks_tls() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).secured().start(dir.path());
    nodes.init(3);
    let mut front = Front::start(dir.path(), &nodes);
    let routers = ROUTERS.map(|place| front.node(place).native());
    let client = Client::connect(routers, client_secured(&nodes.certificates())).await.unwrap();
    let table = create(&client, "ledger", 3).await;
    let load = Load::begin(&table, 0);
    let pause = || tokio::time::sleep(Duration::from_millis(1500));
    pause().await;
    let leader = nodes.leader("ledger");
    nodes.kill(leader);
    pause().await;
    nodes.restart(leader);
    for place in [MEMDS[0], ROUTERS[0]] {
        front.kill(place);
        pause().await;
        front.restart(place);
    }
    let ledgers = load.end_whatever().await;
    check(&table, &ledgers).await;
    let error = Client::connect(routers, ClientConfig::default()).await.unwrap_err();
    assert!(error.to_string().contains("certificate"), "{error}");
    // Secret keys go to node certificates only.
    let fetch = AdminCommand::Keys(KeyCommand::Fetch { revision: None, after: Some(0) });
    for (name, is_denied) in [("front", false), ("operator", true), ("client", true)] {
        let tls = ClientTls::read(&TlsFiles::in_directory(&nodes.certificates(), name)).unwrap();
        for at in [nodes.natives[0], front.node(MEMDS[1]).native()] {
            let answer = ask_on(tls.wrap(TcpStream::connect(at).unwrap()).unwrap(), &fetch);
            // A MemDS server rejects every request of a client as misdirected.
            let is_misdirected = name == "client" && at != nodes.natives[0];
            let words = if is_misdirected { "send requests to a router" } else { "certificate" };
            let denied = answer.as_ref().is_err_and(|message| message.contains(words));
            assert_eq!(denied, is_denied, "{name} at {at}: {answer:?}");
        }
    }
    front.stop();
    nodes.stop();
}

#[test]
fn dev_runs_two_routers_and_names_them_behind_its_nodes() {
    let Some(dir) = scratch() else { return };
    let start = |more: &[&str]| {
        let mut command = command();
        command.args([
            "dev",
            "--native",
            "127.0.0.1:0",
            "--http",
            "off",
            "--memory",
            "192MiB",
            "--no-pin",
        ]);
        command.args(["--log", "64MiB", "--data", text(dir.path())]).args(more);
        support::process::piped(&mut command);
        Node::spawn(command)
    };
    let dev = start(&[]);
    let routers: Vec<SocketAddr> =
        dev.value("router").split(',').map(|at| at.parse().unwrap()).collect();
    assert_eq!((routers.len(), dev.value("native").split(',').count()), (2, 3));
    let fields = dev.ready_line().split_whitespace().filter_map(|word| word.split_once('='));
    let fields: Vec<&str> = fields.map(|(name, _)| name).collect();
    assert_eq!(fields, ["native", "shards", "router", "dynamodb"], "new fields go last");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = Client::connect(routers, ClientConfig::default()).await.unwrap();
        let table = create(&client, "users", 2).await;
        put_patiently(&table, &Item::new().with("id", "ada")).await;
    });
    dev.stop();
    let dev = start(&["--routers", "0"]);
    assert!(!dev.ready_line().contains("router=") && !dev.ready_line().contains("dynamodb="));
    dev.stop();
}

#[test]
fn what_does_not_fit_a_role_is_refused_by_name() {
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("role.toml");
    for (words, needles) in [
        ("role = \"router\"\ndata = \"/d\"\nmemds = [\"127.0.0.1:1\"]", ["data", "router"]),
        ("role = \"router\"\nmemds = []", ["memds", "two"]),
        ("role = \"memds\"\nnodes = [\"127.0.0.1:1\"]\n[tls]\n", ["MemDS", "certificate"]),
        ("role = \"queen\"\ndata = \"/d\"", ["queen", "router"]),
    ] {
        std::fs::write(&file, words).unwrap();
        refused(&["node", "--config", text(&file)], 2, &needles);
    }
    let data = dir.path().join("data");
    let alone = ["dev", "--nodes", "1", "--routers", "1", "--data", text(&data)];
    refused(&alone, 2, &["--routers", "--nodes 3"]);
}
