//! Many seeds of the simulation, and the mutation score: the planted bugs that it must catch.
//!
//! `cargo test -p forebay-core catches:: -- --nocapture` prints how each bug shows.
//!
//! More seeds by hand:
//! `FOREBAY_PAXOS_SEEDS=100000 cargo test -p forebay-core paxos::tests::mutation::no_seed -- --nocapture`;
//! one seed with all its messages: `FOREBAY_PAXOS_SEED=4711 FOREBAY_PAXOS_SEEDS=1 …`.

use super::sim::{Plan, Stats, simulate};
use super::{contradiction, scenarios, splits};
use crate::planted::{Bug, plant};
use crate::testing::catching_seed;

/// Seeds of the ordinary test run.
const SEEDS: u64 = 300;
/// Seeds to search when a pinned one no longer catches its bug.
const SEEDS_PER_BUG: u64 = 8000;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn no_seed_breaks_a_property() {
    let from = variable("FOREBAY_PAXOS_SEED").unwrap_or(0);
    let count = variable("FOREBAY_PAXOS_SEEDS").unwrap_or(SEEDS);
    println!("seeds {from}..{}", from + count);
    let begun = std::time::Instant::now();
    let (mut totals, mut slowest, mut failures) = (Stats::default(), 0, Vec::new());
    for seed in from..from + count {
        match simulate(seed, Plan { trace: count == 1, ..Plan::of_seed(seed) }) {
            Ok(stats) => {
                totals.add(&stats);
                slowest = slowest.max(stats.recovered_nanos);
            }
            Err(failure) => failures.push(format!("seed {seed}: {failure}")),
        }
    }
    let per_second = count as f64 / begun.elapsed().as_secs_f64();
    println!("{per_second:.0} seeds a second; slowest recovery {} ms", slowest / 1_000_000);
    println!("{totals:#?}");
    let shown = failures.iter().take(20).cloned().collect::<Vec<_>>().join("\n");
    assert!(failures.is_empty(), "{} of {count} seeds:\n{shown}", failures.len());
    // The seeds did meet what they are for.
    if count >= SEEDS {
        assert!(totals.acknowledged > 50 * count && totals.reads > 50 * count);
        let happened = [totals.crashes, totals.pauses, totals.hand_overs, totals.changes];
        assert!(happened.iter().all(|times| *times > count / 10), "{happened:?}");
        let happened = [totals.snapshots, totals.damages, totals.trims, totals.splits];
        assert!(happened.iter().all(|times| *times > count / 20), "{happened:?}");
    }
}

/// Members move: they begin as learners, are promoted or get a vote, and others leave.
#[test]
fn no_seed_breaks_a_property_while_members_learn() {
    let (count, mut learners) = (SEEDS / 2, 0);
    for seed in 0..count {
        let plan = Plan { changes: true, learners: true, ..Plan::of_seed(seed) };
        match simulate(seed, plan) {
            Ok(stats) => learners += stats.learners,
            Err(failure) => panic!("seed {seed}: {failure}"),
        }
    }
    assert!(learners > count / 4, "{learners} learners");
}

fn by_seed(bug: Bug, pinned: u64) -> bool {
    let catches = |seed| {
        plant(Some(bug));
        let outcome = simulate(seed, Plan::of_seed(seed));
        plant(None);
        outcome.inspect_err(|how| println!("{bug:?}, seed {seed}: {how}")).is_err()
    };
    let Some(seed) = catching_seed(&format!("{bug:?}"), pinned, SEEDS_PER_BUG, &catches) else {
        return false;
    };
    assert_eq!(simulate(seed, Plan::of_seed(seed)).err(), None, "seed {seed} without a bug");
    true
}

fn by_scenario(bug: Bug, scenario: fn() -> Option<&'static str>) -> bool {
    assert_eq!(scenario(), None, "without a bug");
    plant(Some(bug));
    scenario().inspect(|how| println!("{bug:?}: {how}")).is_some()
}

// The models catch the other bugs.
crate::catches! {
    Bug::AcknowledgeUndurable => by_seed(0),
    Bug::IgnoreUnknownRange => by_seed(290),
    Bug::LogReplicaLeads => by_seed(2),
    Bug::LowestBallotValue => by_seed(2863),
    Bug::JoinOtherLeads => by_seed(9),
    Bug::ForgetAccepted => by_seed(9),
    Bug::WrongConfiguration => by_seed(2),
    Bug::AcceptLowerBallot => by_seed(11),
    Bug::AcknowledgeBeyondGap => by_seed(0),
    Bug::NoWaitAfterRestart => by_seed(388),
    Bug::TrustClocks => by_seed(108),
    Bug::EndedEpochReturns => by_seed(7),
    Bug::ServeBeforeOwnBallot => by_seed(0),
    Bug::ChosenOverStaleEntries => by_seed(1),
    Bug::ServeAfterRelinquish => by_seed(6),
    Bug::AcceptQuorumTooSmall => by_seed(0),
    Bug::DoubtKnownLeader => by_seed(5),
    Bug::ForgetFence => by_seed(4),
    Bug::ForgetSupportToldSinceRestart => by_scenario(scenarios::support_told_since_a_restart),
    Bug::PrepareUndurableBallot => by_scenario(scenarios::a_ballot_is_forgotten),
    Bug::CountStaleAcknowledgement => by_scenario(scenarios::a_stale_acknowledgement),
    Bug::TwoChangesAtOnce => by_scenario(scenarios::a_change_follows_another),
    Bug::RelinquishedCoversLower => by_scenario(scenarios::a_candidate_gives_up),
    Bug::SplitAnyMembers => by_scenario(splits::a_split_for_other_members),
    Bug::IgnoreContradiction => by_scenario(contradiction::a_leader_has_forgotten),
}
