//! The copy that a shard is receiving, from one source and by one method, and what can interrupt it.

use forebay_core::ids::Slot;
use forebay_core::liveness::Peer;
use forebay_core::message::peer::{DigestMessage, Route, SnapshotMessage};
use forebay_core::paxos::MemberId;
use forebay_core::time::Nanos;
use forebay_storage::store::{GroupOrdinal, InstallError, Store};

use super::super::member::Members;
use super::demotion::{self, Vouchers};
use super::fetch::Fetch;
use super::rate::{self, Rate};
use super::rebuild::Rebuild;
use super::{Agenda, CopyBudget, RETRY_NANOS, SnapshotSettings};
use crate::link::Links;

/// A source that has ignored so many requests is given up.
const SILENT_MAX: u32 = 6;
/// So is one that was not ready so often.
const NOT_READY_MAX: u32 = 60;

/// Why a transfer ended before the member had its state. Operators read these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Interruption {
    #[error("the source does not respond")]
    Silent,
    #[error("the source is busy")]
    Busy,
    #[error("the source has no complete replica, or cannot read it")]
    Unavailable,
    #[error("the source's response does not fit the request")]
    BadResponse,
    #[error("the source has restarted, or has released the snapshot")]
    Released,
    #[error("the leader's log has moved past the snapshot")]
    Overtaken,
    #[error("a lost replica on this shard comes first")]
    PutOff,
    #[error("this replica cannot follow the leader's log, and needs a snapshot")]
    LogStalled,
    #[error("the replica can now be rebuilt in place")]
    OtherMethod,
    #[error("the replica has caught up from the log")]
    NotNeeded,
    #[error(transparent)]
    Store(#[from] InstallError),
}

impl Interruption {
    /// Whether another source may do better.
    pub(super) fn blames_source(self) -> bool {
        use Interruption::{BadResponse, Busy, Silent, Unavailable};
        matches!(self, Silent | Busy | Unavailable | BadResponse)
    }
}

/// What a transfer works with during one step.
pub(super) struct Shard<'a> {
    pub(super) members: &'a mut Members,
    pub(super) store: &'a mut Store,
    pub(super) settings: SnapshotSettings,
    /// Other members that wait for a copy.
    pub(super) waiting: usize,
    pub(super) rate: &'a mut Rate,
    pub(super) budget: &'a mut CopyBudget,
    pub(super) agenda: &'a mut Agenda,
    pub(super) now: Nanos,
}

impl Shard<'_> {
    /// The rate of the group's copy at the moment.
    pub(super) fn bytes_per_second(&self, group: GroupOrdinal) -> u64 {
        let bytes_total = self.store.receiver.progress().map_or(0, |progress| progress.bytes_total);
        let is_move = self.members.moves_here(group);
        let needed = || rate::needed(is_move, bytes_total, self.waiting);
        self.budget.limit(self.settings.bytes_per_second.unwrap_or_else(needed))
    }

    /// A response with `received_bytes` of items has arrived, and counts as `cost_bytes` against the rate.
    pub(super) fn count(&mut self, group: GroupOrdinal, received_bytes: usize, cost_bytes: usize) {
        self.budget.spend(cost_bytes, self.now);
        self.rate.spend(cost_bytes, self.bytes_per_second(group), self.now);
        self.members.progress(group, self.now).received(received_bytes as u64);
    }
}

/// Which member receives from which.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) group: GroupOrdinal,
    pub(super) source: MemberId,
}

impl Ends {
    pub(super) fn route(self, shard: &Shard<'_>) -> Option<(Route, Peer)> {
        shard.members.route_to(self.group, self.source)
    }
}

/// When the one request in flight is sent, and sent again.
#[derive(Debug, Default)]
pub(super) struct Retries {
    sent_at: Option<Nanos>,
    not_before: Nanos,
    silent: u32,
    not_ready: u32,
}

impl Retries {
    /// Whether to send the request now.
    pub(super) fn is_due(&mut self, shard: &mut Shard<'_>) -> Result<bool, Interruption> {
        let (now, silent_nanos) = (shard.now, shard.settings.silent_nanos);
        let first_at = self.not_before.max(shard.rate.next_at()).max(shard.budget.next_at);
        let due = self.sent_at.map_or(first_at, |sent_at| sent_at + silent_nanos);
        if now < due {
            shard.agenda.wake_by(due);
            return Ok(false);
        }
        self.silent += u32::from(self.sent_at.replace(now).is_some());
        shard.agenda.wake_by(now + silent_nanos);
        let silent_max = SILENT_MAX + (shard.budget.round_nanos / silent_nanos) as u32;
        if self.silent > silent_max { Err(Interruption::Silent) } else { Ok(true) }
    }

    /// The source has said that it is not ready.
    pub(super) fn defer(&mut self, now: Nanos) -> Result<(), Interruption> {
        self.not_ready += 1;
        (self.sent_at, self.not_before) = (None, now + RETRY_NANOS);
        if self.not_ready > NOT_READY_MAX { Err(Interruption::Busy) } else { Ok(()) }
    }
}

#[derive(Debug)]
enum Method {
    Snapshot(Box<Fetch>, Vouchers),
    Rebuild(Rebuild),
}

/// The one rebuild or snapshot that this shard is receiving.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) group: GroupOrdinal,
    pub(super) source: MemberId,
    method: Method,
}

impl Transfer {
    /// `number` is random: it tells this transfer's responses from those of earlier ones.
    pub(super) fn new(group: GroupOrdinal, source: MemberId, rebuilds: bool, number: u64) -> Self {
        let ends = Ends { group, source };
        let method = match rebuilds {
            true => Method::Rebuild(Rebuild::new(ends, number)),
            false => Method::Snapshot(Box::new(Fetch::new(ends, number)), Vouchers::default()),
        };
        Transfer { group, source, method }
    }

    /// Sends what is due.
    pub(super) fn step(
        &mut self,
        shard: &mut Shard<'_>,
        links: &mut Links,
    ) -> Result<(), Interruption> {
        let (group, now) = (self.group, shard.now);
        if shard.store.receiver.is_committing(group) {
            return Ok(());
        }
        let want = shard.members.want(group).ok_or(Interruption::NotNeeded)?;
        let progress = shard.store.receiver.progress().filter(|progress| progress.group == group);
        let report_at = shard.members.progress(group, now).update(progress, now);
        shard.agenda.wake_by(report_at);
        match &mut self.method {
            Method::Rebuild(rebuild) => rebuild.step(shard, links),
            Method::Snapshot(fetch, vouchers) => {
                demotion::demote(shard.members, shard.store, group, vouchers.are_enough());
                if demotion::can_rebuild(shard.members, group, now) {
                    return Err(Interruption::OtherMethod);
                }
                vouchers.ask(shard, links, group);
                fetch.step(shard, links, want.at_least)
            }
        }
    }

    /// The source has responded to the request with this number.
    pub(super) fn receive(
        &mut self,
        shard: &mut Shard<'_>,
        number: u64,
        response: SnapshotMessage<'_>,
    ) -> Result<(), Interruption> {
        match &mut self.method {
            Method::Snapshot(fetch, _) => fetch.receive(shard, number, response),
            Method::Rebuild(rebuild) => rebuild.receive(shard, number, response),
        }
    }

    pub(super) fn receive_digest(
        &mut self,
        shard: &mut Shard<'_>,
        from: MemberId,
        slot: Slot,
        message: DigestMessage,
    ) -> Result<(), Interruption> {
        match &mut self.method {
            Method::Rebuild(rebuild) if from == self.source => {
                return rebuild.receive_digest(shard, slot, message);
            }
            Method::Snapshot(_, vouchers) => vouchers.receive(from, slot, message),
            Method::Rebuild(_) => {}
        }
        Ok(())
    }

    /// A snapshot is discarded. A rebuild keeps its place in the store until another copy begins.
    pub(super) fn end(&mut self, shard: &mut Shard<'_>, reason: Interruption) {
        let restarts = match &mut self.method {
            Method::Snapshot(fetch, _) => fetch.cancel(shard),
            Method::Rebuild(_) => !reason.blames_source(),
        };
        if !matches!(reason, Interruption::NotNeeded | Interruption::OtherMethod) {
            shard.members.progress(self.group, shard.now).interrupted(&reason, restarts);
        }
    }
}
