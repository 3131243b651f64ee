//! Tables and items by hand, as a person at a terminal reads and writes them.

use std::io::{BufRead as _, BufReader, Write};
use std::process::{Command, Output, Stdio};

use forebay_net::client::{Client, ClientConfig, Item};
use serde_json::json;

use crate::support::nodes::{Nodes, wait_for};
use crate::support::process::{Node, code, command, stderr, stdout};
use crate::support::scratch;
use crate::support::writers::put_patiently;

/// A node, and the commands that a person gives it.
struct Shell {
    node: Node,
    address: String,
}

impl Shell {
    fn command(&self, words: &[&str]) -> Command {
        let mut command = command();
        command.args(words).args(["--node", &self.address]);
        command
    }

    fn run(&self, words: &[&str]) -> Output {
        self.command(words).stdin(Stdio::null()).output().unwrap()
    }

    #[track_caller]
    fn says(&self, words: &[&str], expected: &str) {
        let output = self.run(words);
        assert_eq!((code(&output), &*stdout(&output)), (0, expected), "{}", stderr(&output));
    }

    #[track_caller]
    fn refuses(&self, words: &[&str], exit: i32, expected: &str) {
        let output = self.run(words);
        assert_eq!(code(&output), exit, "{}", stderr(&output));
        assert!(stderr(&output).contains(expected), "{}", stderr(&output));
    }

    fn put_all(&self, table: &str, items: &str) -> Output {
        let mut command = self.command(&["put", table]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(items.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }
}

#[test]
fn a_person_makes_a_table_and_works_with_its_items() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(&dir.path().join("data"), &["--http", "off"]);
    let shell = Shell { address: node.native().to_string(), node };

    shell.says(&["tables"], "");
    assert!(stdout(&shell.run(&["tables", "create", "--help"])).contains("hyphens and periods"));
    shell.says(&["tables", "create", "visits", "--key", "user:S", "--sort", "day:N"], "");
    shell.says(&["tables", "list"], "visits\n");
    let described = stdout(&shell.run(&["tables", "describe", "visits"]));
    assert!(
        described.contains("key         user:S\nsort key    day:N\nstatus      ACTIVE"),
        "{described}"
    );

    let item = r#"{"day":-7,"pages":12345678901234567890123456789,"user":"ada"}"#;
    shell.says(&["put", "visits", item], "");
    shell.says(&["get", "visits", "ada", "-7"], &format!("{item}\n"));
    shell.says(
        &["get", "visits", "ada", "-7", "--dynamodb"],
        "{\"day\":{\"N\":\"-7\"},\"pages\":{\"N\":\"12345678901234567890123456789\"},\"user\":{\"S\":\"ada\"}}\n",
    );
    shell.refuses(&["get", "visits", "ada"], 2, "user:S and day:N");
    shell.refuses(&["get", "visits", "ada", "monday"], 2, "day:N: monday");
    shell.refuses(&["get", "visits", "bob", "1"], 1, "has no item with the key bob 1");
    shell.refuses(&["get", "visits", "{\"user\":\"ada\"}", "-7"], 1, "not as JSON: write ada");
    shell.refuses(
        &["get", "visits", "ada", "{\"day\":{\"N\":\"-7\"}}"],
        2,
        "not as JSON: write -7",
    );
    shell.refuses(
        &["get", "visits", "{\"user\":\"ada\",\"day\":-7}"],
        2,
        "user:S and day:N; give the key as a plain value",
    );
    shell.refuses(&["put", "visits", "{\"user\":\"ada\"}"], 2, "sort key attribute day is missing");
    shell.refuses(&["put", "visits", "user=ada"], 2, "not valid JSON");

    let many: String =
        (1..=40).map(|day| format!("{{\"user\":\"bob\",\"day\":{day}}}\n")).collect();
    let put = shell.put_all("visits", &many);
    assert!(code(&put) == 0 && stderr(&put).contains("40 items stored"), "{}", stderr(&put));
    let put = shell.put_all("visits", "{\"user\":\"eve\",\"day\":1}{\"user\":\"eve\"}");
    assert_eq!(code(&put), 2);
    assert!(
        stderr(&put).contains("item 2: ") && stderr(&put).contains("stored 1 item before it"),
        "{}",
        stderr(&put)
    );
    shell.says(
        &["query", "visits", "bob", "--from", "9", "--to", "30", "--descending", "--limit", "2"],
        "{\"day\":30,\"user\":\"bob\"}\n{\"day\":29,\"user\":\"bob\"}\n",
    );
    let all = stdout(&shell.run(&["scan", "visits"]));
    assert_eq!(all.lines().count(), 42, "{all}");

    shell.says(&["delete", "visits", "ada", "-7"], &format!("{item}\n"));
    shell.refuses(&["delete", "visits", "ada", "-7"], 1, "has no item");
    shell.refuses(&["tables", "delete", "visits"], 22, "--yes");
    shell.says(&["tables", "delete", "visits", "--yes"], "");
    shell.refuses(&["scan", "visits"], 1, "no table visits");
    let Shell { node, address } = shell;
    node.stop();
    let output = command().args(["tables", "--node", &address]).output().unwrap();
    assert_eq!(code(&output), 18, "{}", stderr(&output));
}

#[test]
fn indexes_ttl_and_tail_work_across_a_split() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(&dir.path().join("data"), &["--http", "off"]);
    let shell = Shell { address: node.native().to_string(), node };
    let words = |line: &'static str| line.split(' ').collect::<Vec<_>>();
    let user = |id: u32, age: u32| format!("{{\"age\":{age},\"city\":\"Rome\",\"id\":{id}}}\n");
    shell.says(&words("tables create users --key id:N --partitions 2"), "");
    let put_all = |age: u32| {
        let items: String = (0..20).map(|id| user(id, age + id)).collect();
        assert_eq!(code(&shell.put_all("users", &items)), 0);
    };
    put_all(0);

    shell.says(&words("index create users by-city --key city:S --sort age:N"), "");
    shell.refuses(
        &words("index create users by-city --key city:S --sort age:N"),
        1,
        "has this name",
    );
    // Scripts create an index after an import, which may have added it. That succeeds once.
    let exported = scratch().unwrap();
    let folder = exported.path().join("users");
    let folder = crate::support::text(&folder);
    assert_eq!(code(&shell.run(&["export", "users", folder, "--scan"])), 0);
    for (copy, sort) in [("same", "age:N"), ("other", "year:N")] {
        assert_eq!(code(&shell.run(&["import", copy, folder])), 0);
        let listed = |sort| format!("by-city\tglobal\tcity:S,{sort}\tall\tready\n");
        shell.refuses(&["index", "create", copy, "by-city", "--key", "id:S"], 1, "another type");
        shell.says(&["index", "list", copy], &listed("age:N"));
        let create = ["index", "create", copy, "by-city", "--key", "city:S", "--sort", sort];
        let created = shell.run(&create);
        let is_noted = stderr(&created).contains("imported index: by-city global city:S,age:N");
        assert_eq!((code(&created), is_noted), (0, copy == "other"), "{created:?}");
        shell.refuses(&create, 1, "has this name");
        shell.says(&["index", "list", copy], &listed(sort));
    }
    shell.refuses(&words("index create users by-city --key city:S"), 1, "has this name");
    shell.says(&words("index list users"), "by-city\tglobal\tcity:S,age:N\tall\tready\n");
    let query = words("query users Rome --index by-city --from 3 --to 4 --descending");
    shell.says(&query, &(user(4, 4) + &user(3, 3)));
    shell.refuses(&words("scan users --index other"), 1, "table users has no index other");

    shell.refuses(&words("tail users"), 1, "add --enable");
    let tail = |line| {
        let mut command = shell.command(&words(line));
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut note = String::new();
        BufReader::new(child.stderr.as_mut().unwrap()).read_line(&mut note).unwrap();
        assert!(note.contains("following"), "{note}");
        child
    };
    let live = tail("tail users --enable");
    put_all(100);
    let split = ["admin", "split", "--node", &shell.address, "--table", "users", "--at", "7"];
    let split = command().args(split).output().unwrap();
    assert_eq!(code(&split), 0, "{}", stderr(&split));
    put_all(200);
    let described = stdout(&shell.run(&["tables", "describe", "users"]));
    let routes =
        command().args(["admin", "routes", "--node", &shell.address, "--table", "users"]).output();
    let count = stdout(&routes.unwrap()).lines().count() - 1;
    assert!(count > 1 && described.contains(&format!("partitions  {count}\n")), "{described}");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let client = Client::connect([&*shell.address], ClientConfig::default()).await.unwrap();
        let table = client.table("users").await.unwrap();
        let index = table.index("by-city").await.unwrap();
        for id in 20..25 {
            let item = Item::new().with("id", id).with("city", "Oslo").with("age", id);
            put_patiently(&table, &item).await;
            let page = index.query("Oslo").consistent(true).descending().send().await.unwrap();
            assert_eq!(page.items.first(), Some(&item));
        }
        let (mut items, mut count) = (index.scan().consistent(true).limit(4).items(), 0);
        while items.next().await.unwrap().is_some() {
            count += 1;
        }
        assert_eq!(count, 25);
    });

    let replay = tail("tail users --from-start");
    shell.says(&words("tail users --disable"), "");
    for child in [live, replay] {
        let output = child.wait_with_output().unwrap();
        let lines = stdout(&output);
        assert_eq!((code(&output), lines.lines().count()), (0, 45), "{lines}{}", stderr(&output));
        let mut ages: Vec<u64> = (0..20).collect();
        for line in lines.lines().filter(|line| line.contains("MODIFY")) {
            let record: serde_json::Value = serde_json::from_str(line).unwrap();
            let age = &mut ages[record["key"]["id"].as_u64().unwrap() as usize];
            assert_eq!(record["old"]["age"], *age, "{lines}");
            *age = record["new"]["age"].as_u64().unwrap();
        }
        assert_eq!(ages, Vec::from_iter(200..220));
    }

    shell.says(&words("ttl users expires"), "");
    shell.says(&words("ttl users"), "expires\n");
    shell.says(&words("ttl users --off"), "");
    shell.says(&words("ttl users"), "");
    shell.refuses(&words("index drop users by-city"), 22, "--yes");
    shell.says(&words("index drop users by-city --yes"), "");
    shell.says(&words("index list users"), "");
    shell.node.stop();
}

#[test]
fn listings_print_json_and_status_finds_the_http_port_of_a_node() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(&dir.path().join("data"), &["--http", "127.0.0.1:0"]);
    let shell = Shell { address: node.native().to_string(), node };
    let output_of = |line: &str| {
        let output = shell.run(&Vec::from_iter(line.split(' ')));
        assert_eq!(code(&output), 0, "{line}: {}", stderr(&output));
        stdout(&output)
    };
    let json_of = |line| serde_json::from_str::<serde_json::Value>(&output_of(line)).unwrap();
    output_of("tables create visits --key user:S --sort day:N --partitions 2");
    output_of("index create visits by-city --key city:S --include note");
    let id = output_of("backup create visits monday");

    assert_eq!(json_of("tables list --json"), json!([{ "name": "visits" }]));
    let table = json_of("tables describe visits --json");
    assert_eq!([&table["sort_key"], &table["partitions"]], [&json!("day:N"), &json!(2)]);
    let index = &json_of("index list visits --json")[0];
    assert_eq!([&index["key"], &index["included"]], [&json!(["city:S"]), &json!(["note"])]);
    assert_eq!(json_of("replicas list visits --json"), json!([]));
    let backup = &json_of("backup list --json")[0];
    assert_eq!([&backup["id"], &backup["status"]], [id.trim(), "complete"]);
    assert!(json_of("status --json")["shards"].is_array());
    shell.node.stop();
}

#[test]
fn commands_take_a_list_of_nodes_and_default_to_the_environment() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    let list = nodes.natives.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let succeeds = |words: &[&str]| {
        // No server can listen on port 0.
        let mut command = command();
        command.env("FOREBAY_NODE", format!("127.0.0.1:0,{list}"));
        let output = command.args(words).output().unwrap();
        assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
        stdout(&output)
    };
    assert!(succeeds(&["admin", "init", &list]).contains("of 3 nodes"));
    wait_for("created", || {
        // An election on a busy machine leaves the outcome unknown.
        let create = ["tables", "create", "users", "--key", "name:s"];
        command().env("FOREBAY_NODE", &list).args(create).output().unwrap();
        succeeds(&["tables"]).contains("users")
    });
    assert!(succeeds(&["admin", "groups"]).contains("(system)"));
    succeeds(&["admin", "nodes", "--node", &list]);
    succeeds(&["admin", "routes"]);
    succeeds(&["admin", "table", "users"]);

    // The flag overrides the variable, in each of its spellings and places.
    let first = nodes.natives[0].to_string();
    for words in [
        &["admin", "keys", "list", "--node", "127.0.0.1:1"][..],
        &["admin", "keys", "--node", "127.0.0.1:1", "list"],
        &["admin", "--node", "127.0.0.1:1", "groups"],
        &["admin", "can-stop", &first, "--node", "127.0.0.1:1"],
        &["admin", "heat", "--node", "127.0.0.1:1", "users"],
        &["jobs", "--node", "127.0.0.1:1", "cancel", "users", "backup"],
    ] {
        let output = command().env("FOREBAY_NODE", &list).args(words).output().unwrap();
        assert!(code(&output) != 0 && stderr(&output).contains("127.0.0.1:1"), "{words:?}");
    }
    for words in [&["admin", "finish-upgrade"][..], &["admin", "forget", &first]] {
        let output = command().args(words).output().unwrap();
        assert!(code(&output) == 2 && stderr(&output).contains("--node"), "{words:?}");
    }
    nodes.stop();
}

#[test]
fn q_quits_top_and_restores_the_terminal() {
    let Some(dir) = scratch() else { return };
    let node = Node::dev(&dir.path().join("data"), &["--http", "off"]);
    // script(1) provides a terminal. The time limit ends a `top` that ignores the key.
    let top = format!("{} top --node {}", env!("CARGO_BIN_EXE_forebay"), node.native());
    let line = format!("timeout --foreground 30 {top}; echo status $?; stty -a");
    if !forebay_launcher::require_program("script") {
        return;
    }
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &line, "/dev/null"]).env("SHELL", "/bin/sh");
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keys = child.stdin.take().unwrap();
    keys.write_all(b"q").unwrap();
    let screen = stdout(&child.wait_with_output().unwrap());
    assert!(screen.contains("status 0") && screen.contains(" icanon"), "{screen}");
    node.stop();
}
