//! The audit log and the rights of certificates, on a cluster with TLS, routers and an archive.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;

use forebay_core::item::Item;
use forebay_dynamodb::auth::signed_request;
use forebay_net::client::availability::unix_seconds;
use forebay_net::client::{Client, ConditionExpression, ErrorCode};
use serde_json::Value;

use crate::support::nodes::{Layout, Nodes, client_secured, wait_for};
use crate::support::process::{code, command, forebay, refused_with, stderr, stdout};
use crate::support::writers::{create, delete, put_patiently};
use crate::support::{http, scratch, text};

fn admin(nodes: &Nodes, words: &str) -> String {
    let output =
        nodes.admin(&Vec::from_iter(format!("{words} --node {}", nodes.natives[0]).split(' ')));
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

/// The identity, outcome, action and table of each record.
fn audit(arguments: &[&str]) -> Vec<String> {
    let output = forebay(&[&["audit", "--json", "--since", "1h"], arguments].concat());
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    let summary = |line| {
        let record: Value = serde_json::from_str(line).unwrap();
        assert!(record["source"].as_str().unwrap().starts_with("127."), "{record}");
        ["identity", "outcome", "action", "table"].map(|it| record[it].as_str().unwrap()).join(" ")
    };
    let text = stdout(&output);
    text.lines().map(summary).collect()
}

/// Returns the HTTP status.
fn call(api: SocketAddr, key: &Value, operation: &str, body: &str) -> String {
    let [id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap());
    let request = signed_request("db", operation, body, (id, &secret.into()), unix_seconds());
    let (mut stream, mut head) = (TcpStream::connect(api).unwrap(), [0; 12]);
    stream.write_all(request.as_bytes()).unwrap();
    stream.read_exact(&mut head).unwrap();
    String::from_utf8_lossy(&head[9..]).into_owned()
}

fn delete_with(api: SocketAddr, key: &Value, table: &str) -> String {
    call(api, key, "DeleteTable", &format!(r#"{{"TableName":"{table}"}}"#))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_names_who_deleted_a_table_after_all_nodes_were_killed() {
    let Some(dir) = scratch() else { return };
    let url = dir.path().join("archive");
    let sections = format!(
        "[dynamodb]\nlisten = \"127.0.0.1:0\"\nplain_text = true\n[archive]\nurl = {url:?}\ninterval_seconds = 1\n"
    );
    let mut nodes = Layout::of(3).secured().with_roles().sections(&sections).start(dir.path());
    nodes.init(3);
    let (first, certificates) = (nodes.natives[0].to_string(), nodes.certificates());
    let live = ["--node", &first, "--certificates", text(&certificates)];
    let has = |arguments: &[&str], line: &str| audit(arguments).iter().any(|it| it == line);
    let client = nodes.connect_patiently().await;
    for name in ["carts", "orders"] {
        create(&client, name, 1).await;
    }
    let key =
        serde_json::from_str(&admin(&nodes, "keys create deploy --admin carts --json")).unwrap();
    let api = nodes.node(1).value("dynamodb").trim_start_matches("http://").parse().unwrap();
    wait_for("denied", || {
        delete_with(api, &key, "orders") == "400"
            && http::dynamodb(api, "Scan", &Value::Null).is_none()
            && has(&live, "key.deploy denied DeleteTable orders")
            && has(&live, "anonymous denied Scan ")
    });
    wait_for("deleted", || !delete_with(api, &key, "carts").starts_with('5'));
    delete(&client, "orders").await;
    (0..3).for_each(|place| nodes.kill(place));
    (0..3).for_each(|place| nodes.restart(place));

    let deletion = "client.client accepted DeleteTable orders";
    let of_orders = audit(&[&live[..], &["--table", "orders"]].concat());
    assert!(of_orders.iter().all(|it| it.ends_with(" orders")), "{of_orders:?}");
    assert_eq!(of_orders.iter().filter(|it| *it == deletion).count(), 1, "{of_orders:?}");
    assert!(has(&live, "key.deploy accepted DeleteTable carts"));
    assert!(has(&live, "operator.operator accepted InitCluster "));
    wait_for("archived", || has(&["--archive", text(&url)], deletion));
    nodes.stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_hold_through_routers_and_on_a_node_that_starts_alone() {
    let Some(dir) = scratch() else { return };
    let mut nodes = Layout::of(3).secured().with_roles().start(dir.path());
    nodes.init(3);
    let (direct, item) = (nodes.connect_patiently().await, Item::new().with("id", "k"));
    for name in ["orders", "prices"] {
        put_patiently(&create(&direct, name, 2).await, &item).await;
    }
    wait_for("routing", || {
        nodes.node(0).metric("forebay_router_memds_complete{thread=\"0\"}") >= 2
    });
    let router: SocketAddr = nodes.node(0).value("router").parse().unwrap();
    let routed = Client::connect(router, client_secured(&nodes.certificates())).await.unwrap();
    let is_stored = |nodes: &Nodes, word| {
        let read = |place| std::fs::read_to_string(nodes.data_dir(place).join("rights"));
        (0..3).all(|place| read(place).is_ok_and(|it| it.contains(word)))
    };
    admin(&nodes, "rights grant client.client --read prices --write orders");
    wait_for("stored", || is_stored(&nodes, "restricted"));
    for client in [&direct, &routed] {
        let (orders, prices) =
            (client.table("orders").await.unwrap(), client.table("prices").await.unwrap());
        put_patiently(&orders, &item).await;
        assert_eq!(
            orders.get(&item).send().await.unwrap_err().code(),
            Some(ErrorCode::AccessDenied)
        );
        let ordering = || client.transact_write().action(orders.put(&item));
        ordering()
            .action(prices.check(&item, ConditionExpression::exists("id")))
            .send()
            .await
            .unwrap();
        for transaction in [ordering(), client.transact_write()] {
            let error = transaction.action(prices.delete(&item)).send().await.unwrap_err();
            assert!(error.to_string().contains("no write right for table prices"), "{error}");
        }
        assert!(prices.get(&item).send().await.unwrap().is_some());
    }

    let first = nodes.natives[0].to_string();
    let mistyped = nodes.admin(&["rights", "unrestrict", "client.clent", "--node", &first]);
    assert!(stderr(&mistyped).contains("no certificate named client.clent"));
    let memds = SocketAddr::new(router.ip(), router.port() + 1);
    let refused = Client::connect(memds, client_secured(&nodes.certificates())).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::AccessDenied), "{refused}");

    admin(&nodes, "rights revoke client.client --yes");
    wait_for("stored", || is_stored(&nodes, "revoked"));
    assert!(routed.list_tables().await.is_err());
    wait_for("closed", || {
        nodes.node(0).metric("forebay_router_connections_open{thread=\"0\"}") == 0
    });
    (0..3).for_each(|place| nodes.kill(place));
    nodes.restart(2);
    let refused =
        Client::connect(nodes.natives[2], client_secured(&nodes.certificates())).await.unwrap_err();
    assert!(refused.to_string().contains("revoked"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(quick, ignore = "slow")]
async fn an_application_needs_a_grant_and_a_last_survivor_needs_an_operators_word() {
    let Some(dir) = scratch() else { return };
    let sections = "[dynamodb]\nlisten = \"127.0.0.1:0\"\nplain_text = true\n";
    let mut nodes = Layout::of(3).secured().with_roles().sections(sections).start(dir.path());
    nodes.init(3);
    let (operator, item) = (nodes.connect_patiently().await, Item::new().with("id", "k"));
    put_patiently(&create(&operator, "shop-orders", 1).await, &item).await;
    let (certificates, shop) = (nodes.certificates(), dir.path().join("shop"));
    let advice = stderr(&forebay(&["certs", text(&certificates), "--client", "shop"]));
    fs::create_dir(&shop).unwrap();
    for (from, to) in
        [("authority.pem", "authority.pem"), ("shop.pem", "client.pem"), ("shop.key", "client.key")]
    {
        fs::copy(certificates.join(from), shop.join(to)).unwrap();
    }
    let (first, router) = (nodes.natives[0].to_string(), nodes.node(0).value("router").to_owned());
    let get = |at: &str| {
        forebay(&["get", "shop-orders", "k", "--node", at, "--certificates", text(&shop)])
    };
    for at in [&first, &router] {
        wait_for("the denial", || stderr(&get(at)).contains("has no rights yet"));
    }
    admin(&nodes, advice.split_once("forebay admin ").unwrap().1.trim().replace('\'', "").as_str());
    for at in [&first, &router] {
        wait_for("the grant", || code(&get(at)) == 0);
    }
    assert!(admin(&nodes, "rights list").contains("client.client: unrestricted, last used"));
    let metric = "forebay_tls_unrestricted_certificate_idle_seconds{name=\"client.client\"}";
    wait_for("the metric", || http::get(nodes.node(0).http(), "/metrics").body.contains(metric));

    let file = dir.path().join("key.json");
    let output = fs::File::create(&file).unwrap();
    output.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();
    let words = ["admin", "keys", "create", "app", "--read", "*", "--json", "--node", &first];
    let created =
        command().args(words).args(["--certificates", text(&certificates)]).stdout(output).output();
    assert_eq!(code(&created.unwrap()), 0);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let key: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let api = nodes.node(0).value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let status =
        || call(api, &key, "GetItem", r#"{"TableName":"shop-orders","Key":{"id":{"S":"k"}}}"#);
    wait_for("the key", || status() == "200");
    admin(&nodes, "keys create other --read *");
    assert!(admin(&nodes, "keys revoke other").contains("revoked the key other"));

    let mut tables = Vec::new();
    for folder in [&shop, &certificates] {
        let client = Client::connect(nodes.natives[0], client_secured(folder)).await.unwrap();
        tables.push(client.table("shop-orders").await.unwrap());
    }
    nodes.wait_until_equal();
    (1..3).for_each(|place| nodes.kill(place));
    wait_for("the router's refusal", || {
        nodes.node(0).metric("forebay_router_cut_off{thread=\"0\"}") == 1
    });
    assert_eq!(status(), "503");
    let read = async |table: &forebay_net::client::Table| {
        table.get(&item).consistent(false).send().await.is_ok()
    };
    assert_eq!([read(&tables[0]).await, read(&tables[1]).await], [false, true]);
    admin(&nodes, &format!("serve-alone {first}"));
    wait_for("the survivor's service", || status() == "200");
    assert!(read(&tables[0]).await);

    nodes.restart(1);
    let revoked = nodes.admin(&["rights", "revoke", "client.shop", "--yes", "--node", &first]);
    refused_with(revoked, 1, &[&format!("but {} did not confirm", nodes.natives[2])]);
}
