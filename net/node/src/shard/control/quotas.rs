//! Handles the commands about [quotas](crate::quotas), and carries the shards' reports to the system group's leader.

use forebay_core::liveness::Peer;
use forebay_core::time::Nanos;

use super::admin::accepted;
use super::{Control, System};
use crate::admin::AdminAnswer;
use crate::cluster::SystemState;
use crate::quotas::{QuotaCommand, UsageReport};
use crate::refusal::Refusal;
use crate::shard::admission::metering::Metering;
use crate::shard::groups::Groups;
use crate::shard::request::Requests;
use crate::shard::request::dispatch::Outcome;
use crate::shard::{Caller, ShardMessage};

impl System {
    /// Responds only with what is chosen. The request runs again when it is, and then changes nothing.
    pub(super) fn quota_command(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        caller: Caller,
        command: QuotaCommand,
    ) -> Result<Outcome, Refusal> {
        let now = groups.now;
        let SystemState { catalog, context, creations, quota_accounts, .. } =
            once_chosen!(self.serve(groups, requests));
        let answer = match command {
            QuotaCommand::List => {
                Ok(AdminAnswer::Quotas(quota_accounts.list(catalog, creations, now)))
            }
            QuotaCommand::Set(quota) => accepted(catalog.set_quota(context, quota)),
            QuotaCommand::Remove(pattern) => {
                catalog.remove_quota(context, &pattern);
                Ok(AdminAnswer::Accepted)
            }
        };
        once_chosen!(self.serve(groups, requests));
        Ok(requests.answer_or_reject(caller, answer))
    }
}

impl Control {
    /// Sends this shard's report if it is due.
    #[inline]
    pub(in crate::shard) fn report_usage(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        metering: &mut Metering,
        now: Nanos,
    ) {
        if metering.quotas.report_at().is_none_or(|at| now < at) {
            return;
        }
        for report in metering.quotas.reports(&mut metering.admission, groups) {
            let Some(leader) = self.system.auditing_leader(groups) else { return };
            let message = ShardMessage::Usage { report, from: groups.me() };
            self.post(groups, requests, leader, message, now);
        }
    }

    /// Handles a shard's report, if this shard leads the system group.
    pub(super) fn take_usage(
        &mut self,
        groups: &mut Groups,
        requests: &mut Requests,
        (from, report): (Peer, &UsageReport),
        now: Nanos,
    ) {
        let Some(lead) = self.system.leader_mut() else { return };
        let response = lead.quota_accounts.report(&lead.catalog, lead.ballot.0, report, now);
        if !response.states.is_empty() {
            self.post(groups, requests, from, ShardMessage::QuotaStates(response), now);
        }
    }
}
