//! A group's membership, and single-member changes to it.
//!
//! ```text
//!   {A B C}  C's node dies        remove C        {A B}        add log replica D     {A B d}
//!                                                            promote D (snapshot + log)   ▼
//!                                                                                    {A B D}
//! ```
//!
//! A change is an entry in the group's own log. Each entry adds one member, removes one, or changes
//! one's role, so the old and new majorities always overlap (Ongaro, "Consensus: Bridging Theory
//! and Practice", section 4.1). The entry is chosen only by majorities of both.
//!
//! A dead member is removed *before* its replacement is added. With {A B C} and C dead, {A B} needs
//! the same two votes, while {A B C D} would need all three live members. Log replicas follow
//! DynamoDB (USENIX ATC'22, section 4.2): they join in seconds, because they need only the recent
//! log.
//!
//! A live member is removed only *after* its replacement has the data. Until then the replacement
//! is a *learner*, which receives the log and the state but has no vote. A transfer that takes
//! hours therefore does not enlarge the quorum, and the group survives the loss of the AZ that both
//! share:
//!
//! ```text
//!   {A B C}   add learner d    {A B C} d    promote d    {A B C D}    remove A    {B C D}
//!   2 of 3 votes               2 of 3                    3 of 4                   2 of 3
//! ```
//!
//! Between two shards of one node, the old voter leaves first. With two votes of four, that node
//! alone could stop the group:
//!
//! ```text
//!   {A B C}   add learner c'   {A B C} c'   remove C   {A B} c'   promote c'   {A B C'}
//! ```
//!
//! A member whose node is in announced maintenance is *demoted* to a learner instead of removed. It
//! loses its vote exactly as a removed one does, but keeps its identity and state, so it only has
//! to catch up:
//!
//! ```text
//!   {A B C}   demote C   {A B} c   add d   {A B d} c   promote c   {A B C d}   remove d   {A B C}
//! ```
//!
//! Invariants of [`Configuration`]: ids, numbers and shards are distinct. At least one member is a
//! storage replica. Learners are log replicas. If the cluster has three or more AZs, no third voter
//! is added to one. The system group's leader is stricter, because it knows which AZs are usable: it
//! lets two voters share an AZ only while the group has four. With the setting `share_zones`, it
//! also does so while fewer than three AZs are usable.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::ballot::MemberNumber;
use crate::liveness::{Peer, SHARDS_PER_NODE};
use crate::planted::{self, Bug};

/// The most members that a group can have: five, plus room for an operator's change.
pub const MEMBERS_MAX: usize = 7;
/// The most voters of a group in one AZ, in a cluster of three or more AZs.
pub const VOTERS_PER_AZ_MAX: usize = 2;

/// A member's identity. It is random, is stored with the member's data, and is lost with that data.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct MemberId(pub u64);

/// An availability zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Az(pub u16);

/// What a member stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberRole {
    /// The log and the B-tree. A storage replica may lead, and serves reads.
    #[default]
    Storage,
    /// Only the recent log. A log replica votes, but never leads or serves reads.
    Log,
}

/// One member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Member {
    /// Its identity.
    pub id: MemberId,
    /// Its number in ballots.
    pub number: MemberNumber,
    /// The shard that holds it.
    pub peer: Peer,
    /// The availability zone of that shard's node.
    pub az: Az,
    /// What it stores.
    pub role: MemberRole,
}

/// The members of a group from one slot on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Configuration {
    members: [Member; MEMBERS_MAX],
    len: u8,
    /// Bit n is set if member n is a learner.
    learners: u8,
    next_number: u32,
}

const _: () = assert!(MEMBERS_MAX <= u8::BITS as usize);

/// A membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    /// Adds a member that stores the recent log and has no vote. It may be in any AZ.
    AddLearner {
        /// A fresh random id.
        id: MemberId,
        /// The shard that will hold it.
        peer: Peer,
        /// The availability zone of that shard's node.
        az: Az,
    },
    /// Adds a member that stores the recent log, or gives an existing learner a vote.
    AddLogReplica {
        /// A fresh random id, or the learner's.
        id: MemberId,
        /// The shard that will hold it.
        peer: Peer,
        /// The availability zone of that shard's node.
        az: Az,
    },
    /// A log replica that has the snapshot and the log after it becomes a storage replica.
    Promote {
        /// The member.
        id: MemberId,
    },
    /// A storage replica becomes a learner. It keeps its state, on which the group no longer relies.
    Demote {
        /// The member.
        id: MemberId,
    },
    /// Records that a member's node has moved to another AZ. The move has already happened, so the
    /// change is accepted even if another member is in that AZ.
    SetAz {
        /// The member.
        id: MemberId,
        /// Its new AZ.
        az: Az,
    },
    /// Removes a member. Its id is never reused.
    Remove {
        /// The member.
        id: MemberId,
    },
}

/// Why a configuration or a membership change is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ChangeRefused {
    /// Promote a log replica first.
    #[error("the group would be left with log replicas only")]
    OnlyLogReplicas,
    /// Choose a node in another AZ, or remove a member there first.
    #[error("AZ {az} already has two voters, and the cluster has {cluster_azs} AZs")]
    AzTaken {
        /// The AZ.
        az: u16,
        /// How many the cluster has.
        cluster_azs: u16,
    },
    /// Choose another shard.
    #[error("shard {peer} already holds a member")]
    PeerTaken {
        /// The shard.
        peer: u32,
    },
    /// Use a fresh id: ids are never reused.
    #[error("member {id} exists")]
    Exists {
        /// The id.
        id: u64,
    },
    /// Refresh the membership that the change was planned with.
    #[error("member {id} does not exist, or has that role already")]
    Unknown {
        /// The id.
        id: u64,
    },
    /// Remove a member first.
    #[error("a group has at most {max} members")]
    Full {
        /// [`MEMBERS_MAX`].
        max: usize,
    },
    /// The group has used up its member numbers: copy the partition into a new group.
    #[error("no member number is left")]
    NoNumberLeft,
}

impl Configuration {
    /// The first configuration of a group: all storage replicas.
    ///
    /// # Errors
    /// If an invariant of the module's docs does not hold.
    pub fn bootstrap(
        members: &[(MemberId, Peer, Az)],
        cluster_azs: u16,
    ) -> Result<Configuration, ChangeRefused> {
        let mut configuration = Configuration {
            members: [Member::default(); MEMBERS_MAX],
            len: 0,
            learners: 0,
            next_number: 1,
        };
        for &(id, peer, az) in members {
            configuration.may_vote_in(az, None, cluster_azs)?;
            configuration.add(id, peer, az, MemberRole::Storage)?;
        }
        configuration.check()?;
        Ok(configuration)
    }

    /// Builds a configuration from decoded fields; None if an invariant does not hold.
    pub(super) fn from_parts(
        members: &[Member],
        learners: u8,
        next_number: u32,
    ) -> Option<Configuration> {
        let mut new = Configuration {
            members: [Member::default(); MEMBERS_MAX],
            len: u8::try_from(members.len()).ok()?,
            learners,
            next_number,
        };
        new.members.get_mut(..members.len())?.copy_from_slice(members);
        let is_log = |place: usize| members.get(place).is_some_and(|m| m.role == MemberRole::Log);
        if (0..u8::BITS as usize).any(|place| new.learns(place) && !is_log(place)) {
            return None;
        }
        for (index, member) in members.iter().enumerate() {
            let twin = |other: &Member| {
                other.id == member.id || other.number == member.number || other.peer == member.peer
            };
            let number = member.number.0;
            if number == 0 || number >= next_number || members[..index].iter().any(twin) {
                return None;
            }
        }
        if next_number > MemberNumber::MAX.0 + 1 {
            return None;
        }
        new.check().ok().map(|()| new)
    }

    /// The same members with their ids mapped by `id`; None if two would get the same id.
    #[must_use]
    pub fn renamed(&self, id: impl Fn(MemberId) -> MemberId) -> Option<Configuration> {
        let mut members = self.members;
        let renamed = &mut members[..self.len.into()];
        renamed.iter_mut().for_each(|member| member.id = id(member.id));
        Configuration::from_parts(renamed, self.learners, self.next_number)
    }

    /// The same configuration without learners, for routing and for releases that do not know
    /// learners.
    #[must_use]
    pub fn without_learners(&self) -> Configuration {
        let mut new = *self;
        while new.learners != 0 {
            new.remove(new.learners.trailing_zeros() as usize);
        }
        new
    }

    /// Only the `survivors`, with `leader` as a storage replica. The others keep their roles.
    pub(super) fn of_survivors(&self, survivors: &[MemberId], leader: MemberId) -> Configuration {
        let mut new = self.changed(Change::Promote { id: leader }, 1).unwrap_or(*self);
        let displaced = self.displaced_by(leader).map(|it| it.id);
        for (place, member) in self.members().iter().enumerate().rev() {
            if member.id != leader
                && (!survivors.contains(&member.id) || displaced == Some(member.id))
            {
                new.remove(place);
            }
        }
        new
    }

    /// The number that the next member gets.
    pub(super) fn next_number(&self) -> u32 {
        self.next_number
    }

    /// The learners, as a bit mask of member indexes.
    pub(super) fn learners(&self) -> u8 {
        self.learners
    }

    /// Its members.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members[..self.len.into()]
    }

    /// Whether this is the only member.
    #[must_use]
    pub fn is_sole(&self, id: MemberId) -> bool {
        matches!(self.members(), [member] if member.id == id)
    }

    fn learns(&self, place: usize) -> bool {
        self.learners >> place & 1 == 1
    }

    /// Whether the member has no vote.
    #[must_use]
    pub fn is_learner(&self, id: MemberId) -> bool {
        self.learners != 0 && self.index(id).is_ok_and(|place| self.learns(place))
    }

    /// The members that have a vote.
    pub fn voters(&self) -> impl Iterator<Item = &Member> + Clone {
        let members = self.members().iter().enumerate();
        members.filter(move |(place, _)| !self.learns(*place)).map(|(_, member)| member)
    }

    /// The voter on another shard of the same node as `peer`.
    #[must_use]
    pub fn voter_beside(&self, peer: Peer) -> Option<&Member> {
        let node = |peer: Peer| peer.0 / SHARDS_PER_NODE;
        let found = self.voters().find(|it| it.peer != peer && node(it.peer) == node(peer));
        found.filter(|_| !planted::has(Bug::TwoVotesOnNode))
    }

    /// The voter that must leave before this member is promoted (**Rule (one vote per node)**).
    #[must_use]
    pub fn displaced_by(&self, id: MemberId) -> Option<&Member> {
        self.voter_beside(self.find(id)?.peer)
    }

    /// How many have a vote.
    #[must_use]
    pub fn votes(&self) -> usize {
        usize::from(self.len) - self.learners.count_ones() as usize
    }

    /// How many voters must accept a slot for it to be chosen.
    #[must_use]
    pub fn quorum(&self) -> usize {
        self.votes() / 2 + 1
    }

    /// The member with this id.
    #[must_use]
    pub fn find(&self, id: MemberId) -> Option<&Member> {
        self.members().iter().find(|member| member.id == id)
    }

    /// The member that owns ballots of this number.
    #[must_use]
    pub fn find_number(&self, number: MemberNumber) -> Option<&Member> {
        self.members().iter().find(|member| member.number == number)
    }

    /// Whether the voters for which `votes` returns true are a majority.
    pub fn has_quorum(&self, votes: impl Fn(&Member) -> bool) -> bool {
        self.voters().filter(|member| votes(member)).count() >= self.quorum()
    }

    /// Whether the voters of one AZ are a quorum, so that an entry can be chosen without a copy in a second AZ.
    #[must_use]
    pub fn has_quorum_in_one_zone(&self) -> bool {
        self.voters().any(|one| self.has_quorum(|other| other.az == one.az))
    }

    /// The highest value that a quorum has reached. `T::default()` must be the lowest value.
    pub fn quorum_value<T: Copy + Ord + Default>(&self, value: impl Fn(&Member) -> T) -> T {
        let mut values = [T::default(); MEMBERS_MAX];
        let members = self.members();
        for (place, member) in members.iter().enumerate() {
            if !self.learns(place) || planted::has(Bug::LearnerVotes) {
                values[place] = value(member);
            }
        }
        let values = &mut values[..members.len()];
        values.sort_unstable();
        values[values.len() - self.quorum()]
    }

    /// The configuration after `change` in a cluster of `cluster_azs` AZs.
    ///
    /// # Errors
    /// If the change would break an invariant of the module's docs.
    pub fn changed(
        &self,
        change: Change,
        cluster_azs: u16,
    ) -> Result<Configuration, ChangeRefused> {
        let mut new = *self;
        match change {
            Change::AddLearner { id, peer, az } => {
                new.learners |= 1 << new.add(id, peer, az, MemberRole::Log)?;
            }
            Change::AddLogReplica { id, peer, az } => {
                new.may_vote_in(az, Some(id), cluster_azs)?;
                match new.index(id) {
                    Ok(place) if new.learns(place) && new.members[place].peer == peer => {
                        new.learners &= !(1 << place);
                    }
                    _ => _ = new.add(id, peer, az, MemberRole::Log)?,
                }
            }
            Change::Promote { id } => {
                let index = new.index(id)?;
                if new.members[index].role == MemberRole::Storage {
                    return Err(ChangeRefused::Unknown { id: id.0 });
                }
                new.members[index].role = MemberRole::Storage;
                new.learners &= !(1 << index);
            }
            Change::Demote { id } => {
                let index = new.index(id)?;
                if new.members[index].role == MemberRole::Log {
                    return Err(ChangeRefused::Unknown { id: id.0 });
                }
                new.members[index].role = MemberRole::Log;
                new.learners |= 1 << index;
            }
            Change::SetAz { id, az } => new.members[new.index(id)?].az = az,
            Change::Remove { id } => new.remove(new.index(id)?),
        }
        new.check()?;
        Ok(new)
    }

    fn index(&self, id: MemberId) -> Result<usize, ChangeRefused> {
        let found = self.members().iter().position(|member| member.id == id);
        found.ok_or(ChangeRefused::Unknown { id: id.0 })
    }

    fn remove(&mut self, place: usize) {
        let len = usize::from(self.len);
        self.members.copy_within(place + 1..len, place);
        self.members[len - 1] = Member::default();
        self.len -= 1;
        let before: u8 = (1 << place) - 1;
        self.learners = (self.learners & before) | ((self.learners >> 1) & !before);
    }

    /// Checks whether member `id` may become an additional voter in this AZ.
    fn may_vote_in(
        &self,
        az: Az,
        id: Option<MemberId>,
        cluster_azs: u16,
    ) -> Result<(), ChangeRefused> {
        let others = self.voters().filter(|other| Some(other.id) != id && other.az == az);
        match cluster_azs >= 3 && others.count() >= VOTERS_PER_AZ_MAX {
            true => Err(ChangeRefused::AzTaken { az: az.0, cluster_azs }),
            false => Ok(()),
        }
    }

    /// Appends a new member, and returns its index.
    fn add(
        &mut self,
        id: MemberId,
        peer: Peer,
        az: Az,
        role: MemberRole,
    ) -> Result<usize, ChangeRefused> {
        for member in self.members() {
            if member.id == id {
                return Err(ChangeRefused::Exists { id: id.0 });
            }
            if member.peer == peer {
                return Err(ChangeRefused::PeerTaken { peer: peer.0 });
            }
        }
        if usize::from(self.len) == MEMBERS_MAX {
            return Err(ChangeRefused::Full { max: MEMBERS_MAX });
        }
        let number = MemberNumber(self.next_number);
        if number > MemberNumber::MAX {
            return Err(ChangeRefused::NoNumberLeft);
        }
        let place = usize::from(self.len);
        self.members[place] = Member { id, number, peer, az, role };
        self.len += 1;
        self.next_number += 1;
        Ok(place)
    }

    fn check(&self) -> Result<(), ChangeRefused> {
        let storage = self.members().iter().any(|member| member.role == MemberRole::Storage)
            || planted::has(Bug::LeaveOnlyLogs);
        if storage { Ok(()) } else { Err(ChangeRefused::OnlyLogReplicas) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Configuration {
        let member = |n: u16| (MemberId(n.into()), Peer(n.into()), Az(n));
        Configuration::bootstrap(&[member(1), member(2), member(3)], 3).unwrap()
    }

    #[test]
    fn a_group_is_never_left_with_log_replicas_only() {
        let mut group = three().changed(Change::Remove { id: MemberId(2) }, 3).unwrap();
        let add = Change::AddLogReplica { id: MemberId(4), peer: Peer(4), az: Az(2) };
        group = group.changed(add, 3).unwrap();
        group = group.changed(Change::Remove { id: MemberId(3) }, 3).unwrap();
        let refused = group.changed(Change::Remove { id: MemberId(1) }, 3);
        assert_eq!(refused, Err(ChangeRefused::OnlyLogReplicas));
        group = group.changed(Change::Promote { id: MemberId(4) }, 3).unwrap();
        assert!(group.changed(Change::Remove { id: MemberId(1) }, 3).is_ok());
        assert_eq!(Configuration::bootstrap(&[], 3), Err(ChangeRefused::OnlyLogReplicas));
    }

    #[test]
    fn three_voters_share_an_az_only_where_fewer_than_three_azs_exist() {
        let add =
            |n: u32| Change::AddLogReplica { id: MemberId(n.into()), peer: Peer(n), az: Az(2) };
        let pair = three().changed(add(4), 3).unwrap();
        let taken = ChangeRefused::AzTaken { az: 2, cluster_azs: 3 };
        assert_eq!(pair.changed(add(5), 3), Err(taken));
        assert!(pair.changed(add(5), 2).is_ok());
    }

    #[test]
    fn a_number_is_never_given_twice() {
        let mut group = three();
        for round in 0..5 {
            let id = MemberId(10 + round);
            let newest = group.members().iter().map(|member| member.number).max().unwrap();
            let add = Change::AddLogReplica { id, peer: Peer(9), az: Az(9) };
            group = group.changed(add, 3).unwrap();
            assert!(group.find(id).unwrap().number > newest);
            group = group.changed(Change::Remove { id }, 3).unwrap();
        }
        assert_eq!(group.changed(Change::Remove { id: MemberId(10) }, 3).unwrap_err(), {
            ChangeRefused::Unknown { id: 10 }
        });
    }

    #[test]
    fn ids_and_shards_are_distinct() {
        let add =
            |id, peer| Change::AddLogReplica { id: MemberId(id), peer: Peer(peer), az: Az(9) };
        assert_eq!(three().changed(add(1, 9), 3), Err(ChangeRefused::Exists { id: 1 }));
        assert_eq!(three().changed(add(9, 1), 3), Err(ChangeRefused::PeerTaken { peer: 1 }));
    }

    #[test]
    fn a_learner_has_no_vote_until_it_is_promoted_or_takes_a_lost_ones_place() {
        let (id, beside) = (MemberId(4), Az(1));
        let learner = Change::AddLearner { id, peer: Peer(4), az: beside };
        let four = three().changed(learner, 3).unwrap();
        assert!(four.is_learner(id) && four.votes() == 3 && four.quorum() == 2);
        assert!(!four.has_quorum(|member| member.id == id || member.id == MemberId(1)));
        assert_eq!(four.quorum_value(|member| member.id.0), 2);
        assert_eq!(four.without_learners().members(), three().members());
        // It stands beside the one whose place it takes.
        let promoted = four.changed(Change::Promote { id }, 3).unwrap();
        assert_eq!((promoted.votes(), promoted.quorum()), (4, 3));
        let left = promoted.changed(Change::Remove { id: MemberId(1) }, 3).unwrap();
        assert_eq!((left.votes(), left.quorum(), left.is_learner(id)), (3, 2, false));
        // Or another one is lost: then it votes at once.
        let vote = Change::AddLogReplica { id, peer: Peer(4), az: beside };
        let two = four.changed(Change::Remove { id: MemberId(1) }, 3).unwrap();
        assert!(two.is_learner(id) && two.votes() == 2, "its place is another one now");
        let again = two.changed(vote, 3).unwrap();
        assert_eq!((again.votes(), again.find(id).unwrap().role), (3, MemberRole::Log));
        assert_eq!(again.changed(vote, 3), Err(ChangeRefused::Exists { id: 4 }));
    }

    #[test]
    fn the_quorum_value_is_what_a_majority_has_reached() {
        let reached = |id: MemberId| [0, 5, 9, 7][id.0 as usize];
        assert_eq!(three().quorum_value(|member| reached(member.id)), 7);
        let two = three().changed(Change::Remove { id: MemberId(2) }, 3).unwrap();
        assert_eq!(two.quorum_value(|member| reached(member.id)), 5);
    }

    crate::catches! {
        LearnerVotes => a_learner_has_no_vote_until_it_is_promoted_or_takes_a_lost_ones_place,
        LeaveOnlyLogs => a_group_is_never_left_with_log_replicas_only,
    }
}
