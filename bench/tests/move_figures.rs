//! Measures the cost of moving replicas: `cargo test --release -p forebay-bench --test end_to_end
//! move_figures -- --ignored --nocapture`, after `cargo build --release --workspace`.
//! `FOREBAY_MOVES_GIGABYTES` is the table's size (default 10); the disk needs six times as much.
//! `FOREBAY_MOVES_MIB_PER_SECOND` is the snapshot transfer rate (default 64), and
//! `FOREBAY_MOVES_LOG_SEGMENTS` is the nodes' `log_segments` (default 16).

use std::collections::HashMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use forebay_launcher::cluster::{Plan, Shape};
use serde_json::Value;

use crate::support::{OwnedChild, Server, durable_dir, forebay, report, signal, succeeds, tool};

const VALUE_BYTES: u64 = 4000;
const LOOK: Duration = Duration::from_millis(500);
/// When nothing has moved for so long, nothing will.
const CALM: Duration = Duration::from_secs(3);

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a whole number"))
}

fn number(of: &Value) -> f64 {
    of.as_f64().unwrap()
}

/// The p99.9 of a run's median second, in milliseconds: what single pauses of the disk do not decide.
fn usual_p999(run: &Value) -> f64 {
    let seconds = run["intervals"].as_array().unwrap().iter();
    let mut all: Vec<f64> = seconds.filter_map(|second| second["p999_us"].as_f64()).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2] / 1e3
}

fn command(words: &str) -> Command {
    let mut command =
        Command::new(forebay().expect("`cargo build --release --workspace` makes it"));
    command.args(words.split_whitespace());
    command
}

fn order(words: &str) -> String {
    succeeds(&command(words).output().unwrap())
}

/// Six nodes, two in each of three zones.
struct Cluster {
    // In this order: the processes end before their directory goes.
    nodes: Vec<Server>,
    dir: tempfile::TempDir,
    mib_per_second: u64,
    records: u64,
}

impl Cluster {
    /// The first three are a cluster, and have the table.
    fn start() -> Cluster {
        let (dir, mib_per_second) = (durable_dir(), setting("FOREBAY_MOVES_MIB_PER_SECOND", 64));
        let log_segments = setting("FOREBAY_MOVES_LOG_SEGMENTS", 16);
        let lines = format!(
            "snapshot_bytes_per_second = \"{mib_per_second}MiB\"\nlog_segments = {log_segments}\n"
        );
        let shape = Shape { shards: vec![1; 6], memory_mib: Some(512), lines, ..Shape::default() };
        let mut plan = Plan::new(dir.path(), shape).unwrap();
        plan.zones = vec![0, 1, 2, 0, 1, 2];
        let node = |place: usize| {
            let config = plan.config(place, place.to_string().as_ref(), "", "");
            std::fs::write(dir.path().join("node.toml"), config).unwrap();
            Server::start(&forebay().unwrap(), &["node", "--config", "node.toml"], dir.path())
        };
        let records = setting("FOREBAY_MOVES_GIGABYTES", 10) * 1_000_000_000 / VALUE_BYTES;
        let cluster = Cluster { nodes: (0..6).map(node).collect(), dir, mib_per_second, records };
        order(&plan.init_words(3).join(" "));
        order(&format!(
            "tables create usertable --key id:S --partitions 64 --node {}",
            cluster.at(0)
        ));
        succeeds(&cluster.bench("load").output().unwrap());
        cluster
    }

    fn at(&self, place: usize) -> &str {
        &self.nodes[place].address
    }

    fn bench(&self, words: &str) -> Command {
        let table = format!("--records {} --value-bytes {VALUE_BYTES}", self.records);
        tool(&format!("{words} {table} --target forebay://{}", self.at(0)), self.dir.path())
    }

    /// The report of workload A for as long as `meanwhile` takes.
    fn under_load(&self, more: &str, meanwhile: impl FnOnce()) -> Value {
        let dir = tempfile::tempdir().unwrap();
        let mut run = self.bench(&format!("run --duration 3600 {more}"));
        let mut load =
            OwnedChild(run.arg("--report").arg(dir.path()).stdout(Stdio::null()).spawn().unwrap());
        meanwhile();
        signal(&load.0, "INT");
        load.0.wait().unwrap();
        report(dir.path())
    }

    fn moves(&self) -> Value {
        serde_json::from_str(&order(&format!("admin moves {} --json", self.at(3)))).unwrap()
    }

    /// Waits until nothing moves any more: the seconds until then, and the bytes of the groups that were seen to.
    fn watch(&self) -> (f64, f64) {
        let (begun, mut last, mut seen) = (Instant::now(), Instant::now(), HashMap::new());
        while last.elapsed() < CALM {
            for one in self.moves()["moves"].as_array().unwrap() {
                seen.insert(format!("{} {}", one["group"], one["to"]), number(&one["bytes"]));
                last = Instant::now();
            }
            std::thread::sleep(LOOK);
        }
        ((last - begun + LOOK).as_secs_f64(), seen.values().sum())
    }

    /// Measures what `begin` sets off, onto so many nodes. Whether the aims are met.
    fn measure<T>(&self, name: &str, rate: &str, targets: u64, begin: impl FnOnce() -> T) -> bool {
        let before = self.under_load(rate, || std::thread::sleep(Duration::from_secs(60)));
        let (_begun, at) = (begin(), Instant::now());
        while self.moves()["moving"] == 0 {
            assert!(at.elapsed() < Duration::from_secs(120), "nothing moves");
            std::thread::sleep(LOOK);
        }
        let (waited, mut seconds, mut bytes) = (at.elapsed().as_secs(), 0.0, 0.0);
        let during = self.under_load(rate, || (seconds, bytes) = self.watch());
        let times = seconds * (targets * (self.mib_per_second << 20)) as f64 / bytes;
        let [calm, moving] = [&before, &during].map(|run| number(&run["overall"]["p999_us"]) / 1e3);
        println!(
            "{name}, {rate}: began after {waited} s; {:.1} GB in {seconds:.0} s, {times:.2} times what they need; \
             p99.9 {calm:.1} ms before, {:.2} times that meanwhile; in the median second {:.1} ms, and {:.2} times \
             that; {} errors",
            bytes / 1e9,
            moving / calm,
            usual_p999(&before),
            usual_p999(&during) / usual_p999(&before),
            during["errors"]
        );
        times <= 1.5 && moving <= 1.2 * calm && during["errors"] == 0
    }
}

#[test]
#[ignore = "a measurement"]
fn three_nodes_become_six_and_one_of_four_is_emptied() {
    let mut cluster = Cluster::start();
    let peak = cluster.under_load("", || std::thread::sleep(Duration::from_secs(15)));
    let rate = format!("--rate {:.0}", number(&peak["achieved_ops_s"]) / 2.0);
    let join =
        |place| order(&format!("admin join {} --cluster {}", cluster.at(place), cluster.at(0)));
    let grows = cluster.measure("three become six", &rate, 3, || [3, 4, 5].map(join));
    let drain = |at: &str| {
        OwnedChild(command(&format!("admin drain {at}")).stderr(Stdio::null()).spawn().unwrap())
    };
    for (place, mut drain) in [4, 5].map(|place| (place, drain(cluster.at(place)))) {
        assert!(drain.0.wait().unwrap().success());
        cluster.nodes[place].kill();
        std::thread::sleep(CALM);
        order(&format!("admin forget {} --cluster {}", cluster.at(place), cluster.at(0)));
    }
    let shrinks = cluster.measure("one of four is emptied", &rate, 1, || drain(cluster.at(3)));
    assert!(grows && shrinks);
}
