//! Tests `compare` with a floor server and the `forebay` binary next to the tool. The test is
//! skipped if that binary was not built (`cargo test -p forebay-bench` alone).

use std::process::Stdio;

use crate::support::{
    bench, can_store, durable_dir, fails, forebay, signal, succeeds, tool, wait_for,
    wait_until_generating,
};

#[test]
fn a_short_comparison_gives_ratios_and_leaves_nothing_behind() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let text = succeeds(&bench(
        "compare --targets floor,forebay --workload puts --records 200 --value-bytes 50 \
         --connections 4 --duration 1 --warmup 0 --rounds 2 --report r",
        dir.path(),
    ));
    for words in ["Round 2 of 2", "floor --mode log", "by floor-log", "forebay dev --data DIR"] {
        assert!(text.contains(words), "{words} in\n{text}");
    }
    let json = std::fs::read(dir.path().join("r/compare.json")).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let summaries = json["contest"]["summaries"].as_array().unwrap();
    assert_eq!(summaries.len(), 2);
    for summary in summaries {
        assert!(summary["ops_s"]["median"].as_f64().unwrap() > 0.0, "{summary}");
        assert_eq!(summary["errors"], 0, "{summary}");
    }
    assert_eq!(json["contest"]["rounds"].as_array().unwrap().len(), 2);
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().path()).collect();
    assert_eq!(left, [dir.path().join("r")], "directories of the stores are gone");
}

#[test]
fn an_interrupted_comparison_ends_its_stores_and_removes_their_data() {
    if !can_store() {
        return;
    }
    let dir = durable_dir();
    let args = "compare --targets floor-echo --workload gets --records 100 --duration 60";
    let child = tool(args, dir.path()).stdout(Stdio::piped()).spawn().unwrap();
    let entries = || std::fs::read_dir(dir.path()).unwrap().count();
    // One for the store, one for the probe.
    wait_for("two directories", || entries() == 2);
    signal(&child, "INT");
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130));
    assert_eq!(entries(), 0);
}

#[test]
fn a_store_that_dies_in_the_middle_is_named_as_the_cause() {
    if !can_store() {
        return;
    }
    let dir = durable_dir();
    let args = "compare --targets floor-echo --workload gets --records 100 --duration 2 --rounds 1 \
                --connections 4";
    let mut compare = tool(args, dir.path());
    let child = compare.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let children = format!("/proc/{0}/task/{0}/children", child.id());
    wait_until_generating(child.id());
    let victim = std::fs::read_to_string(children).unwrap();
    forebay_launcher::signal_pid(victim.split(' ').next().unwrap().parse().unwrap(), "KILL");
    let said = fails(&child.wait_with_output().unwrap(), 3);
    assert!(said.contains("floor-echo died (killed by signal 9)"), "{said}");
}

#[test]
fn what_cannot_be_compared_says_why() {
    let dir = tempfile::tempdir().unwrap();
    for (args, words) in [
        ("compare --targets mysql --workload gets", "floor-log"),
        ("compare --spawn redis://h:1 --workload gets", "cannot start a URL"),
        ("compare --workload ledger", "does not support"),
        ("figures --only everything", "possible values"),
    ] {
        let said = fails(&bench(args, dir.path()), 2);
        assert!(said.contains(words), "{args}: {said}");
    }
    if can_store() {
        let args = "compare --targets floor,floor-log --workload puts --records 10";
        assert!(fails(&bench(args, durable_dir().path()), 2).contains("twice"));
    }
}
