//! A leader's repeated offers of a copy to the log replicas that it promotes.

use forebay_core::ids::Slot;
use forebay_core::message::peer::NoteKind;
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, Store};

use super::super::member::Members;
use super::{Agenda, Promotion, Want};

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
        self.0
            .retain(|(group, member, _)| members.promotion(*group, *member) == Promotion::Waiting);
        for (group, member, due) in self.0.iter_mut().filter(|(.., due)| now >= *due) {
            *due = now + OFFER_NANOS;
            if let Some(to) = members.route_to(*group, *member) {
                let source = neighbour(members, *group, *member).map_or(0, |source| source.0);
                agenda.note(to, source, NoteKind::Offer, Slot(1));
            }
        }
    }
}

/// The only voter in the zone of a learner: the one that it replaces. A copy from there crosses no zones, and
/// copies in different zones share no source. The leader names it: the learner reads the group's log from the
/// beginning, and does not know for a while what it is itself.
fn neighbour(members: &Members, group: GroupOrdinal, learner: MemberId) -> Option<MemberId> {
    let known = &members.get(group).replica.configuration()?.configuration;
    let az = known.find(learner).filter(|_| known.is_learner(learner))?.az;
    let mut near = known.voters().filter(|other| other.az == az);
    near.next().filter(|_| near.next().is_none()).map(|other| other.id)
}

/// A leader wants this log replica to keep state, by a copy from `source` if possible.
pub(super) fn accept(
    members: &mut Members,
    store: &Store,
    group: GroupOrdinal,
    (leader, source): (MemberId, MemberId),
    slot: Slot,
) {
    let Some(member) = members.find(group) else { return };
    if member.role == MemberRole::Log && member.want.is_none() {
        // What the log does not reach back to is of no use.
        let at_least = slot.max(store.groups.trimmed_slot(group)).max(Slot(1));
        let from = if members.sources(group).contains(&source) { source } else { leader };
        members.wants(group, Want { from: Some(from), at_least });
    }
}
