//! Cluster keys and encrypted drives, with real nodes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use forebay_dynamodb::auth::signed_request;
use serde_json::{Value, json};

use crate::support::nodes::{Layout, Nodes, PATIENCE, wait_for};
use crate::support::process::{
    Node, code, command, forebay, refused_with, smallest_config, stderr, stdout,
};
use crate::support::{scratch, text};

/// Without repetitions, so that compression leaves them as they are.
const MARKERS: [&str; 3] = ["Zq7Kx2Vw9Lm4", "Hj5Rt8Yb3Nc6", "Pd1Gf0Ws7Ue2"];

#[track_caller]
fn well(output: Output) -> String {
    assert_eq!(code(&output), 0, "{}", stderr(&output));
    stdout(&output)
}

fn run(node: &Node, line: &str) -> Output {
    command().args(line.split(' ')).env("FOREBAY_NODE", node.native().to_string()).output().unwrap()
}

fn state(node: &Node) -> Value {
    serde_json::from_str(&well(run(node, "admin encryption --json"))).unwrap()
}

fn create_key(node: &Node, name: &str) -> [String; 2] {
    let key = well(run(node, &format!("admin keys create {name} --admin * --json")));
    let key: Value = serde_json::from_str(&key).unwrap();
    ["AccessKeyId", "SecretAccessKey"].map(|it| key[it].as_str().unwrap().to_owned())
}

/// The files below `dir` that contain `needle`, sorted.
fn files_with(dir: &Path, needle: &str) -> Vec<PathBuf> {
    let found = Command::new("grep").args(["-rlF", needle, text(dir)]).output().unwrap();
    let mut paths: Vec<_> = stdout(&found).lines().map(PathBuf::from).collect();
    paths.sort();
    paths
}

/// A standalone node with the DynamoDB API. `dir` has its data and its systemd credentials.
fn start(dir: &Path, name: &str, sections: &str) -> Node {
    let file = dir.join(name).with_extension("toml");
    smallest_config(&file, &dir.join(name), 2);
    let roles = "[router]\n[memds]\n[dynamodb]\nlisten = \"127.0.0.1:0\"\n";
    fs::write(&file, fs::read_to_string(&file).unwrap() + roles + sections).unwrap();
    let mut program = Node::configured_command(command(), &file);
    program.env("CREDENTIALS_DIRECTORY", dir);
    Node::spawn(program)
}

fn is_accepted(node: &Node, [id, secret]: &[String; 2], operation: &str, body: &Value) -> bool {
    let host = node.value("dynamodb").trim_start_matches("http://");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let request =
        signed_request(host, operation, &body.to_string(), (id, &secret.as_str().into()), now);
    let mut stream = TcpStream::connect(host).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    BufReader::new(stream).lines().next().unwrap().unwrap().contains(" 200")
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_lost_cluster_returns_across_a_rotation_but_not_with_a_wrong_key_or_a_changed_object() {
    let Some(dir) = scratch() else { return };
    let [archive, key, old, wrong] =
        ["archive", "key", "old", "wrong"].map(|it| dir.path().join(it));
    for file in [&key, &wrong] {
        assert!(well(forebay(&["generate", "key", text(file)])).contains("USELESS"));
    }
    fs::copy(&key, &old).unwrap();
    let plain = format!("[archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n");
    let encrypted = format!("{plain}[encryption]\nkey_credential = \"key\"\n");
    let write = |node: &Node, marker: &str| {
        well(run(node, &format!(r#"put orders {{"id":"{marker}"}}"#)));
        well(run(node, &format!("export orders - --time now --cluster-key {}", text(&key))))
    };

    let node = start(dir.path(), "lost", &plain);
    wait_for("archiving", || code(&run(&node, "backup list")) == 0);
    well(run(&node, "tables create orders --key id:S"));
    let early = create_key(&node, "early");
    write(&node, MARKERS[0]);
    node.stop();
    let node = start(dir.path(), "lost", &encrypted);
    let [app, revoked] = ["app", "revoked"].map(|name| create_key(&node, name));
    well(run(&node, "admin keys revoke revoked"));
    let policy = dir.path().join("policy.json");
    fs::write(
        &policy,
        r#"{"Statement":{"Effect":"Deny","Action":"dynamodb:Delete*","Resource":"*"}}"#,
    )
    .unwrap();
    well(run(&node, &format!("admin policies put keeps {}", text(&policy))));
    well(run(&node, "admin policies attach keeps --key app"));
    for (before, change) in
        ["restrict client.shop --read orders", "revoke client.stolen --yes"].iter().enumerate()
    {
        well(run(&node, &format!("admin rights {change}")));
        wait_for("the rights' upload", || {
            files_with(&archive, "/rights/").iter().filter(|it| !text(it).contains('#')).count()
                > before
        });
    }
    write(&node, MARKERS[1]);
    node.stop();
    well(forebay(&["generate", "key", text(&key), "--rotate"]));
    let lists =
        || files_with(&archive, "/access-keys/").into_iter().rfind(|it| !text(it).contains('#'));
    let before = lists();
    let node = start(dir.path(), "lost", &encrypted);
    let expected = write(&node, MARKERS[2]);
    well(run(&node, "backup create orders monday"));
    // Only the API allows a second backup of the same name.
    let again = json!({ "TableName": "orders", "BackupName": "monday" });
    wait_for("a valid key", || is_accepted(&node, &app, "CreateBackup", &again));
    wait_for("the second backup", || {
        let manifests = files_with(&archive, "/backups/");
        manifests.iter().filter(|it| text(it).ends_with(".complete")).count() == 2
    });
    wait_for("the keys' upload", || lists() > before);
    let active = state(&node)["active_key"].as_str().unwrap().to_owned();
    wait_for("audited", || well(run(&node, "audit")).contains(&active));
    node.stop();

    assert_eq!(MARKERS.map(|it| files_with(&archive, it).is_empty()), [false, true, true]);
    assert_eq!([&early, &app].map(|it| files_with(dir.path(), &it[1]).is_empty()), [false, true]);

    let node = start(
        dir.path(),
        "new",
        &format!("[encryption]\nkey_file = {wrong:?}\ndrives_encrypted = true\n"),
    );
    let all = format!("restore --all --archive {}", text(&archive));
    let restore = |key: &Path| run(&node, &format!("{all} --cluster-key {}", text(key)));
    refused_with(run(&node, &all), 2, &["is missing", "--cluster-key"]);
    refused_with(restore(&wrong), 2, &["the cluster key", "is missing"]);
    refused_with(restore(&old), 2, &[&format!("the cluster key {active} is missing")]);
    fs::write(&old, fs::read_to_string(&key).unwrap().replace("accept-unencrypted", "")).unwrap();
    refused_with(restore(&old), 2, &["it is not encrypted"]);

    // Without the index, nothing else shows that the table had later times.
    files_with(&archive, "/indexes/").iter().for_each(|it| fs::remove_file(it).unwrap());
    let segments = files_with(&archive, "/log/");
    let last = segments.last().unwrap();
    let (intact, swapped) = (fs::read(last).unwrap(), fs::read(&segments[0]).unwrap());
    let mut altered = intact.clone();
    *altered.last_mut().unwrap() ^= 1;
    let checksum = xxhash_rust::xxh3::xxh3_64(&altered[12..]);
    altered[4..12].copy_from_slice(&checksum.to_le_bytes());
    let one = format!(
        "restore orders --to copy --archive {} --cluster-key {}",
        text(&archive),
        text(&key)
    );
    for (object, cause) in [(altered, "fails authentication"), (swapped, "it was written as")] {
        fs::write(last, object).unwrap();
        for output in [restore(&key), run(&node, &one)] {
            refused_with(output, 17, &[cause, last.file_name().unwrap().to_str().unwrap()]);
        }
    }
    fs::write(last, intact).unwrap();

    // Readers bypass these objects when they are corrupt.
    let definitions = files_with(&archive, "/definitions/");
    let (manifests, backup) = (files_with(&archive, "/backups/"), format!("{one} --backup monday"));
    let newest = &definitions[definitions.len() - 1..];
    let second_backup = &manifests[manifests.len() - 1..];
    for (files, line, exit) in [
        (newest, &one, 17),
        (&definitions[..], &one, 17),
        (&manifests[..], &backup, 2),
        (second_backup, &backup, 17),
    ] {
        let flip = |file: &PathBuf| {
            let bytes: Vec<u8> = fs::read(file).unwrap().iter().map(|it| !it).collect();
            fs::write(file, bytes).unwrap();
        };
        files.iter().for_each(flip);
        refused_with(run(&node, line), exit, &["its checksum is wrong"]);
        files.iter().for_each(flip);
    }

    let namesake = create_key(&node, "app");
    (0..2).for_each(|_| drop(well(restore(&key))));
    assert_eq!((expected.lines().count(), well(run(&node, "export orders -"))), (3, expected));
    let rights = well(run(&node, "admin rights list"));
    assert!(rights.starts_with("client.shop: read orders\nclient.stolen: no rights\n"), "{rights}");
    let sse = json!({ "TableName": "orders", "SSESpecification": { "Enabled": true } });
    for key in [&early, &app, &namesake] {
        wait_for("a valid key", || is_accepted(&node, key, "UpdateTable", &sse));
    }
    assert!(!is_accepted(&node, &revoked, "ListTables", &json!({})));
    assert!(
        !is_accepted(&node, &app, "DeleteTable", &json!({ "TableName": "orders" })),
        "its policy is restored"
    );
    node.stop();
}

#[test]
fn a_node_without_the_active_key_is_named_and_uploads_nothing_unencrypted() {
    let Some(dir) = scratch() else { return };
    let [archive, key] = ["archive", "key"].map(|it| dir.path().join(it));
    well(forebay(&["generate", "key", text(&key)]));
    let sections = format!("[archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n");
    let mut nodes = Layout::of(4).sections(&sections).start(dir.path());
    let with_key = format!("[encryption]\nkey_file = {key:?}\n");
    let restart = |nodes: &mut Nodes, place: usize, section: &str| {
        nodes.kill(place);
        nodes.own_sections[place] = section.to_owned();
        nodes.restart(place);
    };
    (0..3).for_each(|place| restart(&mut nodes, place, &with_key));
    nodes.init(3);
    let [_, secret] = create_key(nodes.node(0), "app");
    refused_with(run(nodes.node(0), "archive verify"), 2, &["--cluster-key"]);
    well(run(nodes.node(0), "tables create orders --key id:S"));
    let join = format!("admin join {} --cluster {}", nodes.natives[3], nodes.natives[0]);
    refused_with(run(nodes.node(0), &join), 2, &["lacks the cluster key", "nothing was changed"]);

    (0..3).for_each(|place| restart(&mut nodes, place, ""));
    let named = format!("{} lacks the active key", nodes.natives[1]);
    wait_for("named", || state(nodes.node(0))["problems"].to_string().contains(&named));
    wait_for("written", || {
        code(&run(nodes.node(0), &format!(r#"put orders {{"id":"{}"}}"#, MARKERS[0]))) == 0
    });
    for place in 0..3 {
        wait_for("logged", || nodes.node(place).said().contains("name a key file that has it"));
    }
    refused_with(
        run(nodes.node(0), "admin keys create other --read *"),
        2,
        &["lacks the cluster key"],
    );

    // A node that has just started wins no election against a live leader.
    nodes.kill(2);
    wait_for("a leader", || code(&run(nodes.node(0), "admin keys list")) == 0);
    nodes.own_sections[2] = with_key.clone();
    nodes.restart(2);
    wait_for("a leader with the key", || {
        code(&run(nodes.node(0), "admin keys create other --read *")) == 0
    });

    (0..2).for_each(|place| restart(&mut nodes, place, &with_key));
    let export = format!("export orders - --cluster-key {}", text(&key));
    wait_for("archived", || stdout(&run(nodes.node(0), &export)).contains(MARKERS[0]));
    nodes.stop();
    assert!(
        files_with(&archive, MARKERS[0]).is_empty() && files_with(dir.path(), &secret).is_empty()
    );
}
