//! Tracks which members need a copy, their possible sources, and the progress of promotions.

use forebay_core::ids::Slot;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::Route;
use forebay_core::paxos::{MemberId, MemberRole};
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::super::member::{A_MEMBER, Member, Members};
use super::{Progress, Promotion};

/// What a member needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replication) struct Want {
    /// Who said so, and so has it.
    pub(in crate::replication) from: Option<MemberId>,
    /// A snapshot of an earlier slot is of no use.
    pub(in crate::replication) at_least: Slot,
}

impl Member {
    /// Where another member lives: by a configuration, or by what it wrote. Of a member that was away for
    /// long the second may be all that is true.
    pub(in crate::replication) fn peer_of(&self, id: MemberId) -> Option<Peer> {
        let stranger = || self.strangers.iter().find(|(stranger, _)| *stranger == id);
        self.replica.peer_of(id).or_else(|| stranger().map(|(_, peer)| *peer))
    }
}

impl Members {
    /// Whether that member of the group comes for a move, and no log replica stands in for a missing storage replica.
    pub(in crate::replication) fn is_move(&self, group: GroupOrdinal, id: MemberId) -> bool {
        let Some(known) = self.get(group).replica.configuration() else { return false };
        let mut voters = known.configuration.voters();
        known.configuration.is_learner(id) && voters.all(|voter| voter.role == MemberRole::Storage)
    }

    /// The same of the member here, as far as it knows.
    pub(in crate::replication) fn moves_here(&self, group: GroupOrdinal) -> bool {
        let member = self.lookup(group);
        member.is_some_and(|member| self.is_move(group, member.id))
    }

    /// The member that a message about a snapshot is for, if it is what it says to be.
    pub(in crate::replication) fn addressee(
        &mut self,
        route: Route,
        from: Peer,
    ) -> Option<GroupOrdinal> {
        let group = self.by_group.get(&route.group).copied();
        let member = group.and_then(|group| self.find(group));
        let fits = member.is_some_and(|member| {
            member.id == route.to && member.peer_of(route.from) == Some(from)
        });
        if !fits {
            self.ignored.note_misdirected(from, route.group, route.to);
        }
        group.filter(|_| fits)
    }

    /// The way to another member of a group.
    pub(in crate::replication) fn route_to(
        &self,
        group: GroupOrdinal,
        to: MemberId,
    ) -> Option<(Route, Peer)> {
        let member = self.lookup(group)?;
        let peer = member.peer_of(to)?;
        Some((Route { group: member.group, from: member.id, to }, peer))
    }

    pub(in crate::replication) fn want(&self, group: GroupOrdinal) -> Option<Want> {
        self.lookup(group)?.want
    }

    /// The member needs a snapshot.
    pub(in crate::replication) fn wants(&mut self, group: GroupOrdinal, want: Want) {
        let Some(member) = self.find(group) else { return };
        let fresh = member.want.is_none();
        let at_least = member.want.map_or(want.at_least, |known| known.at_least.max(want.at_least));
        member.want = Some(Want { from: want.from, at_least });
        if member.role == MemberRole::Storage {
            self.outdated.push(group);
        }
        if fresh {
            self.snapshot_needs.push(group);
        }
    }

    /// What is remembered of the copy for a member that needs one.
    pub(super) fn progress(&mut self, group: GroupOrdinal, now: Nanos) -> &mut Progress {
        let member = self.find(group).expect(A_MEMBER);
        member.progress.get_or_insert_with(|| Box::new(Progress::new(member.group, now)))
    }

    /// It does not need it any more.
    pub(in crate::replication) fn satisfied(&mut self, group: GroupOrdinal) {
        if let Some(member) = self.find(group) {
            (member.want, member.progress) = (None, None);
        }
    }

    pub(in crate::replication) fn installed(&mut self, group: GroupOrdinal, now: Nanos) {
        if let Some(member) = self.find(group) {
            (member.want, member.role) = (None, MemberRole::Storage);
            member.compared.forget_told();
            member.progress.take().into_iter().for_each(|progress| progress.finish(now));
        }
        self.set_stopped(group, false);
    }

    /// Other storage replicas of the group whose disks do not hang, by the newest configuration that is known.
    pub(in crate::replication) fn sources(&self, group: GroupOrdinal) -> Vec<MemberId> {
        let Some(member) = self.lookup(group) else {
            return Vec::new();
        };
        let known = member.replica.configuration();
        let members = known.into_iter().flat_map(|known| known.configuration.members());
        let others =
            members.filter(|other| other.id != member.id && other.role == MemberRole::Storage);
        let others = others.filter(|other| !self.conditions.disk_hangs(other.peer));
        let mut ids: Vec<MemberId> = others.map(|other| other.id).collect();
        // Whom the leader's word came from may be newer than the configuration known here.
        if let Some(from) = member.want.and_then(|want| want.from)
            && !ids.contains(&from)
            && member.peer_of(from).is_some()
        {
            ids.push(from);
        }
        ids
    }

    /// How far a log replica of a group that is led here is from becoming a storage replica.
    pub fn promotion(&self, group: GroupOrdinal, other: MemberId) -> Promotion {
        let member = self.lookup(group);
        let Some(member) = member.filter(|member| member.serves) else { return Promotion::NotHere };
        let Some(progress) = member.replica.progress_of(other) else { return Promotion::NotHere };
        let chosen = member.replica.figures().chosen_slot;
        if progress.applied == Slot(0) {
            Promotion::Waiting
        } else if member.replica.may_promote(other) {
            Promotion::Ready
        } else {
            Promotion::CatchingUp { applied: progress.applied, chosen }
        }
    }
}
