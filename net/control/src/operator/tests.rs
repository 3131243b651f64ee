//! The control lane over real HTTP: what it answers, and what it survives.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::time::{Duration, Instant};

use forebay_core::ids::ShardId;

use super::outages::Outage;
use super::status::{Health, NodeStatus};
use super::{ControlConfig, ControlError, ControlServer, ControlSource, NodeSource};
use crate::admin::{PartitionHeat, SplitNote, TableHeat};
use crate::metrics::{MetricNames, ShardMetrics, ShardPhase};

const NAMES: MetricNames =
    MetricNames { requests: &["put", "get"], replies: &["ok"], refusals: &["checksum"] };

const NORMAL: u8 = 0;
const PANIC: u8 = 1;
const HANG: u8 = 2;

/// A node with one shard, whose health check can be made to misbehave.
struct Fake {
    node: NodeSource,
    mood: AtomicU8,
}

impl ControlSource for Fake {
    fn health(&self) -> Health {
        match self.mood.load(Relaxed) {
            PANIC => panic!("asked to panic"),
            HANG => std::thread::sleep(Duration::from_secs(2)),
            _ => {}
        }
        self.node.health()
    }
    fn outages(&self) -> Vec<Outage> {
        self.node.outages()
    }
    fn status(&self) -> NodeStatus {
        self.node.status()
    }
    fn metrics(&self) -> Vec<Arc<ShardMetrics>> {
        self.node.metrics()
    }
}

fn start(change: impl FnOnce(&mut ControlConfig)) -> (ControlServer, Arc<Fake>) {
    let metrics = Arc::new(ShardMetrics::new(ShardId(0), NAMES));
    metrics.set_phase(ShardPhase::Serving);
    metrics.requests[0].add(7);
    let at: SocketAddr = "127.0.0.1:0".parse().unwrap();
    let node = NodeSource {
        tls: None,
        roles: Arc::default(),
        node_id: "0123456789abcdef0123456789abcdef".into(),
        name: Arc::default(),
        data_dir: "/data".into(),
        shard_dirs: vec!["/data".into(); 2],
        durable_mode: "dsync".into(),
        pinned: false,
        started: Instant::now(),
        shards: vec![(at, metrics)],
    };
    let fake = Arc::new(Fake { node, mood: AtomicU8::new(NORMAL) });
    let mut config = ControlConfig::at(at);
    change(&mut config);
    let source: Arc<dyn ControlSource> = Arc::clone(&fake) as _;
    (ControlServer::start(config, source).unwrap(), fake)
}

/// Sends bytes and returns everything that comes back until the server closes.
fn raw(at: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    // The server may close while we are still sending too much.
    let _ = stream.write_all(bytes);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    String::from_utf8_lossy(&answer).into_owned()
}

fn get(at: SocketAddr, path: &str) -> String {
    raw(at, format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())
}

fn code(answer: &str) -> &str {
    answer.split(' ').nth(1).unwrap_or("none")
}

#[test]
fn every_page_answers() {
    let (server, _fake) = start(|_| {});
    let at = server.local_addr();
    assert!(get(at, "/").contains("/metrics"));
    assert_eq!(code(&get(at, "/health")), "200");
    let metrics = get(at, "/metrics?x=1");
    assert!(metrics.contains("forebay_shard_requests_total{shard=\"0\",kind=\"put\"} 7"));
    let status = get(at, "/status");
    let body = status.split("\r\n\r\n").nth(1).unwrap();
    let status: NodeStatus = serde_json::from_str(body).unwrap();
    assert_eq!(status.shards[0].requests[0].count, 7);
    assert!(status.health.ready);
}

#[test]
fn the_heat_of_all_shards_is_told_by_table() {
    let (server, fake) = start(|_| {});
    let partition = |group| PartitionHeat { group, ..PartitionHeat::default() };
    let heat = |table: &str, group| {
        let table = table.to_owned();
        TableHeat { table, partitions: vec![partition(group)], ..TableHeat::default() }
    };
    fake.node.shards[0].1.publish_heat(vec![heat("b", 1), heat("a", 2), heat("b", 3)]);
    let answer = get(server.local_addr(), "/heat");
    let body = answer.split("\r\n\r\n").nth(1).unwrap();
    let told: Vec<TableHeat> = serde_json::from_str(body).unwrap();
    let told: Vec<_> = told.iter().map(|heat| (&*heat.table, heat.partitions.len())).collect();
    assert_eq!(told, [("a", 1), ("b", 2)]);
}

#[test]
fn only_a_port_of_dev_shows_keys_and_only_under_a_name_of_loopback() {
    let key = || "marker".to_owned();
    let partition = PartitionHeat {
        first: key(),
        end: Some(key()),
        top_keys: vec![(key(), 90)],
        contended_key: Some(key()),
        ..PartitionHeat::default()
    };
    let splits = vec![SplitNote { words: key(), ..SplitNote::default() }];
    let heat = TableHeat { partitions: vec![partition], splits, ..TableHeat::default() };
    for (shows_keys, headers, expected) in [
        (false, "host: localhost", ("200", 0)),
        (true, "host: localhost:4690", ("200", 5)),
        (true, "host: [::1]:4690", ("200", 5)),
        (true, "host: site.example:4690", ("403", 0)),
        (true, "host: localhost\r\norigin: http://site.example", ("403", 0)),
    ] {
        let (server, fake) = start(|it| it.shows_keys = shows_keys);
        fake.node.shards[0].1.publish_heat(vec![heat.clone()]);
        let request = format!("GET /heat HTTP/1.1\r\n{headers}\r\nconnection: close\r\n\r\n");
        let answer = raw(server.local_addr(), request.as_bytes());
        assert_eq!((code(&answer), answer.matches("marker").count()), expected, "{headers}");
    }
}

#[test]
fn health_is_503_with_a_reason_until_every_shard_serves() {
    let (server, fake) = start(|_| {});
    fake.node.shards[0].1.set_phase(ShardPhase::Recovering);
    let answer = get(server.local_addr(), "/health");
    assert_eq!(code(&answer), "503");
    assert!(answer.contains("shard 0 is recovering"), "{answer}");
}

#[test]
fn health_is_503_from_the_first_moment_of_a_node_in_no_cluster() {
    let (server, fake) = start(|_| {});
    fake.node.shards[0].1.clusterless_since_boottime_nanoseconds.set(super::boottime_nanos());
    let answer = get(server.local_addr(), "/health");
    assert!(code(&answer) == "503" && answer.contains("admin init"), "{answer}");
}

#[test]
fn a_node_that_serves_some_requests_is_ready_and_says_what_it_refuses() {
    let (server, fake) = start(|_| {});
    let metrics = &fake.node.shards[0].1;
    let long_ago = super::boottime_nanos() - 10_000_000_000;
    metrics.puts_refused_since_boottime_nanoseconds.set(long_ago);
    let health = |expected: &str| {
        let answer = get(server.local_addr(), "/health");
        assert_eq!(code(&answer), expected, "{answer}");
        let body = answer.split("\r\n\r\n").nth(1).unwrap().to_owned();
        serde_json::from_str::<serde_json::Value>(&body).unwrap()
    };
    let full = health("200");
    assert_eq!((&full["ready"], &full["state"]), (&true.into(), &"serving".into()));
    assert_eq!(full["refuses"][0]["why"], "disk_full");
    assert!(full["refuses"][0]["since"].as_str().unwrap().ends_with('Z'), "{full}");
    let status = get(server.local_addr(), "/status");
    assert!(status.contains("\"why\": \"disk_full\""), "{status}");

    metrics.puts_refused_since_boottime_nanoseconds.set(0);
    assert!(health("200").get("refuses").is_none());
    metrics.clusterless_since_boottime_nanoseconds.set(long_ago);
    let waiting = health("503");
    assert_eq!(waiting["state"], "waiting");
    assert!(waiting["reason"].as_str().unwrap().contains("forebay admin init"), "{waiting}");
}

#[test]
fn the_status_names_a_jump_of_the_clock() {
    let (server, fake) = start(|_| {});
    assert!(!get(server.local_addr(), "/status").contains("clock_problems"));
    fake.node.shards[0].1.clock_jump_nanoseconds.set(5_000_000_000);
    assert!(get(server.local_addr(), "/status").contains("the time has jumped by 5"));
}

#[test]
fn bad_requests_get_4xx_or_a_closed_connection_and_harm_nobody() {
    let (server, _fake) = start(|_| {});
    let at = server.local_addr();
    assert_eq!(code(&get(at, "/nothing")), "404");
    assert_eq!(code(&get(at, "/../etc/passwd")), "404");
    let post =
        b"POST /status HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 3\r\n\r\nabc";
    assert_eq!(code(&raw(at, post)), "405");
    for garbage in [
        &b"\0\x01\x02\xff\xfe garbage \r\n\r\n"[..],
        b"GET\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"\r\n\r\n\r\n\r\nX",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/1.1\r\nno colon\r\n\r\n",
        b"GET / HTTP/1.1\r\ncontent-length: minus one\r\n\r\n",
    ] {
        let answer = raw(at, garbage);
        assert!(answer.is_empty() || code(&answer).starts_with('4'), "{garbage:?}: {answer}");
    }
    let long = format!("GET / HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(1 << 20));
    let answer = raw(at, long.as_bytes());
    assert!(answer.is_empty() || code(&answer) == "431", "{answer}");
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(1000));
    let answer = raw(at, many.as_bytes());
    assert!(answer.is_empty() || code(&answer) == "431", "{answer}");
    assert_eq!(code(&get(at, "/health")), "200");
}

#[test]
fn a_panicking_handler_is_counted_and_the_next_request_is_served() {
    let (server, fake) = start(|_| {});
    let at = server.local_addr();
    fake.mood.store(PANIC, Relaxed);
    for _ in 0..20 {
        assert_eq!(code(&get(at, "/health")), "500");
    }
    fake.mood.store(NORMAL, Relaxed);
    assert_eq!(code(&get(at, "/health")), "200");
    assert_eq!(server.counters().panics(), 20);
    assert!(get(at, "/metrics").contains("forebay_control_panics_total 20"));
}

#[test]
fn a_hanging_source_gets_503_and_does_not_block_the_index() {
    let (server, fake) = start(|c| c.answer_timeout = Duration::from_millis(100));
    let at = server.local_addr();
    fake.mood.store(HANG, Relaxed);
    for _ in 0..8 {
        assert_eq!(code(&get(at, "/health")), "503");
    }
    assert_eq!(code(&get(at, "/")), "200");
    assert_eq!(server.counters().timeouts(), 8);
}

#[test]
fn a_client_that_sends_its_head_slowly_is_cut_off() {
    let (server, _fake) = start(|c| c.header_timeout = Duration::from_millis(200));
    let mut stream = TcpStream::connect(server.local_addr()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let began = Instant::now();
    let mut ended = false;
    for byte in b"GET / HTTP/1.1\r\nhost: a-long-name".iter().cycle().take(200) {
        if stream.write_all(&[*byte]).is_err() {
            ended = true;
            break;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    let mut rest = Vec::new();
    ended |= stream.read_to_end(&mut rest).is_ok() || !rest.is_empty();
    assert!(ended && began.elapsed() < Duration::from_secs(8));
}

#[test]
fn idle_connections_at_the_limit_make_room_for_a_health_check() {
    let (server, _fake) = start(|c| {
        c.connections_max = 4;
        c.header_timeout = Duration::from_secs(60);
    });
    let at = server.local_addr();
    let mut idle: Vec<_> = (0..6).map(|_| TcpStream::connect(at).unwrap()).collect();
    assert_eq!(code(&get(at, "/health")), "200");
    // The listener accepts in order, so the first three have been silent longest.
    assert!(idle[..3].iter_mut().all(|it| it.read(&mut [0]).unwrap() == 0));
    assert_eq!(server.counters().refused(), 3);
}

#[test]
fn a_flood_of_connections_leaves_the_server_answering() {
    let (server, _fake) = start(|c| {
        c.connections_max = 8;
        c.header_timeout = Duration::from_millis(50);
    });
    let at = server.local_addr();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for round in 0..100 {
                    match round % 4 {
                        0 => drop(TcpStream::connect(at)),
                        1 => drop(TcpStream::connect(at).map(|mut s| s.write_all(b"GET / HT"))),
                        2 => drop(raw(at, b"GET /stat")),
                        _ => drop(get(at, "/status")),
                    }
                }
            });
        }
    });
    let deadline = Instant::now() + Duration::from_secs(10);
    while code(&get(at, "/health")) != "200" {
        assert!(Instant::now() < deadline, "the server did not come back");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_taken_port_is_a_named_error() {
    let (server, fake) = start(|_| {});
    let at = server.local_addr();
    let source: Arc<dyn ControlSource> = fake;
    match ControlServer::start(ControlConfig::at(at), source) {
        Err(ControlError::PortTaken { at: named }) => assert_eq!(named, at),
        other => panic!("expected PortTaken, got {other:?}"),
    }
}
