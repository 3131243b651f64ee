//! Moves each group's leadership to its *leading zones*: the zones that an operator prefers for leaders. The target is
//! the most preferred zone in which the group has a member on a *steady* shard, which is a shard that has not failed
//! recently.
//!
//! A shard is *unsteady* while it is unreachable or its disk is full or hangs, and for a waiting period afterwards.
//! That period also starts when the shard loses a group's leadership to a less preferred zone, which is what happens to
//! a slow shard. The period doubles with each further failure, so leaders do not keep returning to a node that keeps
//! failing.
//!
//! The system group's own leadership is not moved to a preferred zone. The reason is that the shards' waiting periods
//! are kept only in the memory of the system group's leader. Each new leader would start without them, and could hand
//! the leadership straight back to a shard that keeps failing.

use std::collections::BTreeMap;

use forebay_core::ids::{GroupId, TableId};
use forebay_core::liveness::Peer;
use forebay_core::message::peer::MemberStep;
use forebay_core::paxos::{Az, MemberRole};
use forebay_core::planted::{self, Bug};
use forebay_core::time::Nanos;

use super::{Health, Next, Placement, node_of};

/// How long a shard that has recovered from a failure must wait before leaders move back to it: the wait after its
/// first failure, and the longest wait after repeated failures.
const WAIT_NANOS: (u64, u64) = (10 * Nanos::PER_SECOND, 320 * Nanos::PER_SECOND);
/// If a shard has no further failure for this long, its earlier failures are forgotten. After its next failure, the
/// wait before leaders move back to it is the shortest one again.
const FORGIVEN_NANOS: u64 = 600 * Nanos::PER_SECOND;
/// The interval between two orders to a leader that has not transferred its leadership yet.
const RETRY_NANOS: u64 = 2 * Nanos::PER_SECOND;

/// The zones in which groups should have their leaders, for the cluster and for single tables. Each list has the most
/// preferred zone first.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LeadingZones {
    pub(crate) cluster: Vec<Az>,
    /// The tables whose preferred zones override those in `cluster`.
    pub(crate) tables: BTreeMap<TableId, Vec<Az>>,
    /// The table of the *canary*, the cluster's availability probe. None if no preferred zones are set. The canary
    /// probes each shard through a partition whose leader is on that shard, so its leaders must stay spread over all
    /// zones. Neither the preferred zones nor the balancer may therefore move this table's leaders to another zone.
    pub(crate) canary: Option<TableId>,
}

impl LeadingZones {
    /// The position of `az` among the preferred zones for the table's leaders; 0 is the most preferred. All zones that
    /// are not listed share the position after the last listed one.
    pub(super) fn rank(&self, table: Option<TableId>, az: Az) -> usize {
        let table = table.filter(|it| Some(*it) != self.canary);
        let zones = table.map_or(&[][..], |it| self.tables.get(&it).unwrap_or(&self.cluster));
        zones.iter().position(|it| *it == az).unwrap_or(zones.len())
    }

    /// Whether rebalancing may move a leader of the table from the zone `from` to the zone `to`. It may if both zones
    /// are equally preferred for the table's leaders. The leaders of the availability probe's table (`canary`) must
    /// stay in their zone.
    pub(super) fn may_balance(&self, table: Option<TableId>, from: Az, to: Az) -> bool {
        match table.is_some() && table == self.canary {
            true => from == to,
            false => self.rank(table, from) == self.rank(table, to),
        }
    }
}

/// A shard's latest failure.
#[derive(Clone, Copy, Debug)]
struct Failure {
    seen_at: Nanos,
    wait_nanos: u64,
    is_over: bool,
}

/// The shards that have failed recently.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<Peer, Failure>);

impl Failures {
    /// Tracks the waiting period that a shard must pass after a failure before it gets leaders back. Restarts that
    /// period for each shard that is not working, and ends the periods that have elapsed. Returns whether any ended.
    pub(super) fn advance(&mut self, now: Nanos, health: &Health, haste: u64) -> bool {
        for peer in health.shards() {
            if !health.is_working(peer) {
                self.note(peer, now);
            }
        }
        let mut has_ended = false;
        self.0.retain(|_, it| now.since(it.seen_at) < it.wait_nanos + FORGIVEN_NANOS);
        for failure in self.0.values_mut().filter(|it| !it.is_over) {
            if now.since(failure.seen_at) * haste >= failure.wait_nanos {
                failure.is_over = true;
                has_ended = true;
            }
        }
        has_ended
    }

    fn note(&mut self, peer: Peer, now: Nanos) {
        let wait_nanos = match self.0.get(&peer) {
            None => WAIT_NANOS.0,
            Some(last) if last.is_over => WAIT_NANOS.1.min(2 * last.wait_nanos),
            Some(last) => last.wait_nanos,
        };
        self.0.insert(peer, Failure { seen_at: now, wait_nanos, is_over: false });
    }

    fn is_steady(&self, peer: Peer) -> bool {
        self.0.get(&peer).is_none_or(|it| it.is_over) || planted::has(Bug::ReturnLeadersAtOnce)
    }
}

impl Placement {
    pub(crate) fn set_leading_zones(&mut self, zones: LeadingZones) {
        if zones != self.leading_zones {
            self.leading_zones = zones;
            self.agenda.add_all();
        }
    }

    /// The position of the shard's zone in the list of zones that are preferred for the group's leader; 0 is the most
    /// preferred.
    pub(crate) fn leader_rank(&self, id: GroupId, peer: Peer) -> usize {
        let az = self.health.nodes.get(node_of(peer)).map(|node| node.az).unwrap_or_default();
        self.leading_zones.rank(self.groups.get(&id).and_then(|it| it.table), az)
    }

    /// Notes that the group's leadership has passed from one shard to another. If it has passed to a less preferred
    /// zone, that counts as a failure of the old leader's shard.
    pub(super) fn note_new_leader(&mut self, id: GroupId, from: Peer, to: Peer) {
        if let Some(now) = self.health.checked_at
            && self.leader_rank(id, to) > self.leader_rank(id, from)
        {
            self.failures.note(from, now);
        }
    }

    /// The order that moves the group's leadership to a more preferred zone, if a member there can lead.
    pub(super) fn next_leader(&self, id: GroupId) -> Option<Next> {
        let (leader, report) = self.groups[&id].report.as_ref()?;
        let rank = self.leader_rank(id, *leader);
        if rank == 0 || report.marks.is_changing() || self.health.is_dead(*leader) {
            return None;
        }
        let configuration = &report.at.configuration;
        let members = configuration.members().iter().enumerate();
        let current = members.filter(|(place, member)| {
            member.role == MemberRole::Storage
                && !configuration.is_learner(member.id)
                && !report.marks.is_unreached(*place)
                && !report.marks.is_lost(*place)
        });
        let peers = current.map(|(_, member)| member.peer);
        let is_better =
            |peer: &Peer| self.leader_rank(id, *peer) < rank && self.is_fit_to_lead(*peer);
        // Avoid a candidate that has a broken link to another member. A leader that cannot reach a member transfers its
        // leadership to a replica that can, so the move would soon be undone.
        let is_cut = |peer: Peer| {
            let others =
                configuration.voters().map(|it| it.peer).filter(|it| self.health.is_working(*it));
            let mut links = others.flat_map(|other| [(peer, other), (other, peer)]);
            links.any(|link| self.health.cuts.contains_key(&link))
        };
        let to = peers.filter(is_better).min_by_key(|peer| {
            (is_cut(*peer), self.leader_rank(id, *peer), self.groups.led_by(*peer), *peer)
        })?;
        if is_cut(to) {
            return Some(Next::Wait);
        }
        let order = MemberStep::HandOver { group: id, slot: report.at.slot, to };
        Some(Next::Order(*leader, order, RETRY_NANOS))
    }

    fn is_fit_to_lead(&self, peer: Peer) -> bool {
        self.health.is_working(peer)
            && self.failures.is_steady(peer)
            && self.balance.takes_members(peer)
            && !self.maintenance.covers(peer, &self.balance.layout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_canarys_leaders_neither_follow_the_leading_zones_nor_are_balanced_across_zones() {
        let (canary, other) = (Some(TableId(1)), Some(TableId(2)));
        let zones = LeadingZones { cluster: vec![Az(1)], tables: BTreeMap::new(), canary };
        assert_eq!(zones.rank(canary, Az(1)), zones.rank(canary, Az(2)));
        assert!(
            !zones.may_balance(canary, Az(1), Az(2)) && zones.may_balance(canary, Az(1), Az(1))
        );
        assert!(!zones.may_balance(other, Az(1), Az(2)) && zones.may_balance(other, Az(2), Az(3)));
    }
}
