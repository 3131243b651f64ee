//! Stops a shard from serving applications while it is cut off from its cluster.
//!
//! **Rule (a cut-off server stops).** A shard that has reached neither the system group's leader nor most nodes for
//! [`CUT_OFF_NANOS`] refuses applications, because it may have missed a revocation or a table's deletion. It still serves
//! operators and nodes. It cannot tell that state from being the last survivor, so an operator can let it serve again.
//!
//! Heartbeats show which nodes the shard reaches. Only a shard that misses most of them asks the leader for a sign of
//! life, because the last known leader may be cut off too.

use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest};
use forebay_core::message::{ErrorCode, Kind, Tag};
use forebay_core::time::Nanos;
use forebay_wire::tls::Role;

use super::Control;
use crate::refusal::Refusal;
use crate::rights::{CUT_OFF_NANOS, is_always_served};
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::message;
use crate::shard::{Caller, Shard};

const CHECK_NANOS: u64 = 250 * Nanos::PER_MILLI;
/// The shard asks the system group's leader once most nodes have been silent for this long.
const SEEK_NANOS: u64 = CUT_OFF_NANOS / 2;
/// A leader's sign of life counts as present contact for this long.
const LEADER_NANOS: u64 = 2 * Nanos::PER_SECOND;
const RETRY_NANOS: u64 = 50 * Nanos::PER_MILLI;
const CUT_OFF: &str = "this node refuses applications, because it has reached neither the system group's leader nor \
    most nodes for 10 s or since its start; if the other nodes are down, an operator can run `forebay admin serve-alone`";

/// What a shard knows of its contact with the cluster.
#[derive(Debug, Default)]
pub(in crate::shard) struct Contact {
    /// The shard refuses applications from this time on, unless a check moves it.
    pub(in crate::shard) serves_until: Nanos,
    check_at: Nanos,
    first_check_at: Option<Nanos>,
    /// For how long the shard had not heard most nodes, at the last check.
    silence_nanos: u64,
    /// When the system group's leader last showed that it leads.
    pub(super) leader_at: Option<Nanos>,
    /// An operator has let the shard serve without contact.
    serves_alone: bool,
    is_cut_off: bool,
}

impl Contact {
    pub(super) fn seeks_leader(&self) -> bool {
        self.silence_nanos >= SEEK_NANOS
    }

    pub(super) fn serves_millis(&self, now: Nanos) -> u64 {
        self.serves_until.since(now) / Nanos::PER_MILLI
    }
}

impl Control {
    /// Whether this shard leads the system group, and still has a quorum's support.
    pub(super) fn holds_system_lease(&self, groups: &Groups) -> bool {
        let member = groups.cluster().zip(self.system.group.filter(|it| groups.leads(*it)));
        member.is_some_and(|(replication, group)| replication.holds_lease(group, groups.now))
    }

    /// Updates [`Contact::serves_until`], if a check is due.
    pub(super) fn follow_contact(&mut self, groups: &Groups) {
        let now = groups.now;
        if now < self.contact.check_at {
            return;
        }
        let silence_nanos = groups.cluster().map_or(0, |it| it.majority_silence_nanos(now));
        if silence_nanos > 0 && self.holds_system_lease(groups) {
            self.contact.leader_at = Some(now);
        }
        let contact = &mut self.contact;
        (contact.check_at, contact.silence_nanos) = (now + CHECK_NANOS, silence_nanos);
        let leader_nanos = contact.leader_at.map_or(u64::MAX, |at| now.since(at));
        contact.serves_alone &= silence_nanos > 0 && leader_nanos > LEADER_NANOS;
        let used_nanos = if contact.serves_alone { 0 } else { silence_nanos.min(leader_nanos) };
        // A shard that has had no contact since its start may have been away for any time.
        let uptime_nanos = now.since(*contact.first_check_at.get_or_insert(now));
        let has_met = used_nanos == 0 || used_nanos + CHECK_NANOS < uptime_nanos;
        contact.serves_until =
            now + if has_met { CUT_OFF_NANOS.saturating_sub(used_nanos) } else { 0 };

        let (is_cut_off, shard) = (used_nanos >= CUT_OFF_NANOS, groups.context.shard.0);
        groups.context.metrics.cut_off.set(is_cut_off.into());
        match (std::mem::replace(&mut contact.is_cut_off, is_cut_off), is_cut_off) {
            (false, true) => tracing::warn!("shard {shard}: {CUT_OFF}"),
            (true, false) => tracing::info!("shard {shard}: serves applications again"),
            _ => {}
        }
    }

    /// Lets the shard serve applications without contact, or ends that.
    pub(super) fn serve_alone(
        &mut self,
        groups: &Groups,
        is_allowed: bool,
    ) -> Result<(), &'static str> {
        (self.contact.serves_alone, self.contact.check_at) = (is_allowed, groups.now);
        self.follow_contact(groups);
        match self.contact.serves_alone == is_allowed {
            true => Ok(()),
            false => Err("this node is not cut off, and serves applications already"),
        }
    }
}

impl Shard {
    /// The error for an application's request, if the shard is cut off. It sends the client to another replica.
    #[cold]
    pub(in crate::shard) fn refuse_if_cut_off(
        &mut self,
        caller: Caller,
        tag: Option<Tag<'_>>,
        payload: &[u8],
    ) -> Option<Refusal> {
        self.control.follow_contact(&self.groups);
        let connections = &self.requests.connections;
        let is_application = match connections.identity(caller.conn) {
            _ if connections.is_router(caller.conn) => {
                !tag.is_some_and(|it| is_always_served(it.identity()))
            }
            // Without TLS, anyone who connects directly has a node's rights.
            identity => identity.starts_with(Role::Client.prefix()) && !is_always_served(identity),
        };
        // The end of a transaction only frees locks, in a partition that still has its quorum.
        let ends_transaction = |it: &ArchivedTransactRequest| {
            matches!(it.step, ArchivedStep::Commit { .. } | ArchivedStep::Release(_))
        };
        let is_exempt = match caller.kind {
            Kind::Admin | Kind::DescribeNode => true,
            Kind::Transact => message(payload).is_ok_and(ends_transaction),
            _ => false,
        };
        if self.groups.now < self.control.contact.serves_until || !is_application || is_exempt {
            return None;
        }
        Some(match caller.is_eventual() {
            true => Refusal::constant(ErrorCode::TooStale, CUT_OFF),
            false => Refusal::constant(ErrorCode::NotLeader, CUT_OFF).retry_after(RETRY_NANOS),
        })
    }
}
