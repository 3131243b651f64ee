//! Tests of gap tracking and the report.

use super::report::{FailoverResults, Trial};
use super::*;
use crate::runner::gap::Gaps;
use crate::runner::load::Writes;

#[test]
fn a_gap_is_the_longest_time_between_neighbours_the_ends_included() {
    let gaps = Gaps::of(&[30, 10, 20, 95]);
    assert_eq!(gaps.longest(10, 100), 65);
    assert_eq!(gaps.longest(0, 30), 10);
    assert_eq!(gaps.longest(31, 90), 59, "no success at all");
    assert_eq!(gaps.longest(95, 300), 205, "no success until the end");
    assert_eq!(Gaps::of(&[]).longest(5, 5), 0);
    assert_eq!([9, 10, 94, 99].map(|at| gaps.last_before(at)), [0, 10, 30, 95]);
}

#[test]
fn the_page_shows_every_kind_with_its_aim_and_what_missed_it() {
    let trial = |how, gap_ms| Trial {
        how,
        other: false,
        node: 1,
        after_percent: None,
        broken: (how == How::Gray).then_some("leader to follower"),
        elections: (how == How::Gray).then_some(if gap_ms > 100.0 { 1 } else { 0 }),
        stayed: false,
        recovered: true,
        calm_ms: 3.0,
        gap_ms,
        return_gap_ms: how.has_return().then_some(2.0),
        caught_up_ms: 1.0,
        writes: Writes { asked: 10, acknowledged: 9, unknown: 1, ..Writes::default() },
    };
    let results = FailoverResults {
        host: Host::default(),
        commands: vec!["forebay node".to_owned()],
        load: "2,000 Puts a second".to_owned(),
        rate: 2000,
        keys: 4,
        value_bytes: 100,
        trials: vec![
            trial(How::Kill, 500.0),
            trial(How::Kill, 900.0),
            trial(How::HandOver, 4.0),
            trial(How::Gray, 9.0),
            trial(How::Gray, 400.0),
            Trial {
                writes: Writes { refused: 1, ..Writes::default() },
                ..trial(How::Restart, 500.0)
            },
            Trial { stayed: true, ..trial(How::Freeze, 5.0) },
            Trial { other: true, after_percent: Some(42.0), ..trial(How::Kill, 1000.0) },
        ],
        prices: Vec::new(),
        verdict: Verdict::default(),
    };
    let page = results.markdown();
    for words in ["| kill ", "700.0", "900.0", "< 800", "1 of 2", "| hand-over ", "< 20", "1 of 1"]
    {
        assert!(page.contains(words), "{words} in\n{page}");
    }
    assert!(!page.contains("| stop"), "{page}");
    assert!(results.trials[1].line().contains("over the target"));
    assert!(results.trials[3].line().contains("leader to follower, 0 elections: gap 9.0 ms,"));
    assert!(results.trials[4].line().contains("over the target"), "somebody was elected");
    let gray = page.lines().find(|line| line.contains("| gray ")).expect("it has a row");
    assert!(gray.contains("1 of 2") && gray.trim_end().ends_with("1 |"), "{gray}");
    for (name, words) in [("| restart ", "0 of 1"), ("| freeze ", "0 of 1")] {
        let row = page.lines().find(|line| line.contains(name)).expect("it has a row");
        assert!(row.contains(words), "an error that a client saw, a lead that stayed: {row}");
    }
    let line = results.trials[7].line();
    assert!(line.contains("the other binary, kill of node 1 after 42 % of the load"), "{line}");
    assert!(page.contains("relative to the other binary: kill 0.50 (0.50–0.50)"), "{page}");
}
