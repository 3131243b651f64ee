//! A team's quota and its usage, as an operator and an application see them.

use std::net::SocketAddr;

use forebay_dynamodb::auth::Signer;
use forebay_launcher::http::Connection;
use forebay_net::client::availability::unix_seconds;
use serde_json::{Value, json};

use crate::support::nodes::{Layout, Nodes, wait_for};
use crate::support::process::{code, forebay, stderr, stdout};
use crate::support::{http, scratch, text};

fn admin(nodes: &Nodes, words: &str) -> Value {
    let line = format!("{words} --json --node {}", nodes.natives[0]);
    let output = nodes.admin(&Vec::from_iter(line.split(' ')));
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    serde_json::from_str(&stdout(&output)).unwrap()
}

/// The response's body, or the error's.
fn call(api: SocketAddr, key: &Value, operation: &str, body: &Value) -> Result<Value, String> {
    let [key_id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap());
    let (secret, host, body) = (&secret.into(), &api.to_string(), body.to_string());
    let signer =
        Signer { key_id, secret, session_token: None, region: "us-east-1", host, path: "/" };
    let headers = signer.headers(&format!("DynamoDB_20120810.{operation}"), &body, unix_seconds());
    let others = headers.iter().filter(|it| it.0 != "host");
    let headers = String::from_iter(others.map(|(name, value)| format!("{name}: {value}\r\n")));
    match Connection::open(api).unwrap().request("POST", "/", &headers, &body).unwrap() {
        (200, body) => Ok(serde_json::from_slice(&body).unwrap()),
        (_, body) => Err(String::from_utf8(body).unwrap()),
    }
}

/// The sum over all nodes of a metric of the table `shop-a`.
fn metric(nodes: &Nodes, name: &str, part: &str) -> u64 {
    let series = format!("forebay_shard_table_{name}{{table=\"shop-a\",part=\"{part}\"}}");
    let of = |place| {
        let page = http::get(nodes.node(place).http(), "/metrics").body;
        page.lines().find_map(|it| it.strip_prefix(&series)?.trim().parse::<u64>().ok())
    };
    (0..3).filter_map(of).sum()
}

#[test]
fn a_quota_binds_every_way_to_write_and_the_operator_sees_who_uses_what() {
    let Some(dir) = scratch() else { return };
    let sections = "[dynamodb]\nlisten = \"127.0.0.1:0\"\nplain_text = true\n";
    let nodes = Layout::of(3).secured().with_roles().sections(sections).start(dir.path());
    nodes.init(3);
    let key = admin(&nodes, "keys create shop --read * --write * --admin *");
    admin(&nodes, "keys create unused --read *");
    admin(&nodes, "quota shop-* --bytes 50KB --tables 1 --write-units 900");
    let api = nodes.node(1).value("dynamodb").trim_start_matches("http://").parse().unwrap();
    let call = |operation, body: &Value| call(api, &key, operation, body);
    let is_refused = |operation, body: &Value| {
        call(operation, body)
            .is_err_and(|it| it.contains("Validation") && it.contains("quota shop-*"))
    };
    let table = |name| {
        let key = |name| json!([{"AttributeName": name, "KeyType": "HASH"}]);
        json!({
            "TableName": name, "KeySchema": key("id"), "BillingMode": "PAY_PER_REQUEST",
            "AttributeDefinitions": (["id", "v"].map(|it| json!({"AttributeName": it, "AttributeType": "S"}))),
            "GlobalSecondaryIndexes": [{"IndexName": "by-v", "KeySchema": key("v"), "Projection": {"ProjectionType": "ALL"}}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"},
        })
    };
    let describe =
        || call("DescribeTable", &json!({"TableName": "shop-a"})).map(|it| it["Table"].clone());
    wait_for("created", || {
        let _ = call("CreateTable", &table("shop-a"));
        describe().is_ok_and(|it| it["TableStatus"] == "ACTIVE")
    });
    assert!(is_refused("CreateTable", &table("shop-b")));
    let described = describe().unwrap();
    assert_eq!(described["Quota"]["MaxBytes"], 50_000);
    assert_eq!(described["Quota"]["MaxWriteUnits"], 900);

    // The items alone stay below the quota, but not with their index and stream.
    let id = |id: u32| json!({"id": {"S": id.to_string()}});
    let put = |id: u32| {
        let item =
            json!({"id": {"S": id.to_string()}, "v": {"S": "v"}, "text": {"S": "x".repeat(2_000)}});
        json!({"TableName": "shop-a", "Item": item})
    };
    let puts = Vec::from_iter((0..10).map(|id| json!({"PutRequest": {"Item": put(id)["Item"]}})));
    let batch = json!({"RequestItems": {"shop-a": puts}});
    wait_for("written", || {
        call("BatchWriteItem", &batch).is_ok_and(|it| it["UnprocessedItems"] == json!({}))
    });
    wait_for("full", || admin(&nodes, "quota")[0]["is_full"] == true);
    let removal = |number| json!({"TableName": "shop-a", "Key": id(number)});
    let update = json!({"TableName": "shop-a", "Key": id(1), "UpdateExpression": "SET a = v"});
    wait_for("refused", || (0..10).all(|id| is_refused("PutItem", &put(id))));
    for (operation, body) in [
        ("UpdateItem", update.clone()),
        ("BatchWriteItem", batch),
        (
            "TransactWriteItems",
            json!({"TransactItems": [{"Delete": removal(2)}, {"Update": update}]}),
        ),
        ("TransactWriteItems", json!({"TransactItems": [{"Put": put(3)}]})),
        ("ExecuteStatement", json!({"Statement": "INSERT INTO \"shop-a\" VALUE {'id': 'new'}"})),
    ] {
        assert!(is_refused(operation, &body), "{operation}: {:?}", call(operation, &body));
    }
    assert!(call("GetItem", &removal(2)).unwrap()["Item"].is_object());

    wait_for("counted", || {
        ["table", "index", "stream"].iter().all(|part| {
            metric(&nodes, "stored_bytes", part) >= 20_000
                && metric(&nodes, "consumed_write_units_total", part) >= 20
        })
    });
    let (node, certificates) = (nodes.natives[0].to_string(), nodes.certificates());
    let listed =
        forebay(&["tables", "--json", "--node", &node, "--certificates", text(&certificates)]);
    let listed: Value = serde_json::from_str(&stdout(&listed)).unwrap();
    assert!(listed[0]["items"] == 10 && listed[0]["bytes"].as_u64() >= Some(20_000), "{listed}");
    let listed = admin(&nodes, "nodes");
    assert!(
        listed[0]["release"].as_str().unwrap().starts_with(env!("CARGO_PKG_VERSION")),
        "{listed}"
    );
    wait_for("used", || {
        let keys = admin(&nodes, "keys list");
        let is_right = |it: &Value| it["last_used_unix_seconds"].is_u64() == (it["name"] == "shop");
        keys.as_array().unwrap().iter().all(is_right)
    });

    call(
        "TransactWriteItems",
        &json!({"TransactItems": [{"Delete": removal(2)}, {"Delete": removal(3)}]}),
    )
    .unwrap();
    // An error would mean that the batch had no effect.
    let mixed =
        json!([{"PutRequest": {"Item": put(4)["Item"]}}, {"DeleteRequest": {"Key": id(5)}}]);
    let left = call("BatchWriteItem", &json!({"RequestItems": {"shop-a": mixed}})).unwrap();
    assert_eq!(left["UnprocessedItems"]["shop-a"], json!([mixed[0]]));
    assert!(call("PutItem", &put(11)).unwrap_err().contains("streams hold"));
    admin(&nodes, "quota shop-* --bytes none");
    wait_for("open", || call("PutItem", &put(11)).is_ok());
    let limit = ["table", "shop-a", "--read-units", "7", "--write-units", "8", "--node", &node];
    assert_eq!(code(&nodes.admin(&limit)), 0);
    let units = json!({"ReadCapacityUnits": 500, "WriteCapacityUnits": 500});
    let _ = call("UpdateTable", &json!({"TableName": "shop-a", "ProvisionedThroughput": units}));
    assert_eq!(describe().unwrap()["ProvisionedThroughput"]["WriteCapacityUnits"], 8);

    // A deleted table's stream counts, until the quota needs its space.
    call("DeleteTable", &json!({"TableName": "shop-a"})).unwrap();
    let usage = || admin(&nodes, "quota")[0].clone();
    wait_for("only the stream left", || {
        let it = usage();
        it["used_bytes"] == it["stream_bytes"] && it["used_bytes"].as_u64() >= Some(20_000)
    });
    admin(&nodes, "quota shop-* --bytes 10KB");
    wait_for("dropped", || usage()["used_bytes"] == 0);
    nodes.stop();
}
