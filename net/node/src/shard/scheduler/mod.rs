//! The scheduler: decides which requests go first when the shard cannot take all of them, and which writes it refuses.
//!
//! ```text
//!                    checkpoint, followers, index lag, started writes, the turn's work
//!                                                     │ each has space until its backlog reaches its target
//!   arrival ─► can it finish in time? ─► lane ─► by class, then by virtual time ─► handler
//!                     └─► throttle, with the bottleneck and a rate for the router
//! ```
//!
//! A request runs at once if the resources that it needs have spare capacity. Otherwise it waits in a [`Lane`], the
//! queue for its table and [`Class`]. A resource has spare capacity again when its backlog shrinks, so writes proceed
//! at the rate of the slowest resource.
//!
//! | module | job |
//! |---|---|
//! | [`controller`] | the state machine that orders the waiting requests, and decides which writes to refuse |
//! | [`run`] | connects the controller to the shard: queues requests, and runs or refuses them as it decides |
//!
//! The scheduler does not handle the entries that followers append, the system group's writes, or the deletion of
//! delivered records from change logs.
//!
//! **Rule (refused writes).** The scheduler refuses a write only before that write has had any effect. A client can
//! therefore safely repeat a refused write.

pub(super) mod controller;
pub(super) mod run;

use forebay_core::ids::GroupId;
use forebay_core::message::transact::{ArchivedStep, ArchivedTransactRequest};
use forebay_core::message::{
    ArchivedChangeRequest, ArchivedFeedRequest, ArchivedGlobalRequest, ArchivedPartitionRequest,
    Kind,
};
use forebay_storage::store::Tenant;

use crate::shard::Caller;
use crate::shard::groups::Groups;
use crate::shard::request::dispatch::{message, table_named};

/// The classes of requests. The scheduler keeps a separate queue (lane) for each class and table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Class {
    /// Follow-up work for writes that the shard has already acknowledged. This class has the highest priority, and
    /// includes rows of indexes and streams, transactions' commits and aborts, updates of change log cursors, and the
    /// archive's bookkeeping records.
    Owed,
    /// Background writes: backfills, restores, imports and sweeps of expired rows. While clients' writes wait, this
    /// class gets only a guaranteed minimum rate.
    Elastic,
    /// Clients' writes, and the writes that other regions of a global table replicate to this region.
    Client,
    /// Reads.
    Read,
    /// Reads that wait until a router has read the earlier responses on its connection. The number identifies that
    /// connection: it is the `slot` field of its `ConnId`.
    Replies(u32),
}

/// Identifies one of the scheduler's queues, which holds the waiting requests of one class for one tenant. A *tenant*
/// is a table together with its indexes and streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Lane {
    pub(super) tenant: Tenant,
    pub(super) class: Class,
}

impl Class {
    pub(super) fn of(kind: Kind, payload: &[u8]) -> Class {
        match kind {
            Kind::Put | Kind::Delete | Kind::Update | Kind::BatchWrite => Class::Client,
            Kind::Get | Kind::BatchGet | Kind::Query | Kind::Scan => Class::Read,
            Kind::Restore => Class::Elastic,
            Kind::Transact => match message(payload).map(|it: &ArchivedTransactRequest| &it.step) {
                Ok(ArchivedStep::Prepare(..)) => Class::Client,
                Ok(ArchivedStep::Decide(decide)) if !decide.actions.is_empty() => Class::Client,
                _ => Class::Owed,
            },
            Kind::Change => match message(payload) {
                Ok(ArchivedChangeRequest::Partition(_, request)) => Class::of_service(request),
                _ => Class::Owed,
            },
            _ => Class::Owed,
        }
    }

    /// The class's priority: lanes with a lower rank are served first. Background (`Elastic`) work can safely rank
    /// before clients' requests, because it is limited separately, to the shard's spare capacity plus a guaranteed
    /// minimum.
    fn rank(self) -> usize {
        match self {
            Class::Owed => 0,
            Class::Elastic => 1,
            Class::Client | Class::Read | Class::Replies(_) => 2,
        }
    }

    fn is_for_clients(self) -> bool {
        !matches!(self, Class::Owed | Class::Elastic)
    }

    pub(super) fn of_service(request: &ArchivedPartitionRequest) -> Class {
        match request {
            ArchivedPartitionRequest::Fill { .. } | ArchivedPartitionRequest::Sweep { .. } => {
                Class::Elastic
            }
            ArchivedPartitionRequest::Global(it)
                if matches!(it.get(), ArchivedGlobalRequest::Replicate { .. }) =>
            {
                Class::Client
            }
            _ => Class::Owed,
        }
    }
}

impl Lane {
    #[inline]
    pub(super) fn of(groups: &Groups, caller: Caller, payload: &[u8]) -> Lane {
        // Find the request's tenant: the table, together with its indexes and streams, that the request counts against.
        // A background service's request names a group, whereas a client's request names a table.
        let tenant = match group_named(caller.kind, payload) {
            Some(id) => {
                groups.running(id).map_or_else(Tenant::default, |it| groups.store.groups.tenant(it))
            }
            None => groups.tables.tenant(table_named(caller, payload).unwrap_or(0)),
        };
        Lane { tenant, class: Class::of(caller.kind, payload) }
    }

    /// The lane in which reads of this lane's table wait while the caller's connection has a backlog of responses.
    pub(super) fn of_replies(self, caller: Caller) -> Lane {
        Lane { class: Class::Replies(caller.conn.slot), ..self }
    }
}

/// The group that a background service's request addresses. None if the request names no group.
#[inline]
fn group_named(kind: Kind, payload: &[u8]) -> Option<GroupId> {
    let id = match kind {
        Kind::Change => match message(payload) {
            Ok(ArchivedChangeRequest::Partition(group, _)) => Some(group),
            _ => None,
        },
        Kind::Feed => match message(payload) {
            Ok(ArchivedFeedRequest::Command { group, .. }) => Some(group),
            _ => None,
        },
        _ => None,
    };
    id.map(|id| GroupId(id.to_native()))
}
