//! Global tables between real clusters: the API, the commands and the rights. Faults are in the simulator and in
//! `forebay-bench gameday --regions`.

use std::fs;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;

use forebay_core::message::{
    ArchivedChangeReply, ArchivedErrorReply, CatalogRequest, ChangeRequest, ErrorCode,
    GlobalRequest, Kind, PartitionRequest,
};
use forebay_net::client::{Client, ClientConfig, Item, Received, Region, Regions, ShardLink};
use forebay_net::tls::ClientTls;
use serde_json::{Value, json};

use crate::support::nodes::wait_for;
use crate::support::process::{
    Node, code, command, forebay, free_addresses, refused_with, smallest_config, stderr, stdout,
};
use crate::support::regions::DevRegions;
use crate::support::{http, scratch, text};

fn run(line: &str) -> Output {
    forebay(&Vec::from_iter(line.split(' ')))
}

#[track_caller]
fn well(line: &str) -> String {
    let output = run(line);
    assert_eq!(code(&output), 0, "{line}: {}", stderr(&output));
    stdout(&output)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_table_becomes_global_through_the_api_with_its_index_stream_and_ttl() {
    let Some(dir) = scratch() else { return };
    let dev = DevRegions::start(command(), dir.path());
    let call = |region, operation: &str, mut body: Value| {
        body["TableName"] = json!("users");
        http::dynamodb(dev.address(region, "dynamodb"), operation, &body)
    };
    let nodes = [0, 1].map(|region| dev.address(region, "native"));
    let on = |region: usize, line: &str| format!("{line} --node {}", nodes[region]);
    let users = |region| well(&on(region, "scan users"));
    for line in [
        "tables create users --key id:S",
        "index create users by-city --key city:S",
        "ttl users expires",
    ] {
        well(&on(0, line));
    }
    call(
        0,
        "UpdateTable",
        json!({"StreamSpecification": {"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"}}),
    )
    .unwrap();
    well(&on(0, r#"put users {"id":"ada","city":"London"}"#));
    well(&on(0, r#"put users {"id":"grace","city":"London"}"#));

    let update = |action: &str, region: &str| {
        call(0, "UpdateTable", json!({"ReplicaUpdates": [{action: {"RegionName": region}}]}))
    };
    refused_with(run(&on(0, "replicas add users mars")), 1, &["region-1 is not paired with mars"]);
    let arn = "arn:aws:dynamodb:region-2:000000000000:table/users";
    let replicas =
        |status| json!([{"RegionName": "region-2", "ReplicaArn": arn, "ReplicaStatus": status}]);
    assert_eq!(
        update("Create", "region-2").unwrap()["TableDescription"]["Replicas"],
        replicas("CREATING")
    );
    assert_eq!(update("Create", "region-2"), None);
    let describe =
        |region| call(region, "DescribeTable", json!({})).unwrap_or_default()["Table"].clone();
    wait_for("active", || {
        describe(0)["Replicas"] == replicas("ACTIVE") && describe(1)["TableStatus"] == "ACTIVE"
    });
    assert_eq!(users(1), users(0));

    well(&on(1, "delete users grace"));
    well(&on(1, r#"put users {"id":"mary","city":"London"}"#));
    well(&on(0, r#"put users {"id":"gone","city":"London","expires":1700000000}"#));
    for region in [0, 1] {
        let in_london = || stdout(&run(&on(region, "query users London --index by-city")));
        let has_both = |items: String| {
            items.lines().count() == 2 && items.contains("ada") && items.contains("mary")
        };
        wait_for("converged", || has_both(users(region)) && has_both(in_london()));
        assert_eq!(
            call(region, "GetItem", json!({"Key": {"id": {"S": "grace"}}})),
            Some(json!({}))
        );
    }
    let table = dev.connect(0).await.table("users").await.unwrap();
    let mut stream = table.follow(forebay_net::client::StreamStart::Oldest).await.unwrap();
    while stream.next().await.unwrap().unwrap().key != Item::new().with("id", "mary") {}
    assert!(well(&on(0, "replicas verify users")).contains("region-2\tready\tequal at"));
    assert!(well(&format!("top --node {} --once", nodes[0])).contains("to region"));
    let lag = "forebay_indexer_region_lag_milliseconds{table=\"users\",region=\"region-2\"}";
    assert!(http::get(dev.address(0, "http"), "/metrics").body.contains(lag));

    let region = |name, node| Region::new(name, node, ClientConfig::default());
    let regions =
        Regions::new([region("down", free_addresses(1)[0]), region("region-2", nodes[1])]);
    let (reporter, ada) = (regions.report_availability(), &Item::new().with("id", "ada"));
    let read = regions.read("users", |users| async move { users.get(ada).send().await }).await;
    assert!(read.unwrap().is_some() && regions.current() == "region-2");
    reporter.flush().await.expect_err("one region is down");
    let all: Value = serde_json::from_str(&well(&on(1, "availability --json"))).unwrap();
    assert_eq!(all["global_tables"][0]["reads"], json!({"retried": 1}), "{all}");

    refused_with(run(&on(0, "tables delete users --yes")), 1, &["has replicas in other regions"]);
    refused_with(
        run(&format!("admin regions remove region-2 --node {}", nodes[0])),
        1,
        &["users has a replica"],
    );
    let off = json!({"TimeToLiveSpecification": {"Enabled": false, "AttributeName": "expires"}});
    call(1, "UpdateTimeToLive", off).unwrap();
    wait_for("TTL off in both regions", || {
        call(0, "DescribeTimeToLive", json!({})).unwrap().to_string().contains("DISABLED")
    });
    update("Delete", "region-2").unwrap();
    wait_for("drained", || describe(0).get("Replicas").is_none());
    well(&on(0, "tables delete users --yes"));
    assert_eq!(users(1).lines().count(), 2, "the other region keeps its items");
}

/// A standalone node with a CA and an archive of its own.
fn start_secured(dir: &Path, name: &str, other: &str) -> Node {
    let (own, file) = (dir.join(name), dir.join(name).with_extension("toml"));
    well(&format!("certs {} node --region {other}", text(&own)));
    smallest_config(&file, &own.join("data"), 2);
    let [certificate, key, authority, archive] =
        ["node.pem", "node.key", "authority.pem", "archive"].map(|it| own.join(it));
    let sections = format!(
        "[tls]\ncertificate = {certificate:?}\nkey = {key:?}\nauthority = {authority:?}\n\
         [archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n"
    );
    fs::write(&file, fs::read_to_string(&file).unwrap() + &sections).unwrap();
    Node::configured(&file)
}

fn is_denied(response: &Received) -> bool {
    let error = response.message::<ArchivedErrorReply<'_>>(Kind::ErrorReply);
    error.is_ok_and(|it| it.code.to_native() == ErrorCode::AccessDenied as u16)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_regions_certificate_replicates_and_can_do_nothing_else_and_a_backup_has_plain_items() {
    let Some(dir) = scratch() else { return };
    let names = ["eu", "us"];
    let nodes = [start_secured(dir.path(), "eu", "us"), start_secured(dir.path(), "us", "eu")];
    let certificates = names.map(|name| text(&dir.path().join(name)).to_owned());
    let admin = |at: usize, line: &str| {
        format!("admin --certificates {} {line} --node {}", certificates[at], nodes[at].native())
    };
    let on = |at: usize, line: &str| {
        format!("{line} --certificates {} --node {}", certificates[at], nodes[at].native())
    };
    for (at, other) in [(0, 1), (1, 0)] {
        well(&admin(at, &format!("regions name {}", names[at])));
        let add = admin(at, &format!("regions add {} {}", names[other], nodes[other].native()));
        refused_with(run(&add), 2, &["--issued"]);
        well(&format!("{add} --issued {}", certificates[other]));
    }
    let key: Value =
        serde_json::from_str(&well(&admin(0, "keys create app --read * --json"))).unwrap();
    let [id, secret] = ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap());
    let mut import = command();
    import.args(admin(1, "keys create app --read * --import").split(' '));
    assert_eq!(
        code(
            &import
                .envs([("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", secret)])
                .output()
                .unwrap()
        ),
        0
    );
    assert!(well(&admin(1, "keys list")).contains(id));

    for line in [
        "tables create users --key id:S",
        "tables create secrets --key id:S",
        "ttl secrets expires",
        "replicas add users us",
    ] {
        well(&on(0, line));
    }
    for line in [
        r#"put users {"id":"ada"}"#,
        r#"put users {"id":"grace"}"#,
        "delete users grace",
        r#"put users {"id":"mary"}"#,
    ] {
        well(&on(1, line));
    }
    let expected = well(&on(1, "scan users"));
    wait_for("replicated", || well(&on(0, "scan users")) == expected);
    wait_for("archiving", || code(&run(&on(0, "backup list"))) == 0);
    well(&on(0, "backup create users monday"));
    well(&on(0, "restore users --to copy --backup monday"));
    assert_eq!(well(&on(0, "scan copy")), expected);
    assert_eq!(
        well(&on(0, "export users - --backup monday")),
        well(&on(0, "export copy - --scan"))
    );

    let read = |name: &str| fs::read_to_string(dir.path().join("eu").join(name)).unwrap();
    let tls = ClientTls::of_region(
        &read("authority.pem"),
        &read("region.us.pem"),
        &read("region.us.key"),
    )
    .unwrap();
    let config = ClientConfig { tls: Some(tls), ..ClientConfig::default() };
    let client = Client::connect(nodes[0].native(), config.clone()).await.unwrap();
    assert_eq!(client.list_tables().await.unwrap_err().code(), Some(ErrorCode::AccessDenied));
    let link = ShardLink::new(nodes[0].native(), Arc::new(config));
    assert!(is_denied(&link.admin(br#"{"regions":"fetch"}"#).await.unwrap()));
    let listed = link.change(&ChangeRequest::List { tables: Vec::new() }).await.unwrap();
    let listed = &listed.message::<ArchivedChangeReply>(Kind::ChangeReply).unwrap().partitions;
    assert!(!listed.is_empty() && listed.iter().all(|it| it.table_name == "users"));
    let of_users = |request| ChangeRequest::Partition(listed[0].group.to_native(), request);
    for request in [
        of_users(PartitionRequest::Slice { after: Vec::new() }),
        of_users(PartitionRequest::Global(Box::new(GlobalRequest::Replicate {
            peer: 1,
            rows: Vec::new(),
        }))),
        ChangeRequest::Catalog(CatalogRequest::Read { known: 0, after: 0 }),
    ] {
        assert!(is_denied(&link.change(&request).await.unwrap()), "{request:?}");
    }
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_region_follows_the_rotation_of_another_regions_ca_and_all_expiries_are_metrics() {
    let Some(dir) = scratch() else { return };
    let names = ["eu", "us"];
    let nodes = [start_secured(dir.path(), "eu", "us"), start_secured(dir.path(), "us", "eu")];
    let folders = names.map(|name| text(&dir.path().join(name)).to_owned());
    let on = |at: usize, line: &str| {
        well(&format!("{line} --certificates {} --node {}", folders[at], nodes[at].native()))
    };
    for (at, other) in [(0, 1), (1, 0)] {
        on(at, &format!("admin regions name {}", names[at]));
        on(
            at,
            &format!(
                "admin regions add {} {} --issued {}",
                names[other],
                nodes[other].native(),
                folders[other]
            ),
        );
    }
    on(0, "tables create users --key id:S");
    on(0, "replicas add users us");
    let ends_at = |file: &str| {
        forebay_net::tls::describe(&dir.path().join("eu").join(file)).unwrap().1.unwrap()
    };
    let shows = |at: usize, metric: &str, file: &str| {
        http::get(nodes[at].http(), "/metrics")
            .body
            .contains(&format!("{metric} {}", ends_at(file)))
    };
    let renew = "node client operator --region us --renew --days 90";
    for (step, (line, authorities)) in
        [("--new-authority", '2'), (renew, '2'), ("--end-old-authority --unchecked", '1')]
            .into_iter()
            .enumerate()
    {
        well(&format!("certs {} {line}", folders[0]));
        nodes[0].signal("HUP");
        wait_for(line, || {
            nodes[0].said().matches("reloaded the certificates").count() > step
                && on(1, "admin regions list").trim_end().ends_with(authorities)
                && shows(1, "region_certificate_ends_unix_seconds{region=\"eu\"}", "region.us.pem")
        });
    }
    on(1, r#"put users {"id":"ada"}"#);
    wait_for("replicated", || on(0, "scan users").contains("ada"));
    assert!(shows(0, "authority_ends_unix_seconds", "authority.pem"));
    assert!(shows(0, "client_certificate_ends_unix_seconds{name=\"region.us\"}", "region.us.pem"));
}
