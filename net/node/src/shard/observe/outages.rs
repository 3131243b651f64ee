//! Gauges for outages on a running shard: what clients cannot do, and since when.
//! [`crate::operator::outages`] turns them into messages for health, status and the log.
//!
//! | gauge | set while |
//! |---|---|
//! | `puts_refused_since_…` | the disk is full, and the shard takes client writes |
//! | `leaderless_since_…` | a group with a member here has no leader that serves strongly consistent requests |
//! | `clusterless_since_…` | the node is configured for a cluster, but has not joined one |
//! | `connections_refused_since_…` | the connection limit is reached |
//! | `unreachable_since_…` | several routers cannot connect to the shard |

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

use super::Observer;
use crate::metrics::{Gauge, ShardMetrics};
use crate::replication::{MemberState, MemberStatus, Replication};
use crate::shard::control::Control;
use crate::shard::groups::Groups;

/// A shorter break does not end an outage. On a full disk, for example, each checkpoint lets a few
/// Puts through.
const BREAK_NANOS: u64 = 3 * Nanos::PER_SECOND;

/// One kind of outage, and when it began.
#[derive(Debug, Default)]
struct Outage {
    since: Option<Nanos>,
    seen_at: Nanos,
}

impl Outage {
    /// Records whether the outage is present, and sets `gauge` to its start time.
    fn look(&mut self, holds: bool, now: Nanos, gauge: &Gauge) {
        if holds {
            self.since.get_or_insert(now);
            self.seen_at = now;
        } else if now.since(self.seen_at) >= BREAK_NANOS {
            self.since = None;
        }
        gauge.set(self.since.map_or(0, |since| since.0.max(1)));
    }
}

/// The groups that had no leader at the last check, sorted. During splits and leader transfers,
/// some group is always briefly between leaders, which is not a lost quorum.
#[derive(Debug, Default)]
struct Suspects(Vec<GroupOrdinal>);

impl Suspects {
    /// Returns whether any of `groups` also had no leader at the previous check.
    fn look(&mut self, groups: Vec<GroupOrdinal>) -> bool {
        let before = std::mem::replace(&mut self.0, groups);
        self.0.sort_unstable();
        self.0.iter().any(|group| before.binary_search(group).is_ok())
    }
}

/// Since when this shard has been unable to serve.
#[derive(Debug, Default)]
pub(in crate::shard) struct Unserved {
    suspects: Suspects,
    has_leaderless: bool,
    full: Outage,
    leaderless: Outage,
    clusterless: Outage,
    crowded: Outage,
    unreachable: Outage,
    connections_refused: u64,
    refused_by_peers: u64,
}

impl Observer {
    /// To be called after the other gauges were brought up to date. `leaderless` is None if the groups were not checked.
    pub(super) fn observe_unserved(
        &mut self,
        groups: &Groups,
        control: &Control,
        leaderless: Option<Vec<GroupOrdinal>>,
    ) {
        let (metrics, now) = (&*groups.context.metrics, groups.now);
        let replication = groups.cluster();
        // A shard without members can still redirect clients, as long as it reaches the system
        // group's leader.
        let is_lost = metrics.members.get() == 0
            && replication
                .is_some_and(|known| is_silent(known, control.system.leading_shard(groups), now));
        let takes_writes = !groups.is_clustered() || metrics.groups_led.get() > 0;
        let is_full = takes_writes && groups.store.rejected_claim().is_some();
        let is_clusterless = groups.is_clustered() && replication.is_none();

        let seen = &mut self.unserved;
        seen.full.look(is_full, now, &metrics.puts_refused_since_boottime_nanoseconds);
        if let Some(leaderless) = leaderless {
            seen.has_leaderless = seen.suspects.look(leaderless);
        }
        let is_leaderless = seen.has_leaderless || is_lost;
        seen.leaderless.look(is_leaderless, now, &metrics.leaderless_since_boottime_nanoseconds);
        if is_clusterless {
            seen.clusterless.look(true, now, &metrics.clusterless_since_boottime_nanoseconds);
        } else {
            // A node that has joined a cluster stays in it, so this outage ends without a grace
            // period.
            metrics.clusterless_since_boottime_nanoseconds.set(0);
        }
        let is_unreachable = replication.is_some_and(Replication::is_unreachable);
        seen.unreachable.look(is_unreachable, now, &metrics.unreachable_since_boottime_nanoseconds);
        let refused = metrics.connections_refused.get();
        let is_crowded = refused > std::mem::replace(&mut seen.connections_refused, refused);
        let gauge = &metrics.connections_refused_since_boottime_nanoseconds;
        seen.crowded.look(is_crowded, now, gauge);
        let refused = refused_by_peers(metrics);
        if refused > std::mem::replace(&mut seen.refused_by_peers, refused) {
            metrics.refused_by_peers_boottime_nanoseconds.set(now.0.max(1));
        }
    }
}

/// Counts the handshakes that peers rejected for a reason that needs an operator.
fn refused_by_peers(metrics: &ShardMetrics) -> u64 {
    metrics.refused_by_peers_for().map(|(_, count)| count).sum()
}

/// Whether, as far as this shard knows, no replica of the member's group serves writes and
/// strongly consistent reads.
pub(super) fn is_leaderless(replication: &Replication, member: &MemberStatus, now: Nanos) -> bool {
    matches!(member.state, MemberState::Listed | MemberState::Filling)
        && match member.serves {
            true => !replication.holds_lease(member.ordinal, now),
            false => is_silent(replication, replication.leader(member.ordinal, now), now),
        }
}

/// Whether the leader is unknown or unresponsive. A member keeps following a dead leader until
/// another one is elected.
fn is_silent(replication: &Replication, leader: Option<Peer>, now: Nanos) -> bool {
    leader.is_none_or(|leader| replication.missed_nanos(leader, now) > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_take_turns_without_a_leader_lack_no_quorum() {
        let mut suspects = Suspects::default();
        let looks: [&[u32]; 6] = [&[1], &[3, 2], &[4], &[5, 4], &[], &[5]];
        let lasts =
            looks.map(|groups| suspects.look(groups.iter().copied().map(GroupOrdinal).collect()));
        assert_eq!(lasts, [false, false, false, true, false, false]);
    }

    #[test]
    fn a_short_break_does_not_end_it_and_a_long_one_does() {
        let (mut outage, gauge) = (Outage::default(), Gauge::default());
        let at = |millis: u64| Nanos(Nanos::PER_SECOND + millis * Nanos::PER_MILLI);
        for (millis, holds, since) in [
            (0, false, None),
            (250, true, Some(250)),
            (500, false, Some(250)),
            (3_000, true, Some(250)),
            (5_900, false, Some(250)),
            (6_000, false, None),
            (7_000, true, Some(7_000)),
        ] {
            outage.look(holds, at(millis), &gauge);
            assert_eq!(gauge.get(), since.map_or(0, |since| at(since).0), "{millis}");
        }
    }
}
