//! Tests a candidate that was offline while a replica moved.

use super::super::{
    At, Az, Change, ConfigurationAt, Input, MemberId, Message, PromiseReport, Replica, RoleName,
    Settings,
};
use super::scenarios::{alone, founders, last_persist, message, step};
use crate::ids::{Ballot, Slot};
use crate::liveness::Peer;
use crate::time::Nanos;

#[test]
fn a_candidate_needs_a_majority_of_the_members_that_a_promise_reveals() {
    let (liveness, now, id) = (alone(), 10 * Nanos::PER_SECOND, MemberId(4));
    let learner = Change::AddLearner { id, peer: Peer(3), az: Az(4) };
    let configuration =
        founders(3).changed(learner, 3).unwrap().changed(Change::Promote { id }, 3).unwrap();
    let mut candidate = Replica::bootstrap(MemberId(1), Settings::DEFAULT, founders(3));
    let mut effects = Vec::new();
    candidate.stand(At { now: Nanos(now), liveness: &liveness, random: 0 }, &mut effects);
    step(&mut candidate, &liveness, now, Input::Persisted { upto: last_persist(&effects) });
    let report = PromiseReport {
        epoch: None,
        chosen: Slot(3),
        chosen_origin: Ballot(2),
        trimmed: Slot(0),
        runs: Vec::new(),
        configurations: vec![ConfigurationAt { slot: Slot(3), configuration }],
    };
    let promise =
        Message::Promise { ballot: candidate.figures().promised, report: Box::new(report) };
    step(&mut candidate, &liveness, now, message(2, &promise, &[]));
    assert_eq!(candidate.figures().role, RoleName::Preparing, "two of four");
    step(&mut candidate, &liveness, now, message(4, &promise, &[]));
    assert_eq!(candidate.figures().role, RoleName::Learning);
}

crate::catches! {
    IgnoreRevealed => a_candidate_needs_a_majority_of_the_members_that_a_promise_reveals,
}
