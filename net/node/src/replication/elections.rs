//! Limits the elections that a shard runs at once.
//!
//! After a restart or a long stall, thousands of groups lack a leader. If all of them campaigned, a message could wait
//! at its receiver for longer than its candidate waits for the response. No election would end, and the retries would
//! keep the queues full. With a limit, the next election starts when one ends, at the pace of the shards that vote.
//!
//! After a lapsed lease, every group needs a round too. On a *crowded* shard that can take longer than a leader waits
//! before it steps down, which would cause thousands of elections. So such a shard stretches its members' timeouts.

use std::collections::{BTreeMap, VecDeque};

use forebay_core::paxos::Campaign;
use forebay_core::time::Nanos;
use forebay_storage::store::GroupOrdinal;

/// Enough to share WAL batches, and few enough for a tenth of a core to complete them before they time out.
pub(super) const RUNNING_MAX: usize = 128;
/// A longer election stops counting. A new leader may wait for a full disk indefinitely, for example.
const COUNTED_NANOS_MAX: u64 = 5 * Nanos::PER_SECOND;
/// How often that is checked.
const EXPIRE_NANOS: u64 = Nanos::PER_SECOND / 4;
/// A shard with fewer members is never crowded.
const CROWD_MEMBERS_MIN: usize = 1_024;
/// The factor on a crowded shard's timeouts, and how long it outlasts the shard's queues.
const STRETCH: u8 = 5;
const CROWDED_NANOS: u64 = 5 * Nanos::PER_SECOND;

/// The running elections, and the queue of deferred ones.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// By ordinal.
    campaigns: Vec<Campaign>,
    /// With the time at which [`Elections::expire`] first saw each.
    running: BTreeMap<GroupOrdinal, Option<Nanos>>,
    /// First attempts, and retries. Those go last, so that groups without a quorum do not delay the others. A member
    /// that has found a leader is skipped.
    deferred: [VecDeque<GroupOrdinal>; 2],
    expire_at: Nanos,
    crowded_until: Nanos,
}

impl Elections {
    /// Call it after each step of a member.
    #[inline]
    pub(super) fn update(&mut self, ordinal: GroupOrdinal, campaign: Campaign) {
        if self.campaign(ordinal) == campaign {
            return;
        }
        let index = ordinal.0 as usize;
        self.campaigns.resize(self.campaigns.len().max(index + 1), Campaign::Idle);
        self.campaigns[index] = campaign;
        self.running.remove(&ordinal);
        match campaign {
            Campaign::Idle => {}
            Campaign::Deferred { is_retry } => {
                self.deferred[usize::from(is_retry)].push_back(ordinal)
            }
            Campaign::Running => _ = self.running.insert(ordinal, None),
        }
    }

    #[inline]
    fn campaign(&self, ordinal: GroupOrdinal) -> Campaign {
        self.campaigns.get(ordinal.0 as usize).copied().unwrap_or_default()
    }

    pub(super) fn is_deferred(&self, ordinal: GroupOrdinal) -> bool {
        matches!(self.campaign(ordinal), Campaign::Deferred { .. })
    }

    /// Whether a new election has to queue.
    #[inline]
    pub(super) fn defers(&self) -> bool {
        self.running.len() >= RUNNING_MAX || self.has_next()
    }

    #[inline]
    pub(super) fn has_next(&self) -> bool {
        self.running.len() < RUNNING_MAX && self.deferred.iter().any(|it| !it.is_empty())
    }

    /// The member that may start its election now.
    pub(super) fn take_next(&mut self) -> Option<GroupOrdinal> {
        while self.has_next() {
            let ordinal = self.deferred.iter_mut().find_map(VecDeque::pop_front)?;
            if self.is_deferred(ordinal) {
                self.update(ordinal, Campaign::Idle);
                return Some(ordinal);
            }
        }
        None
    }

    /// Call it in every turn, with whether more members wait for a tick than the turn gives one.
    pub(super) fn note_load(&mut self, members: usize, is_behind: bool, now: Nanos) {
        if members >= CROWD_MEMBERS_MIN && (is_behind || self.defers()) {
            self.crowded_until = now + CROWDED_NANOS;
        }
    }

    /// The factor on the members' timeouts.
    #[inline]
    pub(super) fn stretch(&self, now: Nanos) -> u8 {
        if now < self.crowded_until { STRETCH } else { 1 }
    }

    /// Call it in every turn. It needs no timer, because a shard with peers turns with each heartbeat.
    pub(super) fn expire(&mut self, now: Nanos) {
        if now < self.expire_at {
            return;
        }
        self.expire_at = now + EXPIRE_NANOS;
        self.running.retain(|_, since| now.since(*since.get_or_insert(now)) < COUNTED_NANOS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_attempts_go_before_retries_and_endless_elections_stop_counting() {
        let mut elections = Elections::default();
        for number in 0..RUNNING_MAX as u32 {
            assert!(!elections.defers());
            elections.update(GroupOrdinal(10 + number), Campaign::Running);
        }
        for number in 0..3 {
            elections.update(GroupOrdinal(number), Campaign::Deferred { is_retry: number == 0 });
        }
        elections.update(GroupOrdinal(1), Campaign::Idle);
        elections.expire(Nanos(0));
        assert_eq!(elections.take_next(), None);
        elections.expire(Nanos(COUNTED_NANOS_MAX));
        assert!(elections.defers(), "a new election overtakes the queue");
        assert_eq!(
            Vec::from_iter(std::iter::from_fn(|| elections.take_next())),
            [2, 0].map(GroupOrdinal)
        );
        assert!(!elections.defers());
    }
}
