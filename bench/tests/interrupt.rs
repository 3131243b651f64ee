//! Tests signals during a run: the first ends it early with a report, and the second exits
//! immediately.

use std::process::{Child, Stdio};
use std::time::Duration;

use crate::support::{
    floor, report, said, signal, tool, wait_until_generating, wait_until_measured,
};

fn begin(args: &str, dir: &std::path::Path) -> Child {
    tool(args, dir).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn an_interrupted_run_reports_the_part_that_ran_and_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let Some(floor) = floor() else { return };
    for (name, mode) in [("open", "--rate 1000"), ("closed", "--think-time 1")] {
        let args = format!(
            "run --target floor://{} --workload gets --records 100 --connections 2 --duration 40 --warmup 1 \
             {mode} --report {name}",
            floor.native()
        );
        let run = begin(&args, dir.path());
        wait_until_measured(&dir.path().join(name));
        signal(&run, if mode.starts_with("--rate") { "INT" } else { "TERM" });
        let output = run.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(6), "{}", said(&output));
        assert!(said(&output).contains("WARNING: interrupted"), "{}", said(&output));
        let json = report(&dir.path().join(name));
        assert_eq!(json["is_interrupted"], true);
        let seconds = json["duration_s"].as_f64().unwrap();
        assert!((1.0..40.0).contains(&seconds) && seconds.fract() == 0.0, "{seconds}");
        assert_eq!(json["planned_duration_s"], 40.0);
        let rows: Vec<_> = json["intervals"].as_array().unwrap().iter().collect();
        let whole: Vec<_> = rows.iter().filter(|row| row["draining"] == false).collect();
        assert_eq!(whole.len() as f64, seconds + 1.0, "whole seconds: {rows:?}");
        assert_eq!(json["phases"][1]["duration_s"].as_f64(), Some(seconds));
        if name == "open" {
            assert_eq!(json["overall"]["count"].as_f64(), Some(seconds * 1000.0));
            assert_eq!(json["offered_ops_s"].as_f64(), Some(1000.0));
        }
        let page = std::fs::read_to_string(dir.path().join(name).join("report.html")).unwrap();
        assert!(page.contains("interrupted: a signal ended this run after"), "{page}");
        assert!(dir.path().join(name).join("get.hgrm").is_file());
    }
}

#[test]
fn a_run_that_is_interrupted_in_its_warm_up_has_nothing_to_report() {
    let dir = tempfile::tempdir().unwrap();
    let Some(floor) = floor() else { return };
    let args = format!(
        "run --target floor://{} --workload gets --records 100 --connections 2 --duration 40 --warmup 30 \
         --think-time 1 --report r",
        floor.native()
    );
    let run = begin(&args, dir.path());
    wait_until_generating(run.id());
    signal(&run, "INT");
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(6), "{}", said(&output));
    assert!(said(&output).contains("before the measurement began"), "{}", said(&output));
    assert!(!dir.path().join("r/report.json").exists());
}

#[test]
fn the_second_signal_ends_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let Some(floor) = floor() else { return };
    let args = format!(
        "run --target floor://{} --workload gets --records 100 --connections 2 --duration 40 --warmup 0 \
         --think-time 1 --timeout 60000",
        floor.native()
    );
    let run = begin(&args, dir.path());
    wait_until_generating(run.id());
    // What is under way stays so: the run waits for it after the first signal.
    floor.signal("STOP");
    std::thread::sleep(Duration::from_millis(300));
    signal(&run, "INT");
    std::thread::sleep(Duration::from_millis(2_000));
    signal(&run, "INT");
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130), "{}", said(&output));
    assert!(said(&output).contains("interrupt again to exit"), "{}", said(&output));
}
