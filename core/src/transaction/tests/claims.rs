//! Single histories of a token that is used again (**Rule (token claims)**).

use super::cluster::Op::{Add, Create};
use super::cluster::*;
use crate::changes::rows::TransactionRow;
use crate::message::ErrorCode;
use crate::message::transact::{Address, Attempt, Claim, Failure, Identity};
use crate::transaction::rows::ClaimRow;
use crate::transaction::{Coordinator, Next, Outcome, RECEIPT_MICROS, Request};

const MINUTE_MICROS: u64 = 60_000_000;
/// The index of the home table's partition.
const CLAIMS: usize = 3;

fn with_token(actions: &[(Op, usize)], random: u64) -> Request<'static> {
    request(actions.iter().map(action).collect(), "a", random)
}

fn run(cluster: &mut Cluster, actions: &[(Op, usize)], random: u64) -> Outcome {
    run_as(None, cluster, actions, random)
}

fn run_as(
    who: Option<&str>,
    cluster: &mut Cluster,
    actions: &[(Op, usize)],
    random: u64,
) -> Outcome {
    let name = if actions[0].1 == OTHER { "second" } else { "first" };
    let (mut coordinator, next) =
        Coordinator::claiming_as(who, with_token(actions, random), name, 0).unwrap();
    cluster.drive(next, |responses| coordinator.advance(responses, 0))
}

#[track_caller]
fn is_replay(outcome: &Outcome) -> bool {
    let Outcome::Committed { is_replay, .. } = outcome else { panic!("{outcome:?}") };
    *is_replay
}

fn split_home_table(cluster: &mut Cluster, splits: u8) {
    for split in 1..=splits {
        let cut = Address { table: HOME_TABLE_ID, key: vec![split] };
        let child = cluster.0.last_mut().unwrap().change(|it| it.split(cut, 10 + u64::from(split)));
        cluster.0.push(Shared::new(child));
    }
}

/// Each has another home.
const REQUESTS: [&[(Op, usize)]; 4] =
    [&[(Add, X), (Add, Z)], &[(Add, Z), (Add, X)], &[(Add, OTHER)], &[(Add, X), (Add, OTHER)]];

#[test]
fn a_committed_token_is_a_mismatch_at_every_other_home_also_after_splits() {
    for (first, splits) in REQUESTS.into_iter().flat_map(|it| [(it, 0), (it, 2)]) {
        let mut cluster = Cluster::new();
        assert!(!is_replay(&run(&mut cluster, first, 0)));
        let counts = [X, Z, OTHER].map(|key| cluster.count(key));
        split_home_table(&mut cluster, splits);
        for other in REQUESTS.into_iter().filter(|it| *it != first) {
            assert_eq!(run(&mut cluster, other, 1), Outcome::Mismatch, "{first:?}, {other:?}");
        }
        assert!(is_replay(&run(&mut cluster, first, 2)));
        assert_eq!([X, Z, OTHER].map(|key| cluster.count(key)), counts);
    }
}

type Actions = &'static [(Op, usize)];

/// Each pair of different requests, also with one home, and a number of splits.
fn pairs() -> impl Iterator<Item = (Actions, Actions, u8)> {
    let all = || REQUESTS.into_iter().chain([&[(Add, X)][..], &[(Add, OTHER), (Add, X)]]);
    let pairs = all().flat_map(move |a| all().flat_map(move |b| [(a, b, 0), (a, b, 2)]));
    pairs.filter(|(first, second, _)| first != second)
}

#[test]
fn only_the_mismatch_is_per_principal() {
    let [ada, bob, eve] = ["ada", "bob", "eve"].map(Some);
    for (first, second, splits) in pairs() {
        let cluster = &mut Cluster::new();
        assert!(!is_replay(&run_as(ada, cluster, first, 0)));
        split_home_table(cluster, splits);
        assert_eq!(run_as(ada, cluster, second, 1), Outcome::Mismatch, "{first:?}, {second:?}");
        assert!(!is_replay(&run_as(bob, cluster, second, 2)));
        assert_eq!(run_as(bob, cluster, first, 3), Outcome::Mismatch);
        let counts = [X, Z, OTHER].map(|key| cluster.count(key));
        for (who, actions) in [(ada, first), (bob, second), (eve, first), (None, second)] {
            assert!(is_replay(&run_as(who, cluster, actions, 4)), "{who:?}, {actions:?}");
        }
        assert_eq!(run_as(eve, cluster, second, 5), Outcome::Mismatch, "a replay uses the token");
        assert_eq!([X, Z, OTHER].map(|key| cluster.count(key)), counts);
    }
}

#[test]
fn a_token_that_was_used_without_a_principal_binds_all_for_its_ten_minutes() {
    for (first, second, splits) in pairs() {
        let (cluster, ada) = (&mut Cluster::new(), Some("ada"));
        assert!(!is_replay(&run(cluster, first, 0)));
        split_home_table(cluster, splits);
        cluster.pass(RECEIPT_MICROS - 1);
        for random in [1, 3] {
            assert_eq!(run_as(ada, cluster, second, random), Outcome::Mismatch);
            assert!(is_replay(&run_as(ada, cluster, first, random + 1)));
        }
        cluster.pass(MINUTE_MICROS);
        assert!(!is_replay(&run_as(ada, cluster, second, 5)));
    }
}

#[test]
fn a_principals_transaction_has_four_rounds() {
    let request = with_token(REQUESTS[0], 0);
    let (mut coordinator, next) =
        Coordinator::claiming_as(Some("ada"), request, "first", 0).unwrap();
    let mut rounds = Vec::new();
    Cluster::new().drive(next, |responses| {
        rounds.push(responses.len());
        coordinator.advance(responses, 0)
    });
    assert_eq!(rounds, [1; 4]);
}

#[test]
fn old_and_new_coordinators_replay_each_others_transactions() {
    for actions in REQUESTS {
        let (mut old_first, mut new_first) = (Cluster::new(), Cluster::new());
        assert!(!is_replay(&old_first.transact(with_token(actions, 0))));
        assert!(is_replay(&run(&mut old_first, actions, 1)));
        assert!(!is_replay(&run(&mut new_first, actions, 0)));
        assert!(is_replay(&new_first.transact(with_token(actions, 1))));
    }
}

#[test]
fn a_rejected_claim_commits_nothing_and_hides_no_receipt() {
    let full = Failure::new(ErrorCode::DiskFull, "");
    for actions in REQUESTS {
        let run_rejected = |cluster: &mut Cluster, random| {
            let request = with_token(actions, random);
            let (mut coordinator, _) = Coordinator::claiming(request, "first").unwrap();
            let next = coordinator.advance(vec![Err(full.clone())], 0);
            cluster.drive(next, |responses| coordinator.advance(responses, 0))
        };
        let mut cluster = Cluster::new();
        assert_eq!(run_rejected(&mut cluster, 0), Outcome::Failed(full.clone()));
        assert!(!is_replay(&run(&mut cluster, actions, 1)));
        assert!(is_replay(&run_rejected(&mut cluster, 2)));
    }
}

#[test]
fn a_claim_that_times_out_hides_no_receipt_in_another_table() {
    let (mut cluster, late_micros) = (Cluster::new(), 60_000_000);
    assert!(!is_replay(&run(&mut cluster, &[(Add, X)], 1)));
    let (mut coordinator, _) = Coordinator::claiming(with_token(&[(Add, X)], 2), "first").unwrap();
    let next = coordinator.advance(vec![Err(Failure::new(ErrorCode::NotLeader, ""))], late_micros);
    assert!(is_replay(&cluster.drive(next, |all| coordinator.advance(all, late_micros))));
}

#[test]
fn a_cancelled_transaction_leaves_its_token_free() {
    let mut cluster = Cluster::new();
    cluster.transact(request(vec![action(&(Add, X))], "b", 0));
    assert!(matches!(run(&mut cluster, &[(Create, X)], 1), Outcome::Cancelled(_)));
    assert!(!is_replay(&run(&mut cluster, &[(Create, Z)], 2)));
    assert_eq!(run(&mut cluster, &[(Add, X)], 3), Outcome::Mismatch);
}

#[test]
fn the_stale_id_of_a_table_neither_blocks_a_token_nor_frees_it() {
    // Table 2 stands for a deleted table with the name of table 1.
    let run_stale = |cluster: &mut Cluster, random| {
        let request = with_token(&[(Add, OTHER)], random);
        let (mut coordinator, mut next) = Coordinator::claiming(request, "first").unwrap();
        let deleted = Failure::new(ErrorCode::UnknownTable, "");
        while let Next::Round { mut requests, .. } = next {
            let step = requests.remove(0);
            let response = if step.table == 2 { Err(deleted.clone()) } else { cluster.call(step) };
            next = coordinator.advance(vec![response], 0);
        }
        assert_eq!(next, Next::done(Outcome::Failed(deleted)));
    };
    let mut cluster = Cluster::new();
    run_stale(&mut cluster, 0);
    assert!(!is_replay(&run(&mut cluster, &[(Add, X)], 1)));
    run_stale(&mut cluster, 2);
    assert_eq!(run(&mut cluster, &[(Add, Z)], 3), Outcome::Mismatch);
}

#[test]
fn a_claim_lasts_as_long_as_its_receipt_and_is_then_deleted() {
    let claims_after_sweep = |cluster: &mut Cluster| {
        cluster.0[CLAIMS].change(|partition| {
            partition.sweep(usize::MAX);
            partition.choose(usize::MAX);
            partition.receipts().count()
        })
    };
    let mut cluster = Cluster::new();
    run(&mut cluster, &[(Add, X)], 0);
    cluster.pass(RECEIPT_MICROS);
    assert_eq!(claims_after_sweep(&mut cluster), 1);
    assert_eq!(run(&mut cluster, &[(Add, Z)], 1), Outcome::Mismatch);
    cluster.pass(MINUTE_MICROS);
    assert!(!is_replay(&run(&mut cluster.clone(), &[(Add, OTHER)], 2)));
    assert_eq!(claims_after_sweep(&mut cluster), 0);
}

#[test]
fn golden_bytes_of_a_claim() {
    let (attempt, home) = (Attempt { start_micros: 1, id: 2 }, Address { table: 5, key: vec![6] });
    let claim = Claim { identity: Identity { attempt, token: 7, home }, name_hash: 3 };
    let row = ClaimRow { claim, commit_micros_max: 4 };
    let golden = [[1, 2, 3, 4, 5].map(u64::to_le_bytes).as_flattened(), &[1, 0, 0, 0, 6]].concat();
    assert_eq!(row.to_bytes(7), golden);
    let of_principal = [&golden[..], &7u64.to_le_bytes()].concat();
    assert_eq!(row.to_bytes(8), of_principal);
    assert_eq!(ClaimRow::parse(8, &of_principal).as_ref(), Some(&row));
    assert_eq!(ClaimRow::parse(7, &golden), Some(row));
    assert!((0..golden.len()).all(|length| ClaimRow::parse(7, &golden[..length]).is_none()));
    assert_eq!(ClaimRow::position(7), TransactionRow::Receipt(0xffff_ffff_ffff_fff8));
}
