//! Runs the router, MemDS and steady-state measurements for a second or two, with real processes. The
//! tests are skipped if `forebay` was not built (`cargo test -p forebay-bench` alone).

use std::path::Path;

use crate::support::{bench, durable_dir, forebay, skip, succeeds};

const SHORT: &str = "--duration 1 --warmup 0 --rounds 1 --records 1000 --connections 4 --depths 1";

/// The cells of the row that begins with `name`.
#[track_caller]
fn row<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let row = text.lines().find(|line| line.starts_with(&format!("| {name} ")));
    let row = row.unwrap_or_else(|| panic!("no {name} in\n{text}"));
    row.trim_matches('|').split('|').map(str::trim).collect()
}

#[track_caller]
fn nothing_stays(dir: &Path) {
    let left: Vec<_> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert!(left.iter().all(|name| name == "r"), "{left:?}");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn memds_servers_are_asked_the_same_whatever_routers_keep_and_the_control_asks_less() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let words = format!("figures --only constant-work --partitions 8 {SHORT} --report r");
    let text = succeeds(&bench(&words, dir.path()));
    for name in ["kept", "emptied each ms", "none", "control: lookup on a miss"] {
        let cells = row(&text, name);
        let questions = cells[1].split(" / ").map(|one| one.parse::<f64>().unwrap());
        // Beside Gets, routers ask now and then whether the servers know everything.
        let is_one = |questions: f64| (0.99..1.05).contains(&questions);
        match name.starts_with("control") {
            true => assert!(questions.clone().all(|one| one < 0.5), "{text}"),
            false => assert!(questions.clone().all(is_one), "{text}"),
        }
        assert_eq!(cells[7], "0", "{text}");
    }
    let chart = std::fs::read_to_string(dir.path().join("r/constant-work.svg")).unwrap();
    assert!(chart.contains("control: a lookup on a miss only"), "{chart}");
    nothing_stays(dir.path());
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_hop_is_measured_and_without_memds_servers_known_keys_are_served() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let text = succeeds(&bench(&format!("figures --only hop,memds-loss {SHORT}"), dir.path()));
    let polled = ["Get, polled", "Put, polled"];
    let has_cores = std::thread::available_parallelism().is_ok_and(|cores| cores.get() > 1);
    for name in ["Get", "Put"].into_iter().chain(polled.into_iter().filter(|_| has_cores)) {
        let cells = row(&text, name);
        assert!(cells[1].parse::<f64>().unwrap() > 0.0 && cells[2] != "0.0", "{text}");
    }
    assert!(row(&text, "depth 1")[3].parse::<f64>().unwrap() > 0.0, "{text}");
    let loss = row(&text, "1");
    assert_eq!((loss[2], loss[7]), ("0", "0"), "{text}");
    assert!(text.contains("no MemDS server can be reached"), "{text}");
    nothing_stays(dir.path());
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn sizing_counts_each_roles_work_and_the_cores_are_drawn() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let words = format!("figures --only cores,sizing --shards 2 {SHORT} --report r");
    let text = succeeds(&bench(&words, dir.path()));
    // All but the GAC server's share, which may round to nothing.
    let cells = row(&text, "PutItem, 3 × 2");
    assert!([&cells[1..5], &cells[6..]].concat().iter().all(|cell| *cell != "0.0"), "{text}");
    assert_eq!(row(&text, "first ceiling").len(), 4);
    let chart = std::fs::read_to_string(dir.path().join("r/cores.svg")).unwrap();
    assert!(chart.contains("puts, if linear"), "{chart}");
    nothing_stays(dir.path());
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn forebay_and_postgres_serve_the_production_workload() {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs = versions.map(|it| it.path().join("bin")).find(|it| it.join("postgres").exists());
    if forebay().is_none() {
        return;
    }
    let peer = programs.map(|it| format!("--postgres {}", it.display())).unwrap_or_default();
    // PostgreSQL's user may be unable to enter the build directory.
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let words = format!("figures --only production --memory-mib 64 --times-cache 0.01 {SHORT}");
    let text = succeeds(&bench(&format!("{words} {peer}"), dir.path()));
    let (peaks, curve) = text.split_once("| open loop").unwrap();
    let assert_served = |store: &str, cpu_column: usize| {
        // The latencies show it, because a starved machine's rate can round to 0.
        let names = ["GetItem", "PutItem", "half each"].map(|it| format!("{it}, {store}"));
        for cells in names.iter().map(|name| row(peaks, name)) {
            assert!(cells[2] != "0.0" && cells[cpu_column] != "0.0", "{text}");
        }
        let cells = row(curve, store);
        assert_eq!(cells[1], row(curve, "forebay")[1], "the offered rates differ: {text}");
        assert!(cells[3..7].iter().any(|latency| *latency != "0.0"), "{text}");
    };
    assert_served("forebay", 4);
    if peer.is_empty() {
        skip("Debian's package postgresql is not installed");
    } else {
        assert_served("postgres", 3);
        assert!(!row(peaks, "PutItem, postgres")[6].starts_with('0'), "{text}");
        assert!(text.contains("Not a comparison beyond memory"), "{text}");
    }
    nothing_stays(dir.path());
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn short_steady_state_runs_report_bytes_and_space_and_are_marked_as_not_steady() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    // The trees are empty until the first checkpoint, which these 5 MB start.
    let table = "--memory-mib 32 --times-cache 0.15";
    let words =
        format!("figures --only put-cost,sparse-puts {table} --steady-limit 2 {SHORT} --report r");
    let text = succeeds(&bench(&words, dir.path()));
    for file in ["r/put-cost.json", "r/sparse-puts.json"] {
        let json = std::fs::read(dir.path().join(file)).unwrap();
        let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
        let last = json["runs"][0]["windows"].as_array().unwrap().last().unwrap();
        for name in ["written_bytes", "trees_space", "files_space"] {
            assert!(last[name].as_f64().unwrap() > 0.0, "{name} of {file}: {last}\n{text}");
        }
    }
    let json = std::fs::read(dir.path().join("r/put-cost.json")).unwrap();
    let gets =
        serde_json::from_slice::<serde_json::Value>(&json).unwrap()["runs"][0]["gets"].take();
    assert!(gets["count"].as_f64().unwrap() > 0.0 && gets["reads"].is_number(), "{gets}");
    assert!(text.contains("items=orders") && text.matches("reads/Get").count() == 1, "{text}");
    assert_eq!(text.matches("**Not a steady state:**").count(), 2, "{text}");
    assert_eq!(row(&text, "sparse puts")[1], "forebay (not steady)", "{text}");
    nothing_stays(dir.path());
}
