//! An address is only a hint: nodes move, swap addresses, are cloned, and are replaced under their names.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::time::{Duration, Instant};

use forebay_core::item::Item;
use forebay_launcher::OwnedChild;
use forebay_net::admin::{AdminAnswer, AdminCommand, NodeDescription};
use forebay_net::client::{Client, ClientError};

use crate::support::nodes::{Nodes, PATIENCE, ask, tls_section, wait_for};
use crate::support::process::{
    Node, code, command, forebay, free_addresses, piped, smallest_config, stderr, stdout,
};
use crate::support::servers::{HOSTS, Servers, sh};
use crate::support::writers::create;
use crate::support::{http, scratch};

async fn cluster_with_table(servers: &mut Servers) {
    servers.start_cluster();
    create(&Client::connect("db1:4700", servers.client_config()).await.unwrap(), "items", 6).await;
    serves(servers, "db1:4500", 0).await;
}

/// Waits until a router writes this round's items, which reach every partition. Those of round 0 must exist.
async fn serves(servers: &Servers, router: &str, round: u32) {
    let item = |round: u32, number: u32| Item::new().with("id", format!("{round}-{number}"));
    let attempt = async || {
        let table = Client::connect(router, servers.client_config()).await?.table("items").await?;
        for number in 0..30 {
            table.put(&item(round, number)).send().await?;
            assert!(table.get(&item(0, number)).consistent(true).send().await?.is_some());
        }
        Ok::<_, ClientError>(())
    };
    let begun = Instant::now();
    while let Err(error) = attempt().await {
        assert!(begun.elapsed() < PATIENCE, "{router} in round {round}: {error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn start_role(role: &str, key: &str, names: &[&str]) -> Node {
    let tls = tls_section(Path::new("cluster/db1"), "a");
    fs::write(role, format!("role = {role:?}\n{key} = {names:?}\n{tls}")).unwrap();
    Node::configured(Path::new(role))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn nodes_and_roles_follow_new_and_swapped_addresses_without_a_command() {
    let Some(mut servers) = Servers::enter() else { return };
    cluster_with_table(&mut servers).await;
    let pollers = ["memds", "gac"].map(|it| start_role(it, "nodes", &["future:4700", "db1:4700"]));
    let _router = start_role("router", "memds", &["db1:4600", "db2:4600"]);
    let mut canary = command();
    canary.args(
        "canary --node db1:4700 --router db2:4500 --certificates cluster/certificates".split(' '),
    );
    piped(&mut canary);
    let canary = Node::spawn(canary);
    for (round, numbers) in [(1, &[4][..]), (2, &[11, 12, 13]), (3, &[12, 13, 11])] {
        let moved = || HOSTS.iter().zip(numbers);
        moved().for_each(|(host, _)| servers.kill(host));
        moved().for_each(|(host, number)| servers.set_address(host, *number));
        moved().for_each(|(host, _)| servers.start(host));
        let now = HOSTS.map(|host| servers.at(host, 4700).to_string());
        for host in HOSTS {
            wait_for("listed", || servers.listed(host).iter().map(|it| &it["native"][0]).eq(&now));
            serves(&servers, &format!("{host}:4500"), round).await;
        }
        serves(&servers, "127.0.0.1:4500", round).await;
        for poller in &pollers {
            wait_for("polled", || {
                let shards = poller.status()["shards"].as_array().unwrap().clone();
                let is_polled =
                    |at| shards.iter().any(|it| it["native"] == at && it["trouble"].is_null());
                now.iter().map(String::as_str).all(is_polled)
            });
        }
    }

    wait_for("probed", || {
        let status = canary.status();
        status["health"]["ready"] == true && status.to_string().contains("10.0.0.13:4500")
    });
    assert!(servers.running["db1"].said().contains("db2:4700, at index 1, has moved to 10.0.0.13"));
}

/// Waits until every node lists these addresses, and then writes through each router.
async fn serves_at(servers: &Servers, addresses: [&str; 3]) {
    for host in HOSTS {
        wait_for("listed", || {
            servers.listed(host).iter().map(|it| &it["native"][0]).eq(&addresses)
        });
    }
    create(&Client::connect("db2:4700", servers.client_config()).await.unwrap(), "items", 6).await;
    for host in HOSTS {
        serves(servers, &format!("{host}:4500"), 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn init_stores_working_addresses_for_ipv6_names_with_several_or_a_loopback_address() {
    let Some(mut servers) = Servers::enter() else { return };
    sh("ip address add fd00::fe/64 dev hub nodad");
    for (host, number) in HOSTS.iter().zip(1..) {
        servers.set_address(host, number);
        sh(&format!("nsenter --net={host}.net ip address add fd00::{number}/64 dev eth0 nodad"));
    }
    // The first address of db3 is the hub's, where no node listens.
    fs::write("hosts", "fd00::1 db1\nfd00::2 db2\nfd00::fe db3\nfd00::3 db3\n").unwrap();
    servers.start_nodes();
    let init = servers.admin_on("db1", "init db1:4700 db2:4700 db3:4700");
    assert_eq!(code(&init), 0, "{}", stderr(&init));
    assert!(!fs::read_to_string("db2.data/cluster.json").unwrap().contains("127.0.1.1"));
    serves_at(&servers, ["[fd00::1]:4700", "[fd00::2]:4700", "[fd00::3]:4700"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_stored_loopback_address_is_corrected_once_another_server_joins() {
    let Some(mut servers) = Servers::enter() else { return };
    HOSTS.iter().zip(1..).for_each(|(host, number)| servers.set_address(host, number));
    servers.start_nodes();
    let init = servers.admin_on("db1", "init db1:4700");
    assert!(stderr(&init).contains("db1:4700 resolves to 127.0.1.1"), "{}", stderr(&init));
    let join = |on: &str, host: &str| {
        let output = servers.admin_on(on, &format!("join {host}:4700 --node db1:4700"));
        assert_eq!(code(&output), 0, "{}", stderr(&output));
    };
    // These servers also find themselves at a loopback address.
    join("db2", "db2");
    join("db3", "db3");
    serves_at(&servers, ["10.0.0.1:4700", "10.0.0.2:4700", "10.0.0.3:4700"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn a_lost_node_is_shown_and_replaced_under_its_name_and_no_stranger_takes_its_place() {
    let Some(mut servers) = Servers::enter() else { return };
    cluster_with_table(&mut servers).await;
    servers.admin_succeeds("can-stop db3:4700 --wait --node db1:4700");
    servers.kill("db3");
    servers.set_address("db3", 13);
    let at = servers.at("db1", 4690);
    wait_for("on the overview", || {
        let page = http::get(at, "/overview").body;
        let lost = "<i class=\"bad\"></i>\n<b class=\"\">db3:4700";
        ["As node db1:4700", lost, " free", "archive lag"].iter().all(|it| page.contains(it))
    });
    assert!(stdout(&forebay(&["status", "--http", "db1:4690"])).contains("db1:4700"));

    // It has the lost node's address, zone and certificate, but the name points elsewhere.
    sh("rm -r db3.data; sed s/db3.data/other.data/ db3.toml > other.toml");
    servers.set_address("other", 3);
    servers.start("other");
    servers.start("db3");
    std::thread::sleep(Duration::from_secs(5));
    assert!(!servers.admin("join other:4700 --node db1:4700").status.success());
    assert!(!Path::new("other.data/cluster.json").exists());

    servers.admin_succeeds("join db3:4700 --node db1:4700");
    let listed = servers.listed("db1");
    assert!(listed[2]["state"] == "replaced" && listed[3]["host"] == "db3", "{listed:?}");
    servers.admin_succeeds("can-stop db1:4700 --wait --node db2:4700");
    servers.kill("db1");
    serves(&servers, "db3:4500", 1).await;
}

#[test]
fn a_node_waits_until_its_own_name_resolves() {
    let Some(_servers) = Servers::enter() else { return };
    smallest_config(Path::new("node.toml"), Path::new("data"), 1);
    sh("sed -i s/127.0.0.1/late/ node.toml");
    let mut node =
        OwnedChild(Node::configured_command(command(), Path::new("node.toml")).spawn().unwrap());
    let mut log = BufReader::new(node.0.stderr.take().unwrap()).lines();
    assert!(log.next().unwrap().unwrap().contains("late:0"));
    fs::write("hosts", "127.0.0.7 late\n").unwrap();
    let ready = BufReader::new(node.0.stdout.take().unwrap()).lines().next();
    assert!(ready.expect("it runs").unwrap().starts_with("ready native=127.0.0.7:"));
}

fn describe(nodes: &Nodes, place: usize) -> NodeDescription {
    match ask(nodes.natives[place], &AdminCommand::Describe) {
        AdminAnswer::Node(node) => *node,
        other => panic!("{other:?}"),
    }
}

fn lists_all(nodes: &Nodes, place: usize) -> bool {
    let list = describe(nodes, place).topology.unwrap();
    list.nodes.iter().filter_map(|it| it.native.first()).eq(&nodes.natives)
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_copy_exits_beside_its_original_and_takes_over_only_with_accept_copy() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    nodes.wait_until_whole(3);
    nodes.end(2);
    let (data, copy, file) =
        (nodes.data_dir(2), dir.path().join("copy"), dir.path().join("copy.toml"));
    sh(&format!("cp -r {data:?} {copy:?}"));
    nodes.restart(2);
    let mut config = nodes.config(2, &copy, "c", "");
    for old in [nodes.natives[2], nodes.peers[2], nodes.https[2]] {
        config =
            config.replace(&old.to_string(), &free_addresses(nodes.shape.shards[2])[0].to_string());
    }
    fs::write(&file, config).unwrap();
    // At its second start, the copy has a later incarnation than its original.
    for _ in 0..2 {
        let started = Node::try_spawn(Node::configured_command(command(), &file));
        let (status, said) = started.map(Node::end).map_or_else(|it| it, |it| (it.0, it.2));
        assert!(
            status.code() == Some(2) && said.contains("another process with this node's id"),
            "{said}"
        );
    }
    nodes.wait_until_equal();
    assert!(lists_all(&nodes, 0) && !nodes.node(2).said().contains("old_incarnation"));

    nodes.end(2);
    sh(&format!("rm -r {copy:?}; cp -r {data:?} {copy:?}; rm -r {data:?}; mv {copy:?} {data:?}"));
    nodes.restart_elsewhere(2);
    wait_for("refused", || nodes.node(2).said().contains("start this node with --accept-copy"));
    assert!(!lists_all(&nodes, 0) && !describe(&nodes, 0).reaches(2));
    nodes.end(2);
    nodes.arguments = vec!["--accept-copy"];
    nodes.restart(2);
    wait_for("listed", || lists_all(&nodes, 0));
    nodes.wait_until_equal();
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn without_names_join_reunites_nodes_that_have_all_moved_and_replaces_a_lost_one() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    nodes.wait_until_whole(3);
    (0..3).for_each(|place| nodes.kill(place));
    (0..3).for_each(|place| nodes.restart_elsewhere(place));
    let join = |nodes: &Nodes, place: usize, more: &[&str]| {
        let [node, first] = [place, 0].map(|it| nodes.natives[it].to_string());
        let output = nodes.admin(&[&["join", &node, "--node", &first], more].concat());
        assert_eq!(code(&output), 0, "{}", stderr(&output));
    };
    (1..3).for_each(|place| join(&nodes, place, &[]));
    wait_for("listed", || (0..3).all(|place| lists_all(&nodes, place)));
    nodes.wait_until_whole(3);

    let old = nodes.natives[2].to_string();
    nodes.kill(2);
    fs::remove_dir_all(nodes.data_dir(2)).unwrap();
    nodes.restart_elsewhere(2);
    (0..2).for_each(|_| join(&nodes, 2, &["--replace", &old]));
    assert!(lists_all(&nodes, 0));
    nodes.wait_until_equal();
}
