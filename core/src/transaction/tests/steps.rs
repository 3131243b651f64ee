//! Single histories: limits, wrong guesses of partitions, clocks that are far off, and bad requests and replies.

use super::cluster::Op::{Add, Check, Create};
use super::cluster::*;
use crate::item::Value;
use crate::message::ErrorCode;
use crate::message::transact::{
    Action, Address, Attempt, Cost, Decide, Failure, Get, Identity, Reason, Step, TransactReply,
    TransactRequest, Verb,
};
use crate::transaction::{
    ACTIONS_MAX, Coordinator, Located, Next, OVERDUE_MICROS, Outcome, RECEIPT_MICROS, ReadOutcome,
    Reader, Request, Response,
};

const HOUR_MICROS: u64 = 3_600_000_000;

fn adds(keys: impl IntoIterator<Item = usize>) -> Vec<Located<Action>> {
    keys.into_iter().map(|key| action(&(Add, key))).collect()
}

/// Puts of 390,000 bytes each.
fn large_puts(keys: impl IntoIterator<Item = usize>) -> Vec<Located<Action>> {
    let put = |key| {
        let mut put = action(&(Add, key));
        let item = key_item(key).with("count", 1).with("bulk", Value::from(vec![0u8; 390_000]));
        (put.operation.verb, put.operation.item) = (Verb::Put, item.to_bytes().unwrap());
        put
    };
    keys.into_iter().map(put).collect()
}

fn read(cluster: &mut Cluster, gets: Vec<Located<Get>>) -> ReadOutcome {
    let (mut reader, next) = Reader::new(gets).unwrap();
    cluster.drive(next, |responses| reader.advance(responses))
}

fn round<T: std::fmt::Debug>(next: Next<T>) -> Vec<TransactRequest> {
    let Next::Round { requests, .. } = next else { panic!("{next:?}") };
    requests
}

fn is_first_commit(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Committed { is_replay: false, .. })
}

fn identity(home: Address) -> Identity {
    Identity { attempt: Attempt { start_micros: START_MICROS, id: 77 }, token: 5, home }
}

fn prepare(identity: Identity, actions: &[(u8, usize)]) -> TransactRequest {
    let actions = actions.iter().map(|&(at, key)| (at, action(&(Add, key)).operation));
    address(Z).request(Step::Prepare(identity, actions.collect()))
}

#[test]
fn wrong_guesses_of_partitions_cost_only_rounds() {
    let keys = [X, Z, W, Z + 1, Z + 2];
    let guesses: [fn(usize) -> u64; 4] =
        [|_| 0, |at| at as u64, |at| at as u64 % 2, |at| u64::from(at > 0)];
    for guess in guesses {
        let (mut cluster, mut actions) = (Cluster::new(), adds(keys));
        let mut gets = Vec::from(keys.map(get));
        for at in 0..keys.len() {
            (actions[at].partition, gets[at].partition) = (guess(at), guess(at));
        }
        let Outcome::Committed { costs, .. } = cluster.transact(request(actions, "a", 0)) else {
            panic!("it has not committed");
        };
        let mut paid = Vec::from_iter(costs.iter().map(|cost| (cost.position, cost.halves)));
        paid.sort_unstable();
        assert_eq!(paid, [0, 1, 2, 3, 4].map(|position| (position, 4)));
        assert!(!cluster.has_attempts());
        let ReadOutcome::Items(items) = read(&mut cluster, gets) else { panic!("no items") };
        let items = Vec::from_iter(items.into_iter().map(|(_, item)| item));
        assert_eq!(items, keys.map(|key| item(key, 1)));
    }
}

#[test]
fn a_commit_that_pauses_after_every_entry_writes_each_item_once() {
    let (mut cluster, identity) = (Cluster::new(), identity(address(X)));
    let step = Step::Commit { attempt: identity.attempt, commit_micros: START_MICROS + 9 };
    let commit = Sent::new(address(Z).request(step));
    cluster.call(prepare(identity, &[(0, Z), (1, Z + 1)])).unwrap();
    let replies = [(); 4].map(|()| cluster.0[1].change(|it| it.serve(&commit, 1).0));
    assert_eq!(replies, [None, None, None, Some(TransactReply::Done)]);
    assert_eq!([Z, Z + 1].map(|key| cluster.count(key)), [1, 1]);
}

#[test]
fn a_commit_without_a_lock_leaves_the_clock_alone() {
    let (mut cluster, attempt) = (Cluster::new(), identity(address(X)).attempt);
    let step = Step::Commit { attempt, commit_micros: START_MICROS + HOUR_MICROS };
    assert_eq!(cluster.call(address(Z).request(step)), Ok(TransactReply::Done));
    let reply = cluster.call(prepare(identity(address(X)), &[(0, Z)]));
    let Ok(TransactReply::Prepared { time_micros, .. }) = reply else { panic!("{reply:?}") };
    assert!(time_micros < START_MICROS + HOUR_MICROS);
}

#[test]
fn reasons_have_the_positions_of_their_actions() {
    let mut cluster = Cluster::new();
    assert!(is_first_commit(&cluster.transact(request(adds([X, Z]), "a", 0))));
    cluster.call(prepare(identity(address(X)), &[(0, Z + 1)])).unwrap();
    let mut actions = [(Add, W), (Create, Z), (Check, X), (Add, Z + 1)].map(|it| action(&it));
    actions[1].operation.return_old_on_failure = true;
    let failed = |item| Some(Reason::ConditionFailed(item));
    let reasons = vec![None, failed(item(Z, 1)), failed(None), Some(Reason::Conflict)];
    assert_eq!(cluster.transact(request(actions.into(), "b", 1)), Outcome::Cancelled(reasons));
    assert_eq!([W, X, Z].map(|key| cluster.count(key)), [0, 1, 1]);
    let reasons = vec![None, Some(Reason::Conflict)];
    assert_eq!(read(&mut cluster, vec![get(X), get(Z + 1)]), ReadOutcome::Cancelled(reasons));
}

#[test]
fn a_transaction_has_1_to_100_different_items() {
    let mut cluster = Cluster::new();
    assert!(is_first_commit(&cluster.transact(request(adds(0..ACTIONS_MAX), "a", 0))));
    assert!((0..ACTIONS_MAX).all(|key| cluster.count(key) == 1));
    for keys in [Vec::new(), Vec::from_iter(0..=ACTIONS_MAX), vec![X, Z, X]] {
        let write = Coordinator::new(request(adds(keys.clone()), "b", 1));
        assert!(write.unwrap_err().is(ErrorCode::InvalidRequest));
        let read = Reader::new(keys.into_iter().map(get).collect());
        assert!(read.unwrap_err().is(ErrorCode::InvalidRequest));
    }
}

#[test]
fn the_items_of_all_partitions_and_tables_count_for_the_4_mb() {
    let is_too_large = |failure: &Failure| failure.message.contains("4 MB");
    let mut cluster = Cluster::new();
    let mut put = |keys: Vec<usize>| {
        let outcome = cluster.transact(request(large_puts(keys), "a", 0));
        assert!(!cluster.has_attempts());
        outcome
    };
    for keys in [(Z..Z + 11).collect(), (0..11).collect(), (0..10).chain([OTHER]).collect()] {
        let outcome = put(keys);
        assert!(matches!(&outcome, Outcome::Failed(it) if is_too_large(it)), "{outcome:?}");
    }
    assert!(is_first_commit(&put((0..10).collect())));
    assert!(is_first_commit(&cluster.transact(request(large_puts([OTHER]), "b", 1))));
    assert!(matches!(read(&mut cluster, (0..10).map(get).collect()), ReadOutcome::Items(_)));
    let outcome = read(&mut cluster, (0..10).chain([OTHER]).map(get).collect());
    assert!(matches!(outcome, ReadOutcome::Failed(it) if is_too_large(&it)));
}

#[test]
fn several_tables_have_their_home_in_the_home_table() {
    let (mut cluster, request) = (Cluster::new(), request(adds([X, OTHER]), "a", 0));
    let without = Coordinator::new(Request { home_table: None, ..request.clone() });
    assert!(without.unwrap_err().is(ErrorCode::UnknownTable));
    assert!(is_first_commit(&cluster.transact(request)));
    let homes = cluster.0.iter().filter(|partition| partition.receipts().next().is_some());
    assert_eq!(Vec::from_iter(homes.map(|it| it.first().table)), [HOME_TABLE_ID]);
}

#[test]
fn a_coordinator_with_a_wrong_clock_takes_the_time_of_the_leaders() {
    for micros in [0, START_MICROS - HOUR_MICROS, START_MICROS + HOUR_MICROS, u64::MAX] {
        let mut cluster = Cluster::new();
        let outcome =
            cluster.transact(Request { now_micros: micros, ..request(adds([X, Z]), "a", 0) });
        assert!(is_first_commit(&outcome), "{micros}: {outcome:?}");
        assert_eq!([X, Z].map(|key| cluster.count(key)), [1, 1]);
    }
}

#[test]
fn a_participant_an_hour_ahead_of_the_home_writes_nothing_and_says_why() {
    let mut cluster = Cluster::new();
    cluster.0[1].change(|partition| partition.now_micros += HOUR_MICROS);
    let outcome = cluster.transact(request(adds([X, Z]), "a", 0));
    assert!(matches!(&outcome, Outcome::Failed(it) if it.message.contains("clocks")));
    assert_eq!([X, Z].map(|key| cluster.count(key)), [0, 0]);
    assert!(!cluster.has_attempts());
}

#[test]
fn transactions_commit_after_a_clock_was_two_days_ahead() {
    for (fast, key) in [(0, X), (1, Z)] {
        let (mut cluster, start_micros) = (Cluster::new(), START_MICROS + 48 * HOUR_MICROS);
        cluster.0[fast].change(|partition| partition.now_micros = start_micros);
        assert!(is_first_commit(&cluster.transact(request(adds([key]), "a", 0))));
        cluster.0[fast].change(|partition| partition.now_micros = START_MICROS);
        // Recovery finds an attempt of that time, and leaves the floor there.
        let resolve = Step::Resolve { attempt: Attempt { start_micros, id: 9 }, token: 9 };
        assert_eq!(cluster.call(address(key).request(resolve)), Ok(TransactReply::Absent(None)));
        let outcome = cluster.transact(request(adds([X, Z]), "b", 1));
        assert!(is_first_commit(&outcome), "{outcome:?}");
        assert_eq!(cluster.count(X) + cluster.count(Z), 3);
        assert!(!cluster.has_attempts());
    }
}

#[test]
fn a_lock_is_overdue_after_a_second_even_if_the_clock_was_set_back() {
    let mut cluster = Cluster::new();
    cluster.call(prepare(identity(address(X)), &[(0, Z)])).unwrap();
    let locks = &cluster.0[1].locks;
    let times = [OVERDUE_MICROS - 1, OVERDUE_MICROS].map(|micros| START_MICROS + micros);
    assert_eq!(times.map(|now| locks.overdue(now).count()), [0, 1]);
    assert_eq!(locks.overdue(START_MICROS - HOUR_MICROS).count(), 1);
    assert_eq!(locks.open_since_micros(), Some(START_MICROS));
}

#[test]
fn a_token_is_free_again_when_its_receipt_has_expired() {
    let mut cluster = Cluster::new();
    let mut is_first_after = |micros, random| {
        cluster.pass(micros);
        is_first_commit(&cluster.transact(request(adds([X, Z]), "a", random)))
    };
    assert!(is_first_after(0, 0));
    assert!(!is_first_after(RECEIPT_MICROS - 1_000, 1));
    assert!(is_first_after(2_000, 2));
    assert_eq!([X, Z].map(|key| cluster.count(key)), [2, 2]);
}

#[test]
fn a_retry_finds_its_receipt_two_splits_later() {
    let (mut cluster, key) = (Cluster::new(), Z + 2);
    assert!(is_first_commit(&cluster.transact(request(adds([key]), "a", 0))));
    for (parent, cut) in [(1, Z + 1), (4, key)] {
        let child = cluster.0[parent].change(|it| it.split(address(cut), 10 + cut as u64));
        cluster.0.push(Shared::new(child));
    }
    let retried = cluster.transact(request(adds([key]), "a", 1));
    assert!(matches!(retried, Outcome::Committed { is_replay: true, .. }));
    assert_eq!(cluster.transact(request(adds([key, X]), "a", 2)), Outcome::Mismatch);
    assert!(is_first_commit(&cluster.transact(request(adds([key]), "b", 3))));
    assert_eq!([key, X].map(|key| cluster.count(key)), [2, 0]);
}

#[test]
fn sweeps_delete_the_expired_receipts_slice_by_slice() {
    let mut cluster = Cluster::new();
    for number in 0..5 {
        cluster.transact(request(adds([X]), &number.to_string(), number));
    }
    let mut sweep_after = |micros| {
        cluster.pass(micros);
        cluster.0[0].change(|partition| {
            let sweeps = (1..).find(|_| !partition.sweep(2)).unwrap();
            partition.choose(usize::MAX);
            (sweeps, partition.receipts().count())
        })
    };
    assert_eq!([0; 3].map(&mut sweep_after), [(1, 5); 3]);
    assert_eq!(sweep_after(2 * RECEIPT_MICROS), (3, 0));
}

#[test]
fn invalid_steps_are_rejected_and_log_nothing() {
    let valid = || identity(address(X));
    let (attempt, long) = (valid().attempt, Address { table: 1, key: vec![0; 1 << 16] });
    let never = Attempt { start_micros: u64::MAX, id: 1 };
    let decide = |change: &dyn Fn(&mut Decide)| {
        let mut request = round(Coordinator::new(request(adds([X]), "a", 0)).unwrap().1).remove(0);
        let Step::Decide(decide) = &mut request.step else { panic!("{request:?}") };
        change(decide);
        request
    };
    let requests = [
        prepare(valid(), &[(ACTIONS_MAX as u8, Z)]),
        prepare(valid(), &[(u8::MAX, Z)]),
        prepare(valid(), &[(0, Z), (0, Z + 1)]),
        prepare(valid(), &[(0, Z), (1, Z)]),
        prepare(identity(long.clone()), &[(0, Z)]),
        decide(&|it| it.actions[0].1.item = vec![0xff; 9]),
        decide(&|it| it.prepared_micros = u64::MAX),
        decide(&|it| it.prepared_bytes = u64::MAX),
        decide(&|it| it.participants = vec![long.clone()]),
        decide(&|it| it.participants = vec![address(Z); ACTIONS_MAX + 1]),
        address(Z).request(Step::Commit { attempt, commit_micros: u64::MAX }),
        address(Z).request(Step::Resolve { attempt: never, token: 5 }),
        address(Z).request(Step::Overdue { receipt_micros: 0 }),
    ];
    for (number, request) in requests.into_iter().enumerate() {
        let mut cluster = Cluster::new();
        assert!(matches!(cluster.call(request), Ok(TransactReply::Rejected(_))), "{number}");
        assert!(cluster == Cluster::new(), "{number}");
    }
}

#[test]
fn recovery_frees_a_lock_whose_home_is_in_no_table() {
    let identity = identity(Address { table: 404, key: Vec::new() });
    let release = address(Z).request(Step::Release(identity.attempt));
    let (mut recovery, _) = Coordinator::recover(identity, address(Z), TIMEOUT_MICROS);
    let deleted = Failure::new(ErrorCode::UnknownTable, "the table was deleted");
    assert_eq!(round(recovery.advance(vec![Err(deleted)], 0)), [release]);
}

#[test]
fn a_home_that_has_moved_does_not_make_a_lost_decide_a_failure() {
    let moved = || Err(Failure::new(ErrorCode::UnknownTable, "no partition on this shard"));
    let (mut coordinator, next) = Coordinator::new(request(adds([X]), "a", 0)).unwrap();
    let (mut cluster, mut rejected) = (Cluster::new(), coordinator.clone());
    cluster.call(round(next).remove(0)).unwrap();
    coordinator.advance(vec![lost()], 0);
    let next = coordinator.advance(vec![moved()], 0);
    assert!(is_first_commit(&cluster.drive(next, |responses| coordinator.advance(responses, 0))));

    rejected.advance(vec![moved()], 0);
    let next = rejected.advance(vec![moved()], 0);
    assert!(matches!(next, Next::Done { outcome: Outcome::Failed(_), .. }));
}

/// The first round gets one reply of each pair, and all later rounds get the other.
#[test]
fn replies_that_fit_no_step_end_in_an_outcome() {
    let cost = |position| Cost { position, halves: u64::MAX, bytes: u64::MAX };
    let replies = [
        TransactReply::Done,
        TransactReply::Prepared { time_micros: u64::MAX, costs: vec![cost(0), cost(200)] },
        TransactReply::Absent(Some(address(X))),
        TransactReply::Absent(None),
        TransactReply::Inherited { group: 1, parent: address(X) },
        TransactReply::Cancelled(Vec::new()),
        TransactReply::Cancelled(vec![(200, Reason::Conflict)]),
        TransactReply::Elsewhere(0),
        TransactReply::Elsewhere(u128::MAX),
        TransactReply::Stale(u64::MAX),
        TransactReply::Items { slot: 0, items: vec![(cost(0), None), (cost(1), None)] },
    ];
    fn feed<T>(
        mut next: Next<T>,
        replies: [&TransactReply; 2],
        mut advance: impl FnMut(Vec<Response>, u64) -> Next<T>,
    ) {
        for turn in 0..20 {
            let Next::Round { requests, .. } = next else { return };
            let reply = replies[turn.min(1)];
            next = advance(vec![Ok(reply.clone()); requests.len()], turn as u64 * 1_000_000);
        }
        panic!("no end after {replies:?}");
    }
    for pair in replies.iter().flat_map(|first| replies.iter().map(move |then| [first, then])) {
        for keys in [&[W, X][..], &[X, Z, Z + 1]] {
            let actions = adds(keys.iter().copied());
            let (mut coordinator, next) = Coordinator::new(request(actions, "a", 0)).unwrap();
            feed(next, pair, |responses, micros| coordinator.advance(responses, micros));
            let (mut reader, next) = Reader::new(keys.iter().copied().map(get).collect()).unwrap();
            feed(next, pair, |responses, _| reader.advance(responses));
        }
    }
}
