//! The verdict for each kind of fault, from the facts that such a cluster reports.

use forebay_core::admission::Quota;
use forebay_net::admin::NodeSeen;
use forebay_net::quotas::QuotaUsage;
use forebay_net::replication::Cause;
use serde_json::json;

use super::facts::{Facts, Node};
use super::{findings, render};

const SILENT: Option<NodeSeen> = Some(NodeSeen { shown: None, missed_millis: 900, stall: None });
const HEARD: Option<NodeSeen> = Some(NodeSeen { shown: None, missed_millis: 0, stall: None });

fn healthy(count: usize) -> Facts {
    let node = |at| Node {
        name: format!("db{at}"),
        views: vec![HEARD; count],
        status: json!({"health": {"state": "serving"}}),
        ..Node::default()
    };
    Facts { unix_seconds: 1 << 30, nodes: (0..count).map(node).collect(), ..Facts::default() }
}

fn stalled(cause: Cause) -> Option<NodeSeen> {
    Some(NodeSeen { stall: Some(cause.number()), shown: None, missed_millis: 0 })
}

/// All other nodes get this view of node `at`, and report their groups at risk.
fn show(facts: &mut Facts, at: usize, view: Option<NodeSeen>) {
    let others = facts.nodes.iter_mut().enumerate().filter(|(other, _)| *other != at);
    for (_, node) in others.filter(|(_, node)| node.failure.is_none()) {
        node.views[at] = view;
        node.status["health"]["at_risk"] = json!("2 groups are at risk");
    }
}

fn stop(facts: &mut Facts, at: usize) {
    let failure = Some("Connection refused".to_owned());
    facts.nodes[at] = Node { name: format!("db{at}"), failure, ..Node::default() };
    show(facts, at, SILENT);
}

fn lines(facts: &Facts) -> Vec<String> {
    render(&findings::of(facts), facts.nodes.len()).lines().map(str::to_owned).collect()
}

#[test]
fn a_healthy_cluster_gets_one_line() {
    assert_eq!(lines(&healthy(3)), ["OK        No problem was found on 3 nodes."]);
}

#[test]
fn a_quota_is_a_warning_once_it_is_almost_full() {
    let verdict = |used_bytes, is_full| {
        let quota = Quota { pattern: "shop-*".to_owned(), bytes: Some(100), ..Quota::default() };
        let quotas = vec![QuotaUsage { quota, used_bytes, is_full, ..QuotaUsage::default() }];
        lines(&Facts { quotas, ..healthy(3) }).remove(0)
    };
    assert!(verdict(89, false).starts_with("OK"));
    assert!(verdict(90, false).starts_with("WARNING   The quota shop-* is 90 % full"));
    assert!(verdict(101, true).starts_with("WARNING   The quota shop-* is full"));
}

#[test]
fn dead_nodes_come_before_the_lost_quorum_and_do_not_crowd_it_out() {
    let mut facts = healthy(9);
    (4..9).for_each(|at| stop(&mut facts, at));
    facts.quorums = "There is no quorum for 9 partitions.\n".to_owned() + &"  a range\n".repeat(9);
    let lines = lines(&facts);
    assert_eq!(lines[0], "CRITICAL  db4 is down, or cut off: Connection refused.");
    assert_eq!(lines[3].trim(), "and 2 more like these; --json lists all");
    assert_eq!(lines[4], "CRITICAL  There is no quorum for 9 partitions.");
    assert!(lines[7].contains("and more"));
    assert!(lines[8].starts_with("WARNING   Some groups have fewer than three current replicas. "));
    assert_eq!(lines.len(), 9);
}

#[test]
fn a_node_in_maintenance_or_only_out_of_this_machines_reach_is_a_warning() {
    let mut facts = healthy(3);
    stop(&mut facts, 1);
    facts.nodes[1].is_in_maintenance = true;
    assert_eq!(lines(&facts)[0], "WARNING   db1 is down for announced maintenance.");
    facts.nodes[1].is_in_maintenance = false;
    facts.nodes[0].views[1] = HEARD;
    assert!(lines(&facts)[0].starts_with("WARNING   db1 does not respond to this machine"));
}

#[test]
fn a_hung_disk_is_named_by_its_node_or_else_by_its_peers() {
    let mut facts = healthy(3);
    stop(&mut facts, 2);
    show(&mut facts, 2, stalled(Cause::HungDisk));
    facts.nodes[0].views[2] = stalled(Cause::Stuck);
    assert!(lines(&facts)[0].starts_with("CRITICAL  db2 is stalled: "));
    assert!(lines(&facts)[0].contains("its disk hangs."), "{:?}", lines(&facts));
    facts.nodes[2] = healthy(3).nodes.remove(2);
    facts.nodes[2].status["refuses"] = json!([
        {"why": "no_quorum", "what": "writes", "advice": "start nodes"},
        {"why": "disk_hangs", "what": "all work", "advice": "check /mnt/b"},
    ]);
    let lines = lines(&facts);
    assert_eq!(lines[0], "CRITICAL  db2 rejects all work: check /mnt/b.");
    assert!(lines[1..].iter().all(|it| it.contains("fewer than three")), "{lines:?}");
}

#[test]
fn broken_links_are_blamed_on_the_node_that_has_most_of_them() {
    let mut facts = healthy(4);
    facts.nodes[3].views[1] = SILENT;
    assert!(lines(&facts)[0].starts_with("CRITICAL  db1 runs, but is cut off from db3."));
    for (view, words) in [
        (SILENT, "db2 runs, but is cut off from 3 other nodes"),
        (stalled(Cause::LargePackets), "db2 loses large packets to or from 3 other nodes"),
    ] {
        let mut facts = healthy(4);
        show(&mut facts, 2, view);
        facts.nodes[2].views = vec![view; 4];
        let lines = lines(&facts);
        assert!(lines[0].contains(words) && lines[1].starts_with("WARNING"), "{lines:?}");
    }
}

#[test]
fn metrics_raise_the_alerts_that_need_no_history_with_the_urgent_ones_first() {
    let mut facts = healthy(1);
    let in_days = |days: u64| facts.unix_seconds + days * 86_400;
    facts.nodes[0].metrics = format!(
        "# HELP forebay_archive_mismatches 1\n\
         forebay_tls_certificate_ends_unix_seconds {}\n\
         forebay_tls_authority_ends_unix_seconds {}\n\
         forebay_archive_lag_seconds 180\n\
         forebay_indexer_differences{{table=\"a b\"}} 0\n\
         forebay_indexer_differences{{table=\"c\"}} 2\n\
         forebay_shard_groups_at_risk{{shard=\"0\"}} 1\n\
         forebay_shard_disk_available_bytes{{shard=\"0\"}} 7\n\
         forebay_shard_disk_size_bytes{{shard=\"0\"}} 100\n",
        in_days(13),
        in_days(61),
    );
    let kinds = Vec::from_iter(findings::of(&facts).iter().map(|it| json!(it.kind)));
    assert_eq!(kinds, ["ForebayIndexDiffers", "disk", "ForebayCertificateEnds"]);
    assert!(lines(&facts)[1].contains("db0 has a drive with 7 % free"));
    facts.nodes[0].status["uptime_seconds"] = json!(2.0);
    assert_eq!(findings::of(&facts).len(), 2, "only what needs no time to settle");
}

#[test]
fn a_node_whose_http_port_is_closed_is_not_called_well() {
    let mut facts = healthy(1);
    facts.nodes[0].http_failure = Some("it has none".to_owned());
    assert!(lines(&facts)[0].starts_with("WARNING   db0 was not checked"));
}

#[test]
fn a_cluster_whose_leader_was_not_read_is_not_called_well() {
    let facts = Facts { is_leader_unread: true, ..healthy(3) };
    assert!(lines(&facts)[0].starts_with("WARNING   Moves and quotas were not checked"));
}
