//! `gameday` with real nodes, namespaces and drives: a short game day, its control, and interrupts.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::{
    OwnedChild, bench, durable_dir, fails, forebay, said, signal, skip, succeeds, tool, wait_for,
};

/// A directory for a game day, if this machine can host one.
fn site() -> Option<tempfile::TempDir> {
    forebay()?;
    let probe = Command::new("unshare").args(["--net", "--mount", "ip", "-V"]).output();
    let has_devices = ["/dev/fuse", "/dev/loop-control"].iter().all(|it| Path::new(it).exists());
    if has_devices && probe.is_ok_and(|output| output.status.success()) {
        return Some(durable_dir());
    }
    skip("a game day needs root, /dev/fuse, loop devices and iproute2");
    None
}

fn report(dir: &Path) -> (Value, String) {
    let read = |name| std::fs::read_to_string(dir.join("r").join(name)).unwrap();
    (serde_json::from_str(&read("gameday.json")).unwrap(), read("gameday.html"))
}

fn file_count(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().count()
}

/// The processes that run in `dir`, as all of a game day's do. Mounts and loop devices end with them.
fn processes_in(dir: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter(|it| std::fs::read_link(it.path().join("cwd")).is_ok_and(|at| at == dir))
        .count()
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn no_fault_loses_an_acknowledged_write() {
    let Some(dir) = site() else { return };
    succeeds(&bench("gameday --rounds 1 --seed 1 --rate 300 --report r", dir.path()));
    let (json, page) = report(dir.path());
    assert_eq!((&json["passed"], &json["power_offs"]), (&true.into(), &3.into()), "{json}");
    assert!(json["acknowledged_writes"].as_u64().unwrap() > 100, "{json}");
    assert!(page.contains("The archive agrees") && page.contains("Transfers are atomic"), "{page}");
    assert!(page.contains("Game day passed: 6 faults") && page.contains("<svg"), "{page}");
    assert_eq!(file_count(dir.path()), 1, "only the report remains");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn without_flushes_a_power_off_fails_the_game_day() {
    let Some(dir) = site() else { return };
    let args = "gameday --skip-flushes --faults power-all --rounds 2 --nodes-per-zone 1 --seed 1";
    let output = bench(&format!("{args} --rate 300 --report r"), dir.path());
    assert!(fails(&output, 1).contains("logs are kept in"), "{}", said(&output));
    let (json, page) = report(dir.path());
    let mut checks = json["checks"].as_array().unwrap().iter();
    let table = checks.find(|check| check["name"] == "The table agrees with the ledger");
    assert!(table.unwrap()["detail"].as_str().unwrap().contains("was acknowledged"), "{json}");
    assert!(page.contains("Game day FAILED"), "{page}");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_signal_ends_a_game_day_with_its_verdict_and_a_kill_leaves_no_node() {
    for (name, code) in [("INT", Some(6)), ("KILL", None)] {
        let Some(dir) = site() else { return };
        let args =
            "gameday --faults cut-link --nodes-per-zone 1 --rate 100 --duration 1h --report r";
        let mut command = tool(args, dir.path());
        let mut day =
            OwnedChild(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(day.0.stderr.take().unwrap()).lines().map(Result::unwrap);
        let mut said = Vec::new();
        while !said.last().is_some_and(|line: &String| line.ends_with(" cut")) {
            said.push(lines.next().unwrap_or_else(|| panic!("ended before its fault: {said:?}")));
        }
        assert!(processes_in(dir.path()) > 3);
        signal(&day.0, name);
        let rest: Vec<_> = lines.collect();
        assert_eq!(day.0.wait().unwrap().code(), code, "{rest:?}: {}", report(dir.path()).0);
        if code.is_some() {
            assert_eq!(report(dir.path()).0["passed"], true);
            assert_eq!(file_count(dir.path()), 1, "only the report remains");
        }
        wait_for("the nodes to exit", || processes_in(dir.path()) == 0);
    }
}

#[test]
fn an_upgrade_needs_a_previous_binary() {
    let dir = tempfile::tempdir().unwrap();
    assert!(fails(&bench("gameday --faults upgrade", dir.path()), 2).contains("--previous"));
}
