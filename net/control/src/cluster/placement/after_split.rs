//! Leader transfer after a split. The child starts with its parent's leader, so leadership then moves to the member
//! whose shard leads the fewest groups.
//!
//! One group moves at a time, so that each choice uses current reports. If a leader cannot transfer because of
//! another split or a membership change, the order is repeated for a while, and then abandoned.

use std::collections::VecDeque;

use forebay_core::ids::GroupId;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{GroupReport, MemberStep};
use forebay_core::paxos::MemberRole;
use forebay_core::time::Nanos;

use super::Placement;

/// How long a group's leader transfer is retried before it is abandoned.
const RELIEF_NANOS: u64 = 5 * Nanos::PER_SECOND;
/// The interval between two orders to the same leader.
const AGAIN_NANOS: u64 = 500 * Nanos::PER_MILLI;

/// The children of splits that wait for a leader transfer.
#[derive(Debug, Default)]
pub(super) struct Relief {
    groups: VecDeque<GroupId>,
    /// When the first group's transfer is abandoned.
    until: Option<Nanos>,
    again_at: Nanos,
}

impl Placement {
    /// Queues a leader transfer for the child of a split, once its record is stored.
    pub(crate) fn relieve(&mut self, child: GroupId) {
        self.relief.groups.push_back(child);
    }

    pub(super) fn ends_lead(&mut self, leader: Peer) {
        let leads = self.leads.get_mut(&leader).expect("every lead was counted");
        *leads -= 1;
        if *leads == 0 {
            self.leads.remove(&leader);
        }
    }

    /// The member that should take over from `leader`, if its shard would then still lead fewer groups than `leader`
    /// does now.
    fn idler(&self, leader: Peer, report: &GroupReport) -> Option<Peer> {
        let leads = |peer: Peer| self.leads.get(&peer).copied().unwrap_or(0);
        let members = report.at.configuration.members().iter();
        let able = members.filter(|member| member.role == MemberRole::Storage);
        let able = able.map(|member| member.peer).filter(|peer| self.heard.contains(peer));
        let idlest = able.min_by_key(|peer| (leads(*peer), *peer))?;
        (leads(idlest) + 1 < leads(leader)).then_some(idlest)
    }

    pub(super) fn relieve_next(&mut self, now: Nanos, orders: &mut Vec<(Peer, MemberStep)>) {
        while let Some(id) = self.relief.groups.front().copied() {
            let until = *self.relief.until.get_or_insert(now + RELIEF_NANOS);
            let group = self.groups.get(&id).filter(|_| now < until);
            let report = group.and_then(|group| group.report.as_ref());
            if let Some((leader, report)) = report
                && let Some(to) = self.idler(*leader, report)
            {
                if now >= self.relief.again_at {
                    let slot = report.at.slot;
                    orders.push((*leader, MemberStep::HandOver { group: id, slot, to }));
                    self.relief.again_at = now + AGAIN_NANOS;
                }
                return;
            }
            if group.is_some() && report.is_none() {
                // The group's leader has not reported yet.
                return;
            }
            self.relief.groups.pop_front();
            (self.relief.until, self.relief.again_at) = (None, now);
        }
    }
}
