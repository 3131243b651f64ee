//! A delay in one stage of the request path appears in that stage's histogram, and in no other.

use forebay_core::message::Kind;
use forebay_core::time::Nanos;
use forebay_net::frame;
use forebay_net::machine::SendBuf;
use forebay_net::metrics::ShardMetrics;

use crate::cluster::Cluster;
use crate::fair::two_tables;
use crate::requests::{bytes, get, item, key, put};
use crate::shell::Sim;
use crate::waiting::{cold, row, row_key};

/// Longer than anything else in these tests takes, and shorter than a lease.
const DELAY_MILLIS: u64 = 200;
const DELAY_NANOS: u64 = DELAY_MILLIS * Nanos::PER_MILLI;

/// The histograms that hold the delay.
fn delayed(metrics: &ShardMetrics) -> Vec<&'static str> {
    let all = metrics.timings.labelled();
    all.filter(|(_, it)| it.max_nanos() >= DELAY_NANOS * 9 / 10).map(|(name, _)| name).collect()
}

/// Lets the requests that were sent begin to wait, and then lets the delay pass.
fn pass_delay(sim: &mut Sim) {
    sim.steps(100);
    assert_eq!(delayed(&sim.hosts[0].metrics), [""; 0]);
    sim.now = sim.now + DELAY_NANOS;
}

#[test]
fn a_slow_page_read_appears_only_as_a_page_read() {
    let (mut sim, client, table) = cold(1);
    sim.hosts[0].hold_pages = true;
    let asked = sim.ask(client, &get(table, &row_key(1_234)));
    pass_delay(&mut sim);
    sim.hosts[0].hold_pages = false;
    assert_eq!(sim.wait(client, asked).item(), Some(row(1_234)));
    assert_eq!(delayed(&sim.hosts[0].metrics), ["page_read"]);
}

#[test]
fn a_slow_wal_appears_in_the_pacer_only_when_writes_outrun_it() {
    for (writes, expected) in [(1, &["quorum", "wal"][..]), (400, &["pacer", "quorum", "wal"])] {
        let (mut sim, client, table) = cold(2);
        sim.hosts[0].hold_log = true;
        let large = |n| bytes(&row(n).with("more", vec![2_u8; 8_000]));
        let asked = Vec::from_iter((0..writes).map(|n| sim.ask(client, &put(table, &large(n)))));
        pass_delay(&mut sim);
        sim.hosts[0].hold_log = false;
        asked.into_iter().for_each(|id| _ = sim.wait(client, id));
        assert_eq!(delayed(&sim.hosts[0].metrics), expected);
    }
}

#[test]
fn a_wait_for_a_turn_on_a_busy_shard_appears_only_in_the_queue() {
    let (mut sim, [(client, table), _]) = two_tables(3);
    sim.steps(200);
    let asked = Vec::from_iter((0..4_000).map(|_| sim.ask(client, &get(table, &key("a")))));
    // Each turn takes as long as the delay, and has a budget for some of the requests.
    for _ in 0..10 {
        sim.step();
        sim.now = sim.now + DELAY_NANOS;
    }
    asked.into_iter().for_each(|id| _ = sim.wait(client, id));
    // The WAL's own writes may also be in flight during such a turn.
    let mut stages = delayed(&sim.hosts[0].metrics);
    stages.retain(|name| *name != "wal");
    assert_eq!(stages, ["queue"]);
}

#[test]
fn slow_followers_appear_in_the_leaders_quorum_and_in_their_own_wal() {
    let mut cluster = Cluster::new(4, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    let row = bytes(&item("row", 1));
    cluster.ask_all(&put(table, &row), Kind::WriteReply);
    let leader = cluster.leader_of_last();
    let mut frames = SendBuf::new();
    frame::append(&mut frames, 1, &put(table, &row));
    let answer = cluster.send_and(leader, &frames, |cluster| {
        (0..3).for_each(|place| cluster.nodes[place].log_hangs = place != leader);
        cluster.millis(DELAY_MILLIS);
        cluster.nodes.iter_mut().for_each(|node| node.log_hangs = false);
    });
    assert_eq!(answer.map(|(kind, _)| kind), Some(Kind::WriteReply));
    for (place, node) in cluster.nodes.iter().enumerate() {
        let expected = if place == leader { ["quorum"] } else { ["wal"] };
        assert_eq!(delayed(node.metrics.as_ref().unwrap()), expected, "node {place}");
    }
}
