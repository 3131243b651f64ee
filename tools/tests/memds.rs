//! MemDS servers in front of real nodes: complete by themselves, right about every key, and not to be confused.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use forebay_core::key::KeyBuf;
use forebay_core::message::{
    AnswerState, ArchivedErrorReply, ArchivedLookupReply, ErrorCode, Kind, LookupRequest, Message,
    Question, RouteAnswer,
};
use forebay_core::routing::PartitionRecord;
use forebay_net::client::Table;
use forebay_net::frame::{self, Frame, FrameSerializer, Inbox};
use forebay_net::machine::SendBuf;
use forebay_router::memds::{MemdsConfig, MemdsServer};

use crate::support::http::get;
use crate::support::nodes::{Nodes, PATIENCE, wait_for};
use crate::support::process::{Node, code, forebay, refused, stderr, stdout};
use crate::support::writers::{create, delete};
use crate::support::{read_some, scratch};

/// Where a key is, as a server says.
#[derive(Clone, Debug, PartialEq)]
struct Found {
    state: AnswerState,
    has_table: bool,
    /// Where the shard that leads serves clients.
    leader: Option<SocketAddr>,
    partition: Option<PartitionRecord>,
}

fn start(nodes: &[SocketAddr]) -> MemdsServer {
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = MemdsConfig {
        guard: Default::default(),
        listen: any,
        http: Some(any),
        nodes: nodes.to_vec(),
        tls: None,
    };
    // Each lookup has a connection of its own, so the threads respond in turn.
    MemdsServer::start_threads(config, 3).expect("it starts")
}

fn start_complete(nodes: &[SocketAddr]) -> MemdsServer {
    let (server, begun) = (start(nodes), Instant::now());
    wait_for("complete", || server.is_ready());
    eprintln!("complete after {:?}", begun.elapsed());
    server
}

/// Asks one thing, and reads one answer.
fn ask<M, T>(at: SocketAddr, message: &M, read: impl FnOnce(&Frame<'_>) -> T) -> T
where
    M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
{
    let mut stream = TcpStream::connect(at).expect("it listens");
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut out = SendBuf::new();
    frame::append(&mut out, 7, message);
    stream.write_all(&out).unwrap();
    let (mut inbox, mut bytes) = (Inbox::default(), vec![0; 64 * 1024]);
    let (mut read, mut answer) = (Some(read), None);
    while answer.is_none() {
        let count = read_some(&mut stream, &mut bytes).expect("it answers");
        assert!(count > 0, "{at} closed the connection");
        let received = inbox.receive(&bytes[..count], |frame| {
            assert_eq!(frame.correlation, 7);
            answer = read.take().map(|read| read(&frame));
        });
        received.expect("whole frames");
    }
    answer.expect("the loop ended")
}

fn look_up(server: &MemdsServer, questions: Vec<Question<'_>>) -> Vec<Found> {
    ask(server.addr(), &LookupRequest { questions }, |frame| {
        let reply = frame.message::<ArchivedLookupReply<'_>>().expect("answers");
        let found = reply.answers.iter().map(|answer| {
            let partition = PartitionRecord::from_bytes(&answer.partition);
            let leader = answer.leader.to_native();
            assert_eq!(partition.is_none(), answer.partition.is_empty());
            let place = partition.iter().flat_map(|record| {
                let members = record.members.configuration.members().iter();
                members.zip(&record.addresses).find(|(member, _)| member.peer.0 == leader)
            });
            let address = place.filter_map(|(_, address)| *address).next();
            assert_eq!(address.is_some(), leader != RouteAnswer::NO_LEADER);
            Found {
                state: AnswerState::from_wire(answer.state).expect("a known state"),
                has_table: !answer.table.is_empty(),
                leader: address,
                partition,
            }
        });
        found.collect()
    })
}

/// Where the server says that these keys of a table are; without a leader where nobody leads their own partition.
fn find(server: &MemdsServer, table: &Table, keys: std::ops::Range<u32>) -> Vec<Found> {
    let description = table.description();
    let key = |number: u32| {
        let mut key = KeyBuf::new();
        key.set(&description.hash_seed, format!("key-{number}").as_bytes(), &[]).unwrap();
        key.as_bytes().to_vec()
    };
    let keys: Vec<Vec<u8>> = keys.map(key).collect();
    let question = |key| Question { table: description.id.0, key };
    let mut found = look_up(server, keys.iter().map(|key| question(&key[..])).collect());
    for (found, key) in found.iter_mut().zip(&keys) {
        // Where nobody has told of the key's partition yet, the one before it may know more.
        let is_its_own = |partition: &PartitionRecord| partition.range.contains(key);
        found.leader = found.leader.filter(|_| found.partition.as_ref().is_some_and(is_its_own));
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_is_found_through_tables_that_come_and_go_and_leaders_that_die() {
    let Some(dir) = scratch() else { return };
    let mut three = Nodes::start(dir.path(), 3);
    three.init(3);
    let client = three.connect().await;
    let early = create(&client, "early", 6).await;
    // One address is enough.
    let mut server = start_complete(&three.natives[..1]);
    let late = create(&client, "late", 6).await;
    let is_led = |found: &Found| found.leader.is_some() && found.has_table;
    for table in [&early, &late] {
        wait_for("found", || find(&server, table, 0..50).iter().all(is_led));
        let mut groups: Vec<_> = find(&server, table, 0..50).into_iter().collect();
        assert!(groups.iter().all(|found| three.place_of(found.leader.unwrap()).is_some()));
        groups.dedup_by_key(|found| found.partition.as_ref().unwrap().group);
        assert!(groups.len() > 6, "keys are in several partitions");
    }
    let system = look_up(&server, vec![Question { table: 0, key: &[] }]);
    assert!(system[0].leader.is_some() && !system[0].has_table, "{system:?}");
    let nobody = look_up(&server, vec![Question { table: 12345, key: b"12345678abc" }]);
    assert_eq!((nobody[0].state, &nobody[0].partition), (AnswerState::Unknown, &None));

    // Operators are told the same by the nodes, which know sizes too, and by the server.
    for (at, knows_sizes) in [(three.natives[1], true), (server.addr(), false)] {
        wait_for("told of", || {
            let output =
                forebay(&["admin", "routes", "--node", &at.to_string(), "--table", "early"]);
            assert_eq!(code(&output), 0, "{}", stderr(&output));
            let text = stdout(&output);
            let led =
                text.lines().filter(|line| line.starts_with("early") && !line.contains(" none "));
            // The size comes before what is said of a split.
            let size = |line: &str| line.split_whitespace().nth_back(1).map(str::to_owned);
            led.filter(|line| (size(line).as_deref() != Some("?")) == knows_sizes).count() == 6
        });
    }

    delete(&client, "late").await;
    wait_for("forgotten", || {
        find(&server, &late, 0..9).iter().all(|found| found.state == AnswerState::Unknown)
    });

    let victim = three.leader("early");
    let dead = three.natives[victim];
    three.kill(victim);
    let killed = Instant::now();
    wait_for("led by others", || {
        let mut found = find(&server, &early, 0..50).into_iter();
        found.all(|found| found.leader.is_some_and(|leader| three.place_of(leader) != Some(victim)))
    });
    eprintln!("all keys have a new leader after {:?}", killed.elapsed());

    // Another server knows everything, too, though a node is dead, also if it is the one that it was given first.
    let living = three.natives[(victim + 1) % 3];
    server.stop().unwrap();
    server = start_complete(&[dead, living]);
    assert!(find(&server, &early, 0..50).iter().all(is_led));
    let health = get(server.http_addr().unwrap(), "/health");
    assert_eq!(health.code, 200);
    assert!(health.body.contains(&format!("{dead} cannot be reached")), "{}", health.body);
    three.restart(victim);
    wait_for("whole", || {
        server.metrics().shards_whole.get() == 3 * u64::from(three.shape.shards[0])
    });
    server.stop().unwrap();
    three.stop();
}

#[test]
fn a_node_that_stands_alone_is_found_where_it_was_reached() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(dir.path(), &["--shards", "2"]);
    let server = start_complete(&[node.native()]);
    let system = look_up(&server, vec![Question { table: 0, key: &[] }]);
    assert_eq!(system[0].leader, Some(node.native()));
    let status = get(server.http_addr().unwrap(), "/status").body;
    let shown = forebay(&["status", "--http", &server.http_addr().unwrap().to_string()]);
    assert!(stdout(&shown).contains("serving"), "{}{}", stdout(&shown), stderr(&shown));
    let routes = forebay(&["admin", "routes", "--node", &node.native().to_string()]);
    assert!(stdout(&routes).contains(&format!("{}", node.native())), "{}", stdout(&routes));
    refused(
        &["admin", "routes", "--node", &server.addr().to_string(), "--table", "none"],
        1,
        &["none"],
    );
    refused(&["admin", "groups", "--node", &server.addr().to_string()], 1, &["MemDS"]);
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!((&status["role"], status["shards"].as_array().unwrap().len()), (&"memds".into(), 2));
    server.stop().unwrap();
    node.stop();
}

#[test]
fn what_is_no_question_and_what_is_no_answer_is_refused_by_name() {
    let Some(_dir) = scratch() else { return };
    let fake = fake_node(|_| b"HTTP/1.1 400 Bad Request\r\n\r\n01234567890123456789".to_vec());
    let server = start(&[fake]);
    let wants_tables = frame_refusal(
        &server,
        &forebay_core::message::ListTablesRequest { start_after: "", limit: 0 },
    );
    assert_eq!(wants_tables.0, ErrorCode::UnknownKind);
    assert!(wants_tables.1.contains("MemDS"), "{}", wants_tables.1);
    let questions = vec![Question { table: 5, key: &[] }; 4097];
    let too_many = frame_refusal(&server, &LookupRequest { questions });
    assert_eq!(too_many.0, ErrorCode::InvalidRequest);
    let mut stream = TcpStream::connect(server.addr()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(&[0xee; 64]).unwrap();
    let mut said = Vec::new();
    stream.read_to_end(&mut said).expect("it says why, and closes");
    assert!(said.len() > 32);
    // It goes on, and never claims to know what it does not.
    let found = look_up(&server, vec![Question { table: 5, key: b"12345678abc" }]);
    assert_eq!(found[0].state, AnswerState::NotYet);
    let http = server.http_addr().unwrap();
    wait_for("named", || get(http, "/health").body.contains("does not respond like a node"));
    assert_eq!(get(http, "/health").code, 503);
    assert!(
        server.metrics().answers_refused.get() > 0 && server.metrics().requests_refused.get() == 3
    );
    server.stop().unwrap();
}

/// Somebody who listens as a node does, and says this to whatever comes.
fn fake_node(answer: impl Fn(&[u8]) -> Vec<u8> + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let at = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = read_some(&mut stream, &mut bytes) {
                // The other side may have left.
                let _ = stream.write_all(&answer(&bytes[..count]));
            }
        }
    });
    at
}

/// How a server refuses a message.
fn frame_refusal<M>(server: &MemdsServer, message: &M) -> (ErrorCode, String)
where
    M: Message + for<'a> rkyv::Serialize<FrameSerializer<'a>>,
{
    ask(server.addr(), message, |frame| {
        assert_eq!(Kind::from_wire(frame.kind), Some(Kind::ErrorReply));
        let error = frame.message::<ArchivedErrorReply<'_>>().expect("an error");
        let code = ErrorCode::from_wire(error.code.to_native()).expect("a known one");
        (code, error.message.get().to_owned())
    })
}
