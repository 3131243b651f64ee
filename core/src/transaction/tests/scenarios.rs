//! The cases that the model checker explores, each exhaustively. `--nocapture` prints the numbers of states.
//!
//! `FOREBAY_MORE_FAULTS=1` allows one more fault in each history, which takes far longer.

use stateright::{Checker, HasDiscoveries, Model};

use super::cluster::Op::{Add, Check, Create, Delete};
use super::cluster::{OTHER, W, X, Z};
use super::model::Fault::{
    self, Expiry, NewLeader, Pause, Recovery, Split, SplitHomeTable, Timeout,
};
use super::model::Job::{self, Read, Write};
use super::model::{
    AT_MOST_ONCE, ATOMIC, COMMIT_TIMES, CONSISTENT_READS, SERIALIZABLE, Scenario, TRUE_ANSWERS,
};
use crate::planted::Bug;
use crate::testing::or_soak;

fn check(name: &str, mut scenario: Scenario) {
    scenario.faults_max += std::env::var("FOREBAY_MORE_FAULTS").map_or(0, |it| it.parse().unwrap());
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{name}: {} states, depth {}", checker.unique_state_count(), checker.max_depth());
    let mut found = checker.discoveries();
    let missing =
        Vec::from_iter(scenario.sometimes.iter().filter(|it| found.remove(*it).is_none()));
    if let Some((property, path)) = found.into_iter().next() {
        panic!("{name}: this history breaks \"{property}\": {:#?}", path.into_actions());
    }
    assert!(missing.is_empty(), "{name}: no history has {missing:?}");
}

fn breaks(scenario: Scenario, property: &'static str) -> bool {
    let checker = scenario.checker().finish_when(HasDiscoveries::AnyOf([property].into()));
    checker.spawn_bfs().join().discovery(property).is_some()
}

fn scenario(
    jobs: &'static [Job],
    (faults_max, faults): (u8, &'static [Fault]),
    sometimes: &'static [&'static str],
) -> Scenario {
    Scenario { jobs, faults, faults_max, sometimes, ..Scenario::default() }
}

/// Its home has [`X`].
const TRANSFER: Job = Write("a", &[(Add, X), (Add, Z)]);
const SINGLE: Job = Write("a", &[(Add, X)]);
const CREATION: Job = Write("a", &[(Create, X), (Create, Z)]);
const REPEATED: &[&str] = &["committed", "a later attempt committed"];

fn transfer() -> Scenario {
    scenario(&[TRANSFER], (3, &[Timeout, Pause, NewLeader, Recovery]), REPEATED)
}

fn plain_writes() -> Scenario {
    let faults = (2, &[Timeout, Pause, NewLeader, Recovery][..]);
    Scenario { plain_writes: &[(Z, 10), (X, 20)], ..scenario(&[TRANSFER], faults, REPEATED) }
}

fn write_skew() -> Scenario {
    let jobs = &[Write("a", &[(Create, X), (Check, Z)]), Write("b", &[(Create, Z), (Check, X)])];
    scenario(jobs, (2, &[Timeout, Pause, NewLeader, Recovery]), &["committed", "cancelled"])
}

fn retry() -> Scenario {
    let faults = (1, &[Timeout, Pause, NewLeader, Recovery, Split(X)][..]);
    scenario(&[CREATION, CREATION], faults, &["replayed", "in progress"])
}

fn retry_at_the_home() -> Scenario {
    scenario(&[SINGLE, SINGLE], (3, &[Timeout, Pause, NewLeader, Split(X)]), &["replayed"])
}

/// One token, and two homes.
fn reuse() -> Scenario {
    let jobs = &[SINGLE, Write("a", &[(Add, Z)])];
    let faults = (1, &[Timeout, Pause, NewLeader, Split(X), SplitHomeTable][..]);
    Scenario { claimants: 2, ..scenario(jobs, faults, &["mismatch", "a later attempt committed"]) }
}

fn split() -> Scenario {
    scenario(&[TRANSFER], (3, &[Timeout, Pause, Recovery, Split(X)]), REPEATED)
}

fn expiry() -> Scenario {
    let faults = (3, &[Timeout, Pause, Recovery, Expiry][..]);
    scenario(&[TRANSFER], faults, &["swept", "unknown, but committed"])
}

/// X is never 0 while Z is 1, but both rounds of a read can find them so.
fn repeating_values() -> Scenario {
    let plain_writes = &[(X, 1), (Z, 1), (Z, 0), (X, 0), (X, 1), (Z, 1)];
    let jobs = &[Read(&[X, Z])];
    Scenario {
        plain_writes,
        ..scenario(jobs, (1, &[NewLeader, Split(X)]), &["read written items"])
    }
}

#[test]
fn a_transaction_is_whole_or_absent_through_any_three_faults() {
    check("transfer", transfer());
}

#[test]
fn a_transaction_within_one_partition_is_whole_or_absent() {
    let jobs = &[Write("a", &[(Add, W), (Add, X)])];
    let faults = (3, &[Timeout, Pause, NewLeader, Recovery, Split(X)][..]);
    check("one partition", scenario(jobs, faults, REPEATED));
}

#[test]
fn a_transaction_over_two_tables_is_whole_or_absent() {
    let jobs = &[Write("a", &[(Add, X), (Add, OTHER)])];
    let faults = (2, &[Timeout, Pause, NewLeader, Recovery, SplitHomeTable][..]);
    check("two tables", scenario(jobs, faults, REPEATED));
}

#[test]
fn plain_writes_come_before_or_after_a_transaction() {
    check("plain writes", plain_writes());
}

#[test]
fn transactions_on_the_same_items_are_serializable() {
    check("write skew", write_skew());
    let jobs = &[TRANSFER, Write("b", &[(Add, Z), (Delete, X)])];
    check(
        "opposite orders",
        scenario(jobs, (or_soak(1, 2), &[Pause, Recovery]), &["two committed"]),
    );
}

#[test]
fn a_token_commits_at_most_once() {
    check("retry", retry());
    let faults = &[Pause, NewLeader, Recovery];
    check("retry, more faults", Scenario { faults, faults_max: or_soak(1, 2), ..retry() });
    check("retry at the home", retry_at_the_home());
    let jobs = &[SINGLE, TRANSFER];
    check(
        "other actions",
        scenario(jobs, (or_soak(1, 2), &[Timeout, Pause, Split(X)]), &["mismatch"]),
    );
}

#[test]
fn a_token_commits_at_one_home_only() {
    check("two homes", reuse());
}

#[test]
fn a_retry_commits_once_whether_or_not_its_coordinator_claims() {
    for claimants in [1, 2] {
        let faults = (2, &[Timeout, NewLeader, SplitHomeTable][..]);
        check(
            "claims",
            Scenario { claimants, ..scenario(&[SINGLE, SINGLE], faults, &["replayed"]) },
        );
    }
}

#[test]
fn an_equal_request_commits_once_whichever_principal_sends_it() {
    let transfers = scenario(&[TRANSFER, TRANSFER], (0, &[]), &["replayed", "in progress"]);
    let singles = scenario(&[SINGLE, SINGLE], (1, &[Timeout, NewLeader, Pause]), &["replayed"]);
    for (claimants, principals) in [(2, &["ada", "bob"][..]), (2, &["ada"]), (1, &["ada"])] {
        check("principals' transfers", Scenario { claimants, principals, ..transfers });
        check("principals", Scenario { claimants, principals, ..singles });
    }
}

#[test]
fn different_requests_with_one_token_exclude_each_other_only_for_one_principal() {
    let jobs = &[SINGLE, Write("a", &[(Add, X), (Add, W)])];
    let faults = (1, or_soak(&[SplitHomeTable][..], &[Timeout, NewLeader, SplitHomeTable][..]));
    for (principals, sometimes) in
        [(&["ada", "ada"], &["mismatch"]), (&["ada", "bob"], &["two committed"])]
    {
        let scenario = Scenario { claimants: 2, principals, ..scenario(jobs, faults, sometimes) };
        check("one home", scenario);
    }
}

#[test]
fn a_decision_survives_a_split_of_its_home() {
    check("split", split());
}

#[test]
fn a_receipt_outlives_the_locks_of_its_transaction() {
    check("expiry", expiry());
}

#[test]
fn a_read_sees_one_state_although_values_repeat() {
    check("repeating values", repeating_values());
    let jobs = &[Read(&[X, Z]), Read(&[X, Z])];
    let plain_writes = &[(X, 1), (Z, 1)];
    check("two readers", Scenario { jobs, plain_writes, ..repeating_values() });
}

#[test]
fn a_read_sees_all_of_a_transaction_or_nothing() {
    let jobs = &[TRANSFER, Read(&[X, Z])];
    check("read", scenario(jobs, (1, &[Pause, NewLeader]), &["read written items"]));
    let jobs = &[Write("a", &[(Add, W), (Add, X)]), Read(&[W, X])];
    let faults = (2, &[Pause, NewLeader, Split(X)][..]);
    check("read of one partition", scenario(jobs, faults, &["read written items"]));
}

#[test]
fn a_repeated_prepare_would_write_twice() {
    let faults = &[Fault::RepeatedPrepare, Recovery];
    assert!(breaks(Scenario { faults, ..plain_writes() }, ATOMIC));
}

fn by_model(bug: Bug, scenario: Scenario, property: &'static str) -> bool {
    breaks(Scenario { bug: Some(bug), ..scenario }, property)
}

crate::catches! {
    Bug::PrepareUnchosen => by_model(transfer(), ATOMIC),
    Bug::CheckWithoutLock => by_model(write_skew(), SERIALIZABLE),
    Bug::ForgetLocks => by_model(transfer(), ATOMIC),
    Bug::WriteThroughLock => by_model(plain_writes(), ATOMIC),
    Bug::ReleaseAfterSilence => by_model(transfer(), ATOMIC),
    Bug::IgnoreAbortFloor => by_model(transfer(), ATOMIC),
    Bug::ReleaseAnyLock => by_model(transfer(), ATOMIC),
    Bug::CancelWithoutReceipt => by_model(retry(), TRUE_ANSWERS),
    Bug::IgnoreAncestors => by_model(retry_at_the_home(), AT_MOST_ONCE),
    Bug::ReplaceLiveClaim => by_model(reuse(), AT_MOST_ONCE),
    Bug::AnswerBeforeCommits => by_model(transfer(), TRUE_ANSWERS),
    Bug::ExpireUnfinished => by_model(expiry(), ATOMIC),
    Bug::SplitWithLocks => by_model(split(), ATOMIC),
    Bug::SkipValidation => by_model(repeating_values(), CONSISTENT_READS),
    Bug::CommitTimeOfHome => by_model(transfer(), COMMIT_TIMES),
}
