//! The status of this shard's members, for operators.

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::paxos::{Figures, MemberId, MemberRole};
use forebay_storage::store::GroupOrdinal;

use super::member::Members;
use super::{Comparison, MemberState};

/// A member as operators see it.
#[derive(Clone, Copy, Debug)]
pub struct MemberStatus {
    /// The group.
    pub group: GroupId,
    /// Its place on the shard.
    pub ordinal: GroupOrdinal,
    /// The member.
    pub id: MemberId,
    /// What it keeps.
    pub role: MemberRole,
    /// How it stands to its group.
    pub state: MemberState,
    /// A change of the members is on its way, as far as it knows.
    pub changing: bool,
    /// Whether it leads and serves.
    pub serves: bool,
    /// The shard that leads, as far as it knows.
    pub leader: Option<Peer>,
    /// What it needs next has left the logs of the others: it waits for a snapshot.
    pub needs_snapshot: bool,
    /// Its state is corrupt, and serves no reads until it is replaced.
    pub damaged: bool,
    /// What the last comparison of the group's replicas came to, if this member leads.
    pub comparison: Option<Comparison>,
    /// Its replica's own.
    pub figures: Figures,
}

impl Members {
    /// Every member here, for operators.
    pub fn statuses(&self) -> impl Iterator<Item = MemberStatus> + '_ {
        let members = self.list.iter().enumerate();
        let members = members.filter_map(|(index, member)| Some((index, member.as_deref()?)));
        members.map(|(index, member)| MemberStatus {
            group: member.group,
            ordinal: GroupOrdinal(index as u32),
            id: member.id,
            role: member.role,
            state: member.state(),
            changing: member.replica.is_changing(),
            serves: member.serves,
            leader: member.replica.leader().and_then(|id| member.replica.peer_of(id)),
            needs_snapshot: member.want.is_some(),
            damaged: member.stopped,
            comparison: member.compared.last.filter(|_| member.serves),
            figures: member.replica.figures(),
        })
    }
}
