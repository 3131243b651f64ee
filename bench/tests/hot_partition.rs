//! Tests an overloaded partition as its operator sees it: throttles with their cause, the split,
//! and the recovery.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support;
use crate::support::{OwnedChild, dev, durable_dir, forebay, report, succeeds, tool};

/// What a partition gives here: little, so that any machine asks for more.
const WRITE_UNITS: u64 = 40;
/// A busy machine takes its time.
const PATIENCE: Duration = Duration::from_secs(240);

/// Write units that `forebay top` shows of the table.
fn writes_of(top: &str) -> u64 {
    let row = top.lines().find(|line| line.starts_with("hot "));
    let writes = row.and_then(|row| row.split_whitespace().nth(2)?.parse().ok());
    writes.unwrap_or(0)
}

#[test]
fn top_shows_the_throttle_with_its_reason_the_division_and_the_throughput_that_follows() {
    let Some(forebay) = forebay() else { return };
    let dir = durable_dir();
    let options =
        format!("--split-by-load --partition-write-units {WRITE_UNITS} --checkpoint-seconds 1");
    let Some(node) = dev("io_uring", &options, dir.path()) else { return };
    let ask = |words: &[&str]| succeeds(&Command::new(&forebay).args(words).output().unwrap());
    let scenario = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios/hot-partition.toml");
    let text = std::fs::read_to_string(scenario).unwrap();
    // As much as it takes, for as long as it takes.
    let (text, _) = text.split_once("[[phase]]").unwrap();
    let text = text.replace("10_000", "1000").replace("= 64", "= 8").replace("= 16", "= 4");
    std::fs::write(dir.path().join("hot.toml"), text).unwrap();
    let common = format!("--target forebay://{} --table hot --scenario hot.toml", node.native());
    succeeds(&tool(&format!("load {common}"), dir.path()).output().unwrap());
    let table = ask(&["admin", "table", "--node", node.value("native"), "hot", "--on-demand"]);
    assert!(table.contains("1 partition: on demand"), "{table}");

    let run = format!("run {common} --warmup 0 --duration 600 --timeout 60000 --report hot");
    let mut load = OwnedChild(tool(&run, dir.path()).stdout(Stdio::null()).spawn().unwrap());
    let began = Instant::now();
    let wait_for = |what: &str, is_there: &dyn Fn(&str) -> bool| loop {
        let top = ask(&["top", "--node", node.value("native"), "--once"]);
        if is_there(&top) {
            println!("{what} after {:.0} s:\n{top}", began.elapsed().as_secs_f64());
            return;
        }
        assert!(began.elapsed() < PATIENCE, "no {what}:\n{top}");
    };
    wait_for("throttle", &|top| top.contains("a partition is at its limit"));
    wait_for("division", &|top| top.contains("hot: split where its load halves"));
    wait_for("throughput", &|top| writes_of(top) * 10 >= WRITE_UNITS * 15);
    let heat = ask(&["admin", "heat", "--node", node.value("native"), "hot"]);
    assert!(heat.contains("split where its load halves"), "{heat}");

    support::signal(&load.0, "INT");
    load.0.wait().unwrap();
    let json = report(&dir.path().join("hot"));
    assert_eq!(json["errors"], 0, "{json}");
    let throttles = &json["throttles"];
    let by_cause = throttles["by_cause"].as_object().unwrap();
    assert!(by_cause.keys().all(|name| name == "TableWriteKeyRangeThroughputExceeded"), "{json}");
    assert!(throttles["waited"].as_u64() > Some(0), "{throttles}");
}
