//! The shard's *partners*: the shards with which it shares a group, each with those groups.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::liveness::Peer;
use forebay_core::paxos::Replica;
use forebay_storage::store::GroupOrdinal;

use super::member::Member;

/// The groups that each shard shares with this one. The shard is its own partner too.
#[derive(Debug, Default)]
pub(super) struct Partners {
    groups: BTreeMap<Peer, BTreeSet<GroupOrdinal>>,
    /// By ordinal. A silent peer causes several scans a second, which must not read every member.
    leaders: Vec<Leader>,
    /// Partners that may have no link yet.
    pub(super) added: Vec<Peer>,
}

/// A group's leader, according to the member here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leader {
    Unknown,
    Here,
    On(Peer),
}

fn peers_of(replica: &Replica) -> impl Iterator<Item = Peer> + '_ {
    replica.peers().chain(replica.leader_peer())
}

impl Partners {
    /// Follows a member's configurations and leader. Call it after each of its steps.
    #[inline]
    pub(super) fn update(&mut self, ordinal: GroupOrdinal, member: &mut Member) {
        let index = ordinal.0 as usize;
        if self.leaders.len() <= index {
            self.leaders.resize(index + 1, Leader::Unknown);
        }
        self.leaders[index] = match member.replica.leader_peer() {
            Some(peer) => Leader::On(peer),
            None if member.replica.leader().is_some() => Leader::Here,
            None => Leader::Unknown,
        };
        if peers_of(&member.replica).eq(member.partners.iter().copied()) {
            return;
        }
        let mut former =
            std::mem::replace(&mut member.partners, peers_of(&member.replica).collect());
        former.retain(|peer| !member.partners.contains(peer));
        self.remove(ordinal, &former);
        for peer in &member.partners {
            let groups = self.groups.entry(*peer).or_default();
            self.added.extend(groups.is_empty().then_some(*peer));
            groups.insert(ordinal);
        }
    }

    /// The group is no longer shared with these peers.
    pub(super) fn remove(&mut self, ordinal: GroupOrdinal, peers: &[Peer]) {
        for peer in peers {
            if self.groups.get_mut(peer).is_some_and(|it| it.remove(&ordinal) && it.is_empty()) {
                self.groups.remove(peer);
            }
        }
    }

    pub(super) fn contains(&self, peer: Peer) -> bool {
        self.groups.contains_key(&peer)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Peer> + '_ {
        self.groups.keys().copied()
    }

    pub(super) fn groups_with(&self, peer: Peer) -> impl Iterator<Item = GroupOrdinal> + '_ {
        self.groups.get(&peer).into_iter().flatten().copied()
    }

    /// Whether the group's leader is on `peer`, or unknown.
    pub(super) fn may_follow(&self, ordinal: GroupOrdinal, peer: Peer) -> bool {
        [Leader::On(peer), Leader::Unknown].contains(&self.leaders[ordinal.0 as usize])
    }

    /// The shards of the groups that `leader` leads. Only their view of it matters for an election.
    pub(super) fn followers_of(&self, leader: Peer, members: &[Option<Box<Member>>]) -> Vec<Peer> {
        let shared = self.groups_with(leader).map(|it| it.0 as usize);
        let led = shared.filter(|index| self.leaders[*index] == Leader::On(leader));
        let mut followers = BTreeSet::new();
        for member in led.filter_map(|index| members[index].as_deref()) {
            followers.extend(member.partners.iter().copied());
        }
        followers.into_iter().collect()
    }
}
