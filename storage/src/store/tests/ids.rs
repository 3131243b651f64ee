//! Since when a member has seen the id of every write.

use forebay_core::ids::{Ballot, Lsn, Slot};
use forebay_core::paxos::{EntryKind, MemberId, MemberRole};
use forebay_core::time::Nanos;

use crate::store::groups::{Accepted, MemberState};

#[test]
fn skipped_slots_and_a_new_era_end_the_time_for_which_a_member_vouches() {
    let mut member = MemberState::new(MemberId(1), MemberRole::Storage, Lsn(0), None);
    let mut vouches_after = |ballot: Ballot| {
        member.gapless_since.set(Some(Nanos(1)));
        member.chosen = member.last().next();
        member.put(
            member.chosen,
            Accepted { ballot, origin: ballot, kind: EntryKind::NoOp, ..Accepted::UNKNOWN },
        );
        assert!(member.pop_chosen().is_some());
        member.gapless_since.get().is_some()
    };
    assert_eq!(
        [1, 2, 1 << 48, (1 << 48) + 1].map(|it| vouches_after(Ballot(it))),
        [true, true, false, true]
    );
    for (base, vouches) in [(4, true), (5, false)] {
        member.pop_upto(Slot(base));
        assert_eq!(member.gapless_since.get().is_some(), vouches);
    }
}

forebay_core::catches! {
    VouchForSkipped => skipped_slots_and_a_new_era_end_the_time_for_which_a_member_vouches,
}
