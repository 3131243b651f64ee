//! A global table stays complete when a region lags, leaves, is put back from a copy, or is lost.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use forebay_core::global::{ReplicaChange, Replicas, item_of};
use forebay_core::item::ItemRef;
use forebay_core::message::{
    ArchivedChangeReply, CatalogRequest, ChangeReply, ChangeRequest, Kind, PartitionRequest,
};
use forebay_core::table::{TableSettings, to_json};
use forebay_net::client::ShardLink;

use crate::support::nodes::wait_for;
use crate::support::process::{Node, code, forebay, piped, refused_with, stderr, stdout};
use crate::support::{released, scratch, text};

fn run(node: &Node, line: &str) -> Output {
    let flag = "--node";
    forebay(&Vec::from_iter(format!("{line} {flag} {}", node.native()).split(' ')))
}

/// Returns both of the command's outputs.
#[track_caller]
pub(super) fn well(node: &Node, line: &str) -> String {
    let output = run(node, line);
    assert_eq!(code(&output), 0, "{line}: {}", stderr(&output));
    stdout(&output) + &stderr(&output)
}

pub(super) fn items(node: &Node) -> String {
    stdout(&run(node, "scan things"))
}

pub(super) fn start(dir: &Path, name: &str) -> Node {
    Node::dev(&dir.join(name), &["--routers", "0"])
}

pub(super) fn pair(eu: &Node, us: &Node) {
    for (node, name, peer, other) in [(eu, "eu", us, "us"), (us, "us", eu, "eu")] {
        well(node, &format!("admin regions name {name}"));
        well(node, &format!("admin regions add {other} {}", peer.native()));
    }
}

fn make_global(eu: &Node, us: &Node) {
    pair(eu, us);
    for line in
        ["tables create things --key id:N", r#"put things {"id":0}"#, "replicas add things us"]
    {
        well(eu, line);
    }
}

fn send(node: &Node, request: &ChangeRequest) -> ChangeReply {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let received = runtime.block_on(async {
        ShardLink::new(node.native(), Arc::default()).change(request).await.unwrap()
    });
    let reply = received.message::<ArchivedChangeReply>(Kind::ChangeReply).unwrap();
    rkyv::deserialize::<ChangeReply, rkyv::rancor::Failure>(reply).unwrap()
}

/// Sends a catalog request. Returns the table's replicas if it is a read.
fn catalog(node: &Node, request: CatalogRequest) -> Option<Replicas> {
    let reply = send(node, &ChangeRequest::Catalog(request));
    let mut items = reply.definitions.iter().map(|it| ItemRef::validate(it).unwrap());
    items.find_map(|it| TableSettings::from_item(it).unwrap().feature_state.replicas)
}

fn replicas(node: &Node) -> Replicas {
    catalog(node, CatalogRequest::Read { known: 0, after: 0 }).unwrap()
}

/// Does what the overseer does after five minutes.
fn raise_floor(node: &Node) {
    let regions = replicas(node).regions;
    let floor_micros = std::time::UNIX_EPOCH.elapsed().unwrap().as_micros() as u64;
    let change = to_json(&ReplicaChange::RaiseFloor { copy: regions.copy, floor_micros });
    catalog(node, CatalogRequest::ChangeReplicas { table: regions.table, change });
}

fn purge_a_tombstone(node: &Node) {
    let listed = send(node, &ChangeRequest::List { tables: vec![replicas(node).regions.table] });
    let has_tombstone = || {
        listed.partitions.iter().any(|it| {
            let slice =
                ChangeRequest::Partition(it.group, PartitionRequest::Slice { after: Vec::new() });
            send(node, &slice).rows.iter().any(|(_, value)| item_of(value).is_none())
        })
    };
    wait_for("deleted", has_tombstone);
    raise_floor(node);
    wait_for("purged", || !has_tombstone());
}

fn drain_a_lagging_replica(dir: &Path, eu: &Node, us: &Node) {
    let limit = |units| {
        let line = format!(
            "admin table --node {} things --read-units 1000 --write-units {units}",
            eu.native()
        );
        assert_eq!(code(&forebay(&Vec::from_iter(line.split(' ')))), 0);
    };
    limit(1);
    let file = dir.join("items.jsonl");
    let lines: Vec<_> = (1..800).map(|id| format!("{{\"id\":{id}}}\n")).collect();
    std::fs::write(&file, lines.concat()).unwrap();
    well(us, &format!("import things {}", text(&file)));
    let verified = well(eu, "replicas verify things");
    assert!(verified.contains("in transit") && verified.contains("up to"), "{verified}");
    assert!(!verified.contains("equal") && !verified.contains("backlog 0 B"), "{verified}");

    let node = eu.native().to_string();
    let remove = move || forebay(&["replicas", "remove", "things", "us", "--yes", "--node", &node]);
    let removal = std::thread::spawn(remove);
    wait_for("deleting", || well(eu, "replicas list things").contains("us\tdeleting"));
    refused_with(run(eu, "admin regions remove us"), 1, &["has a replica"]);
    refused_with(run(us, "tables delete things --yes"), 1, &["has replicas in other regions"]);
    limit(1000);
    let removal = removal.join().unwrap();
    assert!(code(&removal) == 0 && !stderr(&removal).contains("not drained"), "{removal:?}");
    assert_eq!(items(eu).lines().count(), 800);
}

#[test]
fn a_lagging_replica_is_not_equal_and_is_drained_before_it_goes() {
    let Some(dir) = scratch() else { return };
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    make_global(&eu, &us);
    drain_a_lagging_replica(dir.path(), &eu, &us);
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn only_the_removal_of_a_lost_region_gives_up_writes_and_its_replica_then_awaits_its_release() {
    let Some(dir) = scratch() else { return };
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    make_global(&eu, &us);
    well(&eu, "tables create lost --key id:N");
    well(&eu, "replicas add lost us");
    // Each region returns at an address that the other does not know.
    eu.stop();
    us.stop();
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    let node = eu.native().to_string();
    let remove = move || forebay(&["replicas", "remove", "things", "us", "--yes", "--node", &node]);
    let removal = std::thread::spawn(remove);
    wait_for("deleting", || well(&eu, "replicas list things").contains("us\tdeleting"));
    well(&us, r#"put things {"id":1}"#);

    // This removal began later, so the first one has had the time to give up too.
    assert!(well(&eu, "replicas remove lost us --lost --yes").contains("us was not drained"));
    assert!(!removal.is_finished());
    refused_with(run(&us, "replicas release lost"), 1, &["is not removed"]);
    pair(&eu, &us);
    let removal = removal.join().unwrap();
    assert!(code(&removal) == 0 && stderr(&removal).contains("--lost"), "{removal:?}");
    assert_eq!(items(&eu).lines().count(), 2);

    for table in ["things", "lost"] {
        let put = format!(r#"put {table} {{"id":2}}"#);
        wait_for("rejected", || stderr(&run(&us, &put)).contains("replicas release"));
        assert!(well(&us, &format!("replicas list {table}")).contains("was removed"));
        well(&eu, &put);
        well(&us, &format!("replicas release {table}"));
        well(&us, &put);
    }
}

#[test]
#[ignore = "needs the release that FOREBAY_RELEASED names"]
fn a_region_of_the_last_release_is_drained_and_its_settings_are_reported() {
    let Some(dir) = scratch() else { return };
    let mut old = Command::new(released("forebay"));
    piped(old.args(Node::dev_command(&dir.path().join("us"), &["--routers", "0"]).get_args()));
    let (eu, us) = (start(dir.path(), "eu"), Node::spawn(old));
    make_global(&eu, &us);
    well(&us, "ttl things expires");
    wait_for("reported or shared", || {
        well(&eu, "replicas list things").contains("us differs in TTL")
            || well(&eu, "ttl things").contains("expires")
    });
    drain_a_lagging_replica(dir.path(), &eu, &us);
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_region_that_was_put_back_gets_all_writes_and_purged_deletes() {
    let Some(dir) = scratch() else { return };
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    make_global(&eu, &us);
    // A table with a TTL purges its tombstones every second.
    well(&eu, "ttl things expires");
    us.stop();
    let [data, copy] = ["us", "copy"].map(|it| dir.path().join(it));
    assert!(Command::new("cp").arg("-a").args([&data, &copy]).status().unwrap().success());

    let us = start(dir.path(), "us");
    let counters = |node| *replicas(node).safeguards.unwrap().counters.values().next().unwrap();
    let copied = counters(&eu).seen + 1;
    pair(&eu, &us);
    well(&eu, "delete things 0");
    well(&eu, r#"put things {"id":1}"#);
    wait_for("counted", || {
        well(&us, r#"put things {"id":2}"#);
        counters(&eu).seen > copied
    });
    wait_for("equal", || well(&eu, "replicas verify things").contains("equal"));
    let expected = items(&eu);
    assert_eq!(expected.lines().count(), 2);
    us.stop();
    purge_a_tombstone(&eu);

    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&copy, &data).unwrap();
    let us = start(dir.path(), "us");
    // The other region does not know the new address yet, so the resynchronization cannot end.
    wait_for("noticed", || well(&us, "replicas list things").contains("us\tresynchronizing"));
    // Until then it may be a copy beside its original.
    well(&us, r#"put things {"id":3}"#);
    wait_for("reported", || well(&us, "replicas list things").contains("eu has not contacted"));
    assert_eq!(items(&eu), expected);
    well(&us, "delete things 3");
    pair(&eu, &us);
    wait_for("ready", || well(&us, "replicas list things").contains("us\tready"));
    assert_eq!([items(&eu), items(&us)], [&expected[..]; 2]);
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_difference_is_repaired_and_the_removal_of_a_lost_table_names_the_loss() {
    let Some(dir) = scratch() else { return };
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    make_global(&eu, &us);
    well(&eu, "ttl things expires");
    well(&eu, r#"put things {"id":2}"#);
    wait_for("replicated", || items(&us).lines().count() == 2);
    us.stop();
    for line in [r#"put things {"id":0,"new":1}"#, r#"put things {"id":1}"#, "delete things 2"] {
        well(&eu, line);
    }
    // A floor that is too high makes the replica ignore those writes. It has the floor when it has the index.
    let us = start(dir.path(), "us");
    raise_floor(&us);
    well(&us, "index create things by-city --key city:S");
    pair(&eu, &us);
    wait_for("different", || code(&run(&eu, "replicas verify things")) == 17);
    purge_a_tombstone(&eu);
    let expected = items(&eu);
    refused_with(run(&eu, "replicas repair things --trust mars"), 1, &["no complete replica"]);
    let undecided = run(&eu, "replicas repair things");
    assert!(
        code(&undecided) == 17 && stdout(&undecided).contains("2 differences"),
        "{undecided:?}"
    );
    assert!(items(&eu) == expected && items(&us).contains("new"));
    assert!(well(&eu, "replicas repair things --trust eu").contains("us\tready\tequal at"));
    assert_eq!([items(&eu), items(&us)], [&expected[..]; 2]);
    wait_for("the index", || code(&run(&eu, "query things London --index by-city")) == 0);

    us.stop();
    let empty = start(dir.path(), "empty");
    pair(&eu, &empty);
    let removed = well(&eu, "replicas remove things us --yes");
    assert!(removed.contains("may lack writes that it took after 2"), "{removed}");
}

#[test]
fn a_region_expires_nothing_by_a_ttl_that_was_disabled_in_its_absence() {
    let Some(dir) = scratch() else { return };
    let [eu, us] = ["eu", "us"].map(|name| start(dir.path(), name));
    make_global(&eu, &us);
    let past = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() - 60;
    let put = |node: &Node, table: &str| {
        well(node, &format!(r#"put {table} {{"id":1,"expires":{past}}}"#))
    };
    well(&us, "ttl things expires");
    put(&us, "things");
    wait_for("expired", || items(&us).lines().count() == 1);
    wait_for("shared", || well(&eu, "ttl things").contains("expires"));
    us.stop();
    well(&eu, "ttl things --off");

    // The other region does not know the new address, so its settings cannot arrive.
    let us = start(dir.path(), "us");
    put(&us, "things");
    well(&us, r#"put things {"id":0,"expires":0}"#);
    well(&us, "tables create local --key id:N");
    well(&us, "ttl local expires");
    for _ in 0..3 {
        put(&us, "local");
        wait_for("a sweep", || stdout(&run(&us, "scan local")).is_empty());
    }
    assert_eq!(items(&us).lines().count(), 2);
}

#[test]
fn a_region_with_fast_clocks_expires_nothing_early_and_status_names_the_skew() {
    let Some(dir) = scratch() else { return };
    let mut fast = Node::dev_command(&dir.path().join("us"), &["--routers", "0"]);
    fast.env("FOREBAY_CLOCK_OFFSET_MILLIS", "86400000");
    let (eu, us) = (start(dir.path(), "eu"), Node::spawn(fast));
    make_global(&eu, &us);
    well(&us, "ttl things expires");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let put = |id: u64, expires: u64| {
        well(&us, &format!(r#"put things {{"id":{id},"expires":{expires}}}"#))
    };
    put(1, now + 3_600);
    for _ in 0..3 {
        put(2, now - 60);
        wait_for("a sweep", || !items(&us).contains(&(now - 60).to_string()));
    }
    assert_eq!(items(&us).lines().count(), 2);
    for (node, words) in [(&eu, "ahead of this cluster's"), (&us, "behind this cluster's")] {
        wait_for("named", || well(node, "status").contains(words));
    }
}
