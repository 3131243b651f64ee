//! Cluster keys and encrypted drives, with real nodes.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use forebay_core::calendar;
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
        let output = forebay(&["generate", "key", text(file), "--accept-unencrypted"]);
        assert!(well(output).contains("USELESS"));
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
        || files_with(&archive, "/access-list/").into_iter().rfind(|it| !text(it).contains('#'));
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
    assert_eq!(
        (expected.lines().count(), well(run(&node, "export orders - --scan"))),
        (3, expected)
    );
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
    assert!(!fs::read_to_string(&key).unwrap().contains("accept-unencrypted"));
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
    let join = format!("admin join {} --node {}", nodes.natives[3], nodes.natives[0]);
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

/// Makes a cluster key and an archive in `dir`. Returns the nodes' sections for both, and the key's file.
fn encrypted_archive(dir: &Path) -> (String, PathBuf) {
    let [archive, key] = ["archive", "key"].map(|it| dir.join(it));
    well(forebay(&["generate", "key", text(&key)]));
    (
        format!(
            "[archive]\nurl = {archive:?}\ninterval_seconds = 0.2\n[encryption]\nkey_file = {key:?}\n"
        ),
        key,
    )
}

/// Makes one change of keys or policies, and waits until the archive in `dir` has another access list.
fn archived(dir: &Path, change: impl FnOnce()) {
    let newest = || {
        files_with(&dir.join("archive"), "/access-list/")
            .into_iter()
            .rfind(|it| !text(it).contains('#'))
    };
    let before = newest();
    change();
    wait_for("the access list's upload", || newest() > before);
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_recovery_takes_the_keys_and_policies_that_its_survivor_lacks_from_the_archive() {
    let Some(dir) = scratch() else { return };
    let ((sections, key), dir) = (encrypted_archive(dir.path()), dir.path());
    let mut nodes = Layout::of(3).sections(&sections).start(dir);
    nodes.init(3);
    let change = |nodes: &Nodes, line: &str| {
        archived(dir, || {
            wait_for(line, || code(&run(nodes.node(0), &format!("admin {line}"))) == 0)
        });
    };
    ["kept", "revoked"].iter().for_each(|it| change(&nodes, &format!("keys create {it} --read *")));
    nodes.wait_until_equal();
    nodes.kill(2);
    let policy = dir.join("policy.json");
    fs::write(&policy, r#"{"Statement":{"Effect":"Deny","Action":"*","Resource":"*"}}"#).unwrap();
    let put = format!("policies put denies {}", text(&policy));
    for line in [&put, "policies attach denies --key kept", "keys create late --read *"] {
        change(&nodes, line);
    }
    let unconfirmed = format!("{} did not confirm", nodes.natives[2]);
    archived(dir, || {
        refused_with(run(nodes.node(0), "admin keys revoke revoked"), 1, &[&unconfirmed])
    });
    let expected = well(run(nodes.node(0), "admin keys list"));
    assert!(expected.contains("policies denies") && !expected.contains("revoked"), "{expected}");
    (0..2).for_each(|place| nodes.kill(place));
    nodes.restart(2);
    let [first, second] = [0, 1].map(|place| nodes.natives[place]);
    let plan = format!("admin recover --cluster-key {} --lost {first} {second}", text(&key));
    wait_for("the survivor misses the others", || code(&run(nodes.node(2), &plan)) == 0);
    well(run(nodes.node(2), &format!("{plan} --yes")));
    assert_eq!(well(run(nodes.node(2), "admin keys list")), expected);
    assert!(well(run(nodes.node(2), "admin policies show denies")).contains("Deny"));
    nodes.stop();
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_restore_of_everything_neither_loses_a_deleted_tables_policy_nor_renames_a_key_that_policies_name()
 {
    let Some(dir) = scratch() else { return };
    let ((sections, key), dir) = (encrypted_archive(dir.path()), dir.path());
    let node = start(dir, "lost", &sections);
    wait_for("archiving", || code(&run(&node, "backup list")) == 0);
    let names = ["open", "guarded"];
    names.iter().for_each(|it| drop(well(run(&node, &format!("tables create {it} --key id:S")))));
    let mut owner = Value::Null;
    archived(dir, || {
        let created = run(&node, "admin keys create owner --read * --write * --admin * --json");
        owner = serde_json::from_str(&well(created)).unwrap();
    });
    let owner = ["AccessKeyId", "SecretAccessKey"].map(|it| owner[it].as_str().unwrap().to_owned());
    let statement =
        json!({ "Effect": "Deny", "Principal": "*", "Action": "dynamodb:Scan", "Resource": "*" });
    let by_name = dir.join("policy.json");
    let own = json!({ "Effect": "Allow", "Action": "*", "Resource": "arn:*:*:*:*:table/${aws:username}" });
    fs::write(&by_name, json!({ "Version": "2012-10-17", "Statement": own }).to_string()).unwrap();
    well(run(&node, &format!("admin policies put own {}", text(&by_name))));
    let put = json!({
        "ResourceArn": "arn:aws:dynamodb:us-east-1:000000000000:table/guarded", "Policy": json!({ "Statement": statement }).to_string(),
    });
    wait_for("a valid key", || is_accepted(&node, &owner, "PutResourcePolicy", &put));
    let is_archived = |time: &str| {
        let export = |table| {
            run(&node, &format!("export {table} - --time {time} --cluster-key {}", text(&key)))
        };
        names.iter().all(|table| code(&export(table)) == 0)
    };
    wait_for("both tables' snapshots", || is_archived("now"));
    let time = calendar::utc(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1);
    wait_for("a restorable time", || is_archived(&time));
    for table in names {
        well(run(&node, &format!("tables delete {table} --yes")));
    }
    wait_for("the tables' end", || {
        !names.iter().any(|it| well(run(&node, "tables list")).contains(it))
    });
    wait_for("the policy's end", || !well(run(&node, "admin policies list")).contains("guarded"));
    // The archive now has a list that follows the policy's end.
    archived(dir, || drop(create_key(&node, "first")));
    archived(dir, || drop(create_key(&node, "second")));
    let (new, archive) = (start(dir, "new", ""), dir.join("archive"));
    let all = format!(
        "restore --all --archive {} --cluster-key {} --time {time}",
        text(&archive),
        text(&key)
    );
    refused_with(run(&new, &all), 2, &["resource policy", "--skip guarded"]);
    assert!(!well(run(&new, "tables list")).contains("open"));
    create_key(&new, "owner");
    refused_with(run(&new, &format!("{all} --skip guarded")), 2, &["keys revoke owner"]);
    well(run(&new, "admin keys revoke owner"));
    let output = run(&new, &format!("{all} --skip guarded"));
    assert!(
        stderr(&output).contains("table open was deleted after that time; delete it again"),
        "{}",
        stderr(&output)
    );
    well(output);
    [node, new].into_iter().for_each(|it| drop(it.stop()));
}
