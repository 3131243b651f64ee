//! Reports the shards that this router cannot connect to, through any shard that it reaches. A shard that several
//! routers report gives up leading.
//!
//! The response names the reported shards that are running. The router keeps dialing those even when no request needs
//! them any more, so that its reports last as long as the fault.

use std::collections::BTreeMap;

use forebay_core::message::{ArchivedAdminReply, Kind};
use forebay_core::plural::counted;
use forebay_core::time::Nanos;

use super::Router;
use super::upstreams::At;
use crate::admin::{AdminAnswer, AdminCommand};
use crate::frame::Frame;
use forebay_core::limits::REPORTED_SHARDS_MAX;

/// The correlation id of a report. No request has it.
pub(super) const REPORT: u64 = 2;
const ROUND_NANOS: u64 = Nanos::PER_SECOND;
/// A shard is reported in each of so many rounds, and then in every [`SLOW_EVERY`]th.
const FAST_ROUNDS: u32 = 10;
const SLOW_EVERY: u32 = 4;
/// A shard that has just restarted is running and not connected yet, which is not worth a warning.
const RESPONSES_TO_WARN: u32 = 3;
const LOG_NANOS: u64 = 600 * Nanos::PER_SECOND;

#[derive(Debug, Default)]
pub(super) struct Reports {
    round_at: Nanos,
    /// For how many rounds each shard has been failing.
    failing: BTreeMap<At, u32>,
    /// Rotates the recipient, which may itself be cut off from the reported shards.
    sent: usize,
    /// Consecutive responses that have named a running shard.
    confirmations: u32,
    log_at: Nanos,
}

impl Router {
    pub(super) fn report_unreachable(&mut self) {
        let (now, reports, upstreams) = (self.now, &mut self.unreachable, &mut self.upstreams);
        if now < reports.round_at {
            return;
        }
        reports.round_at = now + ROUND_NANOS;
        let failing = upstreams.shards().filter(|at| upstreams.keeps_failing(*at));
        let rounds = |at| (at, reports.failing.get(&at).map_or(0, |rounds| rounds + 1));
        reports.failing = failing.map(rounds).collect();
        let Some(newest) = reports.failing.values().min() else {
            reports.confirmations = 0;
            return;
        };
        let open = Vec::from_iter(upstreams.shards().filter(|at| upstreams.is_open(*at)));
        if open.is_empty() || (*newest >= FAST_ROUNDS && !newest.is_multiple_of(SLOW_EVERY)) {
            return;
        }
        // Dead nodes' shards must not fill every report.
        let count = reports.failing.len();
        let first = if count > REPORTED_SHARDS_MAX {
            reports.sent * REPORTED_SHARDS_MAX % count
        } else {
            0
        };
        let failing =
            reports.failing.keys().cycle().skip(first).take(count.min(REPORTED_SHARDS_MAX));
        let shards = failing.map(|at| upstreams.address(*at)).collect();
        let router = u128::from_be_bytes(self.context.node_id);
        let command =
            AdminCommand::Unreachable { router: (router >> 64) as u64 ^ router as u64, shards };
        reports.sent += 1;
        upstreams
            .append(open[reports.sent % open.len()], now, |out| command.append_to(out, REPORT));
    }

    pub(super) fn unreachable_reported(&mut self, frame: &Frame<'_>) {
        let is_answer = frame.kind == Kind::AdminReply as u16;
        let reply = frame.message::<ArchivedAdminReply<'_>>().filter(|_| is_answer);
        let answer = reply.and_then(|it| AdminAnswer::from_json(&it.answer).ok());
        let Some(AdminAnswer::Running(running)) = answer else { return };
        let reports = &mut self.unreachable;
        for at in reports.failing.keys() {
            if running.contains(&self.upstreams.address(*at)) {
                self.upstreams.wake(*at, self.now);
            }
        }
        reports.confirmations = if running.is_empty() { 0 } else { reports.confirmations + 1 };
        if let Some(first) = running.first()
            && reports.confirmations >= RESPONSES_TO_WARN
            && self.now >= reports.log_at
        {
            reports.log_at = self.now + LOG_NANOS;
            tracing::warn!(
                "this router cannot connect to {}, including {first}; check the network and the \
                 firewall between them",
                counted(running.len(), "running shard")
            );
        }
    }
}
