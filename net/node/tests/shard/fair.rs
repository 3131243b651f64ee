//! What each table gets of a shard that has more to do than it can.

use forebay_core::derived::{family_of, index_table_name, stream_table_name};
use forebay_core::time::Nanos;
use forebay_net::admin::AdminCommand;
use forebay_net::frame;
use forebay_net::machine::SendBuf;
use forebay_net::metrics::Stage;

use crate::cluster::Cluster;
use crate::requests::{bytes, get, item, key, put};
use crate::shell::{Client, Reply, Sim, SimConfig};

const SEEDS: usize = 6;

/// A shard with two tables that are in use, a client for each, and the tables' ids.
pub(crate) fn two_tables(seed: u64) -> (Sim, [(Client, u64); 2]) {
    two_tables_on(Sim::new(SimConfig::SMALL, seed))
}

pub(crate) fn two_tables_on(mut sim: Sim) -> (Sim, [(Client, u64); 2]) {
    let users = ["busy", "quiet"].map(|name| {
        let table = sim.create_table(name, None, 1).id.0;
        (sim.connect(0), table)
    });
    for _ in 0..3 {
        for (client, table) in users {
            assert!(matches!(
                sim.call(client, &put(table, &bytes(&item("a", "x")))),
                Reply::Written(_)
            ));
        }
        // Who is there is looked at once a second.
        sim.now = sim.now + Nanos::PER_SECOND;
        sim.steps(2);
    }
    (sim, users)
}

fn ask(sim: &mut Sim, (client, table): (Client, u64), gets: usize) -> Vec<u64> {
    let key = key("a");
    (0..gets).map(|_| sim.ask(client, &get(table, &key))).collect()
}

/// Steps until all of `asked` is answered; how many answers the other client had by then.
fn answered_meanwhile(
    sim: &mut Sim,
    (client, _): (Client, u64),
    asked: &[u64],
    (other, _): (Client, u64),
) -> usize {
    for correlation in asked {
        assert!(matches!(sim.wait(client, *correlation), Reply::Item(Some(_))));
    }
    sim.peer(other).replies.len()
}

#[test]
fn a_few_requests_do_not_wait_behind_thousands_of_another_table() {
    let mut first = 0;
    for seed in 0..SEEDS {
        let (mut sim, [busy, quiet]) = two_tables(seed as u64);
        let many = ask(&mut sim, busy, 4000);
        let few = ask(&mut sim, quiet, 10);
        first += answered_meanwhile(&mut sim, quiet, &few, busy);
        // And nobody is forgotten.
        answered_meanwhile(&mut sim, busy, &many, quiet);
    }
    assert!(first / SEEDS < 1500, "{} of 4000 came first", first / SEEDS);
}

#[test]
fn tables_that_want_all_of_a_shard_get_as_much_of_it_as_each_other() {
    let mut others = 0;
    for seed in 0..SEEDS {
        let (mut sim, [busy, quiet]) = two_tables(seed as u64);
        // One of them from three clients.
        let clients = [busy.0, sim.connect(0), sim.connect(0)];
        for client in clients {
            ask(&mut sim, (client, busy.1), 4000);
        }
        let same = ask(&mut sim, quiet, 4000);
        answered_meanwhile(&mut sim, quiet, &same, busy);
        others += clients.map(|client| sim.peer(client).replies.len()).iter().sum::<usize>();
    }
    assert!(others / SEEDS < 5000, "{} to 4000", others / SEEDS);
}

/// Two tables each keep so many Puts in flight, and pause for so many steps between Puts, while the merge is the limit.
/// They share one connection, as behind a router. Returns each table's sorted latencies, in steps.
fn write_beyond_the_merge_rate(loads: [(usize, usize); 2]) -> [Vec<usize>; 2] {
    let config = SimConfig {
        segments: 64,
        checkpoint_interval_nanos: 60 * Nanos::PER_SECOND,
        ..SimConfig::SMALL
    };
    let (mut sim, [(client, first), (_, second)]) = two_tables_on(Sim::new(config, 1));
    let (mut in_flight, mut latencies) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for step in 0..40_000 {
        for (at, table) in [first, second].into_iter().enumerate() {
            in_flight[at].retain(|(correlation, sent_at)| {
                let Some(reply) = sim.reply(client, *correlation) else { return true };
                assert!(matches!(reply, Reply::Written(_)), "{reply:?}");
                latencies[at].extend((step > 10_000).then_some(step - sent_at));
                false
            });
            let (depth, pause) = loads[at];
            if in_flight[at].len() < depth && step % pause == 0 {
                let item = item(&sim.random.below(5_000).to_string(), "x".repeat(900));
                in_flight[at].push((sim.ask(client, &put(table, &bytes(&item))), step));
            }
        }
        sim.hosts[0].hold_pages = step % 20 != 0;
        sim.step();
    }
    latencies.iter_mut().for_each(|it| it.sort_unstable());
    latencies
}

#[test]
fn a_table_within_its_share_does_not_wait_for_the_merges_of_another() {
    let [busy, quiet] = write_beyond_the_merge_rate([(200, 1), (200, 50)]);
    let (median, p99) = (busy[busy.len() / 2], quiet[quiet.len() * 99 / 100]);
    assert!(median > 300, "the busy table is not paced: {median} steps");
    assert!(p99 < 20, "the quiet table's p99 is {p99} steps, the busy one's median {median}");
}

#[test]
fn tables_share_the_merge_rate_equally_whatever_their_writes_in_flight() {
    let [deep, shallow] = write_beyond_the_merge_rate([(200, 1), (20, 1)]).map(|it| it.len());
    assert!(
        (1_000..10_000).contains(&deep) && deep.abs_diff(shallow) < deep / 10,
        "{deep} to {shallow}"
    );
}

#[test]
fn the_slowest_shard_gives_a_third_of_its_rate_to_the_partitions_that_it_leads() {
    let mut cluster = Cluster::new(17, &[0, 1, 2], 3);
    let table = cluster.create_table("busy", 3).id.0;
    cluster.millis(2_000);
    // The first elections are random, but each node must lead one partition.
    let led = cluster.members().into_iter().filter(|(_, it)| it.lease && it.group != 0);
    for ((place, member), to) in led.zip([0, 256, 512]) {
        cluster.admin(place, &AdminCommand::MoveLeader { group: member.group, to });
    }
    cluster.millis(500);
    let mut frames = SendBuf::new();
    for id in 1..9_000 {
        frame::append(
            &mut frames,
            id,
            &put(table, &bytes(&item(&id.to_string(), "x".repeat(900)))),
        );
    }
    // Each node takes the writes of the partitions that it leads.
    (0..3).for_each(|place| _ = cluster.connect_and_send(place, &frames));
    let [before, after] = [250, 1_000].map(|steps| {
        for step in 0..steps {
            cluster.nodes[0].pages_hang = step % 25 != 0;
            cluster.step();
        }
        [0, 1, 2].map(|place| {
            let metrics = cluster.nodes[place].metrics.as_ref().unwrap();
            metrics.timings.of(Stage::Quorum).snapshot().len()
        })
    });
    let writes = [0, 1, 2].map(|place| after[place] - before[place]);
    assert!(after.iter().all(|it| *it < 2_500), "a leader has run out of writes: {after:?}");
    assert!((25..45).contains(&(100 * writes[0] / writes.iter().sum::<u64>())), "{writes:?}");
}

#[test]
fn indexes_and_streams_count_toward_the_share_of_their_table() {
    for table in ["orders", "shop.orders", &"x".repeat(255)] {
        let derived = [index_table_name(table, "by.day"), stream_table_name(table)];
        assert_eq!(derived.map(|it| family_of(&it)), [family_of(table); 2]);
        assert_ne!(family_of(table), family_of("shop"));
    }
}
