//! The shard's *partners*: the shards with which it shares a group, each with those groups.

use std::collections::{BTreeMap, BTreeSet};

use forebay_core::liveness::Peer;
use forebay_core::paxos::Replica;
use forebay_storage::store::GroupOrdinal;

use super::member::Member;

/// See the module's docs. The shard is its own partner too.
#[derive(Debug, Default)]
pub(super) struct Partners {
    groups: BTreeMap<Peer, BTreeSet<GroupOrdinal>>,
    /// Partners that may have no link yet.
    pub(super) added: Vec<Peer>,
}

fn peers_of(replica: &Replica) -> impl Iterator<Item = Peer> + '_ {
    replica.peers().chain(replica.leader_peer())
}

impl Partners {
    /// Follows a member's configurations and leader. Call it after each of its steps.
    #[inline]
    pub(super) fn update(&mut self, ordinal: GroupOrdinal, member: &mut Member) {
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

    /// The shards of the groups that `leader` leads. Only their view of it matters for an election.
    pub(super) fn followers_of(&self, leader: Peer, members: &[Option<Box<Member>>]) -> Vec<Peer> {
        let shared = self.groups_with(leader).filter_map(|it| members[it.0 as usize].as_deref());
        let led = shared.filter(|member| member.replica.leader_peer() == Some(leader));
        let followers: BTreeSet<Peer> = led.flat_map(|member| member.replica.peers()).collect();
        followers.into_iter().collect()
    }
}
