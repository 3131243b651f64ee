//! Routers, MemDS and GAC servers in the processes of their nodes.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use forebay_core::item::Item;
use forebay_net::client::{Client, ClientConfig};

use crate::support::nodes::{
    Layout, Nodes, Speaks, client_secured, make_certificates, tls_section, wait_for,
};
use crate::support::process::{Node, code, forebay, smallest_config, stderr, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{http, scratch, skip, text};

/// The ports of the MemDS servers that a node's router knows, sorted.
fn known_memds(nodes: &Nodes, place: usize) -> Vec<u16> {
    let status = nodes.node(place).status();
    let addrs = status["roles"][0]["memds"].as_array().unwrap().iter();
    let mut ports: Vec<u16> =
        addrs.map(|at| at.as_str().unwrap().parse::<SocketAddr>().unwrap().port()).collect();
    ports.sort_unstable();
    ports
}

fn memds_of(nodes: &Nodes, places: &[usize]) -> Vec<u16> {
    let port = |place: &usize| nodes.natives[*place].port() + nodes.shape.shards[*place] + 1;
    let mut ports: Vec<u16> = places.iter().map(port).collect();
    ports.sort_unstable();
    ports
}

fn wait_for_two_memds(node: &Node) {
    wait_for("connected", || node.metric("forebay_router_memds_complete{thread=\"0\"}") >= 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn roles_find_each_other_through_the_cluster_and_survive_a_server() {
    let Some(dir) = scratch() else { return };
    let mut nodes =
        Layout::of(4).secured().with_roles().sections("servers = 3\n").start(dir.path());
    let health = http::get(nodes.node(0).http(), "/health");
    // The playbook matches this phrase.
    assert!(health.code == 503 && health.body.contains("in no cluster"), "{}", health.body);
    nodes.init(3);
    let shards = 3 * u64::from(nodes.shape.shards[0]);
    for place in 0..3 {
        wait_for("healthy", || http::get(nodes.node(place).http(), "/health").code == 200);
        wait_for("discovered", || known_memds(&nodes, place) == memds_of(&nodes, &[0, 1, 2]));
        wait_for_two_memds(nodes.node(place));
        wait_for("granting", || nodes.node(place).metric("forebay_gac_shards_whole{}") == shards);
    }
    let shown = stdout(&forebay(&["status", "--http", &nodes.node(0).http().to_string()]));
    assert!(
        shown.contains("\nrouter    serving") && shown.contains("\ngac       serving"),
        "{shown}"
    );

    let [first, lost, _, fourth] = [0, 1, 2, 3].map(|place| nodes.natives[place].to_string());
    nodes.kill(1);
    let router: SocketAddr = nodes.node(0).value("router").parse().unwrap();
    let joined = nodes.admin(&["join", &fourth, "--node", &first]);
    assert_eq!(code(&joined), 0, "{}", stderr(&joined));
    wait_for("discovered", || known_memds(&nodes, 0) == memds_of(&nodes, &[0, 1, 2, 3]));
    nodes.wait_until_whole(3);
    let client = Client::connect(router, client_secured(&nodes.certificates())).await.unwrap();
    let table = create(&client, "orders", 3).await;
    for number in 0..20 {
        put_patiently(&table, &Item::new().with("id", format!("k{number}"))).await;
    }
    wait_for_two_memds(nodes.node(3));
    let polled = |nodes: &Nodes| nodes.node(3).metric("forebay_gac_shards_whole{}");
    wait_for("granting while a node is down", || polled(&nodes) == shards);
    nodes.restart(1);
    wait_for("on standby", || {
        nodes.node(3).metric("forebay_gac_standby{}") == 1 && polled(&nodes) == 0
    });
    wait_for("healthy", || http::get(nodes.node(3).http(), "/health").code == 200);

    nodes.kill(1);
    wait_for("removed", || code(&nodes.admin(&["forget", &lost, "--node", &first])) == 0);
    wait_for("granting in its place", || polled(&nodes) == shards);
    wait_for("dropped", || known_memds(&nodes, 0) == memds_of(&nodes, &[0, 2, 3]));
    wait_for_two_memds(nodes.node(0));
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routers_serve_while_a_cluster_enables_tls_and_refuse_plaintext_afterwards() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).with_roles().start(dir.path());
    nodes.init(3);
    create(&nodes.connect().await, "orders", 3).await;
    make_certificates(&nodes.certificates(), &["a", "b", "c"]);
    let routers: Vec<SocketAddr> =
        (0..3).map(|place| nodes.node(place).value("router").parse().unwrap()).collect();
    let open = async |router: SocketAddr, config| {
        Client::connect(router, config).await.unwrap().table("orders").await.unwrap()
    };
    let item = |number: usize| Item::new().with("id", format!("k{number}"));
    for place in 0..3 {
        nodes.end(place);
        nodes.speak[place] = Speaks::Both;
        nodes.restart(place);
        nodes.wait_until_whole(3);
        for (other, router) in routers.iter().enumerate() {
            wait_for_two_memds(nodes.node(other));
            let table = open(*router, ClientConfig::default()).await;
            for number in 0..10 {
                put_patiently(&table, &item(number)).await;
            }
        }
    }
    let plain = open(routers[0], ClientConfig::default()).await;
    nodes.shows_certificates = true;
    wait_for("ended", || {
        code(&nodes.admin(&["end-plain-text", "--node", &nodes.natives[0].to_string()])) == 0
    });
    wait_for("applied", || nodes.node(0).said().contains("plain text is disabled"));
    wait_for("closed", || {
        nodes.node(0).metric("forebay_router_connections_open{thread=\"0\"}") == 0
    });
    assert!(plain.put(&item(0)).timeout(Duration::from_secs(1)).send().await.is_err());
    put_patiently(&open(routers[0], client_secured(&nodes.certificates())).await, &item(0)).await;
    nodes.stop();
}

#[test]
fn an_expiring_certificate_of_the_dynamodb_api_is_reported() {
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("forebay.toml");
    assert_eq!(code(&forebay(&["certs", text(dir.path()), "api", "--days", "3"])), 0);
    smallest_config(&file, &dir.path().join("data"), 1);
    let [certificate, key] = ["api.pem", "api.key"].map(|name| dir.path().join(name));
    let api = format!(
        "[dynamodb]\nlisten = \"127.0.0.1:0\"\ncertificate = {certificate:?}\nkey = {key:?}\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + "[router]\n[memds]\n" + &api).unwrap();
    let node = Node::configured(&file);
    assert!(node.value("dynamodb").starts_with("https://127.0.0.1:"));
    wait_for("warned", || node.said().contains("this server's certificate expires"));
    let (_, ends_at) = forebay_net::tls::describe(&certificate).unwrap();
    assert_eq!(Some(node.metric("forebay_router_https_certificate_ends_unix_seconds{}")), ends_at);
    node.stop();
}

#[test]
fn no_other_thread_may_run_on_a_shards_core() {
    let Some(dir) = scratch() else { return };
    let [shard_core, other_core, ..] = forebay_net::ring::cores_allowed()[..] else {
        return skip("fewer than two cores");
    };
    let file = dir.path().join("forebay.toml");
    smallest_config(&file, &dir.path().join("data"), 1);
    let cores = format!("cores = [{shard_core}, {other_core}]");
    let text = fs::read_to_string(&file).unwrap().replace("pin_cores = false", &cores);
    fs::write(&file, text + "[router]\n[memds]\n[gac]\n").unwrap();
    let node = Node::configured(&file);
    wait_for("healthy", || http::get(node.http(), "/health").code == 200);
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let threads: Vec<String> = threads
        .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("status")).ok())
        .collect();
    let is_named = |status: &str, name: &str| status.starts_with(&format!("Name:\t{name}"));
    for name in ["shard-0", "router-0", "memds", "gac", "forebay-verify"] {
        assert!(threads.iter().any(|it| is_named(it, name)), "{name}");
    }
    // The kernel places the workers of io_uring.
    for status in threads.iter().filter(|it| !is_named(it, "iou-")) {
        let core = if is_named(status, "shard-0") { shard_core } else { other_core };
        assert!(status.contains(&format!("Cpus_allowed_list:\t{core}\n")), "{status}");
    }
    node.stop();
}

#[test]
fn threads_that_share_a_port_get_its_connections_in_turn() {
    let Some(dir) = scratch() else { return };
    let (file, certificates) = (dir.path().join("forebay.toml"), dir.path().join("certificates"));
    make_certificates(&certificates, &["a"]);
    let roles = "[router]\nthreads = 3\n[memds]\nthreads = 2\n[dynamodb]\nlisten = \"127.0.0.1:0\"\nplain_text = true\ndrain_seconds = 0\n";
    for tls in [String::new(), tls_section(&certificates, "a")] {
        smallest_config(&file, &dir.path().join("data"), 1);
        fs::write(&file, fs::read_to_string(&file).unwrap() + roles + &tls).unwrap();
        let node = Node::configured(&file);
        let api: SocketAddr = node.value("dynamodb").trim_start_matches("http://").parse().unwrap();
        for _ in 0..6 {
            http::get(api, "/");
        }
        for thread in 0..3 {
            let metric =
                |name| node.metric(&format!("forebay_router_{name}{{thread=\"{thread}\"}}"));
            wait_for("served", || {
                metric("memds_complete") == 1 && metric("dynamodb_responses_total") == 2
            });
        }
        wait_for("counted", || node.metric("forebay_memds_connections_open{}") == 3);
        wait_for("healthy", || http::get(api, "/").code == 200);
        node.stop();
    }
}

#[test]
fn auto_keeps_the_shards_of_an_existing_directory() {
    let Some(dir) = scratch() else { return };
    let file = dir.path().join("forebay.toml");
    // Its memory would get a new node only one.
    smallest_config(&file, &dir.path().join("data"), 2);
    Node::configured(&file).stop();
    let auto = fs::read_to_string(&file).unwrap().replace("shards = 2", "shards = \"auto\"");
    fs::write(&file, auto).unwrap();
    let shown = stdout(&forebay(&["check", "--config", text(&file)]));
    assert!(shown.contains("plan           2 shards with"), "{shown}");
    let node = Node::configured(&file);
    assert_eq!(node.value("shards"), "2");
    assert!(node.stop().contains("planned for this machine: 2 shards"));
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn the_canary_rejects_a_certificate_that_aws_clients_would() {
    let Some(dir) = scratch() else { return };
    let (file, certificates) = (dir.path().join("forebay.toml"), dir.path().join("certificates"));
    assert_eq!(code(&forebay(&["certs", text(&certificates), "a"])), 0);
    smallest_config(&file, &dir.path().join("data"), 1);
    let roles = "[router]\n[memds]\n[canary]\n[dynamodb]\nlisten = \"127.0.0.1:0\"\n";
    let tls = tls_section(&certificates, "a");
    fs::write(&file, fs::read_to_string(&file).unwrap() + roles + &tls).unwrap();
    let node = Node::configured(&file);
    wait_for("reported", || node.status().to_string().contains("names no host"));
    node.stop();
}
