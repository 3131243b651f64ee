//! Publishes and logs the verdicts on this shard and its peers.

use std::collections::BTreeMap;

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use crate::metrics::{ConditionNote, ShardMetrics};
use crate::replication::{Condition, Replication};

/// The slow and stalled shards that the log has named.
#[derive(Debug, Default)]
pub(super) struct LoggedConditions(BTreeMap<Peer, Condition>);

impl LoggedConditions {
    pub(super) fn observe(
        &mut self,
        metrics: &ShardMetrics,
        replication: &Replication,
        now: Nanos,
    ) {
        let (before, mut notes) = (std::mem::take(&mut self.0), Vec::new());
        let (me, name_of) = (metrics.shard(), |peer| replication.mesh.name_of(peer));
        for (peer, condition, since) in replication.members.conditions.reported(now) {
            notes.push(ConditionNote {
                node: name_of(peer.first_shard()),
                shard: peer.shard().0,
                condition,
                since_boottime_nanoseconds: since.0,
            });
            // The groups at risk already name an unreachable shard in the log.
            if let Some(cause) = condition.cause().filter(|_| condition != Condition::Unreachable) {
                self.0.insert(peer, condition);
                if before.get(&peer) != Some(&condition) {
                    tracing::warn!("shard {me}: {}", cause.words(&name_of(peer)));
                }
            }
        }
        for (peer, condition) in before.into_iter().filter(|(peer, _)| !self.0.contains_key(peer)) {
            if replication.members.condition(peer, now) == Condition::Current {
                tracing::info!(
                    "shard {me}: {} is not {} any more",
                    name_of(peer),
                    condition.names().0
                );
            }
        }
        let slow = self.0.values().filter(|it| **it == Condition::Slow).count();
        metrics.shards_slow.set(slow as u64);
        metrics.shards_stalled.set((self.0.len() - slow) as u64);
        metrics.publish_conditions(notes);
    }
}
