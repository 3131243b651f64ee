//! `failover` with three real nodes.

use crate::support::{bench, durable_dir, fails, forebay, skip, succeeds};

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_leader_killed_stopped_and_moved_loses_nothing_and_leaves_nothing_behind() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let text = succeeds(&bench("failover --trials 1 --rate 500 --keys 600 --report r", dir.path()));
    for words in ["| kill ", "| stop ", "| hand-over ", "< 800", "0 lost", "forebay admin init"] {
        assert!(text.contains(words), "{words} in\n{text}");
    }
    let json = std::fs::read(dir.path().join("r/failover.json")).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let trials = json["trials"].as_array().unwrap();
    assert_eq!(trials.len(), 3);
    for trial in trials {
        assert_eq!(trial["recovered"], true, "{trial}");
        assert!(trial["acknowledged"].as_u64().unwrap() > 0, "{trial}");
        assert!(trial["gap_ms"].as_f64().unwrap() > 0.0, "{trial}");
    }
    assert_eq!(json["verdict"]["lost"], 0, "{json}");
    assert!(json["verdict"]["keys"].as_u64().unwrap() > 0, "{json}");
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().path()).collect();
    assert_eq!(left, [dir.path().join("r")], "directories of the nodes are gone");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn a_leader_dies_under_the_heaviest_load_and_the_load_has_a_price() {
    let Some(forebay) = forebay() else { return };
    let dir = durable_dir();
    // Of a seed whose moment comes early: a short load is soon over.
    let args = "failover --value-bytes 1000 --trials 1 --seed 937688333 --report r --how";
    let text = succeeds(&bench(&format!("{args} kill --load 50k"), dir.path()));
    assert!(text.contains("| kill ") && text.contains("0 lost, 0 wrong, 0 not served"), "{text}");
    // The load ends some seconds after the death: on a slow machine before all records are there.
    let json = std::fs::read(dir.path().join("r/failover.json")).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    let (trial, number) = (&json["trials"][0], |of: &serde_json::Value| of.as_f64().unwrap());
    let acknowledged = number(&trial["acknowledged"]);
    assert_eq!(trial["recovered"], true, "{json}");
    assert!(acknowledged > number(&trial["after_percent"]) * 500.0, "{json}");
    assert!(number(&json["verdict"]["keys"]) >= acknowledged, "{json}");
    let against = format!("{args} nothing --load 10k --against {}", forebay.display());
    let text = succeeds(&bench(&against, dir.path()));
    for words in ["| nothing, the other binary ", "| this binary ", "bytes written"] {
        assert!(text.contains(words), "{words} in\n{text}");
    }
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().path()).collect();
    assert_eq!(left, [dir.path().join("r")], "directories of the nodes are gone");
}

#[test]
#[cfg_attr(quick, ignore = "slow")]
fn nodes_start_anew_and_disks_are_full_and_hang() {
    if forebay().is_none() {
        return;
    }
    let dir = durable_dir();
    let args = "failover --trials 1 --hold 3 --rate 300 --keys 600 --how";
    let text = succeeds(&bench(&format!("{args} restart"), dir.path()));
    assert!(text.contains("| restart ") && text.contains("0 lost"), "{text}");
    let output = bench(&format!("{args} full,freeze"), dir.path());
    if output.status.code() == Some(4) {
        return skip(fails(&output, 4));
    }
    let text = succeeds(&output);
    assert!(text.contains("| full ") && text.contains("| freeze "), "{text}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "directories and disks are gone");
}

#[test]
fn what_cannot_be_tried_says_why() {
    let dir = tempfile::tempdir().unwrap();
    let load = fails(&bench("failover --load 1k --how gray", dir.path()), 2);
    assert!(load.contains("--how nothing"), "{load}");
    assert!(fails(&bench("failover --how pull-the-plug", dir.path()), 2).contains("hand-over"));
    assert!(fails(&bench("failover --trials 0", dir.path()), 2).contains("--trials"));
}
