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
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Replication;

/// Between two looks at all groups.
const LOOK_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// See the module's docs.
#[derive(Debug, Default)]
pub(super) struct QuorumLoss {
    /// Shards whose data is gone, because another node responds at their address.
    gone: BTreeSet<Peer>,
    /// The number of groups without a quorum at the last check.
    groups: usize,
    look_at: Nanos,
}

impl Replication {
    /// These shards, and no others, are known to have lost their data, because another node answers at their
    /// addresses.
    pub fn set_gone(&mut self, gone: BTreeSet<Peer>) {
        self.quorum_loss.gone = gone;
    }

    /// Whether another shard has lost its data, or its place in the cluster.
    pub(super) fn is_gone(&self, peer: Peer, now: Nanos) -> bool {
        let is_unlisted = self.topology.as_ref().is_some_and(|it| it.native(peer).is_none());
        // The original may have returned to its address since the last report.
        let is_replaced =
            self.quorum_loss.gone.contains(&peer) && !self.members.liveness.reaches(peer, now);
        peer != self.me.peer && (is_unlisted || is_replaced)
    }

    /// Whether the group has no leader and, as far as this shard knows, can never elect one.
    #[must_use]
    pub fn has_lost_quorum(&self, group: GroupOrdinal, now: Nanos) -> bool {
        let member = self.members.get(group);
        let known = member.replica.configuration().filter(|_| self.leader(group, now).is_none());
        let Some(known) = known else { return false };
        let left = known.configuration.voters().filter(|other| {
            other.peer == self.me.peer
                || !(self.is_gone(other.peer, now) || member.watched.is_lost(other.id, now))
        });
        left.count() * 2 <= known.configuration.votes()
    }

    /// Logs a warning when more groups have lost their quorum. Call it periodically.
    pub fn log_quorum_loss(&mut self, now: Nanos) {
        if now < self.quorum_loss.look_at {
            return;
        }
        // The check reads every member.
        self.quorum_loss.look_at =
            now + LOOK_NANOS.max(u64::from(self.places()) * Nanos::PER_MILLI);
        let here = self.members.statuses().filter(|status| !status.serves);
        let groups = here.filter(|status| self.has_lost_quorum(status.ordinal, now)).count();
        if groups > self.quorum_loss.groups {
            tracing::warn!(
                "shard {}: {groups} group(s) have lost their quorum, because most of their members lost \
                 their data; they stop, since acknowledged writes may be missing. Start any node that \
                 still has its data; if only this node is left, `forebay recover` makes a new cluster \
                 from its directory; otherwise see docs/recovery.md",
                self.me.shard
            );
        }
        self.quorum_loss.groups = groups;
    }
}
