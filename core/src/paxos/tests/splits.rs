//! Tests of splits: the fence, entries for a stale configuration, and members that are created on a
//! shard that has just started.

use super::super::{
    At, Change, Effect, Handle, Input, MemberId, Message, NotBegun, NotProposed, NotSplit, Offered,
    Payload, Replica, Settings, SplitEntry, SplitTerms,
};
use super::scenarios::{accept, alone, data, founders, last_persist, message, prepare, sent, step};
use crate::ids::{Ballot, Slot};
use crate::liveness::{Liveness, LivenessSettings, Peer};
use crate::time::Nanos;

const TERMS: SplitTerms =
    SplitTerms { divided_at: Slot(0), passed: Slot(0), storage_replicas: 1, stalled: None };

/// Carries out everything but applying.
fn write_down(replica: &mut Replica, liveness: &Liveness, mut effects: Vec<Effect>) -> Slot {
    let mut chosen = Slot(0);
    while !effects.is_empty() {
        let persists = |effect: &&Effect| {
            matches!(effect, Effect::PersistPromise { .. } | Effect::PersistEntries { .. })
        };
        for effect in &effects {
            if let Effect::Chosen { slot } = effect {
                chosen = *slot;
            }
        }
        let is_written = effects.iter().find(persists).map(|_| last_persist(&effects));
        effects = match is_written {
            Some(upto) => step(replica, liveness, 1, Input::Persisted { upto }),
            None => Vec::new(),
        };
    }
    chosen
}

/// The only member of a group, which serves.
fn serving(liveness: &Liveness) -> Replica {
    let mut replica = Replica::bootstrap(MemberId(1), Settings::DEFAULT, founders(1));
    let mut effects = Vec::new();
    replica.stand(At { now: Nanos(0), liveness, random: 0 }, &mut effects);
    let slot = write_down(&mut replica, liveness, effects);
    step(&mut replica, liveness, 1, Input::Applied { slot });
    step(&mut replica, liveness, 1, Input::Checkpointed { slot });
    replica
}

#[test]
fn the_upper_half_is_fenced_until_the_lead_ends_and_the_lower_one_goes_on() {
    let liveness = alone();
    let at = At { now: Nanos(1), liveness: &liveness, random: 0 };
    let mut replica = serving(&liveness);
    let members = replica.may_split(TERMS, at).unwrap();
    let entry = |value, cut| SplitEntry { handle: Handle(value), bytes: 9, members: &members, cut };
    let mut effects = Vec::new();
    let slot = replica.split(entry(5, b"m"), TERMS, at, &mut effects).unwrap();
    let fenced = |replica: &Replica| [&b"a"[..], b"lzz", b"m", b"x"].map(|k| replica.is_fenced(k));
    assert_eq!(fenced(&replica), [false, false, true, true]);
    assert!(replica.is_dividing());
    // Nothing else may begin, but writes of the lower half do, chosen or not.
    replica.propose(Handle(6), 1).unwrap();
    let change = Change::Remove { id: MemberId(1) };
    let refused = replica.change(change, 1, at, &mut effects);
    assert_eq!(refused, Err(NotBegun::NotProposed(NotProposed::Dividing)));
    let again = replica.split(entry(7, b"c"), TERMS, at, &mut effects);
    assert_eq!(again, Err(NotSplit::NotProposed(NotProposed::Dividing)));
    let chosen = write_down(&mut replica, &liveness, effects);
    assert!(chosen >= slot && replica.is_dividing());
    // Applied, the keys are another group's: the fence stays.
    step(&mut replica, &liveness, 1, Input::Applied { slot: chosen });
    assert!(!replica.is_dividing());
    assert_eq!(fenced(&replica), [false, false, true, true]);
    // The next one waits for a checkpoint that has both halves, and names the members anew.
    let terms = SplitTerms { divided_at: slot, ..TERMS };
    let refused = replica.may_split(terms, at);
    assert!(matches!(refused, Err(NotSplit::NotDurable { id: 1, .. })), "{refused:?}");
    step(&mut replica, &liveness, 1, Input::Checkpointed { slot: chosen });
    replica.vouch(Slot(slot.0 - 1));
    assert!(matches!(replica.may_split(terms, at), Err(NotSplit::NotDurable { .. })));
    replica.vouch(Slot(u64::MAX));
    assert_eq!(replica.may_split(terms, at).unwrap().slot, slot);
    let stale = replica.split(entry(8, b"c"), terms, at, &mut Vec::new());
    assert_eq!(stale, Err(NotSplit::Changed));
    let terms = SplitTerms { storage_replicas: 3, ..terms };
    assert_eq!(replica.may_split(terms, at), Err(NotSplit::MissesReplica { found: 1, wanted: 3 }));
}

/// A follower gets a split that names the members of another slot, and one that names those in force.
pub(super) fn a_split_for_other_members() -> Option<&'static str> {
    let liveness = alone();
    let mut member = Replica::bootstrap(MemberId(1), Settings::DEFAULT, founders(3));
    let members = *member.configuration().unwrap();
    let others = super::super::ConfigurationAt { slot: Slot(1), ..members };
    let origin = data(1).origin;
    let split = |value, members| Offered {
        handle: Handle(value),
        bytes: 9,
        payload: Payload::Split(members),
        origin,
    };
    let entries = [data(1), split(2, &others), split(3, &members), split(4, &members)];
    step(&mut member, &liveness, 0, message(2, &accept(1, 2, 1), &entries));
    let restates = [1, 2, 3, 4].map(|slot| member.configuration_entry(Slot(slot)).is_some());
    match restates {
        [false, false, true, false] => None,
        _ => Some("a split has an effect that was proposed for other members"),
    }
}

#[test]
fn a_split_has_an_effect_once_and_for_the_members_in_force() {
    assert_eq!(a_split_for_other_members(), None);
}

#[test]
fn a_founder_on_a_shard_that_has_just_started_promises_nothing_yet() {
    let settings = LivenessSettings::DEFAULT;
    let mut liveness = Liveness::new(Peer(0), 2, settings, false, Nanos(0));
    liveness.add_peer(Peer(1), Nanos(0));
    let mut member = Replica::bootstrap(MemberId(1), Settings::DEFAULT, founders(3));
    let over = liveness.promises_from().0;
    let effects = step(&mut member, &liveness, over - 1, message(2, &prepare(1, 2), &[]));
    assert!(matches!(sent(&effects)[..], [Message::Refused { .. }]), "{effects:?}");
    let effects = step(&mut member, &liveness, over, message(2, &prepare(1, 2), &[]));
    let promises = |effect: &Effect| matches!(effect, Effect::PersistPromise { .. });
    assert!(effects.iter().any(promises) && member.figures().promised > Ballot(0));
}
