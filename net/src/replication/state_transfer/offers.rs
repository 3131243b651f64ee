//! A leader's repeated offers of a copy to the log replicas that it promotes.

use forebay_core::ids::Slot;
use forebay_core::message::peer::NoteKind;
use forebay_core::paxos::MemberId;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::super::member::Members;
use super::Agenda;

/// Between two offers to a log replica.
const OFFER_NANOS: u64 = 300 * Nanos::PER_MILLI;

/// Group, member, and when the offer is sent next.
#[derive(Debug, Default)]
pub(in crate::replication) struct Offers(Vec<(GroupOrdinal, MemberId, Nanos)>);

impl Offers {
    pub(in crate::replication) fn add(
        &mut self,
        group: GroupOrdinal,
        member: MemberId,
        now: Nanos,
    ) {
        if !self.0.iter().any(|(of, to, _)| (*of, *to) == (group, member)) {
            self.0.push((group, member, now));
        }
    }

    pub(in crate::replication) fn withdraw(&mut self, group: GroupOrdinal, member: MemberId) {
        self.0.retain(|(of, to, _)| (*of, *to) != (group, member));
    }

    pub(super) fn forget(&mut self, group: GroupOrdinal) {
        self.0.retain(|(of, ..)| *of != group);
    }

    pub(super) fn next_due(&self) -> Option<Nanos> {
        self.0.iter().map(|(.., due)| *due).min()
    }

    pub(super) fn repeat(&mut self, members: &Members, agenda: &mut Agenda, now: Nanos) {
        self.0.retain(|(group, member, _)| members.promotes(*group, *member));
        for (group, member, due) in self.0.iter_mut().filter(|(.., due)| now >= *due) {
            *due = now + OFFER_NANOS;
            if let Some(to) = members.route_to(*group, *member) {
                let source = members.neighbour(*group, *member).map_or(0, |source| source.0);
                agenda.note(to, source, NoteKind::Offer, Slot(1));
            }
        }
    }
}
