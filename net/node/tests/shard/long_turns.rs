//! A leader whose turn outlasts its lease, as on a starved machine.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use forebay_core::message::{
    CreateTableRequest, DescribeNodeRequest, GetRequest, Kind, ListTablesRequest, PutRequest,
};
use forebay_core::time::Nanos;
use forebay_net::frame;
use forebay_net::machine::SendBuf;

use super::cluster::Cluster;
use super::healing::put_all;
use super::requests::{absent, bytes, get, item, key, put};

/// From now on, every turn of the node ends so long after now.
fn end_turns_after(cluster: &mut Cluster, place: usize, millis: u64) {
    let end = cluster.now + millis * Nanos::PER_MILLI;
    cluster.nodes[place].turn_end_nanos.store(end.0, Ordering::Relaxed);
}

#[test]
fn a_turn_beyond_the_lease_replaces_only_the_responses_that_rest_on_it() {
    use Kind::{DescribeNodeReply, ErrorReply, GetReply, NotLeaderReply, WriteReply};
    let mut cluster = Cluster::new(49, &[0, 1, 2], 3);
    let table = cluster.create_table("ledger", 1).id.0;
    put_all(&mut cluster, table, 1);
    let leader = cluster.leader_of_last();
    let metrics = cluster.nodes[leader].metrics.clone().unwrap();
    let (key, old) = (key("key-0"), bytes(&item("key-0", 7)));
    for (turn_millis, strong_read, failed_condition) in
        [(1, GetReply, ErrorReply), (2000, NotLeaderReply, NotLeaderReply)]
    {
        end_turns_after(&mut cluster, leader, turn_millis);
        cluster.responses.clear();
        let (mut frames, new) = (SendBuf::new(), bytes(&item("new", turn_millis)));
        let other = bytes(&item(&format!("absent-{turn_millis}"), 1));
        frame::append(&mut frames, 1, &get(table, &key));
        frame::append(
            &mut frames,
            2,
            &PutRequest { condition: Some(absent()), ..put(table, &old) },
        );
        frame::append(&mut frames, 3, &GetRequest { consistent: false, ..get(table, &key) });
        frame::append(&mut frames, 4, &DescribeNodeRequest { protocol_version: 1 });
        frame::append(&mut frames, 5, &put(table, &new));
        frame::append(
            &mut frames,
            6,
            &PutRequest { condition: Some(absent()), ..put(table, &other) },
        );
        let wire = cluster.connect_and_send(leader, &frames);
        // A strong read in every turn, so that the turn which acknowledges the writes is too long as well.
        for correlation in 100..150 {
            cluster.step();
            frames.clear();
            frame::append(&mut frames, correlation, &get(table, &key));
            cluster.send_more(wire, &frames);
        }
        cluster.millis(5);
        let kinds =
            [strong_read, failed_condition, GetReply, DescribeNodeReply, WriteReply, WriteReply];
        let expected = (1..).zip(kinds).chain((100..150).map(|it| (it, strong_read)));
        assert_eq!(cluster.responses, BTreeMap::from_iter(expected));
        assert_eq!(metrics.turns_beyond_lease.get() >= 50, turn_millis > 1);
    }
}

#[test]
fn a_request_that_may_have_had_an_effect_gets_an_unknown_outcome_instead_of_a_redirect() {
    let mut cluster = Cluster::new(49, &[0, 1, 2], 3);
    cluster.create_table("ledger", 1);
    cluster.millis(100);
    let members = cluster.members();
    let leader = members.iter().find(|(_, it)| it.group == 0 && it.lease).unwrap().0;
    end_turns_after(&mut cluster, leader, 2000);
    let listed = cluster.ask(leader, &ListTablesRequest { start_after: "", limit: 1 });
    assert_eq!(listed.unwrap().0, Kind::NotLeaderReply);
    let request = CreateTableRequest {
        name: "ledger",
        partition_key: "pk",
        partition_key_type: b'S',
        sort_key: "",
        sort_key_type: 0,
        partitions: 1,
    };
    let (kind, payload) = cluster.ask(leader, &request).unwrap();
    let words = String::from_utf8_lossy(&payload);
    assert!(kind == Kind::ErrorReply && words.contains("outcome is not known"), "{words}");
}
