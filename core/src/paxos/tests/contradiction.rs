//! Tests with leaders that were elected by members which had lost data.

use super::super::{Effect, MemberId, MemberNumber, Message, Offered, Replica, Settings};
use super::scenarios::{accept, alone, data, founders, last_persist, message, sent, step};
use crate::ids::{Ballot, Slot};
use crate::liveness::Liveness;
use crate::paxos::Input;

/// Member 3 of three, which holds five entries of member 1 and knows them to be chosen.
fn who_remembers(liveness: &Liveness) -> Replica {
    let mut member = Replica::bootstrap(MemberId(3), Settings::DEFAULT, founders(3));
    let entries: Vec<Offered<'_>> = (1..=5).map(data).collect();
    let effects = step(&mut member, liveness, 0, message(1, &accept(1, 1, 1), &entries));
    let upto = last_persist(&effects);
    step(&mut member, liveness, 0, Input::Persisted { upto });
    let effects = step(&mut member, liveness, 0, message(1, &told(1, 1, 5), &[]));
    assert!(effects.contains(&Effect::Chosen { slot: Slot(5) }));
    member
}

/// A leader of that round whose log ends there, and knows all of it to be chosen.
fn told(round: u64, number: u32, last: u64) -> Message {
    let (ballot, last) = (Ballot::of(round, MemberNumber(number)), Slot(last));
    Message::Chosen { ballot, chosen: last, last, trim: Slot(0), ask: true }
}

fn contradicted(effects: &[Effect]) -> Option<Slot> {
    effects.iter().find_map(|effect| match effect {
        Effect::Contradicted { slot } => Some(*slot),
        _ => None,
    })
}

/// What happens if a new leader's log ends before what is chosen, and it is followed.
pub(super) fn a_leader_has_forgotten() -> Option<&'static str> {
    let liveness = alone();
    let mut member = who_remembers(&liveness);
    let effects = step(&mut member, &liveness, 0, message(2, &told(2, 2, 3), &[]));
    contradicted(&effects).is_none().then_some("a member follows who has forgotten chosen entries")
}

#[test]
fn a_leader_that_lacks_what_is_chosen_stops_the_member_that_has_it() {
    assert_eq!(a_leader_has_forgotten(), None);
    let liveness = alone();
    let mut member = who_remembers(&liveness);
    let effects = step(&mut member, &liveness, 0, message(2, &told(2, 2, 3), &[]));
    assert_eq!(contradicted(&effects), Some(Slot(5)));
    assert!(sent(&effects).is_empty(), "it says nothing that a candidate could believe");
    // From here on it takes no part.
    let effects = step(&mut member, &liveness, 1, message(1, &accept(9, 1, 6), &[data(6)]));
    assert!(matches!(effects[..], [Effect::Discard { .. }]), "{effects:?}");
    assert_eq!(member.next_due(), None);
}

#[test]
fn another_entry_in_a_chosen_slot_stops_the_member() {
    let liveness = alone();
    let other = Offered { origin: Ballot::of(2, MemberNumber(2)), ..data(9) };
    let mut member = who_remembers(&liveness);
    let entries = [data(8), other];
    let effects = step(&mut member, &liveness, 0, message(2, &accept(3, 2, 4), &entries));
    assert_eq!(contradicted(&effects), Some(Slot(5)));
}

#[test]
fn who_is_only_late_or_behind_is_no_contradiction() {
    let liveness = alone();
    let mut member = who_remembers(&liveness);
    // What its own leader said earlier, and a new leader that has learned everything.
    for message in [told(1, 1, 3), told(2, 2, 5)] {
        let from = if message == told(1, 1, 3) { 1 } else { 2 };
        let effects =
            step(&mut member, &liveness, 0, super::scenarios::message(from, &message, &[]));
        assert_eq!(contradicted(&effects), None);
    }
    // The same entries again, under the new ballot.
    let again = [data(4), data(5), data(6)];
    let effects = step(&mut member, &liveness, 0, message(2, &accept(2, 2, 4), &again));
    assert_eq!(contradicted(&effects), None);
    assert_eq!(member.figures().last_slot, Slot(6));
}

#[test]
fn the_origin_of_a_snapshot_joins_a_tail_and_contradicts_no_leader() {
    let liveness = alone();
    let mut member = Replica::bootstrap(MemberId(3), Settings::DEFAULT, founders(3));
    let (slot, origin) = (Slot(5), Ballot::of(3, MemberNumber(1)));
    let configuration = &member.configuration().copied().unwrap();
    step(&mut member, &liveness, 0, Input::SnapshotInstalled { slot, origin, configuration });
    assert_eq!(member.acceptor.origin(slot), Some(origin));
    let effects = step(&mut member, &liveness, 0, message(2, &told(2, 2, 3), &[]));
    assert_eq!(contradicted(&effects), None, "that leader is older than the snapshot");
}

#[test]
fn a_leader_that_a_crash_has_made_new_again_is_not_doubted_for_what_it_has_yet_to_send() {
    let liveness = alone();
    let mut member = who_remembers(&liveness);
    let ballot = Ballot::of(2, MemberNumber(2));
    let told = Message::Chosen { ballot, chosen: Slot(9), last: Slot(3), trim: Slot(0), ask: true };
    assert_eq!(contradicted(&step(&mut member, &liveness, 0, message(2, &told, &[]))), None);
}
