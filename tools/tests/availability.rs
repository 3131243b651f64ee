//! Canaries, applications' reports, alarms and the operator port's page, with real processes and a real browser.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use forebay_launcher::relay::{Relay, Way};
use forebay_net::client::availability::{
    Alarm, History, Journal, Operation, Outcome, RETENTION_SECONDS, RequestCounts, Scope, View,
    unix_seconds,
};
use forebay_net::client::{
    BatchWrite, Client, ClientConfig, ClientError, ConditionExpression, Item, Table,
};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::nodes::{Layout, Nodes, PATIENCE, leads, wait_for};
use crate::support::process::{Node, code, command, forebay, piped, stderr, stdout};
use crate::support::writers::create;
use crate::support::{http, scratch, skip, text};

fn succeeds(args: &[&str]) -> String {
    let output = forebay(args);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

/// The JSON of `forebay availability`; null while the cluster cannot serve it.
fn availability(node: SocketAddr, more: &[&str]) -> Value {
    let output =
        forebay(&[&["availability", "--json", "--node", &node.to_string()], more].concat());
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

/// One view's counts of the service.
fn service(availability: &Value, view: &str) -> RequestCounts {
    let mut lines = availability["service"].as_array().into_iter().flatten();
    let line = lines.find(|line| line["view"] == view);
    line.map(|line| serde_json::from_value(line.clone()).unwrap()).unwrap_or_default()
}

/// The requests of a canary at one endpoint.
fn probes(process: &Node, endpoint: &str) -> RequestCounts {
    let status = process.status();
    let canary = status["roles"]
        .as_array()
        .and_then(|roles| roles.iter().find(|it| it["role"] == "canary"))
        .unwrap_or(&status);
    serde_json::from_value(canary["probes"][endpoint].clone()).unwrap_or_default()
}

fn router(nodes: &Nodes, place: usize) -> SocketAddr {
    nodes.node(place).value("router").parse().unwrap()
}

/// A link to `target`. It has the target's port, which a router tells its clients.
fn link(target: SocketAddr) -> (SocketAddr, Relay) {
    let listener = TcpListener::bind(("127.0.0.2", target.port())).unwrap();
    let (at, mut relay) = (listener.local_addr().unwrap(), Relay::new(2));
    relay.forward(listener, target, [0, 1]).unwrap();
    (at, relay)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_rolling_restart_raises_no_alarm_and_a_router_that_one_zone_cannot_reach_does() {
    let Some(dir) = scratch() else { return };
    let sections = "[canary]\n[dynamodb]\nlisten = \"127.0.0.1:0\"\n";
    let layout = Layout::of(3).secured().with_roles().waits_at_stop().sections(sections);
    let mut nodes = layout.start(dir.path());
    nodes.init(3);
    let routers = [0, 1, 2].map(|place| format!("router {}", router(&nodes, place)));
    let api = format!("dynamodb {}", nodes.node(0).value("dynamodb"));
    let direct: Vec<String> = nodes.natives.iter().map(|at| format!("node {at}")).collect();
    for endpoint in routers.iter().chain(&direct).chain([&api]) {
        wait_for(endpoint, || probes(nodes.node(0), endpoint).reads.served() >= 2);
    }
    assert_eq!(nodes.connect().await.list_tables().await.unwrap(), [""; 0]);

    let mut logs = Vec::new();
    for place in 0..3 {
        logs.push(nodes.take(place).stop());
        // However long the node stays down, the other canaries have stopped counting its router's failures.
        let count = |at: usize| probes(nodes.node(2), &routers[at]).both().eligible();
        let mut seen = (0, 0);
        wait_for("left alone", || {
            if place == 0 && count(0) != seen.0 {
                seen = (count(0), count(1));
            }
            // Four requests are two probes, between which the other router has its turn.
            place > 0 || count(1) >= seen.1 + 4
        });
        nodes.restart(place);
        nodes.wait_until_whole(3);
    }

    let (behind_link, relay) = link(router(&nodes, 0));
    let (native, certificates) = (nodes.natives[1].to_string(), nodes.certificates());
    let access = ["--certificates", text(&certificates)];
    let mut canary = command();
    canary.args(["canary", "--zone", "7", "--node", &native, "--http", "127.0.0.1:0"]).args(access);
    canary.args(["--router", &format!("{behind_link},{}", router(&nodes, 1))]);
    piped(canary.arg("--spool").arg(dir.path().join("spool")));
    let (canary, endpoint) = (Node::spawn(canary), format!("router {behind_link}"));
    wait_for("probed", || probes(&canary, &endpoint).writes.served() > 0);
    relay.set_all(Way::Hold);
    let words = format!("of first tries from zone 7 to {endpoint} fail");
    assert_eq!(PATIENCE, Duration::from_secs(60), "the alarm is due within a minute");
    wait_for("raised", || canary.said().contains(&words));

    let alarm = format!("view=\"canaries\",zone=\"7\",endpoint=\"{endpoint}\",table=\"\"");
    assert_eq!(canary.metric(&format!("forebay_canary_alarm{{{alarm}}}")), 1);
    let status = ["status", "--http", &nodes.node(0).http().to_string()];
    wait_for("shown by another node", || succeeds(&status).contains(&words));
    let top = succeeds(&[&["top", "--once", "--node", &native], &access[..]].concat());
    assert!(top.starts_with("ALARM") && top.contains(&behind_link.to_string()), "{top}");
    let all = availability(nodes.natives[1], &access);
    let alarms = all["alarms"].as_array().unwrap().iter();
    let alarms: Vec<_> = alarms.map(|alarm| (&alarm["zone"], &alarm["endpoint"])).collect();
    assert_eq!(alarms, [(&json!(7), &json!(endpoint))]);
    // Node 2 has handed over all its groups. While it leads one again, the canaries give it one of theirs.
    let node = nodes.natives[2].to_string();
    nodes.wait_for("spread", |groups| {
        let led = groups.values().flatten().filter(|(place, it)| *place == 2 && leads(it));
        let tables: Vec<_> = led.map(|(_, member)| &member["table"]).collect();
        if tables.is_empty() {
            // A transfer that is accepted can still fail, and an election can undo it.
            nodes.admin(&["move-leader", "--node", &node, "--group", "0", "--to", &node]);
        }
        tables.contains(&&json!("forebay.canary")).then_some(())
    });
    for place in 0..3 {
        assert_eq!(http::get(nodes.node(place).http(), "/health").code, 200);
        logs.push(nodes.node(place).said());
    }
    assert!(
        logs.iter().all(|log| !log.contains("alarm:") && !log.contains("wrong data")),
        "{logs:?}"
    );
    canary.stop();
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_canary_probes_transactions_an_index_and_a_stream_and_sees_transactions_fail_alone() {
    let Some(dir) = scratch() else { return };
    let nodes = Layout::of(3).sections("[canary]\n").start(dir.path());
    nodes.init(3);
    let counts = |endpoint| probes(nodes.node(0), endpoint).both();
    for endpoint in ["transactions", "indexes", "streams"] {
        wait_for(endpoint, || counts(endpoint).served() > 0);
    }
    let native = nodes.natives[0].to_string();
    assert_eq!(succeeds(&["tables", "--node", &native]), "");
    let home = forebay_core::transaction::HOME_TABLE;
    let refused = forebay(&["tables", "--node", &native, "delete", home, "--yes"]);
    assert!(stderr(&refused).contains("transactions need this table"), "{refused:?}");

    let (failed, served) = (counts("transactions").failed(), counts("indexes").served());
    succeeds(&["admin", "replace-transactions", "--node", &native, "--yes"]);
    wait_for("seen", || {
        counts("transactions").failed() > failed && counts("indexes").served() > served
    });
    wait_for("shown", || {
        let all = availability(nodes.natives[0], &[]);
        let is_low = |it: &Value| it["write_availability"].as_f64().is_some_and(|it| it < 1.0);
        all["endpoints"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|it| it["name"] == "transactions" && is_low(it))
    });
}

/// A load generator's own count of what it was told.
#[derive(Debug, Default, PartialEq, Eq)]
struct Tally {
    /// Served and failed, for reads and for writes.
    requests: [(u64, u64); 2],
    conditions_failed: u64,
}

impl Tally {
    fn note<T>(&mut self, operation: Operation, result: Result<T, &ClientError>) {
        match result {
            Ok(_) => self.requests[operation as usize].0 += 1,
            Err(error) if error.condition_failed() => self.conditions_failed += 1,
            Err(_) => self.requests[operation as usize].1 += 1,
        }
    }

    fn reported(counts: RequestCounts) -> Tally {
        let requests =
            [counts.reads, counts.writes].map(|counts| (counts.served(), counts.failed()));
        Tally { requests, conditions_failed: counts.writes[Outcome::Rejected] }
    }

    async fn load(&mut self, table: &Table, rounds: usize) {
        for number in 0..rounds {
            let item = Item::new().with("id", format!("k{number}"));
            self.note(Operation::Write, table.put(&item).send().await.as_ref());
            let is_new = ConditionExpression::not_exists("id");
            self.note(Operation::Write, table.put(&item).condition(is_new).send().await.as_ref());
            let get = table.get(&item).consistent(number % 2 == 0);
            self.note(Operation::Read, get.send().await.as_ref());
            self.note(Operation::Read, table.query(format!("k{number}")).send().await.as_ref());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn reports_agree_with_a_load_generators_count_and_survive_an_outage_of_every_node() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).with_roles().sections("[canary]\n").start(dir.path());
    nodes.init(3);
    create(&nodes.connect().await, "orders", 3).await;
    wait_for("routing", || http::get(nodes.node(0).http(), "/health").code == 200);
    let (request_timeout, silence_max) = (PATIENCE, PATIENCE);
    let config =
        ClientConfig { request_timeout, silence_max, retries_max: 0, ..ClientConfig::default() };
    let client = Client::connect(router(&nodes, 0), config).await.unwrap();
    let (reporter, table) =
        (client.report_availability(Some(0)), client.table("orders").await.unwrap());
    let native = nodes.natives[0];
    let orders =
        |view| Tally::reported(service(&availability(native, &["--table", "orders"]), view));

    let mut tally = Tally::default();
    tally.load(&table, 100).await;
    wait_for("counted by the router", || orders("routers") == tally);
    // A shard may have served a request whose response the router has given up.
    let at_least = |shards: Tally| (0..2).all(|at| shards.requests[at].0 >= tally.requests[at].0);
    wait_for("counted by the shards", || at_least(orders("shards")));
    let puts: Vec<_> =
        (0..30).map(|it| BatchWrite::Put(Item::new().with("id", format!("b{it}")))).collect();
    for result in table.batch_write(&puts).await.unwrap() {
        tally.note(Operation::Write, result.as_ref().map_err(|error| &**error));
    }

    (1..3).for_each(|place| nodes.kill(place));
    let hasty = table.with_request_timeout(Duration::from_millis(100));
    tally.load(&hasty, 4).await;
    let spool = nodes.data_dir(0).join("canary.json");
    wait_for("spooled", || {
        fs::read_to_string(&spool).is_ok_and(|it| it.contains("\"nodes_down\":[\"node"))
    });
    nodes.kill(0);
    // No server sees these.
    tally.load(&hasty, 4).await;
    assert!(tally.requests.iter().all(|(_, failed)| *failed >= 8), "{tally:?}");

    (0..3).for_each(|place| nodes.restart(place));
    nodes.wait_until_whole(3);
    wait_for("routing", || http::get(nodes.node(0).http(), "/health").code == 200);
    let flushed = async { while reporter.flush().await.is_err() {} };
    tokio::time::timeout(PATIENCE, flushed).await.unwrap();
    assert_eq!(orders("applications"), tally);
    let (served, failed) = tally.requests[Operation::Write as usize];
    let reported = &availability(native, &["--table", "orders"])["tables"][0]["write_availability"];
    assert!((reported.as_f64().unwrap() - served as f64 / (served + failed) as f64).abs() < 1e-9);
    wait_for("stored", || !spool.exists());
    let shown = succeeds(&["availability", "--node", &native.to_string()]);
    assert!(shown.contains("; down: node ") && shown.contains("tables: orders"), "{shown}");
    nodes.stop();
}

/// The page's DOM in Chromium, which can reach nothing else.
fn in_browser(dir: &Path, at: SocketAddr) -> String {
    let mut browser = Command::new("chromium");
    browser.args([
        "--headless",
        "--no-sandbox",
        "--no-first-run",
        "--no-proxy-server",
        "--dump-dom",
    ]);
    browser.args([
        "--disable-background-networking",
        "--disable-component-update",
        "--timeout=60000",
    ]);
    browser.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    browser.arg(format!("--user-data-dir={}", text(&dir.join("browser")))).env("HOME", dir);
    let output =
        browser.arg(format!("http://{at}/overview")).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{}", stderr(&output));
    stdout(&output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_shows_keys_and_reports_as_text_in_a_browser_and_old_reports_expire() {
    const HOSTILE: &str = "\"><img src=x onerror=alert(1)>";
    let Some(dir) = scratch() else { return };
    if Command::new("chromium").arg("--version").output().is_err() {
        return skip("no chromium; Debian: chromium");
    }
    // Only `dev` shows keys on this page.
    let node = Node::dev(&dir.path().join("data"), &[]);
    let client = Client::connect(node.native(), ClientConfig::default()).await.unwrap();
    let (table, native) = (create(&client, "orders", 1).await, node.native().to_string());
    // Shards look for hot keys only in tables with a limit.
    succeeds(&[
        "admin",
        "table",
        "--node",
        &native,
        "orders",
        "--read-units",
        "3000",
        "--write-units",
        "50",
    ]);

    let (now, journal) = (unix_seconds(), Mutex::new(Journal::new(Some(1), Vec::new())));
    let (view, endpoint) = (View::Canaries, Some(format!("endpoint {HOSTILE}")));
    for time in [now - RETENTION_SECONDS - 600, now - 3600] {
        let scope = Scope { view, table: "orders".to_owned(), endpoint: endpoint.clone() };
        journal.lock().unwrap().add(
            time,
            scope,
            RequestCounts::one(Operation::Read, Outcome::Timeout),
        );
    }
    let message = format!("message {HOSTILE}\u{1b}[2J");
    let alarm = Alarm {
        table: None,
        endpoint,
        view,
        zone: None,
        message,
        since: now,
        until: now,
        is_firing: true,
    };
    journal.lock().unwrap().set_alarms(now, &[alarm]);
    let (history, mut kept) = (History::new(&client), 0);
    history.store(&journal).await.unwrap();
    history.read(0, |_| kept += 1).await.unwrap();
    assert_eq!(kept, 2, "the oldest of three reports has expired");
    assert!(!succeeds(&["availability", "--node", &native]).contains('\u{1b}'));

    // A shard names a hot key from about 130 requests a second on, so these do not wait for each other.
    let mut readers = JoinSet::new();
    for table in std::iter::repeat_n(table, 200) {
        readers.spawn(async move {
            loop {
                let _ = table.get(&Item::new().with("id", HOSTILE)).send().await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    let shows_key = |page: &str| page.rsplit("hot keys").next().unwrap().contains("onerror");
    wait_for("hot", || shows_key(&http::get(node.http(), "/overview").body));
    let mut dom = String::new();
    wait_for("shown", || {
        dom = in_browser(dir.path(), node.http());
        shows_key(&dom)
    });
    let escaped = "&gt;&lt;img src=x onerror=alert(1)&gt;";
    assert!(!dom.contains("<img") && !dom.contains("<script"), "{dom}");
    assert!(dom.rsplit("hot keys").next().unwrap().contains(escaped), "{dom}");
    for words in [&format!("at endpoint \"{escaped}"), "<h3>orders", "standalone", "Groups at risk"]
    {
        assert!(dom.contains(words), "no {words} in {dom}");
    }
    assert_eq!(dom.matches("<i class=\"bad\" title").count(), 1, "one bucket has data");
    node.stop();
}
