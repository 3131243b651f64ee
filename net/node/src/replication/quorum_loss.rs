//! Detects and logs groups that have permanently lost their quorum, because a majority of members lost their
//! data.
//!
//! ```text
//!   {A B C}    B: its shard reports that it has no such member      A is left, one of three, and cannot know
//!              C: another node responds at its address              which writes B and C acknowledged
//! ```
//!
//! Such a group cannot elect a leader. This module only reports it: if a node returns with its data, the group
//! continues.

use std::collections::BTreeSet;

use forebay_core::liveness::Peer;
use forebay_core::plural::counted;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::member::Members;
use super::mesh::Mesh;

/// Between two looks at all groups.
const LOOK_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// The shards whose data is lost, and the number of groups that this has stopped.
#[derive(Debug, Default)]
pub struct QuorumLoss {
    /// Shards whose data is gone, because another node responds at their address.
    gone: BTreeSet<Peer>,
    /// The number of groups without a quorum at the last check.
    groups: usize,
    look_at: Nanos,
}

impl QuorumLoss {
    /// These shards, and no others, are known to have lost their data, because another node answers at their
    /// addresses.
    pub fn set_gone(&mut self, gone: BTreeSet<Peer>) {
        self.gone = gone;
    }

    /// Whether another shard has lost its data, or its place in the cluster.
    pub(super) fn is_gone(&self, members: &Members, mesh: &Mesh, peer: Peer, now: Nanos) -> bool {
        let is_unlisted = mesh.topology.as_ref().is_some_and(|it| it.native(peer).is_none());
        // The original may have returned to its address since the last report.
        let is_replaced = self.gone.contains(&peer) && !members.liveness.reaches(peer, now);
        peer != mesh.me && (is_unlisted || is_replaced)
    }

    pub(super) fn has_lost_quorum(
        &self,
        members: &Members,
        mesh: &Mesh,
        group: GroupOrdinal,
        now: Nanos,
    ) -> bool {
        let member = members.get(group);
        let is_leaderless =
            members.leader(group, now).is_none_or(|it| self.is_gone(members, mesh, it, now));
        let known = member.replica.configuration().filter(|_| is_leaderless);
        let Some(known) = known else { return false };
        let left = known.configuration.voters().filter(|other| {
            other.peer == mesh.me
                || !(self.is_gone(members, mesh, other.peer, now)
                    || member.watched.is_lost(other.id, now))
        });
        left.count() * 2 <= known.configuration.votes()
    }

    pub(super) fn log(&mut self, members: &Members, mesh: &Mesh, now: Nanos) {
        if now < self.look_at {
            return;
        }
        // The check reads every member.
        self.look_at = now + LOOK_NANOS.max(members.list.len() as u64 * Nanos::PER_MILLI);
        let here = members.statuses().filter(|status| !status.serves);
        let groups =
            here.filter(|status| self.has_lost_quorum(members, mesh, status.ordinal, now)).count();
        if groups > self.groups {
            tracing::warn!(
                "shard {}: no quorum is left in {}, because most members lost \
                 their data; such groups stop, since acknowledged writes may be missing. Start any node that \
                 still has its data, or run `forebay admin recover`",
                mesh.me.shard().0,
                counted(groups, "group")
            );
        }
        self.groups = groups;
    }
}
