//! Whole tables as files: out of a real node and into it again, also after a kill.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use forebay_core::item::Item;

use crate::support::nodes::Nodes;
use crate::support::process::{Node, code, command, forebay, stderr, stdout};
use crate::support::writers::{create, put_patiently};
use crate::support::{scratch, text};

struct Place {
    node: Node,
    dir: tempfile::TempDir,
}

impl Place {
    fn new() -> Option<Place> {
        let dir = scratch()?;
        let node = Node::dev(&dir.path().join("node"), &["--http", "off"]);
        Some(Place { node, dir })
    }

    /// Words that begin with `@` are files of the scratch directory.
    fn command(&self, words: &[&str]) -> Command {
        let mut command = command();
        for word in words {
            match word.strip_prefix('@') {
                Some(name) => command.arg(self.dir.path().join(name)),
                None => command.arg(word),
            };
        }
        command.args(["--node", &self.node.native().to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn run(&self, words: &[&str]) -> Output {
        self.command(words).output().unwrap()
    }

    #[track_caller]
    fn does(&self, words: &[&str]) -> String {
        let output = self.run(words);
        assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
        stderr(&output)
    }

    #[track_caller]
    fn refuses(&self, words: &[&str], needle: &str) {
        let output = self.run(words);
        assert_ne!(code(&output), 0, "{words:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(needle), "{}", stderr(&output));
    }

    fn pipes(&self, words: &[&str], input: &str) -> Output {
        let mut child = self.command(words).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }

    /// `forebay admin table`, with the node from the environment.
    fn set_capacity(&self, table: &str, limit: &[&str]) {
        let mut admin = command();
        admin.env("FOREBAY_NODE", self.node.native().to_string());
        let output = admin.args(["admin", "table", table]).args(limit).output().unwrap();
        assert_eq!(code(&output), 0, "{}", stderr(&output));
    }

    /// All items, in an order of their own.
    fn items(&self, table: &str) -> Vec<String> {
        let output = self.run(&["scan", table, "--dynamodb"]);
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        let mut lines: Vec<String> = stdout(&output).lines().map(str::to_owned).collect();
        lines.sort_unstable();
        lines
    }

    /// Gives the command again and again, killed as soon as `mark` is there, until a kill came in time;
    /// `anew` makes it begin from the beginning.
    fn killed_at(&self, words: &[&str], mark: &Path, anew: impl Fn()) {
        for _ in 0..50 {
            let mut child = self.command(words).spawn().unwrap();
            let ended = loop {
                if fs::read_to_string(mark).is_ok_and(|text| !text.contains("\"files\": []")) {
                    break false;
                }
                if child.try_wait().unwrap().is_some() {
                    break true;
                }
                std::thread::sleep(Duration::from_micros(200));
            };
            child.kill().unwrap();
            child.wait().unwrap();
            if !ended && mark.exists() {
                return;
            }
            anew();
        }
        panic!("{words:?} always ended before it was killed");
    }
}

/// An item of every type, beside others.
const TYPES: &str = concat!(
    r#"{"Item":{"id":{"S":"every"},"b":{"B":"AAE="},"bs":{"BS":["AA==","AQ=="]},"empty":{"S":""},"#,
    r#""l":{"L":[{"N":"1"},{"NULL":true}]},"m":{"M":{"deep":{"BOOL":false}}},"#,
    r#""n":{"N":"-12345678901234567890123456789012345678"},"ns":{"NS":["1","2.5"]},"ss":{"SS":["x","y"]}}}"#
);

#[test]
fn a_table_comes_back_whole_although_everything_was_killed() {
    let Some(place) = Place::new() else { return };
    let wide = "0123456789".repeat(5_000);
    let mut lines = format!("{TYPES}\n");
    for id in 0..400 {
        lines +=
            &format!("{{\"Item\":{{\"id\":{{\"S\":\"{id}\"}},\"wide\":{{\"S\":\"{wide}\"}}}}}}\n");
    }
    let file = place.dir.path().join("items.json");
    fs::write(&file, lines).unwrap();

    place.refuses(&["import", "things", "@items.json"], "there is no table things");
    place.does(&["tables", "create", "things", "--key", "id:S"]);
    let import = ["import", "things", "@items.json"];
    let mark = place.dir.path().join("items.json.import-things");
    place.killed_at(&import, &mark, || ());
    let words = place.does(&import);
    assert!(words.contains("resuming after") && words.contains("401 items stored"), "{words}");
    assert!(!mark.exists());

    let export = ["export", "things", "@copy", "--scan", "--file-bytes", "1KiB"];
    let folder = place.dir.path().join("copy");
    place.killed_at(&export, &folder.join("unfinished.json"), || {
        fs::remove_dir_all(&folder).unwrap();
    });
    place.refuses(&["import", "again", text(&folder)], "unfinished export");
    let words = place.does(&export);
    assert!(words.contains("resuming after") && words.contains("401 items of things"), "{words}");
    assert!(words.contains("read from 20") && words.contains("Z to 20"), "{words}");
    place.refuses(&export, "already holds an export");

    let words = place.does(&["import", "again", "@copy"]);
    assert!(words.contains("created the table again with the key id:S"), "{words}");
    let items = place.items("things");
    assert_eq!(items.len(), 401);
    assert!(items == place.items("again"), "the copy differs");
}

#[test]
fn an_export_without_an_archive_fails_and_names_the_scan() {
    let Some(place) = Place::new() else { return };
    place.does(&["tables", "create", "shop", "--key", "id:S"]);
    for cause in ["this cluster has no archive", "Add --scan"] {
        place.refuses(&["export", "shop", "@shop.json"], cause);
    }
    place.refuses(&["export", "absent", "@shop.json"], "no table absent");
    place.refuses(&["export", "shop", "-", "--scan", "--time", "now"], "cannot be used with");
    place.does(&["export", "shop", "@shop.json", "--scan"]);
}

#[test]
fn a_spreadsheet_goes_in_and_comes_out() {
    let Some(place) = Place::new() else { return };
    let sheet = "\u{feff}Orders;;;\r\n;;;\r\ncustomer;day;total;note\r\nJürgen;1;12,50;\"a;b\"\r\n\
                 ada;2;3;\r\nSumme;;15,50;\r\n;;;\r\n";
    fs::write(place.dir.path().join("orders.csv"), sheet).unwrap();
    let import = ["import", "orders", "@orders.csv", "--key", "customer:S", "--sort", "day:N"];
    place.refuses(
        &[&import[..], &["--types", "total:N"]].concat(),
        "line 4: total: 12,50 has a comma",
    );
    place.refuses(&["scan", "orders"], "no table orders");
    let typed = [&import[..], &["--types", "total:N", "--decimal-comma"]].concat();
    place.refuses(&typed, "--last-line 5 leaves them out");
    place.refuses(&["scan", "orders"], "no table orders");
    let words = place.does(&[&typed[..], &["--last-line", "5"]].concat());
    assert!(words.contains("left out: line 1 (Orders), line 6 (Summe, 15,50)"), "{words}");
    let expected = [
        r#"{"customer":{"S":"Jürgen"},"day":{"N":"1"},"note":{"S":"a;b"},"total":{"N":"12.5"}}"#,
        r#"{"customer":{"S":"ada"},"day":{"N":"2"},"total":{"N":"3"}}"#,
    ];
    assert_eq!(place.items("orders"), expected);

    place.does(&["export", "orders", "@out.csv", "--scan", "--separator", ";", "--bom"]);
    let out = fs::read_to_string(place.dir.path().join("out.csv")).unwrap();
    assert!(out.starts_with("\u{feff}customer:S;day:N;"), "{out}");
    place.refuses(&["export", "orders", "@out.csv", "--scan"], "exists");
    place.does(&["import", "back", "@out.csv", "--key", "customer:S", "--sort", "day:N"]);
    assert_eq!(place.items("back"), expected);

    place.does(&["export", "orders", "@plain.csv", "--scan", "--no-types"]);
    let plain = fs::read_to_string(place.dir.path().join("plain.csv")).unwrap();
    let mut lines: Vec<&str> = plain.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines.len(), 3);
    assert!(
        lines.contains(&"customer,day,total,note") || lines.contains(&"customer,day,note,total")
    );
}

#[test]
fn pipes_keep_every_type_and_a_rejected_input_leaves_nothing() {
    let Some(place) = Place::new() else { return };
    let import = |table, input: &str, more: &[&str]| {
        let output = place.pipes(&[&["import", table, "-", "--key", "id:s"], more].concat(), input);
        (code(&output), stderr(&output))
    };
    // The duplicate comes after more than a batch.
    let many: String = (0..1500).chain([7]).map(|id| format!("{{\"id\":\"{id}\"}}\n")).collect();
    let (exit, message) = import("many", &many, &[]);
    assert!(exit == 2 && message.contains("line 1501: the key is that of line 8"), "{message}");
    assert_eq!(stdout(&place.run(&["tables"])), "");
    assert!(import("many", &many, &["--keep-last"]).1.contains("1500 items stored"));
    assert_eq!(place.items("many").len(), 1500);
    // An export whose reader has left, as `head` does, stops without an error and without its summary.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = place.command(&["export", "many", "-", "--scan"]).stdout(writer).output().unwrap();
    assert_eq!((code(&output), stderr(&output)), (0, String::new()));

    assert_eq!(import("every", TYPES, &[]).0, 0);
    let every = place.items("every");
    assert_eq!(import("every", "{\"id\":\"a\"}\n{\"id\":", &[]).0, 2);
    assert_eq!(place.items("every"), every);
    assert_eq!(
        import("exported", &stdout(&place.run(&["export", "every", "-", "--scan"])), &[]).0,
        0
    );
    assert_eq!(place.items("exported"), every);
    place.does(&["tables", "create", "scanned", "--key", "id:S"]);
    assert_eq!(code(&place.pipes(&["put", "scanned"], &every[0])), 0);
    assert_eq!(place.items("scanned"), every);
    let scanned = |flags: &[&str]| stdout(&place.run(&[&["scan", "every"], flags].concat()));
    assert!(scanned(&[]).contains(r#"{"SS":["#) && !scanned(&["--plain"]).contains(r#"{"SS":["#));
    place.does(&["export", "every", "@default.csv", "--scan"]);
    place.does(&["import", "every", "@default.csv"]);
    assert_eq!(place.items("every"), every);
    let said = place.does(&["export", "every", "@plain.csv", "--scan", "--no-types"]);
    assert!(said.contains("does not import back unchanged"), "{said}");
}

#[test]
fn a_workbench_model_gives_a_new_table_its_indexes() {
    let Some(place) = Place::new() else { return };
    let model = r#"{"ModelName":"m","DataModel":[{"TableName":"people",
        "KeyAttributes":{"PartitionKey":{"AttributeName":"id","AttributeType":"S"}},
        "GlobalSecondaryIndexes":[{"IndexName":"by-town","Projection":{"ProjectionType":"ALL"},
            "KeyAttributes":{"PartitionKey":{"AttributeName":"town","AttributeType":"S"}}}],
        "TableData":[{"id":{"S":"ada"},"town":{"S":"Ulm"}}]}]}"#;
    fs::write(place.dir.path().join("model.json"), model).unwrap();
    assert!(place.does(&["import", "people", "@model.json"]).contains("index by-town"));
    let found = place.run(&["query", "people", "Ulm", "--index", "by-town"]);
    assert!(stdout(&found).contains("ada"), "{}", stderr(&found));
}

#[test]
fn a_large_import_needs_a_temporary_file_and_stores_nothing_without_one() {
    let Some(place) = Place::new() else { return };
    let text = |id: usize| id.to_string().repeat(150_000);
    let rows = String::from_iter((10..70).map(|id| format!("{id},{}\n", text(id))));
    fs::write(place.dir.path().join("large.csv"), format!("id,text\n{rows}")).unwrap();
    let (words, temporary) =
        (["import", "large", "@large.csv", "--key", "id:S"], place.dir.path().join("temporary"));
    let import = || stderr(&place.command(&words).env("TMPDIR", &temporary).output().unwrap());
    let refusal = import();
    assert!(
        refusal.contains("cannot create a temporary file")
            && refusal.contains("nothing was stored"),
        "{refusal}"
    );
    assert_eq!(stdout(&place.run(&["tables"])), "");
    fs::create_dir(&temporary).unwrap();
    let report = import();
    assert!(report.contains("60 items stored"), "{report}");
    assert_eq!(fs::read_dir(&temporary).unwrap().count(), 0);
    for id in [10, 69] {
        assert!(stdout(&place.run(&["get", "large", &id.to_string()])).contains(&text(id)));
    }
}

#[test]
fn a_failure_while_storing_deletes_only_a_table_that_the_import_created() {
    let Some(place) = Place::new() else { return };
    let path = place.dir.path().join("items.csv");
    // The import stops at its first checkpoint, which is a FIFO, until the test has changed the file.
    let fails = |table: &str| {
        fs::write(&path, "id\na\n").unwrap();
        let fifo = place.dir.path().join(format!("items.csv.import-{table}"));
        assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let child = place.command(&["import", table, "@items.csv", "--key", "id:S"]).spawn();
        let checkpoint = fs::File::create(&fifo).unwrap();
        fs::write(&path, "id\nbb\n").unwrap();
        drop(checkpoint);
        let output = child.unwrap().wait_with_output().unwrap();
        assert!(code(&output) == 1 && stderr(&output).contains("changed"), "{}", stderr(&output));
    };
    place.does(&["tables", "create", "existing", "--key", "id:S"]);
    fails("existing");
    fails("created");
    assert_eq!(stdout(&place.run(&["tables", "list"])), "existing\n");
    assert!(place.items("existing").is_empty());
}

#[test]
fn every_command_waits_out_a_throttle() {
    let Some(place) = Place::new() else { return };
    let large = format!("{{\"id\":\"large\",\"x\":\"{}\"}}", "x".repeat(390_000));
    fs::write(place.dir.path().join("one.csv"), "id\nimported\n").unwrap();
    place.does(&["tables", "create", "slow", "--key", "id:S", "--partitions", "1"]);
    place.does(&["put", "slow", "{\"id\":\"doomed\"}"]);
    place.set_capacity("slow", &["--read-units", "1", "--write-units", "1"]);
    // These two leave the table in debt for more than a minute.
    assert_eq!(code(&place.pipes(&["put", "slow"], &large)), 0);
    place.does(&["get", "slow", "large"]);
    let commands: [&[&str]; 7] = [
        &["get", "slow", "large"],
        &["query", "slow", "large"],
        &["scan", "slow"],
        &["export", "slow", "@slow.json", "--scan"],
        &["put", "slow", "{\"id\":\"put\"}"],
        &["delete", "slow", "doomed"],
        &["import", "slow", "@one.csv"],
    ];
    let children =
        commands.map(|words| place.command(words).stdout(Stdio::null()).spawn().unwrap());
    let waiting = children.map(|mut child| {
        let (mut messages, mut line) =
            (BufReader::new(child.stderr.take().unwrap()), String::new());
        messages.read_line(&mut line).unwrap();
        (child, messages, line)
    });
    place.set_capacity("slow", &["--unmetered"]);
    for (words, (mut child, _messages, line)) in commands.iter().zip(waiting) {
        assert!(child.wait().unwrap().success() && line.contains("throttled"), "{words:?}: {line}");
    }
    assert_eq!(place.items("slow").len(), 3);
}

#[test]
fn an_export_mixes_in_no_items_of_a_recreated_table() {
    let Some(place) = Place::new() else { return };
    let create = || place.does(&["tables", "create", "shop", "--key", "id:S", "--partitions", "1"]);
    create();
    let large = format!("{{\"id\":\"large\",\"x\":\"{}\"}}", "x".repeat(390_000));
    assert_eq!(code(&place.pipes(&["put", "shop"], &large)), 0);

    // The debt of this read holds the export back while its table is replaced.
    place.set_capacity("shop", &["--read-units", "1", "--write-units", "1"]);
    place.does(&["get", "shop", "large"]);
    let mut export = place.command(&["export", "shop", "@shop.json", "--scan"]).spawn().unwrap();
    let mut messages = BufReader::new(export.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(messages.next().unwrap().contains("throttled"));
    let signal = |name: &str| Command::new("kill").args([name, &export.id().to_string()]).status();
    signal("-STOP").unwrap();
    place.does(&["tables", "delete", "shop", "--yes"]);
    create();
    signal("-CONT").unwrap();
    let said = String::from_iter(messages);
    assert!(!export.wait().unwrap().success() && said.contains("created again"), "{said}");
    assert!(!place.dir.path().join("shop.json").exists());
}

#[test]
fn a_tables_capacity_goes_with_it() {
    let Some(place) = Place::new() else { return };
    let at = place.node.native().to_string();
    let shown = |table: &str, more: &[&str]| {
        let output = forebay(&[&["admin", "table", "--node", &at, table], more].concat());
        assert_eq!(code(&output), 0, "{}", stderr(&output));
        stdout(&output).split_once(": ").expect("table …: capacity").1.to_owned()
    };
    place.does(&["tables", "create", "limited", "--key", "id:S"]);
    place.does(&["put", "limited", "{\"id\":\"a\"}"]);
    let limit = shown("limited", &["--read-units", "400", "--write-units", "30"]);
    place.does(&["export", "limited", "@limited", "--scan"]);
    let words = place.does(&["import", "again", "@limited"]);
    assert!(
        words.contains("restored the capacity of table again: 400 read units and 30 write"),
        "{words}"
    );
    assert_eq!(shown("again", &[]), limit);

    // A table that is there keeps its own.
    let own = shown("again", &["--read-units", "7", "--write-units", "8"]);
    place.does(&["import", "again", "@limited"]);
    assert_eq!(shown("again", &[]), own);
}

#[tokio::test]
async fn a_table_that_is_made_again_is_divided_for_the_capacity_that_it_had() {
    let Some(dir) = scratch() else { return };
    let nodes = Nodes::start(dir.path(), 3);
    nodes.init(3);
    let at: Vec<String> = nodes.natives.iter().map(ToString::to_string).collect();
    let (all, copy) = (at.join(","), dir.path().join("copy"));
    let does = |words: &[&str]| {
        let output = forebay(words);
        assert_eq!(code(&output), 0, "{words:?}: {}", stderr(&output));
        (stdout(&output), stderr(&output))
    };
    // Four partitions; it begins with one for each shard.
    let limit = ["--read-units", "10000", "--write-units", "100", "--json"];
    let table = create(&nodes.connect_patiently().await, "large", 4).await;
    put_patiently(&table, &Item::new().with("id", "a")).await;
    let (had, _) = does(&[&["admin", "table", "--node", &at[0], "large"], &limit[..]].concat());
    does(&["export", "large", text(&copy), "--scan", "--node", &all]);
    let (_, said) = does(&["import", "again", text(&copy), "--node", &all]);
    assert!(said.contains("needs 4 partitions, and has 2: splitting"), "{said}");
    assert!(said.contains("restored the capacity of table again: 10000 read units"), "{said}");
    assert_eq!(does(&["admin", "table", "--node", &at[1], "again", "--json"]).0, had);
    nodes.stop();
}
