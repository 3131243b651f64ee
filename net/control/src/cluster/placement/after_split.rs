//! Transfers the leadership of a new partition after a split. The split's child starts with its leader on the same
//! shard as the parent's leader. To spread the load, the child's leadership then moves to the member whose shard leads
//! the fewest groups.
//!
//! Only one group's leadership is transferred at a time, so that each target is chosen from up-to-date counts of the
//! groups that each shard leads. If a leader cannot transfer its leadership because of another split or a membership
//! change, the order is repeated for a while, and then abandoned.

use std::collections::VecDeque;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::MemberRole;
use forebay_core::time::Nanos;

use super::Placement;

/// How long a group's leader transfer is retried before it is abandoned.
const TRANSFER_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The interval at which the order to transfer leadership is repeated.
const AGAIN_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// The children of splits that wait for a leader transfer.
#[derive(Debug, Default)]
pub(crate) struct SplitTransfers {
    groups: VecDeque<GroupId>,
    /// When the transfer for the first group in the queue is abandoned.
    until: Option<Nanos>,
    again_at: Nanos,
}

impl SplitTransfers {
    /// Queues a leader transfer for the child of a split. It is called once the system group has stored the child's
    /// partition record.
    pub(crate) fn push(&mut self, child: GroupId) {
        self.groups.push_back(child);
    }
}

impl Placement {
    /// Returns the shard to which `leader` should transfer the group's leadership. A candidate must have the data, and
    /// its shard must respond. Its zone must also have the same rank as the zone of `leader` in the operator's list of
    /// preferred zones for leaders. The candidate whose shard leads the fewest groups wins. Returns None unless that
    /// shard leads at least two groups fewer than `leader` does.
    fn less_busy_leader(&self, leader: Peer, report: &GroupReport) -> Option<Peer> {
        let leads = |peer: Peer| self.groups.led_by(peer);
        let members = report.at.configuration.members().iter();
        let able = members.filter(|member| member.role == MemberRole::Storage);
        let able =
            able.map(|member| member.peer).filter(|peer| self.health.responsive.contains(peer));
        let rank = |peer| self.leader_rank(report.group, peer);
        let able = able.filter(|peer| rank(*peer) == rank(leader));
        let idlest = able.min_by_key(|peer| (leads(*peer), *peer))?;
        (leads(idlest) + 1 < leads(leader)).then_some(idlest)
    }

    pub(super) fn transfer_after_split(
        &mut self,
        now: Nanos,
        orders: &mut Vec<(Peer, MemberStep)>,
    ) {
        while let Some(id) = self.split_transfers.groups.front().copied() {
            let until = *self.split_transfers.until.get_or_insert(now + TRANSFER_NANOS);
            let group = self.groups.get(&id).filter(|_| now < until);
            let report = group.and_then(|group| group.report.as_ref());
            if let Some((leader, report)) = report
                && let Some(to) = self.less_busy_leader(*leader, report)
            {
                if now >= self.split_transfers.again_at {
                    let slot = report.at.slot;
                    orders.push((*leader, MemberStep::HandOver { group: id, slot, to }));
                    self.split_transfers.again_at = now + AGAIN_NANOS;
                }
                return;
            }
            if group.is_some() && report.is_none() {
                // The group's leader has not reported yet.
                return;
            }
            self.split_transfers.groups.pop_front();
            (self.split_transfers.until, self.split_transfers.again_at) = (None, now);
        }
    }
}
