//! Digests at slots that were asked for, compared with the truth of [`super::three`]'s stores while
//! checkpoints, crashes and snapshots come as they may; and a state that differs from the others'.

use forebay_core::digest::Digest;
use forebay_core::paxos::{MemberRole, RoleName};
use forebay_core::testing::or_soak;

use super::three::{GROUP, KEYS, NODES, Three, contents_digest};
use super::*;
use crate::notice;

/// What came of asking.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Asked {
    known: u64,
    /// Digests of a slot at which no checkpoint stood.
    between: u64,
    too_late: u64,
}

impl Three {
    /// Asks for a digest now and then, and looks at the answers.
    pub(super) fn ask_for_digests(&mut self, index: usize) {
        let Some(mut asked) = self.asked else { return };
        let node = &mut self.nodes[index];
        if self.random.chance(1, 40) {
            let applied = node.store.groups.applied_slot(node.group).0;
            let slot = (applied + self.random.below(30) as u64).saturating_sub(3);
            node.store.request_digest(node.group, Slot(slot));
        }
        let mut digests = Vec::new();
        node.store.reports.take_digests(&mut digests);
        let checkpoint = node.store.groups.stats(node.group).checkpoint_slot;
        for DigestAt { slot, digest, .. } in digests {
            let Some(digest) = digest else {
                asked.too_late += 1;
                continue;
            };
            asked.known += 1;
            asked.between += u64::from(slot != checkpoint);
            let expected = contents_digest(&self.items_at(slot));
            assert_eq!(digest, expected, "node {index} at slot {slot}, checkpoint {checkpoint}");
        }
        self.asked = Some(asked);
    }
}

#[test]
fn the_digest_at_any_slot_is_that_of_the_state_there_whatever_crashes() {
    let mut sum = Asked::default();
    for seed in 400..or_soak(402, 408) {
        let mut three = Three::new(seed, [MemberRole::Storage; NODES]).with_snapshots();
        three.asked = Some(Asked::default());
        three.run(4000, true);
        three.converge();
        let asked = three.asked.expect("set above");
        sum.known += asked.known;
        sum.between += asked.between;
        sum.too_late += asked.too_late;
    }
    eprintln!("{sum:?}");
    assert!(sum.known > 200 && sum.between > 50 && sum.too_late > 5, "{sum:?}");
}

#[test]
fn a_state_that_others_contradict_is_replaced_by_theirs() {
    drop(notice::overheard());
    let mut three = Three::new(21, [MemberRole::Storage; NODES]).with_snapshots();
    three.run(1500, false);
    let follower = (0..NODES)
        .find(|index| three.nodes[*index].replica.figures().role == RoleName::Following)
        .expect("two follow");
    let node = &mut three.nodes[follower];
    let forged = (key(KEYS + 1), item(7, 200));
    assert!(node.store.forge(node.group, &forged.0, &forged.1));
    three.run(2500, false);
    let node = &mut three.nodes[follower];
    let slot = node.store.groups.stats(node.group).checkpoint_slot;
    node.store.request_digest(node.group, slot);
    let mut digests = Vec::new();
    node.store.reports.take_digests(&mut digests);
    let digest = digests.pop().and_then(|at| at.digest).expect("of a checkpoint");
    let others = contents_digest(&three.items_at(slot));
    assert_eq!(digest, others + Digest::of(&forged.0, &forged.1), "it is in the tree");

    let node = &mut three.nodes[follower];
    assert!(node.store.found_different(node.group) && !node.store.found_different(node.group));
    assert_eq!(node.store.stats().members_damaged, 1);
    three.run(500, false);
    // Compares all that each of them holds.
    three.converge();
    let node = &three.nodes[follower];
    assert_eq!(node.store.stats().members_damaged, 0);
    assert!(node.store.groups.ordinal(GROUP).is_some());
    let whole = notice::overheard().iter().any(|line| line.contains("is repaired"));
    notice::printed_again();
    assert!(whole);
}

forebay_core::catches! {
    TellOtherSlot => the_digest_at_any_slot_is_that_of_the_state_there_whatever_crashes,
    KeepDifferentState => a_state_that_others_contradict_is_replaced_by_theirs,
}
