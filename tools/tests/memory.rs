//! Memory stays within what the configuration says, whatever clients send.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forebay_core::item::Item;
use forebay_core::message::{BatchOperation, BatchWriteRequest, DescribeTableRequest, ErrorCode};
use forebay_launcher::procfs::memory_bytes;
use forebay_net::client::{BatchWrite, Client, ClientConfig};
use forebay_net::frame::SIGN_OF_LIFE;

use crate::support::client::{Answer, Client as RawClient};
use crate::support::nodes::Layout;
use crate::support::process::{Node, smallest_config};
use crate::support::writers::create;
use crate::support::{SATURATING, scratch};

const MIB: u64 = 1 << 20;
/// What a shard may use beside its configured memory.
const CONSTANT_BYTES: u64 = 64 * MIB;
/// Of `memory = "32MiB"`.
const BOUND_BYTES: u64 = 32 * MIB + CONSTANT_BYTES;
/// What is on its way to the other members, and back, on top of that.
const LINKS_BYTES: u64 = 32 * MIB;
const CLIENTS: u64 = 4;
/// Together more than the bound.
const ITEMS: u64 = 200;

/// The most memory that the process ever had, without the pages of its binary, whose size depends on the build.
fn peak_bytes(node: &Node) -> u64 {
    let [peak, binary] = ["VmHWM", "RssFile"].map(|it| memory_bytes(node.pid(), it).unwrap());
    println!("{} MiB of the binary", binary / MIB);
    peak - binary
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_of_the_largest_items_take_no_more_memory_than_is_configured() {
    let _turn = SATURATING.lock().await;
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("node.toml");
    smallest_config(&file, &dir.path().join("data"), 1);
    batches_stay_within(BOUND_BYTES, &file, ITEMS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn nor_do_batches_of_a_thousand() {
    // With 512 MiB the node has the fast heap, for which `forebay check` counts 96 MiB a shard.
    for (mib, heap_mib) in [(32, 0), (512, 96)] {
        let Some(dir) = scratch() else { return };
        let bound_bytes = (mib + heap_mib) * MIB + CONSTANT_BYTES;
        batches_stay_within(bound_bytes, &config(dir.path(), mib), 1000).await;
    }
}

/// The file of a node with so much memory, and defaults otherwise.
fn config(dir: &Path, mib: u64) -> PathBuf {
    let (file, data) = (dir.join("node.toml"), dir.join("data"));
    let ports = "native = \"127.0.0.1:0\"\nhttp = \"127.0.0.1:0\"\n";
    let config = format!("data = {data:?}\n{ports}memory = \"{mib}MiB\"\npin_cores = false\n");
    std::fs::write(&file, config).unwrap();
    file
}

/// Each client writes one batch of so many items.
async fn batches_stay_within(bound_bytes: u64, file: &Path, items: u64) {
    let node = Node::configured(file);
    // However slow the disk is, and whoever else uses the machine.
    let (request_timeout, silence_max) = (Duration::from_secs(300), Duration::from_secs(300));
    let patient = ClientConfig { request_timeout, silence_max, ..ClientConfig::default() };
    let client = Client::connect([node.native()], patient.clone()).await.unwrap();
    drop(create(&client, "large", 1).await);
    let mut writers = Vec::new();
    for writer in 0..CLIENTS {
        let client = Client::connect([node.native()], patient.clone()).await.unwrap();
        writers.push(tokio::spawn(async move {
            let table = client.table("large").await.unwrap();
            let value = "x".repeat(400_000);
            let put = |number| {
                let id = format!("{writer}-{number}");
                BatchWrite::Put(Item::new().with("id", id).with("value", value.as_str()))
            };
            let writes: Vec<BatchWrite> = (0..items).map(put).collect();
            for result in table.batch_write(&writes).await.unwrap() {
                result.expect("it waits until there is room");
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
    let peak = peak_bytes(&node);
    println!("{} MiB at most", peak / MIB);
    assert!(peak < bound_bytes, "{} MiB", peak / MIB);
    node.stop();
}

/// Requests that one connection sends before it reads an answer.
const AHEAD: usize = 2;
/// Writes of a request: the most that a node takes.
const BATCH: usize = 25;
const DEPOSED: [u16; 2] = [ErrorCode::NotLeader as u16, ErrorCode::LeadershipLost as u16];

/// Sends whole batches of the largest items, one behind the other, as clients of the released program do: ten
/// megabytes each. What is refused as the node says is sent again. Fails if the node closes the connection
/// or loses leadership. `batches` counts those that are not acknowledged yet.
fn send_whole_batches(
    at: SocketAddr,
    table: u64,
    writer: u64,
    batches: &mut usize,
) -> io::Result<()> {
    let mut client = RawClient::connect(at).expect("the node listens");
    let value = "x".repeat(400_000);
    let item = |number: usize| {
        let item = Item::new().with("id", format!("{writer}-{number}"));
        item.with("value", value.as_str()).to_bytes().expect("it is small enough")
    };
    let items: Vec<Vec<u8>> = (0..BATCH).map(item).collect();
    let (mut left, mut under_way) = (*batches, 0);
    while left + under_way > 0 {
        if left > 0 && under_way < AHEAD {
            let operations =
                items.iter().map(|bytes| BatchOperation { delete: false, bytes }).collect();
            client.queue(&BatchWriteRequest { table, epoch: 0, operations });
            client.flush()?;
            (left, under_way) = (left - 1, under_way + 1);
            continue;
        }
        let (correlation, answer) = client.receive()?;
        match answer {
            _ if correlation == SIGN_OF_LIFE => continue,
            Answer::Batch(outcomes) if outcomes.iter().any(|code| DEPOSED.contains(code)) => {
                return Err(io::Error::other("the leader has changed"));
            }
            Answer::Refused { code, message, .. } if DEPOSED.contains(&(code as u16)) => {
                return Err(io::Error::other(message));
            }
            Answer::Batch(outcomes) => {
                let is_busy = |code: &u16| *code == ErrorCode::Overloaded as u16;
                assert!(outcomes.iter().all(|code| *code == 0 || is_busy(code)), "{outcomes:?}");
                left += usize::from(outcomes.iter().any(is_busy));
            }
            Answer::Refused { code: ErrorCode::Overloaded, retry_after, .. } => {
                std::thread::sleep(retry_after);
                left += 1;
            }
            other => panic!("{other:?}"),
        }
        under_way -= 1;
        *batches = left + under_way;
    }
    Ok(())
}

/// Two connections of each client. Returns how often one failed.
fn send_from_all(leader: impl Fn() -> SocketAddr + Copy + Send, table: u64) -> u64 {
    let send = move |writer| {
        let mut batches = AHEAD + 1;
        let is_done = |_: &u64| send_whole_batches(leader(), table, writer, &mut batches).is_ok();
        (0..10).find(is_done).expect("the node takes it, sooner or later")
    };
    std::thread::scope(|scope| {
        let writers: Vec<_> =
            (0..2 * CLIENTS).map(|writer| scope.spawn(move || send(writer))).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn whole_batches_of_released_clients_take_no_more_either() {
    let _turn = SATURATING.lock().await;
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("node.toml");
    smallest_config(&file, &dir.path().join("data"), 1);
    assert_eq!(released_clients_stay_within(BOUND_BYTES, &file).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn nor_do_they_where_the_heap_is_in_huge_pages() {
    let _turn = SATURATING.lock().await;
    let Some(dir) = scratch() else { return };
    // With this much memory, 8 MiB can arrive on a connection before it is paused, so the node may close some.
    released_clients_stay_within(512 * MIB + CONSTANT_BYTES, &config(dir.path(), 512)).await;
}

/// Returns how often the node closed a connection, which it may do only to stay within its memory.
async fn released_clients_stay_within(bound_bytes: u64, file: &Path) -> u64 {
    let node = Node::configured(file);
    let client = Client::connect([node.native()], ClientConfig::default()).await.unwrap();
    drop(create(&client, "large", 1).await);
    let table = RawClient::connect(node.native()).unwrap().describe_table("large").id.0;
    let closed = send_from_all(|| node.native(), table);
    let for_memory = "forebay_shard_frames_refused_total{shard=\"0\",reason=\"memory\"}";
    assert!(closed <= node.metric(for_memory), "{closed} closed without that reason");
    let peak = peak_bytes(&node);
    println!("{} MiB at most", peak / MIB);
    assert!(peak < bound_bytes, "{} MiB", peak / MIB);
    node.stop();
    closed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn nor_do_they_in_a_cluster() {
    let _turn = SATURATING.lock().await;
    let Some(dir) = scratch() else { return };
    // The bound is that of one shard, with the default overlay.
    let nodes = Layout::with_shards(&[1; 3]).lines("log_segments = 4\n").start(dir.path());
    nodes.init(3);
    let client = nodes.connect_patiently().await;
    drop(create(&client, "large", 1).await);
    nodes.wait_until_whole(3);
    let (leader, before) = (|| nodes.natives[nodes.leader("large")], nodes.lead("large"));
    // Who leads the system group tells; others name it.
    let tables = nodes.natives.iter().filter_map(|native| {
        let asked =
            RawClient::connect(*native).ok()?.try_call(&DescribeTableRequest { name: "large" });
        if let Ok(Answer::Table(table)) = asked { Some(table.id.0) } else { None }
    });
    let failures = send_from_all(leader, { tables }.next().expect("one leads it"));
    // A busy machine can cost the leader its lease.
    assert!(failures == 0 || nodes.lead("large") != before, "{failures} connections were closed");
    for place in 0..3 {
        let peak = peak_bytes(nodes.node(place));
        println!("node {place}: {} MiB at most", peak / MIB);
        assert!(peak < 64 * MIB + CONSTANT_BYTES + LINKS_BYTES, "{} MiB", peak / MIB);
    }
    nodes.stop();
}
