//! Nodes whose system clocks step, with probes that take no time.

use super::*;

const TRUE_MILLIS: i64 = 1_700_000_000_000;
const DAY: i64 = 86_400_000;
const RIGHT: (i64, i64) = (0, 0);

struct Nodes {
    /// None while a node is down.
    clocks: Vec<Option<WallClock>>,
    now: Nanos,
    /// Of the nodes that start, in the boot "this".
    last_run: Option<LastRun>,
}

impl Nodes {
    fn new(count: usize) -> Nodes {
        Nodes { clocks: vec![None; count], now: Nanos(0), last_run: None }
    }

    /// Runs the first nodes with these errors. Returns the errors of their times for expiry and for timestamps.
    fn run(&mut self, errors: &[i64], seconds: u64) -> Vec<(i64, i64)> {
        let count = self.clocks.len();
        self.clocks[errors.len()..].fill(None);
        let mut up = Vec::new();
        for (clock, error) in self.clocks.iter_mut().zip(errors) {
            let zero_millis = (TRUE_MILLIS + error) as u64;
            let clock = clock.get_or_insert_with(|| {
                let mut clock = WallClock::new(zero_millis);
                self.last_run.iter().for_each(|it| clock.recall(it, "this", self.now));
                clock
            });
            clock.set_system(zero_millis);
            clock.update(count, self.now);
            up.push(clock);
        }
        for _ in 0..seconds {
            self.now = self.now + PROBE_NANOS;
            for from in 0..up.len() {
                for to in (0..up.len()).filter(|to| *to != from) {
                    let reading = up[to].receive(from, ClockStep::probe(self.now), self.now);
                    assert_eq!(up[from].receive(to, reading.unwrap(), self.now), None);
                }
                up[from].update(count, self.now);
            }
        }
        let stamps = up.iter().map(|it| (it, it.stamp_zero_millis() as i64 - TRUE_MILLIS));
        stamps.map(|(it, stamp)| (stamp - it.jump_millis().abs(), stamp)).collect()
    }
}

#[test]
fn a_wrong_clock_is_outvoted_from_its_first_moment_on() {
    for error in [1_500, -1_500, 2 * DAY, -2 * DAY] {
        let mut nodes = Nodes::new(3);
        assert_eq!(nodes.run(&[0, 0, 900], 2), [RIGHT, RIGHT, (900, 900)]);
        for seconds in [0, 5_000] {
            assert_eq!(nodes.run(&[0, 0, error], seconds), [RIGHT; 3]);
        }
        let reported = nodes.clocks.iter().flatten().map(WallClock::error_millis);
        assert_eq!(Vec::from_iter(reported), [0, 0, error]);
        assert_eq!(Nodes::new(3).run(&[error, 0, 0], 1), [RIGHT; 3]);
    }
}

#[test]
fn without_a_majority_the_time_goes_on_also_for_a_node_that_restarts() {
    for error in [DAY, -DAY] {
        let mut nodes = Nodes::new(3);
        nodes.run(&[0; 3], 2);
        assert_eq!(nodes.run(&[0, error], 5_000), [RIGHT; 2]);
        assert_eq!(nodes.run(&[error], 5_000), [RIGHT]);
        assert_eq!(nodes.run(&[0, error], 1), [RIGHT; 2]);
    }
}

#[test]
fn two_nodes_that_start_and_disagree_take_the_earlier_clock_until_a_third_decides() {
    let mut nodes = Nodes::new(3);
    assert_eq!(nodes.run(&[0, -DAY], 9), [(-DAY, -DAY); 2]);
    assert_eq!(nodes.run(&[0, -DAY, 0], 1), [RIGHT; 3]);
}

#[test]
fn a_jump_forward_of_all_clocks_expires_nothing_early_until_an_operator_accepts_it() {
    for count in [1, 3] {
        let mut nodes = Nodes::new(count);
        for (error, seconds, expected) in
            [(0, 2, RIGHT), (DAY, 3_000, (0, DAY)), (0, 1, RIGHT), (DAY, 9_000, (0, DAY))]
        {
            assert_eq!(nodes.run(&vec![error; count], seconds), vec![expected; count]);
        }
        assert!(!nodes.clocks.iter().flatten().any(WallClock::awaits_synchronized));
        // The third node misses the command, and follows the others.
        nodes.clocks.iter_mut().flatten().take(2).for_each(WallClock::accept);
        assert_eq!(nodes.run(&vec![DAY; count], 1), vec![(DAY, DAY); count]);
    }
}

#[test]
fn a_jump_backward_of_all_clocks_is_accepted_after_an_hour() {
    for count in [1, 3] {
        let mut nodes = Nodes::new(count);
        for (error, seconds, expected) in
            [(0, 2, RIGHT), (-DAY, 3_590, (-DAY, 0)), (-DAY, 20, (-DAY, -DAY))]
        {
            assert_eq!(nodes.run(&vec![error; count], seconds), vec![expected; count]);
        }
    }
}

fn last_run(boot: &str, error: i64) -> Option<LastRun> {
    Some(LastRun {
        boot: boot.to_owned(),
        zero_millis: (TRUE_MILLIS + error) as u64,
        uptime_millis: 0,
    })
}

#[test]
fn a_jump_across_a_restart_of_all_nodes_expires_nothing_early() {
    for (boot, jump, expiry) in
        [("this", 9_000, 0), ("this", -DAY, -DAY), ("other", 9_000, 0), ("other", DAY, 0)]
    {
        for count in [1, 3] {
            let mut nodes = Nodes { last_run: last_run(boot, 0), ..Nodes::new(count) };
            assert_eq!(nodes.run(&vec![jump; count], 5_000), vec![(expiry, jump); count]);
            for clock in nodes.clocks.iter().flatten() {
                assert_eq!(clock.awaits_synchronized(), boot == "other");
                assert_eq!(clock.steady_zero_millis(), (TRUE_MILLIS + expiry) as u64);
            }
        }
    }
    let json = r#"{"boot":"this","zero_millis":1700000000000,"uptime_millis":0}"#;
    assert_eq!(serde_json::from_str(json).ok(), last_run("this", 0));
}

#[test]
fn after_a_reboot_of_all_nodes_the_first_synchronized_clock_settles_the_time() {
    let mut nodes = Nodes { last_run: last_run("other", -DAY), ..Nodes::new(3) };
    nodes.run(&[0; 2], 5);
    // Each node's time runs on from its own start.
    assert_eq!(nodes.run(&[0, 0, 5 * DAY], 5), [(-DAY, 0), (-DAY, 0), (-DAY - 5_000, 0)]);
    let awaiting = nodes.clocks.iter().flatten().map(WallClock::awaits_synchronized);
    assert_eq!(Vec::from_iter(awaiting), [true, true, false], "an outvoted clock has no say");
    nodes.clocks[1].as_mut().unwrap().accept();
    assert_eq!(nodes.run(&[0, 0, 5 * DAY], 1), [RIGHT; 3]);
}

#[test]
fn a_node_that_restarts_alone_takes_the_steady_time_of_its_peers() {
    for jump in [0, DAY] {
        let mut nodes = Nodes::new(3);
        nodes.run(&[0; 3], 5_000);
        nodes.run(&[jump; 2], 5);
        nodes.last_run = last_run("other", -9 * DAY);
        assert_eq!(nodes.run(&[jump; 3], 5), [(0, jump); 3]);
        assert!(!nodes.clocks.iter().flatten().any(WallClock::awaits_synchronized));
    }
}

#[test]
fn a_node_that_joins_a_cluster_gives_up_its_own_time() {
    let mut nodes = Nodes::new(1);
    nodes.run(&[DAY], 2);
    nodes.clocks.resize(3, None);
    assert_eq!(nodes.run(&[DAY, 0, 0], 1), [RIGHT; 3]);
}

#[test]
fn a_late_reading_is_ignored_and_an_absurd_one_overflows_nothing() {
    let (mut clock, now) = (WallClock::new(1), Nanos(5 * PROBE_NANOS));
    let reading = |sent_at| ClockStep { sent_at, system_millis: u64::MAX, steady_millis: u64::MAX };
    for sent_at in [0, u64::MAX] {
        clock.receive(1, reading(sent_at), now);
    }
    assert!(!clock.has_compared(now + PROBE_NANOS));
    clock.receive(1, reading(now.0), now);
    clock.update(2, now);
    assert!(clock.has_compared(now + PROBE_NANOS) && clock.stamp_zero_millis() < u64::MAX / 2_000);
}

crate::catches! {
    AcceptJump => a_jump_forward_of_all_clocks_expires_nothing_early_until_an_operator_accepts_it,
}
